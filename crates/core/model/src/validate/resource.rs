//! Validation of resources: their metadata and the spec of each kind.

use super::Violations;
use super::field::{Field, collect};
use super::frontend::check_frontend;
use super::ingress::{check_gateway, check_route};
use super::object::{check_data_key, check_labels};
use crate::limits::{CPU_MAX, IDENTIFIER_BYTES_MAX, RULES_MAX, SIZE_MAX};
use crate::resource::{
    API_GROUP, BUILT_IN_ROLES, DataObject, GenericType, Kind, ObjectMeta, OwnerKind, Quota, Resource, RoleBindingSpec,
    RoleRef, RoleSpec, Spec, Subject,
};
use crate::spec::DataKind;
use crate::{LONG_NAME_LENGTH_MAX, NAME_LENGTH_MAX, Uid};

/// Maximum size of a resource as JSON, without the values of a config or secret and the body of a generic resource.
const RESOURCE_BYTES_MAX: usize = 256 << 10;

/// Maximum size of the body of a generic resource, and of a document: etcd's default limit, which Kubernetes objects must meet.
const BODY_BYTES_MAX: usize = 3 << 19;

/// Maximum number of keys of a config or secret. Each can become a mount in a container.
const DATA_KEYS_MAX: usize = 256;

/// Names that have a special meaning in `--network`.
const RESERVED_NETWORKS: [&str; 5] = ["bridge", "container", "default", "host", "none"];

/// Maximum number of combinations that the rules of one role expand to. The escalation check visits each.
const PERMISSIONS_MAX: usize = 4096;

impl Quota {
    /// Checks that each limit is in range.
    ///
    /// # Errors
    /// The broken rules.
    pub fn validate(&self) -> Result<(), Violations> {
        collect(|root| {
            let at = root.key("quota");
            at.key("services").at_most(self.services, SIZE_MAX.0);
            at.key("replicas").at_most(self.replicas, SIZE_MAX.0);
            at.key("cpu").at_most(self.cpu, CPU_MAX);
            at.key("memory").size(self.memory);
        })
    }
}

impl Resource {
    /// Checks the metadata and the spec.
    ///
    /// # Errors
    /// The broken rules.
    pub fn validate(&self) -> Result<(), Violations> {
        collect(|root| self.check(root))
    }

    /// Like [`Resource::validate`], and checks that no immutable field differs from `stored`.
    ///
    /// # Errors
    /// The broken rules.
    pub fn validate_update(&self, stored: &Self) -> Result<(), Violations> {
        collect(|root| {
            self.check(root);
            let immutable = |spec: &str, field: &str| {
                let at = root.key(spec);
                at.key(field)
                    .reject_with("is immutable", "delete the resource and create it again");
            };
            match (&self.spec, &stored.spec) {
                (Spec::Namespace(new), Spec::Namespace(old)) if new.expiry.is_some() && new.expiry != old.expiry => {
                    root.key("namespace")
                        .key("expiry")
                        .reject("can only be kept or removed");
                }
                (Spec::RoleBinding(new), Spec::RoleBinding(old)) if new.role != old.role => {
                    immutable("role_binding", "role")
                }
                (Spec::Secret(new), Spec::Secret(old)) if new.data_type != old.data_type => {
                    immutable("secret", "data_type")
                }
                (Spec::Network(new), Spec::Network(old)) if new.internal != old.internal => {
                    immutable("network", "internal")
                }
                (Spec::Network(new), Spec::Network(old)) if new.subnet != old.subnet => immutable("network", "subnet"),
                _ => {}
            }
        })
    }

