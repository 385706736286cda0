//! kubectl reads logs, runs commands, forwards ports and measures pods, over WebSockets and over SPDY.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use gantry_tests::{CommandOutput, Kubernetes, until};
use serde_json::{Value, json};

/// The settings with which kubectl uses WebSockets, and those with which it uses SPDY.
const TRANSPORTS: [[&str; 2]; 2] = [
    [
        "KUBECTL_REMOTE_COMMAND_WEBSOCKETS=true",
        "KUBECTL_PORT_FORWARD_WEBSOCKETS=true",
    ],
    [
        "KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false",
        "KUBECTL_PORT_FORWARD_WEBSOCKETS=false",
    ],
];

const RESIZABLE: &str = "
apiVersion: v1
kind: Pod
metadata: {name: sized}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: busybox:1
      imagePullPolicy: IfNotPresent
      command: [sleep, '600']
      resources: {limits: {cpu: 100m, memory: 32Mi}}
      resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]
      volumeMounts: [{name: cache, mountPath: /cache}]
  volumes: [{name: cache, emptyDir: {medium: Memory}}]
";

fn start() -> Option<Kubernetes> {
    let cluster = Kubernetes::start(1)?;
    let _ = cluster.apply(include_str!("streams.yaml")).ok();
    cluster.until_get("the second run", &["pod/app"], |pod| {
        let flaky = &pod["status"]["containerStatuses"][1];
        flaky["restartCount"] == 1 && flaky["started"] == true
    });
    Some(cluster)
}

fn shell(cluster: &Kubernetes, variables: &[&str], script: &str) -> CommandOutput {
    cluster.run("env", &[variables, &["sh", "-ec", script][..]].concat(), "")
}

/// The page of the container `web`, which exceeds every buffer on its way.
fn page() -> String {
    (1..=500_000).map(|line| line.to_string() + "\n").collect()
}

#[test]
fn logs_and_metrics_are_those_of_one_container_and_run() {
    let Some(cluster) = start() else { return };
    let logs = |options: &str| shell(&cluster, &[], &format!("kubectl logs app {options}"));
    for (options, expected) in [
        ("-c prepare --follow", "prepared\n"),
        ("-c web --tail 2", "2\n3\n"),
        ("-c web --limit-bytes 3 --follow", "1\n2"),
        ("-c web --since-time 2100-01-01T00:00:00Z", ""),
        ("-c flaky", "second\n"),
        ("-c flaky --previous", "first\nfailed\n"),
        ("-c flaky --previous --tail 1", "failed\n"),
    ] {
        assert_eq!(logs(options).ok(), expected, "{options}");
    }
    assert!(logs("-c prepare --timestamps").ok().ends_with("Z prepared\n"));
    assert!(logs("-c web --previous").fails_with(1).contains("not found"));

    // Each follower has its own connection to the node, so that those that stop reading block no other call.
    let followers =
        "for _ in $(seq 8); do kubectl logs app -c web --follow >/dev/null & followers=\"$followers $!\"; done
        trap 'kill $followers' EXIT
        timeout 60 sh -c 'until [ $(ss -Htn state established dport = :7601 | wc -l) -ge 8 ]; do sleep 0.1; done'
        kubectl exec app -c web -- echo alive";
    assert_eq!(shell(&cluster, &[], followers).ok(), "alive\n");

    let usage = cluster.kubectl(&["top", "pod", "app", "--containers"]).ok();
    let has = |container: &str| usage.contains(container);
    assert!(has("web") && has("flaky") && !has("prepare"), "{usage}");
    assert!(cluster.kubectl(&["top", "node"]).ok().contains("h2"));
    assert_scrapes(&cluster);

    let _ = shell(&cluster, &[], "echo true | kubectl attach -i app -c flaky").ok();
    let script = "kubectl logs app -c flaky --follow & echo 'sleep 1; echo last; exit' | kubectl attach -i app -c flaky >&2; wait";
    assert_eq!(shell(&cluster, &[], script).ok(), "second\nlast\n");
}

