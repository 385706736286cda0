//! The code that runs in a repository process. One thread receives from the agent, and the main thread performs the calls.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};

use gantry_dialer::Dialer;
use gantry_model::ErrorCode;
use gantry_model::limits::{LABELS_BYTES_MAX, LABELS_MAX};
use gantry_model::volume_copy::Lineage;
use gantry_proto::internal::SnapshotList;
use gantry_volume_backup::{BackupRequest, Error, Freeze, Repository, Snapshot};
use gantry_worker::frame;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use prost::Message;
use serde::de::DeserializeOwned;

use super::protocol::{
    ANSWER, CALL, CANCEL, Call, DONE, FAILED, History, IfMissing, Opening, QUESTION, Question, RepositoryError, decode,
    encode,
};
use crate::host::confinement::limit_memory;
use crate::moves::snapshot_tags::{identity_of, is_later, to_proto};

/// The cgroup of all repository processes and their workers, below the agent's parent cgroup.
pub(crate) const CGROUP: &str = "backups";

/// The most tags of a snapshot that the agent is sent. Gantry writes one for each label of the volume, and four more.
const TAGS_MAX: usize = 4 * LABELS_MAX;
const TAGS_BYTES_MAX: usize = 4 * LABELS_BYTES_MAX;

/// Runs this process, which an agent has started, until the agent closes its socket.
///
/// # Errors
/// Fails if the socket does.
pub fn run() -> io::Result<()> {
    gantry_sys::process::close_inherited_from(3)?;
    gantry_worker::enter(follow_the_agent)?;
    gantry_worker::enable()?;
    let (agent, calls) = Agent::connect()?;
    let opening: Opening = decode(&calls.recv().map_err(io::Error::other)?)?;
    let repository = match open(&opening, &agent) {
        Ok(repository) => repository,
        Err(error) => return agent.reply(Err(error)),
    };
    agent.reply(Ok(encode(&repository.id())))?;
    for call in calls {
        agent.reply(perform(decode(&call)?, &repository, &opening.series, &agent))?;
    }
    Ok(())
}

/// A restarted agent removes the directories that this process writes to, so the process must not outlive its own.
fn follow_the_agent() -> io::Result<()> {
    prctl::set_name(c"gantry-backup")?;
    Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)
}

fn open(opening: &Opening, agent: &Arc<Agent>) -> Result<Repository, RepositoryError> {
    join_cgroup(opening)?;
    let agent = Arc::clone(agent);
    let mut dialer = Dialer::restricted(move || agent.ask(&Question::AddressPolicy).unwrap_or(None));
    if let Some((namespace, isolation)) = &opening.isolation {
        dialer = dialer.isolated(namespace, isolation);
    }
    let location = opening.location.parse()?;
    let repository = match opening.if_missing {
        IfMissing::Fail => Repository::open(&location, &opening.credentials, &dialer)?,
        IfMissing::Create => Repository::open_or_create(&location, &opening.credentials, &dialer)?,
    };
    // The calls may need no lock, but those of other nodes do. A repository that is read-only can still be used.
    drop(repository.remove_abandoned_locks());
    Ok(repository)
}

fn join_cgroup(opening: &Opening) -> io::Result<()> {
    // The same as that of workers. With equal values the kernel kills the largest process, and not a worker of another backup.
    fs::write("/proc/self/oom_score_adj", "1000")?;
    let limited = limit_memory(std::process::id(), &opening.cgroup_parent, CGROUP);
    limited.map_err(|error| gantry_worker::failure(format!("failed to limit its memory: {error}")))
}

/// Returns the payload of the reply.
fn perform(call: Call, repository: &Repository, series: &str, agent: &Agent) -> Result<Vec<u8>, RepositoryError> {
    let cancel = &agent.is_cancelled;
    Ok(match call {
        Call::List => list(repository, series)?,
        Call::Find { selector } => encode(&check_tags(repository.find(series, &selector)?)?),
        Call::History { lineage } => encode(&history(repository.snapshots(Some(series))?, lineage.as_ref())?),
        Call::BackUp {
            root,
            scratch,
            tags,
            lock_wait,
        } => {
            let root = open_directory(&root)?;
            let request = BackupRequest {
                series,
                root: root.as_fd(),
                scratch: scratch.as_ref(),
                tags: &tags,
                lock_wait,
                cancel,
            };
            encode(&repository.backup(&request, &mut Writers(agent))?)
        }
        Call::Restore { snapshot, into } => {
            repository.restore(&snapshot, open_directory(&into)?.as_fd(), cancel)?;
            Vec::new()
        }
        Call::Compare {
            snapshot,
            restored,
            volume,
        } => {
            let restored = open_directory(&restored)?;
            let volume = open_directory(&volume)?;
            encode(&repository.compare(&snapshot, restored.as_fd(), volume.as_fd(), cancel)?)
        }
        Call::Check { coverage } => match repository.check(series, coverage, cancel) {
            Ok(()) => encode(&None::<String>),
            Err(damage @ Error::Damaged { .. }) => encode(&Some(RepositoryError::from(damage).reason)),
            Err(error) => return Err(error.into()),
        },
        Call::Forget { tag, keep } => {
            repository.forget(series, &tag, &keep)?;
            Vec::new()
        }
    })
}

