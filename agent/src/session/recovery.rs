//! The agent's side of `gantry.internal.v1.Recovery`: a restored cluster announces its addresses.
//!
//! **Invariant:** an agent that has a session ignores announcements, so a trial restore cannot take it from a working cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use gantry_model::ApiError;
use gantry_model::object::{RevocationList, Role};
use gantry_model::phase::Desired;
use gantry_proto::Convert;
use gantry_proto::internal::recovery_server::Recovery;
use gantry_proto::internal::{AnnounceRecoveryReply, AnnounceRecoveryRequest, LocalReplica};
use gantry_rpc::status::from_error;
use gantry_rpc::{ServerPool, require};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status};

use crate::data_dir::Record;
use crate::node::context::Shared;
use crate::replica::supervisor::Incoming;

/// Receives the announcements of a recovered cluster.
pub(crate) struct RecoveryService {
    pub(super) shared: Arc<Shared>,
    pub(super) servers: ServerPool,
    pub(super) core: mpsc::Sender<Incoming>,
}

impl RecoveryService {
    async fn adopt(&self, request: AnnounceRecoveryRequest) -> Result<Vec<LocalReplica>, ApiError> {
        let revocations = RevocationList::from_proto(request.revocations.unwrap_or_default())?;
        self.servers.revocations().merge(revocations);
        if !request.servers.is_empty() && *self.servers.addresses() != request.servers {
            tracing::info!(servers = ?request.servers, "a recovered cluster announced its servers");
            self.servers.set_addresses(request.servers);
            super::save_servers(&self.shared, &self.servers);
        }
        let records = self.shared.on_disk(move |disk| disk.records()).await?;
        if request.stop_unknown {
            let known: BTreeSet<u64> = request.known.into_iter().collect();
            let ids = records.iter().map(|record| record.item.id);
            let unknown = ids.filter(|id| !known.contains(&id.0)).collect();
            // If the core has stopped, the replicas are reported as running until the next agent stops them.
            drop(self.core.send(Incoming::Stop(unknown)).await);
        }
        Ok(records.iter().map(|record| self.describe(record)).collect())
    }

    fn describe(&self, record: &Record) -> LocalReplica {
        let item = &record.item;
        let phase = self.shared.outbox.phase(item.id);
        LocalReplica {
            id: item.id.0,
            name: format!("{}/{}", item.namespace, item.name()),
            is_running: !phase.unwrap_or(record.machine.observed().phase).is_terminal(),
            is_leased: item.spec.is_leased() && item.desired < Desired::Stop,
        }
    }
}

#[tonic::async_trait]
impl Recovery for RecoveryService {
    async fn announce(
        &self,
        request: Request<AnnounceRecoveryRequest>,
    ) -> Result<Response<AnnounceRecoveryReply>, Status> {
        require(&request, &[Role::Server])?;
        let has_session = self.shared.has_session.load(Ordering::Relaxed);
        let replicas = match has_session {
            true => Ok(Vec::new()),
            false => self.adopt(request.into_inner()).await,
        };
        let replicas = replicas.map_err(|error| from_error(&error))?;
        Ok(Response::new(AnnounceRecoveryReply { has_session, replicas }))
    }
}
