//! Access reviews and token reviews. They store nothing, and return the submitted object with a status.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::response::Response;
use gantry_auth::{Authorizer, GROUP_AUTHENTICATED, GROUP_MASTERS, OPEN_PATHS, Principal, Scope};
use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::webhook::Operation;
use gantry_kube_objects::{FieldError, Json, KubeKind, Status, decode};
use gantry_kube_translate::rbac::render_rule;
use gantry_state::State;
use hyper::header::CONTENT_TYPE;
use serde_json::{Value, json};

use super::format::Format;
use super::input::set_type;
use super::permissions::{permission, with_subresource};
use super::request::{Request, cost_of, read_body};
use super::response;
use super::submission::Admission;
use super::tokens;

/// The verbs, groups, resources and names that a rules review lists before it is marked as incomplete. The role `edit` has some 300.
const RULE_ITEMS_MAX: usize = 10_000;

/// Answers a review.
pub async fn create(request: &Request, body: Body) -> Result<Response, Status> {
    Format::of(request)?;
    let bytes = read_body(body).await?;
    let resource = request.resource();
    let state = request.linearizable().await?;
    let parse = || {
        let mut review = decode::body(request.header(CONTENT_TYPE), &bytes)?.value;
        set_type(&mut review, &resource.api_version(), &resource.kind)?;
        let unknown = normalize(request.served.schema(), &mut review)?;
        request.warn(unknown.iter().map(|path| format!("unknown field {path:?}")));
        Ok(review)
    };
    let mut review = request.compute(cost_of(&bytes), parse).await?;
    if let Some(admission) = Admission::of(request, &state, Operation::Create, "", false) {
        admission.admit(&mut review).await?;
    }
    let answer = || {
        let status = status(request, &state, review.at("spec"));
        review.set(
            "status",
            status.map_err(|cause| Status::invalid(resource, "", &[cause]))?,
        );
        Ok(response::json(201, &review))
    };
    request.compute(cost_of(&bytes), answer).await
}

fn status(request: &Request, state: &State, spec: &Value) -> Result<Value, FieldError> {
    let caller = &request.call.principal;
    let authorizer = Authorizer::new(state.rbac());
    match request.resource().built_in_kind() {
        KubeKind::SelfSubjectReview => {
            Ok(json!({"userInfo": request.call.user_info(state, request.context.env.now())}))
        }
        KubeKind::SelfSubjectRulesReview => Ok(rules(&authorizer, caller, spec.text("namespace"))),
        KubeKind::SelfSubjectAccessReview => access(&authorizer, caller, spec),
        KubeKind::TokenReview => Ok(tokens::review(state, spec, request.context.env.now())),
        _ => access(&authorizer, &subject(request, spec)?, spec),
    }
}

/// Returns the user that an access review is about. A local one is confined to its namespace.
fn subject(request: &Request, spec: &Value) -> Result<Principal, FieldError> {
    let namespace = &request.target.namespace;
    let asked = spec.at("resourceAttributes.namespace");
    if !namespace.is_empty() && asked.as_str() != Some(namespace.as_str()) {
        return Err(FieldError::invalid(
            "spec.resourceAttributes.namespace",
            asked,
            "must match metadata.namespace",
        ));
    }
    let name = spec.text("user").to_string();
    let mut groups = spec.strings("groups");
    if name.is_empty() && groups.is_empty() {
        return Err(FieldError::invalid(
            "spec.user",
            &"".into(),
            "at least one of user or group must be specified",
        ));
    }
    // Bindings apply only to this group, which a review of a user usually omits.
    if name != Principal::anonymous().name {
        groups.push(GROUP_AUTHENTICATED.to_string());
    }
    Ok(Principal { name, groups })
}

fn access(authorizer: &Authorizer<'_>, principal: &Principal, spec: &Value) -> Result<Value, FieldError> {
    let asked = spec.at("resourceAttributes");
    let other = spec.at("nonResourceAttributes");
    let is_allowed = match (asked.is_null(), other.is_null()) {
        (false, true) => {
            let resource = with_subresource(asked.text("resource"), asked.text("subresource"));
            let needed = permission(
                asked.text("verb"),
                asked.text("group"),
                &resource,
                asked.text("namespace"),
                asked.text("name"),
            );
            authorizer.allows(principal, &needed)
        }
        (true, false) => authorizer.allows_path(principal, other.text("verb"), other.text("path")),
        _ => {
            let why = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            return Err(FieldError::invalid("spec.resourceAttributes", asked, why));
        }
    };
    Ok(json!({"allowed": is_allowed}))
}

fn rules(authorizer: &Authorizer<'_>, principal: &Principal, namespace: &str) -> Value {
    let mut rules: Vec<Value> = Vec::new();
    let mut paths = vec![json!({"verbs": ["get"], "nonResourceURLs": OPEN_PATHS})];
    let mut seen = BTreeSet::new();
    let mut items = 0;
    for rule in authorizer.rules(principal, &Scope::of(namespace)) {
        let lists = [
            &rule.verbs,
            &rule.api_groups,
            &rule.resources,
            &rule.resource_names,
            &rule.non_resource_urls,
        ];
        if !seen.insert(lists) {
            continue;
        }
        items += lists.iter().map(|list| list.len()).sum::<usize>();
        if items > RULE_ITEMS_MAX {
            break;
        }
        match rule.non_resource_urls.is_empty() {
            true => rules.push(render_rule(rule)),
            false => paths.push(render_rule(rule)),
        }
    }
    if principal.is_in(GROUP_MASTERS) {
        rules.push(json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}));
    }
    json!({"resourceRules": rules, "nonResourceRules": paths, "incomplete": items > RULE_ITEMS_MAX})
}
