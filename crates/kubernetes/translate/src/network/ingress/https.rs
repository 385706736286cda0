//! What `spec.tls` means for a rule besides its certificate: the redirect to HTTPS, and HSTS.

use gantry_model::Name;
use gantry_model::spec::{Filters, IngressRule};
use gantry_state::State;

use super::settings::Settings;

/// The default of ingress-nginx: one year.
const NGINX_HSTS: &str = "max-age=31536000; includeSubDomains";

/// Adds the redirect and HSTS to a rule whose certificate has been set. Whether another Ingress has a certificate for the host is
/// left to the proxy, so no Ingress has to be translated again when that changes.
pub(super) fn secure(rule: &mut IngressRule, settings: &Settings) {
    let has_tls = rule.asks_for_certificate();
    if settings.redirects_to_https {
        if has_tls || settings.passes_tls_through {
            rule.filters.requires_https = true;
        } else {
            rule.filters.prefers_https = true;
        }
    }
    if has_tls && settings.is_for_nginx && !changes_hsts(&rule.filters) {
        rule.filters.hsts.get_or_insert_with(|| NGINX_HSTS.to_string());
    }
}

fn changes_hsts(filters: &Filters) -> bool {
    let mut names = filters.computed_headers.iter().map(|header| &header.name);
    names.any(|name| name.eq_ignore_ascii_case("strict-transport-security"))
}

/// Returns whether an admin has shared a default certificate with a namespace.
pub(super) fn has_default_certificate(state: &State, namespace: &str) -> bool {
    let setting = state
        .cluster()
        .and_then(|cluster| cluster.config.default_certificate.as_deref());
    setting.is_some_and(|setting| Name::new(namespace).is_ok_and(|namespace| setting.allows(&namespace)))
}
