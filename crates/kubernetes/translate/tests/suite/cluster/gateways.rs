//! The Gateway API and Traefik's resources, with definitions that have no schema.
//! An object is addressed as `Kind/name` or `Kind/namespace/name`.

use std::sync::Arc;

use gantry_kube_objects::{Json, ResourceType, Status, custom, decode, strategy};
use gantry_kube_translate::gateway::Controller;
use gantry_kube_translate::{DeleteOptions, ObjectKey, uid, verbs};
use gantry_model::resource::{GATEWAY_API_GROUP, TRAEFIK_GROUP};
use gantry_pki::CertificateAuthority;
use gantry_state::{Object, Outcome};
use serde_json::{Value, json};

use super::{Cluster, TERM};

const KINDS: &str =
    "BackendTLSPolicy GRPCRoute Gateway GatewayClass HTTPRoute ListenerSet ReferenceGrant TCPRoute TLSRoute UDPRoute";

const TRAEFIK_KINDS: [&str; 3] = ["IngressRoute", "Middleware", "ServersTransport"];

/// The port of the servers.
const SERVER_PORTS: [u16; 1] = [7420];

impl Cluster {
    /// Starts a cluster with the definitions, whose node runs the ingress.
    pub fn with_gateway_api() -> Self {
        let mut cluster = Self::new();
        let mut node = cluster.state.nodes().next().expect("one node").clone();
        node.facts.ingress = vec![80, 443];
        cluster.store([Object::from(node)]);
        for definition in KINDS.split(' ').map(definition) {
            let name = format!("CustomResourceDefinition/{}", definition.text("metadata.name"));
            cluster.create(&name, definition);
        }
        cluster.restart_gateway_controller();
        cluster
    }

    /// Starts a cluster with Traefik's definitions.
    pub fn with_traefik_resources() -> Self {
        let mut cluster = Self::new();
        for definition in TRAEFIK_KINDS.map(definition) {
            let name = format!("CustomResourceDefinition/{}", definition.text("metadata.name"));
            cluster.create(&name, definition);
        }
        cluster
    }

    /// Starts a new controller, as a new leader does.
    pub fn restart_gateway_controller(&mut self) {
        self.gateways = Some(Controller::new(&self.state));
        self.settle();
    }

    pub fn gateway_evaluations(&self) -> u64 {
        self.gateways.as_ref().map_or(0, Controller::evaluations)
    }

    /// Creates an object, or replaces its spec.
    #[track_caller]
    pub fn set_spec(&mut self, object: &str, yaml: &str) {
        self.set_custom(object, "spec", yaml);
    }

    /// Replaces a field of an object, such as `spec` or `status`.
    #[track_caller]
    pub fn set_custom(&mut self, object: &str, field: &str, yaml: &str) {
        assert_eq!(self.try_set_custom(object, field, yaml), Ok(()), "{object}");
    }

    pub fn try_set_custom(&mut self, object: &str, field: &str, yaml: &str) -> Result<(), Status> {
        let (resource, key) = locate(object);
        let old = verbs::get(&self.state, &resource, &key).map(|found| found.value);
        let mut new = old.clone().unwrap_or_else(|| {
            let mut metadata = json!({"name": key.name, "uid": uid::generate(&self.env)});
            metadata.set_or_omit("namespace", key.namespace.as_str());
            json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": metadata})
        });
        new.set(field, decode::yaml(yaml.as_bytes()).expect("valid YAML").value);
        let subresource = if field == "status" { field } else { "" };
        strategy::prepare(&resource, subresource, old.as_ref(), &mut new);
        self.write("ConfigMap/custom", |write| {
            verbs::put(write, &resource, subresource, old.as_ref(), &new).map(drop)
        })
    }

    /// Like [`Self::set_spec`] twice, with the second write between the controller's decision on the first and its commit.
    pub fn race_gateway_controller(&mut self, object: &str, first: &str, second: &str) {
        self.gateways = None;
        self.set_spec(object, first);
        let mut controller = Controller::new(&self.state);
        let late = controller.step(&self.state, &self.env, &SERVER_PORTS);
        self.set_spec(object, second);
        let (outcome, _) = self
            .state
            .clone()
            .apply_or_reject(self.state.revision() + 1, TERM, &late);
        assert!(matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
        controller.retry();
        self.gateways = Some(controller);
        self.settle();
    }

    #[track_caller]
    pub fn get_custom(&self, object: &str) -> Value {
        let (resource, key) = locate(object);
        let found = verbs::get(&self.state, &resource, &key);
        found.expect("the object exists").value
    }

    #[track_caller]
    pub fn delete_custom(&mut self, object: &str) {
        let old = self.get_custom(object);
        let result = self.write("ConfigMap/custom", |write| {
            verbs::delete(write, &locate(object).0, &old, &DeleteOptions::default()).map(drop)
        });
        assert_eq!(result, Ok(()), "{object}");
    }

    /// Returns a new certificate and its key in PEM.
    pub fn certificate(&self) -> (String, String) {
        let authority = CertificateAuthority::generate("test", &self.env).expect("a key is generated");
        let root = authority.to_root();
        (root.certificate_pem, root.key_pem)
    }

    pub(super) fn control_gateways(&mut self) -> bool {
        let Some(controller) = self.gateways.as_mut().filter(|controller| controller.has_work()) else {
            return false;
        };
        let transaction = controller.step(&self.state, &self.env, &SERVER_PORTS);
        if !transaction.ops.is_empty() {
            self.commit(&transaction);
        }
        true
    }
}

fn definition(kind: &str) -> Value {
    let plural = match kind {
        "BackendTLSPolicy" => "backendtlspolicies".to_string(),
        "GatewayClass" => "gatewayclasses".to_string(),
        _ => format!("{}s", kind.to_lowercase()),
    };
    let group = if TRAEFIK_KINDS.contains(&kind) {
        TRAEFIK_GROUP
    } else {
        GATEWAY_API_GROUP
    };
    json!({
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group,
            "scope": if kind == "GatewayClass" { "Cluster" } else { "Namespaced" },
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}}],
        },
    })
}

fn locate(object: &str) -> (ResourceType, ObjectKey) {
    let (kind, name) = object.split_once('/').expect("Kind/name");
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    let resource = custom::types_of(&Arc::new(definition(kind))).remove(0);
    let key = ObjectKey::new(if resource.is_namespaced { namespace } else { "" }, name);
    (resource, key)
}
