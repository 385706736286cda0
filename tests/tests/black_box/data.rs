//! Replicas keep their data: through outages, drains and updates, and when services share a volume.

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, busybox_rootfs, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

fn start(shape: ClusterSpec) -> Cluster {
    let cluster = Cluster::start(shape);
    cluster.import_replicated_busybox();
    cluster
}

/// Runs `plan` or `apply` on a manifest of the namespace `shop`. Each start of a `*base` service appends a line to `/data/log`.
fn submit(cluster: &Cluster, command: &[&str], services: &str) -> CommandOutput {
    let text = format!(
        "name: shop\nx-base: &base {{image: 'busybox:v1', stop_grace_period: 0s, \
         deploy: {{update_config: {{monitor: 500ms}}}}, \
         command: [sh, -c, 'echo start >> /data/log; exec sleep 100000']}}\n\
         volumes: {{data: }}\nservices:\n{services}"
    );
    let path = cluster.manifest("shop.yaml", &text);
    cluster.gantry(&[command, &["-f", &path]].concat())
}

fn apply(cluster: &Cluster, services: &str) -> String {
    submit(cluster, &["apply", "--wait", "--timeout", "60s"], services).ok()
}

fn host(cluster: &Cluster, service: &str) -> String {
    cluster.host_of(&cluster.until_ready(service, 1)[0])
}

fn until_starts(cluster: &Cluster, replica: &str, count: usize) {
    until("the volume has a line for each start", || {
        match cluster.gantry(&["exec", replica, "--", "cat", "/data/log"]) {
            result if result.out.lines().count() == count => Ok(()),
            result => Err(format!("{result:?}")),
        }
    });
}

fn until_output(cluster: &Cluster, command: &[&str], expected: &str) {
    until(expected, || match cluster.gantry(command) {
        result if result.out.contains(expected) => Ok(()),
        result => Err(format!("{result:?}")),
    });
}

#[test]
fn a_pinned_replica_survives_an_outage_until_its_volume_is_abandoned() {
    let cluster = start(ClusterSpec { lease_s: 5, ..SHAPE });
    let services = "  db: {<<: *base, volumes: ['data:/data'], x-gantry: {stateful: {exclusive: true}}}\n";
    let _ = apply(&cluster, services);
    let home = host(&cluster, "db");
    let running = cluster.containers(&home);
    // A leased replica on the same node shows when the lease has expired.
    let leased = format!(
        "  leased: {{<<: *base, deploy: {{placement: {{constraints: [node.hostname == {home}]}}}}, \
         x-gantry: {{stateful: {{exclusive: true}}}}}}\n"
    );
    let _ = apply(&cluster, &format!("{services}{leased}"));

    cluster.lab.disconnect(&home);
    until("only the pinned replica runs", || match cluster.containers(&home) {
        now if now == running => Ok(()),
        now => Err(format!("{now:?}")),
    });
    until_output(&cluster, &["explain", "db"], "pinned by volume shop_data");
    cluster.lab.reconnect(&home);
    cluster.until_nodes_ready(2);
    assert_eq!(host(&cluster, "db"), home);
    until_starts(&cluster, "db.1", 1);

    let error = cluster.gantry(&["node", "rm", "--force", &home]).fails_with(1);
    assert!(error.contains("volume shop_data (shop/db)"), "{error}");
    cluster.process("agent", &home).kill();
    let abandon = cluster.until_remedy("explain db", "which is down", "--abandon-volumes");
    let _ = cluster.run_line(&abandon).ok();
    let log = "/var/lib/gantry/agent/volumes/shop_data/_data/log";
    assert_eq!(cluster.lab.exec(&home, &["cat", log]).ok(), "start\n");
    assert_ne!(host(&cluster, "db"), home);
    until_output(&cluster, &["events"], "without the previous data of volume shop_data");
}

#[test]
fn commands_report_replicas_that_are_pinned_to_a_down_node() {
    let cluster = start(ClusterSpec {
        agents: 1,
        lease_s: 5,
        ..SHAPE
    });
    let manifest = "name: shop
services:
  web: {image: 'busybox:v1', command: [sleep, '100000'], volumes: [/data], deploy: {replicas: 2}}
";
    let path = cluster.manifest("shop.yaml", manifest);
    let _ = cluster.gantry(&["compose", "-f", &path, "up", "--wait"]).ok();
    cluster.process("agent", "h2").kill();
    until_output(&cluster, &["ps"], "node h2 is down");

    let up = cluster.gantry(&["compose", "-f", &path, "up", "-d"]);
    assert!(up.err.contains("Service shop-web Unknown"), "{up:?}");
    assert!(up.err.contains("gantry explain shop/web"), "{up:?}");

    until_output(&cluster, &["doctor"], "volumes: ignore");

    let error = cluster.gantry(&["node", "rm", "h2"]).fails_with(1);
    assert_eq!(error.matches("anonymous volumes (shop/web)").count(), 1, "{error}");
    assert!(!error.contains("node drain"), "{error}");

    let activated = cluster.gantry(&["node", "activate", "h2"]);
    assert!(activated.err.contains("node h2 is down"), "{activated:?}");
}

