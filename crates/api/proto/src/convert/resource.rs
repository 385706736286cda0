//! Conversions between the messages of `gantry.api.v1` and model types.
//!
//! **Invariant:** an unknown enum value is an error, never a default, and the digest of a token is never encoded.
//! Out of scope: rules beyond the syntax of names and ids (`Resource::validate`).

use std::fmt::Display;
use std::str::FromStr;

use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::limits::{MESSAGE_BYTES_MAX, truncate};
use gantry_model::resource::{
    AccessTokenSpec, Expiry, Isolation, Kind, NamespaceSpec, ObjectMeta, OwnerKind, OwnerReference, PodSecurityLevel,
    Quota, Resource, RoleBindingSpec, RoleRef, RoleSpec, Rule, Spec, Subject, UserRef, UserSpec,
};
use gantry_model::{ApiError, ByteSize, MilliCpu, Name, Timestamp, Uid};

use super::{Convert, DecodeError, field};
use crate::api;

enumeration! { AuditOutcome => api::AuditOutcome { Allowed, Failed, Denied } }
enumeration! { PodSecurityLevel => api::PodSecurityLevel { Privileged, Baseline, Restricted } }

message! { AuditRecord => api::AuditRecord }
message! { Expiry => api::NamespaceExpiry }
message! { Isolation => api::Isolation }
message! { Quota => api::Quota }
message! { RoleSpec => api::Role }
message! { Rule => api::Rule }
message! { UserSpec => api::User }

/// The quotas in the message are not part of the settings; see [`api::Resource::quota`].
impl Convert<api::Namespace> for NamespaceSpec {
    fn to_proto(&self) -> api::Namespace {
        let Self {
            pod_security,
            allows_link_local,
            isolation,
            expiry,
        } = self;
        api::Namespace {
            pod_security: Convert::to_proto(pod_security),
            allows_link_local: *allows_link_local,
            isolation: Convert::to_proto(isolation),
            expiry: Convert::to_proto(expiry),
            quota: None,
            other_limits: Vec::new(),
        }
    }

    fn from_proto(message: api::Namespace) -> Result<Self, DecodeError> {
        Ok(Self {
            pod_security: field("pod_security", message.pod_security)?,
            allows_link_local: message.allows_link_local,
            isolation: field("isolation", message.isolation)?,
            expiry: field("expiry", message.expiry)?,
        })
    }
}

/// A namespace without a level of its own has the cluster's.
impl Convert<i32> for Option<PodSecurityLevel> {
    fn to_proto(&self) -> i32 {
        self.as_ref().map_or(0, Convert::<i32>::to_proto)
    }

    fn from_proto(number: i32) -> Result<Self, DecodeError> {
        (number != 0).then(|| PodSecurityLevel::from_proto(number)).transpose()
    }
}

impl api::Resource {
    /// Encodes a resource with its version, which is 0 if it is not stored or an update is unconditional.
    #[must_use]
    pub fn new(resource: &Resource, resource_version: u64) -> Self {
        Self {
            metadata: Some(api::ObjectMeta::new(&resource.metadata, resource_version)),
            spec: Some(encode_spec(&resource.spec)),
            service_status: None,
            endpoints: Vec::new(),
        }
    }

    /// Returns the quota of a namespace, which the model type does not hold; `None` if the message has none.
    #[must_use]
    pub fn quota(&self) -> Option<Quota> {
        let Some(api::resource::Spec::Namespace(namespace)) = &self.spec else {
            return None;
        };
        namespace.quota.as_ref().map(|quota| Quota {
            services: quota.services,
            replicas: quota.replicas,
            cpu: quota.cpu_millis.map(MilliCpu),
            memory: quota.memory_bytes.map(ByteSize),
        })
    }

    /// Returns the limits of a namespace that [`Self::quota`] does not show.
    #[must_use]
    pub fn other_limits(&self) -> &[api::QuotaLimit] {
        match &self.spec {
            Some(api::resource::Spec::Namespace(namespace)) => &namespace.other_limits,
            _ => &[],
        }
    }

