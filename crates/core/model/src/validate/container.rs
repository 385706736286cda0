//! Rules for one container: process, mounts, devices and kernel settings.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Violations;
use super::field::{Field, collect};
use crate::limits::{ARGUMENT_BYTES_MAX, ITEMS_MAX, PATH_BYTES_MAX, RULES_MAX};
use crate::spec::{
    ContainerSpec, DataMount, Delivery, EnvVar, Expansion, HOST_LENGTH_MAX, HealthCheck, HealthTest, Mount, MountKind,
    PodField, ProjectMount, Ulimit, ValueSource,
};
use crate::{ImageReference, signal};

/// Largest file mode: permissions with the set-user-id, set-group-id and sticky bits.
const MODE_MAX: u32 = 0o7777;

/// Log files that a node keeps per container; rotation renames each of them.
const LOG_FILES_MAX: u32 = 10_000;

/// Image mounts per container; each may need a pull, and is a mount on the node.
const IMAGE_MOUNTS_MAX: usize = 32;

pub(super) fn check_container(at: Field<'_>, container: &ContainerSpec) {
    if let Err(error) = container.image.parse::<ImageReference>() {
        at.key("image").reject(error);
    }
    check_settings(at, container);
}

/// Checks everything except the image.
pub(super) fn check_settings(at: Field<'_>, container: &ContainerSpec) {
    process(at, container);
    names(at, container);
    kernel(at, container);
    let mut targets = MountTargets::default();
    at.key("mounts").list(&container.mounts, ITEMS_MAX, |at, entry| {
        targets.check(at, &entry.target);
        mount(at, entry);
    });
    at.key("project_mounts")
        .list(&container.project_mounts, ITEMS_MAX, |at, mount| {
            if let Some(target) = mount.target() {
                targets.check(at, target);
            }
            project_mount(at, mount);
        });
    at.key("image_mounts")
        .list(&container.image_mounts, IMAGE_MOUNTS_MAX, |at, mount| {
            target(at.key("target"), &mount.target);
            targets.check(at, &mount.target);
            if let Err(error) = mount.image.parse::<ImageReference>() {
                at.key("image").reject(error);
            }
            if let Some(path) = &mount.subpath {
                check_subpath(at.key("subpath"), path);
            }
        });
    at.key("configs").list(&container.configs, ITEMS_MAX, data_mount);
    at.key("secrets").list(&container.secrets, ITEMS_MAX, data_mount);
    if let Some(check) = &container.healthcheck {
        health(at.key("healthcheck"), check);
    }
    at.key("log").key("size_max").size(container.log.size_max);
    at.key("log")
        .key("files_max")
        .at_most(container.log.files_max, LOG_FILES_MAX);
    if let Some(driver) = &container.log.driver
        && let Err(reason) = driver.settings()
    {
        at.key("log").key("driver").reject(reason.to_string());
    }
}

/// The mount targets of one container.
#[derive(Debug, Default)]
pub struct MountTargets(BTreeSet<String>);

impl MountTargets {
    /// Adds a target.
    ///
    /// # Errors
    /// When the path is not a valid target, or is in use.
    pub fn add(&mut self, path: &str) -> Result<(), Violations> {
        collect(|root| target(root, path))?;
        collect(|root| self.check(root, path))
    }

    pub(super) fn check(&mut self, at: Field<'_>, path: &str) {
        if !self.0.insert(path.trim_end_matches('/').to_string()) {
            at.reject(format_args!("duplicate mount target '{path}'"));
        }
    }
}

fn project_mount(at: Field<'_>, mount: &ProjectMount) {
    at.key("source").length(mount.source.len(), PATH_BYTES_MAX);
    if let Some(Err(error)) = mount.image().map(|image| image.parse::<crate::Digest>()) {
        at.key("image").reject(error);
    }
    match &mount.delivery {
        Delivery::Copy { target, .. } => at.key("target").absolute_path(target),
        Delivery::Bind { path, .. } => at.key("path").absolute_path(path),
        Delivery::Seed { .. } => {}
    }
}

