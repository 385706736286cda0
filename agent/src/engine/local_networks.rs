//! Networks that connect only standalone containers of this node, like those of Docker's `bridge` driver. They use the data path of
//! cluster networks (`membership`), but need no server.
//!
//! **Invariant:** the cluster learns neither of a local network nor of its members.
//! **Invariant:** a local network is neither created nor removed while a container runs on a network with its name, so a name has one
//! meaning for as long as the container runs.

use gantry_model::container::{BRIDGE, network_id};
use gantry_model::{ApiError, ErrorCode, Subject};

use super::context::EngineContext;
use super::journal::Attributes;
use crate::host::blocking;
use crate::node::report::{LocalNetwork, NodeDynamicInfo};

/// The networks that every node has.
pub(crate) const PREDEFINED: [&str; 3] = [BRIDGE, "host", "none"];

const NAME_BYTES_MAX: usize = 255;

impl EngineContext {
    /// Creates a local network, which survives a power loss.
    pub(crate) async fn create_network(&self, name: &str, network: LocalNetwork) -> Result<(), ApiError> {
        check_name(name)?;
        let _guard = self.network_changes.lock().await;
        let mut outcome = Ok(());
        self.shared.dynamic_info.send_if_modified(|dynamic_info| {
            outcome = check_new(dynamic_info, name, &network);
            if outcome.is_ok() {
                dynamic_info.local_networks.insert(name.to_string(), network.clone());
            }
            // Nothing depends on a network without members.
            false
        });
        outcome?;
        let store = self.store.clone();
        let saved = name.to_string();
        if let Err(error) = blocking(move || store.save_network(&saved, &network)).await {
            self.forget_network(name)?;
            return Err(error);
        }
        self.journal.emit(Subject::Network, name, "create", Attributes::new());
        Ok(())
    }

    /// Removes a local network. As in Docker, stopped containers do not keep it.
    pub(crate) async fn remove_network(&self, name: &str) -> Result<(), ApiError> {
        let _guard = self.network_changes.lock().await;
        let network = self.forget_network(name)?;
        if let Err(error) = self.store.remove_network(name) {
            let restore = |dynamic_info: &mut NodeDynamicInfo| {
                drop(dynamic_info.local_networks.insert(name.to_string(), network))
            };
            self.shared.dynamic_info.send_modify(restore);
            return Err(error);
        }
        self.journal.emit(Subject::Network, name, "destroy", Attributes::new());
        Ok(())
    }

    fn forget_network(&self, name: &str) -> Result<LocalNetwork, ApiError> {
        let object = format!("network {name}");
        let mut outcome = Err(ApiError::not_found(object.as_str(), "not found"));
        self.shared.dynamic_info.send_if_modified(|dynamic_info| {
            let members = members(dynamic_info, name);
            if !members.is_empty() {
                let error = ApiError::conflict(object, format!("has active endpoints: {}", members.join(", ")));
                outcome = Err(error.hint("stop or disconnect these containers first"));
            } else if let Some(network) = dynamic_info.local_networks.remove(name) {
                outcome = Ok(network);
            }
            false
        });
        outcome
    }
}

/// Selects the name that `text` stands for: itself, or the only one whose ID starts with it.
pub(crate) fn select<'a>(text: &str, names: &[&'a str]) -> Result<Option<&'a str>, ApiError> {
    if let Some(name) = names.iter().find(|name| **name == text) {
        return Ok(Some(name));
    }
    let mut matching = names
        .iter()
        .filter(|name| !text.is_empty() && network_id(name).starts_with(text));
    match (matching.next(), matching.next()) {
        (Some(_), Some(_)) => {
            let reason = "the ID prefix matches multiple networks";
            Err(ApiError::invalid(format!("network {text}"), reason).hint("use a longer prefix"))
        }
        (name, _) => Ok(name.copied()),
    }
}

fn members(dynamic_info: &NodeDynamicInfo, network: &str) -> Vec<String> {
    let attached = dynamic_info
        .attached
        .values()
        .filter(|member| member.network == network);
    attached.map(|member| member.name.to_string()).collect()
}

fn check_name(name: &str) -> Result<(), ApiError> {
    if PREDEFINED.contains(&name) || name == "default" || name.starts_with("container:") {
        return Err(ApiError::denied(format!("network {name}"), "is predefined").hint("choose another name"));
    }
    if name.trim().is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        let reason = format!("invalid name: expected 1 to {NAME_BYTES_MAX} bytes of printable characters");
        return Err(ApiError::invalid("network", reason));
    }
    Ok(())
}

fn check_new(dynamic_info: &NodeDynamicInfo, name: &str, network: &LocalNetwork) -> Result<(), ApiError> {
    let object = format!("network {name}");
    if dynamic_info.local_networks.contains_key(name) || !members(dynamic_info, name).is_empty() {
        return Err(ApiError::new(ErrorCode::AlreadyExists, object, "already exists"));
    }
    for subnet in &network.static_subnets {
        if !subnet.is_assignable() {
            let reason = format!("{subnet} is not a unicast network with a prefix length from 8 to 30");
            return Err(ApiError::invalid(object, reason).hint("use a private network, such as 172.28.0.0/24"));
        }
        let mut taken = dynamic_info
            .local_networks
            .values()
            .flat_map(|other| &other.static_subnets);
        if let Some(other) = taken.find(|other| other.overlaps(*subnet)) {
            let reason = format!("subnet {subnet} overlaps {other}, which another network uses");
            return Err(ApiError::denied(object, reason).hint("choose an unused subnet"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_takes_precedence_over_an_id_prefix() {
        let id = network_id("web");
        assert_eq!(select(&id, &["db", "web"]), Ok(Some("web")));
        assert_eq!(select(&id[..12], &["db", "web"]), Ok(Some("web")));
        assert_eq!(select(&id[..12], &["web", &id[..12]]), Ok(Some(&id[..12])));
        assert_eq!(select("", &["web"]), Ok(None));
    }

    #[test]
    fn names_are_as_free_as_in_docker() {
        for name in ["my_proj_default", "_x", "a b", "réseau", &"n".repeat(200)] {
            assert_eq!(check_name(name), Ok(()), "{name}");
        }
        for name in ["", " ", "a\nb", "host", "default", "container:web"] {
            assert!(check_name(name).is_err(), "{name}");
        }
    }
}
