//! The permissions that a request needs, in Kubernetes' own groups, resources and verbs.
//!
//! # Example
//!
//! - `GET /api/v1/namespaces/shop/pods/web/log` needs `get pods/log` for `web` in `shop`, and is audited only if it is denied.
//! - `GET /api/v1/namespaces/shop/pods/web/exec` needs `create pods/exec`, whatever its method is, and is audited before it starts.
//! - `kubectl --as bob --as-group ops get pods` needs `impersonate` on the user `bob` and on the group `ops` from the caller, and
//!   `list pods` from bob, as a member of `ops` and `system:authenticated` only.

use gantry_auth::{Attributes, GROUP_AUTHENTICATED, Principal, Scope, verb};
use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_kube_translate::accounts;
use gantry_kube_translate::rbac::SERVICE_ACCOUNT_PREFIX;
use hyper::HeaderMap;
use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::response::cluster_error;
use super::route::{Query, Target, Verb};
use crate::access::{Audit, Impersonation, Refusal, Requirement};

const IMPERSONATE_USER: &str = "impersonate-user";
const IMPERSONATE_GROUP: &str = "impersonate-group";
const IMPERSONATE_UID: &str = "impersonate-uid";
const IMPERSONATE_EXTRA: &str = "impersonate-extra-";

/// Returns what a request needs and when it is audited. Without a target, any user may make it.
pub fn requirement(
    target: Option<&Target>,
    query: &Query,
    headers: &HeaderMap,
) -> Result<(Requirement, Audit), Status> {
    let (mut requirement, audit) = match target {
        Some(target) => of_target(target, query),
        None => (Requirement::default(), Audit::Read),
    };
    requirement.impersonation = impersonation(headers)?;
    Ok((requirement, audit))
}

fn of_target(target: &Target, query: &Query) -> (Requirement, Audit) {
    let built_in = ResourceType::find(&target.group, &target.version, &target.plural);
    let review = built_in.filter(|resource| resource.is_review());
    let (verb, audit) = match (target.subresource.as_str(), target.verb) {
        // A WebSocket starts with GET, and a role that reads everything must not run commands.
        ("attach" | "exec" | "portforward", _) => (verb::CREATE, Audit::Before),
        ("token", Verb::Create) => (verb::CREATE, Audit::Before),
        (_, Verb::Get | Verb::List | Verb::Watch) => (target.verb.as_str(), Audit::Read),
        ("proxy", _) => (target.verb.as_str(), Audit::Before),
        _ if review.is_some() => (target.verb.as_str(), Audit::Read),
        _ => (target.verb.as_str(), Audit::Write),
    };
    let resource = with_subresource(&target.plural, &target.subresource);
    let mut requirement = Requirement::of(permission(
        verb,
        &target.group,
        &resource,
        &target.namespace,
        &target.name,
    ));
    requirement.is_self_service = review.is_some_and(|review| review.kind.starts_with("Self"));
    // Another subresource ignores the parameter, which must not let its request escape the audit log.
    let has_dry_run = matches!(
        target.subresource.as_str(),
        "" | "status" | "scale" | "binding" | "eviction" | "finalize" | "approval" | "resize" | "ephemeralcontainers"
    );
    requirement.is_dry_run = has_dry_run && query.get("dryRun").is_some();
    // The response to a write has the object too.
    requirement.reveals_secrets = target.group.is_empty() && target.plural == "secrets";
    (requirement, audit)
}

/// Returns a resource in the form of RBAC rules, such as `pods/log`.
pub fn with_subresource(plural: &str, subresource: &str) -> String {
    match subresource {
        "" => plural.to_string(),
        _ => format!("{plural}/{subresource}"),
    }
}

