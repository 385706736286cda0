//! The source of a move: checks and seals the volumes, and serves them to the target.
//!
//! **Invariant:** a volume is served only to the agent that the current assignment names as its target, and a final pass only for as
//! long as the volume is sealed for that move, or frozen for that standby copy or clone.

use std::num::NonZeroU64;

use futures::{StreamExt, TryStreamExt};
use gantry_model::volume_move::{CopyState, MoveAssignment, MovePhase, Origin, Transfer};
use gantry_model::{ApiError, DurationMs, MoveId};
use gantry_pki::Peer;
use gantry_proto::api::Chunk;
use gantry_proto::internal::pull_volume_request::Piece;
use gantry_proto::internal::{DescribeMoveReply, DescribeMoveRequest, MovedVolume, PullVolumeRequest};
use gantry_rpc::keyed_limiter::{KeyedLimiter, KeyedPermit};
use gantry_rpc::task;
use gantry_volume_sync::{Control, Pass, SendOptions};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::store::MoveStore;
use super::stream::{CallStream, QUEUE_CAPACITY, controlled};
use super::{Moves, conflict};
use crate::drivers::volumes::metadata;
use crate::volume_users::{self, VolumeUser};

/// How long a call waits for this node to reach the step that the target is at, and for its own first message.
const CALL_WAIT_MAX: DurationMs = DurationMs::secs(10);

/// Interval between checks whether the replicas have terminated. The leader knows of no running one, so a wait is rare.
const SEAL_POLL_INTERVAL: DurationMs = DurationMs(100);

/// Number of such checks before sealing fails.
const SEAL_POLLS_MAX: u32 = 100;

/// A volume that is not a directory of its own on the file system of the volumes.
#[derive(Debug, thiserror::Error)]
#[error("volume {name} has driver options, or is a mount point or a symbolic link")]
pub(super) struct NotPlain {
    name: String,
}

/// A request of the target.
#[derive(Clone)]
pub(super) struct Access {
    pub(super) caller: String,
    pub(super) id: MoveId,
    pub(super) is_final: bool,
}

impl Moves {
    /// Checks what can be checked before anything stops, and records the move.
    pub(super) async fn offer(&self, transfer: &Transfer) -> Result<(), ApiError> {
        self.check_movable(transfer).await?;
        let existing = self.plain_volumes(transfer).await?;
        let reported = self.shared.dynamic_info.borrow().volumes.clone();
        if let Some(name) = transfer
            .names
            .iter()
            .find(|name| reported.contains_key(*name) && !existing.contains(name))
        {
            return Err(conflict(
                transfer,
                format!("volume {name} has disappeared from the disk"),
            ));
        }
        self.save(transfer, CopyState::Offered).await
    }

    pub(super) async fn seal(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        self.exclude_users(transfer, cancel).await?;
        if transfer.origin == Origin::Source {
            // An aborted move can leave a complete copy, which a disk that is rolled back to before the move must not seem to include.
            self.on_disk(transfer, "list the volumes", MoveStore::raise_checkpoints)
                .await?;
        }
        self.save(transfer, CopyState::Sealed).await
    }

    /// Reserves the names before it looks for users, so that a starting container is either refused or found.
    pub(super) async fn exclude_users(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        self.shared.volume_gate.set_reserved(transfer, true);
        for polls in 0.. {
            let replicas = self.check_movable(transfer).await?;
            if replicas.is_empty() {
                break;
            }
            if polls == SEAL_POLLS_MAX || cancel.is_cancelled() {
                return Err(conflict(transfer, format!("still mounted by {}", replicas.join(", "))));
            }
            tokio::time::sleep(SEAL_POLL_INTERVAL.to_std()).await;
        }
        Ok(())
    }

    /// Fails unless the volume is a directory of its own on the file system of the volumes.
    pub(super) fn check_plain(&self, name: &str) -> Result<(), NotPlain> {
        match metadata::has_device(&self.store.volume(name)) || !self.store.is_plain(name).unwrap_or(false) {
            true => Err(NotPlain { name: name.to_string() }),
            false => Ok(()),
        }
    }

    /// Returns the volumes of the transfer that exist. Fails if one of them is not plain.
    async fn plain_volumes(&self, transfer: &Transfer) -> Result<Vec<String>, ApiError> {
        let names = self.on_disk(transfer, "list the volumes", MoveStore::existing).await?;
        let checked = names.iter().try_for_each(|name| self.check_plain(name));
        checked
            .map(|()| names)
            .map_err(|error| conflict(transfer, error.to_string()))
    }