    fn check(&self, root: Field<'_>) {
        let at = root.key("metadata");
        let metadata = &self.metadata;
        check_metadata(at, metadata);
        check_for_kind(at, self);
        match &self.spec {
            Spec::Namespace(namespace) => {
                let at = root.key("namespace");
                check_isolation(at.key("isolation"), namespace);
            }
            Spec::User(user) => {
                root.key("user").key("groups").count(user.groups.len(), RULES_MAX);
            }
            Spec::AccessToken(token) => {
                if token.secret_sha256.len() != 64 {
                    root.key("access_token").reject("can only be created by CreateToken");
                }
            }
            Spec::Role(role) => {
                if metadata.namespace.is_none() && BUILT_IN_ROLES.contains(&metadata.name.as_str()) {
                    at.key("name").reject("is the name of a built-in role");
                }
                let has_paths = role.rules.iter().any(|rule| !rule.non_resource_urls.is_empty());
                if metadata.namespace.is_some() && (has_paths || !role.aggregates.is_empty()) {
                    root.key("role")
                        .reject("only a cluster role can have aggregates or non_resource_urls");
                }
                check_role(root.key("role"), role);
            }
            Spec::RoleBinding(binding) => check_binding(root.key("role_binding"), metadata, binding),
            Spec::Config(data) => check_data(root.key("config"), DataKind::Config, data),
            Spec::Secret(data) => check_data(root.key("secret"), DataKind::Secret, data),
            Spec::Network(network) => {
                if let Some(subnet) = network.subnet.filter(|subnet| !subnet.is_assignable()) {
                    root.key("network").key("subnet").reject_with(
                        format_args!("{subnet} is not a unicast network with a prefix length from 8 to 30"),
                        "use a private network, such as 172.28.0.0/24",
                    );
                }
                if RESERVED_NETWORKS.contains(&metadata.name.as_str()) {
                    at.key("name")
                        .reject_with("is a reserved name for --network", "choose another name");
                }
            }
            Spec::Frontend(frontend) => check_frontend(root.key("frontend"), frontend),
            Spec::Route(route) => check_route(root.key("route"), self, route),
            Spec::Gateway(gateway) => check_gateway(root.key("gateway"), self, gateway),
            Spec::Volume(_) => {
                let hint = "declare the volume in a service; it is created when a replica is placed";
                root.key("volume").reject_with("cannot be written directly", hint);
            }
            Spec::Generic(generic) => {
                let at = root.key("generic");
                check_generic_type(at.key("generic_type"), &generic.generic_type);
                at.key("body").length(generic.body.0.len(), BODY_BYTES_MAX);
            }
        }
        at.key("document").length(metadata.document.0.len(), BODY_BYTES_MAX);
        // The document is encoded in base64.
        let bytes_max = RESOURCE_BYTES_MAX + metadata.document.0.len().div_ceil(3) * 4;
        match self.kind() {
            Kind::Config | Kind::Secret | Kind::Generic => at.encoded(metadata, bytes_max),
            // It repeats the backends and filters of its source for each host and match.
            _ if self.is_derived() => root.encoded(self, BODY_BYTES_MAX),
            _ => root.encoded(self, bytes_max),
        }
    }
}

impl ObjectMeta {
    /// Checks the metadata of a service or node.
    ///
    /// # Errors
    /// The broken rules.
    pub fn validate(&self) -> Result<(), Violations> {
        collect(|root| {
            check_metadata(root.key("metadata"), self);
            root.key("metadata").encoded(self, RESOURCE_BYTES_MAX);
        })
    }
}

impl GenericType {
    /// Checks the type in a request.
    ///
    /// # Errors
    /// The broken rules.
    pub fn validate(&self) -> Result<(), Violations> {
        collect(|root| check_generic_type(root.key("generic_type"), self))
    }
}

fn check_metadata(at: Field<'_>, metadata: &ObjectMeta) {
    check_labels(at.key("labels"), &metadata.labels);
    check_labels(at.key("annotations"), &metadata.annotations);
    at.key("owners").list(&metadata.owners, RULES_MAX, |at, owner| {
        if owner.uid == Uid(0) {
            at.key("uid").reject("must be the uid of a stored object");
        }
        match &owner.kind {
            OwnerKind::Generic(generic_type) => check_generic_type(at.key("generic_type"), generic_type),
            OwnerKind::Resource(Kind::Volume | Kind::Generic) => at.key("kind").reject("cannot own other objects"),
            OwnerKind::Service | OwnerKind::Node | OwnerKind::Resource(_) => {}
        }
    });
    at.key("finalizers")
        .list(&metadata.finalizers, RULES_MAX, |at, text| at.identifier(text));
}

