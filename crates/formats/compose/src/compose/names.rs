//! `container_name`, `links` and the container names of Compose 1: further DNS names of services.

use std::collections::BTreeSet;

use gantry_model::cluster_network::POD_NETWORK;
use gantry_model::spec::{ContainerSpec, EndpointMode, ServiceSpec};
use gantry_model::{Name, NameError};

use super::scalar::non_empty_text;
use super::{Context, ParsedService};
use crate::diagnostic::Sink;
use crate::options::COMPATIBILITY_VARIABLE;
use crate::yaml::cursor::Cursor;
use crate::yaml::tree::Value;

/// Adds the container name as an alias on the service's networks, and the aliases of its links.
pub(crate) fn extend(service: &Cursor<'_>, own: &Name, spec: &mut ServiceSpec, context: &Context<'_>) {
    let mode = service.get("network_mode");
    if mode.is_some_and(|at| matches!(&at.node.value, Value::Scalar(scalar) if scalar.text == "host")) {
        warn_on_host_network(service, own);
        return;
    }
    let has_names = spec.endpoint_mode != EndpointMode::None;
    let alias = service.read("container_name", |at| container_name(at, has_names));
    let has_legacy_name = has_names && is_compatibility_mode(context) && service.get("container_name").is_none();
    let mut links = Vec::new();
    if let Some(list) = service.get("links") {
        links.extend(list.items().iter().filter_map(link_alias));
    }
    for (_, attachment) in spec.networks.iter_mut() {
        let is_new = |alias: &String| alias != own.as_str() && !attachment.aliases.contains(alias);
        let is_legacy = has_legacy_name && attachment.network != POD_NETWORK;
        let legacy = is_legacy.then(|| legacy_name(service, own, context)).flatten();
        let added = alias.clone().or(legacy).filter(is_new);
        attachment.aliases.extend(added);
        attachment.links.extend(links.iter().cloned());
    }
}

/// Returns whether the variable is true, in any spelling that Compose accepts.
fn is_compatibility_mode(context: &Context<'_>) -> bool {
    let value = context.environment.get(COMPATIBILITY_VARIABLE);
    value.is_some_and(|value| matches!(value.trim().to_lowercase().as_str(), "1" | "t" | "true" | "y"))
}

/// Returns the name that Compose 1 gives to the first container of a service. If a service has it as an alias, DNS also resolves
/// those of its other slots.
fn legacy_name(service: &Cursor<'_>, own: &Name, context: &Context<'_>) -> Option<String> {
    let text = format!("{}_{own}_1", context.namespace);
    let report = |error: &NameError| service.warn_key(format!("'{text}' will not resolve: {error}"));
    Name::new(&text).inspect_err(report).ok()?;
    Some(text)
}

/// Warns about services that call others by the container names of Compose 1, unless those resolve.
pub(crate) fn check_legacy_references(services: &[ParsedService], context: &Context<'_>, sink: &Sink) {
    if is_compatibility_mode(context) {
        return;
    }
    let declared: BTreeSet<&str> = services.iter().flat_map(declared_names).collect();
    let targets: BTreeSet<&str> = services
        .iter()
        .filter(|service| !service.references.has_container_name() && !service.spec.networks.is_empty())
        .map(|service| service.name.as_str())
        .collect();
    for service in services {
        for word in words(&service.spec.template.first().spec) {
            if let Some(target) = legacy_service(word, &context.namespace)
                && targets.contains(target)
                && !declared.contains(word)
            {
                let message = format!("'{word}' in its environment or command will not resolve");
                let help = format!("use '{target}', or pass --compatibility or set {COMPATIBILITY_VARIABLE}=true");
                sink.warn(&service.site, message, Some(help));
            }
        }
    }
}

/// Returns the service of `PROJECT_SERVICE_N`.
fn legacy_service<'w>(word: &'w str, project: &Name) -> Option<&'w str> {
    let (service, slot) = word
        .strip_prefix(project.as_str())?
        .strip_prefix('_')?
        .rsplit_once('_')?;
    slot.parse::<u32>().is_ok().then_some(service)
}

/// Returns the host names that the settings of a service define.
fn declared_names(service: &ParsedService) -> impl Iterator<Item = &str> {
    let container = &service.spec.template.first().spec;
    let networks = || service.spec.networks.values();
    let aliases = networks().flat_map(|network| &network.aliases);
    let hosts = container.extra_hosts.iter().map(|(host, _)| host);
    let links = networks().flat_map(|network| network.links.keys());
    let texts = aliases.chain(hosts).chain(&container.hostname).map(String::as_str);
    texts.chain(links.chain([&service.name]).map(Name::as_str))
}

/// Returns the words of a container's variables and command line that could be host names. A file name keeps its extension.
fn words(container: &ContainerSpec) -> impl Iterator<Item = &str> {
    let values = container
        .environment
        .iter()
        .filter_map(|variable| variable.value.text());
    let arguments = container.entrypoint.iter().chain(&container.command).flatten();
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && !"_-.".contains(character);
    values
        .chain(arguments.map(String::as_str))
        .flat_map(move |text| text.split(is_separator))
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
