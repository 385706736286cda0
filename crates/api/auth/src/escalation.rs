//! Prevents privilege escalation: a caller can only grant permissions that it has, unless it has `escalate` or `bind`.

use gantry_model::resource::{Kind, Resource, RoleRef, Rule, Spec};
use gantry_model::{ApiError, Name};

use crate::authorizer::denied;
use crate::built_in::DOCKER_SOCKET;
use crate::{Attributes, Authorizer, Principal, Scope, resource, verb};

impl Authorizer<'_> {
    /// Checks that writing a validated resource grants nothing that the principal lacks. The permission for the write itself is
    /// checked separately.
    ///
    /// # Errors
    /// [`gantry_model::ErrorCode::Denied`], naming a permission that the principal lacks.
    pub fn check_escalation(&self, principal: &Principal, written: &Resource) -> Result<(), ApiError> {
        let namespace = written.metadata.namespace.as_ref();
        let scope = Scope::of(namespace.map_or("", Name::as_str));
        if matches!(written.kind(), Kind::Role | Kind::RoleBinding) && !written.metadata.finalizers.is_empty() {
            let everywhere = Attributes {
                scope: Scope::Cluster,
                ..Attributes::of_key(verb::UPDATE, &written.key())
            };
            let allowed = self.authorize(principal, &everywhere);
            allowed.map_err(|denial| denial.hint("a finalizer would delay the revocation of a grant"))?;
        }
        match &written.spec {
            Spec::Role(role) => {
                let escalate = Attributes::of_key(verb::ESCALATE, &written.key());
                if !role.aggregates.is_empty() {
                    let allowed = self.authorize(principal, &escalate);
                    return allowed.map_err(|denial| denial.hint("an aggregated role can get any rules"));
                }
                self.check_grant(principal, Some(role.rules.iter().collect()), &escalate)
            }
            Spec::RoleBinding(binding) => {
                // A permission to bind a role by name must not extend to a cluster role of the same name, or the reverse.
                let plural = match binding.role {
                    RoleRef::Role(_) => Kind::Role.plural(),
                    RoleRef::ClusterRole(_) => resource::CLUSTER_ROLES,
                };
                let bind = Attributes::new(verb::BIND, plural, scope).named(binding.role.name().as_str());
                self.check_grant(principal, self.role_rules(namespace, &binding.role), &bind)
            }
            Spec::User(user) => user.groups.iter().try_for_each(|group| {
                let bind = Attributes::new(verb::BIND, resource::GROUPS, Scope::Cluster);
                self.authorize(principal, &bind.named(group.as_str()))
            }),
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

    /// Checks that a principal who changes the owners of a resource may delete it, because the garbage collector then can.
    ///
    /// # Errors
    /// [`gantry_model::ErrorCode::Denied`], naming the permission.
    pub fn check_owners(&self, principal: &Principal, stored: &Resource, written: &Resource) -> Result<(), ApiError> {
        if stored.metadata.owners == written.metadata.owners {
            return Ok(());
        }
        let allowed = self.authorize(principal, &Attributes::of_key(verb::DELETE, &stored.key()));
        allowed.map_err(|denial| denial.hint("changing the owners of an object needs the permission to delete it"))
    }

    /// Checks that a principal who gives a container the Docker socket may itself read what the socket shows.
    ///
    /// # Errors
    /// [`gantry_model::ErrorCode::Denied`], naming a permission that the principal lacks.
    pub fn check_docker_socket(&self, principal: &Principal, namespace: &Name) -> Result<(), ApiError> {
        let scope = Scope::of(namespace.as_str());
        let mut granted = DOCKER_SOCKET.rules.iter().flat_map(|rule| expand(rule, &scope));
        let allowed = granted.try_for_each(|permission| self.authorize(principal, &permission));
        allowed.map_err(|denial| {
            denial.hint("the Docker socket has that permission: remove its mount, or ask for the role edit")
        })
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
        // A binding in a namespace grants no paths.
        for rule in role.iter().filter(|_| exemption.scope == Scope::Cluster) {
            self.check_paths(principal, rule)?;
        }
        let held = self.rules(principal, &exemption.scope);
        let mut granted = role.into_iter().flat_map(|rule| expand(rule, &exemption.scope));
        match granted.find(|permission| !held.iter().any(|rule| permission.is_granted_by(rule))) {
            Some(missing) => Err(denied(principal, &missing).hint("a user can only grant permissions that they have")),
            None => Ok(()),
        }
    }

    fn check_paths(&self, principal: &Principal, rule: &Rule) -> Result<(), ApiError> {
        for path in &rule.non_resource_urls {
            if let Some(method) = rule
                .verbs
                .iter()
                .find(|method| !self.allows_path(principal, method, path))
            {
                let reason = format!("permission denied: cannot {method} path {path}");
                let denial = ApiError::denied(format!("user {}", principal.name), reason);
                return Err(denial.hint("a user can only grant permissions that they have"));
            }
        }
        Ok(())
    }
}

/// Returns every single permission that a rule grants.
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
