//! Freezes the containers that use a set of volumes, for the last pass of a backup or of a standby copy.
//!
//! A freeze, and each operation that would let a process run (a start, a pause or an unpause), holds a *claim* that excludes the
//! freezes that it overlaps. A signal does not wait: it ends the freeze, so that the container has its whole grace period.
//!
//! **Invariant:** a freeze has a thread of its own, which thaws the containers whatever happens to the caller.
//! **Invariant:** a container has a marker in the run directory for as long as it is frozen here, and the next agent thaws it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::{fs, io};

use gantry_cgroup::Layout;
use gantry_env::{Env, System};
use gantry_model::{DurationMs, ReplicaId};
use gantry_runtime::{Handle, HandleError, State};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

/// Maximum duration of a freeze.
pub(crate) const FREEZE_TIME_MAX: DurationMs = DurationMs::secs(30);

/// Why a freeze failed or did not hold.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FreezeError {
    #[error("the last pass took longer than {FREEZE_TIME_MAX}, for which containers may be frozen")]
    Expired,
    #[error("a container that uses the volume received a signal or was thawed during the last pass")]
    Interrupted,
    #[error("the agent is shutting down")]
    Shutdown,
    #[error("the containers that use the volume are starting or frozen for another copy")]
    Busy,
    #[error("failed to list the containers that use the volume: {0}")]
    List(String),
    #[error("failed to freeze container {id}: {reason}")]
    Container { id: ReplicaId, reason: String },
    #[error("failed to spawn a thread: {0}")]
    Thread(String),
}

/// The containers and volumes that a claim covers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scope {
    /// The containers, running or not, with their bundles.
    pub(crate) containers: BTreeMap<ReplicaId, PathBuf>,
    /// Volume names.
    pub(crate) names: Vec<String>,
    /// Prefixes of the anonymous volumes of slots.
    pub(crate) prefixes: Vec<String>,
}

impl Scope {
    /// Returns whether it covers the volume, or the slot with this prefix.
    pub(crate) fn includes(&self, volume: &String) -> bool {
        self.names.contains(volume) || self.prefixes.iter().any(|prefix| volume.starts_with(prefix))
    }

    fn overlaps(&self, other: &Self) -> bool {
        let covers = |covering: &Self, other: &Self| {
            other
                .names
                .iter()
                .chain(&other.prefixes)
                .any(|name| covering.includes(name))
        };
        self.containers.keys().any(|id| other.containers.contains_key(id)) || covers(self, other) || covers(other, self)
    }
}

/// Ends a freeze with this outcome.
type EndSender = mpsc::Sender<Result<(), FreezeError>>;

#[derive(Default)]
struct Claims {
    next: u64,
    /// Only a freeze has a sender.
    held: BTreeMap<u64, (Scope, Option<EndSender>)>,
    /// How often each container has been part of a freeze.
    counts: BTreeMap<ReplicaId, u64>,
    /// Flags that are set when a container starts on the volume.
    observers: Vec<(String, Weak<AtomicBool>)>,
    is_closed: bool,
}

impl Claims {
    fn freezes(&self) -> impl Iterator<Item = (&Scope, &EndSender)> {
        self.held
            .values()
            .filter_map(|(scope, end)| Some((scope, end.as_ref()?)))
    }

    fn freeze_of(&self, container: ReplicaId) -> Option<&EndSender> {
        let found = self
            .freezes()
            .find(|(scope, _)| scope.containers.contains_key(&container));
        found.map(|(_, end)| end)
    }

    fn try_add(&mut self, scope: &Scope, end: Option<&EndSender>) -> Option<u64> {
        let conflicts = |(other, ends): &(Scope, Option<_>)| (end.is_some() || ends.is_some()) && other.overlaps(scope);
        if self.held.values().any(conflicts) {
            return None;
        }
        match end {
            Some(_) => (scope.containers.keys()).for_each(|id| *self.counts.entry(*id).or_default() += 1),
            None => (self.observers.iter())
                .filter_map(|(name, flag)| flag.upgrade().filter(|_| scope.includes(name)))
                .for_each(|flag| flag.store(true, Ordering::SeqCst)),
        }
        self.next += 1;
        self.held.insert(self.next, (scope.clone(), end.cloned()));
        Some(self.next)
    }
}

/// Coordinates the freezes of a node. Clones share them.
#[derive(Clone)]
pub(crate) struct Freezer {
    claims: watch::Sender<Claims>,
    markers: PathBuf,
    layout: Layout,
}

/// Excludes conflicting claims until it is dropped.
pub(crate) struct Claim {
    claims: watch::Sender<Claims>,
    id: u64,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.claims.send_modify(|claims| drop(claims.held.remove(&self.id)));
    }
}

