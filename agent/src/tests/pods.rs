//! Pods that wait for their configuration or a readiness gate, or get a new image, against fake drivers.

use std::sync::Arc;

use gantry_model::assignment::{Assignment, PodAssignment, ReplicaAssignment};
use gantry_model::object::DataRecord;
use gantry_model::phase::{Desired, Phase, StateReason};
use gantry_model::resource::single_entry;
use gantry_model::spec::{DataKind, DeviceGrant, Semantics};
use gantry_model::{DataId, DurationMs, Timestamp};
use serde_json::json;

use super::harness::Fixture;
use crate::testing::{replica, until};

fn pod(slot: u32) -> ReplicaAssignment {
    let mut item = replica(slot);
    let template = &mut Arc::make_mut(&mut item.spec).template;
    let env_from = json!([{"source": {"kind": "secret", "name": "key"}}]);
    template.first_mut().spec.env_from = serde_json::from_value(env_from).expect("valid sources");
    item
}

#[tokio::test]
async fn container_waits_for_its_secret_across_an_agent_restart() {
    const MESSAGE: &str = "secret \"key\" not found";
    let fixture = Fixture::new();
    let set = || vec![Assignment::Replica(pod(1)), Assignment::Replica(pod(2))];
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(set()).await;
    agent.until_phase(1, Phase::Preparing).await;
    until("it says why", || *agent.observed(1).message == *MESSAGE).await;
    assert_eq!(agent.observed(1).reason, Some(StateReason::ConfigError));
    agent.stop().await;

    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(set()).await;
    agent.until_phase(2, Phase::Preparing).await;
    until("it still waits", || *agent.observed(2).message == *MESSAGE).await;
    let stopped = ReplicaAssignment {
        desired: Desired::Stop,
        ..pod(2)
    };
    agent.send_delta(vec![Assignment::Replica(stopped)], vec![]).await;
    agent.until_phase(2, Phase::Stopped).await;
    let secret = DataRecord {
        id: DataId(1),
        kind: DataKind::Secret,
        namespace: pod(1).namespace,
        name: "key".parse().expect("a name"),
        version: 1,
        data: single_entry(b"value".to_vec()),
        labels: Default::default(),
        created_at: Timestamp(0),
        binary_keys: Vec::new(),
    };
    agent.send_delta(vec![Assignment::Data(secret)], vec![]).await;
    agent.until_phase(1, Phase::Running).await;
    assert!(fixture.machine.container(2).is_none());
}

#[tokio::test]
async fn a_new_image_restarts_the_container_within_its_replica() {
    let with_image = |image: &str| {
        let mut item = replica(1);
        let spec = Arc::make_mut(&mut item.spec);
        spec.behavior.semantics = Semantics::Kubernetes;
        spec.behavior.updates_images_in_place = true;
        let container = &mut spec.template.first_mut().spec;
        container.image = image.to_string();
        container.image_digest = Some(format!("sha256:{}", "a".repeat(64)));
        container.stop_grace_period = Some(DurationMs::ZERO);
        vec![Assignment::Replica(item)]
    };
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(with_image("app:v1")).await;
    agent.until_phase(1, Phase::Running).await;
    agent.send_delta(with_image("app:v2"), vec![]).await;
    until("it has restarted", || agent.observed(1).restarts == 1).await;
    assert_eq!(fixture.machine.state().launches, 2);
}

#[tokio::test]
async fn a_replica_is_ready_only_while_its_gate_is_open() {
    let with_conditions = |conditions: &[&str]| {
        let mut item = replica(1);
        *Arc::make_mut(&mut item.spec).template.readiness_gates = vec!["registered".to_string()];
        item.pod = Some(Arc::new(PodAssignment {
            conditions: conditions.iter().map(ToString::to_string).collect(),
            ..PodAssignment::default()
        }));
        vec![Assignment::Replica(item)]
    };
    let fixture = Fixture::new();
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(with_conditions(&[])).await;
    agent.until_phase(1, Phase::Running).await;
    assert!(!agent.observed(1).ready);
    agent.send_delta(with_conditions(&["registered"]), vec![]).await;
    until("it is ready", || agent.observed(1).ready).await;
    agent.send_delta(with_conditions(&["other"]), vec![]).await;
    until("it is not ready", || !agent.observed(1).ready).await;
}

#[tokio::test]
async fn container_of_an_unknown_runtime_never_starts() {
    let fixture = Fixture::new();
    let mut item = replica(1);
    let class = json!({"name": "sandbox", "handler": "runsc"});
    Arc::make_mut(&mut item.spec).template.runtime = serde_json::from_value(class).expect("a valid class");
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![Assignment::Replica(item)]).await;
    agent.until_phase(1, Phase::Preparing).await;
    until("it reports the handler", || agent.observed(1).message.contains("runsc")).await;
    assert!(fixture.machine.container(1).is_none());
}

fn with_device_share(slot: u32, permille: u64) -> Assignment {
    let mut item = replica(slot);
    Arc::make_mut(&mut item.spec)
        .template
        .first_mut()
        .spec
        .stop_grace_period = Some(DurationMs::secs(3_600));
    item.pod = Some(Arc::new(PodAssignment {
        devices: vec![DeviceGrant {
            name: "encoder#0".to_string(),
            permille,
            ..DeviceGrant::default()
        }],
        ..PodAssignment::default()
    }));
    Assignment::Replica(item)
}

#[tokio::test]
async fn a_replica_waits_for_the_device_of_a_forgotten_one_unless_both_fit() {
    let fixture = Fixture::new();
    fixture.machine.state().ignores_signals = true;
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![with_device_share(1, 500)]).await;
    agent.until_phase(1, Phase::Running).await;
    agent.send_full(vec![with_device_share(2, 500)]).await;
    agent.until_phase(2, Phase::Running).await;
    agent.send_delta(vec![with_device_share(3, 500)], vec![]).await;
    until("it says why it waits", || {
        agent.observed(3).message.contains("release device encoder#0")
    })
    .await;
    assert!(fixture.machine.container(3).is_none());
    fixture.machine.exit(1, 0);
    agent.until_phase(3, Phase::Running).await;
    agent.stop().await;
}

#[tokio::test]
async fn a_signature_rule_forbids_an_image_without_a_digest() {
    let fixture = Fixture::new();
    let mut node = crate::testing::node();
    node.signature_rules = serde_json::from_value(json!([{"name": "release", "images": ["*"]}])).expect("a rule");
    let mut agent = fixture.start();
    agent.begin_session().await;
    agent.send_full(vec![]).await;
    agent.send_delta(vec![Assignment::Node(node)], vec![]).await;
    agent.send_delta(vec![Assignment::Replica(replica(1))], vec![]).await;
    agent.until_phase(1, Phase::Preparing).await;
    until("it names the rule", || {
        agent.observed(1).message.contains("rule release")
    })
    .await;
    assert!(fixture.machine.container(1).is_none());
}
