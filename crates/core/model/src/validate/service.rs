//! Rules for one service: counts, ports, networks, placement, rollouts, jobs and autoscaling.

use std::collections::BTreeSet;

use super::Violations;
use super::behavior::check_behavior;
use super::csi::check_claim_access;
use super::expansion::check_expansion;
use super::field::{Field, collect};
use super::follow::check_follow;
use super::ingress::check_service_rules;
use super::template::{check_action, check_template};
use super::volume_policy::check_volume_policies;
use crate::limits::{
    CPU_MAX, CRON_HISTORY_MAX, IDENTIFIER_BYTES_MAX, ITEMS_MAX, PATH_BYTES_MAX, PORTS_PER_SERVICE_MAX, REPLICAS_MAX,
    RULES_MAX, SIZE_MAX, SPEC_BYTES_MAX,
};
use crate::resource::LabelSelector;
use crate::slot::Slot;
use crate::spec::{
    Amount, Autoscale, EndpointMode, GANG_REPLICAS_MAX, LabelAffinity, MetricTarget, Mode, NetworkAttachment,
    PREFERENCES_MAX, Placement, PortSpec, ProbeAction, RestartCondition, RolloutEngine, RolloutLimits, RolloutStrategy,
    ScaleTarget, ScalingAlgorithm, Semantics, ServiceAffinityRule, ServiceSpec, StartOrder, UpdateConfig, WEIGHT_MAX,
};
use crate::{ByteSize, MilliCpu, Name, system_ports};

/// Longest window or period of an autoscaler, as in Kubernetes. The leader keeps its decisions in memory for that long.
const SCALING_PERIOD_MAX: crate::DurationMs = crate::DurationMs::secs(3600);

/// Most requests that may wait for one service on one node. Each holds a connection.
const QUEUE_SIZE_MAX: u32 = 65_536;
/// Longest wait of a request for a replica.
const QUEUE_TIMEOUT_MAX: crate::DurationMs = crate::DurationMs::secs(600);

/// Maximum number of affinities, and of spreads, by label. Each visits the replicas that it may select for every placement.
const LABEL_RULES_MAX: usize = 32;
/// Maximum total size of the selectors of a placement. The leader parses them for every placement in their namespace.
const SELECTORS_BYTES_MAX: usize = 16 << 10;

impl ServiceSpec {
    /// Checks every rule and limit that concerns only this service.
    ///
    /// # Errors
    /// The broken rules, with paths such as `ports[0].target`.
    pub fn validate(&self) -> Result<(), Violations> {
        collect(|root| check_service(root, self))
    }
}

pub(super) fn check_service(at: Field<'_>, spec: &ServiceSpec) {
    mode(at.key("mode"), spec.mode);
    check_behavior(at.key("behavior"), &spec.behavior);
    check_template(at.key("template"), spec);
    check_expansion(at, spec);
    image_pull(at.key("image_pull"), spec);
    placement(at.key("placement"), &spec.placement);
    file_shares(at.key("placement"), spec);
    gang(at.key("placement").key("gang"), spec);
    check_claim_access(at.key("placement").key("claim_access"), spec);
    if spec.placement.disruption_group.is_some() && !matches!(spec.mode, Mode::Replicated { .. }) {
        at.key("placement")
            .key("disruption_group")
            .reject("only replicated services can take turns");
    }
    restart(at.key("restart"), spec);
    rollouts(at, spec);
    at.key("ports").list(&spec.ports, PORTS_PER_SERVICE_MAX, port);
    networks(at, spec);
    job(at, spec);
    if let Some(scaling) = &spec.autoscale {
        autoscale(at.key("autoscale"), scaling, spec.mode);
    }
    demand(at.key("demand"), spec);
    check_service_rules(at.key("ingress"), &spec.ingress);
    check_volume_policies(at.key("volume_policies"), spec);
    at.key("restart_generation")
        .at_most(spec.restart_generation, u64::from(u32::MAX));
    let joins_network = spec
        .external_joins()
        .any(|join| join.kind == crate::spec::JoinKind::Network);
    if joins_network
        && (spec.host_network || !spec.networks.is_empty() || !spec.ports.is_empty() || !spec.ingress.is_empty())
    {
        at.key("networks")
            .reject("a service that uses the network of a container cannot have networks, ports or ingress rules");
    }
    at.encoded(spec, SPEC_BYTES_MAX);
}

