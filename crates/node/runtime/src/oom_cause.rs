//! Finds out whose memory ran out at an OOM kill, from whether a limit has been reached since it was last marked.
//!
//! A container survives the kill of a child at its limit, and an hour later the node runs out. The first cause was recorded with the
//! number of kills, and the limit has been marked again since, so the second kill is attributed to the node.
//!
//! **Invariant:** the cause of a kill is recorded before the marks are renewed.

use std::fs;
use std::path::Path;

use gantry_cgroup::Group;
use gantry_env::{WriteOptions, read_checksummed, write_checksummed};
use gantry_model::phase::OomCause;
use serde::{Deserialize, Serialize};

/// The cgroup of all shims, below the agent's parent cgroup.
pub(crate) const SHIMS: &str = "shims";

/// Bundle file with the [`OomRecord`]. Most containers never have one.
const OOM_FILE: &str = "oom.json";

/// What is known about the OOM kills of a run. It only refines a report, so no failure to read or write it is an error.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct OomRecord {
    /// The [marks](Group::mark_memory_limit) of the container's cgroup and of the shared one. Both can outlive a run.
    marks: [u64; 2],
    /// The cgroup's number of kills when the latest was noticed, and its cause.
    last_kill: Option<(u64, OomCause)>,
}

impl OomRecord {
    fn read(bundle: &Path) -> Self {
        let text = read_checksummed(&bundle.join(OOM_FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    fn save(self, bundle: &Path) {
        let path = bundle.join(OOM_FILE);
        let options = WriteOptions::PUBLIC.unsynced().concurrent();
        let text = serde_json::to_vec(&self).map_err(std::io::Error::from);
        if let Err(error) = text.and_then(|text| write_checksummed(&path, &text, options)) {
            tracing::debug!(%error, path = %path.display(), "failed to record the cause of an OOM kill");
        }
    }
}

/// Discards what an earlier run has left, and marks the limits.
pub(crate) fn begin_run(bundle: &Path, group: &Group) {
    let _ = fs::remove_file(bundle.join(OOM_FILE));
    mark_limits(bundle, group, OomRecord::default());
}

/// Returns the cause of the latest kill, and records it if the kill is new. `None` if there was none, or the cgroup is gone.
pub(crate) fn attribute(bundle: &Path, group: &Group) -> Option<OomCause> {
    let kills = group.oom_kills().ok().filter(|kills| *kills > 0)?;
    let mut record = OomRecord::read(bundle);
    if let Some((_, cause)) = record.last_kill.filter(|(known, _)| *known == kills) {
        return Some(cause);
    }
    let [own_mark, shared_mark] = record.marks;
    let cause = match shared_group(group) {
        _ if group.has_reached_memory_limit(own_mark).ok()? => OomCause::ContainerLimit,
        Some(shared) if shared.has_reached_memory_limit(shared_mark).ok()? => OomCause::SharedLimit,
        Some(_) | None => OomCause::Node,
    };
    record.last_kill = Some((kills, cause));
    record.save(bundle);
    Some(cause)
}

/// Lets a limit that has been reached so far explain no later kill.
pub(crate) fn renew_marks(bundle: &Path, group: &Group) {
    attribute(bundle, group);
    mark_limits(bundle, group, OomRecord::read(bundle));
}

fn mark_limits(bundle: &Path, group: &Group, record: OomRecord) {
    let shared = shared_group(group);
    let marks =
        [Some(group), shared.as_ref()].map(|group| group.and_then(|group| group.mark_memory_limit().ok()).unwrap_or(0));
    if marks != record.marks {
        OomRecord { marks, ..record }.save(bundle);
    }
}

/// Returns the cgroup that the containers of a replica share. The one that also holds the shims is that of the whole node.
fn shared_group(group: &Group) -> Option<Group> {
    group.parent_without(SHIMS)
}
