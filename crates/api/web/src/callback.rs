//! The loopback port to which a provider redirects the browser of `gantry auth login` (RFC 8252, section 7.3).
//!
//! **Invariant:** a request without the flow's `state`, or from another local user, neither completes nor ends the sign-in. Other
//! users can read `state` in the browser's command line, and could otherwise sign this one in to their own account.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::OnceLock;

use axum::response::IntoResponse;
use futures::StreamExt;
use futures::future::select_all;
use futures::stream::FuturesUnordered;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};

use crate::links::Connection;

/// Further connections wait. A browser opens up to 6, some of which stay idle.
const CONNECTIONS_MAX: usize = 64;

/// Listens on the addresses of `localhost`.
pub struct Callback {
    listeners: Vec<TcpListener>,
}

impl Callback {
    /// Starts to listen.
    ///
    /// # Errors
    /// Fails if another program has the port on either address, since the browser might choose that one.
    pub async fn bind(port: u16) -> io::Result<Self> {
        let mut listeners = vec![TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?];
        match TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await {
            Ok(listener) => listeners.push(listener),
            Err(error) if error.kind() == ErrorKind::AddrInUse => return Err(error),
            // IPv6 is disabled.
            Err(_) => {}
        }
        Ok(Self { listeners })
    }

    /// Waits for the browser of the local user `uid` to return with `state`, and returns its query.
    ///
    /// # Errors
    /// Fails if a connection cannot be accepted.
    pub async fn receive(self, state: &str, uid: u32) -> io::Result<String> {
        let parameter = format!("state={state}");
        let mut connections = FuturesUnordered::new();
        loop {
            let accepting = select_all(self.listeners.iter().map(|listener| Box::pin(listener.accept())));
            tokio::select! {
                (accepted, _, _) = accepting, if connections.len() < CONNECTIONS_MAX => {
                    connections.push(serve(accepted?.0, &parameter, uid));
                }
                Some(served) = connections.next() => {
                    if let Some(query) = served {
                        return Ok(query);
                    }
                }
            }
        }
    }
}

/// Responds to one request, and returns its query if it is the redirect.
async fn serve(socket: TcpStream, parameter: &str, uid: u32) -> Option<String> {
    let connection = Connection {
        client: socket.peer_addr().ok()?,
        proxy: socket.local_addr().ok()?,
    };
    // Only Linux reports the owner. Root's sockets are those of port forwarders, as in WSL.
    let is_own = !cfg!(target_os = "linux") || connection.client_uid().is_some_and(|owner| owner == uid || owner == 0);
    let received = OnceLock::new();
    let service = service_fn(|request: Request<Incoming>| {
        let query = request.uri().query().unwrap_or_default();
        let response = if !is_own {
            (
                StatusCode::FORBIDDEN,
                "This browser runs as another user than gantry. Use `gantry auth login --device`.\n",
            )
        } else if query.split('&').any(|pair| pair == parameter) {
            received.get_or_init(|| query.to_string());
            (
                StatusCode::OK,
                "You can close this page. Your terminal shows the result.\n",
            )
        } else {
            (
                StatusCode::BAD_REQUEST,
                "This is not the sign-in that gantry is waiting for. Open the link in your terminal.\n",
            )
        };
        std::future::ready(Ok::<_, Infallible>(response.into_response()))
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).keep_alive(false);
    // The query counts even if the browser does not read the response.
    let _ = builder.serve_connection(TokioIo::new(socket), service).await;
    received.get().cloned()
}
