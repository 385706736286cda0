//! Ingresses, as routes of the built-in ingress. See `docs/reference/ingress/migration.md`.
//!
//! A route names ports by number and includes the backends of canary Ingresses, so a write of those objects translates it again.

pub(crate) mod annotations;
pub(crate) mod canary;
mod closed;
pub(crate) mod compression;
mod hosts;
mod https;
mod ingress_adoption;
mod overridden;
mod pages;
mod protections;
pub(crate) mod rules;
mod settings;
pub(crate) mod snippet;
pub(crate) mod traefik;
pub(crate) mod traefik_objects;
pub(crate) mod unread;

use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_model::resource::{Kind, ResourceKey};
use gantry_state::{Change, Key, State, Table};
use serde_json::{Value, json};

use self::canary::Canary;
use self::ingress_adoption::Mode;
use super::ingress_class::{BUILT_IN, CONTROLLER, foreign_class, named_class, set_default_class};
use super::part::Part;
use super::{changes_addresses, entry, has_written_addresses, keep_written_addresses, load_balancer_status};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document};

pub(crate) use protections::secrets;
pub(crate) use traefik_objects::{TraefikObjects, is_traefik_type};

pub(crate) struct Ingresses;

impl Handler for Ingresses {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Resources(Kind::Route),
            Source::Table(Table::Node),
            Source::Table(Table::Cluster),
        ]
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let mut object = document::render(state, resource, entry)?;
        let route = route_of(&entry.key);
        object.value.set_default("status.loadBalancer", json!({}));
        if route.stored(state).is_some() && !has_written_addresses(&object.value) {
            let nodes = state
                .cluster()
                .map(|cluster| cluster.config.ingress_nodes)
                .unwrap_or_default();
            let (status, version) = load_balancer_status(state, |node| nodes.includes(node));
            object.value.set("status.loadBalancer", status);
            object.version = object
                .version
                .max(version)
                .max(state.modified(&Key::Resource(route.resource_key())));
        }
        Some(object)
    }

    fn affected(&self, _: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        match &change.key {
            Key::Resource(key) if key.kind == Kind::Route => {
                vec![entry(
                    resource,
                    ObjectKey::new(key.namespace.as_str(), key.name.as_str()),
                )]
            }
            _ if changes_addresses(change) => document::list(after, resource, None),
            key => document::entry_of(resource, key).into_iter().collect(),
        }
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put {
            resource,
            subresource,
            old,
            new,
            ..
        } = put;
        let before = write.state().clone();
        let mut ingress = new.clone();
        if old.is_none() {
            set_default_class(write.state(), &mut ingress);
        }
        keep_written_addresses(write.state(), resource, old, &mut ingress);
        ingress_adoption::store(write, resource, old, &ingress)?;
        if subresource.is_empty() {
            let is_adopted = old.is_some_and(|old| ingress_adoption::has_same_settings(old, &ingress))
                && !canary::is_canary(&ingress)
                && ingress_adoption::is_pending(write.state(), &ObjectKey::of(&ingress));
            let warnings = if is_adopted {
                ingress_adoption::adopt(write, &ingress)?
            } else {
                sync(write, &ingress)?
            };
            for warning in warnings {
                write.warn(warning);
            }
            for version in old.into_iter().chain([&ingress]) {
                follow_canary(write, version)?;
            }
            follow_hosts(write, &before, old, &ingress)?;
            let is_changed = old.is_none_or(|old| !ingress_adoption::has_same_settings(old, &ingress));
            for difference in hosts::differences(write.state(), &ingress) {
                if difference.is_unsafe && is_changed {
                    let error = FieldError::forbidden("spec.rules", difference.message);
                    return Err(Status::invalid(resource, ingress.text("metadata.name"), &[error]));
                }
                write.warn(format!("spec.rules: {}", difference.message));
            }
            traefik::check_priorities(write, ingress.text("metadata.namespace"))?;
        }
        Ok(())
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let before = write.state().clone();
        document::delete(write, resource, old, options)?;
        route_of(&ObjectKey::of(old)).delete_if_orphaned(write)?;
        follow_hosts(write, &before, None, old)?;
        follow_canary(write, old)
    }
}

fn route_of(key: &ObjectKey) -> Part<'_> {
    Part {
        resource: ResourceType::named(KubeKind::Ingress),
        key,
        kind: Kind::Route,
    }
}

