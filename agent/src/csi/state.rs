//! What the node knows about its drivers and volumes, and what it reports of that. No I/O.
//!
//! **Invariant:** a step is chosen and recorded in one change, so no report confirms a release while a stage is about to begin.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use gantry_lifecycle::Failure;
use gantry_model::csi::{
    CsiAccessMode, CsiAssignment, CsiAttachment, CsiDriver, CsiFsGroupPolicy, CsiPhase, CsiReport, CsiVolumeId,
    CsiVolumeReport,
};
use gantry_model::{ReplicaId, Timestamp};

use super::journal::{self, Record};
use super::plugin::{Capability, Plugin};
use super::volume::{Grant, Step, Volume};
use super::{Publication, paths};

#[derive(Default)]
pub(crate) struct State {
    /// The kubelet's directory.
    pub(crate) root: PathBuf,
    /// Why that is not where drivers expect it.
    pub(crate) dirs_refusal: Option<String>,
    pub(crate) journal_dir: PathBuf,
    /// The file names of the records that cannot be read. Their volumes may be mounted.
    pub(crate) damaged: BTreeSet<String>,
    pub(crate) assignment: Arc<CsiAssignment>,
    /// Whether the assignment is from the current session.
    pub(crate) is_current: bool,
    /// By registration socket.
    pub(crate) plugins: BTreeMap<PathBuf, Plugin>,
    pub(crate) volumes: BTreeMap<CsiVolumeId, Volume>,
}

/// What the task of a volume does next.
pub(crate) enum Next {
    Call(Box<Call>),
    /// It waits for a change, or until this time.
    Wait(Option<Timestamp>),
    Exit,
}

/// A step that has begun, with its arguments.
pub(crate) struct Call {
    pub(crate) step: Step,
    pub(crate) record: Record,
    pub(crate) plugin: Option<Plugin>,
    pub(crate) settings: CsiDriver,
    pub(crate) attachment: Option<CsiAttachment>,
    /// The one that the step is for. An unstage needs none.
    pub(crate) publication: Publication,
}

impl State {
    pub(crate) fn plugin(&self, driver: &str) -> Option<&Plugin> {
        self.plugins.values().find(|plugin| plugin.name == driver)
    }

    /// Replaces an earlier registration of the driver, and repeats its failed calls at once.
    pub(crate) fn register(&mut self, socket: PathBuf, plugin: Plugin) {
        for (_, volume) in self.volumes.iter_mut().filter(|(id, _)| id.driver == plugin.name) {
            volume.retries.clear();
        }
        self.plugins.retain(|_, other| other.name != plugin.name);
        self.plugins.insert(socket, plugin);
    }

    pub(crate) fn request(&mut self, publication: &Publication) {
        let volume = self.volumes.entry(publication.volume.id.clone()).or_default();
        volume.record.id.clone_from(&publication.volume.id);
        // An earlier replica of the same pod keeps the target until it has ended.
        volume
            .requested
            .entry(publication.target.clone())
            .or_insert_with(|| publication.clone());
    }

    /// Returns whether the replica had requested a volume.
    pub(crate) fn release(&mut self, replica: ReplicaId) -> bool {
        let mut is_changed = false;
        for volume in self.volumes.values_mut() {
            let before = volume.requested.len();
            volume
                .requested
                .retain(|_, publication| publication.replica != Some(replica));
            is_changed |= volume.requested.len() < before;
        }
        is_changed
    }

