//! Patches and field ownership. The fixture is a sequence of patches of one object, with the answers of kube-apiserver 1.34.3.

use gantry_kube_objects::managed::{self, Manager};
use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, defaults, patch};
use serde_json::{Value, json};

/// Carries out one line of the fixture.
fn step(live: Option<&Value>, step: &Value) -> Result<Value, Status> {
    let resource = ResourceType::named(KubeKind::PodTemplate);
    let schemas = Schemas::of(resource);
    let manager = Manager::new(resource, step.text("manager"), "", 0);
    let schema = schemas.root();
    let body = &step["patch"];
    let current = live.unwrap_or(&Value::Null);
    let mut new = match step.text("type") {
        "json" => patch::json(current, body),
        "merge" => patch::merge(current, body),
        "strategic-merge" => patch::strategic(schema, current, body),
        other => managed::apply(schema, live, body, &manager, other == "force"),
    }?;
    normalize(schema, &mut new)?;
    defaults::apply(resource, &mut new);
    if !["apply", "force"].contains(&step.text("type")) {
        managed::update(schema, live, &mut new, &manager);
    }
    Ok(new)
}

#[test]
fn patches_give_the_objects_and_owners_that_kubernetes_gives() {
    let mut live = None;
    for (number, line) in (1..).zip(crate::recorded("patches.jsonl")) {
        match step(live.as_ref(), &line) {
            Err(status) => assert_eq!(line["code"], status.code, "line {number}: {status}"),
            Ok(mut new) => {
                live = Some(new.clone());
                let entries = new.remove_at("metadata.managedFields").unwrap();
                let entries = entries.items("").iter();
                let owners: Value = entries
                    .map(|entry| (entry.text("manager"), entry["fieldsV1"].clone()))
                    .collect();
                assert!(new == line["object"], "line {number}: {new}");
                assert!(owners == line["owners"], "line {number}: {owners}");
            }
        }
    }
}

#[test]
fn a_strategic_merge_patch_with_another_kind_changes_only_the_fields() {
    let schemas = Schemas::of(ResourceType::named(KubeKind::ConfigMap));
    let live = json!({"apiVersion": "v1", "kind": "ConfigMap"});
    let body = json!({"apiVersion": "apps/v1", "kind": "Deployment", "data": {"a": "b"}});
    let patched = patch::strategic(schemas.root(), &live, &body).unwrap();
    assert_eq!(
        patched,
        json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": "b"}})
    );
}

#[test]
fn a_json_patch_cannot_multiply_an_object() {
    let copies = |count| {
        (0..count)
            .map(|index| json!({"op": "copy", "from": "/a", "path": format!("/a/{index}")}))
            .collect::<Value>()
    };
    assert!(patch::json(&json!({"a": {}}), &copies(5)).is_ok());
    assert_eq!(patch::json(&json!({"a": {}}), &copies(60)).unwrap_err().code, 422);
}

#[test]
fn damaged_patches_leave_an_object_that_can_be_patched() {
    let lines = crate::recorded("patches.jsonl");
    let mut live = None;
    let probe = json!({"type": "merge", "manager": "probe", "patch": {}});
    for line in &lines {
        let mut pending = vec![("/patch".to_string(), &line["patch"])];
        while let Some((pointer, value)) = pending.pop() {
            let fields = value.as_object().into_iter().flatten();
            pending.extend(fields.map(|(key, field)| (format!("{pointer}/{}", key.replace('/', "~1")), field)));
            pending.extend(
                (0..)
                    .zip(value.items(""))
                    .map(|(index, item)| (format!("{pointer}/{index}"), item)),
            );
            for damage in [json!(null), json!(1), json!([null, []]), json!({"$patch": "replace"})] {
                let mut damaged = line.clone();
                *damaged.pointer_mut(&pointer).unwrap() = damage;
                if let Ok(result) = step(live.as_ref(), &damaged)
                    && result.is_object()
                {
                    assert_eq!(step(Some(&result), &probe).err(), None, "{damaged}");
                }
            }
        }
        live = step(live.as_ref(), line).ok().or(live);
    }
}

#[test]
fn a_scale_takes_the_replica_count_from_an_updater_and_records_no_time() {
    let resource = ResourceType::named(KubeKind::Deployment);
    let mut deployment = json!({"spec": {"replicas": 1, "paused": true}});
    managed::update(
        Schemas::of(resource).root(),
        None,
        &mut deployment,
        &Manager::new(resource, "a", "", 1000),
    );
    let unchanged = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": 1}});
    let mut scale = unchanged.clone();
    managed::to_scale(&deployment, "spec.replicas", &mut scale);
    let schemas = Schemas::of_kind("autoscaling/v1", "Scale").unwrap();
    let manager = Manager::new(resource, "b", "scale", 2000);
    let scale = managed::apply(schemas.root(), Some(&scale), &unchanged, &manager, false).unwrap();
    managed::from_scale(&scale, "spec.replicas", &mut deployment);
    let entries = deployment.items("metadata.managedFields").iter();
    let owners = entries.map(|entry| {
        (
            entry.text("manager"),
            entry.has("time"),
            entry.has("fieldsV1.f:spec.f:replicas"),
        )
    });
    assert_eq!(Vec::from_iter(owners), [("b", false, true), ("a", true, false)]);
}

#[test]
fn a_json_patch_copies_a_limited_number_of_small_values() {
    let copies = Value::from(vec![json!({"op": "copy", "from": "/a", "path": "/b"}); 130]);
    let live = json!({"a": vec![0; 1000]});
    assert_eq!(patch::json(&live, &copies).unwrap_err().code, 422);
}

#[test]
fn a_strategic_merge_patch_cannot_revisit_a_large_item_without_limit() {
    let schemas = Schemas::of(ResourceType::named(KubeKind::Pod));
    let variable = json!({"name": "A", "value": "a".repeat(1 << 20)});
    let live = json!({"spec": {"containers": [{"name": "a", "env": [variable]}]}});
    let containers = vec![json!({"name": "a", "env": []}); 200];
    let patched = patch::strategic(schemas.root(), &live, &json!({"spec": {"containers": containers}}));
    assert_eq!(patched.err().map(|status| status.code), Some(422));
}
