//! The Docker socket of a service: what it shows to whom, and Traefik behind it.

use std::path::Path;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, Stream, programs_rootfs, under_load, until, web_rootfs};
use serde_json::{Value, json};

const LOAD: &str = env!("CARGO_BIN_EXE_load");

const ACCOUNT: &str = "system:serviceaccount:shop:docker-socket.probe";

const SHOP: &str = "name: shop
x-base: &base {image: 'curl:1', command: [sh, -c, 'echo started; exec sleep 1000'], stop_grace_period: 0s}
services:
  probe: {<<: *base, user: web, read_only: true, volumes: ['/var/run/docker.sock:/docker.sock:ro']}
  web: {<<: *base, scale: 2, environment: {PASSWORD: s3cret}, labels: {rule: 'Host(${HOST:-shop})'}}
";

fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.gantry(&line.split_whitespace().collect::<Vec<_>>())
}

/// Sends a request such as `GET /info` from inside `probe`, on its node. Returns the status and the body.
fn request(cluster: &Cluster, line: &str) -> (u16, String) {
    let (method, path) = line.split_once(' ').expect("a method and a path");
    let curl = format!("curl -sg -w %{{http_code}} --unix-socket /docker.sock -X {method} http://docker{path}");
    let output = run(cluster, &format!("exec -n shop probe -- {curl}")).out;
    let (body, status) = output.trim_end().split_at(output.trim_end().len().saturating_sub(3));
    (status.parse().unwrap_or(0), body.to_string())
}

fn get(cluster: &Cluster, path: &str) -> Value {
    let (status, body) = request(cluster, &format!("GET {path}"));
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).expect("the body is JSON")
}

fn until_listed(cluster: &Cluster, expected: &[&str]) {
    until(&format!("the socket lists {expected:?}"), || {
        let (_, body) = request(cluster, "GET /containers/json");
        let list: Vec<Value> = serde_json::from_str(&body).unwrap_or_default();
        let mut names: Vec<&str> = list.iter().filter_map(|item| item["Names"][0].as_str()).collect();
        names.sort_unstable();
        (names == expected).then_some(()).ok_or(body)
    });
}

#[test]
fn a_service_reads_its_namespace_through_the_docker_socket_and_an_admin_can_grant_more() {
    let cluster = &Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 60,
    });
    let tar = programs_rootfs(cluster.dir(), &["/usr/bin/curl"], &[]);
    let _ = run(cluster, &format!("image import {} curl:1", tar.display())).ok();
    // An editor keeps the namespace from becoming privileged.
    let _ = run(cluster, "role bind edit -n shop --group developers").ok();
    let host_path = cluster.manifest("other.yaml", &SHOP.replace("/var/run/docker.sock", "/run"));
    let refusal = run(cluster, &format!("apply -f {host_path}")).fails_with(1);
    assert!(refusal.contains("developers"), "{refusal}");
    let shop = cluster.manifest("shop.yaml", SHOP);
    let plan = run(cluster, &format!("plan -f {shop}")).out;
    assert!(plan.contains("read-only") && plan.contains(ACCOUNT), "{plan}");
    let bank = "{name: bank, services: {vault: {image: 'curl:1', command: [sleep, '1000'], stop_grace_period: 0s}}}";
    for path in [cluster.manifest("bank.yaml", bank), shop] {
        let _ = run(cluster, &format!("apply -f {path}")).ok();
    }
    let probe = cluster.until_ready("probe", 1).remove(0);
    let web = cluster.until_ready("web", 2);
    let own = ["/shop-probe-1", "/shop-web-1", "/shop-web-2"];
    until_listed(cluster, &own);

    let container = get(cluster, "/containers/shop-web-1/json");
    let first = web
        .iter()
        .find(|replica| replica["slot"]["index"] == 1)
        .expect("a first slot");
    assert_eq!(
        container["NetworkSettings"]["Networks"]["shop_default"]["IPAddress"],
        first["address"]
    );
    assert_eq!(container["Config"]["Labels"]["com.docker.compose.service"], "web");
    assert_eq!(container["Config"]["Labels"]["rule"], "Host(shop)");
    assert!(!container.to_string().contains("s3cret"), "{container}");
    assert_eq!(get(cluster, "/networks")[0]["Name"], "shop_default");
    assert_eq!(get(cluster, "/tasks").as_array().map(Vec::len), Some(3));
    assert_eq!(get(cluster, "/nodes")[1]["Status"]["State"], "ready");
    until("the log of a replica", || {
        let (_, log) = request(cluster, "GET /containers/shop-web-2/logs?stdout=1");
        log.contains("started").then_some(()).ok_or(log)
    });
    until("the logs of a service", || {
        let (_, log) = request(cluster, "GET /services/shop_web/logs?stdout=1");
        (log.matches("started").count() == 2).then_some(()).ok_or(log)
    });
    let (_, past) = request(cluster, "GET /events?since=0&until=0s");
    assert!(
        past.contains(r#""Action":"create""#) && !past.contains("vault"),
        "{past}"
    );
    for (line, status) in [
        ("GET /containers/bank-vault-1/json", 404),
        ("GET /containers/shop-web-1/archive?path=/etc", 403),
        ("POST /containers/shop-web-1/restart", 403),
        ("POST /containers/shop-web-1/stop", 403),
        ("POST /containers/create", 403),
        ("GET /images/json", 403),
        ("GET /services/bank_vault/logs?stdout=1", 404),
    ] {
        assert_eq!(request(cluster, line).0, status, "{line}");
    }

    // The second agent also has to remove the socket of the first.
    let host = cluster.host_of(&probe);
    for _ in 0..2 {
        cluster.process("agent", &host).kill();
        cluster.start_agent(&host);
        until_listed(cluster, &own);
    }
    let after = cluster.until_ready("probe", 1).remove(0);
    assert_eq!(after["observed"]["pid"], probe["observed"]["pid"]);

    let _ = run(cluster, &format!("role bind view -n bank --user {ACCOUNT}")).ok();
    let _ = run(cluster, &format!("role bind edit -n shop --user {ACCOUNT}")).ok();
    assert_eq!(request(cluster, "POST /containers/shop-web-2/stop").0, 204);
    until_listed(cluster, &["/bank-vault-1", "/shop-probe-1", "/shop-web-1"]);
    let variables = &get(cluster, "/containers/shop-web-1/json")["Config"]["Env"];
    assert_eq!(*variables, json!(["PASSWORD=s3cret"]));
    assert_eq!(request(cluster, "POST /containers/bank-vault-1/stop").0, 403);
}

