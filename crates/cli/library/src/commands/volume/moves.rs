//! `gantry volume move`: starts, follows or cancels the move of a volume to another node.

use std::time::Duration;

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Client;
use gantry_model::volume_move::{MovePhase, Origin, VolumeMove};
use gantry_model::{ApiError, ByteSize};
use gantry_proto::Convert;
use gantry_proto::api::{CancelVolumeMoveRequest, MoveVolumeRequest, VolumeMoveReply};
use serde_json::json;

use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::output::progress::StatusLines;
use crate::workflows::names;

/// Interval between polls of a move.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Number of polls that wait for the source to retire its copy, so that a following command can move the volume back.
const RETIRING_POLLS_MAX: u32 = 30;

// Arguments of `gantry volume move`.
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// Volume name as in `gantry volume ls`, or as in the manifest
    volume: String,
    /// Node to move it to
    #[arg(required_unless_present = "cancel", add = ArgValueCompleter::new(complete::nodes))]
    node: Option<String>,
    /// Return once the move has started
    #[arg(short, long)]
    detach: bool,
    /// Bytes per second to copy while the replicas run, such as 50m [default: unlimited]
    #[arg(long, value_name = "BYTES")]
    rate: Option<ByteSize>,
    /// Cancel the move in progress, and keep the volume on its node
    #[arg(long, conflicts_with_all = ["node", "detach", "rate"])]
    cancel: bool,
}

/// Moves a volume, or cancels its move.
pub async fn run(global: &Global, args: &MoveArgs) -> Outcome {
    let client = Client::open(global).await?;
    let (namespace, volume) = names::volume(global, &args.volume)?;
    let Some(node) = args.node.clone() else {
        let request = CancelVolumeMoveRequest { namespace, volume };
        return print(global, &client.cluster().cancel_volume_move(&request).await?);
    };
    let request = MoveVolumeRequest {
        namespace,
        volume,
        node,
        rate_limit_bytes: args.rate.map(|rate| rate.0),
    };
    let started = client.cluster().move_volume(&request).await?;
    match args.detach {
        true => print(global, &started),
        false => print(global, &follow(&client, started).await?),
    }
}

/// Shows the progress until the target has the volumes.
pub async fn follow(client: &Client, mut reply: VolumeMoveReply) -> Result<VolumeMoveReply, ApiError> {
    let mut status = StatusLines::live();
    let mut retiring_polls = 0;
    loop {
        let current = VolumeMove::from_proto(reply.volume_move.clone())?;
        retiring_polls += u32::from(current.phase == MovePhase::Retiring);
        let polls_max = if current.transfer.is_failover() {
            0
        } else {
            RETIRING_POLLS_MAX
        };
        if !current.phase.is_running() || retiring_polls > polls_max {
            status.show(&[]);
            if has_moved(current.phase) {
                return Ok(reply);
            }
            let failure = current.failure.as_deref().unwrap_or("cancelled");
            let reason = match current.transfer.origin {
                Origin::Source => format!("not moved from node {}: {failure}", reply.source),
                Origin::Standby => format!("not promoted on node {}: {failure}", reply.target),
                Origin::Backup => format!("not restored on node {}: {failure}", reply.target),
                Origin::Adopted => format!("not adopted on node {}: {failure}", reply.target),
            };
            return Err(ApiError::conflict(current.transfer.to_string(), reason));
        }
        status.show(std::slice::from_ref(&reply.description));
        tokio::time::sleep(POLL_INTERVAL).await;
        reply = client.volume_move(&current).await?;
    }
}

/// Returns whether the target has the volumes.
pub const fn has_moved(phase: MovePhase) -> bool {
    matches!(phase, MovePhase::Retiring | MovePhase::Done)
}

fn print(global: &Global, reply: &VolumeMoveReply) -> Outcome {
    let current = VolumeMove::from_proto(reply.volume_move.clone())?;
    let what = &current.transfer;
    let source = &reply.source;
    let target = &reply.target;
    let text = || match current.phase {
        phase if has_moved(phase) => format!("{what}: moved from node {source} to node {target}\n"),
        MovePhase::Aborted | MovePhase::Standby => format!("{what}: kept on node {source}\n"),
        _ => format!("{what}: moving from node {source} to node {target}\n"),
    };
    global.print(&current.id().to_string(), &json!(current), text)
}
