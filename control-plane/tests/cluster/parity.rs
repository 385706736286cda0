//! Asks the native, Kubernetes and Docker APIs for the same operations as each built-in role, and compares which they deny.
//!
//! `permissions` checks who is right. Most requests name a missing object, and count as allowed unless they are denied.

use gantry_model::resource::{GatewaySpec, Listener, ListenerProtocol};
use gantry_proto::Convert;
use gantry_proto::api::resource::Spec;
use gantry_proto::api::{self, Kind};
use prost::Message;
use tonic::Code;
use tonic::body::Body;
use tonic::codegen::http;

use crate::canaries::read;
use crate::client::{Client, binding, code, deletion, dry_run, is_denial, resource, role};
use crate::servers::Cluster;
use crate::service_resources::service;
use crate::services::{application, with_agents};

const SHOP: &str = "shop";
const MISSING: &str = "missing";

/// The native kinds with the paths of their equivalents. `NS` stands for the namespace.
const KINDS: &[(Kind, &str)] = &[
    (Kind::Service, "/apis/apps/v1/NS/deployments"),
    (Kind::Service, "/apis/apps/v1/NS/statefulsets"),
    (Kind::Service, "/apis/apps/v1/NS/daemonsets"),
    (Kind::Service, "/apis/batch/v1/NS/jobs"),
    (Kind::Service, "/apis/batch/v1/NS/cronjobs"),
    (Kind::Revision, "/apis/apps/v1/NS/controllerrevisions"),
    (Kind::Replica, "/api/v1/NS/pods"),
    (Kind::Config, "/api/v1/NS/configmaps"),
    (Kind::Secret, "/api/v1/NS/secrets"),
    (Kind::Volume, "/api/v1/NS/persistentvolumeclaims"),
    (Kind::Frontend, "/api/v1/NS/services"),
    (Kind::Route, "/apis/networking.k8s.io/v1/NS/ingresses"),
    (Kind::Route, "/apis/gateway.networking.k8s.io/v1/NS/httproutes"),
    (Kind::Gateway, "/apis/gateway.networking.k8s.io/v1/NS/gateways"),
    (Kind::Role, "/apis/rbac.authorization.k8s.io/v1/NS/roles"),
    (Kind::RoleBinding, "/apis/rbac.authorization.k8s.io/v1/NS/rolebindings"),
    (Kind::Role, "/apis/rbac.authorization.k8s.io/v1/clusterroles"),
    (
        Kind::RoleBinding,
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
    ),
    (Kind::Namespace, "/api/v1/namespaces"),
    (Kind::Node, "/api/v1/nodes"),
];

/// One operation in the APIs that have it.
struct Operation {
    name: String,
    /// The gRPC method below `gantry.api.v1`, and its message.
    native: (&'static str, Vec<u8>),
    /// `METHOD PATH`.
    kubernetes: Option<String>,
    docker: Option<String>,
}

impl Operation {
    fn new(name: impl Into<String>, method: &'static str, message: &impl Message) -> Self {
        Self {
            name: name.into(),
            native: (method, message.encode_to_vec()),
            kubernetes: None,
            docker: None,
        }
    }

    fn kubernetes(mut self, request: &str) -> Self {
        self.kubernetes = Some(request.replace("NS", "namespaces/shop"));
        self
    }

    fn docker(mut self, request: &str) -> Self {
        self.docker = Some(request.to_string());
        self
    }