/// nginx listens late and stops at once, and the service has neither a health check nor a port of its own.
fn proxied_project(traefik: &str, provider: &str) -> String {
    let labels = "{traefik.enable: 'true', traefik.http.routers.web.rule: 'PathPrefix(`/`)', \
                  traefik.http.services.web.loadbalancer.server.port: '8080'}";
    format!(
        "name: shop
services:
  traefik:
    image: web:1
    command: [/traefik, --providers.{provider}.exposedbydefault=false, '--entrypoints.web.address=:8000', --global.checknewversion=false]
    ports: ['8000:8000']
    volumes: ['{traefik}:/traefik:ro', '/var/run/docker.sock:/var/run/docker.sock:ro']
  web:
    image: web:1
    command: [sh, -c, 'sleep 1; exec /usr/sbin/nginx -c /nginx.conf']
    configs: [{{source: nginx, target: /nginx.conf}}]
    labels: {labels}
    deploy: {{replicas: 2, labels: {labels}}}
configs:
  nginx:
    content: |
      daemon off; user root; events {{}}
      http {{ access_log off; server {{ listen 8080; location / {{ root /www; }} location /slow {{ root /www; limit_rate 128k; }} }} }}
"
    )
}

/// Rolls the service out under load, once after each of the `events`.
fn roll_behind_traefik(provider: &str, events: &[fn(&Cluster)]) {
    let traefik = format!(
        "{}/traefik/bin/traefik",
        std::env::var("GANTRY_CACHE").unwrap_or_default()
    );
    if !Path::new(&traefik).exists() {
        eprintln!("SKIP: traefik is not installed");
        return;
    }
    let cluster = &Cluster::start(ClusterSpec {
        servers: 3,
        agents: 2,
        lease_s: 60,
    });
    let tar = web_rootfs(cluster.dir(), Path::new(LOAD));
    let _ = run(cluster, &format!("image import {} web:1", tar.display())).ok();
    let path = cluster.manifest("shop.yaml", &proxied_project(&traefik, provider));
    let _ = run(cluster, &format!("apply -f {path}")).ok();
    let _ = cluster.until_ready("web", 2);
    let host = cluster.host_of(&cluster.until_ready("traefik", 1)[0]);
    until("Traefik routes to the replicas", || {
        let page = cluster.fetch(&host, 8000)?;
        (page == "served").then_some(()).ok_or(page)
    });
    let stream = |path: &'static str, keep_alive| Stream {
        name: format!("{path}, keep-alive {keep_alive}"),
        host: &host,
        inside: None,
        target: format!("{}:8000", Lab::address(&host)),
        path,
        keep_alive,
        connections: 1,
    };
    let streams = [stream("/", false), stream("/", true), stream("/slow", false)];
    for (index, event) in events.iter().enumerate() {
        let what = format!("rollout {index}");
        let change = || {
            event(cluster);
            until("the rollout starts", || {
                let output = run(cluster, "service restart -n shop web");
                (output.code == 0).then_some(()).ok_or(output.err)
            });
            cluster.until_settled("web", 2);
        };
        for stats in under_load(cluster, Path::new(LOAD), &streams, (provider, &what), change) {
            assert!(stats.failed == 0 && stats.requests > 0, "{what}: {stats:?}");
        }
    }
}

#[test]
fn rollouts_behind_traefik_drop_no_request_across_an_agent_restart_and_a_failover() {
    let restart_agent = |cluster: &Cluster| {
        let host = cluster.host_of(&cluster.until_ready("traefik", 1)[0]);
        cluster.process("agent", &host).kill();
        cluster.start_agent(&host);
    };
    let kill_leader = |cluster: &Cluster| cluster.process("server", &cluster.leader()).kill();
    roll_behind_traefik("docker", &[|_| {}, restart_agent, kill_leader]);
}

#[test]
fn a_rollout_waits_until_traefik_has_reconnected_after_a_long_outage_of_its_agent() {
    let outage = |cluster: &Cluster| {
        let host = cluster.host_of(&cluster.until_ready("traefik", 1)[0]);
        cluster.process("agent", &host).kill();
        // By then, the delay between Traefik's attempts is longer than a drain.
        std::thread::sleep(Duration::from_secs(25));
        cluster.start_agent(&host);
    };
    roll_behind_traefik("docker", &[outage]);
}

#[test]
fn a_rollout_waits_for_the_polls_of_traefiks_swarm_provider() {
    roll_behind_traefik("swarm", &[|_| {}]);
}
