//! Shutdowns of machines that run the packaged units under a real systemd.
//!
//! `h1` runs a server and the clients. `h2` and `h3` boot systemd, and run an agent and in some tests a server.

use std::fs;
use std::path::Path;
use std::time::Duration;

use gantry_tests::{
    Cluster, ClusterSpec, FileSystem, Lab, Process, Stopwatch, Stream, binary, under_load, until, web_rootfs, within,
};
use serde_json::Value;

const MACHINES: [&str; 2] = ["h2", "h3"];

/// No wait of these tests is as long as the lease, so none of them passes because it has expired.
const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 0,
    lease_s: 300,
};

/// The longest grace period in the manifests, plus the 5 s that the manual allows.
const SHUTDOWN_MAX: Duration = Duration::from_secs(15);

const FLOATING_ADDRESS: &str = "10.77.0.200";

/// `db` ignores SIGTERM, as PostgreSQL does while it has clients. nginx aborts its requests on that signal.
const COMPOSE: &str = r#"
name: halt
services:
  db:
    image: web:v1
    restart: always
    stop_signal: SIGINT
    stop_grace_period: 10s
    pre_stop: [{ command: [sh, -c, "echo db pre_stop >>/out/log"] }]
    command: [sh, -c, 'trap "echo db TERM >>/out/log" TERM; trap "echo db INT >>/out/log; exit" INT; while :; do sleep 1 & wait; done']
    volumes: ["/srv/out:/out"]
    deploy: { mode: global }
  store:
    image: web:v1
    command: [sh, -c, 'trap "exit 0" TERM; echo store started >>/out/starts; sleep 100000 & wait']
    volumes: ["data:/data", "/srv/out:/out"]
    deploy: { restart_policy: { condition: on-failure, max_attempts: 1 }, placement: { constraints: [node.hostname == h3] } }
  web:
    image: web:v1
    command: [/usr/sbin/nginx, -c, /etc/nginx.conf]
    configs: [{ source: site, target: /etc/nginx.conf }]
    environment: { VERSION: first }
    ports: ["8090:80"]
    x-gantry: { ingress: { host: "*", port: 80 } }
    deploy:
      replicas: 4
      update_config: { parallelism: 1, order: start-first, monitor: 2s, delay: 1s, failure_action: pause }
  edge:
    image: web:v1
    command: [/usr/sbin/nginx, -c, /etc/nginx.conf]
    configs: [{ source: site, target: /etc/nginx.conf }]
    ports: ["8091:80"]
    deploy: { mode: global }
volumes: { data: {} }
configs:
  site:
    content: |
      daemon off; user root; error_log stderr; pid /tmp/nginx.pid; events {}
      http { access_log off; server { listen 80; root /www; location = /slow { limit_rate 128k; } } }
"#;

/// The Job exits with 0 on SIGTERM, which must not complete it, and allows no failure.
const KUBERNETES: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: pod }
spec:
  selector: { matchLabels: { app: pod } }
  template:
    metadata: { labels: { app: pod } }
    spec:
      terminationGracePeriodSeconds: 5
      volumes: [{ name: out, hostPath: { path: /srv/out } }]
      initContainers:
        - name: sidecar
          image: web:v1
          restartPolicy: Always
          command: [sh, -c, 'trap "echo pod sidecar TERM >>/out/log; exit" TERM; sleep 100000 & wait']
          volumeMounts: [{ name: out, mountPath: /out }]
      containers:
        - name: main
          image: web:v1
          command: [sh, -c, 'trap "echo pod TERM >>/out/log; exit" TERM; sleep 100000 & wait']
          lifecycle: { preStop: { exec: { command: [sh, -c, "echo pod preStop >>/out/log"] } } }
          volumeMounts: [{ name: out, mountPath: /out }]
