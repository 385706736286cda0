//! A workload and its revisions.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Exposure, PullStatus, Rollout};
use crate::boxed_or_default::static_default;
use crate::resource::{CertificateStatus, RecordMeta, ServiceNetwork};
use crate::spec::{LocalKind, PortSpec, ServiceSpec, anonymous_service_prefix};
use crate::{BoxedOrDefault, Name, ObjectRef, ServiceId, SmallMap, Text, Timestamp};

/// Default number of revisions to keep, as for a Kubernetes Deployment (`revisionHistoryLimit` 10).
pub const HISTORY_REVISIONS: usize = 10;

/// The annotation of a service whose replica count was set by scaling, not by its manifest.
pub const ANNOTATION_SCALED: &str = "gantry.scaled";

/// The annotation of a job that a rollback has left with the spec of an undone release. It starts only if it is named or applied.
pub const ANNOTATION_UNDONE: &str = "gantry.undone";

/// The annotation with the highest slot whose anonymous volumes an update has passed on to a new replica.
const ANNOTATION_INHERITED_SLOTS: &str = "gantry.inherited-slots";

/// A service as stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// Service id.
    pub id: ServiceId,
    /// Namespace.
    pub namespace: Name,
    /// Service name.
    pub name: Name,
    /// The desired spec, which is that of `revision`.
    pub spec: Arc<ServiceSpec>,
    /// Revision number, starting at 1. Scaling does not create a revision, since no replica has to be replaced.
    pub revision: u32,
    /// Addresses and names per cluster network.
    #[serde(default)]
    pub networks: SmallMap<String, ServiceNetwork>,
    /// Published ports, with automatically allocated numbers filled in.
    #[serde(default)]
    pub ports: Vec<PortSpec>,
    /// The latest rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Box<Rollout>>,
    /// Being deleted: replicas are removed, then the record.
    #[serde(default)]
    pub deleting: bool,
    /// Set while the service is stopped, or waits to start again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspension: Option<Suspension>,
    /// The owning cron job, if this service is one of its runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<ServiceId>,
    /// Job status that is not derived from the replicas.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub job: BoxedOrDefault<JobStatus>,
    /// Status of ACME certificate orders for the service's hosts.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub certificates: BoxedOrDefault<CertificateStatus>,
    /// The image pulls that the service waits for.
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub pull: BoxedOrDefault<PullStatus>,
    /// Why the controller skips this service; empty unless it is quarantined.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub quarantine: Text,
    /// Metadata that has no field of its own; see [`Self::object_meta`].
    #[serde(default, skip_serializing_if = "BoxedOrDefault::is_default")]
    pub metadata: BoxedOrDefault<RecordMeta>,
    /// When it was first applied.
    pub created_at: Timestamp,
    /// When its spec last changed.
    pub updated_at: Timestamp,
}

impl Service {
    /// Returns the name of the service account with which the Docker socket of its replicas acts. A one-off command has that of its service.
    #[must_use]
    pub fn docker_socket_account(&self) -> String {
        format!("docker-socket.{}", self.spec.one_off_of().unwrap_or(&self.name))
    }

    /// Creates a service at its first revision, without networks or ports.
    #[must_use]
    pub fn new(id: ServiceId, namespace: Name, name: Name, spec: Arc<ServiceSpec>, now: Timestamp) -> Self {
        Self {
            id,
            namespace,
            name,
            spec,
            revision: 1,
            networks: SmallMap::default(),
            ports: Vec::new(),
            rollout: None,
            deleting: false,
            suspension: None,
            owner: None,
            job: BoxedOrDefault::default(),
            certificates: BoxedOrDefault::default(),
            pull: BoxedOrDefault::default(),
            quarantine: Text::default(),
            metadata: BoxedOrDefault::default(),
            created_at: now,
            updated_at: now,
        }
    }

    /// Returns the record of its current revision.
    #[must_use]
    pub fn revision_record(&self, cause: String) -> RevisionRecord {
        RevisionRecord {
            service: self.id,
            number: self.revision,
            spec: self.spec.clone(),
            created_at: self.updated_at,
            cause,
        }
    }

