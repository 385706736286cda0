//! Deliberately injected bugs that verify the checker. Each violates a different invariant in a different component.

use gantry_model::ReplicaId;
use gantry_model::object::{Node, NodeStatus, Replica, StopCause, StopReason};
use gantry_model::phase::Desired;
use gantry_model::spec::Mode;
use gantry_state::{Key, Object, Op, Precondition, State, Transaction};

/// A bug that can be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// The leader treats every endpoint set as acknowledged immediately.
    AckEarly,
    /// A replica that should drain is stopped immediately.
    SkipDrain,
    /// The controller places every replica on the same node.
    Overbook,
    /// A deposed leader keeps running, and its writes have no term precondition.
    NoFence,
    /// One server applies different operations than the others.
    Diverge,
    /// An agent does not persist its replicas.
    Unsaved,
    /// A write is acknowledged to the client when it is only proposed.
    EarlyResponse,
    /// A restarted agent applies its saved routes although the kernel has newer ones.
    OldRoutes,
    /// A node status change overwrites the whole node record with a stale copy.
    StaleNode,
    /// A node gets a lease only through its session.
    NoLease,
    /// A node keeps running exclusive replicas without a lease.
    Unfenced,
    /// A rebooted machine immediately restores the routes that it had before.
    StaleBoot,
    /// Data locations are lost: neither volume records nor scaled-in replicas are retained.
    LoseVolumes,
    /// Draining one replica drains all replicas of its service.
    AllAtOnce,
    /// A successor is created as soon as its predecessor starts draining.
    EarlySuccessor,
    /// An agent starts the containers of a replica without waiting for its init containers.
    Unordered,
    /// A server that has lost synced entries votes as if it had not.
    DamagedVoter,
    /// A job does not count its terminating replicas towards its parallelism.
    UncountedTerminating,
    /// A node does not report the connections that are open.
    HiddenConnections,
    /// For [`crate::data`]: a node removes a complete copy that the leader does not know.
    DiscardStandby,
    /// For [`crate::data`]: nodes report no lineages, so that a restore undoes a failover.
    NoLineage,
    /// For [`crate::data`]: a deleted volume is purged at once.
    NoRetention,
    /// For [`crate::data`]: `volume prune` purges old copies.
    PruneOldCopies,
    /// For [`crate::data`]: a node that stops cleanly does not announce that, and makes no last standby copy.
    UnannouncedStop,
    /// For [`crate::data`]: `node rm` considers only the volumes that are bound to the node.
    RemoveLastCopy,
}

impl InjectedBug {
    /// All bugs with their command-line names.
    pub const ALL: [(&'static str, Self); 25] = [
        ("ack-early", Self::AckEarly),
        ("skip-drain", Self::SkipDrain),
        ("overbook", Self::Overbook),
        ("no-fence", Self::NoFence),
        ("diverge", Self::Diverge),
        ("unsaved", Self::Unsaved),
        ("early-response", Self::EarlyResponse),
        ("old-routes", Self::OldRoutes),
        ("stale-node", Self::StaleNode),
        ("no-lease", Self::NoLease),
        ("unfenced", Self::Unfenced),
        ("stale-boot", Self::StaleBoot),
        ("lose-volumes", Self::LoseVolumes),
        ("all-at-once", Self::AllAtOnce),
        ("early-successor", Self::EarlySuccessor),
        ("unordered", Self::Unordered),
        ("damaged-voter", Self::DamagedVoter),
        ("uncounted-terminating", Self::UncountedTerminating),
        ("hidden-connections", Self::HiddenConnections),
        ("discard-standby", Self::DiscardStandby),
        ("no-lineage", Self::NoLineage),
        ("no-retention", Self::NoRetention),
        ("prune-old-copies", Self::PruneOldCopies),
        ("unannounced-stop", Self::UnannouncedStop),
        ("remove-last-copy", Self::RemoveLastCopy),
    ];

    /// Looks up a bug by name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(known, _)| *known == name).map(|(_, bug)| *bug)
    }
}