pub(super) fn arguments(at: Field<'_>, arguments: &[String]) {
    at.list(arguments, ITEMS_MAX, |at, argument| {
        at.length(argument.len(), ARGUMENT_BYTES_MAX)
    });
}

fn process(at: Field<'_>, container: &ContainerSpec) {
    arguments(
        at.key("entrypoint"),
        container.entrypoint.as_deref().unwrap_or_default(),
    );
    arguments(at.key("command"), container.command.as_deref().unwrap_or_default());
    environment(at, container);
    if let Some(user) = &container.user {
        at.key("user").identifier(&user.user);
    }
    if let Some(directory) = &container.working_dir {
        at.key("working_dir").absolute_path(directory);
    }
    if let Some(signal) = container
        .stop_signal
        .as_ref()
        .filter(|name| signal::number(name).is_none())
    {
        at.key("stop_signal").reject_with(
            format_args!("invalid signal '{signal}'"),
            "use a name such as SIGTERM or a number",
        );
    }
    at.key("stop_grace_period").duration(container.stop_grace_period);
}

fn environment(at: Field<'_>, container: &ContainerSpec) {
    at.key("env_from").list(&container.env_from, RULES_MAX, |at, source| {
        if source.prefix.contains('=') {
            at.key("prefix").reject("must not contain '='");
        }
    });
    let at = at.key("environment");
    for EnvVar { name, value } in container.environment.iter() {
        if name.is_empty() {
            at.reject("a variable name must not be empty");
        }
        if container.expansion == Expansion::Variables && name.contains('=') {
            at.reject("a variable name must not contain '='");
        }
        let bytes = name.len() + 1 + value.text().map_or(0, str::len);
        at.key(name).length(bytes, ARGUMENT_BYTES_MAX);
    }
    for source in container.environment.sources() {
        if let ValueSource::Field(field) = source {
            check_field(at, field);
        }
    }
}

pub(super) fn check_field(at: Field<'_>, field: &PodField) {
    if let PodField::NodeCpu(0) | PodField::NodeMemory(0) | PodField::NodeDisk(0) = field {
        at.reject("the divisor must not be 0");
    }
}

/// Checks the values written to `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf`.
fn names(at: Field<'_>, container: &ContainerSpec) {
    for (key, name) in [("hostname", &container.hostname), ("domainname", &container.domainname)] {
        if let Some(name) = name.as_ref().filter(|name| !is_host_name(name)) {
            at.key(key).reject(format_args!("invalid host name '{name}'"));
        }
    }
    let address = |at: Field<'_>, text: &str| {
        if text.parse::<IpAddr>().is_err() {
            at.reject(format_args!("invalid IP address '{text}'"));
        }
    };
    at.key("dns")
        .list(&container.dns, ITEMS_MAX, |at, server| address(at, server));
    at.key("extra_hosts")
        .list(&container.extra_hosts, ITEMS_MAX, |at, (name, value)| {
            if name.is_empty() || name.contains(char::is_whitespace) {
                at.reject(format_args!("invalid host name '{name}'"));
            }
            if value != "host-gateway" {
                address(at, value);
            }
        });
}

/// A host name of RFC 1123 (underscores are tolerated), or a template that becomes one per replica.
fn is_host_name(text: &str) -> bool {
    let label = |label: &str| {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        (1..=63).contains(&label.len()) && label.bytes().all(allowed) && !label.starts_with('-')
    };
    let relative = text.strip_suffix('.').unwrap_or(text);
    text.len() <= HOST_LENGTH_MAX && (text.contains("{{") || relative.split('.').all(label))
}

