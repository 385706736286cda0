//! Parses the values of `docker run` options. Most of them have the same syntax in the API, so `gantry run` and the API share this.
//!
//! **Invariant:** nothing here reads a file or depends on the working directory, because a daemon calls it for its clients.
//! **Invariant:** an error gives the option, the value, the reason and a hint.

pub mod mounts;
pub mod ports;

use gantry_model::container::Link;
use gantry_model::spec::{
    ContainerSpec, LogLimits, NamespaceMode, Resources, RestartCondition, RestartPolicy, User, UserNamespace,
};
use gantry_model::{ApiError, MilliCpu};

/// The Container Device Interface (CDI) kind of GPUs.
const GPU_CLASS: &str = "nvidia.com/gpu";

/// The kernel's default period of a CPU quota, in microseconds.
const CPU_PERIOD_DEFAULT_US: u64 = 100_000;

/// Returns the error for an invalid option value.
pub fn invalid(option: &str, value: &str, reason: impl std::fmt::Display, hint: &str) -> ApiError {
    ApiError::invalid(format!("{option} {value}"), reason.to_string()).hint(hint)
}

/// Returns the warning for the settings that a node with cgroup v2 discards; `None` if there are none.
#[must_use]
pub const fn cgroup_v2_warning(resources: &Resources) -> Option<&'static str> {
    match (resources.memory_swappiness.is_some(), resources.oom_kill_disable) {
        (true, true) => Some("with cgroup v2, the memory swappiness has no effect and the OOM killer stays enabled"),
        (true, false) => Some("with cgroup v2, the memory swappiness has no effect"),
        (false, true) => Some("with cgroup v2, the OOM killer stays enabled"),
        (false, false) => None,
    }
}

/// Parses `USER[:GROUP]`.
pub fn user(text: &str) -> Result<User, ApiError> {
    let (user, group) = match text.split_once(':') {
        Some((user, group)) => (user, Some(group.to_string())),
        None => (text, None),
    };
    // As in Docker, `web:` means user web with its default group.
    let group = group.filter(|group| !group.is_empty());
    if user.is_empty() {
        return Err(invalid(
            "--user",
            text,
            "missing user",
            "use USER or USER:GROUP, as names or numeric IDs",
        ));
    }
    Ok(User {
        user: user.to_string(),
        group,
    })
}

/// Returns the policy and whether an explicit stop persists across agent restarts. Backoff is as in Docker: 100 ms,
/// doubling up to 1 min.
pub fn restart(text: &str) -> Result<(RestartPolicy, bool), ApiError> {
    let policy = |condition, max_attempts| RestartPolicy {
        condition,
        max_attempts,
        ..RestartPolicy::default()
    };
    let (word, max) = match text.split_once(':') {
        Some((word, max)) => (word, Some(max)),
        None => (text, None),
    };
    let hint = "use no, on-failure, on-failure:MAX, always or unless-stopped";
    match (word, max) {
        ("no", None) => Ok((policy(RestartCondition::None, None), false)),
        ("always", None) => Ok((policy(RestartCondition::Any, None), false)),
        ("unless-stopped", None) => Ok((policy(RestartCondition::Any, None), true)),
        ("on-failure", None) => Ok((policy(RestartCondition::OnFailure, None), false)),
        ("on-failure", Some(max)) => {
            let max = max
                .parse()
                .map_err(|_| invalid("--restart", text, format!("invalid retry count '{max}'"), hint))?;
            // In Docker, 0 means unlimited.
            Ok((
                policy(RestartCondition::OnFailure, Some(max).filter(|max| *max > 0)),
                false,
            ))
        }
        ("no" | "always" | "unless-stopped", Some(_)) => Err(invalid(
            "--restart",
            text,
            "only on-failure accepts a retry count",
            hint,
        )),
        _ => Err(invalid("--restart", text, "invalid restart policy", hint)),
    }
}

