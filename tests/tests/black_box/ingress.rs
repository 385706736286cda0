//! The HTTP ingress: host and path routing on every node, TLS from secrets, rejected configurations, and zero dropped
//! requests during planned changes and agent or leader restarts.
//!
//! nginx responds with the address that it was reached at, which identifies the replica that the ingress chose.

mod changes;
mod default_certificate;
mod hostile;
mod maintenance;
mod uploads;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, Lab, Stream, binary, under_load, until, web_rootfs};

/// The lease is long enough for a machine that the load saturates.
const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

const REPLICAS: usize = 4;

/// Minimum requests per stream, even during the shortest event, for the result to be meaningful.
const REQUESTS_MIN: u64 = 3;

/// The page `/slow` takes about half a second. On SIGTERM, nginx aborts in-flight requests.
const SHOP: &str = r#"
name: shop
x-web: &web
  image: web:v1
  command: ["/usr/sbin/nginx", "-c", "/etc/nginx.conf"]
  configs: [{ source: site, target: /etc/nginx.conf }]
  environment: { VERSION: "${VERSION}" }
  stop_grace_period: 3s
  healthcheck:
    { test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1/"], interval: 5s, start_period: 20s, start_interval: 100ms }
services:
  web:
    <<: *web
    deploy:
      replicas: ${REPLICAS}
      update_config: { parallelism: 2, order: "${ORDER}", monitor: 300ms, delay: 0s }
      rollback_config: { monitor: 300ms }
    x-gantry:
      ingress:
        - { host: "*", path: /load, port: 80 }
        - { host: "*", path: =/slow, port: 80 }
        - { host: shop.test, port: 80 }
        - { host: sticky.test, port: 80, sticky: true, body_buffer: true }
        - { host: safe.test, port: 80, tls: { secret: certificate }, redirect: https }
  api:
    <<: *web
    deploy: { replicas: 1 }
    x-gantry: { ingress: { host: shop.test, path: /api, port: 80 } }
  idle:
    <<: *web
    deploy: { replicas: 0 }
    x-gantry: { ingress: { host: idle.test, port: 80 } }
configs:
  site:
    content: |
      # ${SITE}
      daemon off;
      user root;
      worker_processes 1;
      error_log stderr;
      pid /tmp/nginx.pid;
      events {}
      http {
        access_log off;
        server {
          listen 80;
          root /www;
          location /length { return 200 "$$http_content_length"; }
          location / { return 200 "$$server_addr\n"; }
          location = /slow { limit_rate 128k; }
        }
      }
secrets:
  certificate: { file: ./certificate.pem }
"#;

const BANK: &str = r#"
name: bank
services:
  teller: { image: "web:v1", x-gantry: { ingress: { host: Shop.test, path: /api/, port: 80 } } }
"#;

/// Values interpolated into the manifest.
#[derive(Debug, Clone, Copy)]
struct ManifestVars<'a> {
    version: &'a str,
    site: &'a str,
    order: &'a str,
    replicas: usize,
}

struct Site {
    cluster: Cluster,
    program: PathBuf,
    manifest: String,
}

/// An HTTP response.
#[derive(Debug)]
struct Page {
    status: String,
    text: String,
    cookie: Option<String>,
}

const FIRST: ManifestVars<'_> = ManifestVars {
    version: "1",
    site: "first",
    order: "start-first",
    replicas: REPLICAS,
};

const STOP_FIRST: ManifestVars<'_> = ManifestVars {
    order: "stop-first",
    ..FIRST
};

