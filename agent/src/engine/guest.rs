//! Attaches a build step to a network, as a container that is never stored.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use gantry_env::{FreshIds, System};
use gantry_model::ApiError;
use gantry_model::container::{BRIDGE, NetworkMembership, NetworkMode, RunSpec};

use super::record::Record;
use super::{Engine, networks};

/// The network namespace of a build step.
pub(crate) struct Guest {
    record: Record,
    pub(crate) namespace: PathBuf,
    pub(crate) gateway: Option<Ipv4Addr>,
    /// The content of its `/etc/resolv.conf`.
    pub(crate) resolv_conf: String,
}

impl Guest {
    /// Joins a network by name, a local one by ID, or else the default one.
    pub(crate) async fn attach(engine: &Engine, network: Option<&str>) -> Result<Self, ApiError> {
        let context = engine.context();
        let network = network.unwrap_or(BRIDGE);
        let name = {
            let local = &context.shared.dynamic_info.borrow().local_networks;
            // Anything shorter may be the name of another network.
            let by_id = local
                .iter()
                .find(|(_, local)| network.len() >= 12 && local.id.starts_with(network));
            by_id
                .filter(|_| !local.contains_key(network))
                .map_or(network, |(name, _)| name)
                .to_string()
        };
        let mut spec = RunSpec::new(Default::default());
        spec.network = NetworkMode::Own(vec![NetworkMembership::new(name)]);
        let id = System.replica_id();
        let record = Record {
            id,
            name: format!("build-{id}"),
            spec,
            image_digest: String::new(),
            image: Default::default(),
            command: Vec::new(),
            created_at: context.shared.clock.now(),
            addresses: Default::default(),
            ports: Vec::new(),
            lifecycle: Default::default(),
        };
        let mut guest = Self {
            record,
            namespace: PathBuf::new(),
            gateway: None,
            resolv_conf: String::new(),
        };
        let attachment = match networks::attach(context, &guest.record, &[]).await {
            Ok(attachment) => attachment.expect("the record has a network"),
            Err(error) => {
                guest.release(engine).await;
                return Err(error);
            }
        };
        guest.resolv_conf = networks::resolver_of(&guest.record, Some(&attachment));
        guest.record.addresses = attachment.addresses;
        guest.namespace = attachment.namespace;
        guest.gateway = attachment.gateway;
        Ok(guest)
    }

    /// Returns the destinations of the node's own routes, which a step reaches through the node.
    pub(crate) async fn routed_networks(engine: &Engine) -> Result<Vec<gantry_model::net::Ipv4Net>, ApiError> {
        engine.context().shared.drivers.network.routed_networks().await
    }

    /// Returns the subnet of the default network.
    pub(crate) async fn default_subnet(engine: &Engine) -> Result<gantry_model::net::Ipv4Net, ApiError> {
        let context = engine.context();
        Ok(context.bridge.ready(context.taken_subnets()).await?.subnet)
    }

    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        self.record.on_networks().map(|(_, address)| address).collect()
    }

    pub(crate) async fn release(&self, engine: &Engine) {
        if let Err(error) = networks::release(engine.context(), &self.record).await {
            tracing::warn!(%error, "failed to release the network of a build step; it remains until the agent restarts");
        }
    }
}
