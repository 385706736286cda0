//! Roles, ClusterRoles and their bindings, which are Gantry's roles and role bindings.
//!
//! **Invariant:** an object is rendered from what the authorizer evaluates. Its document only supplies the submitted spelling.

use std::collections::BTreeSet;

use gantry_auth::verb::{BIND, CREATE, DELETE_COLLECTION, ESCALATE, LIST, PATCH, UPDATE, WATCH};
use gantry_auth::{Authorizer, DEFAULT_ROLES, default_role};
use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_model::Name;
use gantry_model::resource::{
    BUILT_IN_ROLES, Kind, LabelSelector, Resource, RoleBindingSpec, RoleRef, RoleSpec, Rule, Spec, Subject,
};
use gantry_state::{Change, Key, State};
use serde_json::{Value, json};

use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, status_of, uid};

const GROUP: &str = "rbac.authorization.k8s.io";

/// The start of the user name of a service account, which continues with `NAMESPACE:NAME`.
pub const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

pub(crate) struct Roles;

pub(crate) struct Bindings;

impl Handler for Roles {
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::Role)]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let is_unstored = is_built_in(key) || default_keys().any(|default| default == *key);
        let built_in = is_unstored.then(|| document::entry(resource, key.clone()));
        built_in.or_else(|| document::find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, namespace: Option<&str>) -> Vec<Entry> {
        let mut entries = document::list(state, resource, namespace);
        if !resource.is_namespaced {
            entries.retain(|entry| !is_built_in(&entry.key));
            entries.extend(BUILT_IN_ROLES.map(|name| document::entry(resource, ObjectKey::new("", name))));
        }
        for key in default_keys().filter(|key| key.namespace.is_empty() != resource.is_namespaced) {
            if namespace.is_none_or(|own| own == key.namespace) && document::stored(state, resource, &key).is_none() {
                entries.push(document::entry(resource, key));
            }
        }
        entries
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        if is_built_in(&entry.key) {
            let rules = Authorizer::new(state.rbac()).built_in_rules(&entry.key.name)?;
            let metadata = json!({"name": entry.key.name, "uid": uid::of_view(1, &entry.key.name)});
            let mut object = Object::constant(state, resource, metadata);
            object.value.set("rules", render_rules(rules));
            return Some(object);
        }
        if document::source(state, entry).is_none() {
            return render_default(state, resource, &entry.key);
        }
        let (mut object, Spec::Role(role)) = (
            document::render(state, resource, entry)?,
            &document::source(state, entry)?.spec,
        ) else {
            return None;
        };
        if !role.aggregates.is_empty() {
            let rules = Authorizer::new(state.rbac()).rules_of(role);
            object.value.set_or_omit("rules", render_rules(rules));
            let selectable = state.resources_in(Kind::Role, "");
            let versions = selectable.map(|other| state.modified(&Key::Resource(other.key())));
            object.version = versions.fold(object.version, u64::max);
        } else if parse_role(&object.value) != *role {
            object.value.remove_at("aggregationRule");
            object.value.set("rules", render_rules(&role.rules));
        }
        Some(object)
    }

    /// A cluster role can be part of the built-in and the aggregated ones.
    fn affected(&self, _: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        let mut entries = Vec::from_iter(document::entry_of(resource, &change.key));
        if !entries.is_empty() && !resource.is_namespaced {
            let is_plain = |stored: &Resource| matches!(&stored.spec, Spec::Role(role) if role.aggregates.is_empty());
            let all = self.list(after, resource, None).into_iter();
            entries.extend(all.filter(|entry| !document::source(after, entry).is_some_and(is_plain)));
        }
        entries
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, new, .. } = put;
        let key = ObjectKey::of(new);
        check_not_built_in(resource, &key)?;
        check_finalizers(write, put)?;
        let spec = Spec::Role(parse_role(new));
        check_escalation(write, resource, &key, &spec, (ESCALATE, &resource.plural, &key.name))?;
        document::put_as(write, resource, new.clone(), spec)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        _: &DeleteOptions,
    ) -> Result<(), Status> {
        let key = ObjectKey::of(old);
        check_not_built_in(resource, &key)?;
        if document::stored(write.state(), resource, &key).is_none() {
            return Err(Status::forbidden(
                resource,
                &key.name,
                "the role is a default, which can only be changed",
            ));
        }
        document::delete(write, resource, old, &DeleteOptions::default())
    }
}

