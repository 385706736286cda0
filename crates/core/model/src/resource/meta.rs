//! The metadata of every resource. The resource version is not part of it: it is the store's revision of the last write.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::map_diff::SingleReplica;
use super::{GenericType, Kind, LabelSelector};
use crate::boxed_or_default::static_default;
use crate::{Bytes64, Name, Timestamp, Uid};

/// Common metadata. The server sets `uid`, `generation` and the times.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObjectMeta {
    /// Distinguishes resources that had the same name at different times.
    pub uid: Uid,
    /// `None` for a cluster-scoped resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<Name>,
    /// Unique per kind and namespace.
    pub name: Name,
    /// Labels, for selectors.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Data for clients, which the server does not interpret.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Starts at 1 and increases whenever the spec changes.
    pub generation: u64,
    /// The objects that this one belongs to. It is deleted when all of them are gone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub owners: Vec<OwnerReference>,
    /// A deleted resource remains until this is empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub finalizers: Vec<String>,
    /// Creation time.
    pub created_at: Timestamp,
    /// When the deletion was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted_at: Option<Timestamp>,
    /// For a resource that was written through the Kubernetes API, the JSON of the fields that have no native equivalent. The native
    /// API neither shows nor changes it, because it can contain the values of a secret. A generic resource has those fields in its body,
    /// and here what the server has recorded about it.
    #[serde(default, skip_serializing_if = "Bytes64::is_empty")]
    pub document: Bytes64,
}

/// The part of [`ObjectMeta`] that the record of a service or node has no other field for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RecordMeta {
    /// Labels in addition to those of a service's spec, which they override. A node has its own field.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// See [`ObjectMeta::annotations`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The generation minus 1, so that a new record has the default value.
    pub spec_changes: u64,
    /// See [`ObjectMeta::owners`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub owners: Vec<OwnerReference>,
    /// The owner that defines the service. Only a write of that owner may change the containers, and it is deleted with the service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managed_by: Option<Uid>,
    /// See [`ObjectMeta::finalizers`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub finalizers: Vec<String>,
    /// See [`ObjectMeta::deleted_at`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deleted_at: Option<Timestamp>,
    /// Replaces the grace period of the replicas that the latest write of a service stops, removes, replaces or scales in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_timeout: Option<crate::DurationMs>,
    /// The slots of a service that a user has stopped. They stay empty until they are started, or the service is applied.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub stopped_slots: BTreeSet<crate::slot::Slot>,
    /// The latest revision of a service that only restarts the one before it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart_revision: Option<u32>,
    /// The latest revision of a service whose replicas take over the writable layers of those of earlier revisions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub continuing_revision: Option<u32>,
    /// The addresses of a stateful service's slots. Since cluster version 16.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub slot_addresses: Vec<crate::stable_address::SlotAddress>,
    /// The ports of a service that a user with host access has published. They also answer on the nodes' loopback addresses.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub loopback_ports: BTreeSet<u16>,
    /// The service is placed with those that share its [host paths](crate::spec::ServiceSpec::data_paths). Set when it is created, so
    /// that a service of an earlier release, whose path may be a network file system, keeps failing over.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub follows_host_paths: bool,
    /// When a node got each of its `NoExecute` taints, by key. The state machine maintains it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tainted_at: BTreeMap<String, Timestamp>,
    /// A service with a selector releases the replicas whose labels stop matching it, and adopts matching ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<LabelSelector>,
    /// The key of a label that names a revision. A selected replica must also have its template's value of this label.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision_label: Option<String>,
    /// The selector has changed, and the replicas that it does not select have yet to be released.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_new_selector: bool,
    /// The deletion of the service releases its replicas instead of stopping them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub orphans_replicas: bool,
    /// The service has adopted a replica since its shared disruption budgets were determined.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_stale_budgets: bool,
    /// Set if the service stands for a single replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub single_replica: Option<SingleReplica>,
    /// The updates of a service that follows its image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub follow: Option<Box<super::FollowStatus>>,
    /// The configs and secrets whose changes restart a service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reload: Option<Box<super::ReloadRules>>,
}

static_default!(RecordMeta);

/// A reference to an owner, which is cluster-scoped or in the same namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OwnerReference {
    /// The owner's kind.
    pub kind: OwnerKind,
    /// The owner's name.
    pub name: Name,
    /// The owner's uid.
    pub uid: Uid,
}

/// The kinds of objects that can own others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OwnerKind {
    /// A service.
    Service,
    /// A node.
    Node,
    /// A stored resource that is not generic.
    Resource(Kind),
    /// A generic resource.
    Generic(GenericType),
}

impl ObjectMeta {
    /// Returns the metadata of a resource that has not been stored yet.
    #[must_use]
    pub fn new(namespace: Option<Name>, name: Name) -> Self {
        Self {
            uid: Uid(0),
            namespace,
            name,
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
            generation: 0,
            owners: Vec::new(),
            finalizers: Vec::new(),
            created_at: Timestamp(0),
            deleted_at: None,
            document: Bytes64::default(),
        }
    }

    /// Returns the metadata of an object that is only a view of a record.
    #[must_use]
    pub fn derived(uid: Uid, namespace: Option<Name>, name: Name, created_at: Timestamp) -> Self {
        Self {
            uid,
            generation: 1,
            created_at,
            ..Self::new(namespace, name)
        }
    }
}
