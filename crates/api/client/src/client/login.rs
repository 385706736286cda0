//! Signs a context in and out. The servers talk to the provider and keep the session confirmed, so a client renews nothing.

use std::path::PathBuf;

use gantry_model::ApiError;
use gantry_pki::{AccessSecret, CaDigest, KeyRequest};
use gantry_proto::api::{CertifySessionRequest, Empty, FinishSignInReply};
use gantry_rpc::{Bearer, Channels, ServerPool};

use super::Client;
use crate::context::session::{self, Target};
use crate::context::{Config, Context};

impl Client {
    /// Creates a client without credentials that accepts only the servers of these roots.
    ///
    /// # Errors
    /// Fails if TLS cannot be configured.
    pub fn pinned(servers: Vec<String>, roots: &[CaDigest]) -> Result<Self, ApiError> {
        Ok(Self {
            pool: ServerPool::with_channels(servers, Channels::anonymous(roots)?),
            bearer: Bearer::default(),
            is_user: true,
        })
    }

    /// Makes a new session the credential of this client and of the context, whose absolute path it returns.
    ///
    /// # Errors
    /// Fails if the cluster issues no certificate, or the context cannot be written.
    pub async fn save_session(
        &mut self,
        config: &Config,
        target: &Target,
        reply: &FinishSignInReply,
    ) -> Result<PathBuf, ApiError> {
        let token = AccessSecret::parse(&reply.token);
        let token = token.ok_or_else(|| ApiError::internal("server", "has returned an invalid token"))?;
        self.bearer = Bearer::new(&token);
        let key = KeyRequest::generate()?;
        let request = CertifySessionRequest {
            csr_der: key.csr_der.clone().into(),
        };
        let certified = self.login().certify_session(&request).await?;
        let identity = key.into_identity(&certified.certificate_pem, &certified.ca_pem)?;
        let context = Context {
            cluster: reply.cluster_name.clone(),
            servers: reply.servers.clone(),
        };
        session::save(config, target, &context, &identity, &token)
    }

    /// Creates a client with the context's session, whatever token the environment has.
    ///
    /// # Errors
    /// Fails if the context is not signed in.
    pub fn with_session(config: &Config) -> Result<Self, ApiError> {
        let token = session::token(config)?;
        let (identity, servers) = Context::load(config)?;
        Ok(Self {
            bearer: Bearer::new(&token),
            ..Self::pinned(servers, &identity.roots()?)?
        })
    }

    /// Ends the context's session, and deletes its token.
    ///
    /// # Errors
    /// Fails if there is none. If the cluster is unavailable, the token is kept for another attempt.
    pub async fn sign_out(config: &Config) -> Result<(), ApiError> {
        let ended = Self::with_session(config)?.login().sign_out(&Empty {}).await;
        let hint = "the session may still be open; try again, or ask an admin to run `gantry sso revoke`";
        ended.map_err(|error| error.hint(hint))?;
        session::remove_token(config)
    }
}
