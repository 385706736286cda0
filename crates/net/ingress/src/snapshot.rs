//! The ingress configuration of a node: services with ingress rules, and the secrets that the rules refer to.

use std::collections::{BTreeMap, BTreeSet};

use gantry_dialer::AddressPolicy;
use gantry_model::assignment::FrontendAssignment;
use gantry_model::object::DataRecord;
use gantry_model::spec::{IngressRule, SecretRef};
use gantry_model::{DataId, ServiceId};
use serde::{Deserialize, Serialize};

use crate::certificates::Certificates;
use crate::table::{Table, external_name};

/// A snapshot of the ingress configuration.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct IngressSnapshot {
    services: BTreeMap<ServiceId, FrontendAssignment>,
    secrets: BTreeMap<DataId, DataRecord>,
    /// Ports that belong to host programs. The ingress does not bind them, not even while the program restarts.
    pub host_ports: BTreeSet<u16>,
    /// Where external names may lead.
    pub address_policy: Option<AddressPolicy>,
}

/// The difference between two snapshots, so that one changed service among thousands is cheap to send.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SnapshotDelta {
    /// Whether this replaces the previous snapshot entirely.
    is_full: bool,
    services: Vec<FrontendAssignment>,
    removed_services: Vec<ServiceId>,
    secrets: Vec<DataRecord>,
    removed_secrets: Vec<DataId>,
    #[serde(default)]
    host_ports: BTreeSet<u16>,
    #[serde(default)]
    address_policy: Option<AddressPolicy>,
}

fn rules(service: &FrontendAssignment) -> impl Iterator<Item = &IngressRule> {
    service.ingress.iter().flat_map(|ingress| &ingress.rules)
}

impl IngressSnapshot {
    /// Builds the snapshot from a node's services and data.
    pub fn of<'a>(
        services: impl IntoIterator<Item = &'a FrontendAssignment>,
        data: &BTreeMap<DataId, DataRecord>,
    ) -> Self {
        let served = services.into_iter().filter(|service| service.ingress.is_some());
        let services: BTreeMap<_, _> = served.map(|service| (service.id, service.clone())).collect();
        let named = services.values().flat_map(rules).flat_map(IngressRule::secrets);
        let secrets = named.filter_map(|secret| Some((secret.id?, data.get(&secret.id?)?.clone())));
        let secrets = secrets.collect();
        Self {
            services,
            secrets,
            host_ports: BTreeSet::new(),
            address_policy: None,
        }
    }

    /// Returns whether there is nothing to serve.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// Returns whether a rule leads to a host outside the cluster, so that `address_policy` is needed.
    #[must_use]
    pub fn has_external_names(&self) -> bool {
        self.services.values().any(|service| external_name(service).is_some())
    }

    /// Returns the delta from `self` to `next`.
    #[must_use]
    pub fn delta_to(&self, next: &Self) -> SnapshotDelta {
        SnapshotDelta {
            is_full: false,
            services: changed(&self.services, &next.services),
            removed_services: removed(&self.services, &next.services),
            secrets: changed(&self.secrets, &next.secrets),
            removed_secrets: removed(&self.secrets, &next.secrets),
            host_ports: next.host_ports.clone(),
            address_policy: next.address_policy.clone(),
        }
    }

    /// Returns a delta that replaces any previous snapshot with this one.
    #[must_use]
    pub fn full_delta(&self) -> SnapshotDelta {
        SnapshotDelta {
            is_full: true,
            ..Self::default().delta_to(self)
        }
    }

    /// Applies a delta.
    pub fn apply(&mut self, delta: SnapshotDelta) {
        if delta.is_full {
            *self = Self::default();
        }
        self.host_ports = delta.host_ports;
        self.address_policy = delta.address_policy;
        for id in &delta.removed_services {
            self.services.remove(id);
        }
        for id in &delta.removed_secrets {
            self.secrets.remove(id);
        }
        self.services
            .extend(delta.services.into_iter().map(|service| (service.id, service)));
        self.secrets
            .extend(delta.secrets.into_iter().map(|secret| (secret.id, secret)));
    }

    /// Builds the routing table.
    #[must_use]
    pub fn table(&self) -> Table {
        let mut table = Table::of(self.services.values());
        table.address_policy.clone_from(&self.address_policy);
        table
    }

    /// Returns the certificates of all hosts, and an error message for each unusable one.
    #[must_use]
    pub fn certificates(&self) -> (Certificates, Vec<String>) {
        let mut certificates = Certificates::default();
        let mut problems = Vec::new();
        for service in self.services.values() {
            for rule in rules(service) {
                let Some(tls) = &rule.tls else { continue };
                if tls.acme.is_some() && tls.secret.id.is_none() {
                    // Issuance is pending. `explain` shows its status.
                    continue;
                }
                let chain = self.secret(&tls.secret);
                let key = tls.key.as_ref().map_or_else(|| chain.clone(), |key| self.secret(key));
                let added = match (chain, key) {
                    (Some(chain), Some(key)) => certificates
                        .add(&rule.host, &chain, &key)
                        .map_err(|error| crate::with_source(&error)),
                    (_, _) => Err("not available on this node".to_string()),
                };
                if let Err(reason) = added {
                    let namespace = &service.namespace;
                    let name = &service.name;
                    problems.push(format!(
                        "secret {} of {namespace}/{name} for {}: {reason}",
                        tls.secret.source, rule.host
                    ));
                }
            }
        }
        problems.dedup();
        (certificates, problems)
    }

    fn secret(&self, secret: &SecretRef) -> Option<Vec<u8>> {
        let record = self.secrets.get(&secret.id?)?;
        // A Kubernetes secret may also have `ca.crt`, which is not the start of the chain.
        Some(match (record.data.get("tls.crt"), record.data.get("tls.key")) {
            (Some(chain), Some(key)) => [chain.0.as_slice(), key.0.as_slice()].join(&b'\n'),
            _ => record.bundle(),
        })
    }
}

fn changed<K: Ord, V: Clone + PartialEq>(before: &BTreeMap<K, V>, after: &BTreeMap<K, V>) -> Vec<V> {
    let changed = after.iter().filter(|(key, value)| before.get(key) != Some(value));
    changed.map(|(_, value)| value.clone()).collect()
}

fn removed<K: Ord + Copy, V>(before: &BTreeMap<K, V>, after: &BTreeMap<K, V>) -> Vec<K> {
    before.keys().filter(|key| !after.contains_key(key)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(id: u64, host: &str) -> FrontendAssignment {
        serde_json::from_value(serde_json::json!({
            "id": ServiceId(id), "namespace": "shop", "name": "web", "endpoint_mode": "vip",
            "ingress": { "rules": [IngressRule::new(host.parse().expect("a host"), "/".parse().expect("a path"), Some(80))] },
        }))
        .expect("a service")
    }

    #[test]
    fn delta_contains_only_differences_and_applies() {
        let of = |services: &[FrontendAssignment]| IngressSnapshot::of(services, &BTreeMap::new());
        let before = of(&[service(1, "a.test"), service(2, "b.test"), service(3, "c.test")]);
        let after = of(&[service(1, "a.test"), service(2, "new.test"), service(4, "d.test")]);
        let delta = before.delta_to(&after);
        assert_eq!((delta.services.len(), delta.removed_services.len()), (2, 1));
        let mut applied = before.clone();
        applied.apply(delta);
        assert_eq!(applied, after);

        let mut other = before;
        other.apply(after.full_delta());
        assert_eq!(other, after, "a full delta replaces any snapshot");
    }
}
