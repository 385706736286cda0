//! Reads what an object refers to, and records it.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use gantry_kube_objects::{Json, KubeKind};
use gantry_model::limits::STRING_BYTES_MAX;
use gantry_model::resource::{GATEWAY_API_GROUP, Isolation, Kind, LabelSelector, Resource, ResourceKey, SelectorError};
use gantry_model::spec::SecretRef;
use gantry_model::{Name, ServiceId, Text};
use gantry_pki::{Validity, certificates_der, private_key_der};
use gantry_state::{Frontend, State};
use serde_json::Value;

use super::condition::Failure;
use super::subject::{Subject, Type, text_or};
use crate::{ObjectKey, namespaces};

/// Something that the evaluation of an object can depend on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Input {
    Resource(ResourceKey),
    /// The ReferenceGrants of a namespace.
    Grants(Text),
    /// The existence and the ports of a frontend.
    Frontend(ObjectKey),
    /// The BackendTLSPolicies of a Service.
    Policies(ObjectKey),
    /// What a Gateway or ListenerSet lets attach.
    Parent(Subject),
    /// The ListenerSets that name a Gateway.
    Sets(Subject),
    /// The route, service or gateway that has a hostname.
    Holder(ServiceId),
    /// The Ingresses and services of a namespace that have rules.
    DefaultRules(Text),
    /// The pools, and which of their addresses are free.
    Addresses,
}

/// The specs of the ReferenceGrants.
pub(super) type Grants = BTreeMap<Subject, Value>;

/// The namespaces from which objects may attach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Namespaces {
    None,
    Only(Text),
    Selected(LabelSelector),
    All,
}

impl Namespaces {
    /// Reads the `namespaces` of `allowedRoutes` or `allowedListeners`. Fails if the selector is invalid.
    pub(super) fn of(owner: &Subject, namespaces: &Value, default: &str) -> Result<Self, SelectorError> {
        Ok(match text_or(namespaces, "from", default) {
            "All" => Self::All,
            "Same" => Self::Only(owner.namespace.clone()),
            "Selector" => Self::Selected(LabelSelector::from_json(namespaces.at("selector"))?),
            _ => Self::None,
        })
    }
}

/// The view of the state for the evaluation of one object.
pub(super) struct Reader<'a> {
    pub(super) state: &'a State,
    pub(super) subject: &'a Subject,
    pub(super) grants: &'a Grants,
    /// What has been read so far.
    pub(super) inputs: BTreeSet<Input>,
}