---
apiVersion: batch/v1
kind: Job
metadata: { name: import }
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 5
      nodeSelector: { kubernetes.io/hostname: h3 }
      volumes: [{ name: out, hostPath: { path: /srv/out } }]
      containers:
        - name: main
          image: web:v1
          command: [sh, -c, 'trap "exit 0" TERM; echo import started >>/out/starts; sleep 100000 & wait']
          volumeMounts: [{ name: out, mountPath: /out }]
"#;

/// Each has a single replica. The successor of `lock` may start only once its predecessor is known to have stopped.
const SINGLES: &str = r#"
name: singles
services:
  solo: { image: web:v1, init: true, command: [sleep, "100000"] }
  lock: { image: web:v1, init: true, command: [sleep, "100000"], x-gantry: { stateful: { exclusive: true } } }
"#;

/// Needs its whole grace period of 10 s.
const STUBBORN: &str = "gantry run -d --name stubborn --restart unless-stopped -v /srv/out:/out web:v1 \
    sh -c 'trap \"echo stubborn TERM >>/out/log\" TERM; echo stubborn started >>/out/starts; while :; do sleep 1 & wait; done'";

/// Exits with 0 on its own stop signal.
const STANDALONE: &str = "gantry run -d --name single --restart on-failure --stop-signal USR1 -v /srv/out:/out web:v1 \
    sh -c 'trap \"echo single USR1 >>/out/log; exit 0\" USR1; echo single started >>/out/starts; sleep 100000 & wait'";

struct Site {
    cluster: Cluster,
}

impl Site {
    /// Starts the units of these daemons on both machines, and deploys [`COMPOSE`].
    fn start(daemons: &[&str]) -> Option<Self> {
        if !Lab::can_boot() {
            return None;
        }
        let cluster = Cluster::start_on(Lab::up_with_disks(3, FileSystem::Ext4), SHAPE);
        let site = Self { cluster };
        for host in MACHINES {
            site.install(host, daemons);
        }
        let cluster = &site.cluster;
        cluster.until_servers(if daemons.contains(&"server") { 3 } else { 1 });
        cluster.until_nodes_ready(MACHINES.len());
        let image = web_rootfs(cluster.dir(), load_program());
        site.gantry(&format!("image import {} web:v1", image.display()));
        site.apply("compose.yaml", COMPOSE);
        site.until_ready(&[("db", 2), ("store", 1), ("web", 4), ("edge", 2)]);
        for port in [80, 8090, 8091] {
            until("h2 routes to the services", || cluster.fetch("h2", port));
        }
        Some(site)
    }

    fn install(&self, host: &str, daemons: &[&str]) {
        let lab = &self.cluster.lab;
        lab.boot(host);
        let root = lab.root(host);
        let installed = root.join("srv/gantry");
        let linked = fs::hard_link(binary(), &installed);
        linked
            .or_else(|_| fs::copy(binary(), &installed).map(drop))
            .expect("the binary can be copied");
        // The lab's copy of the journal ends when a shutdown begins, so the daemons write to that file themselves.
        let prepare = "mkdir /srv/out /etc/gantry /etc/systemd/system/gantry-.service.d; ln -s /srv/gantry /usr/bin/gantry
            id gantry-server || useradd --system --user-group gantry-server
            printf '[Service]\\nStandardOutput=append:/var/log/journal.log\\n' >/etc/systemd/system/gantry-.service.d/log.conf";
        self.on(host, prepare);
        let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
        for daemon in daemons {
            let unit = format!("gantry-{daemon}.service");
            let shipped = Path::new(&package).join("../deploy/systemd").join(&unit);
            fs::copy(shipped, root.join("srv").join(&unit)).expect("the unit can be copied");
            let token = self.cluster.token(if *daemon == "server" { "server" } else { "agent" });
            self.on(
                host,
                &format!(
                    "echo {token} >/srv/{daemon}.token; cp /srv/{unit} /etc/systemd/system
                    printf 'join: 10.77.0.1:7600\\ntoken-file: /srv/{daemon}.token\\n' >/etc/gantry/{daemon}.yaml
                    systemctl daemon-reload; systemctl enable --now {unit}"
                ),
            );
        }
    }

