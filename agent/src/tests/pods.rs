//! Pods that wait for their configuration, against fake drivers.

use std::sync::Arc;

use gantry_model::assignment::{Assignment, ReplicaAssignment};
use gantry_model::object::DataRecord;
use gantry_model::phase::{Desired, Phase, StateReason};
use gantry_model::resource::single_entry;
use gantry_model::spec::DataKind;
use gantry_model::{DataId, Timestamp};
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
    };
    agent.send_delta(vec![Assignment::Data(secret)], vec![]).await;
    agent.until_phase(1, Phase::Running).await;
    assert!(fixture.machine.container(2).is_none());
}