#[test]
fn commands_and_connections_carry_all_bytes_and_the_exit_status() {
    let Some(cluster) = start() else { return };
    for transport in &TRANSPORTS {
        let run = |script: &str| shell(&cluster, transport, script);
        assert!(run("seq 500000 | kubectl exec -i app -c web -- cat").ok() == page());
        let failed = run("kubectl exec app -c flaky -- sh -c 'echo out; echo err >&2; exit 7'");
        assert_eq!(failed.out, "out\n");
        assert!(failed.fails_with(7).starts_with("err\n"));
        assert!(run("kubectl cp -c web app:/www/index.html copy >&2; cat copy").ok() == page());
        assert_forwards(&cluster, transport);
    }
    assert_proxies(&cluster);
    assert_debugs(&cluster);
    let script = "echo 'echo ran; cat; exit 3' | kubectl run once -iq --rm --restart=Never --image busybox:1 -- sh";
    let once = shell(&cluster, &[], script);
    assert_eq!((once.out.as_str(), once.code), ("ran\n", 3), "{}", once.err);

    let _ = cluster
        .gantry(&["user", "add", "ada", "--role", "view", "-n", "default"])
        .ok();
    let token = cluster.gantry(&["user", "token", "ada"]).ok();
    let kubeconfig = cluster.gantry_with(&[("GANTRY_ACCESS_TOKEN", token.trim())], &["kubeconfig"]);
    let viewer = format!("KUBECONFIG={}", cluster.manifest("ada", &kubeconfig.ok()));
    assert_eq!(
        shell(&cluster, &[&viewer], "kubectl logs app -c prepare").ok(),
        "prepared\n"
    );
    for command in ["exec app -c web -- true", "attach app -c flaky", "port-forward app :80"] {
        let refusal = shell(&cluster, &[&viewer], &format!("kubectl {command}")).fails_with(1);
        assert!(refusal.contains("cannot create resource"), "{refusal}");
    }
}

#[test]
fn a_pod_is_resized_in_place_once_its_node_has_room() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let _ = cluster.apply(RESIZABLE).ok();
    let is_ready = |pod: &Value| pod["status"]["containerStatuses"][0]["ready"] == true;
    cluster.until_get("the pod", &["pod/sized"], is_ready);
    let resize = |cpu: &str, memory: &str| {
        let amounts = json!({"cpu": cpu, "memory": memory});
        let container = json!({"name": "main", "resources": {"requests": amounts, "limits": amounts}});
        let patch = json!({"spec": {"containers": [container]}}).to_string();
        cluster.kubectl(&["patch", "pod", "sized", "--subresource", "resize", "--patch", &patch])
    };
    let until_size = |cpu: &str, memory: &str, restarts: u32| {
        cluster.until_get("the new size", &["pod/sized"], |pod| {
            let status = &pod["status"]["containerStatuses"][0];
            let has_size = status["resources"]["limits"] == json!({"cpu": cpu, "memory": memory});
            has_size && status["restartCount"] == restarts && is_ready(pod)
        });
    };
    let _ = resize("200m", "32Mi").ok();
    until_size("200m", "32Mi", 0);
    let quota = "cat /sys/fs/cgroup/cpu.max || cat /sys/fs/cgroup/cpu/cpu.cfs_quota_us";
    let quota = cluster.kubectl(&["exec", "sized", "--", "sh", "-c", quota]).ok();
    assert_eq!(quota.split_whitespace().next(), Some("20000"));

    let _ = resize("1000", "32Mi").ok();
    cluster.until_get("the refusal", &["pod/sized"], |pod| {
        let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == "PodResizePending" && condition["reason"] == "Infeasible")
    });
    let _ = resize("200m", "48Mi").ok();
    until_size("200m", "48Mi", 1);
    let _ = cluster.kubectl(&["label", "pod", "sized", "tier=web"]).ok();
    until_size("200m", "48Mi", 1);

    let _ = shell(
        &cluster,
        &[],
        "kubectl exec sized -- dd if=/dev/zero of=/cache/held bs=1M count=24",
    )
    .ok();
    let _ = resize("200m", "20Mi").ok();
    cluster.until_get("the wait for the volume", &["pod/sized"], |pod| {
        let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == "PodResizeInProgress" && condition["reason"] == "Error")
    });
    until_size("200m", "48Mi", 1);
    let _ = shell(&cluster, &[], "kubectl exec sized -- rm /cache/held").ok();
    until_size("200m", "20Mi", 2);

    let _ = cluster
        .kubectl(&["create", "quota", "small", "--hard", "limits.cpu=300m"])
        .ok();
    assert!(resize("400m", "48Mi").fails_with(1).contains("exceeded quota"));
    let settings = cluster
        .gantry(&["namespace", "update", "default", "--max-replicas", "50"])
        .ok();
    assert!(settings.contains("limits.cpu=300m (ResourceQuota small)"), "{settings}");
    assert!(cluster.kubectl(&["get", "quota", "gantry"]).ok().contains("/50"));
}

