//! Raw paths, request IDs, and the headers in which proxies differ.

use bytes::Bytes;
use gantry_model::spec::{IngressRule, PathRewrite, ProxyConventions};
use http_body_util::{BodyExt as _, Full};
use hyper::Request;

use super::rig::{RawResponse, Replica, Rig, header, replicas, rule, service, until};

fn like_nginx(path: &str, port: u16) -> IngressRule {
    IngressRule {
        conventions: ProxyConventions::NGINX,
        ..rule("nginx", path, port)
    }
}

fn send(rig: &Rig, host: &str, line: &str, headers: &str) -> RawResponse {
    let request = format!("{line} HTTP/1.1\r\nhost: {host}\r\n{headers}\r\n");
    rig.client().request(&request).expect("a response")
}

fn received(replicas: &[Replica]) -> String {
    replicas[0].heads().pop().expect("a request")
}

#[test]
fn a_raw_path_is_forwarded_only_if_it_cannot_select_another_rule() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    let mut denied = like_nginx("/a/private", port);
    denied.protections.allow = vec!["192.0.2.0/24".parse().unwrap()];
    let mut rewriting = like_nginx("/old", port);
    rewriting.filters.rewrite_path = Some(PathRewrite::Regex {
        pattern: "^/old/moved".to_string(),
        replacement: "/new".to_string(),
    });
    let mut rules = vec![denied, rewriting, rule("plain", "/", port)];
    rules.extend(["/", "/a/public", "~/users/[^/]*/keys"].map(|path| like_nginx(path, port)));
    rig.apply(&[service(rules, &[1])]);
    for (host, sent, expected) in [
        ("nginx", "/img/https://a.test/a%7Eb?c", "/img/https://a.test/a%7Eb?c"),
        ("nginx", "/a/public//b%2fc", "/a/public//b%2fc"),
        ("nginx", "/old/a//b", "/old/a//b"),
        ("nginx", "/old/moved//b", "/new/b"),
        ("nginx", "/a//public", "/a/public"),
        ("nginx", "/a/%70ublic", "/a/public"),
        ("nginx", "/%75sers//keys", "/users/keys"),
        ("nginx", "/b//c/%2e%2e/d", "/b/d"),
        ("nginx", "//b/c", "/b/c"),
        ("plain", "/bucket/a//%7E", "/bucket/a/~"),
    ] {
        assert_eq!(rig.get(host, sent).0, 200, "{sent}");
        assert_eq!(received(&replicas).split(' ').nth(1), Some(expected), "{sent}");
    }
    assert_eq!(rig.get("nginx", "/a//%70rivate").0, 403);
}

#[test]
fn the_redirect_to_https_keeps_a_raw_path() {
    let rig = Rig::new(|_| {});
    let mut secure = like_nginx("/", 80);
    secure.filters.requires_https = true;
    rig.apply(&[service(vec![secure], &[1])]);
    let location = header(&send(&rig, "nginx", "GET /a//%7e?b", "").head, "location").unwrap();
    assert!(location.ends_with("/a//%7e?b"), "{location}");
}

#[test]
fn forged_forwarding_headers_are_replaced_or_removed() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![like_nginx("/", port), rule("plain", "/", port)], &[1])]);
    let forged = "x-forwarded-port: forged\r\nx-forwarded-prefix: forged\r\nx-forwarded-tls-client-cert: forged\r\n\
                  x-forwarded-scheme: forged\r\nx-scheme: forged\r\nproxy: forged\r\nx_forwarded_for: forged\r\nx_token: 1\r\n";
    for (host, scheme) in [("nginx", Some("http")), ("plain", None)] {
        assert_eq!(send(&rig, host, "GET /", forged).status, 200);
        let head = received(&replicas);
        assert!(!head.contains("forged"), "{head}");
        assert_eq!(header(&head, "x-forwarded-port").as_deref(), Some("80"));
        assert_eq!(header(&head, "x-forwarded-scheme").as_deref(), scheme);
        assert_eq!(header(&head, "x-scheme").as_deref(), scheme);
        assert_eq!(header(&head, "x-request-id").is_some(), host == "nginx");
        assert_eq!(header(&head, "forwarded").is_some(), host == "plain");
        assert_eq!(header(&head, "x_token").is_some(), host == "plain");
        assert_eq!(send(&rig, host, "TRACE /", "").status == 405, host == "nginx");
    }
}

#[test]
fn the_replica_and_the_access_log_get_the_same_request_id() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("access.log");
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|config| config.access_log = Some(log.clone()));
    rig.apply(&[service(vec![like_nginx("/", port)], &[1])]);
    let mut ids = Vec::new();
    for sent in ["client-1", "", "a b", &"x".repeat(201)] {
        send(&rig, "nginx", "GET /", &format!("x-request-id: {sent}\r\n"));
        let head = received(&replicas);
        assert_eq!(head.matches("x-request-id").count(), 1, "{head}");
        let id = header(&head, "x-request-id").unwrap();
        let field = format!("\"request_id\":\"{id}\"");
        until("the ID is logged", || {
            std::fs::read_to_string(&log).is_ok_and(|text| text.contains(&field))
        });
        assert!(!ids.contains(&id), "{id}");
        ids.push(id);
    }
    assert_eq!(ids[0], "client-1");
    assert!(ids[1..].iter().all(|id| id.len() == 32), "{ids:?}");
}

#[test]
fn a_length_of_zero_is_forwarded_with_any_method() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("plain", "/", port)], &[1])]);
    for (sent, expected) in [("content-length: 0\r\n", Some("0")), ("", None)] {
        assert_eq!(send(&rig, "plain", "DELETE /", sent).status, 200);
        assert_eq!(header(&received(&replicas), "content-length").as_deref(), expected);
    }
}

#[test]
fn the_chunks_of_a_get_request_arrive_with_a_length() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("plain", "/", port)], &[1])]);
    let request = "GET / HTTP/1.1\r\nhost: plain\r\ntransfer-encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n";
    assert_eq!(rig.client().request(request).unwrap().status, 200);
    let request = received(&replicas);
    assert!(request.ends_with("content-length: 2\r\n\r\n{}"), "{request}");
}

#[test]
fn the_body_of_an_http2_get_request_arrives_with_a_length() {
    let (port, replicas) = replicas(1);
    let rig = Rig::new(|_| {});
    rig.apply(&[service(vec![rule("plain", "/", port)], &[1])]);
    // A mapped body has no known length.
    let body = Full::new(Bytes::from_static(b"{}")).map_frame(|frame| frame).boxed();
    assert_eq!(
        rig.http2(Request::get("http://plain/").body(body).unwrap()).status(),
        200
    );
    let request = received(&replicas);
    assert!(request.ends_with("content-length: 2\r\n\r\n{}"), "{request}");
}
