//! The guard, which runs the new binary on trial and then installs it or rolls back, and the other steps that `main` runs for an upgrade.
//!
//! **Invariant:** every release keeps the step `describe`, its output, [`TRIAL_VARIABLE`] and [`trial_error_file`], because another
//! release relies on them.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::version::VersionRange;
use gantry_model::{ApiError, Digest, DurationMs};
use gantry_rpc::timeouts::{TRIAL_ABORT, TRIAL_STOP};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, set_parent_process_death_signal, waitpid};
use serde::{Deserialize, Serialize};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::binary::{self, RUNNING_BINARY};
use crate::installer_client;

/// Holds a [`Step`] as JSON.
const STEP_VARIABLE: &str = "GANTRY_UPGRADE_STEP";
/// Set for a daemon on trial: the file that it creates once it has been ready for a while.
pub(crate) const TRIAL_VARIABLE: &str = "GANTRY_UPGRADE_TRIAL";

/// The interval at which the guard looks for that file.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What a binary reports about itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Description {
    /// The release number.
    pub release: String,
    /// The cluster versions that it supports.
    pub versions: VersionRange,
}

/// What the binary does instead of the command in its arguments.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Step {
    /// Prints the [`Description`].
    Describe,
    /// Fails if the daemon's arguments or its configuration file are invalid.
    CheckConfiguration,
    /// Runs the guard.
    Guard(Plan),
    /// Executes this binary so that it dies with the guard. Otherwise it could keep the ports from a restarted daemon.
    Launch(PathBuf),
}

/// One upgrade of one member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The path that the daemon is started from.
    pub(crate) installed: PathBuf,
    /// The new binary, in the same directory unless there is an installer.
    pub(crate) staged: PathBuf,
    pub(crate) digest: Digest,
    pub(crate) signature: String,
    /// The socket of the installer, if the daemon may not write the installed file.
    pub(crate) installer: Option<PathBuf>,
    pub(crate) timeout: DurationMs,
    pub(crate) data_dir: PathBuf,
}

impl Step {
    /// Makes a command run this step.
    pub(crate) fn select(&self, command: &mut Command) {
        command.env(STEP_VARIABLE, serde_json::to_string(self).unwrap_or_default());
    }
}

/// Returns the file that holds the reason why the last upgrade failed.
pub(crate) fn failure_file(data_dir: &Path) -> PathBuf {
    data_dir.join("upgrade-failure")
}

/// Returns the file in which a daemon on trial leaves the error with which it exits. `ready_file` is the value of [`TRIAL_VARIABLE`].
pub(crate) fn trial_error_file(ready_file: &Path) -> PathBuf {
    ready_file.with_file_name("upgrade-error")
}

/// Returns why a daemon on trial has exited, and removes the file with its error.
fn exit_reason(ready_file: &Path, status: ExitStatus) -> UpgradeError {
    let file = trial_error_file(ready_file);
    let reason = fs::read_to_string(&file);
    let _ = fs::remove_file(&file);
    reason.map_or(UpgradeError::Exited(status), |reason| UpgradeError::Failed { reason })
}

/// Returns a command with the arguments of this process.
pub(crate) fn same_command(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    let mut arguments = std::env::args_os();
    command.arg0(arguments.next().unwrap_or_default());
    // With `--token-file -`, the daemon would wait for a terminal.
    command.args(arguments).env_remove(STEP_VARIABLE).stdin(Stdio::null());
    command
}

/// Runs the step that the environment selects, or returns `None` if there is none. Must be called first in `main`.
#[must_use]
pub fn run_step(check_configuration: fn() -> Result<(), ApiError>) -> Option<Result<(), ApiError>> {
    let step = std::env::var(STEP_VARIABLE).ok()?;
    let outcome = match serde_json::from_str(&step) {
        Ok(Step::Describe) => describe(),
        Ok(Step::CheckConfiguration) => return Some(check_configuration()),
        Ok(Step::Guard(plan)) => guard(&plan),
        Ok(Step::Launch(program)) => launch(&program),
        Err(error) => Err(io::Error::from(error)),
    };
    Some(outcome.map_err(|error| ApiError::internal("upgrade", error.to_string())))
}

