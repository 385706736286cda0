//! Names, prints and deletes the stored resources, such as roles, secrets and routes.

use gantry_client::Client;
use gantry_model::resource::{Kind, Resource};
use gantry_model::{ApiError, Name};
use serde_json::Value;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output;

/// Prints the result of writing a resource.
pub fn show(global: &Global, resource: &Resource, json: &Value, action: &str) -> Outcome {
    let human = || format!("{} {action}\n", resource.key());
    global.print(resource.metadata.name.as_str(), json, human)
}

/// Deletes resources and prints their names.
pub async fn remove(client: &Client, kind: Kind, namespace: &str, names: &[String]) -> Outcome {
    for name in names {
        client.delete_resource(kind, namespace, name).await?;
        output::emit(&format!("{name}\n"))?;
    }
    Ok(())
}

/// Returns the namespace of a resource, which is empty if it is cluster-scoped.
pub fn namespace_of(resource: &Resource) -> &str {
    resource.metadata.namespace.as_ref().map_or("", Name::as_str)
}

/// Parses the name of `object`.
pub fn parse_name(object: &str, text: &str) -> Result<Name, ApiError> {
    Name::new(text).map_err(|error| ApiError::invalid(object, error.to_string()))
}

/// Returns a resource of a namespace with its version.
pub async fn get(client: &Client, kind: Kind, (namespace, name): (Name, Name)) -> Result<(Resource, u64), ApiError> {
    let found = client.get_resource(kind, namespace.as_str(), name.as_str()).await?;
    found.ok_or_else(|| not_found(kind, &namespace, &name))
}

/// Returns the error for a missing resource.
pub fn not_found(kind: Kind, namespace: &Name, name: &Name) -> ApiError {
    ApiError::not_found(format!("{kind} {namespace}/{name}"), "not found")
}
