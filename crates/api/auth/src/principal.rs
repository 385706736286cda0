//! The authenticated caller.

use gantry_model::Name;
use gantry_model::resource::{Subject, UserSpec};

/// The group that is allowed everything, without a binding.
pub const GROUP_MASTERS: &str = "system:masters";

/// The group of all users. Bindings apply only to its members, so never to nodes or anonymous callers.
pub const GROUP_AUTHENTICATED: &str = "system:authenticated";

/// The group of the leader's tasks, which has the role `edit` in every namespace and nothing else.
pub(crate) const GROUP_TASKS: &str = "system:tasks";

/// The group of a service account that calls on behalf of a Docker socket. It may read the workloads of its own namespace.
pub const GROUP_DOCKER_SOCKETS: &str = "system:docker-sockets";

/// The group of the replicas of a service with `x-gantry.kubernetes_store`. They have a fixed role in their namespace, and no other.
pub const GROUP_KUBERNETES_STORES: &str = "system:kubernetes-stores";

/// What precedes the name of such a service in that of its account.
pub const STORE_ACCOUNT_PREFIX: &str = "store.";

/// A caller. Only the names of users contain no colon, so a user cannot be mistaken for another kind of caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    /// The name in bindings, audit records and events.
    pub name: String,
    /// The caller's groups.
    pub groups: Vec<String>,
}

impl Principal {
    /// A named user.
    #[must_use]
    pub fn user(name: &Name, spec: &UserSpec) -> Self {
        let groups = spec.groups.iter().map(Name::to_string);
        Self {
            name: name.to_string(),
            groups: groups.chain([GROUP_AUTHENTICATED.to_string()]).collect(),
        }
    }

    /// A caller for whom an outside issuer has vouched. The name and the groups have its prefix.
    #[must_use]
    pub fn external(name: &str, groups: &[String]) -> Self {
        Self {
            name: name.to_string(),
            groups: groups
                .iter()
                .cloned()
                .chain([GROUP_AUTHENTICATED.to_string()])
                .collect(),
        }
    }

    /// The holder of an admin certificate, by the name given at enrolment.
    #[must_use]
    pub fn admin(name: &str) -> Self {
        Self::new(format!("admin:{name}"), &[GROUP_MASTERS, GROUP_AUTHENTICATED])
    }

    /// A server.
    #[must_use]
    pub fn server(id: &str) -> Self {
        Self::new(format!("system:server:{id}"), &[GROUP_MASTERS])
    }

    /// A task of the leader that writes what follows from the objects of users. It has the permissions of an editor.
    #[must_use]
    pub fn task(name: &str) -> Self {
        Self::new(format!("system:{name}"), &[GROUP_TASKS])
    }

    /// An agent.
    #[must_use]
    pub fn node(id: &str) -> Self {
        Self::new(format!("system:node:{id}"), &[])
    }

    /// A caller without valid credentials.
    #[must_use]
    pub fn anonymous() -> Self {
        Self::new("system:anonymous".to_string(), &[])
    }

    fn new(name: String, groups: &[&str]) -> Self {
        let groups = groups.iter().map(ToString::to_string).collect();
        Self { name, groups }
    }

    /// Returns whether the caller is in the group.
    #[must_use]
    pub fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|own| own == group)
    }

    /// Returns the namespace of the Docker socket that calls; `None` for any other caller.
    #[must_use]
    pub fn docker_socket_namespace(&self) -> Option<&str> {
        let account = self.name.strip_prefix("system:serviceaccount:")?;
        self.is_in(GROUP_DOCKER_SOCKETS).then_some(account.split_once(':')?.0)
    }

    /// Returns the namespace and the name of the service whose replica calls as its store; `None` for any other caller.
    #[must_use]
    pub fn kubernetes_store(&self) -> Option<(&str, &str)> {
        let (namespace, account) = self.name.strip_prefix("system:serviceaccount:")?.split_once(':')?;
        let service = account.strip_prefix(STORE_ACCOUNT_PREFIX)?;
        self.is_in(GROUP_KUBERNETES_STORES).then_some((namespace, service))
    }

    /// Returns whether a subject of a binding names the principal or one of its groups.
    #[must_use]
    pub fn is(&self, subject: &Subject) -> bool {
        self.is_in(GROUP_AUTHENTICATED)
            && match subject {
                Subject::User(name) => *name == self.name,
                Subject::Group(group) => self.is_in(group),
            }
    }
}