fn check_for_kind(at: Field<'_>, resource: &Resource) {
    let metadata = &resource.metadata;
    let kind = resource.kind();
    match metadata.namespace {
        Some(_) if !kind.is_namespaced() => at.key("namespace").reject("must be empty for this kind"),
        None if kind.requires_namespace() => at.key("namespace").reject("is required for this kind"),
        Some(_) | None => {}
    }
    // The names of the other kinds are DNS labels, or are referred to by short names.
    if !matches!(
        kind,
        Kind::Config | Kind::Secret | Kind::Generic | Kind::Role | Kind::RoleBinding
    ) && !resource.is_derived()
        && !matches!(&resource.spec, Spec::Route(route) if route.maintenance.is_some())
    {
        at.key("name").length(metadata.name.as_str().len(), NAME_LENGTH_MAX);
    }
    // No user may delay the revocation of a credential.
    if matches!(kind, Kind::User | Kind::AccessToken) && !metadata.finalizers.is_empty() {
        at.key("finalizers").reject("must be empty for this kind");
    }
    if kind == Kind::User && !metadata.owners.is_empty() {
        at.key("owners").reject("must be empty for this kind");
    }
}

fn check_data(at: Field<'_>, kind: DataKind, object: &DataObject) {
    let type_max = if kind == DataKind::Secret {
        IDENTIFIER_BYTES_MAX
    } else {
        0
    };
    at.key("data_type").length(object.data_type.len(), type_max);
    let at = at.key("data");
    if at.count(object.data.len(), DATA_KEYS_MAX) {
        for key in object.data.keys() {
            check_data_key(at.key(key), key);
        }
    }
    at.length(
        object.data.values().map(|value| value.0.len()).sum(),
        DataKind::BYTES_MAX,
    );
}

fn check_generic_type(at: Field<'_>, GenericType { group, kind }: &GenericType) {
    for (key, text) in [("group", group), ("kind", kind)] {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-".contains(&byte);
        if !text.bytes().all(is_allowed) {
            at.key(key).reject("must consist of a-z, 0-9, '.' and '-'");
        }
        at.key(key).length(text.len(), LONG_NAME_LENGTH_MAX);
    }
    if kind.is_empty() {
        at.key("kind").reject("must not be empty");
    }
    if group.as_str() == API_GROUP {
        at.key("group").reject("is reserved for Gantry's own kinds");
    }
}

fn check_role(at: Field<'_>, role: &RoleSpec) {
    let mut permissions = 0_usize;
    at.key("rules").list(&role.rules, RULES_MAX, |at, rule| {
        let required = [
            ("api_groups", &rule.api_groups),
            ("resources", &rule.resources),
            ("verbs", &rule.verbs),
        ];
        let mut combinations = rule.resource_names.len().max(1);
        for (key, items) in required {
            let is_needed = key == "verbs" || rule.non_resource_urls.is_empty();
            if items.is_empty() && is_needed {
                at.key(key).reject("must not be empty");
            } else if !items.is_empty() && !is_needed {
                at.key(key).reject("must be empty in a rule with non_resource_urls");
            }
            // The empty API group is the Kubernetes core group.
            at.key(key)
                .list(items, RULES_MAX, |at, text| at.length(text.len(), IDENTIFIER_BYTES_MAX));
            combinations = combinations.saturating_mul(items.len());
        }
        at.key("resource_names")
            .list(&rule.resource_names, RULES_MAX, |at, text| at.identifier(text));
        at.key("non_resource_urls")
            .list(&rule.non_resource_urls, RULES_MAX, |at, text| {
                at.length(text.len(), IDENTIFIER_BYTES_MAX)
            });
        let paths = rule.non_resource_urls.len().saturating_mul(rule.verbs.len());
        permissions = permissions.saturating_add(combinations).saturating_add(paths);
    });
    at.key("aggregates").list(&role.aggregates, RULES_MAX, |at, selector| {
        if let Err(error) = crate::resource::LabelSelector::parse(selector) {
            at.reject(error.reason);
        }
    });
    if permissions > PERMISSIONS_MAX {
        let reason = format!("{permissions} permissions exceed the limit of {PERMISSIONS_MAX}");
        at.key("rules").reject_with(reason, "split the role");
    }
}

fn check_binding(at: Field<'_>, metadata: &ObjectMeta, binding: &RoleBindingSpec) {
    if metadata.namespace.is_none() && matches!(binding.role, RoleRef::Role(_)) {
        at.key("role")
            .reject("a binding without a namespace must refer to a cluster role");
    }
    at.key("subjects").list(&binding.subjects, RULES_MAX, |at, subject| {
        let (Subject::User(name) | Subject::Group(name)) = subject;
        at.identifier(name);
    });
}