    /// The object part of a message: `service shop/web`.
    #[must_use]
    pub fn object(&self) -> String {
        format!("service {}/{}", self.namespace, self.name)
    }

    /// Returns a reference to the service.
    #[must_use]
    pub fn reference(&self) -> ObjectRef {
        ObjectRef::service(&self.namespace, &self.name)
    }

    /// Returns whether demand starts it again whenever it sleeps. That ends when a user stops or deletes it, or scales it to zero.
    #[must_use]
    pub fn can_sleep(&self) -> bool {
        let is_off = self.deleting
            || self.suspension == Some(Suspension::Stopped)
            || (self.spec.mode.slots() == Some(0) && self.spec.autoscale.is_none());
        !is_off && (self.spec.sleep_after().is_some() || self.is_asleep())
    }

    /// Returns whether it is asleep, or about to be.
    #[must_use]
    pub const fn is_asleep(&self) -> bool {
        matches!(self.suspension, Some(Suspension::Idle | Suspension::Asleep))
    }

    /// Returns whether it has the [`ANNOTATION_SCALED`].
    #[must_use]
    pub fn is_scaled(&self) -> bool {
        self.metadata.annotations.contains_key(ANNOTATION_SCALED)
    }

    /// Returns whether it has the [`ANNOTATION_UNDONE`].
    #[must_use]
    pub fn is_undone(&self) -> bool {
        self.metadata.annotations.contains_key(ANNOTATION_UNDONE)
    }

    /// Returns whether a cron job has started this service.
    #[must_use]
    pub fn is_cron_run(&self) -> bool {
        self.job.scheduled_at.is_some()
    }

    /// Returns whether the replicas of a revision count as current. Those that a job has adopted do, since they do its work. Their
    /// revisions follow its own.
    #[must_use]
    pub fn is_current(&self, revision: u32) -> bool {
        revision == self.revision
            || (revision > self.revision && self.spec.mode.is_job() && self.metadata.selector.is_some())
    }

    /// Returns the gang of its replicas, whatever their revisions. A one-off copy of a member is no member.
    #[must_use]
    pub fn gang(&self) -> Option<&crate::spec::Gang> {
        let gang = self.spec.placement.gang.as_ref()?;
        // A pod that never restarts is a one-off of itself.
        self.spec
            .one_off_of()
            .is_none_or(|original| *original == self.name)
            .then_some(gang)
    }

    /// Ports and ingress rules of outgoing revisions that its rollout keeps open.
    #[must_use]
    pub fn retained(&self) -> &[Exposure] {
        self.rollout.as_deref().map_or(&[], |rollout| &rollout.retained)
    }

    /// Returns whether its replicas pass anonymous volumes on to their successors.
    #[must_use]
    pub fn has_anonymous_volumes(&self) -> bool {
        let mut data = self.spec.local_data(&self.namespace);
        data.any(|(kind, _)| kind == LocalKind::Anonymous)
    }

    /// Records that an update replaces the replicas of the current spec, whose successors inherit their anonymous volumes.
    pub fn pass_on_anonymous_volumes(&mut self) {
        if self.has_anonymous_volumes() {
            let highest = self.spec.mode.slots().unwrap_or(u32::MAX).max(self.inherited_slots());
            let key = ANNOTATION_INHERITED_SLOTS.to_string();
            self.metadata.annotations.insert(key, highest.to_string());
        }
    }

    /// Returns whether `name` is an anonymous volume of the service, or the prefix of those of a slot, that `docker compose down -v`
    /// leaves. Docker removes only the volumes that were created with a current container: neither inherited ones nor those of a
    /// slot that was scaled in.
    #[must_use]
    pub fn is_outlived_by(&self, name: &str) -> bool {
        let Some(rest) = name.strip_prefix(&anonymous_service_prefix(self.id)) else {
            return false;
        };
        let slot = rest.split('.').next().and_then(|slot| slot.parse::<u32>().ok());
        match slot.zip(self.spec.mode.slots()) {
            Some((slot, count)) => slot <= self.inherited_slots() || (slot > count && self.has_anonymous_volumes()),
            None => self.inherited_slots() > 0,
        }
    }

