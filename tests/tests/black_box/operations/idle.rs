//! An idle cluster changes nothing: no nftables transaction, no link, address, route or static neighbor, and no Raft entry.
//!
//! `GANTRY_IDLE_REPLICAS` sets the number of replicas and `GANTRY_IDLE_SECONDS` the time for which nothing may change.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, Lab, Process, Stopwatch, until, within};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 3,
    agents: 4,
    lease_s: 20,
};
/// The node on which faults are injected.
const NODE: &str = "h4";
const REPLICAS_DEFAULT: u64 = 500;
/// Longer than the minute between an agent's periodic checks.
const IDLE_SECONDS_DEFAULT: u64 = 65;
const REPLICAS_PER_SERVICE: u64 = 10;
/// The idle period must begin within this time after all replicas run again.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(150);
/// The rate limit of aggressive rebalancing, which may move each replica once.
const MOVE_INTERVAL: Duration = Duration::from_secs(1);
const START_TIMEOUT: Duration = Duration::from_secs(600);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const BUSY_LOOPS_PER_CPU: usize = 4;
const MONITOR: &str = "ip -o monitor label link address route rule netconf neigh";
const MONITOR_LOG: &str = "monitor.log";

/// One service that has nothing but replicas, a published port and a network of its own.
const PLAIN: &str = r#"
name: plainNUMBER
services:
  web:
    image: busybox:v1
    command: [httpd, -f, -p, "80"]
    stop_grace_period: 0s
    ports: ["PORT:80"]
    deploy: { replicas: REPLICAS }
"#;

/// Features that have a loop of their own. The replica of `pending` cannot be placed.
const FEATURES: &str = r#"
name: features
x-base: &base { image: "busybox:v1", command: [httpd, -f, -p, "80"], stop_grace_period: 0s }
services:
  checked:
    <<: *base
    healthcheck: { test: [CMD, date], interval: 5s }
    deploy: { mode: global }
  scaled:
    <<: *base
    x-gantry:
      autoscale: { min: 1, max: 2, cpu: "0.5" }
      ingress: { host: idle.test, port: 80 }
  stored:
    <<: *base
    volumes: ["data:/data"]
  pending:
    <<: *base
    deploy: { placement: { constraints: [node.labels.missing == true] } }
networks:
  default: { enable_ipv6: true }
volumes:
  data:
"#;
/// The running replicas of `FEATURES`.
const FEATURE_REPLICAS: u64 = SHAPE.agents as u64 + 2;

const DELETE_LINKS: &str = "
ip link del $(ls /sys/class/net | grep ^gv | head -1)
ip link del gantry0t
ip link del gantry0
ip route flush proto 103
ip route flush proto 104
ip neigh flush nud permanent
sysctl -w net.ipv4.ip_forward=0
";

/// The cluster, and the processes that record its kernels' changes.
struct Observer<'a> {
    cluster: &'a Cluster,
    monitors: Vec<Process>,
    replicas: u64,
    idle_period: Duration,
}

/// Counters that every change increments.
#[derive(Debug, PartialEq, Eq)]
struct Changes {
    raft_index: u64,
    /// For each node, its ruleset generation and the number of its link and route events.
    kernels: Vec<(u32, usize)>,
}

