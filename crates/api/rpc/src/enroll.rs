//! The client side of enrolment, which exchanges a join token for a certificate.

use gantry_env::System;
use gantry_model::object::KeyPolicy;
use gantry_model::{ApiError, ErrorCode};
use gantry_pki::{CaDigest, Identity, KeyRequest, RetrySecret, Token};
use gantry_proto::api::enrollment_client::EnrollmentClient;
use gantry_proto::api::{EnrollReply, EnrollRequest};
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
    /// For a server: how to encrypt its files.
    pub key_policy: Option<KeyPolicy>,
}

/// Returns a channel to the server at `address` that presents no certificate and accepts only a server of the pinned
/// CA.
///
/// # Errors
/// Fails if the cryptographic library rejects its own defaults.
pub fn enroll_channel(address: &str, ca_digest: CaDigest) -> Result<Channel, ApiError> {
    connect::pinned(address, ca_digest).map_err(|error| {
        let reason = format!("failed to set up TLS: {error}");
        ApiError::internal("this client", reason)
    })
}

/// Enrols with a token at the first reachable server; `name` is the host name or a user-chosen name. Retries all
/// servers while none is reachable, or while their cluster has no leader or is not yet initialised.
///
/// # Errors
/// Fails if the token is malformed or rejected, the servers belong to another cluster, or the retry deadline passes.
pub async fn enroll(servers: &[String], token: &str, name: &str, policy: RetryPolicy) -> Result<Enrolled, ApiError> {
    enroll_with_secret(servers, token, name, &RetrySecret::generate(&System), policy).await
}

/// Like [`enroll`], for a caller that keeps `secret`, so that it can repeat the join with a single-use token after a restart.
///
/// # Errors
/// See [`enroll`].
pub async fn enroll_with_secret(
    servers: &[String],
    token: &str,
    name: &str,
    secret: &RetrySecret,
    policy: RetryPolicy,
) -> Result<Enrolled, ApiError> {
    let key = KeyRequest::generate()?;
    let request = EnrollRequest {
        token: token.to_string(),
        csr_der: key.csr_der.clone().into(),
        name: name.to_string(),
        retry_secret: secret.as_bytes().to_vec().into(),
        ..EnrollRequest::default()
    };
    let reply = send(servers, request, policy).await?;
    let key_policy = match reply.key_policy {
        Some(policy) => Some(KeyPolicy {
            generation: policy.generation,
            unlock_key: policy.unlock_key.as_deref().map(str::parse).transpose()?,
        }),
        None => None,
    };
    Ok(Enrolled {
        key_policy,
        identity: key.into_identity(&reply.certificate_pem, &reply.ca_pem)?,
        servers: reply.servers,
        cluster_name: reply.cluster_name,
    })
}

/// Gets a CSR signed under the ID of an agent whose certificate is no longer valid. Retries like [`enroll`].
///
/// # Errors
/// As [`enroll`], and if the node was removed.
pub async fn enroll_again(
    servers: &[String],
    token: &str,
    previous: &Identity,
    csr_der: Vec<u8>,
) -> Result<EnrollReply, ApiError> {
    let request = EnrollRequest {
        token: token.to_string(),
        previous_certificate_pem: previous.cert_pem.clone(),
        previous_key_proof: previous.endorse(&csr_der)?.into(),
        csr_der: csr_der.into(),
        ..EnrollRequest::default()
    };
    send(servers, request, RetryPolicy::DAEMON).await
}

async fn send(servers: &[String], mut request: EnrollRequest, policy: RetryPolicy) -> Result<EnrollReply, ApiError> {
    let token: Token = request.token.parse().map_err(ApiError::from)?;
    request.token = token.to_string();
    policy
        .retry(
            |error| error.code == ErrorCode::Unavailable || crate::status::is_overloaded(error),
            || enroll_once(servers, &token, &request),
        )
        .await
}

/// Tries each server once. The result is final unless it is [`ErrorCode::Unavailable`].
async fn enroll_once(servers: &[String], token: &Token, request: &EnrollRequest) -> Result<EnrollReply, ApiError> {
    let mut last =
        ApiError::invalid("join", "no server address was given").hint("specify the address of any server as HOST:PORT");
    let mut not_ready = None;
    for address in servers {
        match enroll_at(address, token, request).await {
            Err(EnrollFailure::NotReady(error)) => not_ready = Some(error),
            Err(EnrollFailure::Transient(error)) => last = error,
            Err(EnrollFailure::OtherCluster(error)) if last.code != ErrorCode::Unavailable => last = error,
            Err(EnrollFailure::OtherCluster(_)) => {}
            Err(EnrollFailure::Permanent(error)) => return Err(error),
            Ok(reply) => return Ok(reply),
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
    fn from(error: ApiError) -> Self {
        match error.code {
            // The outcome of a write that has timed out is unknown, and repeating the request is safe.
            ErrorCode::Unavailable | ErrorCode::Timeout => Self::Transient(ApiError {
                code: ErrorCode::Unavailable,
                ..error
            }),
            ErrorCode::Invalid
            | ErrorCode::NotFound
            | ErrorCode::Conflict
            | ErrorCode::AlreadyExists
            | ErrorCode::Denied
            | ErrorCode::Exhausted
            | ErrorCode::Internal => Self::Permanent(error),
        }
    }
}

fn classify_failure(status: &Status, object: &str) -> EnrollFailure {
    let error = status::to_error(status, object);
    if error.code == ErrorCode::Unavailable && status::is_from_peer(status) {
        return EnrollFailure::NotReady(error);
    }
    if !status::is_foreign_ca(status) {
        return EnrollFailure::from(error);
    }
    let error = ApiError::denied(error.object, error.reason).hint(
        "check the address; if it is correct, the token belongs to another cluster or predates a CA rotation: \
         create one for this cluster with `gantry cluster token create`",
    );
    EnrollFailure::OtherCluster(error)
}

async fn enroll_at(address: &str, token: &Token, request: &EnrollRequest) -> Result<EnrollReply, EnrollFailure> {
    let mut client = EnrollmentClient::new(enroll_channel(address, token.ca_digest)?).with_limits();
    let object = Remote::AnyServer.object(address);
    let reply = tokio::time::timeout(CALL_TIMEOUT, client.enroll(request.clone()))
        .await
        .map_err(|_| ApiError::unavailable(object.as_str(), "no response to the join request"))?
        .map_err(|status| classify_failure(&status, &object))?
        .into_inner();
    if CaDigest::from_pem(&reply.ca_pem).map_err(ApiError::from)? != token.ca_digest {
        let reason = "responded with a CA that does not match the token";
        return Err(ApiError::denied(object, reason).into());
    }
    Ok(reply)
}
