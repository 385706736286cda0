//! Conversions for `service_spec.proto`.

use gantry_model::{ByteSize, MilliCpu, Name, spec};

use super::{Convert, DecodeError};
use crate::api;

message! { spec::ServiceSpec => api::ServiceSpec {
    mode, template, image_pull, placement, restart, update, rollback, endpoint_mode, balance, ports, expose, external_volumes,
    networks, host_network, policy, depends_on, labels, restart_generation, revisions_kept, job, cron, autoscale,
    stateful, ingress, volume_policies, behavior, source,
} }

message! { spec::Behavior => api::Behavior {
    outside_project, pod_network_member, claimed_volumes, temporary_anonymous_volumes,
    unique_slots, evicts_pinned_replicas, zero_surge_stops_first, scale_in_waits_for_readiness,
    retries_rejected_pulls, retries_starts_in_place, sidecars_stop_in_turn, interruptions_count_as_failures,
    resume_restarts_deadline, ended_job_releases_quota,
} }

oneof! { spec::Mode => api::Mode, kind: api::mode::Kind {
    Replicated { replicas } in api::mode::Replicated,
    Global,
    ReplicatedJob { completions, parallelism } in api::mode::ReplicatedJob,
    GlobalJob,
} default Self::default() }

message! { spec::Placement => api::Placement {
    constraints, preferences, max_replicas_per_node, strategy, rebalance, affinities, service_affinity, tolerations,
    priority, volumes, image_volumes, max_unavailable, alternatives, label_affinity, shared_budgets,
} }

message! { spec::SharedBudget => api::SharedBudget { name, selector, min_available, max_unavailable } }

message! { spec::ConstraintSet => api::ConstraintSet { constraints } }

message! { spec::LabelAffinity => api::LabelAffinity { selector, within, rule } }

message! { spec::UpdateConfig => api::UpdateConfig {
    parallelism = Self::default().parallelism,
    batch_percent,
    delay as delay_ms = Self::default().delay,
    failure_action = Self::default().failure_action,
    monitor as monitor_ms = Self::default().monitor,
    max_failure_permille = Self::default().max_failure_permille,
    order = Self::default().order,
    allow_downtime = Self::default().allow_downtime,
    progress_deadline as progress_deadline_ms = Self::default().progress_deadline,
    strategy, limits,
} }

message! { spec::RolloutLimits => api::RolloutLimits { replacement, max_surge, max_unavailable, partition } }

enumeration! { spec::Replacement => api::Replacement { Rolling, Recreate, OnDelete } default Rolling }

enumeration! { spec::EndpointMode => api::EndpointMode { Vip, Dnsrr, None } default Vip }

message! { spec::Balance => api::Balance { sticky, near, near_zone } }

message! { spec::NetworkAttachment => api::NetworkAttachment {
    aliases, links, network, internal, ipv6, attachable, ipv4_address, subnet, ipv6_address, policy,
} }

message! { spec::PolicyRule => api::PolicyRule { from, ports } }

message! { spec::Dependency => api::Dependency { condition, restart, required = true } }

message! { spec::JobSpec => api::JobSpec { backoff_limit, deadline as deadline_ms, ttl as ttl_ms, one_off } }

message! { spec::OneOff => api::OneOff { service, attached } }

message! { spec::CronSpec => api::CronSpec {
    schedule,
    time_zone = "UTC".to_string(),
    concurrency, starting_deadline as starting_deadline_ms,
    history_succeeded = 3,
    history_failed = 1,
    suspend,
} }

message! { spec::Autoscale => api::Autoscale { min, max, cpu, memory, requests_per_second, schedule } }

message! { spec::Stateful => api::Stateful { start, exclusive } }

message! { spec::IngressRule => api::IngressRule {
    host,
    path = spec::PathPattern::Prefix("/".to_string()),
    port, protocol, tls, sticky,
    timeout as timeout_ms = spec::INGRESS_TIMEOUT,
    retries = spec::INGRESS_RETRIES,
    redirect, body_max as body_max_bytes,
} }

