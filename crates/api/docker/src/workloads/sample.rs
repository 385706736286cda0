//! The service `shop/web`, for tests.

use std::net::Ipv4Addr;
use std::num::NonZeroU32;
use std::sync::Arc;

use gantry_model::object::{Replica, Service, Slot};
use gantry_model::phase::{Desired, Observed, Phase};
use gantry_model::spec::{ContainerSpec, NetworkAttachment, ServiceSpec};
use gantry_model::{Name, NodeId, ReplicaId, ServiceId, Timestamp};
use gantry_proto::{Convert, api};

use super::Workloads;
use crate::budget::Budget;

pub(crate) fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// Returns an endpoint in the first slot.
pub(crate) fn replica(number: u8) -> Replica {
    Replica {
        id: ReplicaId(number.into()),
        service: ServiceId(7),
        namespace: name("shop"),
        service_name: name("web"),
        slot: Slot::Index(1),
        revision: 1,
        node: Some(NodeId(3)),
        address: Some(Ipv4Addr::new(10, 0, 0, number)),
        desired: Desired::Run,
        desired_reason: Default::default(),
        held: false,
        is_watched: false,
        observed: Observed {
            phase: Phase::Running,
            ready: true,
            pid: NonZeroU32::new(100),
            started_at: Some(Timestamp(1)).into(),
            ..Observed::default()
        },
        explanation: None,
        created_at: Timestamp(number.into()),
        assigned_at: Default::default(),
        desired_since: Default::default(),
        extra: Default::default(),
    }
}

pub(crate) fn message(replicas: &[Replica]) -> api::Workloads {
    let labels = [("traefik.enable", "true"), ("com.docker.compose.project", "bank")];
    let container = ContainerSpec {
        image: "web:1".to_string(),
        image_digest: Some("sha256:1".to_string()),
        labels: labels.map(|(key, value)| (key.to_string(), value.to_string())).into(),
        ..ContainerSpec::default()
    };
    let mut spec = ServiceSpec {
        template: container.into(),
        expose: vec!["53-54/UDP".to_string()].into(),
        ..ServiceSpec::default()
    };
    let attachment = NetworkAttachment {
        network: "shop_default".to_string(),
        aliases: vec!["frontend".to_string()],
        ..NetworkAttachment::default()
    };
    spec.networks.insert(name("default"), attachment);
    let service = Service::new(ServiceId(7), name("shop"), name("web"), Arc::new(spec), Timestamp(0));
    let image = api::WorkloadImage {
        config_digest: "sha256:2".to_string(),
        exposed_ports: vec!["80/tcp".to_string()],
        labels: [("traefik.enable", "false"), ("vendor", "acme")]
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .into(),
    };
    api::Workloads {
        services: vec![service.to_proto()],
        replicas: replicas.iter().map(Convert::to_proto).collect(),
        revisions: vec![service.revision_record(String::new()).to_proto()],
        node_names: [(NodeId(3).to_string(), "alpha".to_string())].into(),
        images: [("sha256:1".to_string(), image)].into(),
        node_addresses: [(NodeId(3).to_string(), "192.0.2.3".to_string())].into(),
    }
}

pub(crate) fn workloads(replicas: &[Replica]) -> Workloads {
    Workloads::decode(message(replicas), None, &Budget::default()).unwrap()
}