/// Reaps the helper processes that a daemon started before its upgrade, once they exit. Must be called on the main thread, before it
/// starts a process.
pub fn reap_inherited_children() {
    let children = fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    for child in children.split_whitespace() {
        if let Some(pid) = child.parse().ok().and_then(Pid::from_raw) {
            // A failure leaves only a zombie.
            let _ = std::thread::Builder::new().spawn(move || waitpid(Some(pid), WaitOptions::empty()).is_ok());
        }
    }
}

fn describe() -> io::Result<()> {
    let description = Description {
        release: env!("CARGO_PKG_VERSION").to_string(),
        versions: gantry_rpc::supported_versions().map_err(io::Error::other)?,
    };
    writeln!(io::stdout(), "{}", serde_json::to_string(&description)?)
}

fn launch(program: &Path) -> io::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    Err(same_command(program).exec())
}

/// Returns only if the daemon was asked to stop, or no binary can be executed.
fn guard(plan: &Plan) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let stop = CancellationToken::new();
    let work = async {
        cancel_on_signal(stop.clone())?;
        let (child, verdict) = match trial(plan, &stop).await {
            Ok(child) => (Some(child), Ok(())),
            Err(error) => (None, Err(error)),
        };
        let plan = plan.clone();
        // The daemon keeps running meanwhile, because a slow disk could outlast a node's lease.
        let program = tokio::task::spawn_blocking(move || conclude(&plan, verdict)).await;
        if let Some(mut child) = child {
            terminate(&mut child, TRIAL_STOP).await;
        }
        program.map_err(io::Error::other)
    };
    let program = runtime.block_on(gantry_rpc::systemd::supervised("upgrading", || async {}, work))?;
    if stop.is_cancelled() {
        return Ok(());
    }
    // The file may have been deleted.
    drop(same_command(program).exec());
    Err(same_command(RUNNING_BINARY).exec())
}

fn cancel_on_signal(stop: CancellationToken) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => stop.cancel(),
            _ = interrupt.recv() => stop.cancel(),
        }
    });
    Ok(())
}

/// Why an upgrade is rolled back.
#[derive(Debug, thiserror::Error)]
enum UpgradeError {
    #[error("failed to start the new binary: {source}")]
    Start { source: io::Error },
    #[error("the new binary exited ({0})")]
    Exited(ExitStatus),
    #[error("the new binary failed: {reason}")]
    Failed { reason: String },
    #[error("the new binary exited ({0})")]
    Wait(io::Error),
    #[error("the new binary was not ready within {timeout}")]
    NotReady { timeout: DurationMs },
    #[error("it was stopped during the upgrade")]
    Stopped,
    #[error("failed to replace {path}: {source}")]
    Replace { path: PathBuf, source: io::Error },
}

