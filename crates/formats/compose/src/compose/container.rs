//! The fields of a service that describe its container.

use gantry_model::Name;
use gantry_model::spec::{ContainerSpec, DataKind};

use super::process::{command_line, ulimits, user};
use super::scalar::{boolean, duration, integer, labels, non_empty_items, non_empty_text, pairs, parsed, size, texts};
use super::{Context, data, devices, environment, health, image, keys, logging, mounts, namespaces, resolver};
use crate::limits::SECCOMP_BYTES_MAX;
use crate::yaml::cursor::Cursor;

/// Reads the container of a service.
pub(crate) fn container(service: &Cursor<'_>, name: &Name, context: &Context<'_>) -> ContainerSpec {
    let mut container = ContainerSpec {
        image: image::name(service, name, context),
        environment: environment::environment(service, context).into(),
        labels: environment::label_files(service, context),
        mounts: mounts::mounts(service, context),
        image_mounts: mounts::image_mounts(service).into(),
        configs: data::data_mounts(service, DataKind::Config, context),
        secrets: data::data_mounts(service, DataKind::Secret, context),
        ..ContainerSpec::default()
    };
    container
        .labels
        .extend(service.read("labels", labels).unwrap_or_default());
    process(service, &mut container);
    let deferring = &service.deferring();
    security(service, &mut container, context);
    devices::devices(deferring, &mut container);
    namespaces::namespaces(deferring, &mut container);
    kernel(deferring, &mut container);
    resolver::resolver(deferring, &mut container);
    container
}

fn process(service: &Cursor<'_>, container: &mut ContainerSpec) {
    container.entrypoint = service.read("entrypoint", command_line);
    container.command = service.read("command", command_line);
    container.user = service.read("user", user).map(Box::new);
    container.group_add = service.read("group_add", texts).unwrap_or_default().into();
    container.working_dir = service.read("working_dir", non_empty_text);
    container.hostname = service.read("hostname", non_empty_text);
    container.domainname = service.read("domainname", non_empty_text);
    container.init = flag(service, "init");
    container.tty = flag(service, "tty");
    container.stdin_open = flag(service, "stdin_open");
    container.healthcheck = service.read("healthcheck", health::healthcheck).map(Box::new);
    container.stop_signal = service.read("stop_signal", signal);
    container.stop_grace_period = service.read("stop_grace_period", duration);
    container.log = service.read("logging", logging::logging).unwrap_or_default().into();
}

fn flag(service: &Cursor<'_>, key: &str) -> bool {
    service.read(key, boolean).unwrap_or(false)
}

/// Reads a signal number or name. Names are normalized to upper case with the `SIG` prefix.
fn signal(at: &Cursor<'_>) -> Option<String> {
    let text = non_empty_text(at)?;
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(text);
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    Some(format!("SIG{name}"))
}

fn security(service: &Cursor<'_>, container: &mut ContainerSpec, context: &Context<'_>) {
    container.privileged = flag(service, "privileged");
    container.read_only = flag(service, "read_only");
    let service = &service.deferring();
    container.cap_add = service.read("cap_add", capabilities).unwrap_or_default();
    container.cap_drop = service.read("cap_drop", capabilities).unwrap_or_default();
    if let Some(options) = service.get("security_opt") {
        for option in non_empty_items(&options) {
            security_option(&option, container, context);
        }
    }
    service.read("runtime", runtime);
}

/// Rejects other runtimes than the usual ones, because they may be sandboxes that the workload relies on.
fn runtime(at: &Cursor<'_>) -> Option<()> {
    match non_empty_text(at)?.as_str() {
        "runc" | "crun" | "youki" | "io.containerd.runc.v2" => {}
        "nvidia" => at.warn_ignored("request GPUs with 'gpus: all'"),
        other => at.error_with(
            format!("runtime '{other}' is not supported"),
            "remove it to use the built-in runtime, which isolates containers as runc does",
        ),
    }
    Some(())
}

