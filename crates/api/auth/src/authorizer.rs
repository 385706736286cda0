//! Decides requests against one snapshot of the roles and bindings.

use gantry_model::resource::{Kind, NAMESPACE_IMAGE_PREFIX, Resource, RoleBindingSpec, RoleRef, RoleSpec, Rule, Spec};
use gantry_model::{ApiError, ErrorCode, Name};

use crate::{Attributes, GROUP_MASTERS, Principal, Scope, built_in_role, resource};

/// The resources whose commands take a namespace.
const NAMESPACED: [&str; 10] = [
    resource::SERVICES,
    resource::REPLICAS,
    resource::CONFIGS,
    resource::SECRETS,
    resource::EVENTS,
    resource::AUDIT,
    Kind::Role.plural(),
    Kind::RoleBinding.plural(),
    Kind::Frontend.plural(),
    Kind::Route.plural(),
];

/// A view of the roles and bindings. Creating one takes time linear in their number.
#[derive(Debug, Default)]
pub struct Authorizer<'a> {
    roles: Vec<(Option<&'a Name>, &'a Name, &'a RoleSpec)>,
    bindings: Vec<(Option<&'a Name>, &'a RoleBindingSpec)>,
}

impl<'a> Authorizer<'a> {
    /// Collects the roles and bindings among `resources`.
    pub fn new(resources: impl IntoIterator<Item = &'a Resource>) -> Self {
        let mut authorizer = Self::default();
        for Resource { metadata, spec } in resources {
            let namespace = metadata.namespace.as_ref();
            match spec {
                Spec::Role(role) => authorizer.roles.push((namespace, &metadata.name, role)),
                Spec::RoleBinding(binding) => authorizer.bindings.push((namespace, binding)),
                _ => {}
            }
        }
        authorizer
    }

    /// Returns whether the principal has the permission.
    #[must_use]
    pub fn allows(&self, principal: &Principal, attributes: &Attributes) -> bool {
        if principal.is_in(GROUP_MASTERS) {
            return true;
        }
        let rules = self.rules(principal, &attributes.scope);
        rules.into_iter().any(|rule| attributes.is_granted_by(rule))
    }

    /// Checks that the principal has the permission.
    ///
    /// # Errors
    /// [`ErrorCode::Denied`], naming the missing permission.
    pub fn authorize(&self, principal: &Principal, attributes: &Attributes) -> Result<(), ApiError> {
        if self.allows(principal, attributes) {
            return Ok(());
        }
        let mut namespaces = self.namespaces(principal).into_iter();
        let allows_in = |namespace: &&Name| {
            let mut narrowed = attributes.clone();
            narrowed.scope = Scope::of(namespace.as_str());
            self.allows(principal, &narrowed)
        };
        Err(denied(principal, attributes).hint(hint(attributes, namespaces.find(allows_in))))
    }

    /// Returns the namespaces in which the principal has a binding, sorted.
    #[must_use]
    pub fn namespaces(&self, principal: &Principal) -> Vec<&'a Name> {
        let bindings = self.bindings.iter().filter(|(_, binding)| applies(binding, principal));
        let mut namespaces: Vec<&Name> = bindings.filter_map(|(namespace, _)| *namespace).collect();
        namespaces.sort();
        namespaces.dedup();
        namespaces
    }

    /// Returns the role that a binding in `namespace` refers to.
    #[must_use]
    pub fn role(&self, namespace: Option<&Name>, reference: &RoleRef) -> Option<&'a RoleSpec> {
        let (namespace, built_in) = match reference {
            RoleRef::Role(_) => (Some(namespace?), None),
            RoleRef::ClusterRole(name) => (None, built_in_role(name.as_str())),
        };
        if built_in.is_some() {
            return built_in;
        }
        let mut roles = self.roles.iter();
        let stored = roles.find(|(own, name, _)| *own == namespace && *name == reference.name());
        stored.map(|(_, _, role)| *role)
    }

    /// Returns the rules that the principal's bindings grant in `scope`.
    #[must_use]
    pub fn rules(&self, principal: &Principal, scope: &Scope) -> Vec<&'a Rule> {
        let mut rules = Vec::new();
        for &(namespace, binding) in &self.bindings {
            let is_in_scope = namespace.is_none_or(|own| match scope {
                Scope::Cluster => false,
                Scope::Namespace(requested) => own.as_str() == requested.as_str(),
                Scope::Shared => true,
            });
            if is_in_scope
                && applies(binding, principal)
                && let Some(role) = self.role(namespace, &binding.role)
            {
                rules.extend(&role.rules);
            }
        }
        rules
    }
}

fn applies(binding: &RoleBindingSpec, principal: &Principal) -> bool {
    binding.subjects.iter().any(|subject| principal.is(subject))
}

/// Returns what to do about a denied request. `allowed_in` is a namespace in which the user has the permission.
fn hint(attributes: &Attributes, allowed_in: Option<&Name>) -> String {
    let requested = attributes.resource.as_str();
    let parent = requested.split_once('/').map_or(requested, |(parent, _)| parent);
    match (requested, allowed_in) {
        (resource::NODES_PROXY, _) => {
            "this command requires access to nodes; for replicas, use `gantry ps`, `logs`, `exec` or `explain`"
                .to_string()
        }
        (resource::BUILDS, Some(namespace)) => format!("name the image {NAMESPACE_IMAGE_PREFIX}{namespace}/NAME"),
        (_, Some(namespace)) if NAMESPACED.contains(&parent) => format!("try `-n {namespace}`"),
        _ => "ask an admin for a role that allows it".to_string(),
    }
}

pub(crate) fn denied(principal: &Principal, attributes: &Attributes) -> ApiError {
    let reason = format!("permission denied: cannot {attributes}");
    ApiError::new(ErrorCode::Denied, format!("user {}", principal.name), reason)
}
