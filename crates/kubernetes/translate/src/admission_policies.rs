//! ValidatingAdmissionPolicies and their bindings: the status of a policy, and who may name its parameters.
//!
//! **Invariant:** a message can quote a parameter, so the author of a policy or binding must be allowed to read those.

use std::sync::Arc;

use gantry_auth::verb::GET;
use gantry_kube_objects::admission_policy::{POLICY, type_checking};
use gantry_kube_objects::types::split_api_version;
use gantry_kube_objects::{Json, KubeKind, ResourceType, Status, custom};
use gantry_state::State;
use serde_json::Value;

use crate::{Handler, Put, Write, document};

/// The handler of policies.
pub(crate) struct Policies;

/// The handler of bindings.
pub(crate) struct Bindings;

impl Handler for Policies {
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, old, new, .. } = put;
        let is_changed = |path: &str| old.is_none_or(|old| old.at(path) != new.at(path));
        if new.has("spec.paramKind") && is_changed("spec.paramKind") {
            check_readable(write, put, new.at("spec.paramKind"), &Value::Null)?;
        }
        let mut stored = new.clone();
        if is_changed("spec") {
            let checking = type_checking(new, &named_types(write.state(), new));
            stored.set_or_omit("status.observedGeneration", new.at("metadata.generation").clone());
            stored.set("status.typeChecking", checking);
        }
        document::put(write, resource, &stored)
    }
}

impl Handler for Bindings {
    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, old, new, .. } = put;
        let is_changed = |path: &str| old.is_none_or(|old| old.at(path) != new.at(path));
        if new.has("spec.paramRef") && (is_changed("spec.paramRef") || is_changed("spec.policyName")) {
            match document::read(write.state(), POLICY, "", new.text("spec.policyName")) {
                Some(policy) if !policy.has("spec.paramKind") => {}
                policy => {
                    let policy = policy.unwrap_or_default();
                    check_readable(write, put, policy.at("spec.paramKind"), new.at("spec.paramRef"))?;
                }
            }
        }
        document::put(write, resource, new)
    }
}

/// Checks that the caller may get the parameters. If their type is not known yet, that must hold for every type.
fn check_readable(write: &Write<'_>, put: Put<'_>, kind: &Value, reference: &Value) -> Result<(), Status> {
    let found = parameter_type(write.state(), kind);
    let (group, plural) = match &found {
        Some(found) => (found.group.as_str(), found.plural.as_str()),
        None => ("*", "*"),
    };
    if write.allows(
        GET,
        (group, plural),
        reference.text("namespace"),
        reference.text("name"),
    ) {
        return Ok(());
    }
    let user = &write.principal.name;
    let why = format!("User {user:?} cannot get its parameters, which are {plural:?} in API group {group:?}");
    Err(Status::forbidden(put.resource, put.new.text("metadata.name"), why))
}

/// Returns the type that a `paramKind` names.
pub(crate) fn parameter_type(state: &State, kind: &Value) -> Option<ResourceType> {
    let (group, version) = split_api_version(kind.text("apiVersion"));
    let mut types = types_in(state, group).into_iter();
    types.find(|resource| resource.version == version && resource.kind == kind.text("kind"))
}

/// Returns the types that the rules of a policy name without a wildcard.
fn named_types(state: &State, policy: &Value) -> Vec<ResourceType> {
    let rules = policy.items("spec.matchConstraints.resourceRules");
    let mut groups: Vec<String> = rules.iter().flat_map(|rule| rule.strings("apiGroups")).collect();
    groups.sort();
    groups.dedup();
    let is_named = |resource: &ResourceType| {
        rules.iter().any(|rule| {
            rule.strings("apiGroups").contains(&resource.group)
                && rule.strings("apiVersions").contains(&resource.version)
                && rule.strings("resources").contains(&resource.plural)
        })
    };
    let types = groups.iter().flat_map(|group| types_in(state, group));
    types.filter(is_named).collect()
}

/// Returns the built-in and custom types of an API group.
fn types_in(state: &State, group: &str) -> Vec<ResourceType> {
    let built_in = ResourceType::built_in().iter();
    let mut types: Vec<ResourceType> = built_in.filter(|resource| resource.group == group).cloned().collect();
    let definitions = ResourceType::named(KubeKind::CustomResourceDefinition);
    for entry in document::list(state, definitions, None) {
        if entry.key.name.split_once('.').is_some_and(|(_, own)| own == group)
            && let Some(definition) = document::render(state, definitions, &entry)
        {
            types.extend(custom::types_of(&Arc::new(definition.value)));
        }
    }
    types
}
