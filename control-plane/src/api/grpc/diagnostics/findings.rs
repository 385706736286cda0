//! Serves `Diagnostics.GetFindings`: runs the checks of `gantry doctor` on this server, and keeps their result.
//!
//! **Invariant:** one run is in progress at a time, and its cost does not grow with the number of nodes.

use std::sync::Arc;

use futures::future::join_all;
use gantry_auth::{Scope, resource, verb};
use gantry_doctor::{ServerView, Status, Survey};
use gantry_model::object::{Node, NodeStatus};
use gantry_model::{ApiError, DurationMs};
use gantry_proto::api::diagnostics_client::DiagnosticsClient;
use gantry_proto::api::{DiagnoseRequest, DoctorStatus, GetFindingsReply, GetFindingsRequest};
use gantry_raft::Member;
use gantry_rpc::{Remote, task};
use tokio::sync::Mutex;

use super::{DiagnosticsService, MemberTarget, PROBE_TIMEOUT, node_target, probe_nodes};
use crate::context::current_call::Call;

/// Maximum number of nodes that a run probes.
const SAMPLE_MAX: usize = 64;

/// A result is reused for this time, and longer for each member that was probed. A probe costs a TLS handshake, so the average load
/// is the same in every cluster.
const REUSE_BASE_MS: u64 = 30_000;
const REUSE_PER_MEMBER_MS: u64 = 5_000;

/// Minimum age of a result that `refresh` replaces.
const REFRESH_AGE_MIN_MS: u64 = 10_000;

/// The newest run. It is locked for the duration of a run, so that concurrent callers share the result.
pub(super) type LastRun = Arc<Mutex<Option<Run>>>;

/// The measurements of one run.
pub(super) struct Run {
    survey: Survey,
    /// On the monotonic clock.
    ended_at_us: u64,
    reuse_ms: u64,
}

/// Returns the checks of the newest run, after a new one if that is due.
pub(super) async fn get(
    service: &DiagnosticsService,
    request: GetFindingsRequest,
) -> Result<GetFindingsReply, ApiError> {
    let state = service.context.raft.state();
    let may_see_ca = Call::required()?.may(&state, verb::LIST, resource::KEYS, Scope::Cluster);
    let rotation = state.cluster().and_then(|cluster| cluster.keys.ca_rotation.as_ref());
    let rotation_started_at = rotation.filter(|_| may_see_ca).map(|rotation| rotation.started_at);
    drop(state);

    let service = service.clone();
    let mut last = service.last_run.clone().lock_owned().await;
    // In its own task, so that cancelled calls cannot start one run after another.
    let judged = task::spawn(async move {
        let now_us = service.context.env.monotonic_us();
        let mut run = match last.take() {
            Some(run) if run.is_reusable(now_us, request.refresh) => run,
            Some(_) | None => Run::collect(&service).await,
        };
        run.survey.ca_rotation_started_at = rotation_started_at;
        last.insert(run).reply()
    });
    let failed = |error: tokio::task::JoinError| ApiError::internal("checks", error.to_string());
    judged.await.map_err(failed)
}

impl DiagnosticsService {
    /// Takes the measurements of one run. Also returns how long to wait before the next.
    pub async fn survey(&self) -> (Survey, DurationMs) {
        let run = Run::collect(self).await;
        (run.survey, DurationMs(run.reuse_ms))
    }
}

