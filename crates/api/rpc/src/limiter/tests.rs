//! The limiter without a network: its shares, and the size and deadlines of every route.

use std::convert::Infallible;
use std::pin::Pin;

use axum::body::{Body, Bytes, to_bytes};
use axum::response::IntoResponse;
use futures::future::poll_fn;
use futures::{StreamExt, stream};
use gantry_model::{DurationMs, Timestamp};
use gantry_proto::METHOD_PATHS;
use hyper::body::Body as _;
use hyper::header::RETRY_AFTER;
use tonic::{Code, Status};

use super::*;
use crate::limits::{REQUEST_BYTES_MAX, SMALL_MESSAGE_BYTES_MAX};
use crate::status::{is_overloaded, retry_delay};

const MIB: usize = 1 << 20;

/// Takes the user from a header.
struct Named;

impl Accounts for Named {
    fn identify(&self, _caller: &Caller, request: &Parts) -> Option<Account> {
        Some(Account::new(Class::User, request.headers.get("user")?.to_str().ok()?))
    }

    fn is_lost(&self, id: &str) -> bool {
        id == "lost"
    }

    fn nodes(&self) -> usize {
        0
    }
}

struct Listener {
    limiter: Limiter,
    caller: Caller,
    connection: Arc<Connection>,
}

impl Listener {
    fn new() -> Self {
        let limiter = Limiter::new(Some(Box::new(Named)), Revocations::default(), 1024);
        let caller = Caller {
            peer: None,
            remote: ([192, 0, 2, 1], 1).into(),
            closed: CancellationToken::new(),
            share: Share::default(),
        };
        let connection = limiter.connect(&caller, anonymous_account("client", caller.remote.ip()));
        Self {
            limiter,
            caller,
            connection,
        }
    }

    /// Sends a request to a handler that reads its body, ignores any error, and responds with `reply`.
    fn send(&self, user: &str, line: &str, body: Body, reply: Body) -> BoxFuture<'static, Response> {
        let (method, path) = line.split_once(' ').unwrap();
        let request = match method {
            "GRPC" => hyper::Request::post(path).header("content-type", "application/grpc"),
            _ => hyper::Request::builder().method(method).uri(path),
        };
        let handle = |request: Request| {
            let reading = to_bytes(request.into_body(), usize::MAX);
            reading.map(|_| reply.into_response()).boxed()
        };
        let request = request.header("user", user).body(body).unwrap();
        self.limiter.serve(&self.connection, &self.caller, request, handle)
    }

    async fn code(&self, line: &str, body: Body) -> Code {
        let response = self.send("alice", line, body, Body::empty()).await;
        Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code())
    }
}

fn header(length: usize) -> Vec<u8> {
    [&[0_u8][..], &u32::try_from(length).unwrap().to_be_bytes()[..]].concat()
}

fn unfinished(start: Vec<u8>) -> Body {
    Body::from_stream(stream::iter([Ok::<_, Infallible>(start)]).chain(stream::pending()))
}

fn endless() -> Body {
    Body::from_stream(stream::repeat_with(|| Ok::<_, Infallible>(vec![0_u8; MIB])))
}

fn next_data(response: &mut Response) -> Option<Bytes> {
    let polled = poll_fn(|context| Pin::new(response.body_mut()).poll_frame(context));
    polled.now_or_never()??.ok()?.into_data().ok()
}

