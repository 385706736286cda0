//! Follows `docs/reference/operations/monitoring.md` and `tracing.md`, with a real Prometheus and the files of `deploy/monitoring`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, binary, until};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;
use serde_json::Value;

/// The node of the cluster with three servers.
const NODE: &str = "h4";

const PROMETHEUS: &str = "10.77.0.1:9090";

/// Yields every conditional series: a rollout that is monitored for an hour, a certificate, a limit, and a port that is in use.
const SHOP: &str = r#"
name: shop
services:
  web:
    image: busybox:1
    command: [sh, -c, "echo served > /tmp/index.html; exec httpd -f -p 80 -h /tmp"]
    environment: { RELEASE: "first" }
    stop_grace_period: 0s
    ports: ["8080:80"]
    deploy:
      resources: { limits: { memory: 64m } }
      update_config: { monitor: 1h }
    x-gantry: { ingress: { host: shop.test, port: 80, tls: { secret: certificate } } }
secrets:
  certificate: { file: ./certificate.pem }
"#;

/// Has a replica that runs, and one that fits no node.
const BANK: &str = r#"
name: bank
services:
  teller: { image: "busybox:1", command: [sleep, "1000"], stop_grace_period: 0s }
  vault: { image: "busybox:1", deploy: { placement: { constraints: [node.labels.safe == yes] } } }
"#;

/// Appends each request to a file. Concatenated protobuf messages decode as one.
const COLLECTOR: &str = r#"
import sys, grpc, concurrent.futures as futures
def export(request, context):
    with open(sys.argv[1], "ab") as file:
        file.write(request)
    return b""
methods = {"Export": grpc.unary_unary_rpc_method_handler(export)}
service = grpc.method_handlers_generic_handler("opentelemetry.proto.collector.trace.v1.TraceService", methods)
server = grpc.server(futures.ThreadPoolExecutor(1), [service])
server.add_insecure_port("10.77.0.1:4317")
server.start()
open(sys.argv[1], "ab").close()
server.wait_for_termination()
"#;

fn repository(path: &str) -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    Path::new(&package).join("..").join(path)
}

fn read(path: &str) -> String {
    fs::read_to_string(repository(path)).expect("the file is readable")
}

/// Returns whether the command succeeds, and reports a skip otherwise.
fn is_installed(program: &str, arguments: &[&str]) -> bool {
    let output = Command::new(program).args(arguments).output();
    let is_installed = output.is_ok_and(|output| output.status.success());
    if !is_installed {
        eprintln!("SKIP: `{program} {}` fails; run deploy/setup", arguments.join(" "));
    }
    is_installed
}

/// Runs a script on `h1` as the admin, in the cluster's directory.
fn shell(cluster: &Cluster, script: &str) -> CommandOutput {
    let dir = cluster.dir().display();
    let context = cluster.context();
    let script = format!(
        "cd '{dir}'; export GANTRY_CONTEXT='{}' no_proxy='*'; unset GANTRY_SERVER; gantry() {{ '{}' \"$@\"; }}\n{script}",
        context.display(),
        binary(),
    );
    let command = ["timeout", "120", "bash", "-euo", "pipefail", "-c", &script];
    cluster.lab.exec("h1", &command)
}

/// Returns the status and body of a request to a server or the node, with the token in a file.
fn get(cluster: &Cluster, host: &str, path: &str, token_file: &str) -> (String, String) {
    let (name, port) = if host == NODE {
        ("agent", 7601)
    } else {
        ("server", 7600)
    };
    let script = format!(
        "curl -sS --http1.1 -m 20 -w '\\n%{{http_code}}' --cacert gantry-ca.pem --resolve {name}.gantry:{port}:{} \
         -H \"Authorization: Bearer $(cat {token_file})\" https://{name}.gantry:{port}{path}",
        Lab::address(host)
    );
    let output = shell(cluster, &script).ok();
    let (body, status) = output.rsplit_once('\n').expect("curl prints the status");
    (status.to_string(), body.to_string())
}

/// Scrapes a member until the response contains `expected`, and returns it.
fn until_scraped(cluster: &Cluster, host: &str, token_file: &str, expected: &str) -> String {
    until(&format!("{host} exports {expected}"), || {
        let (status, body) = get(cluster, host, "/metrics", token_file);
        if status == "200" && body.contains(expected) {
            Ok(body)
        } else {
            Err(format!("{status} {body}"))
        }
    })
}

