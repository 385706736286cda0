//! The client side of enrolment, which exchanges a join token for a certificate.

use gantry_model::{ApiError, ErrorCode};
use gantry_pki::{CaDigest, Identity, KeyRequest, Token};
use gantry_proto::api::EnrollRequest;
use gantry_proto::api::enrollment_client::EnrollmentClient;
use tonic::Status;
use tonic::transport::Channel;

use crate::limits::{CALL_TIMEOUT, WithLimits};
use crate::{Remote, RetryPolicy, connect, status};

/// The result of an enrolment.
#[derive(Debug)]
pub struct Enrolled {
    /// Key and certificates; the caller saves them.
    pub identity: Identity,
    /// Addresses of all servers, `host:port`.
    pub servers: Vec<String>,
    /// Name of the cluster.
    pub cluster_name: String,
}

/// Returns a channel to the server at `address` that presents no certificate and accepts only a server of the pinned
/// CA.
///
/// # Errors
/// Fails if the cryptographic library rejects its own defaults.
pub fn enroll_channel(address: &str, ca_digest: CaDigest) -> Result<Channel, ApiError> {
    connect::pinned(address, ca_digest).map_err(|error| {
        let reason = format!("failed to set up TLS: {error}");
        ApiError::new(ErrorCode::Internal, "this client", reason)
    })
}

/// Enrols with a token at the first reachable server; `name` is the host name or a user-chosen name. Retries all
/// servers while none is reachable, or while their cluster has no leader or is not yet initialised.
///
/// # Errors
/// Fails if the token is malformed or rejected, the servers belong to another cluster, or the retry deadline passes.
pub async fn enroll(servers: &[String], token: &str, name: &str, policy: RetryPolicy) -> Result<Enrolled, ApiError> {
    let token: Token = token.parse().map_err(ApiError::from)?;
    policy
        .retry(
            |problem| problem.code == ErrorCode::Unavailable,
            || enroll_once(servers, &token, name),
        )
        .await
}

/// Tries each server once. The result is final unless it is [`ErrorCode::Unavailable`].
async fn enroll_once(servers: &[String], token: &Token, name: &str) -> Result<Enrolled, ApiError> {
    let mut last = ApiError::new(ErrorCode::Invalid, "join", "no server address was given")
        .hint("specify the address of any server as HOST:PORT");
    let mut not_ready = None;
    for address in servers {
        match enroll_at(address, token, name).await {
            Err(EnrollFailure::NotReady(problem)) => not_ready = Some(problem),
            Err(EnrollFailure::Transient(problem)) => last = problem,
            Err(EnrollFailure::OtherCluster(problem)) if last.code != ErrorCode::Unavailable => last = problem,
            Err(EnrollFailure::OtherCluster(_)) => {}
            Err(EnrollFailure::Permanent(problem)) => return Err(problem),
            Ok(enrolled) => return Ok(enrolled),
        }
    }
    Err(not_ready.unwrap_or(last))
}

/// Why enrolment at one server failed.
enum EnrollFailure {
    /// The server is unreachable.
    Transient(ApiError),
    /// The server responded that its cluster is not ready, which explains more than the unreachable servers do.
    NotReady(ApiError),
    /// The server belongs to a different cluster than the token. Retrying will not help, but another address may.
    OtherCluster(ApiError),
    /// The right cluster rejected the request.
    Permanent(ApiError),
}

impl From<ApiError> for EnrollFailure {
    fn from(problem: ApiError) -> Self {
        match problem.code {
            ErrorCode::Unavailable => Self::Transient(problem),
            ErrorCode::Invalid
            | ErrorCode::NotFound
            | ErrorCode::Conflict
            | ErrorCode::AlreadyExists
            | ErrorCode::Denied
            | ErrorCode::Exhausted
            | ErrorCode::Timeout
            | ErrorCode::Internal => Self::Permanent(problem),
        }
    }
}

fn classify_failure(status: &Status, object: &str) -> EnrollFailure {
    let problem = status::to_error(status, object);
    if problem.code == ErrorCode::Unavailable && status::is_from_peer(status) {
        return EnrollFailure::NotReady(problem);
    }
    if !status::is_foreign_ca(status) {
        return EnrollFailure::from(problem);
    }
    let problem = ApiError::new(ErrorCode::Denied, problem.object, problem.reason).hint(
        "check the address; if it is correct, the token belongs to another cluster: create one for this cluster \
         with `gantry cluster token create`",
    );
    EnrollFailure::OtherCluster(problem)
}

async fn enroll_at(address: &str, token: &Token, name: &str) -> Result<Enrolled, EnrollFailure> {
    let request = KeyRequest::generate().map_err(ApiError::from)?;
    let mut client = EnrollmentClient::new(enroll_channel(address, token.ca_digest)?).with_limits();
    let object = Remote::AnyServer.object(address);
    let call = client.enroll(EnrollRequest {
        token: token.to_string(),
        csr_der: request.csr_der.clone().into(),
        name: name.to_string(),
    });
    let reply = tokio::time::timeout(CALL_TIMEOUT, call)
        .await
        .map_err(|_| {
            ApiError::new(
                ErrorCode::Unavailable,
                object.as_str(),
                "no response to the join request",
            )
        })?
        .map_err(|status| classify_failure(&status, &object))?
        .into_inner();
    let identity = request.into_identity(&reply.certificate_pem, &reply.ca_pem);
    let identity = identity.map_err(ApiError::from)?;
    if identity.ca_digest().map_err(ApiError::from)? != token.ca_digest {
        let reason = "responded with a CA that does not match the token";
        return Err(ApiError::new(ErrorCode::Denied, object, reason).into());
    }
    Ok(Enrolled {
        identity,
        servers: reply.servers,
        cluster_name: reply.cluster_name,
    })
}
