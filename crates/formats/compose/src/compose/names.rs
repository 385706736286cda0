//! `container_name` and `links`: further DNS names of services.

use gantry_model::spec::{EndpointMode, ServiceSpec};
use gantry_model::{Name, NameError};

use super::scalar::non_empty_text;
use crate::yaml::cursor::Cursor;
use crate::yaml::tree::Value;

/// Adds the container name as an alias on the service's networks, and the aliases of its links.
pub(crate) fn extend(service: &Cursor<'_>, own: &Name, spec: &mut ServiceSpec) {
    let mode = service.get("network_mode");
    if mode.is_some_and(|at| matches!(&at.node.value, Value::Scalar(scalar) if scalar.text == "host")) {
        warn_on_host_network(service, own);
        return;
    }
    let has_names = spec.endpoint_mode != EndpointMode::None;
    let alias = service.read("container_name", |at| container_name(at, has_names));
    let mut links = Vec::new();
    if let Some(list) = service.get("links") {
        links.extend(list.items().iter().filter_map(link_alias));
    }
    for (_, attachment) in spec.networks.iter_mut() {
        let is_new = |alias: &String| alias != own.as_str() && !attachment.aliases.contains(alias);
        let added = alias.clone().filter(is_new);
        attachment.aliases.extend(added);
        attachment.links.extend(links.iter().cloned());
    }
}

/// Such a service is on no network of the project, and uses the resolver of its node.
fn warn_on_host_network(service: &Cursor<'_>, own: &Name) {
    if let Some(at) = service.get("container_name")
        && let Some(text) = non_empty_text(&at)
        && text != own.as_str()
    {
        at.warn(format!(
            "'{text}' will not resolve: the service has 'network_mode: host'"
        ));
    }
    if let Some(list) = service.get("links") {
        for link in list.items() {
            link.warn("the link only orders the start: the service has 'network_mode: host'");
        }
    }
}

fn container_name(at: &Cursor<'_>, has_names: bool) -> Option<String> {
    let text = non_empty_text(at)?;
    let reason = match Name::new(&text) {
        Ok(_) if has_names => return Some(text),
        Ok(_) => "the service has 'endpoint_mode: none'".to_string(),
        Err(error) => error.to_string(),
    };
    at.warn(format!("'{text}' will not resolve: {reason}"));
    None
}

/// Returns the service of `SERVICE[:ALIAS]`.
pub(crate) fn link_target(at: &Cursor<'_>) -> Option<Name> {
    let text = non_empty_text(at)?;
    let target = text.split_once(':').map_or(text.as_str(), |(target, _)| target);
    super::scalar::to_name(target)
        .inspect_err(|error| at.error(error.to_string()))
        .ok()
}

/// Returns the alias and the service of `SERVICE:ALIAS`. [`link_target`] reports the other errors.
fn link_alias(at: &Cursor<'_>) -> Option<(Name, Name)> {
    let Value::Scalar(scalar) = &at.node.value else {
        return None;
    };
    let (target, alias) = scalar.text.split_once(':').filter(|(target, alias)| target != alias)?;
    let report = |error: &NameError| at.warn(format!("'{alias}' will not resolve: {error}"));
    Some((
        Name::new(alias).inspect_err(report).ok()?,
        super::scalar::to_name(target).ok()?,
    ))
}
