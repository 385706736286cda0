//! Error pages, fallback backends and maintenance.

use std::sync::Arc;

use gantry_ingress::SnapshotDelta;
use gantry_model::assignment::RouteAssignment;
use gantry_model::spec::{BODY_BUFFER_MEMORY, BasicAuth, ComputedHeader, ErrorPage, HeaderTarget, Maintenance};
use gantry_model::{DurationMs, ReplicaId, ServiceId};

use super::{Fixture, route, values};
use crate::rig::{AccessLog, Rig};

const BROWSER: &str = "accept: text/html,*/*;q=0.8\r\n";
const UNAVAILABLE: &str = "503 Service Unavailable\n";

fn logged(log: &AccessLog) -> Fixture {
    Fixture {
        rig: Rig::new(|config| config.access_log = Some(log.path())),
        ..Fixture::new()
    }
}

fn page(status: u16) -> ErrorPage {
    ErrorPage {
        statuses: vec![status],
        ..ErrorPage::default()
    }
}

/// Gives a page to a rule without replicas.
fn apply_page(fixture: &Fixture, page: ErrorPage) {
    let mut rule = fixture.rule("/", 4);
    rule.filters.error_pages = vec![page];
    fixture.apply(vec![rule]);
}

fn site(host: &str) -> Maintenance {
    Maintenance {
        host: host.parse().expect("a host"),
        allow: Vec::new(),
        retry_after: DurationMs::secs(300),
        html: None,
    }
}

/// Writes route 9.
fn start(fixture: &Fixture, namespace: &str, maintenance: Maintenance) {
    let assignment = RouteAssignment {
        namespace: namespace.parse().expect("a name"),
        maintenance: Some(maintenance),
        ..Arc::unwrap_or_clone(route(9, Vec::new()))
    };
    fixture.rig.apply_delta(SnapshotDelta {
        routes: vec![Arc::new(assignment)],
        ..SnapshotDelta::default()
    });
}

