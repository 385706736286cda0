//! The jobs of a repository's helper. The first is [`Open`], and all concern the snapshots of its volume.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_helper::{AgentLink, Handler, Job, Session};
use gantry_model::limits::{LABELS_BYTES_MAX, LABELS_MAX};
use gantry_model::resource::Isolation;
use gantry_model::volume_copy::Lineage;
use gantry_model::{ApiError, Bytes64, Name};
use gantry_proto::internal::SnapshotList;
use gantry_sys::path::proc_path;
use gantry_volume_backup::{
    BackupRequest, Comparison, Coverage, Credentials, Error, Freeze, Keep, Repository, Snapshot,
};
use prost::Message;
use serde::{Deserialize, Serialize};

use super::error::RepositoryError;
use crate::volume_moves::snapshot_tags::{identity_of, is_later, to_proto};

/// The jobs of a helper of [`Kind::Repository`](gantry_helper::Kind::Repository).
pub(crate) const JOBS: &[Handler] = &[
    Handler::of::<Open>(),
    Handler::of::<List>(),
    Handler::of::<Find>(),
    Handler::of::<ReadHistory>(),
    Handler::of::<BackUp>(),
    Handler::of::<Restore>(),
    Handler::of::<Compare>(),
    Handler::of::<Check>(),
    Handler::of::<Forget>(),
];

/// The most tags of a snapshot that the agent is sent. Gantry writes one for each label of the volume, and four more.
const TAGS_MAX: usize = 4 * LABELS_MAX;
const TAGS_BYTES_MAX: usize = 4 * LABELS_BYTES_MAX;

/// The largest list of snapshots, of which about 30,000 fit. It is the size of a gRPC message.
const LIST_BYTES_MAX: usize = 4 << 20;

type Result<T> = std::result::Result<T, ApiError>;

/// What only the agent knows or can do.
#[derive(Serialize, Deserialize)]
pub(super) enum Question {
    /// Answered with an `Option<AddressPolicy>`. It is asked for each connection, because a backup can take hours.
    AddressPolicy,
    /// Answered with a `bool`.
    HasWriters,
    Freeze,
    Thaw,
}

/// What to do if there is no repository at a location.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::volume_moves) enum IfMissing {
    Fail,
    Create,
}

/// Opens the repository, and returns its ID.
#[derive(Serialize, Deserialize)]
pub(in crate::volume_moves) struct Open {
    pub location: String,
    pub credentials: Credentials,
    /// The volume's name.
    pub series: String,
    pub if_missing: IfMissing,
    /// Whether an existing repository is opened so that nothing can change it.
    pub is_read_only: bool,
    /// Set if the volume's namespace is isolated.
    pub isolation: Option<(Name, Isolation)>,
}

/// The state of the helper after [`Open`].
struct Opened {
    repository: Repository,
    series: String,
}

impl Opened {
    fn of(session: &mut Session) -> Result<&Self> {
        let opened = session.state::<Option<Self>>().as_ref();
        opened.ok_or_else(|| ApiError::internal("", "the repository is not open"))
    }
}

fn reply(error: Error) -> ApiError {
    let RepositoryError { code, reason } = error.into();
    ApiError::new(code, "", reason)
}

impl Job for Open {
    const NAME: &'static str = "open";
    type Output = String;

    fn run(self, session: &mut Session) -> Result<String> {
        let agent = session.agent();
        let mut dialer = Dialer::restricted(move || agent.ask(&Question::AddressPolicy).unwrap_or(None));
        if let Some((namespace, isolation)) = &self.isolation {
            dialer = dialer.isolated(namespace, isolation);
        }
        let location = self.location.parse().map_err(reply)?;
        let repository = match self.if_missing {
            IfMissing::Fail if self.is_read_only => Repository::open_read_only(&location, &self.credentials, &dialer),
            IfMissing::Fail => Repository::open(&location, &self.credentials, &dialer),
            IfMissing::Create => Repository::open_or_create(&location, &self.credentials, &dialer),
        };
        let repository = repository.map_err(reply)?;
        // The calls may need no lock, but those of other nodes do. A repository that is read-only can still be used.
        drop(repository.remove_abandoned_locks());
        let id = repository.id().to_string();
        let series = self.series;
        *session.state() = Some(Opened { repository, series });
        Ok(id)
    }
}

/// Returns an encoded `SnapshotList`.
#[derive(Serialize, Deserialize)]
pub(super) struct List;

impl Job for List {
    const NAME: &'static str = "list";
    // Base64 adds a third.
    const OUTPUT_BYTES_MAX: usize = 2 * LIST_BYTES_MAX;
    type Output = Bytes64;

    fn run(self, session: &mut Session) -> Result<Bytes64> {
        let Opened { repository, series } = Opened::of(session)?;
        let snapshots = Vec::from_iter(repository.snapshots(Some(series)).map_err(reply)?.iter().map(to_proto));
        let count = snapshots.len();
        let encoded = SnapshotList { snapshots }.encode_to_vec();
        if encoded.len() > LIST_BYTES_MAX {
            let reason = format!("{count} snapshots are too many to list; set `keep`, or run 'restic snapshots'");
            return Err(ApiError::conflict("", reason));
        }
        Ok(Bytes64(encoded))
    }
}

/// Returns the snapshot that a selector names.
#[derive(Serialize, Deserialize)]
pub(super) struct Find(pub(super) String);

impl Job for Find {
    const NAME: &'static str = "find";
    type Output = Snapshot;

