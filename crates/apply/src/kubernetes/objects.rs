//! Parses manifests into objects, and validates them as a server would if they were new.

use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_kube_objects::decode::yaml_documents;
use gantry_kube_objects::normalize::normalize;
use gantry_kube_objects::schema::Schemas;
use gantry_kube_objects::types::{Access, split_api_version};
use gantry_kube_objects::{Json as _, KubeKind, ResourceType, Status, convert, custom, defaults, strategy, validate};
use gantry_kube_translate::{pod, support, uid};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::report::{Origin, Report};

/// The characters that are encoded in a segment of a URL.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

/// The kinds that have pods to wait for.
pub const WORKLOADS: [KubeKind; 7] = [
    KubeKind::DaemonSet,
    KubeKind::Deployment,
    KubeKind::Job,
    KubeKind::Pod,
    KubeKind::ReplicaSet,
    KubeKind::ReplicationController,
    KubeKind::StatefulSet,
];

/// An object of a manifest.
#[derive(Debug)]
pub struct Object {
    /// Where it is written.
    pub origin: Origin,
    /// The name of its type in URLs; empty until the type is known.
    pub plural: String,
    /// Its namespace; empty if it is cluster-scoped.
    pub namespace: String,
}

impl Object {
    /// Returns the object as it is written.
    pub fn value(&self) -> &Value {
        self.origin.value()
    }

    /// Returns its kind.
    pub fn kind(&self) -> &str {
        self.value().text("kind")
    }

    /// Returns its kind if that is built in, or else [`KubeKind::Other`].
    pub fn built_in_kind(&self) -> KubeKind {
        let resource = ResourceType::of_kind(self.value().text("apiVersion"), self.kind());
        resource.map_or(KubeKind::Other, ResourceType::built_in_kind)
    }

    /// Returns its API group.
    pub fn group(&self) -> &str {
        split_api_version(self.value().text("apiVersion")).0
    }

    /// Returns its name.
    pub fn name(&self) -> &str {
        self.value().text("metadata.name")
    }

    /// Returns a text such as `deployment shop/web`.
    pub fn title(&self) -> String {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        let kind = self.kind().to_lowercase();
        let name = self.name();
        format!("{kind} {}{separator}{name}", self.namespace)
    }

    /// Returns the path of the discovery document of its group and version.
    pub fn api_path(&self) -> String {
        let encode = |segment| utf8_percent_encode(segment, RESERVED);
        match split_api_version(self.value().text("apiVersion")) {
            ("", version) => format!("/api/{}", encode(version)),
            (group, version) => format!("/apis/{}/{}", encode(group), encode(version)),
        }
    }

    /// Returns its path in the API.
    pub fn path(&self) -> String {
        let scope = match self.namespace.as_str() {
            "" => String::new(),
            namespace => format!("/namespaces/{}", utf8_percent_encode(namespace, RESERVED)),
        };
        let name = utf8_percent_encode(self.name(), RESERVED);
        format!("{}{scope}/{}/{name}", self.api_path(), self.plural)
    }

    /// Records its type, and chooses between its own namespace, that of `--namespace`, and `default`.
    pub(super) fn place(
        &mut self,
        (plural, is_namespaced): (&str, bool),
        requested: Option<&str>,
        report: &mut Report,
    ) {
        self.plural = plural.to_string();
        let namespace = match (self.value().text("metadata.namespace"), requested) {
            _ if !is_namespaced => "",
            ("", requested) => requested.unwrap_or("default"),
            (own, Some(requested)) if own != requested => {
                let message = format!("its namespace differs from --namespace {requested}");
                report.error(&self.origin, "metadata.namespace", &message);
                own
            }
            (own, _) => own,
        };
        self.namespace = namespace.to_string();
    }
}

/// Orders objects after those that they refer to. Webhooks and the bindings of policies come last, because they would
/// intercept the rest before their pods run or their parameters exist.
pub(super) fn rank(object: &Object) -> u8 {
    match object.built_in_kind() {
        KubeKind::Namespace => 0,
        KubeKind::CustomResourceDefinition
        | KubeKind::PriorityClass
        | KubeKind::StorageClass
        | KubeKind::ClusterRole
        | KubeKind::Role => 1,
        kind if kind == KubeKind::CronJob || WORKLOADS.contains(&kind) => 3,
        KubeKind::Other => 4,
        KubeKind::MutatingWebhookConfiguration
        | KubeKind::ValidatingWebhookConfiguration
        | KubeKind::ValidatingAdmissionPolicyBinding => 5,
        _ => 2,
    }
}

