//! `x-gantry: {policy: …}` of a service or network: which peers may connect.

use gantry_model::Name;
use gantry_model::spec::{PolicyPeer, PolicyPorts, PolicyRule};

use super::keys;
use super::scalar::{non_empty_text, parsed};
use crate::yaml::cursor::Cursor;

/// Reads the rules. An unqualified service name refers to `namespace`. An empty list denies all connections.
pub(crate) fn policy(at: &Cursor<'_>, namespace: &Name) -> Option<Vec<PolicyRule>> {
    if !at.is_list() {
        at.error_with(
            format!("expected a list of rules, found {}", at.node.kind()),
            "use `policy: [{from: [SERVICE], ports: [PORT]}]`, or `policy: []` to deny all connections",
        );
        return None;
    }
    Some(at.items().iter().filter_map(|item| rule(item, namespace)).collect())
}

fn rule(at: &Cursor<'_>, namespace: &Name) -> Option<PolicyRule> {
    if !at.check_keys(keys::POLICY_RULE) {
        at.error_type("a mapping");
        return None;
    }
    let mut rule = PolicyRule::default();
    if let Some(from) = at.get("from") {
        let items = from.items_or_one();
        rule.from = items.iter().filter_map(|item| peer(item, namespace)).collect();
        reject_empty(&from, items.is_empty(), "all peers");
    }
    if let Some(ports) = at.get("ports") {
        let items = ports.items_or_one();
        rule.ports = items.iter().filter_map(parsed::<PolicyPorts>).collect();
        reject_empty(&ports, items.is_empty(), "all ports");
    }
    Some(rule)
}

/// Rejects an empty list, which looks like "none" but would mean "all".
fn reject_empty(at: &Cursor<'_>, is_empty: bool, all: &str) {
    if is_empty {
        at.error_with(
            "the list is empty",
            format!("remove the key to allow {all}, or remove the rule"),
        );
    }
}

fn peer(at: &Cursor<'_>, namespace: &Name) -> Option<PolicyPeer> {
    match PolicyPeer::parse(non_empty_text(at)?.trim(), namespace) {
        Ok(peer) => Some(peer),
        Err(error) => {
            at.error(error.to_string());
            None
        }
    }
}
