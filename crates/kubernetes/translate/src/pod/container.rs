//! The image, process, ports and resources of a container.

use gantry_kube_objects::Json;
use gantry_model::container::PullPolicy;
use gantry_model::spec::{
    Container, ContainerPort, ContainerSpec, DnsPolicy, ExitCodes, Expansion, GenericResource, HealthCheck, HealthTest,
    Protocol, PullOptions, Resources, RestartCondition, ServiceLinks, TerminationMessage, WritableLayer,
};
use gantry_model::{ByteSize, DurationMs, ImageReference, MilliCpu};
use serde_json::Value;

use super::{Translation, absolute, amount, number, optional_text, restart_condition, seconds};

/// The default of `terminationGracePeriodSeconds`.
const GRACE_PERIOD_DEFAULT: DurationMs = DurationMs::secs(30);

/// The default of `terminationMessagePath`.
const TERMINATION_LOG: &str = "/dev/termination-log";

/// The fields of a pod of which every container gets a copy.
const INHERITED: [&str; 3] = ["securityContext", "dnsConfig", "hostAliases"];

impl Translation<'_> {
    /// Translates `containers` or `initContainers`.
    pub(super) fn containers(&mut self, list: &str) -> Vec<Container> {
        let all = self.pod.items(list);
        let is_init = list == "initContainers";
        let mut containers = Vec::with_capacity(all.len());
        let inherited = INHERITED.iter().map(|key| self.pod.at(key).to_string().len()).sum();
        for (index, source) in all.iter().enumerate() {
            let path = format!("{}.{list}[{index}]", self.input.path);
            if self.spend(&path, inherited).is_none() {
                break;
            }
            let Some(mut container) = self.container(&path, source) else {
                continue;
            };
            container.sidecar = is_init && source.text("restartPolicy") == "Always";
            if !container.sidecar {
                container.restarts_on = restarts_on(source, self.spec.restart.condition).map(Box::new);
            }
            if !is_init || container.sidecar {
                container.ports = ports(source).into();
            }
            containers.push(container);
        }
        containers
    }

    /// Translates what all kinds of containers have in common.
    pub(super) fn container(&mut self, path: &str, source: &Value) -> Option<Container> {
        let mut container = Container::new(self.name(path, source)?, process(self.pod, source));
        if let Err(error) = source.text("image").parse::<ImageReference>() {
            self.warn(&format!("{path}.image"), error);
        }
        self.pull_policy(source.text("image"), source.text("imagePullPolicy"));
        container.pulls_at_start = source.text("imagePullPolicy") == "Always";
        container.resources = self.resources(path, source);
        container.probes = self.probes(path, source).into();
        container.hooks = self.hooks(path, source).into();
        container.termination_message = Some(Box::new(termination_message(source)));
        self.environment(path, source, &mut container.spec);
        self.security(source, &mut container.spec);
        self.mounts(path, source, &mut container);
        Some(container)
    }

    /// An image has one policy. If containers differ, the first that is not `IfNotPresent` applies.
    pub(super) fn pull_policy(&mut self, image: &str, policy: &str) {
        let policy = match policy {
            "Always" => PullPolicy::Always,
            "Never" => PullPolicy::Never,
            _ => return,
        };
        let options = PullOptions {
            policy,
            ..PullOptions::default()
        };
        self.spec.image_pull.images.entry(image.to_string()).or_insert(options);
    }

    pub(super) fn resources(&mut self, path: &str, source: &Value) -> Resources {
        let cpu = MilliCpu(request(source, "cpu").unwrap_or(0));
        let mut resources = Resources {
            cpu_limit: limit(source, "cpu").map(MilliCpu),
            memory_limit: limit(source, "memory").map(ByteSize),
            cpu_reservation: cpu,
            memory_reservation: ByteSize(request(source, "memory").unwrap_or(0)),
            cpu_shares: Some(cpu.to_shares()),
            ..Resources::default()
        };
        let mut names = source.string_map("resources.limits");
        names.extend(source.string_map("resources.requests"));
        for name in names.keys() {
            let kind = match name.as_str() {
                "cpu" | "memory" => continue,
                "ephemeral-storage" => "disk".to_string(),
                extended if extended.contains('/') => extended.to_string(),
                other if limit(source, other).is_none() && request(source, other).unwrap_or(0) == 0 => continue,
                other => {
                    let warning = format!("{other} is neither reserved nor limited");
                    self.warn(&format!("{path}.resources"), warning);
                    continue;
                }
            };
            if let Some(value) = request(source, name).filter(|value| *value > 0) {
                resources.generic_reservations.push(GenericResource { kind, value });
            }
        }
        resources
    }

    /// Translates the `resources` of the pod, after its containers. A request defaults to their total, or else to the limit.
    pub(super) fn pod_resources(&self) -> Option<Box<Resources>> {
        let pod = self.pod;
        let (cpu, memory) = self.spec.reserved();
        let reserved = |name: &str, total: u64| {
            let is_default = total > 0 && pod.at("resources.requests")[name].is_null();
            request(pod, name).filter(|_| !is_default).unwrap_or(total)
        };
        let cpu = MilliCpu(reserved("cpu", cpu.0));
        has_pod_resources(pod).then(|| {
            Box::new(Resources {
                cpu_limit: limit(pod, "cpu").map(MilliCpu),
                memory_limit: limit(pod, "memory").map(ByteSize),
                cpu_reservation: cpu,
                memory_reservation: ByteSize(reserved("memory", memory.0)),
                cpu_shares: Some(cpu.to_shares()),
                ..Resources::default()
            })
        })
    }
}

