//! Volumes backed by their own file system, created with the options of Docker's `local` driver.

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 20,
};
const NODE: &str = "h2";
const IMAGE: &str = "busybox:v1";

fn start() -> Cluster {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&[IMAGE]);
    cluster
}

fn volume(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    cluster.gantry_on(NODE, &[&["volume"], arguments].concat())
}

fn run(cluster: &Cluster, options: &[&str], script: &str) -> CommandOutput {
    let command = [&["run", "--rm"], options, &[IMAGE, "sh", "-c", script]].concat();
    cluster.gantry_on(NODE, &command)
}

fn on_node(cluster: &Cluster, script: &str) -> String {
    cluster.lab.exec(NODE, &["sh", "-c", script]).ok()
}

/// Returns the file systems that the node's agent has mounted for volumes.
fn mounted(cluster: &Cluster) -> String {
    on_node(cluster, "awk '$5 ~ \"/mounts/\" {print $5}' /proc/self/mountinfo")
}

#[test]
fn tmpfs_volume_persists_until_deleted() {
    let cluster = &start();
    let options = [
        "create",
        "-o",
        "type=tmpfs",
        "-o",
        "device=tmpfs",
        "-o",
        "o=size=1m,mode=1777",
    ];
    assert_eq!(volume(cluster, &[&options[..], &["memory"]].concat()).ok(), "memory\n");
    let _ = run(cluster, &["-v", "memory:/data"], "echo kept > /data/file").ok();
    let script = "cat /data/file; df -k /data | awk 'NR == 2 {print $2}'";
    assert_eq!(run(cluster, &["-v", "memory:/data"], script).ok(), "kept\n1024\n");
    let shown = cluster
        .json_via(NODE, &["volume", "inspect", "memory"])
        .expect("the volume exists");
    assert_eq!(shown["device"]["type"], "tmpfs");
    assert_eq!(mounted(cluster).lines().count(), 1);
    let _ = volume(cluster, &["rm", "memory"]).ok();
    assert_eq!(mounted(cluster), "");
}

#[test]
fn a_volume_that_only_its_node_knows_attracts_no_secret_until_it_is_adopted() {
    let cluster = &Cluster::start(ClusterSpec { agents: 2, ..SHAPE });
    cluster.import_busybox(&[IMAGE]);
    for name in ["shop_data", "shop_public", "shop_foreign"] {
        let _ = volume(cluster, &["create", name]).ok();
    }
    let _ = run(cluster, &["-v", "shop_data:/data"], "echo marker > /data/file").ok();
    until("the node reports the volumes", || {
        let node = cluster.json(&["node", "inspect", NODE])?.to_string();
        ["shop_data", "shop_public", "shop_foreign"]
            .iter()
            .all(|name| node.contains(name))
            .then_some(())
            .ok_or(node)
    });
    let secret = cluster.manifest("password", "canary");
    let sleeper = format!("image: '{IMAGE}', command: [sleep, '600'], stop_grace_period: 0s");
    let text = format!(
        "name: shop\nservices:\n  db: {{ {sleeper}, volumes: ['data:/data'], secrets: [password] }}\n  \
         cache: {{ {sleeper}, volumes: ['foreign:/data'], secrets: [password] }}\n  \
         web: {{ {sleeper}, volumes: ['public:/data'] }}\n\
         volumes: {{ data: {{}}, public: {{}}, foreign: {{}} }}\nsecrets: {{ password: {{ file: '{secret}' }} }}\n"
    );
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("shop.yaml", &text)])
        .ok();
    assert_eq!(cluster.host_of(&cluster.until_ready("web", 1)[0]), NODE);
    let adopt = cluster.until_remedy("explain db", "no replica has created", "volume adopt");
    assert!(cluster.replicas("db").expect("a list")[0]["node"].is_null());

    let error = cluster.run_line(&adopt.replace(NODE, "h3")).fails_with(1);
    assert!(error.contains("node h3 has no volume of this name"), "{error}");
    let _ = cluster.run_line(&adopt).ok();
    let _ = cluster.until_ready("db", 1);
    let content = cluster.gantry(&["exec", "db.1", "--", "cat", "/data/file"]);
    assert_eq!(content.ok(), "marker\n");

    let remove = cluster.until_remedy("explain cache", "no replica has created", "volume rm");
    let _ = cluster.run_line(&remove).ok();
    let _ = cluster.until_ready("cache", 1);
    assert!(
        volume(cluster, &["ls", "--deleted", "-q"])
            .ok()
            .contains("shop_foreign")
    );
}

