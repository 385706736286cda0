//! Zero dropped requests: a service of ten nginx replicas stays under load during every planned operation.
//!
//! The load targets every node's published port with per-request and keep-alive connections, requests a slow page, and
//! requests the service by name from inside a container. A server may close a keep-alive connection between requests,
//! in which case clients retry (see `load`). Such retries are printed but are not failures.

mod consolidation;
mod floating;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use gantry_tests::{
    Cluster, ClusterSpec, Container, DEADLINE, Lab, LoadStats, NetworkConditions, Stream, binary, machine_ms,
    under_load, until, web_rootfs, within,
};

/// The lease is long enough for a machine that the load saturates.
const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 3,
    lease_s: 20,
};

/// For the tests that depend on whether a node is marked down.
const SHORT_LEASE: ClusterSpec = ClusterSpec { lease_s: 5, ..SHAPE };

const REPLICAS: usize = 10;

/// Minimum requests per stream, even during the shortest event, for the result to be meaningful.
const REQUESTS_MIN: u64 = 3;

/// The page `/slow` takes about half a second, so some requests are in flight whenever a replica stops. On SIGTERM,
/// nginx aborts in-flight requests, like most programs that do not handle signals.
const MANIFEST: &str = r#"
name: shop
services:
  web:
    image: web:v1
    command: ["/usr/sbin/nginx", "-c", "/etc/nginx.conf"]
    configs: [{ source: site, target: /etc/nginx.conf }]
    environment: { VERSION: "${VERSION}" }
    ports: ["8080:${PORT}"]
    x-gantry: { ingress: { host: "*", port: "${PORT}" }, placement: { rebalance: aggressive } }
    stop_grace_period: ${GRACE}
    healthcheck:
      { test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:${PORT}/"], interval: 5s, start_period: 20s, start_interval: 100ms }
    deploy:
      replicas: ${REPLICAS}
      update_config: { parallelism: 5, order: "${ORDER}", monitor: 300ms, delay: 0s }
      rollback_config: { parallelism: 5, order: "${ORDER}", monitor: 300ms, delay: 0s }
  client:
    image: web:v1
    command: ["sleep", "100000"]
    stop_grace_period: 0s
    deploy: { mode: global }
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
          listen ${PORT};
          listen [::]:${PORT};
          root /www;
          location = /slow { limit_rate 128k; }
        }
      }
"#;

/// Values interpolated into the manifest.
#[derive(Debug, Clone, Copy)]
struct ManifestVars<'a> {
    version: &'a str,
    site: &'a str,
    order: &'a str,
    replicas: usize,
    /// Container port.
    port: &'a str,
    /// Stop grace period for in-flight requests.
    grace: &'a str,
}

struct Site {
    cluster: Cluster,
    program: PathBuf,
    manifest: String,
}

impl Site {
    fn start(shape: ClusterSpec, vars: ManifestVars<'_>) -> Self {
        Self::start_on(Cluster::start(shape), vars)
    }

    fn start_on(cluster: Cluster, vars: ManifestVars<'_>) -> Self {
        let program = PathBuf::from(env!("CARGO_BIN_EXE_load"));
        let tar = web_rootfs(cluster.dir(), &program);
        let _ = cluster
            .gantry(&["image", "import", &tar.to_string_lossy(), "web:v1"])
            .ok();
        let manifest = cluster.manifest("compose.yaml", MANIFEST);
        let site = Self {
            cluster,
            program,
            manifest,
        };
        site.apply(vars);
        let _ = site.cluster.until_ready("client", SHAPE.agents);
        for host in site.cluster.agents() {
            for port in [80, 8080] {
                until("the node routes to the service", || {
                    match site.cluster.fetch(&host, port)? {
                        page if page == "served" => Ok(()),
                        page => Err(page),
                    }
                });
            }
        }
        site
    }

    /// Returns the IDs of a service's desired replicas.
    fn ids(&self, service: &str) -> BTreeSet<String> {
        let replicas = self.cluster.replicas(service).unwrap_or_default();
        let id = |replica: serde_json::Value| Some(replica["id"].as_str()?.to_string());
        replicas.into_iter().filter_map(id).collect()
    }

    /// Waits until the `lost` replicas have been replaced.
    fn until_replaced(&self, lost: &BTreeSet<String>) {
        until("the lost replicas are replaced", || {
            let ready = self.cluster.until_ready("web", REPLICAS);
            let stays = ready
                .iter()
                .find(|replica| lost.contains(replica["id"].as_str().unwrap_or_default()));
            stays.map_or(Ok(()), |replica| Err(replica["id"].to_string()))
        });
    }