/// Returns an encoded `SnapshotList`. About 30,000 snapshots fit into a frame.
fn list(repository: &Repository, series: &str) -> Result<Vec<u8>, RepositoryError> {
    let snapshots = Vec::from_iter(repository.snapshots(Some(series))?.iter().map(to_proto));
    let count = snapshots.len();
    let encoded = SnapshotList { snapshots }.encode_to_vec();
    if encoded.len() > frame::PAYLOAD_BYTES_MAX {
        return Err(RepositoryError {
            code: ErrorCode::Conflict,
            reason: format!("{count} snapshots are too many to list; set `keep`, or run 'restic snapshots'"),
        });
    }
    Ok(encoded)
}

/// `snapshots` are sorted from the oldest. `lineage` is `None` if the node does not have the volume.
fn history(mut snapshots: Vec<Snapshot>, lineage: Option<&Lineage>) -> Result<History, RepositoryError> {
    snapshots.retain(|snapshot| identity_of(snapshot).is_some());
    let identity = lineage.map(|lineage| lineage.uid.to_string());
    let latest = snapshots
        .iter()
        .rfind(|snapshot| identity_of(snapshot) == identity.as_deref());
    Ok(History {
        latest: latest.cloned().map(check_tags).transpose()?,
        is_new_volume: latest.is_none() && !snapshots.is_empty(),
        is_rolled_back: lineage.is_some_and(|own| snapshots.iter().any(|snapshot| is_later(snapshot, own))),
    })
}

fn check_tags(snapshot: Snapshot) -> Result<Snapshot, RepositoryError> {
    let bytes: usize = snapshot.tags.iter().map(String::len).sum();
    if snapshot.tags.len() <= TAGS_MAX && bytes <= TAGS_BYTES_MAX {
        return Ok(snapshot);
    }
    Err(RepositoryError {
        code: ErrorCode::Invalid,
        reason: format!(
            "snapshot {} has more than {TAGS_MAX} tags or {TAGS_BYTES_MAX} bytes of them; remove some with 'restic tag'",
            snapshot.id
        ),
    })
}

fn open_directory(path: &OsStr) -> Result<File, Error> {
    File::open(path).map_err(|cause| Error::Io {
        action: "open",
        path: path.into(),
        cause,
    })
}

/// The connection to the agent.
struct Agent {
    channel: UnixStream,
    /// Its lock is held from a question to the answer, and while a reply is written, so that threads do not mix their frames.
    answers: Mutex<Receiver<Vec<u8>>>,
    /// Whether the current call has been cancelled.
    is_cancelled: AtomicBool,
}

impl Agent {
    /// Also returns the payloads of the calls.
    fn connect() -> io::Result<(Arc<Self>, Receiver<Vec<u8>>)> {
        let (call_sender, calls) = sync_channel(1);
        let (answer_sender, answers) = sync_channel(1);
        let agent = Arc::new(Self {
            channel: gantry_worker::channel()?,
            answers: Mutex::new(answers),
            is_cancelled: AtomicBool::new(false),
        });
        let receiver = Arc::clone(&agent);
        std::thread::Builder::new().spawn(move || receiver.receive(&call_sender, &answer_sender))?;
        Ok((agent, calls))
    }

    fn receive(&self, calls: &SyncSender<Vec<u8>>, answers: &SyncSender<Vec<u8>>) {
        loop {
            match frame::read(&self.channel) {
                Ok((CALL, call)) => {
                    self.is_cancelled.store(false, Ordering::SeqCst);
                    drop(calls.send(call));
                }
                Ok((ANSWER, answer)) => drop(answers.send(answer)),
                Ok((CANCEL, _)) => self.is_cancelled.store(true, Ordering::SeqCst),
                Ok(_) | Err(_) => return,
            }
        }
    }

    fn ask<T: DeserializeOwned>(&self, question: &Question) -> io::Result<T> {
        let answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        frame::write(&self.channel, QUESTION, &encode(question))?;
        decode(&answers.recv().map_err(io::Error::other)?)
    }

    fn reply(&self, result: Result<Vec<u8>, RepositoryError>) -> io::Result<()> {
        let _writing = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        match result {
            Ok(payload) => frame::write(&self.channel, DONE, &payload),
            Err(error) => frame::write(&self.channel, FAILED, &encode(&error)),
        }
    }
}

/// The users of a volume, whom the agent freezes.
struct Writers<'a>(&'a Agent);

impl Writers<'_> {
    fn request(&self, question: &Question) -> io::Result<()> {
        match self.0.ask::<Option<String>>(question)? {
            None => Ok(()),
            Some(reason) => Err(io::Error::other(reason)),
        }
    }
}

impl Freeze for Writers<'_> {
    fn has_writers(&self) -> bool {
        // Without an agent, the freeze then fails the backup.
        self.0.ask(&Question::HasWriters).unwrap_or(true)
    }

    fn freeze(&mut self) -> io::Result<()> {
        self.request(&Question::Freeze)
    }

    fn thaw(&mut self) -> io::Result<()> {
        self.request(&Question::Thaw)
    }
}
