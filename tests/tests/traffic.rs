//! Not one request is dropped: a service of ten nginx replicas under load while everything that is planned happens to it.
//!
//! The load asks the published port of every node, with a connection per request and with kept connections, asks for a page that
//! takes a while, and asks by name from inside a container. A kept connection may be closed by its server between two requests,
//! which clients answer by asking again (see `load`); those are printed, and are no failures.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use gantry_tests::{
    Cluster, Container, Lab, Shape, Stream, Tally, Weather, binary, machine_ms, under_load, until, web_rootfs,
};

const SHAPE: Shape = Shape {
    servers: 3,
    agents: 3,
    lease_s: 5,
};

const REPLICAS: usize = 10;

/// Requests of the least busy stream in the shortest event; fewer would prove nothing.
const REQUESTS_MIN: u64 = 3;

/// The page `/slow` takes about half a second: long enough that some are under way whenever a replica stops. SIGTERM makes nginx
/// cut what is under way, which is what most programs do that know nothing of signals.
const MANIFEST: &str = r#"
name: shop
services:
  web:
    image: web:v1
    command: ["/usr/sbin/nginx", "-c", "/etc/nginx.conf"]
    configs: [{ source: site, target: /etc/nginx.conf }]
    environment: { VERSION: "${VERSION}" }
    ports: ["8080:${PORT}"]
    x-gantry: { ingress: { host: "*", port: "${PORT}" }, placement: { rebalance: eager } }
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
          root /www;
          location = /slow { limit_rate 128k; }
        }
      }
"#;

/// What the manifest is filled in with.
#[derive(Debug, Clone, Copy)]
struct Wanted<'a> {
    version: &'a str,
    site: &'a str,
    order: &'a str,
    replicas: usize,
    /// Where it listens.
    port: &'a str,
    /// How long what is under way may take when its replica is to stop.
    grace: &'a str,
}

struct Site {
    cluster: Cluster,
    program: PathBuf,
    manifest: String,
}

impl Site {
    fn start(wanted: Wanted<'_>) -> Self {
        Self::start_on(Cluster::start(SHAPE), wanted)
    }

    fn start_on(cluster: Cluster, wanted: Wanted<'_>) -> Self {
        let program = PathBuf::from(env!("CARGO_BIN_EXE_load"));
        let tar = web_rootfs(cluster.folder(), &program);
        let _ = cluster
            .gantry(&["image", "import", &tar.to_string_lossy(), "web:v1"])
            .ok();
        let manifest = cluster.manifest("compose.yaml", MANIFEST);
        let site = Self {
            cluster,
            program,
            manifest,
        };
        site.apply(wanted);
        site
    }

    /// The replicas of a service that are wanted.
    fn ids(&self, service: &str) -> BTreeSet<String> {
        let replicas = self.cluster.replicas(service).unwrap_or_default();
        let id = |replica: serde_json::Value| Some(replica["id"].as_str()?.to_string());
        replicas.into_iter().filter_map(id).collect()
    }

    /// Others serve in place of these.
    fn settled_without(&self, lost: &BTreeSet<String>) {
        until("others serve in place of what was lost", || {
            let ready = self.cluster.until_ready("web", REPLICAS);
            let stays = ready
                .iter()
                .find(|replica| lost.contains(replica["id"].as_str().unwrap_or_default()));
            stays.map_or(Ok(()), |replica| Err(replica["id"].to_string()))
        });
    }

    /// The containers that ask from inside, one on each node.
    fn clients(&self) -> Vec<Container> {
        let clients = self.cluster.until_ready("client", SHAPE.agents);
        let everywhere = self.cluster.containers_everywhere();
        let is_client = |one: &Container| clients.iter().any(|client| client["id"] == *one.replica);
        let clients: Vec<_> = everywhere.into_iter().filter(is_client).collect();
        assert_eq!(clients.len(), SHAPE.agents);
        clients
    }

    fn gantry(&self, arguments: &[&str]) -> String {
        self.cluster.gantry(arguments).ok()
    }

