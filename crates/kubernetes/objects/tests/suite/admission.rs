//! Compares defaults, strategies and validation with recorded answers of kube-apiserver 1.34.3 to dry runs.
//!
//! A line of the fixture with `object` is a creation. A line with `path` repeats it, or updates its result, with `value` at that path,
//! where null removes the field. The answer is `errors`, the `stored` object or its `generation`. What admission plug-ins and allocators
//! add has been removed from the stored objects.
//!
//! The fixture is a sample, without the cases in which the causes differ. `tests/kubernetes-differential` counts those.

use std::collections::BTreeSet;

use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::{Json, KubeKind, ResourceType, convert, defaults, normalize, strategy, validate};
use serde_json::{Value, json};

fn type_of(object: &Value) -> &'static ResourceType {
    ResourceType::of_kind(object.text("apiVersion"), object.text("kind")).expect("the kind is built in")
}

/// Returns the object that would be stored, and the paths and reasons of the errors.
fn submit(old: Option<&Value>, mut object: Value) -> (Value, BTreeSet<String>) {
    let resource = type_of(&object);
    normalize::normalize(Schemas::of(resource).root(), &mut object).expect("the types are correct");
    defaults::apply(resource, &mut object);
    object.set("metadata.uid", "UID");
    let mut old = old.cloned();
    old.iter_mut().for_each(|old| old.set("metadata.uid", "UID"));
    let old = old.as_ref();
    strategy::prepare(resource, "", old, &mut object);
    let errors = validate::validate(resource, "", old, &object).into_iter();
    let errors = errors.map(|error| format!("{} {}", error.field, error.reason.trim_start_matches("FieldValue")));
    for varying in [
        "metadata.uid",
        "metadata.creationTimestamp",
        "status.lastPhaseTransitionTime",
    ] {
        object.remove_at(varying);
    }
    (object, errors.collect())
}

fn changed(mut object: Value, case: &Value) -> Value {
    let Some((last, parents)) = case.items("path").split_last() else {
        return object;
    };
    fn child<'a>(parent: &'a mut Value, key: &Value) -> &'a mut Value {
        match key.as_u64() {
            Some(index) => &mut parent[index as usize],
            None => &mut parent[key.text("")],
        }
    }
    let parent = parents.iter().fold(&mut object, child);
    match (&case["value"], parent) {
        (Value::Null, Value::Object(fields)) => drop(fields.shift_remove(last.text(""))),
        (value, parent) => *child(parent, last) = value.clone(),
    }
    object
}

fn first_difference(found: &Value, expected: &Value) -> String {
    let objects = found.as_object().zip(expected.as_object());
    let mut keys = objects
        .into_iter()
        .flat_map(|(first, other)| first.keys().chain(other.keys()));
    match keys.find(|key| found.get(key) != expected.get(key)) {
        Some(key) => format!("{key}: {}", first_difference(&found[key], &expected[key])),
        None => format!("{found} instead of {expected}"),
    }
}

