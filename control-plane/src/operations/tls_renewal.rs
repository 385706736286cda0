//! Refuses a write that would replace a certificate of the ingress with an unusable one.
//!
//! For example, `edge/wildcard` is renewed with the key of another certificate. Nodes keep no secret on disk, so HTTPS would end with the
//! next restart of their ingress. The write fails instead, and the stored version remains the usable one.

use std::collections::BTreeMap;

use gantry_model::object::Service;
use gantry_model::resource::DataEntries;
use gantry_model::spec::{DataKind, IngressTls, SecretRef};
use gantry_model::{ApiError, DataId, Name};
use gantry_state::{Claimant, Object, Op, Source, State, Transaction};

use super::tls_secret::is_key_pair;

/// The content of the versions of secrets that a transaction creates.
type NewVersions<'a> = BTreeMap<DataId, &'a DataEntries>;

/// Checks the secrets and services that a transaction writes.
pub(super) fn check(state: &State, transaction: &Transaction) -> Result<(), ApiError> {
    let mut versions = NewVersions::new();
    for op in &transaction.ops {
        if let Some(Object::Resource(resource)) = op.object()
            && let Some((DataKind::Secret, secret)) = resource.data()
            && let Some(namespace) = &resource.metadata.namespace
            && let Some(id) = secret.version.filter(|id| state.data(*id).is_none())
        {
            check_secret(state, namespace, &resource.metadata.name, &secret.data)?;
            versions.insert(id, &secret.data);
        }
    }
    let mut services = transaction.ops.iter().filter_map(Op::service);
    services.try_for_each(|service| check_service(state, service, &versions))
}

fn check_secret(state: &State, namespace: &Name, name: &Name, content: &DataEntries) -> Result<(), ApiError> {
    let stored = state.data_named(DataKind::Secret, namespace, name);
    let was_usable = stored.is_some_and(|stored| is_key_pair(&stored.data, &stored.data));
    if was_usable && !is_key_pair(content, content) && is_newest_served(state, namespace, name) {
        return Err(unusable(namespace, name));
    }
    Ok(())
}

/// Returns whether the ingress takes a chain and its key from the newest version of a secret.
fn is_newest_served(state: &State, namespace: &Name, name: &Name) -> bool {
    let default = state
        .cluster()
        .and_then(|cluster| cluster.config.default_certificate.as_deref());
    if default.is_some_and(|default| default.namespace == *namespace && default.secret == *name) {
        return true;
    }
    let mut owners = state
        .all_claimants()
        .filter(|owner| !matches!(owner.source, Source::Service(_)));
    owners.any(|owner| {
        let mut served = owner.served_certificates();
        served.any(|tls| tls.secret.source == *name && tls.secret.namespace_or(owner.namespace) == namespace)
    })
}

/// A service names the versions that it serves.
fn check_service(state: &State, service: &Service, versions: &NewVersions<'_>) -> Result<(), ApiError> {
    let stored = state.service(service.id).map(certificates).unwrap_or_default();
    for (name, tls) in certificates(service) {
        if let Some(previous) = stored.get(name).copied().filter(|previous| *previous != tls)
            && is_usable(state, previous, versions) == Some(true)
            && is_usable(state, tls, versions) == Some(false)
        {
            return Err(unusable(&service.namespace, name));
        }
    }
    Ok(())
}

/// Returns the certificates of a service by the secret of their chain.
fn certificates(service: &Service) -> BTreeMap<&Name, &IngressTls> {
    let served = Claimant::from(service).served_certificates();
    served.map(|tls| (&tls.secret.source, tls)).collect()
}

/// Returns `None` if a secret has no version yet.
fn is_usable(state: &State, tls: &IngressTls, versions: &NewVersions<'_>) -> Option<bool> {
    let chain = content(state, &tls.secret, versions)?;
    let key = content(state, tls.key.as_ref().unwrap_or(&tls.secret), versions)?;
    Some(is_key_pair(chain, key))
}

fn content<'a>(state: &'a State, secret: &SecretRef, versions: &NewVersions<'a>) -> Option<&'a DataEntries> {
    let id = secret.id?;
    let stored = state.data(id).map(|record| &record.data);
    stored.or_else(|| versions.get(&id).copied())
}

fn unusable(namespace: &Name, name: &Name) -> ApiError {
    let reason = "the ingress serves it, and the new version lacks a certificate with a matching key";
    ApiError::invalid(format!("secret {namespace}/{name}"), reason)
        .hint("change the certificate and its key together, in PEM form; the current ones are still served")
}
