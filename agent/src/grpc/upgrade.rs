//! The `gantry.api.v1.Upgrade` service of an agent, which servers call on behalf of an admin.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use gantry_model::object::Role;
use gantry_proto::api::upgrade_server::Upgrade;
use gantry_proto::api::{Empty, StartUpgradeRequest, UpgradeStatus, UpgradeStatusRequest};
use gantry_rpc::require;
use gantry_rpc::status::from_error;
use gantry_upgrade::Upgrader;
use tonic::{Request, Response, Status, Streaming};

use crate::node::context::Shared;
use crate::trial;

/// Implements the service.
pub(crate) struct UpgradeService {
    pub(crate) shared: Arc<Shared>,
    /// The node's name.
    pub(crate) node: String,
    pub(crate) upgrader: Upgrader,
}

/// If this agent is a new binary on trial, reports once it has kept a session.
pub(crate) async fn pass_trial(shared: Arc<Shared>) {
    Upgrader::pass_trial(move || std::future::ready(shared.has_session.load(Ordering::Relaxed))).await;
}

#[tonic::async_trait]
impl Upgrade for UpgradeService {
    async fn get_upgrade_status(
        &self,
        request: Request<UpgradeStatusRequest>,
    ) -> Result<Response<UpgradeStatus>, Status> {
        require(&request, &[Role::Server])?;
        let status = self.upgrader.status(request.get_ref()).await;
        let mut status = status.map_err(|error| from_error(&error))?;
        status.ready = self.shared.has_session.load(Ordering::Relaxed);
        Ok(Response::new(status))
    }

    async fn start_upgrade(&self, request: Request<Streaming<StartUpgradeRequest>>) -> Result<Response<Empty>, Status> {
        require(&request, &[Role::Server])?;
        let mut input = request.into_inner();
        let started = async move {
            let options = gantry_upgrade::first_message(&mut input).await?;
            let (staged, _) = self.upgrader.stage(&options, input).await?;
            let disk = &self.shared.disk;
            let object = format!("node {}", self.node);
            trial::check_before_upgrade(object, disk.data_dir().into(), disk.run_dir().into()).await?;
            self.upgrader.activate(&staged)
        };
        started.await.map_err(|error| from_error(&error))?;
        Ok(Response::new(Empty {}))
    }
}
