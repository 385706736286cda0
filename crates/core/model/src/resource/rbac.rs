//! Roles and role bindings, with the semantics of Kubernetes RBAC: rules only grant, and everything else is denied.

use serde::{Deserialize, Serialize};

use crate::Name;

/// The API group of Gantry's own resources.
pub const API_GROUP: &str = "gantry";

/// Matches every API group, resource or verb.
pub const WILDCARD: &str = "*";

/// The cluster roles that are compiled in and cannot be stored.
pub const BUILT_IN_ROLES: [&str; 4] = ["admin", "cluster-admin", "edit", "view"];

/// A set of permissions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoleSpec {
    /// The rules.
    pub rules: Vec<Rule>,
    /// For a cluster role, [label selectors](super::LabelSelector). It also has the rules of the cluster roles that one of them selects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aggregates: Vec<String>,
}

/// Grants every combination of its API groups, resources, verbs and names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// API groups, or `*`.
    pub api_groups: Vec<String>,
    /// Resources such as `services`, subresources such as `replicas/exec` or `*/scale`, or `*`.
    pub resources: Vec<String>,
    /// Verbs, or `*`.
    pub verbs: Vec<String>,
    /// Restricts the rule to requests for these names; empty means all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
    /// HTTP paths such as `/metrics`, instead of API groups and resources. A final `*` matches any rest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub non_resource_urls: Vec<String>,
}

/// Grants a role to subjects, in the binding's namespace or, without one, in the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoleBindingSpec {
    /// The role; immutable. A role that does not exist grants nothing.
    pub role: RoleRef,
    /// The users and groups that have the role.
    pub subjects: Vec<Subject>,
}

/// The role of a binding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoleRef {
    /// A role in the binding's namespace.
    Role(Name),
    /// A role without a namespace, built-in or stored.
    ClusterRole(Name),
}

/// A user or group that a binding applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// A user, by name.
    User(String),
    /// A group, by name.
    Group(String),
}

impl From<Vec<Rule>> for RoleSpec {
    fn from(rules: Vec<Rule>) -> Self {
        let aggregates = Vec::new();
        Self { rules, aggregates }
    }
}

impl Rule {
    /// Returns a rule for Gantry's own API group and all names.
    #[must_use]
    pub fn new(verbs: &[&str], resources: &[&str]) -> Self {
        let owned = |items: &[&str]| items.iter().map(ToString::to_string).collect::<Vec<String>>();
        Self {
            api_groups: vec![API_GROUP.to_string()],
            resources: owned(resources),
            verbs: owned(verbs),
            resource_names: Vec::new(),
            non_resource_urls: Vec::new(),
        }
    }
}

impl RoleRef {
    /// Returns the role's name.
    #[must_use]
    pub const fn name(&self) -> &Name {
        match self {
            Self::Role(name) | Self::ClusterRole(name) => name,
        }
    }
}
