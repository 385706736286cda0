//! What an admission policy decides, and what is wrong with one.

use std::sync::Arc;

use gantry_kube_objects::admission_policy::{BINDING, BoundPolicy, Objects, POLICY, Verdict, type_checking};
use gantry_kube_objects::{Json, KubeKind, ResourceType, defaults, patch, validate};
use serde_json::{Value, json};

use crate::webhook::creation;

fn object(kind: KubeKind, spec: &Value, changes: &Value) -> Value {
    let spec = patch::merge(spec, changes).expect("an object");
    let mut object = json!({"kind": kind, "metadata": {"name": "limit"}, "spec": spec});
    defaults::apply(ResourceType::named(kind), &mut object);
    object
}

/// Returns a policy that allows at most `params.max` replicas, unless `changes` replace that.
fn policy(changes: &Value) -> Value {
    let rule = json!({"operations": ["*"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]});
    let spec = json!({
        "paramKind": {"apiVersion": "example.com/v1", "kind": "Limit"},
        "matchConstraints": {"resourceRules": [rule]},
        "variables": [
            {"name": "unused", "expression": "object.missing"},
            {"name": "replicas", "expression": "object.spec.replicas"},
            {"name": "excess", "expression": "variables.replicas - params.max"},
        ],
        "validations": [{
            "expression": "variables.excess <= 0",
            "messageExpression": "string(variables.excess) + ' too many in ' + namespaceObject.metadata.name",
        }],
    });
    object(POLICY, &spec, changes)
}

fn binding(changes: &Value) -> Value {
    let spec = json!({"policyName": "limit", "validationActions": ["Deny"]});
    object(BINDING, &spec, changes)
}

/// Evaluates the creation of a Deployment with 5 replicas.
fn evaluate(policy_changes: &Value, binding_changes: &Value, max: Result<u32, &str>) -> Verdict {
    let bound = BoundPolicy {
        policy: Arc::new(policy(policy_changes)),
        binding: binding(binding_changes),
    };
    let new =
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": {"replicas": 5}});
    let objects = Objects {
        old: &Value::Null,
        new: &new,
        namespace: &json!({"metadata": {"name": "shop"}}),
    };
    let parameters = || max.map(|max| vec![json!({"max": max})]).map_err(String::from);
    let mut verdict = Verdict::default();
    let attributes = creation(ResourceType::named(KubeKind::Deployment));
    bound.evaluate(&attributes, objects, &parameters, &mut verdict);
    verdict
}

#[test]
fn a_binding_denies_warns_or_audits() {
    let unchanged = json!({});
    assert_eq!(evaluate(&unchanged, &unchanged, Ok(5)).denial, None);
    let denial = evaluate(&unchanged, &unchanged, Ok(3)).denial.expect("5 exceeds 3");
    assert_eq!((denial.code, denial.reason), (422, "Invalid"));
    assert_eq!(
        denial.message,
        "deployments.apps \"web\" is forbidden: ValidatingAdmissionPolicy 'limit' with binding 'limit' denied request: 2 too many in shop"
    );

    let annotated = json!({"auditAnnotations": [{"key": "count", "valueExpression": "string(variables.replicas)"}]});
    let verdict = evaluate(&annotated, &json!({"validationActions": ["Warn", "Audit"]}), Ok(3));
    assert_eq!(verdict.denial, None);
    assert!(verdict.warnings[0].ends_with("2 too many in shop"), "{verdict:?}");
    assert_eq!(verdict.annotations[0], ("limit/count".to_string(), "5".to_string()));
    assert!(verdict.annotations[1].1.contains("2 too many"), "{verdict:?}");
}