/// Validates and places objects, and keeps their order. Those of custom types that the files do not define are not validated, and
/// have no [`Object::plural`].
pub fn validate(mut objects: Vec<Object>, report: &mut Report, namespace: Option<&str>) -> Vec<Object> {
    objects.retain(|object| is_identified(object, report));
    let mut defined = Vec::new();
    let mut seen = BTreeSet::new();
    let (definitions, others): (Vec<_>, Vec<_>) = objects
        .iter_mut()
        .partition(|object| object.built_in_kind() == KubeKind::CustomResourceDefinition);
    for object in definitions.into_iter().chain(others) {
        let Some(resource) = type_of(object, &defined, report) else {
            continue;
        };
        object.place((&resource.plural, resource.is_namespaced), namespace, report);
        match check(&resource, object, report) {
            Ok(checked) if resource.built_in_kind() == KubeKind::CustomResourceDefinition => {
                defined.extend(custom::types_of(&Arc::new(checked)));
            }
            Ok(_) => {}
            Err(status) => report.reject(&object.origin, &status.to_json()),
        }
    }
    for object in &objects {
        let namespace = object.value().text("metadata.namespace");
        let unplaced = if object.plural.is_empty() { namespace } else { "" };
        if !seen.insert((object.group(), object.title(), unplaced)) {
            report.error(&object.origin, "metadata.name", "is defined more than once");
        }
    }
    objects
}

/// Returns the objects of the report's files in their order.
pub fn parse(report: &mut Report) -> Vec<Object> {
    let mut origins = Vec::new();
    for source in 0..report.sources.len() {
        let documents = yaml_documents(&report.sources[source].text).unwrap_or_else(|error| {
            report.syntax_error(source, error.location, &error.message);
            Vec::new()
        });
        for document in documents.into_iter().map(Arc::new) {
            let at = |item| Origin {
                source,
                document: Arc::clone(&document),
                item,
            };
            for path in &document.duplicates {
                report.warn(
                    &at(None),
                    &format!("{path} is set more than once; the last value is used"),
                );
            }
            let value = &document.value;
            match value["items"]
                .as_array()
                .filter(|_| value.text("kind").ends_with("List"))
            {
                Some(items) => origins.extend((0..items.len()).map(Some).map(at)),
                None => origins.push(at(None)),
            }
        }
    }
    let unplaced = |origin| Object {
        origin,
        plural: String::new(),
        namespace: String::new(),
    };
    origins.into_iter().map(unplaced).collect()
}

fn is_identified(object: &Object, report: &mut Report) -> bool {
    let mut paths = ["apiVersion", "kind", "metadata.name"].into_iter();
    let Some(path) = paths.find(|path| object.value().text(path).is_empty()) else {
        return true;
    };
    let hint = match object.value() {
        value if value.has("services") => "; Compose files and Kubernetes manifests cannot be combined",
        value if value.has("metadata.generateName") => "; use `kubectl create` for an object with a generated name",
        _ => "",
    };
    report.error(
        &object.origin,
        path,
        &format!("{path} must be a non-empty string{hint}"),
    );
    false
}

/// Returns the type of an object if it is built in or defined. Reports an unknown type of a built-in group.
fn type_of(object: &Object, defined: &[ResourceType], report: &mut Report) -> Option<ResourceType> {
    let api_version = object.value().text("apiVersion");
    let kind = object.kind();
    let served = ResourceType::built_in().iter().chain(defined);
    let served = served.filter(|resource| resource.access == Access::ReadWrite);
    let mut versions = served.clone().filter(|resource| resource.kind == kind);
    if let Some(found) = versions.clone().find(|resource| resource.api_version() == api_version) {
        return Some(found.clone());
    }
    let group = object.group();
    if let Some(remedy) = support::absent_kind(group, kind) {
        let message = format!("Gantry does not serve this kind: {remedy}");
        report.error(&object.origin, "kind", &message);
        return None;
    }
    // The name of a custom group contains a dot.
    if !group.contains('.') || ResourceType::built_in().iter().any(|resource| resource.group == group) {
        let (path, message) = match versions.next() {
            Some(other) => (
                "apiVersion",
                format!("{api_version} is not served; use {}", other.api_version()),
            ),
            None => ("kind", format!("{api_version} has no such kind")),
        };
        report.error(&object.origin, path, &message);
    }
    None
}

/// Reports unknown and unsupported fields, and returns the object with its defaults.
fn check(resource: &ResourceType, object: &Object, report: &mut Report) -> Result<Value, Status> {
    let mut value = object.value().clone();
    for path in normalize(Schemas::of(resource).root(), &mut value)? {
        report.error(&object.origin, &path, "unknown field");
    }
    defaults::apply(resource, &mut value);
    value.set_or_omit("metadata.namespace", object.namespace.as_str());
    value.set("metadata.uid", uid::of_view(0, ""));
    let mut warnings = strategy::prepare(resource, "", None, &mut value);
    let mut errors = validate::validate(resource, "", None, &value);
    match resource.built_in_kind() {
        KubeKind::CustomResourceDefinition => errors.extend(custom::prepare_definition(None, &mut value, 0)),
        _ => errors.extend(custom::validate(resource, None, &value)),
    }
    if !errors.is_empty() {
        return Err(Status::invalid(resource, object.name(), &errors));
    }
    let value = convert::to_storage(resource, value);
    warnings.extend(support::check(resource, &value)?);
    pod::check(resource, &value)?;
    for warning in warnings {
        report.warn(&object.origin, &warning);
    }
    Ok(value)
}

impl Report {
    /// Adds a warning for each object whose type only the cluster knows.
    pub fn warn_unchecked(&mut self, objects: &[Object]) {
        for object in objects.iter().filter(|object| object.plural.is_empty()) {
            let message = "not checked, because the manifests do not define this kind; `gantry plan` asks the cluster";
            self.warn(&object.origin, message);
        }
    }
}
