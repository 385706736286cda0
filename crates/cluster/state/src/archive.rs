//! Recent versions of pods that the state no longer has, from which the Kubernetes API derives the events that outlast their cause.
//!
//! It holds the last version of each deleted pod, service and revision, and the last one in which a pod, its node or its pull had a
//! problem. Applying a transaction fills it, so it costs no writes, and nothing for a pod that has had no problem.
//!
//! **Invariant:** no decision reads the archive.

use std::borrow::Cow;
use std::sync::Arc;

use gantry_model::object::{NodeStatus, Replica};
use gantry_model::phase::StateReason;
use gantry_model::spec::ServiceSpec;
use gantry_model::{DurationMs, ReplicaId, Timestamp};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::{Change, Key, Object, State, Stored};

/// How long a version is kept, as an event is by kube-apiserver (`--event-ttl`).
const RETENTION: DurationMs = DurationMs::secs(3600);

/// Maximum size of all versions, which is that of about 5,000 pods. The oldest are dropped first.
const BYTES_MAX: usize = 4 << 20;

/// What a version counts for besides its encoded size.
const OVERHEAD_BYTES: usize = 512;

/// The archived versions. Clones are cheap and independent.
#[derive(Debug, Clone, Default)]
pub(crate) struct Archive {
    versions: OrdMap<(Key, Cause), Version>,
    /// The same keys, by the revision that archived them.
    order: OrdSet<(u64, Key, Cause)>,
    bytes: usize,
}

/// An object as it was before a change.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Version {
    object: Arc<Object>,
    cause: Cause,
    /// The revision and the time of that change.
    revision: u64,
    at: Timestamp,
    bytes: usize,
}

/// Why a version is kept. An object has at most one for each cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Cause {
    Deleted,
    Unschedulable,
    /// A replica has waited for something other than a node.
    Blocked,
    MountError,
    StartError,
    CheckFailing,
    Restarting,
    PullFailing,
    NodeDown,
}

impl Archive {
    /// Returns all versions, for a snapshot.
    pub(crate) fn versions(&self) -> Vec<Version> {
        self.versions.values().cloned().collect()
    }

    /// Restores the archive of a snapshot.
    pub(crate) fn from_versions(versions: Vec<Version>) -> Self {
        let mut archive = Self::default();
        for version in versions {
            archive.insert(version);
        }
        archive
    }

    fn insert(&mut self, version: Version) {
        let key = version.object.key();
        self.remove(key.clone(), version.cause);
        self.bytes += version.bytes;
        self.order.insert((version.revision, key.clone(), version.cause));
        self.versions.insert((key, version.cause), version);
    }

    fn remove(&mut self, key: Key, cause: Cause) {
        if let Some(version) = self.versions.remove(&(key.clone(), cause)) {
            self.bytes -= version.bytes;
            self.order.remove(&(version.revision, key, cause));
        }
    }

    fn expire(&mut self, now: Timestamp) {
        while let Some((_, key, cause)) = self.order.get_min().cloned() {
            let oldest = &self.versions[&(key.clone(), cause)];
            if self.bytes <= BYTES_MAX && now.since(oldest.at) <= RETENTION {
                return;
            }
            self.remove(key, cause);
        }
    }
}

impl State {
    /// Archives what the changes of one transaction have replaced.
    pub(crate) fn archive_replaced(&mut self, changes: &[Change], at: Timestamp) {
        // A replica is recognized as a pod by its revision, which may be deleted together with it.
        let is_replica = |change: &&Change| matches!(change.key, Key::Replica(_));
        let others = changes.iter().filter(|change| !is_replica(change));
        for change in others.chain(changes.iter().filter(is_replica)) {
            let Some(object) = &change.before else { continue };
            let Some(cause) = self.cause_to_archive(object, change.after.as_deref()) else {
                continue;
            };
            self.archive.insert(Version {
                object: object.clone(),
                cause,
                revision: self.revision,
                at,
                bytes: OVERHEAD_BYTES + rmp_serde::to_vec(object.as_ref()).map_or(0, |encoded| encoded.len()),
            });
        }
        self.archive.expire(at);
    }

    fn cause_to_archive(&self, before: &Object, after: Option<&Object>) -> Option<Cause> {
        match (before, after) {
            (Object::Replica(old), None) => self.is_pod(old).then_some(Cause::Deleted),
            (Object::Replica(old), Some(Object::Replica(new))) => {
                problem_of(old).filter(|cause| problem_of(new) != Some(*cause) && self.is_pod(old))
            }
            (Object::Revision(old), None) => has_pods(&old.spec).then_some(Cause::Deleted),
            (Object::Service(old), None) => has_pods(&old.spec).then_some(Cause::Deleted),
            (Object::Service(old), Some(Object::Service(new))) => {
                (old.pull.attempts > 0 && new.pull.attempts == 0 && has_pods(&old.spec)).then_some(Cause::PullFailing)
            }
            (Object::Node(old), Some(Object::Node(new))) => {
                let has_recovered = old.status == NodeStatus::Down && new.status == NodeStatus::Ready;
                let runs_pods = || self.replicas_on(old.id).any(|replica| self.is_pod(replica));
                (has_recovered && runs_pods()).then_some(Cause::NodeDown)
            }
            _ => None,
        }
    }

