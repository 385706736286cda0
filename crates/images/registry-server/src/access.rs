//! Caller identity and permissions.

use std::collections::BTreeSet;

use gantry_model::object::{RegistryAction, RepositoryPattern};
use serde::{Deserialize, Serialize};

/// The credentials presented by a client.
#[derive(Clone, PartialEq, Eq)]
pub enum Login {
    /// A user name and password. The name is ignored.
    Basic {
        /// The user name as entered.
        user: String,
        /// The secret.
        password: String,
    },
    /// A token that this registry issued.
    Bearer(String),
}

impl std::fmt::Debug for Login {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Basic { user, .. } => write!(formatter, "Basic({user})"),
            Self::Bearer(_) => formatter.write_str("Bearer(..)"),
        }
    }
}

/// A grant of actions on some repositories.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowed {
    /// The repositories covered.
    pub repositories: RepositoryPattern,
    /// The permitted actions.
    pub actions: BTreeSet<RegistryAction>,
}

/// The permissions of an authenticated caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The caller's name, for logs.
    pub principal: String,
    /// The caller's grants.
    pub allowed: Vec<Allowed>,
    /// The familiar names of repositories that the caller may not change, whatever its grants. Tokens do not store them.
    #[serde(skip)]
    pub read_only: BTreeSet<String>,
}

impl Access {
    /// Grants all actions on all repositories.
    #[must_use]
    pub fn full(principal: impl Into<String>) -> Self {
        Self::of(principal, RegistryAction::ALL)
    }

    /// Grants the given actions on all repositories.
    #[must_use]
    pub fn of(principal: impl Into<String>, actions: impl IntoIterator<Item = RegistryAction>) -> Self {
        Self {
            principal: principal.into(),
            allowed: vec![Allowed {
                repositories: RepositoryPattern("*".to_string()),
                actions: actions.into_iter().collect(),
            }],
            read_only: BTreeSet::new(),
        }
    }

    /// Returns whether the caller may perform the action on the repository, given by its familiar name.
    #[must_use]
    pub fn allows(&self, repository: &str, action: RegistryAction) -> bool {
        let mut allowed = self.allowed.iter();
        (action == RegistryAction::Pull || !self.read_only.contains(repository))
            && allowed.any(|grant| grant.actions.contains(&action) && grant.repositories.matches(repository))
    }

    /// Returns the intersection of these permissions and the requested scopes.
    #[must_use]
    pub fn restricted_to(&self, scopes: &[Scope]) -> Self {
        let allowed = scopes.iter().map(|scope| Allowed {
            repositories: RepositoryPattern(scope.repository.clone()),
            actions: scope
                .actions
                .iter()
                .copied()
                .filter(|action| self.allows(&scope.repository, *action))
                .collect(),
        });
        Self {
            principal: self.principal.clone(),
            allowed: allowed.filter(|allowed| !allowed.actions.is_empty()).collect(),
            read_only: self.read_only.clone(),
        }
    }
}

/// The access that a client requests a token for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scope {
    /// The familiar name of a repository.
    pub repository: String,
    /// The requested actions.
    pub actions: BTreeSet<RegistryAction>,
}
