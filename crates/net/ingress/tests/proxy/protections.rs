//! Address lists, rate limits, and basic and forward authentication.

use std::io::{BufReader, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gantry_dialer::AddressPolicy;
use gantry_ingress::SnapshotDelta;
use gantry_model::object::DataRecord;
use gantry_model::spec::{
    BackendRef, BasicAuth, DataKind, ForwardAuth, IngressRule, RateLimit, ResolvedBackend, SecretRef,
};
use gantry_model::{Bytes64, DataId, DurationMs, ServiceId, Timestamp};

use super::rig::{AccessLog, RawResponse, Replica, Rig, address, header, only, read_head, replicas, rule, service};

/// The password of both is `secret`.
const ADA: &str = "ada:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";
const BOB: &str = "bob:$apr1$salt$VEpBc9VHGUKwI9.yg13Iu0";

/// A replica with an open rule for `/`, beside which the tests protect `/private`.
struct Fixture {
    rig: Rig,
    port: u16,
    replica: Replica,
    log: AccessLog,
}

impl Fixture {
    fn new() -> Self {
        let (port, mut replicas) = replicas(1);
        let log = AccessLog::new();
        Self {
            rig: Rig::new(|config| {
                config.trusted = vec!["127.0.0.0/8".parse().expect("a network")];
                config.access_log = Some(log.path());
            }),
            log,
            port,
            replica: replicas.remove(0),
        }
    }

    fn private(&self) -> IngressRule {
        rule("a.test", "/private", self.port)
    }

    fn delta(&self, mut rules: Vec<IngressRule>) -> SnapshotDelta {
        rules.push(rule("a.test", "/", self.port));
        only(&[service(rules, &[1])])
    }

    fn apply(&self, private: IngressRule) {
        self.rig.apply_delta(self.delta(vec![private]));
    }

    fn send(&self, line: &str, headers: &str) -> RawResponse {
        let request = format!("{line} HTTP/1.1\r\nhost: A.test:8080\r\n{headers}\r\n");
        self.rig.client().request(&request).expect("a response")
    }

    fn status_from(&self, clients: &str) -> u16 {
        self.send("GET /private", &format!("x-forwarded-for: {clients}\r\n"))
            .status
    }

    fn log_in(&self, credentials: &str) -> RawResponse {
        let encoded = BASE64_STANDARD.encode(credentials);
        self.send(
            "GET /private",
            &format!("authorization: basic {encoded}\r\nx-user: root\r\n"),
        )
    }

    fn received(&self) -> String {
        self.replica.heads().pop().expect("a request")
    }

    fn with_forward(&self, forward: ForwardAuth) -> IngressRule {
        let mut private = self.private();
        private.protections.forward = Some(forward);
        private
    }
}

/// Starts a service beside replica 1 that answers with the status in the cookie `status`. Returns its port and the heads it receives.
fn authentication_service() -> (u16, mpsc::Receiver<String>) {
    let listener = TcpListener::bind((address(1), 0)).expect("the loopback has ports");
    let port = listener.local_addr().expect("bound").port();
    let (sender, heads) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let Ok(Some(head)) = read_head(&mut BufReader::new(&stream)) else {
                continue;
            };
            let cookie = header(&head, "cookie").unwrap_or_default();
            let status = cookie.strip_prefix("status=").unwrap_or("401");
            let response = format!(
                "HTTP/1.1 {status} Any\r\nconnection: close\r\nx-user: ada\r\nset-cookie: session=new\r\nlocation: /portal\r\n\
                 content-length: 4\r\n\r\npage"
            );
            // Errors only mean that the test has ended.
            let _ = sender.send(head);
            let _ = stream.write_all(response.as_bytes());
        }
    });
    (port, heads)
}