    /// Runs a script as root on a machine.
    fn on(&self, host: &str, script: &str) -> String {
        let command = ["timeout", "120", "env", "-u", "GANTRY_SERVER", "sh", "-ec", script];
        self.cluster.lab.exec(host, &command).ok()
    }

    fn gantry(&self, line: &str) -> String {
        self.cluster.gantry(&line.split(' ').collect::<Vec<_>>()).ok()
    }

    fn apply(&self, name: &str, manifest: &str) {
        self.gantry(&format!("apply -f {}", self.cluster.manifest(name, manifest)));
    }

    fn until_ready(&self, services: &[(&str, usize)]) {
        for (service, count) in services {
            let _ = self.cluster.until_ready(service, *count);
        }
    }

    /// Returns the lines that start with `prefix` in a file that the containers of a machine write.
    fn lines(&self, host: &str, file: &str, prefix: &str) -> Vec<String> {
        let path = self.cluster.lab.root(host).join("srv/out").join(file);
        let text = fs::read_to_string(path).unwrap_or_default();
        text.lines()
            .filter(|line| line.starts_with(prefix))
            .map(String::from)
            .collect()
    }

    /// Waits until each of these containers of `h3` has started `count` times.
    fn until_started(&self, names: &[&str], count: usize) {
        for name in names {
            until(&format!("{name} has started {count} times"), || {
                let starts = self.lines("h3", "starts", name);
                (starts.len() == count)
                    .then_some(())
                    .ok_or_else(|| format!("{starts:?}"))
            });
        }
    }

    /// Runs `systemctl ACTION` on a machine, and returns its init process. A timer runs the command, because the shutdown would stop a
    /// process that has entered from outside, and `nsenter` would never return.
    fn begin_shutdown(&self, host: &str, action: &str) -> Process {
        let pid = fs::read_to_string(self.cluster.lab.dir(host).join("pid")).expect("the host has booted");
        let timer = "systemd-run --quiet --on-active=100ms --timer-property=AccuracySec=1ms";
        self.on(host, &format!("{timer} systemctl {action}"));
        Process(pid.trim().parse().expect("a process ID"))
    }

    /// Shuts machines down together, and returns how long that took.
    fn shut_down(&self, hosts: &[&str], action: &str) -> Duration {
        let inits: Vec<Process> = hosts.iter().map(|host| self.begin_shutdown(host, action)).collect();
        let watch = Stopwatch::start();
        within(Duration::from_secs(120), "the machines are off", || {
            match inits.iter().any(|init| init.is_alive()) {
                true => Err("one runs".to_string()),
                false => Ok(()),
            }
        });
        println!("FIGURE shutdown: {action} of {hosts:?}: {} ms", watch.ms());
        watch.elapsed()
    }

    /// Runs `event` under load on the ports of `h2` and on further targets, and asserts that no request fails.
    fn without_failed_requests(&self, what: &str, further: &[String], event: impl FnOnce()) {
        let on_h2 = [80, 8090, 8091].map(|port| format!("{}:{port}", Lab::address("h2")));
        let mut streams = Vec::new();
        for target in on_h2.iter().chain(further) {
            streams.extend(["/", "/slow"].map(|path| Stream {
                name: format!("{target}{path}"),
                host: "h1",
                inside: None,
                target: target.clone(),
                path,
                keep_alive: false,
                connections: 2,
            }));
        }
        let results = under_load(&self.cluster, load_program(), &streams, ("shutdown", what), event);
        assert!(results.iter().all(|stats| stats.failed == 0), "{results:#?}");
    }

    /// Returns the ID and the restart count of a service's only replica.
    fn only_replica(&self, service: &str) -> (Value, Value) {
        let replica = &self.cluster.until_ready(service, 1)[0];
        (replica["id"].clone(), replica["observed"]["restarts"].clone())
    }

