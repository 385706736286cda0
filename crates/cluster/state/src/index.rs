//! Secondary indexes, updated by `apply` together with the tables and rebuilt when a snapshot is loaded.

use std::sync::Arc;

use gantry_model::claim_volumes::settings_of;
use gantry_model::net::Ipv4Net;
use gantry_model::object::{ImageRecord, NodeStatus, Replica, Service};
use gantry_model::phase::Desired;
use gantry_model::resource::ClaimSettings;
use gantry_model::spec::{DataKind, ServiceSpec};
use gantry_model::{DataId, Digest, Name, NodeId, QualifiedName, ReplicaId, ServiceId};
use imbl::{OrdMap, OrdSet};

use crate::allocation_index::AllocationIndex;
use crate::csi_index::CsiIndex;
use crate::data_paths::DataPathIndex;
use crate::frontends::{Claimant, FrontendIndex, set};
use crate::image_quota::ImageUsage;
use crate::owner_index::OwnerIndex;
use crate::replica_labels::ReplicaLabelIndex;
use crate::trie::reserve_size_class;
use crate::{ClusterCounts, Object, Trie, generated_names};

type Counts = OrdMap<String, u64>;
type DataName = (DataKind, Name, Name);

/// Indexes for finding objects other than by key.
///
/// **Invariant:** the indexes depend only on the tables' contents, not on their history. That is why they are sets: if
/// two objects shared a name, deleting one must not hide the other.
#[derive(Debug, Clone, Default)]
pub(crate) struct Indexes {
    service_by_name: OrdSet<(QualifiedName, ServiceId)>,
    node_by_name: OrdSet<(String, NodeId)>,
    /// Replicas whose id does not place them with their service's other replicas in the table.
    unclustered: OrdSet<(ServiceId, ReplicaId)>,
    /// Sorted, non-empty lists. A node has at most hundreds of replicas, and copying them is cheaper than copying a
    /// path in a tree of all replicas.
    replicas_by_node: Trie<Arc<Vec<ReplicaId>>>,
    data_by_name: OrdSet<(DataName, u32, DataId)>,
    /// Services by the names of their dependencies.
    dependents: OrdSet<(QualifiedName, ServiceId)>,
    /// Services by the node-local volumes, the attached volumes and the claimed file shares that they mount.
    pub(crate) volume_users: OrdSet<(String, ServiceId)>,
    /// The settings of claims, by the names of their volumes.
    pub(crate) claim_settings: OrdMap<String, Arc<ClaimSettings>>,
    /// Services by the networks that they are attached to.
    pub(crate) network_users: OrdSet<(String, ServiceId)>,
    /// The keys of the volume records whose data is still to be removed.
    pub(crate) deleted_volumes: OrdSet<String>,
    /// The keys of the volume records that are being renamed, or may have to be.
    pub(crate) renamable_volumes: OrdSet<String>,
    /// Services by their namespace and the name of their gang.
    pub(crate) gangs: OrdSet<(Name, String, ServiceId)>,
    /// The services that have a selector, by namespace.
    pub(crate) selecting: OrdSet<(Name, ServiceId)>,
    /// The services whose single replica can be adopted, by namespace.
    pub(crate) adoptable: OrdSet<(Name, ServiceId)>,
    /// Adopted replicas by the namespace and name of the object that they stood for.
    pub(crate) origins: OrdSet<(Name, Name, ReplicaId)>,
    /// The revisions whose replicas have generated names.
    pub(crate) name_stems: OrdSet<generated_names::StemEntry>,
    /// The revisions whose replicas have node-local data or writable files.
    pub(crate) revisions_with_data: OrdSet<(ServiceId, u32)>,
    pub(crate) csi: CsiIndex,
    pub(crate) data_paths: DataPathIndex,
    pub(crate) owners: OwnerIndex,
    pub(crate) replica_labels: ReplicaLabelIndex,
    pub(crate) nodes_ready: Trie<()>,
    /// The nodes that have unverified copies.
    pub(crate) nodes_unverified: OrdSet<NodeId>,
    /// Number of nodes that route each network elsewhere.
    pub(crate) routed_networks: OrdMap<Ipv4Net, u64>,
    pub(crate) allocations: AllocationIndex,
    pub(crate) frontends: FrontendIndex,
    pub(crate) counts: ClusterCounts,
    pub(crate) in_transition: OrdSet<ReplicaId>,
    /// Replicas by the node that prepares images for their slots.
    pub(crate) preparations: OrdSet<(NodeId, ReplicaId)>,
    /// Number of service containers that reference each image digest.
    pub(crate) service_images: Counts,
    /// Number of containers of revisions and releases that reference each image digest.
    pub(crate) revision_images: Counts,
    /// Number of references in services, revisions and releases that end in each digest.
    pub(crate) pinned_references: OrdMap<Digest, u64>,
    pub(crate) image_usage: ImageUsage,
    /// The manifests that reference each digest.
    referenced_by: OrdSet<(Digest, ReferenceKind, Digest)>,
}

