//! Selects the assignments that the node's ingress serves, and computes what has changed about them.
//!
//! **Invariant:** the work depends on the difference between two views, not on the number of routes.
//! **Invariant:** the ingress process receives only the secrets that its rules and listeners use.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_ingress::{SnapshotDelta, external_name};
use gantry_model::assignment::{FrontendAssignment, GatewayAssignment, RouteAssignment};
use gantry_model::object::DataRecord;
use gantry_model::spec::{IngressRule, SecretRef};
use gantry_model::{DataId, ServiceId};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::node::cluster_view::ClusterView;

/// Assignments for an ingress. Clones share their memory.
#[derive(Debug, Clone, Default)]
pub(super) struct IngressContent {
    frontends: OrdMap<ServiceId, Arc<FrontendAssignment>>,
    routes: OrdMap<ServiceId, Arc<RouteAssignment>>,
    gateways: OrdMap<ServiceId, Arc<GatewayAssignment>>,
    secrets: OrdMap<DataId, Arc<DataRecord>>,
}

impl IngressContent {
    /// Selects what an excluded node still receives of its backends: the frontends that rules lead to, and the redacted routes.
    pub(super) fn backends_of(view: &ClusterView) -> Self {
        let mut content = Self {
            routes: view.routes.clone(),
            ..Self::default()
        };
        for frontend in view.services.values().filter(|frontend| frontend.ingress.is_some()) {
            content.frontends.insert(frontend.id, Arc::clone(frontend));
        }
        content
    }

    /// Returns whether there is nothing to serve.
    pub(super) fn is_empty(&self) -> bool {
        self.frontends.is_empty() && self.routes.is_empty() && self.gateways.is_empty()
    }

    /// Returns whether there is no difference.
    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        differences(&self.frontends, &other.frontends).next().is_none()
            && differences(&self.routes, &other.routes).next().is_none()
            && differences(&self.gateways, &other.gateways).next().is_none()
            && differences(&self.secrets, &other.secrets).next().is_none()
    }

    /// Returns the delta from `before`, or without that a delta that replaces everything.
    pub(super) fn delta_from(&self, before: Option<&Self>) -> SnapshotDelta {
        let is_full = before.is_none();
        let before = before.cloned().unwrap_or_default();
        let (frontends, removed_frontends) = changed_and_removed(&before.frontends, &self.frontends);
        let (routes, removed_routes) = changed_and_removed(&before.routes, &self.routes);
        let (gateways, removed_gateways) = changed_and_removed(&before.gateways, &self.gateways);
        let (secrets, removed_secrets) = changed_and_removed(&before.secrets, &self.secrets);
        SnapshotDelta {
            is_full,
            frontends,
            removed_frontends,
            routes,
            removed_routes,
            gateways,
            removed_gateways,
            secrets,
            removed_secrets,
            ..SnapshotDelta::default()
        }
    }
}

/// The content for the last view, and what it needs.
#[derive(Debug, Default)]
pub(super) struct IngressSelection {
    /// All frontends, configs and secrets of that view.
    frontends: OrdMap<ServiceId, Arc<FrontendAssignment>>,
    data: OrdMap<DataId, Arc<DataRecord>>,
    content: IngressContent,
    /// The number of references to each secret.
    references: BTreeMap<DataId, isize>,
    /// The numbers of rules on the default listeners, and of those that need the HTTPS listener.
    default_rules: isize,
    tls_rules: isize,
    /// The number of frontends and rules that lead out of the cluster.
    external: isize,
}

impl IngressSelection {
    /// Follows a view. Nothing is selected if the operator has excluded this node from the ingress.
    pub(super) fn update(&mut self, view: &ClusterView) {
        if view.is_excluded_from_ingress() {
            *self = Self::default();
            return;
        }
        let data = std::mem::replace(&mut self.data, view.data.clone());
        for (id, ..) in differences(&data, &view.data) {
            self.count_secret(id, 0);
        }
        let frontends = std::mem::replace(&mut self.frontends, view.services.clone());
        for (id, old, new) in differences(&frontends, &view.services) {
            let [old, new] = [old, new].map(|side| side.filter(|frontend| frontend.ingress.is_some()));
            for (frontend, step) in steps(old, new) {
                self.external += step * isize::from(external_name(frontend).is_some());
                for rule in frontend.ingress.iter().flat_map(|ingress| &ingress.rules) {
                    self.count_rule(rule, true, step);
                }
            }
            set(&mut self.content.frontends, id, new);
        }
        let routes = std::mem::replace(&mut self.content.routes, view.routes.clone());
        for (route, step) in differences(&routes, &view.routes).flat_map(|(_, old, new)| steps(old, new)) {
            for rule in &route.rules {
                self.count_rule(rule, route.attachments.is_empty(), step);
            }
        }
        let gateways = std::mem::replace(&mut self.content.gateways, view.gateways.clone());
        for (gateway, step) in differences(&gateways, &view.gateways).flat_map(|(_, old, new)| steps(old, new)) {
            self.count_secrets(gateway.secrets(), step);
        }
    }

    pub(super) const fn content(&self) -> &IngressContent {
        &self.content
    }

    /// Returns whether the ingress connects to a host outside the cluster.
    pub(super) const fn has_external_hosts(&self) -> bool {
        self.external > 0
    }

    /// Returns whether the default HTTP and HTTPS listeners have rules.
    pub(super) const fn has_default_rules(&self) -> [bool; 2] {
        [self.default_rules > 0, self.tls_rules > 0]
    }

