//! Runs the Playwright suite in `control-plane/console/e2e` against a cluster.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use gantry_tests::{Cluster, ClusterSpec, Lab, binary};

use crate::console::proxy::{PROXY, Proxy, add_user, on_network};
use crate::sign_in::office::Office;

const CHROMIUM: &str = "/usr/bin/chromium";
const IMAGE: &str = "busybox:1";

#[test]
fn the_console_works_in_a_browser() {
    run_specs(
        start_cluster,
        &["--grep-invert", "actions.spec.ts|progress.spec.ts|provider.spec.ts"],
    );
}

#[test]
fn the_console_acts_in_a_browser() {
    run_specs(start_cluster, &["actions.spec.ts"]);
}

/// The part of the suite that CI runs.
#[test]
fn a_user_logs_in_and_follows_a_rollout_in_a_browser() {
    run_specs(start_cluster, &["login.spec.ts", "rollout.spec.ts"]);
}

#[test]
fn the_console_shows_the_progress_of_a_fetch() {
    run_specs(crate::preparation::start_slow_update, &["progress.spec.ts"]);
}

#[test]
fn a_user_signs_in_through_a_provider_in_a_browser() {
    if let Some(console) = built_console()
        && let Some(office) = Office::start(1, 1, "--client-id gantry")
    {
        office.set("users/carol", "ops");
        run_playwright(&console, &office.cluster, &["provider.spec.ts"]);
    }
}

fn start_cluster() -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 3,
        agents: 2,
        lease_s: 20,
    });
    cluster.import_busybox(&[IMAGE]);
    cluster
}

/// Runs the part of the suite that these arguments of Playwright select.
fn run_specs(start: fn() -> Cluster, selection: &[&str]) {
    if let Some(console) = built_console() {
        run_playwright(&console, &start(), selection);
    }
}

/// Returns the directory of the console. Prints `SKIP` and returns `None` if its suite cannot run.
fn built_console() -> Option<PathBuf> {
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests"));
    let console = package.join("../control-plane/console");
    if !Path::new(CHROMIUM).exists() {
        let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
        if release.lines().any(|line| line == "ID=debian") {
            eprintln!("SKIP: {CHROMIUM} is not installed");
        } else {
            eprintln!("SKIP: Chromium is not packaged for this distribution");
        }
        return None;
    }
    if !console.join("embed/dist").exists() {
        eprintln!("SKIP: the web console is not built; deploy/build-console needs Node.js");
        return None;
    }
    Some(console)
}

fn run_playwright(console: &Path, cluster: &Cluster, selection: &[&str]) {
    let admin = add_user(cluster, "alice", "cluster-admin");
    let viewer = add_user(cluster, "victor", "view");
    let mut proxy = Proxy::start(cluster, &[]);
    let mut playwright = on_network(cluster, "node_modules/.bin/playwright");
    playwright.arg("test").args(selection).current_dir(console).envs([
        ("CHROMIUM", CHROMIUM.to_string()),
        ("CONSOLE_URL", PROXY.to_string()),
        ("CONSOLE_LINK", proxy.link()),
        ("CONSOLE_SERVER_URL", format!("https://{}:7600", Lab::address("h1"))),
        ("CONSOLE_ADMIN_TOKEN", admin),
        ("CONSOLE_VIEWER_TOKEN", viewer),
        ("CONSOLE_IMAGE", IMAGE.to_string()),
        ("CONSOLE_KILL_LEADER", kill_leader_script(cluster)),
        ("GANTRY", binary()),
    ]);
    assert!(playwright.status().expect("Playwright can be run").success());
}

/// Returns the path of a script that kills the server that is the leader when it runs.
fn kill_leader_script(cluster: &Cluster) -> String {
    let case = |host: &String| {
        let pid = cluster.process("server", host).0;
        format!("{}:7600) kill -KILL {pid} ;;\n", Lab::address(host))
    };
    let cases: String = cluster.servers().iter().map(case).collect();
    let leader = r#""$GANTRY" cluster status -o json | jq -r '.servers[] | select(.leader) | .address'"#;
    let script = format!("#!/bin/sh\ncase $({leader}) in\n{cases}*) echo 'no leader' >&2; exit 1 ;;\nesac\n");
    let path = cluster.manifest("kill-leader", &script);
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("the mode can be changed");
    path
}
