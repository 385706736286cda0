//! Resources: objects with common metadata, which the typed API reads and writes through one set of methods.
//!
//! See `docs/design/api.md`. Out of scope: evaluating roles and bindings (`gantry-auth`).

mod claim;
mod compute;
mod data;
mod frontend;
mod gateway;
mod generic;
mod isolation;
mod limit_range;
pub(crate) mod map_diff;
mod meta;
mod namespace;
mod network;
mod network_policy;
mod rbac;
mod reachability;
mod resource_quota;
mod selector;
mod traffic_policy;
mod updates;
mod user;
mod volume;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use claim::{ClaimSettings, StaticClaim};
pub use compute::{Setting, format_amount, resource_names};
pub use data::{DEFAULT_DATA_KEY, DataEntries, DataObject, entries_size, single_entry};
pub use frontend::{Attachment, FrontendNetwork, FrontendSpec, FrontendStatus, ListedEndpoint, RouteSpec};
pub use gateway::{ClientValidation, GatewaySpec, GatewayStatus, Listener, ListenerProtocol};
pub use generic::{FIELD_SETTINGS, GenericObject, GenericType};
pub use isolation::{IsolatedNamespaces, Isolation};
pub use limit_range::{RangeViolation, ResourceRange};
pub use meta::{ObjectMeta, OwnerKind, OwnerReference, RecordMeta};
pub use namespace::{
    ANNOTATION_PRIVILEGED_FOR, Expiry, LABEL_NAMESPACE_NAME, NAMESPACE_IMAGE_PREFIX, NamespaceSpec, PodSecurityLevel,
    Quota, image_namespace,
};
pub use network::{ClusterNetwork, NetworkStatus};
pub use network_policy::{NetworkPolicy, NetworkPolicyError, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicyRule};
pub use rbac::{API_GROUP, BUILT_IN_ROLES, RoleBindingSpec, RoleRef, RoleSpec, Rule, Subject, WILDCARD};
pub use reachability::{CertificateStatus, DnsRecord, ServiceNetwork};
pub use resource_quota::{Measure, QuotaScope, ReplicaQuota, ScopeProperty};
pub use selector::{LABEL_SERVICE, LabelSelector, SelectorError};
pub use traffic_policy::TrafficPolicy;
pub use updates::{FollowStatus, ReloadRule, ReloadRules};
pub use user::{AccessTokenSpec, ConsoleSession, Logouts, UserRef, UserSpec};
pub use volume::{ClusterVolume, VolumeStatus};

use crate::spec::DataKind;
use crate::{Name, ObjectRef, Text};

/// The API group of the Gateway API.
pub const GATEWAY_API_GROUP: &str = "gateway.networking.k8s.io";
/// The API group of Traefik's custom resources, some of which the routes of Ingresses are translated from.
pub const TRAEFIK_GROUP: &str = "traefik.io";

/// An object with common metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resource {
    /// The metadata.
    pub metadata: ObjectMeta,
    /// The content, which also determines the kind.
    pub spec: Spec,
}

/// The content of a resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Spec {
    /// The settings of the namespace with the resource's name.
    Namespace(NamespaceSpec),
    /// A user.
    User(UserSpec),
    /// A bearer token, named by its id.
    AccessToken(AccessTokenSpec),
    /// A role; without a namespace, a cluster role.
    Role(RoleSpec),
    /// A role binding; without a namespace, it applies to the whole cluster.
    RoleBinding(RoleBindingSpec),
    /// A config.
    Config(DataObject),
    /// A secret.
    Secret(DataObject),
    /// A cluster network.
    Network(ClusterNetwork),
    /// A volume; only a view, never stored as a resource.
    Volume(ClusterVolume),
    /// A resource that is only stored.
    Generic(GenericObject),
    /// A frontend.
    Frontend(Box<FrontendSpec>),
    /// A route.
    Route(Box<RouteSpec>),
    /// A gateway.
    Gateway(Box<GatewaySpec>),
}

/// The kind of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// [`Spec::Namespace`].
    Namespace,
    /// [`Spec::User`].
    User,
    /// [`Spec::AccessToken`].
    AccessToken,
    /// [`Spec::Role`].
    Role,
    /// [`Spec::RoleBinding`].
    RoleBinding,
    /// [`Spec::Config`].
    Config,
    /// [`Spec::Secret`].
    Secret,
    /// [`Spec::Network`].
    Network,
    /// [`Spec::Volume`].
    Volume,
    /// [`Spec::Generic`].
    Generic,
    /// [`Spec::Frontend`].
    Frontend,
    /// [`Spec::Route`].
    Route,
    /// [`Spec::Gateway`].
    Gateway,
}

/// The key of a resource. Keys sort by kind, namespace, generic type and name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResourceKey {
    /// The kind.
    pub kind: Kind,
    /// Empty for a cluster-scoped resource.
    pub namespace: Text,
    /// The type of a generic resource.
    #[serde(default)]
    pub generic_type: Option<GenericType>,
    /// The name.
    pub name: Text,
}

impl Resource {
    /// Creates a resource that has not been stored yet.
    #[must_use]
    pub fn new(namespace: Option<Name>, name: Name, spec: Spec) -> Self {
        Self {
            metadata: ObjectMeta::new(namespace, name),
            spec,
        }
    }