/// Parses a line for `/etc/hosts`: `NAME:ADDRESS`.
pub fn host(text: &str) -> Result<(String, String), ApiError> {
    let hint = "use NAME:ADDRESS, such as db:10.0.0.5 or host:host-gateway";
    let (name, address) = text
        .split_once(['=', ':'])
        .filter(|(name, address)| !name.is_empty() && !address.is_empty())
        .ok_or_else(|| invalid("--add-host", text, "invalid host mapping", hint))?;
    let plain = address.trim_start_matches('[').trim_end_matches(']');
    if address != "host-gateway" && plain.parse::<std::net::IpAddr>().is_err() {
        return Err(invalid(
            "--add-host",
            text,
            format!("invalid IP address '{address}'"),
            hint,
        ));
    }
    Ok((name.to_string(), plain.to_string()))
}

/// Parses `CONTAINER[:ALIAS]`, or `/CONTAINER:/PARENT/ALIAS` as Docker's inspect shows it.
#[must_use]
pub fn link(text: &str) -> Link {
    let (container, alias) = text.split_once(':').unwrap_or((text, text));
    Link {
        container: container.trim_start_matches('/').to_string(),
        alias: alias.rsplit('/').next().unwrap_or(alias).to_string(),
    }
}

/// Returns the CPU limit for a quota per period, both in microseconds. A quota of 0 or less is no limit.
#[must_use]
pub fn cpu_quota(quota_us: i64, period_us: Option<u64>) -> Option<MilliCpu> {
    let quota_us = u64::try_from(quota_us).ok().filter(|quota| *quota > 0)?;
    let period_us = period_us.unwrap_or(CPU_PERIOD_DEFAULT_US).max(1);
    Some(MilliCpu((quota_us.saturating_mul(1000) / period_us).max(1)))
}

/// Sets the modes of the PID, IPC, UTS and cgroup namespaces, in this order.
pub fn set_namespaces(
    container: &mut ContainerSpec,
    [pid, ipc, uts, cgroup]: [Option<&str>; 4],
) -> Result<(), ApiError> {
    let read = |option, text: Option<&str>, words: &[&str]| match text {
        Some(text) => mode(option, text, words),
        None => Ok(NamespaceMode::Private),
    };
    container.pid = read("--pid", pid, &["host", "container", "private"])?.into();
    container.ipc = read("--ipc", ipc, &["private", "shareable", "none", "host", "container"])?.into();
    container.uts = read("--uts", uts, &["host", "private"])?.into();
    container.cgroup = read("--cgroupns", cgroup, &["host", "private"])?.into();
    Ok(())
}

fn mode(option: &str, text: &str, words: &[&str]) -> Result<NamespaceMode, ApiError> {
    let (word, name) = match text.split_once(':') {
        Some((word, name)) => (word, Some(name)),
        None => (text, None),
    };
    let to_error = |reason: &str| {
        let shown: Vec<String> = words
            .iter()
            .map(|word| {
                if *word == "container" {
                    "container:NAME".to_string()
                } else {
                    (*word).to_string()
                }
            })
            .collect();
        Err(invalid(option, text, reason, &format!("use {}", shown.join(", "))))
    };
    if !words.contains(&word) {
        return to_error("invalid namespace mode");
    }
    match (word, name) {
        ("container", Some(name)) if !name.is_empty() => Ok(NamespaceMode::Container(name.to_string())),
        ("container", _) => to_error("missing container name"),
        (_, Some(_)) => to_error("this mode does not take a name"),
        ("host", None) => Ok(NamespaceMode::Host),
        ("shareable", None) => Ok(NamespaceMode::Shareable),
        ("none", None) => Ok(NamespaceMode::None),
        _ => Ok(NamespaceMode::Private),
    }
}

/// Parses `host`, `auto` or `auto:size=COUNT`.
pub fn userns(text: &str) -> Result<UserNamespace, ApiError> {
    let hint = "use host, auto or auto:size=65536";
    match text.split_once(":size=") {
        None if text == "host" => Ok(UserNamespace::Node),
        None if text == "auto" => Ok(UserNamespace::Auto { size: None }),
        Some(("auto", size)) => match size.parse() {
            Ok(size @ 1..) => Ok(UserNamespace::Auto { size: Some(size) }),
            _ => Err(invalid(
                "--userns",
                text,
                format!("invalid id range size '{size}'"),
                hint,
            )),
        },
        _ => Err(invalid("--userns", text, "invalid user namespace mode", hint)),
    }
}

/// Returns the name of a capability in upper case, without `CAP_`.
pub fn capability(name: &str) -> String {
    let upper = name.to_ascii_uppercase();
    upper.strip_prefix("CAP_").unwrap_or(&upper).to_string()
}

