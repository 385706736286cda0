//! Keeps the editors of a namespace from getting its host access unnoticed.
//!
//! **Invariant:** a namespace that became privileged by itself has no editors. For one that a user made privileged, each write that
//! adds an editor has a warning and an event.

use std::collections::BTreeSet;

use gantry_auth::Authorizer;
use gantry_leader::admission::{Decision, policy};
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::resource::{Kind, Resource};
use gantry_model::{ApiError, ErrorCode, Name};
use gantry_state::{EVENT_WARNING, NewEvent, Object, Op, Precondition, State};

/// The users and groups whom a write makes root on every node.
struct NewEditors {
    namespace: Name,
    /// Why the namespace is privileged, unless a user has set the level.
    cause: Option<String>,
    editors: Vec<String>,
}

/// Checks a decision that makes a namespace privileged or writes a role or binding, and makes it conflict with a concurrent one of
/// the other sort.
///
/// # Errors
/// [`ErrorCode::Denied`], naming the editors, if a namespace that no user has made privileged would have any.
pub(super) fn check(state: &State, decision: &mut Decision) -> Result<(), ApiError> {
    let written = written_resources(&decision.transaction.ops);
    let is_raised = |resource: &&Resource| {
        policy::is_privileged(resource) && !state.resource(&resource.key()).is_some_and(policy::is_privileged)
    };
    let is_grant = |resource: &&Resource| matches!(resource.kind(), Kind::Role | Kind::RoleBinding);
    let raised: Vec<&Resource> = written.iter().copied().filter(is_raised).collect();
    let grants: Vec<&Resource> = written.iter().copied().filter(is_grant).collect();
    let mut read_kinds = Vec::new();
    if !raised.is_empty() {
        read_kinds.extend([Kind::Role, Kind::RoleBinding]);
    }
    if !grants.is_empty() {
        read_kinds.push(Kind::Namespace);
    }
    if read_kinds.is_empty() {
        return Ok(());
    }
    let additions = new_editors(state, &raised, &grants);
    check_accepted(&additions, !grants.is_empty())?;
    for addition in additions {
        addition.report(decision);
    }
    let since = state.revision();
    let preconditions = read_kinds
        .into_iter()
        .map(|kind| Precondition::NoneWritten { kind, since });
    decision.transaction.require.extend(preconditions);
    Ok(())
}

fn written_resources(ops: &[Op]) -> Vec<&Resource> {
    let mut written: Vec<&Resource> = Vec::new();
    for op in ops {
        if let Op::Put(object) = op
            && let Object::Resource(resource) = object.as_ref()
        {
            written.push(resource);
        }
    }
    written
}

/// Returns the editors of the `raised` namespaces, and those whom `grants` add to the other privileged ones.
fn new_editors(state: &State, raised: &[&Resource], grants: &[&Resource]) -> Vec<NewEditors> {
    let replaced: BTreeSet<_> = grants.iter().map(|grant| grant.metadata.uid).collect();
    let kept = state.rbac().filter(|stored| !replaced.contains(&stored.metadata.uid));
    let before = Authorizer::new(state.rbac());
    let after = Authorizer::new(kept.chain(grants.iter().copied()));
    let mut additions = Vec::new();
    let mut compare = |namespace: &Resource, was_privileged: bool| {
        let name = &namespace.metadata.name;
        let mut editors = after.editors(name);
        if was_privileged && !editors.is_empty() {
            editors = &editors - &before.editors(name);
        }
        if !editors.is_empty() {
            additions.push(NewEditors {
                namespace: name.clone(),
                cause: policy::raised_for(namespace).map(str::to_string),
                editors: editors.into_iter().collect(),
            });
        }
    };
    for namespace in raised {
        compare(namespace, false);
    }
    if !grants.is_empty() {
        for namespace in state
            .resources(Kind::Namespace)
            .filter(|stored| policy::is_privileged(stored))
        {
            compare(namespace, true);
        }
    }
    additions
}

/// Fails if a namespace that no user has made privileged gets editors. The error names all such namespaces.
fn check_accepted(additions: &[NewEditors], is_grant: bool) -> Result<(), ApiError> {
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
    let causes = policy::list(&causes);
    let editors = policy::list(&Vec::from_iter(editors));
    let reason = format!("the host access of {causes} would make these editors root on every node: {editors}");
    let alternative = if is_grant {
        "grant the role only in other namespaces, with `-n NAMESPACE`"
    } else {
        "deploy it to a namespace without editors"
    };
    Err(ApiError::new(ErrorCode::Denied, object, reason).hint(format!(
        "{alternative}; only if they may be root, run `gantry namespace update {name} --pod-security privileged`"
    )))
}

impl NewEditors {
    /// Adds a warning and an event.
    fn report(&self, decision: &mut Decision) {
        let namespace = &self.namespace;
        let object = format!("namespace {namespace}");
        let editors = policy::list(&self.editors);
        let message = format!("is privileged, which makes its editors root on every node: {editors}");
        decision.warn_of_namespace(namespace, &format!("{object} {message}"));
        let event = NewEvent::new(object, EVENT_WARNING, truncate(&message, MESSAGE_BYTES_MAX));
        decision.transaction.ops.push(Op::Record(event));
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::resource::{
        ANNOTATION_PRIVILEGED_FOR, NamespaceSpec, PodSecurityLevel, RoleBindingSpec, RoleRef, Spec, Subject,
    };
    use gantry_model::{Timestamp, Uid};
    use gantry_state::{Outcome, Transaction};

    use super::*;

    fn checked(state: &State, resource: &Resource) -> Result<Transaction, ApiError> {
        let mut decision = Decision {
            transaction: Transaction::new(Timestamp(1), vec![Op::put(resource.clone())]),
            changes: Vec::new(),
        };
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
}