fn in_cluster(port: u16) -> ForwardAuth {
    let mut target = BackendRef::named("web".parse().expect("a name"), port);
    target.resolved = Some(ResolvedBackend {
        frontend: ServiceId(1),
        port,
        is_direct: true,
        hostname: None,
    });
    ForwardAuth {
        url: "http://auth:4180/verify?group=staff".to_string(),
        backend: Some(target.into()),
        response_headers: vec!["X-User".to_string(), "X-Groups".to_string()],
        ..ForwardAuth::default()
    }
}

#[test]
fn the_authentication_service_and_the_replica_get_the_same_path_and_request_id() {
    let fixture = Fixture::new();
    let (port, heads) = authentication_service();
    let mut private = fixture.with_forward(ForwardAuth {
        request_headers: vec!["Cookie".to_string()],
        ..in_cluster(port)
    });
    private.conventions = gantry_model::spec::ProxyConventions::NGINX;
    fixture.apply(private);
    let response = fixture.send("GET /private//%61", "cookie: status=200\r\nx-scheme: other\r\n");
    assert_eq!(response.status, 200);
    let asked = heads.recv().unwrap();
    let received = fixture.received();
    assert_eq!(header(&asked, "x-original-uri").unwrap(), "/private/a");
    assert!(received.starts_with("GET /private/a "), "{received}");
    assert_eq!(header(&received, "x-scheme").unwrap(), "http");
    assert_eq!(
        header(&asked, "x-request-id").unwrap(),
        header(&received, "x-request-id").unwrap()
    );
}

#[test]
fn address_lists_apply_to_the_client_behind_trusted_proxies() {
    let fixture = Fixture::new();
    let mut private = fixture.private();
    private.protections.allow = ["192.0.2.0/24", "2001:db8::/32"]
        .map(|text| text.parse().expect("a network"))
        .into();
    private.protections.deny = vec!["192.0.2.66".parse().expect("an address")];
    fixture.apply(private);
    for (clients, status) in [
        ("192.0.2.1", 200),
        ("2001:db8::1, 127.0.0.9", 200),
        ("192.0.2.66", 403),
        ("::ffff:192.0.2.66", 403),
        ("192.0.2.1, 198.51.100.1", 403),
        ("unknown", 403),
    ] {
        assert_eq!(fixture.status_from(clients), status, "{clients}");
    }
    assert_eq!(fixture.replica.count(), 2);
}

#[test]
fn a_rate_limit_counts_across_workers_and_tables() {
    let fixture = Fixture::new();
    let mut private = fixture.private();
    private.protections.rate_limits = vec![RateLimit {
        requests: 1,
        period: DurationMs::secs(3600),
        burst: 5,
        exempt: vec!["192.0.2.9".parse().expect("an address")],
    }];
    let mut statuses = Vec::new();
    for retries in 0..7 {
        private.retries = retries;
        fixture.apply(private.clone());
        statuses.push(fixture.status_from("192.0.2.1"));
        assert_eq!(fixture.status_from("192.0.2.9"), 200);
    }
    assert_eq!(statuses, [200, 200, 200, 200, 200, 429, 429]);
    assert_eq!(fixture.status_from("192.0.2.2"), 200);
    let limited = fixture.send("GET /private", "x-forwarded-for: 192.0.2.1\r\n");
    let seconds = header(&limited.head, "retry-after").and_then(|seconds| seconds.parse::<u32>().ok());
    assert!(matches!(seconds, Some(3000..=3600)), "{}", limited.head);

    private.protections.rate_limit_status = Some(503);
    private.filters.hsts = Some("max-age=1".to_string());
    fixture.apply(private);
    let limited = fixture.send(
        "GET /private",
        "x-forwarded-for: 192.0.2.1\r\nx-forwarded-proto: https\r\n",
    );
    let hsts = header(&limited.head, "strict-transport-security");
    assert_eq!((limited.status, hsts.as_deref()), (503, Some("max-age=1")));
}