    /// Returns the in-cluster client containers, one per node.
    fn clients(&self) -> Vec<Container> {
        let clients = self.cluster.until_ready("client", SHAPE.agents);
        let everywhere = self.cluster.all_containers();
        let is_client = |container: &Container| clients.iter().any(|client| client["id"] == *container.replica);
        let clients: Vec<_> = everywhere.into_iter().filter(is_client).collect();
        assert_eq!(clients.len(), SHAPE.agents);
        clients
    }

    fn gantry(&self, arguments: &[&str]) -> String {
        self.cluster.gantry(arguments).ok()
    }

    fn send(&self, vars: ManifestVars<'_>) {
        self.send_as(vars, &["apply", "-f", &self.manifest]);
    }

    fn send_as(&self, vars: ManifestVars<'_>, arguments: &[&str]) {
        let replicas = vars.replicas.to_string();
        let variables = [
            ("VERSION", vars.version),
            ("SITE", vars.site),
            ("ORDER", vars.order),
            ("REPLICAS", &replicas),
            ("PORT", vars.port),
            ("GRACE", vars.grace),
        ];
        let _ = self.cluster.gantry_with(&variables, arguments).ok();
    }

    fn apply(&self, vars: ManifestVars<'_>) {
        self.send(vars);
        self.until_settled(vars.replicas);
    }

    /// Waits until the rollout is complete and `replicas` replicas are ready.
    fn until_settled(&self, replicas: usize) {
        self.cluster.until_settled("web", replicas);
    }

    fn streams<'a>(&self, hosts: &[String], clients: &'a [Container]) -> Vec<Stream<'a>> {
        let stream = |name: String, target: String, path, keep_alive, connections| Stream {
            name,
            host: "h1",
            inside: None,
            target,
            path,
            keep_alive,
            connections,
        };
        let mesh = |host: &String| self.cluster.lab.endpoint(host, 8080);
        let fresh = hosts
            .iter()
            .map(|host| stream(format!("{host} fresh"), mesh(host), "/", false, 2));
        let kept = hosts
            .iter()
            .map(|host| stream(format!("{host} keep-alive"), mesh(host), "/", true, 2));
        let slow = hosts
            .iter()
            .map(|host| stream(format!("{host} slow"), mesh(host), "/slow", false, 2));
        let clients = clients
            .iter()
            .flat_map(|client| [(client, "fresh", false), (client, "keep-alive", true)]);
        let inside = clients.map(|(client, how, keep_alive)| Stream {
            host: &client.host,
            inside: Some(client),
            ..stream(
                format!("{} {how} inside", client.host),
                "web:80".into(),
                "/",
                keep_alive,
                1,
            )
        });
        fresh.chain(kept).chain(slow).chain(inside).collect()
    }

    fn ingress_stream(&self, host: &str) -> Stream<'static> {
        Stream {
            name: format!("{host} ingress"),
            host: "h1",
            inside: None,
            target: self.cluster.lab.endpoint(host, 80),
            path: "/",
            keep_alive: false,
            connections: 2,
        }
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
            self.until_settled(REPLICAS);
        });
    }

    /// Runs `event` under load and asserts that no request fails.
    fn assert_no_drops(&self, what: &str, event: impl FnOnce()) {
        self.assert_no_drops_without("", what, event);
    }

    /// Like `assert_no_drops`, but without an in-cluster client on the node `without`.
    fn assert_no_drops_without(&self, without: &str, what: &str, event: impl FnOnce()) {
        let inside = |client: &Container| client.host != without;
        let load_stats = self.load_stats(what, |_| true, inside, event);
        assert_enough_load(what, &load_stats, |_| true);
        assert_none_failed(what, &load_stats);
    }

    /// Runs `event` while loading the selected `nodes` from outside, and the service from the selected `clients`.
    fn load_stats(
        &self,
        what: &str,
        nodes: impl Fn(&str) -> bool,
        clients: impl Fn(&Container) -> bool,
        event: impl FnOnce(),
    ) -> Vec<LoadStats> {
        let program: &Path = &self.program;
        let mut inside = self.clients();
        inside.retain(clients);
        let mut hosts = self.cluster.agents();
        hosts.retain(|host| nodes(host));
        let streams = self.streams(&hosts, &inside);
        under_load(&self.cluster, program, &streams, ("traffic", what), event)
    }
}

/// New connections must succeed this long after an unplanned failure is detected. It takes a tenth of this with spare
/// cores; the limit allows for a saturated machine.
const RECOVERY_MS_MAX: u64 = 2_000;

