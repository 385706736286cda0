//! Bind mounts of a project that exists on one host only. Unless noted otherwise, the CLI runs on `h1`, which is not a
//! node.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, until};

const MANIFEST: &str = "/srv/shop/compose.yaml";

fn start() -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:1"]);
    cluster
}

/// Writes a project on one host, with a sleeping service for each name and its extra keys, of which `deploy` must
/// come first.
fn write_project(cluster: &Cluster, host: &str, services: &[(&str, &str)]) {
    let service = |(name, keys): &(&str, &str)| {
        let monitor = "deploy: { update_config: { monitor: 500ms }, rollback_config: { monitor: 500ms }";
        let keys = match keys.strip_prefix("deploy: {") {
            Some(rest) => format!("{monitor},{rest}"),
            None => format!("{monitor} }}, {keys}"),
        };
        format!("  {name}: {{ image: 'busybox:1', init: true, command: [sleep, '1000'], {keys} }}\n")
    };
    let text = format!("services:\n{}", services.iter().map(service).collect::<String>());
    cluster.lab.write(host, "shop/compose.yaml", &text);
}

fn apply(cluster: &Cluster, host: &str) -> CommandOutput {
    cluster.gantry_on(host, &["apply", "-f", MANIFEST, "--wait"])
}

fn plan(cluster: &Cluster, host: &str) -> String {
    cluster.gantry_on(host, &["plan", "-f", MANIFEST]).ok()
}

/// Runs a script in every replica of a service once its rollout is complete, and returns each output.
fn run(cluster: &Cluster, service: &str, replicas: usize, script: &str) -> Vec<String> {
    cluster.until_settled(service, replicas);
    let exec = |replica: &serde_json::Value| {
        let id = replica["id"].as_str().expect("a replica has an id");
        cluster.gantry(&["exec", id, "--", "sh", "-c", script]).ok()
    };
    cluster.until_ready(service, replicas).iter().map(exec).collect()
}

#[test]
fn files_and_read_only_directories_reach_every_node_and_follow_changes() {
    let cluster = start();
    let lab = &cluster.lab;
    let keys = "deploy: { mode: global }, volumes: ['./app.conf:/etc/app.conf', './site:/site:ro']";
    write_project(&cluster, "h1", &[("web", keys)]);
    let config = lab.write("h1", "shop/app.conf", "port=1\n");
    lab.write("h1", "shop/site/bin/run", "#!/bin/sh\necho ran\n");
    lab.write("h1", "shop/site/large", &"x".repeat(5 << 20));
    fs::set_permissions(lab.srv("h1", "shop/site/bin/run"), Permissions::from_mode(0o750)).expect("chmod");
    symlink("bin/run", lab.srv("h1", "shop/site/link")).expect("a link");
    assert_eq!(lab.exec("h2", &["test", "-e", &config]).code, 1, "hosts share /srv");

    let _ = apply(&cluster, "h1").ok();
    let script = "cat /etc/app.conf; /site/link; stat -c %a /site/bin/run; wc -c < /site/large; ! touch /site/new";
    assert_eq!(run(&cluster, "web", 2, script), ["port=1\nran\n750\n5242880\n"; 2]);

    let _ = lab.exec("h1", &["touch", "-d", "2001-01-01", &config]).ok();
    assert!(plan(&cluster, "h1").contains("shop/web (unchanged)"));
    lab.write("h1", "shop/app.conf", "port=2\n");
    assert!(plan(&cluster, "h1").contains("shop/web (rollout)"));
    let _ = apply(&cluster, "h1").ok();
    assert_eq!(run(&cluster, "web", 2, "cat /etc/app.conf"), ["port=2\n"; 2]);

    let _ = cluster.gantry(&["service", "rollback", "web", "--wait"]).ok();
    assert_eq!(run(&cluster, "web", 2, "cat /etc/app.conf"), ["port=1\n"; 2]);
}

#[test]
fn a_writable_directory_of_another_machine_seeds_a_shared_volume_once() {
    let cluster = start();
    let services = |version: u32| {
        let db =
            format!("environment: {{ V: {version} }}, volumes: ['./data:/data', './data/new:/new', './logs:/logs']");
        move |cluster: &Cluster, host: &str| {
            write_project(
                cluster,
                host,
                &[("db", &db), ("reader", "volumes: ['./data:/data:ro']")],
            );
        }
    };
    services(1)(&cluster, "h1");
    cluster.lab.write("h1", "shop/data/rows", "seed\n");
    let planned = plan(&cluster, "h1");
    assert!(
        planned.contains("./data becomes the volume shop_bind-data-"),
        "{planned}"
    );
    let _ = apply(&cluster, "h1").ok();
    let _ = run(
        &cluster,
        "db",
        1,
        "echo written >> /data/rows; echo new > /new/file; touch /logs/log",
    );
    let read = "cat /data/rows /data/new/file";
    assert_eq!(run(&cluster, "reader", 1, read), ["seed\nwritten\nnew\n"]);

    // Another checkout, on a node and with other content, must not replace the data.
    services(2)(&cluster, "h2");
    cluster.lab.write("h2", "shop/data/rows", "other\n");
    let _ = apply(&cluster, "h2").ok();
    assert_eq!(
        run(&cluster, "db", 1, "echo $V; cat /data/rows"),
        ["2\nseed\nwritten\n"]
    );
}