impl Run {
    async fn collect(service: &DiagnosticsService) -> Self {
        let context = &service.context;
        let now = context.env.now();
        let (total, targets) = {
            let state = context.raft.state();
            let nodes: Vec<&Node> = state.nodes().collect();
            let is_suspect = |node: &&Node| node.status == NodeStatus::Down || !node.facts.conditions.is_empty();
            let total = nodes.len();
            let sampled = sample(nodes, is_suspect, usize::try_from(now.0).unwrap_or_default());
            (
                total,
                sampled
                    .into_iter()
                    .map(|node| node_target(&state, node))
                    .collect::<Vec<MemberTarget>>(),
            )
        };
        let mut asked = Vec::new();
        for member in context.raft.members().servers {
            asked.push(ask(service, member));
        }
        let probed = (asked.len() + targets.len()) as u64;
        let (views, mut nodes) = tokio::join!(join_all(asked), probe_nodes(context.clone(), targets));
        let mut survey = Survey {
            views: views.into_iter().flatten().collect(),
            sampled_from: (nodes.len() < total).then_some(total),
            now,
            ..Survey::default()
        };
        survey.rank_views();
        if let Some(best) = survey.views.first_mut() {
            // The checks compare clocks with that of the best informed server, which may be another one.
            let own_id = context.server.to_string();
            let own = best.reply.servers.iter().find(|probe| probe.id == own_id);
            let own_skew_ms = own.map_or(0, |probe| probe.clock_skew_ms);
            for node in nodes.iter_mut().filter(|node| node.report.is_some()) {
                node.clock_skew_ms = node.clock_skew_ms.saturating_add(own_skew_ms);
            }
            best.reply.nodes = nodes;
        }
        Self {
            survey,
            ended_at_us: context.env.monotonic_us(),
            reuse_ms: REUSE_BASE_MS + REUSE_PER_MEMBER_MS * probed,
        }
    }

    fn is_reusable(&self, now_us: u64, refresh: bool) -> bool {
        let age_ms = now_us.saturating_sub(self.ended_at_us) / 1000;
        age_ms < if refresh { REFRESH_AGE_MIN_MS } else { self.reuse_ms }
    }

    fn reply(&self) -> GetFindingsReply {
        let checks = gantry_doctor::check(&self.survey);
        GetFindingsReply {
            checked_at_ms: self.survey.now.0,
            expires_at_ms: self.survey.now.after(DurationMs(self.reuse_ms)).0,
            status: DoctorStatus::from(Status::worst(&checks)).into(),
            checks: checks.into_iter().map(Into::into).collect(),
        }
    }
}

/// Asks a server about itself and its peers. If it does not reply, the probes of the other servers have the reason.
async fn ask(service: &DiagnosticsService, member: Member) -> Option<ServerView> {
    let context = &service.context;
    let request = DiagnoseRequest {
        servers: true,
        ..DiagnoseRequest::default()
    };
    let reply = if member.id == context.server {
        service.measure(request).await
    } else {
        let address = context.peer_addresses.resolve(member.id, &member.address);
        let mut client = DiagnosticsClient::new(context.channels.uncached(&address, Remote::Server(member.id)));
        // The server's own probes may take the whole timeout.
        let reply = tokio::time::timeout(PROBE_TIMEOUT + PROBE_TIMEOUT / 2, client.diagnose(request)).await;
        reply.ok()?.ok()?.into_inner()
    };
    Some(ServerView {
        address: member.address,
        reply,
        clock_skew_ms: 0,
    })
}

/// Selects at most [`SAMPLE_MAX`] items: suspect ones for half of the sample, or more if there are few others. `offset` varies the choice.
fn sample<T>(mut items: Vec<T>, is_suspect: impl Fn(&T) -> bool, offset: usize) -> Vec<T> {
    let start = offset.checked_rem(items.len()).unwrap_or_default();
    items.rotate_left(start);
    let (mut chosen, others): (Vec<T>, Vec<T>) = items.into_iter().partition(is_suspect);
    chosen.truncate(SAMPLE_MAX - others.len().min(SAMPLE_MAX / 2));
    let room = SAMPLE_MAX - chosen.len();
    chosen.extend(others.into_iter().take(room));
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_bounded_and_prefers_suspect_nodes() {
        for (total, suspects, expected) in [
            (0, 0, (0, 0)),
            (64, 60, (64, 60)),
            (5000, 3, (64, 3)),
            (5000, 2500, (64, 32)),
            (5000, 4990, (64, 54)),
        ] {
            let chosen = sample((0..total).collect(), |node| *node < suspects, 1234);
            let found = chosen.iter().filter(|node| **node < suspects).count();
            assert_eq!((chosen.len(), found), expected, "{suspects} of {total}");
        }
    }

    #[test]
    fn a_refresh_shortens_the_reuse_but_does_not_skip_it() {
        let run = Run {
            survey: Survey::default(),
            ended_at_us: 0,
            reuse_ms: 60_000,
        };
        let at = |seconds: u64| [false, true].map(|refresh| run.is_reusable(seconds * 1_000_000, refresh));
        assert_eq!([at(9), at(10), at(60)], [[true, true], [true, false], [false, false]]);
    }
}
