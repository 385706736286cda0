//! The probes of a container, and its `post_start` and `pre_stop` hooks.

use gantry_model::spec::{ExecHook, Hook, Hooks, HttpGet, Probe, ProbeAction, Probes, Replication};

use super::process::{command_line, user};
use super::scalar::{boolean, count, integer, non_empty_text, pairs, parsed, text};
use super::{Context, environment, keys};
use crate::yaml::cursor::Cursor;
use crate::yaml::support::Key;

/// Reads `probes`.
pub(crate) fn probes(at: &Cursor<'_>) -> Probes {
    at.check_keys(keys::PROBES);
    Probes {
        startup: at.read("startup", probe),
        readiness: at.read("readiness", probe),
        liveness: at.read("liveness", probe),
    }
}

fn probe(at: &Cursor<'_>) -> Option<Probe> {
    if !at.check_keys(keys::PROBE) {
        return None;
    }
    let action = match one_of(at, &["exec", "http", "tcp", "grpc"])? {
        "exec" => ProbeAction::Exec(at.read("exec", command_line)?),
        "http" => ProbeAction::Http(at.read("http", http)?),
        "tcp" => ProbeAction::Tcp {
            host: None,
            port: at.read("tcp", |at| port(at, keys::PROBE_TCP))?,
        },
        _ => at.read("grpc", |at| {
            Some(ProbeAction::Grpc {
                port: port(at, keys::PROBE_GRPC)?,
                service: at.read("service", text).unwrap_or_default(),
            })
        })?,
    };
    Some(with_timings(at, Probe::with_defaults(action)))
}

/// Reads the commands in `stateful`, if there are any.
pub(crate) fn replication(at: &Cursor<'_>) -> Option<Box<Replication>> {
    let replication = Replication {
        role: at.read("role", role_probe),
        can_stop: at.read("can_stop", required_command).unwrap_or_default(),
        switchover: at.read("switchover", required_command).unwrap_or_default(),
        member_lost: at.read("member_lost", required_command).unwrap_or_default(),
    };
    (replication != Replication::default()).then(|| Box::new(replication))
}

/// Reads the `exec` or the `http` of a mapping whose result is a number.
pub(crate) fn metric_action(at: &Cursor<'_>) -> Option<ProbeAction> {
    match one_of(at, &["exec", "http"])? {
        "exec" => at.read("exec", required_command).map(ProbeAction::Exec),
        _ => at.read("http", http).map(ProbeAction::Http),
    }
}

fn required_command(at: &Cursor<'_>) -> Option<Vec<String>> {
    let words = command_line(at)?;
    if words.is_empty() {
        at.error_with("the command is empty", "name a program, or remove the key");
    }
    if let Some(prefix @ ("CMD" | "CMD-SHELL")) = words.first().map(String::as_str) {
        at.error_with(
            format!("'{prefix}' is only understood in the test of a health check"),
            "begin with the program, or with `sh, -c` for a shell",
        );
    }
    Some(words)
}

fn role_probe(at: &Cursor<'_>) -> Option<Probe> {
    if !at.check_keys(keys::ROLE_PROBE) {
        return None;
    }
    if at.get("exec").is_none() {
        at.error_key("'exec' is missing", None);
    }
    let action = ProbeAction::Exec(at.read("exec", required_command)?);
    Some(with_timings(at, Replication::role_probe(action)))
}

fn with_timings(at: &Cursor<'_>, default: Probe) -> Probe {
    Probe {
        initial_delay: at.read("initial_delay", parsed).unwrap_or(default.initial_delay),
        period: at.read("period", parsed).unwrap_or(default.period),
        timeout: at.read("timeout", parsed).unwrap_or(default.timeout),
        success_threshold: at.read("success_threshold", count).unwrap_or(default.success_threshold),
        failure_threshold: at.read("failure_threshold", count).unwrap_or(default.failure_threshold),
        ..default
    }
}

/// Returns the one of `keys` that the mapping has.
fn one_of(at: &Cursor<'_>, keys: &[&'static str]) -> Option<&'static str> {
    let mut present = keys.iter().copied().filter(|key| at.get(key).is_some());
    let found = present.next().filter(|_| present.next().is_none());
    if found.is_none() {
        at.error_key(format!("expected exactly one of {}", keys.join(", ")), None);
    }
    found
}

/// Checks the keys of a network action and reads its port.
fn port(at: &Cursor<'_>, table: &[Key]) -> Option<u16> {
    if !at.check_keys(table) {
        return None;
    }
    if at.get("port").is_none() {
        at.error_key("'port' is missing", None);
    }
    u16::try_from(at.read("port", |at| integer(at, 1, u16::MAX.into()))?).ok()
}

fn http(at: &Cursor<'_>) -> Option<HttpGet> {
    let port = port(at, keys::PROBE_HTTP)?;
    let headers = at.get("headers").map(|at| pairs(&at)).unwrap_or_default();
    Some(HttpGet {
        port,
        path: at.read("path", text).unwrap_or_else(|| "/".to_string()),
        tls: at.read("tls", boolean).unwrap_or(false),
        headers: headers
            .into_iter()
            .map(|(name, value)| (name, value.unwrap_or_default()))
            .collect(),
        ..HttpGet::default()
    })
}

/// Reads `post_start` and `pre_stop` of a service or sidecar.
pub(crate) fn hooks(service: &Cursor<'_>, context: &Context<'_>) -> Hooks {
    let list = |key: &str| -> Vec<Hook> {
        let hooks = service.read(key, |at| {
            Some(at.items().iter().filter_map(|at| hook(at, context)).collect())
        });
        hooks.unwrap_or_default()
    };
    Hooks {
        post_start: list("post_start"),
        pre_stop: list("pre_stop"),
    }
}

pub(crate) fn hook(at: &Cursor<'_>, context: &Context<'_>) -> Option<Hook> {
    if !at.check_keys(keys::HOOK) && !at.is_null() {
        return None;
    }
    if let Some(extension) = at.get("x-gantry") {
        for entry in at.entries() {
            entry.error_key(format!("'{}' cannot be combined with 'x-gantry'", entry.key()), None);
        }
        if !extension.check_keys(keys::X_GANTRY_HOOK) {
            return None;
        }
        return match one_of(&extension, &["http", "sleep"])? {
            "http" => extension.read("http", http).map(Hook::Http),
            _ => extension.read("sleep", parsed).map(Hook::Sleep),
        };
    }
    if at.get("command").is_none() {
        at.error("'command' is missing");
    }
    let variables = environment::environment(at, context).into_iter();
    Some(Hook::Exec(ExecHook {
        command: at.read("command", command_line)?,
        user: at.read("user", user),
        privileged: at.read("privileged", boolean).unwrap_or(false),
        working_dir: at.read("working_dir", non_empty_text),
        environment: variables.filter_map(|(name, value)| Some((name, value?))).collect(),
    }))
}
