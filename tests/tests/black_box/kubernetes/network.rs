//! The pod network on two nodes: Services, DNS, Ingresses and NetworkPolicies, and changes under load.

use std::path::Path;

use gantry_tests::{ClusterSpec, Container, Kubernetes, Lab, Stream, under_load, until, web_rootfs};

const LOAD: &str = env!("CARGO_BIN_EXE_load");

/// The node port, the load balancer and the Ingress.
const NODE_PORTS: [u16; 3] = [30080, 8081, 80];

/// Adopts a pod with the label `app=debug`.
const ADOPTER: &str = "
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: debug}
spec:
  selector: {matchLabels: {app: debug}}
  template:
    metadata: {labels: {app: debug}}
    spec: {containers: [{name: web, image: 'web:1'}]}
";

/// A pod that outlasts its deletion, behind a cluster IP of a further range.
const LEAVING: &str = "
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: more}
spec: {cidrs: [172.30.0.0/24]}
---
apiVersion: v1
kind: Service
metadata: {name: leaving}
spec: {clusterIP: 172.30.0.7, publishNotReadyAddresses: true, selector: {app: leaving}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: leaving, labels: {app: leaving}}
spec:
  terminationGracePeriodSeconds: 600
  volumes: [{name: config, configMap: {name: web}}]
  containers:
    - name: web
      image: web:1
      command: [/usr/sbin/nginx, -c, /config/nginx.conf]
      volumeMounts: [{name: config, mountPath: /config}]
      lifecycle: {preStop: {exec: {command: [sh, -c, 'touch /stopping; sleep 600']}}}
";

fn start() -> Option<Kubernetes> {
    let cluster = Kubernetes::start_as(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 60,
    })?;
    let tar = web_rootfs(cluster.dir(), Path::new(LOAD));
    let _ = cluster
        .gantry(&["image", "import", &tar.to_string_lossy(), "web:1"])
        .ok();
    let _ = cluster.apply(include_str!("network.yaml")).ok();
    cluster.until_rolled_out("deployment/web");
    let _ = cluster.kubectl(&["wait", "--for=condition=Ready", "pod/client"]).ok();
    for host in cluster.agents() {
        for port in NODE_PORTS {
            let url = format!("http://{}:{port}", Lab::address(&host));
            until(&url, || {
                let page = cluster.run("curl", &["-sSfm2", &url], "");
                page.out.starts_with("web-").then_some(()).ok_or(page.err)
            });
        }
    }
    Some(cluster)
}

/// Waits until the client pod's request is served, or is refused.
fn until_client(cluster: &Kubernetes, target: &str, expected: &str) {
    until(&format!("{target} answers {expected}"), || {
        let page = cluster.kubectl(&["exec", "client", "--", "wget", "-qO-", target]);
        let text = page.out + &page.err;
        text.contains(expected).then_some(()).ok_or(text)
    });
}

/// Elects each pod in turn, for a Service that selects a label and for one whose Endpoints are written.
fn follow_a_leader(cluster: &Kubernetes) {
    let head = "apiVersion: v1\nkind: Service";
    let services = format!(
        "{head}\nmetadata: {{name: labeled}}\nspec: {{selector: {{role: primary}}, ports: [{{port: 80, targetPort: 8080}}]}}\n---\n\
         {head}\nmetadata: {{name: written}}\nspec: {{ports: [{{port: 80}}]}}"
    );
    let _ = cluster.apply(&services).ok();
    let format = "jsonpath={range .items[*]}{.metadata.name}={.status.podIP} {end}";
    let pods = cluster.kubectl(&["get", "pods", "-lapp=web", "-o", format]).ok();
    let pods: Vec<(&str, &str)> = pods.split_whitespace().filter_map(|pod| pod.split_once('=')).collect();
    assert_eq!(pods.len(), 2, "{pods:?}");
    for (name, address) in pods {
        let _ = cluster.kubectl(&["label", "pod", name, "role=primary"]).ok();
        let subsets = format!("subsets: [{{addresses: [{{ip: {address}}}], ports: [{{port: 8080}}]}}]");
        let endpoints = format!("apiVersion: v1\nkind: Endpoints\nmetadata: {{name: written}}\n{subsets}");
        let _ = cluster.apply(&endpoints).ok();
        until_client(cluster, "labeled", name);
        until_client(cluster, "written", name);
        let _ = cluster.kubectl(&["label", "pod", name, "role-"]).ok();
    }
}