const FIRST: ManifestVars<'_> = ManifestVars {
    version: "1",
    site: "first",
    order: "start-first",
    replicas: REPLICAS,
    port: "80",
    grace: "2s",
};

const STOP_FIRST: ManifestVars<'_> = ManifestVars {
    order: "stop-first",
    ..FIRST
};

/// Lost packets are retransmitted only after seconds.
const LONG_GRACE: ManifestVars<'_> = ManifestVars {
    grace: "5s",
    ..STOP_FIRST
};

#[test]
fn start_first_updates_drop_no_requests() {
    let site = Site::start(SHAPE, FIRST);
    for version in ["2", "3"] {
        site.assert_no_drops("rolling update, start-first", || {
            site.apply(ManifestVars { version, ..FIRST })
        });
    }
}

#[test]
fn stop_first_updates_drop_no_requests() {
    let site = Site::start(SHAPE, FIRST);
    for version in ["2", "3"] {
        site.assert_no_drops("rolling update, stop-first", || {
            site.apply(ManifestVars { version, ..STOP_FIRST })
        });
    }
}

#[test]
fn an_update_and_a_drain_drop_no_requests_on_ipv6_only_hosts() {
    let lab = Lab::up_with(1 + SHAPE.agents, &["--ipv6-only"]);
    let site = Site::start_on(Cluster::start_on(lab, SHAPE), FIRST);
    let hosts = site.cluster.agents();
    let mut clients = site.clients();
    clients.retain(|client| client.host != "h2");
    let mut streams = site.streams(&hosts, &clients);
    streams.extend(hosts.iter().map(|host| site.ingress_stream(host)));
    let what = "update and drain over IPv6";
    let load_stats = under_load(&site.cluster, &site.program, &streams, ("traffic", what), || {
        site.apply(ManifestVars { version: "2", ..FIRST });
        let _ = site.gantry(&["node", "drain", "h2"]);
        until("the node is empty", || {
            let left = site.cluster.containers("h2");
            left.is_empty().then_some(()).ok_or(format!("{left:?}"))
        });
        site.until_settled(REPLICAS);
    });
    assert_enough_load(what, &load_stats, |_| true);
    assert_none_failed(what, &load_stats);
}

