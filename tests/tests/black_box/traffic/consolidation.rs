//! A consolidation under load, which moves the only replica of the service and loses its leader.

use gantry_tests::{ClusterSpec, DEADLINE, until, within};
use serde_json::json;

use super::{FIRST, MANIFEST, ManifestVars, SHAPE, Site};

/// `sleep` ignores the stop signal, so the move of `worker` outlasts the leader.
const OTHERS: &str = r#"
name: others
services:
  anchor:
    image: web:v1
    command: [sleep, "1000"]
    deploy: { placement: { constraints: [node.labels.anchor == yes] } }
  worker: { image: "web:v1", command: [sleep, "1000"], stop_grace_period: 5s }
"#;

/// Runs each of `web`, `anchor` and `worker` on a node of its own, and returns the node that `anchor` cannot leave.
fn occupy_all_nodes(site: &Site) -> String {
    let cluster = &site.cluster;
    let first = cluster.host_of(&cluster.until_ready("web", 1)[0]);
    let kept = cluster
        .agents()
        .into_iter()
        .find(|host| *host != first)
        .expect("three nodes");
    let manifest = cluster.manifest("others.yaml", OTHERS);
    site.gantry(&["node", "pause", &first, &kept]);
    site.gantry(&["apply", "-f", &manifest]);
    let _ = cluster.until_ready("worker", 1);
    site.gantry(&["node", "update", &kept, "--label-add", "anchor=yes"]);
    // The load saturates the CPUs that all nodes share.
    site.gantry(&["node", "update", &kept, "--label-add", "gantry.overcommit.cpu=8"]);
    site.gantry(&["node", "activate", &first, &kept]);
    assert_eq!(cluster.host_of(&cluster.until_ready("anchor", 1)[0]), kept);
    kept
}

#[test]
fn consolidation_empties_nodes_across_a_failover_and_drops_no_requests() {
    let site = Site::start(
        ClusterSpec { servers: 3, ..SHAPE },
        ManifestVars { replicas: 1, ..FIRST },
    );
    let cluster = &site.cluster;
    // Otherwise `web` may move to a less loaded node before the consolidation.
    std::fs::write(&site.manifest, MANIFEST.replace("aggressive", "conservative")).unwrap();
    site.apply(ManifestVars { replicas: 1, ..FIRST });
    let kept = occupy_all_nodes(&site);
    site.gantry(&["cluster", "update", "--headroom", "0"]);
    until("the preview empties two nodes", || {
        let preview = cluster.gantry(&["cluster", "consolidate", "--dry-run"]).ok();
        let is_expected = preview.contains("2 moves would empty 2 nodes")
            && preview.contains("others/anchor.1 fits on no other node");
        is_expected
            .then_some(())
            .ok_or_else(|| preview + &cluster.gantry(&["events"]).out)
    });

    site.assert_no_drops("consolidation with a failover", || {
        let leader = cluster.leader();
        site.gantry(&["cluster", "consolidate"]);
        site.gantry(&["cluster", "consolidate", "--cancel"]);
        let cancelled = cluster.json(&["cluster", "update"]).expect("the settings");
        assert!(cancelled["consolidation"]["run"].is_null(), "{cancelled}");
        site.gantry(&["cluster", "consolidate"]);
        cluster.process("server", &leader).kill();
        // `--wait` would start the run again if the failover had lost it.
        within(DEADLINE * 2, "the next leader finishes the run", || {
            let settings = cluster.json(&["cluster", "update"])?;
            let run = &settings["consolidation"]["run"];
            (run["is_finished"] == true)
                .then_some(())
                .ok_or_else(|| run.to_string())
        });
        cluster.start_server(&leader);
    });
    for service in ["web", "anchor", "worker"] {
        assert_eq!(cluster.host_of(&cluster.until_ready(service, 1)[0]), kept, "{service}");
    }

    let preview = cluster.gantry(&["cluster", "consolidate", "--dry-run"]).ok();
    assert!(preview.contains("already empty"), "{preview}");

    let second = cluster.json(&["cluster", "consolidate", "--wait"]);
    assert_eq!(
        second,
        Ok(json!({ "finished": true, "headroom": 0, "moves_started": 0, "emptied": [] }))
    );
    site.gantry(&["cluster", "update", "--consolidate", "on"]);
    // Cancelling changes neither the policy nor a finished run.
    site.gantry(&["cluster", "consolidate", "--cancel"]);
    let settings = cluster.json(&["cluster", "update"]).expect("the settings");
    assert_eq!(settings["consolidation"]["enabled"], true, "{settings}");
    assert_eq!(settings["consolidation"]["run"]["is_finished"], true, "{settings}");
    let audit = site.gantry(&["audit", "-o", "json"]);
    assert!(audit.contains("consolidation"), "{audit}");
}
