//! Which nodes build, import and store images.
//!
//! An image and the work on it belong to the namespace in its name, `gantry.local/NAMESPACE/…`, and otherwise to [`Tenant::SHARED`].
//!
//! **Invariant:** only a node that the owner [may use](Tenant::may_use) is chosen. The exception is a cluster whose nodes are all
//! reserved, where shared images have no other place.
//! Out of scope: the node that pulls for a service (`tasks::pulls`), and which nodes may fetch an image (`image_access`).
//!
//! # Example
//!
//! Alpha is the oldest node and reserved for `bank`, beta is not reserved, and gamma is tainted.
//!
//! - `bank` builds on alpha, and `shop` and admins on beta.
//! - An editor of `shop` may name neither alpha nor gamma. An admin may name gamma, and for a shared image also alpha.
//! - Copies of a shared image go to beta and gamma. Once `bank` runs the image, alpha may have one too.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{Availability, Node, NodeStatus, Release};
use gantry_model::resource::{Kind, image_namespace};
use gantry_model::spec::{ServiceSpec, Taint, TaintEffect};
use gantry_model::{ApiError, Name};
use gantry_scheduler::Tenant;
use gantry_state::State;

/// Returns the namespace that a normalized tag or repository is private to.
#[must_use]
pub fn owner_of(name: &str) -> Option<Name> {
    Name::new(image_namespace(name)?).ok()
}

/// Iterates over the ready nodes that may store the images of a tenant.
pub fn storage_nodes<'a>(state: &'a State, tenant: Tenant<'_>) -> impl Iterator<Item = &'a Node> {
    let is_unrestricted = tenant == Tenant::SHARED && state.nodes().all(Node::is_reserved);
    let ready = state.nodes().filter(|node| node.status == NodeStatus::Ready);
    ready.filter(move |node| is_unrestricted || tenant.may_use(node))
}

/// Returns the node that builds, pulls and imports for a user who names none: the oldest that can, preferably one that is
/// [trusted](Node::is_trusted_for_images) or reserved for the tenant. The cache is local to a node, so on another one a build of
/// unchanged files would yield a new image, which replaces the replicas that use it.
#[must_use]
pub fn default_builder<'a>(state: &'a State, tenant: Tenant<'_>) -> Option<&'a Node> {
    storage_nodes(state, tenant).min_by_key(|node| {
        // `false` sorts first, and an earlier criterion outweighs all later ones.
        (
            !node.is_trusted_for_images(),
            node.has_disk_pressure(),
            node.availability == Availability::Drain,
            node.availability == Availability::Pause,
            !tenant.has_reserved(node),
            repelling_taint(node, tenant).is_some(),
            node.joined_at,
            node.id,
        )
    })
}

/// Returns a taint that keeps the builds of a tenant away. A build has no tolerations, so a reservation stands in for them.
fn repelling_taint(node: &Node, tenant: Tenant<'_>) -> Option<Taint> {
    let mut taints = node.taints().into_iter();
    taints.find(|taint| taint.effect >= TaintEffect::NoSchedule && !tenant.has_reserved(node))
}

/// A build, pull or import that a user asks for.
#[derive(Debug, Clone, Copy)]
pub struct ImageWork<'a> {
    /// The owner of the image.
    pub tenant: Tenant<'a>,
    /// Whether the user may `use hostaccess`, and so could run anything on any node.
    pub has_host_access: bool,
}