/// Returns the data of a successful response of Prometheus's API.
fn prometheus(cluster: &Cluster, path: &str, query: &str) -> Result<Value, String> {
    let url = format!("http://{PROMETHEUS}/api/v1/{path}");
    let query = format!("query={query}");
    let command = ["curl", "-sSG", "--noproxy", "*", "--data-urlencode", &query, &url];
    let output = cluster.lab.exec("h1", &command);
    match serde_json::from_str::<Value>(&output.out) {
        Ok(response) if response["status"] == "success" => Ok(response["data"].clone()),
        _ => Err(format!("{query}: {output:?}")),
    }
}

/// Waits until a query has one result, with this value.
fn until_value(cluster: &Cluster, query: &str, expected: &str) {
    until(&format!("{query} is {expected}"), || {
        let data = prometheus(cluster, "query", query)?;
        match data["result"].as_array().map(Vec::as_slice) {
            Some([only]) if only["value"][1] == expected => Ok(()),
            _ => Err(format!("{data}; targets: {:?}", prometheus(cluster, "targets", ""))),
        }
    });
}

fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    words.filter(|word| word.starts_with("gantry_")).collect()
}

fn start_prometheus(cluster: &Cluster) {
    let config = read("deploy/monitoring/prometheus.yml").replace("10.0.0.", "10.77.0.");
    let config = cluster.manifest("prometheus.yml", &config.replace("15s", "2s"));
    let _ = cluster.manifest("alerts.yml", &read("deploy/monitoring/alerts.yml"));
    let data = cluster.dir().join("tsdb").display().to_string();
    let command = [
        "prometheus",
        "--config.file",
        &config,
        "--storage.tsdb.path",
        &data,
        "--web.listen-address",
        PROMETHEUS,
    ];
    let _ = cluster.lab.spawn("h1", "prometheus.log", &command);
}

fn deploy(cluster: &Cluster) {
    cluster.import_busybox(&["busybox:1"]);
    let listener = ["busybox", "httpd", "-f", "-p", "8080", "-h", "/srv"];
    let _ = cluster.lab.spawn(NODE, "httpd.log", &listener);
    let _ = cluster.manifest("bank.yaml", BANK);
    let _ = cluster.manifest("shop.yaml", SHOP);
    let script = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=shop.test \
                  -addext subjectAltName=DNS:shop.test -keyout key.pem -out certificate.pem\n\
                  cat key.pem >> certificate.pem; gantry apply -f bank.yaml; gantry apply -f shop.yaml";
    let _ = shell(cluster, script).ok();
    let _ = cluster.until_ready("web", 1);
    let _ = shell(cluster, "sed -i s/first/second/ shop.yaml; gantry apply -f shop.yaml").ok();
    let request = format!("curl -fsS -m 5 -H 'Host: shop.test' http://{}/", Lab::address(NODE));
    until("the ingress serves a request", || {
        let output = shell(cluster, &request);
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });
}

/// Every metric of the rules and the dashboard has a series, every query is valid, and every metric is documented.
fn check_rules_and_dashboard(cluster: &Cluster, page: &str) {
    let dashboard = read("deploy/monitoring/dashboard.json");
    let used = read("deploy/monitoring/alerts.yml") + &dashboard;
    let exported = until("every metric of the rules and the dashboard has a series", || {
        let exported = prometheus(cluster, "label/__name__/values", "")?.to_string();
        let missing = &metric_names(&used) - &metric_names(&exported);
        if missing.is_empty() {
            Ok(exported.clone())
        } else {
            Err(format!("missing: {missing:?}"))
        }
    });
    let documented = metric_names(page);
    for name in metric_names(&exported) {
        let histogram = ["_bucket", "_sum", "_count"]
            .iter()
            .find_map(|suffix| name.strip_suffix(suffix));
        assert!(
            documented.contains(histogram.unwrap_or(name)),
            "{name} is not documented"
        );
    }

    let dashboard: Value = serde_json::from_str(&dashboard).expect("the dashboard is JSON");
    let panels = dashboard["panels"].as_array().expect("the dashboard has panels");
    for target in panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten() {
        let query = target["expr"].as_str().expect("a target has a query");
        let query = query.replace("$__rate_interval", "1m").replace("$namespace", ".*");
        prometheus(cluster, "query", &query).expect("the query is valid");
    }
}

