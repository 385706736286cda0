//! The backends of a rule: the weighted choice among them, and the endpoints that each stands for.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use gantry_model::assignment::{Endpoint, FrontendAssignment};
use gantry_model::spec::{Protocol, RuleSource, SecretRef, UpstreamProtocol, WeightedBackend};
use gantry_model::{ReplicaId, ServiceId};

use crate::backend_tls::{BackendTls, BackendTlsError};
use crate::budget::Account;
use crate::edits::{HeaderEdits, HeaderError};
use crate::snapshot::{IngressSnapshot, external_name};
use crate::stats::RouteStats;
use crate::upstream::Address;

/// What a rule depends on besides its spec and its secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Setting {
    pub(crate) source: RuleSource,
    /// The open requests of the namespace.
    pub(crate) account: Account,
    /// The service that has the rule, unless a route has it.
    pub(crate) service: Option<ServiceId>,
    /// Whether a gateway serves the rule.
    pub(crate) is_attached: bool,
    pub(crate) transport: Protocol,
    /// The gateway's certificate for backends with TLS.
    pub(crate) client_certificate: Option<SecretRef>,
}

/// A backend of a rule, or of its mirrors or authentication.
pub(crate) struct Backend {
    /// `None` if the reference is invalid.
    pub(crate) destination: Option<Arc<Destination>>,
    /// Why the node cannot use a valid reference.
    pub(crate) error: Option<Box<BackendTlsError>>,
    /// The `NAMESPACE/NAME` of the reference, or else of the route.
    pub(crate) name: String,
    pub(crate) weight: u32,
    pub(crate) request_headers: HeaderEdits,
    pub(crate) response_headers: HeaderEdits,
    pub(crate) stats: Arc<RouteStats>,
}

/// A port of a frontend, and how to connect to it. Rules with equal destinations share their load balancer.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Destination {
    pub(crate) frontend: ServiceId,
    port: Port,
    hostname: Option<String>,
    pub(crate) protocol: UpstreamProtocol,
    pub(crate) tls: Option<Arc<BackendTls>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Port {
    /// A container port of the service with the rule at this index. Earlier revisions may have others.
    Own(u16, usize),
    Container(u16),
    /// A port of the frontend.
    Mapped(u16, Protocol),
}

impl Backend {
    /// Compiles a backend of the rule at `index`.
    pub(crate) fn new(
        spec: &WeightedBackend,
        setting: &Setting,
        index: usize,
        snapshot: &IngressSnapshot,
    ) -> Result<Self, HeaderError> {
        let resolved = spec.target.as_ref().and_then(|target| target.resolved.as_ref());
        let found = match resolved {
            Some(resolved) if resolved.is_direct => Some((resolved.frontend, Port::Container(resolved.port))),
            Some(resolved) => Some((resolved.frontend, Port::Mapped(resolved.port, setting.transport))),
            None => setting.service.zip(spec.own_port().map(|port| Port::Own(port, index))),
        };
        let client_certificate = setting.client_certificate.as_ref();
        let tls = |tls| BackendTls::new(tls, snapshot, client_certificate);
        // A backend whose TLS is unusable fails only its own share.
        let (tls, error) = match spec.tls.as_deref().map(tls).transpose() {
            Ok(tls) => (tls, None),
            Err(error) => (None, Some(Box::new(error))),
        };
        let destination = found.filter(|_| error.is_none()).map(|(frontend, port)| Destination {
            frontend,
            port,
            hostname: resolved.and_then(|resolved| resolved.hostname.clone()),
            protocol: spec.protocol,
            tls,
        });
        let mut backend = Self {
            destination: destination.map(Arc::new),
            error,
            weight: spec.weight,
            request_headers: HeaderEdits::new(&spec.request_headers)?,
            response_headers: HeaderEdits::new(&spec.response_headers)?,
            ..Self::invalid(&setting.source)
        };
        if let Some(target) = &spec.target
            && let Some(frontend) = &target.frontend
        {
            backend.name = format!("{}/{frontend}", target.namespace_or(&setting.source.namespace));
        }
        Ok(backend)
    }

    fn invalid(source: &RuleSource) -> Self {
        Self {
            destination: None,
            error: None,
            name: format!("{}/{}", source.namespace, source.name),
            weight: 1,
            request_headers: HeaderEdits::default(),
            response_headers: HeaderEdits::default(),
            stats: Arc::default(),
        }
    }
}