impl Freezer {
    pub(crate) fn new(run_dir: &Path, layout: Layout) -> Self {
        Self {
            claims: watch::Sender::default(),
            markers: run_dir.join("frozen"),
            layout,
        }
    }

    /// Thaws the containers that the previous agent left frozen. Blocks.
    pub(crate) fn recover(&self) {
        for marker in fs::read_dir(&self.markers).into_iter().flatten().flatten() {
            let bundle = fs::read_link(marker.path()).unwrap_or_default();
            match Handle::open(&bundle, &self.layout) {
                Ok(handle) => thaw(&handle, &marker.path()),
                Err(_) => drop(fs::remove_file(marker.path())),
            }
        }
    }

    /// Ends all freezes and refuses further ones.
    pub(crate) async fn close(&self) {
        self.claims.send_modify(|claims| {
            claims.is_closed = true;
            let shut_down = |(_, end): (_, &EndSender)| drop(end.send(Err(FreezeError::Shutdown)));
            claims.freezes().for_each(shut_down);
        });
        let mut claims = self.claims.subscribe();
        drop(claims.wait_for(|claims| claims.freezes().next().is_none()).await);
    }

    /// Waits until no freeze overlaps an operation, and keeps it that way.
    pub(crate) async fn exclude(&self, scope: &Scope) -> Claim {
        self.claim(scope, None).await
    }

    async fn claim(&self, scope: &Scope, end: Option<&EndSender>) -> Claim {
        let mut changes = self.claims.subscribe();
        loop {
            let mut added = None;
            self.claims.send_if_modified(|claims| {
                added = claims.try_add(scope, end);
                false
            });
            if let Some(id) = added {
                let claims = self.claims.clone();
                return Claim { claims, id };
            }
            drop(changes.changed().await);
        }
    }

    /// Ends the freeze that the container is part of, which then fails.
    pub(crate) fn interrupt(&self, container: ReplicaId) {
        if let Some(end) = self.claims.borrow().freeze_of(container) {
            drop(end.send(Err(FreezeError::Interrupted)));
        }
    }

    /// Waits until the container is not part of a freeze.
    pub(crate) async fn thawed(&self, container: ReplicaId) {
        let mut claims = self.claims.subscribe();
        drop(claims.wait_for(|claims| claims.freeze_of(container).is_none()).await);
    }

    /// Returns the number of freezes that have begun for the container.
    pub(crate) fn count(&self, container: ReplicaId) -> u64 {
        self.claims.borrow().counts.get(&container).copied().unwrap_or(0)
    }

    /// Drops the count of a container that was removed.
    pub(crate) fn forget(&self, container: ReplicaId) {
        self.claims.send_if_modified(|claims| {
            claims.counts.remove(&container);
            false
        });
    }

    /// Returns a flag that is set if a container is starting on the volume, now or later.
    pub(crate) fn observe_starts(&self, volume: &String) -> Arc<AtomicBool> {
        let flag = Arc::new(AtomicBool::new(false));
        self.claims.send_if_modified(|claims| {
            let mut operations = claims.held.values().filter(|(_, end)| end.is_none());
            flag.store(operations.any(|(scope, _)| scope.includes(volume)), Ordering::SeqCst);
            claims.observers.retain(|(_, flag)| flag.strong_count() > 0);
            claims.observers.push((volume.clone(), Arc::downgrade(&flag)));
            false
        });
        flag
    }

    /// Freezes the containers that `find` returns. It is called again once nothing can start on the volumes.
    pub(crate) async fn freeze<F>(&self, find: impl Fn() -> F) -> Result<Frozen, FreezeError>
    where
        F: Future<Output = Result<Scope, FreezeError>>,
    {
        let (end, ends) = mpsc::channel();
        let claimed = tokio::time::timeout(FREEZE_TIME_MAX.to_std() * 2, self.claim_all(find, &end)).await;
        let (claim, scope) = claimed.map_err(|_| FreezeError::Busy)??;
        if self.claims.borrow().is_closed {
            return Err(FreezeError::Shutdown);
        }
        let (on_frozen, is_frozen) = oneshot::channel();
        let (on_thawed, outcome) = oneshot::channel();
        let ended = CancellationToken::new();
        let hold = Hold {
            ended: ended.clone(),
            paused: Vec::new(),
            freezer: self.clone(),
            _claim: claim,
        };
        let frozen = Frozen { end, ended, outcome };
        let thread = std::thread::Builder::new().name("freeze".to_string());
        let spawned = thread.spawn(move || drop(on_thawed.send(hold.run(&scope, on_frozen, &ends))));
        spawned.map_err(|error| FreezeError::Thread(error.to_string()))?;
        match is_frozen.await {
            Ok(()) => Ok(frozen),
            Err(_) => Err(frozen.thaw().await.err().unwrap_or(FreezeError::Interrupted)),
        }
    }

