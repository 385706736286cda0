//! Stored objects and their keys.

use std::fmt;
use std::ops::RangeInclusive;

use gantry_model::ci::CiRule;
use gantry_model::csi::CsiAttachment;
use gantry_model::notification::NotificationChannel;
use gantry_model::object::{
    BackupSeries, ClusterRecord, DataRecord, IdentityRecord, ImageRecord, Machine, Node, RegistryToken, Release,
    Replica, RepositoryManifest, RevisionRecord, Service, ServiceStatus, TagRecord, TokenRecord, UploadedBlob,
    UsageEstimate, VolumeRecord,
};
use gantry_model::resource::{Kind, Resource, ResourceKey};
use gantry_model::sign_in::{Provider, RemovedProvider, Session};
use gantry_model::volume_move::VolumeMove;
use gantry_model::{DataId, Digest, MoveId, NodeId, ReplicaId, ServiceId, TokenId};
use serde::{Deserialize, Serialize};

/// An object of any table.
///
/// Replicas far outnumber all other objects, and each takes as much memory as the largest variant, so variants larger
/// than a replica are boxed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Object {
    /// The cluster record.
    Cluster(Box<ClusterRecord>),
    /// A node.
    Node(Box<Node>),
    /// A service.
    Service(Service),
    /// A revision of a service.
    Revision(RevisionRecord),
    /// A replica.
    Replica(Replica),
    /// A config or secret.
    Data(DataRecord),
    /// The location of node-local data.
    Volume(Box<VolumeRecord>),
    /// An image.
    Image(Box<ImageRecord>),
    /// A tag.
    Tag(TagRecord),
    /// A join token.
    Token(TokenRecord),
    /// A notification channel.
    Channel(Box<NotificationChannel>),
    /// A registry object.
    Registry(RegistryObject),
    /// An issued identity.
    Identity(Box<IdentityRecord>),
    /// An object with common metadata.
    Resource(Box<Resource>),
    /// The status of a service. Storing it has no effect if the service does not exist, and it is deleted with the service.
    Status(ServiceStatus),
    /// A move of volumes to another node.
    VolumeMove(Box<VolumeMove>),
    /// Where the snapshots of a volume are.
    BackupSeries(Box<BackupSeries>),
    /// The last record of a deleted volume that had a backup policy, while the volume can be recovered.
    RecoverableVolume(Box<VolumeRecord>),
    /// A release of a project.
    Release(Box<Release>),
    /// The usage estimate of a service. Like a status, it exists only while the service does.
    UsageEstimate(UsageEstimate),
    /// A machine of a pool.
    Machine(Box<Machine>),
    /// The attachment of a CSI volume to a node.
    CsiAttachment(Box<CsiAttachment>),
    /// An object of sign-in.
    SignIn(Box<SignInObject>),
}

const _: () = assert!(size_of::<Object>() == size_of::<Replica>());

impl From<ClusterRecord> for Object {
    fn from(cluster: ClusterRecord) -> Self {
        Self::Cluster(Box::new(cluster))
    }
}

impl From<Node> for Object {
    fn from(node: Node) -> Self {
        Self::Node(Box::new(node))
    }
}

impl From<CsiAttachment> for Object {
    fn from(attachment: CsiAttachment) -> Self {
        Self::CsiAttachment(Box::new(attachment))
    }
}

impl From<Machine> for Object {
    fn from(machine: Machine) -> Self {
        Self::Machine(Box::new(machine))
    }
}

impl From<IdentityRecord> for Object {
    fn from(identity: IdentityRecord) -> Self {
        Self::Identity(Box::new(identity))
    }
}

impl From<Resource> for Object {
    fn from(resource: Resource) -> Self {
        Self::Resource(Box::new(resource))
    }
}

impl From<Service> for Object {
    fn from(service: Service) -> Self {
        Self::Service(service)
    }
}

impl From<Release> for Object {
    fn from(release: Release) -> Self {
        Self::Release(Box::new(release))
    }
}

impl From<ImageRecord> for Object {
    fn from(image: ImageRecord) -> Self {
        Self::Image(Box::new(image))
    }
}

impl From<RemovedProvider> for Object {
    fn from(removed: RemovedProvider) -> Self {
        Self::SignIn(Box::new(SignInObject::RemovedProvider(removed)))
    }
}

impl From<Provider> for Object {
    fn from(provider: Provider) -> Self {
        Self::SignIn(Box::new(SignInObject::Provider(provider)))
    }
}

impl From<CiRule> for Object {
    fn from(rule: CiRule) -> Self {
        Self::SignIn(Box::new(SignInObject::CiRule(rule)))
    }
}

