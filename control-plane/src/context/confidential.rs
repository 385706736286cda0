//! Decides who sees the confidential texts of a service, and the content of a confidential config.
//!
//! **Invariant:** a caller who may update an object sees it in full, so a read followed by an update never stores a placeholder.

use std::borrow::Cow;

use gantry_auth::resource::{SECRETS, SERVICES};
use gantry_auth::verb::{GET, UPDATE};
use gantry_auth::{Attributes, Authorizer, GROUP_MASTERS, Scope};
use gantry_model::object::Service;
use gantry_model::spec::ServiceSpec;
use gantry_state::State;

use crate::context::current_call::Call;

/// Returns whether the caller may update the object, or get the secrets of its namespace.
pub fn may_reveal(call: Option<&Call>, state: &State, resource: &str, (namespace, name): (&str, &str)) -> bool {
    let Some(call) = call else { return false };
    if call.principal.is_in(GROUP_MASTERS) {
        return true;
    }
    let principal = call.principal_in(state);
    let authorizer = Authorizer::new(state.rbac());
    let update = Attributes::new(UPDATE, resource, Scope::of(namespace)).named(name);
    authorizer.allows(&principal, &update)
        || authorizer.allows(&principal, &Attributes::new(GET, SECRETS, Scope::of(namespace)))
}

/// Returns the current or an earlier spec of a service as the caller may see it.
pub fn visible_spec<'a>(
    call: Option<&Call>,
    state: &State,
    service: &Service,
    spec: &'a ServiceSpec,
) -> Cow<'a, ServiceSpec> {
    let is_public = spec.confidential.is_empty() && service.spec.confidential.is_empty();
    let name = (service.namespace.as_str(), service.name.as_str());
    if is_public || may_reveal(call, state, SERVICES, name) {
        return Cow::Borrowed(spec);
    }
    spec.concealed_with(&service.spec)
}

/// Returns a service as the caller may see it.
pub fn visible_service<'a>(call: Option<&Call>, state: &State, service: &'a Service) -> Cow<'a, Service> {
    let name = (service.namespace.as_str(), service.name.as_str());
    let retains_rules = service.retained().iter().any(|exposure| !exposure.ingress.is_empty());
    if (service.spec.confidential.is_empty() && !retains_rules) || may_reveal(call, state, SERVICES, name) {
        return Cow::Borrowed(service);
    }
    Cow::Owned(Service {
        spec: service.spec.concealed().into_owned().into(),
        ..with_public_rollout(service)
    })
}

/// Returns a service without the confidential texts of the rules that its rollout retains.
pub fn with_public_rollout(service: &Service) -> Service {
    let mut visible = service.clone();
    let retained = visible.rollout.iter_mut().flat_map(|rollout| &mut rollout.retained);
    for rule in retained.flat_map(|exposure| &mut exposure.ingress) {
        *rule = service.spec.public_rule(rule).into_owned();
    }
    visible
}
