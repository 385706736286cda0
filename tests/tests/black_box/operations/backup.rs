//! Follows `backup.md` and `lost-quorum.md`.

use std::path::Path;

use gantry_tests::{Cluster, ClusterSpec, Lab, Process, binary, until};

const SERVER_DIR: &str = "/var/lib/gantry/server";
const EXAMPLE_RECIPIENT: &str = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";

/// `db` and `late` count their starts in a volume.
const MANIFEST: &str = r#"
name: shop
x-base: &base
  image: busybox:v1
  command: ["sh", "-c", "mkdir -p /data; echo >>/data/starts; trap 'exit 0' TERM; sleep 1000 & wait"]
  stop_grace_period: 1s
volumes: { db: {}, late: {} }
services:
  web: { <<: *base, deploy: { replicas: 2 } }
"#;
const DATABASE: &str = "  db: { <<: *base, volumes: ['db:/data'], x-gantry: { stateful: { exclusive: true } } }\n";
const LATE: &str = "  late: { <<: *base, volumes: ['late:/data'] }\n";
const LEASED: &str = "  leased: { <<: *base, x-gantry: { stateful: { exclusive: true } } }\n";

fn start(hosts: usize, servers: usize, agents: usize) -> Cluster {
    let lease_s = 3;
    let cluster = Cluster::start_on(
        Lab::up(hosts),
        ClusterSpec {
            servers,
            agents,
            lease_s,
        },
    );
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

fn apply(cluster: &Cluster, services: &[&str]) {
    let path = cluster.manifest("shop.yaml", &format!("{MANIFEST}{}", services.concat()));
    let _ = cluster.gantry(&["apply", "-f", &path]).ok();
}

/// Like [`apply`], with a command that waits and must say why.
fn up_while_paused(cluster: &Cluster, services: &[&str]) {
    let path = cluster.manifest("shop.yaml", &format!("{MANIFEST}{}", services.concat()));
    let up = cluster.gantry(&["compose", "-f", &path, "up", "-d", "--wait-timeout", "6"]);
    assert!(up.err.contains("the cluster is paused: "), "{up:?}");
}

/// Runs a script on a host, in the cluster's directory and with its context. Returns its standard error if it fails.
fn shell(cluster: &Cluster, host: &str, code: &str) -> Result<String, String> {
    let script = format!(
        "gantry() {{ timeout 60 '{}' \"$@\"; }}; export GANTRY_CONTEXT='{}'; unset GANTRY_SERVER; cd '{}'\n{code}",
        binary(),
        cluster.context().display(),
        cluster.dir().display()
    );
    let output = cluster.lab.exec(host, &["bash", "-euc", &script]);
    if output.code == 0 {
        Ok(output.out)
    } else {
        Err(output.err)
    }
}

/// Returns the runnable shell blocks of a page.
fn blocks<const COUNT: usize>(page: &str) -> [String; COUNT] {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let text = std::fs::read_to_string(Path::new(&package).join("../docs/reference/operations").join(page));
    let text = text.expect("the page is readable").replace("10.0.0.", "10.77.0.");
    let code = text.split("```").skip(1).step_by(2);
    let code = code.filter_map(|block| block.strip_prefix("sh\n")).map(str::to_string);
    code.collect::<Vec<_>>().try_into().expect("the test runs every block")
}

fn start_server(cluster: &Cluster, host: &str, flags: &[&str]) -> Process {
    let binary = binary();
    let command = [&[binary.as_str(), "server"], flags].concat();
    cluster.lab.spawn(host, "server.log", &command)
}

/// Waits until the reason for the cluster's pause satisfies `accept`; it is empty without a pause.
fn until_hold(cluster: &Cluster, accept: impl Fn(&str) -> bool) {
    until("the cluster is paused or not, as expected", || {
        let status = cluster.json(&["cluster", "status"])?;
        let hold = status["recovery_hold"].as_str().unwrap_or_default();
        accept(hold).then_some(()).ok_or_else(|| status.to_string())
    });
}

fn until_starts(cluster: &Cluster, service: &str, count: usize) {
    let _ = cluster.until_ready(service, 1);
    until(&format!("{service} has started {count} times on its volume"), || {
        let starts = cluster.gantry(&["exec", &format!("{service}.1"), "cat", "/data/starts"]);
        (starts.out.lines().count() == count)
            .then_some(())
            .ok_or_else(|| format!("{:?} {}", starts.out, starts.err))
    });
}

fn until_exited(process: Process) {
    until("the former server has exited", || {
        (!process.is_alive()).then_some(()).ok_or_else(String::new)
    });
}

/// Returns the ids of the replicas of `web`, with the PIDs of their containers.
fn web_containers(cluster: &Cluster) -> Vec<(String, u32)> {
    let replicas = cluster.until_ready("web", 2);
    let all = cluster.all_containers().into_iter();
    let web = all.filter(|container| replicas.iter().any(|replica| replica["id"] == container.replica));
    let web: Vec<_> = web.map(|container| (container.replica, container.pid)).collect();
    assert_eq!(web.len(), 2);
    web
}

#[test]
fn a_backup_is_restored_at_a_new_address_under_nodes_that_are_ahead() {
    let cluster = start(4, 1, 2);
    let [back_up, restore, resume] = blocks("backup.md");
    apply(&cluster, &[DATABASE]);
    until_starts(&cluster, "db", 1);
    let web = web_containers(&cluster);
    let key = shell(&cluster, "h1", "age-keygen -o backup.key; age-keygen -y backup.key").expect("age is installed");
    shell(&cluster, "h1", &back_up.replace(EXAMPLE_RECIPIENT, key.trim())).expect("the backup is taken");
    let decrypted = "age --decrypt -i backup.key -o plain cluster.backup; gantry cluster restore plain --dry-run";
    shell(&cluster, "h1", decrypted).expect("age reads the backup");
    let refusal = shell(&cluster, "h4", &restore).expect_err("the server is running");
    assert!(refusal.contains("still running at 10.77.0.1:7600"), "{refusal}");

    apply(&cluster, &[DATABASE, LATE]);
    let _ = cluster.gantry(&["service", "restart", "db"]).ok();
    until_starts(&cluster, "late", 1);
    until_starts(&cluster, "db", 2);
    let before = cluster.all_containers();
    cluster.process("server", "h1").kill();

    shell(&cluster, "h4", &restore).expect("the backup is restored");
    let schedule = "--backup-dir /srv/backups --backup-interval 1s --backup-keep 2";
    let _server = start_server(&cluster, "h4", &schedule.split(' ').collect::<Vec<_>>());
    until_hold(&cluster, |hold| {
        ["shop/db.1", "shop/late.1", "resume"]
            .iter()
            .all(|part| hold.contains(part))
    });
    assert_eq!(
        cluster.all_containers(),
        before,
        "nothing changes before the confirmation"
    );
    up_while_paused(&cluster, &[DATABASE, LATE]);
    shell(&cluster, "h4", &resume).expect("the cluster resumes");
    until_starts(&cluster, "db", 3);
    until_starts(&cluster, "late", 2);
    assert_eq!(cluster.all_containers().len(), 4, "no replica runs twice");
    assert_eq!(web_containers(&cluster), web);
    let history = "gantry compose -p shop rollback >/dev/null; gantry compose -p shop history --format '{{.Release}}:{{.Author}}'";
    let history = shell(&cluster, "h4", history).expect("the first release is in the backup");
    assert_eq!(
        history,
        "1:admin:initial-admin\n2:admin:restored-admin\n3:admin:restored-admin\n"
    );
    shell(&cluster, "h4", "gantry compose -p shop rollback 2").expect("the second one is restored");
    until_starts(&cluster, "late", 3);

    cluster.start_server("h1");
    until_exited(cluster.process("server", "h1"));
    let refusal = shell(&cluster, "h1", "gantry server").expect_err("it was replaced");
    assert!(refusal.contains("revoked by a restore"), "{refusal}");
    until("two scheduled backups are retained", || {
        let verify = r#"set -- /srv/backups/*.backup; [ $# = 2 ]; gantry cluster restore "$2" --dry-run"#;
        shell(&cluster, "h4", verify)
    });
}

#[test]
fn a_paused_cluster_shows_only_what_it_has_heard_from_as_ready() {
    let cluster = start(4, 1, 2);
    apply(&cluster, &[DATABASE]);
    let home = cluster.host_of(&cluster.until_ready("db", 1)[0]);
    shell(&cluster, "h1", "gantry cluster backup plain").expect("the backup is taken");
    cluster.process("server", "h1").kill();
    cluster.process("agent", &home).kill();
    let restore = blocks::<3>("backup.md")[1].replace("--key-file backup.key", "");
    shell(&cluster, "h4", &restore.replace("cluster.backup", "plain")).expect("the backup is restored");
    let _server = start_server(&cluster, "h4", &[]);
    until_hold(&cluster, |hold| hold.contains(&home));

    let status = cluster.json(&["cluster", "status"]).expect("the status");
    assert_eq!([&status["nodes_ready"], &status["nodes_down"]], [1, 1], "{status}");
    for (command, name, shown) in [
        ("node ls", home.as_str(), "down"),
        ("service ls", "db", "0/1"),
        ("ps", "db.1", "unknown"),
    ] {
        let table = cluster.gantry(&Vec::from_iter(command.split(' '))).ok();
        let row = table
            .lines()
            .find(|row| row.split_whitespace().any(|cell| cell.ends_with(name)));
        assert!(row.is_some_and(|row| row.contains(shown)), "{table}");
    }

    cluster.start_agent(&home);
    until_hold(&cluster, str::is_empty);
    until_starts(&cluster, "db", 1);
}

#[test]
fn a_survivor_becomes_a_cluster_of_one_and_fences_a_returning_majority() {
    let cluster = start(4, 3, 1);
    let [inspect] = blocks("lost-quorum.md");
    apply(&cluster, &[LEASED]);
    let _ = cluster.until_ready("leased", 1);
    let web = web_containers(&cluster);
    // Without h3, no write commits without h1. A linearizable read makes sure that h1 has the earlier ones.
    cluster.process("server", "h3").kill();
    let _ = cluster.gantry_via("h1", &["ps"]).ok();
    cluster.process("server", "h1").kill();
    let refusal = shell(&cluster, "h1", "gantry server --force-new-cluster").expect_err("h2 is running");
    assert!(refusal.contains("still running"), "{refusal}");
    cluster.process("server", "h2").kill();

    let survivor = start_server(&cluster, "h1", &["--force-new-cluster"]);
    cluster.until_servers(1);
    until_hold(&cluster, str::is_empty);
    let report = shell(&cluster, "h1", &inspect).expect("the cluster responds");
    assert!(
        report.contains("10.77.0.2:7600") && report.contains("are lost"),
        "{report}"
    );
    let _ = cluster.until_ready("leased", 1);
    assert_eq!(web_containers(&cluster), web);

    for host in ["h2", "h3"] {
        cluster.start_server(host);
    }
    for host in ["h2", "h3"] {
        until_exited(cluster.process("server", host));
    }
    let _ = cluster.lab.exec("h2", &["rm", "-r", SERVER_DIR]).ok();
    cluster.renew_token("server");
    cluster.start_server("h2");
    cluster.until_servers(2);
    survivor.kill();
    let _survivor = start_server(&cluster, "h1", &["--force-new-cluster"]);
    cluster.until_servers(2);
    assert_eq!(web_containers(&cluster), web);
}
