//! `develop`: the rules of `gantry compose watch`. They stay on the client.

use std::path::PathBuf;

use gantry_model::spec::{ExecHook, Hook};

use super::scalar::{boolean, choice, non_empty_text, texts};
use super::{Context, keys, probes};
use crate::files::resolve;
use crate::yaml::cursor::Cursor;

const ACTIONS: &[(&str, WatchAction)] = &[
    ("sync", WatchAction::Sync),
    ("rebuild", WatchAction::Rebuild),
    ("restart", WatchAction::Restart),
    ("sync+restart", WatchAction::SyncRestart),
    ("sync+exec", WatchAction::SyncExec),
];

/// What happens to a service when a watched file changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchAction {
    /// The file is copied into the replicas.
    Sync,
    /// The image is built, and the replicas are replaced.
    Rebuild,
    /// The containers are restarted.
    Restart,
    /// The file is copied, and the containers are restarted.
    SyncRestart,
    /// The file is copied, and a command runs in the replicas.
    SyncExec,
}

impl WatchAction {
    /// Returns whether files are copied.
    #[must_use]
    pub const fn syncs(self) -> bool {
        matches!(self, Self::Sync | Self::SyncRestart | Self::SyncExec)
    }
}

/// An entry of `develop.watch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchRule {
    /// The absolute path of the watched file or directory.
    pub path: PathBuf,
    /// The reaction to a change.
    pub action: WatchAction,
    /// Where `path` is in the container; not empty if the action copies files.
    pub target: String,
    /// Patterns of `.dockerignore`, relative to `path`. If there are any, other files are not watched.
    pub include: Vec<String>,
    /// Patterns of files that are not watched.
    pub ignore: Vec<String>,
    /// Whether all files are copied when watching begins.
    pub initial_sync: bool,
    /// The command of [`WatchAction::SyncExec`].
    pub exec: Option<ExecHook>,
}

/// Reads the rules of a service.
pub(crate) fn rules(service: &Cursor<'_>, context: &Context<'_>) -> Vec<WatchRule> {
    let read = |develop: &Cursor<'_>| {
        develop.check_keys(keys::DEVELOP);
        develop.read("watch", |list| {
            Some(list.items().iter().filter_map(|at| rule(at, context)).collect())
        })
    };
    service.read("develop", read).unwrap_or_default()
}

fn rule(at: &Cursor<'_>, context: &Context<'_>) -> Option<WatchRule> {
    if !at.check_keys(keys::WATCH_RULE) && !at.is_null() {
        return None;
    }
    let required = |key: &str| {
        if at.get(key).is_none() {
            at.error(format!("'{key}' is missing"));
        }
    };
    required("action");
    let action = at.read("action", |at| choice(at, ACTIONS))?;
    if action.syncs() {
        required("target");
    }
    let runs_command = action == WatchAction::SyncExec;
    for (key, is_used) in [("target", action.syncs()), ("exec", runs_command)] {
        if let Some(stray) = at.get(key).filter(|_| !is_used) {
            stray.warn_ignored("the rule's action does not use it");
        }
    }
    required("path");
    let path = at.read("path", non_empty_text)?;
    let exec = match at.read("exec", |at| probes::hook(at, context)) {
        Some(Hook::Exec(exec)) => Some(exec),
        Some(Hook::Http(_) | Hook::Sleep(_) | Hook::Fail(_)) | None => None,
    };
    let initial_sync = at.read("initial_sync", boolean);
    Some(WatchRule {
        path: resolve(&path, &context.options.base_dir),
        action,
        target: at.read("target", non_empty_text).unwrap_or_default(),
        include: at.read("include", texts).unwrap_or_default(),
        ignore: at.read("ignore", texts).unwrap_or_default(),
        // Compose still accepts the earlier name.
        initial_sync: initial_sync.or_else(|| at.read("x-initialSync", boolean)) == Some(true),
        exec,
    })
}
