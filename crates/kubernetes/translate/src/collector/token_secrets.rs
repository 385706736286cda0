//! Keeps a valid token in each Secret of the type `kubernetes.io/service-account-token`.
//!
//! **Invariant:** a Secret gets a token only for the account that its author was allowed to request one for, which its document records.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_leader::admission::policy;
use gantry_model::resource::{FIELD_SETTINGS, Kind, Resource};
use gantry_state::{Key, State};

use crate::data::{self, TYPE_ACCOUNT_TOKEN};
use crate::{DeleteOptions, ObjectKey, Write, accounts, document, verbs};

/// Iterates over the Secrets of that type.
pub(super) fn all(state: &State) -> impl Iterator<Item = &Resource> {
    state.resources(Kind::Secret).filter(|stored| {
        let has_type = stored
            .data()
            .is_some_and(|(_, object)| object.data_type == TYPE_ACCOUNT_TOKEN);
        has_type && stored.metadata.deleted_at.is_none()
    })
}

/// Issues a token if the Secret needs one, or deletes the Secret with its account. `None` if there is nothing to do.
pub(super) fn refresh(write: &mut Write<'_>, stored: &Resource) -> Option<()> {
    let resource = ResourceType::named(KubeKind::Secret);
    let state = write.state().clone();
    let settings = document::value_of(resource, stored).remove_at(FIELD_SETTINGS)?;
    let namespace = stored.metadata.namespace.as_ref()?.as_str();
    if policy::is_terminating(&state, namespace) {
        return None;
    }
    let mut secret = verbs::get(
        &state,
        resource,
        &ObjectKey::new(namespace, stored.metadata.name.as_str()),
    )?
    .value;
    write.depend_on(Key::Resource(stored.key()));
    let account_key = ObjectKey::new(namespace, settings.text("account"));
    let Some(account) = verbs::get(&state, ResourceType::named(KubeKind::ServiceAccount), &account_key) else {
        // An account that is created later is waited for.
        secret.at("data.token").as_str()?;
        return document::delete(write, resource, &secret, &DeleteOptions::default()).ok();
    };
    let cluster = state.cluster()?;
    let certificates = STANDARD.encode(cluster.trusted_pem());
    let current = STANDARD.decode(secret.text("data.token")).unwrap_or_default();
    let current = String::from_utf8_lossy(&current);
    let renewed = accounts::renew_for_secret(cluster, write.env.now(), (&account.value, &secret), &current);
    if renewed.is_none() && secret["data"]["ca.crt"] == certificates {
        return None;
    }
    secret.set("data.token", STANDARD.encode(renewed.as_deref().unwrap_or(&current)));
    secret.set("data.namespace", STANDARD.encode(namespace));
    secret["data"]["ca.crt"] = certificates.into();
    secret["metadata"]["annotations"]["kubernetes.io/service-account.uid"] = account.value.at("metadata.uid").clone();
    secret.set(FIELD_SETTINGS, settings);
    data::store_secret(write, resource, secret).ok()
}