#[test]
#[ignore = "long: runs 500 replicas for ten minutes"]
fn an_idle_cluster_changes_nothing_also_after_faults() {
    let cluster = Cluster::start(SHAPE);
    let observer = Observer::start(&cluster);
    observer.assert_settles("the deployment");

    let repairs = observer.logged_repairs();
    observer.inject("nft flush ruleset");
    observer.assert_settles("a flushed ruleset");
    assert_eq!(
        observer.logged_repairs(),
        repairs + 2,
        "one repair for each of the node's two networks"
    );

    observer.inject(DELETE_LINKS);
    observer.assert_settles("deleted links and routes");

    cluster.process("agent", NODE).kill();
    cluster.start_agent(NODE);
    let leader = cluster.leader();
    cluster.process("server", &leader).kill();
    cluster.start_server(&leader);
    observer.assert_settles("a killed agent and a killed leader");

    // Replicas return to the node afterwards, which would take up to 20 minutes at the default rate.
    let _ = cluster.gantry(&["cluster", "update", "--rebalance", "aggressive"]).ok();
    cluster.lab.partition(NODE);
    cluster.until_nodes_ready(SHAPE.agents - 1);
    cluster.lab.heal_partition();
    cluster.until_nodes_ready(SHAPE.agents);
    observer.assert_settles_within(SETTLE_TIMEOUT + MOVE_INTERVAL * observer.replicas as u32, "a partition");
    let _ = cluster
        .gantry(&["cluster", "update", "--rebalance", "conservative"])
        .ok();

    let cpus = std::thread::available_parallelism().expect("the number of CPUs is known");
    let busy_loop = |_| {
        cluster
            .lab
            .spawn("h1", "busy.log", &["sh", "-c", "while :; do :; done"])
    };
    let busy_loops: Vec<Process> = (0..cpus.get() * BUSY_LOOPS_PER_CPU).map(busy_loop).collect();
    observer.inject("nft flush ruleset");
    observer.assert_settles("a flushed ruleset under CPU starvation");
    busy_loops.into_iter().for_each(Process::kill);

    for host in cluster.agents().iter().filter(|host| *host != NODE) {
        let log = observer.log(host, "agent.log");
        assert!(
            !log.contains("modified externally"),
            "nothing was modified on {host}: {log}"
        );
    }
}

fn setting(variable: &str, default: u64) -> u64 {
    let parse = |text: String| {
        text.parse()
            .unwrap_or_else(|_| panic!("invalid {variable} '{text}': expected a number"))
    };
    std::env::var(variable).map_or(default, parse)
}

/// Returns a host's nftables generation, which every transaction increments.
fn ruleset_generation(lab: &Lab, host: &str) -> u32 {
    let namespace = File::open(format!("/run/netns/lab-{}-{host}", lab.name())).expect("the host exists");
    let query = std::thread::spawn(move || -> nix::Result<[u8; 128]> {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        let netlink = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::NetlinkNetFilter,
        )?;
        // The header of `NFT_MSG_GETGEN`, and an empty `nfgenmsg` (linux/netfilter/nf_tables.h).
        let mut request = [
            &20_u32.to_ne_bytes()[..],
            &0x0a10_u16.to_ne_bytes(),
            &1_u16.to_ne_bytes(),
        ]
        .concat();
        request.resize(20, 0);
        send(netlink.as_raw_fd(), &request, MsgFlags::empty())?;
        let mut response = [0; 128];
        recv(netlink.as_raw_fd(), &mut response, MsgFlags::empty())?;
        Ok(response)
    });
    let response = query.join().expect("the thread ends").expect("the kernel responds");
    u32::from_be_bytes(
        *response[24..]
            .first_chunk()
            .expect("the first attribute is the generation"),
    )
}

impl<'a> Observer<'a> {
    /// Deploys the workloads and starts the monitors.
    fn start(cluster: &'a Cluster) -> Self {
        cluster.import_replicated_busybox();
        let services = setting("GANTRY_IDLE_REPLICAS", REPLICAS_DEFAULT).div_ceil(REPLICAS_PER_SERVICE);
        let plain = (0..services).map(|number| {
            let text = PLAIN.replace("NUMBER", &number.to_string());
            let text = text.replace("PORT", &(8000 + number).to_string());
            text.replace("REPLICAS", &REPLICAS_PER_SERVICE.to_string())
        });
        for text in std::iter::once(FEATURES.to_string()).chain(plain) {
            let _ = cluster
                .gantry(&["apply", "-f", &cluster.manifest("compose.yaml", &text)])
                .ok();
        }
        let standalone = ["run", "-d", "-p", "7000:80", "busybox:v1", "httpd", "-f", "-p", "80"];
        let _ = cluster.gantry_on(NODE, &standalone).ok();
        let mut observer = Self {
            cluster,
            monitors: Vec::new(),
            replicas: services * REPLICAS_PER_SERVICE + FEATURE_REPLICAS,
            idle_period: Duration::from_secs(setting("GANTRY_IDLE_SECONDS", IDLE_SECONDS_DEFAULT)),
        };
        observer.until_running();
        let command: Vec<&str> = MONITOR.split(' ').collect();
        for host in cluster.agents() {
            observer.monitors.push(cluster.lab.spawn(&host, MONITOR_LOG, &command));
        }
        observer
    }

