//! Conversions for `standalone.proto`.

use gantry_model::{EngineEvent, Subject, build, container, object};

use crate::api;

message! { container::Container => api::StandaloneContainer {
    id, name, node, service, spec, image_digest, image_pulled, command, created_at as created_at_ms, address,
    addresses, ports, state, written as written_bytes, anonymous_volumes,
} }

message! { container::RunSpec => api::RunSpec {
    name, container, resources, restart, unless_stopped, volumes_from, network, ports, publish_all, auto_remove, pull,
    platform,
} }

message! { container::ContainerState => api::ContainerState {
    status, pid, started_at as started_at_ms, finished_at as finished_at_ms, exit_code, oom_killed, error, health,
    checks, failing_streak, restarts,
} }

message! { container::AnonymousVolume => api::AnonymousVolume { target, path, name } }

message! { container::VolumesFrom => api::VolumesFrom { container, read_only } }

oneof! { container::NetworkMode => api::NetworkMode, kind: api::network_mode::Kind {
    Own(own), Host, Container(container),
} default Self::default() }

oneof! { container::PullPolicy => api::PullPolicy, kind: api::pull_policy::Kind {
    Missing, Always, Every(every), Never, Build,
} default Self::default() }

enumeration! { container::ContainerStatus => api::ContainerStatus {
    Created, Running, Paused, Restarting, Exited, Removing,
} default Created }

message! { container::HealthResult => api::HealthResult {
    started_at as started_at_ms, finished_at as finished_at_ms, exit_code, output,
} }

message! { container::NetworkMembership => api::NetworkMembership { network, aliases, static_address } }

message! { container::Volume => api::LocalVolume {
    name, node, path, created_at as created_at_ms, size as size_bytes, labels, device, anonymous, users, containers,
} }

message! { container::ContainerStats => api::ContainerStats {
    id, name, at as at_ms, cpu_usage_us, cpu_throttled_us, cpu_limit_milli, memory_usage, memory_limit, network_rx,
    network_tx, block_read, block_write, pids,
} }

message! { container::FileChange => api::FileChange { path, kind } }

enumeration! { container::FileChangeKind => api::FileChangeKind { Changed, Added, Deleted } }

message! { EngineEvent => api::EngineEvent { at as at_ms, node, subject, action, id, attributes } }

enumeration! { Subject => api::EventSubject { Container, Image, Volume, Network } }

message! { object::LocalImage => api::LocalImage {
    digest, config_digest, references, platform, size as size_bytes, created_at as created_at_ms, users,
} }

oneof! { build::RegistryAuth => api::RegistryAuth, kind: api::registry_auth::Kind {
    Basic { user, password } in api::registry_auth::Basic,
    Identity(identity), Bearer(bearer),
} }

list!(container::NetworkMembership => api::NetworkMembershipList);
