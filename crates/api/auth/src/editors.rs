//! Finds the users and groups who control the workloads of a namespace. If it is privileged, they are root on every node.
//!
//! **Invariant:** each binding is judged by itself, so neither a revocation nor a change of a user's groups yields a new editor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use gantry_model::Name;
use gantry_model::resource::{API_GROUP, Rule, Subject};

use crate::{Attributes, Authorizer, GROUP_MASTERS, Scope, resource, verb};

/// The resources that decide what a workload runs, or lead into it: API groups with their resources.
const CONTROLLING_RESOURCES: [(&str, &str); 4] = [
    (
        API_GROUP,
        "builds configs images replicas/exec replicas/portforward secrets services",
    ),
    (
        "",
        "configmaps persistentvolumeclaims pods pods/attach pods/ephemeralcontainers pods/exec pods/portforward \
         replicationcontrollers secrets serviceaccounts serviceaccounts/token",
    ),
    ("apps", "daemonsets deployments replicasets statefulsets"),
    ("batch", "cronjobs jobs"),
];

/// The permissions of which an editor has at least one.
static CONTROLLING_PERMISSIONS: LazyLock<Vec<Attributes>> = LazyLock::new(|| {
    let mut permissions = Vec::new();
    for (api_group, resources) in CONTROLLING_RESOURCES {
        for resource in resources.split(' ') {
            for verb in [verb::CREATE, verb::UPDATE, verb::PATCH, verb::IMPERSONATE] {
                permissions.push(Attributes {
                    api_group: api_group.to_string(),
                    ..Attributes::new(verb, resource, Scope::Cluster)
                });
            }
        }
    }
    permissions
});

impl Authorizer<'_> {
    /// Returns who controls the workloads of a namespace without having host access, as `user NAME` or `group NAME`.
    ///
    /// A service account is not listed itself. It stands for the editors of its own namespace, who can act as it.
    #[must_use]
    pub fn editors(&self, namespace: &Name) -> BTreeSet<String> {
        let mut editors = BTreeSet::new();
        // `None` stands for the cluster-wide bindings.
        let mut pending = vec![None, Some(namespace.as_str())];
        let mut seen = BTreeSet::from([namespace.as_str()]);
        while let Some(scope) = pending.pop() {
            for &(bound_in, binding) in &self.bindings {
                if bound_in.map(Name::as_str) != scope {
                    continue;
                }
                let rules = self.role_rules(bound_in, &binding.role).unwrap_or_default();
                if !grants_control(&rules) || (bound_in.is_none() && grants_host_access(&rules)) {
                    continue;
                }
                for subject in &binding.subjects {
                    match account_namespace(subject) {
                        Some(other) if seen.insert(other) => pending.push(Some(other)),
                        Some(_) => {}
                        None => editors.extend(describe(subject)),
                    }
                }
            }
        }
        editors
    }

    /// Returns the namespaces with a service account that may use host access, each with one such subject. Their editors can act as
    /// that account, and are therefore root like those of a privileged namespace.
    #[must_use]
    pub fn namespaces_with_host_access(&self) -> BTreeMap<Name, String> {
        let mut namespaces = BTreeMap::new();
        for (_, binding) in self.bindings.iter().filter(|(bound_in, _)| bound_in.is_none()) {
            if !grants_host_access(&self.role_rules(None, &binding.role).unwrap_or_default()) {
                continue;
            }
            for subject in &binding.subjects {
                let namespace = account_namespace(subject).and_then(|namespace| Name::new(namespace).ok());
                let (Subject::User(name) | Subject::Group(name)) = subject;
                namespaces.extend(namespace.map(|namespace| (namespace, name.clone())));
            }
        }
        namespaces
    }
}

fn grants_control(rules: &[&Rule]) -> bool {
    rules.iter().any(|rule| {
        let mut permissions = CONTROLLING_PERMISSIONS.iter();
        permissions.any(|permission| permission.is_granted_for_some_name_by(rule))
    })
}

fn grants_host_access(rules: &[&Rule]) -> bool {
    let host_access = Attributes::new(verb::USE, resource::HOST_ACCESS, Scope::Cluster);
    rules.iter().any(|rule| host_access.is_granted_by(rule))
}

/// Returns the namespace of a service account, or of the group of a namespace's accounts.
fn account_namespace(subject: &Subject) -> Option<&str> {
    match subject {
        Subject::User(name) => Some(name.strip_prefix("system:serviceaccount:")?.split_once(':')?.0),
        Subject::Group(name) => name.strip_prefix("system:serviceaccounts:"),
    }
}

/// Returns `None` for a subject that has full access without a binding.
fn describe(subject: &Subject) -> Option<String> {
    match subject {
        Subject::User(name) => (!name.starts_with("admin:")).then(|| format!("user {name}")),
        Subject::Group(name) => (name != GROUP_MASTERS).then(|| format!("group {name}")),
    }
}