    /// Returns the kind.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        match self.spec {
            Spec::Namespace(_) => Kind::Namespace,
            Spec::User(_) => Kind::User,
            Spec::AccessToken(_) => Kind::AccessToken,
            Spec::Role(_) => Kind::Role,
            Spec::RoleBinding(_) => Kind::RoleBinding,
            Spec::Config(_) => Kind::Config,
            Spec::Secret(_) => Kind::Secret,
            Spec::Network(_) => Kind::Network,
            Spec::Volume(_) => Kind::Volume,
            Spec::Generic(_) => Kind::Generic,
            Spec::Frontend(_) => Kind::Frontend,
            Spec::Route(_) => Kind::Route,
            Spec::Gateway(_) => Kind::Gateway,
        }
    }

    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> ResourceKey {
        let key = ResourceKey {
            kind: self.kind(),
            namespace: self.metadata.namespace.as_ref().map(Name::to_text).unwrap_or_default(),
            generic_type: None,
            name: self.metadata.name.to_text(),
        };
        match &self.spec {
            Spec::Generic(generic) => key.with_type(Some(generic.generic_type.clone())),
            _ => key,
        }
    }

    /// Returns whether it is a route or gateway that the leader derives from an object of the Gateway API, which is its owner. No user
    /// can write such a resource.
    #[must_use]
    pub fn is_derived(&self) -> bool {
        let is_source = |owner: &OwnerReference| matches!(&owner.kind, OwnerKind::Generic(source) if source.group.as_str() == GATEWAY_API_GROUP);
        matches!(self.kind(), Kind::Route | Kind::Gateway) && self.metadata.owners.iter().any(is_source)
    }

    /// Returns the expiry of a namespace that has one.
    #[must_use]
    pub fn expiry(&self) -> Option<&Expiry> {
        let Spec::Namespace(settings) = &self.spec else {
            return None;
        };
        settings.expiry.as_deref()
    }

    /// Returns the content of a config or secret.
    #[must_use]
    pub const fn data(&self) -> Option<(DataKind, &DataObject)> {
        match &self.spec {
            Spec::Config(data) => Some((DataKind::Config, data)),
            Spec::Secret(data) => Some((DataKind::Secret, data)),
            _ => None,
        }
    }

    /// Like [`Resource::data`], for changing it.
    pub fn data_mut(&mut self) -> Option<&mut DataObject> {
        match &mut self.spec {
            Spec::Config(data) | Spec::Secret(data) => Some(data),
            _ => None,
        }
    }
}

impl Spec {
    /// Returns a config or a secret.
    #[must_use]
    pub const fn of_data(kind: DataKind, data: DataObject) -> Self {
        match kind {
            DataKind::Config => Self::Config(data),
            DataKind::Secret => Self::Secret(data),
        }
    }
}

impl From<DataKind> for Kind {
    fn from(kind: DataKind) -> Self {
        match kind {
            DataKind::Config => Self::Config,
            DataKind::Secret => Self::Secret,
        }
    }
}

impl Kind {
    /// All kinds in key order.
    pub const ALL: [Self; 13] = [
        Self::Namespace,
        Self::User,
        Self::AccessToken,
        Self::Role,
        Self::RoleBinding,
        Self::Config,
        Self::Secret,
        Self::Network,
        Self::Volume,
        Self::Generic,
        Self::Frontend,
        Self::Route,
        Self::Gateway,
    ];

    /// Returns whether a resource of this kind may have a namespace.
    #[must_use]
    pub const fn is_namespaced(self) -> bool {
        !matches!(self, Self::Namespace | Self::User | Self::AccessToken | Self::Network)
    }

    /// Returns whether a resource of this kind must have a namespace.
    #[must_use]
    pub const fn requires_namespace(self) -> bool {
        self.is_namespaced() && !matches!(self, Self::Role | Self::RoleBinding | Self::Generic)
    }

    /// Returns the name by which RBAC rules refer to this kind. They refer to a generic resource by its own type.
    #[must_use]
    pub const fn plural(self) -> &'static str {
        match self {
            Self::Namespace => "namespaces",
            Self::User => "users",
            Self::AccessToken => "accesstokens",
            Self::Role => "roles",
            Self::RoleBinding => "rolebindings",
            Self::Config => "configs",
            Self::Secret => "secrets",
            Self::Network => "networks",
            Self::Volume => "volumes",
            Self::Generic => "generics",
            Self::Frontend => "frontends",
            Self::Route => "routes",
            Self::Gateway => "gateways",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Namespace => "namespace",
            Self::User => "user",
            Self::AccessToken => "access token",
            Self::Role => "role",
            Self::RoleBinding => "role binding",
            Self::Config => "config",
            Self::Secret => "secret",
            Self::Network => "network",
            Self::Volume => "volume",
            Self::Generic => "generic resource",
            Self::Frontend => "frontend",
            Self::Route => "route",
            Self::Gateway => "gateway",
        })
    }
}

impl ResourceKey {
    /// Creates a key; `namespace` is empty for a cluster-scoped resource.
    #[must_use]
    pub fn new(kind: Kind, namespace: &str, name: &str) -> Self {
        Self {
            kind,
            namespace: namespace.into(),
            generic_type: None,
            name: name.into(),
        }
    }

    /// Sets the type of a generic resource.
    #[must_use]
    pub fn with_type(mut self, generic_type: Option<GenericType>) -> Self {
        self.generic_type = generic_type;
        self
    }

    /// Returns a reference to the resource. The kind of a generic one is its plural name, with its group.
    #[must_use]
    pub fn reference(&self) -> ObjectRef {
        let kind = match &self.generic_type {
            None => self.kind.to_string(),
            Some(generic) if generic.group.is_empty() => generic.kind.to_string(),
            Some(generic) => format!("{}.{}", generic.kind, generic.group),
        };
        ObjectRef::namespaced(kind.as_str().into(), &*self.namespace, &*self.name)
    }
}

impl fmt::Display for ResourceKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.reference())
    }
}
