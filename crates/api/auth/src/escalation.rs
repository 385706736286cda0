//! Prevents privilege escalation: a caller can only grant permissions that it has, unless it has `escalate` or `bind`.
//!
//! # Example
//!
//! alice has the role `admin` in the namespace `shop`, so she may write roles and bindings there.
//!
//! - She binds `edit` to bob in `shop`. The rules of `edit` are expanded into single permissions (one verb, group, resource and name
//!   each). She has all of them in `shop`, so the write is allowed.
//! - She binds `cluster-admin` to herself in `shop`. It grants the verb `*` on the resource `*`, and a wildcard is held only through
//!   a wildcard. The write is denied, and the error names that permission.
//! - She binds a role that does not exist yet. Another user could later create it with any rules, so the write is denied unless she has
//!   `bind` for that role.

use gantry_model::resource::{Kind, Resource, RoleBindingSpec, RoleRef, RoleSpec, Rule, Spec};
use gantry_model::{ApiError, Name};

use crate::authorizer::denied;
use crate::built_in::{DOCKER_SOCKET, KUBERNETES_STORE};
use crate::{Attributes, Authorizer, Principal, Scope, resource, verb};

/// The hint of a denial that names a permission which the written role or binding would grant.
const HINT_NOT_HELD: &str = "a user can only grant permissions that they have";

