//! Releases of nginx with default settings, under about 80 requests a second. `tests/bench/bad-releases` repeats them.

use std::path::Path;

use gantry_tests::{Cluster, CommandOutput, Kubernetes, Lab, LoadStats, Stream, under_load, until, web_rootfs};

use super::{LOAD, SHAPE, stream};

const FIRST: &str = "return 200 first;";
const GOOD: &str = "return 200 good;";
const FAILS_ALL: &str = "return 500;";
const FAILS_30_PERCENT: &str = "if ($$unlucky) { return 500; } return 200;";
/// Nginx sends the head of the response at one byte per second.
const HANGS: &str = "limit_rate 1; return 200;";
const FAILS_3_PERCENT: &str = "if ($$rare) { return 500; } return 200;";
const RESETS: &str = "reset_timedout_connection on; return 444;";

/// The port at which each node publishes the site.
const PUBLISHED_PORT: u16 = 8080;

/// The settings of a site that clients reach through the ingress.
const BEHIND_INGRESS: &str = r#"x-gantry: { ingress: { host: "*", port: 80 } }"#;

struct Site {
    cluster: Cluster,
    replicas: u32,
    /// Further keys of the service, and further services, with their indentation after the first line.
    settings: String,
    /// The nodes' port that clients use.
    port: u16,
}

fn import_web(cluster: &Cluster) {
    let tar = web_rootfs(cluster.dir(), Path::new(LOAD));
    let _ = cluster
        .gantry(&["image", "import", &tar.to_string_lossy(), "web:v1"])
        .ok();
}

/// Returns a configuration of nginx in one line. As in a Compose file, `$$` is a dollar sign.
fn nginx_conf(handler: &str) -> String {
    format!(
        "daemon off; user root; error_log stderr; pid /tmp/nginx.pid; events {{}} http {{ access_log off; \
         split_clients $$request_id $$unlucky {{ 30% 1; * 0; }} split_clients $$request_id $$rare {{ 3% 1; * 0; }} \
         server {{ listen 80; location / {{ {handler} }} location @late {{ return 200 first; }} }} }}"
    )
}

/// Returns a handler that succeeds after a delay. Without a further module, nginx delays only a failed authentication.
fn answers_after(delay_ms: u32) -> String {
    format!("auth_basic site; auth_basic_user_file /dev/null; auth_delay {delay_ms}ms; error_page 401 =200 @late;")
}

fn page(cluster: &Cluster, port: u16) -> String {
    let url = format!("http://{}:{port}/", Lab::address("h2"));
    cluster.lab.exec("h1", &["curl", "-s", "-m", "10", &url]).out
}

fn with_clients(cluster: &Cluster, stream: Stream<'_>, what: &str, event: impl FnOnce()) -> LoadStats {
    under_load(cluster, Path::new(LOAD), &[stream], ("trials", what), event).remove(0)
}

fn clients<'a>(port: u16, connections: u32) -> Stream<'a> {
    Stream {
        path: "/cart?token=secret",
        keep_alive: port != PUBLISHED_PORT,
        connections,
        ..stream(&format!("{}:{port}", Lab::address("h2")))
    }
}

impl Site {
    fn start(replicas: u32) -> Self {
        Self::start_with(replicas, BEHIND_INGRESS, 80)
    }

    fn start_with(replicas: u32, settings: &str, port: u16) -> Self {
        let cluster = Cluster::start(SHAPE);
        import_web(&cluster);
        let site = Self {
            cluster,
            replicas,
            settings: settings.to_string(),
            port,
        };
        let _ = site.apply(FIRST).ok();
        until("the site serves", || {
            (site.page() == "first").then_some(()).ok_or(String::new())
        });
        site
    }

    /// Releases a version whose nginx runs `handler` for each request.
    fn apply(&self, handler: &str) -> CommandOutput {
        self.apply_with_start(handler, 0, "150s")
    }

