//! Backs volumes up on the request of a server: hooks, the freeze of the last pass, and retention.
//!
//! **Invariant:** a volume's removal or seal cancels its backup before it changes anything, and the backup then saves no snapshot.
//! **Invariant:** retention removes only snapshots with the identity of the volume that has just been backed up, and none
//! if they were taken under a later `keep` than the server knows, or while the server's clock disagrees with this one.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gantry_model::{ApiError, DurationMs, ErrorCode, Timestamp};
use gantry_proto::api::BackupObstacle;
use gantry_proto::internal::{BackUpVolumeReply, BackUpVolumeRequest, VolumeRepository};
use gantry_rpc::task;
use gantry_volume_backup::{Error, Freeze, INTERACTIVE_LOCK_WAIT, Keep, Snapshot, UNATTENDED_LOCK_WAIT};
use gantry_volume_sync::Control;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::Moves;
use super::csi::VolumeData;
use super::repository::{check_name, in_repository, volume_error, with_flag};
use super::repository_process::{BackupSource, IfMissing, RepositoryError, RepositoryProcess};
use super::snapshot_tags::{TAG_ALLOCATED, TAG_CHECKPOINT, TAG_IDENTITY, TAG_LABEL, identity_of, to_proto};
use crate::drivers::freezer::{Frozen, Scope};
use crate::drivers::volumes::gate::Activity;
use crate::drivers::volumes::metadata;
use crate::host::blocking;

/// Timeout of a hook.
const HOOK_TIMEOUT: DurationMs = DurationMs::secs(300);

/// How much of the end of a failed hook's output its error includes.
const HOOK_OUTPUT_BYTES_MAX: usize = 512;

/// The prefix of the tag with the latest `keep` of a volume: its time in milliseconds, `:`, and its counts.
const TAG_KEEP: &str = "gantry.keep=";

/// How long after a jump of the clock the retention also keeps what it kept before the jump.
const JUMP_GRACE: DurationMs = DurationMs::secs(24 * 3600);

const DISTURBED: &str = "the volume was moved, restored or removed during the backup";

/// Keeps other backups and checks of a volume waiting until it is dropped.
pub(super) struct Turn {
    moves: Moves,
    volume: String,
    namespace: String,
    /// Cancelled by a user, or when the agent stops.
    pub(super) cancel: CancellationToken,
}

impl Turn {
    /// Runs `work` in one of the node's slots for the namespace. A failure after a user's cancellation is reported as that.
    pub(super) async fn run(
        &self,
        work: impl Future<Output = Result<BackUpVolumeReply, ApiError>>,
    ) -> Result<BackUpVolumeReply, ApiError> {
        let slot = self.moves.backup_slots.acquire(&self.namespace);
        let result = match self.cancel.run_until_cancelled(slot).await {
            Some(_slot) => work.await,
            None => Err(volume_error(ErrorCode::Conflict, &self.volume, "it was cancelled")),
        };
        match result {
            Err(_) if self.moves.shutdown.is_cancelled() => Err(volume_error(
                ErrorCode::Unavailable,
                &self.volume,
                "the agent has stopped",
            )),
            Err(_) if self.cancel.is_cancelled() => Ok(BackUpVolumeReply {
                is_cancelled: true,
                ..BackUpVolumeReply::default()
            }),
            result => result,
        }
    }

    /// Shows the backup in the node's facts until the turn ends.
    fn report_start(&self) {
        let shared = &self.moves.shared;
        let volume = self.volume.clone();
        let now = shared.clock.wall();
        shared.dynamic_info.send_modify(|info| {
            info.volume_backups.insert(volume, now);
        });
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let moves = &self.moves;
        let volume = &self.volume;
        let info = &moves.shared.dynamic_info;
        info.send_if_modified(|info| info.volume_backups.remove(volume).is_some());
        moves
            .backing_up
            .send_if_modified(|turns| turns.remove(volume).is_some());
    }
}