/// The state lists a service among the users of its file shares and attached volumes,
/// so it must not name a volume that no mount is checked for.
fn file_shares(at: Field<'_>, spec: &ServiceSpec) {
    let claimed: BTreeSet<String> = spec.claimed_volumes(Slot::Index(1)).collect();
    at.key("file_shares")
        .list(&spec.placement.file_shares, ITEMS_MAX, |at, share| {
            if !claimed.contains(share) {
                at.reject("must be the volume of a claim that a container mounts");
            }
        });
    at.key("attached_volumes")
        .list(&spec.placement.attached_volumes, ITEMS_MAX, |at, volume| {
            let mut mounts = spec.containers().flat_map(|container| &container.mounts);
            let is_mounted = mounts.any(|mount| mount.kind.node_name() == Some(volume.as_str()));
            if !is_mounted || !claimed.contains(&Slot::Index(1).volume_name(volume)) || spec.is_file_share(volume) {
                at.reject("must be the volume of a claim that a container mounts, and no file share");
            }
        });
}

/// Rejects the settings under which the replicas of a gang would never all wait for the scheduler at once.
fn gang(at: Field<'_>, spec: &ServiceSpec) {
    let Some(gang) = &spec.placement.gang else { return };
    at.key("name").length(gang.name.len(), IDENTIFIER_BYTES_MAX);
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "_-.".contains(character);
    if gang.name.is_empty() || !gang.name.chars().all(is_plain) {
        at.key("name").reject("expected letters, digits, '.', '_' and '-'");
    }
    at.key("min_replicas").within(gang.min_replicas, 1..=GANG_REPLICAS_MAX);
    if matches!(spec.mode, Mode::Global | Mode::GlobalJob) {
        at.reject_with(
            "a service with one replica per node cannot be in a gang",
            "give it a number of replicas",
        );
    }
    if spec
        .stateful
        .is_some_and(|stateful| stateful.start == StartOrder::Ordered)
    {
        at.reject_with(
            "replicas that start in order cannot start together",
            "start them in parallel; in a StatefulSet, set podManagementPolicy: Parallel",
        );
    }
    if spec
        .template
        .init_containers
        .iter()
        .any(|container| container.runs_once)
    {
        at.reject_with(
            "replicas cannot start together if one of them has to initialize the service first",
            "move that step to a job that the service depends on",
        );
    }
}

fn image_pull(at: Field<'_>, spec: &ServiceSpec) {
    check_follow(at.key("follow"), spec);
    at.key("secrets").count(spec.image_pull.secrets.len(), RULES_MAX);
    let at = at.key("images");
    for (image, options) in &spec.image_pull.images {
        if !spec.uses_image(image) {
            return at.reject("has an image that no container uses");
        }
        let at = at.key(image);
        let platform = &options.platform;
        let is_plain = |character: char| character.is_ascii_alphanumeric() || "/_-.".contains(character);
        at.key("platform").length(platform.len(), IDENTIFIER_BYTES_MAX);
        if !platform.chars().all(is_plain) {
            at.key("platform").reject("expected OS/ARCH, such as linux/arm64");
        }
    }
}

fn replicas(at: Field<'_>, count: u32) {
    if count > REPLICAS_MAX {
        at.reject(format_args!(
            "{count} replicas exceed the limit of {REPLICAS_MAX} per service"
        ));
    }
}

fn mode(at: Field<'_>, mode: Mode) {
    match mode {
        Mode::Replicated { replicas: count } => replicas(at.key("replicated").key("replicas"), count),
        Mode::ReplicatedJob {
            completions,
            parallelism,
        } => {
            let at = at.key("replicated_job");
            replicas(at.key("completions"), completions);
            replicas(at.key("parallelism"), parallelism);
        }
        Mode::Global | Mode::GlobalJob => {}
    }
}

