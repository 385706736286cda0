//! Keeps the editors of a namespace from getting its host access unnoticed.
//!
//! **Invariant:** a namespace that became privileged by itself has no editors. For one that a user made privileged, each write that
//! adds an editor has a warning and an event.
//! **Invariant:** a namespace whose service account may use host access gets editors only while a user has made it privileged.
//!
//! # Example
//!
//! alice is an editor of `shop`, which has no Pod Security level. An administrator deploys a service with a host mount there, which
//! would raise the level to `privileged` and so make alice root on every node.
//!
//! - [`check`] denies the deployment, and names alice.
//! - In a namespace without editors it succeeds. A later binding that makes alice an editor of that namespace is denied instead.
//! - The administrator sets the level `privileged` on `shop` explicitly. That succeeds with a warning and an event that name alice,
//!   and so does each later binding that adds an editor.
//!
//! The level and the bindings are different objects, so two concurrent writes could each pass on a state without the other. A write of
//! one sort therefore requires that nothing of the other sort has been written since it was checked.

use std::collections::BTreeSet;

use gantry_auth::Authorizer;
use gantry_leader::admission::{Decision, policy, unchanged};
use gantry_model::event::EventKind;
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::resource::{Kind, Resource, ResourceKey};
use gantry_model::{ApiError, Name, ObjectKind, ObjectRef};
use gantry_state::{Key, NewEvent, Object, Op, Precondition, State, Transaction};

/// The users and groups whom a write makes root on every node.
struct NewEditors {
    namespace: Name,
    /// What gives the namespace host access, unless a user has set the level.
    cause: Option<String>,
    editors: Vec<String>,
}

/// Whether the present editors of a namespace were already root before a write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Before {
    /// They were, so only additional editors count.
    Root,
    /// They were not, so all editors count.
    Confined,
}

/// What a decision changes about who is root.
struct Change<'a> {
    state: &'a State,
    before: Authorizer<'a>,
    after: Authorizer<'a>,
    /// The namespaces that become privileged.
    raised: Vec<&'a Resource>,
    /// The namespaces that cease to be privileged.
    lowered: Vec<&'a Name>,
    /// Whether it writes a role or binding.
    has_grants: bool,
}

/// Checks a decision that makes a namespace privileged, ends that, or writes a role or binding, and makes it conflict with a concurrent
/// one of another sort.
///
/// # Errors
/// `ErrorCode::Denied`, naming the editors, if a namespace that no user has made privileged would have any.
pub(super) fn check(state: &State, decision: &mut Decision) -> Result<(), ApiError> {
    let Some(change) = Change::of(state, &decision.transaction.ops) else {
        return Ok(());
    };
    let additions = change.new_editors();
    let alternative = if change.has_grants {
        "grant the role only in other namespaces, with `-n NAMESPACE`"
    } else {
        "deploy it to a namespace without editors"
    };
    check_accepted(&additions, alternative)?;
    check_accepted(
        &change.new_editors_of_accounts(),
        "give host access only to the service accounts of namespaces without editors",
    )?;
    let conflicts = change.conflicts();
    // What remains are editors of namespaces that a user has made privileged.
    for addition in additions {
        addition.report(decision);
    }
    conflicts.add_to(&mut decision.transaction, state);
    Ok(())
}

/// The properties of a write that decide which concurrent writes would invalidate its check.
struct Conflicts {
    /// Whether a namespace becomes or ceases to be privileged.
    changes_levels: bool,
    /// Whether it writes a role or binding.
    has_grants: bool,
    /// Whether it changes which service accounts may use host access.
    changes_accounts: bool,
}

impl Conflicts {
    /// Makes the transaction fail if such a write commits first.
    fn add_to(&self, transaction: &mut Transaction, state: &State) {
        let mut read_kinds = Vec::new();
        if self.changes_levels {
            read_kinds.extend([Kind::Role, Kind::RoleBinding]);
        }
        // Grants must not all conflict with each other. The rare one that gives an account host access does, by rewriting the cluster.
        if self.has_grants {
            read_kinds.push(Kind::Namespace);
            transaction.require.push(unchanged(state, Key::Cluster));
        }
        if self.changes_accounts {
            read_kinds.extend([Kind::Role, Kind::RoleBinding]);
            transaction.ops.extend(state.cluster().cloned().map(Op::put));
        }
        let since = state.revision();
        for kind in read_kinds {
            transaction.require.push(Precondition::NoneWritten { kind, since });
        }
    }
}

fn written_resources(ops: &[Op]) -> Vec<&Resource> {
    let mut written: Vec<&Resource> = Vec::new();
    for op in ops {
        if let Some(Object::Resource(resource)) = op.object() {
            written.push(resource);
        }
    }
    written
}

fn is_stored_as_privileged(state: &State, key: &ResourceKey) -> bool {
    state.resource(key).is_some_and(policy::is_privileged)
}

