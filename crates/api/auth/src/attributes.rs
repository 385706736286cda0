//! What a request does, in the terms that rules use.
//!
//! # Example
//!
//! A rule has the verb `get`, the API group `*` and the resource `*`, as the roles of monitoring tools often do.
//!
//! - It grants `get services 'web'`: the verb is listed, both wildcards match, and the rule is not restricted to names.
//! - It does not grant `get keys`, which reveals the unlock key. Such a permission amounts to full access, so a rule must spell out
//!   Gantry's API group and the resource, or have `*` for both verbs and resources.
//! - With `resourceNames: [web]` it would still grant `get services 'web'`, but no request without a name.
//!
//! The [`Scope`] of a permission plays no part here. It selects the bindings whose rules are tried.

use std::fmt;

use gantry_model::resource::{API_GROUP, Kind, ResourceKey, Rule, WILDCARD};

/// The verbs.
pub mod verb {
    /// Reads one object.
    pub const GET: &str = "get";
    /// Reads a collection.
    pub const LIST: &str = "list";
    /// Streams changes.
    pub const WATCH: &str = "watch";
    /// Creates an object, or invokes a subresource.
    pub const CREATE: &str = "create";
    /// Changes an object.
    pub const UPDATE: &str = "update";
    /// Changes part of an object through the Kubernetes API.
    pub const PATCH: &str = "patch";
    /// Deletes the selected objects through the Kubernetes API.
    pub const DELETE_COLLECTION: &str = "deletecollection";
    /// Acts as another user, group or service account in the Kubernetes API.
    pub const IMPERSONATE: &str = "impersonate";
    /// Deletes an object.
    pub const DELETE: &str = "delete";
    /// Binds a role without having its permissions.
    pub const BIND: &str = "bind";
    /// Writes a role without having its permissions.
    pub const ESCALATE: &str = "escalate";
    /// Uses [`HOST_ACCESS`](super::resource::HOST_ACCESS).
    pub const USE: &str = "use";

    /// All verbs.
    pub const ALL: &[&str] = &[
        GET,
        LIST,
        WATCH,
        CREATE,
        UPDATE,
        PATCH,
        DELETE,
        DELETE_COLLECTION,
        BIND,
        ESCALATE,
        IMPERSONATE,
        USE,
    ];
}

/// The resources, besides those named by `Kind::plural`.
pub mod resource {
    /// Services, with their revisions, explanations and project directories.
    pub const SERVICES: &str = "services";
    /// The replica count of a service.
    pub const SERVICES_SCALE: &str = "services/scale";
    /// The labels of a service and its containers, also those that are confidential.
    pub const SERVICES_LABELS: &str = "services/labels";
    /// The backups of a volume.
    pub const VOLUMES_SNAPSHOTS: &str = "volumes/snapshots";
    /// Replicas.
    pub const REPLICAS: &str = "replicas";
    /// The logs of replicas.
    pub const REPLICAS_LOG: &str = "replicas/log";
    /// Commands in replicas, and their files, processes and standard streams.
    pub const REPLICAS_EXEC: &str = "replicas/exec";
    /// Connections to the ports of replicas, which no network policy restricts.
    pub const REPLICAS_PORT_FORWARD: &str = "replicas/portforward";
    /// Configs.
    pub const CONFIGS: &str = "configs";
    /// Secrets.
    pub const SECRETS: &str = "secrets";
    /// Events.
    pub const EVENTS: &str = "events";
    /// The metrics of servers and agents, and their addresses for service discovery.
    pub const METRICS: &str = "metrics";
    /// Image records and tags.
    pub const IMAGES: &str = "images";
    /// The content of images, through export or the registry.
    pub const IMAGES_CONTENT: &str = "images/content";
    /// Image builds.
    pub const BUILDS: &str = "builds";
    /// Nodes.
    pub const NODES: &str = "nodes";
    /// The engine of a node. Any verb is equivalent to root on that node.
    pub const NODES_PROXY: &str = "nodes/proxy";
    /// Networks.
    pub const NETWORKS: &str = "networks";
    /// The cluster's status and settings.
    pub const CLUSTER: &str = "cluster";
    /// The Raft membership.
    pub const SERVERS: &str = "servers";
    /// The binaries of servers and agents. Updating one is equivalent to root on every member.
    pub const BINARIES: &str = "binaries";
    /// Backups. Creating one is equivalent to full access.
    pub const BACKUPS: &str = "backups";
    /// Notification channels, which receive the problems of all namespaces.
    pub const NOTIFICATIONS: &str = "notifications";
    /// The providers at which users sign in. Writing one is equivalent to being any of its users.
    pub const IDENTITY_PROVIDERS: &str = "identityproviders";
    /// The sessions of those who have signed in.
    pub const SESSIONS: &str = "sessions";
    /// Join tokens. Creating one is equivalent to full access.
    pub const JOIN_TOKENS: &str = "jointokens";
    /// Registry tokens.
    pub const REGISTRY_TOKENS: &str = "registrytokens";
    /// Issued identities.
    pub const IDENTITIES: &str = "identities";
    /// The CA and the keys of the servers' files. `get` reveals the unlock key.
    pub const KEYS: &str = "keys";
    /// The credentials of a user. Creating one is equivalent to being that user.
    pub const USERS_TOKEN: &str = "users/token";
    /// Groups, which are only used with the verb `bind`.
    pub const GROUPS: &str = "groups";
    /// The roles that have no namespace.
    pub const CLUSTER_ROLES: &str = "clusterroles";
    /// The role bindings that have no namespace.
    pub const CLUSTER_ROLE_BINDINGS: &str = "clusterrolebindings";
    /// The audit log.
    pub const AUDIT: &str = "audit";
    /// Making a namespace privileged by deploying host access, and assigning what namespaces share, such as low ports.
    pub const HOST_ACCESS: &str = "hostaccess";