/// Maximum length of each list of an isolated namespace, all of which every node receives.
const ISOLATION_ENTRIES_MAX: usize = 256;

fn check_isolation(at: Field<'_>, namespace: &crate::resource::NamespaceSpec) {
    let Some(isolation) = &namespace.isolation else { return };
    if namespace.pod_security == Some(crate::resource::PodSecurityLevel::Privileged) {
        at.reject("cannot be combined with the Pod Security level privileged, which gives access to the nodes");
    }
    for (key, count) in [
        ("nodes", isolation.nodes.len()),
        ("hosts", isolation.hosts.len()),
        ("ports", isolation.ports.len()),
        ("allowed_addresses", isolation.allowed_addresses.len()),
        ("allowed_namespaces", isolation.allowed_namespaces.len()),
    ] {
        at.key(key).count(count, ISOLATION_ENTRIES_MAX);
    }
    if isolation.allowed_addresses.iter().any(|range| range.ipv4().is_none()) {
        at.key("allowed_addresses")
            .reject("must be IPv4, because an isolated namespace has no IPv6 access outside the cluster");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Name;
    use crate::resource::{Rule, UserSpec};

    fn name(text: &str) -> Name {
        Name::new(text).expect("valid name")
    }

    fn role(rule: Rule) -> Spec {
        Spec::Role(RoleSpec::from(vec![rule]))
    }

    fn binding(role: RoleRef) -> Spec {
        let subjects = vec![Subject::User("alice".to_string())];
        Spec::RoleBinding(RoleBindingSpec { role, subjects })
    }

    fn secret(key: &str) -> Spec {
        Spec::Secret(DataObject {
            data: std::sync::Arc::new([(key.to_string(), crate::Bytes64::default())].into()),
            ..DataObject::default()
        })
    }

    fn generic(group: &str, kind: &str) -> Spec {
        Spec::Generic(crate::resource::GenericObject {
            generic_type: GenericType {
                group: group.into(),
                kind: kind.into(),
            },
            body: crate::Bytes64::default(),
        })
    }

    #[test]
    fn only_some_kinds_have_long_names() {
        let long = Name::long("a".repeat(253)).expect("valid name");
        assert_eq!(
            Resource::new(Some(name("team")), long.clone(), secret("a")).validate(),
            Ok(())
        );
        assert!(
            Resource::new(None, long, Spec::User(UserSpec::default()))
                .validate()
                .is_err()
        );
    }

    #[test]
    fn invalid_resources_are_rejected_with_a_path() {
        let cases = [
            (Some("team"), "a", Spec::User(UserSpec::default()), "metadata.namespace"),
            (None, "view", role(Rule::new(&["get"], &["*"])), "metadata.name"),
            (None, "a", role(Rule::new(&[], &["*"])), "role.rules[0].verbs"),
            (None, "a", role(Rule::new(&["get"; 99], &["*"; 99])), "role.rules"),
            (None, "a", binding(RoleRef::Role(name("a"))), "role_binding.role"),
            (None, "a", secret("a"), "metadata.namespace"),
            (Some("team"), "a", secret("a/b"), "secret.data.a/b"),
            (Some("team"), "a", secret(".."), "secret.data[\"..\"]"),
            (None, "host", Spec::Network(Default::default()), "metadata.name"),
            (None, "a", generic("gantry", "services"), "generic.generic_type.group"),
            (None, "a", generic("", "*"), "generic.generic_type.kind"),
        ];
        for (namespace, text, spec, path) in cases {
            let resource = Resource::new(namespace.map(name), name(text), spec);
            let violations = resource.validate().expect_err(path);
            assert_eq!(violations.all()[0].path.to_string(), path);
        }
    }

    #[test]
    fn the_role_of_a_binding_is_immutable() {
        let bound = |role| Resource::new(None, name("a"), binding(RoleRef::ClusterRole(name(role))));
        assert_eq!(bound("view").validate_update(&bound("view")), Ok(()));
        assert!(bound("admin").validate_update(&bound("view")).is_err());
    }
}
