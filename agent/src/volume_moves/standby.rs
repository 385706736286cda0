//! Standby copies: the target's loop, and the freeze that the source holds for its final passes. A clone uses the same freeze.
//!
//! **Invariant:** a copy is published only after the source has confirmed that its users were frozen throughout the final passes.

use std::collections::BTreeMap;
use std::io;

use futures::StreamExt;
use gantry_model::spec::STANDBY_INTERVAL_MIN;
use gantry_model::volume_move::{CopyState, Origin, Transfer};
use gantry_model::{ApiError, DurationMs, MoveId, Timestamp};
use gantry_pki::Peer;
use gantry_proto::api::Empty;
use gantry_proto::internal::{FreezeVolumesRequest, MovedVolume};
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use gantry_volume_sync::Pass;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status, Streaming};

use super::planned_stop::SourceState;
use super::source::{Access, denied, first_message};
use super::store::MoveStore;
use super::target::{Round, UNREACHABLE_MAX};
use super::{Moves, RETRY_DELAY, conflict, describe};
use crate::drivers::freezer::{FREEZE_TIME_MAX, FreezeError, Frozen, Scope};
use crate::drivers::volumes::metadata;

/// After a freeze, the source lets the users run for this many times its duration.
const RUN_TIME_FACTOR: u64 = 9;

/// How long a reported error stands for later ones of its kind. Their figures and paths differ, and each new text is a log entry.
const ERROR_LIFETIME: DurationMs = DurationMs::secs(60);

impl Moves {
    /// Makes a copy at every interval. Fails when it is cancelled, or if the move cannot be recorded.
    pub(super) async fn replicate(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        self.save(transfer, CopyState::Copying).await?;
        let mut reported: Option<(ApiError, Timestamp)> = None;
        self.report_copy(transfer, None).await?;
        while !cancel.is_cancelled() {
            let started_at = self.shared.clock.now();
            let announced = self.announcements_of(transfer.id).count();
            let error = self.update_copy(transfer, cancel).await.err();
            let error = error.filter(|_| !cancel.is_cancelled());
            if let Some(error) = &error {
                tracing::debug!(id = %transfer.id, %transfer, %error, "failed to update a standby copy");
            }
            reported = error.map(|new| {
                let stands = |(old, since): &(ApiError, Timestamp)| {
                    old.code == new.code && old.hint == new.hint && started_at.since(*since) < ERROR_LIFETIME
                };
                reported.filter(stands).unwrap_or((new, started_at))
            });
            self.report_copy(transfer, reported.as_ref().map(|(error, _)| error))
                .await?;
            self.change_announcements(transfer.id, |known| known.end_round(announced));
            cancel
                .run_until_cancelled(self.await_turn(transfer.id, started_at))
                .await;
        }
        Err(conflict(transfer, "cancelled".to_string()))
    }

    fn interval(&self, id: MoveId) -> DurationMs {
        let assigned = self.assignment(id).and_then(|assignment| assignment.interval);
        assigned.unwrap_or_default().max(STANDBY_INTERVAL_MIN)
    }

    /// Waits for the next round. After one that took too long, the users still run undisturbed for half an interval.
    async fn await_turn(&self, id: MoveId, started_at: Timestamp) {
        let clock = &self.shared.clock;
        let mut assignments = self.shared.volume_moves.subscribe();
        let mut announcements = self.announcements.subscribe();
        let ended_at = clock.now();
        let mut retry_at = None;
        loop {
            let interval = self.interval(id);
            let announced = self.announcements_of(id);
            if announced.is_last_copy_due() {
                return;
            }
            let due_at = match self.state(id) {
                // Nothing is promoted automatically until the next copy, so that must not wait for a long interval.
                _ if !announced.follows_source() => *retry_at.get_or_insert(clock.now().after(RETRY_DELAY)),
                Some(CopyState::Synced) => started_at
                    .after(interval)
                    .max(ended_at.after(DurationMs(interval.0 / 2))),
                _ => ended_at.after(RETRY_DELAY),
            };
            tokio::select! {
                () = clock.sleep_until(Some(due_at)) => return,
                _ = assignments.changed() => {}
                _ = announcements.changed() => {}
            }
        }
    }

