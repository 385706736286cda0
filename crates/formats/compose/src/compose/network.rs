//! Top-level networks and service attachments.

pub(super) mod ipam;

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::spec::{EndpointMode, NetworkAttachment, NetworkSpec, ServiceSpec};
use gantry_model::{Name, NameError, SmallMap};

use super::scalar::{boolean, key_name, labels, name, non_empty_items, non_empty_text, to_name};
use super::{Context, NETWORK_DEFAULT, keys, policy};
use crate::diagnostic::Site;
use crate::yaml::cursor::Cursor;
use crate::yaml::tree::Value;

/// Docker drivers that denote an application network, which is the only kind here.
const DRIVERS: &[&str] = &["bridge", "overlay", "default"];

/// What replaces a network whose driver, such as macvlan or ipvlan, would put containers on the LAN.
const LAN_HELP: &str = "for an address of its own on the LAN, give the service a floating address with \
    `gantry frontend create --floating-address`; for broadcast and multicast, use 'network_mode: host'; \
    otherwise publish its ports";

/// The top level's `networks`.
pub(crate) fn networks(at: &Cursor<'_>, namespace: &Name) -> BTreeMap<Name, NetworkSpec> {
    let network = |entry: &Cursor<'_>| {
        let key = key_name(entry)?;
        entry.check_keys(keys::NETWORK);
        check_driver(entry);
        let (external, shared_name) = shared(entry, &key, namespace);
        let spec = NetworkSpec {
            shared_name,
            external,
            internal: entry.read("internal", boolean).unwrap_or(false),
            ipv6: entry.read("enable_ipv6", boolean).unwrap_or(false),
            attachable: entry.read("attachable", boolean).unwrap_or(false),
            policy: entry.read("x-gantry", |extension| {
                extension.check_keys(keys::X_GANTRY_NETWORK);
                extension.read("policy", |at| policy::policy(at, namespace))
            }),
            labels: entry.read("labels", labels).unwrap_or_default(),
        };
        Some((key, spec))
    };
    at.all_entries().iter().filter_map(network).collect()
}

/// Returns the driver of a top-level network unless it denotes an application network.
pub(crate) fn foreign_driver(network: &Cursor<'_>) -> Option<String> {
    let driver = network.read("driver", non_empty_text);
    driver.filter(|driver| !DRIVERS.contains(&driver.as_str()))
}

fn check_driver(at: &Cursor<'_>) {
    if let (Some(driver), Some(text)) = (at.get("driver"), foreign_driver(at)) {
        driver.warn_with(
            format!("network driver '{text}' has no effect: this is an ordinary network that spans all nodes"),
            match text.as_str() {
                "macvlan" | "ipvlan" => LAN_HELP,
                _ => "to reach a service from outside the cluster, publish its ports or use 'network_mode: host'",
            },
        );
    }
    if let Some(options) = at.get("driver_opts") {
        for option in options.all_entries() {
            let is_off = matches!(&option.node.value, Value::Scalar(scalar) if scalar.text == "false");
            if option.key() == "encrypted" && !is_off {
                option.deferring().error_key(
                    "encryption is configured per cluster, not per network",
                    Some(
                        "remove it; `gantry cluster init --encryption always` encrypts all traffic between nodes"
                            .to_string(),
                    ),
                );
            } else {
                option.warn_ignored("all networks use the cluster's built-in driver");
            }
        }
    }
    if let Some(ipv4) = at.get("enable_ipv4")
        && boolean(&ipv4) == Some(false)
    {
        ipv4.warn_ignored("every network has IPv4");
    }
}

/// Returns whether a top-level entry refers to an object that already exists.
pub(crate) fn is_external(at: &Cursor<'_>) -> bool {
    at.read("external", |external| Some(external.is_map() || boolean(external)?)) == Some(true)
}

