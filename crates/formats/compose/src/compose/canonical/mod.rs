//! The canonical model of a project, as `docker compose config` prints it: merged, in long syntax, with absolute paths
//! and explicit defaults.
//!
//! **Invariant:** the model loads to the same application, apart from the networks and volumes that no service uses.
//!
//! Out of scope: validation, which is done by reading the application.

mod shape;
mod tables;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use self::shape::{Field, Writer, as_written};
use super::scalar::texts;
use super::{Context, NETWORK_DEFAULT, WORKLOAD_SECTIONS, service};
use crate::diagnostic::Sink;
use crate::yaml::cursor::Cursor;
use crate::yaml::interpolate::{Operator, references};
use crate::yaml::tree::Node;

/// The top-level mappings that services refer to.
const RESOURCES: [(&str, &[Field]); 4] = [
    ("networks", tables::NETWORK),
    ("volumes", tables::VOLUME),
    ("secrets", tables::DATA),
    ("configs", tables::DATA),
];

/// Selects the form of a [`Model`].
#[derive(Debug, Clone, Default)]
pub struct ModelOptions {
    /// Whether `env_file` is kept instead of merged into `environment`.
    pub keep_env_files: bool,
    /// Whether the model is written as JSON, which has some empty values and no extension other than `x-gantry` below
    /// the top level.
    pub json: bool,
}

/// How a project refers to a variable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Variable {
    /// Whether any reference fails if it is unset.
    pub required: bool,
    /// A default value, as written.
    pub default: String,
    /// A value that replaces it if it is set, as written.
    pub alternate: String,
}

/// The canonical model of a project.
#[derive(Debug, Clone)]
pub struct Model {
    /// The project as a manifest, in which a literal `$` is written as `$$`.
    pub document: Value,
    /// The profiles of all services, active or not.
    pub profiles: BTreeSet<String>,
    /// The variables that are available for interpolation.
    pub environment: BTreeMap<String, String>,
    /// The variables that the project refers to. Empty unless [`Options::no_interpolate`](crate::Options) is set.
    pub variables: BTreeMap<String, Variable>,
}

impl Model {
    /// Returns the keys of a top-level mapping such as `volumes`.
    #[must_use]
    pub fn names(&self, section: &str) -> Vec<&str> {
        keys(&self.document[section]).collect()
    }

    /// Returns the image of each service and job. As in Compose, a built image defaults to `PROJECT-SERVICE`.
    #[must_use]
    pub fn images(&self) -> Vec<String> {
        let project = self.document["name"].as_str().unwrap_or_default();
        let image = |section: &str, name: &str| match self.document[section][name]["image"].as_str() {
            Some(image) => image.to_string(),
            None => format!("{project}-{name}").to_lowercase(),
        };
        let of_services = self.services().into_iter().map(|name| image("services", name));
        let of_jobs = self.names("jobs").into_iter().map(|name| image("jobs", name));
        of_services.chain(of_jobs).collect()
    }

    /// Returns the names of the services, each after those that it depends on.
    #[must_use]
    pub fn services(&self) -> Vec<&str> {
        let services = &self.document["services"];
        let mut ordered = Vec::new();
        let mut seen = BTreeSet::new();
        let mut stack: Vec<_> = keys(services).rev().map(|name| (name, false)).collect();
        while let Some((name, is_ready)) = stack.pop() {
            if is_ready {
                ordered.push(name);
            } else if services.get(name).is_some() && seen.insert(name) {
                stack.push((name, true));
                stack.extend(keys(&services[name]["depends_on"]).rev().map(|name| (name, false)));
            }
        }
        ordered
    }
}

fn keys(mapping: &Value) -> impl DoubleEndedIterator<Item = &str> {
    mapping.as_object().into_iter().flat_map(Map::keys).map(String::as_str)
}

/// Computes the model of a merged tree.
pub(crate) fn model(root: &Node, context: &Context<'_>, options: &ModelOptions) -> Model {
    // The diagnostics would repeat those of the application.
    let sink = Sink::default();
    let project_paths = RefCell::default();
    let root = &Cursor::root(root, &sink);
    let mut context = Context {
        project_paths: &project_paths,
        ..context.clone()
    };
    super::declare(root, &mut context);
    let writer = Writer {
        context: &context,
        options,
    };
    let sections = WORKLOAD_SECTIONS.map(|key| root.get(key));
    let all: Vec<_> = sections.iter().flatten().flat_map(Cursor::all_entries).collect();
    let services = services(&writer, &all, &service::active_profiles(root, &context));
    let mut document = Map::new();
    document.insert("name".to_string(), context.namespace.as_str().into());
    let resources = RESOURCES.map(|(key, table)| (key, resources(&writer, root, key, table, &services)));
    let is_job = |name: &str| root.node.get("jobs").is_some_and(|jobs| jobs.get(name).is_some());
    let (jobs, services): (Map<_, _>, Map<_, _>) = services.into_iter().partition(|(name, _)| is_job(name));
    document.insert("services".to_string(), services.into());
    let others = std::iter::once(("jobs", jobs)).chain(resources);
    for (key, declared) in others.filter(|(_, declared)| !declared.is_empty()) {
        document.insert(key.to_string(), declared.into());
    }
    document.extend(extensions(root, &context));
    if options.json {
        document.sort_keys();
    }
    let mut document = Value::from(document);
    if writer.interpolates() {
        escape_dollars(&mut document);
    }
    let profiles = all.iter().filter_map(|service| service.read("profiles", texts));
    Model {
        document,
        profiles: profiles.flatten().collect(),
        environment: context.environment.clone(),
        variables: if writer.interpolates() {
            BTreeMap::new()
        } else {
            variables(&as_written(root.node))
        },
    }
}