    /// Sets the quota and the other limits of a namespace. Other kinds have neither.
    pub fn set_quotas(&mut self, quota: Quota, other_limits: Vec<api::QuotaLimit>) {
        if let Some(api::resource::Spec::Namespace(namespace)) = &mut self.spec {
            namespace.quota = Convert::to_proto(&quota);
            namespace.other_limits = other_limits;
        }
    }

    /// Returns the resource version, which the model type does not hold.
    #[must_use]
    pub fn resource_version(&self) -> u64 {
        self.metadata.as_ref().map_or(0, |metadata| metadata.resource_version)
    }
}

impl TryFrom<api::Resource> for Resource {
    type Error = ApiError;

    fn try_from(message: api::Resource) -> Result<Self, ApiError> {
        Ok(Self {
            metadata: ObjectMeta::try_from(message.metadata.ok_or_else(|| invalid("metadata", "is required"))?)?,
            spec: decode_spec(message.spec.ok_or_else(|| invalid("spec", "is required"))?)?,
        })
    }
}

impl From<Kind> for api::Kind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Namespace => Self::Namespace,
            Kind::User => Self::User,
            Kind::AccessToken => Self::AccessToken,
            Kind::Role => Self::Role,
            Kind::RoleBinding => Self::RoleBinding,
            Kind::Config => Self::Config,
            Kind::Secret => Self::Secret,
            Kind::Network => Self::Network,
            Kind::Volume => Self::Volume,
            Kind::Generic => Self::Generic,
            Kind::Frontend => Self::Frontend,
            Kind::Route => Self::Route,
            Kind::Gateway => Self::Gateway,
        }
    }
}

impl TryFrom<api::Kind> for Kind {
    type Error = ApiError;

    fn try_from(kind: api::Kind) -> Result<Self, ApiError> {
        let known = Self::ALL.into_iter().find(|known| api::Kind::from(*known) == kind);
        known.ok_or_else(|| invalid("kind", "is missing or unknown"))
    }
}

impl api::ObjectMeta {
    /// Encodes metadata with the object's version.
    #[must_use]
    pub fn new(metadata: &ObjectMeta, resource_version: u64) -> Self {
        Self {
            uid: metadata.uid.to_string(),
            namespace: metadata.namespace.as_ref().map(Name::to_string).unwrap_or_default(),
            name: metadata.name.to_string(),
            labels: metadata.labels.clone(),
            annotations: metadata.annotations.clone(),
            generation: metadata.generation,
            resource_version,
            owners: metadata.owners.iter().map(encode_owner).collect(),
            finalizers: metadata.finalizers.clone(),
            created_at_ms: metadata.created_at.0,
            deleted_at_ms: metadata.deleted_at.map(|at| at.0),
        }
    }
}

impl TryFrom<api::ObjectMeta> for ObjectMeta {
    type Error = ApiError;

    fn try_from(message: api::ObjectMeta) -> Result<Self, ApiError> {
        Ok(Self {
            uid: parse_optional("metadata.uid", &message.uid)?.unwrap_or(Uid(0)),
            namespace: parse_optional("metadata.namespace", &message.namespace)?,
            name: long_name("metadata.name", &message.name)?,
            labels: message.labels,
            annotations: message.annotations,
            generation: message.generation,
            owners: message.owners.iter().map(decode_owner).collect::<Result<_, _>>()?,
            finalizers: message.finalizers,
            created_at: Timestamp(message.created_at_ms),
            deleted_at: message.deleted_at_ms.map(Timestamp),
            document: Default::default(),
        })
    }
}

fn encode_owner(owner: &OwnerReference) -> api::OwnerReference {
    let (kind, generic_type): (api::Kind, Option<api::GenericType>) = match &owner.kind {
        OwnerKind::Service => (api::Kind::Service, None),
        OwnerKind::Node => (api::Kind::Node, None),
        OwnerKind::Resource(kind) => (api::Kind::from(*kind), None),
        OwnerKind::Generic(generic_type) => (api::Kind::Generic, Convert::to_proto(generic_type)),
    };
    api::OwnerReference {
        kind: kind.into(),
        name: owner.name.to_string(),
        uid: owner.uid.to_string(),
        generic_type,
    }
}

