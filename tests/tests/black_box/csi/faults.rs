//! Calls that fail, hang or have an unknown outcome, and a cluster that has forgotten them.

use gantry_tests::{ClusterSpec, machine_ms, until};
use serde_json::json;

use super::driver::{ATTACH, DETACH, NAME, PUBLISH, STAGE, UNPUBLISH, UNSTAGE};
use super::site::{ONE_NODE, Site, TWO_NODES, claim, other};

#[test]
fn failed_calls_and_an_empty_publish_are_explained_and_repeated() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    let errors = [(ATTACH, "no free port"), (STAGE, "bad superblock")];
    for (method, message) in errors {
        site.driver
            .inject(method, &json!({"code": "INTERNAL", "message": message}));
    }
    site.driver.inject(PUBLISH, &json!({"skip": true}));
    site.deploy("db");
    for (method, message) in errors {
        site.until_prints("explain db", &[NAME, method, message]);
        site.driver.heal(method);
    }
    site.until_prints("explain db", &[NAME, PUBLISH, "nothing is mounted"]);
    assert_eq!(site.kubectl("get pod db-0 -o jsonpath={.status.phase}"), "Pending");
    site.driver.heal(PUBLISH);
    site.run("db", "grep '^/dev/loop.* /data ext4' /proc/mounts");
    site.finish();
}

#[test]
fn a_hung_call_blocks_only_its_volume() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    site.apply(&[claim("hung")]);
    let volume = site.kubectl("get pvc hung -o jsonpath=disk-{.metadata.uid}");
    site.driver.inject(STAGE, &json!({"hold": true, "volume": volume}));
    site.deploy("hung");
    site.driver.until_call(STAGE, "h2", "held");
    site.until_prints("explain hung", &[NAME, STAGE]);

    site.deploy("db");
    site.write_data("db");
    site.kubectl("delete statefulset db");
    site.driver.until_call(DETACH, "h2", "OK");
    site.driver.heal(STAGE);
    site.write_data("hung");
    site.finish();
}

#[test]
fn a_call_during_which_the_agent_crashes_is_undone() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    for method in [STAGE, PUBLISH] {
        site.driver.inject(method, &json!({"hold": true, "after": true}));
        site.deploy("db");
        site.driver.until_call(method, "h2", "held");
        site.cluster.process("agent", "h2").kill();
        site.kubectl("delete statefulset db");
        site.driver.heal(method);
        assert!(!site.mounts("h2").is_empty());
        site.cluster.start_agent("h2");
        site.until_released();
    }
    site.finish();
}

#[test]
fn a_call_during_which_the_agent_crashes_is_repeated() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    let methods = [STAGE, PUBLISH, UNPUBLISH, UNSTAGE];
    let hold = |held: [&str; 2]| {
        for method in held {
            site.driver
                .inject(method, &json!({"hold": true, "code": "UNAVAILABLE"}));
        }
    };
    // A restarted agent may undo a call before its replica requests the volume again.
    hold([STAGE, PUBLISH]);
    site.deploy("db");
    for method in methods {
        if method == UNPUBLISH {
            site.write_data("db");
            hold([UNPUBLISH, UNSTAGE]);
            site.kubectl("delete statefulset db");
        }
        site.driver.until_call(method, "h2", "held");
        site.cluster.process("agent", "h2").kill();
        site.driver.heal(method);
        let killed_ms = machine_ms();
        site.cluster.start_agent("h2");
        site.driver.until_call_since(killed_ms, method, "h2", "OK");
    }
    site.finish();
}

#[test]
fn a_new_leader_completes_a_detach_and_undoes_an_attach() {
    let Some(site) = Site::start(ClusterSpec {
        servers: 3,
        ..TWO_NODES
    }) else {
        return;
    };
    site.gantry("node update h5 --availability pause");
    site.deploy("db");
    site.write_data("db");
    site.gantry("node activate h5");
    site.driver
        .inject(DETACH, &json!({"hold": true, "code": "DEADLINE_EXCEEDED"}));
    site.driver
        .inject(ATTACH, &json!({"after": true, "code": "DEADLINE_EXCEEDED"}));

    site.gantry("node drain h4");
    site.driver.until_call(DETACH, "h4", "held");
    replace_leader(&site);
    site.driver.heal(DETACH);
    site.driver.until_call(ATTACH, "h5", "DEADLINE_EXCEEDED");
    replace_leader(&site);
    site.kubectl("delete statefulset db");
    site.until_released();

    site.driver.heal(ATTACH);
    site.deploy("db");
    site.assert_has_data("db");
    site.finish();
}

/// Kills the leader, and starts it again as a follower.
fn replace_leader(site: &Site) {
    let cluster = &site.cluster;
    let former = cluster.leader();
    cluster.process("server", &former).kill();
    until("another server leads", || {
        let leader = cluster.leader();
        if leader == former { Err(leader) } else { Ok(()) }
    });
    cluster.start_server(&former);
    cluster.until_servers(3);
    site.until_field("pvc/db", "/status/phase", "Bound");
}

#[test]
fn a_restored_cluster_finds_a_volume_that_has_moved_since_its_backup() {
    let Some(site) = Site::start(TWO_NODES) else { return };
    site.deploy("db");
    let home = site.until_running("db");
    let backup = site.cluster.back_up();
    site.kubectl(&format!("cordon {home}"));
    site.kubectl("delete pod db-0");
    site.until_running_on("db", other(&home));
    site.write_data("db");
    site.run("db", "touch /lost-history");

    site.cluster.restore(&backup);
    site.gantry("cluster resume");
    until("a new container has the data", || {
        let script = "test ! -e /lost-history && grep kept /data/file";
        let output = site.cluster.kubectl(&["exec", "db-0", "--", "sh", "-c", script]);
        (output.code == 0).then_some(()).ok_or(output.err)
    });
    assert_eq!(site.driver.count("attachments"), 1);
    // The volume of a restored claim would go to the trash.
    site.kubectl("annotate pvc db gantry.io/trash=false");
    site.finish();
}
