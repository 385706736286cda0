//! Namespaces that expire: who can get one, and what its end deletes.

use gantry_env::ClockHistory;
use gantry_kube_translate::{namespaces, native_quota, previews};
use gantry_leader::admission::{self, DeleteScope, resources};
use gantry_model::ci::{CiRule, UsedTokens};
use gantry_model::object::Recovery;
use gantry_model::resource::{Kind, Quota, Resource, ResourceKey};
use gantry_model::spec::{ServiceSpec, VolumeSpec};
use gantry_model::{ApiError, ByteSize, DurationMs, MilliCpu, Name, Timestamp};
use gantry_state::Object;
use serde_json::{from_value, json};

use crate::cluster::{Cluster, assert_refused};

const HOUR: DurationMs = DurationMs::secs(3600);

fn name(text: &str) -> Name {
    Name::new(text).expect("a valid name")
}

fn rule(name: &str) -> CiRule {
    let previews = json!({"prefix": "pr-", "domain": "example.com", "lifetime": HOUR, "count_max": 2});
    let rule = json!({
        "name": name, "platform": "github", "issuer": {"url": "https://example.com"}, "audience": name, "conditions": [],
        "session_ttl": HOUR, "previews": previews, "used": UsedTokens::default(),
    });
    from_value(rule).expect("a valid rule")
}

fn open(cluster: &mut Cluster, namespace: &str, rule: &CiRule) -> Result<(), ApiError> {
    let transaction = previews::open(cluster.state(), cluster.env(), &name(namespace), Some(rule), HOUR)?;
    cluster.commit_natively(transaction)
}

fn stored(cluster: &Cluster, namespace: &str) -> Resource {
    let found = cluster
        .state()
        .resource(&ResourceKey::new(Kind::Namespace, "", namespace));
    found.expect("the namespace is stored").clone()
}

/// Returns the rule `pulls` with a template, which must exist.
fn rule_with_template(template: &str) -> CiRule {
    let mut rule = rule("pulls");
    rule.previews.as_mut().expect("it allows previews").template = Some(name(template));
    rule
}

/// Stores the rule `pulls`, and opens its preview `pr-1` without isolation and limits.
pub(crate) fn add_preview(cluster: &mut Cluster) {
    cluster.apply(
        "Namespace/plain",
        "metadata: {annotations: {gantry.io/preview-defaults: none}}",
    );
    let rule = rule_with_template("plain");
    cluster.store([Object::from(rule.clone())]);
    open(cluster, "pr-1", &rule).expect("the name is unused");
}

fn given_nodes(cluster: &Cluster, namespace: &str) -> Vec<String> {
    let state = cluster.state();
    let namespace = name(namespace);
    assert!(state.isolation(&namespace).is_some(), "{namespace} is not isolated");
    let tenant = gantry_scheduler::Tenant::of(state, &namespace);
    let given = state.nodes().filter(|node| tenant.may_use(node));
    given.map(|node| node.name.clone()).collect()
}

fn ingress_for(host: &str) -> String {
    let paths = "[{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]";
    format!("spec: {{rules: [{{host: {host}, http: {{paths: {paths}}}}}]}}")
}

/// Deploys a service with a volume of the same name.
fn deploy(cluster: &mut Cluster, namespace: &str, service: &str) {
    let mount =
        json!({"target": "/data", "type": "volume", "name": service, "node_name": format!("{namespace}_{service}")});
    let mut spec = ServiceSpec::default();
    let container = &mut spec.template.first_mut().spec;
    container.image = "app:v1".to_string();
    container.mounts.push(from_value(mount).expect("a valid mount"));
    let mut application = admission::application_of(cluster.state(), &name(namespace), &name(service), &spec);
    application.volumes.insert(name(service), VolumeSpec::default());
    let decision = admission::apply(cluster.state(), cluster.env(), &application, false).expect("a valid service");
    cluster.submit(&decision.transaction);
}

fn take_down(cluster: &mut Cluster, namespace: &str) {
    let decision = admission::delete(cluster.state(), cluster.env(), &name(namespace), &DeleteScope::All);
    cluster.submit(&decision.expect("the services can be deleted").transaction);
}

/// Returns a history in which the wall clock has advanced by an hour, and the monotonic clock by `elapsed`.
fn hour_after(start: Timestamp, elapsed: DurationMs) -> ClockHistory {
    let mut history = ClockHistory::default();
    history.observe(start, DurationMs(0));
    history.observe(start.after(HOUR), elapsed);
    history
}

