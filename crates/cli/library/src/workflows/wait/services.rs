//! The `--wait` option of `apply`, `delete`, `service` and `stack`.

use std::collections::BTreeSet;

use clap::Args;
use gantry_client::Client;
use gantry_model::object::Service;
use gantry_model::{DurationMs, Name};

use super::seen::Goal;
use super::tracker::Tracker;
use crate::failure::Outcome;
use crate::output::progress::Mode;

// Arguments of commands that can wait.
#[derive(Debug, Clone, Args)]
pub struct WaitArgs {
    /// Wait for the services to reach their desired state, showing progress
    #[arg(long)]
    pub wait: bool,
    /// Maximum time to wait
    #[arg(long, value_name = "DURATION", default_value = "10m", requires = "wait")]
    pub timeout: DurationMs,
    /// Whether to hide the progress.
    #[arg(skip)]
    quiet: bool,
    /// Whether the report of a failure suggests to return to the previous release.
    #[arg(skip)]
    offers_rollback: bool,
}

impl WaitArgs {
    /// Returns the arguments for Docker's `--detach`.
    pub const fn unless_detached(detach: bool) -> Self {
        Self {
            wait: !detach,
            timeout: DurationMs::secs(600),
            quiet: false,
            offers_rollback: false,
        }
    }

    /// Sets whether to hide the progress. Failures are still printed.
    pub const fn quiet(self, quiet: bool) -> Self {
        Self { quiet, ..self }
    }

    /// Returns a copy for the apply that has stored a release, or 0.
    pub const fn of_release(&self, release: u32) -> Self {
        Self {
            offers_rollback: release > 1,
            ..*self
        }
    }

    /// Returns a copy with `wait` set.
    pub fn forced(&self) -> Self {
        Self {
            wait: true,
            ..self.clone()
        }
    }

    /// Returns a tracker with these settings that starts at `version`.
    fn tracker(&self, client: &Client, namespace: &str, version: u64) -> Tracker {
        let mode = if self.quiet { Mode::Quiet } else { Mode::Auto };
        let mut tracker = Tracker::of_statuses(client, namespace, version, mode);
        tracker.timeout = Some(self.timeout);
        tracker.offers_rollback = self.offers_rollback;
        tracker
    }
}

/// Waits, if the arguments request it, until the services converge after the apply that returned `version`. Empty `names` means all
/// services of the namespace.
///
/// # Errors
/// See [`Tracker::wait`].
pub async fn for_apply(client: &Client, args: &WaitArgs, namespace: &str, names: &[String], version: u64) -> Outcome {
    if !args.wait {
        return Ok(());
    }
    wait_for_named(args.tracker(client, namespace, version), names, Goal::Converged).await
}

/// Like [`for_apply`], until each service in turn converges at the revision that a write has returned.
///
/// # Errors
/// See [`Tracker::wait`].
pub async fn for_writes(client: &Client, args: &WaitArgs, written: &[Service]) -> Outcome {
    if !args.wait {
        return Ok(());
    }
    for service in written {
        let mut tracker = args.tracker(client, service.namespace.as_str(), 0);
        // A rollback may begin before the watch does, so only the reply to the write has the expected revision.
        tracker.view.set_service(service.clone(), None, false);
        tracker.wait(&[service.name.clone()].into(), Goal::Converged).await?;
    }
    Ok(())
}

/// Like [`for_apply`], until the services are deleted.
///
/// # Errors
/// Fails if the timeout expires.
pub async fn for_deletion(client: &Client, args: &WaitArgs, namespace: &str, names: &[String]) -> Outcome {
    if !args.wait {
        return Ok(());
    }
    wait_for_named(args.tracker(client, namespace, 0), names, Goal::Absent).await
}

async fn wait_for_named(mut tracker: Tracker, names: &[String], goal: Goal) -> Outcome {
    if names.is_empty() {
        return tracker.wait_for_all(goal).await;
    }
    // The server has accepted these names.
    let names: BTreeSet<Name> = names.iter().filter_map(|name| Name::long(name.as_str()).ok()).collect();
    tracker.wait(&names, goal).await
}
