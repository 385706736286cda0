//! The history of CPU, memory and ingress requests, as a client of the `Usage` service sees it.

use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, until};
use serde_json::{Value, json};

use crate::console::proxy::{add_user, on_network};

/// `busy` uses all of its CPU limit, and 20 MiB of memory.
const SHOP: &str = r#"
name: shop
services:
  web:
    image: busybox:1
    command:
      - sh
      - -c
      - |
        cd /tmp; mkdir cgi-bin; echo served > index.html
        printf '#!/bin/sh\nprintf "Status: 500 Failed\\r\\n\\r\\n"' > cgi-bin/fail; chmod +x cgi-bin/fail
        exec httpd -f -p 80
    stop_grace_period: 0s
    healthcheck: { test: [CMD, wget, -qO-, "http://127.0.0.1"], interval: 200ms, retries: 100 }
    deploy: { replicas: 2 }
    x-gantry: { ingress: { host: shop.test, port: 80 } }
  busy:
    image: busybox:1
    command: [sh, -c, "head -c 20971520 /dev/zero > /dev/shm/data; while :; do :; done"]
    stop_grace_period: 0s
    deploy: { resources: { limits: { cpus: "0.1" } } }
"#;

const MIB: f64 = 1_048_576.0;

/// A viewer's client.
struct Api<'a> {
    cluster: &'a Cluster,
    ca_file: String,
    token: String,
}

impl Api<'_> {
    /// Returns the messages of the response.
    fn call(&self, method: &str, request: &Value) -> Result<Vec<Value>, String> {
        let mut grpcurl = on_network(self.cluster, "grpcurl");
        grpcurl.args([
            "-cacert",
            &self.ca_file,
            "-authority",
            "server.gantry",
            "-emit-defaults",
            "-max-time",
            "20",
        ]);
        grpcurl.args([
            "-H",
            &format!("authorization: Bearer {}", self.token),
            "-d",
            &request.to_string(),
        ]);
        grpcurl.args(["10.77.0.1:7600", &format!("gantry.api.v1.{method}")]);
        let output = grpcurl.output().expect("grpcurl can be run");
        if !output.status.success() {
            return Err(format!("{:?}", CommandOutput::of(&output)));
        }
        let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
        Ok(messages.map(|message| message.expect("grpcurl prints JSON")).collect())
    }

    /// Calls a method of `Usage` until its reply is as expected.
    fn until(&self, method: &str, request: &Value, is_expected: impl Fn(&Value) -> bool) -> Value {
        until(&format!("{method} returns what is expected for {request}"), || {
            let reply = self.call(&format!("Usage/{method}"), request)?.remove(0);
            if is_expected(&reply) {
                Ok(reply)
            } else {
                Err(reply.to_string())
            }
        })
    }
}

/// Returns the values that were measured.
fn measured(reply: &Value, field: &str) -> Vec<f64> {
    reply[field]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_f64)
        .collect()
}

/// Returns the number of all responses, of those with 4xx and of those with 5xx.
fn responses(reply: &Value) -> [f64; 3] {
    let step_s = reply["axis"]["stepMs"].as_f64().unwrap_or_default() / 1000.0;
    ["requests", "clientErrors", "serverErrors"]
        .map(|field| (measured(reply, field).iter().sum::<f64>() * step_s).round())
}

fn was_busy(reply: &Value) -> bool {
    let mut usage = measured(reply, "cpuMillis")
        .into_iter()
        .zip(measured(reply, "memoryBytes"));
    usage.any(|(cpu, memory)| (50.0..=120.0).contains(&cpu) && (20.0 * MIB..30.0 * MIB).contains(&memory))
}

