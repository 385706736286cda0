//! Which requests a webhook is sent, and what its responses mean.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use gantry_kube_objects::custom::{AccessCheck, ExpressionError};
use gantry_kube_objects::webhook::{Attributes, MUTATING, Operation, Response, ResponseError, Review, Webhook};
use gantry_kube_objects::{Json, KubeKind, ResourceType, defaults, patch, validate};
use serde_json::{Value, json};

/// Returns a configuration whose webhook matches everything, unless `changes` restrict it.
fn configuration(changes: &Value) -> Value {
    let rule = json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]});
    let rule = patch::merge(&rule, changes.get("rule").unwrap_or(&json!({}))).expect("an object");
    let webhook = json!({"name": "a.b.c", "rules": [rule], "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "clientConfig": {"url": "https://a"}});
    let mut configuration = json!({"kind": MUTATING, "metadata": {"name": "a"}});
    configuration.set("webhooks", vec![patch::merge(&webhook, changes).expect("an object")]);
    defaults::apply(ResourceType::named(MUTATING), &mut configuration);
    configuration
}

/// Returns a creation in a namespace with the label `team=a`, by a user who may only get the deployment `web`.
pub fn creation(resource: &ResourceType) -> Attributes<'_> {
    let allows = |spec: &Value| {
        let asked = ["verb", "resource", "name"].map(|field| spec.at("resourceAttributes").text(field));
        spec.text("user") == "ann" && asked == ["get", "deployments", "web"]
    };
    Attributes {
        operation: Operation::Create,
        resource,
        subresource: "",
        namespace: "shop",
        name: "",
        namespace_labels: BTreeMap::from([("team".into(), "a".into())]),
        user: json!({"username": "ann"}),
        authorizer: AccessCheck(Arc::new(allows)),
        options: json!({"fieldManager": "helm"}),
        is_dry_run: false,
    }
}

/// Reviews the creation of an object with the label `app=web` in a namespace with the label `team=a`.
fn review<T>(
    changes: &Value,
    resource: &ResourceType,
    then: impl FnOnce(Review<'_>) -> T,
) -> Result<Option<T>, ExpressionError> {
    let webhook = Webhook::all_of(&configuration(changes)).next().expect("one webhook");
    let attributes = creation(resource);
    let metadata = json!({"name": "web", "labels": {"app": "web"}});
    let object = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": metadata, "spec": {}});
    Ok(Review::new(&webhook, &attributes, &Value::Null, &object, "u")?.map(then))
}

fn respond(response: &Value) -> Result<Response, ResponseError> {
    let body =
        json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}).to_string();
    review(&json!({}), ResourceType::named(KubeKind::Deployment), |review| {
        review.read(body.as_bytes())
    })
    .expect("it has no conditions")
    .expect("it matches")
}

fn conditions(sources: &[&str]) -> Value {
    let items = (0..)
        .zip(sources)
        .map(|(index, source)| json!({"name": format!("c{index}"), "expression": source}));
    json!({"matchConditions": items.collect::<Value>()})
}

#[test]
fn rules_selectors_and_conditions_select_requests() {
    for (changes, expected) in [
        (json!({}), Some(true)),
        (json!({"rule": {"resources": ["deployments/*"]}}), Some(true)),
        (json!({"rule": {"resources": ["*/scale", "pods"]}}), Some(false)),
        (json!({"rule": {"operations": ["UPDATE"]}}), Some(false)),
        (json!({"rule": {"apiGroups": [""]}}), Some(false)),
        (json!({"rule": {"scope": "Cluster"}}), Some(false)),
        (json!({"namespaceSelector": {"matchLabels": {"team": "a"}}}), Some(true)),
        (
            json!({"namespaceSelector": {"matchLabels": {"app": "web"}}}),
            Some(false),
        ),
        (json!({"objectSelector": {"matchLabels": {"app": "web"}}}), Some(true)),
        (
            json!({"objectSelector": {"matchExpressions": [{"key": "app", "operator": "DoesNotExist"}]}}),
            Some(false),
        ),
        (
            conditions(&["request.userInfo.username == 'ann'", "oldObject == null"]),
            Some(true),
        ),
        (
            conditions(&["object.missing == 1", "request.name != 'web'"]),
            Some(false),
        ),
        (conditions(&["object.missing == 1"]), None),
        (
            conditions(&[
                "request.options.fieldManager == 'helm'",
                "authorizer.requestResource.check('get').allowed()",
                "authorizer.group('apps').resource('deployments').namespace('shop').name('web').check('get').allowed()",
                "!authorizer.serviceAccount('shop', 'default').group('apps').resource('deployments').name('web').check('get').allowed()",
            ]),
            Some(true),
        ),
        (
            conditions(&["authorizer.requestResource.check('delete').allowed()"]),
            Some(false),
        ),
    ] {
        let matched = review(&changes, ResourceType::named(KubeKind::Deployment), |_| ());
        assert_eq!(matched.ok().map(|resource| resource.is_some()), expected, "{changes}");
    }
    assert_eq!(review(&json!({}), ResourceType::named(MUTATING), |_| ()), Ok(None));
}

#[test]
fn another_version_of_a_type_does_not_evade_a_webhook() {
    let first = ResourceType::of_kind("autoscaling/v1", "HorizontalPodAutoscaler").unwrap();
    let mut changes = json!({"rule": {"apiVersions": ["v2"]}});
    let request = review(&changes, first, |review| review.document["request"].clone())
        .unwrap()
        .unwrap();
    let versions = ["object.apiVersion", "kind.version", "requestKind.version"].map(|path| request.text(path));
    assert_eq!(versions, ["autoscaling/v2", "v2", "v1"]);
    changes.set("matchPolicy", "Exact");
    assert_eq!(review(&changes, first, |_| ()), Ok(None));
}

#[test]
fn a_patched_object_gets_defaults_and_keeps_its_type() {
    let patched = |path: &str, value: Value| {
        let patch = BASE64_STANDARD.encode(json!([{"op": "add", "path": path, "value": value}]).to_string());
        respond(&json!({"uid": "u", "allowed": true, "patchType": "JSONPatch", "patch": patch}))
            .unwrap()
            .verdict
    };
    let object = patched(
        "/spec/template",
        json!({"spec": {"containers": [{"name": "a", "image": "a:1"}]}}),
    );
    let object = object.unwrap().unwrap();
    assert_eq!(
        object.items("spec.template.spec.containers")[0]["imagePullPolicy"],
        "IfNotPresent"
    );
    assert_eq!(patched("/kind", json!("Secret")).unwrap_err().code, 500);
    assert_eq!(patched("/spec/replicas", json!("many")).unwrap_err().code, 500);
}

#[test]
fn only_an_explicit_answer_to_this_call_allows_a_request() {
    assert!(respond(&json!({"uid": "other", "allowed": true})).is_err());
    assert!(respond(&Value::Null).is_err());
    let denial = respond(&json!({"uid": "u", "status": {"code": 200, "message": "no"}}))
        .unwrap()
        .verdict
        .unwrap_err();
    assert_eq!(
        (denial.code, denial.message.as_str()),
        (400, "admission webhook \"a.b.c\" denied the request: no")
    );
}

#[test]
fn a_condition_with_an_unknown_variable_is_rejected() {
    let configuration = configuration(&conditions(&["has(object.spec)", "params == null", "self == null"]));
    let errors = validate::validate(ResourceType::named(MUTATING), "", None, &configuration);
    let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
    assert_eq!(
        fields,
        [1, 2].map(|index| format!("webhooks[0].matchConditions[{index}].expression"))
    );
}
