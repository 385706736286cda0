//! The kinds and objects of the Gateway API, and the names of what is derived from them.

use std::fmt;
use std::hash::Hasher;

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::resource::{GATEWAY_API_GROUP, GenericType, Kind, OwnerKind, Resource, ResourceKey, Spec};
use gantry_model::{LONG_NAME_LENGTH_MAX, Name, Text, Timestamp};
use gantry_state::State;
use serde_json::Value;

use crate::{ObjectKey, document};

/// The `controllerName` of the classes that the ingress serves.
pub(super) const CONTROLLER: &str = "gantry.io/gateway";

/// A kind of the Gateway API. Each depends only on those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Type {
    ReferenceGrant,
    GatewayClass,
    ListenerSet,
    Gateway,
    BackendTlsPolicy,
    GrpcRoute,
    HttpRoute,
    TcpRoute,
    TlsRoute,
    UdpRoute,
}

/// The kinds with their names and plurals, in the order of [`Type`].
const TYPES: [(Type, &str, &str); 10] = [
    (Type::ReferenceGrant, "ReferenceGrant", "referencegrants"),
    (Type::GatewayClass, "GatewayClass", "gatewayclasses"),
    (Type::ListenerSet, "ListenerSet", "listenersets"),
    (Type::Gateway, "Gateway", "gateways"),
    (Type::BackendTlsPolicy, "BackendTLSPolicy", "backendtlspolicies"),
    (Type::GrpcRoute, "GRPCRoute", "grpcroutes"),
    (Type::HttpRoute, "HTTPRoute", "httproutes"),
    (Type::TcpRoute, "TCPRoute", "tcproutes"),
    (Type::TlsRoute, "TLSRoute", "tlsroutes"),
    (Type::UdpRoute, "UDPRoute", "udproutes"),
];

impl Type {
    pub(super) const fn name(self) -> &'static str {
        TYPES[self as usize].1
    }

    pub(super) const fn plural(self) -> &'static str {
        TYPES[self as usize].2
    }

    /// Returns the key of its CustomResourceDefinition.
    pub(super) fn definition(self) -> ResourceKey {
        let name = ObjectKey::new("", format!("{}.{GATEWAY_API_GROUP}", self.plural()));
        document::key_of(ResourceType::named(KubeKind::CustomResourceDefinition), &name)
    }

    fn stored_as(generic: &GenericType) -> Option<Self> {
        let mut types = TYPES.iter().filter(|_| generic.group.as_str() == GATEWAY_API_GROUP);
        types.find_map(|(kind, _, plural)| (*plural == generic.kind.as_str()).then_some(*kind))
    }

    /// Returns the kind of the Gateway API that a reference names.
    pub(super) fn referenced_by(reference: &Value, default: &str) -> Option<Self> {
        let group = text_or(reference, "group", GATEWAY_API_GROUP);
        let wanted = text_or(reference, "kind", default);
        let mut types = TYPES.iter().filter(|_| group == GATEWAY_API_GROUP);
        types.find_map(|(kind, name, _)| (*name == wanted).then_some(*kind))
    }
}

/// Returns whether the cluster defines a kind of the Gateway API. Otherwise the controller has nothing to do.
#[must_use]
pub fn is_installed(state: &State) -> bool {
    TYPES
        .iter()
        .any(|(kind, ..)| state.resource(&kind.definition()).is_some())
}

/// The name of an object of the Gateway API.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Subject {
    pub(super) kind: Type,
    /// Empty for a class.
    pub(super) namespace: Text,
    pub(super) name: Text,
}

