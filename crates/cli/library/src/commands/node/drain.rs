//! `gantry node drain --wait`: waits until a node is empty and reports the replicas that remain.

use std::time::Duration;

use clap::Args;
use gantry_client::Client;
use gantry_model::object::{Node, NodeStatus};
use gantry_model::{ApiError, DurationMs, ErrorCode, plural};
use gantry_proto::api::{ExplainReply, ExplainRequest};

use crate::failure::{self, Failure, Outcome};
use crate::output::progress::StatusLines;
use crate::output::{self, style};
use crate::workflows::wait::engine::{self, End, Subject, Verdict};

/// Interval between polls of a node.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout when `--wait` is given without `--timeout`.
const TIMEOUT_DEFAULT: DurationMs = DurationMs::secs(600);

/// Number of polls after which a floating address is assumed to have no other node. A move takes one or two.
const FLOATING_POLLS_MAX: usize = 20;

// Wait options.
#[derive(Debug, Clone, Args)]
pub struct WaitArgs {
    /// Wait until all replicas, volumes and floating addresses that can move have left
    #[arg(long)]
    wait: bool,
    /// Maximum time to wait before reporting the remaining replicas (implies --wait) [default: 10m without progress of a volume]
    #[arg(long, value_name = "DURATION")]
    timeout: Option<DurationMs>,
}

/// Waits for the drain if the arguments request it.
///
/// # Errors
/// Fails if replicas remain after the timeout. The reasons have already been printed.
pub async fn wait(client: &Client, args: &WaitArgs, nodes: &[String]) -> Outcome {
    if !args.wait && args.timeout.is_none() {
        return Ok(());
    }
    let timeout = args.timeout.unwrap_or(TIMEOUT_DEFAULT);
    let mut drain = Drain {
        client,
        nodes,
        replies: Vec::new(),
        lines: StatusLines::default(),
    };
    let end = loop {
        let before = drain.replies.clone();
        let end = engine::run(&mut drain, Some(timeout)).await?;
        // The default timeout starts again as long as a volume makes progress.
        let is_copying = drain.replies != before && drain.replies.iter().any(|reply| reply.moving_volumes > 0);
        if end != End::TimedOut || args.timeout.is_some() || !is_copying {
            break end;
        }
    };
    if end == End::Reached {
        wait_for_floating_addresses(client, nodes).await?;
        for reply in &drain.replies {
            match reply.reasons.is_empty() {
                true => output::note(&format!("{} is drained", reply.object)),
                false => output::note(&pinned_note(reply, style::on_stderr())),
            }
        }
        return Ok(());
    }
    if let Some(reply) = drain.failure() {
        let error = ApiError::conflict(reply.object.clone(), reply.failure.clone());
        return Err(error.hint(reply.hint.clone()).into());
    }
    for reply in drain.replies.iter().filter(|reply| !is_drained(reply)) {
        failure::print(&timeout_error(reply, timeout));
    }
    Err(Failure::REPORTED)
}

/// A wait until nodes are empty.
struct Drain<'a> {
    client: &'a Client,
    nodes: &'a [String],
    /// The most recent explanation of each node.
    replies: Vec<ExplainReply>,
    lines: StatusLines,
}

impl Drain<'_> {
    fn failure(&self) -> Option<&ExplainReply> {
        self.replies.iter().find(|reply| !reply.failure.is_empty())
    }
}

impl Subject for Drain<'_> {
    async fn check(&mut self) -> Result<Verdict, ApiError> {
        let mut replies = Vec::new();
        for node in self.nodes {
            let request = ExplainRequest {
                node: node.clone(),
                ..ExplainRequest::default()
            };
            replies.push(self.client.cluster().explain(&request).await?);
        }
        let remaining: Vec<String> = replies.iter().flat_map(|reply| &reply.reasons).cloned().collect();
        self.lines.show(&remaining);
        self.replies = replies;
        if self.replies.iter().all(is_drained) {
            Ok(Verdict::Reached)
        } else if self.failure().is_some() {
            Ok(Verdict::Failed)
        } else {
            Ok(Verdict::Pending)
        }
    }

    async fn changed(&mut self) -> Result<(), ApiError> {
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }

    async fn probe(&self) -> Result<(), ApiError> {
        self.client.who_am_i().await.map(drop)
    }
}