    fn send(&self, wanted: Wanted<'_>) {
        self.send_as(wanted, &["apply", "-f", &self.manifest]);
    }

    fn send_as(&self, wanted: Wanted<'_>, arguments: &[&str]) {
        let replicas = wanted.replicas.to_string();
        let variables = [
            ("VERSION", wanted.version),
            ("SITE", wanted.site),
            ("ORDER", wanted.order),
            ("REPLICAS", &replicas),
            ("PORT", wanted.port),
            ("GRACE", wanted.grace),
        ];
        let _ = self.cluster.gantry_with(&variables, arguments).ok();
    }

    fn apply(&self, wanted: Wanted<'_>) {
        self.send(wanted);
        self.settled(wanted.replicas);
    }

    /// No rollout is under way, and so many replicas serve.
    fn settled(&self, replicas: usize) {
        self.cluster.until_settled("web", replicas);
    }

    fn streams<'a>(&self, hosts: &[String], clients: &'a [Container]) -> Vec<Stream<'a>> {
        let stream = |name: String, target: String, path, keep, connections| Stream {
            name,
            host: "h1",
            inside: None,
            target,
            path,
            keep,
            connections,
        };
        let mesh = |host: &String| format!("{}:8080", Lab::address(host));
        let fresh = hosts
            .iter()
            .map(|host| stream(format!("{host} fresh"), mesh(host), "/", false, 2));
        let kept = hosts
            .iter()
            .map(|host| stream(format!("{host} kept"), mesh(host), "/", true, 2));
        let slow = hosts
            .iter()
            .map(|host| stream(format!("{host} slow"), mesh(host), "/slow", false, 2));
        let clients = clients
            .iter()
            .flat_map(|client| [(client, "fresh", false), (client, "kept", true)]);
        let inside = clients.map(|(client, how, keep)| Stream {
            host: &client.host,
            inside: Some(client),
            ..stream(format!("{} {how} inside", client.host), "web:80".into(), "/", keep, 1)
        });
        fresh.chain(kept).chain(slow).chain(inside).collect()
    }

    /// Lets `event` happen under load, and returns how many requests failed.
    fn under_load(&self, what: &str, event: impl FnOnce()) -> u64 {
        self.under_load_without("", what, event)
    }

    /// The same, with nobody asking from inside on the node `without`.
    fn under_load_without(&self, without: &str, what: &str, event: impl FnOnce()) -> u64 {
        let inside = |client: &Container| client.host != without;
        let tallies = self.tallies(what, |_| true, inside, event);
        assert_busy(what, &tallies, |_| true);
        tallies.iter().map(|tally| tally.failed).sum()
    }

    /// Lets `event` happen while `nodes` are asked from outside and the services from inside `clients`.
    fn tallies(
        &self,
        what: &str,
        nodes: impl Fn(&str) -> bool,
        clients: impl Fn(&Container) -> bool,
        event: impl FnOnce(),
    ) -> Vec<Tally> {
        let program: &Path = &self.program;
        let mut inside = self.clients();
        inside.retain(clients);
        let mut hosts = self.cluster.agents();
        hosts.retain(|host| nodes(host));
        let streams = self.streams(&hosts, &inside);
        under_load(&self.cluster, program, &streams, ("traffic", what), event)
    }
}

/// After what is not planned, new connections succeed from so long after it was noticed. On a machine with cores to spare it takes
/// a tenth of that; what is asserted has room for one that has none.
const NOTICED_MS_MAX: u64 = 2_000;

const FIRST: Wanted<'_> = Wanted {
    version: "1",
    site: "first",
    order: "start-first",
    replicas: REPLICAS,
    port: "80",
    grace: "2s",
};

