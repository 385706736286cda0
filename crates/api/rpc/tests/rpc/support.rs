//! Test certificates, and a server that responds with its caller's identity.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use gantry_env::{Env, System};
use gantry_model::object::Role;
use gantry_model::{ApiError, DurationMs, Timestamp};
use gantry_pki::{CertificateAuthority, Identity, Subject, Token, Validity};
use gantry_proto::api::enrollment_client::EnrollmentClient;
use gantry_proto::api::enrollment_server::{Enrollment, EnrollmentServer};
use gantry_proto::api::{EnrollReply, EnrollRequest, RenewRequest};
use gantry_rpc::{Channels, Credentials, Remote, RetryPolicy, WithLimits, require, serve, status};
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

pub const ID: &str = "0123456789abc";

pub fn ca() -> CertificateAuthority {
    CertificateAuthority::generate("test", &System).expect("generate CA")
}

pub fn subject(role: Role) -> Subject {
    Subject {
        role,
        id: ID.to_string(),
    }
}

pub fn identity(ca: &CertificateAuthority, role: Role) -> Identity {
    let validity = Validity::starting(System.now(), DurationMs::secs(3600));
    ca.issue(&subject(role), validity, &System).expect("an identity")
}

/// Returns an identity that expired a minute ago.
pub fn expired(ca: &CertificateAuthority, role: Role) -> Identity {
    let now = System.now();
    let validity = Validity {
        not_before: Timestamp(now.0 - 7_200_000),
        not_after: Timestamp(now.0 - 60_000),
    };
    ca.issue(&subject(role), validity, &System).expect("an identity")
}

pub fn credentials(ca: &CertificateAuthority, role: Role) -> Credentials {
    Credentials::new(identity(ca, role)).expect("usable credentials")
}

/// A timeout longer than any test should take.
pub const RETRY_POLICY: RetryPolicy = RetryPolicy {
    timeout: DurationMs::secs(30),
    on_retry: |_| (),
};

/// `Enroll` signs every request after failing a set number of times; `Renew` accepts only agents and returns the
/// caller's id.
pub struct TestEnrollment {
    pub ca: CertificateAuthority,
    pub unavailable_count: AtomicU32,
}

#[tonic::async_trait]
impl Enrollment for TestEnrollment {
    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollReply>, Status> {
        let decremented = self
            .unavailable_count
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        if decremented.is_ok() {
            let error = ApiError::unavailable("cluster", "is being initialised");
            return Err(status::from_error(&error));
        }
        let request = request.into_inner();
        let token: Token = request
            .token
            .parse()
            .map_err(|error| status::from_error(&ApiError::from(error)))?;
        let validity = Validity::starting(System.now(), DurationMs::secs(3600));
        let certificate = self.ca.sign(&request.csr_der, &subject(token.role), validity, &System);
        let certificate_pem = certificate.map_err(|error| status::from_error(&error.into()))?;
        Ok(Response::new(EnrollReply {
            id: ID.to_string(),
            role: gantry_proto::Convert::to_proto(&token.role),
            certificate_pem,
            ca_pem: self.ca.certificate_pem().to_string(),
            servers: vec!["10.0.0.1:7600".to_string()],
            cluster_name: request.name,
            key_policy: None,
        }))
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<EnrollReply>, Status> {
        let peer = require(&request, &[Role::Agent])?;
        Ok(Response::new(EnrollReply {
            id: peer.id,
            ..EnrollReply::default()
        }))
    }
}

pub struct Running {
    pub address: String,
    pub credentials: Credentials,
    _stop: DropGuard,
}

/// Serves with a certificate of `ca` until dropped.
pub async fn server(ca: &CertificateAuthority) -> Running {
    server_with(ca, identity(ca, Role::Server)).await
}

pub async fn server_with(ca: &CertificateAuthority, identity: Identity) -> Running {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    server_on(listener, ca, identity, 0)
}

/// Serves on `listener`; the first `unavailable_count` enrolments fail with a retryable error.
pub fn server_on(
    listener: TcpListener,
    ca: &CertificateAuthority,
    identity: Identity,
    unavailable_count: u32,
) -> Running {
    let address = listener.local_addr().expect("bound").to_string();
    let credentials = Credentials::new(identity).expect("usable credentials");
    let service = TestEnrollment {
        ca: CertificateAuthority::load(&ca.to_root()).expect("load CA"),
        unavailable_count: AtomicU32::new(unavailable_count),
    };
    let routes = Routes::new(EnrollmentServer::new(service).with_limits());
    let stop = CancellationToken::new();
    tokio::spawn(serve(listener, credentials.clone(), routes, stop.clone()));
    Running {
        address,
        credentials,
        _stop: stop.drop_guard(),
    }
}

pub fn client(address: &str, credentials: &Credentials) -> EnrollmentClient<Channel> {
    let channel = Channels::new(credentials.clone()).channel(address, Remote::AnyServer);
    EnrollmentClient::new(channel).with_limits()
}

/// Returns the id by which the server knows the client, or the user-facing error.
pub async fn whoami(client: &mut EnrollmentClient<Channel>) -> Result<String, ApiError> {
    client
        .renew(RenewRequest::default())
        .await
        .map(|reply| reply.into_inner().id)
        .map_err(|status| status::to_error(&status, "server"))
}

pub fn load_identity(dir: &Path) -> Identity {
    Identity::load(dir).expect("a saved identity")
}
