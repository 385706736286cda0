//! What the ResourceQuotas and LimitRanges of a namespace allow its replicas.
//!
//! **Invariant:** a transaction that raises a total also rewrites the quota, on the condition that it is unchanged. Two of them
//! therefore conflict, whether they come from the controller or from admission.
//! Out of scope: the quota in a namespace's own settings, which admission checks (`leader`).

use std::fmt;

use gantry_model::Name;
use gantry_model::object::{Replica, Service};
use gantry_model::phase::{Desired, Phase};
use gantry_model::resource::{GenericType, Kind, Measure, ReplicaQuota, Resource, ResourceKey, ResourceRange, Spec};
use gantry_model::spec::ServiceSpec;
use gantry_state::{Key, Op, Precondition, State};

use crate::peak_usage::{peak_total, sum_over_services};

const QUOTAS: &str = "resourcequotas";
const RANGES: &str = "limitranges";
const RUNTIME_CLASSES: &str = "runtimeclasses";
const ACCOUNTS: &str = "serviceaccounts";

/// The room that a namespace has for further replicas.
pub(crate) struct Allowance<'a> {
    ranges: Vec<ResourceRange>,
    quotas: Vec<Account<'a>>,
}

/// A quota with its totals.
struct Account<'a> {
    stored: &'a Resource,
    quota: ReplicaQuota,
    /// In the order of [`ReplicaQuota::hard`].
    used: Vec<u64>,
    is_charged: bool,
}

/// Why a replica is not allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// It fits once others have ended.
    NoRoom(String),
    /// Its spec has to change.
    Spec(String),
    /// An object that it needs does not exist.
    Missing(String),
}

impl<'a> Allowance<'a> {
    /// Reads the limits of a namespace. With a quota, this visits all of its replicas.
    pub(crate) fn of(state: &'a State, namespace: &Name) -> Self {
        let accounts = replica_quotas(state, namespace).map(|(stored, quota)| {
            let measures = quota.hard.iter();
            let used = measures.map(|(measure, _)| quota_usage(state, namespace, &quota, measure));
            Account {
                stored,
                used: used.collect(),
                quota,
                is_charged: false,
            }
        });
        Self {
            ranges: limit_ranges(state, namespace),
            quotas: accounts.collect(),
        }
    }

    /// Checks that one more replica of a spec is allowed.
    pub(crate) fn check(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        for range in &self.ranges {
            range
                .check(&spec.template)
                .map_err(|error| Refusal::Spec(error.to_string()))?;
        }
        for account in &self.quotas {
            check_specified(account.stored.metadata.name.as_str(), &account.quota, spec)?;
        }
        self.check_room(spec)
    }

    /// Like [`Self::check`], but only for the totals.
    pub(crate) fn check_room(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        for account in self.quotas.iter().filter(|account| account.quota.applies_to(spec)) {
            let name = account.stored.metadata.name.as_str();
            for ((measure, hard), used) in account.quota.hard.iter().zip(&account.used) {
                let requested = measure.of(spec);
                if requested > 0 && used.saturating_add(requested) > *hard {
                    let amounts = [requested, *used, *hard].map(|amount| measure.format(amount));
                    return Err(Refusal::exceeded(name, &measure.to_string(), &amounts));
                }
            }
        }
        Ok(())
    }

    /// Counts one more replica of a spec.
    pub(crate) fn charge(&mut self, spec: &ServiceSpec) {
        for account in self.quotas.iter_mut().filter(|account| account.quota.applies_to(spec)) {
            for ((measure, _), used) in account.quota.hard.iter().zip(&mut account.used) {
                *used = used.saturating_add(measure.of(spec));
                account.is_charged = true;
            }
        }
    }

    /// Iterates over the quotas that have been charged.
    pub(crate) fn charged(&self) -> impl Iterator<Item = &'a Resource> {
        let charged = self.quotas.iter().filter(|account| account.is_charged);
        charged.map(|account| account.stored)
    }
}

impl Refusal {
    /// Returns the refusal by a quota whose `key` has these amounts: what is requested, what is used, and the limit.
    #[must_use]
    pub fn exceeded(quota: &str, key: &str, [requested, used, hard]: &[String; 3]) -> Self {
        Self::NoRoom(format!(
            "exceeded quota: {quota}, requested: {key}={requested}, used: {key}={used}, limited: {key}={hard}"
        ))
    }