/// Corrupts a controller transaction according to the injected bug.
pub(crate) fn corrupt(bug: Option<InjectedBug>, write: &mut Transaction, state: &State) {
    match bug {
        Some(InjectedBug::SkipDrain) => {
            for op in &mut write.ops {
                if let Op::SetDesiredState { desired, .. } = op
                    && *desired == Desired::Drain
                {
                    *desired = Desired::Stop;
                }
            }
        }
        Some(InjectedBug::Overbook) => overbook(write, state),
        Some(InjectedBug::NoFence) => write
            .require
            .retain(|precondition| !matches!(precondition, Precondition::Term(_))),
        Some(InjectedBug::StaleNode) => stale_node(write, state),
        Some(InjectedBug::LoseVolumes) => lose_volumes(write, state),
        Some(InjectedBug::UncountedTerminating) => write.ops.extend(start_beside_terminating(state)),
        Some(InjectedBug::AllAtOnce) => extend_on_drain(write, state, |drained, reason| {
            let drain = |replica: &Replica| Op::SetDesiredState {
                replica: replica.id,
                desired: Desired::Drain,
                reason: reason.clone(),
            };
            state.replicas_of(drained.service).map(drain).collect()
        }),
        Some(InjectedBug::EarlySuccessor) => extend_on_drain(write, state, |drained, _| {
            let id = ReplicaId(!drained.id.0).with_service_bits(drained.service);
            let successor = Replica {
                id,
                node: None,
                address: None,
                observed: Default::default(),
                ..drained.clone()
            };
            vec![Op::put(Object::Replica(successor))]
        }),
        Some(
            InjectedBug::AckEarly
            | InjectedBug::Diverge
            | InjectedBug::HiddenConnections
            | InjectedBug::Unsaved
            | InjectedBug::Unordered
            | InjectedBug::DamagedVoter
            | InjectedBug::EarlyResponse
            | InjectedBug::OldRoutes
            | InjectedBug::NoLease
            | InjectedBug::Unfenced
            | InjectedBug::StaleBoot
            | InjectedBug::DiscardStandby
            | InjectedBug::NoLineage
            | InjectedBug::NoRetention
            | InjectedBug::PruneOldCopies
            | InjectedBug::UnannouncedStop
            | InjectedBug::RemoveLastCopy,
        )
        | None => {}
    }
}

/// Prepends extra operations if the transaction drains a replica.
fn extend_on_drain(write: &mut Transaction, state: &State, more: impl Fn(&Replica, &StopReason) -> Vec<Op>) {
    let more = write.ops.iter().find_map(|op| {
        let Op::SetDesiredState {
            replica,
            desired: Desired::Drain,
            reason,
        } = op
        else {
            return None;
        };
        Some(more(state.replica(*replica)?, reason))
    });
    write.ops.splice(..0, more.unwrap_or_default());
}

/// Starts the next slot of a job that would have room for it without a terminating replica.
fn start_beside_terminating(state: &State) -> Option<Op> {
    let (job, parallelism) = state.services().find_map(|service| match service.spec.mode {
        Mode::ReplicatedJob { parallelism, .. } => Some((service, parallelism as usize)),
        Mode::Replicated { .. } | Mode::Global | Mode::GlobalJob => None,
    })?;
    let replicas = Vec::from_iter(state.replicas_of(job.id));
    let active = replicas.iter().filter(|replica| replica.is_active()).count();
    if job.deleting || job.job.ended.is_some() || active >= parallelism {
        return None;
    }
    let terminating = replicas
        .iter()
        .find(|replica| replica.desired > Desired::Run && replica.holds_resources())?;
    let slot = job
        .spec
        .numbered_slots()
        .find(|slot| replicas.iter().all(|replica| replica.slot != *slot))?;
    Some(Op::put(Object::Replica(Replica {
        id: ReplicaId(!terminating.id.0).with_service_bits(job.id),
        slot,
        node: None,
        address: None,
        desired: Desired::Run,
        desired_reason: Default::default(),
        observed: Default::default(),
        ..Replica::clone(terminating)
    })))
}

fn lose_volumes(write: &mut Transaction, state: &State) {
    let records = state
        .volumes("")
        .map(|volume| Op::Delete(Key::Volume(volume.key.clone())));
    write.ops.splice(..0, records);
    for op in &mut write.ops {
        if let Op::SetDesiredState { desired, reason, .. } = op
            && *desired == Desired::Stop
            && reason.is(StopCause::ScaledIn)
        {
            *desired = Desired::Remove;
        }
    }
}

fn overbook(write: &mut Transaction, state: &State) {
    let Some(first) = state.nodes().find(|node| node.is_schedulable()).map(|node| node.id) else {
        return;
    };
    for op in &mut write.ops {
        if let Op::Assign { node, .. } = op {
            *node = first;
        }
    }
}

/// Writes the leader's copy of the whole node record instead of only the status.
fn stale_node(write: &mut Transaction, state: &State) {
    for op in &mut write.ops {
        if let Op::MarkNodeDown { node, .. } = op
            && let Some(known) = state.node(*node)
        {
            let node = Node {
                status: NodeStatus::Down,
                ..known.clone()
            };
            *op = Op::put(node);
        }
    }
}

/// Returns the transaction that a diverging server applies instead of `write`.
pub(crate) fn diverging(bug: Option<InjectedBug>, server: usize, write: &Transaction) -> Option<Transaction> {
    if bug != Some(InjectedBug::Diverge) || server != 1 {
        return None;
    }
    let mut other = write.clone();
    for op in &mut other.ops {
        if let Op::Observe { observed, .. } = op {
            observed.message = format!("{}!", observed.message).into();
        }
    }
    Some(other)
}

/// Returns whether a replica is being drained gracefully.
pub(crate) fn drains(replica: &Replica) -> bool {
    replica.desired == Desired::Drain
}