#[test]
fn file_system_is_mounted_only_in_containers() {
    let cluster = &start();
    on_node(
        cluster,
        "mkdir -p /var/lib/gantry/files/lower /var/lib/gantry/files/upper /var/lib/gantry/files/work; echo below > /var/lib/gantry/files/lower/file",
    );
    let layers = "o=lowerdir=/var/lib/gantry/files/lower,upperdir=/var/lib/gantry/files/upper,workdir=/var/lib/gantry/files/work";
    let options = [
        "create",
        "--opt",
        "type=overlay",
        "--opt",
        "device=overlay",
        "--opt",
        layers,
        "layers",
    ];
    let _ = volume(cluster, &options).ok();
    let script = "cat /data/file; echo above > /data/new; echo ready; sleep 1000";
    let container = [
        "run",
        "-d",
        "--name",
        "writer",
        "-v",
        "layers:/data",
        IMAGE,
        "sh",
        "-c",
        script,
    ];
    let _ = cluster.gantry_on(NODE, &container).ok();
    until("the container has written its output", || {
        match cluster.gantry_on(NODE, &["logs", "writer"]) {
            output if output.out == "below\nready\n" => Ok(()),
            output => Err(format!("{output:?}")),
        }
    });
    assert_eq!(on_node(cluster, "cat /var/lib/gantry/files/upper/new"), "above\n");
    assert_eq!(mounted(cluster), "", "the mount is private to the container");
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "writer"]).ok();
    let _ = volume(cluster, &["rm", "layers"]).ok();
    assert_eq!(
        on_node(cluster, "ls /var/lib/gantry/files/upper /var/lib/gantry/files/lower"),
        "/var/lib/gantry/files/lower:\nfile\n\n/var/lib/gantry/files/upper:\nnew\n"
    );
}

#[test]
fn bind_volume_from_a_manifest_keeps_its_directory() {
    let cluster = &start();
    on_node(
        cluster,
        "mkdir -p /var/lib/gantry/shared; echo here > /var/lib/gantry/shared/file",
    );
    let text = "name: shop\nservices:\n  web:\n    image: busybox:v1\n    command: [sh, -c, 'cat /data/file; sleep 1000']\n    \
                stop_grace_period: 0s\n    deploy: {update_config: {monitor: 500ms}}\n    volumes: ['data:/data']\nvolumes:\n  data:\n    \
                driver_opts: {type: none, o: bind, device: /var/lib/gantry/shared}\n";
    let path = cluster.manifest("shared.yaml", text);
    let _ = cluster
        .gantry(&["apply", "-f", &path, "--wait", "--timeout", "60s"])
        .ok();
    until("the container has read the file", || {
        match cluster.gantry(&["logs", "shop/web"]) {
            output if output.out.ends_with("here\n") => Ok(()),
            output => Err(format!("{output:?}")),
        }
    });
    let all = [
        "delete",
        "-n",
        "shop",
        "--all",
        "--volumes",
        "--wait",
        "--timeout",
        "60s",
    ];
    let output = cluster.gantry(&all).ok();
    assert!(
        output.ends_with(&format!("- volume shop_data on node {NODE}\n")),
        "{output}"
    );
    assert!(!volume(cluster, &["ls", "-q"]).ok().contains("shop_data"));
    assert_eq!(on_node(cluster, "cat /var/lib/gantry/shared/file"), "here\n");
}

/// The manifest has only a name template for per-slot volumes; the node has the actual volumes.
#[test]
fn mounted_per_slot_volume_is_not_deleted_or_pruned() {
    let cluster = &start();
    let text = "name: bank\nservices:\n  db:\n    image: busybox:v1\n    command: [sh, -c, 'echo all > /data/accounts; sleep 1000']\n    \
                stop_grace_period: 0s\n    deploy: {update_config: {monitor: 500ms}}\n    volumes: ['data:/data']\nvolumes:\n  data: { x-gantry: { per_slot: true } }\n";
    let path = cluster.manifest("slots.yaml", text);
    let _ = cluster
        .gantry(&["apply", "-f", &path, "--wait", "--timeout", "60s"])
        .ok();
    let refused = volume(cluster, &["rm", "bank_data.1"]);
    assert!(refused.err.contains("is mounted by bank/db.1"), "{refused:?}");
    let _ = volume(cluster, &["prune", "--all", "--force"]).ok();
    assert_eq!(
        cluster.gantry(&["exec", "bank/db", "--", "cat", "/data/accounts"]).ok(),
        "all\n"
    );
    let all = ["delete", "-f", &path, "--volumes", "--wait", "--timeout", "60s"];
    assert!(cluster.gantry(&all).ok().contains("- volume bank_data.1 on node"));
}