    async fn claim_all<F>(&self, find: impl Fn() -> F, end: &EndSender) -> Result<(Claim, Scope), FreezeError>
    where
        F: Future<Output = Result<Scope, FreezeError>>,
    {
        let mut claimed = find().await?;
        loop {
            let claim = self.claim(&claimed, Some(end)).await;
            let found = find().await?;
            if found.containers.keys().all(|id| claimed.containers.contains_key(id)) {
                return Ok((claim, found));
            }
            claimed = found;
        }
    }

    /// Returns whether the container in `bundle` may have processes. Blocks.
    pub(crate) fn may_run(&self, bundle: &Path) -> bool {
        match Handle::open(bundle, &self.layout) {
            Ok(handle) => !has_exited(&handle),
            Err(error) => !matches!(error, HandleError::NotFound { .. }),
        }
    }
}

/// A freeze in effect. Dropping it thaws the containers.
pub(crate) struct Frozen {
    end: EndSender,
    ended: CancellationToken,
    outcome: oneshot::Receiver<Result<(), FreezeError>>,
}

impl Frozen {
    /// Returns a token that is cancelled before the first container is thawed.
    pub(crate) fn ended(&self) -> CancellationToken {
        self.ended.clone()
    }

    /// Thaws the containers. Fails unless they were frozen until now.
    pub(crate) async fn thaw(mut self) -> Result<(), FreezeError> {
        drop(self.end.send(Ok(())));
        (&mut self.outcome).await.unwrap_or(Err(FreezeError::Interrupted))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        drop(self.end.send(Ok(())));
    }
}

/// The state of a freeze's thread.
struct Hold {
    ended: CancellationToken,
    /// The containers to thaw, with their markers. Those that a user has paused are not among them.
    paused: Vec<(Handle, PathBuf)>,
    freezer: Freezer,
    _claim: Claim,
}

impl Hold {
    fn run(
        mut self,
        scope: &Scope,
        on_frozen: oneshot::Sender<()>,
        ends: &mpsc::Receiver<Result<(), FreezeError>>,
    ) -> Result<(), FreezeError> {
        let started = System.monotonic();
        let remaining = || (FREEZE_TIME_MAX.to_std()).checked_sub((System.monotonic() - started).to_std());
        for (&id, bundle) in &scope.containers {
            remaining().ok_or(FreezeError::Expired)?;
            let failed = |error: io::Error| FreezeError::Container {
                id,
                reason: error.to_string(),
            };
            self.pause(id, bundle).map_err(failed)?;
        }
        on_frozen.send(()).map_err(|()| FreezeError::Interrupted)?;
        let end = ends.recv_timeout(remaining().unwrap_or_default());
        end.unwrap_or(Err(FreezeError::Expired))?;
        let has_held = |(handle, _): &(Handle, _)| handle.is_paused().unwrap_or(false) || has_exited(handle);
        (self.paused.iter().all(has_held).then_some(())).ok_or(FreezeError::Interrupted)
    }

    fn pause(&mut self, id: ReplicaId, bundle: &Path) -> io::Result<()> {
        let handle = match Handle::open(bundle, &self.freezer.layout) {
            Err(HandleError::NotFound { .. }) => return Ok(()),
            handle => handle.map_err(io::Error::other)?,
        };
        if handle.is_paused().unwrap_or(false) || has_exited(&handle) {
            return Ok(());
        }
        let marker = self.freezer.markers.join(id.to_string());
        fs::create_dir_all(&self.freezer.markers)?;
        match std::os::unix::fs::symlink(bundle, &marker) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
        let outcome = match handle.pause() {
            Err(error) if !has_exited(&handle) => Err(io::Error::other(error)),
            Ok(()) | Err(_) => Ok(()),
        };
        // After a failure, some of its processes may be frozen.
        self.paused.push((handle, marker));
        outcome
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.ended.cancel();
        self.paused.iter().for_each(|(handle, marker)| thaw(handle, marker));
    }
}

fn thaw(handle: &Handle, marker: &Path) {
    match handle.resume() {
        Err(error) if !has_exited(handle) => tracing::error!(%error, ?marker, "failed to thaw a container"),
        Ok(()) | Err(_) => drop(fs::remove_file(marker)),
    }
}

fn has_exited(handle: &Handle) -> bool {
    matches!(handle.state(), Ok(State::Exited(_)) | Err(HandleError::NotFound { .. }))
}

#[cfg(test)]
mod tests;