#[test]
fn a_seeded_volume_can_be_deleted_after_its_service() {
    let cluster = start();
    write_project(&cluster, "h1", &[("db", "volumes: ['./data:/data']")]);
    cluster.lab.write("h1", "shop/data/rows", "seed\n");
    let _ = apply(&cluster, "h1").ok();
    let _ = run(&cluster, "db", 1, "echo written >> /data/rows");
    let _ = cluster.gantry_on("h1", &["delete", "-f", MANIFEST, "--wait"]).ok();
    let deleted = cluster.gantry_on("h1", &["delete", "-f", MANIFEST, "--volumes"]).ok();
    assert!(deleted.contains("- volume shop_bind-data-"), "{deleted}");
    let _ = apply(&cluster, "h1").ok();
    assert_eq!(run(&cluster, "db", 1, "cat /data/rows"), ["seed\n"]);

    // Without the manifest, neither another namespace nor a similar name is affected.
    let _ = cluster.gantry(&["delete", "-n", "shop", "--all", "--wait"]).ok();
    let _ = cluster
        .gantry_on("h2", &["volume", "create", "shop_bind-backup-20240101"])
        .ok();
    let deleted = cluster.gantry(&["delete", "-n", "blog", "--all", "--volumes"]).ok();
    assert!(!deleted.contains("- volume"), "{deleted}");
    let deleted = cluster.gantry(&["delete", "-n", "shop", "--all", "--volumes"]).ok();
    assert!(
        deleted.contains("- volume shop_bind-data-") && !deleted.contains("backup"),
        "{deleted}"
    );
}

#[test]
fn a_writable_directory_of_a_node_is_bound_and_pins_the_service() {
    let cluster = start();
    let keys = "deploy: { replicas: 2 }, volumes: ['./data:/data', './logs:/logs']";
    write_project(&cluster, "h3", &[("db", keys)]);
    cluster.lab.write("h3", "shop/data/rows", "local\n");
    assert!(plan(&cluster, "h3").contains("/srv/shop/data on node h3"));
    assert!(!cluster.lab.srv("h3", "shop/logs").exists(), "a plan creates nothing");
    let _ = apply(&cluster, "h3").ok();
    assert_eq!(
        run(&cluster, "db", 2, "cat /data/rows; touch /logs/log"),
        ["local\n"; 2]
    );
    assert!(cluster.lab.srv("h3", "shop/logs/log").exists());

    write_project(&cluster, "h1", &[("db", keys)]);
    let planned = plan(&cluster, "h1");
    assert!(planned.contains("shop/db (unchanged)"), "{planned}");
}

/// Deploys `./data` of a project on the node `h3`.
fn deploy_directory(cluster: &Cluster) {
    write_project(cluster, "h3", &[("db", "volumes: ['./data:/data']")]);
    cluster.lab.write("h3", "shop/data/rows", "first\n");
    let _ = apply(cluster, "h3").ok();
}

#[test]
fn a_deployed_directory_that_disappeared_is_not_created_or_replaced() {
    let cluster = start();
    let lab = &cluster.lab;
    deploy_directory(&cluster);
    let data = lab.srv("h3", "shop/data");
    let moved = lab.srv("h3", "shop/moved");
    fs::rename(&data, &moved).expect("a rename");
    let manifest = fs::read_to_string(lab.srv("h3", "shop/compose.yaml")).expect("the manifest");
    let other = lab.write("h3", "other/shop/compose.yaml", &manifest);
    lab.write("h3", "other/shop/data/rows", "other\n");

    for manifest in [MANIFEST, other.as_str()] {
        let error = cluster.gantry_on("h3", &["apply", "-f", manifest]).fails_with(1);
        assert!(error.contains("./data is stored in /srv/shop/data"), "{error}");
        assert!(!data.exists());
    }
    symlink("moved", &data).expect("a link");
    assert!(plan(&cluster, "h3").contains("shop/db (unchanged)"));
}

#[test]
fn a_directory_keeps_its_location_until_the_volumes_are_deleted() {
    let cluster = start();
    deploy_directory(&cluster);
    let _ = cluster.gantry(&["delete", "-n", "shop", "--all", "--wait"]).ok();
    for host in ["h1", "h2"] {
        write_project(&cluster, host, &[("db", "volumes: ['./data:/data']")]);
        cluster.lab.write(host, "shop/data/rows", "other\n");
        let planned = plan(&cluster, host);
        assert!(planned.contains("/srv/shop/data on node h3"), "{planned}");
    }
    let _ = apply(&cluster, "h1").ok();
    assert_eq!(run(&cluster, "db", 1, "cat /data/rows"), ["first\n"]);

    let _ = cluster.gantry(&["delete", "-n", "shop", "--all", "--volumes"]).ok();
    let planned = plan(&cluster, "h2");
    assert!(planned.contains("/srv/shop/data on node h2"), "{planned}");
}

