//! Stores Traefik's custom resources, and updates the routes that use them.

use gantry_auth::{Attributes, Authorizer, Scope, resource, verb};
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::policy::is_privileged;
use gantry_model::resource::{Kind, ResourceKey, TRAEFIK_GROUP};
use gantry_model::spec::{DataKind, HostPattern, IngressRule, PathPattern};
use gantry_state::State;
use gantry_traefik::{Definition, apply_middlewares};
use serde_json::Value;

use super::traefik::{MIDDLEWARES, PROVIDER, Resources, TRANSPORTS, annotations, check_priorities};
use crate::data::may_get;
use crate::network::ingress::canary::is_canary;
use crate::network::ingress::protections::service_of;
use crate::network::ingress::{ingress_adoption, refresh, route_of, rules, sync};
use crate::network::ingress_class::foreign_class;
use crate::{DeleteOptions, Handler, ObjectKey, Put, Write, document};

/// The API group that Traefik 3 no longer reads.
const FORMER_GROUP: &str = "traefik.containo.us";
const CONTROLLER: &str = "traefik.io/ingress-controller";

/// The handler of the types for which [`is_traefik_type`] holds.
pub(crate) struct TraefikObjects;

pub(crate) fn is_traefik_type(resource: &ResourceType) -> bool {
    resource.group == TRAEFIK_GROUP || resource.group == FORMER_GROUP
}

pub(crate) fn is_translated(resource: &ResourceType) -> bool {
    resource.group == TRAEFIK_GROUP && [MIDDLEWARES, TRANSPORTS].contains(&resource.plural.as_str())
}

impl Handler for TraefikObjects {
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let key = ObjectKey::of(put.new);
        let earlier = stored_options(write.state(), put.resource, &key);
        let before = write.state().clone();
        document::put(write, put.resource, put.new)?;
        let classes = document::read_all(write.state(), KubeKind::IngressClass, None);
        if !classes.iter().any(|class| class.text("spec.controller") == CONTROLLER) {
            for warning in warnings(write.state(), put.resource, &key) {
                write.warn(warning);
            }
        }
        if !is_translated(put.resource) {
            return Ok(());
        }
        let mut added = stored_options(write.state(), put.resource, &key);
        added.retain(|option, value| earlier.get(option) != Some(&*value));
        authorize(write, put.resource, &key, &added)?;
        follow(write, &before, put.resource, &key.namespace).map_err(|status| in_use(put.resource, &key, status))?;
        check_priorities(write, &key.namespace)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let before = write.state().clone();
        document::delete(write, resource, old, options)?;
        if is_translated(resource) {
            follow(write, &before, resource, old.text("metadata.namespace"))?;
        }
        Ok(())
    }
}

/// Turns the refusal of an Ingress into that of the object whose write causes it.
fn in_use(resource: &ResourceType, key: &ObjectKey, status: Status) -> Status {
    if status.code != 422 {
        return status;
    }
    let cause = status.details.items("causes").first();
    let reason = cause.map_or(status.message.as_str(), |cause| cause.text("message"));
    let error = FieldError {
        message: format!("{reason} (Ingress {} uses it)", status.details.text("name")),
        ..FieldError::forbidden("spec", "")
    };
    Status::invalid(resource, &key.name, &[error])
}

/// Returns the options of an object as the translation reads them, which ignores their case. It has none if it cannot be used.
fn stored_options(state: &State, resource: &ResourceType, key: &ObjectKey) -> Definition {
    let loaded = Resources::new(state, &key.namespace).load(&document::key_of(resource, key));
    loaded.ok().flatten().unwrap_or_default()
}