fn check_access(cluster: &Cluster, leader: &str) {
    let script = "gantry user add viewer --role view; gantry user token viewer > viewer.token\n\
                  gantry user add clerk --role view -n bank; gantry user token clerk > clerk.token\n\
                  gantry role create other --verb get --resource nodes\n\
                  gantry user add other --role other; gantry user token other > other.token\n\
                  gantry user add gone --role view; gantry user token gone > gone.token; gantry user rm gone";
    let _ = shell(cluster, script).ok();
    for host in [leader, NODE] {
        until_scraped(cluster, host, "viewer.token", r#"namespace="shop""#);
        let body = until_scraped(cluster, host, "clerk.token", r#"namespace="bank""#);
        for line in body.lines().filter(|line| !line.starts_with('#')) {
            let is_own = line.contains(r#"{namespace="bank","#) || line.starts_with("gantry_metrics_omitted_objects");
            assert!(is_own, "{host} reveals {line}");
        }
        for (token_file, expected) in [("other.token", "403"), ("gone.token", "401"), ("/dev/null", "401")] {
            let (status, body) = get(cluster, host, "/metrics", token_file);
            assert_eq!(status, expected, "{host} with {token_file}: {body}");
        }
    }
    for path in ["/discovery/servers", "/discovery/nodes"] {
        assert_eq!(get(cluster, leader, path, "other.token").0, "403");
        assert_eq!(get(cluster, leader, path, "/dev/null").0, "401");
    }
    until("the denials are audited", || {
        let records = cluster.json(&["audit", "--user", "other", "--outcome", "denied"])?;
        if records[0]["resource"] == "metrics" {
            Ok(())
        } else {
            Err(records.to_string())
        }
    });
}

#[test]
fn alert_rules_pass_their_tests() {
    if !is_installed("promtool", &["--version"]) {
        return;
    }
    let tests = repository("deploy/monitoring/alerts.test.yml");
    let output = Command::new("promtool").args(["test", "rules"]).arg(tests).output();
    let _ = CommandOutput::of(&output.expect("promtool runs")).ok();

    let rules = read("deploy/monitoring/alerts.yml");
    let tests = read("deploy/monitoring/alerts.test.yml");
    for alert in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("alertname: {alert}\n")), "{alert} has no test");
    }
}

