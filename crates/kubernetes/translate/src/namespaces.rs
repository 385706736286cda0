//! Namespaces. A native namespace exists implicitly, so one is listed if it was created, is built in, or contains something.
//!
//! Deleting one deletes its services at once, unless admission may object. The collector deletes the rest, pods first.

mod conditions;

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::admission_policy::POLICY;
use gantry_kube_objects::json::from_string_map;
use gantry_kube_objects::webhook::{MUTATING, VALIDATING};
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::{self, DeleteScope, leftovers, policy};
use gantry_model::claim_volumes::claim_of;
use gantry_model::resource::{
    ANNOTATION_PRIVILEGED_FOR, Kind, LABEL_NAMESPACE_NAME, NamespaceSpec, ObjectMeta, PodSecurityLevel, Resource,
    ResourceKey, Spec,
};
use gantry_model::{NAME_LENGTH_MAX, Name, Timestamp, Uid};
use gantry_state::{Change, Key, Object as Record, State, Table};
use serde_json::{Value, json};

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, status_of, uid};

/// The namespaces that always exist.
const BUILT_IN: [&str; 4] = State::BUILT_IN_NAMESPACES;

/// The kinds of the resources that belong to a namespace, in the order in which they are deleted with it.
pub(crate) const CONTENTS: [Kind; 8] = [
    Kind::Generic,
    Kind::Route,
    Kind::Gateway,
    Kind::Frontend,
    Kind::Config,
    Kind::Secret,
    Kind::RoleBinding,
    Kind::Role,
];

/// Keeps a deleted namespace until it is empty. Clients see it in `spec.finalizers`.
pub(crate) const FINALIZER: &str = "kubernetes";
/// The field of the document that is true once a client has removed [`FINALIZER`].
const FIELD_FORCED: &str = "spec.forced";

/// The annotation, with the value `none`, of a template whose previews get no default isolation and limits.
pub(crate) const ANNOTATION_PREVIEW_DEFAULTS: &str = "gantry.io/preview-defaults";

const LABEL_ENFORCE: &str = "pod-security.kubernetes.io/enforce";

/// What the existence of a namespace and of the objects that it is provided with depends on.
pub(crate) const SOURCES: &[Source] = &[
    Source::Table(Table::Cluster),
    Source::Table(Table::Service),
    Source::Resources(Kind::Namespace),
    Source::Resources(Kind::Generic),
    Source::Resources(Kind::Route),
    Source::Resources(Kind::Gateway),
    Source::Resources(Kind::Frontend),
    Source::Resources(Kind::Config),
    Source::Resources(Kind::Secret),
    Source::Resources(Kind::RoleBinding),
    Source::Resources(Kind::Role),
];

pub(crate) struct Namespaces;

