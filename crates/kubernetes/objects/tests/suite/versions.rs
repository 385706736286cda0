//! Custom resources as they are read and converted, and the status of their definition.

use std::sync::Arc;

use gantry_kube_objects::Json;
use gantry_kube_objects::conversion_review::Review;
use gantry_kube_objects::custom::{self, Versions};
use serde_json::{Value, json};

fn definition() -> Value {
    let version = |name: &str, properties: Value| {
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
        json!({"name": name, "served": true, "storage": name == "v1", "schema": schema})
    };
    let status =
        json!({"type": "object", "default": {}, "properties": {"phase": {"type": "string", "default": "Pending"}}});
    let webhook =
        json!({"clientConfig": {"url": "https://example.com/convert"}, "conversionReviewVersions": ["v2", "v1"]});
    let mut definition = json!({"metadata": {"name": "things.example.com"}, "spec": {
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "things", "kind": "Thing"},
        "versions": [version("v1", json!({"status": status})), version("v2", json!({"size": {"type": "integer", "default": 1}}))],
        "conversion": {"strategy": "Webhook", "webhook": webhook},
    }});
    assert_eq!(custom::prepare_definition(None, &mut definition, 0), []);
    definition
}

fn thing(version: &str) -> Value {
    json!({"apiVersion": format!("example.com/{version}"), "kind": "Thing", "metadata": {"name": "a", "uid": "1"}})
}

#[test]
fn a_read_applies_the_defaults_of_the_stored_version_and_a_conversion_applies_none() {
    let versions = Versions::new(Arc::new(definition()));
    let mut object = thing("v1");
    object.set("removed", 1);
    versions.complete(&mut object);
    assert_eq!(object["status"], json!({"phase": "Pending"}));
    assert!(!object.has("removed"));
    object.set("apiVersion", "example.com/v2");
    versions.prune(&mut object);
    assert_eq!(object, thing("v2"));
}

#[test]
fn a_conversion_webhook_changes_no_metadata_but_labels_and_annotations() {
    let resource = custom::types_of(&Arc::new(definition())).remove(0);
    let review = Review::new(&resource, vec![thing("v1")], "example.com/v2", "7");
    let read = |path: &str, value: Value| {
        let mut object = thing("v2");
        object.set(path, value);
        let response = json!({"uid": "7", "result": {"status": "Success"}, "convertedObjects": [object]});
        review.read(json!({"response": response}).to_string().as_bytes())
    };
    assert_eq!(read("metadata.finalizers", json!(["a"])), Ok(vec![thing("v2")]));
    assert_eq!(
        read("metadata.labels.a", json!("b")).unwrap()[0].text("metadata.labels.a"),
        "b"
    );
    for (path, value) in [
        ("metadata.name", json!("b")),
        ("apiVersion", json!("example.com/v1")),
        ("metadata.labels.a", json!("not valid")),
        ("metadata.labels.a", json!(1)),
    ] {
        assert!(read(path, value).is_err(), "{path}");
    }
}

#[test]
fn a_client_can_add_a_condition_to_a_definition() {
    let old = definition();
    let mut new = old.clone();
    new.set("status.conditions", json!([{"type": "Migrated"}]));
    assert_eq!(custom::prepare_definition(Some(&old), &mut new, 0), []);
    let types: Vec<&str> = new
        .items("status.conditions")
        .iter()
        .map(|condition| condition.text("type"))
        .collect();
    assert_eq!(types, ["Migrated", "NamesAccepted", "Established"]);
}