/// Sends 6 requests to each node, of which 2 get a 404 and 1 gets a 500.
fn send_requests(cluster: &Cluster) {
    for node in cluster.agents() {
        for (path, status, count) in [("", "200", 3), ("missing", "404", 2), ("cgi-bin/fail", "500", 1)] {
            for _ in 0..count {
                let mut curl = on_network(cluster, "curl");
                curl.args([
                    "-sS",
                    "-m",
                    "20",
                    "-o",
                    "/dev/null",
                    "-w",
                    "%{http_code}",
                    "-H",
                    "host: shop.test",
                ]);
                let output = curl.arg(format!("http://{}/{path}", Lab::address(&node))).output();
                assert_eq!(CommandOutput::of(&output.expect("curl can be run")).ok(), status);
            }
        }
    }
}

fn check_current_usage(api: &Api<'_>, replica: &Value) {
    let nodes = json!({"nodes": [replica["node"]]});
    api.until("ListNodeUsage", &nodes, |reply| {
        let largest = &reply["nodes"][0]["services"][0];
        largest["service"] == "busy" && largest["replicas"] == 1 && largest["cpuMillis"] != "0"
    });
    api.until("GetResourceHistory", &json!({"node": replica["node"]}), was_busy);
}

fn check_log_limit(api: &Api<'_>) {
    let request = json!({"namespace": "shop", "replica": "web", "sources_max": 1});
    let records = api.call("Cluster/Logs", &request).expect("the logs can be read");
    assert!(records.iter().any(|record| record["warning"] == true), "{records:?}");
}

#[test]
fn usage_outlives_replicas_and_servers_and_states_missing_nodes() {
    if Command::new("grpcurl").arg("-version").output().is_err() {
        eprintln!("SKIP: grpcurl is not installed");
        return;
    }
    let cluster = &Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 60,
    });
    cluster.import_busybox(&["busybox:1"]);
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("compose.yaml", SHOP), "--wait"])
        .ok();
    let api = Api {
        cluster,
        ca_file: cluster.manifest("ca.pem", &cluster.gantry(&["context", "ca"]).ok()),
        token: add_user(cluster, "victor", "view"),
    };
    let of =
        |service: &str, window_s: u32| json!({"namespace": "shop", "service": service, "window_seconds": window_s});
    let has_all_responses = |reply: &Value| responses(reply) == [12.0, 4.0, 2.0];

    send_requests(cluster);
    let recent = api.until("GetTrafficHistory", &of("web", 300), has_all_responses);
    assert_eq!(recent["axis"]["stepMs"], 2000);
    assert_eq!(recent["requests"][0], "NaN", "the cluster did not exist yet");
    assert_eq!(recent["coverage"], json!({"nodes": 2, "nodesCovered": 2, "gaps": []}));
    api.until("GetTrafficHistory", &of("busy", 300), |reply| {
        reply["isRouted"] == false
    });
    api.until("GetResourceHistory", &of("busy", 300), was_busy);
    let replica = cluster.until_ready("busy", 1).remove(0);
    check_current_usage(&api, &replica);
    check_log_limit(&api);

    let _ = cluster.gantry(&["service", "scale", "busy=0"]).ok();
    cluster.process("server", "h1").kill();
    cluster.start_server("h1");
    let has_ended = |reply: &Value| measured(reply, "replicas").last() == Some(&0.0);
    api.until("GetResourceHistory", &of("busy", 3600), |reply| {
        was_busy(reply) && has_ended(reply)
    });
    let by_id = json!({"namespace": "shop", "service": "busy", "replica": replica["id"]});
    api.until("GetResourceHistory", &by_id, was_busy);
    let web = api.until("GetResourceHistory", &of("web", 3600), |reply| {
        measured(reply, "replicas").contains(&2.0)
    });
    assert!(!was_busy(&web), "{web}");
    api.until("GetTrafficHistory", &of("web", 3600), has_all_responses);

    cluster.process("agent", "h3").signal("STOP");
    let partial = api.until("GetTrafficHistory", &of("web", 600), |reply| {
        reply["coverage"]["nodesCovered"] == 1
    });
    assert_eq!(responses(&partial), [6.0, 2.0, 1.0]);
    assert_eq!(
        partial["coverage"]["gaps"],
        json!(["node h3 is missing: no response within 1 s"])
    );
}