#[test]
fn a_missing_or_oversized_source_is_an_error() {
    let cluster = start();
    write_project(
        &cluster,
        "h1",
        &[("web", "volumes: ['./app.conf:/etc/app.conf', './big:/big:ro']")],
    );
    let big = File::create(cluster.lab.srv("h1", "shop/big")).expect("a file");
    big.set_len(2 << 30).expect("a sparse file");
    let error = apply(&cluster, "h1").fails_with(1);
    for expected in [
        "compose.yaml:2:",
        "/srv/shop/app.conf does not exist",
        "exceeds the limit",
    ] {
        assert!(error.contains(expected), "{expected}: {error}");
    }

    let by_name = ("named", "volumes: ['/srv/app.conf:/etc/app.conf']");
    let by_image = ("covered", "volumes: ['/srv/motd:/etc/motd']");
    write_project(&cluster, "h1", &[by_name, by_image]);
    let _ = cluster.gantry(&["apply", "-f", MANIFEST]).ok();
    for (service, source) in [("named", "app.conf"), ("covered", "motd")] {
        until("the missing source is reported", || {
            let explained = cluster.gantry(&["explain", service]).out;
            let is_reported = explained.contains(&format!("/srv/{source} does not exist"));
            is_reported.then_some(()).ok_or(explained)
        });
        assert!(
            cluster
                .agents()
                .iter()
                .all(|node| !cluster.lab.srv(node, source).exists())
        );
    }
}

fn until_event(cluster: &Cluster, expected: &str) {
    until(expected, || {
        let events = cluster.gantry(&["events"]).out;
        events.contains(expected).then_some(()).ok_or(events)
    });
}

#[test]
fn creating_a_missing_directory_on_a_node_is_a_warning() {
    let cluster = start();
    write_project(&cluster, "h1", &[("db", "volumes: ['/srv/rows:/rows']")]);
    let _ = apply(&cluster, "h1").ok();
    until_event(&cluster, "bind source /srv/rows did not exist on node");
}

#[test]
fn a_modified_file_passes_to_the_successor_or_is_kept_with_a_warning() {
    let cluster = start();
    let deploy = |version: u32, content: &str| {
        let keys = format!("environment: {{ V: {version} }}, volumes: ['./acme.json:/acme.json']");
        write_project(&cluster, "h1", &[("proxy", &keys)]);
        cluster.lab.write("h1", "shop/acme.json", content);
        let _ = apply(&cluster, "h1").ok();
    };
    deploy(1, "first\n");
    let _ = run(&cluster, "proxy", 1, "echo key >> /acme.json");
    deploy(2, "first\n");
    assert_eq!(
        run(&cluster, "proxy", 1, "echo $V; cat /acme.json"),
        ["2\nfirst\nkey\n"]
    );
    assert!(!cluster.gantry(&["events"]).ok().contains("without the changes"));

    deploy(2, "second\n");
    assert_eq!(run(&cluster, "proxy", 1, "cat /acme.json"), ["second\n"]);
    until_event(
        &cluster,
        "made to ./acme.json: the modified file is kept in volume anon.",
    );
    let _ = cluster.gantry(&["service", "rollback", "proxy", "--wait"]).ok();
    assert_eq!(run(&cluster, "proxy", 1, "cat /acme.json"), ["first\nkey\n"]);
}

#[test]
fn an_absolute_path_inside_the_project_is_a_path_on_the_node() {
    let cluster = start();
    write_project(&cluster, "h1", &[("web", "volumes: ['/srv/shop/site:/site:ro']")]);
    cluster.lab.write("h1", "shop/site/index", "client\n");
    for node in ["h2", "h3"] {
        cluster.lab.write(node, "shop/site/index", "node\n");
    }
    let _ = apply(&cluster, "h1").ok();
    assert_eq!(run(&cluster, "web", 1, "cat /site/index"), ["node\n"]);
}

#[test]
fn services_that_share_a_host_path_see_the_same_files() {
    let cluster = start();
    let reader = "deploy: { replicas: 2 }, volumes: ['/srv/media:/media:ro'], depends_on: [writer]";
    let writer = "volumes: ['/srv/media:/media']";
    write_project(&cluster, "h1", &[("writer", writer), ("reader", reader)]);
    let planned = plan(&cluster, "h1");
    assert!(!planned.contains("different nodes"), "{planned}");
    let _ = apply(&cluster, "h1").ok();
    let _ = run(&cluster, "writer", 1, "touch /media/film");
    assert_eq!(run(&cluster, "reader", 2, "ls /media"), ["film\n"; 2]);
    let explained = cluster.gantry(&["explain", "reader"]).ok();
    let reason = "by host path /srv/media, shared by reader and writer";
    assert!(explained.contains(reason), "{explained}");
}