impl From<Session> for Object {
    fn from(session: Session) -> Self {
        Self::SignIn(Box::new(SignInObject::Session(session)))
    }
}

/// An object of sign-in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignInObject {
    /// A provider.
    Provider(Provider),
    /// What remains of a provider.
    RemovedProvider(RemovedProvider),
    /// A rule for CI jobs.
    CiRule(CiRule),
    /// A session.
    Session(Session),
}

/// An object of the built-in registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegistryObject {
    /// A manifest without a tag.
    Manifest(RepositoryManifest),
    /// An uploaded blob that may not yet be referenced.
    Blob(UploadedBlob),
    /// A token.
    Token(RegistryToken),
}

/// The key of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Key {
    /// The cluster record.
    Cluster,
    /// A node.
    Node(NodeId),
    /// A service.
    Service(ServiceId),
    /// A revision of a service, by number.
    Revision(ServiceId, u32),
    /// A replica.
    Replica(ReplicaId),
    /// A config or secret.
    Data(DataId),
    /// The location of node-local data.
    Volume(String),
    /// An image, by manifest digest.
    Image(String),
    /// A tag, by normalised reference.
    Tag(String),
    /// A join token.
    Token(TokenId),
    /// A notification channel, by name.
    Channel(String),
    /// A registry object.
    Registry(RegistryKey),
    /// An issued identity, by id.
    Identity(String),
    /// An object with common metadata.
    Resource(ResourceKey),
    /// The status of a service.
    Status(ServiceId),
    /// A move of volumes to another node.
    VolumeMove(MoveId),
    /// Where the snapshots of a volume are, by [`BackupSeries::key_of`].
    BackupSeries(String),
    /// A deleted volume that had a backup policy, by its uid.
    RecoverableVolume(String),
    /// A release, by namespace and number.
    Release(String, u32),
    /// The usage estimate of a service.
    UsageEstimate(ServiceId),
    /// A machine of a pool, by the ID of its node.
    Machine(NodeId),
    /// The attachment of a CSI volume, by [`CsiAttachment::key_of`].
    CsiAttachment(String),
    /// An object of sign-in.
    SignIn(SignInKey),
}

/// The key of an object of sign-in.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum SignInKey {
    /// A provider, by name.
    Provider(String),
    /// What remains of a provider, by name.
    RemovedProvider(String),
    /// A rule for CI jobs, by name.
    CiRule(String),
    /// A session.
    Session(TokenId),
}

/// The key of a registry object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RegistryKey {
    /// A manifest without a tag, by repository and digest.
    Manifest(String, Digest),
    /// An uploaded blob.
    Blob(Digest),
    /// A token.
    Token(TokenId),
}

/// The tables, used by watchers to select object types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// The cluster record.
    Cluster,
    /// Nodes.
    Node,
    /// Services.
    Service,
    /// Revisions.
    Revision,
    /// Replicas.
    Replica,
    /// Configs and secrets.
    Data,
    /// Locations of node-local data.
    Volume,
    /// Images.
    Image,
    /// Tags.
    Tag,
    /// Join tokens.
    Token,
    /// Notification channels.
    Channel,
    /// Registry objects.
    Registry,
    /// Issued identities.
    Identity,
    /// Objects with common metadata.
    Resource,
    /// Statuses of services.
    Status,
    /// Moves of volumes.
    VolumeMove,
    /// Locations of the snapshots of volumes.
    BackupSeries,
    /// Deleted volumes that had a backup policy.
    RecoverableVolume,
    /// Releases of projects.
    Release,
    /// Usage estimates of services.
    UsageEstimate,
    /// Machines of pools.
    Machine,
    /// Attachments of CSI volumes.
    CsiAttachment,
    /// Objects of sign-in.
    SignIn,
}

