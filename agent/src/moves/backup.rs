//! Backs volumes up on the request of a server: hooks, the freeze of the last pass, and retention.
//!
//! **Invariant:** a volume's removal or seal cancels its backup before it changes anything, and the backup then saves no snapshot.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gantry_model::{ApiError, DurationMs, ErrorCode};
use gantry_proto::internal::{BackUpVolumeReply, BackUpVolumeRequest, VolumeRepository};
use gantry_rpc::task;
use gantry_volume_backup::{BackupRequest, Error, Freeze, Keep, Repository, Snapshot};
use gantry_volume_sync::Control;
use tokio::runtime::Handle;

use super::Moves;
use super::repository::{
    TAG_ALLOCATED, TAG_IDENTITY, TAG_LABEL, check_name, identity_of, in_repository, to_proto, volume_problem, with_flag,
};
use crate::drivers::blocking;
use crate::drivers::freezer::{Frozen, Scope};
use crate::drivers::volumes::gate::Activity;
use crate::drivers::volumes::metadata;

/// Number of backups that run on a node at a time.
pub(super) const BACKUPS_MAX: usize = 2;

/// Timeout of a hook.
const HOOK_TIMEOUT: DurationMs = DurationMs::secs(300);

/// How much of the end of a failed hook's output its error includes.
const HOOK_OUTPUT_BYTES_MAX: usize = 512;

const DISTURBED: &str = "the volume was moved, restored or removed during the backup";

/// Keeps other backups of a volume waiting until it is dropped.
struct Turn(Moves, String);

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.backing_up.send_if_modified(|names| names.remove(&self.1));
    }
}

impl Moves {
    /// Serves `NodeAgent.BackUpVolume`.
    pub(crate) async fn back_up(&self, mut request: BackUpVolumeRequest) -> Result<BackUpVolumeReply, ApiError> {
        let target = request.repository.take().unwrap_or_default();
        let name = target.volume.clone();
        check_name(&name)?;
        let mut changes = self.backing_up.subscribe();
        while !self.backing_up.send_if_modified(|names| names.insert(name.clone())) {
            drop(changes.changed().await);
        }
        let turn = Turn(self.clone(), name.clone());
        let task = task::spawn(async move {
            let own = &turn.0;
            let _slot = own.backup_slots.acquire().await;
            let outcome = own.run_backup(&target, &request).await;
            match &outcome {
                Ok(reply) => tracing::info!(volume = turn.1, warnings = ?reply.warnings, "backed up a volume"),
                Err(problem) => tracing::warn!(%problem, "failed to back up a volume"),
            }
            outcome
        });
        let crashed = |_| Err(volume_problem(ErrorCode::Internal, &name, "the backup crashed"));
        task.await.unwrap_or_else(crashed)
    }

    async fn run_backup(
        &self,
        target: &VolumeRepository,
        request: &BackUpVolumeRequest,
    ) -> Result<BackUpVolumeReply, ApiError> {
        let name = &target.volume;
        let activity = self.begin_backup(name)?;
        let repository = Arc::new(self.open_repository(target, Repository::open_or_create).await?);
        let reply = |snapshot: &Snapshot, warnings| BackUpVolumeReply {
            snapshot: Some(to_proto(snapshot)),
            warnings,
        };
        let (latest, is_replaced) = self.latest_snapshot(&repository, name).await?;
        if is_replaced && request.due_at_ms.is_some() {
            let reason = format!(
                "the volume was created after its latest snapshot: run `gantry volume restore {name}`, \
                 or `gantry volume backup {name}` to accept the new data"
            );
            return Err(volume_problem(ErrorCode::Conflict, name, reason));
        }
        let now = self.shared.clock.now().0;
        let is_recent = |one: &&Snapshot| {
            request
                .due_at_ms
                .is_some_and(|due_at| (due_at..=now).contains(&one.time))
        };
        if let Some(snapshot) = latest.as_ref().filter(is_recent) {
            return Ok(reply(snapshot, Vec::new()));
        }
        let saved = match self.run_hook(name, &request.services, "before", &request.before).await {
            Ok(()) => self.save_snapshot(&repository, name, activity).await,
            Err(problem) => Err(problem),
        };
        let after = self.run_hook(name, &request.services, "after", &request.after).await;
        let mut warnings: Vec<String> = after.err().map(|problem| problem.reason).into_iter().collect();
        let snapshot = saved.map_err(|mut problem| {
            problem.reason.extend(warnings.iter().map(|other| format!("; {other}")));
            problem
        })?;
        if let Some(Snapshot { id, .. }) = latest.filter(|latest| latest.time > snapshot.time) {
            warnings.push(format!(
                "snapshot {id} has a later time and counts as the latest, so none was removed"
            ));
        } else if is_replaced {
            warnings.push("the older snapshots are of a former volume; the next backup applies `keep` to them".into());
        } else if let Err(problem) = apply_retention(repository, name, request).await {
            warnings.push(format!("failed to remove old snapshots: {}", problem.reason));
        }
        Ok(reply(&snapshot, warnings))
    }

