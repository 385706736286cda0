//! Keeps a planned stop of the source of a standby copy from passing for a failure, after which the copy would be promoted without the
//! latest writes. `gantry_reconcile::usable_copies` judges the reports.
//!
//! # Example
//!
//! Node alpha has the volume `shop_data`, and beta its standby copy. Alpha's machine shuts down:
//!
//! | Alpha | Beta |
//! |---|---|
//! | reports a planned stop to the leader, announces it to beta, and holds back new freezes | reports that it no longer follows alpha, and begins a round |
//! | stops its containers | copies what has changed, and requests the freeze |
//! | grants the freeze | completes the copy, reports that it follows alpha again, and responds |
//! | adds the time of that copy to its report, and powers off | |
//!
//! If only alpha's agent stops, its containers go on writing, so no copy can be the last. Only the first row happens.
//!
//! **Invariant:** the stop is reported to both the leader and the target, so it is known if either can be reached.
//! **Invariant:** after an announcement, this process grants no freeze while a container may write.

use gantry_model::volume_move::{MOVE_REPORTS_MAX, MovePhase, MoveReport, Origin, Transfer};
use gantry_model::{ApiError, DurationMs, MoveId, Timestamp};
use gantry_pki::Peer;
use gantry_proto::internal::{AnnounceStopReply, AnnounceStopRequest};
use gantry_rpc::status::to_error;
use gantry_rpc::task::JoinSetExt;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::source::denied;
use super::{Moves, conflict};

/// How long a stopping agent waits for the targets to confirm. It delays a restart, so it is a small part of the shortest useful lease.
const ANNOUNCE_TIMEOUT: DurationMs = DurationMs(500);

/// How long the session gets to send the report, which the leader does not acknowledge.
const REPORT_SEND_TIME: DurationMs = DurationMs(100);

/// How far the source of standby copies is in a planned stop.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum SourceState {
    /// No stop is planned.
    #[default]
    Running,
    /// Only the agent exits. Freezes are refused.
    AgentStopping,
    /// The containers are being stopped. Freezes wait.
    ContainersStopping,
    /// Nothing writes any more, so each further copy has every write.
    ContainersStopped,
}

/// What a target knows about the planned stops of its source, which it numbers from 1.
///
/// It is not stored: a new agent may have missed an announcement, so it does not follow the source until it has made a copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Announcements {
    count: u64,
    /// The latest announcement that has asked for a last copy; 0 if none has.
    requested: u64,
    /// The latest announcement that a finished round has taken into account.
    served: u64,
    /// The latest copy that this process has made.
    copy: Option<LatestCopy>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LatestCopy {
    /// Number of announcements before its freeze was requested.
    announced: u64,
    taken_at: Timestamp,
}

impl Announcements {
    pub(super) const fn count(&self) -> u64 {
        self.count
    }

    /// Returns whether the copy is later than every stop that the source has announced.
    pub(super) fn follows_source(&self) -> bool {
        self.copy_after(self.count).is_some()
    }

    /// Returns whether the source waits for a round that has not been made.
    pub(super) const fn is_last_copy_due(&self) -> bool {
        self.served < self.requested
    }

    /// Notes a complete copy, whose freeze was requested after `announced` announcements.
    pub(super) const fn record_copy(&mut self, announced: u64, taken_at: Timestamp) {
        self.copy = Some(LatestCopy { announced, taken_at });
    }

    /// Notes that a round has ended and is reported, which began after `announced` announcements. Its copy may cover later ones.
    pub(super) fn end_round(&mut self, announced: u64) {
        self.served = announced.max(self.copy.map_or(0, |copy| copy.announced));
    }

    const fn receive(&mut self, wants_last_copy: bool) {
        self.count += 1;
        if wants_last_copy {
            self.requested = self.count;
        }
    }

    /// Returns the time of the copy, if it is later than the announcement with this number.
    fn copy_after(&self, announcement: u64) -> Option<Timestamp> {
        let copy = self.copy.filter(|copy| copy.announced >= announcement)?;
        Some(copy.taken_at)
    }
}

/// The calls with which a shutdown waits for the last copies. Dropping it cancels them.
pub(crate) struct LastCopies(JoinSet<()>);

