//! Decides which calls a volume needs. No I/O.
//!
//! Suppose that a replica requests a volume, and ends while the publish hangs:
//!
//! | event | record | next step |
//! |---|---|---|
//! | the request | empty | none |
//! | the attachment is `Attached` | empty | `Stage` |
//! | the stage succeeds | the attachment | `Publish` |
//! | the replica ends, and the call times out | the attachment and the target | `Unpublish` |
//! | that succeeds | the attachment | `Unstage` |
//!
//! **Invariant:** a mounted target is unpublished only when its user has let go of it, whatever happens to the attachment.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use gantry_model::csi::{CsiAccessMode, CsiAttachment, CsiDriver, CsiFailure, CsiPhase};
use gantry_model::limits::truncate;
use gantry_model::{ByteSize, DurationMs, ReplicaId, Timestamp};

use super::Publication;
use super::journal::Record;

/// The delay after a failed call, which doubles up to the maximum.
pub(crate) const RETRY_DELAY_MIN: DurationMs = DurationMs(250);
pub(crate) const RETRY_DELAY_MAX: DurationMs = DurationMs::secs(16);

/// The kubelet's interval for drivers with `requiresRepublish`.
const REPUBLISH_INTERVAL: DurationMs = DurationMs::secs(60);

/// How much of a driver's error is reported.
const MESSAGE_BYTES_MAX: usize = 512;

/// A call. Of those that are due, the least is made first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Unpublish(PathBuf),
    Unstage,
    Stage,
    Publish(PathBuf),
    Expand(PathBuf, ByteSize),
}

/// What the leader allows for a volume.
#[derive(Clone, Copy)]
pub(crate) struct Grant<'a> {
    /// Set if the driver is registered and accepted.
    pub(crate) settings: Option<&'a CsiDriver>,
    pub(crate) attachment: Option<&'a CsiAttachment>,
    /// Whether this is from the current session.
    pub(crate) is_current: bool,
}

/// A step that has failed.
pub(crate) struct Retry {
    pub(crate) failure: CsiFailure,
    pub(crate) at: Timestamp,
    delay: DurationMs,
}

/// A volume that is requested, or may be mounted.
#[derive(Default)]
pub(crate) struct Volume {
    pub(crate) record: Record,
    /// By target.
    pub(crate) requested: BTreeMap<PathBuf, Publication>,
    /// The target of each [`super::OpenVolume`].
    pub(crate) opened: Vec<PathBuf>,
    /// Whether this process has staged it. A restarted agent repeats its calls.
    pub(crate) is_staged: bool,
    /// When this process last published each target.
    pub(crate) published_at: BTreeMap<PathBuf, Timestamp>,
    pub(crate) expanded_to: Option<ByteSize>,
    pub(crate) running: Option<Step>,
    pub(crate) retries: BTreeMap<Step, Retry>,
    pub(crate) has_task: bool,
}

impl Step {
    pub(crate) const fn method(&self) -> &'static str {
        match self {
            Self::Unpublish(_) => "NodeUnpublishVolume",
            Self::Unstage => "NodeUnstageVolume",
            Self::Stage => "NodeStageVolume",
            Self::Publish(_) => "NodePublishVolume",
            Self::Expand(..) => "NodeExpandVolume",
        }
    }
}

impl Grant<'_> {
    pub(crate) fn allows(&self, publication: &Publication) -> bool {
        self.settings.is_some_and(|settings| match publication.is_inline {
            true => settings.allows_inline,
            false => {
                let is_attached = self
                    .attachment
                    .is_some_and(|attachment| attachment.phase == CsiPhase::Attached);
                is_attached && self.is_current && !settings.refuses_persistent
            }
        })
    }
}

/// The failure of a step, as it is reported to the leader.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct StepError(pub(crate) String);

impl Volume {
    /// Returns the steps that are needed and possible, with the times at which they are due.
    pub(crate) fn steps(&self, grant: Grant<'_>) -> BTreeMap<Step, Timestamp> {
        let mut steps = self.undoing_steps(grant);
        if !self.is_superseded(grant) {
            let allowed = self.requested.values().filter(|publication| grant.allows(publication));
            steps.extend(allowed.filter_map(|publication| self.step_towards(publication, grant)));
        }
        steps.extend(self.expansion(grant));
        steps
            .into_iter()
            .map(|step| (step.clone(), self.due_at(&step)))
            .collect()
    }

    /// Returns whether it was staged under an attachment that is over. The device of a later one may be another.
    pub(crate) fn is_superseded(&self, grant: Grant<'_>) -> bool {
        let lasting = grant
            .attachment
            .filter(|attachment| attachment.phase <= CsiPhase::Attached);
        let staged_under = self.record.attachment;
        grant.is_current && staged_under.is_some() && staged_under != lasting.map(|attachment| attachment.uid)
    }

    fn undoing_steps(&self, grant: Grant<'_>) -> Vec<Step> {
        let is_superseded = self.is_superseded(grant);
        let mut steps = Vec::new();
        for (target, publication) in &self.record.publications {
            let is_requested = self
                .requested
                .get(target)
                .is_some_and(|other| other.replica == publication.replica);
            let has_user = is_requested || self.opened.contains(target);
            if !has_user || (is_superseded && !self.record.mounted.contains(target)) {
                steps.push(Step::Unpublish(target.clone()));
            }
        }
        let is_only_staged = self.record.attachment.is_some() && self.record.publications.is_empty();
        if is_only_staged && (is_superseded || self.requested.is_empty()) {
            steps.push(Step::Unstage);
        }
        steps
    }

