//! Provides base images and the `RUN` network to builds. Called from the executor's threads.

use std::collections::BTreeMap;
use std::net::IpAddr;

use gantry_build::{BaseImageRequest, BaseImages, CacheRequest, NetworkAttachment, Networks};
use gantry_model::build::{BuildLimits, RegistryAuth};
use gantry_model::{ApiError, Digest};
use gantry_proto::Convert;
use gantry_proto::api::{ImportImageReply, PullImageRequest, TransferProgress};
use gantry_registry_client::Keychain;
use gantry_rpc::status::to_error;
use tokio::runtime::Handle;

use super::super::parse_reference;
use super::super::registry::Registries;
use crate::drivers::images::{Lookup, NodeImages};
use crate::engine::Engine;
use crate::engine::guest::Guest;

/// Resolves base images from the local store, other nodes, or their registry.
pub(super) struct BaseImageProvider {
    images: NodeImages,
    registries: Registries,
    runtime: Handle,
}

impl BaseImageProvider {
    pub(super) fn new(images: NodeImages, registries: Registries) -> Self {
        Self {
            images,
            registries,
            runtime: Handle::current(),
        }
    }

    fn registries(&self, is_local: bool) -> Registries {
        match is_local {
            true => self.registries.for_root(),
            false => self.registries.clone(),
        }
    }

    /// Finds a base image on this node. The builds of a namespace cannot, because only the cluster knows what they may use.
    fn find_local(&self, wanted: &BaseImageRequest<'_>) -> Option<Digest> {
        let store = self.images.store();
        let target = store.target(wanted.reference).filter(|_| wanted.namespace.is_none())?;
        store.for_platform(target, wanted.platform)
    }

    /// Fetches a base image from the cluster. A tag that must be fresh is left to its registry.
    fn fetch_from_cluster(&self, wanted: &BaseImageRequest<'_>) -> Result<Option<Digest>, ApiError> {
        let lookup = Lookup {
            reference: wanted.reference,
            namespace: wanted.namespace,
            prefers_registry: wanted.fresh && wanted.reference.digest().is_none(),
        };
        let images = self.images.for_namespace(wanted.namespace.unwrap_or_default());
        let target = self.runtime.block_on(images.pull_from_cluster(lookup))?;
        Ok(target.and_then(|target| self.images.store().for_platform(target, wanted.platform)))
    }

    /// Pulls an image and reports progress on the calling thread, which may block on the client, unlike the runtime's
    /// threads.
    fn pull(
        &self,
        registries: &Registries,
        (reference, platform, namespace): (&str, String, &str),
        auth: &BTreeMap<String, RegistryAuth>,
        progress: &dyn Fn(&str, u64, u64),
    ) -> Result<ImportImageReply, ApiError> {
        let object = format!("image {reference}");
        let request = PullImageRequest {
            reference: reference.to_string(),
            platform,
            registry_auth: auth.to_proto(),
            namespace: namespace.to_string(),
            ..PullImageRequest::default()
        };
        let stream = {
            let _runtime = self.runtime.enter();
            registries.pull(request)?
        };
        let mut steps = stream.into_inner();
        while let Some(step) = steps.blocking_recv() {
            let step: TransferProgress = step.map_err(|status| to_error(&status, &object))?;
            match step.result {
                Some(result) => return Ok(result),
                None => progress(&step.what, step.current, step.total),
            }
        }
        Err(ApiError::internal(object, "the transfer finished without a result"))
    }
}

impl BaseImages for BaseImageProvider {
    fn cache(&self, wanted: &CacheRequest<'_>) -> Result<Vec<Digest>, ApiError> {
        let store = self.images.store();
        let registries = self.registries(wanted.is_local);
        let keychain = Keychain::new(wanted.auth.clone());
        // A pull by tag would move this node's tag of that name.
        let reference = match self.runtime.block_on(registries.untagged(wanted.reference, &keychain)) {
            Ok(pinned) => pinned,
            Err(_) if let Some(local) = store.target(wanted.reference) => return Ok(store.images_below(local)),
            // Without a login, only a pull finds the images of the cluster.
            Err(_) => wanted.reference.to_string(),
        };
        let _ = self.pull(
            &registries,
            (&reference, "all".to_string(), ""),
            wanted.auth,
            &|_, _, _| {},
        )?;
        let target = store.target(&parse_reference(&reference)?);
        Ok(target.map(|target| store.images_below(target)).unwrap_or_default())
    }

