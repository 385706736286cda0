//! The matches, backends and filters of stored routes, and changes of them under load.

mod pages;

use std::io::Write as _;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use gantry_ingress::SnapshotDelta;
use gantry_model::assignment::{FrontendAssignment, PreviousRoute, RouteAssignment};
use gantry_model::spec::{
    BackendRef, ComputedHeader, ConditionalRewrite, Cors, DirectResponse, FixedResponse, HeaderChanges, HeaderTarget,
    IngressRule, Mirror, PathPattern, PathRewrite, PortMapping, Protocol, Redirect, RegexScope, ResolvedBackend,
    StickyCookie, UrlRedirect, ValueMatch, WeightedBackend,
};
use gantry_model::{DurationMs, ReplicaId, ServiceId, Timestamp};

use super::rig::{RawResponse, Replica, Rig, address, header, read_head, replicas, rule, service, until};

/// Frontends 1 to 3, each with the replica of its number. Frontend 4 has none.
struct Fixture {
    rig: Rig,
    port: u16,
    replicas: Vec<Replica>,
}

impl Fixture {
    fn new() -> Self {
        let (port, replicas) = replicas(3);
        Self {
            rig: Rig::new(|_| {}),
            port,
            replicas,
        }
    }

    fn backend(&self, frontend: u64, weight: u32) -> WeightedBackend {
        let mut target = BackendRef::named(format!("web-{frontend}").parse().expect("a name"), self.port);
        target.resolved = Some(ResolvedBackend {
            frontend: ServiceId(frontend),
            port: self.port,
            is_direct: false,
            hostname: None,
        });
        WeightedBackend {
            weight,
            ..target.into()
        }
    }

    fn rule(&self, path: &str, frontend: u64) -> IngressRule {
        IngressRule {
            backends: vec![self.backend(frontend, 1)],
            ..rule("*", path, 0)
        }
    }

    fn apply(&self, rules: Vec<IngressRule>) {
        self.rig.apply_delta(SnapshotDelta {
            frontends: (1..=4).map(frontend).collect(),
            routes: vec![route(1, rules)],
            ..SnapshotDelta::default()
        });
    }

    /// Sends a request line such as `GET /`, with further header lines.
    fn send(&self, line: &str, headers: &str) -> RawResponse {
        let request = format!("{line} HTTP/1.1\r\nhost: a.test:8080\r\n{headers}\r\n");
        self.rig.client().request(&request).expect("a response")
    }

    /// Returns the last request that the first replica has received.
    fn received(&self) -> String {
        self.replicas[0].heads().pop().expect("a request")
    }
}

fn frontend(id: u64) -> Arc<FrontendAssignment> {
    Arc::new(FrontendAssignment {
        id: ServiceId(id),
        name: format!("web-{id}").parse().expect("a name"),
        ..service(Vec::new(), &Vec::from_iter((id <= 3).then_some(id)))
    })
}

fn route(id: u64, rules: Vec<IngressRule>) -> Arc<RouteAssignment> {
    Arc::new(RouteAssignment {
        id: ServiceId(id),
        namespace: "shop".parse().expect("a name"),
        name: format!("route-{id}").parse().expect("a name"),
        created_at: Timestamp::default(),
        attachments: Vec::new(),
        rules,
        maintenance: None,
        challenges: Default::default(),
    })
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    let owned = pairs.iter().map(|(name, value)| (name.to_string(), value.to_string()));
    owned.collect()
}

fn values(head: &str, name: &str) -> String {
    let lines = head.lines().filter_map(|line| line.split_once(": "));
    let named = lines.filter(|(own, _)| *own == name);
    named.map(|(_, value)| value).collect::<Vec<_>>().join(",")
}

