//! Which images the signature rules apply to, and which satisfy them.

use gantry_leader::admission::in_place;
use gantry_leader::signatures::{FileViolation, PROJECT_FILES, Subject, new_uses};
use gantry_model::object::{BaseEvidence, ImageEvidence, Replica, SignatureRule, TagRecord};
use gantry_model::spec::{Container, ImageMount, ServiceSpec};
use gantry_model::{NodeId, ReplicaId, Timestamp};
use gantry_state::{Object, Op, Transaction};
use serde_json::{Value, json};

use super::{Cluster, admission, application, name, one_off, spec};

const KEY: &str = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEL8iMfJgZz8o4e/50Iz72wt4kyp3X\
                   mDSbgHWgmrJ//LH6/ivUi5K761gWXqBKCxuCwQ3p3qrK2+Pwatb15BzGCg==";

fn digest(digit: &str) -> String {
    format!("sha256:{}", digit.repeat(64))
}

fn rule(field: &str, value: Value) -> SignatureRule {
    let mut rule = json!({ "name": "release", "images": ["*"], "keys": [KEY] });
    rule[field] = value;
    serde_json::from_value(rule).expect("a valid rule")
}

fn set_rule(cluster: &mut Cluster, rule: SignatureRule) {
    let mut record = cluster.state.cluster().expect("it exists").clone();
    record.config.signature_rules = vec![rule];
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(record)]));
}

/// Tags a second image.
fn add_tag(cluster: &mut Cluster, reference: &str) {
    let mut image = cluster.state.image(&digest("1")).expect("it exists").clone();
    image.digest = digest("2");
    image.config_digest = digest("2");
    let tag = TagRecord {
        reference: reference.to_string(),
        digest: digest("2"),
        updated_at: Timestamp(1),
        pushed: false,
    };
    cluster.commit(&Transaction::new(
        Timestamp(1),
        vec![Op::put(image), Op::put(Object::Tag(tag))],
    ));
}

fn subject(cluster: &Cluster, image: &str) -> Subject {
    Subject::new(&cluster.state, Some(&name("shop")), &[image.to_string()], &digest("2"))
}

fn checked(cluster: &Cluster, decision: &admission::Decision) -> Vec<String> {
    let uses = new_uses(&cluster.state, &decision.transaction);
    uses.iter().map(|used| used.digest.to_string()).collect()
}

#[test]
fn only_a_digest_that_is_new_to_a_service_is_checked() {
    let mut cluster = Cluster::new();
    add_tag(&mut cluster, "docker.io/library/app:2");
    cluster.apply(&application(&[("web", spec())]));
    set_rule(&mut cluster, rule("namespaces", json!(["shop"])));
    let mut mounting = spec();
    mounting.template.containers[0].spec.image_mounts.push(ImageMount {
        image: "app:2".to_string(),
        image_digest: None,
        target: "/data".to_string(),
        subpath: None,
    });
    for (service, expected) in [(("web", mounting), "2"), (("run", one_off("web", spec())), "1")] {
        let decision = admission::apply(&cluster.state, &cluster.env, &application(&[service]), false).unwrap();
        assert_eq!(checked(&cluster, &decision), [digest(expected)]);
    }

    let mut updated = spec();
    updated.template.containers[0].spec.image = "app:2".to_string();
    cluster.apply(&application(&[("web", updated)]));
    let rollback = admission::rollback(&cluster.state, &cluster.env, &cluster.service("web"), 1).unwrap();
    assert_eq!(checked(&cluster, &rollback), [digest("1")]);
    set_rule(&mut cluster, rule("namespaces", json!(["blog"])));
    assert!(checked(&cluster, &rollback).is_empty());
}