impl Moves {
    /// Announces that the agent exits while its containers keep running. Returns at once on a node without standby copies.
    pub(crate) async fn announce_agent_stop(&self) {
        let calls = self.announce(SourceState::AgentStopping);
        if calls.is_empty() {
            return;
        }
        let (confirmed, ()) = tokio::join!(
            timeout(ANNOUNCE_TIMEOUT.to_std(), calls.join_all()),
            sleep(REPORT_SEND_TIME.to_std())
        );
        if confirmed.is_err() {
            tracing::warn!("not all nodes with standby copies have confirmed in time that this agent stops");
        }
    }

    /// Announces a shutdown of the machine. The targets begin to copy, and then wait for [`Self::complete_last_copies`].
    pub(crate) fn request_last_copies(&self) -> LastCopies {
        LastCopies(self.announce(SourceState::ContainersStopping))
    }

    /// Lets the targets complete their copies, and waits for that. All containers must have stopped for good.
    pub(crate) async fn complete_last_copies(&self, calls: LastCopies, time_max: DurationMs) {
        self.source_state.send_replace(SourceState::ContainersStopped);
        if timeout(time_max.to_std(), calls.0.join_all()).await.is_err() {
            tracing::warn!("not all standby copies were updated in time; those are not promoted automatically");
        }
    }

    /// Enters a state other than `Running`, reports the stop, and calls the target of each standby copy.
    fn announce(&self, state: SourceState) -> JoinSet<()> {
        self.source_state.send_replace(state);
        let wants_last_copy = state == SourceState::ContainersStopping;
        let mut calls = JoinSet::new();
        for transfer in self.outgoing_standbys() {
            self.report_planned_stop(&transfer, None);
            calls.spawn_boxed(self.clone().announce_to_target(transfer, wants_last_copy));
        }
        calls
    }

    /// Returns the standby copies of this node's volumes, including those whose promotion can still fail.
    fn outgoing_standbys(&self) -> Vec<Transfer> {
        let assigned = self.shared.volume_moves.borrow();
        let mut transfers = Vec::new();
        for assignment in assigned.iter().flatten() {
            let transfer = &assignment.transfer;
            let is_still_source = assignment.phase == MovePhase::Standby || assignment.phase.is_cancellable();
            if transfer.origin == Origin::Standby && transfer.source == self.node && is_still_source {
                transfers.push(transfer.clone());
            }
        }
        transfers
    }

    async fn announce_to_target(self, transfer: Transfer, wants_last_copy: bool) {
        match self.call_target(&transfer, wants_last_copy).await {
            Ok(None) => {}
            Ok(Some(taken_at)) => {
                tracing::info!(%transfer, "the standby copy has every write");
                self.report_planned_stop(&transfer, Some(taken_at));
            }
            Err(error) => tracing::warn!(%transfer, %error, "the standby copy lacks the latest writes"),
        }
    }

    /// Returns the time of the last copy, if one was requested.
    async fn call_target(&self, transfer: &Transfer, wants_last_copy: bool) -> Result<Option<Timestamp>, ApiError> {
        let mut client = self
            .client(transfer.target)
            .ok_or_else(|| ApiError::unavailable("target", "the address of the target is unknown"))?;
        let request = AnnounceStopRequest {
            move_id: transfer.id.0,
            wants_last_copy,
        };
        let reply = client.announce_stop(request).await;
        let reply = reply.map_err(|status| to_error(&status, "target"))?.into_inner();
        // The target's word does not count while a container may write.
        let is_idle = *self.source_state.borrow() == SourceState::ContainersStopped;
        Ok(reply.taken_at_ms.filter(|_| is_idle).map(Timestamp))
    }

    /// Unlike [`Self::report`], this reserves no names: the containers may still restart.
    fn report_planned_stop(&self, transfer: &Transfer, last_copy: Option<Timestamp>) {
        self.shared.dynamic_info.send_if_modified(|info| {
            let reports = &mut info.volume_moves;
            // It must not crowd out the report of another move.
            let has_room = reports.len() < MOVE_REPORTS_MAX || reports.contains_key(&transfer.id);
            if has_room {
                reports.insert(transfer.id, MoveReport::planned_stop(transfer.clone(), last_copy));
            }
            has_room
        });
    }

