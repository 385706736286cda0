//! Request handling: routing, authentication, authorization and dispatch.

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use axum::routing::any;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gantry_model::object::RegistryAction;
use serde_json::{Value, json};

use crate::backend::{Backend, Repository};
use crate::exchange::{RequestContext, empty, json_response};
use crate::path::Resource;
use crate::{Code, Login, RegistryError, blobs, lists, manifests, token, uploads};

/// Lets old clients distinguish a registry from any other web server at this path.
const API_VERSION: HeaderName = HeaderName::from_static("docker-distribution-api-version");

/// The registry's routes, below `/v2`.
pub fn router<B: Backend>(backend: B) -> Router {
    Router::new()
        .route("/v2", any(serve::<B>))
        .route("/v2/", any(serve::<B>))
        .route("/v2/{*rest}", any(serve::<B>))
        .with_state(backend)
}

async fn serve<B: Backend>(State(backend): State<B>, request: Request) -> Response {
    let head = request.method() == Method::HEAD;
    let host = host(&request);
    let backend = backend.for_request(request.extensions());
    let mut response = match handle(&backend, request).await {
        Ok(response) => response,
        Err(failure) => error_response(&failure, &host),
    };
    if head {
        // Keep `Content-Length`, which describes the corresponding GET response.
        *response.body_mut() = Body::empty();
    }
    let version = HeaderValue::from_static("registry/2.0");
    response.headers_mut().insert(API_VERSION, version);
    response
}

/// An error, with the token scope that the request requires.
pub(crate) struct Failure {
    error: RegistryError,
    scope: Option<String>,
}

impl From<RegistryError> for Failure {
    fn from(error: RegistryError) -> Self {
        Self { error, scope: None }
    }
}

async fn handle<B: Backend>(backend: &B, request: Request) -> Result<Response, Failure> {
    let (parts, body) = request.into_parts();
    let resource = Resource::parse(parts.uri.path());
    let query: Vec<(String, String)> = url::form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes())
        .into_owned()
        .collect();
    let required = resource
        .as_ref()
        .ok()
        .and_then(|resource| resource.required_access(&parts.method));
    let scope = required.map(|(repository, action)| scope(repository, action));
    let login = login(&parts.headers);
    let certified = backend.certificate_access(&parts.extensions);
    let is_bearer = certified.is_none() && matches!(login, Some(Login::Bearer(_)));
    let access = match (certified, login) {
        (Some(access), _) => Some(access),
        // A bearer token that could renew itself would never expire.
        (None, _) if is_bearer && matches!(resource, Ok(Resource::Token)) => None,
        (None, Some(login)) => backend.login(login).await?,
        (None, None) => None,
    };
    let unauthenticated = || Failure {
        error: RegistryError::new(
            Code::Unauthorized,
            "log in with a token from `gantry registry token create` as the password",
        ),
        scope: scope.clone(),
    };
    let access = access.ok_or_else(unauthenticated)?;
    if let Some((repository, action)) = required
        && !access.allows(&repository.familiar, action)
    {
        let message = format!("token lacks {action} permission for {}", repository.familiar);
        // The bearer token may just have too narrow a scope, so challenge the client again.
        let code = if is_bearer { Code::Unauthorized } else { Code::Denied };
        return Err(Failure {
            error: RegistryError::new(code, message),
            scope,
        });
    }
    let context = RequestContext {
        method: parts.method,
        headers: parts.headers,
        query,
        access,
    };
    Ok(dispatch(backend, resource?, context, body).await?)
}

