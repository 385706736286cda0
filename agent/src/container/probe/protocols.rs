//! The HTTP and gRPC clients of probes. Each uses one connection for one request; the caller bounds the time.

use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;

use bytes::Bytes;
use gantry_dialer::InsecureVerifier;
use gantry_model::spec::HttpGet;
use gantry_rpc::task;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::client::conn::{http1, http2};
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::error::ProbeError;

/// Bytes of a response body that are read, as in Kubernetes.
const BODY_BYTES_MAX: usize = 10 << 10;

/// Length of the prefix of a gRPC message: a compression flag and the length.
const GRPC_PREFIX_BYTES: usize = 5;

/// The response to a request.
pub(super) struct Response {
    pub(super) status: StatusCode,
    /// Set for a redirect.
    pub(super) location: Option<String>,
    /// Empty if it is too large or incomplete.
    pub(super) body: Bytes,
}

/// Sends the request and checks the status.
pub(super) async fn http(stream: TcpStream, request: &HttpGet) -> Result<Response, ProbeError> {
    let peer = stream.peer_addr()?;
    let response = if request.tls {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(InsecureVerifier(provider)))
            .with_no_client_auth();
        let stream = TlsConnector::from(Arc::new(config)).connect(peer.ip().into(), stream);
        get(stream.await?, peer, request).await?
    } else {
        get(stream, peer, request).await?
    };
    let status = response.status;
    if status.is_success() || status.is_redirection() || request.ignores_status {
        Ok(response)
    } else {
        Err(ProbeError::HttpStatus {
            status: status.as_u16(),
        })
    }
}

async fn get<S>(stream: S, peer: SocketAddr, request: &HttpGet) -> Result<Response, ProbeError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let mut builder = Request::get(request.path.as_str());
    let host = request
        .host
        .as_ref()
        .map_or_else(|| peer.to_string(), |host| format!("{host}:{}", peer.port()));
    for (name, value) in [
        ("host", host.as_str()),
        ("user-agent", "gantry-probe"),
        ("accept", "*/*"),
        ("connection", "close"),
    ] {
        if !request.headers.iter().any(|(own, _)| own.eq_ignore_ascii_case(name)) {
            builder = builder.header(name, value);
        }
    }
    for (name, value) in &request.headers {
        builder = builder.header(name.as_str(), value.as_str());
    }
    let request = builder.body(Empty::<Bytes>::new())?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let _connection = AbortOnDropHandle::new(task::spawn(connection));
    let response = sender.send_request(request).await?;
    let status = response.status();
    let location = response.headers().get(hyper::header::LOCATION);
    let location = location.and_then(|value| value.to_str().ok()).map(str::to_string);
    // A probe reads it too, so that the server sees no reset.
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
    Ok(Response {
        status,
        location: location.filter(|_| status.is_redirection()),
        body: body.map(|body| body.to_bytes()).unwrap_or_default(),
    })
}

/// Shuts a connection down when dropped. The HTTP/2 client's own task would otherwise wait for the server.
struct ShutdownOnDrop(std::net::TcpStream);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// Calls `grpc.health.v1.Health/Check` and checks that the service is serving.
pub(super) async fn grpc(stream: TcpStream, service: &str) -> Result<(), ProbeError> {
    let peer = stream.peer_addr()?;
    let _shutdown = ShutdownOnDrop(stream.as_fd().try_clone_to_owned()?.into());
    let service = service.to_string();
    let message = HealthCheckRequest { service }.encode_to_vec();
    let length = u32::try_from(message.len())?.to_be_bytes();
    let body = Bytes::from([&[0][..], &length[..], &message[..]].concat());
    let request = Request::post(format!("http://{peer}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(body))?;
    let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await?;
    let _connection = AbortOnDropHandle::new(task::spawn(connection));
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX)
        .collect()
        .await
        .map_err(ProbeError::Body)?;
    // An error without a message has its status in the headers.
    match Status::from_header_map(body.trailers().unwrap_or(&head.headers)) {
        Some(status) if status.code() == Code::Ok => {}
        Some(status) => {
            return Err(ProbeError::GrpcStatus {
                code: status.code(),
                message: status.message().to_string(),
            });
        }
        None => return Err(ProbeError::NoGrpcStatus),
    }
    let body = body.to_bytes();
    let response = HealthCheckResponse::decode(body.get(GRPC_PREFIX_BYTES..).unwrap_or_default())?;
    match response.status() {
        ServingStatus::Serving => Ok(()),
        other => Err(ProbeError::NotServing { status: other }),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;

    use super::*;

    #[tokio::test]
    async fn http_succeeds_below_400_and_sends_the_headers() {
        for (status, expected) in [
            (200, Ok(None)),
            (302, Ok(Some("/next".to_string()))),
            (503, Err("status 503".to_string())),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a listener");
            let address = listener.local_addr().expect("an address");
            let server = async {
                let (mut stream, _) = listener.accept().await.expect("a client");
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.expect("a byte"));
                }
                let response = format!("HTTP/1.1 {status} X\r\nlocation: /next\r\ncontent-length: 2\r\n\r\nok");
                stream.write_all(response.as_bytes()).await.expect("written");
                String::from_utf8(head).expect("text")
            };
            let request = HttpGet {
                port: address.port(),
                path: "/ready?a=1".to_string(),
                headers: vec![("Host".to_string(), "shop".to_string())],
                ..HttpGet::default()
            };
            let stream = TcpStream::connect(address).await.expect("connected");
            let (head, result) = tokio::join!(server, http(stream, &request));
            let location = result.map(|response| response.location);
            assert_eq!(location.map_err(|error| error.to_string()), expected);
            assert!(head.starts_with("GET /ready?a=1 HTTP/1.1\r\n"), "{head}");
            assert!(
                head.contains("host: shop\r\n") && head.matches("host:").count() == 1,
                "{head}"
            );
        }
    }

    #[tokio::test]
    async fn grpc_succeeds_only_while_the_service_is_serving() {
        let (reporter, service) = tonic_health::server::health_reporter();
        reporter
            .set_service_status("db", tonic_health::ServingStatus::NotServing)
            .await;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a listener");
        let address = listener.local_addr().expect("an address");
        let router = tonic::transport::Server::builder().add_service(service);
        let _server = AbortOnDropHandle::new(tokio::spawn(
            router.serve_with_incoming(TcpListenerStream::new(listener)),
        ));
        let check = async |service: &str| grpc(TcpStream::connect(address).await.expect("connected"), service).await;
        check("").await.expect("serving");
        assert_eq!(check("db").await.unwrap_err().to_string(), "status NOT_SERVING");
        assert!(check("other").await.unwrap_err().to_string().contains("NotFound"));
    }
}
