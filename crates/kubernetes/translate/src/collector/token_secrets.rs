//! Keeps a valid token in each Secret of the type `kubernetes.io/service-account-token`.
//!
//! **Invariant:** a Secret gets a token only for the account that its author was allowed to request one for, which its document records.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::policy;
use gantry_model::resource::{FIELD_SETTINGS, Kind, Resource};
use gantry_state::{Change, Key, Object, State};

use super::batch::Batch;
use super::changes::{self, ACCOUNTS};
use super::controller::{Definition, Reconciler};
use crate::data::{self, TYPE_ACCOUNT_TOKEN};
use crate::{DeleteOptions, ObjectKey, Write, accounts, document, verbs};

pub(super) const TOKEN_SECRETS: Definition = Definition::new::<TokenSecrets>("token-secrets", reads).polled_slowly();

fn reads(change: &Change) -> bool {
    let written = change.after.as_deref().and_then(Object::as_resource);
    change.key == Key::Cluster
        || ACCOUNTS.contains(&change.key)
        || written.is_some_and(|stored| is_token_secret(&stored))
}

fn is_token_secret(stored: &&Resource) -> bool {
    let has_type = stored
        .data()
        .is_some_and(|(_, object)| object.data_type == TYPE_ACCOUNT_TOKEN);
    stored.kind() == Kind::Secret && has_type && stored.metadata.deleted_at.is_none()
}

#[derive(Default)]
struct TokenSecrets;

impl Reconciler for TokenSecrets {
    fn list(&mut self, state: &State) -> Vec<Key> {
        state
            .resources(Kind::Secret)
            .filter(is_token_secret)
            .map(changes::key_of)
            .collect()
    }

    fn sync(&self, batch: &mut Batch<'_>, key: &Key) {
        if let Some(stored) = changes::resource(batch.state, key).filter(is_token_secret) {
            // For its token to expire, and for its account to change.
            batch.wait();
            batch.add(|write| refresh(write, stored));
        }
    }
}

/// Issues a token if the Secret needs one, or deletes the Secret with its account.
fn refresh(write: &mut Write<'_>, stored: &Resource) -> Result<(), Status> {
    let resource = ResourceType::named(KubeKind::Secret);
    let state = write.state().clone();
    let key = stored.key();
    let namespace = key.namespace.as_str();
    let (Some(settings), Some(cluster), Some(found)) = (
        document::value_of(resource, stored).remove_at(FIELD_SETTINGS),
        state.cluster(),
        verbs::get(&state, resource, &ObjectKey::new(namespace, key.name.as_str())),
    ) else {
        return Ok(());
    };
    if policy::is_terminating(&state, namespace) {
        return Ok(());
    }
    let mut secret = found.value;
    write.depend_on(Key::Resource(key.clone()));
    let account_key = ObjectKey::new(namespace, settings.text("account"));
    let Some(account) = verbs::get(&state, ResourceType::named(KubeKind::ServiceAccount), &account_key) else {
        // An account that is created later is waited for.
        if !secret.at("data.token").is_string() {
            return Ok(());
        }
        return document::delete(write, resource, &secret, &DeleteOptions::default());
    };
    let certificates = STANDARD.encode(cluster.trusted_pem());
    let current = STANDARD.decode(secret.text("data.token")).unwrap_or_default();
    let current = String::from_utf8_lossy(&current);
    let renewed = accounts::renew_for_secret(cluster, write.env.now(), (&account.value, &secret), &current);
    if renewed.is_none() && secret["data"]["ca.crt"] == certificates {
        return Ok(());
    }
    secret.set("data.token", STANDARD.encode(renewed.as_deref().unwrap_or(&current)));
    secret.set("data.namespace", STANDARD.encode(namespace));
    secret["data"]["ca.crt"] = certificates.into();
    secret["metadata"]["annotations"]["kubernetes.io/service-account.uid"] = account.value.at("metadata.uid").clone();
    secret.set(FIELD_SETTINGS, settings);
    data::store_secret(write, resource, secret)
}
