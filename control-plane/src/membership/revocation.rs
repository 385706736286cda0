//! Applies the replicated revocations on one server: updates its listener, revokes removed servers, and detects its own removal.
//!
//! **Invariant:** a server is revoked only after it has left the Raft membership; revoking it first could cost the quorum that its
//! removal needs. The `leaving` mark is written before the membership change, so any later leader completes the revocation.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gantry_model::object::{Revocation, RevocationList, Role};
use gantry_model::{ApiError, ServerId};
use gantry_proto::api::EventsRequest;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_raft::{Member, Update};
use gantry_rpc::status::{self, Rejection};
use gantry_rpc::{Remote, WithLimits};
use gantry_state::{Change, Key, Object, State};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::context::watch_engine::next_update;
use crate::membership::identities;

/// How often the membership is checked while a server is leaving.
const LEAVING_POLL: Duration = Duration::from_millis(100);

/// How often a follower checks with the other servers whether it was removed. Also the timeout of that request.
const REMOVAL_POLL: Duration = Duration::from_secs(1);

/// Checks that a follower skips in a row while a leader sends to it. That leader may itself have been replaced by a recovery.
const SKIPPED_POLLS_MAX: u32 = 4;

/// Loads the current revocations before it returns, and returns the task that follows later ones until `stop`.
pub fn follow(context: Arc<Context>, stop: CancellationToken) -> impl Future<Output = ()> {
    let (state, mut feed) = context.raft.watch_from();
    let (leaving, to_revoke) = watch::channel(publish(&context, &state));
    async move {
        let following = async {
            while let Some(update) = next_update(&context, &mut feed).await {
                let state = match update {
                    Update::Changes { changes, .. } if !changes.iter().any(is_relevant) => continue,
                    Update::Changes { state, .. } | Update::Reset { state } => state,
                };
                leaving.send_replace(publish(&context, &state));
            }
        };
        tokio::select! {
            () = following => {}
            () = revoke_removed_servers(&context, to_revoke) => {}
            () = stop.cancelled() => {}
        }
    }
}

fn is_relevant(change: &Change) -> bool {
    matches!(change.after.as_deref(), Some(Object::Identity(record)) if record.leaving || record.revoked_at.is_some())
}

/// Updates the revocation list of this process and returns the servers that are leaving.
fn publish(context: &Context, state: &State) -> Vec<ServerId> {
    let mut list = RevocationList::default();
    let mut leaving = Vec::new();
    for record in state.identities() {
        if record.revoked_at.is_some() {
            let revision = state.modified(&Key::Identity(record.id.clone()));
            let expires_at = record.expires_at;
            list.revision = list.revision.max(revision);
            list.entries
                .insert(record.id.clone(), Revocation { revision, expires_at });
        } else if record.leaving {
            leaving.extend(record.id.parse::<ServerId>().ok());
        }
    }
    context.channels.revocations().merge(list);
    leaving
}

/// While this server leads, revokes the leaving servers that are no longer members.
async fn revoke_removed_servers(context: &Context, mut leaving: watch::Receiver<Vec<ServerId>>) {
    while leaving.wait_for(|servers| !servers.is_empty()).await.is_ok() {
        tokio::time::sleep(LEAVING_POLL).await;
        if !context.raft.leadership().borrow().is_leader {
            continue;
        }
        let servers = leaving.borrow().clone();
        for server in servers {
            if context.raft.members().get(server).is_none()
                && let Err(error) = identities::revoke_removed_server(context, server).await
            {
                tracing::warn!(%error, %server, "failed to revoke a removed server; retrying");
            }
        }
    }
}

/// Completes when this server has been removed from the cluster, and returns the error to exit with.
pub async fn removed(context: &Context) -> ApiError {
    let mut skipped = 0;
    loop {
        let appends = context.raft.appends_received();
        tokio::time::sleep(REMOVAL_POLL).await;
        if context.raft.appends_received() != appends && skipped < SKIPPED_POLLS_MAX {
            skipped += 1;
            continue;
        }
        skipped = 0;
        let is_leader = context.raft.leadership().borrow().is_leader;
        if !is_leader && is_removed(context).await {
            return status::revoked(Role::Server, &context.server.to_string());
        }
    }
}

/// Returns whether another server rejects this one as revoked. A removed server does not receive the log entry that
/// revokes it.
pub async fn is_removed(context: &Context) -> bool {
    let members = context.raft.members();
    let others = members.servers.iter().filter(|member| member.id != context.server);
    let rejections = join_all(others.map(|member| is_rejected_by(context, member))).await;
    rejections.contains(&true)
}

async fn is_rejected_by(context: &Context, member: &Member) -> bool {
    let channel = context.channels.channel(&member.address, Remote::Server(member.id));
    let mut client = ClusterClient::new(channel).with_limits();
    // A server answers this without a leader, and with an empty list.
    let request = EventsRequest {
        after_sequence: u64::MAX,
        ..EventsRequest::default()
    };
    let response = tokio::time::timeout(REMOVAL_POLL, client.list_events(request)).await;
    matches!(response, Ok(Err(status)) if Rejection::of(&status) == Some(Rejection::Revoked))
}
