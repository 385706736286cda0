//! Authorization of one call, at its start and for as long as it stays open.
//!
//! # Example
//!
//! bob follows the logs of `shop/web`, which the role `view` in `shop` allows. [`authorize`] admits the call, and
//! [`OpenCall::until_denied`] repeats that decision whenever a user, token, role, binding or identity changes.
//!
//! - His binding is deleted, or his token expires: the stream ends with that denial.
//! - He gets another role as well: the stream continues, with the [`Grant`] that it started with.
//! - He started with host access and loses only that: the stream ends, because its handler may rely on the grant.

use std::sync::Arc;
use std::time::Duration;

use gantry_auth::{Attributes, Authorizer, GROUP_MASTERS, Principal, Scope, resource, verb};
use gantry_kube_translate::accounts;
use gantry_model::resource::Kind;
use gantry_model::{ApiError, Timestamp};
use gantry_raft::Topic;
use gantry_rpc::status::{from_error, to_error};
use gantry_state::{State, Table};
use serde_json::Value;
use tonic::Status;

use super::denied;
use super::identity::{Credential, Identity};
use super::requests::Requirement;
use crate::context::Context;
use crate::context::current_call::Authorization;
use crate::context::watch_engine::Follower;

/// The objects that authentication and authorization read.
const ACCESS_TOPICS: &[Topic] = &[
    Topic::Resources(Kind::User),
    Topic::Resources(Kind::AccessToken),
    Topic::Resources(Kind::Role),
    Topic::Resources(Kind::RoleBinding),
    Topic::Table(Table::Identity),
    Topic::Table(Table::SignIn),
];

/// Interval at which an open call checks that its service account and pod exist. Pods change too often to check at every change.
const ACCOUNT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The resources whose writing issues a credential with a lifetime of its own.
const CREDENTIALS: [&str; 5] = [
    resource::USERS_TOKEN,
    resource::JOIN_TOKENS,
    resource::REGISTRY_TOKENS,
    "serviceaccounts/token",
    "certificatesigningrequests/approval",
];

/// The privileges of an authorized call that its handler depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    /// Whether the acting user has `use hostaccess`.
    pub has_host_access: bool,
    /// Whether a [`Scope::Shared`] permission is held only through a binding in a namespace, so that the handler must withhold what
    /// belongs to other namespaces.
    pub is_shared_only: bool,
}

impl Grant {
    /// Returns whether this grant lacks a privilege of an earlier one.
    const fn is_less_than(self, earlier: Self) -> bool {
        let has_lost_host_access = earlier.has_host_access && !self.has_host_access;
        let has_lost_cluster_scope = !earlier.is_shared_only && self.is_shared_only;
        has_lost_host_access || has_lost_cluster_scope
    }
}

/// Checks that the principal has every permission of the requirement.
pub fn authorize(state: &State, principal: &Principal, requirement: &Requirement) -> Result<Grant, Status> {
    // An admin who impersonates a user must get that user's answer.
    if principal.is_in(GROUP_MASTERS) && requirement.impersonation.is_none() {
        return Ok(Grant {
            has_host_access: true,
            is_shared_only: false,
        });
    }
    let authorizer = Authorizer::new(state.rbac());
    let mut is_shared_only = false;
    for (principal, permission) in requirement.checks(principal) {
        authorizer
            .authorize(principal, permission)
            .map_err(|error| from_error(&error))?;
        if permission.scope == Scope::Shared {
            let mut cluster_wide = permission.clone();
            cluster_wide.scope = Scope::Cluster;
            is_shared_only |= !authorizer.allows(principal, &cluster_wide);
        }
    }
    let host_access = Attributes::new(verb::USE, resource::HOST_ACCESS, Scope::Cluster);
    Ok(Grant {
        has_host_access: authorizer.allows(requirement.acting(principal), &host_access),
        is_shared_only,
    })
}

/// Keeps a caller who has signed in, whatever its roles, from issuing a credential that its provider could not withdraw.
pub fn check_issuance(identity: &Identity, requirement: &Requirement) -> Result<(), Status> {
    let issues_credential = |permission: &Attributes| {
        CREDENTIALS.contains(&permission.resource.as_str())
            && ![verb::GET, verb::LIST, verb::DELETE].contains(&permission.verb.as_str())
    };
    if identity.is_external && requirement.permissions.iter().any(issues_credential) {
        return Err(denied(
            identity,
            "the credential would outlive the sign-in; issue it with an admin's certificate",
        ));
    }
    Ok(())
}

/// What a call was admitted with.
#[derive(Debug)]
pub struct Admission {
    pub credential: Credential,
    pub requirement: Requirement,
    pub grant: Grant,
}

impl Admission {
    /// Returns the caller, if `state` would admit the call with the same privileges.
    fn confirm(&self, state: &State, now: Timestamp) -> Result<Identity, Status> {
        let identity = self.credential.authenticate(state, now)?;
        let current = authorize(state, &identity.principal, &self.requirement)?;
        if current.is_less_than(self.grant) {
            return Err(denied(&identity, "the user's roles have changed"));
        }
        Ok(identity)
    }
}

impl Authorization for Admission {
    fn repeat(&self, state: &State, now: Timestamp) -> Result<(), ApiError> {
        let confirmed = self.confirm(state, now);
        confirmed.map(drop).map_err(|status| to_error(&status, "request"))
    }

    fn user_details(&self, state: &State, now: Timestamp) -> Value {
        match (&self.requirement.impersonation, &self.credential) {
            (Some(other), _) => other.details.clone(),
            (None, Credential::Account(token)) => {
                accounts::authenticate(state, token, now).map_or(Value::Null, |holder| holder.user_info())
            }
            _ => Value::Null,
        }
    }
}

/// A call that stays open.
#[derive(Clone)]
pub struct OpenCall {
    pub context: Arc<Context>,
    pub admission: Arc<Admission>,
}

impl OpenCall {
    /// Completes when the call would no longer be admitted with the same privileges, and returns the reason.
    pub async fn until_denied(self) -> Status {
        let mut follower = Follower::new(&self.context, ACCESS_TOPICS);
        loop {
            let mut recheck_after = match self.check(&follower.state().await) {
                Ok(valid_for) => valid_for,
                Err(status) => return status,
            };
            if matches!(self.admission.credential, Credential::Account(_)) {
                recheck_after = recheck_after.min(ACCOUNT_CHECK_INTERVAL);
            }
            // A change and a timeout both lead to the next check. Without a feed, a revocation would go unnoticed.
            let has_feed_ended = matches!(
                tokio::time::timeout(recheck_after, follower.changed()).await,
                Ok(Err(_))
            );
            if has_feed_ended {
                return from_error(&ApiError::unavailable("server", "is shutting down"));
            }
        }
    }

    /// Returns how long the credential remains valid.
    fn check(&self, state: &State) -> Result<Duration, Status> {
        let now = self.context.env.now();
        let identity = self.admission.confirm(state, now)?;
        if now >= identity.expires_at {
            return Err(denied(&identity, "the credential has expired"));
        }
        Ok(identity.expires_at.since(now).to_std())
    }
}