fn placement(at: Field<'_>, placement: &Placement) {
    let weights = -WEIGHT_MAX..=WEIGHT_MAX;
    at.key("constraints")
        .list(&placement.constraints, RULES_MAX, |at, constraint| {
            at.length(constraint.value.len(), PATH_BYTES_MAX);
        });
    at.key("preferences")
        .list(&placement.preferences, PREFERENCES_MAX, |at, preference| {
            at.key("even")
                .key("max_skew")
                .within(preference.max_skew(), 1..=u32::MAX);
        });
    at.key("affinities")
        .list(&placement.affinities, RULES_MAX, |at, affinity| {
            at.key("constraint")
                .length(affinity.constraint.value.len(), PATH_BYTES_MAX);
            at.key("weight").within(affinity.weight, weights.clone());
        });
    at.key("service_affinity")
        .list(&placement.service_affinity, RULES_MAX, |at, affinity| {
            if let ServiceAffinityRule::Weight(weight) = affinity.rule {
                at.key("rule").key("weight").within(weight, weights.clone());
            }
        });
    at.key("tolerations")
        .list(&placement.tolerations, RULES_MAX, |at, toleration| {
            at.key("duration").duration(toleration.duration);
        });
    at.key("scheduler").length(placement.scheduler.len(), PATH_BYTES_MAX);
    at.key("slot_offset").within(placement.slot_offset, 0..=u32::MAX / 2);
    at.key("priority").within(placement.priority, -i32::MAX..=i32::MAX);
    if let Some(budget) = placement.max_unavailable {
        amount(at.key("max_unavailable"), budget);
    }
    let constraints = placement.alternatives.iter().flat_map(|set| &set.constraints);
    at.key("alternatives").count(constraints.count(), RULES_MAX);
    at.key("alternatives")
        .list(&placement.alternatives, RULES_MAX, |at, set| {
            at.key("constraints")
                .list(&set.constraints, RULES_MAX, |at, constraint| {
                    at.length(constraint.value.len(), PATH_BYTES_MAX);
                });
        });
    at.key("label_affinity")
        .list(&placement.label_affinity, LABEL_RULES_MAX, label_affinity);
    at.key("label_spread")
        .list(&placement.label_spread, LABEL_RULES_MAX, |at, spread| {
            selector(at.key("selector"), &spread.selector);
            at.key("max_skew").within(spread.max_skew, 1..=u32::MAX);
        });
    at.key("shared_budgets")
        .list(&placement.shared_budgets, RULES_MAX, |at, budget| {
            at.key("name").length(budget.name.len(), PATH_BYTES_MAX);
            at.key("selector").length(budget.selector.len(), PATH_BYTES_MAX);
        });
    at.key("selectors")
        .length(selector_bytes(placement), SELECTORS_BYTES_MAX);
}

fn selector_bytes(placement: &Placement) -> usize {
    let affinities = placement.label_affinity.iter();
    let affinities = affinities.flat_map(|rule| rule.namespace_selector.iter().chain([&rule.selector]));
    let spreads = placement.label_spread.iter().map(|spread| &spread.selector);
    let budgets = placement.shared_budgets.iter().map(|budget| &budget.selector);
    affinities.chain(spreads).chain(budgets).map(String::len).sum()
}

fn selector(at: Field<'_>, text: &str) {
    at.length(text.len(), PATH_BYTES_MAX);
    if let Err(error) = LabelSelector::parse(text) {
        at.reject(error.reason);
    }
}

fn label_affinity(at: Field<'_>, affinity: &LabelAffinity) {
    selector(at.key("selector"), &affinity.selector);
    at.key("namespaces").count(affinity.namespaces.len(), RULES_MAX);
    if let Some(text) = &affinity.namespace_selector {
        selector(at.key("namespace_selector"), text);
    }
    if let ServiceAffinityRule::Weight(weight) = affinity.rule {
        at.key("rule").key("weight").within(weight, -WEIGHT_MAX..=WEIGHT_MAX);
    }
}

fn amount(at: Field<'_>, amount: Amount) {
    match amount {
        Amount::Percent(percent) => at.key("percent").at_most(percent, 100),
        Amount::Count(count) => replicas(at.key("count"), count),
    }
}

fn restart(at: Field<'_>, spec: &ServiceSpec) {
    at.key("delay").duration(spec.restart.delay);
    at.key("delay_max").duration(spec.restart.delay_max);
    at.key("window").duration(spec.restart.window);
}

fn rollouts(at: Field<'_>, spec: &ServiceSpec) {
    match (&*spec.update, &*spec.rollback) {
        (RolloutEngine::Batches(update), RolloutEngine::Batches(rollback)) => {
            batches(at.key("update"), update);
            batches(at.key("rollback"), rollback);
        }
        (RolloutEngine::Window(update), RolloutEngine::Window(rollback)) if update == rollback => {
            window(at.key("update").key("window"), update, spec.behavior.semantics);
        }
        // The reconciler reads the window of a rollback from `update`.
        (RolloutEngine::Window(_), _) | (_, RolloutEngine::Window(_)) => {
            at.key("rollback")
                .reject("updates and rollbacks must have the same window, or none");
        }
    }
}

