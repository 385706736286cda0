//! Keeps the table that carries connections across `nft flush ruleset`. See `gantry_netplan::AnchorRules` for its contents.
//!
//! A flush skips a table that a netlink socket owns, and only that socket can change it. The socket belongs to an `nft
//! --interactive` process that outlives the agent. The process reads commands from one named pipe and writes errors to another,
//! so each agent can use it. It has both ends of both pipes, so that it never sees them closed.
//!
//! Both networks share the table and its owner. The rules of the service network also protect standalone containers, so they
//! take precedence.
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
use gantry_model::net::Ipv4Net;
use gantry_netplan::{AnchorRules, Plan, TunnelFilter};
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
/// Takes the place of [`RULES_FILE`] while the table has only the rules for standalone containers.
const STANDALONE_RULES_FILE: &str = "standalone.nft";
/// An invalid command. nft quotes it in an error once it has run the commands before it.
const END_MARKER: &str = "end_of_request";

/// Held while a network decides on a request and makes it, since both use the same pipes.
static OWNER: Mutex<()> = Mutex::const_new(());

/// One network's access to the anchor table.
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
        let stem = names.table.strip_suffix("_local").filter(|_| names.prefix == "gl");
        Self {
            directory,
            table: format!("{}_anchor", stem.unwrap_or(&names.table)),
            tunnel_link: names.tunnel_links().vxlan,
            last: Mutex::new(None),
            failure: ArcSwapOption::empty(),
        }
    }

    /// Brings the table up to date, and starts its owner if necessary. A failure is retried when the rules change, and by
    /// [`Self::restore`].
    pub(crate) async fn ensure(&self, watch: &DriftWatcher, plan: &Plan, filter: Option<Arc<TunnelFilter>>) {
        let Some(directory) = &self.directory else { return };
        let rules = AnchorRules::of(plan, &self.tunnel_link, filter);
        let _owner = OWNER.lock().await;
        let mut last = self.last.lock().await;
        let is_loaded = has_service_rules(directory);
        let before = match last.take() {
            Some(attempt) if attempt.rules == rules && (is_loaded || !attempt.has_succeeded) => {
                *last = Some(attempt);
                return;
            }
            attempt => attempt.filter(|attempt| attempt.has_succeeded && is_loaded),
        };
        let text = rules.render(&self.table, before.as_ref().map(|attempt| &attempt.rules));
        let result = watch.tracked(commit(directory, RULES_FILE, &text)).await;
        *last = Some(self.record(rules, result));
    }

    /// Loads the rules for the standalone containers in `pool`, unless the table has them or those of the service network.
    pub(crate) async fn ensure_standalone(&self, watch: &DriftWatcher, pool: Ipv4Net) {
        let Some(directory) = &self.directory else { return };
        let rules = AnchorRules::standalone(pool);
        let _owner = OWNER.lock().await;
        let mut last = self.last.lock().await;
        let is_current = last
            .as_ref()
            .is_some_and(|attempt| attempt.has_succeeded && attempt.rules == rules);
        if has_service_rules(directory) || (is_current && open_commands(directory).is_ok()) {
            return;
        }
        // An owner that has exited may have left the file.
        let _ = fs::remove_file(directory.join(RULES_FILE));
        let text = rules.render(&self.table, None);
        let result = watch.tracked(commit(directory, STANDALONE_RULES_FILE, &text)).await;
        *last = Some(self.record(rules, result));
    }

    /// Logs a failure to load `rules`, and keeps it for [`Self::problems`].
    fn record(&self, rules: AnchorRules, result: io::Result<()>) -> Attempt {
        if let Err(error) = &result {
            tracing::warn!(%error, table = self.table, "failed to load a table; `nft flush ruleset` will reset connections and lift isolation");
        }
        let has_succeeded = result.is_ok();
        self.failure
            .store(result.err().map(|error| Arc::new(error.to_string())));
        Attempt { rules, has_succeeded }
    }

    /// Loads the table if it lacks the service network's rules or the last attempt has failed. Otherwise its rules stay, which may be newer than the plan.
    pub(crate) async fn restore(&self, watch: &DriftWatcher, plan: &Plan, filter: Option<Arc<TunnelFilter>>) {
        let Some(directory) = &self.directory else { return };
        let has_failed = self.failure.load().is_some();
        if has_failed || !has_service_rules(directory) {
            self.last.lock().await.take();
            self.ensure(watch, plan, filter).await;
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
        let _owner = OWNER.lock().await;
        self.last.lock().await.take();
        if open_commands(directory).is_ok() {
            // The second request ends when the process does, which is its error.
            let _ = request(directory, &format!("delete table inet {}", self.table)).await;
            let _ = request(directory, "quit").await;
        }
        let _ = fs::remove_dir_all(directory);
    }
}

/// Returns whether an owner runs and has been given the rules of the service network.
fn has_service_rules(directory: &Path) -> bool {
    open_commands(directory).is_ok() && directory.join(RULES_FILE).exists()
}

async fn commit(directory: &Path, file: &str, text: &str) -> io::Result<()> {
    if open_commands(directory).is_err() {
        start_owner(directory)?;
    }
    fs::write(directory.join(file), text)?;
    request(directory, &format!("include \"./{file}\"")).await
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