/// Returns the privileged namespaces that the operations give another level or delete.
fn lowered_namespaces<'a>(state: &'a State, ops: &[Op]) -> Vec<&'a Name> {
    let mut keys = Vec::new();
    for written in written_resources(ops) {
        if written.kind() == Kind::Namespace && !policy::is_privileged(written) {
            keys.push(written.key());
        }
    }
    for op in ops {
        if let Op::Delete(Key::Resource(key)) = op
            && key.kind == Kind::Namespace
        {
            keys.push(key.clone());
        }
    }
    keys.iter()
        .filter_map(|key| state.resource(key))
        .filter(|stored| policy::is_privileged(stored) && stored.metadata.deleted_at.is_none())
        .map(|stored| &stored.metadata.name)
        .collect()
}

impl<'a> Change<'a> {
    /// Returns `None` if the operations change neither which namespaces are privileged nor a role or binding. The deletion of a role or
    /// binding is no such change.
    fn of(state: &'a State, ops: &'a [Op]) -> Option<Self> {
        let mut raised = Vec::new();
        let mut grants = Vec::new();
        for written in written_resources(ops) {
            if matches!(written.kind(), Kind::Role | Kind::RoleBinding) {
                grants.push(written);
            } else if policy::is_privileged(written) && !is_stored_as_privileged(state, &written.key()) {
                raised.push(written);
            }
        }
        let lowered = lowered_namespaces(state, ops);
        if raised.is_empty() && lowered.is_empty() && grants.is_empty() {
            return None;
        }
        let replaced: BTreeSet<_> = grants.iter().map(|grant| grant.metadata.uid).collect();
        let kept = state.rbac().filter(|stored| !replaced.contains(&stored.metadata.uid));
        let after = Authorizer::new(kept.chain(grants.iter().copied()));
        Some(Self {
            state,
            before: Authorizer::new(state.rbac()),
            after,
            raised,
            lowered,
            has_grants: !grants.is_empty(),
        })
    }

    fn conflicts(&self) -> Conflicts {
        Conflicts {
            changes_levels: !self.raised.is_empty() || !self.lowered.is_empty(),
            has_grants: self.has_grants,
            changes_accounts: self.before.namespaces_with_host_access() != self.after.namespaces_with_host_access(),
        }
    }

    /// Returns the editors of the raised namespaces, and those whom the grants add to the other privileged ones.
    fn new_editors(&self) -> Vec<NewEditors> {
        let mut additions = Vec::new();
        for namespace in &self.raised {
            additions.extend(self.compare_privileged(namespace, Before::Confined));
        }
        if self.has_grants {
            for namespace in self.state.resources(Kind::Namespace) {
                if policy::is_privileged(namespace) {
                    additions.extend(self.compare_privileged(namespace, Before::Root));
                }
            }
        }
        additions
    }

    /// Returns the editors who become root through a service account of a namespace that is not privileged.
    fn new_editors_of_accounts(&self) -> Vec<NewEditors> {
        let known = self.before.namespaces_with_host_access();
        let mut additions = Vec::new();
        for (namespace, account) in self.after.namespaces_with_host_access() {
            let before = if self.lowered.contains(&&namespace) {
                // The level was what accepted its editors as root, so each of them counts again.
                Before::Confined
            } else if self.is_or_becomes_privileged(&namespace) {
                // `new_editors` covers it.
                continue;
            } else if known.contains_key(&namespace) {
                Before::Root
            } else {
                Before::Confined
            };
            additions.extend(self.compare(&namespace, Some(account), before));
        }
        additions
    }

    fn is_or_becomes_privileged(&self, namespace: &Name) -> bool {
        let key = ResourceKey::new(Kind::Namespace, "", namespace.as_str());
        is_stored_as_privileged(self.state, &key) || self.raised.iter().any(|raised| raised.metadata.name == *namespace)
    }

    /// Like [`Self::compare`], with the cause that the settings of a privileged namespace record.
    fn compare_privileged(&self, namespace: &Resource, before: Before) -> Option<NewEditors> {
        let cause = policy::raised_for(namespace).map(str::to_string);
        self.compare(&namespace.metadata.name, cause, before)
    }

    /// Returns the editors of a namespace who become root, if there are any.
    fn compare(&self, namespace: &Name, cause: Option<String>, before: Before) -> Option<NewEditors> {
        let mut editors = self.after.editors(namespace);
        if before == Before::Root && !editors.is_empty() {
            editors = &editors - &self.before.editors(namespace);
        }
        (!editors.is_empty()).then(|| NewEditors {
            namespace: namespace.clone(),
            cause,
            editors: editors.into_iter().collect(),
        })
    }
}

/// Fails if a namespace that no user has made privileged gets editors. The error names all such namespaces.
fn check_accepted(additions: &[NewEditors], alternative: &str) -> Result<(), ApiError> {
    let mut namespaces = Vec::new();
    let mut causes = Vec::new();
    let mut editors = BTreeSet::new();
    for addition in additions {
        if let Some(cause) = &addition.cause {
            namespaces.push(addition.namespace.to_string());
            causes.push(cause.clone());
            editors.extend(addition.editors.iter().cloned());
        }
    }
    let (object, name) = match namespaces.as_slice() {
        [] => return Ok(()),
        [namespace] => (format!("namespace {namespace}"), namespace.as_str()),
        _ => (format!("namespaces {}", policy::list(&namespaces)), "NAME"),
    };
    let reason = format!(
        "the host access of {} would make these editors root on every node: {}",
        policy::list(&causes),
        policy::list(&Vec::from_iter(editors))
    );
    Err(ApiError::denied(object, reason).hint(format!(
        "{alternative}; only if they may be root, run `gantry namespace update {name} --pod-security privileged`"
    )))
}

