//! Starts and stops many containers at random, then checks that the node has leaked nothing.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Child, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, Stopwatch, binary, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    // A long lease, so that the node keeps its session on a busy machine.
    lease_s: 30,
};
const NODE: &str = "h2";
/// Lists the mounts that the node inherited from this machine. Those of concurrent tests can disappear at any time.
const INHERITED_MOUNTS: &str = "/srv/inherited-mounts";

/// Total number of containers, unless overridden by the environment variable.
const CONTAINERS: u64 = 250;
const CONTAINERS_VARIABLE: &str = "GANTRY_TEST_CONTAINERS";
/// Process list marker of the idle shim that an agent keeps for its next container.
const IDLE_SHIM_MARKER: &str = "waiting-spare";
/// Number of concurrent shells.
const WORKERS: u64 = 8;
/// Timeout, so that a hung shell fails the test instead of blocking the suite.
const SECONDS_MAX: &str = "600";

/// Container lifecycle scenarios. `g` runs gantry without output, `G` with it.
const SCENARIOS: &[&str] = &[
    "g run --rm $i true",
    "g run --rm --network none $i sh -c 'exit 3'; [ $? = 3 ]",
    "g run --rm --init $i /no/such/program; [ $? = 127 ]",
    "c=$(G run -d -p 80 $i sleep 1000) && g rm -f $c",
    "c=$(G run -d --init -v /data $i sleep 1000) && g exec $c true && g stop -t 0 $c && g rm -v $c",
    "c=$(G run -dt --userns auto --tmpfs /run $i sleep 1000) && g pause $c && g rm -f $c",
    "c=$(G create -m 32m --cpus 0.5 $i true) && g start $c && g wait $c && g rm $c",
    "c=$(G run -di --restart always $i sleep 1000) && g exec -d $c sleep 1000 && g restart -t 0 $c && g rm -f $c",
];

