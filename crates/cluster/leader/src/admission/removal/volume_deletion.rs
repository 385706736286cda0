//! Selects the volumes that a user deletes, and marks their records. `volumes::deletion` takes the steps that follow.
//!
//! **Invariant:** a volume that a remaining service mounts is not marked.
//!
//! # Example
//!
//! `gantry compose down --volumes` deletes all services of the project `shop`. [`Selection::delete`] then treats their volumes so:
//!
//! | Volume | Result |
//! |---|---|
//! | `shop_data`, on a node that has listed its volumes | `Removed`: its record is marked |
//! | `shop_data`, also on a second node to which no record binds it | `Removed`: a marked record is created for that copy |
//! | `shop_logs`, on a node that did not answer | `Deferred`: it is marked, and removed when the node returns |
//! | `shop_uploads`, which another project or a standalone container mounts | `Kept` |
//! | one that is declared `external`, or a host path | not selected |

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::claim_volumes::resource_of;
use gantry_model::container::{LABEL_SEEDED, Volume};
use gantry_model::object::{Service, VolumeRecord};
use gantry_model::resource::{Resource, ResourceKey};
use gantry_model::spec::{LocalKind, anonymous_service_prefix, is_anonymous_volume};
use gantry_model::{ApiError, ErrorCode, Name, NodeId, QualifiedName, ServiceId, Timestamp};
use gantry_state::{Key, Object, Op, State, Transaction, VolumeClaim};

use crate::admission::{DeleteScope, unchanged};
use crate::volumes::deletion::{anonymous_owner, copy_key, matches_pattern, name_or_prefix, users};

/// The volumes that belong to services being deleted.
#[derive(Debug)]
pub struct Selection {
    namespace: Name,
    services: BTreeSet<ServiceId>,
    /// Names, per-slot templates, and prefixes followed by `*`.
    patterns: BTreeSet<String>,
    external: BTreeSet<String>,
    /// Whether the seeded volumes of services that were deleted earlier are included.
    has_seeded: bool,
    /// Whether the anonymous volumes that [outlive](Service::is_outlived_by) their service are left out.
    keeps_inherited: bool,
}

/// What happens to one volume on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposition {
    /// It is removed once its replicas have stopped.
    Removed,
    /// It is removed when its node is reachable again.
    Deferred,
    /// Another service or a standalone container uses it.
    Kept,
}

/// The disposition of each selected volume, by its node and its name.
type Dispositions = BTreeMap<(NodeId, String), Disposition>;

impl Selection {
    /// Selects the volumes of the services in `scope`, and those that a manifest names in `named`, except external ones.
    #[must_use]
    pub fn new(
        state: &State,
        namespace: &Name,
        scope: &DeleteScope,
        (named, external): (&[String], &[String]),
    ) -> Self {
        let is_in_scope = scope.selector();
        let mut selection = Self {
            namespace: namespace.clone(),
            services: BTreeSet::new(),
            // A client must not select the volumes of others by a prefix.
            patterns: named.iter().filter(|name| !name.ends_with('*')).cloned().collect(),
            external: external.iter().cloned().collect(),
            has_seeded: *scope == DeleteScope::All,
            keeps_inherited: false,
        };
        for service in state.services_in(namespace) {
            // The runs of a cron job are deleted with it.
            let owner = service.owner.and_then(|id| state.service(id));
            if is_in_scope(service) || owner.is_some_and(&is_in_scope) {
                selection.add(service);
            }
        }
        // A volume is external as soon as one service declares it so.
        selection.patterns.retain(|name| !selection.external.contains(name));
        selection
    }

    fn add(&mut self, service: &Service) {
        let spec = &service.spec;
        self.services.insert(service.id);
        self.patterns.extend(spec.own_volumes(&self.namespace));
        self.external.extend(spec.external_volumes.iter().cloned());
        if spec.has_writable_copies() || service.has_anonymous_volumes() {
            self.patterns
                .insert(format!("{}*", anonymous_service_prefix(service.id)));
        }
    }