#[test]
fn writes_are_answered_as_kubernetes_answers_them() {
    let mut object = Value::Null;
    let mut differences = Vec::new();
    for (number, case) in (1..).zip(crate::recorded("admission.jsonl")) {
        if case.has("object") {
            object = case["object"].clone();
        }
        let old = case.is_true("update").then(|| submit(None, object.clone()).0);
        let (stored, errors) = submit(old.as_ref(), changed(old.as_ref().unwrap_or(&object).clone(), &case));
        let mut expected: BTreeSet<String> = case.strings("errors").into_iter().collect();
        // The record is from Kubernetes 1.34. Since 1.36, the name of a Service may start with a digit (RelaxedServiceNameValidation).
        if object.text("kind") == "Service" && case["value"] == "1a" && old.is_none() {
            expected.remove("metadata.name Invalid");
        }
        let generation = stored.at("metadata.generation");
        let difference = if errors != expected {
            format!("missing {:?}, extra {:?}", &expected - &errors, &errors - &expected)
        } else if case.has("stored") && case["stored"] != stored {
            first_difference(&stored, &case["stored"])
        } else if case.get("generation").is_some_and(|expected| expected != generation) {
            format!("generation {generation}")
        } else {
            continue;
        };
        differences.push(format!("line {number}, {}: {difference}", object.text("kind")));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn an_autoscaler_loses_nothing_when_it_is_read_and_written_as_version_1() {
    let target = json!({"type": "Utilization", "averageUtilization": 50});
    let metric = |name| json!({"type": "Resource", "resource": {"name": name, "target": target}});
    let spec = json!({"maxReplicas": 3, "metrics": [metric("memory"), metric("cpu")], "behavior": {}});
    let kind = "HorizontalPodAutoscaler";
    let (stored, _) = submit(
        None,
        json!({"apiVersion": "autoscaling/v2", "kind": kind, "spec": spec}),
    );
    let first = ResourceType::of_kind("autoscaling/v1", kind).unwrap();
    let read = convert::from_storage(first, stored.clone());
    assert_eq!(read["spec"]["targetCPUUtilizationPercentage"], 50);
    assert!(!read.has("spec.metrics") && !read.has("spec.behavior"));
    let annotation =
        |name: &str| read["metadata"]["annotations"][format!("autoscaling.alpha.kubernetes.io/{name}")].text("");
    assert_eq!(
        annotation("metrics"),
        r#"[{"type":"Resource","resource":{"name":"memory","targetAverageUtilization":50}}]"#
    );
    assert!(
        annotation("behavior")
            .starts_with(r#"{"ScaleUp":{"StabilizationWindowSeconds":0,"SelectPolicy":"Max","Policies":[{"Type""#)
    );
    assert_eq!(convert::to_storage(first, read), stored);
}

#[test]
fn a_write_of_the_status_cannot_change_the_spec_and_the_reverse() {
    let (old, _) = submit(
        None,
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": 1}}),
    );
    for (subresource, expected) in [("status", (Some(1), Some(5), Some(1))), ("", (Some(5), None, Some(2)))] {
        let mut new = old.clone();
        new.set("spec.replicas", 5);
        new.set("status.replicas", 5);
        strategy::prepare(type_of(&old), subresource, Some(&old), &mut new);
        let found = ["spec.replicas", "status.replicas", "metadata.generation"].map(|path| new.integer(path));
        assert_eq!(found, <[_; 3]>::from(expected));
    }
}

#[test]
fn a_service_keeps_its_address_and_node_port_until_its_type_has_no_use_for_them() {
    let service = |spec| json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}, "spec": spec});
    let allocated = json!({"type": "NodePort", "clusterIP": "10.0.0.9", "ports": [{"port": 80, "nodePort": 30_080}]});
    let (old, _) = submit(None, service(allocated));
    let replacement = service(json!({"type": "NodePort", "ports": [{"port": 80}]}));
    assert_eq!(submit(Some(&old), replacement), (old.clone(), BTreeSet::new()));

    let mut internal = old.clone();
    internal.set("spec.type", "ClusterIP");
    let (internal, errors) = submit(Some(&old), internal);
    assert!(errors.is_empty() && !internal["spec"]["ports"][0].has("nodePort"));
    assert_eq!(internal["spec"]["clusterIP"], "10.0.0.9");
}

#[test]
fn likely_mistakes_in_a_pod_are_warned_about() {
    let container = json!({"env": [{"name": "A"}, {"name": "A"}], "resources": {"limits": {"memory": "100m"}}});
    let mut pod = json!({"metadata": {"name": "a"}, "spec": {"containers": [container]}});
    let warnings = strategy::prepare(ResourceType::named(KubeKind::Pod), "", None, &mut pod);
    let paths: Vec<&str> = warnings
        .iter()
        .filter_map(|warning| warning.split(':').next())
        .collect();
    assert_eq!(
        paths,
        [
            "spec.containers[0].env[1]",
            "spec.containers[0].resources.limits[memory]"
        ]
    );
}

