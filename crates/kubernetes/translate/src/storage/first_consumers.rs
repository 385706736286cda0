//! Finds volumes for the claims of a pod that are bound only once its node is known, as the `VolumeBinding` plugin of kube-scheduler does.
//!
//! **Invariant:** the claims of a pod get their volumes for one node, in one transaction.
//! Out of scope: selecting the node (`gantry_reconcile::select_nodes`).

use gantry_kube_objects::{Json, ResourceType, Status};
use gantry_model::NodeId;
use gantry_model::object::Node;
use gantry_model::resource::ResourceKey;
use gantry_model::spec::ConstraintSet;
use gantry_scheduler::satisfies_any;
use gantry_state::State;
use serde_json::Value;

use super::{CLAIM, binding, capacity, class_of, mounts, pending, policies, static_of};
use crate::{ObjectKey, Write, document};

/// A claim that waits for its first pod.
struct WaitingClaim {
    claim: Value,
    /// The volumes that suit it, the best first, each with its nodes.
    candidates: Vec<(String, Vec<ConstraintSet>)>,
    /// The nodes on which its class can provision a volume, if it can at all.
    topologies: Option<Vec<ConstraintSet>>,
    /// The nodes with room for it, if its driver reports that.
    with_room: Option<Vec<ConstraintSet>>,
}

impl WaitingClaim {
    fn can_be_provisioned_on(&self, node: &Node) -> bool {
        self.topologies.as_ref().is_some_and(|sets| satisfies_any(node, sets))
            && self
                .with_room
                .as_ref()
                .is_none_or(|sets| !sets.is_empty() && satisfies_any(node, sets))
    }
}

/// Reads the claims, the smallest first; `None` if one no longer waits.
fn read(state: &State, volumes: &[Value], keys: &[ResourceKey]) -> Option<Vec<WaitingClaim>> {
    let mut claims = Vec::new();
    for key in keys {
        let claim = document::read(state, CLAIM, &key.namespace, &key.name)?;
        static_of(&claim).filter(|settings| settings.awaits_consumer)?;
        let located = |volume: &Value| Some((volume.text("metadata.name").to_string(), mounts::nodes(volume)?));
        let candidates = binding::candidates(volumes, &claim).filter_map(located).collect();
        let class = class_of(state, &claim);
        claims.push(WaitingClaim {
            candidates,
            topologies: mounts::topologies(&class).filter(|_| pending::can_provision(&class, &claim)),
            with_room: capacity::with_room(state, &class, &claim),
            claim,
        });
    }
    claims.sort_by_key(|waiting| policies::size_of_claim(&waiting.claim));
    Some(claims)
}

/// Returns a volume on the node for each claim, or `None` for one to be provisioned. Fails if a claim can get neither.
fn choose<'a>(claims: &'a [WaitingClaim], node: &Node) -> Option<Vec<Option<&'a str>>> {
    let mut chosen = Vec::new();
    for waiting in claims {
        let here = waiting
            .candidates
            .iter()
            .filter(|(_, nodes)| satisfies_any(node, nodes));
        let volume = here
            .map(|(name, _)| name.as_str())
            .find(|name| !chosen.contains(&Some(*name)));
        if volume.is_none() && !waiting.can_be_provisioned_on(node) {
            return None;
        }
        chosen.push(volume);
    }
    Some(chosen)
}

/// See [`gantry_reconcile::VolumeOffers`].
pub(crate) fn offers(state: &State, volumes: &[Value], keys: &[ResourceKey]) -> Vec<(NodeId, usize)> {
    let Some(claims) = read(state, volumes, keys) else {
        return Vec::new();
    };
    let offer = |node: &Node| Some((node.id, choose(&claims, node)?.iter().flatten().count()));
    state.nodes().filter_map(offer).collect()
}

/// Binds the claims of a pod to volumes of the node, and has the others provisioned there. Returns false if another pod was faster.
pub(crate) fn bind_on_node(write: &mut Write<'_>, keys: &[ResourceKey], node: NodeId) -> Result<bool, Status> {
    let state = write.state().clone();
    let Some((node, claims)) = state
        .node(node)
        .zip(read(&state, &binding::offered_volumes(&state), keys))
    else {
        return Ok(false);
    };
    let Some(chosen) = choose(&claims, node) else {
        return Ok(false);
    };
    for (waiting, name) in claims.iter().zip(chosen) {
        let mut claim = waiting.claim.clone();
        match name.map(|name| binding::offered_volume(&state, name)) {
            Some(Some(volume)) => binding::bind(write, &mut claim, volume)?,
            Some(None) => return Ok(false),
            None => claim.at_mut("metadata.annotations")[pending::SELECTED_NODE] = node.name.as_str().into(),
        }
        document::put(write, ResourceType::named(CLAIM), &claim)?;
        binding::sync_claim(write, &[], &ObjectKey::of(&claim))?;
    }
    Ok(true)
}