fn window(at: Field<'_>, limits: &RolloutLimits, semantics: Semantics) {
    if semantics != Semantics::Kubernetes {
        at.reject_with("requires Kubernetes' semantics", "roll the service out in batches");
    }
    amount(at.key("max_surge"), limits.max_surge);
    amount(at.key("max_unavailable"), limits.max_unavailable);
    at.key("min_ready").duration(limits.min_ready);
    at.key("progress_deadline").duration(limits.progress_deadline);
}

fn batches(at: Field<'_>, config: &UpdateConfig) {
    replicas(at.key("parallelism"), config.parallelism);
    at.key("batch_percent").within(config.batch_percent, 1..=100_u32);
    at.key("max_failure_permille")
        .at_most(config.max_failure_permille, 1000);
    at.key("delay").duration(config.delay);
    at.key("monitor").duration(config.monitor);
    at.key("progress_deadline").duration(config.progress_deadline);
    let trial = at.key("trial");
    trial
        .key("max_error_permille")
        .within(config.trial.max_error_permille, 1..=500_u32);
    let max_latency_ms = config.trial.max_latency.map(|latency| latency.0);
    trial.key("max_latency").within(max_latency_ms, 5..=60_000_u64);
    let at = at.key("strategy");
    match &config.strategy {
        RolloutStrategy::Rolling => {}
        RolloutStrategy::BlueGreen { hold } => at.key("blue_green").key("hold").duration(*hold),
        RolloutStrategy::Canary { steps } => {
            let at = at.key("canary");
            if steps.is_empty() {
                at.reject("a canary requires at least one step");
            } else if steps.windows(2).any(|pair| pair[0].percent >= pair[1].percent) {
                at.reject("canary percentages must increase from step to step");
            }
            at.key("steps").list(steps, ITEMS_MAX, |at, step| {
                at.key("percent").within(step.percent, 1..=100);
                at.key("hold").duration(step.hold);
            });
        }
    }
}

pub(super) fn port(at: Field<'_>, port: &PortSpec) {
    at.key("target").port(port.target);
    at.key("published").port(port.published);
    if port.host_ip.is_some() && port.interface.is_some() {
        at.reject("a port cannot be bound to both an address and an interface");
    }
    if let Some(last) = port.published_last
        && port.published.is_none_or(|first| first > last)
    {
        at.key("published_last")
            .reject("the first port of a range must be set and must not exceed the last");
    }
    let mut reserved = system_ports::fixed(port.protocol).iter();
    if let Some((number, user)) = reserved.find(|(number, _)| port.may_publish(*number)) {
        let reason = system_ports::reason(*number, port.protocol, user);
        at.key("published").reject_with(reason, "publish another port");
    }
}

fn networks(at: Field<'_>, spec: &ServiceSpec) {
    let has_own_network = !(spec.ports.is_empty() && spec.ingress.is_empty() && spec.networks.is_empty());
    if spec.host_network && has_own_network {
        at.key("host_network")
            .reject("a service on the host network cannot have published ports, ingress rules or networks");
    }
    let has_address = |attachment: &NetworkAttachment| {
        !attachment.aliases.is_empty() || attachment.ipv4_address.is_some() || attachment.ipv6_address.is_some()
    };
    // A fixed host port leads to its replica alone, and needs no frontend.
    if spec.endpoint_mode == EndpointMode::None
        && (spec.ports.iter().any(PortSpec::is_exclusive)
            || !spec.ingress.is_empty()
            || spec.networks.values().any(has_address))
    {
        at.key("endpoint_mode").reject_with(
            "a service without a frontend cannot have published ports, ingress rules, aliases or static addresses",
            "set them on a frontend or route that selects the service",
        );
    }
    let at = at.key("networks");
    at.count(spec.networks.len(), RULES_MAX);
    for (key, network) in spec.networks.iter() {
        attachment(at.key(key.as_str()), network);
    }
}

pub(super) fn attachment(at: Field<'_>, attachment: &NetworkAttachment) {
    let name = &attachment.network;
    at.key("network").length(name.len(), IDENTIFIER_BYTES_MAX);
    if !is_token(name) {
        at.key("network").reject(format_args!(
            "invalid network name '{name}': expected a-z, A-Z, 0-9, '_', '.', '-'"
        ));
    }
    let has_options = attachment.internal || attachment.ipv6 || attachment.attachable || attachment.policy.is_some();
    if name == crate::cluster_network::POD_NETWORK && (has_options || !attachment.aliases.is_empty()) {
        at.reject("the pod network is shared by all namespaces, so it cannot have aliases, a policy or other options");
    }
    at.key("links").count(attachment.links.len(), ITEMS_MAX);
    at.key("aliases").list(&attachment.aliases, ITEMS_MAX, |at, alias| {
        if let Err(error) = Name::new(alias) {
            at.reject(error);
        }
    });
}