/// Updates the routes that lead to a Service that has just been written.
pub(super) fn follow_service(write: &mut Write<'_>, service: &ObjectKey) -> Result<(), Status> {
    for ingress in document::read_all(write.state(), KubeKind::Ingress, Some(&service.namespace)) {
        if service_names(&ingress).any(|name| name == service.name) {
            refresh(write, &ingress)?;
            follow_canary(write, &ingress)?;
        }
    }
    Ok(())
}

/// Starts or stops serving the Ingresses that name an IngressClass that has just been written.
pub(crate) fn follow_class(write: &mut Write<'_>, class: &str) -> Result<(), Status> {
    let mut ingresses = document::read_all(write.state(), KubeKind::Ingress, None);
    // The first namespace with a host keeps it from the editors of the others.
    ingresses.sort_by_cached_key(|ingress| {
        let created = ingress.text("metadata.creationTimestamp").to_string();
        (!ingress_adoption::is_approved(write.state(), ingress), created)
    });
    for ingress in ingresses {
        let key = ObjectKey::of(&ingress);
        let is_served = route_of(&key).stored(write.state()).is_some();
        if named_class(&ingress) == Some(class) && is_served == foreign_class(write.state(), &ingress).is_some() {
            let before = write.state().clone();
            let mut warnings = ingress_adoption::adopt(write, &ingress)?;
            for sibling in outdated_siblings(write, &before, None, &ingress) {
                // The loop gets to those that lose their routes.
                if foreign_class(write.state(), &sibling).is_none() {
                    for warning in ingress_adoption::adopt(write, &sibling)? {
                        write.warn(format!(
                            "Ingress {}/{}: {warning}",
                            key.namespace,
                            sibling.text("metadata.name")
                        ));
                    }
                }
            }
            let differences = hosts::differences(write.state(), &ingress);
            warnings.extend(differences.into_iter().map(|difference| difference.message));
            for warning in warnings.into_iter().filter(|_| !is_served) {
                write.warn(format!("Ingress {}/{}: {warning}", key.namespace, key.name));
            }
        }
    }
    Ok(())
}

/// Updates the routes that inherit from an Ingress that has just been written or deleted.
fn follow_hosts(write: &mut Write<'_>, before: &State, old: Option<&Value>, ingress: &Value) -> Result<(), Status> {
    for sibling in outdated_siblings(write, before, old, ingress) {
        refresh(write, &sibling)?;
        ingress_adoption::check_inherited_hosts(before, write.state(), &sibling)?;
    }
    Ok(())
}

/// Returns the other Ingresses of the namespace on the hosts for which an Ingress has changed what they inherit.
fn outdated_siblings(write: &mut Write<'_>, before: &State, old: Option<&Value>, ingress: &Value) -> Vec<Value> {
    let own = ObjectKey::of(ingress);
    let mut names = hosts::names(ingress);
    names.extend(old.into_iter().flat_map(hosts::names));
    let is_neighbor = |key: &ObjectKey| key.namespace == own.namespace;
    let earlier = hosts::merged(before, &names, is_neighbor);
    let current = hosts::merged(write.state(), &names, is_neighbor);
    // The Ingress with the oldest headers inherits the next ones.
    let own_earlier = hosts::merged(before, &names, |key| *key == own);
    let own_current = hosts::merged(write.state(), &names, |key| *key == own);
    names.retain(|host| earlier[host] != current[host] || own_earlier[host].headers != own_current[host].headers);
    // Helm creates the Ingresses of a chart concurrently.
    if !names.is_empty() || settings::has_nginx_class(ingress) || annotations::Annotations::of(ingress).has_any() {
        write.depend_on_all(ResourceType::named(KubeKind::Ingress), &own.namespace);
    }
    let state = write.state();
    let keys = hosts::ingresses(state, &names).into_iter();
    keys.filter(|key| is_neighbor(key) && *key != own)
        .filter_map(|key| document::read(state, KubeKind::Ingress, &key.namespace, &key.name))
        .collect()
}

/// If an Ingress is or was a canary, updates the routes of those with the same host and path.
fn follow_canary(write: &mut Write<'_>, ingress: &Value) -> Result<(), Status> {
    if !canary::is_canary(ingress) {
        return Ok(());
    }
    let namespace = ingress.text("metadata.namespace");
    write.depend_on_all(ResourceType::named(KubeKind::Ingress), namespace);
    for main in canary::mains(write.state(), ingress) {
        refresh(write, &main)?;
    }
    Ok(())
}