/// Shell helper functions, including the handler for a failed scenario.
const PRELUDE: &str = "i=busybox:v1
G() { \"$GANTRY\" \"$@\" 2>>\"$LOG\" </dev/null; }
g() { G \"$@\" >>\"$LOG\"; }
failed() { echo \"scenario $1 failed with $2:\"; tail -n 5 \"$LOG\"; exit 1; }
";

#[test]
fn many_containers_leave_nothing_behind() {
    let lab = Lab::up(SHAPE.servers + SHAPE.agents);
    let _ = lab.exec(NODE, &["cp", "/proc/1/mountinfo", INHERITED_MOUNTS]).ok();
    let cluster = Cluster::start_on(lab, SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    // Warm up: the first containers create the shared bridge, DNS server and cgroups.
    wait(spawn_worker(&cluster, "first", 0..SCENARIOS.len()));
    purge_deleted_volumes(&cluster);
    // One snapshot can include a short-lived descriptor, or lack the idle shim. The node would never return to that state.
    let before = until("the first containers are deleted and the node is idle", || {
        let seen = snapshot(&cluster);
        if let Some(left) = seen.keys().find(|line| belongs_to_container(line)) {
            return Err(left.clone());
        }
        let again = snapshot(&cluster);
        if again == seen {
            Ok(seen)
        } else {
            Err(difference(&seen, &again))
        }
    });

    let wanted = std::env::var(CONTAINERS_VARIABLE).ok();
    let containers = wanted.and_then(|text| text.parse().ok()).unwrap_or(CONTAINERS);
    let seed = u64::from(std::process::id());
    let watch = Stopwatch::start();
    let workers: Vec<Child> = (0..WORKERS)
        .map(|worker| {
            let scenarios = random_scenarios(seed * WORKERS + worker).take((containers / WORKERS) as usize);
            spawn_worker(&cluster, &format!("worker-{worker}"), scenarios)
        })
        .collect();
    workers.into_iter().for_each(wait);
    eprintln!("seed {seed}: {containers} containers in {} ms", watch.ms());
    purge_deleted_volumes(&cluster);
    until("the node is back in its initial state", || {
        let now = snapshot(&cluster);
        if now == before {
            Ok(())
        } else {
            Err(difference(&before, &now))
        }
    });
}

/// Removes the anonymous volumes that `rm -v` keeps for recovery.
fn purge_deleted_volumes(cluster: &Cluster) {
    let deleted = cluster.gantry_on(NODE, &["volume", "ls", "--deleted", "-q"]).ok();
    let command: Vec<&str> = ["volume", "rm", "--now"].into_iter().chain(deleted.lines()).collect();
    if !deleted.is_empty() {
        let _ = cluster.gantry_on(NODE, &command).ok();
    }
}

/// Returns an endless sequence of scenarios determined by the seed.
fn random_scenarios(seed: u64) -> impl Iterator<Item = usize> {
    let step = |state: &u64| {
        // Knuth's MMIX generator; the upper bits are the most random.
        let next = state.wrapping_mul(6_364_136_223_846_793_005);
        Some(next.wrapping_add(1_442_695_040_888_963_407))
    };
    std::iter::successors(Some(seed), step)
        .skip(1)
        .map(|state| (state >> 33) as usize % SCENARIOS.len())
}

/// Starts a shell on the node that runs the scenarios in sequence.
fn spawn_worker(cluster: &Cluster, name: &str, scenarios: impl Iterator<Item = usize>) -> Child {
    let script = cluster.dir().join(format!("{name}.sh"));
    let lines = scenarios.map(|scenario| format!("{{ {}; }} || failed {scenario} $?\n", SCENARIOS[scenario]));
    fs::write(&script, PRELUDE.to_string() + &lines.collect::<String>()).expect("the script can be written");
    let log = cluster.dir().join(format!("{name}.out"));
    let mut command = cluster.lab.command(NODE);
    command
        .args(["timeout", "--foreground", "-k", "1", SECONDS_MAX, "env"])
        .arg(format!("GANTRY={}", binary()))
        .arg(format!("GANTRY_CONTEXT={}", cluster.context().display()))
        .arg(format!("LOG={}", log.display()))
        .arg("sh")
        .arg(&script)
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    command.spawn().expect("a shell can be run")
}

fn wait(worker: Child) {
    let result = CommandOutput::of(&worker.wait_with_output().expect("the shell exits"));
    assert_eq!((result.out.as_str(), result.code), ("", 0));
}

/// Counts of node resources: processes, namespaces, mounts, interfaces, rules, cgroups, files and the agent's open
/// descriptors.
type Resources = BTreeMap<String, usize>;

fn snapshot(cluster: &Cluster) -> Resources {
    let agent = cluster.process("agent", NODE).0;
    let groups = format!("gantry-{}-{NODE}", cluster.lab.name());
    let collect = |what: &str, script: &str| {
        let result = cluster.lab.exec(NODE, &["sh", "-c", script]);
        let lines = result
            .out
            .lines()
            .map(|line| format!("{what}: {}", without_numbers(line)));
        lines.collect::<Vec<_>>()
    };
    let open = fs::read_dir(format!("/proc/{agent}/fd"))
        .expect("the agent runs")
        .flatten();
    let open = open.filter_map(|entry| fs::read_link(entry.path()).ok());
    let seen = [
        collect(
            "process",
            "ps -eo args= --sort=args | grep -v -e 'ps -eo' -e '^sh -c' -e '^grep'",
        ),
        collect(
            "namespace",
            "readlink /proc/[0-9]*/ns/net /proc/[0-9]*/ns/mnt | sort -u; ls /run/gantry/netns",
        ),
        collect(
            "mount",
            &format!("grep -vxFf {INHERITED_MOUNTS} /proc/1/mountinfo | cut -d' ' -f5-"),
        ),
        collect("interface", "ip -o link | cut -d' ' -f2"),
        collect("rule", "nft -s list ruleset"),
        collect("group", &format!("find /sys/fs/cgroup/ -path '*/{groups}*' -type d")),
        collect(
            "file",
            "cd /var/lib/gantry && find . -path ./agent/containers/\\* -o -path ./agent/volumes/\\* | grep -v volumes/.moves",
        ),
        open.map(|target| format!("open: {}", without_numbers(&target.to_string_lossy())))
            .collect(),
    ];
    let mut snapshot = Resources::new();
    for line in seen.into_iter().flatten() {
        *snapshot.entry(line).or_default() += 1;
    }
    snapshot
}

/// Whether a resource may briefly outlive its container: the kernel destroys a namespace and its link asynchronously.
fn belongs_to_container(line: &str) -> bool {
    let is_active_shim = line.starts_with("process: ") && line.contains("shim-") && !line.ends_with(IDLE_SHIM_MARKER);
    // The links of the agent's probes are permanent.
    let is_replica_link = line.starts_with("interface: gv") && !line.starts_with("interface: gv-");
    is_replica_link || is_active_shim
}

/// Strips digits: IDs and times vary between snapshots, but counts do not.
fn without_numbers(line: &str) -> String {
    line.chars().filter(|letter| !letter.is_ascii_digit()).collect()
}

fn difference(before: &Resources, now: &Resources) -> String {
    let count = |snapshot: &Resources, line: &String| snapshot.get(line).copied().unwrap_or(0);
    let lines = before
        .keys()
        .chain(now.keys().filter(|line| !before.contains_key(*line)));
    let changed = lines.filter(|line| count(before, line) != count(now, line));
    let shown = changed.map(|line| format!("{} → {}: {line}", count(before, line), count(now, line)));
    shown.collect::<Vec<_>>().join("\n")
}
