//! Connections and requests to an aggregated API server, which authenticates this server as a front proxy.

use std::fmt::Display;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request as HttpRequest;
use futures::FutureExt;
use gantry_auth::GROUP_MASTERS;
use gantry_dialer::InsecureVerifier;
use gantry_kube_objects::{Json, Status};
use gantry_kube_translate::front_proxy::{HEADER_EXTRA, HEADER_GROUP, HEADER_UID, HEADER_USER};
use gantry_pki::FrontProxy;
use hyper::header::{ACCEPT, CONTENT_TYPE, COOKIE, HeaderName, HeaderValue};
use hyper::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::agents::replica_connection::Connection;
use crate::api::kubernetes::proxy;
use crate::api::kubernetes::streams::Sessions;
use crate::context::{Context, TrustError};
use crate::operations::webhook_client::{EndpointError, connect_to_service, verifier};

/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a server may take for a request of this one, as for discovery in kube-apiserver.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// A request of this server, which has all permissions.
pub struct Query<'a> {
    pub method: Method,
    pub path: &'a str,
    pub user: &'a str,
    /// The header `Accept`.
    pub accepted: &'a str,
    /// Null for none.
    pub body: Value,
}

/// Returns a TLS connection to the server of an APIService, or 503.
pub async fn connect(context: &Context, service: &Value) -> Result<Box<dyn Connection>, Status> {
    let connected = timeout(CONNECT_TIMEOUT, open(context, service).boxed()).await;
    let connected = connected.unwrap_or(Err(BackendError::Timeout));
    connected.map_err(|why| unavailable(service, why))
}

/// Turns a request into that for the server, on behalf of `user`, which is a `UserInfo`.
pub fn prepare(http: &mut HttpRequest, service: &Value, user: &Value) -> Result<(), Status> {
    let path = http.uri().path_and_query().map(ToString::to_string).unwrap_or_default();
    proxy::prepare(http, &host(service), &path)?;
    let headers = http.headers_mut();
    let is_claim = |name: &&HeaderName| name.as_str().starts_with("x-remote-");
    let claims: Vec<HeaderName> = headers.keys().filter(is_claim).cloned().collect();
    for name in claims.into_iter().chain([COOKIE]) {
        headers.remove(name);
    }
    let mut identity = vec![(HEADER_USER.to_string(), &user["username"])];
    identity.extend(user.get("uid").map(|uid| (HEADER_UID.to_string(), uid)));
    identity.extend(
        user.items("groups")
            .iter()
            .map(|group| (HEADER_GROUP.to_string(), group)),
    );
    for (key, values) in user["extra"].as_object().into_iter().flatten() {
        let name = format!("{HEADER_EXTRA}{}", utf8_percent_encode(key, NON_ALPHANUMERIC));
        identity.extend(values.items("").iter().map(|value| (name.clone(), value)));
    }
    for (name, value) in identity {
        let header = HeaderName::try_from(name.as_str())
            .ok()
            .zip(HeaderValue::from_bytes(value.text("").as_bytes()).ok());
        let (name, value) =
            header.ok_or_else(|| Status::bad_request(format!("the user has an invalid value for {name}")))?;
        headers.append(name, value);
    }
    Ok(())
}

/// Returns the path of the API version of an APIService.
pub fn root(service: &Value) -> String {
    format!("/apis/{}/{}", service.text("spec.group"), service.text("spec.version"))
}

/// Returns the `APIResourceList` of an APIService.
pub async fn resource_list(context: &Context, service: &Value) -> Result<Value, Status> {
    document(context, service, &root(service)).await
}

/// Returns a discovery or OpenAPI document of the server of an APIService.
pub async fn document(context: &Context, service: &Value, path: &str) -> Result<Value, Status> {
    read(context, service, "system:kube-aggregator", path).await
}

/// Returns the document at a path below the API version of an APIService. The request has all permissions, and the name `user`.
pub async fn get(context: &Context, service: &Value, user: &str, rest: &str) -> Result<Value, Status> {
    read(context, service, user, &format!("{}{rest}", root(service))).await
}

async fn read(context: &Context, service: &Value, user: &str, path: &str) -> Result<Value, Status> {
    let query = Query {
        method: Method::GET,
        path,
        user,
        accepted: "application/json",
        body: Value::Null,
    };
    let sent = send(context, service, query).await;
    sent.map_err(|status| Status { code: 503, ..status })
}

/// Returns the body of a successful response. The error has the code 404 if the response has, and otherwise 503.
pub async fn send(context: &Context, service: &Value, query: Query<'_>) -> Result<Value, Status> {
    let sent = timeout(REQUEST_TIMEOUT, exchange(context, service, query).boxed()).await;
    sent.unwrap_or_else(|_| Err(unavailable(service, format!("no response within {REQUEST_TIMEOUT:?}"))))
}

