//! The read accessors of the state.

use std::sync::Arc;

use gantry_model::audit::AuditRecord;
use gantry_model::event::Event;
use gantry_model::net::Ipv4Net;
use gantry_model::notification::NotificationChannel;
use gantry_model::object::{
    ClusterRecord, DataRecord, IdentityRecord, ImageRecord, Machine, Node, Recovery, RecoveryHold, Replica,
    RevisionRecord, Service, ServiceStatus, TagRecord, TokenRecord, UsageEstimate,
};
use gantry_model::sign_in::Session;
use gantry_model::spec::DataKind;
use gantry_model::version::ClusterVersion;
use gantry_model::{DataId, Name, NodeId, QualifiedName, ReplicaId, ServiceId, Timestamp, TokenId};

use crate::index::Indexes;
use crate::{ClusterCounts, Key, Object, State, Stored, Table};

macro_rules! getter {
    ($(#[$doc:meta])* $name:ident, $key:expr, $variant:ident, $type:ty, ($($argument:ident : $argument_type:ty),*)) => {
        $(#[$doc])*
        #[must_use]
        pub fn $name(&self, $($argument: $argument_type),*) -> Option<&$type> {
            match self.get(&$key)?.object.as_ref() {
                Object::$variant(object) => Some(object),
                _ => None,
            }
        }
    };
}

macro_rules! lister {
    ($(#[$doc:meta])* $name:ident, $variant:ident, $type:ty) => {
        $(#[$doc])*
        pub fn $name(&self) -> impl Iterator<Item = &$type> {
            self.table(Table::$variant).filter_map(|stored| match stored.object.as_ref() {
                Object::$variant(object) => {
                    let object: &$type = object;
                    Some(object)
                }
                _ => None,
            })
        }
    };
}

impl State {
    /// Index of the last log entry applied.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn indexes_mut(&mut self) -> &mut Indexes {
        Arc::make_mut(&mut self.indexes)
    }

    /// Returns the object with this key.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<&Stored> {
        self.objects.get(key)
    }

    /// The revision of an object's last change, 0 when it does not exist.
    #[must_use]
    pub fn modified(&self, key: &Key) -> u64 {
        self.get(key).map_or(0, |stored| stored.modified)
    }

    getter! {
        /// The cluster's record; absent before initialisation.
        cluster, Key::Cluster, Cluster, ClusterRecord, ()
    }

    /// Returns when the newest backup was taken.
    #[must_use]
    pub fn last_backup_at(&self) -> Option<Timestamp> {
        self.cluster()?.last_backup_at
    }

    /// Returns the last recovery.
    #[must_use]
    pub fn recovery(&self) -> Option<&Recovery> {
        self.cluster()?.recovery.as_ref()
    }

    /// Returns the pause after a recovery, while it lasts.
    #[must_use]
    pub fn recovery_hold(&self) -> Option<&RecoveryHold> {
        self.recovery()?.hold.as_ref()
    }

    getter! {
        /// A node.
        node, Key::Node(id), Node, Node, (id: NodeId)
    }
    getter! {
        /// A machine of a pool, by the ID of its node.
        machine, Key::Machine(id), Machine, Machine, (id: NodeId)
    }
    lister! {
        /// The machines of all pools in order of id, including those that were deleted recently.
        machines, Machine, Machine
    }
    getter! {
        /// A service.
        service, Key::Service(id), Service, Service, (id: ServiceId)
    }
    getter! {
        /// The stored status of a service. It follows the service by at least one write, so it may be absent or outdated.
        status_of, Key::Status(id), Status, ServiceStatus, (id: ServiceId)
    }
    getter! {
        /// What one replica of a service is expected to use; `None` until more than a negligible amount has been measured.
        usage_estimate, Key::UsageEstimate(id), UsageEstimate, UsageEstimate, (id: ServiceId)
    }
    getter! {
        /// A revision of a service. For the spec of a replica, use [`Self::effective_spec`].
        revision_of, Key::Revision(service, number), Revision, RevisionRecord, (service: ServiceId, number: u32)
    }
    getter! {
        /// A replica.
        replica, Key::Replica(id), Replica, Replica, (id: ReplicaId)
    }
    getter! {
        /// A config or secret.
        data, Key::Data(id), Data, DataRecord, (id: DataId)
    }
    getter! {
        /// An image by manifest digest.
        image, Key::Image(digest.to_string()), Image, ImageRecord, (digest: &str)
    }
    getter! {
        /// A tag by normalised reference.
        tag, Key::Tag(reference.to_string()), Tag, TagRecord, (reference: &str)
    }
    getter! {
        /// A join token.
        token, Key::Token(id), Token, TokenRecord, (id: TokenId)
    }
    getter! {
        /// A notification channel.
        channel, Key::Channel(name.to_string()), Channel, NotificationChannel, (name: &str)
    }
    lister! {
        /// All notification channels, by name.
        channels, Channel, NotificationChannel
    }
    getter! {
        /// An issued identity.
        identity, Key::Identity(id.to_string()), Identity, IdentityRecord, (id: &str)
    }

    /// Returns the cluster version, or `None` before the cluster is initialized.
    #[must_use]
    pub fn cluster_version(&self) -> Option<ClusterVersion> {
        self.cluster().map(|cluster| cluster.config.version)
    }

    /// Returns whether the identity is revoked. An unknown identity is not: this state may predate its enrolment.
    #[must_use]
    pub fn is_revoked(&self, id: &str) -> bool {
        self.identity(id).is_some_and(|record| record.revoked_at.is_some())
    }

    /// Returns whether a recovery may have lost the identity, and with it a revocation. Its certificates are then not valid. A state that
    /// predates an enrolment gives the same answer, so only a linearizable view is conclusive. The certificates of a session have no record.
    #[must_use]
    pub fn is_lost_identity(&self, id: &str) -> bool {
        self.recovery().is_some() && self.identity(id).is_none() && Session::id_of_certificate(id).is_none()
    }

    lister! {
        /// All issued identities in order of id, including revoked ones.
        identities, Identity, IdentityRecord
    }

    lister! {
        /// All nodes in order of id.
        nodes, Node, Node
    }
    lister! {
        /// All services in order of id.
        services, Service, Service
    }
    lister! {
        /// All revisions in order of service and number.
        revisions, Revision, RevisionRecord
    }
    /// All replicas in order of [`ReplicaId::locality_key`].
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.objects.replicas()
    }

    lister! {
        /// All configs and secrets in order of id.
        all_data, Data, DataRecord
    }
    lister! {
        /// All images in order of digest.
        images, Image, ImageRecord
    }
    lister! {
        /// All tags in order of reference.
        tags, Tag, TagRecord
    }
    lister! {
        /// All join tokens in order of id.
        tokens, Token, TokenRecord
    }

    /// All objects.
    pub fn objects(&self) -> impl Iterator<Item = &Stored> {
        self.objects.iter()
    }

    /// The objects of one table in key order; replicas are ordered as in [`State::replicas`].
    pub fn table(&self, table: Table) -> impl Iterator<Item = &Stored> {
        self.objects.table(table)
    }

    /// A service by name.
    #[must_use]
    pub fn service_named(&self, namespace: &Name, name: &Name) -> Option<&Service> {
        let key = QualifiedName {
            namespace: namespace.clone(),
            name: name.clone(),
        };
        self.service(self.indexes.service_named(&key)?)
    }

    /// The services of a namespace in order of name.
    pub fn services_in<'a>(&'a self, namespace: &'a Name) -> impl Iterator<Item = &'a Service> {
        self.indexes.services_in(namespace).filter_map(|id| self.service(id))
    }

    /// All services in order of namespace and name, starting at the given ones, which may be empty.
    pub fn services_from(&self, namespace: &str, name: &str) -> impl Iterator<Item = &Service> + use<'_> {
        let ids = self.indexes.services_from(namespace, name);
        ids.filter_map(|id| self.service(id))
    }

    /// The services that have a startup dependency on the named service, satisfied or not.
    pub fn dependents_of(&self, namespace: &Name, name: &Name) -> impl Iterator<Item = &Service> {
        let referrers = self.services_naming(namespace, name).into_iter();
        let name = name.clone();
        referrers.filter(move |service| service.spec.depends_on.get(&name).is_some())
    }

    /// Iterates over the services that join the volumes or namespaces of a service, whether or not they depend on it.
    pub fn joiners_of(&self, namespace: &Name, name: &Name) -> impl Iterator<Item = &Service> {
        let referrers = self.services_naming(namespace, name).into_iter();
        let name = name.clone();
        referrers.filter(move |service| service.spec.joined_services().any(|joined| *joined == name))
    }

    fn services_naming(&self, namespace: &Name, name: &Name) -> Vec<&Service> {
        let dependency = QualifiedName {
            namespace: namespace.clone(),
            name: name.clone(),
        };
        let ids = self.indexes.dependents(&dependency);
        ids.filter_map(|id| self.service(id)).collect()
    }

    /// The replicas of a service in order of id, including terminated ones.
    pub fn replicas_of(&self, service: ServiceId) -> impl Iterator<Item = &Replica> {
        let mut clustered = self.objects.clustered_replicas_of(service).peekable();
        let mut unclustered = self.indexes.unclustered_of(service).peekable();
        std::iter::from_fn(move || {
            match unclustered.next_if(|id| clustered.peek().is_none_or(|replica| *id < replica.id)) {
                Some(replica_id) => self.replica(replica_id),
                None => clustered.next(),
            }
        })
    }

    /// The services of a namespace that can adopt replicas, in order of id.
    pub fn selecting_services(&self, namespace: &Name) -> impl Iterator<Item = &Service> + use<'_> {
        let range = (namespace.clone(), ServiceId(0))..=(namespace.clone(), ServiceId(u64::MAX));
        self.indexes
            .selecting
            .range(range)
            .filter_map(|(_, id)| self.service(*id))
    }

    /// The services of a namespace whose single replica or orphans can be adopted, in order of id.
    pub fn adoptable_services(&self, namespace: &Name) -> impl Iterator<Item = &Service> + use<'_> {
        let range = (namespace.clone(), ServiceId(0))..=(namespace.clone(), ServiceId(u64::MAX));
        self.indexes
            .adoptable
            .range(range)
            .filter_map(|(_, id)| self.service(*id))
    }

    /// Returns whether any replica can be adopted.
    #[must_use]
    pub fn has_adoptable_services(&self) -> bool {
        !self.indexes.adoptable.is_empty()
    }

    /// The adopted replicas whose [origin](gantry_model::object::ReplicaMetadata::origin) has this name.
    pub fn replicas_adopted_as(&self, namespace: Name, name: Name) -> impl Iterator<Item = &Replica> {
        let range = (namespace.clone(), name.clone(), ReplicaId(0))..=(namespace, name, ReplicaId(u64::MAX));
        self.indexes
            .origins
            .range(range)
            .filter_map(|(_, _, id)| self.replica(*id))
    }

    /// The replicas placed on a node in order of id, including terminated ones.
    pub fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = &Replica> {
        self.objects.replicas_with(self.indexes.replicas_on(node))
    }

    /// Reads replicas into the CPU cache, which makes the lookups that follow faster if they are of many services of a large cluster.
    pub fn prefetch_replicas(&self, ids: &mut dyn Iterator<Item = ReplicaId>) {
        self.objects.replicas_with(ids).for_each(drop);
    }

    /// The replicas that are draining or were asked to relocate. They are few, and a new leader must find them.
    pub fn replicas_in_transition(&self) -> impl Iterator<Item = &Replica> {
        self.indexes.in_transition.iter().filter_map(|id| self.replica(*id))
    }

    /// Returns the cluster's object counts.
    #[must_use]
    pub fn counts(&self) -> ClusterCounts {
        self.indexes.counts
    }

    /// The revisions of a service in order of number.
    pub fn revisions_of(&self, service: ServiceId) -> impl Iterator<Item = &RevisionRecord> {
        self.objects
            .revisions_of(service)
            .filter_map(|stored| stored.object.as_revision())
    }

    /// The newest version of a config or secret.
    #[must_use]
    pub fn data_named(&self, kind: DataKind, namespace: &Name, name: &Name) -> Option<&DataRecord> {
        self.data(self.indexes.versions(kind, namespace, name).next_back()?)
    }

    /// All versions of a config or secret, oldest first.
    pub fn versions_of(&self, kind: DataKind, namespace: &Name, name: &Name) -> impl Iterator<Item = &DataRecord> {
        self.indexes
            .versions(kind, namespace, name)
            .filter_map(|id| self.data(id))
    }

    /// Returns whether a node exists and holds its lease. Called for every endpoint, and faster than reading the node's
    /// record.
    #[must_use]
    pub fn is_ready(&self, node: NodeId) -> bool {
        self.indexes.nodes_ready.get(node.0).is_some()
    }

    /// The networks that any node routes elsewhere, in order and each once.
    pub fn routed_networks(&self) -> impl Iterator<Item = &Ipv4Net> {
        self.indexes.routed_networks.keys()
    }

    /// The name of a node for messages, or its id if it was removed.
    #[must_use]
    pub fn node_name(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| id.to_string(), |node| node.name.clone())
    }

    /// A node by name.
    #[must_use]
    pub fn node_named(&self, name: &str) -> Option<&Node> {
        self.node(self.indexes.node_named(name)?)
    }

    /// The retained audit records, oldest first.
    #[must_use]
    pub fn audit_records(&self) -> Vec<Arc<AuditRecord>> {
        self.audit.records()
    }

    /// The retained events, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = Event> {
        self.history.events()
    }

    /// A retained event, with its replica if it is a transition that was recorded since the last snapshot was installed.
    #[must_use]
    pub fn event(&self, sequence: u64) -> Option<(Event, Option<&Replica>)> {
        self.history.event(sequence)
    }
}