oneof! { spec::Preference => api::Preference, kind: api::preference::Kind {
    Spread(spread),
    Even { by, max_skew } in api::preference::Even,
} }

enumeration! { spec::Strategy => api::Strategy { Binpack, Spread } default Binpack }

enumeration! { spec::Rebalance => api::Rebalance { Off, Conservative, Aggressive } default Conservative }

message! { spec::Affinity => api::Affinity { constraint, weight } }

message! { spec::ServiceAffinity => api::ServiceAffinity { service, within, rule } }

message! { spec::Toleration => api::Toleration { key, value, effect } }

enumeration! { spec::VolumeRule => api::VolumeRule { Prefer, Stay, Ignore } default Stay }

oneof! { spec::Amount => api::Amount, kind: api::amount::Kind { Count(count), Percent(percent) } }

enumeration! { spec::FailureAction => api::FailureAction { Pause, Continue, Rollback } }

enumeration! { spec::UpdateOrder => api::UpdateOrder { StopFirst, StartFirst } }

oneof! { spec::RolloutStrategy => api::RolloutStrategy, kind: api::rollout_strategy::Kind {
    Rolling,
    Canary { steps } in api::rollout_strategy::Canary,
    BlueGreen { hold as hold_ms } in api::rollout_strategy::BlueGreen,
} default Self::default() }

enumeration! { spec::DependencyCondition => api::DependencyCondition {
    Started, Healthy, CompletedSuccessfully,
} default Started }

enumeration! { spec::Concurrency => api::Concurrency { Allow, Forbid, Replace } default Allow }

oneof! { spec::ScaleTarget<MilliCpu> => api::ScaleTarget, kind: api::scale_target::Kind {
    Percent(percent), Each(each),
} }

oneof! { spec::ScaleTarget<ByteSize> => api::ScaleTarget, kind: api::scale_target::Kind {
    Percent(percent), Each(each),
} }

message! { spec::ScheduledBounds => api::ScheduledBounds { from, time_zone, min, max } }

enumeration! { spec::StartOrder => api::StartOrder { Ordered, Parallel } default Ordered }

enumeration! { spec::UpstreamProtocol => api::UpstreamProtocol { Http, H2c } default Http }

message! { spec::IngressTls => api::IngressTls { secret, key, acme } }

oneof! { spec::IngressRedirect => api::IngressRedirect, kind: api::ingress_redirect::Kind { Https, To(to) } }

oneof! { spec::ServiceAffinityRule => api::ServiceAffinityRule, kind: api::service_affinity_rule::Kind {
    Affinity, AntiAffinity, Weight(weight),
} }

enumeration! { spec::TaintEffect => api::TaintEffect { PreferNoSchedule, NoSchedule, NoExecute } }

message! { spec::CanaryStep => api::CanaryStep { percent, hold as hold_ms } }

message! { spec::SecretRef => api::SecretRef { source, id } }

message! { spec::Acme => api::Acme { directory, email } }

message! { spec::Application => api::Application {
    namespace, services, networks, volumes, configs, secrets, keep_replicas, unselected,
} }

message! { spec::NetworkSpec => api::NetworkSpec { shared_name, external, internal, ipv6, attachable, policy, labels } }

message! { spec::VolumeSpec => api::VolumeSpec { shared_name, external, per_slot, device, labels } }

message! { spec::DataSpec => api::DataSpec { content, shared_name, labels } }

list!(spec::PolicyRule => api::PolicyRuleList);

text!(spec::Constraint, spec::ConstraintKey, spec::CronSchedule);
text!(spec::HostPattern, spec::PathPattern, spec::PolicyPorts);

impl Convert<String> for spec::PolicyPeer {
    fn to_proto(&self) -> String {
        self.to_string()
    }

    fn from_proto(text: String) -> Result<Self, DecodeError> {
        let expected =
            || DecodeError::new("expected NAMESPACE/SERVICE, NAMESPACE/* or an IPv4 network in CIDR notation");
        let (namespace, _) = text.split_once('/').ok_or_else(expected)?;
        Self::parse(&text, &Name::new(namespace).map_err(|_| expected())?).map_err(DecodeError::new)
    }
}