#[test]
fn a_job_takes_over_no_namespace() {
    let mut cluster = Cluster::new();
    cluster.apply("Namespace/pr-stored", "{}");
    deploy(&mut cluster, "pr-implicit", "db");
    deploy(&mut cluster, "pr-down", "db");
    take_down(&mut cluster, "pr-down");
    open(&mut cluster, "pr-other", &rule("other")).unwrap();
    for (namespace, reason) in [
        ("pr-stored", "without an expiry"),
        ("pr-implicit", "without an expiry"),
        ("pr-down", "pr-down_db"),
        ("pr-other", "not created by this"),
        ("pr-a_b", "DNS label"),
        ("shop", "start with pr-"),
    ] {
        let error = open(&mut cluster, namespace, &rule("pulls")).unwrap_err();
        assert!(error.reason.contains(reason), "{namespace}: {error}");
        let closed = previews::close(cluster.state(), cluster.env(), &name(namespace), Some(&rule("pulls")));
        assert!(
            closed.ok().is_none_or(|transaction| transaction.ops.is_empty()),
            "{namespace}"
        );
    }
}

#[test]
fn no_write_of_settings_adds_an_expiry_and_kubectl_keeps_one() {
    let mut cluster = Cluster::new();
    open(&mut cluster, "pr-1", &rule("pulls")).unwrap();
    cluster.apply("Namespace/pr-1", "metadata: {labels: {team: shop}}");
    cluster.apply("Namespace/shop", "{}");
    let expiring = stored(&cluster, "pr-1").spec;
    let settings = |namespace: &str| Resource::new(None, name(namespace), expiring.clone());
    let created = resources::create(cluster.state(), cluster.env(), &settings("default"));
    let updated = resources::update(cluster.state(), cluster.env(), &settings("shop"), 0);
    for result in [created, updated] {
        assert!(result.unwrap_err().to_string().contains("expiry"));
    }
}

#[test]
fn a_rule_limits_the_number_lifetime_and_quota_of_its_previews() {
    let mut cluster = Cluster::new();
    let quota = Quota {
        replicas: Some(3),
        ..Quota::default()
    };
    cluster.set_native_quota(quota).unwrap();
    let rule = rule_with_template("default");
    let completed = Quota {
        services: Some(12),
        cpu: Some(MilliCpu(5000)),
        memory: Some(ByteSize::mib(3 * 512 + 2048)),
        ..quota
    };
    for namespace in ["pr-1", "pr-2", "pr-1"] {
        open(&mut cluster, namespace, &rule).unwrap();
        assert_eq!(native_quota::read(cluster.state(), &name(namespace)), completed);
    }
    assert!(
        open(&mut cluster, "pr-3", &rule)
            .unwrap_err()
            .reason
            .contains("limit of 2")
    );
    assert!(previews::open(cluster.state(), cluster.env(), &name("pr-1"), Some(&rule), HOUR + HOUR).is_err());
}

#[test]
fn a_clock_jump_a_renewal_or_a_restore_postpones_the_expiry() {
    let mut cluster = Cluster::new();
    for namespace in ["pr-1", "pr-2"] {
        open(&mut cluster, namespace, &rule("pulls")).unwrap();
    }
    let passed = hour_after(cluster.now(), HOUR);
    let jumped = hour_after(cluster.now(), DurationMs::secs(1));
    cluster.skip(60);
    open(&mut cluster, "pr-2", &rule("pulls")).unwrap();
    assert!(!previews::is_due(cluster.state(), &passed, &stored(&cluster, "pr-2")));
    let preview = stored(&cluster, "pr-1");
    assert!(previews::is_due(cluster.state(), &passed, &preview));
    assert!(!previews::is_due(cluster.state(), &jumped, &preview));
    let mut restored = cluster.state().cluster().unwrap().clone();
    restored.recovery = Some(Recovery {
        at: cluster.now(),
        former_servers: Vec::new(),
        hold: None,
        is_reconciled: true,
    });
    cluster.store([Object::from(restored)]);
    assert!(!previews::is_due(cluster.state(), &passed, &preview));
}