/// How a manifest references a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReferenceKind {
    /// As its configuration or a layer.
    Blob,
    /// As an entry of an index.
    Child,
    /// As its `subject`.
    Subject,
}

impl Indexes {
    /// Adds an object to the indexes.
    pub(crate) fn insert(&mut self, object: &Object) {
        self.replace_relations(None, Some(object));
        self.set_entries(object, true);
    }

    /// Adds or removes the entries that do not depend on an object's previous version.
    fn set_entries(&mut self, object: &Object, is_present: bool) {
        match is_present {
            true => self.counts.insert(object),
            false => self.counts.remove(object),
        }
        self.frontends.set(object, is_present);
        if let Some(claimant) = Claimant::of(object) {
            self.allocations.set(claimant, is_present);
        }
        match object {
            Object::Service(service) => {
                set(&mut self.service_by_name, (name_of(service), service.id), is_present);
                for awaited in dependencies(service) {
                    set(&mut self.dependents, (awaited, service.id), is_present);
                }
                if let Some(gang) = service.gang() {
                    let entry = (service.namespace.clone(), gang.name.clone(), service.id);
                    set(&mut self.gangs, entry, is_present);
                }
                let placement = &service.spec.placement;
                let shares = placement.file_shares.iter().chain(&placement.attached_volumes).cloned();
                for volume in service.spec.local_volumes(&service.namespace).chain(shares) {
                    set(&mut self.volume_users, (volume, service.id), is_present);
                }
                self.data_paths.set(service, is_present);
                count_images(&mut self.service_images, &service.spec, is_present);
                count_pinned_references(&mut self.pinned_references, &service.spec, is_present);
                if let Some(index) = self.adoption_index(service) {
                    set(index, (service.namespace.clone(), service.id), is_present);
                }
            }
            Object::Revision(revision) => {
                count_images(&mut self.revision_images, &revision.spec, is_present);
                count_pinned_references(&mut self.pinned_references, &revision.spec, is_present);
                if let Some(entry) = generated_names::entry(revision) {
                    set(&mut self.name_stems, entry, is_present);
                }
                if revision.spec.has_local_data()
                    || revision.spec.has_writable_copies()
                    || revision.spec.has_ephemeral_volumes()
                {
                    let entry = (revision.service, revision.number);
                    set(&mut self.revisions_with_data, entry, is_present);
                }
            }
            Object::Release(release) => {
                for (_, spec) in release.specs() {
                    count_images(&mut self.revision_images, spec, is_present);
                    count_pinned_references(&mut self.pinned_references, spec, is_present);
                }
            }
            Object::Node(node) => {
                set(&mut self.node_by_name, (node.name.clone(), node.id), is_present);
                if !node.facts.csi.drivers.is_empty() {
                    set(&mut self.csi.nodes, node.id, is_present);
                }
                if is_present && node.status == NodeStatus::Ready {
                    self.nodes_ready.insert(node.id.0, ());
                } else if !is_present {
                    self.nodes_ready.remove(node.id.0);
                }
                if !node.facts.unverified_copies.is_empty() {
                    set(&mut self.nodes_unverified, node.id, is_present);
                }
                for network in &node.facts.routed_networks {
                    count(&mut self.routed_networks, network, is_present);
                }
            }
            Object::Replica(replica) if is_present => self.replace_replica(None, Some(replica)),
            Object::Replica(replica) => self.replace_replica(Some(replica), None),
            Object::Data(data) => {
                let name = (data.kind, data.namespace.clone(), data.name.clone());
                set(&mut self.data_by_name, (name, data.version, data.id), is_present);
            }
            Object::Image(image) => {
                match is_present {
                    true => self.image_usage.insert(image),
                    false => self.image_usage.remove(image),
                }
                for entry in references(image) {
                    set(&mut self.referenced_by, entry, is_present);
                }
            }
            Object::Resource(resource) => match settings_of(resource) {
                Some((volume, settings)) if is_present => drop(self.claim_settings.insert(volume, Arc::new(settings))),
                Some((volume, _)) => drop(self.claim_settings.remove(&volume)),
                None => {}
            },
            Object::CsiAttachment(attachment) => self.csi.set_attachment(attachment, is_present),
            Object::Cluster(_)
            | Object::Volume(_)
            | Object::VolumeMove(_)
            | Object::BackupSeries(_)
            | Object::RecoverableVolume(_)
            | Object::Tag(_)
            | Object::Status(_)
            | Object::UsageEstimate(_)
            | Object::Machine(_)
            | Object::Identity(_)
            | Object::Channel(_)
            | Object::SignIn(_)
            | Object::Token(_)
            | Object::Registry(_) => {}
        }
    }