async fn dispatch<B: Backend>(
    backend: &B,
    resource: Resource,
    context: RequestContext,
    body: Body,
) -> Result<Response, RegistryError> {
    let method = context.method.clone();
    match (resource, method.as_str()) {
        (Resource::Base, "GET" | "HEAD") => Ok(json_response(StatusCode::OK, &json!({}))),
        (Resource::Token, "GET") => token::issue(backend, &context).await,
        (Resource::Catalog, "GET" | "HEAD") => lists::catalog(backend, &context).await,
        (Resource::Tags(repository), "GET" | "HEAD") => lists::tags(backend, &context, &repository).await,
        (Resource::Referrers(repository, digest), "GET" | "HEAD") => {
            lists::referrers(backend, &context, &repository, digest).await
        }
        (Resource::Manifest(repository, target), "GET" | "HEAD") => manifests::get(backend, &repository, &target).await,
        (Resource::Manifest(repository, target), "PUT") => {
            manifests::put(backend, (context, body), &repository, &target).await
        }
        (Resource::Manifest(repository, target), "DELETE") => {
            backend.delete_manifest(&repository, &target).await?;
            Ok(empty(StatusCode::ACCEPTED))
        }
        (Resource::Blob(repository, digest), "GET" | "HEAD") => {
            blobs::get(backend, &context, &repository, digest).await
        }
        (Resource::Blob(repository, digest), "DELETE") => {
            backend.delete_blob(&repository, digest).await?;
            Ok(empty(StatusCode::ACCEPTED))
        }
        (Resource::Uploads(repository), "POST") => uploads::begin(backend, (context, body), &repository).await,
        (Resource::Upload(repository, upload), "GET" | "HEAD") => uploads::status(backend, &repository, &upload).await,
        (Resource::Upload(repository, upload), "PATCH") => {
            uploads::patch(backend, (context, body), &repository, &upload).await
        }
        (Resource::Upload(repository, upload), "PUT") => {
            uploads::finish(backend, (context, body), &repository, &upload).await
        }
        (Resource::Upload(repository, upload), "DELETE") => {
            backend.cancel_upload(&repository, &upload).await?;
            Ok(empty(StatusCode::NO_CONTENT))
        }
        (_, method) => Err(RegistryError::new(
            Code::Unsupported,
            format!("method {method} is not allowed for this resource"),
        )),
    }
}

/// Returns the host that the client addressed, for URLs that point back to this registry.
fn host(request: &Request) -> String {
    let authority = request.uri().authority().map(|authority| authority.to_string());
    let header = || Some(request.headers().get(header::HOST)?.to_str().ok()?.to_string());
    let host = authority.or_else(header).unwrap_or_default();
    let is_host = host
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte));
    if is_host { host } else { String::new() }
}

/// Returns the unverified credential in the `Authorization` header.
#[must_use]
pub fn login(headers: &HeaderMap) -> Option<Login> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, rest) = value.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(Login::Bearer(rest.trim().to_string()));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let text = String::from_utf8(BASE64_STANDARD.decode(rest.trim()).ok()?).ok()?;
    let (user, password) = text.split_once(':')?;
    Some(Login::Basic {
        user: user.to_string(),
        password: password.to_string(),
    })
}

/// Formats a scope as clients request it from the token service.
fn scope(repository: &Repository, action: RegistryAction) -> String {
    let actions = match action {
        RegistryAction::Pull => "pull",
        RegistryAction::Push => "pull,push",
        RegistryAction::Delete => "delete",
    };
    format!("repository:{}:{actions}", repository.requested)
}

fn error_response(failure: &Failure, host: &str) -> Response {
    let RegistryError { code, message } = &failure.error;
    let errors = json!({ "errors": [{ "code": code.as_str(), "message": message, "detail": Value::Null }] });
    let mut response = json_response(code.status(), &errors);
    if *code == Code::Unauthorized {
        let scope = failure.scope.as_ref().map(|scope| format!(",scope=\"{scope}\""));
        let challenge = format!(
            "Bearer realm=\"https://{host}/v2/token\",service=\"{host}\"{}",
            scope.unwrap_or_default()
        );
        // Every part has been validated as printable.
        if let Ok(challenge) = HeaderValue::try_from(challenge) {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
    }
    response
}
