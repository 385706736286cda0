//! The Services `default/kubernetes` and `kube-system/kube-dns`, with their Endpoints and EndpointSlices. Each has one address, which
//! every node translates: to a server, or to its own DNS server.

use std::net::Ipv4Addr;

use gantry_kube_objects::{Json, KubeKind, ResourceType};
use gantry_model::cluster_network::{API_ADDRESS, API_PORT, DNS_ADDRESS, DNS_NAMESPACE, DNS_PORT, DNS_SERVICE};
use gantry_state::State;
use serde_json::{Value, json};

use super::listed::LABEL_SERVICE_NAME;
use crate::{Object, ObjectKey, uid};

/// One of these Services.
#[derive(Debug)]
pub(super) struct BuiltIn {
    /// Distinguishes its uids.
    id: u64,
    namespace: &'static str,
    name: &'static str,
    labels: &'static [(&'static str, &'static str)],
    pub address: Ipv4Addr,
    /// The name, the protocol and the number of each port.
    ports: &'static [(&'static str, &'static str, u16)],
}

pub(super) static SERVICES: [BuiltIn; 2] = [
    BuiltIn {
        id: 0,
        namespace: "default",
        name: "kubernetes",
        labels: &[("component", "apiserver"), ("provider", "kubernetes")],
        address: API_ADDRESS,
        ports: &[("https", "TCP", API_PORT)],
    },
    BuiltIn {
        id: 1,
        namespace: DNS_NAMESPACE,
        name: DNS_SERVICE,
        labels: &[("k8s-app", DNS_SERVICE), ("kubernetes.io/cluster-service", "true")],
        address: DNS_ADDRESS,
        ports: &[("dns", "UDP", DNS_PORT), ("dns-tcp", "TCP", DNS_PORT)],
    },
];

impl BuiltIn {
    pub(super) fn named(key: &ObjectKey) -> Option<&'static Self> {
        let mut all = SERVICES.iter();
        all.find(|service| service.namespace == key.namespace && service.name == key.name)
    }

    pub(super) fn key(&self) -> ObjectKey {
        ObjectKey::new(self.namespace, self.name)
    }

    /// Returns the Service without its spec, and the ports for that.
    pub(super) fn service(&self, state: &State, resource: &ResourceType) -> (Object, Vec<Value>) {
        let mut object = self.object(state, resource);
        for (key, value) in self.labels {
            object.value.at_mut("metadata.labels")[*key] = (*value).into();
        }
        let ports = self.ports.iter();
        let ports = ports.map(
            |(name, protocol, port)| json!({"name": name, "protocol": protocol, "port": port, "targetPort": port}),
        );
        (object, ports.collect())
    }

    /// Returns its Endpoints or its EndpointSlice.
    pub(super) fn endpoints(&self, state: &State, resource: &ResourceType) -> Object {
        let mut object = self.object(state, resource);
        let value = &mut object.value;
        let address = self.address.to_string();
        let ports = self.ports.iter();
        let ports: Value = ports
            .map(|(name, protocol, port)| json!({"name": name, "port": port, "protocol": protocol}))
            .collect();
        if resource.built_in_kind() == KubeKind::Endpoints {
            value.set(
                "metadata.labels",
                json!({"endpointslice.kubernetes.io/skip-mirror": "true"}),
            );
            value.set("subsets", json!([{"addresses": [{"ip": address}], "ports": ports}]));
        } else {
            value.at_mut("metadata.labels")[LABEL_SERVICE_NAME] = self.name.into();
            value.set("addressType", "IPv4");
            value.set(
                "endpoints",
                json!([{"addresses": [address], "conditions": {"ready": true}}]),
            );
            value.set("ports", ports);
        }
        object
    }

    fn object(&self, state: &State, resource: &ResourceType) -> Object {
        let uid = uid::of_view(self.id, &resource.kind);
        let metadata = json!({"name": self.name, "namespace": self.namespace, "uid": uid});
        Object::constant(state, resource, metadata)
    }
}
