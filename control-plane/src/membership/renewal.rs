//! Renews the server's certificate. A server has the CA key, so it signs the renewal itself, and needs no quorum if
//! the certificate has expired or is not valid yet.
//!
//! Also ensures that the certificate covers the names that registry clients use. A certificate issued at join time or
//! before an address change is replaced at startup.

use std::path::PathBuf;
use std::sync::Arc;

use gantry_env::Backoff;
use gantry_model::ApiError;
use gantry_model::object::Role;
use gantry_pki::Subject;
use gantry_proto::api::{EnrollReply, SyncTrustReply};
use gantry_rpc::Credentials;
use gantry_rpc::renewal::{Authority, RETRY_DELAY, follow_ca, renew_once};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::membership::enrollment::EnrollmentService;

/// Initial retry delay. A cluster that is being initialized briefly cannot issue certificates.
const INITIAL_BACKOFF: std::time::Duration = std::time::Duration::from_millis(500);

/// Settings for the server's certificate.
pub struct ServerCertificate {
    /// Directory in which the certificate is stored.
    pub dir: PathBuf,
    /// Names and addresses that the certificate must cover.
    pub hosts: Vec<String>,
}

/// The CA in this server's own process.
struct LocalAuthority {
    service: EnrollmentService,
    credentials: Credentials,
    hosts: Vec<String>,
}

#[tonic::async_trait]
impl Authority for LocalAuthority {
    async fn renew(&self, csr_der: Vec<u8>) -> Result<EnrollReply, ApiError> {
        let subject = Subject {
            role: Role::Server,
            id: self.credentials.identity().id.clone(),
        };
        self.service.certify(subject, &self.hosts, &csr_der).await
    }

    async fn sync(&self, issuer: String) -> Result<SyncTrustReply, ApiError> {
        let peer = self.credentials.identity().peer()?;
        self.service.sync_trust(&peer, &issuer).await
    }
}

/// Renews the certificate, and follows CA rotations, until `stop` is cancelled.
pub async fn renew_server(
    context: Arc<Context>,
    credentials: Credentials,
    certificate: ServerCertificate,
    stop: CancellationToken,
) {
    let env = context.env.clone();
    let dir = certificate.dir.clone();
    let authority = LocalAuthority {
        service: EnrollmentService::new(context.clone()),
        credentials: credentials.clone(),
        hosts: certificate.hosts.clone(),
    };
    tokio::select! {
        () = renew_when_due(context, credentials, certificate, stop) => {}
        () = follow_ca(&authority.credentials, &dir, &authority, env.as_ref()) => {}
    }
}

async fn renew_when_due(
    context: Arc<Context>,
    credentials: Credentials,
    certificate: ServerCertificate,
    stop: CancellationToken,
) {
    let env = context.env.clone();
    let hosts = certificate.hosts.clone();
    let own = credentials.clone();
    let renew = move |csr_der: Vec<u8>| {
        let service = EnrollmentService::new(context.clone());
        let subject = Subject {
            role: Role::Server,
            id: context.server.to_string(),
        };
        let hosts = hosts.clone();
        let is_valid = own
            .identity()
            .peer()
            .is_ok_and(|peer| peer.is_valid_at(context.env.now()));
        async move {
            if is_valid {
                return service.certify(subject, &hosts, &csr_der).await as Result<EnrollReply, ApiError>;
            }
            tracing::warn!("the server's certificate is not valid by this machine's clock; signing a new one");
            service.certify_locally(subject, &hosts, &csr_der)
        }
    };
    let mut backoff = Backoff::new(INITIAL_BACKOFF, RETRY_DELAY);
    while !covers_hosts(&credentials, &certificate.hosts) {
        match stop
            .run_until_cancelled(renew_once(&credentials, &certificate.dir, &renew))
            .await
        {
            None => return,
            Some(Ok(())) => {
                tracing::info!(
                    hosts = certificate.hosts.join(", "),
                    "reissued the server certificate for its advertised hosts"
                );
                break;
            }
            Some(Err(error)) => {
                tracing::debug!(%error, "failed to reissue the server certificate for its advertised hosts")
            }
        }
        let delay = backoff.next_delay(env.as_ref());
        if stop.run_until_cancelled(tokio::time::sleep(delay)).await.is_none() {
            return;
        }
    }
    gantry_rpc::renewal::run(credentials, &certificate.dir, renew, env.as_ref(), stop).await;
}

fn covers_hosts(credentials: &Credentials, hosts: &[String]) -> bool {
    let names = credentials.identity().names().unwrap_or_default();
    hosts.iter().all(|host| names.contains(host))
}
