//! Rules for a replica template: container names and order, probes, hooks and shared volumes.

use std::collections::BTreeSet;

use super::container::{MountTargets, arguments, check_container, check_settings, check_subpath, target};
use super::csi::check_inline_volume;
use super::field::Field;
use super::object::check_labels;
use super::projection::{check_identity, check_projection, check_references};
use super::resources::check_resources;
use crate::limits::{
    ARGUMENT_BYTES_MAX, CONTAINERS_MAX, DURATION_MAX, HOOKS_MAX, IDENTIFIER_BYTES_MAX, ITEMS_MAX, PATH_BYTES_MAX,
};
use crate::spec::{
    Container, EndpointMode, ExecHook, FileKey, HealthTest, Hook, HttpGet, JoinKind, JoinSource, Mode, Probe,
    ProbeAction, ReplicaTemplate, Replication, ServiceSpec,
};
use crate::{ByteSize, DurationMs, Name};

/// The shortest period of a probe, which bounds the work that a spec can cause in an agent.
const PERIOD_MIN: DurationMs = DurationMs(100);

/// Joins per container; each is resolved at every start.
const JOINS_MAX: usize = 64;

/// Exit codes in a set. A process has no more.
const EXIT_CODES_MAX: usize = 256;

pub(super) fn check_template(at: Field<'_>, spec: &ServiceSpec) {
    let template = &spec.template;
    check_labels(at.key("labels"), &template.labels);
    at.key("drain_timeout").duration(template.drain_timeout);
    at.key("readiness_gates")
        .list(&template.readiness_gates, ITEMS_MAX, |at, gate| {
            at.length(gate.len(), PATH_BYTES_MAX);
        });
    check_identity(at.key("identity"), &template.identity);
    check_references(at, template);
    if let Some(commands) = &template.replication {
        replication(at.key("replication"), commands, spec);
    }
    if let Some(resources) = &template.resources {
        check_resources(at.key("resources"), resources);
        if !spec.behavior.containers_share_limits {
            at.key("resources").reject("requires behavior.containers_share_limits");
        }
    }
    if template.containers.is_empty() {
        at.key("containers").reject("at least one container is required");
    }
    let mut names = BTreeSet::new();
    at.key("containers")
        .list(&template.containers, CONTAINERS_MAX, |at, member| {
            if member.sidecar {
                at.key("sidecar").reject("only an init container can be a sidecar");
            }
            if member.runs_once {
                at.key("runs_once").reject("only an init container can run once");
            }
            if let Some(other) = member.start_after.as_ref().filter(|other| !names.contains(*other)) {
                at.key("start_after")
                    .reject(format_args!("no earlier container is named '{other}'"));
            }
            container(at, member, spec, &mut names);
        });
    at.key("init_containers")
        .list(&template.init_containers, CONTAINERS_MAX, |at, member| {
            if member.start_after.is_some() {
                at.key("start_after")
                    .reject("init containers start in the order of the list");
            }
            if member.sidecar && member.runs_once {
                at.key("runs_once").reject("a sidecar runs in every replica");
            }
            if !member.sidecar && !member.probes.is_default() {
                at.key("probes")
                    .reject("an init container cannot have probes: its exit code determines success");
            }
            if !member.sidecar && !member.hooks.is_default() {
                at.key("hooks").reject("an init container cannot have hooks");
            }
            container(at, member, spec, &mut names);
        });
    let mut names = BTreeSet::new();
    at.key("volumes").list(&template.volumes, CONTAINERS_MAX, |at, volume| {
        if !names.insert(volume.name.clone()) {
            at.key("name")
                .reject(format_args!("duplicate shared volume '{}'", volume.name));
        }
        if let Some(projection) = &volume.projection {
            if !volume.memory {
                at.key("projection")
                    .reject("only a volume in memory can have projected files");
            }
            check_projection(at.key("projection"), projection);
        }
        check_inline_volume(at.key("csi"), volume);
        at.key("size").size(volume.size);
        // To the kernel, 0 is unlimited.
        if volume.size == Some(ByteSize(0)) {
            at.key("size").reject("must not be 0");
        }
    });
}