    /// Drops the named volumes that are not among `named`. A stored service may mount volumes that its manifest no longer has.
    pub fn restrict_to(&mut self, named: &[String]) {
        self.patterns.retain(|name| name.ends_with('*') || named.contains(name));
    }

    /// Drops the anonymous volumes that Docker Compose leaves.
    pub const fn keep_inherited(&mut self) {
        self.keeps_inherited = true;
    }

    /// Returns the selected names and patterns that no other service uses.
    #[must_use]
    pub fn unused(&self, state: &State) -> Vec<String> {
        let unused = self.patterns.iter().filter(|name| !self.is_used_by_others(state, name));
        unused.cloned().collect()
    }

    /// Adds the deletion of the selected volumes to a transaction, and returns what happens to each. `inventories` has the volumes of the
    /// nodes that have answered; for the others, those that the state knows are deleted.
    pub fn delete(
        &self,
        state: &State,
        inventories: &BTreeMap<NodeId, Vec<Volume>>,
        transaction: &mut Transaction,
    ) -> BTreeMap<(NodeId, String), Disposition> {
        let found = self.find_on_nodes(state, inventories);
        let mut unrecorded = found.clone();
        unrecorded.retain(|_, disposition| *disposition != Disposition::Kept);
        for record in state.volumes("") {
            if record.kind == LocalKind::Bind || record.lost.is_some() {
                continue;
            }
            let name = name_or_prefix(record);
            let place = (record.node, name.to_string());
            let is_deleted = match found.get(&place) {
                Some(disposition) => *disposition != Disposition::Kept,
                // A replica may have been placed on a volume that its node has not created yet.
                None => self.matches(state, name) && !self.is_used_by_others(state, name),
            };
            if is_deleted {
                unrecorded.remove(&place);
                mark(state, record.clone(), transaction);
            }
        }
        // Only a record makes the deletion outlast a change of leader, or a node that is down.
        for (node, name) in unrecorded.into_keys() {
            mark(state, self.new_record(node, name), transaction);
        }
        found
    }

    /// Returns the selected volumes that the nodes have.
    fn find_on_nodes(&self, state: &State, inventories: &BTreeMap<NodeId, Vec<Volume>>) -> Dispositions {
        let mut found = Dispositions::new();
        for node in state.nodes() {
            let Some(volumes) = inventories.get(&node.id) else {
                for name in node.facts.volumes.keys().filter(|name| self.matches(state, name)) {
                    let disposition = self.keep_if_shared(state, name, Disposition::Deferred);
                    found.insert((node.id, name.clone()), disposition);
                }
                continue;
            };
            for volume in volumes {
                if !self.matches(state, &volume.name) && !self.is_seeded(volume) {
                    continue;
                }
                let has_standalone_user = !volume.containers.is_empty();
                let disposition = if has_standalone_user {
                    Disposition::Kept
                } else {
                    self.keep_if_shared(state, &volume.name, Disposition::Removed)
                };
                found.insert((node.id, volume.name.clone()), disposition);
            }
        }
        found
    }

    fn keep_if_shared(&self, state: &State, volume: &str, otherwise: Disposition) -> Disposition {
        if self.is_used_by_others(state, volume) {
            Disposition::Kept
        } else {
            otherwise
        }
    }

    /// Returns whether a volume name, or the prefix of anonymous volumes, is selected. Other services may still use it.
    #[must_use]
    pub fn matches(&self, state: &State, volume: &str) -> bool {
        let is_kept =
            self.keeps_inherited && anonymous_owner(state, volume).is_some_and(|owner| owner.is_outlived_by(volume));
        !is_kept
            && !self.external.contains(volume)
            && self.patterns.iter().any(|pattern| matches_pattern(volume, pattern))
    }

    /// Returns whether the volume was filled with files of this project, and all of those are selected.
    fn is_seeded(&self, volume: &Volume) -> bool {
        let seeded_by = volume.labels.get(LABEL_SEEDED).map(String::as_str);
        self.has_seeded && seeded_by == Some(self.namespace.as_str()) && !self.external.contains(&volume.name)
    }