    /// Reports the copy that is on the disk.
    async fn report_copy(&self, transfer: &Transfer, error: Option<&ApiError>) -> Result<(), ApiError> {
        let taken_at = self.on_disk(transfer, "read the copy", MoveStore::taken_at).await?;
        self.refresh_copies().await;
        self.report_with(transfer, Some(CopyState::Copying), |report| {
            report.taken_at = taken_at;
            report.error = error.map(describe);
            if taken_at.is_some() {
                report.state = CopyState::Synced;
                report.set_follows_source(self.announcements_of(transfer.id).follows_source());
            }
        });
        Ok(())
    }

    async fn update_copy(&self, transfer: &Transfer, cancel: &CancellationToken) -> Result<(), ApiError> {
        let retry_time = self.interval(transfer.id).min(UNREACHABLE_MAX);
        self.copy_live(transfer, retry_time, cancel).await?;
        // Read before the freeze is requested: one that is already held does not cover the writes until a stop.
        let announced = self.announcements_of(transfer.id).count();
        let (volumes, taken_at) = self.copy_frozen(transfer, cancel).await?;
        let publish = move |store: &MoveStore, transfer: &Transfer| -> io::Result<()> {
            for volume in &volumes {
                metadata::write(&store.staged(transfer, &volume.name), volume)?;
            }
            store.publish(transfer, taken_at)
        };
        self.on_disk(transfer, "complete the copy", publish).await?;
        self.change_announcements(transfer.id, |known| known.record_copy(announced, taken_at));
        // These would fail a promotion, so they are reported before one is needed.
        self.fetch_images(transfer, cancel).await?;
        self.check_names(transfer).await
    }

    /// Runs the final passes while the source holds a freeze. Returns the volumes and the time of the freeze.
    pub(super) async fn copy_frozen(
        &self,
        transfer: &Transfer,
        cancel: &CancellationToken,
    ) -> Result<(Vec<MovedVolume>, Timestamp), ApiError> {
        let mut round = Round::new(self, transfer, Pass::Final, cancel);
        let (hold, held) = mpsc::channel(1);
        let first = FreezeVolumesRequest { move_id: transfer.id.0 };
        let requests = futures::stream::iter([first]).chain(ReceiverStream::new(held));
        let mut responses = round.call(round.client()?.freeze_volumes(requests)).await?;
        confirmation(&round, &mut responses).await?;
        let taken_at = self.shared.clock.wall();
        let passed = round.attempt().await;
        drop(hold);
        // A freeze that has ended also fails the passes, and its error has the reason.
        confirmation(&round, &mut responses).await?;
        Ok((passed?.0, taken_at))
    }

    /// Fails if a copy of the `offered` volumes would lack data that the complete copy has.
    pub(super) async fn check_offer(&self, transfer: &Transfer, offered: &[MovedVolume]) -> Result<(), ApiError> {
        let lineage = |moved: &MovedVolume| (moved.name.clone(), metadata::offered_lineage(moved));
        let lineages: BTreeMap<_, _> = offered.iter().map(lineage).collect();
        let find_lost = move |store: &MoveStore, transfer: &Transfer| -> io::Result<Option<String>> {
            store.check_complete(transfer)?;
            for name in store.complete_names(transfer)? {
                let own = store.complete_lineage(transfer, &name)?;
                let is_named = transfer.names.contains(&name);
                // A slot may stop using an anonymous volume, or get a new one.
                let is_lost = match lineages.get(&name).and_then(Option::as_ref) {
                    Some(offered) if offered.uid == own.uid => !offered.includes(&own),
                    Some(_) | None => is_named,
                };
                if is_lost {
                    return Ok(Some(name));
                }
            }
            Ok(None)
        };
        let lost = self.on_disk(transfer, "read the copy", find_lost).await?;
        self.report_with(transfer, self.state(transfer.id), |report| {
            report.is_original_lost = lost.is_some()
        });
        let reason = match lost {
            Some(name) => format!("the source has lost volume {name} or its latest data, so the previous copy is kept"),
            None if offered.is_empty() => "the source has none of the volumes".to_string(),
            None => return Ok(()),
        };
        Err(conflict(transfer, reason))
    }