fn is_token(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

fn job(at: Field<'_>, spec: &ServiceSpec) {
    at.key("job").key("deadline").duration(spec.job.deadline);
    at.key("job")
        .key("replica_deadline")
        .duration(spec.job.replica_deadline);
    at.key("job").key("ttl").duration(spec.job.ttl);
    at.key("job")
        .key("failure_rules")
        .list(&spec.job.failure_rules, RULES_MAX, |at, rule| {
            at.key("exit_codes").count(rule.exit_codes.len(), RULES_MAX);
            at.key("conditions").count(rule.conditions.len(), RULES_MAX);
        });
    at.key("job")
        .key("success_rules")
        .list(&spec.job.success_rules, RULES_MAX, |at, rule| {
            at.key("indexes").count(rule.indexes.len(), ITEMS_MAX);
            if !rule.indexes.is_sorted_by(|earlier, later| earlier.last < later.first) {
                at.key("indexes").reject("must be in order and must not overlap");
            }
        });
    if spec.is_one_off() {
        one_off(at.key("job").key("one_off"), spec);
    }
    let Some(cron) = &spec.cron else { return };
    let at = at.key("cron");
    if !spec.mode.is_job() {
        at.reject("a cron schedule requires a job mode");
    }
    if !spec.ports.is_empty() {
        at.reject("a cron job cannot publish ports");
    }
    at.key("time_zone").identifier(&cron.time_zone);
    at.key("starting_deadline").duration(cron.starting_deadline);
    at.key("history_succeeded")
        .at_most(cron.history_succeeded, CRON_HISTORY_MAX);
    at.key("history_failed").at_most(cron.history_failed, CRON_HISTORY_MAX);
}

fn one_off(at: Field<'_>, spec: &ServiceSpec) {
    if !matches!(spec.mode, Mode::ReplicatedJob { completions: 1, .. }) || spec.cron.is_some() {
        at.reject("a one-off command must be a job with one completion and no schedule");
    }
    let follows_dependency = spec.depends_on.values().any(|dependency| dependency.restart);
    if spec.restart.condition != RestartCondition::None || spec.job.backoff_limit.is_some() || follows_dependency {
        at.reject("a one-off command cannot be restarted or retried");
    }
}

fn autoscale(at: Field<'_>, autoscale: &Autoscale, mode: Mode) {
    let bounds = |at: Field<'_>, min: u32, max: u32| {
        replicas(at.key("max"), max);
        if min > max {
            at.key("max").reject(format_args!("max {max} is less than min {min}"));
        }
    };
    if !matches!(mode, Mode::Replicated { .. }) {
        at.reject("only a replicated service can be autoscaled");
    }
    bounds(at, autoscale.min, autoscale.max);
    at.key("schedule").list(&autoscale.schedule, RULES_MAX, |at, window| {
        bounds(at, window.min, window.max);
        at.key("time_zone").identifier(&window.time_zone);
    });
    at.key("cpu_containers")
        .count(autoscale.cpu_containers.len(), RULES_MAX);
    at.key("memory_containers")
        .count(autoscale.memory_containers.len(), RULES_MAX);
    for rules in autoscale
        .behavior
        .iter()
        .flat_map(|behavior| [&behavior.up, &behavior.down])
    {
        let at = at.key("behavior");
        at.key("window").at_most(rules.window, SCALING_PERIOD_MAX);
        at.key("policies").list(&rules.policies, RULES_MAX, |at, policy| {
            at.key("period").at_most(policy.period, SCALING_PERIOD_MAX);
        });
    }
    target(at.key("cpu"), autoscale.cpu, MilliCpu(1)..=CPU_MAX);
    target(at.key("memory"), autoscale.memory, ByteSize(1)..=SIZE_MAX);
    at.key("requests_per_second")
        .within(autoscale.requests_per_second, 1..=u32::MAX);
    at.key("concurrency").within(autoscale.concurrency, 1..=u32::MAX);
    at.key("scale_down_after")
        .at_most(autoscale.scale_down_after, SCALING_PERIOD_MAX);
    if let Some(target) = &autoscale.metric {
        metric(at.key("metric"), target);
    }
    let follows_demand = autoscale.requests_per_second.is_some()
        || autoscale.metric.is_some()
        || autoscale.concurrency.is_some()
        || autoscale.scale_down_after.is_some();
    match autoscale.algorithm {
        ScalingAlgorithm::Demand if autoscale.behavior.is_some() => {
            at.key("behavior")
                .reject("only the algorithm of Kubernetes has a behavior");
        }
        ScalingAlgorithm::Kubernetes if follows_demand => at.key("algorithm").reject(
            "that of Kubernetes supports neither requests_per_second, concurrency, metric nor scale_down_after",
        ),
        ScalingAlgorithm::Demand | ScalingAlgorithm::Kubernetes => {}
    }
}