/// Translates an Ingress again if it has a route. The write of another object never exposes one that has none.
fn refresh(write: &mut Write<'_>, ingress: &Value) -> Result<(), Status> {
    let key = ObjectKey::of(ingress);
    if let Some(is_closed) = route_of(&key).stored(write.state()).map(closed::is_closed) {
        depend_on(write, &key);
        if ingress_adoption::is_pending(write.state(), &key) {
            ingress_adoption::adopt(write, ingress)?;
        } else if is_closed {
            sync_or_close(write, ingress)?;
        } else {
            sync(write, ingress)?;
        }
    }
    Ok(())
}

fn depend_on(write: &mut Write<'_>, ingress: &ObjectKey) {
    write.depend_on(Key::Resource(document::key_of(
        ResourceType::named(KubeKind::Ingress),
        ingress,
    )));
}

/// Iterates over the names of the Services that an Ingress uses. Some may be empty.
pub(crate) fn service_names(ingress: &Value) -> impl Iterator<Item = &str> {
    let names = backends(ingress).map(|backend| backend.text("service.name"));
    names.chain([pages::service_name(ingress)])
}

fn backends(ingress: &Value) -> impl Iterator<Item = &Value> {
    let paths = ingress
        .items("spec.rules")
        .iter()
        .flat_map(|rule| rule.items("http.paths"));
    paths
        .map(|path| &path["backend"])
        .chain([ingress.at("spec.defaultBackend")])
}

/// Writes the route of a stored Ingress, and returns the warnings.
fn sync(write: &mut Write<'_>, ingress: &Value) -> Result<Vec<String>, Status> {
    write_route(write, ingress, Mode::Written)
}

/// Like [`sync`], but an Ingress whose annotations are refused gets a route that answers errors.
fn sync_or_close(write: &mut Write<'_>, ingress: &Value) -> Result<Vec<String>, Status> {
    match sync(write, ingress) {
        Err(refusal) if refusal.code == 422 => Ok(vec![ingress_adoption::close(write, ingress, &refusal.message)]),
        result => result,
    }
}

fn write_route(write: &mut Write<'_>, ingress: &Value, mode: Mode<'_>) -> Result<Vec<String>, Status> {
    let key = ObjectKey::of(ingress);
    let route = route_of(&key);
    let invalid = |error: FieldError| Status::invalid(route.resource, &key.name, &[error]);
    if let Some(class) = foreign_class(write.state(), ingress) {
        route.sync(write, None)?;
        return Ok(vec![format!(
            "spec.ingressClassName: the built-in ingress does not serve class {class:?}: use {BUILT_IN:?}, give that IngressClass the \
             controller {CONTROLLER}, or run a controller for it"
        )]);
    }
    if canary::is_canary(ingress) {
        route.sync(write, None)?;
        return canary::check(write.state(), ingress).map_err(invalid);
    }
    let mut canaries = canary::all(write.state(), &key.namespace);
    canaries.retain(|other| canary::shares_path(other, ingress) && foreign_class(write.state(), other).is_none());
    for source in canaries.iter().chain([ingress]) {
        depend_on(write, &ObjectKey::of(source));
        for name in service_names(source).filter(|name| !name.is_empty()) {
            write.depend_on(Key::Resource(ResourceKey::new(Kind::Frontend, &key.namespace, name)));
        }
    }
    let has_approval = canaries
        .iter()
        .chain([ingress])
        .all(|source| ingress_adoption::is_approved(write.state(), source));
    let canaries: Vec<Canary<'_>> = canaries.iter().filter_map(|other| Canary::read(other).ok()).collect();
    let resources = traefik::Resources::new(write.state(), &key.namespace);
    let (rules, mut warnings) = rules::translate(write.state(), ingress, &canaries, &resources).map_err(invalid)?;
    resources.add_dependencies(write);
    let rules =
        ingress_adoption::permitted(write, route, rules, mode, has_approval).map_err(|error| route.status(&error))?;
    route.sync(write, (!rules.is_empty()).then(|| ingress_adoption::spec_of(rules)))?;
    warnings.extend(overridden::report(write, route));
    Ok(warnings)
}
