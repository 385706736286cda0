//! Decides which series a request selects and which nodes are called for them.
//!
//! **Invariant:** a query has the namespace of its request, for which the caller was authorized.

use std::collections::BTreeSet;

use gantry_model::object::{IngressNodes, Node, NodeStatus, Service};
use gantry_model::resource::Kind;
use gantry_model::{ApiError, Name, NodeId, ReplicaId};
use gantry_proto::api::{ResourceHistoryRequest, TrafficHistoryRequest};
use gantry_proto::internal::UsageQuery;
use gantry_state::State;

use super::NODES_MAX;
use crate::context::lookup;

/// Replicas that are visited to find the nodes of a selection in a large cluster.
const REPLICAS_MAX: usize = 1000;

/// The series and the nodes of one request.
#[derive(Debug, Default)]
pub(super) struct Selection {
    /// Without its times.
    pub(super) query: UsageQuery,
    /// The nodes to call; at most [`NODES_MAX`].
    pub(super) nodes: Vec<Node>,
    /// The number of nodes that may have a part of the sum.
    pub(super) total: usize,
    /// What is missing even if all of `nodes` respond.
    pub(super) gap: Option<String>,
}

impl Selection {
    pub(super) fn of_resources(state: &State, request: &ResourceHistoryRequest) -> Result<Self, ApiError> {
        if !request.node.is_empty() {
            if [&request.namespace, &request.service, &request.replica]
                .iter()
                .any(|field| !field.is_empty())
            {
                return Err(ApiError::invalid(
                    "node",
                    "cannot be combined with a namespace, service or replica",
                ));
            }
            return Ok(Self::among(
                vec![lookup::node(state, &request.node)?],
                UsageQuery::default(),
            ));
        }
        let (namespace, service) = resolve(state, &request.namespace, &request.service)?;
        let mut query = UsageQuery {
            namespace: request.namespace.clone(),
            replica: request.replica.clone(),
            revision: request.revision,
            ..UsageQuery::default()
        };
        let services: Vec<&Service> = match (&namespace, service) {
            (Some(namespace), Some(service)) => with_runs(state, namespace, service),
            (Some(namespace), None) => state.services_in(namespace).collect(),
            (None, _) => Vec::new(),
        };
        if let Some(service) = service {
            query.names = services.iter().map(|service| service.name.to_string()).collect();
            query
                .cron_jobs
                .extend(service.spec.cron.is_some().then(|| service.name.to_string()));
        } else if request.revision > 0 {
            return Err(ApiError::invalid("revision", "requires a service"));
        }
        if !request.replica.is_empty() {
            let id: ReplicaId = request
                .replica
                .parse()
                .map_err(|_| ApiError::invalid("replica", "is not a replica id"))?;
            service.ok_or_else(|| ApiError::invalid("replica", "requires a service"))?;
            let replica = state
                .replica(id)
                .filter(|replica| replica.namespace.as_str() == request.namespace);
            if let Some(replica) = replica {
                return Ok(Self::among(
                    replica.node.and_then(|id| state.node(id)).into_iter().collect(),
                    query,
                ));
            }
        }
        if namespace.is_none() || node_count(state) <= NODES_MAX {
            return Ok(Self::among(state.nodes().collect(), query));
        }
        Ok(Self::by_replicas(state, &services, query))
    }

    /// Returns `None` if no ingress rule leads to the selection.
    pub(super) fn of_traffic(state: &State, request: &TrafficHistoryRequest) -> Result<Option<Self>, ApiError> {
        let (namespace, service) = resolve(state, &request.namespace, &request.service)?;
        if service.is_none() && request.revision > 0 {
            return Err(ApiError::invalid("revision", "requires a service"));
        }
        let names = service
            .map(|service| routed_frontends(state, service))
            .unwrap_or_default();
        let has_rules = |service: &Service| !service.spec.ingress.is_empty();
        let is_routed = match (&namespace, service) {
            (_, Some(_)) => !names.is_empty(),
            (Some(namespace), None) => {
                let frontends = state.stored_claimants(Kind::Frontend, namespace).into_iter();
                let mut frontends = frontends.filter_map(|claimant| claimant.frontend());
                state.services_in(namespace).any(has_rules)
                    || frontends.any(|frontend| state.is_named_by_rule(frontend))
                    || !state.stored_claimants(Kind::Route, namespace).is_empty()
            }
            (None, None) => state.services().any(has_rules) || state.resources(Kind::Route).next().is_some(),
        };
        if !is_routed {
            return Ok(None);
        }
        let query = UsageQuery {
            is_traffic: true,
            namespace: request.namespace.clone(),
            names,
            revision: request.revision,
            ..UsageQuery::default()
        };
        let ingress_nodes = state
            .cluster()
            .map(|cluster| cluster.config.ingress_nodes)
            .unwrap_or_default();
        let mut nodes: Vec<&Node> = state.nodes().filter(|node| ingress_nodes.includes(node)).collect();
        // Nodes that an operator has labeled for the ingress are the most likely to have traffic.
        nodes.sort_by_cached_key(|node| !IngressNodes::Labeled.includes(node));
        Ok(Some(Self::among(nodes, query)))
    }