    /// Releases a version that listens after `start_s` seconds.
    fn apply_with_start(&self, handler: &str, start_s: u32, timeout: &str) -> CommandOutput {
        let Self { replicas, settings, .. } = self;
        let conf = nginx_conf(handler);
        let text = format!(
            r#"
name: shop
volumes: {{ data: {{}} }}
configs: {{ site: {{ content: '{conf}' }} }}
services:
  web:
    image: web:v1
    command: [sh, -c, "sleep {start_s}; exec /usr/sbin/nginx -c /etc/nginx.conf"]
    configs: [{{ source: site, target: /etc/nginx.conf }}]
    stop_grace_period: 1s
    scale: {replicas}
    {settings}
"#
        );
        let path = self.cluster.manifest("compose.yaml", &text);
        self.cluster
            .gantry(&["apply", "-f", &path, "--wait", "--timeout", timeout])
    }

    fn page(&self) -> String {
        page(&self.cluster, self.port)
    }

    fn events(&self) -> String {
        self.cluster.gantry(&["events"]).ok()
    }

    fn under_load(&self, what: &str, connections: u32, event: impl FnOnce()) -> LoadStats {
        let what = format!("{what}, scale {}", self.replicas);
        with_clients(&self.cluster, clients(self.port, connections), &what, event)
    }