    fn ensure(&self, wanted: &BaseImageRequest<'_>, progress: &dyn Fn(&str, u64, u64)) -> Result<Digest, ApiError> {
        let may_be_stale = wanted.fresh && wanted.reference.digest().is_none();
        if !may_be_stale && wanted.namespace.is_none() {
            self.runtime.block_on(self.images.follow_tag(wanted.reference))?;
        }
        if let Some(digest) = self.find_local(wanted).filter(|_| !may_be_stale) {
            self.runtime.block_on(self.images.complete(digest))?;
            return Ok(digest);
        }
        if let Some(digest) = self.fetch_from_cluster(wanted)? {
            return Ok(digest);
        }
        let registries = self.registries(wanted.is_local);
        let reference = if let Some(namespace) = wanted.namespace {
            let keychain = Keychain::new(wanted.auth.clone());
            let registries = registries.for_namespace(namespace);
            self.runtime
                .block_on(registries.untagged(wanted.reference, &keychain))?
        } else {
            wanted.reference.to_string()
        };
        let pulled = self.pull(
            &registries,
            (
                &reference,
                wanted.platform.to_string(),
                wanted.namespace.unwrap_or_default(),
            ),
            wanted.auth,
            progress,
        )?;
        let image = pulled.images.first().and_then(|image| image.digest.parse().ok());
        image.ok_or_else(|| {
            let object = format!("image {}", wanted.reference.familiar());
            ApiError::internal(object, "the pull returned no digest")
        })
    }
}

/// Attaches build steps to the standalone container network.
pub(super) struct LocalNetworks {
    engine: Engine,
    /// Knows the addresses of the cluster.
    dialer: gantry_dialer::Dialer,
    runtime: Handle,
}

impl LocalNetworks {
    pub(super) fn new(engine: &Engine, dialer: gantry_dialer::Dialer) -> Self {
        Self {
            engine: engine.clone(),
            dialer,
            runtime: Handle::current(),
        }
    }

    /// Restricts the connections of a step before it starts.
    fn restrict(&self, guest: &Guest, limits: &BuildLimits) -> Result<(), ApiError> {
        let unknown = |error: gantry_dialer::ConnectError| ApiError::unavailable("build network", error.to_string());
        let mut internal = self.dialer.internal_networks().map_err(unknown)?;
        internal.extend(self.runtime.block_on(Guest::routed_networks(&self.engine))?);
        let servers = guest
            .resolv_conf
            .lines()
            .filter_map(|line| line.strip_prefix("nameserver "));
        let resolvers: Vec<_> = servers.filter_map(|server| server.trim().parse().ok()).collect();
        let own = self.runtime.block_on(Guest::default_subnet(&self.engine))?;
        let rules = gantry_netplan::render_build_rules(limits, &internal, own, &resolvers);
        Ok(self
            .runtime
            .block_on(gantry_datapath::load_build_rules(&guest.namespace, rules))?)
    }
}

/// A network namespace that is released on drop.
struct Namespace {
    guest: Guest,
    engine: Engine,
    runtime: Handle,
}

impl std::fmt::Debug for Namespace {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Namespace({})", self.guest.namespace.display())
    }
}

impl Networks for LocalNetworks {
    fn attach(&self, network: Option<&str>, limits: &BuildLimits) -> Result<Box<dyn NetworkAttachment>, ApiError> {
        let attached = Namespace {
            guest: self.runtime.block_on(Guest::attach(&self.engine, network))?,
            engine: self.engine.clone(),
            runtime: self.runtime.clone(),
        };
        if limits.restricts_network() {
            self.restrict(&attached.guest, limits)?;
        }
        Ok(Box::new(attached))
    }
}

impl NetworkAttachment for Namespace {
    fn network(&self) -> gantry_runtime::Network {
        gantry_runtime::Network::Path(self.guest.namespace.clone())
    }

    fn addresses(&self) -> Vec<IpAddr> {
        self.guest.addresses()
    }

    fn gateway(&self) -> Option<IpAddr> {
        self.guest.gateway.map(IpAddr::from)
    }

    fn resolv_conf(&self) -> Vec<u8> {
        self.guest.resolv_conf.clone().into_bytes()
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.runtime.block_on(self.guest.release(&self.engine));
    }
}

/// Provides the node's ranges of user IDs.
pub(super) struct NodeUserRanges(pub(super) crate::drivers::containers::Containers);

impl gantry_build::UserRanges for NodeUserRanges {
    fn range(&self, namespace: Option<&gantry_model::Name>) -> std::io::Result<gantry_runtime::UserIds> {
        crate::drivers::Runtime::shared_user_ids(&self.0, namespace)
    }
}