/// Starts the new binary and returns it once it is ready. Otherwise stops it and returns the reason.
async fn trial(plan: &Plan, stop: &CancellationToken) -> Result<Child, UpgradeError> {
    let ready_file = plan.data_dir.join("upgrade-ready");
    let _ = fs::remove_file(&ready_file);
    let _ = fs::remove_file(trial_error_file(&ready_file));
    let mut command = same_command(RUNNING_BINARY);
    Step::Launch(plan.staged.clone()).select(&mut command);
    command.env(TRIAL_VARIABLE, &ready_file).env_remove("NOTIFY_SOCKET");
    let spawned = tokio::process::Command::from(command).spawn();
    let mut child = spawned.map_err(|source| UpgradeError::Start { source })?;
    let ready = async {
        while fs::remove_file(&ready_file).is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let verdict = tokio::select! {
        () = ready => Ok(()),
        status = child.wait() => Err(status.map_or_else(UpgradeError::Wait, |status| exit_reason(&ready_file, status))),
        () = tokio::time::sleep(plan.timeout.to_std()) => Err(UpgradeError::NotReady { timeout: plan.timeout }),
        () = stop.cancelled() => Err(UpgradeError::Stopped),
    };
    if verdict.is_err() {
        terminate(&mut child, TRIAL_ABORT).await;
    }
    verdict.map(|()| child)
}

async fn terminate(child: &mut Child, timeout: DurationMs) {
    // A child that has exited has no ID.
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        let _ = kill_process(pid, Signal::TERM);
    }
    if tokio::time::timeout(timeout.to_std(), child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

/// Installs the new binary or rolls back, and returns the binary to run.
fn conclude(plan: &Plan, verdict: Result<(), UpgradeError>) -> PathBuf {
    // A server and an agent may share the file, and the other one may have replaced it.
    let is_installed = binary::has_digest(&plan.installed, plan.digest);
    let outcome = match verdict {
        Ok(()) if !is_installed => install(plan).map_err(|source| UpgradeError::Replace {
            path: plan.installed.clone(),
            source,
        }),
        verdict => verdict,
    };
    // This also frees the space for the old binary.
    let _ = fs::remove_file(&plan.staged);
    let Err(error) = outcome else {
        let _ = fs::remove_file(failure_file(&plan.data_dir));
        return plan.installed.clone();
    };
    let mut reason = error.to_string();
    let mut program = plan.installed.clone();
    if is_installed && let Err(error) = restore(plan) {
        reason.push_str(&format!("; failed to restore {}: {error}", plan.installed.display()));
        let _ = fs::remove_file(&plan.staged);
        program = RUNNING_BINARY.into();
    }
    // If this fails, the file still reports an interrupted upgrade.
    let _ = write_atomic(&failure_file(&plan.data_dir), reason.as_bytes(), WriteOptions::PRIVATE);
    program
}

fn install(plan: &Plan) -> io::Result<()> {
    match &plan.installer {
        Some(socket) => installer_client::request(socket, &plan.signature, &plan.staged),
        None => binary::replace(&plan.staged, &plan.installed),
    }
}

fn restore(plan: &Plan) -> io::Result<()> {
    if plan.installer.is_some() {
        return Err(io::Error::other(
            "only root may downgrade it; install the previous release before this server restarts",
        ));
    }
    fs::copy(RUNNING_BINARY, &plan.staged)?;
    File::open(&plan.staged)?.sync_all()?;
    binary::replace(&plan.staged, &plan.installed)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Concludes an upgrade to the content `new`, and returns the installed content and the recorded failure.
    fn concluded(installed: &str, verdict: Result<(), UpgradeError>) -> (Vec<u8>, Option<String>) {
        let dir = tempfile::tempdir().unwrap();
        let plan = Plan {
            installed: dir.path().join("gantry"),
            staged: dir.path().join("staged"),
            digest: binary::digest(b"new".as_slice()).unwrap(),
            signature: String::new(),
            installer: None,
            timeout: DurationMs::secs(5),
            data_dir: dir.path().to_path_buf(),
        };
        fs::write(&plan.installed, installed).unwrap();
        fs::write(&plan.staged, "new").unwrap();
        fs::write(failure_file(dir.path()), "interrupted").unwrap();
        assert_eq!(conclude(&plan, verdict), plan.installed);
        assert!(!plan.staged.exists());
        let failure = fs::read_to_string(failure_file(dir.path())).ok();
        (fs::read(&plan.installed).unwrap(), failure)
    }

    #[test]
    fn only_a_binary_that_was_ready_is_installed() {
        assert_eq!(concluded("old", Ok(())), (b"new".to_vec(), None));
        assert_eq!(
            concluded("old", Err(UpgradeError::Stopped)),
            (b"old".to_vec(), Some("it was stopped during the upgrade".into()))
        );
    }

    #[test]
    fn a_rollback_restores_a_file_that_another_member_has_replaced() {
        assert!(concluded("new", Err(UpgradeError::Stopped)).0 == fs::read(RUNNING_BINARY).unwrap());
    }

    #[test]
    fn the_error_of_a_daemon_on_trial_is_the_reason_of_one_rollback() {
        let dir = tempfile::tempdir().unwrap();
        let ready_file = dir.path().join("upgrade-ready");
        fs::write(dir.path().join("upgrade-error"), "failed to read set.json").unwrap();
        let error = exit_reason(&ready_file, ExitStatus::default());
        let (installed, reason) = concluded("old", Err(error));
        assert_eq!(installed, b"old");
        assert_eq!(reason.unwrap(), "the new binary failed: failed to read set.json");
        let next = exit_reason(&ready_file, ExitStatus::default());
        assert!(matches!(next, UpgradeError::Exited(_)), "{next}");
    }

    #[test]
    fn the_describe_step_keeps_its_encoding() {
        assert_eq!(serde_json::to_string(&Step::Describe).unwrap(), "\"describe\"");
    }
}