#[test]
fn services_that_share_a_volume_stay_on_one_node() {
    let cluster = start(SHAPE);
    let services = |writer: &str, reader: &str| {
        format!(
            "  writer: {{<<: *base, volumes: ['data:/data'], deploy: {{placement: {{constraints: [{writer}]}}}}}}\n  \
             reader: {{<<: *base, volumes: ['data:/data:ro'], deploy: {{replicas: 2, placement: {{constraints: [{reader}]}}}}}}\n"
        )
    };
    for command in ["plan", "apply"] {
        let conflicting = services("node.hostname == h2", "node.hostname == h3");
        let error = submit(&cluster, &[command], &conflicting).fails_with(1);
        assert!(error.contains("shares the node-local volume shop_data"), "{error}");
    }
    let _ = apply(&cluster, &services("", ""));
    let home = host(&cluster, "writer");
    let drain = cluster.gantry(&["node", "drain", &home, "--keep-volumes", "--timeout", "30s"]);
    assert!(
        drain.code == 0 && drain.err.contains("3 pinned replicas remaining"),
        "{drain:?}"
    );
    for reader in ["reader.1", "reader.2"] {
        until_starts(&cluster, reader, 1);
    }

    // Deleting the volume releases the node, which is still drained.
    let _ = cluster.gantry(&["delete", "-n", "shop", "--all", "--volumes"]).ok();
    until("the node reports that the volume is gone", || {
        match cluster.gantry(&["node", "inspect", &home]).ok() {
            node if node.contains("\"shop_data\":") => Err(node),
            _ => Ok(()),
        }
    });
    let _ = apply(&cluster, &services("", ""));
    assert_ne!(host(&cluster, "writer"), home);
}

#[test]
fn anonymous_volumes_pass_to_the_successor() {
    let cluster = start(SHAPE);
    let tar = busybox_rootfs(cluster.dir()).to_string_lossy().into_owned();
    let _ = cluster
        .gantry(&["image", "import", &tar, "declared:v1", "--change", "VOLUME /data"])
        .ok();
    let services = |version: u32| {
        let rest =
            format!("environment: {{V: {version}}}, deploy: {{update_config: {{order: start-first, monitor: 0s}}}}");
        format!(
            "  listed: {{<<: *base, volumes: [/data], {rest}}}\n  declared: {{<<: *base, image: 'declared:v1', {rest}}}\n"
        )
    };
    let _ = apply(&cluster, &services(1));
    let replicas = ["listed.1", "declared.1"];
    replicas.iter().for_each(|replica| until_starts(&cluster, replica, 1));
    for agent in cluster.agents() {
        let _ = cluster.gantry_on(&agent, &["volume", "prune", "--force"]).ok();
    }
    let output = apply(&cluster, &services(2));
    replicas.iter().for_each(|replica| until_starts(&cluster, replica, 2));
    assert_eq!(
        output.matches("updates stop the old replica first").count(),
        2,
        "{output}"
    );
    let deleted = cluster.gantry(&["delete", "-n", "shop", "--all", "--volumes"]).ok();
    assert_eq!(deleted.matches("- volume anon.").count(), 2, "{deleted}");
}

#[test]
fn start_after_anonymous_volume_deletion_warns() {
    let cluster = start(SHAPE);
    let _ = apply(&cluster, "  db: {<<: *base, volumes: [/data]}\n");
    let home = host(&cluster, "db");
    let volume = cluster.gantry_on(&home, &["volume", "ls", "-q"]).ok();
    let _ = cluster.gantry(&["service", "scale", "db=0"]).ok();
    until("the volume is deleted", || {
        let result = cluster.gantry_on(&home, &["volume", "rm", volume.trim()]);
        (result.code == 0).then_some(()).ok_or(result.err)
    });
    let _ = cluster.gantry(&["service", "scale", "db=1"]).ok();
    until_output(
        &cluster,
        &["events"],
        "without the previous data of the anonymous volume at /data",
    );
}

