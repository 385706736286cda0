//! Which nodes a namespace may use. Every choice of a node for its replicas, builds, images and volumes asks [`Tenant`].
//!
//! **Invariant:** the answer depends only on what a cluster admin has set, never on a spec or a request.
//! Out of scope: taints and availability, which a spec can tolerate, and what happens to that which is already on a node.
//!
//! # Example
//!
//! Node alpha is reserved for `bank`, beta and gamma are not reserved, and `guest` is isolated on alpha and beta.
//!
//! | Tenant | alpha | beta | gamma |
//! |---|---|---|---|
//! | `bank` | yes | yes | yes |
//! | `guest` | [`Exclusion::Reserved`] | yes | [`Exclusion::NotGiven`] |
//! | any other, and [`Tenant::SHARED`] | [`Exclusion::Reserved`] | yes | yes |

use std::fmt;

use gantry_model::object::Node;
use gantry_model::resource::Isolation;
use gantry_model::{ApiError, Name};
use gantry_state::State;

use crate::matching::holds;
use crate::verbs::Verbs;

/// A namespace, as far as it decides about nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tenant<'a> {
    pub(crate) namespace: Option<&'a str>,
    pub(crate) isolation: Option<&'a Isolation>,
}

/// Why a namespace may not use a node. It is displayed as a phrase that follows the node's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exclusion {
    /// The namespace is isolated, and has not been given the node.
    NotGiven,
    /// The node is reserved for other namespaces.
    Reserved,
}

impl<'a> Tenant<'a> {
    /// The owner of what belongs to no namespace, such as a shared image.
    pub const SHARED: Self = Self {
        namespace: None,
        isolation: None,
    };

    /// Returns the tenant of a namespace, which need not exist.
    #[must_use]
    pub fn of(state: &'a State, namespace: &'a Name) -> Self {
        Self {
            namespace: Some(namespace.as_str()),
            isolation: state.isolation(namespace),
        }
    }

    /// Like [`Self::of`], but [`Self::SHARED`] without a namespace.
    #[must_use]
    pub fn of_owner(state: &'a State, namespace: Option<&'a Name>) -> Self {
        namespace.map_or(Self::SHARED, |namespace| Self::of(state, namespace))
    }

    /// Returns why the tenant may not use the node, or `None` if it may.
    #[must_use]
    pub fn exclusion(self, node: &Node) -> Option<Exclusion> {
        let is_given = self
            .isolation
            .is_none_or(|isolation| isolation.nodes.iter().any(|constraint| holds(constraint, node)));
        if !is_given {
            Some(Exclusion::NotGiven)
        } else if node.is_reserved() && !self.has_reserved(node) {
            Some(Exclusion::Reserved)
        } else {
            None
        }
    }

    /// Returns whether the tenant may use the node.
    #[must_use]
    pub fn may_use(self, node: &Node) -> bool {
        self.exclusion(node).is_none()
    }

    /// Returns whether the node is reserved for this tenant.
    #[must_use]
    pub fn has_reserved(self, node: &Node) -> bool {
        node.reserved_for().any(|namespace| Some(namespace) == self.namespace)
    }

    /// Checks a request that needs the node.
    ///
    /// # Errors
    /// `ErrorCode::Denied` if the tenant may not use it.
    pub fn require(self, node: &Node) -> Result<(), ApiError> {
        let Some(exclusion) = self.exclusion(node) else {
            return Ok(());
        };
        let name = &node.name;
        let namespace = self.namespace.unwrap_or("NAMESPACE");
        let error = match exclusion {
            Exclusion::NotGiven => ApiError::denied(
                format!("namespace {namespace}"),
                format!("is isolated, and has not been given node {name}"),
            ),
            Exclusion::Reserved => ApiError::denied(format!("node {name}"), exclusion.to_string()),
        };
        Err(error.hint(format!("use another node, or {}", exclusion.remedy(namespace, name))))
    }

    /// Returns the error for a tenant that may use none of the ready nodes. `purpose` is a phrase such as "to build on".
    #[must_use]
    pub fn no_ready_node(self, purpose: &str) -> ApiError {
        let Some(namespace) = self.namespace else {
            return ApiError::unavailable("cluster", format!("has no ready node {purpose} that is not reserved"))
                .hint("start an agent with `gantry agent --join`");
        };
        let (reason, exclusion) = match self.isolation {
            Some(_) => ("is isolated, and has no ready node", Exclusion::NotGiven),
            None => ("has no ready node", Exclusion::Reserved),
        };
        let remedy = exclusion.remedy(namespace, "NODE");
        ApiError::unavailable(format!("namespace {namespace}"), format!("{reason} {purpose}")).hint(format!(
            "`gantry node ls` shows which nodes are down or reserved; {remedy}"
        ))
    }
}

impl Exclusion {
    pub(crate) fn describe(self, verbs: Verbs) -> String {
        let Verbs { is, has, .. } = verbs;
        match self {
            Self::NotGiven => format!("{has} not been given to the isolated namespace"),
            Self::Reserved => format!("{is} reserved for other namespaces"),
        }
    }

    /// Returns the advice that lifts the exclusion.
    pub(crate) fn remedy(self, namespace: &str, node: &str) -> String {
        let command = match self {
            Self::NotGiven => format!("gantry namespace update {namespace} --add-node {node}"),
            Self::Reserved => format!("gantry node update {node} --reserve-add {namespace}"),
        };
        format!("ask a cluster admin to run `{command}`")
    }
}

impl fmt::Display for Exclusion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.describe(Verbs::SINGULAR))
    }
}
