//! Conversions for `template.proto`.

use gantry_model::{DurationMs, spec};

use crate::api;

message! { spec::ReplicaTemplate => api::ReplicaTemplate }
message! { spec::Replication => api::Replication }

message! { spec::RuntimeClass => api::RuntimeClass }

message! { spec::Identity => api::ReplicaIdentity }

oneof! { spec::PodNaming => api::PodNaming, kind: api::pod_naming::Kind {
    Generated { prefix } in api::pod_naming::Generated,
    Ordinal { prefix } in api::pod_naming::Ordinal,
    Indexed { prefix } in api::pod_naming::Indexed,
    Fixed(fixed),
} }

message! { spec::ContainerPort => api::ContainerPort }

message! { spec::Container => api::Container {
    name = Self::default().name,
    spec, resources, sidecar, runs_once, pulls_at_start, start_after, probes, hooks, termination_message, shared_mounts, joins, ports,
    keeps_unhealthy, starts_before_ready, restart_condition, restarts_on,
} }

message! { spec::ExitCodes => api::ExitCodes }

message! { spec::Join => api::Join }

oneof! { spec::JoinSource => api::JoinSource, kind: api::join_source::Kind {
    Container(container),
    Service { service, container } in api::join_source::Service,
    Standalone(standalone),
} }

enumeration! { spec::JoinKind => api::JoinKind { Volumes, ReadOnlyVolumes, Network, Pid, Ipc } }

message! { spec::SharedVolume => api::SharedVolume }

message! { spec::Probes => api::Probes }

message! { spec::Hooks => api::Hooks }

message! { spec::TerminationMessage => api::TerminationMessage }

message! { spec::SharedMount => api::SharedMount }

message! { spec::Probe => api::Probe {
    action, initial_delay as initial_delay_ms,
    period as period_ms = DurationMs::secs(10),
    timeout as timeout_ms = DurationMs::secs(1),
    success_threshold = 1,
    failure_threshold = 3,
    stop_grace as stop_grace_ms,
} }

oneof! { spec::Hook => api::Hook, kind: api::hook::Kind { Exec(exec), Http(http), Sleep(sleep), Fail(fail) } }

oneof! { spec::ProbeAction => api::ProbeAction, kind: api::probe_action::Kind {
    Exec(exec), Http(http), Fail(fail),
    Tcp { host, port } in api::probe_action::Tcp,
    Grpc { port, service } in api::probe_action::Grpc,
} }

message! { spec::ExecHook => api::ExecHook }

message! { spec::HttpGet => api::HttpGet { host, port, path = "/".to_string(), tls, headers, follows_redirects, ignores_status } }
