//! `gantry cluster resume`: lets a recovered cluster schedule again.

use std::time::Duration;

use gantry_client::{Client, stream_error};
use gantry_model::object::{Node, NodeStatus};
use gantry_proto::api::Empty;
use gantry_proto::api::backups_client::BackupsClient;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output;
use crate::output::progress::StatusLines;

/// Interval between checks of a paused cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Number of polls that wait for the comparison of the volumes. A copy that no service mounts remains unverified.
const REPORT_POLLS_MAX: usize = 12;

/// Agrees to stop the replicas that a recovered cluster does not know, and waits until it schedules again.
pub async fn resume(global: &Global) -> Outcome {
    let client = Client::open(global).await?;
    let hold = client.status().await?.recovery_hold;
    if !hold.is_empty() {
        output::note(&format!("the cluster is paused: {hold}"));
    }
    let confirmed = BackupsClient::new(client.channel().await?).resume(Empty {}).await;
    confirmed.map_err(|status| stream_error(&status))?;
    let mut lines = StatusLines::default();
    loop {
        let hold = client.status().await?.recovery_hold;
        if hold.is_empty() {
            output::emit("The cluster is scheduling.\n")?;
            return report_disputes(&client).await;
        }
        lines.show(&[hold]);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Names the volumes whose replicas wait for a choice, once the leader has compared the copies.
async fn report_disputes(client: &Client) -> Outcome {
    for _ in 0..REPORT_POLLS_MAX {
        let nodes = client.nodes().await?;
        let is_awaited = |node: &Node| node.status == NodeStatus::Ready && node.facts.is_outdated;
        let is_unverified = |node: &Node| !node.facts.unverified_copies.is_empty();
        if !nodes.iter().any(|node| is_awaited(node) || is_unverified(node)) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    for volume in client.volume_summaries("").await? {
        if let Some(status) = volume.status.filter(|status| status.label == "disputed") {
            let name = format!("{}/{}", volume.namespace, volume.name);
            output::note(&format!(
                "warning: no replica starts on volume {name}: {}\n`gantry volume adopt {name}` lists the copies",
                status.reason
            ));
        }
    }
    Ok(())
}