    /// Returns what to do about it.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::NoRoom(_) => {
                "delete or scale down something in the namespace, or ask an administrator to raise the quota"
            }
            Self::Spec(_) => "change the resources of the containers; `kubectl describe namespace` shows what applies",
            Self::Missing(_) => "create it",
        }
    }
}

/// The words of kube-apiserver, which clients match.
impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::NoRoom(reason) | Self::Spec(reason) | Self::Missing(reason)) = self;
        formatter.write_str(reason)
    }
}

/// Checks that a namespace has the service account of a replica. Every namespace has `default`.
///
/// # Errors
/// Names the account.
pub fn check_account(state: &State, namespace: &str, account: Option<&str>) -> Result<(), Refusal> {
    let Some(name) = account.filter(|name| *name != "default") else {
        return Ok(());
    };
    let generic = GenericType {
        group: "".into(),
        kind: ACCOUNTS.into(),
    };
    match state.resource(&ResourceKey::new(Kind::Generic, namespace, name).with_type(Some(generic))) {
        Some(_) => Ok(()),
        None => Err(Refusal::Missing(format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
        ))),
    }
}

/// Checks that the objects exist without which a spec gets no replicas.
pub(crate) fn check_required(state: &State, namespace: &Name, spec: &ServiceSpec) -> Result<(), Refusal> {
    if let Some(class) = &spec.template.runtime {
        let generic = GenericType {
            group: "node.k8s.io".into(),
            kind: RUNTIME_CLASSES.into(),
        };
        let key = ResourceKey::new(Kind::Generic, "", &class.name).with_type(Some(generic));
        if class.handler.is_empty() || state.resource(&key).is_none() {
            return Err(Refusal::Missing(format!(
                "pod rejected: RuntimeClass {:?} not found",
                class.name
            )));
        }
    }
    check_account(
        state,
        namespace.as_str(),
        spec.template.identity.service_account.as_deref(),
    )
}

/// Checks that a spec has every request and limit that the quota `name` needs to count it.
///
/// # Errors
/// Names the first that is missing.
pub fn check_specified(name: &str, quota: &ReplicaQuota, spec: &ServiceSpec) -> Result<(), Refusal> {
    for (measure, _) in quota.hard.iter().filter(|_| quota.applies_to(spec)) {
        let missing = measure.unspecified(spec).join(",");
        if !missing.is_empty() {
            return Err(Refusal::Spec(format!(
                "failed quota: {name}: must specify {measure} for: {missing}"
            )));
        }
    }
    Ok(())
}

/// Returns a total of a quota. A service that was admitted as a whole counts with the most that it can use.
#[must_use]
pub fn quota_usage(state: &State, namespace: &Name, quota: &ReplicaQuota, measure: &Measure) -> u64 {
    let amount = |spec: &ServiceSpec| match quota.applies_to(spec) {
        true => measure.of(spec),
        false => 0,
    };
    sum_over_services(state.services_in(namespace), |service| {
        let counted = state.replicas_of(service.id).filter(|replica| {
            is_counted(state, replica) || (*measure == Measure::CountWithEnded && has_ended(service, replica))
        });
        let charges = counted.filter_map(|replica| {
            let revision = state.revision_without_changes(replica)?;
            let charge = replica.metadata().changes.charge(&revision.spec, amount);
            Some(charge.max(sizes_in_effect(replica, &revision.spec).map_or(0, |spec| amount(&spec))))
        });
        let actual = charges.fold(0, u64::saturating_add);
        match service.spec.behavior.limits_bind_replicas || has_failed_for_good(state, service) {
            true => actual,
            false => actual.max(peak_total(state, service, amount)),
        }
    })
}

