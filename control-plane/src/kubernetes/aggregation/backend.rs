//! Connections and requests to an aggregated API server, which authenticates this server as a front proxy.

use std::fmt::Display;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request as HttpRequest;
use futures::FutureExt;
use gantry_auth::GROUP_MASTERS;
use gantry_kube_objects::{Json, Status, decode};
use gantry_kube_translate::front_proxy::{HEADER_EXTRA, HEADER_GROUP, HEADER_UID, HEADER_USER};
use gantry_pki::FrontProxy;
use gantry_registry_client::InsecureVerifier;
use hyper::header::{ACCEPT, COOKIE, HeaderName, HeaderValue};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::context::Context;
use crate::kubernetes::proxy;
use crate::kubernetes::streams::Sessions;
use crate::replica_connection::Connection;
use crate::webhook_client::{connect_to_service, verifier};

/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a server may take for a request of the cluster itself, as for its list of resources in kube-apiserver.
const GET_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the response.
const GET_BYTES_MAX: usize = 4 << 20;

/// Returns a TLS connection to the server of an APIService, or 503.
pub async fn connect(context: &Context, service: &Value) -> Result<Box<dyn Connection>, Status> {
    let connected = timeout(CONNECT_TIMEOUT, open(context, service).boxed()).await;
    let connected = connected.unwrap_or_else(|_| Err(format!("no connection within {CONNECT_TIMEOUT:?}")));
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
            .zip(HeaderValue::try_from(value.text("")).ok());
        let (name, value) =
            header.ok_or_else(|| Status::bad_request(format!("the user has an invalid value for {name}")))?;
        headers.append(name, value);
    }
    Ok(())
}

/// Returns the `APIResourceList` of an APIService.
pub async fn resource_list(context: &Context, service: &Value) -> Result<Value, Status> {
    get(context, service, "system:kube-aggregator", "").await
}

/// Returns the document at a path below the API version of an APIService. The request has all permissions, and the name `user`.
pub async fn get(context: &Context, service: &Value, user: &str, rest: &str) -> Result<Value, Status> {
    let fetched = timeout(GET_TIMEOUT, fetch(context, service, user, rest).boxed()).await;
    fetched.unwrap_or_else(|_| Err(unavailable(service, format!("no response within {GET_TIMEOUT:?}"))))
}

async fn fetch(context: &Context, service: &Value, user: &str, rest: &str) -> Result<Value, Status> {
    let path = format!(
        "/apis/{}/{}{rest}",
        service.text("spec.group"),
        service.text("spec.version")
    );
    let request = hyper::Request::get(path.as_str()).header(ACCEPT, "application/json");
    let mut request = request
        .body(Body::empty())
        .map_err(|error| unavailable(service, error))?;
    let user = json!({"username": user, "groups": [GROUP_MASTERS]});
    prepare(&mut request, service, &user)?;
    let connection = connect(context, service).await?;
    // The connection ends when the response is dropped.
    let response = proxy::exchange(connection, request, &Sessions::default(), pending().boxed().shared()).await?;
    if !response.status().is_success() {
        return Err(unavailable(
            service,
            format!("{path} has the status {}", response.status()),
        ));
    }
    let body = axum::body::to_bytes(response.into_body(), GET_BYTES_MAX).await;
    let body = body.map_err(|error| unavailable(service, error))?;
    Ok(decode::json(&body)
        .map_err(|status| unavailable(service, status))?
        .value)
}

async fn open(context: &Context, service: &Value) -> Result<Box<dyn Connection>, String> {
    let connector = connector(context, service)?;
    let name = ServerName::try_from(host(service)).map_err(reason)?;
    let reference = service.at("spec.service");
    let port = u16::try_from(reference.integer("port").unwrap_or(443)).map_err(reason)?;
    let stream = connect_to_service(context, reference, port).await?;
    Ok(Box::new(connector.connect(name, stream).await.map_err(reason)?))
}

fn connector(context: &Context, service: &Value) -> Result<TlsConnector, String> {
    let state = context.raft.state();
    let identity = FrontProxy::derive(&context.cluster(&state).map_err(reason)?.root).map_err(reason)?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let trust: Arc<dyn ServerCertVerifier> = if service.is_true("spec.insecureSkipTLSVerify") {
        Arc::new(InsecureVerifier(Arc::clone(&provider)))
    } else {
        verifier(service.text("spec.caBundle"))?
    };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(reason)?
        .dangerous()
        .with_custom_certificate_verifier(trust)
        .with_client_auth_cert(vec![identity.certificate], identity.key.into());
    Ok(TlsConnector::from(Arc::new(config.map_err(reason)?)))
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

fn reason(error: impl Display) -> String {
    error.to_string()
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