fn container(at: Field<'_>, container: &Container, spec: &ServiceSpec, names: &mut BTreeSet<Name>) {
    let template = &spec.template;
    if !names.insert(container.name.clone()) {
        let reason = format!("the service has another container named '{}'", container.name);
        at.key("name").reject(reason);
    }
    let image = &container.spec.image;
    // The replicas wait for an image that is not a valid reference, as for one that does not exist.
    match spec.behavior.retries_rejected_pulls()
        && image.len() <= IDENTIFIER_BYTES_MAX
        && !image.contains(char::is_control)
    {
        true => check_settings(at.key("spec"), &container.spec),
        false => check_container(at.key("spec"), &container.spec),
    }
    check_resources(at.key("resources"), &container.resources);
    at.key("ports")
        .list(&container.ports, ITEMS_MAX, |at, port| at.port(port.port));
    for (kind, declared) in container.probes.iter() {
        probe(at.key("probes").key(kind), declared, kind == "readiness");
    }
    let check = container.spec.healthcheck.as_ref();
    if !container.probes.is_default() && check.is_some_and(|check| check.test != HealthTest::Disabled) {
        at.key("probes").reject_with(
            "a container cannot have both probes and a health check",
            "replace the health check with a readiness and a liveness probe",
        );
    }
    let hooks = at.key("hooks");
    hooks
        .key("post_start")
        .list(&container.hooks.post_start, HOOKS_MAX, hook);
    hooks.key("pre_stop").list(&container.hooks.pre_stop, HOOKS_MAX, hook);
    if let Some(message) = &container.termination_message {
        target(at.key("termination_message").key("path"), &message.path);
    }
    if let Some(restarts_on) = &container.restarts_on {
        at.key("restarts_on").count(restarts_on.codes.len(), EXIT_CODES_MAX);
        if container.is_auxiliary() || container.runs_once {
            at.key("restarts_on")
                .reject("cannot be combined with 'sidecar', 'start_after' or 'runs_once'");
        }
    }
    for key in container.spec.environment.file_keys() {
        file_key(at.key("spec").key("environment"), key, template);
    }
    shared_mounts(at.key("shared_mounts"), container, template);
    joins(at.key("joins"), container, template);
}

fn file_key(at: Field<'_>, key: &FileKey, template: &ReplicaTemplate) {
    check_subpath(at, &key.path);
    at.length(key.key.len(), PATH_BYTES_MAX);
    let volume = template.volume(&key.volume);
    if !volume.is_some_and(|volume| volume.projection.is_none() && volume.csi.is_none()) {
        at.reject(format_args!(
            "'{}' is not a shared volume that starts empty",
            key.volume
        ));
    }
}

/// A container inherits volumes from at most one earlier container of its replica, so that the agent follows a finite chain.
fn joins(at: Field<'_>, container: &Container, template: &ReplicaTemplate) {
    let earlier = template
        .containers
        .iter()
        .take_while(|other| other.name != container.name);
    let mut has_sibling_volumes = false;
    at.list(&container.joins, JOINS_MAX, |at, join| match &join.source {
        JoinSource::Standalone(name) => at.key("source").identifier(name),
        JoinSource::Container(_) if join.kind == JoinKind::Network => {
            at.reject("the containers of a replica already share its network");
        }
        JoinSource::Container(name) if earlier.clone().all(|other| other.name != *name) => {
            at.reject(format_args!("no earlier container is named '{name}'"));
        }
        JoinSource::Container(_) if join.kind.is_volumes() => {
            if std::mem::replace(&mut has_sibling_volumes, true) {
                at.reject("a container can use the volumes of only one container of its replica");
            }
        }
        JoinSource::Container(_) | JoinSource::Service { .. } => {}
    });
}

fn shared_mounts(at: Field<'_>, container: &Container, template: &ReplicaTemplate) {
    if container.shared_mounts.is_empty() {
        return;
    }
    let mut targets = MountTargets::default();
    let shipped = container
        .spec
        .project_mounts
        .iter()
        .filter_map(|mount| mount.target().map(String::as_str));
    for path in container
        .spec
        .mounts
        .iter()
        .map(|mount| mount.target.as_str())
        .chain(shipped)
        .chain(container.spec.image_mounts.iter().map(|mount| mount.target.as_str()))
    {
        // An invalid one is reported at its own field.
        let _ = targets.add(path);
    }
    at.list(&container.shared_mounts, ITEMS_MAX, |at, mount| {
        target(at.key("target"), &mount.target);
        targets.check(at, &mount.target);
        check_subpath(at.key("subpath"), mount.subpath.as_deref().unwrap_or_default());
        match template.volume(&mount.volume) {
            None => at
                .key("volume")
                .reject(format_args!("shared volume '{}' is not declared", mount.volume)),
            Some(volume) if volume.projection.is_some() && !mount.read_only => {
                at.reject("a volume with projected files must be mounted read-only");
            }
            Some(_) => {}
        }
    });
}

