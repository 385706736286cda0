//! Keeps the table that carries connections across `nft flush ruleset`. See `gantry_netplan::AnchorRules` for its contents.
//!
//! A flush skips a table that a netlink socket owns, and only that socket can change it. The socket belongs to an `nft
//! --interactive` process that outlives the agent. The process reads commands from one named pipe and writes errors to another,
//! so each agent can use it. It has both ends of both pipes, so that it never sees them closed.
//!
//! **Invariant:** no failure here stops the network, which only loses this protection.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use gantry_netplan::{AnchorRules, Plan};
use gantry_sys::process::close_at_exec_from;
use nix::errno::Errno;
use nix::sys::stat::Mode;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::node::Names;
use crate::program::PROGRAM_TIMEOUT;
use crate::watch::DriftWatcher;

const COMMANDS_PIPE: &str = "commands";
const ERRORS_PIPE: &str = "errors";
/// The transaction is in a file, so that a command is short enough to be written at once.
const RULES_FILE: &str = "rules.nft";
/// An invalid command. nft quotes it in an error once it has run the commands before it.
const END_MARKER: &str = "end_of_request";

/// The anchor table of the service network.
pub(crate) struct Anchor {
    /// The directory of the pipes, or `None` if the network has no anchor.
    directory: Option<PathBuf>,
    table: String,
    tunnel_link: String,
    last: Mutex<Option<Attempt>>,
    /// Why the last attempt has failed.
    failure: ArcSwapOption<String>,
}

struct Attempt {
    rules: AnchorRules,
    has_succeeded: bool,
}

impl Anchor {
    pub(crate) fn new(directory: Option<PathBuf>, names: &Names) -> Self {
        Self {
            directory,
            table: format!("{}_anchor", names.table),
            tunnel_link: names.tunnel_links().vxlan,
            last: Mutex::new(None),
            failure: ArcSwapOption::empty(),
        }
    }

    /// Brings the table up to date, and starts its owner if necessary. A failure is retried when the rules change, and by
    /// [`Self::restore`].
    pub(crate) async fn ensure(&self, watch: &DriftWatcher, plan: &Plan) {
        let Some(directory) = &self.directory else { return };
        let rules = AnchorRules::of(plan, &self.tunnel_link);
        let mut last = self.last.lock().await;
        let is_running = open_commands(directory).is_ok();
        let before = match last.take() {
            Some(attempt) if attempt.rules == rules && (is_running || !attempt.has_succeeded) => {
                *last = Some(attempt);
                return;
            }
            attempt => attempt.filter(|attempt| attempt.has_succeeded && is_running),
        };
        let text = rules.render(&self.table, before.as_ref().map(|attempt| &attempt.rules));
        let result = watch.tracked(commit(directory, &text)).await;
        if let Err(error) = &result {
            tracing::warn!(%error, table = self.table, "failed to load a table; `nft flush ruleset` will reset connections and lift isolation");
        }
        let has_succeeded = result.is_ok();
        *last = Some(Attempt { rules, has_succeeded });
        self.failure
            .store(result.err().map(|error| Arc::new(error.to_string())));
    }

    /// Loads the table if its owner has exited or the last attempt has failed. Otherwise its rules stay, which may be newer than the plan.
    pub(crate) async fn restore(&self, watch: &DriftWatcher, plan: &Plan) {
        let Some(directory) = &self.directory else { return };
        let has_failed = self.failure.load().is_some();
        if has_failed || open_commands(directory).is_err() {
            self.last.lock().await.take();
            self.ensure(watch, plan).await;
        }
    }

    /// Describes a failure to load the table, for the operator.
    pub(crate) fn problems(&self) -> Vec<String> {
        let Some(error) = self.failure.load_full() else {
            return Vec::new();
        };
        vec![format!(
            "table inet {} cannot be loaded ({error}), so `nft flush ruleset` lifts the isolation of containers: \
             install an nft that supports `flags owner` and `--interactive`, or reload the firewall without a flush",
            self.table
        )]
    }

    /// Removes the table and stops its owner.
    pub(crate) async fn remove(&self) {
        let Some(directory) = &self.directory else { return };
        self.last.lock().await.take();
        if open_commands(directory).is_ok() {
            // The second request ends when the process does, which is its error.
            let _ = request(directory, &format!("delete table inet {}", self.table)).await;
            let _ = request(directory, "quit").await;
        }
        let _ = fs::remove_dir_all(directory);
    }
}

async fn commit(directory: &Path, text: &str) -> io::Result<()> {
    if open_commands(directory).is_err() {
        start_owner(directory)?;
    }
    fs::write(directory.join(RULES_FILE), text)?;
    request(directory, &format!("include \"./{RULES_FILE}\"")).await
}

/// Fails if no process reads the pipe.
fn open_commands(directory: &Path) -> io::Result<pipe::Sender> {
    pipe::OpenOptions::new().open_sender(directory.join(COMMANDS_PIPE))
}

fn start_owner(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let open_pipe = |name: &str| -> io::Result<File> {
        let path = directory.join(name);
        match nix::unistd::mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR) {
            Ok(()) | Err(Errno::EEXIST) => OpenOptions::new().read(true).write(true).open(path),
            Err(errno) => Err(errno.into()),
        }
    };
    // Otherwise the owner would keep open any descriptor that this process inherited, such as a lock.
    close_at_exec_from(3)?;
    let mut process = Command::new("nft")
        .arg("--interactive")
        .stdin(open_pipe(COMMANDS_PIPE)?)
        .stdout(Stdio::null())
        .stderr(open_pipe(ERRORS_PIPE)?)
        .current_dir(directory)
        // nft writes its command history there.
        .env("HOME", directory)
        .process_group(0)
        .spawn()?;
    std::thread::Builder::new().spawn(move || process.wait())?;
    Ok(())
}

/// Runs a command in the owner and waits until it has finished.
async fn request(directory: &Path, command: &str) -> io::Result<()> {
    let mut errors = OpenOptions::new()
        .read(true)
        .custom_flags(nix::libc::O_NONBLOCK)
        .open(directory.join(ERRORS_PIPE))?;
    // Discard the response to a previous agent. This ends with `WouldBlock`.
    let _ = errors.read_to_end(&mut Vec::new());
    let mut lines = BufReader::new(pipe::Receiver::from_file(errors)?).lines();
    let exchange = async {
        let mut commands = open_commands(directory)?;
        commands
            .write_all(format!("{command}\n{END_MARKER}\n").as_bytes())
            .await?;
        let mut messages = Vec::new();
        while let Some(line) = lines.next_line().await? {
            if line.contains(END_MARKER) {
                // The last error is about the marker.
                messages.pop();
                let first = messages.into_iter().next();
                return first.map_or(Ok(()), |message: String| Err(io::Error::other(message)));
            }
            if line.contains("Error: ") {
                messages.push(line);
            }
        }
        Err(io::Error::new(ErrorKind::UnexpectedEof, "nft has exited"))
    };
    timeout(PROGRAM_TIMEOUT, exchange).await?
}