#[test]
fn methods_headers_and_queries_select_a_rule() {
    let fixture = Fixture::new();
    let value = |name: &str, value: &str| ValueMatch {
        name: name.to_string(),
        value: value.to_string(),
        is_regex: false,
    };
    let mut rules = [1, 2, 2, 3].map(|frontend| fixture.rule("/", frontend));
    rules[1].conditions.method = Some("DELETE".to_string());
    rules[2].conditions.query = vec![value("animal", "blue whale")];
    rules[3].conditions.headers = vec![value("version", "1,2")];
    fixture.apply(rules.into());
    for (line, headers, expected) in [
        ("GET /", "Version: 1\r\n", "replica 1"),
        ("GET /?x&animal=blue%20whale", "", "replica 2"),
        ("GET /?animal=blue+whale", "Version: 1\r\nVERSION: 2\r\n", "replica 3"),
        ("DELETE /", "Version: 1,2\r\n", "replica 2"),
    ] {
        assert_eq!(fixture.send(line, headers).body, expected, "{line} {headers}");
    }
}

#[test]
fn no_spelling_of_a_path_avoids_a_rule_that_is_not_served() {
    let fixture = Fixture::new();
    let mut closed = fixture.rule("/admin/users", 2);
    closed.filters.fixed_response = Some(FixedResponse {
        status: 503,
        reason: "private".to_string(),
    });
    let mut invalid = fixture.rule("/invalid", 2);
    invalid.filters.request_headers.set = pairs(&[("content-length", "0")]);
    fixture.apply(vec![fixture.rule("/", 1), closed, invalid]);
    for (path, status) in [
        ("/invalid", 500),
        ("//admin//users", 503),
        ("/x/%2E./%61dmin/./users", 503),
        ("/admin%2fusers", 400),
        ("/admin;x/users", 400),
        ("/admin\\users", 400),
        ("/x/..;/admin/users", 400),
        ("/x//./projects/a%2fb;v=1", 200),
    ] {
        let response = fixture.send(&format!("GET {path}"), "");
        assert_eq!(response.status, status, "{path}");
        assert!(!response.body.contains("private"));
    }
    assert_eq!((fixture.replicas[0].count(), fixture.replicas[1].count()), (1, 0));
    assert!(fixture.received().starts_with("GET /x/projects/a%2Fb;v=1 "));
}

#[test]
fn a_rule_can_set_a_header_that_is_not_ascii() {
    let fixture = Fixture::new();
    let mut rule = fixture.rule("/", 1);
    rule.filters.request_headers.set = pairs(&[("x-office", "Zürich")]);
    fixture.apply(vec![rule]);
    assert_eq!(fixture.send("GET /", "").status, 200);
    assert!(fixture.received().contains("x-office: Zürich"));
}

#[test]
fn each_backend_gets_its_share_even_if_it_fails() {
    let fixture = Fixture::new();
    let mut shared = fixture.rule("/", 1);
    let weights = [(1, 4), (2, 3), (3, 0), (4, 2)];
    shared.backends = weights.map(|(id, weight)| fixture.backend(id, weight)).into();
    shared.backends.push(WeightedBackend::invalid(1));
    let mut without_weight = fixture.rule("/none", 1);
    without_weight.backends[0].weight = 0;
    fixture.apply(vec![shared.clone(), without_weight]);
    let statuses: Vec<u16> = (0..20).map(|_| fixture.send("GET /", "").status).collect();
    let count = |status| statuses.iter().filter(|own| **own == status).count();
    assert_eq!([count(200), count(503), count(500)], [14, 4, 2]);
    assert_eq!(Vec::from_iter(fixture.replicas.iter().map(Replica::count)), [8, 6, 0]);
    assert_eq!(fixture.send("GET /none", "").status, 500);

    shared.sticky = Some(StickyCookie::named("stay"));
    fixture.apply(vec![shared]);
    let rows = fixture.rig.report().routes;
    let rows = Vec::from_iter(rows.iter().map(|row| (row.service.as_str(), row.requests)));
    let expected = [
        ("shop/web-1", 8),
        ("shop/web-2", 6),
        ("shop/web-4", 4),
        ("shop/route-1", 2),
    ];
    assert_eq!(rows, expected, "a changed rule keeps its counters");
    let cookie = format!("cookie: stay={}\r\n", ReplicaId(2));
    assert!((0..10).all(|_| fixture.send("GET /", &cookie).body == "replica 2"));
}