#[test]
fn no_request_is_dropped_by_anything_that_is_planned() {
    let mut wanted = FIRST;
    let site = Site::start(wanted);
    let mut failed = 0;
    for (version, order) in [
        ("2", "start-first"),
        ("3", "start-first"),
        ("4", "stop-first"),
        ("5", "stop-first"),
    ] {
        wanted = Wanted {
            version,
            order,
            ..wanted
        };
        failed += site.under_load(&format!("rolling update, {order}"), || site.apply(wanted));
    }
    failed += site.under_load("scale to 2 and back", || {
        site.apply(Wanted { replicas: 2, ..wanted });
        site.apply(wanted);
    });
    failed += site.under_load("config rotation", || {
        wanted.site = "second";
        site.apply(wanted);
    });
    failed += site.under_load("rollback", || {
        let _ = site.gantry(&["service", "rollback", "web"]);
        site.settled(REPLICAS);
    });
    failed += site.under_load("a canary is promoted", || {
        let staged = MANIFEST.replace("x-gantry: {", "x-gantry: { rollout: { canary: [{ percent: 20 }] },");
        let staged = site.cluster.manifest("canary.yaml", &staged);
        site.send_as(
            Wanted {
                version: "canary",
                ..wanted
            },
            &["apply", "-f", &staged, "--wait"],
        );
        let _ = site.gantry(&["service", "promote", "web"]);
        site.settled(REPLICAS);
    });
    for port in ["81", "80"] {
        // Who asks from inside names the port, so it has to change with it.
        let what = format!("its port is {port} from now on");
        let hosts = site.cluster.agents();
        let mut streams = site.streams(&hosts, &[]);
        streams.extend(hosts.iter().map(|host| Stream {
            name: format!("{host} ingress"),
            host: "h1",
            inside: None,
            target: format!("{}:80", Lab::address(host)),
            path: "/",
            keep: false,
            connections: 2,
        }));
        let event = || site.apply(Wanted { port, ..wanted });
        let tallies = under_load(&site.cluster, &site.program, &streams, ("traffic", &what), event);
        failed += tallies.iter().map(|tally| tally.failed).sum::<u64>();
    }
    // Whose packets are lost waits for seconds until they are sent again.
    wanted.grace = "5s";
    site.apply(wanted);
    site.cluster.lab.lose(2, "");
    failed += site.under_load("rolling update while every fiftieth packet is lost", || {
        wanted.version = "6";
        site.apply(wanted);
    });
    site.cluster.lab.lose(0, "");
    let weather = site.cluster.lab.weather(Weather {
        delay_ms: (1, 20),
        twice: 10,
    });
    failed += site.under_load("rolling update while packets are late, out of order and twice", || {
        wanted.version = "7";
        site.apply(wanted);
    });
    drop(weather);
    wanted.grace = "2s";
    site.apply(wanted);
    for host in site.cluster.agents() {
        failed += site.under_load_without(&host, &format!("drain of {host}"), || {
            let _ = site.gantry(&["node", "drain", &host]);
            until("the node is empty", || {
                let servers = site.cluster.containers(&host);
                if servers.is_empty() {
                    Ok(())
                } else {
                    Err(format!("{servers:?}"))
                }
            });
            site.settled(REPLICAS);
            let _ = site.gantry(&["node", "activate", &host]);
        });
    }
    let host = site.cluster.agents().pop().expect("there are agents");
    failed += site.under_load_without(&host, "rebalance to a node that was drained and comes back", || {
        let _ = site.gantry(&["node", "drain", &host, "--wait"]);
        let _ = site.gantry(&["node", "activate", &host]);
        until("replicas have moved there", || {
            let web = site.ids("web");
            match site
                .cluster
                .containers(&host)
                .keys()
                .filter(|id| web.contains(*id))
                .count()
            {
                0 | 1 => Err("hardly any".to_string()),
                _ => Ok(()),
            }
        });
        site.settled(REPLICAS);
    });
    assert_eq!(failed, 0, "see above");
}