/// Returns the spec of a resized replica with the sizes that its node reports. A limit is not lowered below the usage, so these can
/// exceed the granted ones for any time.
#[must_use]
pub fn sizes_in_effect(replica: &Replica, spec: &ServiceSpec) -> Option<ServiceSpec> {
    if replica.metadata().changes.granted.is_empty() || replica.node.is_none() {
        return None;
    }
    let mut spec = spec.clone();
    for container in spec.template.all_mut() {
        let observed = replica
            .observed
            .containers
            .iter()
            .find(|observed| observed.name == container.name);
        if let Some(reported) = observed.and_then(|observed| observed.resources.as_deref()) {
            container.resources = container.resources.resized(reported);
        }
    }
    Some(spec)
}

/// A replica counts until it has ended. One that was given up with its node does not hold up its successor.
fn is_counted(state: &State, replica: &Replica) -> bool {
    replica.is_active() || (replica.holds_resources() && replica.node.is_some_and(|node| state.is_ready(node)))
}

/// Whether a replica is kept as the result of a job or of a single pod. The failed replica of another service is only history, and must
/// not hold up its successor.
fn has_ended(service: &Service, replica: &Replica) -> bool {
    (service.spec.mode.is_job() || service.metadata.single_replica.is_some())
        && !service.deleting
        && service.is_current(replica.revision)
        && replica.desired == Desired::Run
        && matches!(replica.observed.phase, Phase::Completed | Phase::Failed)
}

/// Whether the service stands for a single replica that has ended by itself, and gets no successor.
fn has_failed_for_good(state: &State, service: &Service) -> bool {
    let has_failed = |replica: &Replica| {
        replica.revision == service.revision
            && replica.desired == Desired::Run
            && replica.observed.phase == Phase::Failed
    };
    service.metadata.single_replica.is_some()
        && !service.spec.mode.is_job()
        && state.replicas_of(service.id).any(has_failed)
}

/// Returns the precondition and the operation of a transaction that raises a total of a quota.
#[must_use]
pub fn lock_quota(state: &State, quota: &Resource) -> (Precondition, Op) {
    let key = Key::Resource(quota.key());
    let modified = state.modified(&key);
    (Precondition::Unchanged { key, modified }, Op::put(quota.clone()))
}

/// Iterates over the ResourceQuotas of a namespace that are not being deleted.
pub fn resource_quotas<'a>(state: &'a State, namespace: &Name) -> impl Iterator<Item = &'a Resource> + use<'a> {
    active(state, namespace, QUOTAS)
}

/// Like [`resource_quotas`], with the limits of each on replicas.
pub fn replica_quotas<'a>(
    state: &'a State,
    namespace: &Name,
) -> impl Iterator<Item = (&'a Resource, ReplicaQuota)> + use<'a> {
    resource_quotas(state, namespace).filter_map(|stored| {
        let Spec::Generic(generic) = &stored.spec else {
            return None;
        };
        Some((stored, generic.settings()?))
    })
}

/// Returns the defaults and bounds of containers and replicas in a namespace.
#[must_use]
pub fn limit_ranges(state: &State, namespace: &Name) -> Vec<ResourceRange> {
    let ranges = active(state, namespace, RANGES).filter_map(|stored| {
        let Spec::Generic(generic) = &stored.spec else {
            return None;
        };
        generic.settings::<Vec<ResourceRange>>()
    });
    ranges.flatten().collect()
}

/// Returns whether a key is that of an object that decides whether replicas are refused: a ResourceQuota, a LimitRange or a ServiceAccount.
#[must_use]
pub fn is_limit(key: &ResourceKey) -> bool {
    let generic = key.generic_type.as_ref();
    generic
        .is_some_and(|generic| generic.group.is_empty() && [QUOTAS, RANGES, ACCOUNTS].contains(&generic.kind.as_str()))
}

fn active<'a>(state: &'a State, namespace: &Name, plural: &str) -> impl Iterator<Item = &'a Resource> + use<'a> {
    let generic = GenericType {
        group: "".into(),
        kind: plural.into(),
    };
    let first = ResourceKey::new(Kind::Generic, namespace.as_str(), "").with_type(Some(generic));
    let keys = state.resources_from(first.clone()).map(|(key, _)| key);
    keys.take_while(move |key| key.namespace == first.namespace && key.generic_type == first.generic_type)
        .filter_map(|key| state.resource(key))
        .filter(|stored| stored.metadata.deleted_at.is_none())
}
