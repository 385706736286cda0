//! ServiceCIDRs. A submitted one adds its range to the service pools, and any other pool is shown as one.
//!
//! **Invariant:** a pool is removed only with the ServiceCIDR that it was added for, and no virtual IP is left outside the pools.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use gantry_kube_objects::{FieldError, Json, KubeKind, ResourceType, Status};
use gantry_leader::admission::pools::PoolChanges;
use gantry_model::net::Ipv4Net;
use gantry_model::pools::{self, POOLS_MAX};
use gantry_model::resource::{FIELD_SETTINGS, Kind, Resource};
use gantry_state::{Change, Key, Op, State, Table};
use serde_json::{Value, json};

use super::addresses::cluster_scoped;
use super::{entry, view_metadata};
use crate::{DeleteOptions, Entry, Handler, Object, ObjectKey, Put, Source, Write, document, status_of, uid};

const KIND: KubeKind = KubeKind::ServiceCIDR;

/// Keeps a deleted ServiceCIDR while an address is in no other.
pub(crate) const CIDR_FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";

pub(crate) struct ServiceCidrs;

fn service_pools(state: &State) -> &[Ipv4Net] {
    state.cluster().map_or(&[], |cluster| &cluster.config.service_pools)
}

fn parse_ranges(cidr: &Value, path: &str) -> Vec<Ipv4Net> {
    let texts = cidr.strings(path);
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

/// Returns the submitted ServiceCIDRs. The document of a view has only metadata.
fn submitted(state: &State) -> Vec<Value> {
    let mut all = document::read_all(state, KIND, None);
    all.retain(|cidr| cidr.has("spec"));
    all
}

fn is_protected(cidr: &Value) -> bool {
    cidr.items("metadata.finalizers")
        .iter()
        .any(|finalizer| finalizer == CIDR_FINALIZER)
}

/// Returns the name of the deleted ServiceCIDR whose pool has an address.
pub(super) fn deleted_for(state: &State, address: Ipv4Addr) -> Option<String> {
    let found = submitted(state).into_iter().find(|cidr| {
        let added = parse_ranges(cidr, FIELD_SETTINGS);
        cidr.has("metadata.deletionTimestamp") && pools::containing(&added, address).is_some()
    });
    found.map(|cidr| cidr.text("metadata.name").to_string())
}

/// Returns the pools that were added for no ServiceCIDR, by the names of their views.
fn views(state: &State) -> BTreeMap<String, Ipv4Net> {
    let all = submitted(state);
    let added: Vec<Ipv4Net> = all.iter().flat_map(|cidr| parse_ranges(cidr, FIELD_SETTINGS)).collect();
    let mut views = BTreeMap::new();
    for pool in service_pools(state).iter().filter(|pool| !added.contains(pool)) {
        let name = match views.is_empty() {
            true => "kubernetes".to_string(),
            false => format!("pool-{}", pool.to_string().replace(['.', '/'], "-")),
        };
        views.insert(name, *pool);
    }
    views
}

fn entries(state: &State, resource: &ResourceType) -> Vec<Entry> {
    let all = submitted(state);
    let names = all.iter().map(|cidr| cidr.text("metadata.name").to_string());
    cluster_scoped(resource, names.chain(views(state).into_keys()))
}

fn ready_condition(state: &State, cidr: &Value) -> Value {
    let is_covered = |range: &Ipv4Net| range.without(service_pools(state)).is_empty();
    let (status, reason, message) = if cidr.has("metadata.deletionTimestamp") {
        ("False", "Terminating", "Services still have addresses in this range")
    } else if parse_ranges(cidr, "spec.cidrs").iter().all(is_covered) {
        ("True", "", "Services get addresses from this range")
    } else {
        ("False", "PoolRemoved", "its pool was removed: create it again")
    };
    let since = cidr.at("metadata.deletionTimestamp").as_str();
    json!({
        "type": "Ready", "status": status, "reason": reason, "message": message,
        "lastTransitionTime": since.unwrap_or_else(|| cidr.text("metadata.creationTimestamp")),
    })
}

impl Handler for ServiceCidrs {
    fn sources(&self) -> &'static [Source] {
        &[Source::Resources(Kind::Generic), Source::Table(Table::Cluster)]
    }

    fn find(&self, state: &State, resource: &ResourceType, key: &ObjectKey) -> Option<Entry> {
        entries(state, resource).into_iter().find(|found| found.key == *key)
    }

    fn list(&self, state: &State, resource: &ResourceType, _: Option<&str>) -> Vec<Entry> {
        entries(state, resource)
    }

    fn render(&self, state: &State, resource: &ResourceType, entry: &Entry) -> Option<Object> {
        let stored = document::render(state, resource, entry).filter(|stored| stored.value.has("spec"));
        let mut object = stored.or_else(|| {
            let range = views(state).remove(&entry.key.name)?.to_string();
            let metadata = json!({"name": entry.key.name, "uid": uid::of_view(0, &range)});
            let mut view = Object::constant(state, resource, metadata);
            view.value.set("spec.cidrs", vec![range]);
            Some(view_metadata::add_to(state, resource, view))
        })?;
        object.value.remove_at(FIELD_SETTINGS);
        let ready = ready_condition(state, &object.value);
        object.value.set("status.conditions", vec![ready]);
        object.version = object.version.max(state.modified(&Key::Cluster));
        Some(object)
    }

    fn affected(&self, before: &State, after: &State, resource: &ResourceType, change: &Change) -> Vec<Entry> {
        if change.key != Key::Cluster && document::entry_of(resource, &change.key).is_none() {
            return Vec::new();
        }
        let mut all = [entries(before, resource), entries(after, resource)].concat();
        all.sort_unstable();
        all.dedup();
        all
    }

    fn put(&self, write: &mut Write<'_>, put: Put<'_>) -> Result<(), Status> {
        let Put { resource, old, new, .. } = put;
        let mut cidr = new.clone();
        cidr.remove_at("status");
        let known = document::read(write.state(), KIND, "", new.text("metadata.name")).unwrap_or_default();
        if old.is_none() {
            let added = add_pools(write, resource, new)?;
            cidr.set(FIELD_SETTINGS, json!(added));
            let mut finalizers = cidr.strings("metadata.finalizers");
            finalizers.retain(|finalizer| finalizer != CIDR_FINALIZER);
            finalizers.push(CIDR_FINALIZER.to_string());
            cidr.set("metadata.finalizers", finalizers);
        } else if known.has("spec") {
            cidr.set(FIELD_SETTINGS, known.at(FIELD_SETTINGS).clone());
            // Without its ServiceCIDR, the pool would give out addresses again.
            if is_protected(&known) && !is_protected(&cidr) {
                write.warn(format!(
                    "the finalizer {CIDR_FINALIZER} remains until no Service has an address in the range"
                ));
                let mut finalizers = cidr.strings("metadata.finalizers");
                finalizers.push(CIDR_FINALIZER.to_string());
                cidr.set("metadata.finalizers", finalizers);
            }
        } else {
            cidr.remove_at("spec");
        }
        view_metadata::store(write, resource, cidr)
    }

    fn delete(
        &self,
        write: &mut Write<'_>,
        resource: &ResourceType,
        old: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let key = ObjectKey::of(old);
        let stored = document::render(write.state(), resource, &entry(resource, key.clone()));
        if stored.is_some_and(|stored| stored.value.has("spec")) {
            return document::delete(write, resource, old, options);
        }
        let reason =
            "it shows a pool of the cluster's settings: remove that with `gantry cluster update --remove-pool`";
        Err(Status::forbidden(resource, &key.name, reason))
    }
}

