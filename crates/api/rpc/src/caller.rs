//! Caller identity and authorization.

use std::net::SocketAddr;

use axum::response::{IntoResponse, Response};
use gantry_model::ApiError;
use gantry_model::object::Role;
use gantry_pki::Peer;
use hyper::StatusCode;
use hyper::header::CONTENT_TYPE;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use crate::Revocations;
use crate::ledger::Share;
use crate::status::{self, Rejection};

/// The only gRPC method that needs no certificate on a listener without an access layer.
const ENROLL_PATH: &str = "/gantry.api.v1.Enrollment/Enroll";

/// The remote end of a connection; included in every request's extensions.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The subject of the client certificate, verified against the CA; `None` if there was no certificate.
    pub peer: Option<Peer>,
    /// The caller's address.
    pub remote: SocketAddr,
    /// Cancelled when the connection closes.
    pub closed: CancellationToken,
    /// The memory that the request counts against.
    pub share: Share,
}

impl Caller {
    /// Returns the subject of the caller's certificate if it has one of the roles.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` without a certificate, `PERMISSION_DENIED` with another role; both include a hint.
    pub fn require(&self, roles: &[Role]) -> Result<&Peer, Status> {
        let peer = self.peer.as_ref().ok_or_else(status::no_certificate)?;
        if roles.contains(&peer.role) {
            return Ok(peer);
        }
        let allowed: Vec<&str> = roles.iter().map(|role| role.as_str()).collect();
        let reason = format!(
            "permission denied: requires a certificate with role {}",
            allowed.join(" or ")
        );
        let hint = match peer.role {
            Role::Admin | Role::User => "only cluster members may call this method",
            Role::Server | Role::Agent => {
                "use an admin identity: join with a token from `gantry cluster token create admin`"
            }
        };
        Err(status::from_error(&ApiError::denied(peer.object(), reason).hint(hint)))
    }

    /// Returns the response that rejects a request for `path`, or `None` if the request may be routed. Runs before the
    /// body is read. The registry itself checks the credentials of callers without a certificate, also before it reads
    /// a body.
    pub(crate) fn rejection(&self, path: &str, revocations: &Revocations, has_access_layer: bool) -> Option<Response> {
        let is_registry = crate::http::is_registry(path);
        match &self.peer {
            _ if has_access_layer && !is_registry => None,
            Some(peer) if !revocations.contains(&peer.id) => None,
            Some(peer) if is_registry => {
                let errors = serde_json::json!({"errors": [{"code": "DENIED", "message": revoked(peer).to_string()}]});
                let headers = [(CONTENT_TYPE, "application/json")];
                Some((StatusCode::FORBIDDEN, headers, errors.to_string()).into_response())
            }
            Some(peer) => Some(Rejection::Revoked.status(&revoked(peer)).into_http()),
            None if is_registry || path == ENROLL_PATH => None,
            None => Some(status::no_certificate().into_http()),
        }
    }

    /// Like [`Caller::rejection`], for a plain HTTP path.
    pub(crate) fn plain_rejection(&self, revocations: &Revocations) -> Option<Response> {
        let peer = self.peer.as_ref().filter(|peer| revocations.contains(&peer.id))?;
        Some((StatusCode::FORBIDDEN, format!("{}\n", revoked(peer))).into_response())
    }
}

fn revoked(peer: &Peer) -> ApiError {
    status::revoked(peer.role, &peer.id)
}

/// Returns the caller if it has one of the roles.
///
/// # Errors
/// As [`Caller::require`].
pub fn require<T>(request: &Request<T>, roles: &[Role]) -> Result<Peer, Status> {
    let caller = request.extensions().get::<Caller>();
    caller.ok_or_else(status::no_certificate)?.require(roles).cloned()
}