impl Table {
    /// Returns the range that covers all of the table's keys.
    pub(crate) fn keys(self) -> RangeInclusive<Key> {
        const ID_MAX: u64 = u64::MAX;
        // Digests and references are ASCII, so this one character sorts after all of them.
        let text_max = || '\u{10FFFF}'.to_string();
        match self {
            Self::Cluster => Key::Cluster..=Key::Cluster,
            Self::Node => Key::Node(NodeId(0))..=Key::Node(NodeId(ID_MAX)),
            Self::Machine => Key::Machine(NodeId(0))..=Key::Machine(NodeId(ID_MAX)),
            Self::Service => Key::Service(ServiceId(0))..=Key::Service(ServiceId(ID_MAX)),
            Self::Status => Key::Status(ServiceId(0))..=Key::Status(ServiceId(ID_MAX)),
            Self::UsageEstimate => Key::UsageEstimate(ServiceId(0))..=Key::UsageEstimate(ServiceId(ID_MAX)),
            Self::Revision => Key::Revision(ServiceId(0), 0)..=Key::Revision(ServiceId(ID_MAX), u32::MAX),
            Self::Replica => Key::Replica(ReplicaId(0))..=Key::Replica(ReplicaId(ID_MAX)),
            Self::Data => Key::Data(DataId(0))..=Key::Data(DataId(ID_MAX)),
            Self::Volume => Key::Volume(String::new())..=Key::Volume(text_max()),
            Self::VolumeMove => Key::VolumeMove(MoveId(0))..=Key::VolumeMove(MoveId(ID_MAX)),
            Self::BackupSeries => Key::BackupSeries(String::new())..=Key::BackupSeries(text_max()),
            Self::CsiAttachment => Key::CsiAttachment(String::new())..=Key::CsiAttachment(text_max()),
            Self::RecoverableVolume => Key::RecoverableVolume(String::new())..=Key::RecoverableVolume(text_max()),
            Self::Release => Key::Release(String::new(), 0)..=Key::Release(text_max(), 0),
            Self::Image => Key::Image(String::new())..=Key::Image(text_max()),
            Self::Tag => Key::Tag(String::new())..=Key::Tag(text_max()),
            Self::Token => Key::Token(TokenId(0))..=Key::Token(TokenId(ID_MAX)),
            Self::SignIn => {
                Key::SignIn(SignInKey::Provider(String::new()))..=Key::SignIn(SignInKey::Session(TokenId(ID_MAX)))
            }
            Self::Channel => Key::Channel(String::new())..=Key::Channel(text_max()),
            Self::Identity => Key::Identity(String::new())..=Key::Identity(text_max()),
            Self::Resource => {
                let [first, .., last] = Kind::ALL;
                Key::Resource(ResourceKey::new(first, "", ""))..=Key::Resource(ResourceKey::new(last, &text_max(), ""))
            }
            Self::Registry => {
                let first = RegistryKey::Manifest(String::new(), Digest::from_bytes([0; 32]));
                Key::Registry(first)..=Key::Registry(RegistryKey::Token(TokenId(ID_MAX)))
            }
        }
    }
}

macro_rules! downcasts {
    ($($name:ident: $variant:ident => $type:ty,)*) => {$(
        #[doc = concat!("Returns the content of a [`Self::", stringify!($variant), "`].")]
        #[must_use]
        pub fn $name(&self) -> Option<&$type> {
            match self {
                Self::$variant(object) => Some(object),
                _ => None,
            }
        }
    )*};
}

impl Object {
    downcasts! {
        as_node: Node => Node,
        as_service: Service => Service,
        as_revision: Revision => RevisionRecord,
        as_release: Release => Release,
        as_replica: Replica => Replica,
        as_volume: Volume => VolumeRecord,
        as_volume_move: VolumeMove => VolumeMove,
        as_registry: Registry => RegistryObject,
        as_sign_in: SignIn => SignInObject,
        as_resource: Resource => Resource,
    }

    /// Returns the object's key.
    #[must_use]
    pub fn key(&self) -> Key {
        match self {
            Self::Cluster(_) => Key::Cluster,
            Self::Node(node) => Key::Node(node.id),
            Self::Machine(machine) => Key::Machine(machine.id),
            Self::Service(service) => Key::Service(service.id),
            Self::Status(status) => Key::Status(status.service),
            Self::UsageEstimate(estimate) => Key::UsageEstimate(estimate.service),
            Self::Revision(revision) => Key::Revision(revision.service, revision.number),
            Self::Replica(replica) => Key::Replica(replica.id),
            Self::Data(data) => Key::Data(data.id),
            Self::Volume(volume) => Key::Volume(volume.key.clone()),
            Self::VolumeMove(record) => Key::VolumeMove(record.id()),
            Self::BackupSeries(series) => Key::BackupSeries(BackupSeries::key_of(&series.location, &series.volume)),
            Self::CsiAttachment(attachment) => Key::CsiAttachment(attachment.key()),
            Self::RecoverableVolume(record) => Key::RecoverableVolume(record.key.clone()),
            Self::Release(release) => Key::Release(release.namespace.to_string(), release.number),
            Self::Image(image) => Key::Image(image.digest.clone()),
            Self::Tag(tag) => Key::Tag(tag.reference.clone()),
            Self::Token(token) => Key::Token(token.id),
            Self::SignIn(object) => Key::SignIn(match object.as_ref() {
                SignInObject::Provider(provider) => SignInKey::Provider(provider.name.to_string()),
                SignInObject::RemovedProvider(removed) => SignInKey::RemovedProvider(removed.name.to_string()),
                SignInObject::CiRule(rule) => SignInKey::CiRule(rule.name.to_string()),
                SignInObject::Session(session) => SignInKey::Session(session.id),
            }),
            Self::Channel(channel) => Key::Channel(channel.name.to_string()),
            Self::Registry(object) => Key::Registry(object.key()),
            Self::Identity(identity) => Key::Identity(identity.id.clone()),
            Self::Resource(resource) => Key::Resource(resource.key()),
        }
    }
}

