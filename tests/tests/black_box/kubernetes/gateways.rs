//! The Gateway API on real clusters, with definitions that have no schema.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};

use gantry_tests::{ClusterSpec, Kubernetes, Lab, Stream, under_load, until};
use serde_json::{Value, json};

const GROUP: &str = "gateway.networking.k8s.io";

/// Responds with the name of its namespace.
const BACKEND: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: { name: web, namespace: NAMESPACE }
spec:
  replicas: REPLICAS
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: busybox:1
          command: [sh, -c, "printf NAMESPACE >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"]
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 1 }
---
apiVersion: v1
kind: Service
metadata: { name: web, namespace: NAMESPACE }
spec: { selector: { app: web }, ports: [{ port: 80, targetPort: 8080 }] }
"#;

/// A cluster with `gateways.yaml`, which is in effect.
struct Fixture {
    cluster: Kubernetes,
    /// The virtual IP of the Gateway `default/front`.
    front: String,
    /// The virtual IP of the Gateway `team/inner`.
    inner: String,
}

impl Fixture {
    fn start(servers: usize, agents: usize) -> Option<Self> {
        let cluster = Kubernetes::start_as(ClusterSpec {
            servers,
            agents,
            lease_s: 60,
        })?;
        cluster.import_busybox(&["busybox:1"]);
        let backend = BACKEND.replace("REPLICAS", &agents.to_string());
        let mut objects =
            vec![json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "team"}}).to_string()];
        objects.extend(["default", "team"].map(|namespace| backend.replace("NAMESPACE", namespace)));
        objects.extend(["GatewayClass", "Gateway", "HTTPRoute", "TCPRoute", "ReferenceGrant"].map(definition));
        let _ = cluster.apply(&format!("---\n{}", objects.join("\n---\n"))).ok();
        let _ = cluster.apply(include_str!("gateways.yaml")).ok();
        let fixture = Self {
            front: virtual_ip(&cluster, "default", "front"),
            inner: virtual_ip(&cluster, "team", "inner"),
            cluster,
        };
        fixture.until_served();
        Some(fixture)
    }

    fn until_served(&self) {
        for node in self.cluster.agents() {
            self.until_response(&node, &self.front, "default 200");
            self.until_response(&node, &format!("{}/team", self.front), "team 200");
            self.until_response(&node, &self.inner, "team 200");
            self.until_response(&node, &format!("{}:9000", self.inner), "team 200");
            // Only the older Gateway has the nodes' port 80.
            self.until_response("h1", &Lab::address(&node), "default 200");
        }
    }

    /// Waits until the body, a space and the status of a response end with `expected`.
    fn until_response(&self, client: &str, url: &str, expected: &str) {
        until(&format!("{url} responds to {client} with {expected}"), || {
            let command = ["curl", "-sSm5", "--noproxy", "*", "-w", " %{http_code}", url];
            let page = self.cluster.lab.exec(client, &command);
            page.out.ends_with(expected).then_some(()).ok_or(page.out + &page.err)
        });
    }

    /// Waits for the reasons of the conditions `Accepted` and `ResolvedRefs` of an HTTPRoute's current generation.
    fn until_reasons(&self, namespace: &str, route: &str, expected: [&str; 2]) {
        let what = format!("route {namespace}/{route} has the reasons {expected:?}");
        let _ = self
            .cluster
            .until_get(&what, &["-n", namespace, "httproute", route], |route| {
                let status = &route["status"]["parents"][0];
                ["Accepted", "ResolvedRefs"].map(|kind| reason(route, status, kind)) == expected
            });
    }

    fn revoke_grant(&self) {
        let _ = self
            .cluster
            .kubectl(&["delete", "-nteam", "referencegrant", "site"])
            .ok();
        self.until_reasons("default", "site", ["Accepted", "RefNotPermitted"]);
        let node = &self.cluster.agents()[0];
        self.until_response(node, &format!("{}/team", self.front), " 500");
        self.until_response(node, &self.front, "default 200");
    }
}

/// Returns the definition of one of the kinds.
pub(crate) fn definition(kind: &str) -> String {
    let (suffix, scope) = match kind {
        "GatewayClass" => ("es", "Cluster"),
        _ => ("s", "Namespaced"),
    };
    let plural = kind.to_lowercase() + suffix;
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": GROUP,
            "scope": scope,
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}}],
        },
    });
    definition.to_string()
}

/// Returns the reason of a condition in `status`, or an empty string if it is missing or outdated.
fn reason<'a>(object: &Value, status: &'a Value, kind: &str) -> &'a str {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let generation = &object["metadata"]["generation"];
    let found =
        conditions.find(|condition| condition["type"] == kind && condition["observedGeneration"] == *generation);
    found
        .and_then(|condition| condition["reason"].as_str())
        .unwrap_or_default()
}