    /// Removes an object, which must be exactly as it was inserted.
    pub(crate) fn remove(&mut self, object: &Object) {
        self.replace_relations(Some(object), None);
        self.set_entries(object, false);
    }

    /// Returns the index that lists a service as one that can adopt replicas, or lose its replicas that way.
    fn adoption_index(&mut self, service: &Service) -> Option<&mut OrdSet<(Name, ServiceId)>> {
        match (&service.metadata.selector, &service.metadata.single_replica) {
            _ if service.deleting => None,
            (_, None) if service.is_orphan() => Some(&mut self.adoptable),
            (Some(_), _) => Some(&mut self.selecting),
            (None, Some(single)) if single.is_adoptable => Some(&mut self.adoptable),
            (None, _) => None,
        }
    }

    /// Replaces an object with a new version under the same key.
    pub(crate) fn replace(&mut self, before: &Object, after: &Object) {
        if let (Object::Replica(old), Object::Replica(new)) = (before, after) {
            self.counts.remove(before);
            self.counts.insert(after);
            self.owners.replace(Some(before), Some(after));
            self.replace_replica(Some(old), Some(new));
        } else if let (Object::Image(old), Object::Image(new)) = (before, after)
            && old.manifest == new.manifest
        {
            self.image_usage.replace(old, new);
        } else {
            self.replace_relations(Some(before), Some(after));
            self.set_entries(before, false);
            self.set_entries(after, true);
        }
    }

    /// Updates the indexes that most changes of an object do not affect.
    fn replace_relations(&mut self, before: Option<&Object>, after: Option<&Object>) {
        self.owners.replace(before, after);
        if !networks(before).eq(networks(after)) {
            for (network, id) in networks(before) {
                self.network_users.remove(&(network.clone(), id));
            }
            for (network, id) in networks(after) {
                self.network_users.insert((network.clone(), id));
            }
        }
        if let Some(Object::Volume(record)) = before {
            self.deleted_volumes.remove(&record.key);
            self.renamable_volumes.remove(&record.key);
        }
        if let Some(Object::Volume(record)) = after
            && (record.renamed_from.is_some() || (record.key != record.name && record.is_released()))
        {
            self.renamable_volumes.insert(record.key.clone());
        }
        if let Some(Object::Volume(record)) = after
            && record.deleted_at.is_some()
        {
            self.deleted_volumes.insert(record.key.clone());
        }
    }

