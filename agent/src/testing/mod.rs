//! Test support: model fixtures, fake drivers and a fake server.

pub(crate) mod machine;
pub(crate) mod server;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use gantry_model::assignment::{NodeAssignment, ReplicaAssignment};
use gantry_model::net::Ipv4Net;
use gantry_model::object::Slot;
use gantry_model::phase::Desired;
use gantry_model::spec::{ContainerSpec, Mode, NetworkAttachment, ServiceSpec, StartOrder, Stateful};
use gantry_model::{DurationMs, NodeId, ReplicaId, ServiceId};

pub(crate) fn node() -> NodeAssignment {
    let net = |base: [u8; 4], prefix| Ipv4Net::new(Ipv4Addr::from(base), prefix);
    NodeAssignment {
        id: NodeId(1),
        name: "alpha".into(),
        subnet: net([10, 128, 0, 0], 24),
        replica_pools: vec![net([10, 128, 0, 0], 10)],
        service_pools: vec![net([10, 96, 0, 0], 12)],
        allowed_addresses: Vec::new(),
        dns_rules: Vec::new(),
        signature_rules: Vec::new(),
        isolated: Default::default(),
        encryption: Default::default(),
        key_epoch: Default::default(),
        labels: BTreeMap::new(),
        attached: Default::default(),
        user_defined: Default::default(),
        static_addresses: Default::default(),
        refused_addresses: Default::default(),
        volume_moves: Vec::new(),
        recovery: None,
        unverified_volumes: Vec::new(),
        sleeping_volumes: Default::default(),
        is_ingress_draining: false,
        csi: None,
        images_to_prepare: Vec::new(),
        internal: Default::default(),
    }
}

pub(crate) fn spec() -> ServiceSpec {
    ServiceSpec {
        mode: Mode::Replicated { replicas: 1 },
        template: ContainerSpec {
            image: "web:v1".into(),
            ..ContainerSpec::default()
        }
        .into(),
        placement: Default::default(),
        restart: Default::default(),
        update: Default::default(),
        rollback: Default::default(),
        endpoint_mode: Default::default(),
        balance: Default::default(),
        ports: Vec::new(),
        expose: Default::default(),
        networks: [("default".parse().expect("a name"), NetworkAttachment::default())].into(),
        depends_on: Default::default(),
        labels: Default::default(),
        restart_generation: 0,
        ..ServiceSpec::default()
    }
}

/// Returns the replica `web.N` with ID N.
pub(crate) fn replica(slot: u32) -> ReplicaAssignment {
    ReplicaAssignment {
        id: ReplicaId(u64::from(slot)),
        stable_addresses: Vec::new(),
        service: ServiceId(1),
        namespace: "shop".parse().expect("a name"),
        service_name: "web".parse().expect("a name"),
        slot: Slot::Index(slot),
        revision: 1,
        address: Ipv4Addr::new(10, 128, 0, u8::try_from(slot + 1).expect("small")),
        desired: Desired::Run,
        spec: Arc::new(spec()),
        stop_timeout: None,
        is_watched: false,
        pod: None,
    }
}

/// Like `replica`, but for an exclusive service with no stop grace period.
pub(crate) fn exclusive(slot: u32) -> ReplicaAssignment {
    let mut item = replica(slot);
    let spec = Arc::make_mut(&mut item.spec);
    spec.template.containers[0].spec.stop_grace_period = Some(DurationMs::ZERO);
    spec.stateful = Some(Stateful {
        start: StartOrder::Parallel,
        exclusive: true,
    });
    item
}

/// Timeout for conditions that tests wait for.
pub(crate) const DEADLINE: std::time::Duration = std::time::Duration::from_secs(60);

/// Polls every few milliseconds until the condition holds.
pub(crate) async fn until(what: &str, condition: impl FnMut() -> bool) {
    assert!(until_or_timeout(condition).await, "timed out waiting until: {what}");
}

/// Like `until`, but returns whether the condition held in time.
pub(crate) async fn until_or_timeout(mut condition: impl FnMut() -> bool) -> bool {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(DEADLINE, waiting).await.is_ok()
}