fn metric(at: Field<'_>, target: &MetricTarget) {
    at.key("per_replica").within(target.per_replica, 1..=u32::MAX);
    match &target.action {
        ProbeAction::Http(request) if request.host.is_some() => {
            at.key("http")
                .reject("a metric is read from a replica, not from a host");
        }
        ProbeAction::Exec(_) | ProbeAction::Http(_) => check_action(at, &target.action),
        ProbeAction::Tcp { .. } | ProbeAction::Grpc { .. } | ProbeAction::Fail(_) => {
            at.reject("only a command or an HTTP request yields a number");
        }
    }
}

fn demand(at: Field<'_>, spec: &ServiceSpec) {
    let demand = &spec.demand;
    let second = crate::DurationMs::secs(1);
    at.key("sleep_after")
        .within(demand.sleep_after, second..=crate::limits::DURATION_MAX);
    at.key("max_concurrency").within(demand.max_concurrency, 1..=u32::MAX);
    at.key("queue_size").within(demand.queue_size, 1..=QUEUE_SIZE_MAX);
    at.key("queue_timeout")
        .within(demand.queue_timeout, crate::DurationMs(1)..=QUEUE_TIMEOUT_MAX);
    if demand.sleep_after.is_some() && !matches!(spec.mode, Mode::Replicated { .. }) {
        at.key("sleep_after").reject("only a replicated service can sleep");
    }
    let counts_connections =
        spec.ingress.is_empty() && spec.autoscale.as_ref().is_some_and(|scale| scale.concurrency.is_some());
    if let Some((reason, hint)) = direct_access(spec) {
        if spec.sleep_after().is_some() {
            at.key("sleep_after").reject_with(
                format_args!("the service cannot sleep or scale to zero, because {reason}"),
                hint,
            );
        } else if counts_connections {
            at.reject_with(
                format_args!("its connections cannot be counted, because {reason}"),
                hint,
            );
        }
    }
}

/// Returns how clients bypass the virtual IPs and published ports, at which nodes count and hold connections, and the remedy.
fn direct_access(spec: &ServiceSpec) -> Option<(&'static str, &'static str)> {
    if spec.host_network {
        Some((
            "it uses the network of its node",
            "attach it to a network, and publish its ports",
        ))
    } else if spec.ports.iter().any(|port| port.mode == crate::spec::PortMode::Host) {
        Some(("it publishes a port in host mode", "publish the port in ingress mode"))
    } else if spec.endpoint_mode == EndpointMode::Dnsrr {
        Some(("its name resolves to its replicas", "use endpoint_mode: vip"))
    } else if spec.networks.is_empty() && spec.endpoint_mode == EndpointMode::Vip {
        Some(("it has no network of its own", "attach it to a network"))
    } else {
        None
    }
}

fn target<T>(at: Field<'_>, target: Option<ScaleTarget<T>>, range: std::ops::RangeInclusive<T>)
where
    T: PartialOrd + std::fmt::Display,
{
    match target {
        Some(ScaleTarget::Percent(percent)) => at.key("percent").within(percent, 1..=10_000),
        Some(ScaleTarget::Each(amount)) => at.key("each").within::<T>(amount, range),
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(rules: usize, selector_length: usize) -> bool {
        let rule = LabelAffinity {
            selector: "a".repeat(selector_length),
            namespaces: Vec::new(),
            namespace_selector: None,
            within: None,
            rule: ServiceAffinityRule::AntiAffinity,
        };
        let rules = Placement {
            label_affinity: vec![rule; rules],
            ..Placement::default()
        };
        collect(|root| placement(root, &rules)).is_ok()
    }

    #[test]
    fn rules_by_label_are_limited_in_number_and_total_size() {
        assert!(accepts(LABEL_RULES_MAX, 1) && !accepts(LABEL_RULES_MAX + 1, 1));
        assert!(accepts(4, PATH_BYTES_MAX) && !accepts(5, PATH_BYTES_MAX));
    }
}