#[test]
fn basic_authentication_follows_its_secret_and_fails_closed() {
    let fixture = Fixture::new();
    let apply = |version: u32, entries: &[(&str, &str)]| {
        let id = DataId(version.into());
        let mut private = fixture.private();
        private.protections.basic = Some(BasicAuth {
            secret: Some(SecretRef {
                id: Some(id),
                ..SecretRef::new("users".parse().expect("a name"))
            }),
            users: Vec::new(),
            realm: "the \"shop\"".to_string(),
            user_header: Some("X-User".to_string()),
            strips_authorization: true,
        });
        let data = entries
            .iter()
            .map(|(key, value)| (key.to_string(), Bytes64(value.as_bytes().to_vec())));
        let record = DataRecord {
            id,
            kind: DataKind::Secret,
            namespace: "shop".parse().expect("a name"),
            name: "users".parse().expect("a name"),
            version,
            data: Arc::new(data.collect()),
            binary_keys: Vec::new(),
            labels: Default::default(),
            created_at: Timestamp(0),
        };
        let mut delta = fixture.delta(vec![private]);
        delta.secrets.extend((!entries.is_empty()).then(|| Arc::new(record)));
        fixture.rig.apply_delta(delta);
    };
    apply(1, &[("auth", &format!("{ADA}\n{BOB}\n")), ("note", "unrelated")]);
    let anonymous = fixture.send("GET /open/../%70rivate", "");
    let challenge = header(&anonymous.head, "www-authenticate");
    assert_eq!(
        (anonymous.status, challenge.as_deref()),
        (401, Some(r#"Basic realm="the \"shop\"""#))
    );
    for (credentials, status) in [
        ("ada:secret", 200),
        ("ada:secret", 200),
        ("ada:Secret", 401),
        ("eve:secret", 401),
        ("ada", 401),
        ("bob:secret", 200),
    ] {
        assert_eq!(fixture.log_in(credentials).status, status, "{credentials}");
    }
    let received = fixture.received();
    assert_eq!(header(&received, "x-user").as_deref(), Some("bob"));
    assert!(
        !received.contains("root") && !received.contains("authorization"),
        "{received}"
    );

    apply(2, &[BOB.split_once(':').expect("a line")]);
    assert_eq!(
        ["ada:secret", "bob:secret"].map(|user| fixture.log_in(user).status),
        [401, 200]
    );
    let served = fixture.replica.count();
    apply(3, &[("auth", "bob:secret")]);
    assert_eq!(fixture.log_in("bob:secret").status, 500);
    apply(4, &[]);
    assert_eq!(fixture.log_in("bob:secret").status, 500);
    assert_eq!(fixture.replica.count(), served);
}

#[test]
fn a_client_forges_nothing_for_or_from_the_authentication_service() {
    let fixture = Fixture::new();
    let (port, heads) = authentication_service();
    fixture.apply(fixture.with_forward(in_cluster(port)));
    let forged = "x-user: forged\r\nx_groups: forged\r\nx.groups: forged\r\nx-groups: forged\r\nx-original-url: forged\r\nx_forwarded_uri: forged\r\n\
                  x-forwarded-uri: forged\r\nx-forwarded-prefix: forged\r\nx-forwarded-for: 192.0.2.66, 192.0.2.1\r\n";
    let response = fixture.send(
        "DELETE /x/../private?a=$host",
        &format!("cookie: status=202\r\n{forged}"),
    );
    assert_eq!((response.status, response.body.as_str()), (200, "replica 1"));
    assert_eq!(header(&response.head, "set-cookie").as_deref(), Some("session=new"));
    let asked = heads.try_recv().expect("the service was asked");
    assert!(
        asked.starts_with("GET /verify?group=staff ") && !asked.contains("uri: forged"),
        "{asked}"
    );
    for (name, value) in [
        ("host", Some("auth:4180")),
        ("x-original-url", Some("http://a.test:8080/private?a=$host")),
        ("x-original-method", Some("DELETE")),
        ("x-forwarded-method", Some("DELETE")),
        ("x-forwarded-host", Some("a.test:8080")),
        ("x-forwarded-uri", Some("/private?a=$host")),
        ("x-forwarded-for", Some("192.0.2.1")),
        ("x-forwarded-prefix", None),
    ] {
        assert_eq!(header(&asked, name).as_deref(), value, "{name}");
    }
    let received = fixture.received();
    assert_eq!(header(&received, "x-user").as_deref(), Some("ada"));
    assert!(
        !received.contains("user: forged") && !received.contains("groups"),
        "{received}"
    );
}

#[test]
fn a_denial_is_relayed_or_leads_to_the_sign_in_page() {
    let fixture = Fixture::new();
    let (port, _heads) = authentication_service();
    let answer = |status: u16| {
        let response = fixture.send("GET /private?a=1&b", &format!("cookie: status={status}\r\n"));
        (
            response.status,
            header(&response.head, "location"),
            response.body == "page",
        )
    };
    fixture.apply(fixture.with_forward(ForwardAuth {
        sign_in: Some("https://$host/start?rd=$escaped_request_uri".to_string()),
        ..in_cluster(port)
    }));
    let sign_in = Some("https://a.test/start?rd=%2Fprivate%3Fa%3D1%26b".to_string());
    assert_eq!(
        [401, 403, 302].map(answer),
        [(302, sign_in, false), (403, None, false), (500, None, false)]
    );
    fixture.apply(fixture.with_forward(ForwardAuth {
        relays_denial: true,
        ..in_cluster(port)
    }));
    for status in [302, 401, 503] {
        assert_eq!(answer(status), (status, Some("/portal".to_string()), true));
    }
    fixture.apply(fixture.with_forward(ForwardAuth {
        backend: Some(BackendRef::named("gone".parse().expect("a name"), port).into()),
        ..in_cluster(port)
    }));
    assert_eq!((answer(200).0, fixture.replica.count()), (500, 0));
}

#[test]
fn a_url_leads_to_a_specific_route_or_where_the_address_policy_allows() {
    let fixture = Fixture::new();
    let (port, _heads) = authentication_service();
    let check = |url: &str, others: &[(&str, &str, u16)], allowed: Option<&str>| {
        let mut rules: Vec<_> = others
            .iter()
            .map(|&(host, path, port)| rule(host, path, port))
            .collect();
        rules.push(fixture.with_forward(ForwardAuth {
            url: url.to_string(),
            ..ForwardAuth::default()
        }));
        let mut delta = fixture.delta(rules);
        delta.address_policy = Some(AddressPolicy {
            allowed: allowed.iter().map(|range| range.parse().expect("a range")).collect(),
            ..AddressPolicy::default()
        });
        fixture.rig.apply_delta(delta);
        ["200", "401"].map(|status| {
            fixture
                .send("GET /private", &format!("cookie: status={status}\r\n"))
                .status
        })
    };
    let own = "https://$host/oauth2/auth";
    assert_eq!(check(own, &[("a.test", "/oauth2", port)], None), [200, 401]);
    assert_eq!(check(own, &[("a.test", "~/(.*)", fixture.port)], None), [500, 500]);
    assert_eq!(
        check("https://auth.test/", &[("auth.test", "/", port)], None),
        [200, 401]
    );
    let external = format!("http://{}:{port}/", address(1));
    assert_eq!(
        check(&external, &[("*", "/", fixture.port)], Some("127.0.0.0/8")),
        [200, 401]
    );
    assert_eq!(check(&external, &[], None), [500, 500]);
    fixture.log.until_contains("--allow-address");
}

#[test]
fn the_variables_of_a_sign_in_url_cannot_multiply_a_long_path() {
    let fixture = Fixture::new();
    let (port, _heads) = authentication_service();
    fixture.apply(fixture.with_forward(ForwardAuth {
        sign_in: Some(format!("https://$host/start?rd={}", "$request_uri".repeat(70))),
        ..in_cluster(port)
    }));
    for (length, status) in [(1, 302), (1000, 500)] {
        let line = format!("GET /private?{}", "a".repeat(length));
        assert_eq!(fixture.send(&line, "cookie: status=401\r\n").status, status);
    }
}
