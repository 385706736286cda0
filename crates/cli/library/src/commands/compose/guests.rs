//! Stops, starts and restarts a service with `network_mode: service:NAME` alone. It is a container in the replicas of its host.

use gantry_client::Client;
use gantry_model::ApiError;
use gantry_model::spec::ServiceSpec;
use gantry_proto::api::{ContainerRequest, StopContainerRequest};

use super::containers::{for_each, preview, read};
use super::options::ProjectOptions;
use super::running::Member;
use crate::failure::Outcome;
use crate::workflows::project::StopTimeout;
use crate::workflows::project::selection::Services;
use crate::workflows::replica_control::stop_container;

/// What a command does with the containers.
#[derive(Debug, Clone, Copy)]
pub enum Action {
    Start,
    Stop(StopTimeout),
    Restart(StopTimeout),
}

/// Returns whether a service runs the containers of others.
pub fn is_host(spec: &ServiceSpec) -> bool {
    spec.template
        .containers
        .iter()
        .any(|container| container.start_after.is_some())
}

/// Splits names into the guests whose hosts are not named too, and the rest.
pub fn split(services: &Services<'_>, named: &[String]) -> (Vec<String>, Vec<String>) {
    let is_alone = |name: &String| services.find(name).is_ok_and(|host| !named.contains(&host.to_string()));
    named.iter().cloned().partition(is_alone)
}

impl Action {
    /// Acts on the containers of the `named` guests, or of all.
    ///
    /// # Errors
    /// Fails if a node refuses or does not respond.
    pub async fn run(self, client: &Client, namespace: &str, named: &[String], options: &ProjectOptions) -> Outcome {
        let (_, mut members) = read(client, namespace, named).await?;
        members.retain(|member| {
            let is_wanted = !matches!(self, Self::Start) || member.is_stopped();
            !member.container.is_empty() && member.replica.is_active() && member.replica.node.is_some() && is_wanted
        });
        let (verb, done) = match self {
            Self::Start => ("start", "Started"),
            Self::Stop(_) => ("stop", "Stopped"),
            Self::Restart(_) => ("restart", "Started"),
        };
        if options.dry_run {
            return preview(verb, &members);
        }
        let send = async |member: &Member| self.call(client, member).await;
        for_each(options, &members, done, send).await
    }

    async fn call(self, client: &Client, member: &Member) -> Result<(), ApiError> {
        let (engine, container) = member.engine(client).await?;
        let request = |timeout: StopTimeout| StopContainerRequest {
            container: container.clone(),
            grace_ms: timeout.seconds.map(|seconds| u64::from(seconds) * 1000),
            ..StopContainerRequest::default()
        };
        match self {
            Self::Stop(timeout) => {
                return stop_container(client, &member.replica, &member.container, request(timeout)).await;
            }
            Self::Restart(timeout) if !member.is_stopped() => engine.restart_container(request(timeout)).await?,
            Self::Start | Self::Restart(_) => engine.start_container(ContainerRequest { container }).await?,
        };
        Ok(())
    }
}
