//! The state as one caller may read it.
//!
//! **Invariant:** permissions are evaluated on the state that a result is computed from, so a stream never includes a change that
//! was made after its caller lost a namespace.

use std::collections::BTreeSet;

use gantry_auth::verb::WATCH;
use gantry_auth::{Attributes, Authorizer, Principal, Scope};
use gantry_env::Env;
use gantry_model::Name;
use gantry_state::State;

use super::index::{Application, Index};

/// The input of every summary.
pub struct Reader<'a> {
    pub state: &'a State,
    pub env: &'a dyn Env,
    index: &'a Index,
    principal: &'a Principal,
    authorizer: Authorizer<'a>,
}

/// A set of namespaces.
pub enum Namespaces {
    All,
    Only(BTreeSet<Name>),
}

impl<'a> Reader<'a> {
    /// The index must describe the state.
    pub fn new(state: &'a State, index: &'a Index, principal: &'a Principal, env: &'a dyn Env) -> Self {
        Self {
            state,
            env,
            index,
            principal,
            authorizer: Authorizer::new(state.rbac()),
        }
    }

    /// Returns whether the caller has a permission.
    pub fn may(&self, verb: &str, resource: &str, scope: Scope) -> bool {
        let permission = Attributes::new(verb, resource, scope);
        self.authorizer.allows(self.principal, &permission)
    }

    /// Returns the namespaces in which the caller may watch all of the resources. Unless `only` is empty, that is at most this one.
    pub fn namespaces(&self, resources: &[&str], only: &str) -> Namespaces {
        let is_allowed = |namespace: &str| {
            resources
                .iter()
                .all(|resource| self.may(WATCH, resource, Scope::of(namespace)))
        };
        let mut candidates: BTreeSet<Name> = match only {
            "" if is_allowed("") => return Namespaces::All,
            "" => self
                .authorizer
                .namespaces(self.principal)
                .into_iter()
                .cloned()
                .collect(),
            _ => Name::new(only).into_iter().collect(),
        };
        candidates.retain(|namespace| is_allowed(namespace.as_str()));
        Namespaces::Only(candidates)
    }

    /// Returns the applications of the namespaces in order of name.
    pub fn applications(&self, namespaces: &Namespaces) -> Vec<(&'a Name, &'a Application)> {
        let all = &self.index.applications;
        match namespaces {
            Namespaces::All => all.iter().collect(),
            Namespaces::Only(names) => names.iter().filter_map(|name| all.get_key_value(name)).collect(),
        }
    }
}

impl Namespaces {
    pub fn contains(&self, namespace: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(names) => names.contains(namespace),
        }
    }

    pub const fn is_partial(&self) -> bool {
        matches!(self, Self::Only(_))
    }
}
