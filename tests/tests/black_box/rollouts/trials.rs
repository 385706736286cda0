//! Releases of nginx with default settings, under about 80 requests a second. `tests/bench/bad-releases` repeats them.

use std::path::Path;
use std::time::Duration;

use gantry_tests::{Cluster, CommandOutput, Lab, LoadStats, Stream, under_load, until, web_rootfs};

use super::{LOAD, SHAPE, stream};

const GOOD: &str = "return 200 good;";
const FAILS_ALL: &str = "return 500;";
const FAILS_30_PERCENT: &str = "if ($$unlucky) { return 500; } return 200;";
/// Nginx sends the head of the response at one byte per second.
const HANGS: &str = "limit_rate 1; return 200;";

/// After this time the agent's history has the load, so that a trial expects clients however late its first reports come.
const TRAFFIC_HISTORY_STEP: Duration = Duration::from_secs(2);

struct Site {
    cluster: Cluster,
    replicas: u32,
}

impl Site {
    fn start(replicas: u32) -> Self {
        let cluster = Cluster::start(SHAPE);
        let tar = web_rootfs(cluster.dir(), Path::new(LOAD));
        let _ = cluster
            .gantry(&["image", "import", &tar.to_string_lossy(), "web:v1"])
            .ok();
        let site = Self { cluster, replicas };
        let _ = site.apply("return 200 first;", "{}").ok();
        until("the ingress serves", || {
            (site.page() == "first").then_some(()).ok_or(String::new())
        });
        site
    }

    /// Releases a version whose nginx runs `handler` for each request. `rollout` is its `x-gantry.rollout`.
    fn apply(&self, handler: &str, rollout: &str) -> CommandOutput {
        let replicas = self.replicas;
        let text = format!(
            r#"
name: shop
services:
  web:
    image: web:v1
    command: [/usr/sbin/nginx, -c, /etc/nginx.conf]
    configs: [{{ source: site, target: /etc/nginx.conf }}]
    stop_grace_period: 1s
    deploy: {{ replicas: {replicas} }}
    x-gantry: {{ ingress: {{ host: "*", port: 80 }}, rollout: {rollout} }}
configs:
  site:
    content: |
      daemon off;
      user root;
      error_log stderr;
      pid /tmp/nginx.pid;
      events {{}}
      http {{
        access_log off;
        split_clients $$request_id $$unlucky {{ 30% 1; * ""; }}
        server {{ listen 80; location / {{ {handler} }} }}
      }}
"#
        );
        let path = self.cluster.manifest("compose.yaml", &text);
        self.cluster
            .gantry(&["apply", "-f", &path, "--wait", "--timeout", "150s"])
    }

    fn page(&self) -> String {
        let url = format!("http://{}/", Lab::address("h2"));
        self.cluster.lab.exec("h1", &["curl", "-s", "-m", "10", &url]).out
    }

    fn under_load(&self, what: &str, connections: u32, event: impl FnOnce()) -> LoadStats {
        let streams = [Stream {
            path: "/cart?token=secret",
            keep_alive: true,
            connections,
            ..stream(&format!("{}:80", Lab::address("h2")))
        }];
        let what = format!("{what}, scale {}", self.replicas);
        under_load(&self.cluster, Path::new(LOAD), &streams, ("trials", &what), || {
            std::thread::sleep(TRAFFIC_HISTORY_STEP);
            event();
        })
        .remove(0)
    }

    /// Asserts that a release fails its trial, and returns the error. A busy machine delays the reports, so the limit is twice the target.
    fn assert_stopped(&self, what: &str, handler: &str, connections: u32, target: u64) -> String {
        let mut error = String::new();
        let stats = self.under_load(what, connections, || error = self.apply(handler, "{}").fails_with(1));
        assert!(error.contains("failed its trial"), "{error}");
        assert!(stats.failed <= 2 * target, "{stats:?}");
        assert_eq!(self.page(), "first");
        error
    }
}

#[test]
fn a_release_that_answers_only_500_stops_itself_until_a_user_overrides_that() {
    let site = Site::start(1);
    let error = site.assert_stopped("fails all", FAILS_ALL, 1, 20);
    assert!(
        error.contains("failing paths: /cart") && !error.contains("secret"),
        "{error}"
    );

    let _ = site.cluster.gantry(&["service", "promote", "web", "--wait"]).ok();
    assert!(site.page().contains("500"));
    site.under_load("a fix", 1, || drop(site.apply(GOOD, "{}").ok()));
    let events = site.cluster.gantry(&["events"]).ok();
    assert!(
        events.contains("passed its trial: fewer of its requests fail"),
        "{events}"
    );
}

#[test]
fn a_release_that_fails_30_percent_stops_itself_and_a_good_one_drops_no_request() {
    let site = Site::start(8);
    site.assert_stopped("fails 30 %", FAILS_30_PERCENT, 1, 20);
    let stats = site.under_load("is good", 1, || drop(site.apply(GOOD, "{}").ok()));
    assert_eq!((stats.failed, site.page().as_str()), (0, "good"), "{stats:?}");
    let events = site.cluster.gantry(&["events"]).ok();
    assert!(events.contains("revision 3 passed its trial"), "{events}");
}

#[test]
fn a_release_that_hangs_stops_itself() {
    let site = Site::start(1);
    // Each request that hangs occupies a connection.
    let error = site.assert_stopped("hangs", HANGS, 12, 35);
    // The old revision answers them in the end, so only the verdict shows how many there were.
    let (before, _) = error.split_once(" overdue").expect("the verdict counts them");
    let overdue: u64 = before.rsplit(' ').next().unwrap_or_default().parse().expect("a count");
    println!("FIGURE trials: hangs, scale 1: {overdue} requests were overdue");
    assert!(overdue <= 2 * 35, "{error}");
}

#[test]
fn a_canary_of_one_replica_gets_its_share_and_waits_for_no_verdict_without_clients() {
    let site = Site::start(1);
    let _ = site.apply(GOOD, "{ canary: [{ percent: 10 }] }").ok();
    until("the canary gets requests", || {
        (site.page() == "good").then_some(()).ok_or(String::new())
    });
    let to_canary = (0..50).filter(|_| site.page() == "good").count();
    assert!((2..=8).contains(&to_canary), "{to_canary} of 50");
    let _ = site.cluster.gantry(&["service", "promote", "web", "--wait"]).ok();
    assert_eq!(site.cluster.until_ready("web", 1)[0]["revision"], 2);
}
