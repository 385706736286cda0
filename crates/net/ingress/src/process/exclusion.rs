//! Limits the updates of a process whose node is excluded from the ingress.
//!
//! Such a node receives its rules without their protections and keys, so the process keeps those that it has. Suppose that a request waits
//! for a sleeping service, and an update moves that service from port 80 to 8080. The request's rule keeps its password, and gets the new port.
//!
//! **Invariant:** an update adds no rule, and leads no rule to another frontend.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_model::ServiceId;
use gantry_model::assignment::{FrontendAssignment, FrontendIngress, PreviousRoute, RouteAssignment};
use gantry_model::spec::{IngressRule, WeightedBackend};

use crate::snapshot::{IngressSnapshot, SnapshotDelta};

/// Returns the part of a delta that changes the endpoints and ports of the snapshot's backends.
pub(super) fn keeping_rules(snapshot: &IngressSnapshot, mut delta: SnapshotDelta) -> SnapshotDelta {
    if delta.is_full {
        let listed: BTreeSet<ServiceId> = delta.frontends.iter().map(|frontend| frontend.id).collect();
        let known = snapshot.frontends.keys().copied();
        delta.removed_frontends = known.filter(|id| !listed.contains(id)).collect();
    }
    let frontends = delta
        .frontends
        .iter()
        .filter_map(|update| updated_frontend(snapshot, update));
    let routes = delta.routes.iter().filter_map(|update| updated_route(snapshot, update));
    SnapshotDelta {
        frontends: frontends.map(Arc::new).collect(),
        routes: routes.map(Arc::new).collect(),
        removed_frontends: delta.removed_frontends,
        host_ports: snapshot.host_ports.clone(),
        address_policy: snapshot.address_policy.clone(),
        gateway_address: snapshot.gateway_address,
        ..SnapshotDelta::default()
    }
}

fn updated_frontend(snapshot: &IngressSnapshot, update: &FrontendAssignment) -> Option<FrontendAssignment> {
    let mut ingress = snapshot.frontends.get(&update.id)?.ingress.clone();
    if let (Some(kept), Some(update)) = (&mut ingress, &update.ingress) {
        follow_service(kept, update);
    }
    Some(FrontendAssignment {
        ingress,
        ..update.clone()
    })
}

fn updated_route(snapshot: &IngressSnapshot, update: &RouteAssignment) -> Option<RouteAssignment> {
    let mut route = RouteAssignment::clone(snapshot.routes.get(&update.id)?);
    for (index, successor) in successors(&route.rules, &update.rules) {
        follow_ports(&mut route.rules[index], &update.rules[successor]);
    }
    Some(route)
}

/// Updates the ports of a service's own rules, including those of the replicas of earlier revisions.
fn follow_service(kept: &mut FrontendIngress, update: &FrontendIngress) {
    kept.split.clone_from(&update.split);
    for (index, successor) in successors(&kept.rules, &update.rules) {
        follow_ports(&mut kept.rules[index], &update.rules[successor]);
        kept.earlier.retain(|earlier| earlier.rule != index);
        for earlier in update.earlier.iter().filter(|earlier| earlier.rule == successor) {
            kept.earlier.push(PreviousRoute {
                rule: index,
                ..*earlier
            });
        }
    }
}

/// Pairs the index of each kept rule with that of its update, if it has one. The values of conditions may have been withheld, so rules
/// that differ only in those have no update: one of them could get the port of another that has a password.
fn successors(kept: &[IngressRule], updates: &[IngressRule]) -> Vec<(usize, usize)> {
    let kept: Vec<IngressRule> = kept.iter().map(without_values).collect();
    let updates: Vec<IngressRule> = updates.iter().map(without_values).collect();
    let pairs = kept
        .iter()
        .map(|rule| only_match(&kept, rule).zip(only_match(&updates, rule)));
    pairs.flatten().collect()
}

fn without_values(rule: &IngressRule) -> IngressRule {
    let mut rule = rule.clone();
    if let Some(conditions) = rule.conditions.as_set_mut() {
        conditions.clear_values();
    }
    rule
}

/// Returns the index of the rule that matches the same requests as `wanted`, if there is exactly one.
fn only_match(rules: &[IngressRule], wanted: &IngressRule) -> Option<usize> {
    let mut indexes = (0..rules.len()).filter(|index| rules[*index].has_same_match(wanted));
    indexes.next().filter(|_| indexes.next().is_none())
}