    /// Fails if a volume cannot move. Returns the replicas that use the volumes and have not terminated.
    pub(super) async fn check_movable(&self, transfer: &Transfer) -> Result<Vec<String>, ApiError> {
        let names = self.plain_volumes(transfer).await?;
        let moved_volume = |user: &VolumeUser| {
            let mut all = user.volumes.iter().chain(&names).chain(&transfer.prefixes);
            all.find(|name| transfer.includes(name) && user.mounts(name)).cloned()
        };
        let mut replicas = Vec::new();
        let users = volume_users::list(&self.shared, &self.engine)?;
        for user in users.iter().filter(|user| !user.is_terminated) {
            let Some(name) = moved_volume(user) else { continue };
            if user.service.is_none() {
                let reason = format!(
                    "volume {name} is mounted by the standalone container {}: remove it",
                    user.name
                );
                return Err(conflict(transfer, reason));
            }
            replicas.push(user);
        }
        Ok(volume_users::names(replicas.into_iter()))
    }

    /// Returns the assignment, with the transfer [that is read](Transfer::to_read), if the request may be served now.
    fn permission(&self, access: &Access) -> Result<Option<MoveAssignment>, ApiError> {
        let Some(mut assignment) = self.assignment(access.id) else {
            return Ok(None);
        };
        assignment.transfer = assignment.transfer.to_read();
        let transfer = &assignment.transfer;
        let phase = assignment.phase;
        let state = self.state(access.id);
        if transfer.source != self.node || transfer.target.to_string() != access.caller {
            return Err(denied(access.id, "the caller is not the target of this move"));
        }
        let is_frozen = (self.frozen.borrow().get(&access.id)).is_some_and(|ended| !ended.is_cancelled());
        let is_served = match transfer.origin {
            Origin::Source if access.is_final => phase == MovePhase::Finalizing && state == Some(CopyState::Sealed),
            Origin::Source => phase.is_cancellable() && matches!(state, Some(CopyState::Offered | CopyState::Sealed)),
            Origin::Backup | Origin::Adopted if transfer.cloned_node().is_none() => {
                return Err(denied(access.id, "this move does not read from the source"));
            }
            Origin::Standby | Origin::Backup | Origin::Adopted if access.is_final && !is_frozen => {
                let reason = "the users of the volumes are not frozen";
                return Err(conflict(transfer, reason.to_string()));
            }
            Origin::Standby => phase == MovePhase::Standby,
            Origin::Backup | Origin::Adopted => phase == MovePhase::Copying,
        };
        Ok(is_served.then_some(assignment))
    }

    /// Waits until `accept` returns a value for the current permission.
    async fn watch_permission<T>(
        &self,
        access: &Access,
        accept: impl Fn(Result<Option<MoveAssignment>, ApiError>) -> Option<T>,
    ) -> T {
        let mut assignments = self.shared.volume_moves.subscribe();
        let mut reports = self.shared.dynamic_info.subscribe();
        let mut freezes = self.frozen.subscribe();
        loop {
            if let Some(value) = accept(self.permission(access)) {
                return value;
            }
            tokio::select! {
                _ = assignments.changed() => {}
                _ = reports.changed() => {}
                _ = freezes.changed() => {}
            }
        }
    }

    /// Waits until a request that was admitted may no longer be served.
    pub(super) async fn revoked(&self, access: &Access) {
        self.watch_permission(access, |now| (!matches!(now, Ok(Some(_)))).then_some(()))
            .await;
    }

    pub(super) async fn admit(&self, access: &Access) -> Result<MoveAssignment, ApiError> {
        let admitted = self.watch_permission(access, Result::transpose);
        let admitted = tokio::time::timeout(CALL_WAIT_MAX.to_std(), admitted).await;
        admitted.map_err(|_| {
            let reason = "the source is not ready for this step";
            ApiError::unavailable(format!("move {}", access.id), reason)
        })?
    }

    /// Like [`Self::admit`], and waits for one of the move's turns.
    async fn admit_in_turn(&self, access: &Access) -> Result<(MoveAssignment, KeyedPermit), ApiError> {
        in_turn(&self.target_calls, access.id, || self.admit(access)).await
    }

    /// Serves `NodeAgent.DescribeMove` to an agent.
    pub(crate) async fn describe(
        &self,
        caller: Peer,
        request: DescribeMoveRequest,
    ) -> Result<DescribeMoveReply, ApiError> {
        let access = Access {
            caller: caller.id,
            id: MoveId(request.move_id),
            is_final: request.is_final,
        };
        let (assignment, _turn) = self.admit_in_turn(&access).await?;
        let transfer = assignment.transfer;
        if !request.is_final {
            self.await_next_freeze(transfer.id).await;
        }
        let names = self.plain_volumes(&transfer).await?;
        let read = |store: &MoveStore, transfer: &Transfer| -> std::io::Result<Vec<MovedVolume>> {
            // The target would take a missing volume for one that has no data yet.
            if let Some(name) = store.known.missing().iter().find(|name| transfer.includes(name)) {
                return Err(std::io::Error::other(format!("volume {name} is missing")));
            }
            // A volume whose creation was interrupted has no data.
            let mut volumes = Vec::new();
            for name in names {
                if store.volume(&name).join("_data").try_exists()? {
                    volumes.push(metadata::read(&store.volume(&name), name)?);
                }
            }
            Ok(volumes)
        };
        let mut volumes = self.on_disk(&transfer, "read the metadata", read).await?;
        if transfer.clone_of.is_some() {
            // With the lineage, the target's node could pass its clone off as a copy of this volume.
            volumes.iter_mut().for_each(|volume| volume.files.clear());
        }
        for volume in volumes.iter_mut().filter(|_| !request.is_final) {
            let data = self.store.volume(&volume.name).join("_data");
            let measure = move |control: &Control| gantry_volume_sync::measure(&data, control);
            let usage = controlled(Control::default(), &self.shutdown, measure).await;
            let usage = usage.map_err(|error| super::target::transfer_error(&volume.name, &error))?;
            volume.bytes = usage.bytes;
            volume.inodes = usage.inodes;
        }
        Ok(DescribeMoveReply { volumes })
    }