#[test]
fn identical_owner_references_are_stored_once() {
    let owner = |name| json!({"apiVersion": "v1", "kind": "Secret", "name": name, "uid": name});
    let mut object = json!({"metadata": {"ownerReferences": [owner("a"), owner("b"), owner("a")]}});
    let warnings = strategy::prepare(ResourceType::named(KubeKind::ConfigMap), "", None, &mut object);
    assert_eq!(object.items("metadata.ownerReferences"), [owner("a"), owner("b")]);
    assert_eq!(warnings.len(), 1);
}

#[test]
fn selectors_that_match_nothing_and_overlapping_files_get_warnings() {
    let token = json!({"serviceAccountToken": {"path": "a"}});
    let items = json!([{"key": "a", "path": "a/b"}, {"key": "a", "path": "a-b"}]);
    let mut pod = json!({"metadata": {"name": "a"}, "spec": {
        "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "a"}]}},
        "volumes": [{"name": "a", "projected": {"sources": [token, {"configMap": {"items": items}}]}}],
    }});
    assert_eq!(
        strategy::prepare(ResourceType::named(KubeKind::Pod), "", None, &mut pod),
        [
            "volume \"a\" (Projected): overlapping paths: \"a/b\" with \"a\"",
            "spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].labelSelector: is missing, so no pod is selected",
        ]
    );
}

/// The expectations follow the validation of Kubernetes 1.36 as published, and were not recorded.
#[test]
fn restart_rules_variables_from_files_and_host_names_are_validated() {
    let variable = json!({"name": "A", "valueFrom": {"fileKeyRef": {"volumeName": "e", "path": "a", "key": "A"}}});
    let rule = json!({"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}});
    let container =
        json!({"name": "a", "image": "a", "env": [variable], "restartPolicy": "Never", "restartPolicyRules": [rule]});
    let volumes = json!([{"name": "e", "emptyDir": {}}, {"name": "h", "hostPath": {"path": "/"}}]);
    let spec = json!({"hostnameOverride": "mail.example.com", "containers": [container], "volumes": volumes});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": spec});
    let (stored, errors) = submit(None, pod.clone());
    assert_eq!(errors, BTreeSet::new());
    assert_eq!(stored["spec"]["containers"][0]["restartPolicy"], "Never");
    let file = "containers/0/env/0/valueFrom/fileKeyRef";
    for (path, value, expected) in [
        ("hostnameOverride", json!("Mail"), "hostnameOverride Invalid"),
        (
            "hostnameOverride",
            json!("a.".repeat(32) + "a"),
            "hostnameOverride TooLong",
        ),
        ("containers/0/restartPolicy", json!(null), "restartPolicy Required"),
        (
            "containers/0/restartPolicy",
            json!("Often"),
            "restartPolicy NotSupported",
        ),
        (
            "containers/0/restartPolicyRules/0/action",
            json!("Stop"),
            "action NotSupported",
        ),
        (
            "containers/0/restartPolicyRules/0/exitCodes",
            json!(null),
            "exitCodes Required",
        ),
        (&format!("{file}/volumeName"), json!("h"), "volumeName Invalid"),
        (&format!("{file}/volumeName"), json!("absent"), "volumeName NotFound"),
        (&format!("{file}/path"), json!("../a"), "path Invalid"),
    ] {
        let mut invalid = pod.clone();
        *invalid["spec"].pointer_mut(&format!("/{path}")).expect("it exists") = value;
        let errors = Vec::from_iter(submit(None, invalid).1);
        assert!(
            matches!(&errors[..], [error] if error.ends_with(expected)),
            "{path}: {errors:?}"
        );
    }
}