impl Handler for Bindings {
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::RoleBinding)]
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        let Spec::RoleBinding(binding) = &document::source(state, entry)?.spec else {
            return None;
        };
        if parse_role_ref(&object.value).as_ref() != Some(&binding.role) {
            let kind = match binding.role {
                RoleRef::Role(_) => KubeKind::Role,
                RoleRef::ClusterRole(_) => KubeKind::ClusterRole,
            };
            let name = document::shown_name(ResourceType::named(KubeKind::Role), binding.role.name().as_str());
            let reference = json!({"apiGroup": GROUP, "kind": kind, "name": name});
            object.value.set("roleRef", reference);
        }
        if parse_subjects(&object.value) != binding.subjects {
            let subjects = binding.subjects.iter().map(render_subject);
            object.value.set_or_omit("subjects", subjects.collect::<Value>());
        }
        Some(object)
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, new, .. } = put;
        let key = ObjectKey::of(new);
        let role = parse_role_ref(new).ok_or_else(|| {
            let cause = FieldError::invalid("roleRef.name", new.at("roleRef.name"), document::NAME_RULE);
            Status::invalid(resource, &key.name, &[cause])
        })?;
        let plural = match role {
            RoleRef::Role(_) => "roles",
            RoleRef::ClusterRole(_) => "clusterroles",
        };
        check_finalizers(write, put)?;
        let subjects = parse_subjects(new);
        let spec = Spec::RoleBinding(RoleBindingSpec { role, subjects });
        check_escalation(write, resource, &key, &spec, (BIND, plural, new.text("roleRef.name")))?;
        document::put_as(write, resource, new.clone(), spec)
    }

    /// No dependent may delay the revocation of a grant, or outlive it.
    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        _: &DeleteOptions,
    ) -> Result<(), Status> {
        document::delete(write, resource, old, &DeleteOptions::default())
    }
}

/// A finalizer delays the revocation of a grant, so only a caller who may write such objects in all namespaces can add one.
fn check_finalizers(write: &Write<'_>, put: Put<'_>) -> Result<(), Status> {
    let known = put.old.map(|old| old.items("metadata.finalizers")).unwrap_or_default();
    let is_added = put
        .new
        .items("metadata.finalizers")
        .iter()
        .any(|finalizer| !known.contains(finalizer));
    let plural = put.resource.plural.as_str();
    let name = put.new.text("metadata.name");
    if !is_added
        || [UPDATE, PATCH]
            .iter()
            .any(|verb| write.allows(verb, (GROUP, plural), "", name))
    {
        return Ok(());
    }
    let why = format!("adding a finalizer needs the permission to update {plural} in all namespaces");
    Err(Status::forbidden(put.resource, name, why))
}

/// Checks that the caller has every permission that it grants, or the exemption: a verb on a resource with a name.
fn check_escalation(
    write: &Write<'_>,
    resource: &ResourceType,
    key: &ObjectKey,
    spec: &Spec,
    (verb, plural, name): (&str, &str, &str),
) -> Result<(), Status> {
    if write.allows(verb, (GROUP, plural), &key.namespace, name) {
        return Ok(());
    }
    let authorizer = Authorizer::new(write.state().rbac());
    let name = document::native_name(resource, &key.name)?;
    let written = Resource::new(Name::new(&key.namespace).ok(), name, spec.clone());
    // Validation bounds the number of permissions to check.
    let valid = written.validate().map_err(|found| found.into_error(key.name.as_str()));
    let allowed = valid.and_then(|()| authorizer.check_escalation(write.principal, &written));
    allowed.map_err(|error| status_of(resource, &key.name, &error))
}

fn default_keys() -> impl Iterator<Item = ObjectKey> {
    let roles = DEFAULT_ROLES.into_iter();
    roles.map(|(namespace, name)| {
        ObjectKey::new(
            namespace,
            document::shown_name(ResourceType::named(KubeKind::Role), name),
        )
    })
}

