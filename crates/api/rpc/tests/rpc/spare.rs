//! The servers at which an agent opens its sessions, and its spare connection.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::response::Response;
use axum::routing::post;
use futures::{StreamExt, stream};
use gantry_model::ApiError;
use gantry_model::object::Role;
use gantry_proto::encode_frames;
use gantry_proto::internal::{Hello, ServerMessage, Welcome, server_message};
use gantry_rpc::session::{LossReason, SessionDialer};
use gantry_rpc::status::outdated_hello;
use gantry_rpc::{AgentRuntime, Credentials, ServeOptions, ServerPool, serve_with_options};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::support::{ca, credentials};

/// Starts a TCP proxy to a server. Returns its address and the number of connections that it has accepted.
async fn counting_proxy(server: SocketAddr) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = connections.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                let mut upstream = TcpStream::connect(server).await?;
                tokio::io::copy_bidirectional(&mut client, &mut upstream).await
            });
        }
    });
    (address, connections)
}

/// Returns routes that open every session with a welcome that names this relay.
fn sessions(relay: String) -> Routes {
    let message = Some(server_message::Message::Welcome(Welcome {
        relays: vec![relay],
        ..Welcome::default()
    }));
    let welcome = encode_frames(ServerMessage { message });
    let open = move || {
        let frames = stream::iter([Ok::<_, Infallible>(welcome.clone())]).chain(stream::pending());
        std::future::ready(Response::new(Body::from_stream(frames)))
    };
    Routes::from(axum::Router::<()>::new().route("/gantry.internal.v1.Session/Open", post(open)))
}

fn serve(listener: TcpListener, own: Credentials, routes: Routes) {
    let options = ServeOptions {
        agent_runtime: Some(AgentRuntime::start().expect("start agent runtime")),
        ..ServeOptions::default()
    };
    tokio::spawn(serve_with_options(
        listener,
        own,
        routes,
        options,
        CancellationToken::new(),
    ));
}

#[tokio::test]
async fn the_next_session_uses_the_spare_connection() {
    let authority = ca();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let (relay, connections) = counting_proxy(address).await;
    serve(listener, credentials(&authority, Role::Server), sessions(relay.clone()));

    let mut dialer = SessionDialer::new(ServerPool::new(Vec::new(), credentials(&authority, Role::Agent)));
    let link = dialer
        .open(&address.to_string(), Hello::default())
        .await
        .expect("a welcome");
    link.spare_connected().await;
    let before = connections.load(Ordering::Relaxed);
    dialer.close(link, LossReason::Broken).await;
    assert_eq!(dialer.next_server().as_ref(), Some(&relay));
    dialer.open(&relay, Hello::default()).await.expect("a welcome");
    assert_eq!(connections.load(Ordering::Relaxed), before);
}

#[tokio::test]
async fn an_agent_that_starts_tries_a_server_that_hangs_last() {
    let authority = ca();
    let hanging = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let hanging_address = hanging.local_addr().expect("bound").to_string();
    let (working, connections) = counting_proxy(listener.local_addr().expect("bound")).await;
    serve(
        listener,
        credentials(&authority, Role::Server),
        sessions(hanging_address.clone()),
    );

    let addresses = vec![hanging_address.clone(), working.clone()];
    let mut dialer = SessionDialer::new(ServerPool::new(addresses, credentials(&authority, Role::Agent)));
    dialer.prefer_responsive_server().await;
    assert_eq!(dialer.next_server().as_ref(), Some(&working));
    dialer.open(&working, Hello::default()).await.expect("a welcome");
    assert_eq!(connections.load(Ordering::Relaxed), 1);
    assert_eq!(dialer.next_server(), Some(hanging_address));
}

#[tokio::test]
async fn an_outdated_hello_is_repeated_once_at_the_same_server() {
    let authority = ca();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let refuse =
        async || outdated_hello(&ApiError::unavailable("node a", "has sent a later hello")).into_http::<Body>();
    let routes = axum::Router::<()>::new().route("/gantry.internal.v1.Session/Open", post(refuse));
    serve(listener, credentials(&authority, Role::Server), routes.into());

    let mut dialer = SessionDialer::new(ServerPool::new(
        vec![address.clone()],
        credentials(&authority, Role::Agent),
    ));
    for _ in 0..2 {
        assert_eq!(dialer.next_server().as_ref(), Some(&address));
        dialer
            .open(&address, Hello::default())
            .await
            .expect_err("it is refused");
    }
    assert_eq!(dialer.next_server(), None);
}
