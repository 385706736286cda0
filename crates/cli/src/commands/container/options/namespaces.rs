//! Which namespaces the container shares, and with whom.

use clap::Args;
use gantry_model::container::{BRIDGE, Joined, NetworkMode};
use gantry_model::spec::{ContainerSpec, NamespaceMode, UserNamespace};
use gantry_model::{Name, Problem};

use super::wrong;

// What it shares with the node or with other containers.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Namespaces")]
pub struct NamespaceOptions {
    /// bridge, host, none, container:NAME, or a network of the cluster; of several, the first is its way out
    #[arg(long, visible_alias = "net", value_name = "NETWORK", default_value = "bridge")]
    network: Vec<String>,
    /// Further name on a network of the cluster
    #[arg(long, value_name = "NAME")]
    network_alias: Vec<Name>,
    /// Processes it sees: its own, host, or container:NAME
    #[arg(long, value_name = "MODE")]
    pid: Option<String>,
    /// Shared memory: private, shareable, none, host, or container:NAME
    #[arg(long, value_name = "MODE")]
    ipc: Option<String>,
    /// Host name: its own, or host
    #[arg(long, value_name = "MODE")]
    uts: Option<String>,
    /// Control groups it sees: private or host
    #[arg(long, value_name = "MODE")]
    cgroupns: Option<String>,
    /// User ids: host, or auto[:size=COUNT] for a range of its own [default: the agent's --userns]
    #[arg(long, value_name = "MODE")]
    userns: Option<String>,
}

impl NamespaceOptions {
    /// Where its network is.
    pub(super) fn apply(&self, container: &mut ContainerSpec) -> Result<NetworkMode, Problem> {
        let read = |option, text: &Option<String>, words: &[&str]| match text {
            Some(text) => mode(option, text, words),
            None => Ok(NamespaceMode::Private),
        };
        container.pid = read("--pid", &self.pid, &["host", "container", "private"])?.into();
        container.ipc = read(
            "--ipc",
            &self.ipc,
            &["private", "shareable", "none", "host", "container"],
        )?
        .into();
        container.uts = read("--uts", &self.uts, &["host", "private"])?.into();
        container.cgroup = read("--cgroupns", &self.cgroupns, &["host", "private"])?.into();
        container.userns = self.userns.as_deref().map_or(Ok(UserNamespace::Usual), userns)?;
        let mut network = network(&self.network)?;
        let Some(alias) = self.network_alias.first() else {
            return Ok(network);
        };
        let of_cluster = match &mut network {
            NetworkMode::Own(joined) => joined.iter_mut().find(|joined| !joined.is_bridge()),
            NetworkMode::Host | NetworkMode::Container(_) => None,
        };
        let Some(joined) = of_cluster else {
            return Err(wrong(
                "--network-alias",
                alias.as_str(),
                "needs a network on which containers have names",
                "make one with `gantry network create NAME`, and add --network NAME",
            ));
        };
        joined.aliases.extend(self.network_alias.iter().cloned());
        Ok(network)
    }
}

const NETWORKS: &str = "write bridge, host, none, container:NAME or the name of a network";

/// Several are networks that a container can be on at the same time.
fn network(texts: &[String]) -> Result<NetworkMode, Problem> {
    let mut networks: Vec<Joined> = Vec::new();
    for text in texts {
        let refused = |reason: &str| Err(wrong("--network", text, reason, NETWORKS));
        let is_only = texts.len() == 1;
        let (name, aliases) = match text.contains('=') {
            true => fields(text)?,
            false => (text.as_str(), Vec::new()),
        };
        let name = match name {
            "host" if is_only => return Ok(NetworkMode::Host),
            "none" if is_only => return Ok(NetworkMode::Own(Vec::new())),
            "host" | "none" => return refused("leaves no room for other networks"),
            "default" => BRIDGE,
            name => match name.split_once(':') {
                Some(("container", name)) if !name.is_empty() && is_only => {
                    return Ok(NetworkMode::Container(name.to_string()));
                }
                Some(("container", name)) if !name.is_empty() => {
                    return refused("leaves no room for other networks");
                }
                Some(_) => return refused("is no network"),
                None => name,
            },
        };
        if networks.iter().any(|known| known.network == name) {
            return refused("is named twice");
        }
        let network = name.to_string();
        networks.push(Joined { network, aliases });
    }
    Ok(match networks.is_empty() {
        true => NetworkMode::default(),
        false => NetworkMode::Own(networks),
    })
}

/// `name=NETWORK,alias=NAME`.
fn fields(text: &str) -> Result<(&str, Vec<Name>), Problem> {
    let (mut name, mut aliases) = (BRIDGE, Vec::new());
    for field in text.split(',') {
        let refused = |reason: &str| wrong("--network", text, reason, "write name=NETWORK,alias=NAME");
        match field.split_once('=') {
            Some(("name", value)) => name = value,
            Some(("alias", value)) => {
                let alias = value.parse().map_err(|_| refused("has an alias that is no name"))?;
                aliases.push(alias);
            }
            _ => return Err(refused(&format!("says '{field}', which is not known"))),
        }
    }
    Ok((name, aliases))
}

fn mode(option: &str, text: &str, words: &[&str]) -> Result<NamespaceMode, Problem> {
    let (word, name) = match text.split_once(':') {
        Some((word, name)) => (word, Some(name)),
        None => (text, None),
    };
    let refused = |reason: &str| {
        let shown: Vec<String> = words
            .iter()
            .map(|word| {
                if *word == "container" {
                    "container:NAME".to_string()
                } else {
                    (*word).to_string()
                }
            })
            .collect();
        Err(wrong(option, text, reason, &format!("write {}", shown.join(", "))))
    };
    if !words.contains(&word) {
        return refused("is no mode of that namespace");
    }
    match (word, name) {
        ("container", Some(name)) if !name.is_empty() => Ok(NamespaceMode::Container(name.to_string())),
        ("container", _) => refused("names no container"),
        (_, Some(_)) => refused("takes no name"),
        ("host", None) => Ok(NamespaceMode::Host),
        ("shareable", None) => Ok(NamespaceMode::Shareable),
        ("none", None) => Ok(NamespaceMode::None),
        _ => Ok(NamespaceMode::Private),
    }
}

/// `host`, `auto` or `auto:size=COUNT`.
pub fn userns(text: &str) -> Result<UserNamespace, Problem> {
    let remedy = "write host, auto, or auto:size=65536";
    match text.split_once(":size=") {
        None if text == "host" => Ok(UserNamespace::Node),
        None if text == "auto" => Ok(UserNamespace::Auto { size: None }),
        Some(("auto", size)) => match size.parse() {
            Ok(size @ 1..) => Ok(UserNamespace::Auto { size: Some(size) }),
            _ => Err(wrong("--userns", text, format!("'{size}' is no count of ids"), remedy)),
        },
        _ => Err(wrong("--userns", text, "is no mode of user namespaces", remedy)),
    }
}
