//! Sends a review to a webhook, on a connection of its own.
//!
//! A server need not be on the pod network, so it reaches a Service through the agent of one of the pods, as port forwarding does.

use std::fmt::Display;
use std::future::{pending, ready};
use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use gantry_dialer::{Scheme, Target};
use gantry_kube_objects::Json;
use gantry_kube_objects::webhook::Webhook;
use gantry_kube_translate::network::endpoints_of;
use gantry_model::object::{Node, Replica};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::port_forward_input::Input;
use gantry_proto::api::port_forward_output::Output;
use gantry_proto::api::{PortForwardInput, PortForwardStart};
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_rpc::status::to_error;
use gantry_rpc::{Remote, WithLimits};
use http_body_util::{BodyExt, Full, Limited};
use hyper::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::io::{ReaderStream, StreamReader};

use super::tls;
use crate::context::Context;

/// Maximum size of a response: a patch as large as a request body, in base64.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Concurrent calls of one webhook. Further ones wait, within their timeout.
const CALLS_MAX: usize = 32;

/// How long connecting to a pod may take before the next is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between attempts while a node has no capacity for another forwarded connection.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Size of the buffer towards an agent.
const BUFFER_BYTES: usize = 32 << 10;

trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// A webhook with what its calls share.
pub struct Client {
    pub webhook: Webhook,
    connector: OnceLock<Result<TlsConnector, String>>,
    calls: Semaphore,
}

impl Client {
    pub fn new(webhook: Webhook) -> Self {
        Self {
            webhook,
            connector: OnceLock::new(),
            calls: Semaphore::new(CALLS_MAX),
        }
    }

    /// Returns the body of a successful response, or why there was none within the webhook's timeout.
    pub async fn post(&self, context: &Context, body: String) -> Result<Bytes, String> {
        let seconds = self.webhook.spec["timeoutSeconds"].as_u64().unwrap_or(10);
        let url = format!("{}?timeout={seconds}s", url_of(self.webhook.spec.at("clientConfig")));
        let exchange = self.exchange(context, &url, body).boxed();
        let result = timeout(Duration::from_secs(seconds), exchange).await;
        let result = result.unwrap_or_else(|_| Err(format!("no response within {seconds}s")));
        result.map_err(|why| format!("failed to call webhook: Post {url:?}: {why}"))
    }

    async fn exchange(&self, context: &Context, url: &str, body: String) -> Result<Bytes, String> {
        let config = self.webhook.spec.at("clientConfig");
        let url = url.parse::<Uri>().map_err(reason)?;
        let connector = self
            .connector
            .get_or_init(|| tls::connector(config.text("caBundle")))
            .clone()?;
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_string()).map_err(reason)?;
        let port = url.port_u16().unwrap_or(443);
        let _permit = self.calls.acquire().await.map_err(reason)?;
        if config.has("service") {
            let stream = connect_to_service(context, config.at("service"), port).await?;
            return send(connector.connect(name, stream).await.map_err(reason)?, &url, body).await;
        }
        let target = Target::new(Scheme::Https, host, port);
        let stream = context.dialer().connect(&target).await.map_err(reason)?;
        send(connector.connect(name, stream).await.map_err(reason)?, &url, body).await
    }
}

fn url_of(config: &Value) -> String {
    let Some(service) = config.get("service") else {
        return config.text("url").to_string();
    };
    let name = service.text("name");
    let namespace = service.text("namespace");
    let port = service.at("port");
    let path = service.text("path").trim_start_matches('/');
    format!("https://{name}.{namespace}.svc:{port}/{path}")
}

async fn send(connection: impl Connection, url: &Uri, body: String) -> Result<Bytes, String> {
    let request = hyper::Request::post(format!("{}?{}", url.path(), url.query().unwrap_or_default()))
        .header("host", url.authority().map_or("", |authority| authority.as_str()))
        .header("content-type", "application/json")
        .header("accept", "application/json")
        .header("connection", "close");
    let request = request.body(Full::new(Bytes::from(body))).map_err(reason)?;
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(connection));
    let (mut sender, driver) = handshake.await.map_err(reason)?;
    let receiving = async {
        let response = sender.send_request(request).await.map_err(reason)?;
        if !response.status().is_success() {
            return Err(format!("the response has the status {}", response.status()));
        }
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect();
        Ok(body.await.map_err(reason)?.to_bytes())
    };
    // An error of the connection reaches `receiving`, unless the response is complete.
    let driving = async {
        drop(driver.await);
        pending().await
    };
    tokio::select! {
        result = receiving => result,
        never = driving => never,
    }
}

/// Tries the ready pods of a Service, starting at a random one.
async fn connect_to_service(context: &Context, service: &Value, port: u16) -> Result<impl Connection + use<>, String> {
    let state = context.raft.state();
    let name = service.text("name");
    let mut endpoints = endpoints_of(&state, service.text("namespace"), name, port);
    let first = context.env.random_below(endpoints.len().max(1) as u64);
    endpoints.rotate_left(first as usize);
    let mut why = format!("no endpoints available for service {name:?}");
    while let Some((replica, port)) = endpoints.pop() {
        let Some(node) = replica.node.and_then(|id| state.node(id)) else {
            continue;
        };
        let limit = if endpoints.is_empty() {
            Duration::MAX
        } else {
            CONNECT_TIMEOUT
        };
        match timeout(limit, forward(context, node, replica, port)).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) if error.code == ErrorCode::Exhausted => {
                endpoints.insert(0, (replica, port));
                sleep(RETRY_INTERVAL).await;
            }
            Ok(Err(error)) => why = error.to_string(),
            Err(_) => why = format!("node {} does not respond", node.name),
        }
    }
    Err(why)
}

async fn forward(
    context: &Context,
    node: &Node,
    replica: &Replica,
    port: u16,
) -> Result<impl Connection + use<>, ApiError> {
    let start = PortForwardStart {
        replica: replica.id.to_string(),
        namespace: replica.namespace.to_string(),
        port: port.into(),
        skips_loopback: true,
    };
    let (writer, written) = tokio::io::duplex(BUFFER_BYTES);
    let data =
        ReaderStream::with_capacity(written, BUFFER_BYTES).filter_map(|chunk| ready(chunk.ok().map(Input::Data)));
    let input = stream::iter([Input::Start(start)])
        .chain(data)
        .chain(stream::iter([Input::Closed(true)]));
    let input = input.map(|input| PortForwardInput { input: Some(input) });
    // A few stalled streams would exhaust the flow control window of the shared connection.
    let channel = context.channels.uncached(&node.address, Remote::Agent(node.id));
    let output = NodeAgentClient::new(channel).with_limits().port_forward(input).await;
    let output = output.map_err(|status| to_error(&status, "agent"))?.into_inner();
    let chunks = stream::try_unfold(output, |mut output| async move {
        let message = output.message().await;
        let message = message.map_err(|status| io::Error::other(status.message().to_string()))?;
        Ok::<_, io::Error>(match message.and_then(|message| message.output) {
            Some(Output::Data(data)) => Some((data, output)),
            Some(Output::Closed(_)) | None => None,
        })
    });
    Ok(tokio::io::join(StreamReader::new(Box::pin(chunks.fuse())), writer))
}

fn reason(error: impl Display) -> String {
    error.to_string()
}
