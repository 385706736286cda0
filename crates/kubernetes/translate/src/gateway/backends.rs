//! Resolves the backend references of a route.

use std::collections::{BTreeMap, BTreeSet};

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::spec::{BackendRef, BackendTls, Protocol, UpstreamProtocol, WeightedBackend};
use serde_json::Value;

use super::condition::Failure;
use super::policy::Policies;
use super::reader::{Input, Reader, core_kind};
use super::subject::{Type, number};
use crate::{ObjectKey, document};

pub(super) struct Backends<'a, 'r> {
    reader: &'a mut Reader<'r>,
    policies: &'a Policies,
    /// Whether the ingress sees the traffic unencrypted, so that BackendTLSPolicies apply.
    applies_policies: bool,
    /// The ports of the Services as they are written, so that each is read once.
    ports: BTreeMap<ObjectKey, Value>,
    /// The Services whose policies apply to the route.
    pub(super) services: BTreeSet<ObjectKey>,
    /// The first reference that is invalid.
    pub(super) unresolved: Option<Failure>,
}

impl<'a, 'r> Backends<'a, 'r> {
    pub(super) const fn new(reader: &'a mut Reader<'r>, policies: &'a Policies, applies_policies: bool) -> Self {
        Self {
            reader,
            policies,
            applies_policies,
            ports: BTreeMap::new(),
            services: BTreeSet::new(),
            unresolved: None,
        }
    }

    /// Returns the backend of a reference. It has no target if the reference is invalid.
    pub(super) fn resolve(&mut self, reference: &Value) -> WeightedBackend {
        let weight = number(reference, "weight").unwrap_or(1);
        match self.find(reference) {
            Ok(backend) => WeightedBackend { weight, ..backend },
            Err(failure) => {
                self.unresolved.get_or_insert(failure);
                WeightedBackend::invalid(weight)
            }
        }
    }

    fn find(&mut self, reference: &Value) -> Result<WeightedBackend, Failure> {
        let route = self.reader.subject;
        let kind = core_kind(reference, KubeKind::Service, &[KubeKind::Service])
            .map_err(|why| Failure::new("InvalidKind", why))?;
        let service = self.reader.target(reference, kind)?;
        let title = format!("Service {}/{}", service.namespace, service.name);
        let not_found = |why: &str| Failure::new("BackendNotFound", format!("{title} {why}"));
        if self.applies_policies {
            self.services.insert(service.clone());
        }
        let frontend = self
            .reader
            .frontend(&service)
            .ok_or_else(|| not_found("does not exist"))?;
        let port = number::<u16>(reference, "port").filter(|port| *port != 0);
        let port = port.ok_or_else(|| not_found("is named without a port"))?;
        let transport = match route.kind == Type::UdpRoute {
            true => Protocol::Udp,
            false => Protocol::Tcp,
        };
        let mut mappings = frontend.vip_ports.iter();
        let mapping = mappings.find(|mapping| (mapping.protocol, mapping.port) == (transport, port));
        if mapping.is_none() && !frontend.vip_ports.is_empty() {
            return Err(not_found(&format!("has no port {port}/{transport}")));
        }
        let mut backend = WeightedBackend::from(BackendRef {
            namespace: (service.namespace != route.namespace.as_str()).then(|| frontend.namespace.clone()),
            ..BackendRef::named(frontend.name.clone(), port)
        });
        backend.tls = self.tls(&service, mapping.and_then(|mapping| mapping.name.as_deref()))?;
        if !matches!(route.kind, Type::HttpRoute | Type::GrpcRoute) {
            return Ok(backend);
        }
        match self.app_protocol(service, port).as_str() {
            name @ ("https" | "kubernetes.io/wss") if backend.tls.is_none() => {
                let message = format!("port {port} of {title} has the appProtocol {name}: add a BackendTLSPolicy");
                return Err(Failure::new("UnsupportedProtocol", message));
            }
            "kubernetes.io/h2c" | "grpc" | "http2" => backend.protocol = UpstreamProtocol::H2c,
            _ if route.kind == Type::GrpcRoute => backend.protocol = UpstreamProtocol::H2c,
            _ => {}
        }
        Ok(backend)
    }

    fn tls(&mut self, service: &ObjectKey, port_name: Option<&str>) -> Result<Option<Box<BackendTls>>, Failure> {
        if !self.applies_policies {
            return Ok(None);
        }
        self.reader.inputs.insert(Input::Policies(service.clone()));
        let Some((name, policy)) = self.policies.of_port(service, port_name.unwrap_or_default()) else {
            return Ok(None);
        };
        match &policy.tls {
            Ok(tls) => Ok(Some(Box::new(tls.clone()))),
            Err(failure) => Err(Failure::new(
                "InvalidBackendTLSPolicy",
                format!("{name}: {}", failure.message),
            )),
        }
    }

    /// Returns the `appProtocol` of a TCP port in lower case.
    fn app_protocol(&mut self, service: ObjectKey, port: u16) -> String {
        let resource = ResourceType::named(KubeKind::Service);
        let ports = self.ports.entry(service).or_insert_with_key(|service| {
            let stored = self.reader.resource(document::key_of(resource, service));
            let written = stored.and_then(|stored| document::value_of(resource, stored).remove_at("spec.ports"));
            written.unwrap_or_default()
        });
        let mut ports = ports.items("").iter();
        let found = ports.find(|entry| number::<u16>(entry, "port") == Some(port) && entry.text("protocol") != "UDP");
        found.map_or_else(String::new, |entry| entry.text("appProtocol").to_lowercase())
    }
}