#[test]
fn an_expiry_deletes_the_volumes_of_all_its_deployments_and_no_others() {
    let mut cluster = Cluster::new();
    open(&mut cluster, "pr-1", &rule("pulls")).unwrap();
    for namespace in ["pr-1", "pr-1_eu"] {
        deploy(&mut cluster, namespace, "old");
        take_down(&mut cluster, namespace);
    }
    deploy(&mut cluster, "pr-1", "db");
    assert_eq!(cluster.state().volumes("").count(), 3);
    let history = hour_after(cluster.now(), HOUR);
    let transaction = previews::expire(cluster.state(), cluster.env(), &history, &name("pr-1")).unwrap();
    cluster.submit(&transaction);
    assert!(!namespaces::exists(cluster.state(), "pr-1"));
    let kept = cluster.state().volumes("").map(|record| record.name.as_str());
    assert_eq!(kept.collect::<Vec<_>>(), ["pr-1_eu_old"]);
}

#[test]
fn a_preview_that_is_not_isolated_gets_only_its_own_hosts() {
    let mut cluster = Cluster::new();
    add_preview(&mut cluster);
    assert_eq!(native_quota::read(cluster.state(), &name("pr-1")), Quota::default());
    for host in ["pr-1.example.com", "api.pr-1.example.com"] {
        cluster.apply("Ingress/pr-1/site", &ingress_for(host));
    }
    for host in ["pr-2.example.com", "xpr-1.example.com", "pr-1.example.net"] {
        let result = cluster.try_apply("Ingress/pr-1/site", &ingress_for(host));
        assert_refused(result, 403, "does not belong to preview pr-1");
    }
}

#[test]
fn a_finalizer_keeps_the_host_of_a_deleted_preview_only_until_that_is_overdue() {
    let mut cluster = Cluster::new();
    add_preview(&mut cluster);
    cluster.apply("Ingress/pr-1/site", &ingress_for("pr-1.example.com"));
    for object in ["Ingress/pr-1/site", "Pod/pr-1/a"] {
        cluster.apply(object, "metadata: {finalizers: [example.com/keep]}");
    }
    let closed = previews::close(cluster.state(), cluster.env(), &name("pr-1"), None).unwrap();
    cluster.submit(&closed);
    let force = |elapsed| {
        let history = hour_after(cluster.now(), elapsed);
        previews::force(cluster.state(), cluster.env(), &history, &name("pr-1")).unwrap()
    };
    assert!(force(DurationMs::secs(1)).ops.is_empty());
    assert!(cluster.find("Ingress/pr-1/site").is_some());

    let forced = force(HOUR);
    cluster.submit(&forced);
    assert_eq!(cluster.state().claimants_with_routes().count(), 0);
    assert!(!namespaces::exists(cluster.state(), "pr-1"));
}

#[test]
fn a_new_preview_is_isolated_and_stays_off_the_servers_if_it_can() {
    let mut cluster = Cluster::with_nodes(2);
    let nodes: Vec<_> = cluster.state().nodes().cloned().collect();
    for (index, namespace, expected) in [(0, "pr-1", &nodes[1..]), (1, "pr-2", &nodes[..])] {
        let mut server = nodes[index].clone();
        server.facts.runs_server = true;
        cluster.store([Object::from(server)]);
        open(&mut cluster, namespace, &rule("pulls")).unwrap();
        let expected: Vec<String> = expected.iter().map(|node| node.name.clone()).collect();
        assert_eq!(given_nodes(&cluster, namespace), expected);
    }
    cluster.apply("Ingress/pr-2/site", &ingress_for("api.pr-2.example.com"));
    let result = cluster.try_apply("Ingress/pr-2/site", &ingress_for("shop.example.com"));
    assert_refused(result, 403, "has not been given");
}

#[test]
fn a_preview_is_not_left_with_only_workers_that_are_reserved_for_others() {
    let mut cluster = Cluster::with_nodes(2);
    let mut nodes: Vec<_> = cluster.state().nodes().cloned().collect();
    nodes[0].facts.runs_server = true;
    let reservation = "gantry.reserved-for/shop".to_string();
    nodes[1].labels.insert(reservation, "true".to_string());
    cluster.store(nodes.iter().cloned().map(Object::from));
    open(&mut cluster, "pr-1", &rule("pulls")).unwrap();
    assert!(given_nodes(&cluster, "pr-1").contains(&nodes[0].name));
}

#[test]
fn a_job_does_not_get_a_reserved_node_by_naming_its_preview() {
    let mut cluster = Cluster::with_nodes(2);
    open(&mut cluster, "pr-1", &rule("pulls")).unwrap();
    let mut node = cluster.state().nodes().next().unwrap().clone();
    for namespace in ["pr-1", "pr-bank"] {
        let reservation = format!("gantry.reserved-for/{namespace}");
        node.labels.insert(reservation, "true".to_string());
    }
    cluster.store([Object::from(node)]);
    let error = open(&mut cluster, "pr-bank", &rule("pulls")).unwrap_err();
    assert!(error.reason.contains("is reserved for that name"), "{error}");
    open(&mut cluster, "pr-1", &rule("pulls")).expect("an admin can give a node to an existing preview");
}