#[test]
fn the_policy_and_the_binding_both_select_requests() {
    let named = |name: &str| json!([{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"], "resourceNames": [name]}]);
    for (resources, is_denied) in [
        (json!({"resourceRules": named("web")}), true),
        (json!({"resourceRules": named("db")}), false),
        (json!({"excludeResourceRules": named("web")}), false),
        (json!({"namespaceSelector": {"matchLabels": {"team": "a"}}}), true),
        (json!({"objectSelector": {"matchLabels": {"team": "a"}}}), false),
    ] {
        let verdict = evaluate(&json!({}), &json!({"matchResources": resources}), Ok(3));
        assert_eq!(verdict.denial.is_some(), is_denied, "{resources}");
    }
    let conditions = json!({"matchConditions": [{"name": "a", "expression": "request.namespace != 'shop'"}]});
    assert_eq!(evaluate(&conditions, &json!({}), Ok(3)).denial, None);
}

#[test]
fn errors_follow_the_failure_policy() {
    let mut failing = json!({"validations": [{"expression": "variables.unused == 1"}]});
    let message = |policy: &Value, max| evaluate(policy, &json!({}), max).denial.map(|denial| denial.message);
    assert!(message(&failing, Ok(5)).is_some_and(|message| message.contains("no such key: missing")));
    assert!(message(&failing, Err("no params")).is_some_and(|message| message.ends_with("no params")));
    failing.set("failurePolicy", "Ignore");
    assert_eq!(message(&failing, Ok(5)), None);
    assert_eq!(message(&failing, Err("no params")), None);
}

#[test]
fn expressions_have_the_libraries_for_versions_addresses_and_urls() {
    for expression in [
        "semver('1.10.0').isGreaterThan(semver('1.9.3')) && semver('1.0.0-rc.1').isLessThan(semver('1.0.0'))",
        "semver('v1.02', true) == semver('1.2.0+build') && semver('1.2.3').patch() == 3 && !isSemver('v1.2.3')",
        "ip('10.0.0.1').isGlobalUnicast() && !ip('169.254.0.1').isGlobalUnicast() && ip('fe80::1').isLinkLocalUnicast()",
        "ip('224.0.0.251').isLinkLocalMulticast() && cidr('10.1.2.3/8').masked() == cidr('10.0.0.0/8')",
        "url('https://a/b?k=1&k=x%20y').getQuery()['k'] == ['1', 'x y']",
    ] {
        let changes = json!({"validations": [{"expression": expression}]});
        assert_eq!(evaluate(&changes, &json!({}), Ok(5)).denial, None);
    }
}

#[test]
fn invalid_policies_and_bindings_are_rejected() {
    let fields = |object: Value| -> Vec<String> {
        let errors = validate::validate(ResourceType::named(object.kind()), "", None, &object);
        errors.into_iter().map(|error| error.field).collect()
    };
    assert_eq!(fields(policy(&json!({}))), [""; 0]);
    assert_eq!(fields(binding(&json!({}))), [""; 0]);
    assert_eq!(
        fields(policy(&json!({"paramKind": null}))),
        ["spec.variables[2].expression"]
    );
    assert_eq!(
        fields(policy(
            &json!({"validations": [{"expression": "object.spec.paused"}, {"expression": "request.dryRun"}]})
        )),
        ["spec.validations[0].expression"]
    );
    assert_eq!(
        fields(policy(&json!({"matchConstraints": null}))),
        ["spec.matchConstraints"]
    );
    assert_eq!(
        fields(binding(&json!({"validationActions": ["Deny", "Warn"]}))),
        ["spec.validationActions"]
    );
}

#[test]
fn expressions_are_checked_against_the_schema() {
    let types = [ResourceType::named(KubeKind::Deployment).clone()];
    assert_eq!(type_checking(&policy(&json!({})), &types), json!({}));
    let confused = policy(&json!({"validations": [
        {"expression": "object.spec.replicas > '1'"},
        {"expression": "object.spec.template.spec.containers.all(container, container.picture != '')"},
    ]}));
    let checking = type_checking(&confused, &types);
    let warnings = checking.items("expressionWarnings").iter();
    assert_eq!(
        Vec::from_iter(warnings.map(|warning| warning.text("warning"))),
        [
            "apps/v1, Kind=Deployment: ERROR: found no matching overload for '_>_' applied to '(int, string)'",
            "apps/v1, Kind=Deployment: ERROR: undefined field 'picture'",
        ]
    );
}
