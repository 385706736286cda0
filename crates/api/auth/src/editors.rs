//! Finds the users and groups who control the workloads of a namespace. If it is privileged, they are root on every node.
//!
//! **Invariant:** each binding is judged by itself, so neither a revocation nor a change of a user's groups yields a new editor.
//!
//! # Example
//!
//! In `shop`, the role `edit` is bound to alice and to the service account `ci/deployer`, and `view` to carol. In `ci`, `edit` is bound
//! to bob. Cluster-wide, `cluster-admin` is bound to dave. The editors of `shop` are:
//!
//! - alice, because `edit` can change what a workload runs;
//! - bob, because he can run a pod as `ci/deployer`, and so do whatever that account can;
//! - not carol, who can only read, and not dave, whose binding gives host access and thus makes him root anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use gantry_model::Name;
use gantry_model::resource::{API_GROUP, Rule, Subject};

use crate::authorizer::Binding;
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
        // The namespaces whose bindings are yet to be read. `None` stands for the cluster-wide bindings.
        let mut pending = vec![None, Some(namespace.as_str())];
        // The accounts of two namespaces can each be editors of the other.
        let mut seen = BTreeSet::from([namespace.as_str()]);
        while let Some(bound_in) = pending.pop() {
            for binding in &self.bindings {
                if binding.namespace.map(Name::as_str) != bound_in || !self.makes_editors(binding) {
                    continue;
                }
                for subject in &binding.spec.subjects {
                    let Some(home) = account_namespace(subject) else {
                        editors.extend(describe(subject));
                        continue;
                    };
                    if seen.insert(home) {
                        pending.push(Some(home));
                    }
                }
            }
        }
        editors
    }

    /// Returns whether a binding gives its subjects control of workloads, but no host access. Only a cluster-wide binding can give that.
    fn makes_editors(&self, binding: &Binding<'_>) -> bool {
        let rules = self.bound_rules(binding);
        let is_cluster_wide = binding.namespace.is_none();
        grants_control(&rules) && !(is_cluster_wide && grants_host_access(&rules))
    }

    /// Returns the namespaces with a service account that may use host access, each with one such subject. Their editors can act as
    /// that account, and are therefore root like those of a privileged namespace.
    #[must_use]
    pub fn namespaces_with_host_access(&self) -> BTreeMap<Name, String> {
        let mut namespaces = BTreeMap::new();
        for binding in &self.bindings {
            if binding.namespace.is_some() || !grants_host_access(&self.bound_rules(binding)) {
                continue;
            }
            for subject in &binding.spec.subjects {
                if let Some(home) = account_namespace(subject)
                    && let Ok(namespace) = Name::new(home)
                {
                    let (Subject::User(name) | Subject::Group(name)) = subject;
                    namespaces.insert(namespace, name.clone());
                }
            }
        }
        namespaces
    }
}

/// Returns whether the rules grant a controlling permission. One for a single name counts, because one workload is enough to be root.
fn grants_control(rules: &[&Rule]) -> bool {
    rules.iter().any(|rule| {
        CONTROLLING_PERMISSIONS
            .iter()
            .any(|permission| permission.is_granted_for_some_name_by(rule))
    })
}

fn grants_host_access(rules: &[&Rule]) -> bool {
    let host_access = Attributes::new(verb::USE, resource::HOST_ACCESS, Scope::Cluster);
    rules.iter().any(|rule| host_access.is_granted_by(rule))
}

/// Returns the namespace of a service account, or of the group of a namespace's accounts.
fn account_namespace(subject: &Subject) -> Option<&str> {
    match subject {
        Subject::User(name) => {
            let (namespace, _account) = name.strip_prefix("system:serviceaccount:")?.split_once(':')?;
            Some(namespace)
        }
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
