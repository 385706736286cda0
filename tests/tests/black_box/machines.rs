//! Machine pools with `deploy/lab-provider`, whose machines are real lab hosts. A wrapper of the provider injects its faults.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, Lab, Process, binary, until, within};
use serde_json::Value;

/// Records each call, and misbehaves while a file with the name of a fault exists.
const WRAPPER: &str = r#"#!/bin/bash
cd "${0%/*}"
echo "$* $(env | tr '\n' ' ')" >>calls
case $1 in
list)
    [ ! -e list-fails ] || { echo "the credentials have expired" >&2; exit 1; }
    [ ! -e list-is-empty ] || exit 0
    [ ! -e list-floods ] || exec yes
    [ ! -e list-hangs ] || { sleep 777 & wait; }
    ;;
create)
    data=$(cat)
    echo "$data" >>user-data
    [ ! -e create-fails ] || { echo "rejected: $(grep -o 'GNTRY[^"]*' <<<"$data")" >&2; exit 1; }
    [ ! -e never-joins ] || data=${data//:7600/:7}
    [ ! -e create-hangs ] || { echo "$data" >"held-$3"; sleep 777; }
    [ ! -e "held-$3" ] || data=$(cat "held-$3")
    exec ../cloud/provider "$@" <<<"$data"
    ;;
esac
exec ../cloud/provider "$@"
"#;

/// Each machine has two slots, and the cluster's own node has none.
const POOL: &str = "name=lab, cpu=1, memory=1g, label=gantry.capacity.slot=2, idle=3s";

/// A cluster with one node of its own, and a pool.
struct Fixture {
    cluster: Cluster,
    cloud: Child,
    dir: PathBuf,
}

fn write_program(path: &Path, text: &str) {
    fs::write(path, text).expect("the program can be written");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("its mode can be set");
}

fn lab_provider() -> Command {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    Command::new(Path::new(&package).join("../deploy/lab-provider"))
}

impl Fixture {
    fn start(servers: usize, settings: &str) -> Self {
        let lab = Lab::up(servers + 1);
        let dir = lab.dir("faults");
        fs::create_dir(&dir).expect("the directory can be created");
        write_program(&dir.join("provider"), WRAPPER);
        let config = format!(
            "machine-pool:\n  - {POOL},\n    provider={}/provider, {settings}\n",
            dir.display()
        );
        fs::write(dir.join("server.yaml"), config).expect("the configuration can be written");
        let gantry = binary();
        let launcher = format!(
            "#!/bin/sh\n[ \"$1\" != server ] || set -- \"$@\" --config {}/server.yaml\nexec {gantry} \"$@\"\n",
            dir.display()
        );
        write_program(&dir.join("gantry"), &launcher);
        let cloud = lab_provider().args(["serve", lab.name(), &gantry]).spawn();
        let cloud = cloud.expect("the provider can be started");
        until("the provider is installed", || {
            fs::metadata(lab.dir("cloud").join("provider")).map_err(|error| error.to_string())
        });
        let shape = ClusterSpec {
            servers,
            agents: 1,
            lease_s: 20,
        };
        let cluster = Cluster::launch(lab, shape, &[], dir.join("gantry").display().to_string());
        cluster.import_busybox(&["busybox:v1"]);
        Self { cluster, cloud, dir }
    }

    fn inject(&self, fault: &str) {
        fs::write(self.dir.join(fault), "").expect("the file can be written");
    }

    fn repair(&self, fault: &str) {
        fs::remove_file(self.dir.join(fault)).expect("the fault was injected");
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.join(file)).unwrap_or_default()
    }

    /// Returns the machine of each call with this verb.
    fn calls(&self, verb: &str) -> Vec<String> {
        let calls = self.read("calls");
        let arguments = calls
            .lines()
            .filter_map(|line| line.strip_prefix(&format!("{verb} lab ")));
        arguments
            .filter_map(|rest| rest.split(' ').next().map(str::to_string))
            .collect()
    }

    /// Applies a service whose replicas each need a slot.
    fn deploy(&self, name: &str, replicas: usize, keys: &str) {
        let text = format!(
            r#"
name: {name}
services:
  {name}:
    image: busybox:v1
    command: [sleep, "3600"]
    stop_grace_period: 1s
    {keys}
    deploy:
      replicas: {replicas}
      update_config: {{ monitor: 200ms }}
      resources: {{ reservations: {{ generic_resources: [{{ discrete_resource_spec: {{ kind: slot, value: 1 }} }}] }} }}
"#
        );
        let path = self.cluster.manifest(&format!("{name}.yaml"), &text);
        let _ = self.cluster.gantry(&["apply", "-f", &path]).ok();
    }

    /// Returns the names of the machines that the provider has.
    fn machines(&self) -> Vec<String> {
        let entries = fs::read_dir(self.cluster.lab.dir("cloud").join("machines")).expect("the provider has started");
        entries
            .flatten()
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect()
    }

    fn host_of(&self, machine: &str) -> String {
        let path = self
            .cluster
            .lab
            .dir("cloud")
            .join("machines")
            .join(machine)
            .join("host");
        fs::read_to_string(path)
            .expect("the machine has a host")
            .trim()
            .to_string()
    }

    /// Waits until the provider and the cluster have this many machines.
    fn until_machines(&self, count: usize) {
        within(Duration::from_secs(150), &format!("there are {count} machines"), || {
            let machines = self.machines();
            if machines.len() != count {
                std::thread::sleep(Duration::from_secs(1));
                return Err(self.cluster.gantry(&["node", "machines"]).out);
            }
            let pools = self.cluster.json(&["node", "machines"])?;
            let is_settled = pools[0]["machines"].as_array().is_some_and(|listed| {
                listed.len() == count && listed.iter().all(|machine| machine["phase"] == "running")
            });
            is_settled.then_some(()).ok_or_else(|| pools.to_string())
        });
    }

    fn until_prints(&self, command: &[&str], text: &str) {
        until(&format!("{command:?} prints '{text}'"), || {
            let output = self.cluster.gantry(command);
            output.out.contains(text).then_some(()).ok_or(output.out + &output.err)
        });
    }

    fn until_reports(&self, text: &str) {
        self.until_prints(&["node", "machines"], text);
    }

    fn tokens(&self) -> Vec<String> {
        let data = self.read("user-data");
        data.split('"')
            .filter(|text| text.starts_with("GNTRY-"))
            .map(str::to_string)
            .collect()
    }

    /// Checks that a token enrolls no agent.
    fn check_refused(&self, token: &str) {
        let file = self.cluster.token_file(token);
        let parent = format!("gantry-{}-h1", self.cluster.lab.name());
        let command = [
            "agent",
            "--join",
            "10.77.0.1:7600",
            "--token-file",
            &file,
            "--name",
            "thief",
            "--cgroup-parent",
            &parent,
        ];
        let output = self.cluster.gantry(&command);
        assert!(
            ![0, 124].contains(&output.code) && output.err.contains("token"),
            "{output:?}"
        );
    }

    /// Checks that no token is in an argument or a variable of the provider, a log or an event.
    fn check_tokens_are_secret(&self) {
        let mut texts = vec![self.read("calls"), self.cluster.gantry(&["events"]).ok()];
        for server in self.cluster.servers() {
            texts.push(fs::read_to_string(self.cluster.lab.dir(&server).join("server.log")).expect("the log exists"));
        }
        assert!(!self.tokens().is_empty());
        for text in texts {
            assert!(!text.contains("GNTRY-"), "{text}");
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "{}{}",
                self.cluster.gantry(&["node", "machines"]).out,
                self.cluster.gantry(&["events"]).out
            );
        }
        // Before the lab is removed, so that no host is added meanwhile.
        let _ = lab_provider().args(["stop", self.cluster.lab.name()]).status();
        let _ = self.cloud.wait();
    }
}

