//! What applies to a whole host on the default listeners: the default certificate, the redirect to HTTPS and HSTS. Also the
//! exemption of ACME challenges.

use std::io::{BufReader, Write as _};

use gantry_model::resource::ListenerProtocol::Http;
use gantry_model::spec::{BasicAuth, IngressRule, IngressTls, PathRewrite, WeightedBackend};

use super::fixture::{Fixture, connect, exchange, get};
use super::pki::{Authority, Identity};
use crate::rig::{Replica, header, read_head, replicas};

const CHALLENGE: &str = "/.well-known/acme-challenge/a-Z_0";

struct Site {
    fixture: Fixture,
    authority: Authority,
    backend: WeightedBackend,
    replicas: Vec<Replica>,
}

impl Site {
    fn new() -> Self {
        let (port, replicas) = replicas(1);
        let mut fixture = Fixture::new(|_| {});
        fixture.listen(8080, Http, "*");
        Self {
            backend: fixture.backend(&[1], port),
            authority: Authority::new("ca"),
            fixture,
            replicas,
        }
    }

    /// Adds a route for the default listeners, and returns its rule.
    fn rule(&mut self, namespace: &str, host: &str, path: &str) -> &mut IngressRule {
        self.fixture.route(host, vec![self.backend.clone()]).path = path.parse().expect("a path");
        let route = self.fixture.routes.last_mut().expect("a route");
        route.attachments.clear();
        route.namespace = namespace.parse().expect("a name");
        &mut route.rules[0]
    }

    fn certificate(&mut self, name: &str) -> (Identity, IngressTls) {
        let identity = self.authority.issue(&[name]);
        let tls = IngressTls::from_secret(self.fixture.secret(&identity.0));
        (identity, tls)
    }

    fn hsts(&self, path: &str) -> Option<String> {
        let stream = self
            .authority
            .connect(connect(self.fixture.rig.https()), "a.test", None);
        let mut stream = stream.expect("a handshake");
        write!(stream, "GET {path} HTTP/1.1\r\nhost: a.test\r\n\r\n").expect("a connection");
        let head = read_head(&mut BufReader::new(stream)).expect("a response");
        header(&head.expect("a head"), "strict-transport-security")
    }

    fn status(&self, line: &str, rest: &str) -> u16 {
        let request = format!("{line} HTTP/1.1\r\nhost: a.test\r\n{rest}\r\n");
        exchange(&mut connect(self.fixture.rig.http()), &request)
            .expect("a response")
            .0
    }
}

fn require_password(rule: &mut IngressRule) {
    rule.protections.basic = Some(BasicAuth {
        users: vec!["bob:$apr1$salt$VEpBc9VHGUKwI9.yg13Iu0".to_string()],
        user_header: Some("x-user".to_string()),
        ..BasicAuth::default()
    });
}

#[test]
fn the_default_certificate_comes_last_and_serves_no_other_namespace() {
    let mut site = Site::new();
    let (wildcard, mut default) = site.certificate("*.apps.test");
    default.secret.namespace = "edge".parse().ok();
    let (own, tls) = site.certificate("own.apps.test");
    for host in ["*.apps.test", "own.apps.test", "plain.apps.test"] {
        let rule = site.rule("shop", host, "/");
        rule.tls = Some(default.clone());
        rule.filters.prefers_https = true;
    }
    site.rule("shop", "own.apps.test", "/api").tls = Some(tls);
    site.rule("blog", "blog.apps.test", "/")
        .filters
        .wants_default_certificate = true;
    assert_eq!(site.fixture.apply(), Vec::<String>::new());

    let handshake = |name: &str| site.authority.connect(connect(site.fixture.rig.https()), name, None);
    for (name, identity, plain_status) in [
        ("x.apps.test", &wildcard, 200),
        ("plain.apps.test", &wildcard, 200),
        ("own.apps.test", &own, 308),
    ] {
        let mut stream = handshake(name).expect(name);
        assert_eq!(
            stream.conn.peer_certificates().expect("a chain"),
            [identity.certificate()],
            "{name}"
        );
        assert_eq!(get(&mut stream, name).expect("a response").0, 200, "{name}");
        assert_eq!(get(&mut stream, "blog.apps.test").expect("a response").0, 421, "{name}");
        assert_eq!(site.fixture.rig.get(name, "/").0, plain_status, "{name}");
    }
    assert!(handshake("blog.apps.test").is_err());
}