#[test]
fn host_and_path_rules_apply_on_every_node() {
    let site = Site::start(SHAPE, FIRST);
    let web = site.addresses("web");
    let api = site.addresses("api");
    assert_eq!((web.len(), api.len()), (REPLICAS, 1));
    for node in site.cluster.agents() {
        let mut seen = BTreeSet::new();
        until("every replica gets requests", || {
            seen.insert(site.request(&node, "http://shop.test/apis", &[])?.text);
            if seen.len() < REPLICAS {
                Err(format!("{seen:?}"))
            } else {
                Ok(())
            }
        });
        assert_eq!(seen, web, "prefixes match whole path segments");
        for url in ["http://shop.test/api", "http://shop.test/x/../api/y"] {
            let page = site.page(&node, url, &["--path-as-is"]);
            assert!(api.contains(&page.text), "{url}: {page:?}");
        }
        for (url, status, text) in [
            ("http://unknown.test/", "404", "404 Not Found"),
            ("http://idle.test/", "503", "503 Service Unavailable"),
            ("http://safe.test/x?y", "308", ""),
        ] {
            let page = site.page(&node, url, &[]);
            assert_eq!((page.status.as_str(), page.text.as_str()), (status, text), "{url}");
        }
    }
    let rules = site.cluster.gantry(&["ingress", "ls"]).ok();
    for words in ["shop.test", "/api", "shop/idle", "certificate"] {
        assert!(rules.contains(words), "{words}: {rules}");
    }
}

#[test]
fn certificates_are_served_and_renewed() {
    let site = Site::start(SHAPE, FIRST);
    let chain = site.cluster.dir().join("chain.pem");
    let trusted = ["--cacert", &chain.to_string_lossy()];
    let by_https = |node: &str| site.request(node, "https://safe.test/", &trusted);
    let nodes = site.cluster.agents();
    for node in &nodes {
        let page = until("the certificate is served", || by_https(node));
        assert!(site.addresses("web").contains(&page.text), "{page:?}");
        let other = site.request(node, "https://shop.test/", &["-k"]);
        assert!(
            other.is_err(),
            "a host without a certificate must not get another host's: {other:?}"
        );
    }
    let before = site.cluster.replicas("web").expect("replicas can be listed");
    site.new_certificate();
    site.apply(FIRST);
    for node in &nodes {
        until("the new certificate is served", || by_https(node));
    }
    let ids = |list: &[serde_json::Value]| {
        list.iter()
            .map(|replica| replica["id"].to_string())
            .collect::<BTreeSet<_>>()
    };
    let after = site.cluster.replicas("web").expect("replicas can be listed");
    assert_eq!(
        ids(&before),
        ids(&after),
        "renewing a certificate must not replace replicas"
    );
}

#[test]
fn every_thread_of_the_ingress_is_confined() {
    const CAP_NET_BIND_SERVICE: u64 = 1 << 10;
    let site = Site::start(SHAPE, FIRST);
    let lab = &site.cluster.lab;
    let pid = lab.exec("h2", &["pgrep", "-f", "^gantry ingress serve"]).ok();
    lab.assert_confined("h2", pid.trim(), 65_520, CAP_NET_BIND_SERVICE);
    lab.until_memory_is_limited("h2", pid.trim());
}

#[test]
fn sessions_are_sticky() {
    let site = Site::start(SHAPE, FIRST);
    let nodes = site.cluster.agents();
    let first = site.page(&nodes[0], "http://sticky.test/", &[]);
    let cookie = first.cookie.clone().unwrap_or_else(|| panic!("no cookie: {first:?}"));
    assert!(cookie.starts_with("gantry-web="), "{cookie}");
    for turn in 0..3 * REPLICAS {
        let again = site.page(&nodes[turn % nodes.len()], "http://sticky.test/", &["-b", &cookie]);
        assert_eq!(
            (&again.text, again.cookie),
            (&first.text, None),
            "sticky through any node"
        );
    }
}

#[test]
fn conflicting_routes_are_rejected() {
    let site = Site::start(SHAPE, FIRST);
    let path = site.cluster.manifest("bank.yaml", BANK);
    let error = site.cluster.gantry(&["apply", "-f", &path]).fails_with(1);
    for words in ["bank/teller", "shop/api", "shop.test/api"] {
        assert!(error.contains(words), "{words}: {error}");
    }
}

#[test]
fn ingress_port_cannot_be_published() {
    let site = Site::start(SHAPE, FIRST);
    let text = "name: port\nservices: { all: { image: 'web:v1', ports: ['80:80'] } }\n";
    let path = site.cluster.manifest("port.yaml", text);
    let error = site.cluster.gantry(&["apply", "-f", &path]).fails_with(1);
    assert!(error.contains("port 80/tcp is the ingress port"), "{error}");
}