    /// Waits until a freeze would not make a copy that seems to be later than an announced stop, although containers still write.
    pub(super) async fn await_freezes_allowed(&self, id: MoveId) -> Result<(), ApiError> {
        let mut states = self.source_state.subscribe();
        let settled = states.wait_for(|state| *state != SourceState::ContainersStopping);
        let state = self.shutdown.run_until_cancelled(settled).await;
        match state.and_then(Result::ok).map(|state| *state) {
            Some(SourceState::Running | SourceState::ContainersStopped) => Ok(()),
            Some(SourceState::AgentStopping | SourceState::ContainersStopping) | None => {
                Err(ApiError::unavailable(format!("move {id}"), "its agent is stopping"))
            }
        }
    }

    /// Serves `NodeAgent.AnnounceStop` to an agent.
    pub(crate) async fn serve_announcement(
        &self,
        caller: Peer,
        request: AnnounceStopRequest,
    ) -> Result<AnnounceStopReply, ApiError> {
        let id = MoveId(request.move_id);
        let assignment = self.assignment(id).filter(|assignment| {
            let transfer = &assignment.transfer;
            transfer.origin == Origin::Standby
                && transfer.target == self.node
                && transfer.source.to_string() == caller.id
        });
        let assignment = assignment.ok_or_else(|| denied(id, "the caller is not the source of this standby copy"))?;
        self.change_announcements(id, |known| known.receive(request.wants_last_copy));
        let announcement = self.announcements_of(id).count();
        self.shared.dynamic_info.send_modify(|info| {
            if let Some(report) = info.volume_moves.get_mut(&id) {
                report.set_follows_source(self.announcements_of(id).follows_source());
            }
        });
        if !request.wants_last_copy {
            return Ok(AnnounceStopReply { taken_at_ms: None });
        }
        if assignment.phase != MovePhase::Standby {
            return Err(conflict(
                &assignment.transfer,
                "the copy is no longer updated".to_string(),
            ));
        }
        match self.await_last_copy(id, announcement).await {
            Some(taken_at) => Ok(AnnounceStopReply {
                taken_at_ms: Some(taken_at.0),
            }),
            None => Err(conflict(&assignment.transfer, "failed to update the copy".to_string())),
        }
    }

    /// Waits for the round that an announcement has requested. Returns the time of its copy, unless it has failed.
    async fn await_last_copy(&self, id: MoveId, announcement: u64) -> Option<Timestamp> {
        let mut changes = self.announcements.subscribe();
        let served = changes.wait_for(|all| all.get(&id).is_none_or(|known| known.served >= announcement));
        let all = self.shutdown.run_until_cancelled(served).await?.ok()?;
        all.get(&id)?.copy_after(announcement)
    }

    pub(super) fn announcements_of(&self, id: MoveId) -> Announcements {
        self.announcements.borrow().get(&id).copied().unwrap_or_default()
    }

    pub(super) fn change_announcements(&self, id: MoveId, change: impl FnOnce(&mut Announcements)) {
        self.announcements.send_modify(|all| change(all.entry(id).or_default()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_first_copy() -> Announcements {
        let mut known = Announcements::default();
        assert!(!known.follows_source(), "a new agent may have missed an announcement");
        known.record_copy(0, Timestamp(10));
        known.end_round(0);
        assert!(known.follows_source() && !known.is_last_copy_due());
        known
    }

    #[test]
    fn a_freeze_from_before_an_announcement_is_not_the_last_copy() {
        let mut known = after_first_copy();
        known.receive(true);
        known.record_copy(0, Timestamp(20));
        known.end_round(0);
        assert!(!known.follows_source() && known.is_last_copy_due());
        assert_eq!(known.copy_after(1), None);
    }

    #[test]
    fn a_round_that_freezes_after_an_announcement_serves_it() {
        let mut known = after_first_copy();
        known.receive(true);
        known.record_copy(1, Timestamp(20));
        known.end_round(0);
        assert!(known.follows_source() && !known.is_last_copy_due());
        assert_eq!(known.copy_after(1), Some(Timestamp(20)));
    }

    #[test]
    fn a_failed_last_round_is_not_repeated_at_once() {
        let mut known = after_first_copy();
        known.receive(true);
        known.end_round(1);
        assert!(!known.follows_source() && !known.is_last_copy_due());
    }

    #[test]
    fn a_stop_of_the_agent_requests_no_round() {
        let mut known = after_first_copy();
        known.receive(false);
        assert!(!known.follows_source() && !known.is_last_copy_due());
    }
}