/// Only the node of the client pod reports an endpoint of a load balancer that selects it.
fn check_health_of_nodes(cluster: &Kubernetes) {
    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: local}\n\
        spec: {type: LoadBalancer, externalTrafficPolicy: Local, healthCheckNodePort: 30099, selector: {app: client}, ports: [{port: 8099}]}";
    let _ = cluster.apply(service).ok();
    let node = cluster
        .kubectl(&["get", "pod", "client", "-ojsonpath={.spec.nodeName}"])
        .ok();
    for host in cluster.agents() {
        let url = format!("http://{}:30099/healthz", Lab::address(&host));
        let expected = if host == node { "}200" } else { "}503" };
        until(&url, || {
            let page = cluster.run("curl", &["-sm2", "-w%{http_code}", &url], "");
            page.out.ends_with(expected).then_some(()).ok_or(page.out)
        });
    }
}

fn reach_a_terminating_pod_in_an_added_range(cluster: &Kubernetes) {
    let _ = cluster.apply(LEAVING).ok();
    until_client(cluster, "172.30.0.7", "leaving");
    let _ = cluster.kubectl(&["delete", "pod", "leaving", "--wait=false"]).ok();
    until("the hook runs", || {
        let output = cluster.kubectl(&["exec", "leaving", "--", "ls", "/stopping"]);
        (output.code == 0).then_some(()).ok_or(output.err)
    });
    until_client(cluster, "172.30.0.7", "leaving");
    let _ = cluster
        .kubectl(&["delete", "pod", "leaving", "--now", "--wait=false"])
        .ok();
}

#[test]
fn services_are_reachable_by_name_unless_a_policy_forbids_it() {
    let Some(cluster) = start() else { return };
    for target in ["web:8081", "web.default:8081", "all:8080", "alias:8081"] {
        until_client(&cluster, target, "web-");
    }
    let lookup = |kind: &str, name: &str| cluster.kubectl(&["exec", "client", "--", "nslookup", kind, name]).ok();
    let addresses = lookup("-type=a", "all.default.svc.cluster.local");
    let pods = cluster.kubectl(&["get", "pods", "-lapp=web", "-o", "jsonpath={.items[*].status.podIP}"]);
    let pods = pods.ok();
    let found = pods.split(' ').filter(|address| addresses.contains(address));
    assert_eq!(found.count(), 2, "{pods}: {addresses}");
    let port = lookup("-type=srv", "_http._tcp.web.default.svc.cluster.local");
    assert!(port.contains("8081 web.default.svc.cluster.local"), "{port}");

    let server = cluster.kubectl(&[
        "get",
        "service",
        "-nkube-system",
        "kube-dns",
        "-ojsonpath={.spec.clusterIP}",
    ]);
    let server = server.ok();
    let name = "kube-dns.kube-system.svc.cluster.local";
    let answer = cluster.kubectl(&["exec", "client", "--", "nslookup", "-type=a", name, server.trim()]);
    let answer = answer.ok();
    let (_, record) = answer.split_once(name).expect("an answer");
    assert!(record.contains(server.trim()), "{answer}");

    follow_a_leader(&cluster);
    check_health_of_nodes(&cluster);
    reach_a_terminating_pod_in_an_added_range(&cluster);

    let web = "podSelector: {matchLabels: {app: web}}";
    let client = "podSelector: {matchLabels: {app: client}}";
    let egress = format!("{client}, policyTypes: [Egress]");
    let dns = "{to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}]}";
    for (spec, expected) in [
        (web.to_string(), "refused"),
        (
            format!("{web}, ingress: [{{from: [{{{client}}}], ports: [{{port: http}}]}}]"),
            "web-",
        ),
        (format!("{egress}, egress: [{dns}]"), "refused"),
        (format!("{egress}, egress: [{dns}, {{to: [{{{web}}}]}}]"), "web-"),
    ] {
        let head = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: only}";
        let _ = cluster.apply(&format!("{head}\nspec: {{{spec}}}")).ok();
        until_client(&cluster, "web:8081", expected);
        until_client(&cluster, "all:8080", expected);
    }
}

