//! Selects the volumes that a user deletes, and marks their records. `volumes::deletion` takes the steps that follow.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::claim_volumes::resource_of;
use gantry_model::container::{LABEL_SEEDED, Volume};
use gantry_model::object::{Service, VolumeRecord};
use gantry_model::resource::{Resource, ResourceKey};
use gantry_model::spec::{LocalKind, anonymous_service_prefix, is_anonymous_volume};
use gantry_model::{ApiError, ErrorCode, Name, NodeId, QualifiedName, ServiceId, Timestamp};
use gantry_state::{Key, Object, Op, State, Transaction, VolumeClaim};

use super::{DeleteScope, unchanged};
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

impl Selection {
    /// Selects the volumes of the services in `scope`, and those that a manifest names in `named`, except external ones.
    #[must_use]
    pub fn new(
        state: &State,
        namespace: &Name,
        scope: &DeleteScope,
        (named, external): (&[String], &[String]),
    ) -> Self {
        let is_named = scope.selector();
        let is_selected = |service: &&Service| {
            is_named(service) || service.owner.and_then(|id| state.service(id)).is_some_and(&is_named)
        };
        let mut selection = Self {
            namespace: namespace.clone(),
            services: BTreeSet::new(),
            patterns: named.iter().filter(|name| !name.ends_with('*')).cloned().collect(),
            external: external.iter().cloned().collect(),
            has_seeded: *scope == DeleteScope::All,
            keeps_inherited: false,
        };
        for service in state.services_in(namespace).filter(is_selected) {
            let spec = &service.spec;
            selection.services.insert(service.id);
            selection.patterns.extend(spec.own_volumes(namespace));
            selection.external.extend(spec.external_volumes.iter().cloned());
            if spec.has_writable_copies() || service.has_anonymous_volumes() {
                selection
                    .patterns
                    .insert(format!("{}*", anonymous_service_prefix(service.id)));
            }
        }
        selection.patterns.retain(|name| !selection.external.contains(name));
        selection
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
        let mut found = BTreeMap::new();
        for node in state.nodes() {
            let Some(volumes) = inventories.get(&node.id) else {
                let names = node.facts.volumes.keys().filter(|name| self.matches(state, name));
                found.extend(names.map(|name| ((node.id, name.clone()), Disposition::Deferred)));
                continue;
            };
            for volume in volumes
                .iter()
                .filter(|volume| self.matches(state, &volume.name) || self.is_seeded(volume))
            {
                let disposition = if !volume.containers.is_empty() {
                    Disposition::Kept
                } else {
                    Disposition::Removed
                };
                found.insert((node.id, volume.name.clone()), disposition);
            }
        }
        for ((_, name), disposition) in &mut found {
            if self.is_used_by_others(state, name) {
                *disposition = Disposition::Kept;
            }
        }
        let mut unrecorded = found.clone();
        unrecorded.retain(|_, disposition| *disposition != Disposition::Kept);
        for record in state
            .volumes("")
            .filter(|record| record.kind != LocalKind::Bind && record.lost.is_none())
        {
            let place = (record.node, name_or_prefix(record).to_string());
            // A replica may have been placed on a volume that its node has not created yet.
            let is_deleted = match found.get(&place) {
                Some(disposition) => *disposition != Disposition::Kept,
                None => self.matches(state, &place.1) && !self.is_used_by_others(state, &place.1),
            };
            if is_deleted {
                unrecorded.remove(&place);
                mark(state, record.clone(), transaction);
            }
        }
        for (node, name) in unrecorded.into_keys() {
            mark(state, self.new_record(node, name), transaction);
        }
        found
    }

    fn matches(&self, state: &State, volume: &str) -> bool {
        let is_kept =
            self.keeps_inherited && anonymous_owner(state, volume).is_some_and(|owner| owner.is_outlived_by(volume));
        !is_kept
            && !self.external.contains(volume)
            && self.patterns.iter().any(|pattern| matches_pattern(volume, pattern))
    }

    fn is_seeded(&self, volume: &Volume) -> bool {
        let seeded_by = volume.labels.get(LABEL_SEEDED).map(String::as_str);
        self.has_seeded && seeded_by == Some(self.namespace.as_str()) && !self.external.contains(&volume.name)
    }

    fn is_used_by_others(&self, state: &State, volume: &str) -> bool {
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
pub(super) fn delete_one(
    state: &State,
    now: Timestamp,
    key: &ResourceKey,
    version: u64,
) -> Result<(Resource, Transaction), ApiError> {
    let error = |code, reason: &str| ApiError::new(code, key.to_string(), reason);
    let own = state
        .volumes("")
        .filter(|record| record.user.namespace.as_str() == key.namespace.as_str());
    let mut resources = own.filter_map(|record| Some((record, record.to_resource()?)));
    let found = resources.find(|(_, resource)| resource.key() == *key);
    let (record, mut resource) = found.ok_or_else(|| error(ErrorCode::NotFound, "not found"))?;
    if version != 0 && version != state.modified(&Key::Volume(record.key.clone())) {
        return Err(error(ErrorCode::Conflict, "was modified since it was read").hint("read it again and retry"));
    }
    let is_anonymous = record.kind == LocalKind::Anonymous || is_anonymous_volume(&record.name);
    if record.deleted_at.is_none()
        && !record.is_released()
        && (is_anonymous || state.is_mounted(record) || !users(state, &record.name).is_empty())
    {
        return Err(error(ErrorCode::Conflict, "is in use").hint("delete the services that mount it first"));
    }
    // The finalizers and admission policies of a claim decide on the deletion of its data.
    let claim = resource_of(&record.key).filter(|_| record.deleted_at.is_none() && !record.is_released());
    if let Some(claim) = claim.filter(|claim| state.resource(claim).is_some()) {
        let hint = format!(
            "delete the claim with `kubectl delete pvc {} -n {}`",
            claim.name, claim.namespace
        );
        return Err(error(ErrorCode::Conflict, "belongs to a claim").hint(hint));
    }
    let mut transaction = Transaction::new(now, Vec::new());
    mark(state, record.clone(), &mut transaction);
    resource.metadata.deleted_at.get_or_insert(now);
    Ok((resource, transaction))
}

fn mark(state: &State, mut record: VolumeRecord, transaction: &mut Transaction) {
    if record.deleted_at.is_none() {
        record.deleted_at = Some(transaction.at);
        transaction
            .require
            .push(unchanged(state, Key::Volume(record.key.clone())));
        transaction.ops.push(Op::put(Object::Volume(Box::new(record))));
    }
}
