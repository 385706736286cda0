//! The Kubernetes API: single requests, and the kubeconfig with which other clients send theirs.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gantry_model::ApiError;
use gantry_pki::SERVER_NAME;
use gantry_rpc::limiter::OVERLOADED_CAUSE;
use gantry_rpc::{Idempotency, status};
use http_body_util::{BodyExt as _, Full, Limited};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::{Bytes, http};
use tonic::transport::Channel;
use tonic::{Response, Status};
use tower::ServiceExt as _;

use super::Client;
use crate::context::{self, Config, Context, session};

/// Maximum size of a response. A server stores no object of a tenth of that size.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// How long a server may take to show that it is reachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A request that can be repeated without further effect. Its path is percent-encoded and includes the query.
#[derive(Debug, Clone, Copy)]
pub enum KubernetesRequest<'a> {
    /// Reads an object or a discovery document.
    Get(&'a str),
    /// Like `Get`, for another media type, such as that of a table.
    GetAs(&'a str, &'a str),
    /// Replaces the version of an object that it names.
    Replace(&'a str, &'a Value),
    /// Sends an object with server-side apply.
    Apply(&'a str, &'a Value),
    /// Deletes an object.
    Delete(&'a str),
}

/// A response of the Kubernetes API.
#[derive(Debug, Clone)]
pub struct KubernetesResponse {
    /// The HTTP status code.
    pub code: u16,
    /// The object or `Status`; null if the body is not JSON.
    pub body: Value,
    /// The texts of the `Warning` headers.
    pub warnings: Vec<String>,
}

impl KubernetesRequest<'_> {
    /// Returns the HTTP request, without a credential.
    ///
    /// # Errors
    /// Fails if the path is not valid in a URL.
    pub fn into_http(self) -> Result<http::Request<Body>, Status> {
        let (builder, body) = match self {
            Self::Get(path) => (http::Request::get(path), String::new()),
            Self::GetAs(path, media_type) => (
                http::Request::get(path).header(http::header::ACCEPT, media_type),
                String::new(),
            ),
            Self::Replace(path, object) => (
                http::Request::put(path).header(http::header::CONTENT_TYPE, "application/json"),
                object.to_string(),
            ),
            Self::Delete(path) => (http::Request::delete(path), String::new()),
            Self::Apply(path, object) => (
                http::Request::patch(path).header(http::header::CONTENT_TYPE, "application/apply-patch+yaml"),
                object.to_string(),
            ),
        };
        let request = builder.body(Body::new(Full::new(Bytes::from(body))));
        request.map_err(|error| Status::invalid_argument(error.to_string()))
    }
}

impl KubernetesResponse {
    /// Reads an HTTP response.
    ///
    /// # Errors
    /// Fails if the body is incomplete or too large, or the server is unavailable or asks for the request again.
    pub async fn read(response: http::Response<Body>) -> Result<Self, Status> {
        let (head, body) = response.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(Status::from_error)?.to_bytes();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        if head.status == http::StatusCode::SERVICE_UNAVAILABLE {
            return Err(Status::unavailable(body["message"].as_str().unwrap_or_default()));
        }
        if body["details"]["causes"][0]["reason"] == OVERLOADED_CAUSE {
            return Err(status::from_error(&status::overloaded("this client")));
        }
        let warnings = head.headers.get_all(http::header::WARNING).iter();
        Ok(Self {
            code: head.status.as_u16(),
            body,
            warnings: warnings.map(|value| warning_text(value.as_bytes())).collect(),
        })
    }
}

impl Client {
    /// Sends a request to the Kubernetes API of any available server.
    ///
    /// # Errors
    /// Fails if no server is available. Any other status code is a response.
    pub async fn kubernetes(&self, request: KubernetesRequest<'_>) -> Result<KubernetesResponse, ApiError> {
        let send = |channel| async move { self.exchange(channel, request).await.map(Response::new) };
        self.pool.call(Idempotency::Idempotent, send).await
    }

    /// Returns a kubeconfig with the credentials that `config` selects and the first server that responds.
    ///
    /// # Errors
    /// Fails if the context is unreadable, no server is reachable, or the cluster rejects the credentials.
    pub async fn kubeconfig(&self, config: &Config, namespace: &str) -> Result<Value, ApiError> {
        let user = self.who_am_i().await?.user;
        let saved = Context::read(&config.read_dir_path()).ok().map(|saved| saved.cluster);
        let cluster = saved.filter(|name| !name.is_empty());
        let cluster = cluster.unwrap_or_else(|| "gantry".to_string());
        let mut ca = ("certificate-authority-data", BASE64_STANDARD.encode(config.ca_pem()?));
        let credentials = match context::access_token()? {
            Some(secret) => json!({"token": secret.to_string()}),
            None if session::Target::read(config).is_some() => {
                let dir = session::absolute_dir(config)?;
                let dir = dir.to_str().ok_or_else(|| {
                    ApiError::invalid("context", "has a path that is not UTF-8, as a kubeconfig requires")
                })?;
                ca = ("certificate-authority", format!("{dir}/{}", session::CA_FILE));
                json!({"tokenFile": format!("{dir}/{}", session::TOKEN_FILE)})
            }
            None => {
                let (identity, _) = Context::load(config)?;
                json!({
                    "client-certificate-data": BASE64_STANDARD.encode(&identity.cert_pem),
                    "client-key-data": BASE64_STANDARD.encode(&identity.key_pem),
                })
            }
        };
        let (ca_key, ca_value) = ca;
        let server = json!({
            "server": format!("https://{}", self.reachable_server().await?),
            // Every server's certificate has this name, whichever address leads to it.
            "tls-server-name": SERVER_NAME,
            (ca_key): ca_value,
        });
        let name = format!("{user}@{cluster}");
        Ok(json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": name,
            "contexts": [{"name": name, "context": {"cluster": cluster, "user": name, "namespace": namespace}}],
            "clusters": [{"name": cluster, "cluster": server}],
            "users": [{"name": name, "user": credentials}],
        }))
    }

    /// Returns the address of the first server that responds, for a client that cannot fail over.
    ///
    /// # Errors
    /// Fails if none does.
    pub async fn reachable_server(&self) -> Result<String, ApiError> {
        let addresses = self.pool.addresses();
        for address in addresses.iter() {
            let probe = self.exchange(self.pool.channel(address), KubernetesRequest::Get("/version"));
            if let Ok(Ok(KubernetesResponse { code: 200, body, .. })) = tokio::time::timeout(PROBE_TIMEOUT, probe).await
                && body.is_object()
            {
                return Ok(address.clone());
            }
        }
        let reason = "no server serves the Kubernetes API";
        Err(ApiError::unavailable(addresses.join(", "), reason).hint("upgrade the servers"))
    }

    async fn exchange(&self, channel: Channel, request: KubernetesRequest<'_>) -> Result<KubernetesResponse, Status> {
        let response = self.bearer.attach(channel).oneshot(request.into_http()?).await;
        let response = response.map_err(|error| Status::from_error(error.into()))?;
        KubernetesResponse::read(response.map(Body::new)).await
    }
}

/// Returns the text of a header such as `299 - "text"` (RFC 7234, section 5.5).
fn warning_text(header: &[u8]) -> String {
    let header = String::from_utf8_lossy(header);
    let quoted = header.find('"').map(|start| &header[start..]);
    let text = quoted.and_then(|quoted| serde_json::from_str(quoted).ok());
    text.unwrap_or_else(|| header.to_string())
}
