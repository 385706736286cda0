//! Starts to serve a stored Ingress during a write that does not change it, such as that of its class.
//!
//! The policy checks routes, so it has not seen an Ingress without one. The [record](document::record) of an Ingress therefore specifies
//! whether it is *approved*: only administrators have written its spec and its settings.
//!
//! **Invariant:** an adopted Ingress that is not approved gets only what an editor can assign, whichever user causes the adoption.

use std::collections::{BTreeMap, BTreeSet};

use gantry_auth::{Attributes, Authorizer, Scope, resource, verb};
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::policy;
use gantry_model::resource::{Kind, Resource, ResourceKey, RouteSpec, Spec};
use gantry_model::spec::IngressRule;
use gantry_model::{ApiError, Name};
use gantry_state::{Claimant, State};
use serde_json::Value;

use super::{closed, depend_on, route_of, write_route};
use crate::network::part::Part;
use crate::{ObjectKey, Write, document};

/// How the route of an Ingress is written.
#[derive(Clone, Copy)]
pub(super) enum Mode<'a> {
    /// With the rights of the caller.
    Written,
    /// With the rights of its authors.
    Adopted,
    /// Likewise, and it answers errors for this reason.
    Closed(&'a str),
}

/// Stores an Ingress with its approval. An administrator's update does not approve what another user has written.
pub(super) fn store(
    write: &mut Write<'_>,
    resource: &ResourceType,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), Status> {
    let host_access = Attributes::new(verb::USE, resource::HOST_ACCESS, Scope::Cluster);
    let may_approve = Authorizer::new(write.state().rbac()).allows(write.principal, &host_access);
    let approval = match old {
        Some(old) => is_approved(write.state(), old) && (may_approve || has_same_settings(old, new)),
        None => may_approve,
    };
    document::put_with_record(write, resource, new, &Value::Bool(approval))
}

pub(super) fn is_approved(state: &State, ingress: &Value) -> bool {
    let stored = document::stored(state, ResourceType::named(KubeKind::Ingress), &ObjectKey::of(ingress));
    stored.is_some_and(|stored| document::record(stored).as_bool() == Some(true))
}

pub(super) fn has_same_settings(old: &Value, new: &Value) -> bool {
    old["spec"] == new["spec"] && settings(old) == settings(new)
}

/// Returns the annotations that can shape a route. The keys of the class, of ingress-nginx and of Traefik all contain `ingress`.
fn settings(ingress: &Value) -> BTreeMap<String, String> {
    let mut annotations = ingress.string_map("metadata.annotations");
    annotations.retain(|key, _| key.contains("ingress") || key.starts_with("gantry.io/"));
    annotations
}

/// Returns whether an Ingress has no route, or only the one that stands in for it after a refusal.
pub(super) fn is_pending(state: &State, key: &ObjectKey) -> bool {
    route_of(key).stored(state).is_none_or(closed::is_refused)
}

/// Writes the route of an Ingress with the rights of its authors, or else [closes](close) it. Returns the warnings.
pub(super) fn adopt(write: &mut Write<'_>, ingress: &Value) -> Result<Vec<String>, Status> {
    depend_on(write, &ObjectKey::of(ingress));
    match write_route(write, ingress, Mode::Adopted) {
        Err(refusal) if matches!(refusal.code, 403 | 422) => Ok(vec![close(write, ingress, &refusal.message)]),
        result => result,
    }
}

/// Makes the requests of a refused Ingress fail, and as few others as possible. Returns the warning.
pub(super) fn close(write: &mut Write<'_>, ingress: &Value, reason: &str) -> String {
    for reduce in [closed::bare, closed::with_whole_hosts, closed::without_paths] {
        if write_route(write, &reduce(ingress), Mode::Closed(reason)).is_ok() {
            return format!("is not served as written: {reason}");
        }
    }
    format!("is not served, so other Ingresses may get its requests: {reason}")
}

/// Returns the rules that a route gets in a mode. A closed route leaves out the hosts that its authors cannot have.
pub(super) fn permitted(
    write: &Write<'_>,
    route: Part<'_>,
    mut rules: Vec<IngressRule>,
    mode: Mode<'_>,
    has_approval: bool,
) -> Result<Vec<IngressRule>, ApiError> {
    match mode {
        Mode::Written => return Ok(rules),
        Mode::Adopted => {}
        Mode::Closed(reason) => {
            closed::close(&mut rules, reason);
            if check(write, route, &rules, has_approval).is_err() {
                rules.retain(|rule| !is_reserved(write.state(), route.key, rule));
            }
        }
    }
    check(write, route, &rules, has_approval)?;
    Ok(rules)
}

/// Applies the policy to a route, as if an administrator or an editor wrote it.
fn check(write: &Write<'_>, route: Part<'_>, rules: &[IngressRule], has_approval: bool) -> Result<(), ApiError> {
    if rules.is_empty() {
        return Ok(());
    }
    let owner = document::stored(write.state(), route.resource, route.key).map(document::as_owner);
    let mut admitted = route.admit(write, spec_of(rules.to_vec()), owner)?;
    policy::check_write(write.state(), &mut admitted.transaction, has_approval)
}

/// Refuses an alias that has given a reserved host to the paths of another Ingress, which is not approved.
pub(super) fn check_inherited_hosts(before: &State, state: &State, ingress: &Value) -> Result<(), Status> {
    let key = ObjectKey::of(ingress);
    let namespace = state.resource(&ResourceKey::new(Kind::Namespace, "", &key.namespace));
    if namespace.is_some_and(policy::is_privileged) || is_approved(state, ingress) {
        return Ok(());
    }
    let known = BTreeSet::from_iter(stored_rules(before, &key).iter().map(|rule| &rule.host));
    for rule in stored_rules(state, &key)
        .iter()
        .filter(|rule| !known.contains(&rule.host))
    {
        if is_reserved(
            state,
            &key,
            &IngressRule::new(rule.host.clone(), rule.path.clone(), None),
        ) {
            let reason = format!(
                "an editor has written it, and it would inherit the reserved host {} from server-alias: \
                 an administrator must first add that host to its rules",
                rule.host
            );
            return Err(Status::forbidden(
                ResourceType::named(KubeKind::Ingress),
                &key.name,
                reason,
            ));
        }
    }
    Ok(())
}

fn stored_rules<'a>(state: &'a State, key: &ObjectKey) -> &'a [IngressRule] {
    match route_of(key).stored(state).map(|route| &route.spec) {
        Some(Spec::Route(route)) => route.rules.as_slice(),
        _ => &[],
    }
}

fn is_reserved(state: &State, key: &ObjectKey, rule: &IngressRule) -> bool {
    let (Ok(namespace), Ok(name)) = (Name::new(&key.namespace), Name::new(&key.name)) else {
        return true;
    };
    let route = Resource::new(Some(namespace), name, spec_of(vec![rule.clone()]));
    Claimant::of_resource(&route).is_none_or(|claimant| !policy::reserved_settings(state, claimant).is_empty())
}

pub(super) fn spec_of(rules: Vec<IngressRule>) -> Spec {
    Spec::Route(Box::new(RouteSpec {
        rules,
        ..RouteSpec::default()
    }))
}
