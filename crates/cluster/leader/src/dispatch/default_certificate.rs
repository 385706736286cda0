//! Gives the cluster's default certificate to the rules that have none.
//!
//! **Invariant:** only assignments refer to the secret. No stored rule does, so a namespace loses the certificate with its permission.
//!
//! # Example
//!
//! An admin shares `edge/wildcard` with `shop`. A rule of `shop` without `tls`, or whose secret does not exist, is sent with the newest
//! version of `edge/wildcard`. A rule of `blog` is sent as it is stored, even if it asks for the default certificate.

use gantry_model::DataId;
use gantry_model::object::DefaultCertificate;
use gantry_model::spec::{DataKind, IngressRule, IngressTls, SecretRef};
use gantry_state::{Claimant, State};

/// Returns the cluster's setting.
pub(super) fn setting(state: &State) -> Option<&DefaultCertificate> {
    state.cluster()?.config.default_certificate.as_deref()
}

/// Returns the newest version of the secret.
pub(super) fn version(state: &State) -> Option<DataId> {
    let setting = setting(state)?;
    Some(
        state
            .data_named(DataKind::Secret, &setting.namespace, &setting.secret)?
            .id,
    )
}

/// Returns the default certificate if a service or route may use it. It has no version while its secret is missing.
#[must_use]
pub fn default_tls(state: &State, owner: Claimant<'_>) -> Option<IngressTls> {
    let setting = setting(state).filter(|setting| setting.allows(owner.namespace) && owner.attachments().is_empty())?;
    Some(IngressTls::from_secret(SecretRef {
        source: setting.secret.clone(),
        namespace: Some(setting.namespace.clone()),
        id: version(state),
    }))
}

/// Adds the default certificate to the rules that lack a certificate. Their secrets must have been resolved.
pub(super) fn fill_in(state: &State, owner: Claimant<'_>, rules: &mut [IngressRule]) {
    let Some(default) = default_tls(state, owner).filter(|tls| tls.secret.id.is_some()) else {
        return;
    };
    for rule in rules {
        if rule.is_stream || rule.tls.as_ref().is_some_and(|own| own.secret.id.is_some()) {
            continue;
        }
        if rule.tls.replace(default.clone()).is_some() {
            rule.filters.wants_default_certificate = true;
        }
    }
}
