//! The daemon's part of an upgrade: receives and checks a binary, stops for the guard, and reports readiness while on trial.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::version::ClusterVersion;
use gantry_model::{ApiError, Digest, DurationMs};
use gantry_proto::api::{StartUpgradeRequest, UpgradeOptions, UpgradeStatus, UpgradeStatusRequest};
use gantry_rpc::timeouts::{TRIAL_MIN, TRIAL_READY};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use crate::binary::{self, BINARY_BYTES_MAX, RUNNING_BINARY};
use crate::guard::{Description, Plan, Step, TRIAL_VARIABLE, failure_file, same_command, trial_error_file};
use crate::installer_client;
use crate::signature::{Rejection, ReleaseKeys, SignedRelease};

/// How long the next part of a binary, or its description, may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// How much is read from each output of a step.
const OUTPUT_BYTES_MAX: u64 = 64 * 1024;
/// A daemon passes its trial after this many successful checks in a row.
const READY_CHECKS: u64 = 20;
const READY_INTERVAL: Duration = Duration::from_millis(TRIAL_READY.0 / READY_CHECKS);

/// The upgrade for which this process stops. It is global because it replaces the whole process.
static PENDING: OnceLock<Plan> = OnceLock::new();

/// Which binaries a daemon accepts through the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteUpgrade {
    /// None, for a reason such as `runs with --no-remote-upgrade`.
    Refused(&'static str),
    /// Those that a key in this file has signed.
    SignedBy(PathBuf),
}

/// Upgrades the daemon that runs in this process.
#[derive(Debug)]
pub struct Upgrader {
    /// The member in messages.
    object: String,
    data_dir: PathBuf,
    policy: RemoteUpgrade,
    stop: CancellationToken,
    digest: Arc<OnceLock<Digest>>,
    staging: Arc<Mutex<()>>,
}

/// A binary on disk that is deleted unless it is passed to [`Upgrader::activate`].
#[derive(Debug)]
pub struct Staged {
    plan: Plan,
    _lock: OwnedMutexGuard<()>,
}

impl Drop for Staged {
    fn drop(&mut self) {
        if PENDING.get().is_none() {
            let _ = fs::remove_file(&self.plan.staged);
        }
    }
}

impl Upgrader {
    /// Creates the upgrader of a daemon that has locked `data_dir`, and that stops when `stop` is cancelled.
    #[must_use]
    pub fn new(object: String, data_dir: &Path, policy: RemoteUpgrade, stop: CancellationToken) -> Self {
        let upgrader = Self {
            object,
            data_dir: data_dir.to_path_buf(),
            policy,
            stop,
            digest: Arc::default(),
            staging: Arc::default(),
        };
        if !is_in_progress() {
            if let Ok(reason) = fs::read_to_string(failure_file(data_dir)) {
                tracing::warn!(reason, "the last upgrade was rolled back");
            }
            // A crash may have left it behind.
            let _ = upgrader.paths().and_then(|(_, staged)| fs::remove_file(staged));
        }
        upgrader
    }

    /// Returns the installed binary and the place for a new one, which differs between the daemons of a machine.
    fn paths(&self) -> io::Result<(PathBuf, PathBuf)> {
        let installed = binary::installed_path()?;
        if installer_client::socket().is_some() {
            return Ok((installed, self.data_dir.join("upgrade-binary")));
        }
        let member = binary::digest(self.data_dir.as_os_str().as_bytes())?.hex();
        let staged = installed.with_file_name(format!(".gantry-upgrade-{}", &member[..12]));
        Ok((installed, staged))
    }

    /// If the daemon is on trial, reports to the guard once it has been ready for a while. Otherwise returns at once.
    pub async fn pass_trial<F: Future<Output = bool>>(is_ready: impl Fn() -> F) {
        let Some(file) = std::env::var_os(TRIAL_VARIABLE) else {
            return;
        };
        let mut passed = 0;
        while passed < READY_CHECKS {
            tokio::time::sleep(READY_INTERVAL).await;
            passed = if is_ready().await { passed + 1 } else { 0 };
        }
        match File::create(file) {
            Ok(_) => tracing::info!("the new binary is ready; restarting once more to install it"),
            Err(error) => tracing::error!(%error, "failed to report that the new binary is ready"),
        }
    }