#[test]
fn only_the_access_log_has_the_reason_for_a_built_in_page() {
    let log = AccessLog::new();
    let fixture = logged(&log);
    fixture.apply(vec![fixture.rule("/", 4)]);
    for accept in ["", "accept: */*\r\n", "accept: text/html;q=0.0\r\n"] {
        assert_eq!(fixture.send("GET /", accept).body, UNAVAILABLE);
    }
    let shown = fixture.send("GET /marker", BROWSER);
    assert_eq!(shown.status, 503);
    assert_eq!(values(&shown.head, "content-type"), "text/html; charset=utf-8");
    assert_eq!(values(&shown.head, "cache-control"), "no-store");
    assert!(shown.body.contains("<h1>Temporarily unavailable</h1>"), "{shown:?}");
    for word in ["gantry", "replica", "shop", "marker"] {
        assert!(!format!("{shown:?}").to_lowercase().contains(word), "{shown:?}");
    }
    log.until_contains(r#""error":"no replica is ready""#);
}

#[test]
fn a_service_gets_a_description_of_the_error_and_supplies_the_page() {
    let fixture = Fixture::new();
    let mut page = page(503);
    page.backend = Some(fixture.backend(1, 1));
    apply_page(&fixture, page.clone());
    let response = fixture.send("DELETE /a?b", "accept: text/css\r\nx-code: 1\r\nrange: bytes=0-1\r\n");
    assert_eq!((response.status, response.body.as_str()), (503, "replica 1"));
    let received = fixture.received();
    assert!(received.starts_with("GET /?b "), "{received}");
    let described = ["x-code", "x-format", "x-original-uri", "range"].map(|name| values(&received, name));
    assert_eq!(described, ["503", "text/css", "/a?b", ""]);

    page.path = Some("/{status}/{originalStatus}?from={url}".to_string());
    page.status = Some(404);
    apply_page(&fixture, page.clone());
    assert_eq!(fixture.send("GET /a?b", "").status, 404);
    assert!(fixture.received().starts_with("GET /404/503?from=%2Fa%3Fb "));

    page.relays_status = true;
    apply_page(&fixture, page);
    assert_eq!(fixture.send("GET /", "").status, 200);
}

#[test]
fn a_page_replaces_only_the_listed_statuses_of_a_replica() {
    let fixture = Fixture::new();
    let mut rule = fixture.rule("/", 1);
    for (status, expected) in [(404, "<p>Gone"), (410, "replica 1")] {
        rule.filters.error_pages = vec![ErrorPage {
            html: Some("<p>Gone".to_string()),
            ..page(status)
        }];
        fixture.apply(vec![rule.clone()]);
        let response = fixture.send("GET /not-found", BROWSER);
        assert_eq!((response.status, response.body.as_str()), (404, expected));
    }
}

#[test]
fn the_built_in_page_replaces_one_whose_service_is_down() {
    let log = AccessLog::new();
    let fixture = logged(&log);
    apply_page(
        &fixture,
        ErrorPage {
            backend: Some(fixture.backend(4, 1)),
            ..page(503)
        },
    );
    assert_eq!(fixture.send("GET /", "").body, UNAVAILABLE);
    log.until_contains("failed to get the error page: no replica is ready");
}

#[test]
fn a_page_for_401_keeps_the_challenge_and_gets_no_forged_user() {
    let fixture = Fixture::new();
    let mut rule = fixture.rule("/", 2);
    rule.protections.basic = Some(BasicAuth {
        users: vec!["bob:$apr1$salt$VEpBc9VHGUKwI9.yg13Iu0".to_string()],
        user_header: Some("x-user".to_string()),
        ..BasicAuth::default()
    });
    rule.filters.error_pages = vec![ErrorPage {
        backend: Some(fixture.backend(1, 1)),
        ..page(401)
    }];
    fixture.apply(vec![rule]);
    let response = fixture.send("GET /", "x-user: root\r\n");
    assert_eq!((response.status, response.body.as_str()), (401, "replica 1"));
    assert!(values(&response.head, "www-authenticate").starts_with("Basic"));
    assert_eq!(values(&fixture.received(), "x-user"), "");
}

#[test]
fn the_fallback_gets_requests_only_while_the_backend_has_no_replica() {
    let fixture = Fixture::new();
    for (frontend, expected) in [(2, "replica 2"), (4, "replica 1"), (5, "replica 1")] {
        let mut rule = fixture.rule("/", frontend);
        rule.filters.fallback = Some(fixture.backend(1, 1));
        fixture.apply(vec![rule]);
        assert_eq!(fixture.send("DELETE /a", "").body, expected);
    }
    assert!(fixture.received().starts_with("DELETE /a "));
}

#[test]
fn maintenance_exempts_other_namespaces_and_hosts_allowed_clients_and_challenges() {
    let fixture = Fixture::new();
    fixture.apply(vec![
        fixture.rule("/", 1),
        fixture.rule("/.well-known/acme-challenge", 2),
    ]);
    let allowing = |network: &str| Maintenance {
        allow: vec![network.parse().expect("a network")],
        ..site("a.test")
    };
    for (namespace, maintenance, status) in [
        ("shop", site("*.test"), 503),
        ("bank", site("a.test"), 200),
        ("shop", site("b.test"), 200),
        ("shop", allowing("127.0.0.0/8"), 200),
        ("shop", allowing("192.0.2.0/24"), 503),
    ] {
        start(&fixture, namespace, maintenance.clone());
        let response = fixture.send("GET /", "x-forwarded-for: 192.0.2.1\r\n");
        assert_eq!(response.status, status, "{namespace} {maintenance:?}");
    }
    assert!(fixture.send("GET /", BROWSER).body.contains("Down for maintenance"));
    assert_eq!(
        fixture.send("GET /.well-known/acme-challenge/token", "").body,
        "replica 2"
    );
    fixture.rig.apply_delta(SnapshotDelta {
        removed_routes: vec![ServiceId(9)],
        ..SnapshotDelta::default()
    });
    assert_eq!(fixture.send("GET /", "").status, 200);
}

#[test]
fn maintenance_keeps_its_status_with_any_page() {
    let fixture = Fixture::new();
    apply_page(
        &fixture,
        ErrorPage {
            backend: Some(fixture.backend(1, 1)),
            relays_status: true,
            ..page(503)
        },
    );
    for (html, expected) in [(None, "replica 1"), (Some("<p>Soon".to_string()), "<p>Soon")] {
        start(&fixture, "shop", Maintenance { html, ..site("a.test") });
        let response = fixture.send("GET /", BROWSER);
        assert_eq!((response.status, response.body.as_str()), (503, expected));
        assert_eq!(values(&response.head, "retry-after"), "300");
    }
}

#[test]
fn a_client_chooses_neither_the_directory_of_a_page_nor_a_computed_header() {
    let fixture = Fixture::new();
    let mut rule = fixture.rule("/", 4);
    rule.filters.computed_headers = vec![ComputedHeader {
        target: HeaderTarget::Request,
        name: "x-user".to_string(),
        value: String::new(),
        appends: false,
    }];
    rule.filters.error_pages = vec![ErrorPage {
        backend: Some(fixture.backend(1, 1)),
        path: Some("/errors/{url}".to_string()),
        ..page(503)
    }];
    fixture.apply(vec![rule]);
    assert_eq!(fixture.send("GET /a", "x-user: root\r\n").body, "replica 1");
    assert_eq!(values(&fixture.received(), "x-user"), "");
    assert_eq!(fixture.send("GET /?/../../admin", "").body, UNAVAILABLE);
}

#[test]
fn an_upload_from_before_the_maintenance_outlasts_a_change_of_its_rule() {
    let fixture = Fixture::new();
    let mut rule = fixture.rule("/", 1);
    rule.body_buffer = Some(BODY_BUFFER_MEMORY);
    fixture.apply(vec![rule]);
    let mut client = fixture.rig.client();
    let head = "PUT / HTTP/1.1\r\nhost: a.test\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n";
    assert_eq!(client.request(head).expect("a response").status, 100);
    start(&fixture, "shop", site("a.test"));
    fixture.apply(vec![fixture.rule("/", 2)]);
    assert_eq!(fixture.send("GET /", "").status, 503);
    assert_eq!(client.request("ab").expect("a response").body, "replica 2");
}

#[test]
fn the_access_log_has_the_replica_that_failed_and_an_incomplete_response() {
    let log = AccessLog::new();
    let fixture = logged(&log);
    let mut impatient = fixture.rule("/never", 1);
    impatient.timeout = DurationMs(50);
    fixture.apply(vec![impatient, fixture.rule("/", 2)]);
    assert_eq!(fixture.send("GET /never", "").status, 504);
    log.until_contains(&format!(r#""replica":"{}","attempts":1,"error":"timed"#, ReplicaId(1)));
    let mut client = fixture.rig.client();
    client.send("GET /truncated HTTP/1.1\r\nhost: a.test\r\n\r\n");
    log.until_contains(r#""error":"the response is incomplete"#);
}