    /// Begins a use by the agent, which [`Volume::close`] ends.
    pub(crate) fn open(&mut self, claim: &str) -> Result<Option<Publication>, Failure> {
        let mut attachments = self.assignment.attachments.iter();
        let Some(attachment) = attachments.find(|attachment| attachment.volume.claim == claim) else {
            return Ok(None);
        };
        let own = Publication::of_agent(&self.root, &attachment.volume);
        own.check_names()?;
        if own.volume.is_block {
            return Err(own.failure("a raw block device has no files: use a VolumeSnapshot"));
        }
        let existing = self.volumes.get(&own.volume.id).and_then(|volume| {
            volume
                .mounted()
                .find(|other| !other.is_read_only || volume.is_taken(&own))
                .cloned()
        });
        let publication = existing.unwrap_or(own);
        if publication.replica.is_none() {
            self.request(&publication);
        }
        if let Some(volume) = self.volumes.get_mut(&publication.volume.id) {
            volume.opened.push(publication.target.clone());
        }
        Ok(Some(publication))
    }

    fn is_damaged(&self, id: &CsiVolumeId) -> bool {
        !self.damaged.is_empty() && self.damaged.contains(&journal::file_name(id))
    }

    fn grant(&self, id: &CsiVolumeId) -> Grant<'_> {
        // A call would overwrite a damaged record, and with it the only sign of earlier mounts.
        let plugin = self.plugin(&id.driver).filter(|_| !self.is_damaged(id));
        Grant {
            settings: plugin.and(self.assignment.drivers.get(&id.driver)),
            attachment: self
                .assignment
                .attachments
                .iter()
                .find(|attachment| attachment.volume.id == *id),
            is_current: self.is_current,
        }
    }

    /// Begins the next step of a volume, or forgets a volume of which nothing is left. Also returns whether that has changed anything.
    pub(crate) fn advance(&mut self, id: &CsiVolumeId, now: Timestamp) -> (Next, bool) {
        let Some((id, mut volume)) = self.volumes.remove_entry(id) else {
            return (Next::Exit, false);
        };
        if volume.record.is_empty() && volume.requested.is_empty() {
            return (Next::Exit, true);
        }
        let steps = volume.steps(self.grant(&id));
        let failures = volume.retries.len();
        volume.retries.retain(|step, _| steps.contains_key(step));
        let outcome = match steps.iter().find(|(_, due_at)| **due_at <= now) {
            Some((step, _)) => (Next::Call(Box::new(self.begin(&mut volume, step))), true),
            None => (
                Next::Wait(steps.values().min().copied()),
                volume.retries.len() < failures,
            ),
        };
        self.volumes.insert(id, volume);
        outcome
    }

    fn begin(&self, volume: &mut Volume, step: &Step) -> Call {
        let grant = self.grant(&volume.record.id);
        let plugin = self.plugin(&volume.record.id.driver);
        let publication = match step {
            Step::Stage | Step::Unstage => volume.requested.values().next(),
            Step::Publish(target) => volume.requested.get(target),
            Step::Unpublish(target) | Step::Expand(target, _) => volume.record.publications.get(target),
        };
        let publication = publication.cloned().unwrap_or_default();
        match step {
            Step::Unpublish(target) => volume.withdraw(target),
            Step::Unstage => volume.is_staged = false,
            Step::Stage => {
                volume.record.attachment = grant.attachment.map(|attachment| attachment.uid);
                if volume.record.staging.is_none() && plugin.is_some_and(|plugin| plugin.has(Capability::Stage)) {
                    volume.record.staging = Some(paths::staging(&self.root, &publication.volume));
                }
            }
            Step::Publish(target) => drop(volume.record.publications.insert(target.clone(), publication.clone())),
            Step::Expand(..) => {}
        }
        volume.running = Some(step.clone());
        Call {
            step: step.clone(),
            record: volume.record.clone(),
            plugin: plugin.cloned(),
            settings: grant.settings.cloned().unwrap_or_default(),
            attachment: grant.attachment.cloned(),
            publication,
        }
    }

    pub(crate) fn is_published(&self, publication: &Publication) -> bool {
        let mut mounted = self
            .volumes
            .get(&publication.volume.id)
            .into_iter()
            .flat_map(Volume::mounted);
        mounted.any(|other| other.target == publication.target && other.replica == publication.replica)
    }

    /// Returns why a requested volume is not published.
    pub(crate) fn obstacle(&self, publication: &Publication) -> String {
        let id = &publication.volume.id;
        let grant = self.grant(id);
        let Some(volume) = self.volumes.get(id).filter(|_| grant.allows(publication)) else {
            return self.refusal(publication, grant);
        };
        let own = volume.retries.get(&Step::Publish(publication.target.clone()));
        if let Some(retry) = own.or(volume.retries.values().next()) {
            format!("{}: {}", retry.failure.call, retry.failure.message)
        } else if let Some(step) = &volume.running {
            format!("{}: waiting for the response", step.method())
        } else if volume.is_superseded(grant) {
            "waiting for the replicas that use an earlier attachment on this node: restart them".to_string()
        } else {
            "waiting for another replica or a backup to release it".to_string()
        }
    }

    /// Returns why no call may be made.
    fn refusal(&self, publication: &Publication, grant: Grant<'_>) -> String {
        let driver = &publication.volume.id.driver;
        if self.is_damaged(&publication.volume.id) {
            let path = self.journal_dir.join(journal::file_name(&publication.volume.id));
            return format!("{} is damaged: {}", path.display(), journal::DAMAGE_REMEDY);
        }
        if let Some(reason) = self.assignment.refused_drivers.get(driver) {
            return format!("the cluster has refused its registration: {reason}");
        }
        if self.plugin(driver).is_none() {
            let remedy = self
                .dirs_refusal
                .as_deref()
                .unwrap_or("check that its pod runs on this node");
            return format!("driver name {driver} not found in the list of registered CSI drivers: {remedy}");
        }
        if let Some(failure) = grant.attachment.and_then(|attachment| attachment.failure.as_ref()) {
            return format!("{}: {}", failure.call, failure.message);
        }
        let reason = match grant.settings {
            _ if !self.is_current => "waiting for a session with the leader",
            None => "waiting for the leader to accept its registration",
            Some(_) if publication.is_inline => "the volumeLifecycleModes of its CSIDriver lack Ephemeral: use a claim",
            Some(settings) if settings.refuses_persistent => {
                "the volumeLifecycleModes of its CSIDriver lack Persistent: use an inline volume"
            }
            Some(_) => "waiting for the volume to be attached to this node",
        };
        reason.to_string()
    }

    pub(crate) fn group_to_apply(&self, publication: &Publication) -> Option<u32> {
        let volume = &publication.volume;
        let settings = self.assignment.drivers.get(&volume.id.driver);
        // While a driver is away, only containers restart whose volumes have their group.
        let applies = match settings?.fs_group_policy {
            CsiFsGroupPolicy::Always => true,
            CsiFsGroupPolicy::Never => false,
            CsiFsGroupPolicy::SingleNodeWithType => {
                !volume.fs_type.is_empty()
                    && matches!(
                        volume.access_mode,
                        CsiAccessMode::SingleNode | CsiAccessMode::SingleReplica
                    )
            }
        };
        let is_delegated = self.plugin(&volume.id.driver)?.has(Capability::MountGroup);
        publication
            .fs_group
            .filter(|_| applies && !is_delegated && !publication.is_read_only)
    }

    pub(crate) fn report(&self) -> CsiReport {
        let mut report = CsiReport::default();
        for plugin in self.plugins.values() {
            report.drivers.insert(plugin.name.clone(), plugin.info.clone());
        }
        for (id, volume) in self
            .volumes
            .iter()
            .filter(|(_, volume)| volume.record.attachment.is_some())
        {
            report.volumes.push(CsiVolumeReport {
                id: id.clone(),
                expanded_to: volume.expanded_to,
                failure: volume.retries.values().next().map(|retry| retry.failure.clone()),
            });
        }
        for attachment in &self.assignment.attachments {
            let id = &attachment.volume.id;
            if attachment.phase == CsiPhase::Releasing && report.volume(id).is_none() && !self.is_damaged(id) {
                report.released.insert(attachment.uid);
            }
        }
        report
    }
}