/// Waits until a Gateway is programmed, and returns its last address.
fn virtual_ip(cluster: &Kubernetes, namespace: &str, name: &str) -> String {
    let is_programmed = |gateway: &Value| reason(gateway, &gateway["status"], "Programmed") == "Programmed";
    let gateway = cluster.until_get("it is programmed", &["-n", namespace, "gateway", name], is_programmed);
    let last = gateway["status"]["addresses"]
        .as_array()
        .and_then(|addresses| addresses.last());
    let address = last.and_then(|address| address["value"].as_str());
    address.expect("a programmed Gateway has an address").to_string()
}

#[test]
fn gateways_share_port_80_and_namespaces_cooperate_only_by_consent() {
    let Some(fixture) = Fixture::start(1, 1) else { return };
    let cluster = &fixture.cluster;
    fixture.until_reasons("default", "site", ["Accepted", "ResolvedRefs"]);
    assert_eq!(cluster.kubectl(&["get", "ingress", "-A", "-oname"]).ok(), "");

    // This user may only write the routes of `team`, and attaches one to the Gateway of another namespace.
    let rights = format!(
        "apiVersion: rbac.authorization.k8s.io/v1\nkind: Role\nmetadata: {{name: routes, namespace: team}}\n\
         rules: [{{apiGroups: [{GROUP}], resources: [httproutes], verbs: ['*']}}]\n---\n\
         apiVersion: rbac.authorization.k8s.io/v1\nkind: RoleBinding\nmetadata: {{name: routes, namespace: team}}\n\
         roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: Role, name: routes}}\nsubjects: [{{kind: User, name: mallory}}]"
    );
    let _ = cluster.apply(&rights).ok();
    let route = json!({"apiVersion": format!("{GROUP}/v1"), "kind": "HTTPRoute", "metadata": {"name": "guest"}, "spec": {
        "parentRefs": [{"name": "front", "namespace": "default"}],
        "rules": [
            {"matches": [{"path": {"type": "Exact", "value": "/index.html"}}], "backendRefs": [{"name": "web", "port": 80}]},
            {"matches": [{"path": {"type": "Exact", "value": "/team"}}], "backendRefs": [{"name": "web", "namespace": "default", "port": 80}]},
        ],
    }});
    let create = ["create", "--as=mallory", "-nteam", "-f-"];
    let _ = cluster.run("kubectl", &create, &route.to_string()).ok();
    fixture.until_reasons("team", "guest", ["NotAllowedByListeners", "RefNotPermitted"]);
    let page = format!("{}/index.html", fixture.front);
    fixture.until_response("h2", &page, "default 200");

    let allow =
        r#"[{"op": "add", "path": "/spec/listeners/0/allowedRoutes", "value": {"namespaces": {"from": "All"}}}]"#;
    let _ = cluster
        .kubectl(&["patch", "gateway", "front", "--type=json", "-p", allow])
        .ok();
    fixture.until_reasons("team", "guest", ["HostnameNotAllowed", "RefNotPermitted"]);
    let reason = "without spec.hostnames, it would get requests";
    for command in [&["explain", "http://a.test/"][..], &["route", "ls"], &["doctor"]] {
        let output = cluster.gantry(command);
        let text = output.out + &output.err;
        assert!(text.contains(reason), "{command:?}: {text}");
    }
    let annotate =
        |entries: &str| cluster.kubectl(&["annotate", "gateway", "front", &format!("gantry.io/hosts={entries}")]);
    assert!(annotate("team").fails_with(1).contains("expected HOSTNAME=NAMESPACE"));
    let _ = annotate("*=team").ok();
    fixture.until_reasons("team", "guest", ["Accepted", "RefNotPermitted"]);
    fixture.until_response("h2", &page, "team 200");
    fixture.until_response("h2", &format!("{}/team", fixture.front), " 500");
    let _ = cluster
        .kubectl(&["delete", "--as=mallory", "-nteam", "httproute", "guest"])
        .ok();
    fixture.until_response("h2", &format!("{}/team", fixture.front), "team 200");

    fixture.revoke_grant();
    let _ = cluster.kubectl(&["delete", "gateway", "front"]).ok();
    fixture.until_response("h1", &Lab::address("h2"), "team 200");
}

#[test]
fn a_failover_a_rollout_and_a_drain_drop_no_request() {
    let Some(fixture) = Fixture::start(3, 2) else { return };
    let cluster = &fixture.cluster;
    let targets = [
        ("h1", format!("{}:80", Lab::address("h4")), "/"),
        ("h4", format!("{}:80", fixture.front), "/team"),
        ("h4", format!("{}:80", fixture.inner), "/"),
        ("h4", format!("{}:9000", fixture.inner), "/"),
    ];
    let streams = targets.map(|(host, target, path)| Stream {
        name: format!("{target}{path}"),
        host,
        inside: None,
        target,
        path,
        keep_alive: false,
        connections: 1,
    });
    let changes = || {
        let leader = cluster.leader();
        cluster.process("server", &leader).kill();
        cluster.start_server(&leader);
        cluster.until_servers(3);
        let pods = || cluster.kubectl(&["get", "pods", "-nteam", "-oname"]).out;
        let before = pods();
        let _ = cluster
            .kubectl(&["rollout", "restart", "-nteam", "deployment/web"])
            .ok();
        until("the replaced pods have stopped", || {
            let now = pods();
            let is_replaced = now.lines().count() == 2 && now.lines().all(|pod| !before.contains(pod));
            is_replaced.then_some(()).ok_or(now)
        });
        let _ = cluster.kubectl(&["drain", "h5", "--timeout=60s"]).ok();
    };
    let load = Path::new(env!("CARGO_BIN_EXE_load"));
    for stats in under_load(
        cluster,
        load,
        &streams,
        ("gateways", "failover, rollout and drain"),
        changes,
    ) {
        assert!(stats.failed == 0 && stats.requests > 0, "{stats:?}");
    }
    assert_eq!(virtual_ip(cluster, "team", "inner"), fixture.inner);
    fixture.revoke_grant();
}

