//! BackendTLSPolicies, which make the ingress connect to a Service with TLS.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::{Json, KubeKind};
use gantry_model::Timestamp;
use gantry_model::resource::GATEWAY_API_GROUP;
use gantry_model::spec::{BackendTls, BackendTrust, SubjectAltName};
use serde_json::{Value, json};

use super::batch::Batch;
use super::condition::{ACCEPTED, Condition, Failure, RESOLVED_REFS};
use super::index::Index;
use super::reader::{Reader, core_kind};
use super::subject::{Document, Subject, Type};
use crate::ObjectKey;

/// Maximum number of ancestors in a status, which the API sets.
const ANCESTORS_MAX: usize = 16;

/// The routes through which each Gateway sends traffic to each Service.
pub(super) type Uses = Index<(ObjectKey, Subject), Subject>;

/// A Service, and the name of one of its ports or else an empty one.
type Target = (ObjectKey, String);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Policy {
    created_at: Timestamp,
    targets: BTreeSet<Target>,
    pub(super) tls: Result<BackendTls, Failure>,
    unresolved: Option<Failure>,
    missing_target: Option<Failure>,
    ignored: Vec<String>,
}

impl Policy {
    pub(super) fn resolve(reader: &mut Reader<'_>, policy: &Document<'_>) -> Self {
        let mut targets = BTreeSet::new();
        let mut missing_target = None;
        for reference in policy.spec().items("targetRefs") {
            if let Err(why) = core_kind(reference, KubeKind::Service, &[KubeKind::Service]) {
                missing_target = Some(Failure::new("Invalid", why));
                continue;
            }
            let service = ObjectKey::new(reader.subject.namespace.as_str(), reference.text("name"));
            let section = reference.text("sectionName");
            let ports = reader.frontend(&service).map(|frontend| frontend.vip_ports);
            let mut names = ports.unwrap_or_default().iter().map(|port| port.name.as_deref());
            if !section.is_empty() && !names.any(|name| name == Some(section)) {
                let message = format!("Service {} has no port named {section:?}", service.name);
                missing_target = Some(Failure::new("TargetNotFound", message));
            }
            targets.insert((service, section.to_string()));
        }
        let validation = policy.spec().at("validation");
        let (ca, unresolved) = reader.authorities(validation.items("caCertificateRefs"), "InvalidKind");
        let trust = match (validation.text("wellKnownCACertificates"), &unresolved) {
            _ if !ca.is_empty() => Ok(BackendTrust::Pem(ca)),
            (_, Some(failure)) => Err(Failure::new("NoValidCACertificate", &failure.message)),
            ("System", None) => Ok(BackendTrust::System),
            (other, None) => Err(Failure::new(
                "Invalid",
                format!("unsupported wellKnownCACertificates {other:?}: expected System"),
            )),
        };
        let alt_name = |name: &Value| match name.text("type") {
            "URI" => SubjectAltName::Uri(name.text("uri").to_string()),
            _ => SubjectAltName::Dns(name.text("hostname").to_string()),
        };
        let tls = trust.map(|trust| BackendTls {
            server_name: Some(validation.text("hostname").to_string()),
            trust,
            subject_alt_names: validation.items("subjectAltNames").iter().map(alt_name).collect(),
            client_certificate: None,
        });
        let options = policy.spec().string_map("options").into_keys();
        Self {
            created_at: policy.created_at(),
            targets,
            tls,
            unresolved,
            missing_target,
            ignored: options.map(|key| format!("spec.options[{key}]")).collect(),
        }
    }

    fn services(&self) -> impl Iterator<Item = &ObjectKey> {
        self.targets.iter().map(|(service, _)| service)
    }
}

/// All policies.
#[derive(Debug, Default)]
pub(super) struct Policies {
    all: BTreeMap<Subject, Policy>,
    by_service: Index<ObjectKey, Subject>,
}

impl Policies {
    /// Replaces or removes a policy, and returns the Services that this affects.
    pub(super) fn set(&mut self, subject: &Subject, policy: Option<Policy>) -> Vec<ObjectKey> {
        if self.all.get(subject) == policy.as_ref() {
            return Vec::new();
        }
        let services: BTreeSet<ObjectKey> = policy.iter().flat_map(Policy::services).cloned().collect();
        let mut affected = self.by_service.set(subject, services.clone());
        affected.extend(services);
        self.all.remove(subject);
        self.all.extend(policy.map(|policy| (subject.clone(), policy)));
        affected
    }

    pub(super) fn of_service<'a>(&'a self, service: &ObjectKey) -> impl Iterator<Item = &'a Subject> + use<'a> {
        self.by_service.holders(service)
    }

    /// Returns the policy of a port: the oldest that names it, or else the oldest for the whole Service.
    pub(super) fn of_port(&self, service: &ObjectKey, name: &str) -> Option<(&Subject, &Policy)> {
        let oldest = |section: &str| self.oldest(&(service.clone(), section.to_string()));
        oldest(name).or_else(|| oldest(""))
    }

    fn oldest(&self, target: &Target) -> Option<(&Subject, &Policy)> {
        let policies = self
            .of_service(&target.0)
            .filter_map(|name| self.all.get_key_value(name));
        let matching = policies.filter(|(_, policy)| policy.targets.contains(target));
        matching.min_by_key(|(_, policy)| policy.created_at)
    }

    /// Writes the status of a policy for each Gateway that sends traffic to one of its Services.
    pub(super) fn report(&self, batch: &mut Batch<'_>, subject: &Subject, document: Document<'_>, uses: &Uses) {
        let Some(policy) = self.all.get(subject) else { return };
        let conflict = policy.targets.iter().find_map(|target| {
            let (winner, _) = self.oldest(target).filter(|(winner, _)| *winner != subject)?;
            let message = format!("the older {winner} applies to Service {}", target.0.name);
            Some(Failure::new("Conflicted", message))
        });
        let rejected = conflict.as_ref().or(policy.tls.as_ref().err());
        let conditions = vec![
            Condition::unless(ACCEPTED, rejected.or(policy.missing_target.as_ref())).ignoring(&policy.ignored),
            Condition::unless(RESOLVED_REFS, policy.unresolved.as_ref()),
        ];
        let mut gateways = BTreeSet::new();
        for service in policy.services() {
            let following = uses.keys_from((service.clone(), Subject::new(Type::Gateway, "", "")));
            gateways.extend(following.map_while(|(used, gateway)| (used == service).then_some(gateway)));
        }
        let ancestors = Vec::from_iter(gateways.into_iter().take(ANCESTORS_MAX).map(|gateway| {
            let reference = json!({
                "group": GATEWAY_API_GROUP,
                "kind": gateway.kind.name(),
                "namespace": gateway.namespace.as_str(),
                "name": gateway.name.as_str(),
            });
            (reference, conditions.clone())
        }));
        let old = document.body.items("status.ancestors");
        let mut entries = batch.stamp(&document).entries(old, "ancestorRef", &ancestors);
        entries.truncate(ANCESTORS_MAX.max(old.len()));
        if entries != old {
            batch.set_status(document, json!({"ancestors": entries}));
        }
    }
}
