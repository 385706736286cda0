//! Clusters on hosts that have only IPv6, and the setting that makes a cluster dual-stack. No daemon is given an address of its own.

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Kubernetes, Lab, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 60,
};

/// `web` responds with the address of its client.
const PROJECT: &str = r#"
name: six
services:
  web:
    image: busybox:1
    command:
      - sh
      - -c
      - mkdir -p /www/cgi-bin && cd /www && printf '#!/bin/sh\necho\necho $$REMOTE_ADDR' >cgi-bin/index.cgi && chmod +x cgi-bin/* && exec httpd -f
    ports: ["8081:80"]
    stop_grace_period: 0s
    deploy: { placement: { constraints: [node.hostname==h2] } }
  client:
    image: busybox:1
    command: [sleep, "9999"]
    stop_grace_period: 0s
    deploy: { placement: { constraints: [node.hostname==h3] } }
"#;

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: { name: p, labels: { app: p } }
spec:
  nodeName: h2
  terminationGracePeriodSeconds: 0
  containers: [{ name: c, image: 'busybox:1', command: [httpd, -f, -h, /etc] }]
---
apiVersion: v1
kind: Service
metadata: { name: single }
spec: { type: NodePort, selector: { app: p }, ports: [{ port: 80, nodePort: 30080 }] }
";

const DUAL_STACK_SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: { name: dual }
spec: { ipFamilyPolicy: RequireDualStack, selector: { app: p }, ports: [{ port: 80 }] }
";

/// The start of the IPv6 addresses of replicas and services.
const MAPPED: &str = "fd67:616e:7472:7900:";

fn until_prints(what: &str, expected: &str, run: impl Fn() -> CommandOutput) {
    until(what, || match run() {
        output if output.out.contains(expected) => Ok(()),
        output => Err(format!("{output:?}")),
    });
}

fn curl(lab: &Lab, host: &str, url: &str) -> CommandOutput {
    lab.exec(host, &["curl", "-fsSg", "-m", "2", "--noproxy", "*", url])
}

fn in_pod(cluster: &Kubernetes, script: &str) -> CommandOutput {
    cluster.kubectl(&["exec", "p", "--", "sh", "-c", script])
}

/// Deploys [`PROJECT`], and checks its traffic between nodes.
fn assert_ipv6_crosses_nodes(cluster: &Cluster) {
    let manifest = cluster.manifest("compose.yaml", PROJECT);
    let _ = cluster.gantry(&["apply", "-f", &manifest, "--wait"]).ok();
    for host in ["h2", "h3"] {
        let url = format!("http://{}/", cluster.lab.endpoint(host, 8081));
        until_prints("the published port keeps the client's address", "[fd77::1]", || {
            curl(&cluster.lab, "h1", &url)
        });
    }
    until_prints("a replica reaches a service over IPv6", MAPPED, || {
        cluster.gantry(&[
            "exec",
            "six/client",
            "--",
            "timeout",
            "2",
            "wget",
            "-qO-",
            "http://web/",
        ])
    });
}

/// Gives `h1`, which is no node, an address of the replica pool and routes to the replicas of `h2`.
fn assert_replicas_are_closed_to_other_machines(cluster: &Cluster) {
    let replica = &cluster.until_ready("web", 1)[0];
    let address = replica["address"].as_str().expect("it has an address");
    let script = format!(
        "ip addr add {MAPPED}:10.128.9.9/128 dev eth0 nodad && ip route add {MAPPED}:/96 via fd77::2 && \
         ip addr add 10.128.9.9/32 dev eth0 && ip route add {address} via inet6 fd77::2"
    );
    let _ = cluster.lab.exec("h1", &["sh", "-c", &script]).ok();
    for url in [format!("http://[{MAPPED}:{address}]/"), format!("http://{address}/")] {
        assert_ne!(curl(&cluster.lab, "h1", &url).code, 0, "{url}");
        let _ = curl(&cluster.lab, "h2", &url).ok();
    }
}

fn assert_pod_reaches_api_and_dns(cluster: &Kubernetes) {
    until_prints("kube-dns responds", "169.254.76.1\n", || {
        in_pod(
            cluster,
            "nslookup -type=a kubernetes.default.svc.cluster.local 169.254.76.10",
        )
    });
    let pod = cluster.get(&["pod", "p"]).expect("the pod exists");
    let containers = cluster.containers("h2");
    let has_address = |pid: &&u32| {
        let routes = cluster
            .lab
            .exec("h2", &["cat", &format!("/proc/{pid}/net/fib_trie")])
            .out;
        routes.contains(&format!("{}\n", pod["status"]["podIP"].as_str().expect("an address")))
    };
    let pid = containers.values().find(has_address).expect("the pod has a container");
    let account = "/var/run/secrets/kubernetes.io/serviceaccount";
    let authority = cluster.manifest("ca.crt", &in_pod(cluster, &format!("cat {account}/ca.crt")).ok());
    let token = in_pod(cluster, &format!("cat {account}/token")).ok();
    let url = in_pod(
        cluster,
        "echo https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/version",
    )
    .ok();
    let request = format!(
        "nsenter -t {pid} -n curl -fsS -m 5 --noproxy '*' --cacert {authority} -H 'Authorization: Bearer {token}' {url}"
    );
    until_prints("the API responds", "gitVersion", || {
        cluster.lab.exec("h2", &["sh", "-c", &request])
    });
}

#[test]
fn projects_and_pods_work_on_ipv6_only_hosts() {
    let start = || Cluster::start_on(Lab::up_with(3, &["--ipv6-only"]), SHAPE);
    let Some(cluster) = &Kubernetes::start_with(start) else {
        return;
    };
    cluster.import_busybox(&["busybox:1"]);
    let _ = cluster.apply(POD).ok();
    assert_ipv6_crosses_nodes(cluster);
    until_prints("a node port responds at another node", "p", || {
        curl(&cluster.lab, "h1", "http://[fd77::3]:30080/hostname")
    });
    assert_pod_reaches_api_and_dns(cluster);
    let outside = ["busybox", "httpd", "-f", "-p", "[::]:8099", "-h", "/etc"];
    let _server = cluster.lab.spawn("h1", "outside.log", &outside);
    until_prints("the pod reaches another machine", "localhost", || {
        in_pod(cluster, "timeout 2 wget -qO- 'http://[fd77::1]:8099/hosts'")
    });
    let doctor = || cluster.gantry(&["doctor"]);
    until_prints("doctor states the limits", "nodes without IPv4: 2", doctor);
    assert_replicas_are_closed_to_other_machines(cluster);
    let _ = cluster.gantry(&["cluster", "update", "--dual-stack", "off"]).ok();
    until_prints("doctor names a service that is cut off", "six/client", doctor);
}

#[test]
fn ipv6_only_hosts_behind_a_router_need_no_encryption_setting() {
    let lab = Lab::up_with(3, &["--ipv6-only", "--routed"]);
    let cluster = Cluster::start_with(lab, SHAPE, &["--encryption", "never"]);
    cluster.import_busybox(&["busybox:1"]);
    assert_ipv6_crosses_nodes(&cluster);
}

#[test]
fn switching_dual_stack_changes_running_pods_and_services() {
    let Some(cluster) = &Kubernetes::start(2) else { return };
    for number in 1..=3 {
        let add = format!("ip addr add fd77::{number}/64 dev eth0 nodad");
        let _ = cluster.lab.exec(&format!("h{number}"), &["sh", "-c", &add]).ok();
    }
    let _ = cluster.apply(POD).ok();
    let refusal = cluster.apply(DUAL_STACK_SERVICE).fails_with(1);
    assert!(refusal.contains("--dual-stack on"), "{refusal}");
    let node_port = |address: &str| curl(&cluster.lab, "h1", &format!("http://{address}:30080/hostname"));
    until_prints("the node port responds over IPv4", "p", || node_port("10.77.0.3"));
    let containers = cluster.containers("h2");

    let _ = cluster.gantry(&["cluster", "update", "--dual-stack", "on"]).ok();
    let _ = cluster.apply(DUAL_STACK_SERVICE).ok();
    until_prints("the node port responds over IPv6", "p", || node_port("[fd77::3]"));
    let service = cluster.get(&["service", "dual"]).expect("it exists");
    let address = service["spec"]["clusterIPs"][1].as_str().expect("a second address");
    let records = |name: &str| {
        in_pod(
            cluster,
            &format!("nslookup -type=aaaa {name}.default.svc.cluster.local"),
        )
    };
    until_prints("the Service has an AAAA record", address, || records("dual"));
    assert!(!records("single").out.contains(MAPPED));
    until_prints("its IPv6 address responds", "p", || {
        in_pod(cluster, &format!("timeout 2 wget -qO- 'http://[{address}]/hostname'"))
    });
    let pod = cluster.get(&["pod", "p"]).expect("it exists");
    let own = pod["status"]["podIPs"][1]["ip"].as_str().expect("a second address");
    assert!(in_pod(cluster, "ip address").ok().contains(own));

    let _ = cluster.gantry(&["cluster", "update", "--dual-stack", "off"]).ok();
    until("the pod has lost IPv6", || {
        let addresses = in_pod(cluster, "ip address; ip -6 route").ok();
        if addresses.contains(MAPPED) {
            Err(addresses)
        } else {
            Ok(())
        }
    });
    let _ = node_port("10.77.0.3").ok();
    assert_eq!(cluster.containers("h2"), containers);
}
