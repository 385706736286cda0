//! Tests that break one rule at a time and check the reported field.

use serde_json::{Value, json};

use crate::spec::Application;

/// Returns the violations of an application whose services are a minimal spec merged with the given fields.
fn violations(services: Value) -> Vec<String> {
    let mut services = services;
    for spec in services.as_object_mut().expect("a map").values_mut() {
        if spec["mode"].is_null() {
            spec["mode"] = json!({ "replicated": { "replicas": 1 } });
        }
        if spec["template"].is_null() {
            spec["template"] = first(json!({}))["template"].take();
        }
    }
    let application: Application =
        serde_json::from_value(json!({ "namespace": "shop", "services": services })).expect("it deserializes");
    let found = application.validate().err();
    found
        .iter()
        .flat_map(|all| all.all())
        .map(ToString::to_string)
        .collect()
}

/// Returns a spec with one container that has the given fields.
fn first(mut container: Value) -> Value {
    container["name"] = json!("main");
    if container["spec"]["image"].is_null() {
        container["spec"]["image"] = json!("app:1");
    }
    json!({ "template": { "containers": [container] } })
}

fn port(published: u16, last: Option<u16>, protocol: &str) -> Value {
    json!({ "ports": [{ "target": 80, "published": published, "published_last": last, "protocol": protocol, "mode": "host" }] })
}

fn depends_on(name: &str) -> Value {
    json!({ "depends_on": { name: { "condition": "service_started", "required": true } } })
}

#[test]
fn each_violation_names_its_field() {
    let container = |fields: Value| first(json!({ "spec": fields }));
    for (spec, path) in [
        (
            json!({ "mode": { "replicated": { "replicas": 4_000_000_000_u32 } } }),
            "mode.replicated.replicas",
        ),
        (
            json!({ "mode": { "replicated_job": { "completions": 100_001, "parallelism": 1 } } }),
            "mode.replicated_job.completions",
        ),
        (json!({ "autoscale": { "min": 1, "max": u32::MAX } }), "autoscale.max"),
        (json!({ "autoscale": { "min": 2, "max": 1 } }), "autoscale.max"),
        (
            first(json!({ "resources": { "memory_limit": 1 } })),
            "template.containers[0].resources.memory_limit",
        ),
        (
            first(json!({ "resources": { "cpu_reservation": u64::MAX } })),
            "template.containers[0].resources.cpu_reservation",
        ),
        (json!({ "placement": { "priority": i32::MIN } }), "placement.priority"),
        (
            json!({ "placement": { "file_shares": ["bank_data"] } }),
            "placement.file_shares[0]",
        ),
        (
            json!({ "placement": { "attached_volumes": ["bank_PVC.data"] } }),
            "placement.attached_volumes[0]",
        ),
        (
            json!({ "placement": { "claim_access": [{ "volume": "bank_PVC.data" }] } }),
            "placement.claim_access[0].volume",
        ),
        (json!({ "job": { "ttl": u64::MAX } }), "job.ttl"),
        (json!({ "restart_generation": u64::MAX }), "restart_generation"),
        (port(0, None, "tcp"), "ports[0].published"),
        (port(90, Some(80), "tcp"), "ports[0].published_last"),
        (port(7600, None, "tcp"), "ports[0].published"),
        (port(7604, None, "udp"), "ports[0].published"),
        (port(7000, Some(8000), "tcp"), "ports[0].published"),
        (depends_on("web"), "depends_on.web"),
        (container(json!({ "image": "" })), "template.containers[0].spec.image"),
        (
            container(json!({ "command": ["a\0b"] })),
            "template.containers[0].spec.command[0]",
        ),
        (
            container(json!({ "labels": { "a": "x".repeat(300_000) } })),
            "template.containers[0].spec.labels.a",
        ),
        (
            container(json!({ "stop_grace_period": u64::MAX })),
            "template.containers[0].spec.stop_grace_period",
        ),
        (
            container(json!({ "secrets": [{ "source": "s", "target": "/s", "uid": 0, "gid": 0, "mode": 0 }] })),
            "template.containers[0].spec.secrets[0].source",
        ),
    ] {
        let found = violations(json!({ "web": spec }));
        assert_eq!(found.len(), 1, "{path}: {found:?}");
        assert!(found[0].starts_with(&format!("services.web.{path}: ")), "{found:?}");
    }
}

