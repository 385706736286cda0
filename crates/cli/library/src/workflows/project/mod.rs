//! Starts and stops the services of a project, and shows their progress as Compose does.

pub mod selection;

use clap::Args;
use gantry_client::Client;
use gantry_model::{ApiError, Name};
use gantry_proto::api::ServicesRequest;

use self::selection::{Names, strings};
use super::wait::{Goal, Tracker};
use crate::failure::Outcome;
use crate::output;
use crate::output::progress::Mode;

// The option of the commands that stop replicas.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct StopTimeout {
    /// Time that containers get to stop before they are killed, instead of their `stop_grace_period`
    #[arg(short = 't', long = "timeout", value_name = "SECONDS")]
    pub seconds: Option<u32>,
}

/// Replaces the replicas of services, and waits for the new ones. Stopped services are started.
pub async fn restart_services(
    client: &Client,
    namespace: &str,
    names: &[Name],
    timeout: StopTimeout,
    progress: Mode,
) -> Outcome {
    let request = ServicesRequest {
        namespace: namespace.to_string(),
        services: strings(names),
        stop_timeout_seconds: timeout.seconds,
        ..ServicesRequest::default()
    };
    let version = client.cluster().restart_services(&request).await?.revision;
    let mut tracker = Tracker::new(client, namespace, version, progress);
    tracker.wait(&names.iter().cloned().collect(), Goal::Started).await
}

/// Starts services, and returns the version of that write.
pub async fn request_start(client: &Client, namespace: &str, services: Vec<String>) -> Result<u64, ApiError> {
    let namespace = namespace.to_string();
    let request = ServicesRequest {
        namespace,
        services,
        ..ServicesRequest::default()
    };
    Ok(client.cluster().start_services(&request).await?.revision)
}

/// Stops services and waits until their containers have exited.
pub async fn stop_services(
    client: &Client,
    namespace: &str,
    names: &Names,
    timeout: StopTimeout,
    progress: Mode,
) -> Outcome {
    let request = ServicesRequest {
        namespace: namespace.to_string(),
        services: strings(names),
        stop_timeout_seconds: timeout.seconds,
        ..ServicesRequest::default()
    };
    let mut tracker = Tracker::new(
        client,
        namespace,
        client.cluster().stop_services(&request).await?.revision,
        progress,
    );
    tracker.wait(names, Goal::Stopped).await?;
    let replicas = client.replicas(namespace, "").await?;
    let unconfirmed = replicas
        .iter()
        .filter(|replica| names.contains(&replica.service_name) && replica.holds_resources());
    for replica in unconfirmed {
        let object = replica.object();
        output::warn(&format!("{object}: its node is down, and stops it when it reconnects"));
    }
    Ok(())
}