    /// All resources of this module.
    pub const ALL: &[&str] = &[
        SERVICES,
        SERVICES_SCALE,
        SERVICES_LABELS,
        VOLUMES_SNAPSHOTS,
        REPLICAS,
        REPLICAS_LOG,
        REPLICAS_EXEC,
        REPLICAS_PORT_FORWARD,
        CONFIGS,
        SECRETS,
        EVENTS,
        METRICS,
        IMAGES,
        IMAGES_CONTENT,
        BUILDS,
        NODES,
        NODES_PROXY,
        NETWORKS,
        CLUSTER,
        SERVERS,
        BINARIES,
        BACKUPS,
        NOTIFICATIONS,
        IDENTITY_PROVIDERS,
        SESSIONS,
        JOIN_TOKENS,
        REGISTRY_TOKENS,
        IDENTITIES,
        KEYS,
        USERS_TOKEN,
        GROUPS,
        CLUSTER_ROLES,
        CLUSTER_ROLE_BINDINGS,
        AUDIT,
        HOST_ACCESS,
    ];
}

/// The native resources on which a permission can amount to full access.
const FULL_ACCESS: [&str; 8] = [
    resource::BACKUPS,
    resource::BINARIES,
    resource::HOST_ACCESS,
    resource::JOIN_TOKENS,
    resource::KEYS,
    resource::NODES_PROXY,
    resource::REGISTRY_TOKENS,
    resource::USERS_TOKEN,
];

/// The native resources on which a permission other than reading can.
const FULL_ACCESS_IF_WRITTEN: [&str; 5] = [
    resource::CLUSTER,
    resource::GROUPS,
    resource::IDENTITY_PROVIDERS,
    resource::SERVERS,
    Kind::Namespace.plural(),
];

/// The bindings that can grant a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// Only cluster-wide bindings: for cluster-scoped objects and for requests across all namespaces.
    Cluster,
    /// Cluster-wide bindings and those in this namespace.
    Namespace(String),
    /// Any binding: for the shared objects that work in any namespace needs, such as the list of nodes.
    Shared,
}

/// One permission that a request needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attributes {
    /// The verb.
    pub verb: String,
    /// The API group.
    pub api_group: String,
    /// The resource, or `resource/subresource`.
    pub resource: String,
    /// The scope.
    pub scope: Scope,
    /// The exact name of the only object that the request affects; otherwise empty.
    pub name: String,
}

impl Scope {
    /// Returns the scope of a request's namespace field, in which empty means all namespaces or none.
    #[must_use]
    pub fn of(namespace: &str) -> Self {
        match namespace {
            "" => Self::Cluster,
            namespace => Self::Namespace(namespace.to_string()),
        }
    }

    /// Returns the namespace, or an empty string.
    #[must_use]
    pub fn namespace(&self) -> &str {
        match self {
            Self::Namespace(namespace) => namespace,
            Self::Cluster | Self::Shared => "",
        }
    }
}

impl Attributes {
    /// Returns a permission in Gantry's own API group, without a name.
    #[must_use]
    pub fn new(verb: &str, resource: &str, scope: Scope) -> Self {
        Self {
            verb: verb.to_string(),
            api_group: API_GROUP.to_string(),
            resource: resource.to_string(),
            scope,
            name: String::new(),
        }
    }

