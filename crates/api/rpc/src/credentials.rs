//! This process's identity, replaceable while connections are open.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use gantry_model::ApiError;
use gantry_pki::Identity;
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::{Mutex, MutexGuard, watch};

use crate::Revocations;
use crate::tls::{self, CredentialsError};

/// The active identity, shared by all listeners and clients. A replacement applies to all clones.
#[derive(Clone)]
pub struct Credentials {
    inner: Arc<Inner>,
}

struct Inner {
    active: ArcSwap<Active>,
    replacements: watch::Sender<u64>,
    revocations: Revocations,
    /// Held from reading the identity until its successor is active, so that an update never overwrites a later one.
    updating: Mutex<()>,
    writer: OnceLock<Writer>,
}

type Writer = Box<dyn Fn(&Identity) -> Result<(), ApiError> + Send + Sync>;

struct Active {
    identity: Arc<Identity>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Credentials({:?})", self.identity())
    }
}

impl Active {
    fn new(identity: Identity) -> Result<Self, CredentialsError> {
        Ok(Self {
            server: Arc::new(tls::server_config(&identity)?),
            client: Arc::new(tls::client_config(&identity)?),
            identity: Arc::new(identity),
        })
    }
}

impl Credentials {
    /// Creates credentials for both incoming and outgoing connections.
    ///
    /// # Errors
    /// Fails if the key, certificate and CA do not form a usable identity.
    pub fn new(identity: Identity) -> Result<Self, CredentialsError> {
        Ok(Self {
            inner: Arc::new(Inner {
                active: ArcSwap::from_pointee(Active::new(identity)?),
                replacements: watch::Sender::new(0),
                revocations: Revocations::default(),
                updating: Mutex::default(),
                writer: OnceLock::new(),
            }),
        })
    }

    /// Uses a new identity for all future connections; existing ones are closed within a minute.
    ///
    /// # Errors
    /// As for [`Credentials::new`]; the current identity then stays active.
    pub fn replace(&self, identity: Identity) -> Result<(), CredentialsError> {
        self.inner.active.store(Arc::new(Active::new(identity)?));
        self.inner.replacements.send_modify(|count| *count += 1);
        Ok(())
    }

    /// Returns the active identity.
    #[must_use]
    pub fn identity(&self) -> Arc<Identity> {
        self.inner.active.load().identity.clone()
    }

    /// Returns the identities that connections with these credentials reject.
    #[must_use]
    pub fn revocations(&self) -> &Revocations {
        &self.inner.revocations
    }

    /// Makes renewals store the identity with a blocking `writer` instead of [`Identity::save`]. Only the first call has an effect.
    pub fn set_writer(&self, writer: impl Fn(&Identity) -> Result<(), ApiError> + Send + Sync + 'static) {
        self.inner.writer.get_or_init(|| Box::new(writer));
    }

    /// Stores an identity. Blocking.
    pub(crate) fn save(&self, identity: &Identity, dir: &Path) -> Result<(), ApiError> {
        match self.inner.writer.get() {
            Some(writer) => writer(identity),
            None => Ok(identity.save(dir)?),
        }
    }

    pub(crate) async fn lock(&self) -> MutexGuard<'_, ()> {
        self.inner.updating.lock().await
    }

    pub(crate) fn server_config(&self) -> Arc<ServerConfig> {
        self.inner.active.load().server.clone()
    }

    pub(crate) fn client_config(&self) -> Arc<ClientConfig> {
        self.inner.active.load().client.clone()
    }

    /// Returns a receiver of the replacement count.
    pub(crate) fn replacements(&self) -> watch::Receiver<u64> {
        self.inner.replacements.subscribe()
    }
}