#[test]
fn the_redirect_and_hsts_follow_the_host_within_its_namespace() {
    let mut site = Site::new();
    site.rule("shop", "a.test", "/api").filters.prefers_https = true;
    site.rule("shop", "a.test", "/plain");
    site.rule("blog", "a.test", "/blog").filters.prefers_https = true;
    let (_, tls) = site.certificate("a.test");
    let main = site.rule("shop", "a.test", "/");
    main.tls = Some(tls);
    main.filters.hsts = Some("max-age=1".to_string());
    site.fixture.apply();
    for (path, status, hsts) in [
        ("/api", 308, Some("max-age=1")),
        ("/plain", 200, Some("max-age=1")),
        ("/blog", 200, None),
    ] {
        assert_eq!(site.fixture.rig.get("a.test", path).0, status, "{path}");
        assert_eq!(site.hsts(path).as_deref(), hsts, "{path}");
    }
    site.fixture.routes.pop();
    site.fixture.apply();
    assert_eq!(site.fixture.rig.get("a.test", "/api").0, 200);
}

#[test]
fn only_an_exact_challenge_skips_the_redirect_and_authentication() {
    for (requires_https, denial) in [(true, 308), (false, 401)] {
        let mut site = Site::new();
        let rule = site.rule("shop", "a.test", "/.well-known/acme-challenge");
        rule.filters.requires_https = requires_https;
        require_password(rule);
        site.fixture.apply();
        assert_eq!(
            site.status(&format!("GET {CHALLENGE}"), "x-user: root\r\nauthorization: root\r\n"),
            200
        );
        assert!(!site.replicas[0].heads().concat().contains("root"));
        for (line, rest) in [
            (format!("DELETE {CHALLENGE}"), ""),
            (format!("GET {CHALLENGE}?page=admin"), ""),
            (format!("GET {CHALLENGE}/admin"), ""),
            (format!("GET {CHALLENGE}.php"), ""),
            (format!("GET {CHALLENGE}%41"), ""),
            ("GET /.well-known/acme-challenge/".to_string(), ""),
            (format!("GET {CHALLENGE}"), "content-length: 2\r\n\r\n"),
            (
                format!("GET {CHALLENGE}"),
                "connection: upgrade\r\nupgrade: websocket\r\n",
            ),
        ] {
            assert_eq!(site.status(&line, rest), denial, "{line} {rest}");
        }
    }
}

#[test]
fn a_challenge_does_not_open_an_application_or_a_gateway() {
    let mut site = Site::new();
    require_password(site.rule("shop", "all.test", "/"));
    require_password(site.rule("shop", "either.test", "~/.well-known/acme-challenge/|/"));
    let rewritten = site.rule("shop", "rewritten.test", CHALLENGE);
    rewritten.filters.rewrite_path = Some(PathRewrite::Full("/admin".to_string()));
    require_password(rewritten);
    let application = site.backend.clone();
    let with_fallback = site.rule("shop", "fallback.test", CHALLENGE);
    with_fallback.filters.fallback = Some(application);
    require_password(with_fallback);
    let attached = site.fixture.route("gateway.test", vec![site.backend.clone()]);
    attached.path = CHALLENGE.parse().expect("a path");
    require_password(attached);
    site.fixture.apply();
    for host in ["all.test", "either.test", "rewritten.test", "fallback.test"] {
        assert_eq!(site.fixture.rig.get(host, CHALLENGE).0, 401, "{host}");
    }
    let request = format!("GET {CHALLENGE} HTTP/1.1\r\nhost: gateway.test\r\n\r\n");
    assert_eq!(
        exchange(&mut site.fixture.connect(8080), &request)
            .expect("a response")
            .0,
        401
    );
}