    /// Returns a permission on the resources with this key, in which an empty namespace or name means all. A generic resource
    /// has its own API group and resource.
    #[must_use]
    pub fn of_key(verb: &str, key: &ResourceKey) -> Self {
        let scope = Scope::of(if key.kind.is_namespaced() {
            key.namespace.as_str()
        } else {
            ""
        });
        let plural = match (key.kind, &scope) {
            (Kind::Role, Scope::Cluster) => resource::CLUSTER_ROLES,
            (Kind::RoleBinding, Scope::Cluster) => resource::CLUSTER_ROLE_BINDINGS,
            (kind, _) => kind.plural(),
        };
        let mut attributes = Self::new(verb, plural, scope).named(&key.name);
        if let Some(generic_type) = &key.generic_type {
            attributes.api_group = generic_type.group.to_string();
            attributes.resource = generic_type.kind.to_string();
        }
        attributes
    }

    /// Returns the resource, followed by a dot and the API group if that is not Gantry's own.
    #[must_use]
    pub fn qualified_resource(&self) -> String {
        match self.api_group.as_str() {
            API_GROUP | WILDCARD => self.resource.clone(),
            "" => format!("{}.core", self.resource),
            group => format!("{}.{group}", self.resource),
        }
    }

    /// Sets the name.
    #[must_use]
    pub fn named(mut self, name: &str) -> Self {
        self.name = name.to_string();
        self
    }

    /// Returns whether the rule grants this permission. A wildcard in `self` is only matched by a wildcard.
    pub(crate) fn is_granted_by(&self, rule: &Rule) -> bool {
        self.is_granted_for_some_name_by(rule)
            && (rule.resource_names.is_empty() || rule.resource_names.contains(&self.name))
    }

    /// Like [`Self::is_granted_by`], whichever names the rule is restricted to.
    ///
    /// A rule that was written for Kubernetes, such as one that reads everything, must not yield full access by accident. A
    /// permission that amounts to it therefore needs a rule that names its group and resource, or that is full access itself.
    pub(crate) fn is_granted_for_some_name_by(&self, rule: &Rule) -> bool {
        if !includes(&rule.verbs, &self.verb) || !includes(&rule.api_groups, &self.api_group) {
            return false;
        }
        if self.amounts_to_full_access() {
            let is_spelled_out = lists(&rule.api_groups, API_GROUP) && lists(&rule.resources, &self.resource);
            return is_spelled_out || is_unrestricted(rule);
        }
        includes(&rule.resources, &self.resource) || self.is_subresource_in(rule)
    }

    /// Returns whether the rule names this subresource for all resources, as `*/scale` does for `services/scale`.
    fn is_subresource_in(&self, rule: &Rule) -> bool {
        let Some((_, subresource)) = self.resource.split_once('/') else {
            return false;
        };
        rule.resources
            .iter()
            .any(|pattern| pattern.strip_prefix("*/") == Some(subresource))
    }

    /// Returns whether the holder of this permission can obtain every other one, for example by reading the CA's key in a backup.
    fn amounts_to_full_access(&self) -> bool {
        let resource = self.resource.as_str();
        let is_read = [verb::GET, verb::LIST, verb::WATCH].contains(&self.verb.as_str());
        self.api_group == API_GROUP
            && (FULL_ACCESS.contains(&resource) || (!is_read && FULL_ACCESS_IF_WRITTEN.contains(&resource)))
    }
}

/// Returns whether a list of a rule has exactly this item.
pub(crate) fn lists(items: &[String], item: &str) -> bool {
    items.iter().any(|listed| listed == item)
}

/// Returns whether a list of a rule has this item or the wildcard.
pub(crate) fn includes(items: &[String], item: &str) -> bool {
    lists(items, WILDCARD) || lists(items, item)
}

/// Returns whether a rule allows every verb on every object of its API groups.
fn is_unrestricted(rule: &Rule) -> bool {
    lists(&rule.verbs, WILDCARD) && lists(&rule.resources, WILDCARD) && rule.resource_names.is_empty()
}

impl fmt::Display for Attributes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.verb, self.qualified_resource())?;
        if !self.name.is_empty() {
            write!(formatter, " '{}'", self.name.escape_debug())?;
        }
        match &self.scope {
            Scope::Cluster => formatter.write_str(" cluster-wide"),
            Scope::Namespace(namespace) => write!(formatter, " in namespace {}", namespace.escape_debug()),
            Scope::Shared => Ok(()),
        }
    }
}