#[test]
fn delete_removes_only_the_volumes_that_nothing_else_needs() {
    let cluster = &start();
    let shop = cluster.manifest(
        "shop.yaml",
        "name: shop\nservices:\n  \
         db: {image: 'busybox:v1', volumes: ['own:/a', 'lent:/b', 'gold:/c'], deploy: {replicas: 0}}\n\
         volumes: {own: {}, lent: {}, gold: {external: true, name: shop_gold}}\n",
    );
    let backup = cluster.manifest(
        "backup.yaml",
        "name: backup\nservices:\n  copy: {image: 'busybox:v1', volumes: ['lent:/b'], deploy: {replicas: 0}}\n\
         volumes: {lent: {name: shop_lent}}\n",
    );
    for name in ["shop_own", "shop_lent", "shop_gold"] {
        let _ = volume(cluster, &["create", name]).ok();
    }
    let _ = cluster.gantry(&["apply", "-f", &backup]).ok();
    until("the node has reported the external volume", || {
        match cluster.gantry(&["apply", "-f", &shop]) {
            output if output.code == 0 => Ok(()),
            output => Err(format!("{output:?}")),
        }
    });
    let delete_volumes = |selection: &[&str]| {
        let _ = cluster.gantry(&[&["delete", "--volumes"][..], selection].concat()).ok();
        let listed = volume(cluster, &["ls", "-q"]).ok();
        let mut names: Vec<&str> = listed.lines().collect();
        names.sort_unstable();
        assert_eq!(names, ["shop_gold", "shop_lent"]);
    };
    for selection in [&["-n", "shop", "--all"][..], &["shop/db"][..]] {
        delete_volumes(selection);
        let _ = volume(cluster, &["create", "shop_own"]).ok();
        let _ = cluster.gantry(&["apply", "-f", &shop]).ok();
    }
    delete_volumes(&["-f", shop.as_str()]);
    // The manifest still names the volumes when its services no longer exist.
    let _ = volume(cluster, &["create", "shop_own"]).ok();
    delete_volumes(&["-f", shop.as_str()]);
}

#[test]
fn delete_removes_the_volume_of_a_cron_job_with_runs() {
    let cluster = &start();
    let path = cluster.manifest(
        "cron.yaml",
        "name: shop\nservices:\n  dump: {image: 'busybox:v1', command: ['true'], volumes: ['dumps:/dumps'], \
         deploy: {mode: replicated-job}, x-gantry: {cron: {schedule: '0 3 1 1 *'}}}\nvolumes: {dumps: {}}\n",
    );
    let _ = cluster.gantry(&["apply", "-f", &path]).ok();
    let _ = cluster.gantry(&["cron", "run", "shop/dump"]).ok();
    until("the run has created its volume", || {
        match volume(cluster, &["ls", "-q"]) {
            output if output.out.contains("shop_dumps") => Ok(()),
            output => Err(format!("{output:?}")),
        }
    });
    let deleted = cluster.gantry(&["delete", "-f", &path, "--volumes"]).ok();
    assert!(deleted.contains("- volume shop_dumps on node"), "{deleted}");
}

#[test]
fn external_volume_must_exist() {
    let cluster = &start();
    let manifest = cluster.manifest(
        "external.yaml",
        "name: vault\nservices:\n  db: {image: 'busybox:v1', command: [sleep, '1000'], volumes: ['gold:/gold'], stop_grace_period: 0s, \
         deploy: {update_config: {monitor: 500ms}}}\n\
         volumes:\n  gold: {external: true}\n",
    );
    let refused = cluster.gantry(&["apply", "-f", &manifest]);
    assert!(
        refused.code != 0 && refused.err.contains("volume gold") && refused.err.contains("gantry volume create gold"),
        "{refused:?}"
    );
    // Create and populate the volume first.
    let _ = run(cluster, &["-v", "gold:/gold"], "echo bar > /gold/file").ok();
    let _ = cluster.gantry(&["apply", "--wait", "-f", &manifest]).ok();
    let exec = ["exec", "vault/db.1", "cat", "/gold/file"];
    assert_eq!(cluster.gantry(&exec).ok(), "bar\n");
    let _ = cluster.gantry(&["delete", "-f", &manifest, "--wait"]).ok();
    let _ = volume(cluster, &["rm", "gold"]).ok();
}

#[test]
fn invalid_volume_options_are_reported() {
    let cluster = &start();
    let refused = volume(cluster, &["create", "--opt", "colour=red", "bad"]);
    assert!(refused.err.contains("unknown volume option 'colour'"), "{refused:?}");
    for (kind, device, reason) in [
        ("nosuchfs", "x", "file system type not supported"),
        ("ext4", "/var/lib/gantry/nothing", "failed to mount volume bad"),
    ] {
        let options = [format!("type={kind}"), format!("device={device}")];
        let _ = volume(cluster, &["create", "--opt", &options[0], "--opt", &options[1], "bad"]).ok();
        let failed = run(cluster, &["-v", "bad:/data"], "true");
        assert!(failed.code == 125 && failed.err.contains(reason), "{failed:?}");
        let _ = volume(cluster, &["rm", "bad"]).ok();
    }
    assert_eq!(mounted(cluster), "");
}
