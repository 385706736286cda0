//! Role-based access control with the semantics of Kubernetes. See `docs/design/access-control.md`.
//!
//! **Invariant:** a request is denied unless a rule grants it.
//! **Invariant:** a binding in a namespace never grants a [`Scope::Cluster`] request.
//! Out of scope: authentication, and mapping calls to [`Attributes`] (`control-plane`).

mod attributes;
mod authorizer;
mod built_in;
mod editors;
mod escalation;
mod paths;
mod principal;
#[cfg(test)]
mod tests;

pub use attributes::{Attributes, Scope, resource, verb};
pub use authorizer::Authorizer;
pub use built_in::{DEFAULT_ROLES, built_in_role, default_role};
pub use paths::OPEN_PATHS;
pub use principal::{
    GROUP_AUTHENTICATED, GROUP_DOCKER_SOCKETS, GROUP_KUBERNETES_STORES, GROUP_MASTERS, Principal, STORE_ACCOUNT_PREFIX,
};