    /// Returns the digest of the running binary.
    ///
    /// # Errors
    /// Fails if that cannot be read.
    pub async fn digest(&self) -> Result<Digest, ApiError> {
        if let Some(digest) = self.digest.get() {
            return Ok(*digest);
        }
        // The task stores the result, so that the retry of a request that has timed out finds it.
        let known = Arc::clone(&self.digest);
        let hash = move || {
            let digest = File::open(RUNNING_BINARY).and_then(binary::digest)?;
            Ok(*known.get_or_init(|| digest))
        };
        let hashed = tokio::task::spawn_blocking(hash).await;
        let hashed = hashed.unwrap_or_else(|error| Err(io::Error::other(error)));
        hashed.map_err(|error| self.io_error("read", Path::new(RUNNING_BINARY), &error))
    }

    /// Returns the status, except for `ready`.
    ///
    /// # Errors
    /// Fails if the running binary cannot be read, or the request has a signature whose key or release the daemon would refuse.
    pub async fn status(&self, request: &UpgradeStatusRequest) -> Result<UpgradeStatus, ApiError> {
        if let Some(signature) = &request.signature {
            self.check_signature(signature)?;
        }
        let refusal = match &self.policy {
            RemoteUpgrade::Refused(reason) => (*reason).to_string(),
            RemoteUpgrade::SignedBy(keys_file) => match ReleaseKeys::read(keys_file) {
                Ok(_) => match installer_client::socket().filter(|socket| !socket.exists()) {
                    Some(socket) => format!(
                        "has no installer at {} (run `systemctl start gantry-upgrade.socket`)",
                        socket.display()
                    ),
                    None => String::new(),
                },
                Err(rejection) => format!("{rejection} (pin one with `gantry node add --release-key FILE USER@HOST`)"),
            },
        };
        let mut status = UpgradeStatus {
            release: env!("CARGO_PKG_VERSION").to_string(),
            architecture: binary::architecture_of(Path::new(RUNNING_BINARY)).unwrap_or_default(),
            refusal,
            failure: fs::read_to_string(failure_file(&self.data_dir)).unwrap_or_default(),
            in_progress: is_in_progress(),
            ..UpgradeStatus::default()
        };
        if status.in_progress {
            status.failure.clear();
            return Ok(status);
        }
        let digest = self.digest().await?;
        let is_installed = move |path: PathBuf| binary::is_running(&path) || binary::has_digest(&path, digest);
        let installed = tokio::task::spawn_blocking(move || binary::installed_path().is_ok_and(is_installed));
        status.installed = installed.await.unwrap_or_default();
        status.digest = digest.to_string();
        Ok(status)
    }

    /// Stores a binary, and checks its digest, its signature, its architecture and its versions.
    ///
    /// # Errors
    /// Fails if the daemon accepts no binary, is being upgraded, or cannot use this one.
    pub async fn stage(
        &self,
        options: &UpgradeOptions,
        input: Streaming<StartUpgradeRequest>,
    ) -> Result<(Staged, Description), ApiError> {
        let signed = Arc::new(self.check_signature(&options.signature)?);
        let digest = options.digest.parse::<Digest>();
        let digest = digest.map_err(|_| self.invalid(format!("invalid digest '{}'", options.digest)))?;
        if !(TRIAL_MIN.0..=3_600_000).contains(&options.timeout_ms) {
            return Err(self.invalid(format!("invalid upgrade timeout: expected {TRIAL_MIN} to 1h")));
        }
        let lock = Arc::clone(&self.staging)
            .try_lock_owned()
            .ok()
            .filter(|_| !is_in_progress());
        let lock = lock.ok_or_else(|| ApiError::conflict(self.object.as_str(), "is being upgraded"))?;
        let paths = self.paths();
        let (installed, path) = paths.map_err(|error| self.io_error("read", Path::new(RUNNING_BINARY), &error))?;
        let staged = Staged {
            plan: Plan {
                installed,
                staged: path.clone(),
                digest,
                signature: options.signature.clone(),
                installer: installer_client::socket(),
                timeout: DurationMs(options.timeout_ms),
                data_dir: self.data_dir.clone(),
            },
            _lock: lock,
        };
        let received = receive(&path, input).await;
        let received = received.map_err(|error| self.io_error("write", &path, &error))?;
        if received != digest {
            let reason = format!("received a binary with the digest {received} instead of {digest}");
            return Err(self.invalid(reason).hint("run the command again"));
        }
        self.verify(Arc::clone(&signed), &staged.plan).await?;
        let description = self.describe(&path).await?;
        let reported = signed.check_reported(&description.release);
        reported.map_err(|rejection| rejection.into_error(&self.object))?;
        let versions = description.versions;
        let required = ClusterVersion(options.cluster_version);
        if !versions.contains(required) {
            let reason =
                format!("the new binary supports cluster versions {versions}, but the cluster is at {required}");
            return Err(self
                .invalid(reason)
                .hint("upgrade by one cluster version at a time, and raise it in between"));
        }
        self.check_configuration().await?;
        Ok((staged, description))
    }