impl Handler for Namespaces {
    fn sources(&self) -> &'static [Source] {
        SOURCES
    }

    fn find(&self, state: &State, _: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        exists(state, &key.name).then(|| entry(&key.name))
    }

    fn list(&self, state: &State, _: &ResourceType, _: Option<&str>) -> Vec<Entry> {
        names(state).iter().map(|name| entry(name)).collect()
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let name = entry.key.name.as_str();
        let stored = state.resource(&key(name));
        let mut value = match stored {
            Some(stored) => document::value_of(resource, stored),
            None => document::value_of(resource, &implicit(state, name).filter(|_| exists(state, name))?),
        };
        if stored.is_none() {
            value.set("metadata.uid", uid::of_view(0, name));
        }
        let mut finalizers = value.strings("metadata.finalizers");
        finalizers.retain(|finalizer| finalizer != FINALIZER);
        value.set_or_omit("metadata.finalizers", finalizers);
        value.set("metadata.labels", from_string_map(&labels(state, name)));
        let deleted = stored.filter(|stored| stored.metadata.deleted_at.is_some());
        let mut awaited = value.strings("spec.finalizers");
        // With no other finalizer, it also stands for the objects of aggregated servers.
        let is_last = awaited.is_empty()
            && deleted.is_some_and(|stored| stored.metadata.finalizers.iter().any(|held| held == FINALIZER));
        if !value.is_true(FIELD_FORCED) && (deleted.is_none() || !is_empty(state, name) || is_last) {
            awaited.insert(0, FINALIZER.to_string());
        }
        value.set("spec", json!({}));
        value.set_or_omit("spec.finalizers", awaited);
        value.set("status.phase", if deleted.is_some() { "Terminating" } else { "Active" });
        if let Some(deleted) = deleted {
            let mut all = value.items("status.conditions").to_vec();
            let mut computed = conditions::of(state, deleted);
            computed.retain(|condition| all.iter().all(|recorded| recorded["type"] != condition["type"]));
            all.extend(computed);
            value.set("status.conditions", all);
        }
        let written = state.modified(&entry.source);
        Some(Object::new(value, written))
    }

    fn labels<'a>(&self, _: &'a State, _: &Entry) -> Option<&'a BTreeMap<String, String>> {
        None
    }

    fn affected(&self, _: &State, after: &State, _: &ResourceType, change: &Change) -> Vec<Entry> {
        Vec::from_iter(changed_by(after, change).map(entry))
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, old, new, .. } = put;
        let name = new.text("metadata.name");
        let awaits_contents = |namespace: &Value| namespace.items("spec.finalizers").contains(&FINALIZER.into());
        let stored = write.state().resource(&key(name)).cloned();
        let is_removed = old.is_some_and(awaits_contents) && !awaits_contents(new);
        if is_removed {
            write.warn("spec.finalizers: without `kubernetes`, the objects of this namespace are deleted regardless of their finalizers");
        }
        let stays_removed = !awaits_contents(new) && stored.as_ref().is_some_and(is_forced);
        let mut spec = match stored.as_ref().map(|stored| &stored.spec) {
            Some(Spec::Namespace(spec)) => spec.clone(),
            _ => NamespaceSpec::default(),
        };
        let requested = level(write, resource, new, spec.pod_security)?;
        let mut rest = new.clone();
        if stored.as_ref().and_then(policy::raised_for).is_some() {
            if requested != spec.pod_security {
                document::remove_annotation(&mut rest, ANNOTATION_PRIVILEGED_FOR);
            } else if new.at("metadata.annotations").get(ANNOTATION_PRIVILEGED_FOR).is_none() {
                authorize_relaxing(write, resource, name)?;
            }
        }
        let opts_out = |namespace: &Value| !namespace.at("metadata.annotations")[ANNOTATION_PREVIEW_DEFAULTS].is_null();
        if opts_out(new) && !old.is_some_and(opts_out) {
            authorize_relaxing(write, resource, name)?;
        }
        spec.pod_security = requested;
        rest.remove_at("spec");
        rest.remove_at("status");
        rest.set_or_omit(FIELD_FORCED, is_removed || stays_removed);
        let awaited = new
            .items("spec.finalizers")
            .iter()
            .filter(|finalizer| *finalizer != FINALIZER);
        rest.set_or_omit("spec.finalizers", awaited.cloned().collect::<Value>());
        let written = new
            .items("status.conditions")
            .iter()
            .filter(|condition| !conditions::is_computed(condition));
        rest.set_or_omit("status.conditions", written.cloned().collect::<Value>());
        let mut finalizers = rest.strings("metadata.finalizers");
        let held = stored.iter().flat_map(|stored| &stored.metadata.finalizers);
        finalizers.extend(held.filter(|finalizer| *finalizer == FINALIZER).cloned());
        rest.set("metadata.finalizers", finalizers);
        document::put_as(write, resource, rest, Spec::Namespace(spec))
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        _: &DeleteOptions,
    ) -> Result<(), Status> {
        let name = old.text("metadata.name");
        if BUILT_IN.contains(&name) {
            return Err(Status::forbidden(resource, name, "this namespace may not be deleted"));
        }
        if write.state().resource(&key(name)).is_none() {
            self.put(write, Put::create(resource, old))?;
        }
        let namespace = Name::new(name).map_err(Status::internal)?;
        if !submits_deletions(write.state()) {
            let services = write.state().services_in(&namespace);
            let services = DeleteScope::Named(services.map(|service| service.name.clone()).collect());
            let decision = admission::delete(write.state(), write.env, &namespace, &services);
            write.add_decision(decision.map_err(|error| status_of(resource, name, &error))?)?;
        }
        crate::storage::warn_of_namespace(write, name);
        warn_of_volumes(write, &namespace);
        document::add_finalizer(write, &key(name), FINALIZER)?;
        document::delete(write, resource, old, &DeleteOptions::default())
    }
}

/// Returns the namespace that a change may have created, changed or deleted.
pub(crate) fn changed_by<'a>(after: &State, change: &'a Change) -> Option<&'a str> {
    let name = match (&change.key, change.before.as_deref().or(change.after.as_deref())) {
        (Key::Resource(key), _) if key.kind == Kind::Namespace => return Some(key.name.as_str()),
        (Key::Resource(key), _) if !key.namespace.is_empty() => key.namespace.as_str(),
        (_, Some(Record::Service(service))) => service.namespace.as_str(),
        _ => return None,
    };
    let is_update = change.before.is_some() && change.after.is_some();
    (!is_update || policy::is_terminating(after, name)).then_some(name)
}

