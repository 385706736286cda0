//! Closes an Ingress that was stored for another controller, and turns out to be invalid when its class becomes a built-in one.
//!
//! Refusing the class would let any namespace block it. Without a route, the requests would go to a less protected Ingress.

use gantry_kube_objects::Json;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::resource::{Resource, Spec};
use gantry_model::spec::{FixedResponse, IngressRule};
use serde_json::Value;

use super::annotations::{PREFIX, TRAEFIK_PREFIX};

const STATUS: u16 = 503;

/// Returns an Ingress with only the annotations that decide which requests it gets.
pub(super) fn bare(ingress: &Value) -> Value {
    let mut bare = ingress.clone();
    if let Some(annotations) = bare.at_mut("metadata.annotations").as_object_mut() {
        let is_rewritten = annotations.contains_key(&format!("{PREFIX}rewrite-target"));
        annotations.retain(|key, _| {
            key == "kubernetes.io/ingress.class"
                || key
                    .strip_prefix(TRAEFIK_PREFIX)
                    .is_some_and(|name| name.eq_ignore_ascii_case("router.pathmatcher"))
                || matches!(
                    key.strip_prefix(PREFIX),
                    Some("canary" | "server-alias" | "server-snippet" | "use-regex")
                )
        });
        let uses_regex = annotations
            .entry(format!("{PREFIX}use-regex"))
            .or_insert(Value::from("false"));
        if is_rewritten {
            *uses_regex = Value::from("true");
        }
    }
    bare
}

/// Like [`bare`], if even that is refused. An unreadable `server-snippet` may protect any path of its hosts, so it gets them all.
pub(super) fn with_whole_hosts(ingress: &Value) -> Value {
    let mut widened = bare(ingress);
    if let Some(snippet) = widened
        .at_mut("metadata.annotations")
        .get_mut(format!("{PREFIX}server-snippet"))
    {
        *snippet = Value::from(format!("return {STATUS};"));
    }
    widened
}

/// Like [`with_whole_hosts`], for an Ingress with an unreadable path, which may stand for any path of its hosts.
pub(super) fn without_paths(ingress: &Value) -> Value {
    let mut widened = bare(ingress);
    widened.at_mut("metadata.annotations")[format!("{PREFIX}server-snippet")] =
        Value::from(format!("return {STATUS};"));
    for rule in widened.at_mut("spec.rules").as_array_mut().into_iter().flatten() {
        rule.remove_at("http");
    }
    widened
}

/// Makes rules answer every request with an error.
pub(super) fn close(rules: &mut [IngressRule], reason: &str) {
    for rule in rules {
        let reason = truncate(reason, MESSAGE_BYTES_MAX).to_string();
        rule.filters.fixed_response = Some(FixedResponse { status: STATUS, reason });
    }
}

/// Returns whether a route is the result of [`close`]. One that waits for a Middleware has another status.
pub(super) fn is_refused(route: &Resource) -> bool {
    let has_status = |rule: &IngressRule| {
        rule.filters
            .fixed_response
            .as_ref()
            .is_some_and(|response| response.status == STATUS)
    };
    matches!(&route.spec, Spec::Route(spec) if spec.rules.iter().all(has_status))
}

/// Returns whether a route answers every request with an error.
pub(super) fn is_closed(route: &Resource) -> bool {
    matches!(&route.spec, Spec::Route(spec) if spec.rules.iter().all(|rule| rule.filters.fixed_response.is_some()))
}
