//! The health check, probes and hooks of a native container.

use gantry_kube_objects::Json;
use gantry_model::spec::{ExecHook, HealthCheck, HealthTest, Hook, Hooks, HttpGet, Probe, ProbeAction, Probes, User};
use serde_json::{Value, json};

use super::{numeric_id, push, seconds, set_given};

/// A health check decides about both traffic and restarts.
pub(super) fn add_health_check(shown: &mut Value, check: &HealthCheck) {
    let HealthCheck {
        test,
        interval,
        timeout,
        retries,
        // These only decide when the command runs.
        start_period: _,
        start_interval: _,
    } = check;
    let command = match test {
        HealthTest::Exec(command) => json!(command),
        HealthTest::Shell(line) => json!(["/bin/sh", "-c", line]),
        HealthTest::Disabled | HealthTest::Image => return,
    };
    let probe = json!({
        "exec": {"command": command},
        "periodSeconds": seconds(*interval),
        "timeoutSeconds": seconds(*timeout),
        "failureThreshold": retries,
    });
    shown.set("readinessProbe", probe.clone());
    shown.set("livenessProbe", probe);
}

pub(super) fn add_probes(shown: &mut Value, probes: &Probes) {
    let Probes {
        startup,
        readiness,
        liveness,
    } = probes;
    set_given(shown, "startupProbe", startup.as_ref().and_then(show_probe));
    set_given(shown, "readinessProbe", readiness.as_ref().and_then(show_probe));
    set_given(shown, "livenessProbe", liveness.as_ref().and_then(show_probe));
}

fn show_probe(probe: &Probe) -> Option<Value> {
    let Probe {
        action,
        initial_delay,
        period,
        timeout,
        success_threshold,
        failure_threshold,
        stop_grace,
    } = probe;
    let mut shown = match action {
        ProbeAction::Exec(command) => json!({"exec": {"command": command}}),
        ProbeAction::Http(request) => json!({"httpGet": show_request(request)}),
        ProbeAction::Tcp { host: None, port } => json!({"tcpSocket": {"port": port}}),
        ProbeAction::Tcp { host, port } => json!({"tcpSocket": {"host": host, "port": port}}),
        ProbeAction::Grpc { port, service } => json!({"grpc": {"port": port, "service": service}}),
        ProbeAction::Fail(_) => return None,
    };
    shown.set_or_omit("initialDelaySeconds", seconds(*initial_delay));
    shown.set("periodSeconds", seconds(*period));
    shown.set("timeoutSeconds", seconds(*timeout));
    shown.set("successThreshold", *success_threshold);
    shown.set("failureThreshold", *failure_threshold);
    set_given(&mut shown, "terminationGracePeriodSeconds", stop_grace.map(seconds));
    Some(shown)
}

fn show_request(request: &HttpGet) -> Value {
    let HttpGet {
        host,
        port,
        path,
        tls,
        headers,
        // These only decide about the result.
        follows_redirects: _,
        ignores_status: _,
    } = request;
    let mut shown = json!({"path": path, "port": port, "scheme": if *tls { "HTTPS" } else { "HTTP" }});
    set_given(&mut shown, "host", host.as_deref());
    for (name, value) in headers {
        push(&mut shown, "httpHeaders", json!({"name": name, "value": value}));
    }
    shown
}

/// A container of a pod has one hook of each kind, so several commands appear as one that runs them in turn.
pub(super) fn add_hooks(shown: &mut Value, hooks: &Hooks) {
    let Hooks { post_start, pre_stop } = hooks;
    for (field, hooks) in [("lifecycle.postStart", post_start), ("lifecycle.preStop", pre_stop)] {
        let mut commands = Vec::new();
        for hook in hooks {
            match hook {
                Hook::Exec(exec) => {
                    add_privileges(shown, exec);
                    commands.push(exec.command.as_slice());
                }
                Hook::Http(request) => shown.set(&format!("{field}.httpGet"), show_request(request)),
                Hook::Sleep(duration) => shown.set(&format!("{field}.sleep.seconds"), seconds(*duration)),
                Hook::Fail(_) => {}
            }
        }
        shown.set_or_omit(&format!("{field}.exec.command"), commands.join(&";".to_string()));
    }
}

/// The hooks of a pod have the privileges of their container, so the container appears with those of its hooks.
fn add_privileges(shown: &mut Value, hook: &ExecHook) {
    let ExecHook {
        user,
        privileged,
        // The caller shows it.
        command: _,
        // The command can set these itself.
        working_dir: _,
        environment: _,
    } = hook;
    set_given(shown, "securityContext.privileged", privileged.then_some(true));
    let Some(User { user, group: _ }) = user else { return };
    // The image may give any name the id of root.
    if numeric_id(user).is_none_or(|id| id == 0) {
        shown.remove_at("securityContext.runAsNonRoot");
        shown.remove_at("securityContext.runAsUser");
        set_given(shown, "securityContext.runAsUser", numeric_id(user));
    }
}
