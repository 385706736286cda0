//! Containers survive the death of their agent and are adopted by the next one.

use gantry_tests::{Cluster, ClusterSpec, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 20,
};

const MANIFEST: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: ["sleep", "100000"]
    stop_grace_period: 0s
    deploy: { replicas: 3 }
  once:
    image: busybox:v1
    command: ["sh", "-c", "while [ ! -e /tmp/go ]; do sleep 0.05; done; exit 42"]
    stop_grace_period: 0s
    deploy: { restart_policy: { condition: none } }
"#;

/// Starts a cluster and waits until all four containers run.
fn start() -> Cluster {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    let manifest = cluster.manifest("compose.yaml", MANIFEST);
    let _ = cluster.gantry(&["apply", "-f", &manifest]).ok();
    let _ = cluster.until_ready("web", 3);
    let _ = cluster.until_ready("once", 1);
    cluster
}

#[test]
fn containers_survive_their_agent_and_are_adopted_after_its_restart() {
    let cluster = start();
    let running = cluster.containers("h2");
    assert_eq!(running.len(), 4, "{running:?}");

    cluster.process("agent", "h2").kill();
    assert_eq!(cluster.containers("h2"), running, "containers outlive their agent");
    a_binary_on_trial_that_cannot_read_the_records_says_so(&cluster);
    cluster.start_agent("h2");
    until("the agent has adopted its containers", || {
        let answer = cluster.gantry(&["exec", "web.1", "--", "true"]);
        if answer.code == 0 { Ok(()) } else { Err(answer.err) }
    });
    assert_eq!(cluster.containers("h2"), running, "the same build restarts nothing");
    let replicas = cluster.until_ready("web", 3);
    assert!(
        replicas.iter().all(|replica| replica["observed"]["restarts"] == 0),
        "{replicas:?}"
    );
}

/// Starts the agent as the guard of an upgrade does. A blank that breaks their checksums stands in for another format of the records.
fn a_binary_on_trial_that_cannot_read_the_records_says_so(cluster: &Cluster) {
    let script = format!(
        "cd /var/lib/gantry/agent; sed -i '1s/^/ /' replicas/*/record.json
         GANTRY_UPGRADE_TRIAL=$PWD/upgrade-ready timeout 60 {} agent; echo \"exit $?\"
         sed -i '1s/^ //' replicas/*/record.json; cat upgrade-error; test ! -e upgrade-ready",
        gantry_tests::binary()
    );
    let output = cluster.lab.exec("h2", &["sh", "-c", &script]).ok();
    assert!(
        output.starts_with("exit 1\n") && output.contains("record.json"),
        "{output}"
    );
}

#[test]
fn another_build_adopts_the_containers_and_reports_an_exit_that_it_missed() {
    let cluster = start();
    let before = cluster.until_ready("web", 3);
    let once = cluster.until_ready("once", 1).remove(0);
    let once = once["id"].as_str().expect("a replica has an id").to_string();
    let running = cluster.containers("h2");

    cluster.process("agent", "h2").kill();
    let go = format!("/proc/{}/root/tmp/go", running[&once]);
    let _ = cluster.lab.exec("h2", &["touch", &go]).ok();
    until("a container exits while the agent is down", || {
        if cluster.containers("h2").contains_key(&once) {
            Err("still running".to_string())
        } else {
            Ok(())
        }
    });
    let copy = cluster.lab.dir("h2").join("gantry-of-another-build");
    std::fs::copy(gantry_tests::binary(), &copy).expect("the binary can be copied");
    cluster.start_agent_from("h2", &copy.to_string_lossy());
    until("its exit code is reported", || {
        let all = cluster.json(&["ps", "-a"])?;
        let replica = all
            .as_array()
            .into_iter()
            .flatten()
            .find(|replica| replica["id"] == *once);
        match replica.map(|replica| &replica["observed"]) {
            Some(observed) if observed["last_exit"]["code"] == 42 && observed["phase"] == "failed" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    let after = cluster.until_ready("web", 3);
    let mut expected = running;
    expected.remove(&once);
    assert_eq!(cluster.containers("h2"), expected, "a different build restarts nothing");
    for (earlier, other) in before.iter().zip(&after) {
        assert_eq!(earlier["id"], other["id"]);
        assert_eq!(other["observed"]["restarts"], 0, "{other}");
    }
}
