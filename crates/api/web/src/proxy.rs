//! The local HTTP server of `gantry console`, which calls the cluster with the credentials of the CLI.
//!
//! **Invariant:** those credentials are used only for a session that a one-time link has opened. Other local users can reach the
//! port, and so can any page in the browser.
//!
//! **Invariant:** a browser stores no token, because an open page sends its session to whichever program listens on the port next.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use futures::future::BoxFuture;
use gantry_client::{Client, Config};
use gantry_env::System;
use gantry_model::ApiError;
use gantry_pki::AccessSecret;
use gantry_rpc::status::{from_error, unauthenticated};
use gantry_rpc::{Idempotency, REQUEST_BYTES_MAX};
use hyper::body::Incoming;
use hyper::header::{ACCEPT_ENCODING, AUTHORIZATION, HOST, HeaderValue};
use hyper::http::Extensions;
use hyper::http::uri::Authority;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tonic::Status;
use tower::ServiceExt;

use crate::assets::{self, Assets, BASE, MISSING_HINT, MISSING_REASON, MISSING_STATUS};
use crate::frames::{Messages, framed};
use crate::gateway::{Backend, EXEC_PATH, WHO_AM_I_PATH, gateway};
use crate::links::{CODE_LIFETIME_MINUTES, Connection, Holder, Links};
use crate::refusal::{Refusal, not_logged_in};

/// A further connection replaces the oldest one that has not presented a session. A browser opens 6.
const CONNECTIONS_MAX: usize = 256;

/// Delay after a failed accept, which recurs at once if there are no file descriptors left.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// The names of methods without effect start with one of these. Any other call is sent at most once.
const READ_PREFIXES: &str = "Get List Watch Find Explain Logs Plan Check Diagnose ClusterStatus WhoAmI ReviewAccess";

/// Serves the console of one cluster over plain HTTP.
pub struct Proxy {
    upstream: Arc<Upstream>,
    router: Router,
    /// The address in links.
    address: SocketAddr,
}

struct Upstream {
    /// Has the credentials of the CLI.
    own: Client,
    /// Has none: it fetches the files, and carries the tokens of users.
    anonymous: Client,
    links: Mutex<Links>,
}

/// Whether a connection has presented a session.
#[derive(Clone, Default)]
struct HasSession(Arc<AtomicBool>);

impl Proxy {
    /// How long a link is valid, in minutes.
    pub const LINK_LIFETIME_MINUTES: u64 = CODE_LIFETIME_MINUTES;

    /// Creates the proxy for a listener on `address`. Unless there is a directory of `assets`, the files are those of the servers,
    /// so that they match the API.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, rejects the credentials, or was built without the console.
    pub async fn open(config: &Config, mut address: SocketAddr, assets: Option<PathBuf>) -> Result<Self, ApiError> {
        let upstream = Arc::new(Upstream {
            own: Client::open(config.clone()).await?,
            anonymous: Client::anonymous(config)?,
            links: Mutex::default(),
        });
        upstream.own.who_am_i().await?;
        let pages = match assets {
            Some(dir) => assets::pages(Assets::Directory(dir)),
            None => {
                upstream.check_console().await?;
                assets::routes(get(forward_file).with_state(upstream.clone()))
            }
        };
        // Proxies on different ports share the browser's cookies.
        let router = pages.merge(gateway(upstream.clone(), format!("gantry-session-{}", address.port())));
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        Ok(Self {
            upstream,
            router,
            address,
        })
    }

    /// Returns a link that logs in once. The code is in the fragment, which browsers send neither to a server nor as a referrer.
    ///
    /// With a `uid`, it works only for that user's processes, so that it can appear in a command line.
    #[must_use]
    pub fn link(&self, uid: Option<u32>) -> String {
        let code = self.upstream.links().issue(&System, uid);
        format!("http://{}{BASE}#code={code}", self.address)
    }

    /// Serves connections until it is dropped.
    pub async fn serve(&self, listener: TcpListener) {
        let mut tasks = JoinSet::new();
        let mut open = Vec::<(AbortHandle, HasSession)>::new();
        loop {
            let Ok((socket, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_DELAY).await;
                continue;
            };
            while tasks.try_join_next().is_some() {}
            open.retain(|(task, _)| !task.is_finished());
            if open.len() >= CONNECTIONS_MAX {
                let oldest = open.iter().position(|(_, session)| !session.0.load(Ordering::Relaxed));
                open.remove(oldest.unwrap_or(0)).0.abort();
            }
            let has_session = HasSession::default();
            let serving = serve_connection(socket, self.router.clone(), has_session.clone());
            open.push((tasks.spawn(serving), has_session));
        }
    }
}

/// Returns `None` if the connection fails, which only its browser needs to know.
async fn serve_connection(socket: TcpStream, router: Router, has_session: HasSession) -> Option<()> {
    socket.set_nodelay(true).ok()?;
    let connection = Connection {
        client: socket.peer_addr().ok()?,
        proxy: socket.local_addr().ok()?,
    };
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection);
        request.extensions_mut().insert(has_session.clone());
        let router = router.clone();
        async move {
            if !is_direct_host(request.headers()) {
                let text = "error: unexpected host name\nhint: open the console by its IP address or as localhost\n";
                return Ok((StatusCode::MISDIRECTED_REQUEST, text).into_response());
            }
            let mut response = router.oneshot(request).await?;
            gantry_rpc::http::add_security_headers(response.headers_mut());
            Ok::<_, std::convert::Infallible>(response)
        }
    });
    // With a timer, hyper closes a connection that sends no request for 30 s.
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new());
    let serving = builder.serve_connection(TokioIo::new(socket), service);
    serving.with_upgrades().await.ok()
}

