//! What a viewer and an editor get from the native API when they call it without the CLI.

use gantry_model::resource::{GatewaySpec, Listener, ListenerProtocol};
use gantry_proto::Convert;
use gantry_proto::api::resource::Spec;
use gantry_proto::api::{self, Kind};
use gantry_tests::Cluster;
use prost::Message;

use super::{SERVER, add_user, bearer_token, start};

const POLICY: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: no-aliases}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  validations: [{expression: '!has(object.spec.hostAliases)', message: has host aliases}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: no-aliases}
spec: {policyName: no-aliases, validationActions: [Deny]}
";

struct Caller<'a> {
    cluster: &'a Cluster,
    token: String,
}

impl<'a> Caller<'a> {
    fn add(cluster: &'a Cluster, name: &str, options: &str) -> Self {
        add_user(cluster, name, options);
        let token = bearer_token(cluster, name);
        Self { cluster, token }
    }

    /// Returns the response with its headers.
    fn call(&self, method: &str, message: &impl Message) -> String {
        let length = u32::try_from(message.encoded_len()).expect("a small message");
        let file = self.cluster.dir().join("request");
        let frame = [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat();
        std::fs::write(&file, frame).expect("the request can be written");
        let mut curl = self.cluster.lab.command("h1");
        curl.args(["curl", "-sSki", "--http2", "-m", "60", "--oauth2-bearer", &self.token]);
        curl.args(["-H", "content-type: application/grpc", "-H", "te: trailers"]);
        curl.args(["--data-binary", &format!("@{}", file.display())]);
        let output = curl.arg(format!("https://{SERVER}/gantry.api.v1.{method}")).output();
        let output = output.expect("curl runs");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    fn apply(&self, text: &str) -> String {
        let request = api::ManifestRequest {
            text: text.to_string(),
            namespace: "team".to_string(),
            variables: [("KEY".to_string(), "hunter2".to_string())].into(),
            ..Default::default()
        };
        self.call("Manifests/Apply", &request)
    }

    fn create(&self, spec: Spec) -> String {
        let metadata = api::ObjectMeta {
            namespace: "team".to_string(),
            name: "edge".to_string(),
            ..Default::default()
        };
        let resource = api::Resource {
            metadata: Some(metadata),
            spec: Some(spec),
            ..Default::default()
        };
        let request = api::WriteRequest {
            resource: Some(resource),
            dry_run: false,
        };
        self.call("Resources/Create", &request)
    }
}

fn editor(cluster: &Cluster) -> Caller<'_> {
    Caller::add(cluster, "erin", "--role edit -n team")
}

#[test]
fn a_viewer_reads_no_variable_in_an_ingress_rule() {
    let cluster = start(0);
    let rule = "{host: team.test, port: 80, request_headers: {set: {x-key: '${KEY}'}}}";
    let applied = editor(&cluster).apply(&format!(
        "services: {{web: {{image: app, x-gantry: {{ingress: {rule}}}}}}}"
    ));
    let viewer = Caller::add(&cluster, "victor", "--role view -n team");
    let request = api::ListRequest {
        kind: Kind::Route.into(),
        namespace: "team".to_string(),
        ..Default::default()
    };
    let routes = viewer.call("Resources/List", &request);
    assert!(routes.contains("x-key"), "{applied}\n{routes}");
    assert!(!routes.contains("hunter2"), "{routes}");
}

#[test]
fn an_editor_stores_no_route_of_the_gateway_api_natively() {
    let cluster = start(0);
    let route = api::GenericObject {
        generic_type: Some(api::GenericType {
            group: "gateway.networking.k8s.io".into(),
            kind: "httproutes".into(),
        }),
        body: "{}".into(),
    };
    let response = editor(&cluster).create(Spec::Generic(route));
    assert!(response.contains("grpc-status: 3"), "{response}");
    assert!(response.contains("Kubernetes"), "{response}");
}

#[test]
fn a_policy_sees_the_extra_hosts_of_a_compose_service() {
    let cluster = start(0);
    let installed = Caller::add(&cluster, "ada", "--role cluster-admin").apply(POLICY);
    let response = editor(&cluster).apply("services: {web: {image: app, extra_hosts: ['db:192.0.2.1']}}");
    assert!(response.contains("has host aliases"), "{installed}\n{response}");
}

#[test]
fn an_editor_creates_no_native_gateway() {
    let cluster = start(0);
    let gateway = GatewaySpec {
        listeners: vec![Listener::new("web", 8080, ListenerProtocol::Tcp)],
        ..GatewaySpec::default()
    };
    let response = editor(&cluster).create(Spec::Gateway(gateway.to_proto()));
    assert!(response.contains("grpc-status: 7"), "{response}");
}