#[test]
fn no_request_is_dropped_by_agents_and_leaders_that_end() {
    let mut wanted = FIRST;
    let site = Site::start(wanted);
    let cluster = &site.cluster;
    let other_build = cluster.folder().join("gantry");
    std::fs::copy(binary(), &other_build).expect("the program can be copied");
    let (same, other) = (binary(), other_build.to_string_lossy().into_owned());
    let mut failed = 0;
    for (what, signal, program) in [
        ("agents end by SIGTERM", "TERM", &same),
        ("agents are killed", "KILL", &same),
        ("agents are replaced by another build", "TERM", &other),
    ] {
        wanted.version = what;
        failed += site.under_load(&format!("{what} during an update"), || {
            site.send(wanted);
            for host in cluster.agents() {
                let agent = cluster.process("agent", &host);
                agent.signal(signal);
                until("the agent has ended", || {
                    if agent.is_alive() { Err(host.clone()) } else { Ok(()) }
                });
                cluster.start_agent_of(&host, program);
            }
            site.settled(REPLICAS);
        });
    }
    failed += site.under_load("the leader is killed during an update", || {
        wanted.version = "by another leader";
        site.send(wanted);
        let leader = cluster.leader();
        cluster.process("server", &leader).kill();
        site.settled(REPLICAS);
        cluster.start_server(&leader);
    });
    assert_eq!(failed, 0, "see above");
}

/// The wall clock of a process, as `libfaketime` shows it; all other clocks, and the machine's, stay as they are.
struct WallClock(PathBuf);

impl WallClock {
    fn of(cluster: &Cluster, host: &str) -> Self {
        // The library names files there after process ids, which hosts have alike.
        let _ = cluster
            .lab
            .exec(host, &["mount", "-t", "tmpfs", "shm", "/dev/shm"])
            .ok();
        let clock = Self(cluster.folder().join(format!("clock-{host}")));
        clock.set("+0");
        clock
    }

    fn set(&self, offset: &str) {
        let next = self.0.with_extension("next");
        std::fs::write(&next, offset).expect("the folder is the test's");
        std::fs::rename(next, &self.0).expect("the folder is the test's");
    }

    fn variables(&self) -> [String; 5] {
        [
            &format!(
                "LD_PRELOAD=/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
                std::env::consts::ARCH
            ),
            &format!("FAKETIME_TIMESTAMP_FILE={}", self.0.display()),
            "FAKETIME_CACHE_DURATION=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            "FAKETIME_FORCE_MONOTONIC_FIX=0",
        ]
        .map(str::to_string)
    }

    /// Gantry, going by this clock.
    fn program(&self) -> String {
        let path = self.0.with_extension("sh");
        let script = format!(
            "#!/bin/sh\nexec env {} {} \"$@\"\n",
            self.variables().join(" "),
            binary()
        );
        std::fs::write(&path, script).expect("the folder is the test's");
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("the file is the test's");
        path.to_string_lossy().into_owned()
    }
}