fn decode_owner(owner: &api::OwnerReference) -> Result<OwnerReference, ApiError> {
    let unsupported = |_| invalid("metadata.owners.kind", "is missing, or cannot own other objects");
    let kind = match (owner.kind(), owner.kind().generic_type(owner.generic_type.as_ref())?) {
        (_, Some(generic_type)) => OwnerKind::Generic(generic_type),
        (api::Kind::Service, None) => OwnerKind::Service,
        (api::Kind::Node, None) => OwnerKind::Node,
        (kind, None) => OwnerKind::Resource(Kind::try_from(kind).map_err(unsupported)?),
    };
    Ok(OwnerReference {
        kind,
        name: long_name("metadata.owners.name", &owner.name)?,
        uid: parse("metadata.owners.uid", &owner.uid)?,
    })
}

fn long_name(field: &str, text: &str) -> Result<Name, ApiError> {
    Name::long(text).map_err(|error| invalid(field, error))
}

fn encode_spec(spec: &Spec) -> api::resource::Spec {
    match spec {
        Spec::Namespace(namespace) => api::resource::Spec::Namespace(Convert::to_proto(namespace)),
        Spec::User(user) => api::resource::Spec::User(Convert::to_proto(user)),
        Spec::AccessToken(token) => api::resource::Spec::AccessToken(api::AccessToken {
            user: token.user.name.to_string(),
            user_uid: token.user.uid.to_string(),
            expires_at_ms: token.expires_at.0,
        }),
        Spec::Role(role) => api::resource::Spec::Role(Convert::to_proto(role)),
        Spec::RoleBinding(binding) => api::resource::Spec::RoleBinding(encode_binding(binding)),
        Spec::Config(config) => api::resource::Spec::Config(Convert::to_proto(config)),
        Spec::Secret(secret) => api::resource::Spec::Secret(Convert::to_proto(secret)),
        Spec::Network(network) => api::resource::Spec::Network(Convert::to_proto(network)),
        Spec::Volume(volume) => api::resource::Spec::Volume(Convert::to_proto(volume)),
        Spec::Generic(generic) => api::resource::Spec::Generic(Convert::to_proto(generic)),
        Spec::Frontend(frontend) => api::resource::Spec::Frontend(Convert::to_proto(frontend.as_ref())),
        Spec::Route(route) => api::resource::Spec::Route(Convert::to_proto(route.as_ref())),
        Spec::Gateway(gateway) => api::resource::Spec::Gateway(Convert::to_proto(gateway.as_ref())),
    }
}

fn decode_spec(message: api::resource::Spec) -> Result<Spec, ApiError> {
    Ok(match message {
        api::resource::Spec::Namespace(namespace) => Spec::Namespace(field("namespace", namespace)?),
        api::resource::Spec::User(user) => Spec::User(field("user", user)?),
        api::resource::Spec::AccessToken(token) => Spec::AccessToken(AccessTokenSpec {
            user: UserRef {
                name: parse("access_token.user", &token.user)?,
                uid: parse("access_token.user_uid", &token.user_uid)?,
            },
            secret_sha256: String::new(),
            expires_at: Timestamp(token.expires_at_ms),
            logouts: Default::default(),
        }),
        api::resource::Spec::Role(role) => Spec::Role(field("role", role)?),
        api::resource::Spec::RoleBinding(binding) => Spec::RoleBinding(decode_binding(binding)?),
        api::resource::Spec::Service(_)
        | api::resource::Spec::Replica(_)
        | api::resource::Spec::Revision(_)
        | api::resource::Spec::Node(_) => return Err(invalid("spec", "resources of this kind are read-only")),
        api::resource::Spec::Config(config) => Spec::Config(field("config", config)?),
        api::resource::Spec::Secret(secret) => Spec::Secret(field("secret", secret)?),
        api::resource::Spec::Network(network) => Spec::Network(field("network", network)?),
        api::resource::Spec::Volume(volume) => Spec::Volume(field("volume", volume)?),
        api::resource::Spec::Generic(generic) => Spec::Generic(field("generic", generic)?),
        api::resource::Spec::Frontend(frontend) => Spec::Frontend(Box::new(field("frontend", frontend)?)),
        api::resource::Spec::Route(route) => Spec::Route(Box::new(field("route", route)?)),
        api::resource::Spec::Gateway(gateway) => Spec::Gateway(Box::new(field("gateway", gateway)?)),
    })
}