/// Adds the parts of a new ServiceCIDR's ranges that are in no service pool yet, and returns them.
fn add_pools(write: &mut Write<'_>, resource: &ResourceType, cidr: &Value) -> Result<Vec<Ipv4Net>, Status> {
    let name = cidr.text("metadata.name");
    let invalid = |why: &str| {
        let error = FieldError::invalid("spec.cidrs", cidr.at("spec.cidrs"), why);
        Status::invalid(resource, name, &[error])
    };
    let ranges = parse_ranges(cidr, "spec.cidrs");
    if ranges.len() != cidr.items("spec.cidrs").len() {
        return Err(invalid(
            "must be IPv4 ranges: the IPv6 addresses of Services follow from those",
        ));
    }
    let state = write.state();
    let cluster = state.cluster().cloned();
    let mut cluster = cluster.ok_or_else(|| Status::internal("the cluster is not initialized"))?;
    let missing = ranges.iter().flat_map(|range| range.without(service_pools(state)));
    let changes = PoolChanges {
        add_service_pools: missing.collect(),
        ..PoolChanges::default()
    };
    if cluster.config.service_pools.len() + changes.add_service_pools.len() > POOLS_MAX {
        return Err(invalid(&format!(
            "the cluster would have more than {POOLS_MAX} service pools"
        )));
    }
    let applied = changes.apply(&mut cluster.config, state, &[]);
    applied.map_err(|error| status_of(resource, name, &error))?;
    write.depend_on(Key::Cluster);
    write.add_ops(vec![Op::put(cluster)])?;
    Ok(changes.add_service_pools)
}

/// Removes the pools of a deleted ServiceCIDR, and passes the parts that others cover to those. Returns false while an address is in
/// no other, or no pool would be left.
pub(crate) fn remove_pools(write: &mut Write<'_>, deleted: &Resource) -> Result<bool, Status> {
    let resource = ResourceType::named(KIND);
    let state = write.state().clone();
    let mut own = document::value_of(resource, deleted);
    let mut removed = parse_ranges(&own, FIELD_SETTINGS);
    removed.retain(|pool| service_pools(&state).contains(pool));
    let Some(mut cluster) = state.cluster().cloned() else {
        return Ok(false);
    };
    let kept = &mut cluster.config.service_pools;
    kept.retain(|pool| !removed.contains(pool));
    own.set(FIELD_SETTINGS, json!([]));
    document::put(write, resource, &own)?;
    for mut other in submitted(&state) {
        let ranges = parse_ranges(&other, "spec.cidrs");
        let shared = ranges.iter().flat_map(|range| {
            let overlapping = removed.iter().filter(|pool| pool.overlaps(*range));
            overlapping.map(|pool| if pool.size() < range.size() { *pool } else { *range })
        });
        let inherited: Vec<Ipv4Net> = shared.flat_map(|part| part.without(kept)).collect();
        if !inherited.is_empty() && !other.has("metadata.deletionTimestamp") {
            kept.extend(&inherited);
            let all = [parse_ranges(&other, FIELD_SETTINGS), inherited].concat();
            other.set(FIELD_SETTINGS, json!(all));
            document::put(write, resource, &other)?;
        }
    }
    let frontends = state.all_claimants().filter_map(|claimant| claimant.frontend());
    let mut addresses = frontends.flat_map(|frontend| frontend.networks.values().filter_map(|network| network.vip));
    let is_orphaned = |vip| pools::containing(&removed, vip).is_some() && pools::containing(kept, vip).is_none();
    if addresses.any(is_orphaned) || !(1..=POOLS_MAX).contains(&kept.len()) {
        return Ok(false);
    }
    write.depend_on(Key::Cluster);
    write.add_ops(vec![Op::put(cluster)])?;
    Ok(true)
}