    /// Returns whether each API allows it.
    async fn answers(&self, client: &Client) -> Vec<(&'static str, bool)> {
        let (method, message) = &self.native;
        let status = client.call(&format!("/gantry.api.v1.{method}"), message).await;
        assert_ne!(status.code(), Code::Unimplemented, "{method}");
        let mut answers = vec![("native", !is_denial(status.code()))];
        if let Some((method, path)) = self.kubernetes.as_ref().and_then(|request| request.split_once(' ')) {
            let request = http::Request::builder().method(method).uri(path);
            let response = client.send(request, Body::empty()).await;
            answers.push(("Kubernetes", response.status() != 403));
        }
        if let Some((method, path)) = self.docker.as_ref().and_then(|request| request.split_once(' ')) {
            let (status, body) = client.docker(SHOP, method, path).await;
            assert_ne!(status, 404, "{path}: {body}");
            answers.push(("Docker", status != 403));
        }
        answers
    }
}

/// Returns a resource of a kind that clients can write.
fn writable(kind: Kind, namespace: &str) -> Option<api::Resource> {
    let spec = match kind {
        Kind::Service => return Some(service(namespace, MISSING, 0)),
        Kind::Role => return Some(role(namespace, MISSING, &["get"], &["services"])),
        Kind::RoleBinding => return Some(binding(namespace, MISSING, "view", &["nobody"])),
        Kind::Config => Spec::Config(Default::default()),
        Kind::Secret => Spec::Secret(Default::default()),
        Kind::Frontend => Spec::Frontend(Default::default()),
        Kind::Route => Spec::Route(Default::default()),
        Kind::Gateway => Spec::Gateway(Default::default()),
        Kind::Namespace => Spec::Namespace(Default::default()),
        Kind::Revision | Kind::Replica | Kind::Volume | Kind::Node => return None,
        // Kubernetes has no equivalent.
        Kind::Unspecified | Kind::User | Kind::AccessToken | Kind::Network | Kind::Generic => return None,
    };
    Some(resource(namespace, MISSING, spec))
}

fn of_kind(kind: Kind, path: &str) -> Vec<Operation> {
    let namespace = if path.contains("/NS/") { SHOP } else { "" };
    let plural = path.rsplit('/').next().expect("a resource");
    let get = api::GetRequest {
        kind: kind.into(),
        namespace: namespace.into(),
        name: MISSING.into(),
        ..Default::default()
    };
    let list = api::ListRequest {
        kind: kind.into(),
        namespace: namespace.into(),
        ..Default::default()
    };
    let named = |method: &str| format!("{method} {path}/{MISSING}");
    let mut all = vec![
        Operation::new(format!("read {plural} by name"), "Resources/Get", &get).kubernetes(&named("GET")),
        Operation::new(format!("read {plural}"), "Resources/List", &list).kubernetes(&format!("GET {path}")),
    ];
    let written = writable(kind, namespace).map(dry_run);
    if written.is_some() || kind == Kind::Volume {
        let delete = deletion(kind, namespace, MISSING);
        all.push(Operation::new(format!("delete {plural}"), "Resources/Delete", &delete).kubernetes(&named("DELETE")));
    }
    if let Some(write) = written {
        let post = format!("POST {path}");
        all.push(Operation::new(format!("create {plural}"), "Resources/Create", &write).kubernetes(&post));
        all.push(Operation::new(format!("update {plural}"), "Resources/Update", &write).kubernetes(&named("PUT")));
    }
    all
}

/// The operations on a replica. Docker's API looks the container up before it calls, so it needs one that exists.
fn of_replicas(container: &str) -> Vec<Operation> {
    let pod = |method: &str, subresource: &str| format!("{method} /api/v1/NS/pods/{MISSING}{subresource}");
    let docker = |method: &str, action: &str| format!("{method} /containers/{container}/{action}");
    // The requests for services and replicas start with the same two fields.
    let service = api::ServiceRequest {
        namespace: SHOP.into(),
        service: MISSING.into(),
        ..Default::default()
    };
    let logs = api::LogsRequest {
        namespace: SHOP.into(),
        replica: MISSING.into(),
        ..Default::default()
    };
    let exec = api::ExecInput {
        input: Some(api::exec_input::Input::Start(api::ExecStart {
            namespace: SHOP.into(),
            replica: MISSING.into(),
            ..Default::default()
        })),
    };
    let forward = api::PortForwardInput {
        input: Some(api::port_forward_input::Input::Start(api::PortForwardStart {
            namespace: SHOP.into(),
            replica: MISSING.into(),
            ..Default::default()
        })),
    };
    let events = api::EventsRequest {
        namespace: SHOP.into(),
        ..Default::default()
    };
    vec![
        Operation::new("inspect", "Cluster/FindReplicas", &service)
            .kubernetes(&pod("GET", ""))
            .docker(&docker("GET", "json")),
        Operation::new("logs", "Cluster/Logs", &logs)
            .kubernetes(&pod("GET", "/log"))
            .docker(&docker("GET", "logs?stdout=1")),
        Operation::new("exec", "Cluster/Exec", &exec)
            .kubernetes(&pod("POST", "/exec"))
            .docker(&docker("POST", "exec")),
        Operation::new("copy", "Cluster/Exec", &exec)
            .kubernetes(&pod("GET", "/exec"))
            .docker(&docker("GET", "archive?path=/etc")),
        Operation::new("list processes", "Cluster/Exec", &exec).docker(&docker("GET", "top")),
        Operation::new("forward", "Cluster/PortForward", &forward).kubernetes(&pod("POST", "/portforward")),
        Operation::new("kill", "Cluster/ControlReplica", &service)
            .kubernetes(&pod("DELETE", ""))
            .docker(&docker("POST", "kill")),
        Operation::new("scale", "Cluster/ScaleService", &service)
            .kubernetes(&format!("PUT /apis/apps/v1/NS/deployments/{MISSING}/scale")),
        Operation::new("restart", "Cluster/RestartService", &service)
            .kubernetes(&format!("PATCH /apis/apps/v1/NS/deployments/{MISSING}")),
        Operation::new("read events", "Cluster/ListEvents", &events).kubernetes("GET /api/v1/NS/events"),
        Operation::new("use a node", "Engine/ListContainers", &api::Empty {})
            .kubernetes(&format!("GET /api/v1/nodes/{MISSING}/proxy/pods")),
    ]
}

/// Returns whether a line of `differences.txt` names an operation and a role.
fn covers(line: &str, operation: &str, role: &str) -> bool {
    let [start, roles, _reason] = Vec::from_iter(line.split(" | "))[..] else {
        panic!("invalid line '{line}'");
    };
    operation.starts_with(start) && roles.split(' ').any(|listed| listed == role)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_role_gets_the_same_answers_from_all_apis() {
    let (cluster, _agents) = with_agents(1, 1).await;
    cluster.apply(&application(1, "app:v1")).await.expect("applied");
    cluster.ready(1).await;
    let (_, listed) = cluster.admin().docker(SHOP, "GET", "/containers/json?all=1").await;
    let listed: serde_json::Value = serde_json::from_str(&listed).expect("a list");
    let mut operations = of_replicas(listed[0]["Id"].as_str().expect("a container"));
    operations.extend(KINDS.iter().flat_map(|(kind, path)| of_kind(*kind, path)));
    let listed = read("tests/cluster/parity/differences.txt");
    let listed = Vec::from_iter(listed.lines().filter(|line| !line.starts_with('#')));
    let mut failures = Vec::new();
    for role in ["view", "edit", "admin", "view*", "edit*", "admin*", "cluster-admin*"] {
        let namespace = if role.ends_with('*') { "" } else { SHOP };
        let user = role.replace('*', "-everywhere");
        let client = cluster.add_user(&user, role.trim_end_matches('*'), namespace).await;
        for operation in &operations {
            let answers = operation.answers(&client).await;
            let differs = answers.iter().any(|(_, is_allowed)| *is_allowed != answers[0].1);
            let deliberate = listed.iter().find(|line| covers(line, &operation.name, role));
            if differs != deliberate.is_some() {
                failures.push(format!(
                    "{role} may {}: {answers:?}; listed as {deliberate:?}",
                    operation.name
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_editor_does_not_delete_a_gateway_with_its_namespace() {
    let cluster = Cluster::start(1).await;
    let editor = cluster.add_user("erin", "edit", SHOP).await;
    let admin = cluster.add_user("ada", "admin", SHOP).await;
    let delete_all = async |client: &Client| {
        let request = api::DeleteServicesRequest {
            namespace: SHOP.into(),
            ..Default::default()
        };
        client.cluster().delete(client.request(request)).await
    };
    let listener = Listener::new("web", 8080, ListenerProtocol::Tcp);
    let spec = GatewaySpec {
        listeners: vec![listener],
        ..Default::default()
    };
    let gateway = resource(SHOP, "edge", Spec::Gateway(spec.to_proto()));
    admin.create(gateway).await.expect("an admin may");
    assert_eq!(code(delete_all(&editor).await), Code::PermissionDenied);
    delete_all(&admin).await.expect("an admin may");
    assert_eq!(code(admin.get(Kind::Gateway, SHOP, "edge").await), Code::NotFound);
    let config = resource(SHOP, "settings", Spec::Config(Default::default()));
    editor.create(config).await.expect("an editor may");
    delete_all(&editor).await.expect("there is no gateway");
}