impl Moves {
    /// Serves `NodeAgent.BackUpVolume`.
    pub(crate) async fn back_up(&self, mut request: BackUpVolumeRequest) -> Result<BackUpVolumeReply, ApiError> {
        let target = request.repository.take().unwrap_or_default();
        let name = target.volume.clone();
        let is_clock_confirmed = use_own_clock(&mut request, self.shared.clock.wall());
        let turn = self.take_turn(&target).await?;
        let task = task::spawn(async move {
            let outcome = turn
                .run(turn.moves.run_backup(&turn, &target, &request, is_clock_confirmed))
                .await;
            match &outcome {
                Ok(reply) if reply.snapshot.is_none() => {}
                Ok(reply) => tracing::info!(volume = turn.volume, warnings = ?reply.warnings, "backed up a volume"),
                Err(error) => tracing::warn!(%error, "failed to back up a volume"),
            }
            outcome
        });
        let crashed = |_| Err(volume_error(ErrorCode::Internal, &name, "the backup crashed"));
        task.await.unwrap_or_else(crashed)
    }

    /// Serves `NodeAgent.CancelBackup`.
    pub(crate) fn cancel_backup(&self, name: &str) -> Result<(), ApiError> {
        let cancelled = self.backing_up.borrow().get(name).map(CancellationToken::cancel);
        cancelled.ok_or_else(|| volume_error(ErrorCode::Conflict, name, "has no running backup"))
    }

    pub(super) async fn take_turn(&self, target: &VolumeRepository) -> Result<Turn, ApiError> {
        let name = target.volume.as_str();
        check_name(name)?;
        let mut changes = self.backing_up.subscribe();
        let cancel = self.shutdown.child_token();
        while !self.backing_up.send_if_modified(|turns| {
            !turns.contains_key(name) && turns.insert(name.to_string(), cancel.clone()).is_none()
        }) {
            drop(changes.changed().await);
        }
        Ok(Turn {
            moves: self.clone(),
            volume: name.to_string(),
            namespace: target.namespace.clone(),
            cancel,
        })
    }

    async fn run_backup(
        &self,
        turn: &Turn,
        target: &VolumeRepository,
        request: &BackUpVolumeRequest,
        is_clock_confirmed: bool,
    ) -> Result<BackUpVolumeReply, ApiError> {
        let name = &target.volume;
        let mut reply = BackUpVolumeReply::default();
        let (activity, data) = self.begin_backup(turn, target).await?;
        let (repository, history) = match self.history(target, IfMissing::Create).await? {
            Ok(opened) => opened,
            Err(obstacle) => return Ok(blocked(reply, obstacle)),
        };
        reply.repository_id = repository.id().to_string();
        if history.is_new_volume && !request.new_volume {
            return Ok(blocked(reply, BackupObstacle::NewVolume));
        }
        if history.is_rolled_back {
            let hint = format!(
                "run `gantry volume restore {name}` to get the later data back, or `gantry volume adopt {name} --node {}` to accept this data",
                self.node
            );
            return Err(volume_error(ErrorCode::Conflict, name, "has older data than its latest snapshot").hint(hint));
        }
        let now = self.shared.clock.wall().0;
        let is_recent = |snapshot: &Snapshot| {
            request
                .due_at_ms
                .is_some_and(|due_at| (due_at..=now).contains(&snapshot.time))
        };
        let recent = history.latest.clone().filter(is_recent);
        let is_joined = recent.is_some();
        let later_keep = history
            .latest
            .as_ref()
            .and_then(|latest| later_keep_tag(latest, request));
        let keep_tag = later_keep
            .clone()
            .unwrap_or_else(|| format!("{TAG_KEEP}{}:{}", request.keep_since_ms, keep_counts(request)));
        let snapshot = match recent {
            Some(snapshot) => snapshot,
            None => {
                let lock_wait = match request.due_at_ms {
                    Some(_) => UNATTENDED_LOCK_WAIT,
                    None => INTERACTIVE_LOCK_WAIT,
                };
                let volume = (Arc::clone(&activity), data.clone());
                let save = self.save_snapshot(&repository, turn, volume, keep_tag, lock_wait);
                self.between_hooks(name, request, save, &mut reply.warnings).await?
            }
        };
        if request.verify {
            reply.verification = Some(self.verify(&repository, &snapshot, turn, (activity, data)).await?);
        }
        if let Some(Snapshot { id, .. }) = history.latest.filter(|latest| latest.time > snapshot.time) {
            let warning = format!("snapshot {id} is older than the new one but has a later time, so a clock was wrong");
            reply.warnings.push(warning);
        }
        let before_jump = self.shared.clock.history().before_jump(JUMP_GRACE);
        if !is_clock_confirmed {
            let warning =
                "no snapshot was removed, because the clocks of the node and the server disagree: see `gantry doctor`";
            reply.warnings.push(warning.to_string());
        } else if later_keep.is_some() {
            let warning = "no snapshot was removed, because `keep` was changed after the cluster's backup: \
                           apply the current manifest, or change `keep`";
            reply.warnings.push(warning.to_string());
        } else if !is_joined && let Err(error) = apply_retention(repository, &snapshot, request, before_jump).await {
            reply
                .warnings
                .push(format!("failed to remove old snapshots: {}", error.reason));
        }
        reply.snapshot = Some(to_proto(&snapshot));
        Ok(reply)
    }