#[test]
fn scaling_drops_no_requests() {
    let site = Site::start(SHAPE, STOP_FIRST);
    site.assert_no_drops("scale to 2 and back", || {
        site.apply(ManifestVars {
            replicas: 2,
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
        let _ = site.gantry(&["service", "rollback", "web"]);
        site.until_settled(REPLICAS);
    });
}

#[test]
fn canary_promotion_drops_no_requests() {
    let site = Site::start(SHAPE, STOP_FIRST);
    site.assert_no_drops("a canary is promoted", || {
        let staged = MANIFEST.replace("x-gantry: {", "x-gantry: { rollout: { canary: [{ percent: 20 }] },");
        let staged = site.cluster.manifest("canary.yaml", &staged);
        site.send_as(
            ManifestVars {
                version: "canary",
                ..STOP_FIRST
            },
            &["apply", "-f", &staged, "--wait"],
        );
        let _ = site.gantry(&["service", "promote", "web"]);
        site.until_settled(REPLICAS);
    });
}

#[test]
fn changing_the_container_port_drops_no_requests() {
    let site = Site::start(SHAPE, STOP_FIRST);
    for port in ["81", "80"] {
        // In-cluster clients use the container port directly, so they are omitted while it changes.
        let what = format!("container port changes to {port}");
        let hosts = site.cluster.agents();
        let mut streams = site.streams(&hosts, &[]);
        streams.extend(hosts.iter().map(|host| site.ingress_stream(host)));
        let event = || site.apply(ManifestVars { port, ..STOP_FIRST });
        let load_stats = under_load(&site.cluster, &site.program, &streams, ("traffic", &what), event);
        assert_none_failed(&what, &load_stats);
    }
}

#[test]
fn update_with_packet_loss_drops_no_requests() {
    let site = Site::start(SHAPE, LONG_GRACE);
    site.cluster.lab.set_packet_loss(2, "");
    site.assert_no_drops("rolling update with 2% packet loss", || {
        site.apply(ManifestVars {
            version: "2",
            ..LONG_GRACE
        })
    });
}

#[test]
fn update_with_delayed_reordered_and_duplicated_packets_drops_no_requests() {
    let site = Site::start(SHAPE, LONG_GRACE);
    let _emulator = site.cluster.lab.emulate_network(NetworkConditions {
        delay_ms: (1, 20),
        duplicate_percent: 10,
    });
    site.assert_no_drops("rolling update with packet delay, reordering and duplication", || {
        site.apply(ManifestVars {
            version: "2",
            ..LONG_GRACE
        })
    });
}

#[test]
fn draining_each_node_drops_no_requests() {
    let site = Site::start(SHAPE, STOP_FIRST);
    for host in site.cluster.agents() {
        site.assert_no_drops_without(&host, &format!("drain of {host}"), || {
            let _ = site.gantry(&["node", "drain", &host]);
            until("the node is empty", || {
                let servers = site.cluster.containers(&host);
                if servers.is_empty() {
                    Ok(())
                } else {
                    Err(format!("{servers:?}"))
                }
            });
            site.until_settled(REPLICAS);
            let _ = site.gantry(&["node", "activate", &host]);
        });
    }
}

#[test]
fn rebalancing_to_a_reactivated_node_drops_no_requests() {
    let site = Site::start(SHAPE, STOP_FIRST);
    let host = site.cluster.agents().pop().expect("there are agents");
    site.assert_no_drops_without(&host, "rebalance to a reactivated node", || {
        let _ = site.gantry(&["node", "drain", &host, "--wait"]);
        let _ = site.gantry(&["node", "activate", &host]);
        until("replicas have moved to the node", || {
            let web = site.ids("web");
            match site
                .cluster
                .containers(&host)
                .keys()
                .filter(|id| web.contains(*id))
                .count()
            {
                0 | 1 => Err("too few replicas".to_string()),
                _ => Ok(()),
            }
        });
        site.until_settled(REPLICAS);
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
fn killed_leader_drops_no_requests() {
    let site = Site::start(ClusterSpec { servers: 3, ..SHAPE }, FIRST);
    let cluster = &site.cluster;
    site.assert_no_drops("the leader is killed during an update", || {
        site.send(ManifestVars { version: "2", ..FIRST });
        let leader = cluster.leader();
        cluster.process("server", &leader).kill();
        site.until_settled(REPLICAS);
        cluster.start_server(&leader);
    });
}

/// Starts a site whose nodes are separated by a router, so their traffic is encrypted.
fn start_encrypted() -> Site {
    let lab = Lab::up_with(SHAPE.servers + SHAPE.agents, &["--routed"]);
    let site = Site::start_on(Cluster::start_on(lab, SHORT_LEASE), FIRST);
    // A new cluster rotates its keys immediately.
    until_routed_via(&site.cluster, "gantry0x");
    site
}

/// Waits until every node routes to all other nodes through `link`.
fn until_routed_via(cluster: &Cluster, link: &str) {
    let hosts = cluster.agents();
    for host in &hosts {
        until(&format!("{host} routes via {link}"), || {
            // Nodes try their next keys once a minute, or when an address changes.
            for host in &hosts {
                let _ = cluster
                    .lab
                    .exec(host, &["ip", "addr", "replace", "127.0.0.2/8", "dev", "lo"])
                    .ok();
            }
            let routes = cluster.lab.exec(host, &["ip", "route", "show", "dev", link]).ok();
            (routes.lines().count() + 1 == hosts.len()).then_some(()).ok_or(routes)
        });
    }
}

#[test]
fn agent_restarts_and_clock_jumps_drop_no_encrypted_requests() {
    let site = start_encrypted();
    let cluster = &site.cluster;
    let hosts = site.cluster.agents();
    site.assert_no_drops("agents of encrypting nodes are killed, then an update", || {
        hosts.iter().for_each(|host| cluster.fake_clock(host));
        site.apply(ManifestVars { version: "2", ..FIRST });
    });
    let clients = site.ids("client");
    site.assert_no_drops("node clocks jump by days in both directions before an update", || {
        for (host, days) in hosts.iter().zip([-3, 3]) {
            cluster.lab.set_clock_offset(host, days * 86_400);
        }
        site.apply(ManifestVars { version: "3", ..FIRST });
    });
    site.assert_no_drops("node clocks jump back before an update", || {
        hosts.iter().for_each(|host| cluster.lab.set_clock_offset(host, 0));
        site.apply(ManifestVars { version: "4", ..FIRST });
    });
    assert_eq!(site.ids("client"), clients, "no node was marked down");
}

#[test]
fn key_rotation_drops_no_encrypted_requests() {
    let site = start_encrypted();
    let cluster = &site.cluster;
    let clients = site.ids("client");
    site.assert_no_drops("the leader's clock jumps past the key lifetime", || {
        cluster.lab.set_clock_offset("h1", 25 * 3600);
        cluster.fake_clock("h1");
        until_routed_via(cluster, "gantry0w");
        site.apply(ManifestVars { version: "2", ..FIRST });
    });
    assert_eq!(site.ids("client"), clients, "no node was marked down");
}

/// Starts a site and flushes the disk, which the lab's hosts share. Unmounting an overlay flushes all its dirty data,
/// such as freshly imported images, which would delay the server that records a failure.
fn start_flushed(shape: ClusterSpec) -> Site {
    let site = Site::start(shape, FIRST);
    let _ = site.cluster.lab.exec("h1", &["sync"]).ok();
    site
}

/// Kills a container of the service, waits for its restart, and returns the time of the kill.
fn kill_replica(site: &Site) -> u64 {
    let cluster = &site.cluster;
    let web = site.ids("web");
    let victim = cluster
        .all_containers()
        .into_iter()
        .find(|container| web.contains(&container.replica));
    let victim = victim.expect("replicas of the service run");
    let _ = cluster
        .lab
        .exec(&victim.host, &["kill", "-KILL", &victim.pid.to_string()])
        .ok();
    // The agent detects a container exit immediately.
    let killed_at = machine_ms();
    until("the container is restarted", || {
        match cluster.containers(&victim.host).get(&victim.replica) {
            Some(pid) if *pid != victim.pid => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    site.until_settled(REPLICAS);
    killed_at
}

#[test]
fn killed_replica_affects_only_existing_connections() {
    let site = start_flushed(SHAPE);
    let mut killed_at = 0;
    let load_stats = site.load_stats(
        "a replica is killed",
        |_| true,
        |_| true,
        || killed_at = kill_replica(&site),
    );
    assert_recovered(&load_stats, killed_at);
}

/// A light load shows the cluster's own recovery time, without saturating the machine.
#[test]
fn killed_replica_affects_only_existing_connections_under_light_load() {
    let site = start_flushed(SHAPE);
    let cluster = &site.cluster;
    let mut killed_at = 0;
    let mut few = site.streams(&cluster.agents(), &[]);
    few.retain(|stream| stream.name.ends_with(" fresh"));
    few.iter_mut().for_each(|stream| stream.connections = 1);
    let what = ("traffic", "a replica is killed under light load");
    let load_stats = under_load(cluster, &site.program, &few, what, || killed_at = kill_replica(&site));
    assert_recovered(&load_stats, killed_at);
}

#[test]
fn disconnected_node_affects_only_existing_connections() {
    let site = start_flushed(SHORT_LEASE);
    let cluster = &site.cluster;
    let host = cluster.agents().pop().expect("there are agents");
    let on_it: BTreeSet<String> = cluster.containers(&host).into_keys().collect();
    let mut detected_at = 0;
    let reachable = |name: &str| name != host;
    let load_stats = site.load_stats(
        "a node is disconnected",
        reachable,
        |client| reachable(&client.host),
        || {
            cluster.lab.disconnect(&host);
            within(DEADLINE, "the node is marked down", || {
                let node = cluster.json(&["node", "inspect", &host])?;
                if node["status"] == "down" {
                    Ok(())
                } else {
                    Err(node["status"].to_string())
                }
            });
            detected_at = machine_ms();
            site.until_replaced(&on_it);
        },
    );
    assert_recovered(&load_stats, detected_at);
}

fn assert_none_failed(what: &str, load_stats: &[LoadStats]) {
    assert!(
        load_stats.iter().all(|stats| stats.failed == 0),
        "{what}: {load_stats:?}"
    );
}

/// Whether a stream requests the slow page. A request stuck on a lost node may last for the whole event.
fn is_slow(name: &str) -> bool {
    name.ends_with(" slow")
}

/// Asserts that there was enough load for the result to be meaningful.
fn assert_enough_load(what: &str, load_stats: &[LoadStats], counts: impl Fn(&str) -> bool) {
    for stats in load_stats.iter().filter(|stats| counts(&stats.name)) {
        assert!(stats.requests >= REQUESTS_MIN, "{what}: too little load: {stats:?}");
    }
}

/// Asserts that no request failed that started more than the limit after the failure was detected.
fn assert_recovered(load_stats: &[LoadStats], detected_at_ms: u64) {
    assert_enough_load("unplanned failure", load_stats, |name| !is_slow(name));
    let last = load_stats
        .iter()
        .map(|stats| stats.last_failed_at_ms)
        .max()
        .unwrap_or_default();
    let after = last.saturating_sub(detected_at_ms);
    println!("FIGURE traffic: the last failed request started {after} ms after detection");
    assert!(after <= RECOVERY_MS_MAX, "{load_stats:?}");
}
