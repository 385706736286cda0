//! The controllers that each keep one property of an object correct.

use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::policy;
use gantry_model::ServiceId;
use gantry_model::object::Service;
use gantry_model::resource::Kind;
use gantry_state::{Change, Key, Op, State, Table};

use super::batch::Batch;
use super::changes::{self, QUOTAS};
use super::controller::{Definition, Reconciler};
use crate::{Write, document, provided};

pub(super) const BUDGETS: Definition = Definition::new::<Budgets>("disruption-budgets", |change| {
    changes::is_of_service(change, has_stale_budgets)
});

pub(super) const NAMESPACE_LEVELS: Definition =
    Definition::new::<NamespaceLevels>("namespace-levels", may_end_host_access).polled_slowly();

pub(super) const QUOTA_STATUSES: Definition =
    Definition::new::<QuotaStatuses>("quota-statuses", |change| QUOTAS.contains(&change.key));

pub(super) const ROOT_CAS: Definition = Definition::new::<RootCas>("root-ca-configs", |change| {
    change.key == Key::Cluster || is_root_ca(&change.key)
});

/// Updates the budgets of the services that have adopted pods.
#[derive(Default)]
struct Budgets;

fn has_stale_budgets(service: &Service) -> bool {
    service.metadata.has_stale_budgets
}

impl Reconciler for Budgets {
    fn list(&mut self, state: &State) -> Vec<Key> {
        changes::services_where(state, has_stale_budgets)
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        if let Some(service) = changes::service(batch.state, key).filter(|service| has_stale_budgets(service)) {
            batch.add(|write| update_budgets(write, service.id));
        }
    }
}

fn update_budgets(write: &mut Write<'_>, id: ServiceId) -> Result<(), Status> {
    crate::policy::reconfigure(write, id)?;
    let Some(mut service) = write.state().service(id).cloned() else {
        return Ok(());
    };
    service.metadata.has_stale_budgets = false;
    write.depend_on(Key::Service(id));
    write.add_ops(vec![Op::put(service)])
}

/// Resets the level of a namespace that no longer needs to be privileged.
#[derive(Default)]
struct NamespaceLevels;

fn may_end_host_access(change: &Change) -> bool {
    changes::is_of_kind(&change.key, Kind::Namespace) || change.key.table() == Table::Service || change.after.is_none()
}

impl Reconciler for NamespaceLevels {
    fn list(&mut self, state: &State) -> Vec<Key> {
        state.resources(Kind::Namespace).map(changes::key_of).collect()
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let namespace = changes::resource(batch.state, key).filter(|stored| stored.kind() == Kind::Namespace);
        if namespace.and_then(policy::raised_for).is_none() {
            return;
        }
        batch.wait();
        batch.add(|write| {
            let current = changes::resource(write.state(), key);
            let step = current.and_then(|current| policy::reset_level(write.state(), write.env, current));
            step.map_or(Ok(()), |step| write.add(step))
        });
    }
}

/// Removes the statuses that clients have written to ResourceQuotas, so that the computed ones show again.
#[derive(Default)]
struct QuotaStatuses;

impl Reconciler for QuotaStatuses {
    fn list(&mut self, state: &State) -> Vec<Key> {
        QUOTAS.list(state)
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let resource = ResourceType::named(KubeKind::ResourceQuota);
        let Some(stored) = QUOTAS.get(batch.state, key) else {
            return;
        };
        let mut quota = document::value_of(resource, stored);
        if quota.remove_at("status").is_some() {
            batch.add(|write| document::put(write, resource, &quota));
        }
    }
}

/// Corrects each stored `kube-root-ca.crt` that a client or a rotation of the CA has made wrong.
#[derive(Default)]
struct RootCas {
    /// The certificates with which all were last compared.
    trusted: String,
}

fn is_root_ca(key: &Key) -> bool {
    matches!(key, Key::Resource(key) if key.kind == Kind::Config && key.name.as_str() == provided::ROOT_CA)
}

fn trusted_pem(state: &State) -> String {
    state.cluster().map(|cluster| cluster.trusted_pem()).unwrap_or_default()
}

impl Reconciler for RootCas {
    fn list(&mut self, state: &State) -> Vec<Key> {
        self.trusted = trusted_pem(state);
        state
            .resources(Kind::Config)
            .map(changes::key_of)
            .filter(is_root_ca)
            .collect()
    }

    fn affected(&mut self, state: &State, changes: &[Change]) -> Vec<Key> {
        if trusted_pem(state) != self.trusted {
            return self.list(state);
        }
        changes.iter().map(|change| change.key.clone()).collect()
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        let stored = changes::resource(batch.state, key);
        if let Some(stored) = stored.filter(|stored| provided::is_outdated_root_ca(stored, &self.trusted)) {
            batch.add(|write| provided::correct_root_ca(write, stored));
        }
    }
}
