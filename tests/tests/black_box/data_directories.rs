//! Data directory permissions, and server behavior on disk failure.

use gantry_tests::{Cluster, ClusterSpec, Lab, binary, until};

const SERVER_DIR: &str = "/var/lib/gantry/server";
const AGENT_DIR: &str = "/var/lib/gantry/agent";

fn shape(agents: usize) -> ClusterSpec {
    ClusterSpec {
        servers: 1,
        agents,
        lease_s: 20,
    }
}

fn shell(lab: &Lab, host: &str, script: &str) -> String {
    lab.exec(host, &["sh", "-ec", script]).ok()
}

#[test]
fn a_server_creates_no_file_that_other_users_can_read() {
    let cluster = Cluster::start(shape(0));
    let open = shell(&cluster.lab, "h1", &format!("find {SERVER_DIR}/raft -perm /077"));
    assert_eq!(open, "");
}

#[test]
fn a_world_readable_data_directory_is_corrected_at_start() {
    let cluster = Cluster::start(shape(1));
    for (role, host, dir) in [("server", "h1", SERVER_DIR), ("agent", "h2", AGENT_DIR)] {
        cluster.process(role, host).kill();
        shell(&cluster.lab, host, &format!("chmod 755 {dir}"));
    }
    cluster.start_server("h1");
    cluster.start_agent("h2");
    for (host, dir) in [("h1", SERVER_DIR), ("h2", AGENT_DIR)] {
        until(&format!("{dir} has mode 0700"), || {
            let mode = shell(&cluster.lab, host, &format!("stat -c %a {dir}"));
            (mode.trim() == "700").then_some(()).ok_or(mode)
        });
    }
}

#[test]
fn a_data_directory_of_an_older_build_is_refused_and_left_unchanged() {
    let cluster = Cluster::start(shape(1));
    cluster.process("server", "h1").kill();
    cluster.process("agent", "h2").kill();
    shell(
        &cluster.lab,
        "h1",
        &format!("echo 2 >{SERVER_DIR}/raft/CLUSTER_VERSION"),
    );
    shell(&cluster.lab, "h2", &format!("echo 1-2 >{AGENT_DIR}/CLUSTER_VERSIONS"));
    for (host, dir, command) in [
        ("h1", SERVER_DIR, "server"),
        ("h1", SERVER_DIR, "server --force-new-cluster"),
        ("h2", AGENT_DIR, "agent"),
    ] {
        let contents = || {
            shell(
                &cluster.lab,
                host,
                &format!("find {dir} -type f | sort | xargs sha256sum"),
            )
        };
        let before = contents();
        let context = cluster.context();
        let script = format!("GANTRY_CONTEXT={} timeout 20 {} {command}", context.display(), binary());
        let error = cluster.lab.exec(host, &["sh", "-c", &script]).fails_with(1);
        assert!(
            error.contains(dir) && error.contains("cluster version 2") && error.contains("no migration"),
            "{command}: {error}"
        );
        assert_eq!(contents(), before, "{command}");
    }
}

#[test]
fn a_server_whose_disk_is_full_exits_non_zero_and_restarts_with_its_data() {
    let lab = Lab::up(2);
    shell(
        &lab,
        "h1",
        &format!("mkdir {SERVER_DIR}; mount -t tmpfs -o size=64m tmpfs {SERVER_DIR}"),
    );
    let cluster = Cluster::start_on(lab, shape(1));
    cluster.import_busybox(&["busybox:1"]);
    let _ = cluster.gantry(&["network", "create", "before"]).ok();
    cluster.process("server", "h1").kill();
    let supervised = format!("{} server; echo $? >/run/gantry/status", binary());
    let _ = cluster.lab.spawn("h1", "supervised.log", &["sh", "-c", &supervised]);
    cluster.until_servers(1);

    let fill = format!("cat /dev/zero >{SERVER_DIR}/filler || true");
    shell(&cluster.lab, "h1", &fill);
    let mut version = 0;
    let status = until("the server exits", || {
        let status = cluster.lab.exec("h1", &["cat", "/run/gantry/status"]).out;
        if !status.is_empty() {
            return Ok(status);
        }
        // RocksDB preallocates its write-ahead log, so the first writes may still succeed.
        version += 1;
        let content = format!("{version}{}", "x".repeat(900_000));
        let manifest = format!(
            "name: full\nservices:\n  a: {{image: 'busybox:1', scale: 0, configs: [large]}}\nconfigs:\n  large:\n    content: {content}\n"
        );
        Err(cluster
            .gantry(&["apply", "-f", &cluster.manifest("full.yaml", &manifest)])
            .err)
    });
    assert_eq!(status.trim(), "1");
    let log = std::fs::read_to_string(cluster.lab.dir("h1").join("supervised.log")).expect("the server's log");
    assert!(log.contains("the Raft store failed"), "{log}");

    shell(&cluster.lab, "h1", &format!("rm {SERVER_DIR}/filler"));
    cluster.start_server("h1");
    cluster.until_servers(1);
    let _ = cluster.gantry(&["network", "rm", "before"]).ok();
}