#[test]
fn start_first_update_drops_no_requests_and_stats_count_them() {
    let site = Site::start(SHAPE, FIRST);
    site.assert_no_drops("rolling update, start-first", || {
        site.apply(ManifestVars { version: "2", ..FIRST })
    });
    let rows = site.cluster.json(&["ingress", "stats"]).expect("the nodes report");
    let rows = rows.as_array().cloned().unwrap_or_default();
    for node in site.cluster.agents() {
        let row = rows.iter().find(|row| row["node"] == *node && row["path"] == "/load");
        let row = row.unwrap_or_else(|| panic!("no stats for {node}: {rows:?}"));
        assert_eq!(
            (&row["replicas"], &row["unserved"]),
            (&REPLICAS.into(), &0.into()),
            "{row}"
        );
        assert!(
            row["requests"].as_u64() >= Some(REQUESTS_MIN) && row["p50_us"].as_u64() > Some(0),
            "{row}"
        );
    }
}

#[test]
fn stop_first_update_drops_no_requests() {
    let site = Site::start(SHAPE, FIRST);
    site.assert_no_drops("rolling update, stop-first", || {
        site.apply(ManifestVars {
            version: "2",
            ..STOP_FIRST
        })
    });
}

#[test]
fn scaling_drops_no_requests() {
    let site = Site::start(SHAPE, STOP_FIRST);
    site.assert_no_drops("scale to 1 and back", || {
        site.apply(ManifestVars {
            replicas: 1,
            ..STOP_FIRST
        });
        site.apply(STOP_FIRST);
    });
}

#[test]
fn config_rotation_and_its_rollback_drop_no_requests() {
    let site = Site::start(SHAPE, STOP_FIRST);
    site.assert_no_drops("config rotation", || {
        site.apply(ManifestVars {
            site: "second",
            ..STOP_FIRST
        })
    });
    site.assert_no_drops("rollback", || {
        let _ = site.cluster.gantry(&["service", "rollback", "web", "--wait"]).ok();
        site.cluster.until_settled("web", REPLICAS);
    });
}

#[test]
fn canary_gets_its_share_and_drops_no_requests() {
    let site = Site::start(SHAPE, STOP_FIRST);
    site.assert_no_drops("canary rollout and promotion", || {
        site.canary_gets_its_share(STOP_FIRST)
    });
}

#[test]
fn terminated_agents_drop_no_requests() {
    Site::start(SHAPE, FIRST).restart_agents_under_load("agents are stopped with SIGTERM", "TERM", &binary());
}

#[test]
fn killed_agents_drop_no_requests() {
    Site::start(SHAPE, FIRST).restart_agents_under_load("agents are killed", "KILL", &binary());
}

#[test]
fn upgraded_agents_drop_no_requests() {
    let site = Site::start(SHAPE, FIRST);
    let other_build = site.cluster.dir().join("gantry");
    std::fs::copy(binary(), &other_build).expect("the program can be copied");
    site.restart_agents_under_load(
        "agents are replaced by another build",
        "TERM",
        &other_build.to_string_lossy(),
    );
}

#[test]
fn draining_each_node_drops_no_requests() {
    let site = Site::start(SHAPE, FIRST);
    let cluster = &site.cluster;
    for host in cluster.agents() {
        site.assert_no_drops(&format!("drain of {host}"), || {
            let _ = cluster.gantry(&["node", "drain", &host, "--wait"]).ok();
            cluster.until_settled("web", REPLICAS);
            let _ = cluster.gantry(&["node", "activate", &host]).ok();
        });
    }
}

#[test]
fn killed_leader_drops_no_requests() {
    let site = Site::start(ClusterSpec { servers: 3, ..SHAPE }, FIRST);
    let cluster = &site.cluster;
    site.assert_no_drops("the leader is killed during an update", || {
        site.send(ManifestVars { version: "2", ..FIRST });
        let leader = cluster.leader();
        cluster.process("server", &leader).kill();
        cluster.until_settled("web", REPLICAS);
        cluster.start_server(&leader);
    });
}