#[test]
fn ports_follow_mappings_and_earlier_revisions() {
    let fixture = Fixture::new();
    let mut mapped = fixture.rule("/mapped", 2);
    let resolved = mapped.backends[0]
        .target
        .as_mut()
        .and_then(|target| target.resolved.as_mut());
    resolved.expect("it is resolved").port = 80;
    let mut second = FrontendAssignment::clone(&frontend(2));
    second.vip_ports = vec![PortMapping {
        name: None,
        protocol: Protocol::Tcp,
        port: 80,
        target: fixture.port,
        target_name: None,
    }];
    let mut first = service(vec![rule("*", "/", 1)], &[1, 3]);
    let earlier = [(1, None), (3, Some(fixture.port))].map(|(replica, port)| PreviousRoute {
        replica: ReplicaId(replica),
        rule: 0,
        port,
    });
    first.ingress.as_mut().expect("it has rules").earlier = earlier.into();
    fixture.rig.apply_delta(SnapshotDelta {
        frontends: vec![Arc::new(first), Arc::new(second)],
        routes: vec![route(1, vec![mapped, fixture.rule("/unmapped", 2)])],
        ..SnapshotDelta::default()
    });
    assert_eq!(fixture.send("GET /mapped", "").body, "replica 2");
    assert_eq!(fixture.send("GET /unmapped", "").status, 503);
    assert_eq!(fixture.send("GET /", "").body, "replica 3");
    assert!(fixture.rig.report().routes.iter().all(|row| row.retries == 0));
}

#[test]
fn a_challenge_is_answered_only_for_the_hosts_of_its_service() {
    let rig = Rig::new(|_| {});
    let mut web = service(vec![rule("a.test", "/api", 80)], &[]);
    let ingress = web.ingress.as_mut().expect("it has rules");
    ingress.challenges = pairs(&[("token", "answer")]).into_iter().collect();
    rig.apply(&[web]);
    assert_eq!(rig.get("a.test", "/.well-known/acme-challenge/token").1, "answer");
    assert_eq!(rig.get("b.test", "/.well-known/acme-challenge/token").0, 404);
    assert_eq!(rig.get("a.test", "/.well-known/acme-challenge/other").0, 404);
}

#[test]
fn requests_are_rewritten_and_headers_are_changed() {
    let fixture = Fixture::new();
    let mut prefix = fixture.rule("/old", 1);
    prefix.filters.rewrite_host = Some("inner.test".to_string());
    prefix.filters.rewrite_path = Some(PathRewrite::Prefix("/new/".to_string()));
    prefix.filters.request_headers = HeaderChanges {
        remove: vec!["X-Gone".to_string()],
        set: pairs(&[("X-Set", "rule"), ("x-both", "rule"), ("x-forwarded-proto", "https")]),
        add: pairs(&[("x-add", "rule")]),
    };
    prefix.filters.response_headers.add = pairs(&[("x-from", "rule")]);
    prefix.backends[0].request_headers.set = pairs(&[("x-both", "backend")]);
    prefix.backends[0].response_headers.set = pairs(&[("x-from", "backend")]);
    let mut regex = fixture.rule("~/files", 1);
    regex.filters.rewrite_path = Some(PathRewrite::Regex {
        pattern: "^/files(.*)".to_string(),
        replacement: "/public/${1}?a=1".to_string(),
    });
    fixture.apply(vec![prefix, regex]);
    let response = fixture.send("GET /old/a?q", "x-gone: 1\r\nx_gone: 1\r\nx-set: 1\r\nx-add: 1\r\n");
    assert_eq!(values(&response.head, "x-from"), "backend,rule");
    let received = fixture.received();
    assert!(
        received.starts_with("GET /new/a?q HTTP/1.1\r\nhost: inner.test\r\n"),
        "{received}"
    );
    for (name, expected) in [
        ("x-gone", ""),
        ("x_gone", ""),
        ("x-set", "rule"),
        ("x-add", "1,rule"),
        ("x-both", "backend"),
        ("x-forwarded-proto", "https"),
        ("x-forwarded-host", "a.test:8080"),
    ] {
        assert_eq!(values(&received, name), expected, "{name}");
    }
    assert_eq!(fixture.send("GET /files2?b=2", "").status, 200);
    assert!(fixture.received().starts_with("GET /public/2?a=1&b=2 "));
    assert_eq!(fixture.send("GET /files../secret", "").status, 400);
}

