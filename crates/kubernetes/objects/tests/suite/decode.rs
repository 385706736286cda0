//! The decoders. `deployment.pb` is the body that `kubectl create deployment` sends, and `deployment.yaml` what it prints.

use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::{KubeKind, ResourceType, Status, decode, encode};
use serde_json::{Value, json};

use crate::fixture;

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const YAML: &str = "application/yaml";

fn deployment(media_type: &str, bytes: &[u8]) -> Result<Value, Status> {
    let mut value = decode::body(media_type, bytes)?.value;
    normalize(
        Schemas::of(ResourceType::named(KubeKind::Deployment)).root(),
        &mut value,
    )?;
    Ok(value)
}

#[test]
fn protobuf_and_yaml_give_the_same_object() {
    let object = deployment(PROTOBUF, &fixture("deployment.pb")).unwrap();
    assert_eq!(object["spec"]["replicas"], 0);
    assert_eq!(Ok(object), deployment(YAML, &fixture("deployment.yaml")));
}

#[test]
fn an_object_that_is_encoded_as_protobuf_reads_back() {
    let mut object = deployment(YAML, &fixture("deployment.yaml")).unwrap();
    let probe = json!({"httpGet": {"path": "/", "port": "web"}, "periodSeconds": 300});
    let container = json!({"name": "a", "readinessProbe": probe, "resources": {"limits": {"cpu": "1"}}});
    object["spec"]["template"]["spec"]["containers"] = json!([container]);
    object["metadata"]["creationTimestamp"] = json!("2026-01-02T03:04:05Z");
    let encoded = encode::protobuf(&object).unwrap();
    assert_eq!(deployment(PROTOBUF, &encoded), Ok(object));
    assert_eq!(
        encode::protobuf(&json!({"apiVersion": "example.com/v1", "kind": "Deployment"})),
        None
    );
}

#[test]
fn the_last_of_duplicate_fields_counts_and_is_reported() {
    for media_type in ["application/json", YAML] {
        let decoded = decode::body(media_type, br#"{"a": {"b": 1, "b": 2}}"#).unwrap();
        assert_eq!((decoded.value, decoded.duplicates.len()), (json!({"a": {"b": 2}}), 1));
    }
}

#[test]
fn nesting_and_aliases_are_bounded() {
    let nested = |depth: usize| format!("{}{}", "[".repeat(depth), "]".repeat(depth));
    for media_type in ["application/json", YAML] {
        assert!(decode::body(media_type, nested(50).as_bytes()).is_ok());
        assert!(decode::body(media_type, nested(decode::DEPTH_MAX + 2).as_bytes()).is_err());
    }
    let doubled = |count: usize| {
        let lines = (0..count).map(|index| format!("a{0}: &a{0} [*a{index}, *a{index}]", index + 1));
        decode::yaml(format!("a0: &a0 x\n{}", lines.collect::<Vec<_>>().join("\n")).as_bytes())
    };
    assert!(doubled(3).is_ok() && doubled(40).is_err());
}

#[test]
fn a_damaged_body_is_rejected_or_gives_an_object_that_reads_back() {
    let text = deployment(YAML, &fixture("deployment.yaml")).unwrap().to_string();
    for (media_type, body) in [
        (PROTOBUF, fixture("deployment.pb")),
        (YAML, fixture("deployment.yaml")),
        ("", text.into_bytes()),
    ] {
        for index in 0..body.len() {
            let replaced = [0, 0xff, b'[', b'*', body[index] ^ 1]
                .map(|byte| [&body[..index], &[byte], &body[index + 1..]].concat());
            for damaged in replaced.iter().map(Vec::as_slice).chain([&body[..index]]) {
                if let Ok(object) = deployment(media_type, damaged) {
                    assert_eq!(deployment("", object.to_string().as_bytes()), Ok(object));
                }
            }
        }
    }
}