async fn exchange(context: &Context, service: &Value, query: Query<'_>) -> Result<Value, Status> {
    let Query {
        method,
        path,
        user,
        accepted,
        body,
    } = query;
    let media_type = if method == Method::PATCH {
        "application/merge-patch+json"
    } else {
        "application/json"
    };
    let body = if body.is_null() {
        Body::empty()
    } else {
        Body::from(body.to_string())
    };
    let request = hyper::Request::builder().method(method).uri(path);
    let request = request
        .header(ACCEPT, accepted)
        .header(CONTENT_TYPE, media_type)
        .body(body);
    let mut request = request.map_err(|error| unavailable(service, error))?;
    prepare(
        &mut request,
        service,
        &json!({"username": user, "groups": [GROUP_MASTERS]}),
    )?;
    let connection = connect(context, service).await?;
    // The connection ends when the response is dropped.
    let response = proxy::exchange(connection, request, &Sessions::default(), pending().boxed().shared()).await?;
    let code = response.status();
    let body = axum::body::to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await;
    let body = body.map_err(|error| unavailable(service, error))?;
    let parsed = serde_json::from_slice::<Value>(&body);
    if code.is_success() {
        return parsed.map_err(|error| unavailable(service, error));
    }
    let why = format!(
        "{path} has the status {code} {:.512}",
        parsed.unwrap_or_default().text("message")
    );
    let mut status = unavailable(service, why.trim_end());
    if code == StatusCode::NOT_FOUND {
        status.code = 404;
    }
    Err(status)
}

/// Why there is no connection to the server of an APIService.
#[derive(Debug, thiserror::Error)]
enum BackendError {
    #[error("no connection within {CONNECT_TIMEOUT:?}")]
    Timeout,
    #[error(transparent)]
    InvalidName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error(transparent)]
    InvalidPort(#[from] std::num::TryFromIntError),
    #[error(transparent)]
    Cluster(#[from] gantry_model::ApiError),
    #[error(transparent)]
    ClientCertificate(#[from] gantry_pki::PkiError),
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error(transparent)]
    TlsConfig(#[from] rustls::Error),
    #[error(transparent)]
    Connect(#[from] EndpointError),
    #[error(transparent)]
    Handshake(#[from] std::io::Error),
}

async fn open(context: &Context, service: &Value) -> Result<Box<dyn Connection>, BackendError> {
    let connector = connector(context, service)?;
    let name = ServerName::try_from(host(service))?;
    let reference = service.at("spec.service");
    let port = u16::try_from(reference.integer("port").unwrap_or(443))?;
    let stream = connect_to_service(context, reference, port).await?;
    Ok(Box::new(connector.connect(name, stream).await?))
}

fn connector(context: &Context, service: &Value) -> Result<TlsConnector, BackendError> {
    let state = context.raft.state();
    let identity = FrontProxy::derive(&context.cluster(&state)?.root)?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let trust: Arc<dyn ServerCertVerifier> = if service.is_true("spec.insecureSkipTLSVerify") {
        Arc::new(InsecureVerifier(Arc::clone(&provider)))
    } else {
        verifier(service.text("spec.caBundle"))?
    };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(trust)
        .with_client_auth_cert(vec![identity.certificate], identity.key.into());
    Ok(TlsConnector::from(Arc::new(config?)))
}

fn host(service: &Value) -> String {
    format!(
        "{}.{}.svc",
        service.text("spec.service.name"),
        service.text("spec.service.namespace")
    )
}

fn unavailable(service: &Value, why: impl Display) -> Status {
    let message = format!(
        "failed to reach {} for the APIService {}: {why}",
        host(service),
        service.text("metadata.name")
    );
    Status::new(503, "ServiceUnavailable", message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_cannot_claim_an_identity() {
        let mut http = hyper::Request::get("https://api/apis/example.com/v1/things?watch=1")
            .header("authorization", "Bearer forged")
            .header("cookie", "forged")
            .header("x-remote-user", "forged")
            .header("x-remote-group", "forged")
            .header("x-remote-extra-scopes", "forged")
            .header("connection", "x-remote-user")
            .body(Body::empty())
            .unwrap();
        let user = json!({"username": "alice", "groups": ["a", "b"], "extra": {"a/b": ["c"]}});
        prepare(&mut http, &json!({}), &user).unwrap();
        let headers = http.headers();
        assert!(!format!("{headers:?}").contains("forged"), "{headers:?}");
        assert_eq!(headers["x-remote-user"], "alice");
        assert_eq!(headers.get_all("x-remote-group").iter().count(), 2);
        assert_eq!(headers["x-remote-extra-a%2fb"], "c");
        assert_eq!(http.uri(), "/apis/example.com/v1/things?watch=1");
    }
}