#[test]
fn no_spelling_and_no_other_tag_hides_an_image() {
    let mut cluster = Cluster::new();
    let rule = rule("images", json!(["ghcr.io/acme/*", "nginx", "host:5000/web"]));
    set_rule(&mut cluster, rule.clone());
    for image in [
        "GHCR.io/acme/web",
        "ghcr.io:0443/acme/web",
        "registry-1.docker.io/library/nginx",
        "INDEX.docker.io:443/nginx",
        "gantry.local/shop/nginx",
        "gantry.local/shop/host_5000/web",
    ] {
        assert!(rule.covers(&subject(&cluster, image).names), "{image}");
    }
    for number in 0..10 {
        add_tag(&mut cluster, &format!("a.example/copy{number}:1"));
    }
    add_tag(&mut cluster, "gantry.local/blog/nginx:1");
    assert!(!rule.covers(&subject(&cluster, "copy").names));
    add_tag(&mut cluster, "ghcr.io/acme/web:1");
    assert!(rule.covers(&subject(&cluster, "copy").names));
}

#[test]
fn an_exemption_needs_the_origin_and_not_the_name() {
    let rules = [rule("exempt", json!(["postgres", "ghcr.io/*"]))];
    let mut subject = subject(&Cluster::new(), "postgres:17");
    for (origin, violations) in [("docker.io/ghcr.io/web", 1), ("docker.io/library/postgres", 0)] {
        subject.verification.evidence.origins.insert(origin.to_string());
        assert_eq!(subject.violated(&rules).len(), violations, "{origin}");
    }
}

#[test]
fn a_build_needs_a_named_builder_and_accepted_base_images() {
    let rules = [rule("builders", json!([NodeId(1)]))];
    for (builder, key_of_base, violations) in [(1, KEY, 0), (2, KEY, 1), (1, "a removed key", 1)] {
        let mut subject = subject(&Cluster::new(), "web");
        subject.verification.evidence.builder = Some(NodeId(builder));
        subject.verification.bases.push(BaseEvidence {
            image: "base".to_string(),
            names: Default::default(),
            evidence: ImageEvidence {
                keys: [key_of_base.to_string()].into(),
                ..ImageEvidence::default()
            },
        });
        assert_eq!(subject.violated(&rules).len(), violations, "{builder} {key_of_base}");
    }
}

#[test]
fn a_rule_that_would_not_work_is_refused() {
    let mut record = Cluster::new().state.cluster().unwrap().clone();
    record.config.signature_rules = vec![rule("images", json!(["*", "docker.io/*", "nginx", "host:5000/*"]))];
    assert!(record.validate().is_ok());
    for (field, value, reason) in [
        ("keys", json!([]), "keyless signatures are not supported"),
        ("keys", json!(["AAAA"]), "P-256"),
        ("images", json!(["nginx:1"]), "not a repository"),
        ("images", json!(["ghcr.io"]), "not a repository"),
        ("images", json!(["GHCR.io/*"]), "not a repository"),
        ("exempt", json!(["postgres*"]), "anyone's registry"),
    ] {
        record.config.signature_rules = vec![rule(field, value)];
        let error = record.validate().unwrap_err().into_error("rules");
        assert!(error.reason.contains(reason), "{error}");
    }
}

/// Returns a spec that has `container` merged into its container, and these shared volumes.
fn spec_with(container: &Value, volumes: Value) -> ServiceSpec {
    let mut spec = spec();
    let first = &mut spec.template.containers[0].spec;
    let mut merged = serde_json::to_value(&*first).expect("it is serializable");
    for (key, value) in container.as_object().expect("an object") {
        merged[key] = value.clone();
    }
    *first = serde_json::from_value(merged).expect("a valid container");
    spec.template.volumes = serde_json::from_value(volumes).expect("valid volumes");
    spec
}

fn shipping(delivery: Value) -> ServiceSpec {
    let mount = json!({"source": "./bin", "delivery": delivery});
    spec_with(&json!({"project_mounts": [mount]}), json!([]))
}

fn copy_of(digit: &str) -> ServiceSpec {
    shipping(json!({"copy": {"image": digest(digit), "target": "/own", "read_only": true}}))
}