    /// Runs `save` unless the `before` command fails, and then the `after` command, whose failure is a warning.
    async fn between_hooks(
        &self,
        name: &str,
        request: &BackUpVolumeRequest,
        save: impl Future<Output = Result<Snapshot, ApiError>>,
        warnings: &mut Vec<String>,
    ) -> Result<Snapshot, ApiError> {
        let saved = match self.run_hook(name, &request.services, "before", &request.before).await {
            Ok(()) => save.await,
            Err(error) => Err(error),
        };
        let after = self.run_hook(name, &request.services, "after", &request.after).await;
        warnings.extend(after.err().map(|error| error.reason));
        saved.map_err(|mut error| {
            error.reason.extend(warnings.iter().map(|other| format!("; {other}")));
            error
        })
    }

    /// Registers the backup before it checks the volume, so that a seal or a removal is either found or cancels it.
    async fn begin_backup(
        &self,
        turn: &Turn,
        target: &VolumeRepository,
    ) -> Result<(Arc<Activity>, VolumeData), ApiError> {
        let name = target.volume.as_str();
        let gate = &self.shared.volume_gate;
        let dir = self.store.volume(name);
        let activity = gate.begin(name);
        let refused = |reason: String| volume_error(ErrorCode::Conflict, name, reason);
        gate.check(name).map_err(|failure| refused(failure.reason))?;
        if let Some(lineage) = super::csi_lineage::lineage(target) {
            turn.report_start();
            let volume = Arc::new(self.open_csi(name, &turn.cancel).await?);
            return Ok((
                activity,
                VolumeData::Csi {
                    volume,
                    uid: lineage.uid,
                },
            ));
        }
        if !dir.join("_data").exists() {
            return Err(volume_error(ErrorCode::NotFound, name, "has no data on its node"));
        }
        self.check_plain(name).map_err(|error| refused(error.to_string()))?;
        turn.report_start();
        Ok((activity, VolumeData::Local { dir }))
    }

    async fn save_snapshot(
        &self,
        repository: &Arc<RepositoryProcess>,
        turn: &Turn,
        (activity, data): (Arc<Activity>, VolumeData),
        keep_tag: String,
        lock_wait: Duration,
    ) -> Result<Snapshot, ApiError> {
        let name = turn.volume.as_str();
        let writers = Writers {
            moves: self.clone(),
            runtime: Handle::current(),
            scope: scope_of(name),
            has_started: self.replicas.freezer().observe_starts(&name.to_string()),
            activity: Arc::clone(&activity),
            frozen: None,
        };
        let repository = Arc::clone(repository);
        let series = name.to_string();
        let work = in_repository(name, move || {
            writers.back_up(&repository, &series, &data, keep_tag, lock_wait)
        });
        let saved = with_flag(&turn.cancel, &activity.is_cancelled, work).await;
        saved.map_err(|error| match activity.is_cancelled.load(Ordering::SeqCst) {
            true => volume_error(ErrorCode::Conflict, name, DISTURBED),
            false => error,
        })
    }