    /// Updates the replica indexes. Most changes are status reports, which affect none of them.
    fn replace_replica(&mut self, before: Option<&Replica>, after: Option<&Replica>) {
        self.replica_labels.replace(before, after);
        self.csi.replace_replica(before, after);
        let both = [before, after];
        let is_in_transition =
            |replica: &Replica| replica.desired == Desired::Drain || replica.extra.relocation.is_some();
        update_entry(&mut self.unclustered, both, |replica| {
            (replica.id.with_service_bits(replica.service) != replica.id).then_some((replica.service, replica.id))
        });
        update_entry(&mut self.origins, both, |replica| {
            let origin = replica.metadata().origin.as_ref()?;
            Some((replica.namespace.clone(), origin.name.clone(), replica.id))
        });
        update_entry(&mut self.preparations, both, |replica| {
            Some((replica.preparation()?.node, replica.id))
        });
        update_entry(&mut self.in_transition, both, |replica| {
            is_in_transition(replica).then_some(replica.id)
        });
        let [old, new] = both.map(|replica| Some((replica?.node?, replica?.id)));
        if old == new {
            return;
        }
        if let Some((node, id)) = old
            && let Some(replicas) = self.replicas_by_node.get_mut(node.0)
        {
            Arc::make_mut(replicas).retain(|other| *other != id);
            if replicas.is_empty() {
                self.replicas_by_node.remove(node.0);
            }
        }
        if let Some((node, id)) = new {
            match self.replicas_by_node.get_mut(node.0).map(Arc::make_mut) {
                Some(replicas) => {
                    reserve_size_class(replicas);
                    replicas.insert(replicas.partition_point(|other| *other < id), id);
                }
                None => drop(self.replicas_by_node.insert(node.0, Arc::new(vec![id]))),
            }
        }
    }

    /// Returns the manifests that reference a digest in the given way.
    pub(crate) fn referencing(&self, digest: Digest, kind: ReferenceKind) -> impl Iterator<Item = Digest> + '_ {
        let least = Digest::from_bytes([0; 32]);
        let greatest = Digest::from_bytes([u8::MAX; 32]);
        let range = (digest, kind, least)..=(digest, kind, greatest);
        self.referenced_by.range(range).map(|(_, _, manifest)| *manifest)
    }

    pub(crate) fn service_named(&self, name: &QualifiedName) -> Option<ServiceId> {
        let range = (name.clone(), ServiceId(0))..=(name.clone(), ServiceId(u64::MAX));
        self.service_by_name.range(range).next().map(|(_, id)| *id)
    }

    pub(crate) fn node_named(&self, name: &str) -> Option<NodeId> {
        let range = (name.to_string(), NodeId(0))..=(name.to_string(), NodeId(u64::MAX));
        self.node_by_name.range(range).next().map(|(_, id)| *id)
    }

    pub(crate) fn services_in<'a>(&'a self, namespace: &'a Name) -> impl Iterator<Item = ServiceId> + 'a {
        let first = QualifiedName {
            namespace: namespace.clone(),
            name: Name::new("0").expect("\"0\" is a valid name and sorts before all others"),
        };
        self.service_by_name
            .range((first, ServiceId(0))..)
            .take_while(move |(name, _)| name.namespace == *namespace)
            .map(|(_, id)| *id)
    }

    /// An invalid name counts as the smallest.
    pub(crate) fn services_from(&self, namespace: &str, name: &str) -> impl Iterator<Item = ServiceId> + use<'_> {
        let smallest = || Name::new("0").expect("\"0\" is a valid name and sorts before all others");
        let [namespace, name] = [namespace, name].map(|text| Name::new(text).unwrap_or_else(|_| smallest()));
        let first = (QualifiedName { namespace, name }, ServiceId(0));
        self.service_by_name.range(first..).map(|(_, id)| *id)
    }

    pub(crate) fn dependents(&self, name: &QualifiedName) -> impl Iterator<Item = ServiceId> + '_ {
        let range = (name.clone(), ServiceId(0))..=(name.clone(), ServiceId(u64::MAX));
        self.dependents.range(range).map(|(_, id)| *id)
    }

    pub(crate) fn unclustered_of(&self, service: ServiceId) -> impl Iterator<Item = ReplicaId> + '_ {
        let range = (service, ReplicaId(0))..=(service, ReplicaId(u64::MAX));
        self.unclustered.range(range).map(|(_, replica)| *replica)
    }

    pub(crate) fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = ReplicaId> + '_ {
        self.replicas_by_node
            .get(node.0)
            .into_iter()
            .flat_map(|replicas| replicas.iter().copied())
    }

    pub(crate) fn data_in<'a>(&'a self, kind: DataKind, namespace: &'a Name) -> impl Iterator<Item = DataId> + 'a {
        let least = Name::new("0").expect("\"0\" is a valid name and sorts before all others");
        self.data_by_name
            .range(((kind, namespace.clone(), least), 0_u32, DataId(0))..)
            .take_while(move |(name, _, _)| name.0 == kind && name.1 == *namespace)
            .map(|(_, _, id)| *id)
    }

    pub(crate) fn versions(
        &self,
        kind: DataKind,
        namespace: &Name,
        name: &Name,
    ) -> impl DoubleEndedIterator<Item = DataId> + use<'_> {
        let key = (kind, namespace.clone(), name.clone());
        let range = (key.clone(), 0, DataId(0))..=(key, u32::MAX, DataId(u64::MAX));
        self.data_by_name.range(range).map(|(_, _, id)| *id)
    }
}

