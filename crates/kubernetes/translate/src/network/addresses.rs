//! IPAddresses, which show the addresses that Services have in the service pools, or reserve others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::resource::Kind;
use gantry_state::{Change, Claimant, State, Table};
use serde_json::{Value, json};

use super::entry;
use super::service_view::{self, Origin};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, uid};

/// The handler of IPAddresses.
pub(crate) struct IpAddresses;

pub(super) fn cluster_scoped(resource: &ResourceType, names: impl IntoIterator<Item = String>) -> Vec<Entry> {
    let keys = names.into_iter().map(|name| ObjectKey::new("", name));
    keys.map(|key| entry(resource, key)).collect()
}

fn service_key(claimant: Claimant<'_>) -> ObjectKey {
    ObjectKey::new(claimant.namespace.as_str(), claimant.name.as_str())
}

/// Returns the frontend or native service of the Service that has an address.
fn holder<'a>(state: &'a State, address: &str) -> Option<Claimant<'a>> {
    let mut claimants = state.claimants_of_vip(address.parse::<IpAddr>().ok()?);
    // Neither the address of a gateway nor a floating one is a cluster IP.
    let is_cluster_ip =
        |key: &ObjectKey| Origin::of(state, key).is_some() && addresses_of(state, key).contains(address);
    claimants.find(|claimant| is_cluster_ip(&service_key(*claimant)))
}

fn addresses_of(state: &State, service: &ObjectKey) -> BTreeSet<String> {
    let Some(frontend) = service_view::frontend(state, service) else {
        return BTreeSet::new();
    };
    let addresses = frontend.networks.values().filter_map(|network| network.vip);
    addresses.map(|address| address.to_string()).collect()
}

impl Handler for IpAddresses {
    fn sources(&self) -> &'static [Source] {
        &[
            Source::Resources(Kind::Generic),
            Source::Resources(Kind::Frontend),
            Source::Table(Table::Service),
        ]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        let view = holder(state, &key.name).map(|_| entry(resource, key.clone()));
        view.or_else(|| document::find(state, resource, key))
    }

    fn list(&self, state: &State, resource: &ResourceType, _: Option<&str>) -> Vec<Entry> {
        let services = service_view::keys(state, None);
        let mut names: BTreeSet<String> = services.iter().flat_map(|key| addresses_of(state, key)).collect();
        let stored = document::list(state, resource, None);
        names.extend(stored.into_iter().map(|entry| entry.key.name));
        cluster_scoped(resource, names)
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let name = &entry.key.name;
        let Some(claimant) = holder(state, name) else {
            return document::render(state, resource, entry);
        };
        let key = service_key(claimant);
        let service = service_view::render(state, &key)?.value;
        let labels = json!({
            "ipaddress.kubernetes.io/ip-family": "IPv4", "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
        });
        let metadata = json!({
            "name": name, "uid": uid::of_view(claimant.id.0, name), "labels": labels,
            "creationTimestamp": service.at("metadata.creationTimestamp"),
        });
        let mut value = json!({"kind": resource.kind, "apiVersion": resource.api_version(), "metadata": metadata});
        value.set(
            "spec.parentRef",
            json!({"resource": "services", "namespace": key.namespace, "name": key.name}),
        );
        Some(Object::new(value, state.modified(&claimant.key())))
    }

    fn labels<'a>(&self, _: &'a State, _: &Entry) -> Option<&'a BTreeMap<String, String>> {
        None
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        match service_view::key_of(change) {
            Some(key) => cluster_scoped(resource, &addresses_of(before, &key) | &addresses_of(after, &key)),
            None => document::entry_of(resource, &change.key).into_iter().collect(),
        }
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, old, new, .. } = put;
        let name = new.text("metadata.name");
        if holder(write.state(), name).is_some() {
            write.warn("the IPAddress is unchanged: it follows its Service");
            return Ok(());
        }
        // A Compose service or a gateway can have an address without being shown as its holder.
        if old.is_none()
            && let Ok(address) = name.parse::<IpAddr>()
            && write.state().claimants_of_vip(address).next().is_some()
        {
            return Err(Status::already_exists(resource, name));
        }
        document::put(write, resource, new)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let name = old.text("metadata.name");
        match holder(write.state(), name) {
            Some(_) => {
                write.warn("the IPAddress returns at once, because a Service has that address");
                Ok(())
            }
            None => document::delete(write, resource, old, options),
        }
    }
}