    /// Serves `NodeAgent.PullVolume` to an agent.
    pub(crate) async fn serve(
        &self,
        caller: Peer,
        mut input: Streaming<PullVolumeRequest>,
    ) -> Result<ReceiverStream<Result<Chunk, Status>>, ApiError> {
        let Some(Piece::Start(start)) = first_message(&mut input).await?.piece else {
            return Err(missing_start());
        };
        let access = Access {
            caller: caller.id,
            id: MoveId(start.move_id),
            is_final: start.is_final,
        };
        let (assignment, turn) = self.admit_in_turn(&access).await?;
        if !self.plain_volumes(&assignment.transfer).await?.contains(&start.volume) {
            return Err(denied(
                access.id,
                "the volume does not exist or is not part of this move",
            ));
        }
        let mut options = SendOptions::new(if start.is_final { Pass::Final } else { Pass::Live });
        let limit = assignment.rate_limit.filter(|_| !start.is_final);
        options.bytes_per_second_max = limit.and_then(|limit| NonZeroU64::new(limit.0));
        let (outgoing, responses) = mpsc::channel(QUEUE_CAPACITY);
        let incoming = input.map_ok(|request| match request.piece {
            Some(Piece::Data(data)) => data,
            Some(Piece::Start(_)) | None => bytes::Bytes::new(),
        });
        let own = self.clone();
        let cancel = self.shutdown.child_token();
        let stream = CallStream::new(
            incoming.boxed(),
            outgoing.clone(),
            |data| Ok(Chunk { data }),
            cancel.clone(),
        );
        let data = self.store.volume(&start.volume).join("_data");
        task::spawn(async move {
            let _guard = cancel.clone().drop_guard();
            let send = move |control: &Control| {
                let _turn = turn;
                gantry_volume_sync::send(stream, &data, &options, control)
            };
            tokio::select! {
                // The target receives the error too, and reports it.
                sent = controlled(Control::default(), &cancel, send) => drop(sent),
                () = own.revoked(&access) => {}
                () = outgoing.closed() => {}
            }
        });
        Ok(ReceiverStream::new(responses))
    }
}

pub(super) async fn first_message<T>(input: &mut Streaming<T>) -> Result<T, ApiError> {
    let first = tokio::time::timeout(CALL_WAIT_MAX.to_std(), input.message()).await;
    first.ok().and_then(|first| first.ok()?).ok_or_else(missing_start)
}

fn missing_start() -> ApiError {
    ApiError::unavailable("volume transfer", "expected a start message first")
}

pub(super) fn denied(id: MoveId, reason: &str) -> ApiError {
    ApiError::denied(format!("move {id}"), reason)
}

/// Waits for a turn of a move. It admits the call before, so that only the target queues, and after, because the phase may change.
async fn in_turn<T, F>(limiter: &KeyedLimiter, id: MoveId, admit: impl Fn() -> F) -> Result<(T, KeyedPermit), ApiError>
where
    F: Future<Output = Result<T, ApiError>>,
{
    admit().await?;
    let turn = limiter.acquire(&id.to_string()).await;
    Ok((admit().await?, turn))
}

#[cfg(test)]
mod tests {
    use std::future::{Ready, ready};

    use futures::FutureExt;
    use gantry_model::{ApiError, MoveId};

    use super::{KeyedLimiter, denied, in_turn};
    use crate::volume_moves::CALLS_PER_MOVE_MAX;

    fn allow() -> Ready<Result<(), ApiError>> {
        ready(Ok(()))
    }

    fn deny() -> Ready<Result<(), ApiError>> {
        ready(Err(denied(MoveId(1), "not the target")))
    }

    #[test]
    fn only_the_third_call_of_the_same_target_waits() {
        let limiter = KeyedLimiter::per_key(CALLS_PER_MOVE_MAX);
        let calls = [1, 1, 1, 2].map(|id| in_turn(&limiter, MoveId(id), allow).now_or_never());
        assert_eq!(calls.each_ref().map(Option::is_some), [true, true, false, true]);
        assert!(matches!(
            in_turn(&limiter, MoveId(1), deny).now_or_never(),
            Some(Err(_))
        ));
        drop(calls);
        assert!(in_turn(&limiter, MoveId(1), allow).now_or_never().is_some());
    }
}