/// Returns whether the request names a host that needs no DNS. Any site can point its own name at this machine.
fn is_direct_host(headers: &HeaderMap) -> bool {
    let authority = headers
        .get(HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    authority.is_some_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host == "localhost" || host.parse::<IpAddr>().is_ok()
    })
}

async fn forward_file(State(upstream): State<Arc<Upstream>>, uri: Uri, headers: HeaderMap) -> Response {
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = uri;
    if let Some(encodings) = headers.get(ACCEPT_ENCODING) {
        request.headers_mut().insert(ACCEPT_ENCODING, encodings.clone());
    }
    match upstream.anonymous.forward(Idempotency::Idempotent, &request).await {
        Ok(response) => response.map(Body::new),
        Err(error) => Refusal(from_error(&error)).into_response(),
    }
}

impl Upstream {
    fn links(&self) -> MutexGuard<'_, Links> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn check_console(&self) -> Result<(), ApiError> {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = Uri::from_static(BASE);
        let status = self
            .anonymous
            .forward(Idempotency::Idempotent, &request)
            .await?
            .status();
        if status.is_success() {
            return Ok(());
        }
        let (reason, hint) = match status == MISSING_STATUS {
            true => (MISSING_REASON, MISSING_HINT),
            false => ("this server is older than the web console", "upgrade the servers"),
        };
        Err(ApiError::not_found("console", reason).hint(hint))
    }

    /// Returns the client for a secret, after adding a user's token to the request. Without a session, a caller can only have a
    /// token verified, and its body is not read.
    fn client(&self, secret: &str, request: &mut Request) -> Result<&Client, Status> {
        let holder = self.links().holder(secret);
        if let Some(has_session) = request.extensions().get::<HasSession>().filter(|_| holder.is_some()) {
            has_session.0.store(true, Ordering::Relaxed);
        }
        let token = match holder {
            Some(Holder::Owner) => return Ok(&self.own),
            Some(Holder::Token(token)) => token,
            None if request.uri().path() == WHO_AM_I_PATH && AccessSecret::parse(secret).is_some() => {
                *request.body_mut() = Body::from(framed(&[]));
                secret.to_string()
            }
            None => return Err(not_logged_in()),
        };
        let header = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_| not_logged_in())?;
        request.headers_mut().insert(AUTHORIZATION, header);
        Ok(&self.anonymous)
    }

    async fn send(&self, secret: &str, mut request: Request) -> Result<Response, Status> {
        let client = self.client(secret, &mut request)?;
        let (mut head, body) = request.into_parts();
        head.extensions.clear();
        let response = if head.uri.path() == EXEC_PATH {
            let request = Request::from_parts(head, tonic::body::Body::new(body));
            client.forward_stream(request).await
        } else {
            let body = to_bytes(body, REQUEST_BYTES_MAX).await.map_err(|error| {
                let reason = format!("is incomplete or larger than {} MiB: {error}", REQUEST_BYTES_MAX >> 20);
                from_error(&ApiError::invalid("request", reason))
            })?;
            let repeat = idempotency(head.uri.path());
            client.forward(repeat, &Request::from_parts(head, body)).await
        };
        let response = response.map_err(|error| from_error(&error))?;
        let messages = Messages::of(response.map(Body::new));
        Ok(Response::new(messages.into_body()))
    }
}

fn idempotency(path: &str) -> Idempotency {
    let method = path.rsplit('/').next().unwrap_or_default();
    match READ_PREFIXES.split(' ').any(|prefix| method.starts_with(prefix)) {
        true => Idempotency::Idempotent,
        false => Idempotency::NonIdempotent,
    }
}

impl Backend for Upstream {
    fn call<'a>(&'a self, secret: &'a str, request: Request) -> BoxFuture<'a, Response> {
        Box::pin(async move { self.send(secret, request).await.unwrap_or_else(Status::into_http) })
    }

    fn redeem(&self, presented: String, extensions: &Extensions) -> Result<String, Status> {
        if AccessSecret::parse(&presented).is_some() {
            return Ok(presented);
        }
        let uid = || extensions.get::<Connection>()?.client_uid();
        self.links().redeem(&System, &presented, uid).ok_or_else(|| {
            let error = ApiError::denied("link or token", "is invalid, expired or already used");
            unauthenticated(&error.hint("for a new link, run `gantry console` again or press Enter in its terminal"))
        })
    }

    fn keep(&self, secret: String) -> Result<String, Status> {
        let mut links = self.links();
        Ok(match links.holder(&secret) {
            Some(_) => secret,
            None => links.open_session(&System, secret),
        })
    }

    fn forget<'a>(&'a self, secret: &'a str, _: &'a Extensions) -> BoxFuture<'a, Result<(), Status>> {
        self.links().end_session(secret);
        Box::pin(std::future::ready(Ok(())))
    }
}
