//! TLS to backends.

use std::convert::Infallible;
use std::io::{BufReader, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use gantry_model::resource::ListenerProtocol::Http;
use gantry_model::spec::{BackendTls, BackendTrust, SubjectAltName, UpstreamProtocol, WeightedBackend};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tokio_rustls::TlsAcceptor;

use super::fixture::{Fixture, exchange, get, serve};
use super::pki::Authority;
use crate::rig::{address, read_body, read_head};

/// Starts an HTTPS replica that answers with the server name, whether the client has a certificate, and the length of the body.
/// Returns its port and the number of its connections.
fn https_replica(config: Arc<ServerConfig>) -> (u16, Arc<AtomicUsize>) {
    let connections = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&connections);
    let port = serve(1, move |stream| {
        counted.fetch_add(1, SeqCst);
        let session = ServerConnection::new(Arc::clone(&config)).expect("a session");
        let mut reader = BufReader::new(StreamOwned::new(session, stream));
        while let Some(head) = read_head(&mut reader)? {
            let length = read_body(&mut reader, &head)?.len();
            let stream = reader.get_mut();
            let name = stream.conn.server_name().unwrap_or("-");
            let body = format!("{name} {} {length}", stream.conn.peer_certificates().is_some());
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes())?;
            stream.flush()?;
        }
        Ok(())
    });
    (port, connections)
}

fn settings(name: &str, trust: BackendTrust, subject_alt_names: Vec<SubjectAltName>) -> BackendTls {
    BackendTls {
        server_name: Some(name.to_string()),
        trust,
        subject_alt_names,
        client_certificate: None,
    }
}

fn secured(backend: &WeightedBackend, tls: BackendTls) -> Vec<WeightedBackend> {
    vec![WeightedBackend {
        tls: Some(Box::new(tls)),
        ..backend.clone()
    }]
}

#[test]
fn each_rule_verifies_a_shared_replica_by_its_own_settings() {
    let authority = Authority::new("ca");
    let identity = authority.issue(&["a.test", "spiffe://a.test/web"]);
    let (port, _) = https_replica(identity.server(&authority));
    let mut fixture = Fixture::new(|config| config.workers = 1);
    fixture.listen(80, Http, "*");
    let backend = fixture.backend(&[1], port);
    let trusted = || BackendTrust::Pem(authority.pem());
    let dns = |name: &str| SubjectAltName::Dns(name.to_string());
    let uri = |path: &str| SubjectAltName::Uri(format!("spiffe://a.test/{path}"));
    let unverified = BackendTls {
        trust: BackendTrust::Unverified,
        ..BackendTls::default()
    };
    let with_certificate = BackendTls {
        client_certificate: Some(fixture.secret(&authority.issue(&["client.test"]).0)),
        ..settings("a.test", BackendTrust::Secret(fixture.secret(&authority.pem())), vec![])
    };
    let cases = [
        (unverified, "- false 0"),
        (with_certificate, "a.test true 0"),
        (settings("a.test", trusted(), vec![]), "a.test false 0"),
        (settings("b.test", trusted(), vec![]), "502"),
        (settings("a.test", BackendTrust::System, vec![]), "502"),
        (
            settings("a.test", BackendTrust::Pem(Authority::new("other").pem()), vec![]),
            "502",
        ),
        (settings("a.test", BackendTrust::Pem("nonsense".into()), vec![]), "500"),
        (settings("b.test", trusted(), vec![dns("a.test")]), "b.test false 0"),
        (
            settings("b.test", trusted(), vec![dns("c.test"), uri("web")]),
            "b.test false 0",
        ),
        (settings("a.test", trusted(), vec![dns("c.test"), uri("db")]), "502"),
    ];
    for (index, (tls, _)) in cases.iter().enumerate() {
        fixture.route(&format!("case-{index}.test"), secured(&backend, tls.clone()));
    }
    assert!(fixture.apply().concat().contains("no valid certificate"));
    for (index, (_, expected)) in cases.iter().enumerate() {
        let (status, body) = get(&mut fixture.connect(80), &format!("case-{index}.test")).expect("a response");
        let seen = if status == 200 { body } else { status.to_string() };
        assert_eq!(seen, *expected, "case {index}");
    }
}

#[test]
fn connections_present_the_certificate_of_the_gateway_and_are_reused() {
    let authority = Authority::new("ca");
    let (port, connections) = https_replica(authority.issue(&["a.test"]).server(&authority));
    let mut fixture = Fixture::new(|config| config.limits.idle_timeout = crate::rig::TIMEOUT);
    fixture.listen(80, Http, "*");
    fixture.gateway.backend_client_certificate = Some(fixture.secret(&authority.issue(&["gateway.test"]).0));
    let backend = fixture.backend(&[1], port);
    let tls = settings("a.test", BackendTrust::Pem(authority.pem()), vec![]);
    fixture.route("*", secured(&backend, tls));
    fixture.apply();
    let mut client = fixture.connect(80);
    let body = "x".repeat(8 << 20);
    let upload = format!(
        "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    assert_eq!(
        exchange(&mut client, &upload).expect("a response").1,
        "a.test true 8388608"
    );
    assert_eq!(get(&mut client, "a").expect("a response").1, "a.test true 0");
    assert_eq!(connections.load(SeqCst), 1);
}

#[test]
fn http2_is_negotiated_with_a_backend() {
    let authority = Authority::new("ca");
    let acceptor = TlsAcceptor::from(authority.issue(&["a.test"]).server(&authority));
    let mut fixture = Fixture::new(|_| {});
    let bound = fixture
        .rig
        .runtime
        .block_on(tokio::net::TcpListener::bind((address(1), 0)));
    let listener = bound.expect("a port");
    let port = listener.local_addr().expect("bound").port();
    fixture.rig.runtime.spawn(async move {
        let (stream, _) = listener.accept().await.expect("a connection");
        let stream = acceptor.accept(stream).await.expect("a handshake");
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
        let reply = hyper::service::service_fn(|request: Request<Incoming>| async move {
            Ok::<_, Infallible>(Response::new(request.uri().to_string()))
        });
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        server.serve_connection(TokioIo::new(stream), reply).await
    });
    fixture.listen(80, Http, "*");
    let mut backend = fixture.backend(&[1], port);
    backend.protocol = UpstreamProtocol::H2c;
    let tls = settings("a.test", BackendTrust::Pem(authority.pem()), vec![]);
    fixture.route("*", secured(&backend, tls));
    fixture.apply();
    let response = get(&mut fixture.connect(80), "shop.test").expect("a response");
    assert_eq!(response, (200, "https://shop.test/".to_string()));
}