#[test]
fn the_prefix_hsts_and_redirect_statuses_depend_on_the_request() {
    let fixture = Fixture::new();
    let mut stripped = fixture.rule("/", 1);
    stripped.filters.rewrite_path = Some(PathRewrite::Regex {
        pattern: "^(/a|/b[0-9])?/?".to_string(),
        replacement: "/".to_string(),
    });
    stripped.filters.forwards_prefix = true;
    stripped.filters.hsts = Some("max-age=1".to_string());
    let mut secure = fixture.rule("/secure", 1);
    secure.filters.requires_https = true;
    secure.filters.https_status = Some(307);
    secure.filters.has_legacy_get_statuses = true;
    fixture.apply(vec![stripped, secure]);
    for (request, expected) in [("GET /a/x", "/a"), ("GET /b2/x", "/b2"), ("GET /x", "")] {
        let response = fixture.send(request, "x-forwarded-prefix: /forged\r\n");
        assert_eq!(values(&response.head, "strict-transport-security"), "");
        let received = fixture.received();
        assert!(received.starts_with("GET /x "), "{received}");
        assert_eq!(values(&received, "x-forwarded-prefix"), expected);
    }
    let statuses = ["GET /secure", "DELETE /secure"].map(|request| fixture.send(request, "").status);
    assert_eq!(statuses, [302, 307]);
}

#[test]
fn redirects_replace_parts_of_the_url() {
    let fixture = Fixture::new();
    let mut moved = fixture.rule("/old", 1);
    moved.filters.redirect = Some(Redirect {
        path: Some(PathRewrite::Prefix("/".to_string())),
        ..Redirect::with_status(303)
    });
    moved.filters.url_redirects = vec![UrlRedirect {
        pattern: "^http://([a-z.]+):8080/old/docs(.*)".to_string(),
        location: "https://docs.${1}${2}".to_string(),
        status: 301,
    }];
    moved.filters.response_headers.set = pairs(&[("cache-control", "no-store")]);
    fixture.apply(vec![moved]);
    for (path, status, location) in [
        ("/old//evil.test?q", 303, "http://a.test:8080/evil.test?q"),
        ("/old/docs/a?q", 301, "https://docs.a.test/a?q"),
    ] {
        let response = fixture.send(&format!("GET {path}"), "");
        assert_eq!(
            (response.status, values(&response.head, "location").as_str()),
            (status, location)
        );
        assert_eq!(values(&response.head, "cache-control"), "no-store");
    }
}