    fn until_running(&self) {
        within(START_TIMEOUT, "all replicas run", || {
            let status = self.cluster.json(&["cluster", "status"])?;
            let is_running = status["replicas_running"] == self.replicas;
            is_running.then_some(()).ok_or_else(|| status.to_string())
        });
    }

    /// Runs a script on the node, and waits until the monitors have seen its effect and the node forwards traffic again.
    fn inject(&self, script: &str) {
        let before = self.changes().kernels;
        let _ = self.cluster.lab.exec(NODE, &["sh", "-ec", script]).ok();
        until("the monitors record the fault", || {
            let after = self.changes().kernels;
            (after != before).then_some(()).ok_or_else(|| format!("{after:?}"))
        });
        for port in [7000, 8000] {
            let url = format!("http://{}:{port}/etc/passwd", Lab::address(NODE));
            until(&format!("{url} responds"), || {
                let output = self
                    .cluster
                    .lab
                    .exec("h1", &["timeout", "5", "busybox", "wget", "-S", "-O-", &url]);
                output.err.contains("HTTP/1.").then_some(()).ok_or(output.err)
            });
        }
    }

    /// Waits for an idle period in which nothing changes.
    fn assert_settles(&self, after: &str) {
        self.assert_settles_within(SETTLE_TIMEOUT, after);
    }

    fn assert_settles_within(&self, timeout: Duration, after: &str) {
        self.until_running();
        let total = Stopwatch::start();
        let mut unchanged = Stopwatch::start();
        let mut last = self.changes();
        loop {
            std::thread::sleep(SAMPLE_INTERVAL);
            let idle_time = unchanged.elapsed();
            let current = self.changes();
            if current != last {
                assert!(
                    total.elapsed() < timeout,
                    "still changing after {after}: from {last:?} to {current:?}"
                );
                last = current;
                unchanged = Stopwatch::start();
            } else if idle_time >= self.idle_period {
                break;
            }
        }
        assert!(
            self.monitors.iter().all(|monitor| monitor.is_alive()),
            "a monitor has exited"
        );
        let seconds = total.elapsed().saturating_sub(unchanged.elapsed()).as_secs();
        println!(
            "FIGURE idle: {} replicas, last change {seconds} s after {after}",
            self.replicas
        );
    }

    fn changes(&self) -> Changes {
        let raft_index = until("the cluster responds", || {
            let status = self.cluster.json(&["cluster", "status"])?;
            status["applied"].as_u64().ok_or_else(|| status.to_string())
        });
        // The kernel itself maintains the neighbor entries that are not static.
        let is_change = |line: &&str| !line.starts_with("[NEIGH]") || line.to_lowercase().contains("permanent");
        let kernel = |host: &String| {
            let events = self.log(host, MONITOR_LOG).lines().filter(is_change).count();
            (ruleset_generation(&self.cluster.lab, host), events)
        };
        Changes {
            raft_index,
            kernels: self.cluster.agents().iter().map(kernel).collect(),
        }
    }

    fn logged_repairs(&self) -> usize {
        self.log(NODE, "agent.log").matches("modified externally").count()
    }

    fn log(&self, host: &str, name: &str) -> String {
        std::fs::read_to_string(self.cluster.lab.dir(host).join(name)).expect("the log is readable")
    }
}