#[test]
fn a_pool_grows_for_pending_replicas_up_to_its_maximum_and_shrinks() {
    let fixture = Fixture::start(1, "max=2");
    let cluster = &fixture.cluster;
    fixture.deploy("web", 3, "");
    let _ = cluster.until_ready("web", 3);
    fixture.until_machines(2);
    let node = cluster
        .json(&["node", "inspect", &fixture.machines()[0]])
        .expect("it is a node");
    assert!(node.to_string().contains(r#""gantry.pool":"lab""#), "{node}");
    fixture.deploy("web", 5, "");
    fixture.until_prints(
        &["explain", "web"],
        "machine pool lab is limited by its maximum of 2 machines",
    );
    fixture.check_refused(&fixture.tokens()[0]);

    fixture.deploy("web", 1, "");
    fixture.until_machines(1);
    let _ = cluster.until_ready("web", 1);
    fixture.deploy("web", 0, "");
    fixture.until_machines(0);
    cluster.until_nodes_ready(1);
    assert_eq!((fixture.calls("create").len(), fixture.calls("delete").len()), (2, 2));
    fixture.check_tokens_are_secret();
}

#[test]
fn a_leader_that_is_killed_during_a_creation_leaves_one_machine() {
    let fixture = Fixture::start(3, "max=3, provider-timeout=15s");
    let cluster = &fixture.cluster;
    fixture.inject("create-hangs");
    fixture.deploy("web", 2, "");
    let name = until("the provider is creating", || {
        fixture.calls("create").pop().ok_or_else(String::new)
    });
    fixture.until_prints(&["explain", "web"], "waiting for a new machine of pool lab");
    let leader = cluster.leader();
    cluster.process("server", &leader).kill();
    fixture.repair("create-hangs");
    until("another server repeats the creation", || {
        (fixture.calls("create").len() > 1)
            .then_some(())
            .ok_or_else(String::new)
    });
    cluster.start_server(&leader);
    // The machine boots with the user data of the first attempt.
    let _ = cluster.until_ready("web", 2);
    fixture.until_machines(1);
    assert!(fixture.calls("create").iter().all(|created| *created == name));
    for server in cluster.servers() {
        let pools: Value = until("each server lists the pools", || {
            cluster.json_via(&server, &["node", "machines"])
        });
        assert_eq!(pools[0]["machines"][0]["name"], name.as_str());
    }
    fixture.check_refused(&fixture.tokens()[1]);
}

#[test]
fn a_list_that_fails_or_is_empty_deletes_nothing() {
    let fixture = Fixture::start(1, "max=2, provider-timeout=10s");
    fixture.deploy("web", 1, "");
    let _ = fixture.cluster.until_ready("web", 1);
    fixture.inject("list-fails");
    fixture.until_reports("the credentials have expired");
    fixture.deploy("web", 0, "");
    fixture.until_reports("the provider's list fails");
    fixture.inject("list-is-empty");
    fixture.repair("list-fails");
    fixture.until_reports("the provider does not list it");
    fixture.inject("list-floods");
    fixture.repair("list-is-empty");
    fixture.until_reports("its output exceeds");
    fixture.inject("list-hangs");
    fixture.repair("list-floods");
    fixture.until_reports("has not finished within 10s");
    let set_mode = |mode| fs::set_permissions(fixture.dir.join("provider"), fs::Permissions::from_mode(mode));
    set_mode(0o757).expect("the mode can be set");
    fixture.until_reports("another user can change");
    // `doctor` ignores a task that has been failing for less than a minute.
    within(Duration::from_secs(120), "doctor names the pool", || {
        let findings = fixture.cluster.gantry(&["doctor"]).out;
        findings.contains("its provider fails").then_some(()).ok_or(findings)
    });
    let processes = fixture
        .cluster
        .lab
        .exec("h1", &["sh", "-c", "cat /proc/[0-9]*/cmdline | tr '\\0' ' '"]);
    assert!(
        !processes.out.contains("sleep 777"),
        "a child of the provider has outlived it"
    );
    assert_eq!(fixture.calls("delete"), [""; 0]);
    fixture.cluster.until_nodes_ready(2);

    fixture.repair("list-hangs");
    set_mode(0o755).expect("the mode can be set");
    fixture.until_machines(0);
}

#[test]
fn a_machine_that_never_joins_is_deleted_and_replaced() {
    let fixture = Fixture::start(1, "max=1, join-timeout=20s");
    fixture.inject("create-fails");
    fixture.inject("never-joins");
    fixture.deploy("web", 1, "");
    fixture.until_reports("rejected: [redacted]");
    fixture.repair("create-fails");
    fixture.until_reports("joining");
    fixture.repair("never-joins");
    fixture.until_reports("has not joined within 20s");
    let first = fixture.calls("create").remove(0);
    fixture.check_refused(&fixture.tokens()[1]);
    fixture.until_machines(1);
    let _ = fixture.cluster.until_ready("web", 1);
    assert_eq!(fixture.calls("delete"), [first.as_str()]);
    assert_ne!(fixture.machines(), [first]);
    fixture.check_tokens_are_secret();
}

#[test]
fn a_machine_with_a_volume_trash_a_container_or_a_bind_mount_stays() {
    let fixture = Fixture::start(1, "max=1");
    let cluster = &fixture.cluster;
    fixture.deploy("db", 1, "volumes: [/data]");
    let _ = cluster.until_ready("db", 1);
    let machine = fixture.machines().remove(0);
    let host = fixture.host_of(&machine);
    let _ = cluster
        .gantry_on(&host, &["create", "--name", "tool", "busybox:v1"])
        .ok();
    fixture.deploy("db", 0, "volumes: [/data]");
    fixture.until_reports("volume");
    let _ = cluster.gantry(&["delete", "-n", "db", "db", "--volumes"]).ok();
    fixture.until_reports("it has the deleted copy");
    let volumes = cluster.gantry_on(&host, &["volume", "ls", "--deleted", "-q"]).ok();
    for volume in volumes.lines() {
        let _ = cluster.gantry_on(&host, &["volume", "rm", "--now", volume]).ok();
    }
    fixture.until_reports("it has 1 standalone container");

    fixture.deploy("files", 1, "volumes: ['/srv/files:/files']");
    let _ = cluster.until_ready("files", 1);
    let _ = cluster.gantry_on(&host, &["rm", "tool"]).ok();
    let _ = cluster.gantry(&["delete", "-n", "files", "files"]).ok();
    fixture.until_reports("it has had a writable bind mount of /srv/files");
    assert_eq!((fixture.machines(), fixture.calls("delete").len()), (vec![machine], 0));
}

#[test]
fn a_machine_that_a_restore_has_lost_is_kept_and_managed_once_it_joins_again() {
    let fixture = Fixture::start(1, "max=2");
    let cluster = &fixture.cluster;
    fixture.inject("list-fails");
    fixture.until_reports("the credentials have expired");
    fixture.deploy("web", 1, "");
    let backup = cluster.dir().join("backup").display().to_string();
    let _ = cluster.gantry(&["cluster", "backup", &backup]).ok();
    fixture.repair("list-fails");
    let _ = cluster.until_ready("web", 1);
    cluster.process("server", "h1").kill();
    fs::remove_dir_all(cluster.lab.dir("h1").join("data/server")).expect("the data can be removed");
    let _ = cluster
        .gantry(&["cluster", "restore", &backup, "--advertise", "10.77.0.1:7600"])
        .ok();
    cluster.start_server("h1");
    until("the machine is found", || {
        let _ = cluster.gantry(&["cluster", "resume"]);
        let listed = cluster.gantry(&["node", "machines"]);
        listed
            .out
            .contains("let it join again")
            .then_some(())
            .ok_or(listed.out + &listed.err)
    });

    let host = fixture.host_of(&fixture.machines()[0]);
    let outer = fs::read_to_string(cluster.lab.dir(&host).join("spawned")).expect("the agent was spawned");
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", outer.trim()));
    if let Some(agent) = children.ok().and_then(|children| children.trim().parse().ok()) {
        Process(agent).kill();
    }
    cluster.renew_token("agent");
    cluster.start_agent(&host);
    fixture.until_machines(1);
    let _ = cluster.until_ready("web", 1);
    fixture.deploy("web", 0, "");
    fixture.until_machines(0);
    assert_eq!((fixture.calls("create").len(), fixture.calls("delete").len()), (1, 1));
}

#[test]
fn invalid_pools_are_refused() {
    let lab = Lab::up(1);
    let gantry = binary();
    let valid = "name=a,provider=/bin/true,max=2,cpu=1,memory=1g";
    for (pools, reason) in [
        (vec!["name=a".to_string()], "missing key 'max'"),
        (
            vec![valid.replace("/bin/true", "true")],
            "invalid provider: expected an absolute path",
        ),
        (vec![valid.replace("name=a", "name=A_1")], "invalid name"),
        (
            vec![format!("{valid},min=3")],
            "invalid min: expected a number up to max",
        ),
        (vec![format!("{valid},max=3")], "duplicate key 'max'"),
        (vec![format!("{valid},size=3")], "unknown key 'size'"),
        (
            vec![format!("{valid},url=https://example.com/a.deb")],
            "both url and sha256",
        ),
        (
            vec![format!("{valid},label=gantry.taint.gpu=yes")],
            "expected VALUE:EFFECT",
        ),
        (vec![valid.to_string(), valid.to_string()], "is defined twice"),
    ] {
        let mut command = vec!["timeout", "60", &gantry, "server"];
        command.extend(pools.iter().flat_map(|pool| ["--machine-pool", pool.as_str()]));
        let output = lab.exec("h1", &command);
        assert!(output.code != 0 && output.err.contains(reason), "{pools:?}: {output:?}");
    }
}