/// A router is between the nodes, so they encrypt.
#[test]
fn no_request_is_dropped_between_encrypting_nodes_by_clocks_that_jump_and_keys_that_change() {
    let shape = Shape { servers: 1, ..SHAPE };
    let lab = Lab::up_with(shape.servers + shape.agents, &["--apart"]);
    let site = Site::start_on(Cluster::start_on(lab, shape), FIRST);
    let (cluster, hosts) = (&site.cluster, site.cluster.agents());
    let send_by = |link: &str| {
        for host in &hosts {
            until(&format!("{host} sends by {link}"), || {
                // Nodes try their next keys once in a minute, or when an address changes.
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
    };
    // A new cluster changes its keys at once.
    send_by("gantry0x");
    let clocks: Vec<WallClock> = hosts.iter().map(|host| WallClock::of(cluster, host)).collect();
    let mut failed = site.under_load("agents of encrypting nodes are killed, then an update", || {
        for (host, clock) in hosts.iter().zip(&clocks) {
            cluster.process("agent", host).kill();
            cluster.start_agent_of(host, &clock.program());
        }
        site.apply(Wanted { version: "2", ..FIRST });
    });
    let clients = site.ids("client");
    failed += site.under_load("clocks of nodes jump by days, back and forth, before an update", || {
        clocks
            .iter()
            .zip(["-3d", "+3d"])
            .for_each(|(clock, offset)| clock.set(offset));
        site.apply(Wanted { version: "3", ..FIRST });
    });
    // To a node that is behind by days no certificate is valid yet: it could begin no new session.
    clocks.iter().for_each(|clock| clock.set("+0"));
    failed += site.under_load("the leader's clock jumps past the lifetime of keys", || {
        let clock = WallClock::of(cluster, "h1");
        clock.set("+25h");
        cluster.process("server", "h1").kill();
        cluster.start_server_with("h1", &clock.variables().each_ref().map(String::as_str));
        send_by("gantry0w");
        site.apply(Wanted { version: "4", ..FIRST });
    });
    assert_eq!(failed, 0, "see above");
    assert_eq!(site.ids("client"), clients, "no node was given up");
}

#[test]
fn what_is_not_planned_costs_only_the_connections_that_were_on_it() {
    let site = Site::start(FIRST);
    let cluster = &site.cluster;
    let web: BTreeSet<String> = site.ids("web");
    let everywhere = cluster.containers_everywhere();
    let mut victims = everywhere.iter().filter(|one| web.contains(&one.replica));
    let mut kill = || {
        let victim = victims.next().expect("replicas of the service run");
        let _ = cluster
            .lab
            .exec(&victim.host, &["kill", "-KILL", &victim.pid.to_string()])
            .ok();
        // An agent hears of the end of a container at once.
        let killed_at = machine_ms();
        until("its container is started anew", || {
            match cluster.containers(&victim.host).get(&victim.replica) {
                Some(pid) if *pid != victim.pid => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        site.settled(REPLICAS);
        killed_at
    };
    // The hosts of a lab share one disk. When an overlay goes, the kernel writes all that is dirty there, such as images that came just
    // now, and a server that is to note the loss waits for that.
    let _ = cluster.lab.exec("h1", &["sync"]).ok();
    let mut killed_at = 0;
    let tallies = site.tallies("a replica is killed", |_| true, |_| true, || killed_at = kill());
    assert_over(&tallies, killed_at);
    // Without a load that takes all there is of the machine it shows how long the cluster itself takes.
    let mut few = site.streams(&cluster.agents(), &[]);
    few.retain(|stream| stream.name.ends_with(" fresh"));
    few.iter_mut().for_each(|stream| stream.connections = 1);
    let what = ("traffic", "a replica is killed while little is asked");
    let tallies = under_load(cluster, &site.program, &few, what, || killed_at = kill());
    assert_over(&tallies, killed_at);

    let host = cluster.agents().pop().expect("there are agents");
    let on_it: BTreeSet<String> = cluster.containers(&host).into_keys().collect();
    let mut noticed_at = 0;
    let reachable = |name: &str| name != host;
    let tallies = site.tallies(
        "a node is cut off",
        reachable,
        |client| reachable(&client.host),
        || {
            cluster.lab.cut(&host);
            until("the loss of the node is noticed", || {
                let node = cluster.json(&["node", "inspect", &host])?;
                if node["status"] == "down" {
                    Ok(())
                } else {
                    Err(node["status"].to_string())
                }
            });
            noticed_at = machine_ms();
            site.settled_without(&on_it);
        },
    );
    assert_over(&tallies, noticed_at);
    cluster.lab.heal(&host);
}

/// Whether the requests of a stream take long: one that hangs on a lost node may last for the whole event.
fn is_slow(name: &str) -> bool {
    name.ends_with(" slow")
}

/// There was a load that something could have happened to.
fn assert_busy(what: &str, tallies: &[Tally], counts: impl Fn(&str) -> bool) {
    for tally in tallies.iter().filter(|tally| counts(&tally.name)) {
        assert!(tally.requests >= REQUESTS_MIN, "{what}: hardly any load: {tally:?}");
    }
}

/// Nothing failed that began late after it was noticed.
fn assert_over(tallies: &[Tally], noticed_at_ms: u64) {
    assert_busy("what is not planned", tallies, |name| !is_slow(name));
    let last = tallies
        .iter()
        .map(|tally| tally.last_failed_at_ms)
        .max()
        .unwrap_or_default();
    let after = last.saturating_sub(noticed_at_ms);
    println!("FIGURE traffic: the last request that failed began {after} ms after it was noticed");
    assert!(after <= NOTICED_MS_MAX, "{tallies:?}");
}