fn assert_debugs(cluster: &Kubernetes) {
    let script = "kubectl debug app -q --image busybox:1 --profile baseline --target web -c look -- tail -n 1 /proc/1/root/www/index.html >&2";
    let _ = shell(cluster, &[], script).ok();
    cluster.until_get("the end of the ephemeral container", &["pod/app"], |pod| {
        pod["status"]["ephemeralContainerStatuses"][0]["state"]["terminated"]["exitCode"] == 0
    });
    assert_eq!(
        cluster.kubectl(&["logs", "app", "-c", "look", "--tail", "1"]).ok(),
        "500000\n"
    );
    let script = r#"kubectl create secret generic late --from-literal WORD=hush >&2
        echo '{"envFrom": [{"secretRef": {"name": "late"}}]}' > custom.json
        kubectl debug app -q --image busybox:1 --profile baseline --custom custom.json -c late -- sh -c 'test $WORD = hush'"#;
    let _ = shell(cluster, &[], script).ok();
    cluster.until_get("the use of a secret that the pod lacks", &["pod/app"], |pod| {
        pod["status"]["ephemeralContainerStatuses"][1]["state"]["terminated"]["exitCode"] == 0
    });
    let script = "kubectl label namespace default pod-security.kubernetes.io/enforce=baseline --overwrite >&2
        kubectl debug app --image busybox:1 --profile sysadmin -- true";
    assert!(shell(cluster, &[], script).fails_with(1).contains("privileged"));
}

/// Scrapes as the Prometheus chart does: with the token of a service account, and verifying the node's address.
fn assert_scrapes(cluster: &Kubernetes) {
    let script = r#"kubectl create serviceaccount scraper >&2
        kubectl create clusterrole scraper --verb get --resource nodes/metrics >&2
        kubectl create clusterrolebinding scraper --clusterrole scraper --serviceaccount default:scraper >&2
        kubectl get configmap kube-root-ca.crt -o jsonpath='{.data.ca\.crt}' > ca.crt
        node=$(kubectl get node h2 -o jsonpath='{.status.addresses[0].address}:{.status.daemonEndpoints.kubeletEndpoint.Port}')
        token=$(kubectl create token scraper)
        scrape() { curl -sS --cacert ca.crt -o "$3" -w '%{http_code} ' -H "Authorization: Bearer $1" "https://$node/$2"; }
        scrape "$token" metrics/cadvisor scraped
        scrape "$token" stats/summary /dev/null
        scrape "$token" logs/ /dev/null
        scrape invalid metrics /dev/null
        grep -c '^container_memory_working_set_bytes{container="flaky".*namespace="default",pod="app"}' scraped"#;
    assert_eq!(shell(cluster, &[], script).ok(), "200 403 403 401 1\n");
    let pods = cluster.kubectl(&["get", "--raw", "/api/v1/nodes/h2/proxy/pods"]).ok();
    assert!(pods.contains(r#""name":"app""#), "{pods}");
    let logs = cluster.kubectl(&["get", "--raw", "/api/v1/nodes/h2/proxy/logs/"]).ok();
    assert!(logs.starts_with("<pre>"), "{logs}");
    let probe = cluster.kubectl(&["get", "--raw", "/livez?verbose"]).ok();
    assert_eq!(probe, "[+]ping ok\nlivez check passed\n");
}

fn assert_proxies(cluster: &Kubernetes) {
    for name in [
        "pods/site",
        "pods/http:site:8080",
        "services/site:http",
        "services/site:80",
    ] {
        let proxy = format!("/api/v1/namespaces/default/{name}/proxy");
        let page = until("the page", || {
            let output = cluster.kubectl(&["get", "--raw", &proxy]);
            if output.code == 0 {
                Ok(output.out)
            } else {
                Err(output.err)
            }
        });
        assert_eq!(page, format!("<a href={proxy}/next>next</a>\n"));
    }
    // This pod listens only on its loopback interface.
    let private = cluster.kubectl(&["get", "--raw", "/api/v1/namespaces/default/pods/app:80/proxy/"]);
    assert!(private.fails_with(1).contains("connection refused"));
}

fn assert_forwards(cluster: &Kubernetes, transport: &[&str]) {
    let command = ["kubectl", "port-forward", "app", "8080:80", "8081:81"];
    let mut client = cluster.client("env", &[transport, &command[..]].concat());
    let client = client.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = client.spawn().expect("kubectl starts");
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    assert!(lines.any(|line| line.expect("text").contains("127.0.0.1:8081")));
    for _ in 0..2 {
        assert!(cluster.run("curl", &["-sS", "127.0.0.1:8080"], "").ok() == page());
    }
    // A port without a listener ends the session, as in Kubernetes.
    assert_ne!(cluster.run("curl", &["-sS", "127.0.0.1:8081"], "").code, 0);
    let ended = CommandOutput::of(&child.wait_with_output().expect("kubectl exits"));
    assert!(ended.fails_with(1).contains("connection refused"));
}