fn replication(at: Field<'_>, commands: &Replication, spec: &ServiceSpec) {
    if let Some(role) = &commands.role {
        probe(at.key("role"), role, false);
        if role.initial_delay != DurationMs::ZERO || role.stop_grace.is_some() {
            at.key("role")
                .reject("a role probe has no initial delay, and stops no container");
        }
        if !matches!(role.action, ProbeAction::Exec(_)) {
            at.key("role")
                .reject_with("a role probe prints the role, so it must be a command", "use 'exec'");
        }
    } else if !commands.switchover.is_empty() {
        at.key("switchover")
            .reject_with("without roles, no member is the primary", "add a 'role' probe");
    }
    for (key, words) in [
        ("can_stop", &commands.can_stop),
        ("switchover", &commands.switchover),
        ("member_lost", &commands.member_lost),
    ] {
        if !words.is_empty() {
            command(at.key(key), words);
        }
    }
    if spec.stateful.is_none() || !matches!(spec.mode, Mode::Replicated { .. }) {
        at.reject("only the slots of a stateful, replicated service can be members");
    }
    if spec.autoscale.is_some() || spec.sleep_after().is_some() {
        at.reject_with(
            "members cannot scale automatically or sleep",
            "remove 'autoscale' and 'sleep_after'",
        );
    }
    if spec.is_blue_green() {
        at.reject_with("a member cannot run alongside its replacement", "remove 'blue_green'");
    }
    if commands.role.is_some() && (spec.endpoint_mode != EndpointMode::Vip || spec.networks.is_empty()) {
        at.key("role").reject_with(
            "only a virtual IP can follow the primary",
            "remove 'endpoint_mode: dnsrr' and 'network_mode'",
        );
    }
}

fn probe(at: Field<'_>, probe: &Probe, is_readiness: bool) {
    at.key("initial_delay").duration(probe.initial_delay);
    at.key("stop_grace").duration(probe.stop_grace);
    at.key("period").within(probe.period, PERIOD_MIN..=DURATION_MAX);
    at.key("timeout").within(probe.timeout, DurationMs(1)..=DURATION_MAX);
    at.key("failure_threshold")
        .within(probe.failure_threshold, 1..=u32::MAX);
    if is_readiness {
        at.key("success_threshold")
            .within(probe.success_threshold, 1..=u32::MAX);
    } else if probe.success_threshold != 1 {
        at.key("success_threshold")
            .reject("must be 1, except in a readiness probe");
    }
    check_action(at.key("action"), &probe.action);
}

pub(super) fn check_action(at: Field<'_>, action: &ProbeAction) {
    match action {
        ProbeAction::Exec(words) => command(at.key("exec"), words),
        ProbeAction::Http(request) => http(at.key("http"), request),
        ProbeAction::Fail(reason) => at.key("fail").length(reason.len(), IDENTIFIER_BYTES_MAX),
        ProbeAction::Tcp { host, port } => {
            at.key("tcp").key("port").port(*port);
            at.key("tcp")
                .key("host")
                .length(host.as_ref().map_or(0, String::len), IDENTIFIER_BYTES_MAX);
        }
        ProbeAction::Grpc { port, service } => {
            at.key("grpc").key("port").port(*port);
            at.key("grpc")
                .key("service")
                .length(service.len(), IDENTIFIER_BYTES_MAX);
        }
    }
}

fn hook(at: Field<'_>, hook: &Hook) {
    match hook {
        Hook::Exec(exec) => exec_hook(at.key("exec"), exec),
        Hook::Http(request) => http(at.key("http"), request),
        Hook::Fail(reason) => at.key("fail").length(reason.len(), IDENTIFIER_BYTES_MAX),
        Hook::Sleep(duration) => at.key("sleep").duration(*duration),
    }
}

fn exec_hook(at: Field<'_>, hook: &ExecHook) {
    command(at.key("command"), &hook.command);
    if let Some(user) = &hook.user {
        at.key("user").identifier(&user.user);
    }
    if let Some(directory) = &hook.working_dir {
        at.key("working_dir").absolute_path(directory);
    }
    let at = at.key("environment");
    for (name, value) in hook.environment.iter() {
        if name.is_empty() {
            at.reject("a variable name must not be empty");
        }
        at.key(name).length(name.len() + 1 + value.len(), ARGUMENT_BYTES_MAX);
    }
}

fn command(at: Field<'_>, words: &[String]) {
    if words.is_empty() {
        at.reject("the command must not be empty");
    }
    arguments(at, words);
}

fn http(at: Field<'_>, request: &HttpGet) {
    at.key("port").port(request.port);
    at.key("host")
        .length(request.host.as_ref().map_or(0, String::len), IDENTIFIER_BYTES_MAX);
    at.key("path").length(request.path.len(), PATH_BYTES_MAX);
    if !request.path.starts_with('/') || !request.path.bytes().all(|byte| byte.is_ascii_graphic()) {
        at.key("path")
            .reject("must start with '/' and contain only visible ASCII characters");
    }
    at.key("headers")
        .list(&request.headers, HOOKS_MAX, |at, (name, value)| {
            // A token of RFC 9110, 5.6.2.
            let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
            if name.is_empty() || !name.bytes().all(is_token) {
                at.reject(format_args!("invalid header name '{name}'"));
            }
            if value.contains(char::is_control) {
                at.reject(format_args!("header '{name}' must not contain control characters"));
            }
            at.length(name.len() + value.len(), PATH_BYTES_MAX);
        });
}