    /// Serves `NodeAgent.FreezeVolumes` to an agent.
    pub(crate) async fn serve_freeze(
        &self,
        caller: Peer,
        mut input: Streaming<FreezeVolumesRequest>,
    ) -> Result<ReceiverStream<Result<Empty, Status>>, ApiError> {
        let access = Access {
            caller: caller.id,
            id: MoveId(first_message(&mut input).await?.move_id),
            is_final: false,
        };
        let transfer = self.admit(&access).await?.transfer;
        let is_standby = transfer.origin == Origin::Standby;
        if !is_standby && transfer.cloned_node().is_none() {
            return Err(denied(access.id, "the move is neither a standby copy nor a clone"));
        }
        let scope = Scope {
            names: transfer.names.iter().cloned().collect(),
            prefixes: transfer.prefixes.iter().cloned().collect(),
            ..Scope::default()
        };
        self.await_next_freeze(access.id).await;
        self.await_freezes_allowed(access.id).await?;
        let moved = transfer.clone();
        let failed = move |error: FreezeError| conflict(&transfer, error.to_string());
        let frozen = self.freeze(&scope).await.map_err(&failed)?;
        let frozen_at = self.shared.clock.now();
        if self.next_freeze_at(access.id).is_some() {
            frozen.thaw().await.map_err(&failed)?;
            return Err(denied(access.id, "the users were frozen too recently"));
        }
        // While nothing writes, so that a disk with this checkpoint has all that the copy gets. A clone is no copy of this lineage.
        if is_standby
            && let Err(error) = self
                .on_disk(&moved, "list the volumes", MoveStore::raise_checkpoints)
                .await
        {
            frozen.thaw().await.map_err(&failed)?;
            return Err(error);
        }
        self.volumes.notify_change();
        self.frozen
            .send_modify(|all| drop(all.insert(access.id, frozen.ended())));
        let own = self.clone();
        let (outgoing, responses) = mpsc::channel(2);
        task::spawn(async move {
            drop(outgoing.try_send(Ok(Empty {})));
            let outcome = own.hold(&access, (frozen, frozen_at), input).await;
            own.frozen
                .send_modify(|all| all.retain(|_, ended| !ended.is_cancelled()));
            drop(outgoing.try_send(outcome.map(|()| Empty {}).map_err(|error| from_error(&failed(error)))));
        });
        Ok(ReceiverStream::new(responses))
    }

    /// Returns the end of the pause after the last freeze, unless that has passed. The last copy of a shutdown needs no pause.
    fn next_freeze_at(&self, id: MoveId) -> Option<Timestamp> {
        if *self.source_state.borrow() != SourceState::Running {
            return None;
        }
        let until = self.freeze_pauses.borrow().get(&id).copied();
        until.filter(|until| *until > self.shared.clock.now())
    }

    /// Waits for that. The target's live passes wait too, so that they directly precede the freeze.
    pub(super) async fn await_next_freeze(&self, id: MoveId) {
        let mut source_state = self.source_state.subscribe();
        while let Some(until) = self.next_freeze_at(id) {
            tokio::select! {
                () = self.shared.clock.sleep_until(Some(until)) => {}
                _ = source_state.changed() => {}
            }
        }
    }

    /// Keeps the freeze until the target ends its stream, disconnects or loses its permission.
    async fn hold(
        &self,
        access: &Access,
        (frozen, frozen_at): (Frozen, Timestamp),
        mut input: Streaming<FreezeVolumesRequest>,
    ) -> Result<(), FreezeError> {
        let ended = frozen.ended();
        let is_released = tokio::select! {
            next = input.message() => matches!(next, Ok(None)),
            () = ended.cancelled() => false,
            () = self.revoked(access) => false,
        };
        let now = self.shared.clock.now();
        let pause = DurationMs(now.since(frozen_at).min(FREEZE_TIME_MAX).0 * RUN_TIME_FACTOR);
        self.freeze_pauses.send_modify(|pauses| {
            pauses.retain(|_, until| *until > now);
            pauses.insert(access.id, now.after(pause));
        });
        frozen.thaw().await?;
        is_released.then_some(()).ok_or(FreezeError::Interrupted)
    }
}

async fn confirmation(round: &Round<'_>, responses: &mut Streaming<Empty>) -> Result<(), ApiError> {
    let next = round
        .call(async { responses.message().await.map(Response::new) })
        .await?;
    let missing = || ApiError::unavailable("source", "the source did not confirm the freeze");
    next.map(drop).ok_or_else(missing)
}
