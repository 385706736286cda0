//! Conversions for `standalone.proto`.

use gantry_model::{EngineEvent, Subject, build, container, object};

use crate::api;

message! { container::Container => api::StandaloneContainer }

message! { container::RunSpec => api::RunSpec }

message! { container::Link => api::ContainerLink }

message! { container::Interface => api::ContainerInterface }

message! { container::ContainerPaths => api::ContainerPaths }

message! { container::ImageDetails => api::ContainerImageDetails }

message! { container::ContainerState => api::ContainerState }

message! { container::AnonymousVolume => api::AnonymousVolume }

message! { container::VolumesFrom => api::VolumesFrom }

oneof! { container::NetworkMode => api::NetworkMode, kind: api::network_mode::Kind {
    Own(own), Host, Container(container),
} default Self::default() }

oneof! { container::PullPolicy => api::PullPolicy, kind: api::pull_policy::Kind {
    Missing, Always, Every(every), Never, Build,
} default Self::default() }

enumeration! { container::ContainerStatus => api::ContainerStatus {
    Created, Running, Paused, Restarting, Exited, Removing,
} default Created }

message! { container::HealthResult => api::HealthResult }

message! { container::NetworkMembership => api::NetworkMembership }

message! { container::Volume => api::LocalVolume {
    name, node, path, created_at as created_at_ms, size as size_bytes, labels, device, anonymous, users, containers,
    is_of_service,
} }

message! { container::ContainerStats => api::ContainerStats }

message! { container::FileChange => api::FileChange }

enumeration! { container::FileChangeKind => api::FileChangeKind { Changed, Added, Deleted } }

message! { EngineEvent => api::EngineEvent }

enumeration! { Subject => api::EventSubject { Container, Image, Volume, Network } }

message! { object::LocalImage => api::LocalImage }

oneof! { build::RegistryAuth => api::RegistryAuth, kind: api::registry_auth::Kind {
    Basic { user, password } in api::registry_auth::Basic,
    Identity(identity), Bearer(bearer),
} }

list!(container::NetworkMembership => api::NetworkMembershipList);
