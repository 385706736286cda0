//! What the ResourceQuotas and LimitRanges of a namespace allow its replicas.
//!
//! **Invariant:** a transaction that raises a total also rewrites the quota, on the condition that it is unchanged. Two of them
//! therefore conflict, whether they come from the controller or from admission.
//! Out of scope: how the totals are computed (`quota_usage`).

use std::fmt;

use gantry_model::Name;
use gantry_model::limits::APPLICATION_REPLICAS_MAX;
use gantry_model::object::Service;
use gantry_model::resource::{GenericType, Kind, Measure, ReplicaQuota, Resource, ResourceKey, ResourceRange, Spec};
use gantry_model::spec::ServiceSpec;
use gantry_state::{Key, Op, Precondition, State};

use crate::quotas::gang_quota::{GangDemand, find_competitor};
use crate::quotas::peak_usage::{peak_demand, peak_total, replicas_max};
use crate::quotas::quota_usage::{Accounting, quota_usage, stopping_usage};

const QUOTAS: &str = "resourcequotas";
const RANGES: &str = "limitranges";
const RUNTIME_CLASSES: &str = "runtimeclasses";
const ACCOUNTS: &str = "serviceaccounts";

/// The room that a namespace has for further replicas.
pub(crate) struct Allowance<'a> {
    ranges: Vec<ResourceRange>,
    quotas: Vec<Account<'a>>,
    /// The result of [`check_stopping`]. An editor can make the replicas of any service such stopping ones.
    stopping: Result<(), Refusal>,
    gang: GangDemand<'a>,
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
    /// Reads the limits of a service's namespace. With a quota, this visits all of its replicas.
    pub(crate) fn of(state: &'a State, service: &Service) -> Self {
        let namespace = &service.namespace;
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
            stopping: check_stopping(state, namespace),
            gang: match replica_quotas(state, namespace).next() {
                Some(_) => GangDemand::of(state, service),
                None => GangDemand::default(),
            },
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
            if self.gang.lacks_members && !account.quota.hard.is_empty() {
                return Err(Refusal::NoRoom(format!(
                    "quota {name} admits a gang only once its workloads add up to its minimum size"
                )));
            }
            for ((measure, hard), used) in account.quota.hard.iter().zip(&account.used) {
                let mut requested = measure.of(spec);
                if !account.is_charged {
                    requested = requested.max(self.gang.total(&account.quota, measure));
                }
                if requested > 0 && used.saturating_add(requested) > *hard {
                    let amounts = [requested, *used, *hard].map(|amount| measure.format(amount));
                    return Err(Refusal::exceeded(name, &measure.to_string(), &amounts));
                }
            }
        }
        self.stopping.clone()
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

    fn unspecified(quota: &str, measure: &Measure, missing: &[&str]) -> Self {
        Self::Spec(format!(
            "failed quota: {quota}: must specify {measure} for: {}",
            missing.join(",")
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
fn check_specified(name: &str, quota: &ReplicaQuota, spec: &ServiceSpec) -> Result<(), Refusal> {
    for (measure, _) in &quota.hard {
        let missing = unspecified(quota, measure, spec);
        if !missing.is_empty() {
            return Err(Refusal::unspecified(name, measure, &missing));
        }
    }
    Ok(())
}

/// Returns the names of the containers and volumes of a spec that a total of a quota cannot count.
fn unspecified<'a>(quota: &ReplicaQuota, measure: &Measure, spec: &'a ServiceSpec) -> Vec<&'a str> {
    if quota.applies_to(spec) {
        measure.unspecified(spec)
    } else {
        Vec::new()
    }
}

/// Checks that the write of a service adds no containers that a quota cannot count. Those that predate the quota may be updated.
///
/// # Errors
/// Names the request or limit that is missing.
pub fn check_countable(before: &State, after: &State, written: &Service) -> Result<(), Refusal> {
    for (stored, quota) in replica_quotas(before, &written.namespace) {
        for (measure, _) in &quota.hard {
            let known = before.service(written.id);
            let allowed = known.map_or(0, |known| uncountable(before, known, &quota, measure));
            if uncountable(after, written, &quota, measure) <= allowed {
                continue;
            }
            let name = stored.metadata.name.as_str();
            return Err(match unspecified(&quota, measure, &written.spec).as_slice() {
                [] => Refusal::NoRoom(format!(
                    "failed quota: {name}: cannot scale up while a revision without {measure} is in use"
                )),
                missing => Refusal::unspecified(name, measure, missing),
            });
        }
    }
    Ok(())
}

/// Checks that a new pod leaves room for the rest of its gang, if another gang also waits for pods. The rest are taken to be like it.
///
/// # Errors
/// Names the total and the other gang.
pub fn check_gang_room(before: &State, after: &State, written: &Service) -> Result<(), Refusal> {
    if before.service(written.id).is_some() {
        return Ok(());
    }
    let Some((missing, other)) = find_competitor(after, written) else {
        return Ok(());
    };
    let namespace = &written.namespace;
    for (stored, quota) in replica_quotas(before, namespace).filter(|(_, quota)| quota.applies_to(&written.spec)) {
        for (measure, hard) in &quota.hard {
            let requested = measure.of(&written.spec).saturating_mul(missing as u64 + 1);
            let used = quota_usage(before, namespace, &quota, measure);
            if requested > 0 && used.saturating_add(requested) > *hard {
                let amounts = [requested, used, *hard].map(|amount| measure.format(amount));
                let exceeded = Refusal::exceeded(stored.metadata.name.as_str(), &measure.to_string(), &amounts);
                return Err(Refusal::NoRoom(format!(
                    "{exceeded}; while gang {other} waits for pods, a pod needs room for the rest of its own gang"
                )));
            }
        }
    }
    Ok(())
}

/// Returns how many containers and volumes that a total cannot count the service can get without a further check.
fn uncountable(state: &State, service: &Service, quota: &ReplicaQuota, measure: &Measure) -> u64 {
    match Accounting::of(state, service) {
        Accounting::PerReplica => 0,
        Accounting::SinglePod | Accounting::Whole => {
            peak_total(state, service, |spec| unspecified(quota, measure, spec).len() as u64)
        }
    }
}

/// Returns whether the write of a service that is admitted as a whole adds replicas or a revision; see [`check_stopping`].
#[must_use]
pub fn starts_replicas(before: &State, after: &State, written: &Service) -> bool {
    let same_revision = before
        .service(written.id)
        .filter(|known| known.revision == written.revision);
    Accounting::of(after, written) == Accounting::Whole
        && replicas_max(after, written) > same_revision.map_or(0, |known| replicas_max(before, known))
}

/// Checks that the stopping replicas of the services that are admitted as a whole do not alone exceed a quota. They are not part of its
/// totals, so that a full namespace can replace its services, but a long grace period keeps them running.
///
/// # Errors
/// Names the total.
pub fn check_stopping(state: &State, namespace: &Name) -> Result<(), Refusal> {
    for (stored, quota) in replica_quotas(state, namespace) {
        for (measure, hard) in &quota.hard {
            let stopping = stopping_usage(state, namespace, &quota, measure);
            if stopping > *hard {
                return Err(Refusal::NoRoom(format!(
                    "exceeded quota: {}, used by stopping replicas: {measure}={}, limited: {measure}={}",
                    stored.metadata.name,
                    measure.format(stopping),
                    measure.format(*hard)
                )));
            }
        }
    }
    Ok(())
}

/// Checks that a namespace whose replicas are limited does not come to want far more than it gets. A quota lets a Deployment want any
/// number, but those count toward the cluster's limit, which all namespaces share.
///
/// # Errors
/// Names the quota.
pub fn check_demand(before: &State, after: &State, written: &Service) -> Result<(), Refusal> {
    let known = before.service(written.id).map_or(0, |known| peak_demand(before, known));
    if peak_demand(after, written) <= known {
        return Ok(());
    }
    check_further_demand(after, &written.namespace, 0)
}

/// Like [`check_demand`], for `added` replicas that the state does not have yet.
pub(crate) fn check_further_demand(state: &State, namespace: &Name, added: u64) -> Result<(), Refusal> {
    let Some((stored, _)) = replica_quotas(state, namespace).find(|(_, quota)| !quota.hard.is_empty()) else {
        return Ok(());
    };
    let demands = state.services_in(namespace).map(|service| peak_demand(state, service));
    let total = demands.fold(added, u64::saturating_add);
    if total <= APPLICATION_REPLICAS_MAX {
        return Ok(());
    }
    Err(Refusal::NoRoom(format!(
        "exceeded quota: {}: the workloads would want {total} replicas, above the limit of {APPLICATION_REPLICAS_MAX} for a namespace with a quota",
        stored.metadata.name
    )))
}

/// Returns what the replicas of a namespace leave of a total; `None` if no quota limits it for all of them.
#[must_use]
pub fn quota_room(state: &State, namespace: &Name, measure: &Measure) -> Option<u64> {
    let unscoped = replica_quotas(state, namespace).filter(|(_, quota)| quota.scopes.is_empty());
    let limits = unscoped.flat_map(|(_, quota)| quota.hard);
    let hard = limits
        .filter(|(limited, _)| limited == measure)
        .map(|(_, hard)| hard)
        .min()?;
    Some(hard.saturating_sub(quota_usage(state, namespace, &ReplicaQuota::default(), measure)))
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
pub(crate) fn replica_quotas<'a>(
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

/// Returns whether a key is that of a ResourceQuota.
#[must_use]
pub fn is_quota(key: &ResourceKey) -> bool {
    let generic = key.generic_type.as_ref();
    generic.is_some_and(|generic| generic.group.is_empty() && generic.kind.as_str() == QUOTAS)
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
