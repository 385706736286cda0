//! Frontends and routes, which are shown with the endpoints that they lead to.

use std::collections::BTreeSet;

use gantry_client::Client;
use gantry_model::resource::{Attachment, Kind, OwnerKind, Resource, Spec};
use gantry_model::spec::IngressRule;
use gantry_model::{ApiError, Name};
use gantry_proto::api::EndpointStatus;
use serde_json::{Value, json};

use super::resources::{namespace_of, not_found, parse_name, show};
use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, InspectedObject};

/// Returns the number of endpoints as a table cell.
pub fn ready(status: Option<&EndpointStatus>) -> String {
    cell(
        status
            .into_iter()
            .map(|endpoint_status| endpoint_status.ready.to_string()),
    )
}

/// Returns the distinct reasons why frontends or rules lead nowhere.
pub fn problems<'a>(endpoints: impl IntoIterator<Item = &'a EndpointStatus>) -> BTreeSet<&'a str> {
    let all = endpoints
        .into_iter()
        .map(|endpoint_status| endpoint_status.problem.as_str());
    all.filter(|warning| !warning.is_empty()).collect()
}

/// Prints each of [`problems`] as a warning.
pub fn warn<'a>(endpoints: impl IntoIterator<Item = &'a EndpointStatus>) {
    for warning in problems(endpoints) {
        output::note(&format!("warning: {warning}"));
    }
}

/// Joins the parts of a table cell.
pub fn cell(parts: impl Iterator<Item = String>) -> String {
    let text = parts.collect::<Vec<_>>().join(",");
    if text.is_empty() { "-".to_string() } else { text }
}

/// Returns the services that own a frontend or route, as a table cell.
pub fn owner(resource: &Resource) -> String {
    let services = resource
        .metadata
        .owners
        .iter()
        .filter(|owner| owner.kind == OwnerKind::Service);
    cell(services.map(|owner| format!("service {}", owner.name)))
}

/// Returns the fields of a frontend or route, with its metadata and endpoints.
pub fn to_json(resource: &Resource, endpoints: &[EndpointStatus]) -> Value {
    let mut json = match &resource.spec {
        Spec::Frontend(spec) => json!(spec),
        Spec::Route(spec) => json!(spec),
        Spec::Gateway(spec) => json!(spec),
        _ => json!({}),
    };
    json["metadata"] = json!(resource.metadata);
    let status = |endpoint_status: &EndpointStatus| json!({ "ready": endpoint_status.ready, "problem": endpoint_status.problem });
    json["endpoints"] = endpoints.iter().map(status).collect();
    json
}

/// Parses `NAME` or `NAMESPACE/NAME`.
pub fn qualified(global: &Global, kind: Kind, text: &str) -> Result<(Name, Name), ApiError> {
    let (namespace, name) = global.qualified(text);
    if namespace.is_empty() {
        let error = ApiError::invalid(format!("{kind} {name}"), "needs a namespace");
        return Err(error.hint("use -n NAMESPACE or NAMESPACE/NAME"));
    }
    Ok((
        parse_name("namespace", &namespace)?,
        Name::long(&name).map_err(|error| ApiError::invalid(kind.to_string(), error.to_string()))?,
    ))
}

/// Creates a frontend or route and prints it as stored.
pub async fn create(global: &Global, client: &Client, resource: Resource) -> Outcome {
    client.create_resource(&resource).await?;
    show_stored(global, client, resource, "created").await
}

/// Prints a written frontend or route as stored, and warns if it leads nowhere.
pub async fn show_stored(global: &Global, client: &Client, resource: Resource, action: &str) -> Outcome {
    let name = resource.metadata.name.as_str();
    let stored = client
        .get_with_endpoints(resource.kind(), namespace_of(&resource), name)
        .await?;
    let (stored, endpoints) = stored.unwrap_or((resource, Vec::new()));
    warn(&endpoints);
    show(global, &stored, &to_json(&stored, &endpoints), action)
}

/// Prints frontends or routes in full.
pub async fn inspect(global: &Global, client: &Client, kind: Kind, names: &[String]) -> Outcome {
    let mut objects = Vec::new();
    for text in names {
        let (namespace, name) = qualified(global, kind, text)?;
        let found = client
            .get_with_endpoints(kind, namespace.as_str(), name.as_str())
            .await?;
        let (resource, endpoints) = found.ok_or_else(|| not_found(kind, &namespace, &name))?;
        objects.push(InspectedObject {
            name: resource.metadata.name.to_string(),
            json: to_json(&resource, &endpoints),
            docker: Value::Null,
        });
    }
    Ok(output::inspect(global.output, &objects)?)
}

/// Deletes frontends or routes and prints their names.
pub async fn remove(global: &Global, client: &Client, kind: Kind, names: &[String]) -> Outcome {
    for text in names {
        let (namespace, name) = qualified(global, kind, text)?;
        client.delete_resource(kind, namespace.as_str(), name.as_str()).await?;
        output::emit(&format!("{text}\n"))?;
    }
    Ok(())
}

/// Returns the path and the conditions of a rule, as a table cell.
pub fn path(rule: &IngressRule) -> String {
    match (rule.is_stream, rule.conditions.is_default()) {
        (true, _) => "[stream]".to_string(),
        (false, true) => rule.path.to_string(),
        (false, false) => format!("{} [{}]", rule.path, *rule.conditions),
    }
}

/// Returns the gateways that a route is attached to, as a table cell.
pub fn gateways(attachments: &[Attachment]) -> String {
    let names = attachments
        .iter()
        .map(|attachment| format!("{}/{}", attachment.namespace, attachment.gateway));
    cell(names.collect::<BTreeSet<_>>().into_iter())
}