impl Site {
    fn start(shape: ClusterSpec, vars: ManifestVars<'_>) -> Self {
        let cluster = Cluster::start(shape);
        let program = PathBuf::from(env!("CARGO_BIN_EXE_load"));
        let tar = web_rootfs(cluster.dir(), &program);
        let _ = cluster
            .gantry(&["image", "import", &tar.to_string_lossy(), "web:v1"])
            .ok();
        let manifest = cluster.manifest("compose.yaml", SHOP);
        let site = Self {
            cluster,
            program,
            manifest,
        };
        site.new_certificate();
        site.apply(vars);
        let _ = site.cluster.until_ready("api", 1);
        site.until_routed("web", "http://shop.test/");
        site.until_routed("api", "http://shop.test/api");
        site
    }

    /// Waits until every node has routed `url` to every replica of a service.
    fn until_routed(&self, service: &str, url: &str) {
        let addresses = self.addresses(service);
        for node in self.cluster.agents() {
            let mut missing = addresses.clone();
            until(&format!("{node} routes to every replica of {service}"), || {
                missing.remove(&self.request(&node, url, &[])?.text);
                missing
                    .is_empty()
                    .then_some(())
                    .ok_or(format!("{missing:?} got no request"))
            });
        }
    }

    /// Creates a self-signed certificate for `safe.test` at the path that the manifest references.
    fn new_certificate(&self) {
        let dir = self.cluster.dir();
        let key = dir.join("key.pem");
        let chain = dir.join("chain.pem");
        let result = Command::new("openssl")
            .args([
                "req",
                "-x509",
                "-newkey",
                "ec",
                "-pkeyopt",
                "ec_paramgen_curve:P-256",
                "-nodes",
                "-days",
                "2",
            ])
            .args(["-subj", "/CN=safe.test", "-addext", "subjectAltName=DNS:safe.test"])
            .arg("-keyout")
            .arg(&key)
            .arg("-out")
            .arg(&chain)
            .output()
            .expect("openssl can be run");
        assert!(result.status.success(), "{}", String::from_utf8_lossy(&result.stderr));
        let read = |path: &Path| std::fs::read_to_string(path).expect("openssl wrote it");
        let both = read(&chain) + &read(&key);
        std::fs::write(dir.join("certificate.pem"), both).expect("the certificate can be written");
    }

    fn apply(&self, vars: ManifestVars<'_>) {
        self.send(vars);
        self.cluster.until_settled("web", vars.replicas);
    }

    fn send(&self, vars: ManifestVars<'_>) {
        self.send_as(&self.manifest, vars, &[]);
    }

    fn send_as(&self, manifest: &str, vars: ManifestVars<'_>, extra_args: &[&str]) {
        let replicas = vars.replicas.to_string();
        let variables = [
            ("VERSION", vars.version),
            ("SITE", vars.site),
            ("ORDER", vars.order),
            ("REPLICAS", &replicas),
        ];
        let _ = self
            .cluster
            .gantry_with(&variables, &[&["apply", "-f", manifest], extra_args].concat())
            .ok();
    }

    /// The addresses that a service's replicas have on their interfaces.
    fn addresses(&self, service: &str) -> BTreeSet<String> {
        let replicas = self.cluster.replicas(service).expect("replicas can be listed");
        let address = |replica: &serde_json::Value| {
            let stable = replica["extra"]["stable_addresses"][0]["address"].as_str();
            Some(stable.or(replica["address"].as_str())?.to_string())
        };
        replicas.iter().filter_map(address).collect()
    }

    /// Sends a request to a node's ingress from the first host.
    fn request(&self, node: &str, url: &str, extra_args: &[&str]) -> Result<Page, String> {
        let address = Lab::address(node);
        let resolve = ["shop", "sticky", "safe", "idle", "unknown"]
            .map(|host| [80, 443].map(|port| format!("{host}.test:{port}:{address}")));
        let mut arguments = vec!["curl", "-s", "-S", "-i", "-m", "10"];
        for entry in resolve.iter().flatten() {
            arguments.extend(["--resolve", entry]);
        }
        arguments.extend(extra_args);
        arguments.push(url);
        let result = self.cluster.lab.exec("h1", &arguments);
        if result.code != 0 {
            return Err(format!("{url} at {node}: {}", result.err.trim()));
        }
        let (head, text) = result.out.split_once("\r\n\r\n").ok_or("no response head")?;
        let cookie = head.lines().find_map(|line| {
            let (name, value) = line.split_once(": ")?;
            let is_cookie = name.eq_ignore_ascii_case("set-cookie");
            is_cookie.then(|| value.split(';').next().unwrap_or_default().to_string())
        });
        Ok(Page {
            status: head.split(' ').nth(1).unwrap_or_default().to_string(),
            text: text.trim().to_string(),
            cookie,
        })
    }