    fn step_towards(&self, publication: &Publication, grant: Grant<'_>) -> Option<Step> {
        if !publication.is_inline && !self.is_staged {
            return Some(Step::Stage);
        }
        let is_needed = !self.published_at.contains_key(&publication.target) || grant.settings?.requires_republish;
        (is_needed && !self.is_taken(publication)).then(|| Step::Publish(publication.target.clone()))
    }

    /// Returns whether another user has the target, or a volume that allows only one.
    pub(crate) fn is_taken(&self, publication: &Publication) -> bool {
        let is_exclusive = publication.volume.access_mode == CsiAccessMode::SingleReplica;
        let mut recorded = self.record.publications.values();
        recorded
            .any(|other| other.replica != publication.replica && (is_exclusive || other.target == publication.target))
    }

    fn expansion(&self, grant: Grant<'_>) -> Option<Step> {
        let size = grant
            .attachment?
            .expand_to
            .filter(|size| Some(*size) > self.expanded_to)?;
        let allowed = self.mounted().filter(|publication| grant.allows(publication));
        let preferred = allowed.min_by_key(|publication| publication.is_read_only)?;
        Some(Step::Expand(preferred.target.clone(), size))
    }

    fn due_at(&self, step: &Step) -> Timestamp {
        if let Some(retry) = self.retries.get(step) {
            return retry.at;
        }
        let Step::Publish(target) = step else {
            return Timestamp(0);
        };
        self.published_at
            .get(target)
            .map_or(Timestamp(0), |at| at.after(REPUBLISH_INTERVAL))
    }

    pub(crate) fn mounted(&self) -> impl Iterator<Item = &Publication> {
        self.record
            .mounted
            .iter()
            .filter_map(|target| self.record.publications.get(target))
    }

    /// Notes the outcome of the running step. A failed call may have had an effect, so it stays in the record.
    pub(crate) fn finish(&mut self, outcome: Result<(), StepError>, now: Timestamp) {
        let Some(step) = self.running.take() else { return };
        let previous = self.retries.remove(&step);
        if let Err(StepError(message)) = outcome {
            let retry = Retry::after(previous, &step, truncate(&message, MESSAGE_BYTES_MAX), now);
            self.retries.insert(step, retry);
            return;
        }
        match step {
            Step::Unpublish(target) => drop(self.record.publications.remove(&target)),
            Step::Unstage => {
                self.record.attachment = None;
                self.record.staging = None;
            }
            Step::Stage => self.is_staged = true,
            Step::Publish(target) => {
                self.published_at.insert(target.clone(), now);
                self.record.mounted.insert(target);
            }
            Step::Expand(_, size) => self.expanded_to = Some(size),
        }
    }

    /// Returns the warning for a replica if `step` has failed to renew its mounted volume. No container waits for such a call.
    pub(crate) fn republish_warning(&self, step: &Step) -> Option<(ReplicaId, String)> {
        let Step::Publish(target) = step else { return None };
        let publication = self
            .requested
            .get(target)
            .filter(|_| self.record.mounted.contains(target))?;
        let CsiFailure { call, message } = &self.retries.get(step)?.failure;
        let reason = format!("{call}: {message}; the volume stays mounted, and the call is repeated");
        Some((publication.replica?, publication.failure(&reason).reason))
    }

    /// Notes that a target must not be used any more.
    pub(crate) fn withdraw(&mut self, target: &Path) {
        self.record.mounted.remove(target);
        self.published_at.remove(target);
    }

    /// Notes that something else has unmounted a target, and perhaps the staging path.
    pub(crate) fn lose_mount(&mut self, target: &Path) {
        self.withdraw(target);
        self.is_staged = false;
    }

    /// Ends one use by the agent.
    pub(crate) fn close(&mut self, target: &Path) {
        if let Some(index) = self.opened.iter().position(|opened| opened == target) {
            self.opened.swap_remove(index);
        }
        self.requested
            .retain(|target, publication| publication.replica.is_some() || self.opened.contains(target));
    }
}

impl Retry {
    /// Keeps the previous message if only times or IDs differ, because the servers store each new one.
    fn after(previous: Option<Self>, step: &Step, message: &str, now: Timestamp) -> Self {
        let last_delay = previous.as_ref().map_or(DurationMs::ZERO, |retry| retry.delay);
        let delay = last_delay.doubled(1).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let repeated = previous.map(|retry| retry.failure);
        let repeated =
            repeated.filter(|failure| words_without_digits(&failure.message).eq(words_without_digits(message)));
        Self {
            failure: repeated.unwrap_or_else(|| CsiFailure {
                call: step.method().to_string(),
                message: message.to_string(),
            }),
            at: now.after(delay),
            delay,
        }
    }
}

fn words_without_digits(text: &str) -> impl Iterator<Item = &str> {
    text.split_whitespace()
        .filter(|word| !word.bytes().any(|byte| byte.is_ascii_digit()))
}