fn follow_ports(kept: &mut IngressRule, update: &IngressRule) {
    for backend in &mut kept.backends {
        follow_port(backend, &update.backends);
    }
    let authentication = kept.protections.as_set_mut().and_then(|set| set.forward.as_mut());
    if let Some(backend) = authentication.and_then(|forward| forward.backend.as_mut())
        && let Some(forward) = &update.protections.forward
    {
        follow_port(backend, forward.backend.as_slice());
    }
}

fn follow_port(kept: &mut WeightedBackend, updates: &[WeightedBackend]) {
    let candidates = updates.iter().filter(|update| can_follow(kept, update));
    // A rule may lead to several ports of one frontend, so an unchanged one goes first.
    if let Some(successor) = candidates.min_by_key(|update| update.target != kept.target) {
        kept.target.clone_from(&successor.target);
        kept.protocol = successor.protocol;
    }
}

/// Returns whether both lead to the same frontend, also through an alias. The settings of TLS are withheld, so its use must not change.
fn can_follow(kept: &WeightedBackend, update: &WeightedBackend) -> bool {
    let (Some(before), Some(after)) = (&kept.target, &update.target) else {
        return false;
    };
    let [resolved_before, resolved_after] = [before, after].map(|target| Some(target.resolved.as_ref()?.frontend));
    before.frontend == after.frontend && resolved_before == resolved_after && kept.tls.is_some() == update.tls.is_some()
}

#[cfg(test)]
mod tests {
    use gantry_model::ReplicaId;
    use serde_json::{Value, from_value, json};

    use super::*;

    fn rule(path: &str, target: &Value) -> IngressRule {
        from_value(json!({ "host": "a.test", "path": path, "backends": [{ "target": target }] })).expect("a rule")
    }

    fn own(path: &str, port: u16) -> IngressRule {
        rule(path, &json!({ "port": port }))
    }

    fn with_header(value: &str, port: u16) -> IngressRule {
        IngressRule {
            conditions: from_value(json!({ "headers": [{ "name": "x-token", "value": value }] })).expect("conditions"),
            ..own("/", port)
        }
    }

    fn service(rules: Vec<IngressRule>) -> FrontendIngress {
        FrontendIngress {
            rules,
            ..FrontendIngress::default()
        }
    }

    fn followed(kept: Vec<IngressRule>, update: Vec<IngressRule>) -> Vec<IngressRule> {
        let mut kept = service(kept);
        follow_service(&mut kept, &service(update));
        kept.rules
    }

    #[test]
    fn a_rule_gets_the_new_port_and_keeps_its_protections() {
        let protected = |port| IngressRule {
            protections: from_value(json!({ "basic": { "users": ["ann:hash"] } })).expect("protections"),
            ..with_header("secret", port)
        };
        assert_eq!(
            followed(vec![protected(80)], vec![with_header("", 81)]),
            [protected(81)]
        );
    }

    #[test]
    fn no_rule_is_added_removed_or_led_to_another_frontend() {
        let kept = vec![own("/", 80), own("/old", 80)];
        let update = vec![own("/new", 81), rule("/", &json!({ "frontend": "admin", "port": 81 }))];
        assert_eq!(followed(kept.clone(), update), kept);
    }

    #[test]
    fn an_alias_is_followed_to_another_port_but_not_to_another_frontend() {
        let alias = |id, port: u16| {
            let resolved = json!({ "frontend": ServiceId(id), "port": port });
            vec![rule(
                "/",
                &json!({ "frontend": "alias", "port": 80, "resolved": resolved }),
            )]
        };
        assert_eq!(followed(alias(1, 80), alias(1, 81)), alias(1, 81));
        assert_eq!(followed(alias(1, 80), alias(2, 81)), alias(1, 80));
    }

    #[test]
    fn no_plain_request_is_sent_to_a_port_with_tls() {
        let mut update = own("/", 443);
        update.backends[0].tls = Some(Box::default());
        assert_eq!(followed(vec![own("/", 80)], vec![update]), [own("/", 80)]);
    }

    #[test]
    fn rules_that_differ_only_in_withheld_values_keep_their_ports() {
        let kept = vec![with_header("user", 80), with_header("admin", 81)];
        assert_eq!(followed(kept.clone(), vec![with_header("", 81)]), kept);
    }

    #[test]
    fn the_port_of_an_old_replica_follows_its_rule_to_another_index() {
        let earlier = |rule| PreviousRoute {
            replica: ReplicaId(1),
            rule,
            port: Some(80),
        };
        let mut kept = service(vec![own("/", 80)]);
        let mut update = service(vec![own("/new", 82), own("/", 81)]);
        update.earlier.push(earlier(1));
        follow_service(&mut kept, &update);
        assert_eq!(kept.earlier, [earlier(0)]);
    }
}