fn kernel(at: Field<'_>, container: &ContainerSpec) {
    let ulimits = at.key("ulimits");
    for (name, limit) in container.ulimits.iter() {
        check_ulimit(ulimits.key(name), limit);
    }
    at.key("shm_size").size(container.shm_size);
    at.key("writable_layer_limit").size(container.writable_layer_limit);
    at.key("oom_score_adj")
        .within(container.oom_score_adj, -1000..=1000_i32);
    at.key("devices").list(&container.devices, ITEMS_MAX, |at, device| {
        at.key("source").absolute_path(&device.source);
        at.key("target").absolute_path(&device.target);
    });
}

/// Checks one resource limit of a process.
///
/// # Errors
/// When a value is below -1, or the soft limit is above the hard limit.
pub fn ulimit(limit: &Ulimit) -> Result<(), Violations> {
    collect(|root| check_ulimit(root, limit))
}

fn check_ulimit(at: Field<'_>, limit: &Ulimit) {
    let soft = limit.soft;
    let hard = limit.hard;
    at.within(soft.min(hard), -1..=i64::MAX);
    if hard >= 0 && (soft > hard || soft < 0) {
        at.reject(format_args!("the soft limit {soft} is above the hard limit {hard}"));
    }
}

pub(super) fn target(at: Field<'_>, target: &str) {
    if !target.starts_with('/') || target.trim_end_matches('/').is_empty() {
        at.reject(format_args!("target '{target}' must be an absolute path other than /"));
    }
    at.length(target.len(), PATH_BYTES_MAX);
}

fn mount(at: Field<'_>, mount: &Mount) {
    target(at.key("target"), &mount.target);
    if let MountKind::Bind { source, subpath, .. } = &mount.kind {
        at.key("source").absolute_path(source);
        check_subpath(at.key("subpath"), subpath.as_deref().unwrap_or_default());
    }
    if let MountKind::Tmpfs { size, mode, .. } = &mount.kind {
        at.key("size").size(*size);
        at.key("mode").at_most(*mode, MODE_MAX);
    }
    let MountKind::Volume { node_name, subpath, .. } = &mount.kind else {
        return;
    };
    if let Some(name) = node_name {
        // It names a directory on the node.
        at.key("node_name").identifier(name);
        if name.contains('/') || name.starts_with('.') {
            at.key("node_name").reject(format_args!("invalid volume name '{name}'"));
        }
    }
    if let Some(path) = subpath {
        check_subpath(at.key("subpath"), path);
    }
}

/// Checks the subpath of a volume mount.
///
/// # Errors
/// When it is too long or leads out of the volume.
pub fn volume_subpath(path: &str) -> Result<(), Violations> {
    collect(|root| check_subpath(root, path))
}

pub(super) fn check_subpath(at: Field<'_>, path: &str) {
    at.length(path.len(), PATH_BYTES_MAX);
    if path.starts_with('/') || path.split('/').any(|part| part == "..") {
        at.reject(format_args!("'{path}' must be a path inside the volume"));
    }
}

fn data_mount(at: Field<'_>, mount: &DataMount) {
    target(at.key("target"), &mount.target);
    at.key("mode").at_most(mount.mode, MODE_MAX);
    if let crate::spec::DataItems::Key(key) = &mount.items {
        super::object::check_data_key(at.key("items").key("key"), key);
    }
}

fn health(at: Field<'_>, check: &HealthCheck) {
    for (key, duration) in [
        ("interval", check.interval),
        ("timeout", check.timeout),
        ("start_period", check.start_period),
        ("start_interval", check.start_interval),
    ] {
        at.key(key).duration(duration);
    }
    match &check.test {
        // Zero means the image's value.
        HealthTest::Disabled | HealthTest::Image => return,
        HealthTest::Exec(command) if command.is_empty() => at.key("test").reject("the command must not be empty"),
        HealthTest::Exec(command) => arguments(at.key("test").key("exec"), command),
        HealthTest::Shell(line) => at.key("test").key("shell").length(line.len(), ARGUMENT_BYTES_MAX),
    }
    for (key, duration) in [("interval", check.interval), ("timeout", check.timeout)] {
        if duration.0 == 0 {
            at.key(key).reject("must be at least 1ms");
        }
    }
}