/// Reads `external` and `name`: whether the object already exists, and its name in the cluster.
pub(crate) fn shared(at: &Cursor<'_>, key: &Name, namespace: &Name) -> (bool, Option<Name>) {
    let name = |at: &Cursor<'_>| name(&at.deferring());
    let Some(external) = at.get("external").filter(|_| is_external(at)) else {
        // The canonical model spells out the default name.
        let is_default = at.read("name", non_empty_text) == Some(format!("{namespace}_{key}"));
        return (false, at.get("name").filter(|_| !is_default).as_ref().and_then(name));
    };
    let given = at.read("name", name);
    if external.is_map() {
        external.check_keys(keys::EXTERNAL);
        let old_style = external.read("name", name);
        return (true, given.or(old_style).or_else(|| Some(key.clone())));
    }
    (true, given.or_else(|| Some(key.clone())))
}

/// Returns a service's attachments: its `networks`, or `default` if there are none. Empty for `network_mode` `none` and
/// `host`.
pub(crate) fn attachments(service: &Cursor<'_>, context: &Context<'_>) -> SmallMap<Name, NetworkAttachment> {
    let is_empty = |list: &Cursor<'_>| list.node.size() == 1 && (list.is_list() || list.is_map());
    let list = service.get("networks").filter(|list| !is_empty(list));
    if let Some(mode) = service.get("network_mode") {
        if let (Some(list), Some(word)) = (&list, non_empty_text(&mode)) {
            list.error_key(
                format!("'networks' and 'network_mode: {word}' are mutually exclusive"),
                None,
            );
        }
        if let Some(network) = named_by_mode(&mode, context) {
            return SmallMap::from([network]);
        }
        if !joins_default(&mode) {
            return SmallMap::new();
        }
    }
    let Some(list) = list else { return default_only(context) };
    let mut attachments = BTreeMap::new();
    let mut attach = |at: &Cursor<'_>, name: Option<Name>, aliases: Vec<String>| {
        let Some(name) = name else { return };
        let is_known = context.networks.contains_key(&name);
        if Context::check_declared(at, "network", &name, is_known, context.networks.keys()) {
            let mut attached = attachment(&name, context.networks.get(&name), aliases, context);
            ipam::addresses(at, &name, &mut attached, context);
            attachments.insert(name, attached);
        }
    };
    if list.is_list() {
        for item in list.items() {
            attach(&item, name(&item), Vec::new());
        }
    } else {
        for entry in list.all_entries() {
            attach(&entry, key_name(&entry), aliases(&entry));
        }
    }
    if attachments.is_empty() {
        default_only(context)
    } else {
        attachments.into()
    }
}

/// `network_mode: NETWORK`: a network by its name in the cluster. It is external unless the manifest declares it.
fn named_by_mode(mode: &Cursor<'_>, context: &Context<'_>) -> Option<(Name, NetworkAttachment)> {
    let name = Name::new(non_empty_text(mode)?).ok();
    let name = name.filter(|name| !["none", "host", "bridge", "default"].contains(&name.as_str()))?;
    let mut declared = context.networks.iter();
    let found = declared
        .find(|(key, spec)| context.cluster_name(key, spec.shared_name.as_ref()) == name.as_str())
        .or_else(|| context.networks.get_key_value(&name));
    let undeclared = external(&name);
    let (key, spec) = found.unwrap_or((&name, &undeclared));
    Some((key.clone(), attachment(key, Some(spec), Vec::new(), context)))
}

fn external(name: &Name) -> NetworkSpec {
    NetworkSpec {
        shared_name: Some(name.clone()),
        external: true,
        ..NetworkSpec::default()
    }
}

/// Returns the networks of the application: without `default` if no service uses it, and with those that only
/// a `network_mode` names.
pub(crate) fn in_use(
    mut declared: BTreeMap<Name, NetworkSpec>,
    services: &BTreeMap<Name, ServiceSpec>,
) -> BTreeMap<Name, NetworkSpec> {
    let used: BTreeSet<&Name> = services.values().flat_map(|service| service.networks.keys()).collect();
    declared.retain(|name, _| used.contains(name) || name.as_str() != NETWORK_DEFAULT);
    for name in used {
        declared.entry(name.clone()).or_insert_with(|| external(name));
    }
    declared
}