/// Describes what the built-in ingress does not carry out. It is no error, since the object may be meant for Traefik itself.
fn warnings(state: &State, resource: &ResourceType, key: &ObjectKey) -> Vec<String> {
    if !is_translated(resource) {
        return vec![format!(
            "this {} has no effect unless Traefik runs: the built-in ingress reads Ingresses, HTTPRoutes, and the \
             Middlewares and ServersTransports of {TRAEFIK_GROUP}",
            resource.kind
        )];
    }
    if resource.plural != MIDDLEWARES {
        return Vec::new();
    }
    let name = format!("{}-{}{PROVIDER}", key.namespace, key.name);
    let mut rule = IngressRule::new(HostPattern::Any, PathPattern::all(), None);
    let applied = apply_middlewares(&Resources::new(state, &key.namespace), &name, &mut rule);
    applied.unwrap_or_else(|error| vec![format!("the built-in ingress cannot use {error}")])
}

/// Checks the author's right to new options. A check of the routes is not enough, because an administrator may write the Ingress.
fn authorize(write: &Write<'_>, written: &ResourceType, key: &ObjectKey, added: &Definition) -> Result<(), Status> {
    if let Some(secret) = added.get("basicauth.secret")
        && !may_get(write, &key.namespace, DataKind::Secret, secret)
    {
        let why = format!(
            "it refers to secrets {secret:?}, which User {:?} cannot get",
            write.principal.name
        );
        return Err(Status::forbidden(written, &key.name, why));
    }
    let Some(address) = added.get("forwardauth.address") else {
        return Ok(());
    };
    let target = service_of(address, &key.namespace).and_then(|backend| backend.target);
    let namespace = write
        .state()
        .resource(&ResourceKey::new(Kind::Namespace, "", &key.namespace));
    let host_access = Attributes::new(verb::USE, resource::HOST_ACCESS, Scope::Cluster);
    if target.is_some_and(|target| target.namespace.is_none())
        || namespace.is_some_and(is_privileged)
        || Authorizer::new(write.state().rbac()).allows(write.principal, &host_access)
    {
        return Ok(());
    }
    let why = "only an administrator can add an authentication service outside the namespace";
    Err(Status::forbidden(written, &key.name, why))
}

/// Translates the Ingresses again that may use an object of this type, also through a chain or a Service.
fn follow(write: &mut Write<'_>, before: &State, resource: &ResourceType, namespace: &str) -> Result<(), Status> {
    write.depend_on_all(ResourceType::named(KubeKind::Ingress), namespace);
    for ingress in document::read_all(write.state(), KubeKind::Ingress, Some(namespace)) {
        if resource.plural == TRANSPORTS || annotations(&ingress).contains_key("router.middlewares") {
            refresh(write, &ingress)?;
            if resource.plural == MIDDLEWARES && only_redirects(before, &ingress) {
                follow_redirect(write, &ingress)?;
            }
        }
    }
    Ok(())
}

/// Gives a route to an Ingress that has only redirected so far, if it now needs one.
fn follow_redirect(write: &mut Write<'_>, ingress: &Value) -> Result<(), Status> {
    let warnings = match count_rules(write.state(), ingress) {
        Some(0) => return Ok(()),
        Some(_) => ingress_adoption::adopt(write, ingress)?,
        // This refuses the change, as for an Ingress with a route.
        None => sync(write, ingress)?,
    };
    for warning in warnings {
        write.warn(format!("Ingress {}: {warning}", ingress.text("metadata.name")));
    }
    Ok(())
}

/// Returns whether an Ingress of a built-in class has no route because it needs none.
fn only_redirects(state: &State, ingress: &Value) -> bool {
    let key = ObjectKey::of(ingress);
    route_of(&key).stored(state).is_none()
        && foreign_class(state, ingress).is_none()
        && !is_canary(ingress)
        && count_rules(state, ingress) == Some(0)
}

/// Returns the number of rules that an Ingress needs, or `None` if it is invalid.
fn count_rules(state: &State, ingress: &Value) -> Option<usize> {
    let resources = Resources::new(state, ingress.text("metadata.namespace"));
    let (translated, _) = rules::translate(state, ingress, &[], &resources).ok()?;
    Some(translated.len())
}