fn render_default(state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Object> {
    let role = default_role(
        &key.namespace,
        document::native_name(resource, &key.name).ok()?.as_str(),
    )?;
    let mut metadata = json!({"name": key.name, "uid": uid::of_view(1, &key.name)});
    metadata.set_or_omit("namespace", key.namespace.as_str());
    let mut object = Object::constant(state, resource, metadata);
    object.value.set("rules", render_rules(&role.rules));
    Some(object)
}

fn is_built_in(key: &ObjectKey) -> bool {
    key.namespace.is_empty() && BUILT_IN_ROLES.contains(&key.name.as_str())
}

fn check_not_built_in(resource: &ResourceType, key: &ObjectKey) -> Result<(), Status> {
    if is_built_in(key) {
        return Err(Status::forbidden(resource, &key.name, "the role is built in"));
    }
    Ok(())
}

/// As in Kubernetes, the selected rules replace those that an aggregated role lists itself.
fn parse_role(role: &Value) -> RoleSpec {
    let selectors = role.items("aggregationRule.clusterRoleSelectors").iter();
    let selectors = selectors.filter_map(|selector| LabelSelector::from_json(selector).ok());
    let aggregates: Vec<String> = selectors.map(|selector| selector.to_string()).collect();
    let rules = role.items("rules").iter().filter(|_| aggregates.is_empty());
    let rules = rules.map(|rule| Rule {
        api_groups: rule.strings("apiGroups"),
        resources: rule.strings("resources"),
        verbs: rule.strings("verbs"),
        resource_names: rule.strings("resourceNames"),
        non_resource_urls: rule.strings("nonResourceURLs"),
    });
    let rules = rules.flat_map(without_empty_name).collect();
    RoleSpec { rules, aggregates }
}

/// An empty item of `resourceNames` matches the requests that name no object. A native check without a name is about all objects,
/// so the item becomes a rule with the verbs of those requests.
fn without_empty_name(mut rule: Rule) -> Vec<Rule> {
    if !rule.resource_names.iter().any(String::is_empty) {
        return vec![rule];
    }
    rule.resource_names.retain(|name| !name.is_empty());
    let mut unnamed = rule.clone();
    unnamed.resource_names.clear();
    unnamed.resources.retain(|resource| !resource.contains('/'));
    // The wildcard includes subresources, such as `pods/exec`, whose creation names an object.
    let may_create = rule.resources.iter().all(|resource| resource != "*");
    let verbs = [LIST, WATCH, DELETE_COLLECTION]
        .into_iter()
        .chain(may_create.then_some(CREATE));
    let verbs = verbs.filter(|verb| rule.verbs.iter().any(|own| own == verb || own == "*"));
    unnamed.verbs = verbs.map(String::from).collect();
    let is_useful = !unnamed.verbs.is_empty() && !unnamed.resources.is_empty();
    let named = Some(rule).filter(|rule| !rule.resource_names.is_empty());
    named.into_iter().chain(is_useful.then_some(unnamed)).collect()
}

/// Returns a rule as a `PolicyRule`.
#[must_use]
pub fn render_rule(rule: &Rule) -> Value {
    let mut value = json!({"verbs": rule.verbs});
    value.set_or_omit("apiGroups", rule.api_groups.clone());
    value.set_or_omit("resources", rule.resources.clone());
    value.set_or_omit("resourceNames", rule.resource_names.clone());
    value.set_or_omit("nonResourceURLs", rule.non_resource_urls.clone());
    value
}

fn render_rules<'a>(rules: impl IntoIterator<Item = &'a Rule>) -> Value {
    let mut seen = BTreeSet::new();
    let rendered = rules.into_iter().map(render_rule);
    rendered.filter(|rule| seen.insert(rule.to_string())).collect()
}

fn parse_role_ref(binding: &Value) -> Option<RoleRef> {
    let name = document::native_name(ResourceType::named(KubeKind::Role), binding.text("roleRef.name")).ok()?;
    Some(match binding.at("roleRef").kind() {
        KubeKind::Role => RoleRef::Role(name),
        _ => RoleRef::ClusterRole(name),
    })
}

fn parse_subjects(binding: &Value) -> Vec<Subject> {
    let parse = |subject: &Value| match (subject.text("kind"), subject.text("name")) {
        ("Group", name) => Subject::Group(name.to_string()),
        (_, name) if subject.kind() == KubeKind::ServiceAccount => {
            let own = Some(subject.text("namespace")).filter(|namespace| !namespace.is_empty());
            let namespace = own.unwrap_or(binding.text("metadata.namespace"));
            Subject::User(format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}"))
        }
        (_, name) => Subject::User(name.to_string()),
    };
    binding.items("subjects").iter().map(parse).collect()
}

fn render_subject(subject: &Subject) -> Value {
    match subject {
        Subject::Group(name) => json!({"kind": "Group", "apiGroup": GROUP, "name": name}),
        Subject::User(name) => match name
            .strip_prefix(SERVICE_ACCOUNT_PREFIX)
            .and_then(|rest| rest.split_once(':'))
        {
            Some((namespace, name)) => json!({"kind": KubeKind::ServiceAccount, "name": name, "namespace": namespace}),
            None => json!({"kind": "User", "apiGroup": GROUP, "name": name}),
        },
    }
}