/// Returns whether a rule of a webhook or policy is about deletions.
#[must_use]
pub fn submits_deletions(state: &State) -> bool {
    let has_deletions = |rules: &[Value]| {
        let mut operations = rules.iter().flat_map(|rule| rule.items("operations"));
        operations.any(|operation| operation == "DELETE" || operation == "*")
    };
    let mut objects = [MUTATING, VALIDATING, POLICY]
        .into_iter()
        .flat_map(|kind| document::read_all(state, kind, None));
    objects.any(|object| {
        has_deletions(object.items("spec.matchConstraints.resourceRules"))
            || object
                .items("webhooks")
                .iter()
                .any(|webhook| has_deletions(webhook.items("rules")))
    })
}

/// Records why the contents of a deleted namespace cannot be deleted, or that they can. It writes nothing if that is known.
pub(crate) fn record_failure(write: &mut Write<'_>, deleted: &Resource, why: Option<&str>) -> Result<(), Status> {
    let resource = ResourceType::named(KubeKind::Namespace);
    let Some(stored) = write.state().resource(&deleted.key()).cloned() else {
        return Ok(());
    };
    let mut namespace = document::value_of(resource, &stored);
    let mut all = namespace.items("status.conditions").to_vec();
    all.retain(|condition| !conditions::is_computed(condition));
    all.extend(why.map(|why| conditions::failure(&stored, why)));
    if all == namespace.items("status.conditions") {
        return Ok(());
    }
    namespace.set_or_omit("status.conditions", all);
    document::put_as(write, resource, namespace, stored.spec)
}

/// Reports that the volumes of Compose services outlive their namespace.
fn warn_of_volumes(write: &mut Write<'_>, namespace: &Name) {
    let records = write.state().volumes("").filter(|record| {
        let has_data = record.lost.is_none() && record.deleted_at.is_none();
        has_data && leftovers::is_left_by(record, namespace) && claim_of(&record.name).is_none()
    });
    let names: BTreeSet<String> = records.map(|record| record.name.clone()).collect();
    if !names.is_empty() {
        let names = policy::list(&Vec::from_iter(names));
        write.warn(format!(
            "these volumes are kept without further backups, until an administrator mounts them again or runs `gantry volume rm`: {names}"
        ));
    }
}

/// Returns the labels of a namespace, as selectors see them.
#[must_use]
pub fn labels(state: &State, name: &str) -> BTreeMap<String, String> {
    let stored = state.resource(&key(name));
    let mut labels = stored
        .map(|namespace| namespace.metadata.labels.clone())
        .unwrap_or_default();
    labels.insert(LABEL_NAMESPACE_NAME.to_string(), name.to_string());
    labels.remove(LABEL_ENFORCE);
    if let Some(Spec::Namespace(NamespaceSpec {
        pod_security: Some(level),
        ..
    })) = stored.map(|namespace| &namespace.spec)
    {
        labels.insert(LABEL_ENFORCE.to_string(), level.to_string());
    }
    labels
}

/// Returns whether a namespace exists.
#[must_use]
pub fn exists(state: &State, name: &str) -> bool {
    BUILT_IN.contains(&name) || state.resource(&key(name)).is_some() || (!name.is_empty() && !is_empty(state, name))
}

/// Returns the names of all namespaces.
#[must_use]
pub fn names(state: &State) -> BTreeSet<String> {
    let mut names: BTreeSet<String> = BUILT_IN.map(String::from).into();
    names.extend(
        state
            .resources(Kind::Namespace)
            .map(|namespace| namespace.metadata.name.to_string()),
    );
    // Each step skips to the namespace after the given one.
    let mut collect = |next: &dyn Fn(&str) -> Option<String>| {
        names.extend(std::iter::successors(next(""), |last| next(last)));
    };
    let last_name = "z".repeat(NAME_LENGTH_MAX);
    collect(&|last| {
        let services = state.services_from(last, if last.is_empty() { "" } else { &last_name });
        let mut namespaces = services.map(|service| service.namespace.as_str());
        namespaces.find(|namespace| *namespace != last).map(String::from)
    });
    for kind in CONTENTS {
        collect(&|last| {
            let first = ResourceKey::new(kind, &format!("{last}\0"), "");
            let (found, _) = state.resources_from(first).next()?;
            (found.kind == kind).then(|| found.namespace.to_string())
        });
    }
    names
}

