//! Limits the sessions that the bindings of one namespace admit. Its admin can bind any number of accounts at a public provider.
//!
//! **Invariant:** a session stays charged to its namespace after the binding is gone.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::resource::{Kind, Spec, Subject};
use gantry_model::sign_in::Session;
use gantry_model::{ApiError, Name};
use gantry_state::State;

/// A tenth of the cluster's sessions.
const NAMESPACE_SESSIONS_MAX: usize = 500;

/// Leaves a fifth of the cluster's sessions to CI jobs and to users with a cluster-wide binding.
const CHARGED_SESSIONS_MAX: usize = 4000;

/// Returns the namespaces of the bindings that name the session's user or groups. `None` stands for the cluster.
pub(super) fn scopes(state: &State, session: &Session) -> BTreeSet<Option<Name>> {
    let is_named = |subject: &Subject| match subject {
        Subject::User(user) => *user == session.user,
        Subject::Group(group) => session.groups.contains(group),
    };
    state
        .resources(Kind::RoleBinding)
        .filter(
            |resource| matches!(&resource.spec, Spec::RoleBinding(binding) if binding.subjects.iter().any(is_named)),
        )
        .map(|resource| resource.metadata.namespace.clone())
        .collect()
}

/// Selects the scope with the most room for a new session. `charged` has the namespace of each existing one.
pub(super) fn charge<'a>(
    scopes: &BTreeSet<Option<Name>>,
    charged: impl Iterator<Item = &'a Name>,
) -> Result<Option<Name>, ApiError> {
    if scopes.contains(&None) {
        return Ok(None);
    }
    let mut counts: BTreeMap<&Name, usize> = BTreeMap::new();
    for namespace in charged {
        *counts.entry(namespace).or_default() += 1;
    }
    let loads = scopes
        .iter()
        .flatten()
        .map(|namespace| (counts.get(namespace).copied().unwrap_or(0), namespace));
    let (count, namespace) = loads.min().ok_or_else(|| ApiError::denied("user", "has no role"))?;
    let reason = if count >= NAMESPACE_SESSIONS_MAX {
        format!("its users already have {NAMESPACE_SESSIONS_MAX} sessions")
    } else if counts.values().sum::<usize>() >= CHARGED_SESSIONS_MAX {
        format!("the users of all namespaces already have {CHARGED_SESSIONS_MAX} sessions")
    } else {
        return Ok(Some(namespace.clone()));
    };
    let error = ApiError::exhausted(format!("namespace {namespace}"), reason);
    Err(error.hint("an admin can end some with `gantry sso revoke`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_namespace_blocks_only_its_own_users() {
        let [blog, shop] = ["blog", "shop"].map(|name| Name::new(name).unwrap());
        let admit = |other: Option<&Name>, count: usize| {
            let bound = BTreeSet::from([Some(blog.clone()), other.cloned()]);
            charge(&bound, std::iter::repeat_n(&blog, count)).ok()
        };
        assert_eq!(admit(Some(&blog), NAMESPACE_SESSIONS_MAX - 1), Some(Some(blog.clone())));
        assert_eq!(admit(Some(&blog), NAMESPACE_SESSIONS_MAX), None);
        assert_eq!(admit(Some(&shop), NAMESPACE_SESSIONS_MAX), Some(Some(shop.clone())));
        assert_eq!(admit(Some(&shop), CHARGED_SESSIONS_MAX), None);
        assert_eq!(admit(None, CHARGED_SESSIONS_MAX), Some(None));
    }
}