impl NewEditors {
    /// Adds a warning and an event.
    fn report(&self, decision: &mut Decision) {
        let namespace = &self.namespace;
        let object = ObjectRef::new(ObjectKind::Namespace, namespace);
        let editors = policy::list(&self.editors);
        let message = format!("is privileged, which makes its editors root on every node: {editors}");
        decision.warn_of_namespace(namespace, &format!("{object} {message}"));
        let event = NewEvent::new(object, EventKind::Warning, truncate(&message, MESSAGE_BYTES_MAX));
        decision.transaction.ops.push(Op::Record(event));
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::resource::{
        ANNOTATION_PRIVILEGED_FOR, NamespaceSpec, PodSecurityLevel, RoleBindingSpec, RoleRef, Spec, Subject,
    };
    use gantry_model::{Timestamp, Uid};
    use gantry_state::Outcome;

    use super::*;

    fn checked(state: &State, resource: &Resource) -> Result<Transaction, ApiError> {
        let mut decision = Decision::from(Transaction::new(Timestamp(1), vec![Op::put(resource.clone())]));
        check(state, &mut decision).map(|()| decision.transaction)
    }

    #[test]
    fn a_new_editor_conflicts_with_a_concurrent_raise_of_the_level() {
        let name = |text: &str| Name::new(text).expect("a valid name");
        let settings = NamespaceSpec {
            pod_security: Some(PodSecurityLevel::Privileged),
            ..NamespaceSpec::default()
        };
        let mut namespace = Resource::new(None, name("shop"), Spec::Namespace(settings));
        namespace.metadata.uid = Uid(1);
        let annotations = &mut namespace.metadata.annotations;
        annotations.insert(ANNOTATION_PRIVILEGED_FOR.to_string(), "service shop/web".to_string());
        let grant = RoleBindingSpec {
            role: RoleRef::ClusterRole(name("edit")),
            subjects: vec![Subject::User("alice".to_string())],
        };
        let mut binding = Resource::new(None, name("editors"), Spec::RoleBinding(grant));
        binding.metadata.uid = Uid(2);

        for [first, second] in [[&namespace, &binding], [&binding, &namespace]] {
            let mut state = State::default();
            let early = checked(&state, first).expect("the cluster is empty");
            let late = checked(&state, second).expect("the cluster is empty");
            assert!(matches!(state.apply(1, 1, &early).0, Outcome::Committed { .. }));
            assert!(matches!(state.apply(2, 1, &late).0, Outcome::Rejected(_)));
            let denial = checked(&state, second).expect_err("the retry sees the other write");
            assert!(denial.reason.ends_with("user alice"), "{denial}");
        }
    }

    #[test]
    fn a_service_account_with_host_access_makes_no_editor_root_unless_the_namespace_is_privileged() {
        let name = |text: &str| Name::new(text).expect("a valid name");
        let bind = |uid: u64, namespace: Option<&str>, role: &str, user: &str| {
            let grant = RoleBindingSpec {
                role: RoleRef::ClusterRole(name(role)),
                subjects: vec![Subject::User(user.to_string())],
            };
            let mut binding = Resource::new(namespace.map(name), name(role), Spec::RoleBinding(grant));
            binding.metadata.uid = Uid(uid);
            binding
        };
        let tools = |level: PodSecurityLevel| {
            let settings = NamespaceSpec {
                pod_security: Some(level),
                ..NamespaceSpec::default()
            };
            Resource::new(None, name("tools"), Spec::Namespace(settings))
        };
        let store = |state: &mut State, resource: &Resource| {
            let transaction = checked(state, resource).expect("it is allowed");
            let (outcome, _) = state.apply(state.revision() + 1, 1, &transaction);
            assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        };
        let assert_denied = |state: &State, resource: &Resource| {
            let denial = checked(state, resource).expect_err("alice would be root");
            assert_eq!(denial.object, "namespace tools");
            assert!(
                denial.reason.contains("tools:operator") && denial.reason.ends_with("user alice"),
                "{denial}"
            );
        };
        let operator = bind(1, None, "cluster-admin", "system:serviceaccount:tools:operator");
        let editor = bind(2, Some("tools"), "edit", "alice");

        for [first, second] in [[&operator, &editor], [&editor, &operator]] {
            let mut state = State::default();
            store(&mut state, &bind(3, Some("shop"), "edit", "bob"));
            store(&mut state, first);
            assert_denied(&state, second);
            store(&mut state, &tools(PodSecurityLevel::Privileged));
            store(&mut state, second);
            assert_denied(&state, &tools(PodSecurityLevel::Baseline));
        }
    }
}