#[tokio::test(start_paused = true)]
async fn every_route_has_a_size_and_a_deadline() {
    let listener = Listener::new();
    let others = [
        "/grpc.health.v1.Health/Check",
        "/grpc.health.v1.Health/Watch",
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        "/added.Later/Method",
    ];
    for path in METHOD_PATHS.iter().chain(&others) {
        let is_own = path.starts_with("/gantry.");
        let limit = match is_own && !path.contains(".Enrollment/") {
            true => REQUEST_BYTES_MAX,
            false => SMALL_MESSAGE_BYTES_MAX,
        };
        let web = is_own.then_some("POST");
        for method in ["GRPC"].into_iter().chain(web) {
            let line = format!("{method} {path}");
            for (body, expected) in [
                (Body::from(header(0)), Code::Ok),
                (unfinished(header(limit + 1)), Code::OutOfRange),
                (unfinished(header(limit)), Code::DeadlineExceeded),
                (unfinished(Vec::new()), Code::DeadlineExceeded),
            ] {
                assert_eq!(listener.code(&line, body).await, expected, "{line}");
            }
        }
    }
    for (line, limit) in [
        ("POST /api/v1/namespaces/a/pods", Some(3 * MIB)),
        ("PUT /v2/blobs/uploads/manifests/v1", Some(4 * MIB)),
        ("PATCH /v2/manifests/blobs/uploads/1", None),
        ("POST /v2/web/blobs/uploads/", None),
        ("POST /ui/session", Some(SMALL_MESSAGE_BYTES_MAX)),
        ("GET /healthz", Some(SMALL_MESSAGE_BYTES_MAX)),
        ("POST /added/later", Some(SMALL_MESSAGE_BYTES_MAX)),
    ] {
        let size = limit.unwrap_or(5 * MIB);
        for (body, expected) in [
            (Body::from(vec![0_u8; size]), 200),
            (
                Body::from(vec![0_u8; size + 1]),
                if limit.is_some() { 413 } else { 200 },
            ),
            (unfinished(vec![0]), 504),
        ] {
            let response = listener.send("alice", line, body, Body::empty()).await;
            assert_eq!(response.status(), expected, "{line}");
            assert_eq!(response.headers()["x-content-type-options"], "nosniff");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_may_be_idle_between_messages() {
    let listener = Listener::new();
    let line = "GRPC /gantry.api.v1.Cluster/Exec";
    let call = listener.send("alice", line, unfinished(header(0)), Body::empty());
    assert!(tokio::time::timeout(Duration::from_secs(86_400), call).await.is_err());
}

#[tokio::test]
async fn unary_calls_to_a_node_count_with_their_connection() {
    for (method, expected) in [
        ("Engine/RestartContainer", 68),
        ("Cluster/ListVolumeSnapshots", 68),
        ("Cluster/BackUpVolume", 68),
        ("Access/WhoAmI", 100),
    ] {
        let listener = Listener::new();
        let line = format!("GRPC /gantry.api.v1.{method}");
        let mut responses = Vec::new();
        for _ in 0..100 {
            responses.push(listener.send("alice", &line, Body::empty(), Body::empty()).await);
        }
        responses.retain(|response| Status::from_header_map(response.headers()).is_none());
        assert_eq!(responses.len(), expected, "{method}");
    }
}

#[tokio::test]
async fn unfinished_requests_exhaust_only_their_user() {
    let listener = Listener::new();
    let start = |user: &str| {
        let line = "GRPC /gantry.api.v1.Cluster/Apply";
        listener.send(user, line, unfinished(header(4 * MIB)), Body::empty())
    };
    let mut held: Vec<_> = (0..4).map(|_| start("alice")).collect();
    assert!(held.iter_mut().all(|call| call.now_or_never().is_none()));
    let status = Status::from_header_map(start("alice").await.headers()).unwrap();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(retry_delay(&status).is_some());
    assert!(start("bob").now_or_never().is_none());
    held.pop();
    assert!(start("alice").now_or_never().is_none());
}

#[tokio::test]
async fn a_message_counts_with_its_decoded_size() {
    let listener = Listener::new();
    // A role with empty rules, inside a resource, inside a request.
    let apply = |rules: usize| {
        use gantry_proto::api::{Resource, Role, Rule, WriteRequest, resource::Spec};
        let rules = vec![Rule::default(); rules];
        let resource = Resource {
            spec: Some(Spec::Role(Role {
                rules,
                ..Role::default()
            })),
            ..Resource::default()
        };
        let message = prost::Message::encode_to_vec(&WriteRequest {
            resource: Some(resource),
            ..WriteRequest::default()
        });
        let body = Body::from([header(message.len()), message].concat());
        listener.code("GRPC /gantry.api.v1.Resources/Create", body)
    };
    assert_eq!(apply(1000).await, Code::Ok);
    assert_eq!(apply(300_000).await, Code::InvalidArgument);
}

#[tokio::test]
async fn a_message_of_a_node_counts_with_its_decoded_size() {
    const EMPTY_IMAGE: [u8; 2] = [(1 << 3) | 2, 0];
    const UNKNOWN_GROUP: [u8; 2] = [(15 << 3) | 3, (15 << 3) | 4];
    let mut listener = Listener::new();
    listener.caller.peer = Some(Peer {
        role: Role::Agent,
        id: "known".to_string(),
        not_before: Timestamp(0),
        not_after: Timestamp(1),
    });
    for (images, expected) in [(20_000, Code::Ok), (600_000, Code::InvalidArgument)] {
        let message = [UNKNOWN_GROUP.to_vec(), EMPTY_IMAGE.repeat(images)].concat();
        let body = Body::from([header(message.len()), message].concat());
        let line = "GRPC /gantry.internal.v1.Session/RecordImages";
        assert_eq!(listener.code(line, body).await, expected, "{images} images");
    }
}

#[tokio::test]
async fn unread_responses_count_until_they_are_dropped() {
    let listener = Listener::new();
    let send = |user: &str, method: &str| {
        let line = format!("{method} /api/v1/namespaces/a/configmaps/b");
        listener.send(user, &line, Body::empty(), Body::from(vec![0_u8; 16 * MIB]))
    };
    // As in hyper, the data outlives its response.
    let first = next_data(&mut send("alice", "GET").await).unwrap();
    let _second = send("alice", "GET").await;
    let refused = send("alice", "GET").await;
    assert_eq!(refused.status(), 429);
    assert_eq!(refused.headers()[RETRY_AFTER], "1");
    assert_eq!(
        send("alice", "PATCH").await.status(),
        504,
        "a write must not be repeated"
    );
    assert_eq!(send("bob", "GET").await.status(), 200);
    drop(first);
    assert_eq!(send("alice", "GET").await.status(), 200);
}

#[tokio::test]
async fn streams_pause_while_too_much_is_unsent_and_then_have_a_deadline() {
    let later = || System.monotonic().saturating_add(DurationMs::secs(600));
    let listener = Listener::new();
    let log = "GET /api/v1/namespaces/a/pods/b/log";
    let mut response = listener.send("alice", log, Body::empty(), endless()).await;
    let mut unsent = vec![next_data(&mut response).unwrap()];
    listener.limiter.ledger.sweep(later());
    assert!(!listener.connection.abort.is_cancelled(), "a pager may pause");

    unsent.extend(std::iter::from_fn(|| next_data(&mut response)).take(100));
    assert_eq!(unsent.len(), 5);
    unsent.pop();
    unsent.push(next_data(&mut response).unwrap());
    listener.limiter.ledger.sweep(System.monotonic());
    assert!(!listener.connection.abort.is_cancelled());
    listener.limiter.ledger.sweep(later());
    assert!(listener.connection.abort.is_cancelled());

    let listener = Listener::new();
    let _list = listener
        .send("alice", "GET /api/v1/pods", Body::empty(), endless())
        .await;
    listener.limiter.ledger.sweep(later());
    assert!(listener.connection.abort.is_cancelled(), "a list may not pause");
}

#[tokio::test]
async fn an_identity_that_a_recovery_has_lost_has_no_reserved_share() {
    let listener = Listener::new();
    for (role, id, expected) in [
        (Role::Admin, "known", true),
        (Role::Admin, "lost", false),
        (Role::Agent, "lost", false),
        (Role::Server, "lost", true),
    ] {
        let peer = Peer {
            role,
            id: id.to_string(),
            not_before: Timestamp(0),
            not_after: Timestamp(1),
        };
        let caller = Caller {
            peer: Some(peer),
            ..listener.caller.clone()
        };
        let anonymous = anonymous_account("client", caller.remote.ip());
        let connection = listener.limiter.connect(&caller, anonymous);
        assert_eq!(connection.is_reserved(), expected, "{role} {id}");
    }
}

#[test]
fn floods_leave_room_for_small_users_and_for_the_reserved_classes() {
    let ledger = Arc::<Ledger>::default();
    let share = |class, name: &str| ledger.share(Account::new(class, name));
    let mut held = Vec::new();
    let mut connections = Vec::new();
    let mut flood = |name: &str| {
        let flooding = share(Class::User, name);
        while let Ok(reservation) = flooding.reserve(MIB / 2) {
            let abort = CancellationToken::new();
            held.push((reservation, flooding.open(&abort), abort.clone()));
            connections.push(abort);
        }
        connections.iter().filter(|abort| abort.is_cancelled()).count()
    };
    // An editor has two accounts.
    assert_eq!(flood("editor") + flood("namespace"), 0);
    let alice = share(Class::User, "alice");
    assert!(alice.reserve(8 * MIB).is_ok());

    // With more floods, the first loses the older half of its requests, and cannot repeat them.
    assert_eq!(["third", "fourth", "fifth"].map(&mut flood), [0, 34, 34]);
    assert!(is_overloaded(&alice.reserve(8 * MIB).unwrap_err()));
    held.retain(|(_, _, abort)| !abort.is_cancelled());
    let _upload = alice.reserve(8 * MIB).unwrap();
    assert!(share(Class::User, "editor").reserve(MIB).is_err());
    for class in [Class::Admin, Class::Agent, Class::Server] {
        assert!(share(class, "reserved").reserve(64 * MIB).is_ok());
    }
}

#[test]
fn service_accounts_of_many_namespaces_leave_room_for_users() {
    let ledger = Arc::<Ledger>::default();
    let mut held = Vec::new();
    for name in 0..50 {
        let namespace = ledger.share(Account::new(Class::Namespace, &name.to_string()));
        held.extend(std::iter::from_fn(|| namespace.reserve(MIB / 4).ok()));
    }
    assert!(held.len() > 4 * 48, "{}", held.len());
    assert!(
        ledger
            .share(Account::new(Class::User, "alice"))
            .reserve(8 * MIB)
            .is_ok()
    );
}

#[test]
fn an_ipv6_subnet_counts_as_one_address() {
    let account = |text: &str| anonymous_account("client", text.parse().unwrap());
    assert_eq!(account("2001:db8::1"), account("2001:db8::2:3"));
    assert_ne!(account("2001:db8::1"), account("2001:db8:0:1::1"));
    assert_eq!(account("::ffff:192.0.2.1"), account("192.0.2.1"));
}

#[tokio::test]
async fn reverse_tunnels_take_nothing_from_the_session_of_their_node() {
    let mut listener = Listener::new();
    listener.caller.peer = Some(Peer {
        role: Role::Agent,
        id: "node".to_string(),
        not_before: Timestamp(0),
        not_after: Timestamp(0),
    });
    listener.connection = listener
        .limiter
        .connect(&listener.caller, anonymous_account("client", [192, 0, 2, 1].into()));
    let share_of = |method: &str| {
        let request = hyper::Request::post(format!("/gantry.internal.v1.{method}")).body(());
        let head = request.unwrap().into_parts().0;
        listener
            .limiter
            .share(listener.limiter.account(&listener.connection, &listener.caller, &head))
    };
    let tunnels = share_of("ReverseTunnels/Offer");
    let held: Vec<_> = std::iter::from_fn(|| tunnels.reserve(MIB).ok()).collect();
    assert_eq!(held.len(), 256);
    assert!(share_of("ReverseTunnels/Forward").reserve(MIB).is_err());
    assert!(share_of("Session/Open").reserve(128 * MIB).is_ok());
}