    fn floating_holder(&self) -> Result<String, String> {
        let listed = self.cluster.json(&["cluster", "addresses"])?;
        let holder = listed[0]["nodes"][0].as_str();
        holder.map(String::from).ok_or_else(|| listed.to_string())
    }
}

fn load_program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_load"))
}

#[test]
fn a_node_that_powers_off_stops_its_containers_gracefully_and_drops_no_request() {
    let Some(site) = Site::start(&["agent"]) else { return };
    site.gantry("node pause h2");
    site.apply("singles.yaml", SINGLES);
    site.until_ready(&[("solo", 1), ("lock", 1)]);
    site.gantry("node activate h2");
    site.apply("pods.yaml", KUBERNETES);
    site.on("h3", STANDALONE);
    site.until_ready(&[("pod", 2)]);
    site.until_started(&["store", "single", "import"], 1);
    let store = site.only_replica("store");
    site.on(
        "h3",
        "systemctl restart gantry-agent; systemctl stop gantry-agent; systemctl start gantry-agent",
    );
    site.on("h3", "gantry exec single true");
    assert_eq!(site.lines("h3", "log", ""), [""; 0], "only the agent has stopped");

    let mut took = Duration::ZERO;
    site.without_failed_requests("poweroff", &[], || took = site.shut_down(&["h3"], "poweroff"));
    assert!(took < SHUTDOWN_MAX, "{took:?}");
    assert_eq!(site.lines("h3", "log", "db"), ["db pre_stop", "db INT"]);
    assert_eq!(
        site.lines("h3", "log", "pod"),
        ["pod preStop", "pod TERM", "pod sidecar TERM"]
    );
    assert_eq!(site.lines("h3", "log", "single"), ["single USR1"]);
    for (service, count) in [("web", 4), ("solo", 1), ("lock", 1)] {
        for replica in site.cluster.until_ready(service, count) {
            assert_eq!(site.cluster.host_of(&replica), "h2");
        }
    }
    for (command, expected) in [
        ("node ls", "shut down"),
        ("explain h3", "shut down"),
        ("explain halt/store", "was shut down"),
        ("events", "shutting down"),
    ] {
        let output = site.cluster.gantry(&command.split(' ').collect::<Vec<_>>()).out;
        assert!(output.contains(expected), "{command}: {output}");
    }

    site.cluster.lab.boot("h3");
    site.until_started(&["store", "single", "import"], 2);
    site.until_ready(&[("db", 2), ("pod", 2), ("edge", 2)]);
    assert_eq!(
        site.only_replica("store"),
        store,
        "it is the same replica, and no restart is counted"
    );
    assert!(!site.gantry("node ls").contains("shut"));
}

#[test]
fn the_machine_of_the_leader_reboots_during_a_rollout_and_hands_over_its_floating_address() {
    let Some(site) = Site::start(&["server", "agent"]) else {
        return;
    };
    site.gantry(&format!("cluster update --add-floating-pool {FLOATING_ADDRESS}"));
    site.gantry("node pause h2");
    site.gantry("frontend create halt/public --selector gantry.service=web --port 80 --floating-address");
    assert_eq!(until("a node holds the address", || site.floating_holder()), "h3");
    site.gantry("node activate h2");
    site.gantry("cluster transfer-leader 10.77.0.3:7600");
    assert_eq!(site.cluster.leader(), "h3");

    site.without_failed_requests("reboot of the leader", &[format!("{FLOATING_ADDRESS}:80")], || {
        site.apply("compose.yaml", &COMPOSE.replace("VERSION: first", "VERSION: second"));
        until("a new replica serves", || {
            let replicas = site.cluster.replicas("web")?;
            let is_new = |replica: &Value| replica["revision"] == 2 && replica["observed"]["ready"] == true;
            replicas.iter().any(is_new).then_some(()).ok_or_else(String::new)
        });
        let took = site.shut_down(&["h3"], "reboot");
        assert!(took < SHUTDOWN_MAX, "{took:?}");
        site.cluster.until_settled("web", 4);
    });
    assert_eq!(site.floating_holder().as_deref(), Ok("h2"));
    let journal = fs::read_to_string(site.cluster.lab.dir("h3").join("journal.log")).expect("the journal is readable");
    assert!(journal.contains("lost leadership"), "{journal}");
    assert!(!journal.contains("failed to transfer leadership"), "{journal}");

    site.gantry("node pause h3");
    site.cluster.lab.boot("h3");
    site.cluster.until_nodes_ready(2);
    site.until_ready(&[("db", 2), ("store", 1)]);
    let node = site.cluster.json(&["node", "inspect", "h3"]).expect("the node exists");
    assert_eq!(node["availability"], "pause");
}

