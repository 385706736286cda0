//! The annotations `custom-http-errors` and `default-backend` of ingress-nginx.

use gantry_kube_objects::{FieldError, Json};
use gantry_model::Name;
use gantry_model::spec::{BackendRef, ErrorPage, IngressRule, Protocol, WeightedBackend};
use gantry_state::State;
use serde_json::Value;

use super::annotations::{Annotations, PREFIX};
use crate::ObjectKey;
use crate::network::service_view;

/// The port of a Service that does not exist yet, or declares none.
const PORT_DEFAULT: u16 = 80;

/// The error pages of an Ingress.
pub(super) struct Pages {
    statuses: Vec<u16>,
    /// It has the pages, and also gets the requests for a Service without endpoints.
    service: Option<Name>,
}

impl Pages {
    pub(super) fn read(annotations: &mut Annotations<'_>) -> Result<Self, FieldError> {
        let statuses = annotations.list::<u16>("custom-http-errors")?.unwrap_or_default();
        if !statuses.iter().all(|status| (400..=599).contains(status)) {
            return Err(annotations.invalid("custom-http-errors", "must list statuses from 400 to 599"));
        }
        let service = annotations.read("default-backend", Name::new)?;
        Ok(Self { statuses, service })
    }

    /// Adds the fallback and the page to the rules that forward requests, except to an ACME solver.
    pub(super) fn apply(&self, state: &State, ingress: &Value, rules: &mut [IngressRule]) {
        let backend = self.service.as_ref().map(|name| first_port(state, ingress, name));
        for rule in rules
            .iter_mut()
            .filter(|rule| !rule.is_stream && !rule.backends.is_empty() && !rule.path.is_only_for_challenges())
        {
            if backend.is_some() {
                rule.filters.fallback.clone_from(&backend);
            }
            if !self.statuses.is_empty() {
                let page = ErrorPage {
                    statuses: self.statuses.clone(),
                    backend: backend.clone().map(|backend| with_description(backend, ingress, rule)),
                    relays_status: backend.is_some(),
                    ..ErrorPage::default()
                };
                rule.filters.error_pages.push(page);
            }
        }
    }
}

/// Returns the name of the Service in `default-backend`, which is empty if there is none.
pub(super) fn service_name(ingress: &Value) -> &str {
    let value = &ingress["metadata"]["annotations"][format!("{PREFIX}default-backend")];
    value.as_str().unwrap_or_default().trim()
}

/// Returns the first TCP port of a Service, as ingress-nginx does.
fn first_port(state: &State, ingress: &Value, service: &Name) -> WeightedBackend {
    let key = ObjectKey::new(ingress.text("metadata.namespace"), service.as_str());
    let mappings = service_view::frontend(state, &key)
        .map(service_view::mappings)
        .unwrap_or_default();
    match mappings.iter().find(|mapping| mapping.protocol == Protocol::Tcp) {
        Some(mapping) => BackendRef::named(service.clone(), mapping.port).into(),
        None if mappings.is_empty() => BackendRef::named(service.clone(), PORT_DEFAULT).into(),
        None => WeightedBackend::invalid(1),
    }
}

/// Adds the headers that name the failed Ingress and Service for the backend of a page.
fn with_description(mut backend: WeightedBackend, ingress: &Value, rule: &IngressRule) -> WeightedBackend {
    let target = rule.backends.iter().find_map(|failed| failed.target.as_ref());
    let service = target.and_then(|target| target.frontend.as_ref());
    let port = target.map(|target| target.port.to_string()).unwrap_or_default();
    for (name, value) in [
        ("x-namespace", ingress.text("metadata.namespace")),
        ("x-ingress-name", ingress.text("metadata.name")),
        ("x-service-name", service.map_or("", Name::as_str)),
        ("x-service-port", port.as_str()),
    ] {
        backend.request_headers.set.push((name.to_string(), value.to_string()));
    }
    backend
}
