//! From a provider's claims to a user and groups of the cluster.
//!
//! # Example
//!
//! The provider `corp` asserts the email address `ann@example.com`, and the groups `dev` and `system:masters`. The user is
//! `corp:ann@example.com`, in `corp:dev` and `corp:system:masters`. None of these names has a meaning until a binding names it.

use std::collections::BTreeSet;

use gantry_model::ApiError;
use gantry_model::limits::IDENTIFIER_BYTES_MAX;
use gantry_model::resource::{Kind, Spec, Subject};
use gantry_model::sign_in::Provider;
use gantry_state::State;
use serde_json::Value;

use super::token::Claims;
use crate::context::issuers::OidcError;

/// The number of groups that are kept. Those that bindings name come first.
const GROUPS_MAX: usize = 100;

/// Whom a provider has vouched for.
#[derive(Debug, Clone)]
pub struct Profile {
    /// The claim `sub`.
    pub subject: String,
    /// The name, with the provider's prefix.
    pub user: String,
    /// The groups, with that prefix.
    pub groups: Vec<String>,
}

impl Profile {
    /// Reads verified claims, by the rules of kube-apiserver.
    pub fn of(state: &State, provider: &Provider, claims: &Claims) -> Result<Self, OidcError> {
        let user = qualified(provider, &claims[&provider.username_claim]);
        let user = user.ok_or_else(|| OidcError::Claim(provider.username_claim.clone()))?;
        if provider.username_claim == "email" && !matches!(claims["email_verified"], Value::Null | Value::Bool(true)) {
            return Err(OidcError::UnverifiedEmail);
        }
        let listed: &[Value] = match &claims[&provider.groups_claim] {
            Value::Null => &[],
            Value::Array(list) => list,
            single @ Value::String(_) => std::slice::from_ref(single),
            _ => return Err(OidcError::Claim(provider.groups_claim.clone())),
        };
        let mut groups: Vec<String> = listed.iter().filter_map(|group| qualified(provider, group)).collect();
        if groups.len() > GROUPS_MAX {
            let bound: BTreeSet<&String> = subjects(state)
                .map(|(Subject::User(name) | Subject::Group(name))| name)
                .collect();
            groups.sort_by_key(|group| !bound.contains(group));
            groups.truncate(GROUPS_MAX);
        }
        let subject = claims["sub"].as_str().unwrap_or_default().to_string();
        Ok(Self { subject, user, groups })
    }

    /// Refuses a user whom no binding names. A public provider vouches for everyone who has an account there.
    pub fn require_role(&self, state: &State) -> Result<(), ApiError> {
        let is_named = subjects(state).any(|subject| match subject {
            Subject::User(user) => *user == self.user,
            Subject::Group(group) => self.groups.contains(group),
        });
        if is_named {
            return Ok(());
        }
        let reason = match self.groups.as_slice() {
            [] => "has no role, and the provider has reported no groups".to_string(),
            groups => format!("has no role, nor have the groups {}", groups.join(", ")),
        };
        Err(ApiError::denied(format!("user {}", self.user), reason)
            .hint("an admin can grant one with `gantry role bind`"))
    }
}

/// Returns a name with the provider's prefix; `None` unless it fits into a binding and into one line of a log.
fn qualified(provider: &Provider, claim: &Value) -> Option<String> {
    let name = claim
        .as_str()
        .filter(|name| !name.is_empty() && !name.contains(char::is_control))?;
    Some(provider.qualify(name)).filter(|name| name.len() <= IDENTIFIER_BYTES_MAX)
}

/// Returns the subjects of all bindings.
fn subjects(state: &State) -> impl Iterator<Item = &Subject> {
    let lists = state.resources(Kind::RoleBinding).filter_map(|resource| {
        let Spec::RoleBinding(binding) = &resource.spec else {
            return None;
        };
        Some(&binding.subjects)
    });
    lists.flatten()
}