#[test]
fn a_service_follows_a_label_and_a_released_pod_keeps_its_container() {
    let Some(cluster) = start() else { return };
    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: primary}\n\
                   spec: {selector: {role: primary}, ports: [{port: 8080}]}";
    let _ = cluster.apply(service).ok();
    let names = ["get", "pods", "-lapp=web", "-o", "jsonpath={.items[*].metadata.name}"];
    let pods = cluster.kubectl(&names).ok();
    let (first, second) = pods.trim().split_once(' ').expect("two pods");
    let label = |pod: &str, label: &str| drop(cluster.kubectl(&["label", "--overwrite", "pod", pod, label]).ok());
    label(first, "role=primary");
    until_client(&cluster, "primary:8080", first);
    label(second, "role=primary");
    label(first, "role-");
    until_client(&cluster, "primary:8080", second);

    // The start time of its first process.
    let process = ["exec", second, "--", "cat", "/proc/1/stat"];
    let started = || {
        cluster
            .kubectl(&process)
            .ok()
            .rsplit(") ")
            .next()
            .and_then(|fields| fields.split(' ').nth(19))
            .map(str::to_string)
    };
    let before = started();
    label(second, "app=debug");
    until("the Deployment has replaced the released pod", || {
        let now = cluster.kubectl(&names).ok();
        (now.split_whitespace().count() == 2 && !now.contains(second))
            .then_some(())
            .ok_or(now)
    });
    until_client(&cluster, "primary:8080", second);
    assert!(before.is_some() && started() == before, "{before:?}");

    // A backup from before an adoption returns the pod to the service that it had then.
    let backup = cluster.back_up();
    let has_owner = |pod: &serde_json::Value| pod["metadata"]["ownerReferences"][0]["name"] == "debug";
    let _ = cluster.apply(ADOPTER).ok();
    let _ = cluster.until_get("the pod is adopted", &["pod", second], has_owner);
    cluster.restore(&backup);
    let _ = cluster.until_get("the pod has no owner", &["pod", second], |pod| !has_owner(pod));
    until_client(&cluster, "primary:8080", second);
    let _ = cluster.apply(ADOPTER).ok();
    let _ = cluster.until_get("the pod is adopted again", &["pod", second], has_owner);
    until_client(&cluster, "primary:8080", second);
    assert_eq!(started(), before);
}

fn streams(client: &Container) -> Vec<Stream<'_>> {
    let outside =
        ["h2", "h3"].map(|host| NODE_PORTS.map(|port| ("h1", None, format!("{}:{port}", Lab::address(host)))));
    let inside = (client.host.as_str(), Some(client), "web:8081".to_string());
    let mut streams = Vec::new();
    for (host, inside, target) in outside.into_iter().flatten().chain([inside]) {
        for (path, keep_alive) in [("/", false), ("/", true), ("/slow", false)] {
            streams.push(Stream {
                name: format!("{target}{path}, keep-alive {keep_alive}"),
                host,
                inside,
                target: target.clone(),
                path,
                keep_alive,
                connections: 1,
            });
        }
    }
    streams
}

#[test]
fn rolling_update_and_drain_drop_no_request_without_a_pre_stop_hook() {
    let Some(cluster) = start() else { return };
    until_client(&cluster, "web:8081", "web-");
    let replica = cluster.until_ready("client", 1).remove(0);
    let client = Container {
        replica: String::new(),
        host: "h2".to_string(),
        pid: replica["observed"]["pid"].as_u64().expect("a pid") as u32,
    };
    let restart = ["rollout", "restart", "deployment/web"];
    let drain = ["drain", "h3", "--timeout=60s"];
    for (what, command) in [("rolling update", restart), ("drain", drain)] {
        let pods = || cluster.kubectl(&["get", "pods", "-lapp=web", "-o", "name"]).ok();
        let before = pods();
        let change = || {
            let _ = cluster.kubectl(&command).ok();
            cluster.until_rolled_out("deployment/web");
            until("the replaced pods have stopped", || {
                let now = pods();
                (now.lines().count() == 2 && now != before).then_some(()).ok_or(now)
            });
        };
        for stats in under_load(
            &cluster,
            Path::new(LOAD),
            &streams(&client),
            ("kubernetes", what),
            change,
        ) {
            assert!(stats.failed == 0 && stats.requests > 0, "{what}: {stats:?}");
        }
    }
}
