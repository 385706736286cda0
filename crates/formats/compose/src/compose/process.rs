//! Readers for the settings of a process that containers, hooks and builds have in common.

use std::collections::BTreeMap;

use gantry_model::spec::{Ulimit, User};

use super::keys;
use super::scalar::{integer, non_empty_text, scalar, text};
use crate::words::split;
use crate::yaml::cursor::Cursor;

/// Resource limits of `getrlimit(2)`.
const ULIMITS: &[&str] = &[
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// Reads a list as is, or splits a string like a shell. An empty value clears the image's.
pub(crate) fn command_line(at: &Cursor<'_>) -> Option<Vec<String>> {
    if at.is_list() {
        return Some(at.items().iter().filter_map(text).collect());
    }
    let line = text(at)?;
    let found = split(&line)
        .map_err(|error| at.error_with(format!("failed to parse the command: {error}"), "use the list form"))
        .ok()?;
    // Reported at the key, because a command line may contain a password.
    if let Some(operator) = found.operator {
        at.warn_key(format!(
            "'{operator}' and the rest of the line are passed as arguments, while Docker Compose drops them: \
             quote it, or use sh -c to run a shell"
        ));
    }
    if found.has_continuation {
        at.warn_key("a backslash joins two lines, while Docker Compose passes the line break as an argument");
    }
    Some(found.words)
}

/// Reads `USER[:GROUP]`. Either part may be empty, as in `${UID}:${GID}` with unset variables.
pub(crate) fn user(at: &Cursor<'_>) -> Option<User> {
    let text = non_empty_text(at)?;
    let (user, group) = text.split_once(':').unwrap_or((&text, ""));
    if group.contains(':') {
        at.deferring().error_with(
            format!("invalid user '{text}'"),
            "use USER or USER:GROUP, as names or numeric IDs",
        );
        return None;
    }
    if user.is_empty() {
        at.warn_with(
            "the user before ':' is empty, so the container runs as root",
            "check for an unset variable",
        );
    }
    Some(User {
        user: if user.is_empty() { "0" } else { user }.to_string(),
        group: (!group.is_empty()).then(|| group.to_string()),
    })
}

/// Reads ulimits by name.
pub(crate) fn ulimits(at: &Cursor<'_>) -> BTreeMap<String, Ulimit> {
    let limit = |entry: &Cursor<'_>| {
        let name = entry.key().to_ascii_lowercase();
        if !ULIMITS.contains(&name.as_str()) {
            entry.error_key(
                format!("unknown ulimit '{name}'"),
                Some(format!("use one of: {}", ULIMITS.join(", "))),
            );
            return None;
        }
        if !entry.is_map() {
            scalar(entry)?;
            let both = integer(entry, -1, i64::MAX)?;
            return Some((name, Ulimit { soft: both, hard: both }));
        }
        entry.check_keys(keys::ULIMIT);
        let bound = |key: &str| entry.read(key, |at| integer(at, -1, i64::MAX));
        let (Some(soft), Some(hard)) = (bound("soft"), bound("hard")) else {
            entry.error_key("'soft' and 'hard' are required", None);
            return None;
        };
        let limit = Ulimit { soft, hard };
        if let Err(violations) = gantry_model::validate::ulimit(&limit) {
            entry.error_key(violations.to_string(), None);
        }
        Some((name, limit))
    };
    at.all_entries().iter().filter_map(limit).collect()
}
