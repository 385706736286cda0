//! `gantry cluster consolidate`: empties as many nodes as possible, once.

use std::time::Duration;

use clap::Args;
use gantry_client::Client;
use gantry_model::{ApiError, DurationMs, ErrorCode, plural};
use gantry_proto::api::{ConsolidateRequest, ConsolidationPreview, ConsolidationRun, Empty};
use serde_json::{Value, json};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::progress::StatusLines;
use crate::output::{self, Table};
use crate::workflows::deploy::plan::{replica_moves_json, replica_moves_text};
use crate::workflows::wait::engine::{self, End, Subject, Verdict};

/// Interval between polls of the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout when `--wait` is given without `--timeout`. Moves are rate-limited.
const TIMEOUT_DEFAULT: DurationMs = DurationMs::secs(3600);

// Arguments of `gantry cluster consolidate`.
#[derive(Debug, Args)]
pub struct ConsolidateArgs {
    /// Show the moves, the nodes that they empty and why the others stay, without moving anything
    #[arg(long, conflicts_with_all = ["wait", "timeout"])]
    dry_run: bool,
    /// Number of node failures for which the remaining nodes keep room [default: the cluster's setting]
    #[arg(long, value_name = "NODES")]
    headroom: Option<u32>,
    /// Wait until no further node can be emptied
    #[arg(long)]
    wait: bool,
    /// Maximum time to wait (implies --wait) [default: 1h]
    #[arg(long, value_name = "DURATION")]
    timeout: Option<DurationMs>,
    /// Stop the consolidation in progress
    #[arg(long, conflicts_with_all = ["dry_run", "headroom", "wait", "timeout"])]
    cancel: bool,
}

/// Previews, starts or cancels a consolidation.
pub async fn run(global: &Global, args: &ConsolidateArgs) -> Outcome {
    let client = Client::open(global).await?;
    let request = ConsolidateRequest {
        headroom: args.headroom,
    };
    if args.cancel {
        client.capacity().cancel_consolidation(&Empty {}).await?;
        output::note("no one-time consolidation is in progress now; moves that have started are completed");
        return Ok(());
    }
    if args.dry_run {
        return show_preview(global, &client, &request).await;
    }
    let mut progress = Progress {
        client: &client,
        run: client.capacity().consolidate(&request).await?,
        lines: StatusLines::default(),
    };
    if args.wait || args.timeout.is_some() {
        progress.wait(args.timeout.unwrap_or(TIMEOUT_DEFAULT)).await?;
    }
    show(global, &client, &progress.run).await
}

async fn show_preview(global: &Global, client: &Client, request: &ConsolidateRequest) -> Outcome {
    let nodes = client.nodes().await?;
    let preview = client.capacity().plan_consolidation(request).await?;
    let config = client.cluster().get_cluster_config(&Empty {}).await?;
    let stored = config.consolidation.and_then(|consolidation| consolidation.run);
    let in_progress = stored.is_some_and(|run| !run.is_finished);
    if in_progress {
        output::note("a consolidation is in progress; nodes whose replicas are moving are shown as staying");
    }
    // The plan lists every node that is in use.
    let empty: Vec<&str> = nodes
        .iter()
        .filter(|node| !preview.emptied.contains(&node.name) && !preview.staying.contains_key(&node.name))
        .map(|node| node.name.as_str())
        .collect();
    let json = json!({
        "headroom": preview.headroom, "moves": replica_moves_json(&preview.moves), "in_progress": in_progress,
        "already_empty": empty, "emptied": preview.emptied, "staying": preview.staying,
    });
    global.print("consolidation", &json, || preview_text(&preview, &empty))
}

fn preview_text(preview: &ConsolidationPreview, empty: &[&str]) -> String {
    let mut table = Table::new(&["NODE", "RESULT", "REASON"]);
    for &node in empty {
        table.push(node, [node, "already empty", ""], Value::Null);
    }
    for node in &preview.emptied {
        table.push(node, [node.as_str(), "emptied", ""], Value::Null);
    }
    for (node, reason) in &preview.staying {
        table.push(node, [node.as_str(), "stays", reason.as_str()], Value::Null);
    }
    format!(
        "{}{}\n{} would empty {}, with a headroom of {}.\n",
        table.render(false),
        replica_moves_text(&preview.moves),
        plural(preview.moves.len(), "move"),
        plural(preview.emptied.len(), "node"),
        plural(preview.headroom, "node failure")
    )
}

async fn show(global: &Global, client: &Client, run: &ConsolidationRun) -> Outcome {
    let nodes = client.nodes().await?;
    let emptied = nodes.iter().filter(|node| run.emptied.contains(&node.id.to_string()));
    let emptied: Vec<&str> = emptied.map(|node| node.name.as_str()).collect();
    let json = json!({ "finished": run.is_finished, "headroom": run.headroom, "moves_started": run.moves, "emptied": emptied });
    global.print("consolidation", &json, || result_text(run, &emptied))
}

fn result_text(run: &ConsolidationRun, emptied: &[&str]) -> String {
    let moves = plural(run.moves, "move");
    if !run.is_finished {
        format!(
            "Consolidating; follow it with `gantry cluster consolidate --headroom {} --wait`.\n",
            run.headroom
        )
    } else if !emptied.is_empty() {
        format!("Emptied {} with {moves}.\n", emptied.join(", "))
    } else if run.moves > 0 {
        format!(
            "No node was emptied, although {moves} started; `gantry events` shows any that were cancelled, and why.\n"
        )
    } else {
        "No node was emptied; `gantry cluster consolidate --dry-run` shows why.\n".to_string()
    }
}

/// A wait until a consolidation has finished.
struct Progress<'a> {
    client: &'a Client,
    /// Its last known state.
    run: ConsolidationRun,
    lines: StatusLines,
}

impl Progress<'_> {
    async fn wait(&mut self, timeout: DurationMs) -> Result<(), ApiError> {
        match engine::run(self, Some(timeout)).await? {
            End::Reached => Ok(()),
            End::Failed => {
                Err(ApiError::conflict("consolidation", "was cancelled or replaced").hint("run the command again"))
            }
            End::TimedOut => {
                let reason = format!("is still in progress after {timeout}: {}", self.summary());
                let hint = "see its moves with `gantry events`, or stop it with `gantry cluster consolidate --cancel`";
                Err(ApiError::new(ErrorCode::Timeout, "consolidation", reason).hint(hint))
            }
        }
    }

    fn summary(&self) -> String {
        format!(
            "{} started, {} emptied",
            plural(self.run.moves, "move"),
            plural(self.run.emptied.len(), "node")
        )
    }
}

impl Subject for Progress<'_> {
    async fn check(&mut self) -> Result<Verdict, ApiError> {
        let config = self.client.cluster().get_cluster_config(&Empty {}).await?;
        let stored = config.consolidation.and_then(|consolidation| consolidation.run);
        let Some(run) = stored.filter(|run| run.requested_at_ms == self.run.requested_at_ms) else {
            return Ok(Verdict::Failed);
        };
        self.run = run;
        if self.run.is_finished {
            return Ok(Verdict::Reached);
        }
        let summary = self.summary();
        self.lines.show(&[summary]);
        Ok(Verdict::Pending)
    }

    async fn changed(&mut self) -> Result<(), ApiError> {
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }

    async fn probe(&self) -> Result<(), ApiError> {
        self.client.who_am_i().await.map(drop)
    }
}