#[test]
fn prometheus_discovers_and_scrapes_a_cluster_with_and_without_a_quorum() {
    if !is_installed("prometheus", &["--version"]) {
        return;
    }
    let cluster = Cluster::start(ClusterSpec {
        servers: 3,
        agents: 1,
        lease_s: 20,
    });
    let page = read("docs/reference/operations/monitoring.md");
    for block in page.split("```").filter_map(|block| block.strip_prefix("sh\n")) {
        let _ = shell(&cluster, &block.replace("10.0.0.", "10.77.0.")).ok();
    }
    // Prometheus repeats a failed discovery only after a minute.
    for host in cluster.servers() {
        until_scraped(&cluster, &host, "gantry.token", "gantry_raft_has_quorum 1");
    }
    start_prometheus(&cluster);
    deploy(&cluster);
    check_access(&cluster, &cluster.leader());
    let _ = shell(&cluster, "gantry user token viewer > unseen.token").ok();

    for (query, expected) in [
        (r#"sum(up{job="gantry-servers"})"#, "3"),
        (r#"up{job="gantry-nodes",node="h4"}"#, "1"),
        ("sum(gantry_raft_is_leader)", "1"),
        ("sum(gantry_leader_task_panics_total)", "0"),
        ("sum(gantry_raft_member_reachable)", "3"),
        ("max(gantry_scheduler_pending_replicas)", "1"),
        ("sum(gantry_scheduler_placements_total) >= bool 3", "1"),
        (r#"gantry_service_replicas_ready{service="teller"}"#, "1"),
        (r#"gantry_service_available{service="vault"}"#, "0"),
        (r#"max(gantry_container_memory_limit_bytes{service="web"})"#, "67108864"),
        (
            r#"gantry_ingress_requests_total{host="shop.test",code="2xx"} >= bool 1"#,
            "1",
        ),
        (
            "round((gantry_ingress_certificate_expiry_timestamp_seconds - time()) / 86400)",
            "30",
        ),
        (
            r#"sum(gantry_api_requests_total{method=~".*/Apply",code="Ok"}) >= bool 3"#,
            "1",
        ),
    ] {
        until_value(&cluster, query, expected);
    }
    check_rules_and_dashboard(&cluster, &page);

    for host in ["h2", "h3"] {
        cluster.process("server", host).kill();
    }
    until_scraped(&cluster, "h1", "gantry.token", "gantry_raft_has_quorum 0");
    // The agent has not seen this token, so the remaining server must verify it.
    until_scraped(&cluster, NODE, "unseen.token", "gantry_container_running");
    until_value(&cluster, r#"count(ALERTS{alertname="GantryNoQuorum"})"#, "1");

    cluster.process("server", "h1").kill();
    until_scraped(&cluster, NODE, "unseen.token", "gantry_agent_has_session 0");
    assert_eq!(get(&cluster, NODE, "/metrics", "gone.token").0, "503");
}

#[test]
fn traces_reach_a_collector() {
    const PYTHON: &str = "/usr/bin/python3";
    if !is_installed(PYTHON, &["-c", "import grpc"]) {
        return;
    }
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    let received = cluster.dir().join("traces");
    let script = cluster.manifest("collector.py", COLLECTOR);
    let file = received.display().to_string();
    let _ = cluster.lab.spawn("h1", "collector.log", &[PYTHON, &script, &file]);
    until("the collector listens", || {
        fs::read(&received).map_err(|error| error.to_string())
    });

    let gantry = binary();
    let parent = format!("gantry-{}-h2", cluster.lab.name());
    let agent = [
        "--name",
        "h2",
        "--advertise",
        "10.77.0.2:7601",
        "--cgroup-parent",
        &parent,
    ];
    for (role, host, options) in [("server", "h1", &[][..]), ("agent", "h2", &agent[..])] {
        cluster.process(role, host).kill();
        let daemon = ["env", "OTEL_BSP_SCHEDULE_DELAY=100", &gantry, role];
        let command = [&daemon[..], &["--otlp-endpoint", "http://10.77.0.1:4317"], options].concat();
        let _ = cluster.lab.spawn(host, &format!("{role}.log"), &command);
    }
    cluster.until_servers(1);
    until("the agent has a session", || {
        let output = shell(&cluster, "curl -fsSk https://10.77.0.2:7601/readyz");
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });
    cluster.import_busybox(&["busybox:1"]);
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("bank.yaml", BANK)])
        .ok();
    let traced = format!(
        "curl -sk --http1.1 -d '' -H 'content-type: application/grpc' -H 'traceparent: 00-{}-{}-01' \
         https://10.77.0.1:7600/gantry.api.v1.Access/WhoAmI",
        "ab".repeat(16),
        "cd".repeat(8),
    );
    let _ = shell(&cluster, &traced).ok();

    until("the spans have arrived", || {
        let bytes = fs::read(&received).map_err(|error| error.to_string())?;
        let request = ExportTraceServiceRequest::decode(bytes.as_slice()).map_err(|error| error.to_string())?;
        let scopes = request.resource_spans.iter().flat_map(|resource| &resource.scope_spans);
        let spans: Vec<&Span> = scopes.flat_map(|scope| &scope.spans).collect();
        let named = |name: &'static str| spans.iter().filter(move |span| span.name == name);
        let is_apply = |id: &[u8]| named("gantry.api.v1.Cluster/Apply").any(|apply| apply.span_id == id);
        let is_continued = |span: &&Span| span.trace_id == [0xab_u8; 16] && span.parent_span_id == [0xcd_u8; 8];
        let found = [
            named("commit").any(|commit| is_apply(&commit.parent_span_id)),
            named("gantry.api.v1.Access/WhoAmI").any(is_continued),
            named("controller commit").next().is_some(),
            named("prepare container").next().is_some(),
        ];
        if found.contains(&false) {
            let names: BTreeSet<&str> = spans.iter().map(|span| span.name.as_str()).collect();
            return Err(format!("{found:?} in {names:?}"));
        }
        Ok(())
    });
}
