//! `healthcheck` in all its forms.

use gantry_model::DurationMs;
use gantry_model::spec::{HealthCheck, HealthTest};

use super::keys;
use super::scalar::{boolean, count, duration, text};
use crate::yaml::cursor::Cursor;

/// Reads a health check. As in Docker, omitted or zero values take the defaults. Without `test`, the image's check runs
/// with these timings.
pub(crate) fn healthcheck(at: &Cursor<'_>) -> Option<HealthCheck> {
    if !at.check_keys(keys::HEALTHCHECK) {
        at.error_type("a mapping");
        return None;
    }
    if at.read("disable", boolean) == Some(true) {
        return Some(HealthCheck::with_defaults(HealthTest::Disabled));
    }
    let mut check = match at
        .get("test")
        .filter(|test| !test.is_list() || !test.items().is_empty())
    {
        Some(test_at) => HealthCheck::with_defaults(test(&test_at)?),
        None => HealthCheck::inherit_from_image(),
    };
    let set = |key: &str, into: &mut DurationMs| {
        if let Some(value) = at.read(key, duration).filter(|value| *value != DurationMs::ZERO) {
            *into = value;
        }
    };
    set("interval", &mut check.interval);
    set("timeout", &mut check.timeout);
    set("start_period", &mut check.start_period);
    set("start_interval", &mut check.start_interval);
    if let Some(retries) = at.read("retries", count).filter(|retries| *retries > 0) {
        check.retries = retries;
    }
    Some(check)
}

fn test(at: &Cursor<'_>) -> Option<HealthTest> {
    if !at.is_list() {
        return text(at).map(HealthTest::Shell);
    }
    let words: Vec<String> = at.items().iter().filter_map(text).collect();
    match words.split_first().map(|(first, rest)| (first.as_str(), rest)) {
        Some(("NONE", _)) => Some(HealthTest::Disabled),
        Some(("CMD", arguments @ [_, ..])) => Some(HealthTest::Exec(arguments.to_vec())),
        Some(("CMD-SHELL", [line])) => Some(HealthTest::Shell(line.clone())),
        Some(("CMD-SHELL", arguments @ [line, ..])) => {
            at.warn_with(
                format!("the shell runs only '{line}': as in Docker, the other items are its positional parameters"),
                "write the command as one string, or use CMD",
            );
            let shell = ["/bin/sh", "-c"].map(String::from);
            Some(HealthTest::Exec([&shell[..], arguments].concat()))
        }
        other => {
            let lacks_command = matches!(other, Some(("CMD" | "CMD-SHELL", _)));
            let at = if lacks_command { at.deferring() } else { *at };
            at.error_with(
                "invalid health check test",
                "use [CMD, program, argument…], [CMD-SHELL, line] or [NONE]",
            );
            None
        }
    }
}