const FLOATING_ADDRESS: &str = "10.77.0.200";

/// Waits until one of `nodes` holds the floating address, and returns it.
fn until_holder<'a>(cluster: &Kubernetes, nodes: &[&'a str]) -> &'a str {
    until(&format!("one of {nodes:?} holds the address"), || {
        let listed = cluster.json(&["cluster", "addresses"])?;
        let holder = nodes.iter().find(|node| listed[0]["nodes"] == json!([node]));
        holder.copied().ok_or(listed.to_string())
    })
}

/// Waits until a node has no ingress listener at a gateway's target port.
fn until_not_listening(cluster: &Kubernetes, node: &str) {
    until(&format!("the ingress of {node} no longer listens"), || {
        let listeners = cluster.lab.exec(node, &["ss", "-Hltn", "sport >= :61000"]).ok();
        listeners.is_empty().then_some(()).ok_or(listeners)
    });
}

/// Connects to the TCP listener at the floating address. The client sends its request once it has read a line.
fn connect_to_floating_address(cluster: &Kubernetes) -> Child {
    let script = format!(
        "exec 3<>/dev/tcp/{FLOATING_ADDRESS}/9000; echo >&2; read -r; printf 'GET / HTTP/1.0\\r\\n\\r\\n' >&3; timeout 20 cat <&3"
    );
    let mut command = cluster.lab.command("h1");
    command.args(["bash", "-ec", &script]);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut client = command.spawn().expect("bash is installed");
    let line = BufReader::new(client.stderr.as_mut().expect("it is a pipe"))
        .lines()
        .next();
    assert_eq!(line.and_then(Result::ok).as_deref(), Some(""));
    client
}

#[test]
fn excluding_the_holder_of_a_floating_address_drops_no_request() {
    let Some(fixture) = Fixture::start(1, 3) else { return };
    let cluster = &fixture.cluster;
    let exclude = |node| {
        drop(
            cluster
                .gantry(&["node", "update", node, "--label-add", "gantry.ingress=false"])
                .ok(),
        )
    };
    exclude("h4");
    // As the older Gateway, it would get the pool's only address.
    let _ = cluster.kubectl(&["delete", "gateway", "front"]).ok();
    let _ = cluster
        .gantry(&["cluster", "update", "--add-floating-pool", FLOATING_ADDRESS])
        .ok();
    let holder = until_holder(cluster, &["h2", "h3"]);
    let successor = if holder == "h2" { "h3" } else { "h2" };
    fixture.until_response("h1", FLOATING_ADDRESS, "team 200");
    until_not_listening(cluster, "h4");

    let mut client = connect_to_floating_address(cluster);
    let streams = [("h1", FLOATING_ADDRESS), ("h4", &fixture.inner)].map(|(host, address)| Stream {
        name: address.to_string(),
        host,
        inside: None,
        target: format!("{address}:80"),
        path: "/",
        keep_alive: false,
        connections: 2,
    });
    let exclusion = || {
        // This node forwards to the ingress nodes, and is the last to learn of the change.
        cluster.process("agent", "h4").signal("STOP");
        exclude(holder);
        until_holder(cluster, &[successor]);
        cluster.process("agent", "h4").signal("CONT");
        until_not_listening(cluster, holder);
    };
    let load = Path::new(env!("CARGO_BIN_EXE_load"));
    let load_stats = under_load(cluster, load, &streams, ("gateways", "exclusion"), exclusion);
    writeln!(client.stdin.as_mut().expect("it is a pipe")).expect("the client waits");
    let response = client.wait_with_output().expect("the client exits");
    assert!(response.stdout.ends_with(b"team"), "{response:?}");
    for stats in load_stats {
        assert!(stats.failed == 0 && stats.requests > 0, "{stats:?}");
    }
}

#[test]
fn a_restored_cluster_has_the_addresses_and_routes_of_its_backup() {
    let Some(fixture) = Fixture::start(1, 1) else { return };
    let cluster = &fixture.cluster;
    let backup = cluster.back_up();
    fixture.revoke_grant();
    let _ = cluster.kubectl(&["delete", "-nteam", "gateway", "inner"]).ok();

    cluster.restore(&backup);
    fixture.until_served();
    fixture.revoke_grant();
}