    /// Runs a command in the first running container of the services that mounts the volume, if there is one.
    async fn run_hook(&self, name: &str, services: &[u64], kind: &str, command: &[String]) -> Result<(), ApiError> {
        let Some(program) = command.first() else { return Ok(()) };
        let own = self.clone();
        let scope = scope_of(name);
        let mut users = blocking(move || own.running_users(&scope)).await?.into_iter();
        let Some(user) = users.find(|user| user.service.is_some_and(|own| services.contains(&own.0))) else {
            return Ok(());
        };
        let reason = match self.replicas.run_hook(user.id, command.to_vec(), HOOK_TIMEOUT).await {
            Ok(Some((0, _))) => return Ok(()),
            Ok(Some((code, output))) => match end_of(output.trim()) {
                "" => format!("exited with code {code}"),
                output => format!("exited with code {code}: {}", output.replace(char::is_control, " ")),
            },
            Ok(None) => format!("timed out after {HOOK_TIMEOUT}"),
            Err(error) => format!("could not run: {}", error.reason),
        };
        let reason = format!("the '{kind}' command {program} {reason}");
        Err(volume_error(ErrorCode::Conflict, name, reason))
    }
}

pub(super) fn blocked(mut reply: BackUpVolumeReply, obstacle: BackupObstacle) -> BackUpVolumeReply {
    reply.set_obstacle(obstacle);
    reply
}

/// Converts the due time of a request that has just arrived to this node's clock, by which snapshots are dated. Returns whether the
/// two clocks agree.
fn use_own_clock(request: &mut BackUpVolumeRequest, now: Timestamp) -> bool {
    let sent_at = Timestamp(request.clock_ms);
    let convert = |due_at: u64| now.millis().saturating_sub(sent_at.since(Timestamp(due_at)).0);
    request.due_at_ms = request.due_at_ms.map(convert);
    !now.is_ahead_of(sent_at) && !sent_at.is_ahead_of(now)
}

fn scope_of(name: &str) -> Scope {
    Scope {
        names: vec![name.to_string()],
        ..Scope::default()
    }
}

fn end_of(output: &str) -> &str {
    let first = output.len().saturating_sub(HOOK_OUTPUT_BYTES_MAX);
    (first..output.len()).find_map(|at| output.get(at..)).unwrap_or("")
}

fn keep_counts(request: &BackUpVolumeRequest) -> String {
    let keep = request.keep.unwrap_or_default();
    let counts = [
        keep.last,
        keep.hourly,
        keep.daily,
        keep.weekly,
        keep.monthly,
        keep.yearly,
    ];
    counts.map(|count| count.to_string()).join("/")
}

/// Returns the snapshot's tag if it has another `keep` than the request, and a later one. A restore of the cluster has then lost it.
fn later_keep_tag(snapshot: &Snapshot, request: &BackUpVolumeRequest) -> Option<String> {
    let tag = snapshot.tags.iter().find(|tag| tag.starts_with(TAG_KEEP))?;
    let (since_ms, counts) = tag.strip_prefix(TAG_KEEP)?.split_once(':')?;
    let since = Timestamp(since_ms.parse().ok()?);
    let is_later = since.millis() > request.keep_since_ms && !since.is_ahead_of(Timestamp(request.clock_ms));
    (is_later && counts != keep_counts(request)).then(|| tag.clone())
}

async fn apply_retention(
    repository: Arc<RepositoryProcess>,
    saved: &Snapshot,
    request: &BackUpVolumeRequest,
    before_jump: Option<Timestamp>,
) -> Result<(), ApiError> {
    let counts = request.keep.unwrap_or_default();
    let tag = format!("{TAG_IDENTITY}{}", identity_of(saved).unwrap_or_default());
    let mut keep = Keep {
        last: counts.last,
        hourly: counts.hourly,
        daily: counts.daily,
        weekly: counts.weekly,
        monthly: counts.monthly,
        yearly: counts.yearly,
        also_as_of: None,
    };
    if keep == Keep::default() {
        return Ok(());
    }
    keep.also_as_of = before_jump.map(Timestamp::millis);
    in_repository(&saved.series, move || repository.forget(tag, keep)).await
}