fn variables(project: &Value) -> BTreeMap<String, Variable> {
    let mut texts = BTreeSet::new();
    collect_strings(project, &mut texts);
    let mut variables: BTreeMap<String, Variable> = BTreeMap::new();
    for (name, operation) in texts.into_iter().flat_map(references) {
        let variable = variables.entry(name.to_string()).or_default();
        match operation {
            Some((Operator::Required, _)) => variable.required = true,
            Some((Operator::Default, value)) if variable.default.is_empty() => variable.default = value.to_string(),
            Some((Operator::Replacement, value)) if variable.alternate.is_empty() => {
                variable.alternate = value.to_string()
            }
            Some((Operator::Default | Operator::Replacement, _)) | None => {}
        }
    }
    variables
}

/// Converts the services and jobs that the command names and their dependencies, or else the active ones.
fn services(writer: &Writer<'_>, all: &[Cursor<'_>], profiles: &[String]) -> Map<String, Value> {
    let is_active = |at: &&Cursor<'_>| !writer.interpolates() || service::is_active(at, profiles);
    let active: BTreeMap<_, _> = all.iter().filter(is_active).map(|at| (at.key(), at)).collect();
    let mut pending = writer.context.options.services.clone();
    if pending.is_empty() {
        pending.extend(active.keys().map(ToString::to_string));
    }
    let mut services = Map::new();
    while let Some(name) = pending.pop() {
        if let Some(at) = active.get(name.as_str()).filter(|_| !services.contains_key(&name)) {
            let service = Value::from(writer.fields(at, tables::SERVICE));
            pending.extend(keys(&service["depends_on"]).map(str::to_string));
            services.insert(name, service);
        }
    }
    services.sort_keys();
    services
}

/// Returns the services and the steps of their `pre_start`.
fn with_steps(services: &Map<String, Value>) -> impl Iterator<Item = &Value> {
    let steps = services.values().filter_map(|service| service["pre_start"].as_array());
    services.values().chain(steps.flatten())
}

/// Converts the entries of a top-level mapping that the services use.
fn resources(
    writer: &Writer<'_>,
    root: &Cursor<'_>,
    key: &str,
    table: &[Field],
    services: &Map<String, Value>,
) -> Map<String, Value> {
    let mut used = BTreeSet::new();
    for service in with_steps(services) {
        used.extend(keys(&service[key]));
        let lists = [&service[key], &service["build"][key]].into_iter();
        let mounts = lists.filter_map(Value::as_array).flatten();
        used.extend(mounts.filter_map(|mount| mount["source"].as_str()));
        collect_strings(&service["x-gantry"], &mut used);
    }
    if key == "secrets" {
        used.extend(backup_secrets(root, services));
    }
    let section = root.get(key);
    let mut declared = section.as_ref().map(Cursor::all_entries).unwrap_or_default();
    declared.retain(|at| !writer.interpolates() || used.contains(at.key()));
    let entry = |at: &Cursor<'_>| (at.key().to_string(), Value::from(writer.fields(at, table)));
    let mut entries: Map<String, Value> = declared.iter().map(entry).collect();
    if key == "networks"
        && services
            .values()
            .any(|service| service[key].get(NETWORK_DEFAULT).is_some())
    {
        let mut network = json!({"name": format!("{}_{NETWORK_DEFAULT}", writer.context.namespace)});
        if writer.options.json && writer.interpolates() {
            network["ipam"] = json!({});
        }
        entries.entry(NETWORK_DEFAULT).or_insert(network);
    }
    entries.sort_keys();
    entries
}

/// Returns the secrets that the backups of the services' volumes use.
fn backup_secrets<'n>(root: &Cursor<'n>, services: &Map<String, Value>) -> Vec<&'n str> {
    let mut mounted = BTreeSet::new();
    for service in with_steps(services) {
        collect_strings(&service["volumes"], &mut mounted);
        collect_strings(&service["x-gantry"], &mut mounted);
    }
    let volumes = root.node.get("volumes").into_iter().flat_map(|all| all.entries());
    let used = volumes.filter(|volume| mounted.contains(volume.key.as_str()));
    used.filter_map(|volume| volume.value.get("x-gantry")?.get("backup")?.get("secret")?.text())
        .collect()
}

fn collect_strings<'v>(value: &'v Value, into: &mut BTreeSet<&'v str>) {
    match value {
        Value::String(text) => into.extend([text.as_str()]),
        Value::Array(items) => items.iter().for_each(|item| collect_strings(item, into)),
        Value::Object(entries) => entries.values().for_each(|item| collect_strings(item, into)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Returns the top-level extensions. An absolute bind source would mean a path on the node, so `x-gantry` lists those
/// that were relative.
fn extensions(root: &Cursor<'_>, context: &Context<'_>) -> Map<String, Value> {
    let entries = root.node.entries().iter().filter(|entry| entry.key.starts_with("x-"));
    let mut extensions: Map<_, _> = entries
        .map(|entry| (entry.key.clone(), as_written(&entry.value)))
        .collect();
    let paths = context.project_paths.take();
    if !paths.is_empty()
        && let own @ (Value::Null | Value::Object(_)) = extensions.entry("x-gantry").or_insert(Value::Null)
    {
        own["project_paths"] = paths.keys().cloned().collect();
    }
    extensions.sort_keys();
    extensions
}

/// Protects all values from interpolation.
pub fn escape_dollars(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace('$', "$$"),
        Value::Array(items) => items.iter_mut().for_each(escape_dollars),
        Value::Object(entries) => entries.values_mut().for_each(escape_dollars),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