#[test]
fn cors_headers_go_only_to_allowed_origins() {
    let fixture = Fixture::new();
    let mut shared = fixture.rule("/", 1);
    shared.filters.cors = Some(Cors {
        origins: vec!["https://*.b.test".to_string()],
        methods: vec!["GET".to_string(), "PUT".to_string()],
        headers: vec!["*".to_string()],
        exposed_headers: vec!["x-from".to_string()],
        allows_credentials: true,
        max_age: Some(DurationMs::secs(5)),
    });
    shared.backends[0].response_headers.set = pairs(&[("access-control-allow-origin", "*")]);
    fixture.apply(vec![shared]);
    let names = [
        "allow-origin",
        "allow-credentials",
        "expose-headers",
        "allow-methods",
        "allow-headers",
        "max-age",
    ];
    let allowed = "https://a.b.test";
    for (line, origin, status, expected) in [
        (
            "OPTIONS /",
            allowed,
            204,
            [allowed, "true", "x-from", "GET, PUT", "x-a", "5"],
        ),
        ("OPTIONS /", "https://b.test", 204, [""; 6]),
        ("PUT /", allowed, 200, [allowed, "true", "x-from", "", "", ""]),
        ("PUT /", "https://b.test", 200, [""; 6]),
    ] {
        let headers = "access-control-request-method: PUT\r\naccess-control-request-headers: x-a\r\n";
        let response = fixture.send(line, &format!("origin: {origin}\r\n{headers}"));
        assert_eq!(response.status, status);
        let found = names.map(|name| values(&response.head, &format!("access-control-{name}")));
        assert_eq!(found, expected, "{line} {origin}");
        assert_eq!(header(&response.head, "vary").as_deref(), Some("Origin"));
    }
    assert_eq!(fixture.replicas[0].count(), 2);
}

#[test]
fn mirrors_get_their_fraction_and_cannot_delay_a_request() {
    let fixture = Fixture::new();
    // It accepts connections, and never reads.
    let stalled = TcpListener::bind((address(3), 0)).expect("a port");
    let mut slow = fixture.backend(3, 1);
    let resolved = slow.target.as_mut().and_then(|target| target.resolved.as_mut());
    resolved.expect("it is resolved").port = stalled.local_addr().expect("bound").port();
    let mut mirrored = fixture.rule("/", 1);
    mirrored.filters.rewrite_path = Some(PathRewrite::Full("/new".to_string()));
    let half = Mirror {
        denominator: 2,
        ..Mirror::all(fixture.backend(2, 1))
    };
    mirrored.filters.mirrors = vec![half, Mirror::all(slow), Mirror::all(WeightedBackend::invalid(1))];
    fixture.apply(vec![mirrored]);
    let mut client = fixture.rig.client();
    let chunked = "transfer-encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n".to_string();
    let sized = "content-length: 3\r\n\r\nabc".to_string();
    let large = format!("content-length: {}\r\n\r\n{}", 12 << 20, "x".repeat(12 << 20));
    for body in [&chunked, &chunked, &sized, &large] {
        let response = client.request(&format!("POST /?q HTTP/1.1\r\nhost: a\r\n{body}"));
        assert_eq!(response.expect("a response").body, "replica 1");
    }
    until("the copies have arrived", || fixture.replicas[1].count() == 2);
    for copy in fixture.replicas[1].heads() {
        assert!(
            copy.starts_with("POST /new?q ") && copy.ends_with("\r\n\r\nabc"),
            "{copy}"
        );
    }
}

