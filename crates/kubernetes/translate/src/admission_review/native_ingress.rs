//! Renders the rules of a native service or route as an Ingress for webhooks and policies. The Kubernetes API does not list it.
//!
//! **Invariant:** the annotations have each rule in full, under the index that it has in `spec.rules`.

use gantry_kube_objects::{Json, KubeKind};
use gantry_model::object::Service;
use gantry_model::resource::{Attachment, ObjectMeta, Resource, RouteSpec, Spec};
use gantry_model::spec::{HostPattern, IngressRule, PathPattern};
use serde_json::{Value, json};

use super::annotations::{self, settings};
use crate::document;
use crate::network::BUILT_IN_CLASS;

/// Returns null if the service has no rules.
pub(super) fn of_service(service: &Service) -> Value {
    render(service.object_meta(), &service.spec.ingress, &[])
}

/// Returns null if the route has no rules, or follows from an object of the Gateway API, which has passed admission itself.
pub(super) fn of_route(resource: &Resource) -> Value {
    match &resource.spec {
        Spec::Route(route) if !resource.is_derived() => {
            let RouteSpec {
                attachments,
                rules,
                // It exposes nothing, and an Ingress has no form for it.
                maintenance: _,
                // Only the server writes it.
                certificates: _,
            } = &**route;
            render(resource.metadata.clone(), rules, attachments)
        }
        _ => Value::Null,
    }
}

fn render(mut metadata: ObjectMeta, rules: &[IngressRule], attachments: &[Attachment]) -> Value {
    if rules.is_empty() {
        return Value::Null;
    }
    // They have no effect on the rules, but a policy would take them for settings.
    metadata.annotations.clear();
    let name = metadata.name.as_str();
    let mut ingress = json!({
        "kind": KubeKind::Ingress.as_str(),
        "apiVersion": "networking.k8s.io/v1",
        "metadata": document::render_metadata(&metadata, Value::Null),
        "spec": {
            "ingressClassName": BUILT_IN_CLASS,
            "rules": Vec::from_iter(rules.iter().map(|rule| show_rule(name, rule))),
        },
    });
    ingress.set_or_omit("spec.tls", Vec::from_iter(rules.iter().filter_map(show_tls)));
    let rules = &rules.to_vec();
    let attachments = &attachments.to_vec();
    annotations::add(&mut ingress, &[], &settings! { rules attachments });
    ingress
}

/// A path of an Ingress has one backend, so it is repeated for each.
fn show_rule(service_name: &str, rule: &IngressRule) -> Value {
    let (text, kind) = match &rule.path {
        PathPattern::Prefix(path) if path.is_empty() => ("/", "Prefix"),
        PathPattern::Prefix(path) => (path.as_str(), "Prefix"),
        PathPattern::Exact(path) => (path.as_str(), "Exact"),
        PathPattern::Regex(expression, _) => (expression.as_str(), "ImplementationSpecific"),
    };
    let mut paths = Vec::new();
    for target in rule.backends.iter().filter_map(|backend| backend.target.as_ref()) {
        let name = target.frontend.as_ref().map_or(service_name, |name| name.as_str());
        let backend = json!({"service": {"name": name, "port": {"number": target.port}}});
        paths.push(json!({"path": text, "pathType": kind, "backend": backend}));
    }
    if paths.is_empty() {
        paths.push(json!({"path": text, "pathType": kind, "backend": {}}));
    }
    let mut shown = json!({"http": {"paths": paths}});
    shown.set_or_omit("host", show_host(&rule.host));
    shown
}

fn show_tls(rule: &IngressRule) -> Option<Value> {
    let mut shown = json!({"secretName": rule.tls.as_ref()?.secret.source.as_str()});
    shown.set_or_omit("hosts", Vec::from_iter(show_host(&rule.host)));
    Some(shown)
}

fn show_host(host: &HostPattern) -> Option<String> {
    match host {
        HostPattern::Exact(host) => Some(host.clone()),
        HostPattern::Wildcard(domain) | HostPattern::Suffix(domain) => Some(format!("*.{domain}")),
        HostPattern::Any => None,
    }
}