fn aliases(at: &Cursor<'_>) -> Vec<String> {
    if at.is_null() {
        return Vec::new();
    }
    if !at.check_keys(keys::ATTACHMENT) {
        at.error_type("a mapping");
    }
    let Some(list) = at.get("aliases") else {
        return Vec::new();
    };
    let alias = |item: &Cursor<'_>| {
        let text = non_empty_text(item)?;
        let report = |error: &NameError| item.warn(format!("the alias has no effect: {error}"));
        Name::new(&text).inspect_err(report).ok().map(|_| text)
    };
    non_empty_items(&list).iter().filter_map(alias).collect()
}

fn default_only(context: &Context<'_>) -> SmallMap<Name, NetworkAttachment> {
    let Some((name, spec)) = context
        .networks
        .iter()
        .find(|(name, _)| name.as_str() == NETWORK_DEFAULT)
    else {
        return SmallMap::new();
    };
    SmallMap::from([(name.clone(), attachment(name, Some(spec), Vec::new(), context))])
}

/// Builds an attachment, copying the network's top-level settings into it.
fn attachment(
    key: &Name,
    spec: Option<&NetworkSpec>,
    aliases: Vec<String>,
    context: &Context<'_>,
) -> NetworkAttachment {
    let shared = spec.and_then(|network| network.shared_name.as_ref());
    NetworkAttachment {
        aliases,
        network: context.cluster_name(key, shared),
        internal: spec.is_some_and(|network| network.internal),
        ipv6: spec.is_some_and(|network| network.ipv6),
        attachable: spec.is_some_and(|network| network.attachable),
        policy: spec.and_then(|network| network.policy.clone()),
        ..NetworkAttachment::default()
    }
}

/// `network_mode: host`.
pub(crate) fn is_host(mode: &Cursor<'_>) -> Option<bool> {
    Some(non_empty_text(mode)? == "host")
}

/// Checks for settings that conflict with host networking or require a virtual IP.
pub(crate) fn check(service: &Cursor<'_>, spec: &ServiceSpec) {
    let reject = |message: &str, help: &str| {
        service.read("network_mode", |mode| {
            mode.error_with(message, help);
            Some(())
        });
    };
    if spec.host_network && !spec.ingress.is_empty() {
        reject(
            "ingress rules cannot be used with 'network_mode: host', because its replicas have no address of their own",
            "remove one of the two",
        );
    }
    let is_static = |item: &NetworkAttachment| item.ipv4_address.is_some() || item.ipv6_address.is_some();
    if spec.endpoint_mode == EndpointMode::Dnsrr && spec.networks.values().any(is_static) {
        service.read("networks", |networks| {
            networks.deferring().error_key(
                "a static address is a virtual IP, which 'endpoint_mode: dnsrr' disables",
                Some("remove the address or the mode".to_string()),
            );
            Some(())
        });
    } else {
        ipam::check_addresses(service, spec);
    }
}

/// `service:NAME`: the service whose network is shared.
pub(crate) fn shared_network_host(mode: &Cursor<'_>) -> Option<(Name, Site)> {
    let text = non_empty_text(mode)?;
    let host = text.strip_prefix("service:")?;
    match to_name(host) {
        Ok(host) => Some((host, mode.site())),
        Err(error) => {
            mode.error(error.to_string());
            None
        }
    }
}

/// Returns whether the service stays on the application's network. Unknown modes are rejected.
fn joins_default(mode: &Cursor<'_>) -> bool {
    let Some(word) = non_empty_text(mode) else { return true };
    match word.as_str() {
        "none" | "host" => false,
        // It uses the networks of the other service.
        shared if super::joins::is_reference(shared) => true,
        "bridge" | "default" => {
            mode.warn(format!(
                "'{word}' has no effect: the service joins the application's default network"
            ));
            true
        }
        _ => {
            mode.deferring().error_with(
                format!("network_mode '{word}' is not supported yet"),
                "remove it: services reach each other by name; to bind a port on the node, use ports with mode: host",
            );
            true
        }
    }
}