    /// Returns whether a service that is not being deleted mounts the volume.
    #[must_use]
    pub fn is_used_by_others(&self, state: &State, volume: &str) -> bool {
        users(state, volume)
            .iter()
            .any(|user| !self.services.contains(&user.id))
    }

    /// Returns a record for a copy that no placement is bound to.
    fn new_record(&self, node: NodeId, name: String) -> VolumeRecord {
        let claim = VolumeClaim {
            key: copy_key(&name, node),
            kind: LocalKind::Named,
            name,
            pinned: false,
        };
        let user = QualifiedName {
            namespace: self.namespace.clone(),
            name: self.namespace.clone(),
        };
        claim.into_record(node, user)
    }
}

/// Deletes the volume that is served as the resource `key`. A `version` of 0 matches any.
pub(crate) fn delete_one(
    state: &State,
    now: Timestamp,
    key: &ResourceKey,
    version: u64,
) -> Result<(Resource, Transaction), ApiError> {
    if resource_of(&key.name).is_some_and(|claim| claim.namespace == key.namespace)
        && state.csi_volume(&key.name).is_some()
    {
        let hint = format!("delete it with `gantry volume rm {}`", key.name);
        return Err(error(ErrorCode::Conflict, key, "belongs to a claim").hint(hint));
    }
    let (record, mut resource) =
        find_resource(state, key).ok_or_else(|| error(ErrorCode::NotFound, key, "not found"))?;
    if version != 0 && version != state.modified(&Key::Volume(record.key.clone())) {
        return Err(error(ErrorCode::Conflict, key, "was modified since it was read").hint("read it again and retry"));
    }
    // Repeating a deletion changes nothing, and the users of a released volume's name mount another volume.
    if record.deleted_at.is_none() && !record.is_released() {
        check_unused(state, key, record)?;
    }
    let mut transaction = Transaction::new(now, Vec::new());
    mark(state, record.clone(), &mut transaction);
    resource.metadata.deleted_at.get_or_insert(now);
    Ok((resource, transaction))
}

fn find_resource<'a>(state: &'a State, key: &ResourceKey) -> Option<(&'a VolumeRecord, Resource)> {
    for record in state.volumes("") {
        if record.user.namespace.as_str() == key.namespace.as_str()
            && let Some(resource) = record.to_resource()
            && resource.key() == *key
        {
            return Some((record, resource));
        }
    }
    None
}

/// Checks that no service, replica or Kubernetes claim needs the volume.
fn check_unused(state: &State, key: &ResourceKey, record: &VolumeRecord) -> Result<(), ApiError> {
    // Such a volume belongs to its service, and is deleted with that.
    let is_anonymous = record.kind == LocalKind::Anonymous || is_anonymous_volume(&record.name);
    if is_anonymous || state.is_mounted(record) || !users(state, &record.name).is_empty() {
        return Err(error(ErrorCode::Conflict, key, "is in use").hint("delete the services that mount it first"));
    }
    // The finalizers and admission policies of a claim decide on the deletion of its data.
    if let Some(claim) = resource_of(&record.key)
        && state.resource(&claim).is_some()
    {
        let hint = format!(
            "delete the claim with `kubectl delete pvc {} -n {}`",
            claim.name, claim.namespace
        );
        return Err(error(ErrorCode::Conflict, key, "belongs to a claim").hint(hint));
    }
    Ok(())
}

fn error(code: ErrorCode, key: &ResourceKey, reason: &str) -> ApiError {
    ApiError::new(code, key.to_string(), reason)
}

/// Adds the write that marks a record as deleted. One that is marked keeps its time.
fn mark(state: &State, mut record: VolumeRecord, transaction: &mut Transaction) {
    if record.deleted_at.is_none() {
        record.deleted_at = Some(transaction.at);
        transaction
            .require
            .push(unchanged(state, Key::Volume(record.key.clone())));
        transaction.ops.push(Op::put(Object::Volume(Box::new(record))));
    }
}