    fn is_pod(&self, replica: &Replica) -> bool {
        match self.revision_without_changes(replica) {
            Some(record) => has_pods(&record.spec),
            None => self
                .archived(Key::Revision(replica.service, replica.revision), Cause::Deleted)
                .is_some(),
        }
    }

    /// A rewound state does not see what was archived later.
    fn archived(&self, key: Key, cause: Cause) -> Option<&Version> {
        let version = self.archive.versions.get(&(key, cause));
        version.filter(|version| version.revision <= self.revision)
    }

    /// Iterates over the replicas that have archived versions. An id may occur several times in a row.
    pub fn archived_replicas(&self) -> impl Iterator<Item = &Replica> {
        let versions = self.archive.versions.values();
        versions.filter_map(|version| version.object.as_replica())
    }

    /// Returns a current or recently deleted replica, with a state in which its service and its revision can be looked up by key.
    #[must_use]
    pub fn last_version(&self, id: ReplicaId) -> Option<(Cow<'_, Self>, &Replica)> {
        let deleted = || self.archived(Key::Replica(id), Cause::Deleted)?.object.as_replica();
        let replica = self.replica(id).or_else(deleted)?;
        Some((self.context_of(replica)?, replica))
    }

    /// Like [`Self::last_version`], for each recent problem that has ended. The state has the node or the service that caused it.
    #[must_use]
    pub fn problem_versions(&self, id: ReplicaId) -> Vec<(Cow<'_, Self>, &Replica)> {
        let causes = (Key::Replica(id), Cause::Unschedulable)..=(Key::Replica(id), Cause::NodeDown);
        let own = self.archive.versions.range(causes).map(|(_, version)| version);
        let own = own.filter(|version| version.revision <= self.revision);
        let mut found = Vec::new();
        for replica in own.filter_map(|version| version.object.as_replica()) {
            found.extend(self.context_of(replica).map(|state| (state, replica)));
            let pull = self.archived(Key::Service(replica.service), Cause::PullFailing);
            let pull = pull.filter(|pull| replica.node.is_none() && pull.at >= replica.created_at);
            found.extend(pull.and_then(|pull| self.context_with(replica, pull)));
        }
        if let Some(replica) = self.replica(id) {
            found.extend(self.outage(replica).and_then(|down| self.context_with(replica, down)));
        }
        found
    }

    /// Returns whether a replica's node has recently been down while it had that replica.
    #[must_use]
    pub fn had_outage(&self, replica: &Replica) -> bool {
        self.outage(replica).is_some()
    }

    fn outage(&self, replica: &Replica) -> Option<&Version> {
        let down = self.archived(Key::Node(replica.node?), Cause::NodeDown)?;
        (down.at > replica.assigned_at.get()?).then_some(down)
    }

    fn context_of(&self, replica: &Replica) -> Option<Cow<'_, Self>> {
        let mut state = Cow::Borrowed(self);
        for key in [
            Key::Service(replica.service),
            Key::Revision(replica.service, replica.revision),
        ] {
            if self.get(&key).is_none() {
                state.to_mut().reinstate(self.archived(key, Cause::Deleted)?);
            }
        }
        Some(state)
    }

    fn context_with<'a>(&'a self, replica: &'a Replica, other: &Version) -> Option<(Cow<'a, Self>, &'a Replica)> {
        let mut state = self.context_of(replica)?;
        state.to_mut().reinstate(other);
        Some((state, replica))
    }

    /// The indexes stay as they are, because another object may have the name by now.
    fn reinstate(&mut self, version: &Version) {
        let stored = Stored {
            modified: version.revision,
            object: version.object.clone(),
        };
        self.objects.insert(&version.object.key(), stored);
    }
}

fn has_pods(spec: &ServiceSpec) -> bool {
    spec.template.identity.naming.is_some()
}

/// Returns what keeps a replica from being placed or ready; the most serious cause if its containers have several.
fn problem_of(replica: &Replica) -> Option<Cause> {
    if !replica.is_active() || replica.is_ready() {
        return None;
    }
    if replica.node.is_none() {
        let is_blocked = replica.explanation.as_ref()?.blocker().is_some();
        return Some(if is_blocked {
            Cause::Blocked
        } else {
            Cause::Unschedulable
        });
    }
    let cause = |reason: Option<StateReason>, has_message: bool, has_exited: bool| match reason {
        Some(StateReason::MountError) => Some(Cause::MountError),
        Some(StateReason::ConfigError | StateReason::CreateError) => Some(Cause::StartError),
        Some(StateReason::CheckFailing) => Some(Cause::CheckFailing),
        _ => (reason.is_none() && has_message && has_exited).then_some(Cause::Restarting),
    };
    let observed = &replica.observed;
    let has_exited = observed.restarts > 0 || observed.last_exit.is_some();
    let of_containers = observed.containers.iter().map(|container| {
        let has_exited = container.restarts > 0 || container.last_exit.is_some();
        cause(container.reason, !container.message.is_empty(), has_exited)
    });
    let own = cause(observed.reason, !observed.message.is_empty(), has_exited);
    of_containers.chain([own]).flatten().min()
}