    fn inherited_slots(&self) -> u32 {
        let highest = self.metadata.annotations.get(ANNOTATION_INHERITED_SLOTS);
        highest.and_then(|slot| slot.parse().ok()).unwrap_or(0)
    }

    /// Returns the image that the service waits for, if any.
    #[must_use]
    pub fn next_pull(&self) -> Option<&str> {
        if self.deleting {
            return None;
        }
        let listed = &self.pull.images;
        if let Some(next) = listed.iter().find(|entry| entry.digest.is_none()) {
            return Some(&next.image);
        }
        if !self.spec.image_pull.pending {
            return None;
        }
        let unpinned = self.spec.images().filter(|(_, digest)| digest.is_none());
        let mut images = unpinned.map(|(image, _)| image.as_str());
        images.find(|image| listed.iter().all(|entry| entry.image != *image))
    }

    /// Describes the pull that the service waits for, if any.
    #[must_use]
    pub fn describe_pull(&self) -> Option<String> {
        let image = self.next_pull()?;
        let error = &self.pull.error;
        Some(match self.pull.attempts {
            _ if self.pull.failed => format!("failed to pull image {image}: {error}"),
            0 => format!("pulling image {image}"),
            attempts => format!("pulling image {image}, attempt {attempts} failed: {error}"),
        })
    }
}

/// Why the slots of a service are not filled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Suspension {
    /// A user has stopped the service.
    Stopped,
    /// A user has started it again, and it waits for the conditions of `depends_on`.
    Starting,
    /// It has had no demand. Nodes hold new requests, and its replicas keep running until all of them do.
    Idle,
    /// Its replicas are stopped until the next request or connection.
    Asleep,
}

static_default!(JobStatus);

/// The status of a job or cron job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobStatus {
    /// The revision that `started_at` and `ended` refer to; a new revision restarts the job.
    #[serde(default)]
    pub revision: u32,
    /// When the first replica was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    /// When the job was last resumed, if its deadline then began again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_at: Option<Timestamp>,
    /// The outcome, once the job has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Box<JobOutcome>>,
    /// For a cron job, the scheduled time of the last started or skipped run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_due: Option<Timestamp>,
    /// For a cron job, the scheduled time of the last started run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_started: Option<Timestamp>,
    /// For the run of a cron job, its scheduled time. It keeps this if it outlives its cron job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduled_at: Option<Timestamp>,
    /// For a cron job, when a run last succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_success: Option<Timestamp>,
}

/// The outcome of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobOutcome {
    /// Completion time, by the leader's clock.
    pub at: Timestamp,
    /// The rule that has ended the job.
    #[serde(default)]
    pub reason: JobEndReason,
    /// Describes the failure; `None` if the job has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// When none of its replicas could run any more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_at: Option<Timestamp>,
}

/// The rule that has ended a job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobEndReason {
    /// Enough slots have completed.
    #[default]
    Completions,
    /// A success rule holds.
    SuccessRule,
    /// The deadline has passed.
    Deadline,
    /// Replicas have failed more often than the backoff limit allows.
    BackoffLimit,
    /// A failure rule fails the job.
    FailureRule,
    /// All slots have ended, and some have failed.
    FailedSlots,
    /// More slots have failed than are allowed to.
    FailedSlotsMax,
}

/// One revision of a service. Revisions are kept while a replica runs them, and so are the newest
/// [`HISTORY_REVISIONS`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevisionRecord {
    /// The service.
    pub service: ServiceId,
    /// Revision number.
    pub number: u32,
    /// The spec.
    pub spec: Arc<ServiceSpec>,
    /// When it was applied.
    pub created_at: Timestamp,
    /// The operation that created the revision: `apply`, `update`, `rollback to 3`, `restart`.
    pub cause: String,
}
