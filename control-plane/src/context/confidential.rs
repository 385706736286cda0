//! Decides who sees the confidential texts of a service, and the content of a confidential config.
//!
//! **Invariant:** a caller who may update an object sees it in full, so a read followed by an update never stores a placeholder.

use std::borrow::Cow;

use gantry_auth::resource::{SECRETS, SERVICES};
use gantry_auth::verb::{GET, UPDATE};
use gantry_auth::{Attributes, Authorizer, GROUP_MASTERS, Scope};
use gantry_model::claim_volumes::settings_of;
use gantry_model::object::{Replica, Service};
use gantry_model::resource::{FIELD_SETTINGS, Resource, Spec};
use gantry_model::spec::ServiceSpec;
use gantry_proto::{Convert, api};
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

/// Encodes a replica for a client. The mount options and attributes of its CSI volumes can hold passwords, so they are left to those
/// who may read PersistentVolumes.
pub fn public_replica(replica: &Replica) -> api::Replica {
    without_volume_options(replica.to_proto())
}

fn without_volume_options(mut message: api::Replica) -> api::Replica {
    let submitted = message.extra.iter_mut().flat_map(|extra| &mut extra.submitted_volumes);
    for volume in submitted.filter_map(|volume| volume.csi.as_mut()) {
        volume.mount_options.clear();
        volume.attributes.clear();
    }
    message
}

/// Returns the claim of a CSI volume without its settings, which have the same; `None` for any other resource.
pub fn public_claim(resource: &Resource) -> Option<Resource> {
    settings_of(resource)?.1.submitted?.csi.as_ref()?;
    let mut claim = resource.clone();
    if let Spec::Generic(generic) = &mut claim.spec {
        let mut body: serde_json::Value = serde_json::from_slice(&generic.body.0).ok()?;
        body.as_object_mut()?.retain(|key, _| key != FIELD_SETTINGS);
        generic.body.0 = body.to_string().into_bytes();
    }
    Some(claim)
}

#[cfg(test)]
mod tests {
    use gantry_model::claim_volumes::claim_key;
    use gantry_model::resource::GenericObject;
    use gantry_model::{Bytes64, Name};

    use super::*;

    #[test]
    fn replicas_and_claims_do_not_show_the_options_of_a_csi_volume() {
        let volume = api::CsiVolume {
            mount_options: vec!["password=canary".to_string()],
            attributes: [("key".to_string(), "canary".to_string())].into(),
            ..api::CsiVolume::default()
        };
        let mut replica = api::Replica::default();
        replica
            .extra
            .get_or_insert_default()
            .submitted_volumes
            .push(api::SubmittedVolume {
                csi: Some(volume),
                ..api::SubmittedVolume::default()
            });
        assert!(format!("{replica:?}").contains("canary"));
        assert!(!format!("{:?}", without_volume_options(replica)).contains("canary"));

        let claim = |body: &str| {
            let spec = Spec::Generic(GenericObject {
                generic_type: claim_key("shop", "data").generic_type.unwrap(),
                body: Bytes64(body.as_bytes().to_vec()),
            });
            Resource::new(Name::new("shop").ok(), Name::new("data").unwrap(), spec)
        };
        let bound = claim(r#"{"spec":{},"settings":{"submitted":{"csi":{"mount_options":["password=canary"]}}}}"#);
        assert_eq!(public_claim(&bound), Some(claim(r#"{"spec":{}}"#)));
    }
}
