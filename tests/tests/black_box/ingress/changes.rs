//! Routes, filters and certificates change under load, and no request fails.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use gantry_tests::{ClusterSpec, Lab, Stream, under_load, until};

use super::{FIRST, ManifestVars, SHAPE, SHOP, Site};

const SMALL: ManifestVars<'_> = ManifestVars { replicas: 1, ..FIRST };
const LOAD_RULE: &str = r#"{ host: "*", path: /load, port: 80"#;

#[test]
fn changed_routes_filters_and_certificates_drop_no_requests() {
    let site = Site::start(SHAPE, SMALL);
    site.create_route("first", "web");
    site.assert_changes_drop_nothing("routes, filters and certificates change", || {
        site.replace_route("first", "second", "api");
        site.change_filters("one");
        site.until_changed("api", "one");
    });
    let explained = site.run("explain http://shop.test/load/x");
    for line in [
        "GET http://shop.test/load/x: forwarded: to web:80",
        "*/load (service shop/web, rule 1): it matches, but the chosen rule has a more specific host",
        "shop.test/api (service shop/api, rule 1): the path does not match /api",
    ] {
        assert!(explained.contains(line), "{line}: {explained}");
    }
}

#[test]
fn changes_across_a_failover_drop_no_requests() {
    let site = Site::start(ClusterSpec { servers: 3, ..SHAPE }, SMALL);
    let cluster = &site.cluster;
    site.create_route("first", "web");
    site.assert_changes_drop_nothing("routes, filters and certificates change across a failover", || {
        site.replace_route("first", "second", "api");
        site.change_filters("one");
        let leader = cluster.leader();
        cluster.process("server", &leader).kill();
        until("another server leads", || {
            let current = cluster.leader();
            if current == leader { Err(current) } else { Ok(()) }
        });
        site.until_changed("api", "one");
        site.replace_route("second", "third", "web");
        site.change_filters("two");
        site.until_changed("web", "two");
        cluster.start_server(&leader);
    });
}

impl Site {
    fn run(&self, command: &str) -> String {
        self.cluster.gantry(&command.split(' ').collect::<Vec<_>>()).ok()
    }

    /// Creates two routes for `/stored`: one for all hosts, which no service's rule backs up, and one with a certificate.
    fn create_route(&self, name: &str, frontend: &str) {
        let _ = self.run(&format!(
            "route create shop/{name} --host * --path /stored --frontend {frontend} --port 80"
        ));
        let _ = self.run(&format!(
            "route create shop/{name}-tls --host sticky.test --path /stored --frontend {frontend} --port 80 --tls-secret certificate"
        ));
    }

    fn replace_route(&self, old: &str, new: &str, frontend: &str) {
        self.create_route(new, frontend);
        let _ = self.run(&format!("route rm shop/{old} shop/{old}-tls"));
    }

    /// Applies a new certificate, and gives `/load` a protection, a second backend, a rewrite and a cookie with the value `mark`.
    fn change_filters(&self, mark: &str) {
        let filters = format!(
            "{LOAD_RULE}, allow: [0.0.0.0/0], backends: {{ service: api, port: 80 }}, rewrite: {{ prefix: /{mark} }}, \
             response_headers: {{ set: {{ Set-Cookie: mark={mark} }} }}"
        );
        let text = SHOP.replace(LOAD_RULE, &filters);
        assert_ne!(text, SHOP);
        self.new_certificate();
        self.send_as(&self.cluster.manifest("filters.yaml", &text), SMALL, &[]);
    }

    /// Waits until every node routes `/stored` to a service, sets the cookie, and serves the newest certificate for both kinds of rule.
    fn until_changed(&self, service: &str, mark: &str) {
        let chain = self.cluster.dir().join("chain.pem");
        let certificate = std::fs::read_to_string(&chain).expect("openssl wrote it");
        self.until_routed(service, "http://unknown.test/stored");
        for node in self.cluster.agents() {
            until(&format!("{node} has applied the change"), || {
                let page = self.request(&node, "http://unknown.test/load", &[])?;
                if page.cookie != Some(format!("mark={mark}")) {
                    return Err(format!("{page:?}"));
                }
                for url in ["https://safe.test/", "https://sticky.test/stored"] {
                    let page = self.request(&node, url, &["-k", "-w", "%{certs}"])?;
                    if !page.text.contains(certificate.trim()) {
                        return Err(format!("{url} has the previous certificate"));
                    }
                }
                Ok(())
            });
        }
    }

    /// Runs `event` while every node serves a service's rule, a stored route and new TLS connections.
    fn assert_changes_drop_nothing(&self, what: &str, event: impl FnOnce()) {
        self.until_routed("web", "http://unknown.test/stored");
        let nodes = self.cluster.agents();
        let lab = &self.cluster.lab;
        let secure = |node: &String| {
            [("safe.test", "/"), ("sticky.test", "/stored")].map(|(host, path)| {
                let resolve = format!("{host}:443:{}", Lab::address(node));
                let url = format!("https://{host}{path}");
                let result = lab.exec("h1", &["curl", "-sSkf", "-m", "10", "--resolve", &resolve, &url]);
                (result.code == 0)
                    .then_some(())
                    .ok_or_else(|| format!("{url} at {node}: {}", result.err))
            })
        };
        for node in &nodes {
            until("HTTPS is served", || {
                secure(node).into_iter().collect::<Result<(), String>>()
            });
        }
        let streams = nodes.iter().flat_map(|node| {
            [("/load", true), ("/stored", true), ("/stored", false), ("/slow", true)].map(|(path, keep_alive)| Stream {
                name: format!("{node} {path}"),
                host: "h1",
                inside: None,
                target: format!("{}:80", Lab::address(node)),
                path,
                keep_alive,
                connections: 1,
            })
        });
        let streams: Vec<Stream<'_>> = streams.collect();
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            // Also ends the other thread if the event panics.
            let stop = SetOnDrop(&is_done);
            let handshakes = scope.spawn(|| {
                let turns = nodes.iter().cycle().take_while(|_| !is_done.load(Relaxed));
                turns.flat_map(secure).collect::<Result<(), String>>()
            });
            let all_stats = under_load(&self.cluster, &self.program, &streams, ("ingress", what), event);
            drop(stop);
            assert_eq!(handshakes.join().expect("the thread ends"), Ok(()), "{what}");
            for stats in &all_stats {
                assert_eq!((stats.failed, stats.retried), (0, 0), "{what}: {stats:?}");
            }
        });
    }
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}