/// Returns the CDI names for `all`, a count, or `device=ID,ID`.
pub fn gpus(text: &str) -> Result<Vec<String>, ApiError> {
    let plain = text.trim_matches('"');
    if plain == "all" {
        return Ok(vec![format!("{GPU_CLASS}=all")]);
    }
    if let Ok(count @ 1..) = plain.parse::<u32>() {
        return Ok((0..count).map(|index| format!("{GPU_CLASS}={index}")).collect());
    }
    match plain.strip_prefix("device=") {
        Some(ids) if !ids.is_empty() => Ok(ids.split(',').map(|id| format!("{GPU_CLASS}={id}")).collect()),
        _ => Err(invalid(
            "--gpus",
            text,
            "invalid GPU request",
            "use all, a count, or device=ID,ID",
        )),
    }
}

/// Applies a security option. The value of `seccomp` is the profile itself, not a path.
pub fn security(container: &mut ContainerSpec, text: &str) -> Result<(), ApiError> {
    let (key, value) = text.split_once(['=', ':']).unwrap_or((text, ""));
    match (key, value) {
        ("no-new-privileges", "" | "true") => container.no_new_privileges = true,
        ("no-new-privileges", "false") => container.no_new_privileges = false,
        ("seccomp", "unconfined") => container.seccomp_unconfined = true,
        ("seccomp", "builtin") => container.seccomp_profile = None,
        ("seccomp", profile) if !profile.is_empty() => {
            if let Err(error) = serde_json::from_str::<serde_json::Value>(profile) {
                let reason = format!("invalid JSON in the seccomp profile: {error}");
                let hint = "use a seccomp profile in Docker's format";
                return Err(invalid("--security-opt", key, reason, hint));
            }
            container.seccomp_profile = Some(profile.to_string());
        }
        ("apparmor", profile) if !profile.is_empty() => container.apparmor_profile = Some(profile.to_string()),
        // SELinux labels are accepted and ignored.
        ("label", _) => {}
        ("systempaths", "unconfined") => container.system_paths_unconfined = true,
        _ => {
            let hint =
                "use no-new-privileges, seccomp=FILE, seccomp=unconfined, apparmor=PROFILE or systempaths=unconfined";
            return Err(invalid("--security-opt", text, "invalid security option", hint));
        }
    }
    Ok(())
}

/// Parses a log driver with its `KEY=VALUE` options.
pub fn log_limits(driver: &str, options: &[String]) -> Result<LogLimits, ApiError> {
    if let Some(mut log) = LogLimits::of_driver(driver) {
        for text in options {
            let (key, value) = text.split_once('=').unwrap_or((text, ""));
            let outcome = log.set_driver_option(key, value);
            outcome.map_err(|reason| invalid("--log-opt", text, reason, "correct or remove the option"))?;
        }
        return Ok(log);
    }
    if !matches!(driver, "local" | "json-file") {
        let reason = "unsupported log driver: logs are stored on the node and read with `gantry logs`";
        let hint = "use local, json-file, journald or syslog";
        return Err(invalid("--log-driver", driver, reason, hint));
    }
    let mut log = LogLimits::default();
    options.iter().try_for_each(|text| set_file_option(&mut log, text))?;
    Ok(log)
}

fn set_file_option(limits: &mut LogLimits, text: &str) -> Result<(), ApiError> {
    let to_error = |reason: String| invalid("--log-opt", text, reason, "use max-size=10m or max-file=3");
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    match key {
        "max-size" => {
            let size = value.parse().map_err(|error| to_error(format!("{error}")))?;
            limits.size_max = Some(size);
        }
        "max-file" => {
            let count = value.parse().ok().filter(|count| *count > 0);
            limits.files_max = Some(count.ok_or_else(|| to_error(format!("invalid file count '{value}'")))?);
        }
        // These affect Docker's file format. Here only `gantry logs` reads the files.
        "compress" | "mode" | "max-buffer-size" => {}
        // These add per-line metadata that is already available from the container.
        "tag" | "labels" | "labels-regex" | "env" | "env-regex" => {}
        _ => return Err(to_error("unknown option for file-based log drivers".to_string())),
    }
    Ok(())
}