    /// Returns whether the cluster has too many nodes to call all that may have a part of the sum.
    pub(super) const fn is_limited(&self) -> bool {
        self.gap.is_some()
    }

    /// Selects the first nodes, preferring those that are ready.
    fn among(nodes: Vec<&Node>, query: UsageQuery) -> Self {
        let total = nodes.len();
        let with_status = |status: NodeStatus| nodes.iter().copied().filter(move |node| node.status == status);
        let preferred = with_status(NodeStatus::Ready).chain(with_status(NodeStatus::Down));
        Self {
            query,
            nodes: preferred.take(NODES_MAX).cloned().collect(),
            total,
            gap: (total > NODES_MAX).then(|| too_many(total)),
        }
    }

    /// Selects the nodes of the recorded replicas, including terminated ones.
    fn by_replicas(state: &State, services: &[&Service], query: UsageQuery) -> Self {
        let mut replicas = services.iter().flat_map(|service| state.replicas_of(service.id));
        let ids: BTreeSet<NodeId> = replicas
            .by_ref()
            .take(REPLICAS_MAX)
            .filter_map(|replica| replica.node)
            .collect();
        let mut selection = Self::among(ids.into_iter().filter_map(|id| state.node(id)).collect(), query);
        if replicas.next().is_some() {
            selection.total = node_count(state);
            selection.gap = Some(too_many(selection.total));
        }
        selection.gap.get_or_insert_with(|| {
            format!("removed replicas may be missing: with more than {NODES_MAX} nodes, only those of listed replicas are queried")
        });
        selection
    }
}

fn too_many(total: usize) -> String {
    format!("at most {NODES_MAX} of {total} nodes are queried; use Prometheus for complete sums")
}

fn node_count(state: &State) -> usize {
    let counts = state.counts();
    usize::try_from(counts.nodes_ready + counts.nodes_down).unwrap_or(usize::MAX)
}

/// Returns the namespace and the service of a request, each unless its field is empty.
fn resolve<'a>(
    state: &'a State,
    namespace: &str,
    service: &str,
) -> Result<(Option<Name>, Option<&'a Service>), ApiError> {
    match (namespace, service) {
        ("", "") => Ok((None, None)),
        ("", _) => Err(ApiError::invalid("service", "requires a namespace")),
        (_, "") => Ok((Some(lookup::name(namespace, "namespace")?), None)),
        (_, _) => {
            let namespace = lookup::name(namespace, "namespace")?;
            let name = lookup::name(service, "service")?;
            let missing = || ApiError::not_found(format!("service {namespace}/{name}"), "not found");
            let service = state.service_named(&namespace, &name).ok_or_else(missing)?;
            Ok((Some(namespace), Some(service)))
        }
    }
}

/// Returns a service and, for a cron job, its runs.
fn with_runs<'a>(state: &'a State, namespace: &'a Name, service: &'a Service) -> Vec<&'a Service> {
    let mut services = vec![service];
    if service.spec.cron.is_some() {
        services.extend(state.services_in(namespace).filter(|run| run.owner == Some(service.id)));
    }
    services
}

/// Returns the names of the frontends through which the ingress reaches a service.
fn routed_frontends(state: &State, service: &Service) -> Vec<String> {
    let frontends = state
        .frontend(service.id)
        .into_iter()
        .chain(state.frontends_selecting(service.id));
    let routed = frontends.filter(|frontend| gantry_leader::dispatch::has_ingress_rules(state, *frontend));
    routed.map(|frontend| frontend.name.to_string()).collect()
}