#[test]
fn behavior_is_that_of_some_kind_of_workload() {
    const UNIQUE: &str = "unique_slots constraints_only_at_placement";
    for (semantics, options, rejected) in [
        ("docker", String::new(), None),
        ("docker", "containers_share_processes".to_string(), Some("behavior")),
        // A DaemonSet, a StatefulSet that names a node, and a bare pod.
        ("kubernetes", "limits_bind_replicas".to_string(), None),
        (
            "kubernetes",
            format!("{UNIQUE} limits_bind_replicas replaces_rejected_replicas"),
            None,
        ),
        ("kubernetes", format!("{UNIQUE} updates_images_in_place"), None),
        ("kubernetes", "unique_slots".to_string(), Some("behavior.unique_slots")),
        (
            "kubernetes",
            format!("{UNIQUE} replaces_rejected_replicas"),
            Some("behavior.replaces_rejected_replicas"),
        ),
        (
            "kubernetes",
            format!("{UNIQUE} limits_bind_replicas updates_images_in_place"),
            Some("behavior.updates_images_in_place"),
        ),
    ] {
        let mut behavior = json!({ "semantics": semantics });
        for option in options.split_whitespace() {
            behavior[option] = json!(true);
        }
        let found = violations(json!({ "web": { "behavior": behavior } }));
        let paths: Vec<&str> = found
            .iter()
            .filter_map(|violation| violation.split(':').next())
            .collect();
        let expected = rejected.map(|path| format!("services.web.{path}"));
        assert_eq!(paths, expected.as_slice(), "{semantics}: {options}");
    }
}

#[test]
fn values_at_the_limits_pass() {
    let found = violations(json!({
        "a": { "mode": { "replicated": { "replicas": 100_000 } } },
        "f": first(json!({ "resources": { "memory_limit": 6 << 20 } })),
        "b": port(7602, None, "tcp"),
        "c": port(7602, None, "tcp"),
        "d": depends_on("a"),
        "e": depends_on("a"),
    }));
    assert_eq!(found, [""; 0]);
}

#[test]
fn a_window_needs_kubernetes_semantics_and_is_the_same_for_rollbacks() {
    let window = |partition: u32| {
        json!({ "window": {
            "replacement": "rolling", "max_surge": { "count": 1 }, "max_unavailable": { "count": 0 },
            "partition": partition, "min_ready": 0, "progress_deadline": 0,
        } })
    };
    let batches = json!(crate::spec::UpdateConfig::default());
    let differs = "services.web.rollback: updates and rollbacks must have the same window, or none";
    let is_docker = "services.web.update.window: requires Kubernetes' semantics";
    for (semantics, update, rollback, expected) in [
        ("kubernetes", window(0), window(0), vec![]),
        ("kubernetes", window(0), window(1), vec![differs]),
        ("kubernetes", window(0), batches.clone(), vec![differs]),
        ("kubernetes", batches, window(0), vec![differs]),
        ("docker", window(0), window(0), vec![is_docker]),
    ] {
        let spec = json!({ "behavior": { "semantics": semantics }, "update": update, "rollback": rollback });
        assert_eq!(violations(json!({ "web": spec })), expected, "{spec}");
    }
}

#[test]
fn replicas_are_summed_over_services() {
    let spec = json!({ "autoscale": { "min": 1, "max": 100_000 } });
    assert_eq!(
        violations(json!({ "a": spec, "b": spec, "c": spec })),
        ["services: 300000 replicas in total exceed the limit of 250000 per application"]
    );
}

#[test]
fn a_cycle_at_the_end_of_the_longest_chain_is_found() {
    let link = |index: usize| (format!("s{index}"), depends_on(&format!("s{}", (index + 1).min(9_999))));
    assert_eq!(
        violations(Value::Object((0..10_000).map(link).collect())),
        ["services.s9999.depends_on.s9999: services depend on each other in a cycle: s9999 → s9999"]
    );
}

#[test]
fn template_expansion_is_limited() {
    for placeholder in ["{{.Service.Labels.a}}", "{{ index .Service.Labels \"a\" }}"] {
        for (count, expected) in [(2, 0), (3, 1)] {
            let mut spec = first(json!({ "spec": { "environment": { "A": placeholder.repeat(count) } } }));
            spec["labels"] = json!({ "a": "x".repeat(100_000) });
            assert_eq!(
                violations(json!({ "web": spec })).len(),
                expected,
                "{count} times {placeholder}"
            );
        }
    }
}

#[test]
fn a_member_of_a_gang_waits_for_no_other() {
    let member = json!({ "placement": { "gang": { "name": "train" } } });
    let mut worker = depends_on("proxy");
    worker["placement"] = member["placement"].clone();
    assert!(violations(json!({ "worker": worker, "proxy": {}, "chief": member })).is_empty());
    let found = violations(json!({ "worker": worker, "proxy": depends_on("chief"), "chief": member }));
    assert!(found[0].contains("waits for 'chief'"), "{found:?}");
}