/// Waits until other nodes hold the floating addresses of `nodes`, and warns of those that stay.
async fn wait_for_floating_addresses(client: &Client, nodes: &[String]) -> Outcome {
    for name in nodes {
        let mut node = client.node(name).await?;
        let mut polls = 0..FLOATING_POLLS_MAX;
        let is_holder = |node: &Node| node.status == NodeStatus::Ready && !node.facts.floating_addresses.is_empty();
        while is_holder(&node) && polls.next().is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
            node = client.node(name).await?;
        }
        if is_holder(&node) {
            for address in &node.facts.floating_addresses {
                output::note(&format!(
                    "warning: node {name} keeps the floating address {address}: no other node can serve it"
                ));
            }
        }
    }
    Ok(())
}

fn is_drained(reply: &ExplainReply) -> bool {
    reply.replicas.is_empty() && reply.moving_volumes == 0
}

/// Returns the number of reasons that are about replicas.
fn replica_reasons(reply: &ExplainReply) -> usize {
    let volumes = reply.moving_volumes as usize + reply.staying_volumes as usize;
    reply.reasons.len().saturating_sub(volumes)
}

fn pinned_note(reply: &ExplainReply, colored: bool) -> String {
    let count = match replica_reasons(reply) {
        0 => plural(reply.staying_volumes, "volume"),
        replicas => plural(replicas, "pinned replica"),
    };
    let help = style::help("help:", colored);
    match reply.hint.as_str() {
        "" => format!("{}: {count} remaining", reply.object),
        hint => format!("{}: {count} remaining\n{help} {hint}", reply.object),
    }
}

fn timeout_error(reply: &ExplainReply, timeout: DurationMs) -> ApiError {
    let remaining = reply.reasons.join("; ");
    let count = match reply.replicas.len() {
        0 => plural(reply.moving_volumes, "volume"),
        replicas => plural(replicas, "replica"),
    };
    // The reasons also cover pinned replicas, which the drain does not wait for.
    let pinned = if replica_reasons(reply) > reply.replicas.len() {
        ", in addition to pinned replicas"
    } else {
        ""
    };
    let reason = format!("{count} remaining after {timeout}{pinned}: {remaining}");
    ApiError::new(ErrorCode::Timeout, reply.object.clone(), reason).hint(reply.hint.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_error_lists_remaining_replicas() {
        let reply = ExplainReply {
            object: "node alpha".to_string(),
            reasons: vec!["shop/web.1: its successor has no node: no suitable node".to_string()],
            hint: "add a node".to_string(),
            replicas: vec![gantry_proto::api::Replica::default()],
            ..ExplainReply::default()
        };
        assert!(!is_drained(&reply));
        assert_eq!(
            timeout_error(&reply, DurationMs::secs(2)).to_string(),
            "node alpha: 1 replica remaining after 2s: shop/web.1: its successor has no node: no suitable node \
             (add a node)"
        );
    }

    #[test]
    fn pinned_replicas_are_counted_and_the_hint_has_its_own_line() {
        let reply = ExplainReply {
            object: "node alpha".to_string(),
            reasons: vec!["shop/db.1: stays on node alpha".to_string()],
            hint: "scale it to 0".to_string(),
            ..ExplainReply::default()
        };
        assert_eq!(
            pinned_note(&reply, false),
            "node alpha: 1 pinned replica remaining\nhelp: scale it to 0"
        );
    }

    #[test]
    fn timeout_error_announces_the_pinned_replicas_that_it_lists() {
        let reply = ExplainReply {
            reasons: vec!["shop/db.1: stays".to_string(), "shop/web.1: it is stopping".to_string()],
            replicas: vec![gantry_proto::api::Replica::default()],
            ..ExplainReply::default()
        };
        assert_eq!(
            timeout_error(&reply, DurationMs::secs(2)).reason,
            "1 replica remaining after 2s, in addition to pinned replicas: shop/db.1: stays; shop/web.1: it is stopping"
        );
    }
}
