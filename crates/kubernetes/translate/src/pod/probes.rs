//! Probes and lifecycle hooks.

use std::collections::BTreeMap;

use gantry_kube_objects::{FieldError, Json};
use gantry_model::DurationMs;
use gantry_model::limits::ARGUMENT_BYTES_MAX;
use gantry_model::spec::{ExecHook, Hook, Hooks, HttpGet, Probe, ProbeAction, Probes, expand_variables};
use serde_json::Value;

use super::{Translation, absolute, number, optional_text, seconds};

/// The `User-Agent` of the kubelet's probes and hooks, by which servers recognize them. They are part of a spec, so a later version would
/// replace every pod.
const PROBE_AGENT: &str = "kube-probe/1.34";
const HOOK_AGENT: &str = "kube-lifecycle/1.34";

/// The error for a probe or hook that names a port that its container does not declare.
#[derive(Debug, thiserror::Error)]
#[error("the container has no port named {name:?}")]
struct UnknownPort {
    name: String,
}

fn failing_probe(error: UnknownPort) -> ProbeAction {
    ProbeAction::Fail(error.to_string())
}

impl Translation<'_> {
    pub(super) fn probes(&mut self, path: &str, container: &Value) -> Probes {
        let mut probe = |key: &str| self.probe(&format!("{path}.{key}"), container.at(key), container);
        let mut probes = Probes {
            startup: probe("startupProbe"),
            readiness: probe("readinessProbe"),
            liveness: probe("livenessProbe"),
        };
        // The kubelet discards the result of a probe that it cannot run, so the container is never restarted for it.
        let cannot_run = |probe: &Probe| matches!(probe.action, ProbeAction::Fail(_));
        probes.liveness = probes.liveness.filter(|probe| !cannot_run(probe));
        if let Some(startup) = probes.startup.as_mut().filter(|probe| cannot_run(probe)) {
            startup.failure_threshold = u32::MAX;
        }
        probes
    }

    pub(super) fn hooks(&mut self, path: &str, container: &Value) -> Hooks {
        let mut hook = |key: &str| Vec::from_iter(self.hook(&format!("{path}.{key}"), container.at(key), container));
        Hooks {
            post_start: hook("lifecycle.postStart"),
            pre_stop: hook("lifecycle.preStop"),
        }
    }

    fn probe(&mut self, path: &str, probe: &Value, container: &Value) -> Option<Probe> {
        let action = if probe.has("exec") {
            ProbeAction::Exec(self.command(path, probe, container)?)
        } else if probe.has("httpGet") {
            let request = self.request(path, probe.at("httpGet"), container, PROBE_AGENT);
            request.map_or_else(failing_probe, ProbeAction::Http)
        } else if probe.has("tcpSocket") {
            let port = self.port(&format!("{path}.tcpSocket"), probe.at("tcpSocket"), container);
            let host = optional_text(probe, "tcpSocket.host");
            port.map_or_else(failing_probe, |port| ProbeAction::Tcp { host, port })
        } else {
            ProbeAction::Grpc {
                port: number(probe, "grpc.port")?,
                service: probe.text("grpc.service").to_string(),
            }
        };
        let defaults = Probe::with_defaults(action);
        let duration = |key| seconds(probe, key).filter(|duration| *duration > DurationMs::ZERO);
        let count = |key| number::<u32>(probe, key).filter(|count| *count > 0);
        Some(Probe {
            initial_delay: duration("initialDelaySeconds").unwrap_or(defaults.initial_delay),
            period: duration("periodSeconds").unwrap_or(defaults.period),
            timeout: duration("timeoutSeconds").unwrap_or(defaults.timeout),
            success_threshold: count("successThreshold").unwrap_or(defaults.success_threshold),
            failure_threshold: count("failureThreshold").unwrap_or(defaults.failure_threshold),
            stop_grace: duration("terminationGracePeriodSeconds"),
            action: defaults.action,
        })
    }

    /// As in the kubelet, `$(NAME)` stands for the `value` of a variable, which is empty for one with `valueFrom`.
    fn command(&mut self, path: &str, probe: &Value, container: &Value) -> Option<Vec<String>> {
        let variables = container.items("env").iter();
        let variables: BTreeMap<&str, &str> = variables
            .map(|variable| (variable.text("name"), variable.text("value")))
            .collect();
        let mut bytes_left = ARGUMENT_BYTES_MAX;
        let expand = |word: String| {
            let word = expand_variables(&word, |name| variables.get(name).copied(), bytes_left)?;
            bytes_left -= word.len();
            Some(word)
        };
        let command: Option<Vec<String>> = probe.strings("exec.command").into_iter().map(expand).collect();
        if command.is_none() {
            let detail = format!("expands to more than {ARGUMENT_BYTES_MAX} bytes");
            let error = FieldError::forbidden(format!("{path}.exec.command"), detail);
            self.errors.push(error);
        }
        self.spend(path, ARGUMENT_BYTES_MAX - bytes_left)?;
        command
    }

    fn hook(&mut self, path: &str, hook: &Value, container: &Value) -> Option<Hook> {
        if hook.has("exec") {
            Some(Hook::Exec(ExecHook {
                command: hook.strings("exec.command"),
                ..ExecHook::default()
            }))
        } else if hook.has("httpGet") {
            Some(match self.request(path, hook.at("httpGet"), container, HOOK_AGENT) {
                Ok(request) => Hook::Http(HttpGet {
                    ignores_status: true,
                    ..request
                }),
                Err(error) => Hook::Fail(error.to_string()),
            })
        } else if hook.has("tcpSocket") {
            Some(Hook::Fail("a hook does not support tcpSocket".to_string()))
        } else {
            seconds(hook, "sleep.seconds").map(Hook::Sleep)
        }
    }

    fn request(&mut self, path: &str, request: &Value, container: &Value, agent: &str) -> Result<HttpGet, UnknownPort> {
        let header = |header: &Value| (header.text("name").to_string(), header.text("value").to_string());
        let encode = |byte: u8| match byte.is_ascii_graphic() {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        let mut headers: Vec<(String, String)> = request.items("httpHeaders").iter().map(header).collect();
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("user-agent")) {
            headers.push(("User-Agent".to_string(), agent.to_string()));
        }
        Ok(HttpGet {
            host: optional_text(request, "host"),
            port: self.port(&format!("{path}.httpGet"), request, container)?,
            path: absolute(request.text("path")).bytes().map(encode).collect(),
            tls: request.text("scheme") == "HTTPS",
            headers,
            follows_redirects: true,
            ignores_status: false,
        })
    }

    /// Resolves the `port` of an action: a number, or the name of a port of the same container.
    fn port(&mut self, path: &str, action: &Value, container: &Value) -> Result<u16, UnknownPort> {
        let named = || {
            let name = action.at("port").as_str()?;
            let declared = container.items("ports").iter().find(|port| port.text("name") == name);
            declared.map_or_else(|| name.parse().ok(), |port| number(port, "containerPort"))
        };
        number(action, "port").or_else(named).ok_or_else(|| {
            let error = UnknownPort {
                name: action.text("port").to_string(),
            };
            self.warn(&format!("{path}.port"), &error);
            error
        })
    }
}