    /// Returns whether a gateway has this TCP port on the nodes' addresses.
    pub(super) fn has_gateway_on(&self, port: u16) -> bool {
        let mut gateways = self.content.gateways.values();
        gateways.any(|gateway| gateway.node_ports.contains(&port))
    }

    fn count_rule(&mut self, rule: &IngressRule, is_default: bool, step: isize) {
        let mut authentication = rule.protections.forward.iter();
        self.external += step * isize::from(authentication.any(|forward| forward.backend.is_none()));
        self.default_rules += step * isize::from(is_default);
        self.tls_rules += step * isize::from(is_default && (rule.tls.is_some() || rule.is_stream));
        self.count_secrets(rule.secrets(), step);
    }

    fn count_secrets<'a>(&mut self, secrets: impl Iterator<Item = &'a SecretRef>, step: isize) {
        for id in secrets.filter_map(|secret| secret.id) {
            self.count_secret(id, step);
        }
    }

    /// Adds `step` to the references of a secret, and selects it if any remain.
    fn count_secret(&mut self, id: DataId, step: isize) {
        let references = self.references.remove(&id).unwrap_or_default() + step;
        if references > 0 {
            self.references.insert(id, references);
        }
        set(
            &mut self.content.secrets,
            id,
            self.data.get(&id).filter(|_| references > 0),
        );
    }
}

/// Iterates over the keys whose values differ, with the old and the new value.
fn differences<'a, K: Ord + Copy, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (K, Option<&'a V>, Option<&'a V>)> {
    before.diff(after).map(|item| match item {
        DiffItem::Add(key, new) => (*key, None, Some(new)),
        DiffItem::Update { old, new } => (*old.0, Some(old.1), Some(new.1)),
        DiffItem::Remove(key, old) => (*key, Some(old), None),
    })
}

/// Iterates over the new value with 1, and the old value with -1.
fn steps<T>(old: Option<T>, new: Option<T>) -> impl Iterator<Item = (T, isize)> {
    new.map(|new| (new, 1)).into_iter().chain(old.map(|old| (old, -1)))
}

fn changed_and_removed<K: Ord + Copy, V: Clone + PartialEq>(
    before: &OrdMap<K, V>,
    after: &OrdMap<K, V>,
) -> (Vec<V>, Vec<K>) {
    let mut changed = Vec::new();
    let mut removed = Vec::new();
    for (key, _, new) in differences(before, after) {
        match new {
            Some(new) => changed.push(new.clone()),
            None => removed.push(key),
        }
    }
    (changed, removed)
}

fn set<K: Ord + Copy, V: Clone>(map: &mut OrdMap<K, V>, key: K, value: Option<&V>) {
    match value {
        Some(value) => map.insert(key, value.clone()),
        None => map.remove(&key),
    };
}

#[cfg(test)]
mod tests {
    use gantry_model::Timestamp;
    use gantry_model::spec::DataKind;
    use serde_json::{from_value, json};

    use super::*;

    fn add_route(view: &mut ClusterView, id: u64, secret: Option<u64>) {
        let tls = secret.map(|secret| json!({ "secret": { "source": "certificate", "id": DataId(secret) } }));
        let route = json!({
            "id": ServiceId(id), "namespace": "shop", "name": "site", "created_at": 0,
            "rules": [{ "host": "shop.test", "path": "/", "tls": tls }],
        });
        view.routes
            .insert(ServiceId(id), Arc::new(from_value(route).expect("a route")));
    }

    fn add_secret(view: &mut ClusterView, id: u64) {
        let record = DataRecord {
            id: DataId(id),
            kind: DataKind::Secret,
            namespace: "shop".parse().expect("a name"),
            name: "certificate".parse().expect("a name"),
            version: 1,
            data: Default::default(),
            labels: BTreeMap::new(),
            created_at: Timestamp(1),
            binary_keys: Vec::new(),
        };
        view.data.insert(record.id, Arc::new(record));
    }

    /// Returns the number of changed routes, and the added and the removed secrets.
    fn follow(selection: &mut IngressSelection, view: &ClusterView) -> (usize, Vec<u64>, Vec<u64>) {
        let before = selection.content().clone();
        selection.update(view);
        let delta = selection.content().delta_from(Some(&before));
        let added = delta.secrets.iter().map(|secret| secret.id.0).collect();
        let removed = delta.removed_secrets.iter().map(|id| id.0).collect();
        (delta.routes.len() + delta.removed_routes.len(), added, removed)
    }

    #[test]
    fn the_ingress_gets_only_changes_and_only_the_secrets_that_it_uses() {
        let mut view = ClusterView::default();
        let mut selection = IngressSelection::default();
        (1..=100).for_each(|id| add_route(&mut view, id, None));
        add_secret(&mut view, 1);
        assert_eq!(follow(&mut selection, &view), (100, vec![], vec![]));
        assert_eq!(selection.has_default_rules(), [true, false]);

        add_route(&mut view, 1, Some(1));
        add_route(&mut view, 2, Some(1));
        assert_eq!(follow(&mut selection, &view), (2, vec![1], vec![]));
        add_route(&mut view, 1, Some(2));
        assert_eq!(follow(&mut selection, &view), (1, vec![], vec![]));
        add_secret(&mut view, 2);
        view.routes.remove(&ServiceId(2));
        assert_eq!(follow(&mut selection, &view), (1, vec![2], vec![1]));
        assert_eq!(selection.has_default_rules(), [true, true]);

        view.routes.clear();
        assert_eq!(follow(&mut selection, &view), (99, vec![], vec![2]));
        assert_eq!(selection.has_default_rules(), [false, false]);
        assert!(selection.content().is_empty() && selection.references.is_empty());
    }
}