pub(crate) fn is_empty(state: &State, name: &str) -> bool {
    let first = state.services_from(name, "").next();
    first.is_none_or(|service| service.namespace.as_str() != name)
        && CONTENTS
            .iter()
            .all(|kind| state.resources_in(*kind, name).next().is_none())
}

/// Whether a stored namespace waits for a client to remove an item of `spec.finalizers`.
pub(crate) fn awaits_client(stored: &Resource) -> bool {
    stored.kind() == Kind::Namespace
        && document::value_of(ResourceType::named(KubeKind::Namespace), stored).has("spec.finalizers")
}

/// Whether the deletion of a stored namespace waits for nothing but the end of its pods.
pub(crate) fn is_forced(stored: &Resource) -> bool {
    stored.kind() == Kind::Namespace
        && document::value_of(ResourceType::named(KubeKind::Namespace), stored).is_true(FIELD_FORCED)
}

/// Makes the deletion of a stored namespace ignore the finalizers of its objects.
pub(crate) fn force(write: &mut Write<'_>, stored: &Resource) -> Result<(), Status> {
    let resource = ResourceType::named(KubeKind::Namespace);
    let mut namespace = document::value_of(resource, stored);
    namespace.set(FIELD_FORCED, true);
    document::put_as(write, resource, namespace, stored.spec.clone())
}

/// Checks that an object can be created in its namespace.
pub(crate) fn check_active(write: &mut Write<'_>, resource: &ResourceType, object: &ObjectKey) -> Result<(), Status> {
    let name = object.namespace.as_str();
    if !exists(write.state(), name) {
        return Err(Status::not_found(ResourceType::named(KubeKind::Namespace), name));
    }
    if policy::is_terminating(write.state(), name) {
        let why = format!("unable to create new content in namespace {name} because it is being terminated");
        let mut status = Status::forbidden(resource, &object.name, why);
        let message = format!("namespace {name} is being terminated");
        let cause = json!({"reason": "NamespaceTerminating", "message": message, "field": "metadata.namespace"});
        status.details.set("causes", vec![cause]);
        return Err(status);
    }
    write.depend_on(Key::Resource(key(name)));
    Ok(())
}

/// Relaxing a level, or keeping one that was temporary, amounts to root on every node, so it needs the native permission.
fn authorize_relaxing(write: &Write<'_>, resource: &ResourceType, name: &str) -> Result<(), Status> {
    let allowed = write.authorize_namespace_update(name);
    allowed.map_err(|error| status_of(resource, name, &error))
}

/// Returns the requested Pod Security level.
fn level(
    write: &mut Write<'_>,
    resource: &ResourceType,
    new: &Value,
    current: Option<PodSecurityLevel>,
) -> Result<Option<PodSecurityLevel>, Status> {
    let name = new.text("metadata.name");
    let parse = |key: &str| {
        let label = &new.at("metadata.labels")[key];
        let level = label.as_str().map(str::parse::<PodSecurityLevel>).transpose();
        level.map_err(|reason| {
            let cause = FieldError::invalid(format!("metadata.labels[{key}]"), label, reason);
            Status::invalid(resource, name, &[cause])
        })
    };
    let requested = parse(LABEL_ENFORCE)?;
    let effective = |level: Option<PodSecurityLevel>| level.unwrap_or(PodSecurityLevel::Baseline);
    if effective(requested) < effective(current) {
        authorize_relaxing(write, resource, name)?;
    }
    for mode in ["audit", "warn"] {
        let label = format!("pod-security.kubernetes.io/{mode}");
        // A pod that passes the enforced level violates no lower one.
        if parse(&label)?.is_some_and(|level| level > effective(requested)) {
            write.warn(format!(
                "metadata.labels[{label}] has no effect; only `enforce` is implemented"
            ));
        }
    }
    Ok(requested)
}

fn implicit(state: &State, name: &str) -> Option<Resource> {
    let created_at = state.cluster().map_or(Timestamp(0), |cluster| cluster.created_at);
    Some(Resource {
        metadata: ObjectMeta::derived(Uid(0), None, Name::new(name).ok()?, created_at),
        spec: Spec::Namespace(NamespaceSpec::default()),
    })
}

fn key(name: &str) -> ResourceKey {
    ResourceKey::new(Kind::Namespace, "", name)
}

fn entry(name: &str) -> Entry {
    Entry {
        key: ObjectKey::new("", name),
        source: Key::Resource(key(name)),
    }
}