/// Returns the exit codes after which a container restarts, unless they are those of its pod. `Restart` is the only action of a rule, so
/// their order does not matter.
fn restarts_on(source: &Value, of_pod: RestartCondition) -> Option<ExitCodes> {
    let policy = optional_text(source, "restartPolicy")?;
    let mut all = ExitCodes::from(restart_condition(&policy));
    for rule in source.items("restartPolicyRules") {
        let values = rule.items("exitCodes.values").iter();
        let possible = values.filter_map(|value| number::<u8>(value, ""));
        all = all.union(&ExitCodes {
            codes: possible.map(i32::from).collect(),
            is_inverted: rule.text("exitCodes.operator") == "NotIn",
        });
    }
    (all != of_pod.into()).then_some(all)
}

fn has_pod_resources(pod: &Value) -> bool {
    request(pod, "cpu").is_some() || request(pod, "memory").is_some()
}

fn process(pod: &Value, source: &Value) -> ContainerSpec {
    let words = |key| Some(source.strings(key)).filter(|words| !words.is_empty());
    ContainerSpec {
        image: source.text("image").to_string(),
        entrypoint: words("command"),
        command: words("args"),
        working_dir: optional_text(source, "workingDir").map(|path| absolute(&path)),
        hostname: optional_text(pod, "hostnameOverride"),
        tty: source.is_true("tty"),
        stdin_open: source.is_true("stdin"),
        // Kubernetes ignores the image's.
        healthcheck: Some(Box::new(HealthCheck::with_defaults(HealthTest::Disabled))),
        stop_signal: optional_text(source, "lifecycle.stopSignal"),
        stop_grace_period: Some(seconds(pod, "terminationGracePeriodSeconds").unwrap_or(GRACE_PERIOD_DEFAULT)),
        expansion: Expansion::Variables,
        service_links: match pod.at("enableServiceLinks").as_bool() {
            Some(false) => ServiceLinks::Api,
            Some(true) | None => ServiceLinks::Namespace,
        },
        create_subpaths: true,
        dns_policy: dns_policy(pod),
        writable_layer: WritableLayer::Discard,
        writable_layer_limit: limit(source, "ephemeral-storage").map(ByteSize),
        ..ContainerSpec::default()
    }
}

fn termination_message(source: &Value) -> TerminationMessage {
    let path = optional_text(source, "terminationMessagePath");
    TerminationMessage {
        path: absolute(path.as_deref().unwrap_or(TERMINATION_LOG)),
        falls_back_to_log: source.text("terminationMessagePolicy") == "FallbackToLogsOnError",
    }
}

fn ports(source: &Value) -> Vec<ContainerPort> {
    let ports = source.items("ports").iter().filter_map(|port| {
        Some(ContainerPort {
            name: port.text("name").to_string(),
            port: number(port, "containerPort")?,
            protocol: match port.text("protocol") {
                "" | "TCP" => Protocol::Tcp,
                "UDP" => Protocol::Udp,
                _ => return None,
            },
        })
    });
    ports.collect()
}

fn dns_policy(pod: &Value) -> DnsPolicy {
    match pod.text("dnsPolicy") {
        "None" => DnsPolicy::None,
        "Default" => DnsPolicy::Node,
        "ClusterFirstWithHostNet" => DnsPolicy::Cluster,
        _ if pod.is_true("hostNetwork") => DnsPolicy::Node,
        _ => DnsPolicy::Cluster,
    }
}

/// Returns a container's limit of a resource, as by [`amount`]. Zero is no limit.
pub(super) fn limit(container: &Value, resource: &str) -> Option<u64> {
    amount(resource, &container.at("resources.limits")[resource]).filter(|limit| *limit > 0)
}

/// Returns a container's request of a resource, which defaults to its limit.
pub(super) fn request(container: &Value, resource: &str) -> Option<u64> {
    amount(resource, &container.at("resources.requests")[resource]).or_else(|| limit(container, resource))
}

/// Returns whether a pod has resources of its own, or all its containers have a limit of CPU, or all have one of memory.
pub(super) fn has_total_limit(pod: &Value) -> bool {
    has_pod_resources(pod)
        || ["cpu", "memory"].into_iter().any(|resource| {
            let mut all = pod.items("containers").iter().chain(pod.items("initContainers"));
            all.all(|container| limit(container, resource).is_some())
        })
}