/// Replaces the index entry of a replica's old version with that of its new version.
fn update_entry<T: Ord + Clone>(
    index: &mut OrdSet<T>,
    both: [Option<&Replica>; 2],
    entry: impl Fn(&Replica) -> Option<T>,
) {
    let [before, after] = both.map(|replica| replica.and_then(&entry));
    if before == after {
        return;
    }
    if let Some(before) = before {
        index.remove(&before);
    }
    index.extend(after);
}

/// Returns the networks of an object that is a service.
fn networks(object: Option<&Object>) -> impl Iterator<Item = (&String, ServiceId)> {
    let service = object.and_then(Object::as_service);
    service
        .into_iter()
        .flat_map(|service| service.networks.keys().map(move |network| (network, service.id)))
}

fn count_images(counts: &mut Counts, spec: &ServiceSpec, is_present: bool) {
    for digest in spec.containers().flat_map(|container| container.image_digests()) {
        count(counts, digest, is_present);
    }
}

fn count_pinned_references(counts: &mut OrdMap<Digest, u64>, spec: &ServiceSpec, is_present: bool) {
    for (reference, _) in spec.images() {
        if let Some((_, pinned)) = reference.split_once('@')
            && let Ok(digest) = pinned.parse::<Digest>()
        {
            count(counts, &digest, is_present);
        }
    }
}

/// Counts one more or one less for a key, which has no entry at zero.
fn count<K: Ord + Clone>(counts: &mut OrdMap<K, u64>, key: &K, is_present: bool) {
    let by = if is_present { 1 } else { -1 };
    match counts.get(key).unwrap_or(&0).saturating_add_signed(by) {
        0 => counts.remove(key),
        count => counts.insert(key.clone(), count),
    };
}

/// Returns every digest that an image's manifest references.
fn references(image: &ImageRecord) -> impl Iterator<Item = (Digest, ReferenceKind, Digest)> {
    let manifest = &image.manifest;
    let blobs = manifest.blobs.iter().map(|blob| (blob.digest, ReferenceKind::Blob));
    let children = manifest.manifests.iter().map(|child| (*child, ReferenceKind::Child));
    let subject = manifest.subject.map(|subject| (subject, ReferenceKind::Subject));
    let referenced = blobs.chain(children).chain(subject);
    let own: Option<Digest> = image.digest.parse().ok();
    own.into_iter()
        .flat_map(move |own| referenced.clone().map(move |(digest, kind)| (digest, kind, own)))
}

/// Returns the services in the same namespace that the service depends on or joins.
fn dependencies(service: &Service) -> impl Iterator<Item = QualifiedName> + '_ {
    let names = service.spec.depends_on.keys().chain(service.spec.joined_services());
    names.map(|name| QualifiedName {
        namespace: service.namespace.clone(),
        name: name.clone(),
    })
}

fn name_of(service: &Service) -> QualifiedName {
    QualifiedName {
        namespace: service.namespace.clone(),
        name: service.name.clone(),
    }
}