    fn run(self, session: &mut Session) -> Result<Snapshot> {
        let Opened { repository, series } = Opened::of(session)?;
        check_tags(repository.find(series, &self.0).map_err(reply)?)
    }
}

fn check_tags(snapshot: Snapshot) -> Result<Snapshot> {
    let bytes: usize = snapshot.tags.iter().map(String::len).sum();
    if snapshot.tags.len() <= TAGS_MAX && bytes <= TAGS_BYTES_MAX {
        return Ok(snapshot);
    }
    let reason = format!(
        "snapshot {} has more than {TAGS_MAX} tags or {TAGS_BYTES_MAX} bytes of them; remove some with 'restic tag'",
        snapshot.id
    );
    Err(ApiError::invalid("", reason))
}

/// How the snapshots with a volume's name relate to the volume.
#[derive(Serialize, Deserialize)]
pub(in crate::volume_moves) struct History {
    /// The latest snapshot of this very volume.
    pub latest: Option<Snapshot>,
    /// Whether there are only snapshots of earlier volumes, whose data may exist nowhere else.
    pub is_new_volume: bool,
    /// Whether the volume has been rolled back to before one of its snapshots.
    pub is_rolled_back: bool,
}

/// Compares the snapshots with a volume's lineage, which is `None` if the node does not have the volume.
#[derive(Serialize, Deserialize)]
pub(super) struct ReadHistory(pub(super) Option<Lineage>);

impl Job for ReadHistory {
    const NAME: &'static str = "history";
    type Output = History;

    fn run(self, session: &mut Session) -> Result<History> {
        let Opened { repository, series } = Opened::of(session)?;
        let lineage = self.0.as_ref();
        // They are sorted from the oldest.
        let mut snapshots = repository.snapshots(Some(series)).map_err(reply)?;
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
}

/// Saves a snapshot. The grants are the volume's data, and a scratch directory.
#[derive(Serialize, Deserialize)]
pub(super) struct BackUp {
    pub(super) tags: Vec<String>,
    pub(super) lock_wait: Duration,
}

impl Job for BackUp {
    const NAME: &'static str = "back up";
    const STOPS_ITSELF: bool = true;
    type Output = Snapshot;

    fn run(self, session: &mut Session) -> Result<Snapshot> {
        let root = session.next_grant()?;
        let scratch = session.next_grant()?;
        let agent = session.agent();
        let Opened { repository, series } = Opened::of(session)?;
        let request = BackupRequest {
            series,
            root: root.as_fd(),
            scratch: &proc_path(&scratch),
            tags: &self.tags,
            lock_wait: self.lock_wait,
            cancel: agent.cancellation(),
        };
        repository
            .backup(&request, &mut Writers(Arc::clone(&agent)))
            .map_err(reply)
    }
}

/// The users of a volume, whom the agent freezes.
struct Writers(Arc<AgentLink>);

impl Writers {
    fn request(&self, question: &Question) -> io::Result<()> {
        self.0.ask(question).map_err(|error| io::Error::other(error.reason))
    }
}

impl Freeze for Writers {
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

/// Restores a snapshot. The grant is an empty directory.
#[derive(Serialize, Deserialize)]
pub(super) struct Restore(pub(super) Snapshot);

impl Job for Restore {
    const NAME: &'static str = "restore";
    const STOPS_ITSELF: bool = true;
    type Output = ();

    fn run(self, session: &mut Session) -> Result<()> {
        let into = session.next_grant()?;
        let agent = session.agent();
        let repository = &Opened::of(session)?.repository;
        repository
            .restore(&self.0, into.as_fd(), agent.cancellation())
            .map_err(reply)
    }
}

/// Compares a restored copy with its snapshot and with the volume. The grants are that copy, and the volume's data.
#[derive(Serialize, Deserialize)]
pub(super) struct Compare(pub(super) Snapshot);

impl Job for Compare {
    const NAME: &'static str = "compare";
    const STOPS_ITSELF: bool = true;
    type Output = Comparison;

    fn run(self, session: &mut Session) -> Result<Comparison> {
        let restored = session.next_grant()?;
        let volume = session.next_grant()?;
        let agent = session.agent();
        let repository = &Opened::of(session)?.repository;
        let compared = repository.compare(&self.0, restored.as_fd(), volume.as_fd(), agent.cancellation());
        compared.map_err(reply)
    }
}

/// Checks the snapshots, and describes the first damage.
#[derive(Serialize, Deserialize)]
pub(super) struct Check(pub(super) Coverage);

impl Job for Check {
    const NAME: &'static str = "check";
    const STOPS_ITSELF: bool = true;
    type Output = Option<String>;

    fn run(self, session: &mut Session) -> Result<Option<String>> {
        let agent = session.agent();
        let Opened { repository, series } = Opened::of(session)?;
        match repository.check(series, self.0, agent.cancellation()) {
            Ok(()) => Ok(None),
            Err(damage @ Error::Damaged { .. }) => Ok(Some(reply(damage).reason)),
            Err(error) => Err(reply(error)),
        }
    }
}

/// Deletes the snapshots with `tag` that `keep` does not select, and their data.
#[derive(Serialize, Deserialize)]
pub(super) struct Forget {
    pub(super) tag: String,
    pub(super) keep: Keep,
}

impl Job for Forget {
    const NAME: &'static str = "forget";
    type Output = ();

    fn run(self, session: &mut Session) -> Result<()> {
        let Opened { repository, series } = Opened::of(session)?;
        repository
            .forget(series, &self.tag, &self.keep)
            .map(drop)
            .map_err(reply)
    }
}