    /// Returns the latest snapshot, and whether it is of a former volume with this name, whose data may exist nowhere else.
    async fn latest_snapshot(
        &self,
        repository: &Arc<Repository>,
        name: &str,
    ) -> Result<(Option<Snapshot>, bool), ApiError> {
        let (repository, series, dir) = (Arc::clone(repository), name.to_string(), self.store.volume(name));
        let read = move || {
            let own = metadata::identity(&dir).map_err(|cause| Error::Io {
                action: "read the identity of",
                path: dir,
                cause,
            })?;
            let latest = repository.snapshots(Some(&series))?.pop();
            let is_replaced = latest
                .as_ref()
                .and_then(identity_of)
                .is_some_and(|other| Some(other) != own.as_deref());
            Ok((latest, is_replaced))
        };
        in_repository(name, read).await
    }

    /// Registers the backup before it checks the volume, so that a seal or a removal is either found or cancels it.
    fn begin_backup(&self, name: &str) -> Result<Arc<Activity>, ApiError> {
        let (gate, dir) = (&self.shared.volume_gate, self.store.volume(name));
        let activity = gate.begin(name);
        let refused = |reason: String| volume_problem(ErrorCode::Conflict, name, reason);
        gate.check(name).map_err(|failure| refused(failure.reason))?;
        if !dir.join("_data").exists() {
            return Err(volume_problem(ErrorCode::NotFound, name, "has no data on its node"));
        }
        self.check_plain(name).map_err(refused)?;
        Ok(activity)
    }

    async fn save_snapshot(
        &self,
        repository: &Arc<Repository>,
        name: &str,
        activity: Arc<Activity>,
    ) -> Result<Snapshot, ApiError> {
        let writers = Writers {
            moves: self.clone(),
            runtime: Handle::current(),
            scope: scope_of(name),
            has_started: self.replicas.freezer().observe_starts(&name.to_string()),
            activity: Arc::clone(&activity),
            frozen: None,
        };
        let (repository, series) = (Arc::clone(repository), name.to_string());
        let work = in_repository(name, move || writers.back_up(&repository, &series));
        let saved = with_flag(&self.shutdown, &activity.is_cancelled, work).await;
        saved.map_err(|problem| match activity.is_cancelled.load(Ordering::SeqCst) {
            true if self.shutdown.is_cancelled() => {
                volume_problem(ErrorCode::Unavailable, name, "the agent has stopped")
            }
            true => volume_problem(ErrorCode::Conflict, name, DISTURBED),
            false => problem,
        })
    }

    /// Runs a command in the first running container of the services that mounts the volume, if there is one.
    async fn run_hook(&self, name: &str, services: &[u64], kind: &str, command: &[String]) -> Result<(), ApiError> {
        let Some(program) = command.first() else { return Ok(()) };
        let (own, scope) = (self.clone(), scope_of(name));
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
            Err(problem) => format!("could not run: {}", problem.reason),
        };
        let reason = format!("the '{kind}' command {program} {reason}");
        Err(volume_problem(ErrorCode::Conflict, name, reason))
    }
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

async fn apply_retention(
    repository: Arc<Repository>,
    name: &str,
    request: &BackUpVolumeRequest,
) -> Result<(), ApiError> {
    let (counts, series) = (request.keep.unwrap_or_default(), name.to_string());
    let keep = Keep {
        last: counts.last,
        hourly: counts.hourly,
        daily: counts.daily,
        weekly: counts.weekly,
        monthly: counts.monthly,
        yearly: counts.yearly,
    };
    if keep == Keep::default() {
        return Ok(());
    }
    in_repository(name, move || repository.forget(&series, &keep).map(drop)).await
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
    fn back_up(mut self, repository: &Repository, name: &str) -> Result<Snapshot, Error> {
        let (store, activity) = (self.moves.store.clone(), Arc::clone(&self.activity));
        let (dir, data) = (store.volume(name), store.volume(name).join("_data"));
        let failed = |action, cause| Error::Io {
            action,
            path: dir.clone(),
            cause,
        };
        let root = File::open(&data).map_err(|cause| failed("open", cause))?;
        let labels = metadata::labels(&dir).map_err(|cause| failed("read the labels of", cause))?;
        let labels = labels.iter().map(|(key, value)| format!("{TAG_LABEL}{key}={value}"));
        let usage = gantry_volume_sync::measure(&data, &Control::default()).ok();
        let allocated = usage.map(|usage| format!("{TAG_ALLOCATED}{}", usage.bytes));
        let identity = metadata::ensure_identity(&dir).map_err(|cause| failed("write the identity of", cause))?;
        let scratch = store.create_scratch(name);
        let request = BackupRequest {
            series: name,
            root: root.as_fd(),
            scratch: &scratch.map_err(|cause| failed("create a scratch directory for", cause))?,
            tags: &labels
                .chain(allocated)
                .chain([format!("{TAG_IDENTITY}{identity}")])
                .collect::<Vec<_>>(),
            cancel: &activity.is_cancelled,
        };
        let saved = repository.backup(&request, &mut self);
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