    /// Checks the key and the release that a signature names, which needs no binary.
    fn check_signature(&self, signature: &str) -> Result<SignedRelease, ApiError> {
        let keys_file = match &self.policy {
            RemoteUpgrade::SignedBy(keys_file) => keys_file,
            RemoteUpgrade::Refused(reason) => {
                return Err(self
                    .invalid(*reason)
                    .hint("replace its binary and restart it on its machine"));
            }
        };
        let rejected = |rejection: Rejection| rejection.into_error(&self.object);
        let signed = SignedRelease::new(keys_file, signature).map_err(rejected)?;
        signed.check_not_older(env!("CARGO_PKG_VERSION")).map_err(rejected)?;
        Ok(signed)
    }

    /// Checks the staged file against its signature, and its release against the file that it would replace.
    async fn verify(&self, signed: Arc<SignedRelease>, plan: &Plan) -> Result<(), ApiError> {
        let rejected = |rejection: Rejection| rejection.into_error(&self.object);
        // A server and an agent may share the file, and the other one may be ahead.
        if !binary::is_running(&plan.installed)
            && let Ok(installed) = self.describe(&plan.installed).await
        {
            signed.check_not_older(&installed.release).map_err(rejected)?;
        }
        let path = plan.staged.clone();
        let verify = move || signed.verify(File::open(path).map_err(Rejection::ReadBinary)?);
        let verified = tokio::task::spawn_blocking(verify).await;
        let verified = verified.unwrap_or_else(|error| Err(Rejection::ReadBinary(io::Error::other(error))));
        verified.map_err(rejected)
    }

    /// Checks that the running binary would start again, which a rollback depends on.
    async fn check_configuration(&self) -> Result<(), ApiError> {
        let reason = match run(same_command(RUNNING_BINARY), &Step::CheckConfiguration).await {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => first_error(&output),
            Err(error) => error.to_string(),
        };
        Err(self
            .invalid(format!(
                "could not be rolled back with its current configuration: {reason}"
            ))
            .hint("correct its configuration file, and add the options of the new release only after the upgrade"))
    }

    /// Runs the binary, which also shows whether the machine has the libraries that it needs.
    async fn describe(&self, path: &Path) -> Result<Description, ApiError> {
        let own = binary::architecture_of(Path::new(RUNNING_BINARY)).unwrap_or_default();
        match binary::architecture_of(path) {
            Some(theirs) if theirs == own => {}
            Some(theirs) => return Err(self.invalid(format!("runs on {own}, but the new binary is for {theirs}"))),
            None => return Err(self.invalid("the new binary is not an ELF executable")),
        }
        let reason = match run(Command::new(path), &Step::Describe).await {
            Ok(output) => match serde_json::from_slice::<Description>(&output.stdout) {
                Ok(description) => return Ok(description),
                Err(_) => first_error(&output),
            },
            Err(error) => error.to_string(),
        };
        let reason = format!("the new binary did not report its versions: {reason}");
        Err(self
            .invalid(reason)
            .hint("use a release of gantry that runs on this machine's distribution"))
    }

    /// Stops the daemon, whose process must then call [`restart_if_upgrading`].
    ///
    /// # Errors
    /// Fails if the data directory is not writable.
    pub fn activate(&self, staged: &Staged) -> Result<(), ApiError> {
        // The guard replaces or deletes this, unless it is killed.
        let file = failure_file(&self.data_dir);
        let reason = b"the upgrade was interrupted";
        write_atomic(&file, reason, WriteOptions::PRIVATE).map_err(|error| self.io_error("write", &file, &error))?;
        let plan = PENDING.get_or_init(|| staged.plan.clone());
        tracing::info!(digest = %plan.digest, "restarting to upgrade");
        self.stop.cancel();
        Ok(())
    }

    fn invalid(&self, reason: impl Into<String>) -> ApiError {
        ApiError::invalid(self.object.as_str(), reason)
    }

    fn io_error(&self, action: &str, path: &Path, error: &io::Error) -> ApiError {
        let reason = format!("failed to {action} {}: {error}", path.display());
        ApiError::internal(self.object.as_str(), reason)
            .hint("its directory must be writable and have space for a binary")
    }
}

