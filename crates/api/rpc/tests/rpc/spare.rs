//! The spare connection of an agent.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::response::Response;
use axum::routing::post;
use futures::{StreamExt, stream};
use gantry_model::object::Role;
use gantry_proto::encode_frames;
use gantry_proto::internal::{Hello, ServerMessage, Welcome, server_message};
use gantry_rpc::session::{LossReason, SessionDialer};
use gantry_rpc::{AgentRuntime, ServeOptions, ServerPool, serve_with_options};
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

#[tokio::test]
async fn the_next_session_uses_the_spare_connection() {
    let authority = ca();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let (relay, connections) = counting_proxy(address).await;
    let options = ServeOptions {
        agent_runtime: Some(AgentRuntime::start().expect("start agent runtime")),
        ..ServeOptions::default()
    };
    let own = credentials(&authority, Role::Server);
    let routes = sessions(relay.clone());
    tokio::spawn(serve_with_options(
        listener,
        own,
        routes,
        options,
        CancellationToken::new(),
    ));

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