#[test]
fn timeouts_cover_the_whole_response() {
    let fixture = Fixture::new();
    let listener = TcpListener::bind((address(1), 0)).expect("a port");
    let mut partial = rule("*", "/partial", listener.local_addr().expect("bound").port());
    partial.request_timeout = Some(DurationMs(1000));
    let mut silent = rule("*", "/never", fixture.port);
    silent.timeout = DurationMs(0);
    silent.backend_timeout = Some(DurationMs(50));
    let mut unlimited = rule("*", "/", fixture.port);
    unlimited.timeout = DurationMs(0);
    fixture.rig.apply(&[service(vec![partial, silent, unlimited], &[1])]);
    assert_eq!(fixture.send("GET /never", "").status, 504);
    assert_eq!(fixture.send("GET /", "").status, 200);
    std::thread::spawn(move || {
        let mut replica = std::io::BufReader::new(listener.accept()?.0);
        read_head(&mut replica)?;
        replica
            .get_mut()
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\na")?;
        read_head(&mut replica)
    });
    let mut client = fixture.rig.client();
    client.send("GET /partial HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    let mut received = String::new();
    std::io::Read::read_to_string(&mut client.reader, &mut received).expect("the connection is closed");
    // On an overloaded machine, not even the head may be in time.
    assert!(
        received.ends_with("\r\n\r\na") || received.starts_with("HTTP/1.1 504"),
        "{received}"
    );
}

#[test]
fn changing_routes_and_their_frontends_under_load_drops_no_request() {
    let fixture = Fixture::new();
    let apply = |round: u64| {
        let id = round % 3 + 1;
        let mut changed = fixture.rule("/", id);
        changed.filters.request_headers.set = pairs(&[("x-round", &round.to_string())]);
        fixture.rig.apply_delta(SnapshotDelta {
            frontends: vec![frontend(id)],
            removed_frontends: vec![ServiceId((round + 2) % 3 + 1)],
            routes: vec![route(round % 2, vec![changed])],
            removed_routes: vec![ServiceId((round + 1) % 2)],
            ..SnapshotDelta::default()
        });
    };
    apply(0);
    let is_done = AtomicBool::new(false);
    let served = AtomicUsize::new(0);
    let load = |request: &str| {
        let mut client = fixture.rig.client();
        let mut failures = Vec::new();
        while !is_done.load(SeqCst) {
            let response = client.request(request).expect("a response");
            failures.extend(Some(response).filter(|response| response.status != 200));
            served.fetch_add(1, SeqCst);
        }
        assert!(failures.is_empty(), "{failures:?}");
    };
    std::thread::scope(|scope| {
        let clients = [
            scope.spawn(|| load("GET / HTTP/1.1\r\nhost: a\r\n\r\n")),
            scope.spawn(|| load("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nab")),
        ];
        for round in 1..100 {
            let before = served.load(SeqCst);
            apply(round);
            while served.load(SeqCst) == before && !clients.iter().any(|client| client.is_finished()) {
                std::thread::yield_now();
            }
        }
        is_done.store(true, SeqCst);
    });
}

#[test]
fn a_replacement_cannot_multiply_a_long_path() {
    let fixture = Fixture::new();
    let mut tripled = fixture.rule("/", 1);
    tripled.filters.rewrite_path = Some(PathRewrite::Regex {
        pattern: "^(.*)".to_string(),
        replacement: "${1}".repeat(3),
    });
    fixture.apply(vec![tripled]);
    assert_eq!(fixture.send("GET /a", "").status, 200);
    assert!(fixture.received().starts_with("GET /a/a/a "));
    assert_eq!(fixture.send(&format!("GET /{}", "a".repeat(5000)), "").status, 400);
}

#[test]
fn a_request_beyond_its_steps_does_not_reach_the_next_rule() {
    let fixture = Fixture::new();
    let mut rules = vec![fixture.rule("/", 1), fixture.rule("~/id/[0-9]{800}", 2)];
    // Each expression is charged about two thirds of the steps, although it fails at the first letter.
    let long = format!("GET /id/{}", "a".repeat(8000));
    fixture.apply(rules.clone());
    assert_eq!(fixture.send(&long, "").status, 200);
    rules.push(fixture.rule("~/id/[0-8]{800}", 2));
    fixture.apply(rules);
    assert_eq!(fixture.send(&long, "").status, 400);
    assert_eq!(fixture.send("GET /id/a", "").status, 200);
}

#[test]
fn a_rerouted_request_passes_the_protections_of_its_new_rule() {
    let fixture = Fixture::new();
    let rewrite = |pattern: &str, replacement: &str, reroutes: bool| ConditionalRewrite {
        pattern: pattern.to_string(),
        replacement: replacement.to_string(),
        status: None,
        reroutes,
    };
    let mut first = fixture.rule("/old", 2);
    first.conditions.priority = 1;
    first.conditions.skips_rerouted = true;
    first.filters.rewrites = vec![rewrite("^/old(.*)", "${1}?new", true)];
    let mut denied = fixture.rule("/data", 2);
    denied.protections.deny = vec!["0.0.0.0/0".parse().expect("a network")];
    let mut root = fixture.rule("/", 1);
    root.filters.rewrites = vec![
        rewrite("^/cycle", "/cycle", true),
        rewrite("^/f(.*)", "/public/${1}", false),
    ];
    fixture.apply(vec![root, denied, fixture.rule("=/old/data", 3), first]);
    for (path, status) in [
        ("/old/data", 403),
        ("/old%2Fdata", 400),
        ("/cycle", 500),
        ("/f../data", 400),
    ] {
        assert_eq!(fixture.send(&format!("GET {path}"), "").status, status, "{path}");
    }
    for (sent, received) in [
        ("GET /old/old/a?b", "GET /old/a?new&b "),
        ("GET /fa?b", "GET /public/a?b "),
    ] {
        assert_eq!(fixture.send(sent, "").status, 200);
        assert!(fixture.received().starts_with(received), "{sent}");
    }
}

#[test]
fn headers_are_computed_and_a_rule_responds_itself() {
    let fixture = Fixture::new();
    let computed = |target: HeaderTarget, name: &str, value: &str| ComputedHeader {
        target,
        name: name.to_string(),
        value: value.to_string(),
        appends: false,
    };
    let mut root = fixture.rule("/", 1);
    root.filters.computed_headers = vec![
        computed(HeaderTarget::Request, "x-url", "${scheme}://${http_host}${request_uri}"),
        computed(HeaderTarget::Request, "x-user", "${http_x_absent}"),
        computed(HeaderTarget::Response, "x-method", "${request_method}"),
        computed(HeaderTarget::Success, "x-echo", "${http_x_user}"),
    ];
    let mut gone = fixture.rule("/gone", 2);
    gone.filters = root.filters.clone();
    gone.filters.respond = Some(DirectResponse {
        status: 410,
        body: "moved away".to_string(),
        content_type: None,
    });
    fixture.apply(vec![root, gone]);

    let response = fixture.send("GET /a?b", "x-user: ${host}\r\nx-url: forged\r\n");
    assert_eq!(values(&response.head, "x-echo"), "${host}");
    let received = fixture.received();
    assert_eq!(values(&received, "x-url"), "http://a.test:8080/a?b");
    assert_eq!(header(&received, "x-user"), None);

    let head = hyper::Request::head("http://a.test/gone").body(Default::default());
    let response = fixture.rig.http2(head.unwrap());
    assert_eq!((response.status().as_u16(), response.body().len()), (410, 0));

    let response = fixture.send("GET /gone", "x-user: a\r\n");
    assert_eq!((response.status, response.body.as_str()), (410, "moved away"));
    assert_eq!(values(&response.head, "x-method"), "GET");
    assert_eq!(header(&response.head, "x-echo"), None);
}

#[test]
fn no_encoding_avoids_a_rule_that_denies_the_decoded_path() {
    let fixture = Fixture::new();
    let mut denied = fixture.rule("/", 2);
    let pattern = r".*(?:\.php$|^/my.files|^/caf..$|^/data/[^/]+$)";
    denied.path = PathPattern::Regex(pattern.to_string(), RegexScope::Start);
    denied.conditions.priority = 1;
    denied.filters.respond = Some(DirectResponse {
        status: 403,
        body: String::new(),
        content_type: None,
    });
    fixture.apply(vec![fixture.rule("/", 1), denied]);
    for (path, status) in [
        ("/a%20b.ph%70", 403),
        ("/a.php%0a", 400),
        ("/a%0Ab.php%0A", 400),
        ("/my%20files", 400),
        ("/%2F.%2Fmy%3Ffiles", 400),
        ("/caf%C3%A9", 400),
        ("/data%2Fa%5Cb", 400),
        ("/my%20caf%C3%A9", 200),
    ] {
        assert_eq!(fixture.send(&format!("GET {path}"), "").status, status, "{path}");
    }
}