    /// Asserts that a release fails its trial, and returns the error. A busy machine delays the reports, so the limit is twice the target.
    fn assert_stopped(&self, what: &str, handler: &str, connections: u32, target: u64) -> String {
        let mut error = String::new();
        let stats = self.under_load(what, connections, || error = self.apply(handler).fails_with(1));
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
    site.under_load("a fix", 1, || drop(site.apply(GOOD).ok()));
    let events = site.events();
    assert!(events.contains("passed its trial: it fails less often"), "{events}");
}

#[test]
fn a_release_that_fails_30_percent_stops_itself_and_a_good_one_drops_no_request() {
    let site = Site::start(8);
    site.assert_stopped("fails 30 %", FAILS_30_PERCENT, 1, 20);
    let stats = site.under_load("is good", 1, || drop(site.apply(GOOD).ok()));
    assert_eq!((stats.failed, site.page().as_str()), (0, "good"), "{stats:?}");
    let events = site.events();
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

/// The remaining rows of the benchmark, which take minutes.
mod slow {
    use super::*;

    /// One trial in twenty misses it, so the verdict is a figure.
    #[test]
    fn a_release_that_fails_3_percent_gets_a_verdict() {
        let site = Site::start(1);
        site.under_load("fails 3 %", 1, || drop(site.apply(FAILS_3_PERCENT)));
        let events = site.events();
        let verdict = ["failed", "passed"]
            .into_iter()
            .find(|verdict| events.contains(&format!("2 {verdict} its trial")));
        println!(
            "FIGURE trials: fails 3 %, verdict: {}",
            verdict.unwrap_or_else(|| panic!("{events}"))
        );
    }

    #[test]
    fn a_release_that_stays_three_times_as_slow_is_stopped() {
        let site = Site::start(1);
        let _ = site.apply(&answers_after(20)).ok();
        let mut error = String::new();
        site.under_load("is three times as slow", 2, || {
            error = site.apply(&answers_after(60)).fails_with(1)
        });
        assert!(error.contains("it stays slower"), "{error}");
    }

    #[test]
    fn a_release_that_never_listens_fails_no_request() {
        let site = Site::start(8);
        let stats = site.under_load("never listens", 1, || {
            drop(site.apply_with_start(GOOD, 1_000, "30s").fails_with(1))
        });
        assert_eq!((stats.failed, site.page().as_str()), (0, "first"), "{stats:?}");
    }

    #[test]
    fn two_hundred_replicas_that_start_slowly_are_replaced_without_a_failed_request() {
        let site = Site::start(200);
        let stats = site.under_load("is good, with a start of 6 s", 1, || {
            drop(site.apply_with_start(GOOD, 6, "400s").ok())
        });
        assert_eq!((stats.failed, site.page().as_str()), (0, "good"), "{stats:?}");
    }
}

#[test]
fn a_canary_of_one_replica_gets_its_share_and_waits_for_no_verdict_without_clients() {
    let canary = r#"x-gantry: { ingress: { host: "*", port: 80 }, rollout: { canary: [{ percent: 10 }] } }"#;
    let site = Site::start_with(1, &format!("ports: ['{PUBLISHED_PORT}:80']\n    {canary}"), 80);
    let _ = site.apply(GOOD).ok();
    until("the canary gets requests", || {
        (site.page() == "good").then_some(()).ok_or(String::new())
    });
    let to_canary = (0..50).filter(|_| site.page() == "good").count();
    assert!((2..=8).contains(&to_canary), "{to_canary} of 50");
    // Connections are drawn at random. The bounds are five standard deviations from the mean.
    let url = format!("http://{}:{PUBLISHED_PORT}/[1-1000]", Lab::address("h2"));
    let pages = site
        .cluster
        .lab
        .exec("h1", &["curl", "-s", "-H", "Connection: close", &url])
        .out;
    let to_canary = pages.matches("good").count();
    assert!((52..=148).contains(&to_canary), "{to_canary} of 1,000");
    let _ = site.cluster.gantry(&["service", "promote", "web", "--wait"]).ok();
    assert_eq!(site.cluster.until_ready("web", 1)[0]["revision"], 2);
}

#[test]
fn a_release_that_resets_connections_to_its_published_port_stops_itself() {
    let site = Site::start_with(1, &format!("ports: ['{PUBLISHED_PORT}:80']"), PUBLISHED_PORT);
    let error = site.assert_stopped("resets connections", RESETS, 1, 20);
    assert!(error.contains("connections failed; old: 0 of"), "{error}");
    let stats = site.under_load("is good, at a published port", 1, || drop(site.apply(GOOD).ok()));
    assert_eq!((stats.failed, site.page().as_str()), (0, "good"), "{stats:?}");
    assert!(
        site.events().contains("revision 3 passed its trial"),
        "{}",
        site.events()
    );
}

#[test]
fn a_bad_release_with_a_volume_is_paused_and_never_rolled_back() {
    let settings = format!(
        "volumes: ['data:/data']\n    deploy: {{ update_config: {{ failure_action: rollback }} }}\n    {BEHIND_INGRESS}"
    );
    let site = Site::start_with(1, &settings, 80);
    let mut error = String::new();
    site.under_load("fails 30 %, with a volume", 1, || {
        error = site.apply(FAILS_30_PERCENT).fails_with(1);
        // The recent requests are now those of the bad revision, and must not become the standard.
        let again = site
            .cluster
            .gantry(&["service", "resume", "web", "--wait"])
            .fails_with(1);
        assert!(again.contains("failed its trial"), "{again}");
        let path = site.cluster.dir().join("compose.yaml").to_string_lossy().into_owned();
        let up = site
            .cluster
            .gantry(&["compose", "-f", &path, "up", "--wait"])
            .fails_with(1);
        assert!(
            up.contains("revision 3 failed its trial") && up.contains("still serving: web (revision 3)"),
            "{up}"
        );
    });
    assert!(
        error.contains("failed its trial") && error.contains("not rolled back"),
        "{error}"
    );
    assert_ne!(site.page(), "first");
    site.under_load("a fix, with a volume", 1, || drop(site.apply(GOOD).ok()));
    assert!(
        site.events().contains("revision 4 passed its trial"),
        "{}",
        site.events()
    );
}

#[test]
fn a_test_job_reaches_the_new_revision_by_name_before_any_client_does() {
    let settings = r#"x-gantry: { ingress: { host: "*", port: 80 }, rollout: { trial: { test: smoke } } }
  smoke:
    image: web:v1
    command: [sh, -c, "wget -qO- http://web/ | tee /dev/stderr | grep -qx -e first -e good"]
    depends_on: [web]
    deploy: { mode: replicated-job }"#;
    let site = Site::start_with(1, settings, 80);
    let error = site.apply("return 200 wrong;").fails_with(1);
    assert!(
        error.contains("the test smoke-trial-") && error.contains("| wrong"),
        "{error}"
    );
    let explained = site.cluster.gantry(&["explain", "shop/web"]).ok();
    assert!(explained.contains("| wrong"), "{explained}");
    assert_eq!(site.page(), "first");
    let _ = site.apply(GOOD).ok();
    assert_eq!(site.page(), "good");
    assert!(
        site.events().contains("revision 3 passed the test"),
        "{}",
        site.events()
    );
    let path = site.cluster.dir().join("compose.yaml").to_string_lossy().into_owned();
    let _ = site.cluster.gantry(&["compose", "-f", &path, "down"]).ok();
    until("no run is left", || {
        let services = site.cluster.gantry(&["service", "ls", "-n", "shop"]).ok();
        (!services.contains("smoke")).then_some(()).ok_or(services)
    });
}

/// Returns a Deployment of three replicas that runs `handler` behind an Ingress.
fn deployment(handler: &str, annotations: &str) -> String {
    let conf = nginx_conf(handler).replace("$$", "$");
    format!(
        r#"
apiVersion: apps/v1
kind: Deployment
metadata: {{ name: web, annotations: {annotations} }}
spec:
  replicas: 3
  minReadySeconds: 2
  selector: {{ matchLabels: {{ app: web }} }}
  template:
    metadata: {{ labels: {{ app: web }} }}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: web:v1
          command: [sh, -c, 'echo "$CONF" >/tmp/nginx.conf; exec /usr/sbin/nginx -c /tmp/nginx.conf']
          env: [{{ name: CONF, value: '{conf}' }}]
          ports: [{{ containerPort: 80 }}]
---
apiVersion: v1
kind: Service
metadata: {{ name: web }}
spec: {{ selector: {{ app: web }}, ports: [{{ port: 80 }}] }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{ name: web }}
spec: {{ defaultBackend: {{ service: {{ name: web, port: {{ number: 80 }} }} }} }}
"#
    )
}

#[test]
fn a_deployment_waits_for_its_verdict_only_if_it_asks_to() {
    let Some(cluster) = Kubernetes::start(1) else { return };
    import_web(&cluster);
    let opt_in = "{ gantry.io/trial: 'true' }";
    let _ = cluster.apply(&deployment(FIRST, opt_in)).ok();
    cluster.until_rolled_out("deployment/web");
    until("the ingress serves", || {
        (page(&cluster, 80) == "first").then_some(()).ok_or(String::new())
    });

    let status = || cluster.kubectl(&["rollout", "status", "deployment/web", "--timeout", "100s"]);
    with_clients(&cluster, clients(80, 1), "fails all, as a Deployment", || {
        let _ = cluster.apply(&deployment(FAILS_ALL, opt_in)).ok();
        let error = status().fails_with(1);
        assert!(error.contains("exceeded its progress deadline"), "{error}");
    });
    let paused = cluster.get(&["deployment", "web"]).expect("it exists");
    assert_eq!(paused["status"]["updatedReplicas"], 1, "{paused}");
    assert!(paused["status"].to_string().contains("failed its trial"), "{paused}");

    with_clients(&cluster, clients(80, 1), "fails all, without the annotation", || {
        let _ = cluster.apply(&deployment("return 503;", "{}")).ok();
        let _ = status().ok();
        until("the verdict is reported", || {
            let events = cluster.kubectl(&["get", "events"]).ok();
            events
                .contains("revision 3 failed its trial")
                .then_some(())
                .ok_or(events)
        });
    });
}