impl Destination {
    /// Returns where the frontend serves the destination, or `None` if it does not have the port. An external name has one address,
    /// of which only the port counts.
    pub(crate) fn addresses(&self, frontend: &FrontendAssignment) -> Option<Vec<Address>> {
        let mapping = match self.port {
            Port::Mapped(port, transport) if !frontend.vip_ports.is_empty() => {
                let mut mappings = frontend.vip_ports.iter();
                Some(mappings.find(|mapping| (mapping.port, mapping.protocol) == (port, transport))?)
            }
            Port::Own(..) | Port::Container(_) | Port::Mapped(..) => None,
        };
        let (Port::Own(port, _) | Port::Container(port) | Port::Mapped(port, _)) = self.port;
        if external_name(frontend).is_some() {
            let port = mapping.map_or(port, |mapping| mapping.target);
            return Some(vec![Address {
                replica: ReplicaId(frontend.id.0),
                address: SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)),
            }]);
        }
        let with_own_port = |endpoint: &Endpoint| {
            let Port::Own(_, rule) = self.port else {
                return Some(port);
            };
            let mut earlier = frontend.ingress.iter().flat_map(|ingress| &ingress.earlier);
            let own = earlier.find(|earlier| (earlier.rule, earlier.replica) == (rule, endpoint.replica));
            own.map_or(Some(port), |earlier| earlier.port)
        };
        let serving: Vec<(&Endpoint, u16)> = match mapping {
            Some(mapping) => frontend.mapped_backends(mapping).collect(),
            None => {
                let held = frontend.split().into_iter().flat_map(|split| &split.held);
                let endpoints = frontend.endpoints.iter().chain(held);
                endpoints
                    .filter_map(|endpoint| Some((endpoint, with_own_port(endpoint)?)))
                    .collect()
            }
        };
        let is_named = |replica: ReplicaId| {
            let mut hosts = frontend.hosts.iter();
            self.hostname.is_none() || hosts.any(|host| host.replica == replica && host.hostname == self.hostname)
        };
        let named = serving.into_iter().filter(|(endpoint, _)| is_named(endpoint.replica));
        let addresses = named.map(|(endpoint, port)| Address {
            replica: endpoint.replica,
            address: SocketAddr::from((endpoint.address, port)),
        });
        Some(addresses.collect())
    }
}

/// The backends with a weight. A rule without any has an invalid one.
pub(crate) struct Backends {
    all: Vec<Backend>,
    order: Order,
}

impl Backends {
    /// Takes over the counters of `previous` for the backends that remain.
    pub(crate) fn new(mut all: Vec<Backend>, source: &RuleSource, previous: Option<&Self>) -> Self {
        all.retain(|backend| backend.weight > 0);
        if all.is_empty() {
            all.push(Backend::invalid(source));
        }
        let mut known: Vec<&Backend> = previous.into_iter().flat_map(Self::all).collect();
        for backend in &mut all {
            if let Some(index) = known.iter().position(|known| known.name == backend.name) {
                backend.stats = Arc::clone(&known.remove(index).stats);
            }
        }
        let order = Order::new(all.iter().map(|backend| u64::from(backend.weight)).sum());
        Self { all, order }
    }

    pub(crate) fn all(&self) -> &[Backend] {
        &self.all
    }

    /// Returns the backend that counts the responses that the rule gives itself.
    pub(crate) fn first(&self) -> &Backend {
        &self.all[0]
    }

    /// Returns the backend for the next request or connection.
    pub(crate) fn next(&self) -> &Backend {
        if self.all.len() == 1 {
            return self.first();
        }
        self.at(self.order.next())
    }

    /// Returns the backend for the requests with this hash. It scales the upper half, so a small change of a weight moves few keys.
    pub(crate) fn for_hash(&self, hash: u64) -> &Backend {
        self.at(((hash >> 32) * self.order.total) >> 32)
    }

    /// Returns the backend for a number below the sum of the weights.
    fn at(&self, position: u64) -> &Backend {
        let mut end = 0;
        let chosen = self.all.iter().find(|backend| {
            end += u64::from(backend.weight);
            position < end
        });
        chosen.unwrap_or(self.first())
    }
}

/// Yields each number below a total once per round. Steps of the golden ratio spread any range of them evenly over the round, so that
/// few requests already have the right shares.
pub(crate) struct Order {
    total: u64,
    step: u64,
    count: AtomicU64,
}

impl Order {
    pub(crate) fn new(total: u64) -> Self {
        fn gcd(a: u64, b: u64) -> u64 {
            if b == 0 { a } else { gcd(b, a % b) }
        }
        let total = total.clamp(1, u32::MAX.into());
        let step = (total * 618_034 / 1_000_000..).find(|step| gcd(total, *step) == 1);
        Self {
            total,
            step: step.unwrap_or(1),
            count: AtomicU64::new(0),
        }
    }

    pub(crate) fn next(&self) -> u64 {
        self.count.fetch_add(1, Relaxed) % self.total * self.step % self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_is_exact_per_round_and_even_within_it() {
        for total in [1, 2, 3, 10, 100, 1024] {
            let order = Order::new(total);
            let mut round: Vec<u64> = (0..total).map(|_| order.next()).collect();
            round.sort_unstable();
            assert_eq!(round, Vec::from_iter(0..total));
        }
        let order = Order::new(1_000_000);
        let low = (0..100).filter(|_| order.next() < 300_000).count();
        assert!((28..=32).contains(&low), "{low}");
    }
}
