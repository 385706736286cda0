//! The services and replicas that a namespace's socket shows, at one moment. Nothing here performs I/O.

mod containers;
mod events;
#[cfg(test)]
pub(crate) mod sample;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::container::Container;
use gantry_model::object::{Replica, RevisionRecord, Service};
use gantry_model::spec::ServiceSpec;
use gantry_model::{Name, ReplicaId, ServiceId};
use gantry_proto::{Convert, api};
use hyper::StatusCode;
use prost::Message;
use tokio::task::JoinSet;

use crate::budget::{Budget, Reservation};
use crate::error::{Error, Result};

/// Messages take about this multiple of their encoded size.
const DECODED_FACTOR: usize = 3;

/// What a container or task takes apart from its spec.
const ITEM_BYTES: usize = 2 << 10;

/// One message of `Cluster.WatchWorkloads`.
#[derive(Default)]
pub(crate) struct Workloads {
    pub(crate) services: BTreeMap<ServiceId, Service>,
    pub(crate) replicas: Vec<Replica>,
    specs: BTreeMap<(ServiceId, u32), Arc<ServiceSpec>>,
    /// The size of what one replica of a revision is rendered as.
    sizes: BTreeMap<(ServiceId, u32), usize>,
    /// What the images that replace those of its revision add to the size of a replica.
    changed_sizes: BTreeMap<ReplicaId, usize>,
    reservation: Option<Reservation>,
    /// The long-running containers of the replicas that have a node, by their id.
    pub(crate) members: BTreeMap<ReplicaId, Member>,
}

/// A container of a replica.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) container: Container,
    pub(crate) namespace: Name,
    pub(crate) service: Name,
    pub(crate) replica: ReplicaId,
    /// Its name in the replica, unless it is the first.
    pub(crate) sidecar: Option<Name>,
}

/// What a socket remembers between requests. Traefik follows each list with a request for every item.
#[derive(Default)]
pub(crate) struct Recent {
    pub(crate) workloads: Option<Arc<Workloads>>,
    /// The monotonic time at which they were requested; `None` if they are known to have changed since.
    pub(crate) requested_at_us: Option<u64>,
    /// Those of the last list of containers, and the monotonic time until which a stream of events starts at them.
    pub(crate) listed: Option<(Arc<Workloads>, u64)>,
    /// Whether `hold` began with them.
    pub(crate) is_held: bool,
    /// Keeps the stream open that makes drains wait for a proxy's next poll.
    pub(crate) hold: JoinSet<()>,
    /// Each stream that follows the changes has a clone.
    pub(crate) followers: Arc<()>,
}

impl Workloads {
    /// Fails if the budget has no room for them. Each container has a copy of its spec. `viewer` is the replica that has the socket.
    pub(crate) fn decode(mut message: api::Workloads, viewer: Option<ReplicaId>, budget: &Budget) -> Result<Self> {
        let mut reservation = budget.reserve(DECODED_FACTOR * message.encoded_len())?;
        let mut workloads = Self::default();
        for service in std::mem::take(&mut message.services) {
            let service = Service::from_proto(service)?;
            workloads.services.insert(service.id, service);
        }
        for revision in std::mem::take(&mut message.revisions) {
            let encoded = revision.encoded_len();
            let revision = RevisionRecord::from_proto(revision)?;
            let containers = revision.spec.template.long_running();
            let images = containers.map(|container| message.images.get(container.spec.image_digest.as_ref()?));
            let items = images.map(|image| ITEM_BYTES + image.map_or(0, Message::encoded_len));
            let size = encoded + items.sum::<usize>();
            workloads.sizes.insert((revision.service, revision.number), size);
            workloads
                .specs
                .insert((revision.service, revision.number), revision.spec);
        }
        for replica in std::mem::take(&mut message.replicas) {
            let replica = Replica::from_proto(replica)?;
            let digests = replica.metadata().changes.replaced_digests();
            for image in digests.filter_map(|digest| message.images.get(digest)) {
                *workloads.changed_sizes.entry(replica.id).or_default() += image.encoded_len();
            }
            workloads.replicas.push(replica);
        }
        let placed = workloads.replicas.iter().filter(|replica| replica.node.is_some());
        reservation.merge(budget.reserve(workloads.size_of(placed))?);
        workloads.reservation = Some(reservation);
        workloads.members = containers::members(&workloads, &message, viewer);
        Ok(workloads)
    }

    /// Returns about how many bytes they take.
    pub(crate) fn size(&self) -> usize {
        self.reservation.as_ref().map_or(0, Reservation::num_permits)
    }

    /// Returns about how many bytes these replicas take as containers or tasks.
    pub(crate) fn size_of<'a>(&self, replicas: impl Iterator<Item = &'a Replica>) -> usize {
        replicas
            .flat_map(|replica| {
                [
                    self.sizes.get(&(replica.service, replica.revision)),
                    self.changed_sizes.get(&replica.id),
                ]
            })
            .flatten()
            .sum()
    }

    /// Returns the service of a replica, and its effective spec.
    pub(crate) fn parents(&self, replica: &Replica) -> Option<(&Service, Cow<'_, ServiceSpec>)> {
        let spec = self.specs.get(&(replica.service, replica.revision))?;
        Some((self.services.get(&replica.service)?, replica.effective_spec(spec)))
    }

    /// Returns the container with a name or a prefix of its id. An alias in `namespace`, such as a `container_name`, is a name too.
    pub(crate) fn find(&self, namespace: &Name, name: &str) -> Result<&Member> {
        let name = name.trim_start_matches('/');
        let by_id = ReplicaId::from_hex(name).and_then(|id| self.members.get(&id));
        let has_name = |member: &Member| member.container.name == name;
        let has_alias = |member: &Member| member.namespace == *namespace && member.has_alias(name);
        let has_prefix = |member: &Member| !name.is_empty() && member.container.id.has_prefix(name);
        if let Some(member) = by_id {
            return Ok(member);
        }
        let rules: [&dyn Fn(&Member) -> bool; 3] = [&has_name, &has_alias, &has_prefix];
        for is_match in rules {
            let mut matches = self.members.values().filter(|member| is_match(member));
            match (matches.next(), matches.next()) {
                (Some(member), None) => return Ok(member),
                (Some(_), Some(_)) => {
                    return Err(Error::invalid(format!("multiple containers match {name}: use the id")));
                }
                (None, _) => {}
            }
        }
        Err(Error::new(StatusCode::NOT_FOUND, format!("No such container: {name}")))
    }
}

impl Member {
    /// Returns its name in calls of the engine: `NAMESPACE/ID` or `NAMESPACE/ID/CONTAINER`.
    pub(crate) fn target(&self) -> String {
        match &self.sidecar {
            Some(name) => format!("{}/{}/{name}", self.namespace, self.replica),
            None => format!("{}/{}", self.namespace, self.replica),
        }
    }

    fn has_alias(&self, name: &str) -> bool {
        let memberships = self.container.spec.network.memberships().iter();
        let mut aliases = memberships.flat_map(|membership| &membership.aliases);
        aliases.any(|alias| alias.as_str() == name)
    }
}
