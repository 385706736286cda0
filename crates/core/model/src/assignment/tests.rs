//! Tests of assignments.

use super::*;
use crate::Timestamp;
use crate::spec::DataKind;

fn service(endpoints: &[u64], members: &[u8]) -> FrontendAssignment {
    let addresses: Vec<String> = members.iter().map(|last| format!("10.1.0.{last}")).collect();
    let members = if members.is_empty() {
        serde_json::json!({})
    } else {
        serde_json::json!({ "net": addresses })
    };
    let endpoint = |id: &u64| serde_json::json!({ "replica": ReplicaId(*id), "node": NodeId(1), "address": "10.1.0.1", "slot": { "index": id } });
    let endpoints: Vec<_> = endpoints.iter().map(endpoint).collect();
    serde_json::from_value(serde_json::json!({
            "id": ServiceId(1), "namespace": "a", "name": "web", "endpoint_mode": "vip", "endpoints": endpoints, "members": members,
        }))
        .expect("valid service")
}

#[test]
fn delta_transforms_one_service_state_into_another() {
    let states = [
        service(&[1, 2, 3, 4, 5, 6], &[1, 2, 3]),
        service(&[1, 2, 4, 5, 6, 7], &[2, 3, 4]),
        service(&[1, 2, 4, 5, 6], &[]),
    ];
    for before in &states {
        for after in &states {
            let change = before.delta_to(after).expect("only replicas changed");
            let text = serde_json::to_string(&change).expect("delta serializes");
            let mut changed = before.clone();
            changed.apply_delta(&serde_json::from_str(&text).expect("delta deserializes"));
            assert_eq!(&changed, after, "{text}");
        }
    }
    let mut renamed = states[0].clone();
    renamed.name = Name::new("other").expect("valid name");
    assert_eq!(states[0].delta_to(&renamed), None);
    assert_eq!(
        states[0].delta_to(&service(&[7, 8, 9, 10, 11], &[])),
        None,
        "the delta would be larger"
    );
}

#[test]
fn assignment_with_a_kind_field_round_trips() {
    let item = Assignment::Data(DataRecord {
        id: DataId(1),
        kind: DataKind::Secret,
        namespace: Name::new("shop").expect("a name"),
        name: Name::new("key").expect("a name"),
        version: 1,
        data: crate::resource::single_entry(b"hush".to_vec()),
        labels: BTreeMap::new(),
        created_at: Timestamp(1),
        binary_keys: Vec::new(),
    });
    let text = serde_json::to_string(&item).expect("assignment serializes");
    assert_eq!(serde_json::from_str::<Assignment>(&text).ok(), Some(item), "{text}");
}
