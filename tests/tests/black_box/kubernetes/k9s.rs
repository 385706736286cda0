//! k9s in a terminal that tmux provides.

use gantry_tests::{Kubernetes, until};

use crate::kubernetes::webhooks::create_backup;

/// How k9s starts an error and a warning at the bottom of the screen, and the button of its error dialog.
const BANNERS: [&str; 3] = ["😡", "😗", "Dismiss"];

fn tmux(cluster: &Kubernetes, line: &str) -> String {
    let line = format!("LC_ALL=C.UTF-8 K9S_CONFIG_DIR=$PWD tmux -S tmux -f /dev/null {line}");
    cluster.run("sh", &["-c", &line], "").ok()
}

/// Waits until a line of the screen contains all of `parts`. No screen until then may have a banner.
fn until_shown(cluster: &Kubernetes, parts: &[&str]) {
    until(&format!("k9s shows {parts:?}"), || {
        let screen = tmux(cluster, "capture-pane -p");
        assert!(!BANNERS.iter().any(|banner| screen.contains(banner)), "{screen}");
        let is_shown = screen.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        if is_shown { Ok(()) } else { Err(screen) }
    });
}

fn open(cluster: &Kubernetes, view: &str) {
    tmux(cluster, "send-keys :");
    until_shown(cluster, &["🐶"]);
    tmux(cluster, &format!("send-keys {view} Enter"));
}

#[test]
fn k9s_shows_workloads_their_changes_and_their_logs() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    let kubectl = |line: &str| cluster.run("sh", &["-c", &format!("kubectl {line}")], "").ok();
    kubectl("create deployment web --image=busybox:1 -- sh -c 'echo sum=$((40+2)); sleep 600'");
    let _ = cluster.apply(include_str!("backups.yaml")).ok();
    let _ = create_backup(&cluster, "daily", &serde_json::json!({"keep": 23})).ok();
    let _ = cluster.manifest("config.yaml", "k9s: {skipLatestRevCheck: true}");
    tmux(
        &cluster,
        "new-session -d -x 200 -y 30 k9s --splashless --logFile k9s.log",
    );
    until_shown(&cluster, &["web-", "1/1", "Running", "h2"]);
    tmux(&cluster, "send-keys l");
    until_shown(&cluster, &["sum=42"]);

    open(&cluster, "deployments");
    until_shown(&cluster, &["web ", "1/1"]);
    kubectl("scale deployment web --replicas=2");
    until_shown(&cluster, &["web ", "2/2"]);
    open(&cluster, "nodes");
    until_shown(&cluster, &["h2 ", " Ready"]);
    open(&cluster, "backups");
    until_shown(&cluster, &["daily ", " 23 "]);

    // This also finds the banners that appeared between two looks at the screen.
    let log = std::fs::read_to_string(cluster.dir().join("k9s.log")).unwrap();
    assert!(log.contains("INF") && !log.contains("ERR"), "{log}");
}