    /// Sends a request that must get a response.
    fn page(&self, node: &str, url: &str, extra_args: &[&str]) -> Page {
        self.request(node, url, extra_args)
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// One of four replicas runs the new revision and gets a quarter of the requests until it is promoted.
    fn canary_gets_its_share(&self, vars: ManifestVars<'_>) {
        const REQUESTS: usize = 100;
        let rules = "      ingress:\n        - { host: \"*\", path: /load";
        let text = SHOP.replace(
            rules,
            &format!("      rollout: {{ canary: [{{ percent: 25 }}] }}\n{rules}"),
        );
        assert_ne!(text, SHOP);
        let manifest = self.cluster.manifest("canary.yaml", &text);
        let version = "canary";
        self.send_as(&manifest, ManifestVars { version, ..vars }, &["--wait"]);
        let replicas = self.cluster.replicas("web").expect("replicas can be listed");
        let newest = replicas.iter().filter_map(|replica| replica["revision"].as_u64()).max();
        let canaries = replicas.iter().filter(|replica| replica["revision"].as_u64() == newest);
        let canaries: Vec<&str> = canaries.filter_map(|replica| replica["address"].as_str()).collect();
        assert_eq!((replicas.len(), canaries.len()), (REPLICAS, 1), "{replicas:?}");
        let nodes = self.cluster.agents();
        let pages = (0..REQUESTS).map(|turn| self.page(&nodes[turn % nodes.len()], "http://shop.test/", &[]).text);
        let tried = pages.filter(|page| canaries.contains(&page.as_str())).count();
        assert!(
            (5..50).contains(&tried),
            "of {REQUESTS} requests {tried} went to the canary"
        );
        let _ = self.cluster.gantry(&["service", "promote", "web", "--wait"]).ok();
        self.cluster.until_settled("web", REPLICAS);
    }

    /// Stops each agent with `signal` and starts `program` in its place, during an update and under load.
    fn restart_agents_under_load(&self, what: &str, signal: &str, program: &str) {
        let cluster = &self.cluster;
        self.assert_no_drops(&format!("{what} during an update"), || {
            self.send(ManifestVars { version: "2", ..FIRST });
            for host in cluster.agents() {
                let agent = cluster.process("agent", &host);
                agent.signal(signal);
                until("the agent has exited", || {
                    if agent.is_alive() { Err(host.clone()) } else { Ok(()) }
                });
                cluster.start_agent_from(&host, program);
            }
            cluster.until_nodes_ready(SHAPE.agents);
            cluster.until_settled("web", REPLICAS);
        });
    }

    /// Runs `event` while every node's ingress is under load, and asserts that no request fails.
    fn assert_no_drops(&self, what: &str, event: impl FnOnce()) {
        let hosts = self.cluster.agents();
        let stream = |host: &String, kind: &str, path, keep_alive| Stream {
            name: format!("{host} {kind}"),
            host: "h1",
            inside: None,
            target: format!("{}:80", Lab::address(host)),
            path,
            keep_alive,
            connections: 2,
        };
        let streams = hosts.iter().flat_map(|host| {
            [
                stream(host, "fresh", "/load", false),
                stream(host, "keep-alive", "/load/x", true),
                stream(host, "slow", "/slow", false),
            ]
        });
        let streams: Vec<Stream<'_>> = streams.collect();
        let all_stats = under_load(&self.cluster, &self.program, &streams, ("ingress", what), event);
        for stats in &all_stats {
            assert!(stats.requests >= REQUESTS_MIN, "{what}: too little load: {stats:?}");
            assert_eq!(stats.failed, 0, "{what}: {stats:?}");
        }
    }
}