fn security_option(at: &Cursor<'_>, container: &mut ContainerSpec, context: &Context<'_>) {
    let Some(text) = non_empty_text(at) else { return };
    match text.split_once(['=', ':']).unwrap_or((&text, "")) {
        ("no-new-privileges", "" | "true" | "True" | "TRUE" | "1") => container.no_new_privileges = true,
        ("no-new-privileges", "false" | "False" | "FALSE" | "0") => container.no_new_privileges = false,
        ("seccomp", "unconfined") => container.seccomp_unconfined = true,
        ("seccomp", "builtin") => {
            container.seccomp_unconfined = false;
            container.seccomp_profile = None;
        }
        ("seccomp", file) if !file.is_empty() => container.seccomp_profile = seccomp(at, file, context),
        ("apparmor", profile) if !profile.is_empty() => container.apparmor_profile = Some(profile.to_string()),
        ("systempaths", "unconfined") => container.system_paths_unconfined = true,
        ("label", "disable") | ("disable", "") | ("systempaths", "confined") | ("writable-cgroups", "false") => {}
        ("label", _) => at.warn(format!("'{text}' has no effect: SELinux labels are not applied")),
        ("writable-cgroups", _) => at.warn(format!(
            "'{text}' has no effect: only privileged containers can write to cgroups"
        )),
        _ => at.error_with(
            format!("invalid security option '{text}'"),
            "use no-new-privileges, seccomp:FILE, seccomp:unconfined, apparmor:PROFILE or systempaths=unconfined",
        ),
    }
}

/// Inlines the profile's content, because nodes do not have the file.
fn seccomp(at: &Cursor<'_>, file: &str, context: &Context<'_>) -> Option<String> {
    let path = crate::files::resolve(file, &context.options.base_dir);
    let bytes = match context.files.read(&path) {
        Ok(bytes) => bytes,
        Err(error) => {
            at.error_reading(&path, error);
            return None;
        }
    };
    if bytes.len() > SECCOMP_BYTES_MAX {
        at.error(format!(
            "'{}' exceeds the limit of {SECCOMP_BYTES_MAX} bytes",
            path.display()
        ));
        return None;
    }
    match serde_json::from_slice::<serde_json::Value>(&bytes) {
        Ok(profile) if profile.is_object() => Some(profile.to_string()),
        Ok(_) | Err(_) => {
            at.error_with(
                format!("invalid seccomp profile '{}'", path.display()),
                "use a profile in Docker's JSON format",
            );
            None
        }
    }
}

/// Reads capabilities, normalized to upper case without the `CAP_` prefix.
fn capabilities(at: &Cursor<'_>) -> Option<Vec<String>> {
    let capability = |item: &Cursor<'_>| {
        let text = non_empty_text(item)?.to_ascii_uppercase();
        let name = text.strip_prefix("CAP_").unwrap_or(&text);
        if !name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_') {
            item.error(format!("invalid capability '{text}'"));
            return None;
        }
        Some(name.to_string())
    };
    Some(non_empty_items(at).iter().filter_map(capability).collect())
}

fn kernel(service: &Cursor<'_>, container: &mut ContainerSpec) {
    container.ulimits = service.read_or_default("ulimits", ulimits).into();
    container.shm_size = service.read("shm_size", size);
    container.writable_layer_limit = service.read("storage_opt", |at| {
        at.check_options(keys::STORAGE_OPT);
        at.read("size", parsed)
    });
    let adjustment = service.read("oom_score_adj", |at| integer(at, -1000, 1000));
    container.oom_score_adj = adjustment.and_then(|value| i32::try_from(value).ok());
    if let Some(at) = service.get("sysctls") {
        for (key, value) in pairs(&at) {
            match value {
                Some(value) => {
                    container.sysctls.insert(key, value);
                }
                None => at.error(format!("'{key}' has no value")),
            }
        }
    }
}