/// Raises the checkpoint of the node-local volume in `dir`, and returns the tags with its labels and its lineage.
fn begin_local(dir: &Path) -> Result<Vec<String>, RepositoryError> {
    let failed = |action, cause| Error::Io {
        action,
        path: dir.to_path_buf(),
        cause,
    };
    let labels = metadata::labels(dir).map_err(|cause| failed("read the labels of", cause))?;
    let labels = labels.iter().map(|(key, value)| format!("{TAG_LABEL}{key}={value}"));
    metadata::raise_checkpoint(dir);
    let lineage = metadata::ensure_lineage(dir).map_err(|cause| failed("write the identity of", cause))?;
    let identity = format!("{TAG_IDENTITY}{}", lineage.uid);
    let checkpoint = format!("{TAG_CHECKPOINT}{}:{}", lineage.step, lineage.checkpoint);
    Ok(labels.chain([identity, checkpoint]).collect())
}

/// The users of a volume, as the thread of its backup sees them.
struct Writers {
    moves: Moves,
    runtime: Handle,
    scope: Scope,
    /// Whether a container has started on the volume since the backup began. It may have exited again.
    has_started: Arc<AtomicBool>,
    activity: Arc<Activity>,
    frozen: Option<Frozen>,
}

impl Writers {
    fn back_up(
        mut self,
        repository: &RepositoryProcess,
        name: &str,
        data: &VolumeData,
        keep_tag: String,
        lock_wait: Duration,
    ) -> Result<Snapshot, RepositoryError> {
        let store = self.moves.store.clone();
        let activity = Arc::clone(&self.activity);
        let root = data.root();
        let usage = gantry_volume_sync::measure(&root, &Control::default()).ok();
        let (mut tags, scratch) = match data {
            // A full disk has no room for a directory. The backup then keeps its temporary data in memory.
            VolumeData::Local { dir } => (
                begin_local(dir)?,
                store.create_scratch(name).unwrap_or_else(|_| dir.clone()),
            ),
            VolumeData::Csi { uid, .. } => (
                vec![format!("{TAG_IDENTITY}{uid}")],
                store.create_scratch(name).unwrap_or_else(|_| store.volume("")),
            ),
        };
        tags.extend(usage.map(|usage| format!("{TAG_ALLOCATED}{}", usage.bytes)));
        tags.push(keep_tag);
        let source = BackupSource {
            root: &root,
            scratch: &scratch,
            tags,
            lock_wait,
        };
        let saved = repository.back_up(source, &mut self, &activity.is_cancelled);
        // A disk snapshot from during the backup has the first checkpoint, but lacks some of the data.
        if let (Ok(_), VolumeData::Local { dir }) = (&saved, data) {
            metadata::raise_checkpoint(dir);
            self.moves.volumes.notify_change();
        }
        if let Err(error) = store.remove_scratch(name) {
            tracing::warn!(%error, volume = name, "failed to remove the scratch directory of a backup");
        }
        saved
    }

    fn check_undisturbed(&self) -> io::Result<()> {
        match self.activity.is_cancelled.load(Ordering::SeqCst) {
            true => Err(io::Error::other(DISTURBED)),
            false => Ok(()),
        }
    }
}

impl Freeze for Writers {
    /// A removal counts as a writer, so that it fails the backup even after the only pass.
    fn has_writers(&self) -> bool {
        let is_unused = self.moves.running_users(&self.scope).is_ok_and(|all| all.is_empty());
        !is_unused || self.has_started.load(Ordering::SeqCst) || self.check_undisturbed().is_err()
    }

    fn freeze(&mut self) -> io::Result<()> {
        self.check_undisturbed()?;
        let frozen = self.runtime.block_on(self.moves.freeze(&self.scope));
        self.frozen = Some(frozen.map_err(io::Error::other)?);
        Ok(())
    }

    fn thaw(&mut self) -> io::Result<()> {
        if let Some(frozen) = self.frozen.take() {
            self.runtime.block_on(frozen.thaw()).map_err(io::Error::other)?;
        }
        self.check_undisturbed()
    }
}