impl ImageWork<'_> {
    /// Returns the node for a user who names none.
    ///
    /// # Errors
    /// `ErrorCode::Unavailable` if the tenant may use no ready node.
    pub fn default_node(self, state: &State) -> Result<&Node, ApiError> {
        default_builder(state, self.tenant).ok_or_else(|| self.tenant.no_ready_node("to build on or import to"))
    }

    /// Checks a node that the user has named. Naming the [default one](Self::default_node) is always allowed.
    ///
    /// # Errors
    /// `ErrorCode::Denied` if the tenant may not use the node, and without host access also if it is cordoned, drained or tainted.
    pub fn check_named(self, state: &State, node: &Node) -> Result<(), ApiError> {
        let is_default = default_builder(state, self.tenant).is_some_and(|builder| builder.id == node.id);
        if is_default || (self.has_host_access && self.tenant == Tenant::SHARED) {
            return Ok(());
        }
        self.tenant.require(node)?;
        let reason = match (node.availability, repelling_taint(node, self.tenant)) {
            _ if self.has_host_access => return Ok(()),
            (Availability::Active, None) => return Ok(()),
            (Availability::Active, Some(taint)) => format!("has the taint {taint}"),
            (Availability::Pause, _) => "is cordoned".to_string(),
            (Availability::Drain, _) => "is drained".to_string(),
        };
        Err(ApiError::denied(format!("node {}", node.name), reason).hint("omit --node, or name another node"))
    }
}

/// The namespaces that have a name for each image or use it. `None` stands for a shared name.
#[derive(Debug)]
pub struct ImageOwners<'a> {
    state: &'a State,
    by_digest: BTreeMap<String, BTreeSet<Option<Name>>>,
    are_all_nodes_reserved: bool,
}

impl<'a> ImageOwners<'a> {
    /// Finds the owners of all images. That reads every revision, so it is skipped while all namespaces may use all nodes.
    #[must_use]
    pub fn of(state: &'a State) -> Self {
        let mut owners = Self {
            state,
            by_digest: BTreeMap::new(),
            are_all_nodes_reserved: state.nodes().all(Node::is_reserved),
        };
        if state.nodes().any(Node::is_reserved) || state.isolated_namespaces().next().is_some() {
            owners.add_names();
            owners.add_uses();
        }
        owners
    }

    /// Returns where an image may have copies. Without owners of its own, it has those of `root`, for whose sake it is retained.
    #[must_use]
    pub fn copy_targets(&self, digest: &str, root: &str) -> CopyTargets<'_> {
        let tenants = match self.by_digest.get(digest).or_else(|| self.by_digest.get(root)) {
            Some(owners) => Vec::from_iter(owners.iter().map(|owner| Tenant::of_owner(self.state, owner.as_ref()))),
            None => vec![Tenant::SHARED],
        };
        CopyTargets {
            is_unrestricted: self.are_all_nodes_reserved && tenants.contains(&Tenant::SHARED),
            tenants,
        }
    }

    fn add_names(&mut self) {
        let state = self.state;
        for tag in state.tags() {
            self.add(&tag.digest, owner_of(&tag.reference).as_ref());
        }
        for link in state.registry_manifests() {
            self.add(&link.digest.to_string(), owner_of(&link.repository).as_ref());
        }
    }

    fn add_uses(&mut self) {
        let state = self.state;
        let mut namespaces = BTreeSet::from_iter(
            state
                .resources(Kind::Namespace)
                .map(|namespace| &namespace.metadata.name),
        );
        for service in state.services() {
            namespaces.insert(&service.namespace);
            self.add_spec(&service.spec, &service.namespace);
            for revision in state.revisions_of(service.id) {
                self.add_spec(&revision.spec, &service.namespace);
            }
            for digest in service.pull.images.iter().filter_map(|image| image.digest.as_ref()) {
                self.add(digest, Some(&service.namespace));
            }
        }
        for namespace in namespaces {
            for (_, spec) in state.releases(namespace).flat_map(Release::specs) {
                self.add_spec(spec, namespace);
            }
        }
    }

    fn add_spec(&mut self, spec: &ServiceSpec, namespace: &Name) {
        for digest in spec.containers().flat_map(|container| container.image_digests()) {
            self.add(digest, Some(namespace));
        }
    }

    /// Adds an owner to an image, and to those that it lists if it is an index.
    fn add(&mut self, digest: &str, owner: Option<&Name>) {
        let owners = self.by_digest.entry(digest.to_string()).or_default();
        if !owners.insert(owner.cloned()) {
            return;
        }
        for member in self.state.members_of([digest]) {
            let owners = self.by_digest.entry(member.to_string()).or_default();
            owners.insert(owner.cloned());
        }
    }
}

