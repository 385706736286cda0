//! The keys of an ingress rule that name its backends and mirrors.

use gantry_model::Name;
use gantry_model::spec::{
    BackendRef, BackendTls, BackendTrust, IngressRule, Mirror, ServiceSpec, UpstreamProtocol, WeightedBackend,
};

use super::super::scalar::{boolean, choice, count, integer, name, non_empty_text};
use super::super::{Context, keys};
use super::{is_mapping, one_or_many, only_port, port_number, secret_ref};
use crate::yaml::cursor::Cursor;

const PROTOCOLS: &[(&str, UpstreamProtocol)] = &[
    ("http", UpstreamProtocol::Http),
    ("h2c", UpstreamProtocol::H2c),
    ("grpc", UpstreamProtocol::H2c),
];

/// Adds the service itself, the other backends and the mirrors to a rule whose redirect has been read.
pub(super) fn extend(
    at: &Cursor<'_>,
    (service_name, spec): (&Name, &ServiceSpec),
    rule: &mut IngressRule,
    context: &Context<'_>,
) -> Option<()> {
    let template = WeightedBackend {
        protocol: at.read("protocol", |at| choice(at, PROTOCOLS)).unwrap_or_default(),
        tls: at
            .read("backend_tls", |at| tls(at, service_name, context))
            .map(Box::new),
        ..WeightedBackend::invalid(1)
    };
    let backend = |target: BackendRef, weight: u32| WeightedBackend {
        target: Some(target),
        weight,
        ..template.clone()
    };
    let weight = at.read("weight", count).unwrap_or(1);
    let port = match at.get("port") {
        Some(port) => Some(port_number(&port)?),
        None if rule.filters.redirect.is_some() || rule.filters.respond.is_some() || weight == 0 => None,
        None => Some(only_port(at, spec)?),
    };
    rule.backends
        .extend(port.map(|port| backend(BackendRef::own(port), weight)));
    if let Some(list) = at.get("backends") {
        for item in one_or_many(&list)
            .iter()
            .filter(|item| is_mapping(item, keys::INGRESS_BACKEND))
        {
            let weight = item.read("weight", count).unwrap_or(1);
            rule.backends.push(backend(target(item, context)?, weight));
        }
    }
    if let Some(list) = at.get("mirror") {
        for item in one_or_many(&list)
            .iter()
            .filter(|item| is_mapping(item, keys::INGRESS_MIRROR))
        {
            let percent = item.read("percent", |at| u32::try_from(integer(at, 0, 100)?).ok());
            rule.filters.mirrors.push(Mirror {
                backend: backend(target(item, context)?, 1),
                numerator: percent.unwrap_or(100),
                denominator: 100,
            });
        }
    }
    if !rule.backends.is_empty() && rule.backends.iter().all(|backend| backend.weight == 0) {
        at.warn_with(
            "all weights are 0, so requests fail with 500",
            "give a backend a weight",
        );
    }
    Some(())
}

pub(super) fn target(at: &Cursor<'_>, context: &Context<'_>) -> Option<BackendRef> {
    let at_service = at.require("service")?;
    let service = name(&at_service)?;
    let known = &context.service_names;
    if !Context::check_declared(&at_service, "service", &service, known.contains(&service), known.iter()) {
        return None;
    }
    Some(BackendRef::named(service, port_number(&at.require("port")?)?))
}

fn tls(at: &Cursor<'_>, service_name: &Name, context: &Context<'_>) -> Option<BackendTls> {
    if !is_mapping(at, keys::INGRESS_BACKEND_TLS) {
        return None;
    }
    let trust = match (at.get("ca"), at.read("verify", boolean).unwrap_or(true)) {
        (Some(ca), true) => BackendTrust::Secret(secret_ref(&ca, context)?),
        (None, true) => BackendTrust::System,
        (None, false) => BackendTrust::Unverified,
        (Some(ca), false) => {
            ca.error_with("'ca' cannot be combined with `verify: false`", "remove one of them");
            return None;
        }
    };
    let server_name = at.read("server_name", non_empty_text);
    Some(BackendTls {
        server_name: Some(server_name.unwrap_or_else(|| service_name.to_string())),
        trust,
        subject_alt_names: Vec::new(),
        client_certificate: at.read("certificate", |at| secret_ref(at, context)),
    })
}
