//! A hostile server, node and registry: one handler behind a TLS port, the agent's socket and a plain port.

use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use gantry_pki::{Identity, certificates_der, private_key_der};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

use super::replies::{self, Settings};

/// The compression flag and the length that precede a gRPC message.
const PREFIX_BYTES: usize = 5;

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Stops listening when it is dropped.
pub struct Double {
    pub peer: Arc<Peer>,
    listening: JoinHandle<()>,
}

/// What the double replies, and what it has received.
pub struct Peer {
    pub settings: Settings,
    paths: Mutex<Vec<String>>,
    bodies: Mutex<Vec<u8>>,
}

/// Returns the TLS settings of a server that accepts any client.
pub fn acceptor(server: &Identity) -> TlsAcceptor {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    // A client that joins pins the root in the chain.
    let chain = certificates_der(&format!("{}\n{}", server.cert_pem, server.ca_pem)).expect("certificates");
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("supported")
        .with_no_client_auth()
        .with_single_cert(chain, private_key_der(&server.key_pem).expect("a key"))
        .expect("the key matches");
    config.alpn_protocols = vec![b"h2".to_vec()];
    TlsAcceptor::from(Arc::new(config))
}

impl Double {
    /// Starts listening, and adds the addresses as the settings `server` and `registry`.
    pub async fn start(mut settings: Settings, tls: TlsAcceptor, socket: &Path) -> Self {
        let server = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let registry = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let node = UnixListener::bind(socket).expect("a socket");
        settings.set(&format!("server {}", server.local_addr().expect("bound")));
        settings.set(&format!("registry {}", registry.local_addr().expect("bound")));
        let peer = Arc::new(Peer {
            settings,
            paths: Mutex::default(),
            bodies: Mutex::default(),
        });
        let served = Arc::clone(&peer);
        let listening = tokio::spawn(async move {
            loop {
                let peer = Arc::clone(&served);
                tokio::select! {
                    Ok((stream, _)) = server.accept() => {
                        stream.set_nodelay(true).expect("a TCP socket");
                        tokio::spawn(peer.serve_tls(tls.accept(stream)));
                    }
                    Ok((stream, _)) = registry.accept() => drop(tokio::spawn(peer.serve(stream))),
                    Ok((stream, _)) = node.accept() => drop(tokio::spawn(peer.serve(stream))),
                }
            }
        });
        Self { peer, listening }
    }
}

impl Drop for Double {
    fn drop(&mut self) {
        self.listening.abort();
    }
}

impl Peer {
    /// Returns the distinct paths that were requested.
    pub fn paths(&self) -> Vec<String> {
        self.paths.lock().expect("not poisoned").clone()
    }

    pub fn has_received(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.bodies.lock().expect("not poisoned")).contains(text)
    }

    async fn serve_tls(self: Arc<Self>, handshake: tokio_rustls::Accept<tokio::net::TcpStream>) {
        if let Ok(stream) = handshake.await {
            self.serve(stream).await;
        }
    }

    async fn serve(self: Arc<Self>, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let service = service_fn(move |request| Arc::clone(&self).respond(request));
        let builder = auto::Builder::new(TokioExecutor::new());
        // Commands exit without closing their connections.
        let _ = builder.serve_connection(TokioIo::new(stream), service).await;
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let path = request.uri().path().to_string();
        self.record(&path);
        let has_token = request.headers().contains_key("authorization");
        let receiving = tokio::spawn(Arc::clone(&self).receive(request.into_body()));
        let Some(method) = replies::method(&path) else {
            return Ok(self.document(&path, has_token));
        };
        let body = match method.client_streaming() && method.server_streaming() {
            true => Vec::new(),
            false => receiving.await.expect("no panic"),
        };
        let message = body.get(PREFIX_BYTES..).unwrap_or_default();
        Ok(self.stream(self.settings.clone().reply(&path, message)))
    }

    fn record(&self, path: &str) {
        let mut paths = self.paths.lock().expect("not poisoned");
        if !paths.iter().any(|known| known == path) {
            paths.push(path.to_string());
        }
    }

    async fn receive(self: Arc<Self>, mut body: Incoming) -> Vec<u8> {
        let mut received = Vec::new();
        while let Some(Ok(frame)) = body.frame().await {
            let data = frame.into_data().unwrap_or_default();
            self.bodies.lock().expect("not poisoned").extend_from_slice(&data);
            received.extend_from_slice(&data);
        }
        received
    }

    /// Sends the messages, `$pause` milliseconds apart, and then the status `$grpcstatus` with the hostile text.
    fn stream(&self, messages: Vec<Vec<u8>>) -> Response<Body> {
        let mut frames = Vec::new();
        for message in messages {
            let length = u32::try_from(message.len()).expect("small").to_be_bytes();
            frames.push(Frame::data(Bytes::from([&[0][..], &length[..], &message[..]].concat())));
        }
        let text = self.settings.value("text");
        let escaped: Vec<String> = text.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", self.settings.value("grpcstatus").parse().expect("valid"));
        trailers.insert("grpc-message", escaped.concat().parse().expect("valid"));
        frames.push(Frame::trailers(trailers));
        let pause = Duration::from_millis(self.settings.value("pause").parse().expect("a number"));
        let paced = stream::iter(frames).then(move |frame| async move {
            tokio::time::sleep(pause).await;
            Ok::<_, Infallible>(frame)
        });
        let response = Response::builder().header("content-type", "application/grpc");
        response.body(StreamBody::new(paced).boxed_unsync()).expect("valid")
    }

    /// Responds as a registry, as the host of a build context, or as the Kubernetes API, with the status `$httpstatus`.
    fn document(&self, path: &str, has_token: bool) -> Response<Body> {
        let text = self.settings.value("text");
        let object = json!({
            "errors": [{"code": text, "message": text}], "token": "token", "kind": text, "message": text,
            "metadata": {"name": text, "namespace": text}, "items": [{"metadata": {"name": text}}],
        });
        let challenge = format!("Bearer realm=\"http://{}/token\"", self.settings.value("registry"));
        let status = self.settings.value("httpstatus");
        let response = Response::builder().status(status.as_str());
        let (response, body) = match path {
            "/v2/" if !has_token => (response.status(401).header("www-authenticate", challenge), Vec::new()),
            "/context.tar" => (response, self.settings.archive()),
            _ => (response, object.to_string().into_bytes()),
        };
        response
            .body(Full::new(Bytes::from(body)).boxed_unsync())
            .expect("valid")
    }
}