impl Authorizer<'_> {
    /// Checks that writing a validated resource grants nothing that the principal lacks. The permission for the write itself is
    /// checked separately.
    ///
    /// # Errors
    /// [`gantry_model::ErrorCode::Denied`], naming a permission that the principal lacks.
    pub fn check_escalation(&self, principal: &Principal, written: &Resource) -> Result<(), ApiError> {
        self.check_finalizers(principal, written)?;
        match &written.spec {
            Spec::Role(role) => self.check_role(principal, written, role),
            Spec::RoleBinding(binding) => self.check_binding(principal, written, binding),
            Spec::User(user) => {
                // A member gets every present and future binding of the group, so holding today's permissions is not enough.
                for group in &user.groups {
                    let bind = Attributes::new(verb::BIND, resource::GROUPS, Scope::Cluster).named(group.as_str());
                    self.authorize(principal, &bind)?;
                }
                Ok(())
            }
            Spec::Namespace(_)
            | Spec::AccessToken(_)
            | Spec::Config(_)
            | Spec::Secret(_)
            | Spec::Network(_)
            | Spec::Volume(_)
            | Spec::Generic(_)
            | Spec::Frontend(_)
            | Spec::Route(_)
            | Spec::Gateway(_) => Ok(()),
        }
    }

    /// Reserves finalizers on roles and bindings for those who may update them in all namespaces. A finalizer keeps a deleted grant
    /// in force, so the admin of a namespace could otherwise outlast their own removal.
    fn check_finalizers(&self, principal: &Principal, written: &Resource) -> Result<(), ApiError> {
        let is_grant = matches!(written.kind(), Kind::Role | Kind::RoleBinding);
        if !is_grant || written.metadata.finalizers.is_empty() {
            return Ok(());
        }
        let everywhere = Attributes {
            scope: Scope::Cluster,
            ..Attributes::of_key(verb::UPDATE, &written.key())
        };
        self.authorize(principal, &everywhere)
            .map_err(|denial| denial.hint("a finalizer would delay the revocation of a grant"))
    }

    /// Checks that the principal has `escalate` on the role, or all of its rules.
    fn check_role(&self, principal: &Principal, written: &Resource, role: &RoleSpec) -> Result<(), ApiError> {
        let escalate = Attributes::of_key(verb::ESCALATE, &written.key());
        if !role.aggregates.is_empty() {
            return self
                .authorize(principal, &escalate)
                .map_err(|denial| denial.hint("an aggregated role can get any rules"));
        }
        self.check_grant(principal, Some(role.rules.iter().collect()), &escalate)
    }

    /// Checks that the principal has `bind` on the role of a binding, or all of that role's rules where the binding applies.
    fn check_binding(
        &self,
        principal: &Principal,
        written: &Resource,
        binding: &RoleBindingSpec,
    ) -> Result<(), ApiError> {
        let namespace = written.metadata.namespace.as_ref();
        let scope = Scope::of(namespace.map_or("", Name::as_str));
        // A permission to bind a role by name must not extend to a cluster role of the same name, or the reverse.
        let plural = match binding.role {
            RoleRef::Role(_) => Kind::Role.plural(),
            RoleRef::ClusterRole(_) => resource::CLUSTER_ROLES,
        };
        let bind = Attributes::new(verb::BIND, plural, scope).named(binding.role.name().as_str());
        self.check_grant(principal, self.role_rules(namespace, &binding.role), &bind)
    }

    /// Checks that a principal who changes the owners of a resource may delete it, because the garbage collector then can.
    ///
    /// # Errors
    /// [`gantry_model::ErrorCode::Denied`], naming the permission.
    pub fn check_owners(&self, principal: &Principal, stored: &Resource, written: &Resource) -> Result<(), ApiError> {
        if stored.metadata.owners == written.metadata.owners {
            return Ok(());
        }
        let delete = Attributes::of_key(verb::DELETE, &stored.key());
        self.authorize(principal, &delete)
            .map_err(|denial| denial.hint("changing the owners of an object needs the permission to delete it"))
    }

    /// Checks that a principal who gives a container the Docker socket may itself read what the socket shows.
    ///
    /// # Errors
    /// [`gantry_model::ErrorCode::Denied`], naming a permission that the principal lacks.
    pub fn check_docker_socket(&self, principal: &Principal, namespace: &Name) -> Result<(), ApiError> {
        self.check_holds(principal, namespace, &DOCKER_SOCKET)
            .map_err(|denial| {
                denial.hint("the Docker socket has that permission: remove its mount, or ask for the role edit")
            })
    }

    /// Checks that a principal who gives a service a store in the Kubernetes API has the permissions of that store.
    ///
    /// # Errors
    /// [`gantry_model::ErrorCode::Denied`], naming a permission that the principal lacks.
    pub fn check_kubernetes_store(&self, principal: &Principal, namespace: &Name) -> Result<(), ApiError> {
        self.check_holds(principal, namespace, &KUBERNETES_STORE)
            .map_err(|denial| {
                denial
                    .hint("x-gantry.kubernetes_store grants that permission: remove the key, or ask for the role edit")
            })
    }

    /// Checks that the principal has every permission of `role` in a namespace.
    fn check_holds(&self, principal: &Principal, namespace: &Name, role: &RoleSpec) -> Result<(), ApiError> {
        let scope = Scope::of(namespace.as_str());
        for rule in &role.rules {
            for permission in expand(rule, &scope) {
                self.authorize(principal, &permission)?;
            }
        }
        Ok(())
    }

    /// Checks that the principal has `exemption`, or every permission of `role` in the same scope. A missing role could later be
    /// created with any rules, so it needs the exemption.
    fn check_grant(
        &self,
        principal: &Principal,
        role: Option<Vec<&Rule>>,
        exemption: &Attributes,
    ) -> Result<(), ApiError> {
        if self.allows(principal, exemption) {
            return Ok(());
        }
        let Some(role) = role else {
            return Err(denied(principal, exemption).hint("create the role first"));
        };
        let scope = &exemption.scope;
        // A binding in a namespace grants no paths.
        if *scope == Scope::Cluster {
            for rule in &role {
                self.check_paths(principal, rule)?;
            }
        }
        let held_rules = self.rules(principal, scope);
        for rule in role {
            for permission in expand(rule, scope) {
                if !held_rules.iter().any(|held| permission.is_granted_by(held)) {
                    return Err(denied(principal, &permission).hint(HINT_NOT_HELD));
                }
            }
        }
        Ok(())
    }

    /// Checks that the principal may use each method of a rule on each of its paths.
    fn check_paths(&self, principal: &Principal, rule: &Rule) -> Result<(), ApiError> {
        for path in &rule.non_resource_urls {
            for method in &rule.verbs {
                if !self.allows_path(principal, method, path) {
                    let reason = format!("permission denied: cannot {method} path {path}");
                    return Err(ApiError::denied(format!("user {}", principal.name), reason).hint(HINT_NOT_HELD));
                }
            }
        }
        Ok(())
    }
}

/// Returns every single permission that a rule grants. A wildcard stays a wildcard, and a rule for all names yields the empty name,
/// which a rule for some names does not grant.
fn expand(rule: &Rule, scope: &Scope) -> Vec<Attributes> {
    let unnamed = [String::new()];
    let names: &[String] = if rule.resource_names.is_empty() {
        &unnamed
    } else {
        &rule.resource_names
    };
    let mut permissions = Vec::new();
    for api_group in &rule.api_groups {
        for resource in &rule.resources {
            for verb in &rule.verbs {
                permissions.extend(names.iter().map(|name| Attributes {
                    api_group: api_group.clone(),
                    ..Attributes::new(verb, resource, scope.clone()).named(name)
                }));
            }
        }
    }
    permissions
}