/// The nodes that may store copies of one image: those that any of its owners may use.
#[derive(Debug)]
pub struct CopyTargets<'a> {
    tenants: Vec<Tenant<'a>>,
    is_unrestricted: bool,
}

impl CopyTargets<'_> {
    /// Returns whether the node is one of them.
    #[must_use]
    pub fn includes(&self, node: &Node) -> bool {
        self.is_unrestricted || self.tenants.iter().any(|tenant| tenant.may_use(node))
    }
}

#[cfg(test)]
mod tests {
    use gantry_model::net::Ipv4Net;
    use gantry_model::object::NodeFacts;
    use gantry_model::{NodeId, Timestamp};
    use gantry_state::{Op, Transaction};

    use super::*;

    const RESERVED: &str = "gantry.reserved-for/bank=true";
    const TAINTED: &str = "gantry.taint.dedicated=no_schedule";

    /// Returns a cluster whose nodes `n1`, `n2`, … have these labels, or are paused.
    fn cluster(nodes: &[&[&str]]) -> State {
        let pool: Ipv4Net = "10.128.0.0/10".parse().unwrap();
        let mut ops = Vec::new();
        for (number, settings) in (1..).zip(nodes) {
            let labels = settings.iter().filter_map(|setting| setting.split_once('='));
            ops.push(Op::put(Node {
                id: NodeId(number),
                name: format!("n{number}"),
                address: format!("192.0.2.{number}:7601"),
                subnet: pool.subnet(24, number).unwrap(),
                labels: labels.map(|(key, value)| (key.into(), value.into())).collect(),
                availability: match settings.contains(&"paused") {
                    true => Availability::Pause,
                    false => Availability::Active,
                },
                status: NodeStatus::Ready,
                status_since: Timestamp(0),
                facts: NodeFacts::default(),
                metadata: Default::default(),
                joined_at: Timestamp(number),
                keeps_volumes: false,
                ingress_draining_since: None,
            }));
        }
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), ops));
        state
    }

    /// Returns the default node, and then those that may be named. An empty namespace stands for a shared image.
    fn choices(state: &State, namespace: &str, has_host_access: bool) -> String {
        let owner = Name::new(namespace).ok();
        let tenant = Tenant::of_owner(state, owner.as_ref());
        let work = ImageWork {
            tenant,
            has_host_access,
        };
        let named = state.nodes().filter(|node| work.check_named(state, node).is_ok());
        let names = Vec::from_iter(named.map(|node| node.name.as_str())).join(" ");
        let default = work.default_node(state).map_or("none", |node| node.name.as_str());
        format!("{default}: {names}")
    }

    #[test]
    fn naming_a_node_gets_an_editor_past_no_reservation_taint_or_pause() {
        let state = cluster(&[&[TAINTED], &["paused"], &[], &[RESERVED, TAINTED], &[]]);
        assert_eq!(choices(&state, "shop", false), "n3: n3 n5");
        assert_eq!(choices(&state, "", false), "n3: n3 n5");
        assert_eq!(choices(&state, "bank", false), "n4: n3 n4 n5");
        assert_eq!(choices(&state, "shop", true), "n3: n1 n2 n3 n5");
        assert_eq!(choices(&state, "", true), "n3: n1 n2 n3 n4 n5");
    }

    #[test]
    fn a_tainted_node_is_a_last_resort_but_a_reserved_one_only_for_shared_images() {
        assert_eq!(choices(&cluster(&[&[RESERVED], &[TAINTED]]), "shop", false), "n2: n2");
        let state = cluster(&[&[RESERVED, "gantry.images.trusted=true"]]);
        assert_eq!(choices(&state, "shop", true), "none: ");
        assert_eq!(choices(&state, "", true), "n1: n1");
    }
}