impl Subject {
    pub(super) fn new(kind: Type, namespace: &str, name: &str) -> Self {
        Self {
            kind,
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// Returns the object that is stored under a key, if that is one of the Gateway API.
    pub(super) fn stored_at(key: &ResourceKey) -> Option<Self> {
        let kind = Type::stored_as(key.generic_type.as_ref()?)?;
        (key.namespace.is_empty() == (kind == Type::GatewayClass)).then(|| Self::new(kind, &key.namespace, &key.name))
    }

    /// Returns the object that a native gateway or route is derived from.
    pub(super) fn source_of(derived: &Resource) -> Option<Self> {
        let owner = derived.metadata.owners.first()?;
        let OwnerKind::Generic(generic) = &owner.kind else {
            return None;
        };
        let namespace = derived.metadata.namespace.as_ref()?.as_str();
        Some(Self::new(Type::stored_as(generic)?, namespace, owner.name.as_str()))
    }

    /// Returns the Gateway or ListenerSet that a parent reference of this object names.
    pub(super) fn parent(&self, reference: &Value) -> Option<Self> {
        let kind = Type::referenced_by(reference, Type::Gateway.name())?;
        let namespace = text_or(reference, "namespace", &self.namespace);
        matches!(kind, Type::Gateway | Type::ListenerSet).then(|| Self::new(kind, namespace, reference.text("name")))
    }

    pub(super) fn key(&self) -> ResourceKey {
        let generic = GenericType {
            group: GATEWAY_API_GROUP.into(),
            kind: self.kind.plural().into(),
        };
        ResourceKey::new(Kind::Generic, &self.namespace, &self.name).with_type(Some(generic))
    }

    /// Returns the key of the native gateway or route. A route's name starts with its kind and `_`, which no Kubernetes name contains.
    pub(super) fn derived_key(&self) -> ResourceKey {
        if self.kind == Type::Gateway {
            return ResourceKey::new(Kind::Gateway, &self.namespace, &self.name);
        }
        let mut name = format!("{}_{}", self.kind.name().to_lowercase(), self.name);
        if name.len() > LONG_NAME_LENGTH_MAX {
            let mut hasher = fnv::FnvHasher::default();
            hasher.write(name.as_bytes());
            name = format!("{name:.200}_{:016x}", hasher.finish());
        }
        ResourceKey::new(Kind::Route, &self.namespace, &name)
    }

    pub(super) fn load<'a>(&self, state: &'a State) -> Option<Document<'a>> {
        let stored = state.resource(&self.key())?;
        let Spec::Generic(generic) = &stored.spec else {
            return None;
        };
        let body = serde_json::from_slice(&generic.body.0).ok().filter(Value::is_object)?;
        Some(Document { stored, body })
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        write!(
            formatter,
            "{} {}{separator}{}",
            self.kind.name(),
            self.namespace,
            self.name
        )
    }
}

/// A stored object.
pub(super) struct Document<'a> {
    pub(super) stored: &'a Resource,
    /// The object without the metadata that `stored` has.
    pub(super) body: Value,
}

impl Document<'_> {
    pub(super) fn spec(&self) -> &Value {
        self.body.at("spec")
    }

    /// Returns the generation that clients see.
    pub(super) fn generation(&self) -> i64 {
        let stored = self.body.integer("metadata.generation").unwrap_or_default();
        stored.saturating_add(i64::from(self.stored.metadata.deleted_at.is_some()))
    }

    /// Returns the creation time in the whole seconds that clients see, since the API orders objects of equal age by name.
    pub(super) const fn created_at(&self) -> Timestamp {
        Timestamp(self.stored.metadata.created_at.0 / 1000 * 1000)
    }

    /// Returns the native resource that is derived from the object of `subject`.
    pub(super) fn derive(&self, subject: &Subject, spec: Spec) -> Resource {
        let metadata = &self.stored.metadata;
        let name = Name::long(subject.derived_key().name.as_str()).expect("a stored name with a prefix is valid");
        let mut derived = Resource::new(metadata.namespace.clone(), name, spec);
        derived.metadata.owners.push(document::as_owner(self.stored));
        derived.metadata.created_at = self.created_at();
        derived
    }
}

/// Returns the string at `path`, or the API's default for it.
pub(super) fn text_or<'a>(object: &'a Value, path: &str, default: &'a str) -> &'a str {
    object.at(path).as_str().unwrap_or(default)
}

/// Returns the integer at `path` if it fits the type.
pub(super) fn number<T: TryFrom<i64>>(object: &Value, path: &str) -> Option<T> {
    T::try_from(object.integer(path)?).ok()
}