fn encode_binding(binding: &RoleBindingSpec) -> api::RoleBinding {
    let mut users = Vec::new();
    let mut groups = Vec::new();
    for subject in &binding.subjects {
        match subject {
            Subject::User(name) => users.push(name.clone()),
            Subject::Group(name) => groups.push(name.clone()),
        }
    }
    let role_ref = Some(match &binding.role {
        RoleRef::Role(name) => api::role_binding::RoleRef::Role(name.to_string()),
        RoleRef::ClusterRole(name) => api::role_binding::RoleRef::ClusterRole(name.to_string()),
    });
    api::RoleBinding {
        users,
        groups,
        role_ref,
    }
}

fn decode_binding(message: api::RoleBinding) -> Result<RoleBindingSpec, ApiError> {
    let role = match &message.role_ref {
        Some(api::role_binding::RoleRef::Role(name)) => RoleRef::Role(long_name("role_binding.role", name)?),
        Some(api::role_binding::RoleRef::ClusterRole(name)) => {
            RoleRef::ClusterRole(long_name("role_binding.cluster_role", name)?)
        }
        None => return Err(invalid("role_binding", "requires role or cluster_role")),
    };
    let users = message.users.into_iter().map(Subject::User);
    let subjects = users.chain(message.groups.into_iter().map(Subject::Group)).collect();
    Ok(RoleBindingSpec { role, subjects })
}

fn parse<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<T, ApiError> {
    text.parse::<T>().map_err(|error| invalid(field, error))
}

fn parse_optional<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<Option<T>, ApiError> {
    (!text.is_empty()).then(|| parse(field, text)).transpose()
}

fn invalid(field: &str, reason: impl Display) -> ApiError {
    // Errors travel in gRPC trailers, which are small.
    ApiError::invalid(field, truncate(&reason.to_string(), MESSAGE_BYTES_MAX / 8))
}

#[cfg(test)]
mod tests {

    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).expect("valid name")
    }

    fn round_trip(spec: Spec) -> Spec {
        let resource = Resource::new(Some(name("team")), name("a"), spec);
        let message = api::Resource::new(&resource, 7);
        assert_eq!(message.resource_version(), 7);
        let decoded = Resource::try_from(message).expect("valid message");
        assert_eq!(decoded.metadata, resource.metadata);
        decoded.spec
    }

    #[test]
    fn resources_round_trip() {
        for spec in [
            Spec::Namespace(NamespaceSpec {
                allows_link_local: true,
                isolation: Some(Isolation::default()),
                expiry: Some(Box::new(Expiry {
                    lifetime: Expiry::LIFETIME_DEFAULT,
                    renewed_at: Timestamp(1),
                    rule: Some(name("pulls")),
                })),
                pod_security: Some(PodSecurityLevel::Restricted),
            }),
            Spec::User(UserSpec {
                groups: vec![name("dev")],
            }),
            Spec::Role(RoleSpec::from(vec![Rule::new(&["get"], &["services"])])),
            Spec::RoleBinding(RoleBindingSpec {
                role: RoleRef::ClusterRole(name("view")),
                subjects: vec![Subject::User("alice".to_string()), Subject::Group("dev".to_string())],
            }),
        ] {
            assert_eq!(round_trip(spec.clone()), spec);
        }
    }

    #[test]
    fn the_digest_of_a_token_is_not_encoded() {
        let token = |digest: &str| {
            Spec::AccessToken(AccessTokenSpec {
                user: UserRef {
                    name: name("alice"),
                    uid: Uid(3),
                },
                secret_sha256: digest.to_string(),
                expires_at: Timestamp(5),
                logouts: Default::default(),
            })
        };
        assert_eq!(round_trip(token("abc")), token(""));
    }

    #[test]
    fn an_unknown_security_level_is_rejected() {
        assert!(
            NamespaceSpec::from_proto(api::Namespace {
                pod_security: 9,
                ..api::Namespace::default()
            })
            .is_err()
        );
    }
}