/// Runs a step in a child process.
async fn run(mut command: Command, step: &Step) -> io::Result<Output> {
    step.select(&mut command);
    let mut command = tokio::process::Command::from(command);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let running = async {
        let mut child = command.spawn()?;
        let (stdout, stderr) = tokio::try_join!(read_limited(child.stdout.take()), read_limited(child.stderr.take()))?;
        let status = child.wait().await?;
        Ok::<Output, io::Error>(Output { status, stdout, stderr })
    };
    match tokio::time::timeout(STEP_TIMEOUT, running).await {
        Ok(output) => output,
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Reads a pipe to its end, unless the program, which can be any file, writes too much.
async fn read_limited(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    if let Some(pipe) = pipe {
        let mut limited = pipe.take(OUTPUT_BYTES_MAX);
        limited.read_to_end(&mut content).await?;
        if limited.limit() == 0 {
            return Err(io::Error::other("it wrote too much output"));
        }
    }
    Ok(content)
}

/// Returns the first line of standard error, or else the exit status.
fn first_error(output: &Output) -> String {
    match String::from_utf8_lossy(&output.stderr).lines().next() {
        Some(line) => line.trim_start_matches("error: ").chars().take(300).collect(),
        None => output.status.to_string(),
    }
}

fn is_in_progress() -> bool {
    PENDING.get().is_some() || is_on_trial()
}

/// Returns whether this daemon is a new binary on trial. It must then repair no file, but fail: what looks like damage may be a format
/// that only the previous binary reads.
#[must_use]
pub fn is_on_trial() -> bool {
    std::env::var_os(TRIAL_VARIABLE).is_some()
}

/// If this daemon is on trial, leaves the error with which it is about to exit, which becomes the reason of the rollback.
pub fn report_trial_error(error: &ApiError) {
    let Some(ready_file) = std::env::var_os(TRIAL_VARIABLE) else {
        return;
    };
    let file = trial_error_file(Path::new(&ready_file));
    if let Err(error) = write_atomic(&file, error.to_string().as_bytes(), WriteOptions::PRIVATE) {
        tracing::warn!(%error, file = %file.display(), "failed to report why the new binary has failed");
    }
}

/// Writes the stream to a new executable file, and returns its digest. A broken stream yields another digest than expected.
async fn receive(path: &Path, mut input: Streaming<StartUpgradeRequest>) -> io::Result<Digest> {
    // A process from an earlier trial may still be running the old file.
    let _ = fs::remove_file(path);
    let mut file = tokio::fs::File::from_std(File::create_new(path)?);
    let mut hasher = binary::Hasher::new();
    let mut size = 0;
    while let Ok(Ok(Some(message))) = tokio::time::timeout(STEP_TIMEOUT, input.message()).await {
        size += message.data.len();
        if size > BINARY_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        hasher.update(&message.data);
        file.write_all(&message.data).await?;
    }
    file.flush().await?;
    // The umask of a server would keep users from running the CLI.
    fs::set_permissions(path, fs::metadata(RUNNING_BINARY)?.permissions())?;
    file.sync_all().await?;
    // A file that is open for writing cannot be executed.
    drop(file.into_std().await);
    Ok(hasher.finish())
}

/// Reads the options of a `StartUpgrade` call.
///
/// # Errors
/// Fails if the first message has none, or has data.
pub async fn first_message(input: &mut Streaming<StartUpgradeRequest>) -> Result<UpgradeOptions, ApiError> {
    let first = input.message().await.ok().flatten();
    let options = first
        .filter(|first| first.data.is_empty())
        .and_then(|first| first.options);
    options.ok_or_else(|| ApiError::invalid("upgrade", "the first message must have only the options"))
}

/// Replaces this process by the guard if its daemon has stopped for an upgrade.
///
/// # Errors
/// Fails if the guard cannot be executed.
pub fn restart_if_upgrading() -> io::Result<()> {
    let Some(plan) = PENDING.get() else { return Ok(()) };
    let mut command = same_command(RUNNING_BINARY);
    Step::Guard(plan.clone()).select(&mut command);
    Err(command.exec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_output_of_a_step_is_limited() {
        let shell = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            command
        };
        let output = run(shell("echo out; echo err >&2"), &Step::Describe).await.unwrap();
        assert_eq!(output.stdout, b"out\n");
        assert_eq!(first_error(&output), "err");
        let reason = run(shell("head -c 1000000 /dev/zero"), &Step::Describe)
            .await
            .unwrap_err();
        assert!(reason.to_string().contains("too much output"), "{reason}");
    }
}
