//! Finds the revisions of the replicas to which the ingress has sent requests. An endpoint does not state it.

use std::collections::BTreeMap;
use std::time::Duration;

use gantry_model::ReplicaId;
use gantry_proto::internal::RevisionsRequest;
use gantry_proto::internal::session_client::SessionClient;
use gantry_rpc::{Idempotency, ServerPool};
use tonic::transport::Channel;

use crate::node::context::Shared;

/// How long a server may delay the recording of requests.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The replicas of one call, as `session.proto` states it. With four times as many known, all are forgotten.
const REPLICAS_MAX: usize = 4096;

/// The revisions that are known.
pub(super) struct Revisions {
    servers: ServerPool,
    known: BTreeMap<ReplicaId, u32>,
}

impl Revisions {
    pub(super) const fn new(servers: ServerPool) -> Self {
        Self {
            servers,
            known: BTreeMap::new(),
        }
    }

    /// Looks up the replicas that are new. Those of other nodes stay unknown while no server responds.
    pub(super) async fn learn(&mut self, shared: &Shared, replicas: Vec<ReplicaId>) {
        if self.known.len() > 4 * REPLICAS_MAX {
            self.known.clear();
        }
        let view = shared.cluster_view.load_full();
        let mut unknown = Vec::new();
        for id in replicas {
            match view.replicas.get(&id) {
                Some(local) => drop(self.known.insert(id, local.revision)),
                None if !self.known.contains_key(&id) && unknown.len() < REPLICAS_MAX => unknown.push(id.0),
                None => {}
            }
        }
        if unknown.is_empty() || !shared.disk.may_write_history() {
            return;
        }
        let call = |channel: Channel| {
            let replicas = unknown.clone();
            async move {
                SessionClient::new(channel)
                    .get_revisions(RevisionsRequest { replicas })
                    .await
            }
        };
        if let Ok(Ok(reply)) =
            tokio::time::timeout(CALL_TIMEOUT, self.servers.call(Idempotency::Idempotent, call)).await
        {
            self.known
                .extend(unknown.iter().copied().map(ReplicaId).zip(reply.revisions));
        }
    }

    /// Returns 0 if it is unknown.
    pub(super) fn of(&self, replica: Option<ReplicaId>) -> u32 {
        replica.and_then(|id| self.known.get(&id)).copied().unwrap_or(0)
    }
}