impl RegistryObject {
    /// Returns the object's key.
    #[must_use]
    pub fn key(&self) -> RegistryKey {
        match self {
            Self::Manifest(manifest) => RegistryKey::Manifest(manifest.repository.clone(), manifest.digest),
            Self::Blob(blob) => RegistryKey::Blob(blob.digest),
            Self::Token(token) => RegistryKey::Token(token.id),
        }
    }
}

impl fmt::Display for RegistryKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Manifest(repository, digest) => write!(formatter, "manifest {repository}@{digest}"),
            Self::Blob(digest) => write!(formatter, "blob {digest}"),
            Self::Token(id) => write!(formatter, "registry token {id}"),
        }
    }
}

impl Key {
    /// Returns the key's table.
    #[must_use]
    pub const fn table(&self) -> Table {
        match self {
            Self::Cluster => Table::Cluster,
            Self::Node(_) => Table::Node,
            Self::Machine(_) => Table::Machine,
            Self::Service(_) => Table::Service,
            Self::Status(_) => Table::Status,
            Self::UsageEstimate(_) => Table::UsageEstimate,
            Self::Revision(..) => Table::Revision,
            Self::Replica(_) => Table::Replica,
            Self::Data(_) => Table::Data,
            Self::Volume(_) => Table::Volume,
            Self::VolumeMove(_) => Table::VolumeMove,
            Self::BackupSeries(_) => Table::BackupSeries,
            Self::CsiAttachment(_) => Table::CsiAttachment,
            Self::RecoverableVolume(_) => Table::RecoverableVolume,
            Self::Release(..) => Table::Release,
            Self::Image(_) => Table::Image,
            Self::Tag(_) => Table::Tag,
            Self::Token(_) => Table::Token,
            Self::SignIn(_) => Table::SignIn,
            Self::Channel(_) => Table::Channel,
            Self::Registry(_) => Table::Registry,
            Self::Identity(_) => Table::Identity,
            Self::Resource(_) => Table::Resource,
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => formatter.write_str("cluster"),
            Self::Node(id) => write!(formatter, "node {id}"),
            Self::Machine(id) => write!(formatter, "machine {id}"),
            Self::Service(id) => write!(formatter, "service {id}"),
            Self::Status(id) => write!(formatter, "status of service {id}"),
            Self::UsageEstimate(id) => write!(formatter, "usage estimate of service {id}"),
            Self::Revision(id, number) => write!(formatter, "revision {number} of service {id}"),
            Self::Replica(id) => write!(formatter, "replica {id}"),
            Self::Data(id) => write!(formatter, "config or secret {id}"),
            Self::Volume(key) => write!(formatter, "volume {key}"),
            Self::VolumeMove(id) => write!(formatter, "volume move {id}"),
            Self::BackupSeries(key) => write!(formatter, "backup series {key}"),
            Self::CsiAttachment(key) => write!(formatter, "volume attachment {key}"),
            Self::RecoverableVolume(uid) => write!(formatter, "recoverable volume {uid}"),
            Self::Release(namespace, number) => write!(formatter, "release {number} of project {namespace}"),
            Self::Image(digest) => write!(formatter, "image {digest}"),
            Self::Tag(reference) => write!(formatter, "tag {reference}"),
            Self::Token(id) => write!(formatter, "token {id}"),
            Self::SignIn(SignInKey::Provider(name)) => write!(formatter, "provider {name}"),
            Self::SignIn(SignInKey::RemovedProvider(name)) => write!(formatter, "removed provider {name}"),
            Self::SignIn(SignInKey::CiRule(name)) => write!(formatter, "CI rule {name}"),
            Self::SignIn(SignInKey::Session(id)) => write!(formatter, "session {id}"),
            Self::Channel(name) => write!(formatter, "notification channel {name}"),
            Self::Registry(key) => key.fmt(formatter),
            Self::Identity(id) => write!(formatter, "identity {id}"),
            Self::Resource(key) => key.fmt(formatter),
        }
    }
}