#[test]
fn prune_on_a_drained_node_keeps_the_volumes_of_a_global_service() {
    let cluster = start(SHAPE);
    let deploy = "{mode: global, placement: {constraints: [node.hostname == h2]}}";
    let _ = apply(
        &cluster,
        &format!("  logs: {{<<: *base, volumes: [/data], deploy: {deploy}}}\n"),
    );
    let id = || {
        cluster.until_ready("logs", 1)[0]["id"]
            .as_str()
            .expect("an id")
            .to_string()
    };
    until_starts(&cluster, &id(), 1);
    let _ = cluster.gantry(&["node", "drain", "h2", "--timeout", "30s"]).ok();
    let _ = cluster.gantry_on("h2", &["volume", "prune", "--force"]).ok();
    let _ = cluster.gantry(&["node", "activate", "h2"]).ok();
    until_starts(&cluster, &id(), 2);
}

#[test]
fn a_volume_deleted_while_its_node_is_down_is_removed_when_the_node_returns() {
    let cluster = start(SHAPE);
    let _ = apply(&cluster, "  db: {<<: *base, volumes: ['data:/data']}\n");
    let home = host(&cluster, "db");
    until_output(&cluster, &["node", "inspect", &home], "shop_data");
    let _ = cluster.gantry(&["delete", "-n", "shop", "--all", "--wait"]).ok();

    cluster.process("agent", &home).kill();
    let deleted = submit(
        &cluster,
        &["delete", "--volumes"],
        "  db: {<<: *base, volumes: ['data:/data']}\n",
    );
    assert!(
        deleted.code == 0 && deleted.err.contains("volume shop_data is removed when it returns"),
        "{deleted:?}"
    );
    cluster.start_agent(&home);
    until("the node has removed the volume", || {
        match cluster.gantry_on(&home, &["volume", "ls", "-q"]) {
            listed if listed.code == 0 && !listed.out.contains("shop_data") => Ok(()),
            listed => Err(format!("{listed:?}")),
        }
    });
}

#[test]
fn a_completed_service_runs_again_only_if_its_volume_is_abandoned() {
    let cluster = start(SHAPE);
    let _ = cluster.gantry(&["node", "drain", "h3"]).ok();
    let services = "  once: {<<: *base, restart: 'no', command: ['true']}
  seed: {<<: *base, restart: 'no', volumes: ['data:/data'], command: [sh, -c, 'echo start > /data/log']}
  db:
    <<: *base
    volumes: ['data:/data']
    depends_on: {once: &done {condition: service_completed_successfully}, seed: *done}
";
    let _ = apply(&cluster, services);
    let _ = cluster.gantry(&["node", "activate", "h3"]).ok();
    let _ = cluster
        .gantry(&["node", "rm", "--force", "--abandon-volumes", "h2"])
        .ok();
    until_starts(&cluster, "db.1", 2);
    let error = cluster.gantry(&["logs", "once"]).fails_with(1);
    assert!(error.contains("its node was removed"), "{error}");
    let manifest = cluster.dir().join("shop.yaml");
    let logs = cluster.gantry(&["compose", "-f", &manifest.to_string_lossy(), "logs"]);
    assert!(logs.err.contains("logs of once are missing"), "{logs:?}");
    let _ = cluster
        .gantry(&["compose", "-f", &manifest.to_string_lossy(), "up", "once"])
        .ok();
}

#[test]
fn a_service_that_has_failed_does_not_run_again_when_its_node_is_removed() {
    let cluster = start(SHAPE);
    let _ = cluster.gantry(&["node", "drain", "h3"]).ok();
    let services = "  once: {<<: *base, restart: 'no', command: ['false']}\n  web: {<<: *base}\n";
    let _ = submit(&cluster, &["apply"], services).ok();
    until_output(&cluster, &["ps", "-a", "once", "-o", "json"], "\"failed\"");
    assert_eq!(host(&cluster, "web"), "h2");
    let _ = cluster.gantry(&["node", "activate", "h3"]).ok();
    let _ = cluster.gantry(&["node", "rm", "--force", "h2"]).ok();
    assert_eq!(host(&cluster, "web"), "h3");
    for command in ["logs", "inspect"] {
        let error = cluster.gantry(&[command, "shop/once.1"]).fails_with(1);
        assert!(error.contains("was removed, along with its containers"), "{error}");
    }
}
