//! Interfaces from a build to its client and node. All calls block and may come from several threads.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;

use gantry_dockerfile::Platform;
use gantry_model::build::{BuildEvent, BuildLimits, RegistryAuth};
use gantry_model::{ApiError, Digest, ImageReference, Name};

use crate::listings::Listing;

/// The client side of a build.
pub trait Client: Send + Sync {
    /// Reports a progress event.
    fn event(&self, event: BuildEvent);

    /// Waits for and returns the entries of a context. The client may omit those outside `paths`, unless that is empty.
    ///
    /// # Errors
    /// Returns an error if the client disconnected or has no such context.
    fn entries(&self, context: &str, paths: &[String]) -> Result<Listing, ApiError>;

    /// Requests file contents and waits until all are in [`crate::Contents`].
    ///
    /// # Errors
    /// Returns an error if the client disconnected, or a file is unreadable or has changed.
    fn fetch(&self, digests: &[Digest]) -> Result<(), ApiError>;

    /// Returns a secret, or `None` if the client has none with this ID.
    ///
    /// # Errors
    /// Returns an error if the client disconnected.
    fn secret(&self, id: &str) -> Result<Option<Vec<u8>>, ApiError>;

    /// Whether the client forwards an SSH agent with this ID.
    fn has_ssh(&self, id: &str) -> bool;

    /// Forwards a connection from the container to the client's SSH agent. Returns immediately.
    fn ssh(&self, id: &str, connection: UnixStream);

    /// Sends the next chunk of the build output to the client.
    ///
    /// # Errors
    /// Returns an error if the client disconnected.
    fn output(&self, bytes: Vec<u8>) -> Result<(), ApiError>;

    /// Sends the next chunk of a cache export (a tar of an image layout) for a directory on the client.
    ///
    /// # Errors
    /// Returns an error if the client disconnected.
    fn cache(&self, dir: &str, bytes: Vec<u8>) -> Result<(), ApiError>;

    /// Checks that the client may use an image in `FROM`, `COPY --from` or a mount, before anything of it is read.
    ///
    /// # Errors
    /// Returns an error if it may not.
    fn admit_image(&self, _reference: &ImageReference, _digest: Digest) -> Result<(), ApiError> {
        Ok(())
    }
}

/// Provides base images from this node, other nodes or registries.
pub trait BaseImages: Send + Sync {
    /// Ensures that the image and all its layers are in the store, and returns its digest. `progress` receives a label,
    /// the current amount and the total.
    ///
    /// # Errors
    /// Returns an error if the image does not exist or is unavailable for the platform.
    fn ensure(&self, request: &BaseImageRequest<'_>, progress: &dyn Fn(&str, u64, u64)) -> Result<Digest, ApiError>;

    /// Pulls the latest version of a cache image or index from its registry and returns the digests of its images.
    ///
    /// # Errors
    /// Returns an error if it does not exist or the registry is unreachable.
    fn cache(&self, request: &CacheRequest<'_>) -> Result<Vec<Digest>, ApiError>;
}

/// A request for a registry cache.
#[derive(Debug, Clone, Copy)]
pub struct CacheRequest<'a> {
    /// The cache's image reference.
    pub reference: &'a ImageReference,
    /// The client's credentials by registry host.
    pub auth: &'a BTreeMap<String, RegistryAuth>,
    /// Whether root on the node requested the build.
    pub is_local: bool,
}

/// A request for an image that a build needs.
#[derive(Debug, Clone, Copy)]
pub struct BaseImageRequest<'a> {
    /// The image reference.
    pub reference: &'a ImageReference,
    /// The required platform.
    pub platform: &'a Platform,
    /// Resolve the reference at its origin even if the image is present locally.
    pub fresh: bool,
    /// The namespace that the build belongs to. It may use only that namespace's and shared images, and changes no name on the node.
    pub namespace: Option<&'a str>,
    /// The client's credentials by registry host.
    pub auth: &'a BTreeMap<String, RegistryAuth>,
    /// Whether root on the node requested the build.
    pub is_local: bool,
}

/// Provides networks for `RUN`.
pub trait Networks: Send + Sync {
    /// Creates a network namespace with the node's connectivity. It is deleted when the returned handle is dropped.
    /// `network` is the name or ID of the network that it joins instead of the default one. It allows only the connections that
    /// `limits` do.
    ///
    /// # Errors
    /// Returns an error if the namespace cannot be created.
    fn attach(&self, network: Option<&str>, limits: &BuildLimits) -> Result<Box<dyn NetworkAttachment>, ApiError>;

    /// Returns the node's `/etc/resolv.conf`, for `network=host`.
    fn resolv_conf(&self) -> Vec<u8> {
        // A node without the file has no DNS servers.
        std::fs::read("/etc/resolv.conf").unwrap_or_default()
    }
}

/// Provides the host IDs for user namespaces.
pub trait UserRanges: Send + Sync {
    /// Returns the IDs of an isolated namespace, or for `None` those that the node's programs have in all other builds.
    ///
    /// # Errors
    /// Returns an error if no range is available.
    fn range(&self, namespace: Option<&Name>) -> io::Result<gantry_runtime::UserIds>;
}

/// A network namespace for one `RUN`.
pub trait NetworkAttachment: Send + Debug {
    /// The namespace.
    fn network(&self) -> gantry_runtime::Network;

    /// Its addresses.
    fn addresses(&self) -> Vec<IpAddr>;

    /// The node's address as seen from the namespace, if it has one.
    fn gateway(&self) -> Option<IpAddr> {
        None
    }

    /// The content of `/etc/resolv.conf` in the namespace.
    fn resolv_conf(&self) -> Vec<u8>;
}

/// Maximum archive bytes per message.
const CHUNK_BYTES: usize = 256 << 10;

/// A writer that sends its data to the client in chunks.
pub(crate) struct Sink<'a> {
    client: &'a dyn Client,
    /// The cache export directory, or `None` for the build output.
    cache: Option<&'a str>,
    buffer: Vec<u8>,
}

impl<'a> Sink<'a> {
    pub(crate) fn new(client: &'a dyn Client, cache: Option<&'a str>) -> Self {
        Self {
            client,
            cache,
            buffer: Vec::with_capacity(CHUNK_BYTES),
        }
    }

    fn send_buffer(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let full = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        let sent = match self.cache {
            Some(dir) => self.client.cache(dir, full),
            None => self.client.output(full),
        };
        sent.map_err(|error| io::Error::new(io::ErrorKind::BrokenPipe, error.to_string()))
    }
}

impl Write for Sink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= CHUNK_BYTES {
            self.send_buffer()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.send_buffer()
    }
}