/// Returns the number of violations if the service `web` got a spec.
fn added_violations(cluster: &Cluster, spec: ServiceSpec) -> usize {
    let mut service = cluster.state.services().next().expect("it exists").clone();
    service.spec = spec.into();
    let transaction = Transaction::new(Timestamp(1), vec![Op::put(service)]);
    FileViolation::of_write(&cluster.state, &transaction).len()
}

#[test]
fn a_rule_for_all_images_refuses_shipped_and_executable_files() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("web", spec())]));
    set_rule(&mut cluster, rule("images", json!(["*"])));
    for (mode, expected) in [(0o644, 0), (0o700, 1), (0o441, 1)] {
        let mount = json!({"source": "tool", "target": "/tool", "uid": 0, "gid": 0, "mode": mode});
        for kind in ["configs", "secrets"] {
            let spec = spec_with(&json!({kind: [mount]}), json!([]));
            assert_eq!(added_violations(&cluster, spec), expected, "{kind} {mode:o}");
        }
        for source in [
            json!({"all_keys": {"kind": "config", "name": "tool"}}),
            json!({"field": "labels"}),
        ] {
            let volume = json!({"name": "tool", "projection": {"files": [{"mode": mode, "source": source}]}});
            let spec = spec_with(&json!({}), json!([volume]));
            assert_eq!(added_violations(&cluster, spec), expected, "{source} {mode:o}");
        }
    }
    let seed = shipping(json!({"seed": {"image": digest("1"), "volume": "bin"}}));
    assert_eq!(added_violations(&cluster, seed), 1);
    for (field, value, expected) in [
        ("images", "*", 1),
        ("images", PROJECT_FILES, 1),
        ("images", "ghcr.io/acme/*", 0),
        ("exempt", PROJECT_FILES, 0),
        ("namespaces", "blog", 0),
    ] {
        set_rule(&mut cluster, rule(field, json!([value])));
        assert_eq!(added_violations(&cluster, copy_of("1")), expected, "{field} {value}");
    }
}

#[test]
fn a_service_keeps_its_files_under_a_new_rule_but_cannot_change_them() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("web", copy_of("1"))]));
    set_rule(&mut cluster, rule("images", json!(["*"])));
    assert_eq!(added_violations(&cluster, copy_of("1")), 0);
    assert_eq!(added_violations(&cluster, copy_of("2")), 1);
}

#[test]
fn an_ephemeral_container_brings_no_executable_file() {
    let mut cluster = Cluster::new();
    cluster.apply(&application(&[("web", spec())]));
    set_rule(&mut cluster, rule("images", json!(["*"])));
    let replica = json!({
        "id": ReplicaId(1), "service": cluster.service("web").id, "namespace": "shop", "service_name": "web", "slot": {"index": 1},
        "revision": 1, "created_at": 1,
    });
    let replica: Replica = serde_json::from_value(replica).expect("a valid replica");
    cluster.commit(&Transaction::new(
        Timestamp(1),
        vec![Op::put(Object::Replica(replica.clone()))],
    ));
    let debugger = Container {
        name: name("debugger"),
        ..spec().template.first().clone()
    };
    for (mode, expected) in [(0o644, 0), (0o755, 1)] {
        let file = json!({"mode": mode, "source": {"all_keys": {"kind": "config", "name": "tool"}}});
        let volume = json!({"name": "tool", "memory": true, "projection": {"files": [file]}});
        let request = in_place::Request {
            added: vec![(debugger.clone(), false)],
            volumes: vec![serde_json::from_value(volume).expect("a valid volume")],
            ..in_place::Request::default()
        };
        let decision = in_place::change(&cluster.state, Timestamp(2), &replica, request).unwrap();
        let violations = FileViolation::of_write(&cluster.state, &decision.transaction);
        assert_eq!(violations.len(), expected, "{mode:o}");
    }
}