#[test]
fn a_node_that_reaches_no_server_is_off_in_time_and_starts_its_containers_without_one() {
    if let Some(site) = Site::start(&["agent"]) {
        shut_down_in_isolation(&site);
    }
}

#[test]
fn the_machine_of_the_leader_is_off_in_time_when_it_has_just_lost_its_quorum() {
    if let Some(site) = Site::start(&["server", "agent"]) {
        site.gantry("cluster transfer-leader 10.77.0.3:7600");
        shut_down_in_isolation(&site);
    }
}

fn shut_down_in_isolation(site: &Site) {
    site.on("h3", STUBBORN);
    site.until_started(&["store", "stubborn"], 1);
    // A peer that does not answer is slower to detect than one that refuses connections.
    site.cluster.lab.disconnect("h1");
    site.cluster.lab.disconnect("h2");
    let took = site.shut_down(&["h3"], "poweroff");
    assert!((Duration::from_secs(10)..SHUTDOWN_MAX).contains(&took), "{took:?}");
    assert_eq!(site.lines("h3", "log", "db"), ["db pre_stop", "db INT"]);
    assert_eq!(site.lines("h3", "log", "stubborn"), ["stubborn TERM"]);

    site.cluster.lab.boot("h3");
    site.until_started(&["store", "stubborn"], 2);
}

#[test]
fn all_machines_shut_down_together_and_return() {
    let Some(site) = Site::start(&["server", "agent"]) else {
        return;
    };
    site.on("h3", STUBBORN);
    site.until_started(&["store", "stubborn"], 1);
    site.cluster.process("server", "h1").signal("TERM");
    let took = site.shut_down(&MACHINES, "poweroff");
    assert!(took < SHUTDOWN_MAX, "{took:?}");
    for host in MACHINES {
        assert_eq!(site.lines(host, "log", "db"), ["db pre_stop", "db INT"]);
        site.cluster.lab.boot(host);
    }
    site.cluster.start_server("h1");
    site.until_started(&["store", "stubborn"], 2);
    site.cluster.until_nodes_ready(2);
    site.until_ready(&[("db", 2), ("store", 1), ("web", 4), ("edge", 2)]);
    until("the service responds", || site.cluster.fetch("h3", 8090));
}

#[test]
fn a_power_cut_in_the_middle_of_a_shutdown_needs_no_operator() {
    let Some(site) = Site::start(&["agent"]) else { return };
    site.on("h3", STUBBORN);
    site.on("h3", STANDALONE);
    site.until_started(&["store", "stubborn", "single"], 1);
    // Only what the shutdown writes is at stake here.
    site.on("h3", "sync -f /var/lib/gantry");
    let init = site.begin_shutdown("h3", "poweroff");
    until("the containers are stopping", || match site.lines("h3", "log", "") {
        lines if lines.len() == 4 => Ok(()),
        lines => Err(format!("{lines:?}")),
    });
    assert!(init.is_alive());
    site.cluster.lab.cut_power(&["h3"]);

    site.cluster.lab.power_on("h3");
    site.until_started(&["store", "stubborn", "single"], 2);
    site.until_ready(&[("db", 2), ("store", 1), ("web", 4), ("edge", 2)]);
    until("the node takes replicas again", || match site.gantry("node ls") {
        listed if listed.contains("shut") => Err(listed),
        _ => Ok(()),
    });
}
