//! Sends a review to a webhook, on a connection of its own.

mod conversion;
mod error;
mod tls;

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use gantry_dialer::{Scheme, Target};
use gantry_kube_objects::Json;
use gantry_kube_translate::network::{endpoints_of, external_endpoint};
use gantry_model::ErrorCode;
use http_body_util::{BodyExt, Full, Limited};
use hyper::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::time::{sleep, timeout};

pub use self::conversion::Converter;
use self::error::ExchangeError;
pub use self::error::{CallError, EndpointError};
use self::tls::connector;
pub use self::tls::verifier;
use crate::agents::replica_connection::{self, Connection};
use crate::context::{Context, WebhookClient};

/// Maximum size of a response: a patch as large as a request body, in base64.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// How long connecting to a pod may take before the next is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between attempts while a node has no capacity for another forwarded connection.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the body of a successful response, or why there was none within the webhook's timeout.
pub async fn post(context: &Context, client: &WebhookClient, body: String) -> Result<Bytes, CallError> {
    let spec = &client.webhook.spec;
    let seconds = spec["timeoutSeconds"].as_u64().unwrap_or(10);
    let url = format!("{}?timeout={seconds}s", url_of(spec.at("clientConfig")));
    let result = timeout(
        Duration::from_secs(seconds),
        exchange(context, client, &url, body).boxed(),
    )
    .await;
    let result = result.unwrap_or(Err(ExchangeError::Timeout { seconds }));
    result.map_err(|source| CallError {
        url,
        source: Box::new(source),
    })
}

async fn exchange(context: &Context, client: &WebhookClient, url: &str, body: String) -> Result<Bytes, ExchangeError> {
    let config = client.webhook.spec.at("clientConfig");
    let url = url.parse::<Uri>()?;
    let tls = client
        .connector
        .get_or_init(|| connector(config.text("caBundle")))
        .clone()?;
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_string())?;
    let port = url.port_u16().unwrap_or(443);
    let _permit = client.calls.acquire().await?;
    let stream = if config.has("service") {
        connect_to_service(context, config.at("service"), port).await?
    } else {
        dial(context, host, port).await?
    };
    send(tls.connect(name, stream).await?, &url, body).await
}

async fn dial(context: &Context, host: &str, port: u16) -> Result<Box<dyn Connection>, EndpointError> {
    let target = Target::new(Scheme::Https, host, port);
    Ok(Box::new(context.dialer().connect(&target).await?))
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

async fn send(connection: impl Connection, url: &Uri, body: String) -> Result<Bytes, ExchangeError> {
    let request = hyper::Request::post(format!("{}?{}", url.path(), url.query().unwrap_or_default()))
        .header("host", url.authority().map_or("", |authority| authority.as_str()))
        .header("content-type", "application/json")
        .header("accept", "application/json")
        .header("connection", "close");
    let request = request.body(Full::new(Bytes::from(body)))?;
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(connection));
    let (mut sender, driver) = handshake.await?;
    let receiving = async {
        let response = sender.send_request(request).await?;
        if !response.status().is_success() {
            return Err(ExchangeError::Status {
                status: response.status(),
            });
        }
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect();
        Ok(body.await.map_err(ExchangeError::Body)?.to_bytes())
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

/// Tries the ready pods of a Service, starting at a random one. Any other address of a Service is treated like a URL.
pub async fn connect_to_service(
    context: &Context,
    service: &Value,
    port: u16,
) -> Result<Box<dyn Connection>, EndpointError> {
    let state = context.raft.state();
    let name = service.text("name");
    let mut endpoints = endpoints_of(&state, service.text("namespace"), name, port);
    if endpoints.is_empty()
        && let Some((host, port)) = external_endpoint(&state, service.text("namespace"), name, port)
    {
        return dial(context, &host, port).await;
    }
    let first = context.env.random_below(endpoints.len().max(1) as u64);
    endpoints.rotate_left(first as usize);
    let mut why = EndpointError::NoEndpoints { name: name.to_string() };
    while let Some((replica, port)) = endpoints.pop() {
        let Some(node) = replica.node.and_then(|id| state.node(id)) else {
            continue;
        };
        let limit = if endpoints.is_empty() {
            Duration::MAX
        } else {
            CONNECT_TIMEOUT
        };
        match timeout(limit, replica_connection::connect(context, node, replica, port)).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) if error.code == ErrorCode::Exhausted => {
                endpoints.insert(0, (replica, port));
                sleep(RETRY_INTERVAL).await;
            }
            Ok(Err(error)) => why = EndpointError::Forward(error),
            Err(_) => {
                why = EndpointError::NodeTimeout {
                    node: node.name.clone(),
                }
            }
        }
    }
    Err(why)
}