impl<'a> Reader<'a> {
    pub(super) fn resource(&mut self, key: ResourceKey) -> Option<&'a Resource> {
        let found = self.state.resource(&key);
        self.inputs.insert(Input::Resource(key));
        found
    }

    /// Returns what a namespace has been given, if it is isolated.
    pub(super) fn isolation(&mut self, namespace: &str) -> Option<&'a Isolation> {
        self.resource(ResourceKey::new(Kind::Namespace, "", namespace))?
            .isolation()
    }

    pub(super) fn frontend(&mut self, key: &ObjectKey) -> Option<Frontend<'a>> {
        self.inputs.insert(Input::Frontend(key.clone()));
        let namespace = Name::new(&key.namespace).ok()?;
        self.state.frontend_named(&namespace, &Name::new(&key.name).ok()?)
    }

    pub(super) fn is_among(&mut self, namespace: &str, allowed: &Namespaces) -> bool {
        match allowed {
            Namespaces::None => false,
            Namespaces::Only(only) => only.as_str() == namespace,
            Namespaces::Selected(selector) => {
                self.resource(ResourceKey::new(Kind::Namespace, "", namespace));
                selector.matches(&namespaces::labels(self.state, namespace))
            }
            Namespaces::All => true,
        }
    }

    /// Returns the object of the core group that a reference names. Fails if it is in another namespace, which does not grant that.
    pub(super) fn target(&mut self, reference: &Value, kind: KubeKind) -> Result<ObjectKey, Failure> {
        let subject = self.subject;
        let namespace = text_or(reference, "namespace", &subject.namespace);
        let name = reference.text("name");
        if namespace == subject.namespace.as_str() {
            return Ok(ObjectKey::new(namespace, name));
        }
        self.inputs.insert(Input::Grants(namespace.into()));
        let is_from = |from: &Value| {
            from.text("group") == GATEWAY_API_GROUP
                && from.text("kind") == subject.kind.name()
                && from.text("namespace") == subject.namespace.as_str()
        };
        let is_to = |to: &Value| to.text("group").is_empty() && to.kind() == kind && text_or(to, "name", name) == name;
        let following = self.grants.range(Subject::new(Type::ReferenceGrant, namespace, "")..);
        let mut grants = following.take_while(|(grant, _)| grant.namespace.as_str() == namespace);
        if grants.any(|(_, spec)| spec.items("from").iter().any(is_from) && spec.items("to").iter().any(is_to)) {
            return Ok(ObjectKey::new(namespace, name));
        }
        let message = format!(
            "{kind} {namespace}/{name} is in another namespace: create a ReferenceGrant there from {} in {}",
            subject.kind.name(),
            subject.namespace
        );
        Err(Failure::new("RefNotPermitted", message))
    }

    /// Returns the secret with a certificate and its key. `reason` is that of a failure, unless the reference is not permitted.
    pub(super) fn certificate(&mut self, reference: &Value, reason: &'static str) -> Result<SecretRef, Failure> {
        let kind =
            core_kind(reference, KubeKind::Secret, &[KubeKind::Secret]).map_err(|error| Failure::new(reason, error))?;
        let key = self.target(reference, kind)?;
        let invalid = |why: &str| Failure::new(reason, format!("Secret {}/{} {why}", key.namespace, key.name));
        let secret = self.resource(ResourceKey::new(Kind::Secret, &key.namespace, &key.name));
        let secret = secret.ok_or_else(|| invalid("does not exist"))?;
        Validity::from_pem(entry(secret, "tls.crt")).map_err(|_| invalid("has no certificate in tls.crt"))?;
        private_key_der(entry(secret, "tls.key")).map_err(|_| invalid("has no private key in tls.key"))?;
        // The listeners of a set are stored in the namespace of its Gateway.
        let is_foreign = self.subject.kind == Type::ListenerSet || key.namespace != self.subject.namespace.as_str();
        Ok(SecretRef {
            namespace: secret.metadata.namespace.clone().filter(|_| is_foreign),
            ..SecretRef::new(secret.metadata.name.clone())
        })
    }

    /// Returns the certificates in PEM of the valid references to CAs, and the failure of the first invalid one. `kind_reason` is that
    /// of an unsupported kind.
    pub(super) fn authorities(&mut self, references: &[Value], kind_reason: &'static str) -> (String, Option<Failure>) {
        let mut bundle = String::new();
        let mut first = None;
        for reference in references {
            match self.authority(reference, kind_reason, STRING_BYTES_MAX - bundle.len()) {
                Ok(pem) => bundle.push_str(&pem),
                Err(failure) => first = first.or(Some(failure)),
            }
        }
        (bundle, first)
    }

    fn authority(&mut self, reference: &Value, kind_reason: &'static str, room: usize) -> Result<String, Failure> {
        let kind = core_kind(reference, KubeKind::ConfigMap, &[KubeKind::ConfigMap, KubeKind::Secret]);
        let kind = kind.map_err(|error| Failure::new(kind_reason, error))?;
        let key = self.target(reference, kind)?;
        let invalid = |why: &str| {
            let message = format!("{kind} {}/{} {why}", key.namespace, key.name);
            Failure::new("InvalidCACertificateRef", message)
        };
        let stored_as = if kind == KubeKind::Secret {
            Kind::Secret
        } else {
            Kind::Config
        };
        let found = self.resource(ResourceKey::new(stored_as, &key.namespace, &key.name));
        let text = entry(found.ok_or_else(|| invalid("does not exist"))?, "ca.crt");
        let certificates = Validity::from_pem(text).and_then(|_| certificates_der(text));
        // Encoded again, because viewers can read what is derived, and the text may also hold a key.
        let mut pem = String::new();
        for certificate in certificates.map_err(|_| invalid("has no certificate in ca.crt"))? {
            pem.push_str("-----BEGIN CERTIFICATE-----\n");
            for line in certificate.chunks(48) {
                STANDARD.encode_string(line, &mut pem);
                pem.push('\n');
            }
            pem.push_str("-----END CERTIFICATE-----\n");
        }
        if pem.len() > room {
            return Err(invalid("exceeds the limit of 256 KiB of certificates"));
        }
        Ok(pem)
    }
}

/// The error for a reference to an object of the wrong kind.
#[derive(Debug, thiserror::Error)]
#[error("{name} has the unsupported kind {kind:?} of group {group:?}: refer to a {}", .supported.join(" or "))]
pub(super) struct UnsupportedKind {
    name: String,
    kind: String,
    group: String,
    supported: Vec<&'static str>,
}

/// Returns the kind of a reference. Fails unless it is one of `supported` in the core group.
pub(super) fn core_kind(
    reference: &Value,
    default: KubeKind,
    supported: &[KubeKind],
) -> Result<KubeKind, UnsupportedKind> {
    let name = text_or(reference, "kind", default.as_str());
    let kind = KubeKind::from_name(name);
    match reference.text("group") {
        "" if supported.contains(&kind) => Ok(kind),
        group => Err(UnsupportedKind {
            name: reference.text("name").to_string(),
            kind: name.to_string(),
            group: group.to_string(),
            supported: supported.iter().map(|kind| kind.as_str()).collect(),
        }),
    }
}

/// Returns a value of a config or secret; empty if it is missing or no text.
fn entry<'a>(resource: &'a Resource, key: &str) -> &'a str {
    let value = resource.data().and_then(|(_, object)| object.data.get(key));
    value
        .and_then(|value| std::str::from_utf8(&value.0).ok())
        .unwrap_or_default()
}
