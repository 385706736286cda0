//! Networks that connect only standalone containers of this node, like those of Docker's `bridge` driver. They use the data path of
//! cluster networks (`membership`), but need no server.
//!
//! **Invariant:** the cluster learns neither of a local network nor of its members.
//! **Invariant:** a local network is neither created nor removed while a container runs on a network with its name, so a name has one
//! meaning for as long as the container runs.

use gantry_model::container::{BRIDGE, NetworkMembership};
use gantry_model::net::Ipv4Net;
use gantry_model::{ApiError, ErrorCode};

use super::context::EngineContext;
use crate::host::blocking;
use crate::node::report::{LocalNetwork, NodeDynamicInfo};

/// The networks that every node has.
pub(crate) const PREDEFINED: [&str; 3] = [BRIDGE, "host", "none"];

const NAME_BYTES_MAX: usize = 255;

impl EngineContext {
    /// Creates a local network, which survives a power loss.
    pub(crate) async fn create_network(&self, name: &str, network: LocalNetwork) -> Result<(), ApiError> {
        check_name(name)?;
        for pool in &network.pools {
            // `check_new` rejects the others.
            if pool.subnet.is_assignable() {
                self.check_unused(name, pool.subnet).await?;
            }
        }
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
        let id = Some(network.id.clone());
        if let Err(error) = blocking(move || store.save_network(&saved, &network)).await {
            self.forget_network(name)?;
            return Err(error);
        }
        self.journal.emit_network(name, id, "create", None);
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
        self.journal.emit_network(name, Some(network.id), "destroy", None);
        Ok(())
    }

    /// Records that a container's network is a local one, if it is. From its first start there, only that very network will do.
    pub(super) fn pin_network(&self, joined: &mut NetworkMembership, is_joining: bool) {
        if let Some(local) = self.shared.dynamic_info.borrow().local_networks.get(&joined.network) {
            joined.is_local = true;
            if is_joining {
                joined.local_id.get_or_insert_with(|| local.id.clone());
            }
        }
    }

    /// Returns the subnets that the network `bridge` must avoid, although the node has no route to them.
    pub(crate) fn taken_subnets(&self) -> Vec<Ipv4Net> {
        let mut subnets = self.cluster_pools();
        let dynamic_info = self.shared.dynamic_info.borrow();
        let pools = dynamic_info.local_networks.values().flat_map(|network| &network.pools);
        subnets.extend(pools.map(|pool| pool.subnet));
        subnets
    }

    /// Fails if something else has addresses in the subnet of a new network.
    async fn check_unused(&self, name: &str, subnet: Ipv4Net) -> Result<(), ApiError> {
        // If `bridge` has no subnet yet, it gets another one now.
        let mut avoid = self.taken_subnets();
        avoid.push(subnet);
        let bridge = self.bridge.ready(avoid).await?.subnet;
        let reason = match bridge.overlaps(subnet) {
            true => Some(format!("it overlaps {bridge}, the subnet of network bridge")),
            false => self.overlap(subnet),
        };
        reason.map_or(Ok(()), |reason| {
            let error = ApiError::denied(
                format!("network {name}"),
                format!("cannot use subnet {subnet}: {reason}"),
            );
            Err(error.hint("choose another subnet, or omit it"))
        })
    }

    /// Returns what else has addresses in a subnet. The route to a container would cut the node off from that.
    pub(super) fn overlap(&self, subnet: Ipv4Net) -> Option<String> {
        if let Some(pool) = self.cluster_pools().iter().find(|pool| pool.overlaps(subnet)) {
            return Some(format!("it overlaps the cluster's address pool {pool}"));
        }
        let view = self.shared.cluster_view.load();
        let is_inside =
            |address: std::net::IpAddr| matches!(address, std::net::IpAddr::V4(address) if subnet.contains(address));
        let dynamic_info = self.shared.dynamic_info.borrow();
        let routed = dynamic_info
            .routed_networks
            .iter()
            .find(|routed| routed.overlaps(subnet));
        let routed = routed.map(|routed| format!("it overlaps {routed}, to which the node already has a route"));
        let peer = || view.peers.values().find(|peer| is_inside(peer.address));
        routed.or_else(|| peer().map(|peer| format!("it overlaps the address of node {}", peer.name)))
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
    for pool in &network.pools {
        let subnet = pool.subnet;
        if !subnet.is_assignable() {
            let reason = format!("{subnet} is not a unicast network with a prefix length from 8 to 30");
            return Err(ApiError::invalid(object, reason).hint("use a private network, such as 172.28.0.0/24"));
        }
        let mut addresses = [pool.gateway, pool.range.base()]
            .into_iter()
            .chain(pool.excluded.iter().copied());
        if pool.range.prefix() < subnet.prefix() || !addresses.all(|address| subnet.contains(address)) {
            let reason = format!("the gateway, the IP range and auxiliary addresses must be in subnet {subnet}");
            return Err(ApiError::invalid(object, reason));
        }
        let taken = dynamic_info.local_networks.values().flat_map(|other| &other.pools);
        if let Some(other) = taken.map(|other| other.subnet).find(|other| other.overlaps(subnet)) {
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
    fn addresses_are_assigned_from_the_range() {
        let address = |host| std::net::Ipv4Addr::new(172, 28, 0, host);
        let pool = crate::node::report::AddressPool {
            subnet: Ipv4Net::new(address(0), 24),
            range: Ipv4Net::new(address(252), 30),
            gateway: address(254),
            excluded: vec![address(252)],
        };
        assert_eq!(pool.assignable().collect::<Vec<_>>(), [address(253)]);
        assert_eq!([0, 1, 254].map(|host| pool.allows(address(host))), [false, true, false]);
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