/// Returns one permission. A binding in a namespace grants nothing on cluster-scoped objects, except reading that namespace.
pub fn permission(verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> Attributes {
    let plural = resource.split_once('/').map_or(resource, |(plural, _)| plural);
    let namespace = match (group, plural, verb) {
        ("", "namespaces", verb::GET) => name,
        // The path of a request can name a namespace for any type.
        _ if is_cluster_scoped(group, plural) => "",
        _ => namespace,
    };
    Attributes {
        api_group: group.to_string(),
        ..Attributes::new(verb, resource, Scope::of(namespace)).named(name)
    }
}

/// Returns whether a built-in type has no namespace.
fn is_cluster_scoped(group: &str, plural: &str) -> bool {
    ResourceType::built_in()
        .iter()
        .any(|resource| !resource.is_namespaced && resource.plural == plural && resource.group == group)
}

/// Parses the headers `Impersonate-*`; `None` if there are none. An unknown one is an error, so that no request runs as another user
/// than the client meant.
fn impersonation(headers: &HeaderMap) -> Result<Option<Impersonation>, Status> {
    let mut names = headers
        .keys()
        .map(|name| name.as_str())
        .filter(|name| name.starts_with("impersonate-"))
        .peekable();
    if names.peek().is_none() {
        return Ok(None);
    }
    let users = values_of(headers, IMPERSONATE_USER)?;
    let [user] = users[..] else {
        return Err(Status::bad_request("impersonation requires exactly one user"));
    };
    let mut other = impersonate(user, &values_of(headers, IMPERSONATE_GROUP)?);
    for name in names {
        if name != IMPERSONATE_USER && name != IMPERSONATE_GROUP {
            add_detail(&mut other, name, &values_of(headers, name)?)?;
        }
    }
    Ok(Some(other))
}

/// Adds the header with the `uid` or with one key of `extra`. Webhooks may trust these, so each value needs a permission of its own.
fn add_detail(other: &mut Impersonation, header: &str, values: &[&str]) -> Result<(), Status> {
    let resource = match (header.strip_prefix(IMPERSONATE_EXTRA), values) {
        (Some(encoded), _) if !encoded.is_empty() => {
            let key = percent_decode_str(encoded).decode_utf8_lossy();
            other.details["extra"][&*key] = values.to_vec().into();
            format!("userextras/{key}")
        }
        (None, [uid]) if header == IMPERSONATE_UID => {
            other.details.set("uid", *uid);
            "uids".to_string()
        }
        _ => {
            return Err(Status::bad_request(format!(
                "the header {header} is unknown or repeated"
            )));
        }
    };
    for value in values {
        other.permissions.push(permission(
            verb::IMPERSONATE,
            "authentication.k8s.io",
            &resource,
            "",
            value,
        ));
    }
    Ok(())
}

/// Returns all values of a header. An empty one is an error, because a permission without a name is one for all names.
fn values_of<'a>(headers: &'a HeaderMap, name: &str) -> Result<Vec<&'a str>, Status> {
    let mut texts = Vec::new();
    for value in headers.get_all(name) {
        match value.to_str() {
            Ok(text) if !text.is_empty() => texts.push(text),
            Ok(_) | Err(_) => return Err(Status::bad_request(format!("the header {name} is invalid"))),
        }
    }
    Ok(texts)
}

/// Returns the principal that the caller asks to be, and the permissions that the caller needs for it.
fn impersonate(user: &str, requested_groups: &[&str]) -> Impersonation {
    let account = user
        .strip_prefix(SERVICE_ACCOUNT_PREFIX)
        .and_then(|rest| rest.split_once(':'));
    let mut permissions = vec![match account {
        Some((namespace, name)) => permission(verb::IMPERSONATE, "", "serviceaccounts", namespace, name),
        None => permission(verb::IMPERSONATE, "", "users", "", user),
    }];
    for group in requested_groups {
        permissions.push(permission(verb::IMPERSONATE, "", "groups", "", group));
    }
    // As in kube-apiserver, a service account has its usual groups unless the request names some. A user has only the named ones.
    let mut groups: Vec<String> = match account {
        Some((namespace, name)) if requested_groups.is_empty() => accounts::principal(namespace, name).groups,
        Some(_) | None => requested_groups.iter().map(ToString::to_string).collect(),
    };
    if user != Principal::anonymous().name && !groups.iter().any(|group| group == GROUP_AUTHENTICATED) {
        groups.push(GROUP_AUTHENTICATED.to_string());
    }
    let name = user.to_string();
    Impersonation {
        principal: Principal { name, groups },
        details: Value::Null,
        permissions,
    }
}

/// Returns the error for a request that was not admitted.
pub fn refused(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Unauthenticated(error) => Status::new(401, "Unauthorized", error.to_string()),
        Refusal::Forbidden(user, permission) => forbidden(&user, &permission),
        Refusal::Other(error) => cluster_error(error),
    }
}

/// Returns the error for a missing permission, in the words of kube-apiserver, which scripts match.
pub fn forbidden(user: &str, permission: &Attributes) -> Status {
    let verb = &permission.verb;
    let group = &permission.api_group;
    let resource = &permission.resource;
    let name = &permission.name;
    let plural = resource.split_once('/').map_or(resource.as_str(), |(plural, _)| plural);
    let mut object = [plural, group.as_str()].join(".").trim_end_matches('.').to_string();
    if !name.is_empty() {
        object = format!("{object} {name:?}");
    }
    let scope = match permission.scope.namespace() {
        "" => "at the cluster scope".to_string(),
        namespace => format!("in the namespace {namespace:?}"),
    };
    let message = format!(
        "{object} is forbidden: User {user:?} cannot {verb} resource {resource:?} in API group {group:?} {scope}"
    );
    let mut status = Status::new(403, "Forbidden", message);
    status.details.set_or_omit("name", name.as_str());
    status.details.set_or_omit("group", group.as_str());
    status.details.set("kind", plural);
    status
}