#[test]
fn the_containers_of_a_preview_get_limits_but_no_reservations() {
    let mut cluster = Cluster::new();
    open(&mut cluster, "pr-1", &rule("pulls")).unwrap();
    let mut spec = ServiceSpec::default();
    let container = spec.template.first_mut();
    container.spec.image = "app:v1".to_string();
    container.resources.cpu_limit = Some(MilliCpu(3000));
    container.resources.memory_reservation = ByteSize::mib(600);
    let application = admission::application_of(cluster.state(), &name("pr-1"), &name("large"), &spec);
    let decision = admission::apply(cluster.state(), cluster.env(), &application, false).unwrap();
    cluster.commit_natively(decision.transaction).unwrap();
    deploy(&mut cluster, "pr-1", "plain");
    cluster.apply("Deployment/pr-1/chart", "{}");
    for (service, cpu, memory, reserved) in [
        ("large", 3000, 600, 600),
        ("plain", 1000, 512, 0),
        ("chart", 1000, 512, 0),
    ] {
        let stored = cluster.state().service_named(&name("pr-1"), &name(service)).unwrap();
        let resources = &stored.spec.template.containers[0].resources;
        assert_eq!(resources.cpu_limit, Some(MilliCpu(cpu)), "{service}");
        assert_eq!(resources.memory_limit, Some(ByteSize::mib(memory)), "{service}");
        assert_eq!(resources.cpu_reservation, MilliCpu(0), "{service}");
        assert_eq!(resources.memory_reservation, ByteSize::mib(reserved), "{service}");
    }
}

#[test]
fn a_new_preview_gets_the_labels_limits_and_network_policies_of_its_template() {
    let mut cluster = Cluster::new();
    cluster.apply("Namespace/template", "metadata: {labels: {tier: untrusted}}");
    let objects = [
        ("LimitRange", "spec: {limits: [{type: Container, max: {memory: 64Mi}}]}"),
        ("ResourceQuota", "spec: {hard: {secrets: '3'}}"),
        ("NetworkPolicy", "spec: {podSelector: {}, policyTypes: [Egress]}"),
    ];
    for (kind, yaml) in objects {
        cluster.apply(&format!("{kind}/template/own"), yaml);
    }
    open(&mut cluster, "pr-1", &rule_with_template("template")).unwrap();
    let labels = namespaces::labels(cluster.state(), "pr-1");
    assert_eq!(
        [&labels["tier"], &labels["kubernetes.io/metadata.name"]],
        ["untrusted", "pr-1"]
    );
    for (kind, _) in objects {
        let original = cluster.get(&format!("{kind}/template/own"));
        assert_eq!(cluster.get(&format!("{kind}/pr-1/own"))["spec"], original["spec"]);
    }
    let defaults = cluster.get("LimitRange/pr-1/gantry-preview");
    assert_eq!(defaults["spec"]["limits"][0]["default"], json!({"cpu": "1"}));
}

#[test]
fn a_renewal_confines_no_existing_preview_and_a_misspelled_opt_out_is_refused() {
    let mut cluster = Cluster::new();
    add_preview(&mut cluster);
    open(&mut cluster, "pr-1", &rule("pulls")).unwrap();
    assert_eq!(cluster.state().isolation(&name("pr-1")), None);
    cluster.apply(
        "Namespace/plain",
        "metadata: {annotations: {gantry.io/preview-defaults: all}}",
    );
    let error = open(&mut cluster, "pr-2", &rule_with_template("plain")).unwrap_err();
    assert!(error.reason.contains("expected 'none'"), "{error}");
}

#[test]
fn a_role_within_the_template_cannot_turn_the_defaults_off() {
    let mut cluster = Cluster::new();
    cluster.apply("Namespace/template", "{}");
    cluster.principal = gantry_auth::Principal::anonymous();
    cluster.apply("Namespace/template", "metadata: {annotations: {note: harmless}}");
    let annotation = "metadata: {annotations: {gantry.io/preview-defaults: none}}";
    assert_eq!(
        cluster.try_apply("Namespace/template", annotation).unwrap_err().code,
        403
    );
}
