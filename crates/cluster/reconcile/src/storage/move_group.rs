//! Which volumes move together, where they can go, and which of them a drain moves.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::object::{Availability, Node, NodeStatus, Replica, Service, Slot, VolumeRecord};
use gantry_model::spec::{LocalKind, MountKind, VolumeRule};
use gantry_model::volume_move::{MOVE_REPORTS_MAX, MOVE_VOLUMES_MAX, MovePhase, VolumeMove};
use gantry_model::{ByteSize, MilliCpu, NodeId, ServiceId};
use gantry_scheduler::{MoveConflict, SchedulerCache, Tenant, eligible};
use gantry_state::State;

use crate::storage::move_error::{MoveError, TargetProblem};
use crate::storage::usable_copies::Original;
use crate::storage::{copies, volumes};

/// Maximum number of unfinished moves to one node. It leaves room among the node's reports for outgoing and ended moves.
const INCOMING_MAX: usize = MOVE_REPORTS_MAX / 8;

/// Maximum number of standby copies on one node.
const STANDBYS_MAX: usize = MOVE_REPORTS_MAX / 2;

/// The data on one node that must move as a whole, because the same replicas use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveGroup {
    /// The node that has the data.
    pub source: NodeId,
    /// The keys of the records.
    pub keys: BTreeSet<String>,
    /// The names of the volumes to copy.
    pub names: BTreeSet<String>,
    /// The prefixes of the anonymous volumes to copy.
    pub prefixes: BTreeSet<String>,
    services: BTreeSet<ServiceId>,
}

/// The order of the suitable targets of a group. The lowest is chosen, and earlier fields decide first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TargetRank<T> {
    /// The aborted moves of this data to the node.
    failed_moves: usize,
    preference: T,
    /// The node's replicas, and the moves of other data to it.
    load: usize,
}

/// The order of the nodes for a standby copy. The lowest is chosen, and earlier fields decide first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StandbyPreference {
    has_conflict: bool,
    is_in_same_zone: bool,
    standbys: usize,
}

impl MoveGroup {
    /// Returns the group of a record.
    ///
    /// # Errors
    /// Why the data cannot move.
    pub fn of(state: &State, record: &VolumeRecord) -> Result<Self, MoveError> {
        let standby = state.standby_of(&record.key);
        if record.lost.is_some() || standby.is_some_and(|standby| Original::of_move(state, standby) == Original::Lost) {
            return Err(MoveError::Lost {
                volume: record.kind.describe(&record.name),
            });
        }
        let group = Self::collect(state, record, &|key| state.volume_node(key), |_| true)?;
        group.check_shared_paths(state)?;
        group.check_undisputed(state).map(|()| group)
    }

    /// Checks that no user would leave a host path that another service writes for it. A restore or a promotion may do that.
    fn check_shared_paths(&self, state: &State) -> Result<(), MoveError> {
        let users = self.services.iter().filter_map(|id| state.service(*id));
        let mut shared = users.flat_map(|user| volumes::path_group::shared_files(state, user));
        shared
            .find(|record| record.node == self.source)
            .map_or(Ok(()), |record| {
                Err(MoveError::HostPath {
                    user: record.user.clone(),
                    volume: record.kind.describe(&record.name),
                })
            })
    }

    /// Checks that the names refer to the newest copies.
    ///
    /// # Errors
    /// Why one may not.
    pub fn check_undisputed(&self, state: &State) -> Result<(), MoveError> {
        let mut records = self.keys.iter().filter_map(|key| state.volume(key));
        let dispute = records.find_map(|record| Some((record, copies::dispute(state, record)?)));
        dispute.map_or(Ok(()), |(record, reason)| {
            Err(MoveError::Disputed {
                volume: record.kind.describe(&record.name),
                reason,
            })
        })
    }

    /// Returns the group that a standby copy or backups replace. It includes lost data, and nothing that only one-off commands use.
    ///
    /// # Errors
    /// Why the data cannot be replaced.
    pub fn to_replace(state: &State, record: &VolumeRecord) -> Result<Self, MoveError> {
        let locate = |key: &str| state.volume(key).map(|volume| volume.node);
        Self::collect(state, record, &locate, |user| !user.spec.is_one_off())
    }

    /// Returns a group of one record, whose data is replaced by copies that its target has or restores.
    #[must_use]
    pub fn alone(record: &VolumeRecord) -> Self {
        let mut group = Self::seed(record);
        match record.kind == LocalKind::Anonymous {
            true => group.prefixes.insert(record.key.clone()),
            false => group.names.insert(record.name.clone()),
        };
        group
    }

    fn seed(record: &VolumeRecord) -> Self {
        Self {
            source: record.node,
            keys: BTreeSet::from([record.key.clone()]),
            names: BTreeSet::new(),
            prefixes: BTreeSet::new(),
            services: BTreeSet::new(),
        }
    }

    fn collect(
        state: &State,
        record: &VolumeRecord,
        locate: &dyn Fn(&str) -> Option<NodeId>,
        counts: fn(&Service) -> bool,
    ) -> Result<Self, MoveError> {
        let mut group = Self::seed(record);
        let last = state.service_named(&record.user.namespace, &record.user.name);
        let users = state.volume_users(&record.name).chain(last);
        let users: Vec<&Service> = users.filter(|service| !service.deleting && counts(service)).collect();
        let slots = slots_on(state, record.node);
        loop {
            let known = group.keys.len();
            for user in &users {
                slots.iter().for_each(|slot| group.absorb(state, (user, *slot), locate));
            }
            if group.keys.len() == known {
                break;
            }
        }
        for member in group.keys.clone().iter().filter_map(|key| state.volume(key)) {
            if state.claim_owner(&member.key).is_some() {
                return Err(MoveError::Ephemeral {
                    volume: member.kind.describe(&member.name),
                });
            }
            group.add(member)?;
        }
        group.check_users(state).map(|()| group)
    }

    /// Adds the data of a slot and of the services that share its node, if the slot uses any of the group's.
    fn absorb(&mut self, state: &State, (service, slot): (&Service, Slot), locate: &dyn Fn(&str) -> Option<NodeId>) {
        let mut keys = volumes::group_keys(state, service, &service.spec, slot);
        keys.retain(|key| locate(key) == Some(self.source));
        if keys.iter().any(|key| self.keys.contains(key)) {
            self.keys.extend(keys);
            self.services.extend(volumes::group_services(state, service));
        }
    }

    fn add(&mut self, record: &VolumeRecord) -> Result<(), MoveError> {
        let volume = record.kind.describe(&record.name);
        match record.kind {
            _ if record.csi.is_some() => return Err(MoveError::Attached { volume }),
            _ if record.deleted_at.is_some() => return Err(MoveError::Deleted { volume }),
            _ if record.renamed_from.is_some() && record.lost.is_none() => {
                return Err(MoveError::Renaming { volume });
            }
            LocalKind::Bind => {
                return Err(MoveError::HostPath {
                    user: record.user.clone(),
                    volume,
                });
            }
            LocalKind::Named if record.key != record.name && record.key.ends_with('.') => {
                return Err(MoveError::VolumePerNode {
                    user: record.user.clone(),
                    volume,
                });
            }
            LocalKind::Named => self.names.insert(record.name.clone()),
            LocalKind::Anonymous => self.prefixes.insert(record.key.clone()),
            LocalKind::Memory => false,
        };
        match self.names.len() + self.prefixes.len() > MOVE_VOLUMES_MAX {
            true => Err(MoveError::TooManyVolumes),
            false => Ok(()),
        }
    }

    fn check_users(&self, state: &State) -> Result<(), MoveError> {
        let named = self.names.iter().flat_map(|name| state.volume_users(name));
        for service in self.services(state).chain(named) {
            let spec = &service.spec;
            if spec.mode.slots().is_none() || spec.placement.volumes == VolumeRule::Ignore {
                return Err(MoveError::DataPerNode {
                    service: service.object(),
                });
            }
            let mut mounts = spec.containers().flat_map(|container| &container.mounts);
            if mounts.any(|mount| is_on_local_device(&mount.kind)) {
                return Err(MoveError::Device {
                    service: service.object(),
                });
            }
            let here = state
                .replicas_of(service.id)
                .filter(|replica| replica.node == Some(self.source));
            let mut submitted = here.flat_map(|replica| &replica.extra.submitted_volumes);
            if submitted.any(|volume| volume.has_node_affinity) {
                return Err(MoveError::NodeAffinity {
                    service: service.object(),
                });
            }
        }
        Ok(())
    }

    fn services<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a Service> {
        self.services.iter().filter_map(|id| state.service(*id))
    }

    /// The move without an outcome that includes any of the data.
    #[must_use]
    pub fn current_move<'a>(&self, state: &'a State) -> Option<&'a VolumeMove> {
        let mut moves = state.volume_moves();
        moves.find(|volume_move| !volume_move.phase.has_outcome() && !volume_move.keys.is_disjoint(&self.keys))
    }

    /// The unfinished moves of other data to the node.
    fn incoming<'a>(&'a self, state: &'a State, node: NodeId) -> impl Iterator<Item = &'a VolumeMove> {
        let unfinished = state
            .volume_moves()
            .filter(|volume_move| !volume_move.phase.has_outcome());
        unfinished
            .filter(move |volume_move| volume_move.transfer.target == node && volume_move.keys.is_disjoint(&self.keys))
    }

    /// The size of the data, as far as its node has reported it.
    #[must_use]
    pub fn size(&self, state: &State) -> ByteSize {
        let sizes = self.keys.iter().filter_map(|key| state.volume_size(state.volume(key)?));
        ByteSize(sizes.map(|size| size.0).fold(0, u64::saturating_add))
    }

    /// Checks that the node accepts the users, can run them beside its other replicas, and has no volume of the same name.
    ///
    /// # Errors
    /// Why the node cannot be the target.
    pub fn check_target(&self, state: &State, node: &Node) -> Result<(), MoveError> {
        self.check_room(state, node)?;
        check_conflicts(state, node, &self.conflicts(state))
    }

    /// Returns the nodes whose replicas would keep a user of the data from running there.
    fn conflicts(&self, state: &State) -> BTreeMap<NodeId, MoveConflict> {
        let replicas = self.services.iter().flat_map(|service| state.replicas_of(*service));
        let using = replicas.filter(|replica| uses_any(state, replica, &self.keys));
        let current = using.filter(|replica| replica.is_active() || replica.holds_resources());
        SchedulerCache::conflicts_of_move(state, &Vec::from_iter(current))
    }

    /// Like [`Self::check_target`], without the conflicts with other replicas. Those must not prevent the only other copy of the data.
    fn check_room(&self, state: &State, node: &Node) -> Result<(), MoveError> {
        if node.id == self.source && state.is_ready(node.id) {
            return Err(MoveError::target(node, TargetProblem::IsSource));
        }
        if !node.is_schedulable() {
            return Err(MoveError::target(node, TargetProblem::Unschedulable));
        }
        self.check_receiver(state, node)?;
        self.check_eligible(state, node)?;
        match self.lacking_resource(state, node) {
            Some(resource) => Err(MoveError::target(node, TargetProblem::LacksResource { resource })),
            None => Ok(()),
        }
    }

    /// Checks that the standby copy on the node can become the volumes, and that the users can then run. A drained node need not run
    /// them, since its drain moves the volumes on.
    ///
    /// # Errors
    /// Why the copy cannot be promoted.
    pub fn check_promotion_target(&self, state: &State, node: &Node) -> Result<(), MoveError> {
        if is_evacuating(node) && self.choose_target(state).is_ok() {
            self.check_receiver(state, node)
        } else {
            self.check_room(state, node)
        }
    }

    /// Checks that the node can take the data, whether or not it can run the users.
    fn check_receiver(&self, state: &State, node: &Node) -> Result<(), MoveError> {
        let mut retiring = state
            .volume_moves()
            .filter(|volume_move| volume_move.phase == MovePhase::Retiring);
        if retiring
            .any(|volume_move| volume_move.transfer.source == node.id && !volume_move.keys.is_disjoint(&self.keys))
        {
            return Err(MoveError::target(node, TargetProblem::Retiring));
        }
        if self.incoming(state, node.id).count() >= INCOMING_MAX {
            return Err(MoveError::target(
                node,
                TargetProblem::TooManyMoves { max: INCOMING_MAX },
            ));
        }
        if let Some(name) = self.names.iter().find(|name| node.facts.volumes.contains_key(*name)) {
            return Err(MoveError::target(node, TargetProblem::NameTaken { name: name.clone() }));
        }
        Ok(())
    }

    /// Checks that the node meets the constraints of the users, and that the namespaces of the data may use it.
    ///
    /// # Errors
    /// Why it does not.
    pub fn check_eligible(&self, state: &State, node: &Node) -> Result<(), MoveError> {
        for service in self.services(state) {
            let digest = service.spec.template.first().spec.image_digest.as_deref();
            let image = digest.and_then(|digest| state.image(digest));
            let tenant = Tenant::of(state, &service.namespace);
            if let Err(reason) = eligible(node, &service.spec, tenant, image.map(|image| image.platform.as_str())) {
                let error = TargetProblem::Ineligible {
                    service: service.object(),
                    filter: reason.to_string(),
                };
                return Err(MoveError::target(node, error));
            }
        }
        // Data can outlive its services.
        self.check_tenants(state, node)
    }

    /// Checks that the namespaces of the data may use the node.
    ///
    /// # Errors
    /// Why one may not.
    pub fn check_tenants(&self, state: &State, node: &Node) -> Result<(), MoveError> {
        for record in self.keys.iter().filter_map(|key| state.volume(key)) {
            if let Some(exclusion) = Tenant::of(state, &record.user.namespace).exclusion(node) {
                return Err(MoveError::target(node, TargetProblem::Excluded(exclusion)));
            }
        }
        Ok(())
    }

    /// Counts the users of other moves to the node as if they had arrived.
    fn lacking_resource(&self, state: &State, node: &Node) -> Option<&'static str> {
        let incoming = self.incoming(state, node.id);
        let arriving = incoming.flat_map(|volume_move| users(state, volume_move.transfer.source, &volume_move.keys));
        let present = state.replicas_on(node.id).filter(|replica| replica.holds_resources());
        let present = present.filter_map(|replica| Some(state.effective_spec(replica)?.reserved()));
        let arriving = arriving.filter_map(|replica| reserved_by_successor(state, replica));
        let [used_cpu, used_memory] = total(present.chain(arriving));
        let moving = users(state, self.source, &self.keys).into_iter();
        let [cpu, memory] = total(moving.filter_map(|replica| reserved_by_successor(state, replica)));
        let lacks_cpu = cpu > node.allocatable_cpu().0.saturating_sub(used_cpu);
        let lacks_memory = memory > node.allocatable_memory().0.saturating_sub(used_memory);
        lacks_cpu.then_some("CPU").or(lacks_memory.then_some("memory"))
    }

    /// Returns the suitable node with the fewest failed moves of this data, and then the fewest replicas.
    ///
    /// # Errors
    /// Why no node is suitable.
    pub fn choose_target(&self, state: &State) -> Result<NodeId, MoveError> {
        let conflicts = self.conflicts(state);
        let check = |node: &Node| {
            self.check_room(state, node)?;
            check_conflicts(state, node, &conflicts)
        };
        self.choose(state, check, |_| ())
    }

    /// Like [`Self::choose_target`], for a standby copy that is not on `excluded`. Prefers a node without conflicts, then another
    /// zone, and then fewer copies.
    ///
    /// # Errors
    /// Why no node is suitable.
    pub fn choose_standby(&self, state: &State, excluded: Option<NodeId>) -> Result<NodeId, MoveError> {
        let zone = state.node(self.source).and_then(Node::zone);
        let conflicts = self.conflicts(state);
        self.choose(
            state,
            |node| self.check_standby_target(state, node, excluded),
            |node| StandbyPreference {
                has_conflict: conflicts.contains_key(&node.id),
                is_in_same_zone: zone.is_some() && node.zone() == zone,
                standbys: standbys_on(state, node.id),
            },
        )
    }

    /// Like [`Self::check_room`], for a standby copy that is not on `excluded`.
    fn check_standby_target(&self, state: &State, node: &Node, excluded: Option<NodeId>) -> Result<(), MoveError> {
        if Some(node.id) == excluded || standbys_on(state, node.id) >= STANDBYS_MAX {
            return Err(MoveError::target(node, TargetProblem::TooManyStandbys));
        }
        self.check_room(state, node)
    }

    fn choose<T: Ord>(
        &self,
        state: &State,
        check: impl Fn(&Node) -> Result<(), MoveError>,
        preference: impl Fn(&Node) -> T,
    ) -> Result<NodeId, MoveError> {
        let others = || state.nodes().filter(|node| node.id != self.source);
        let suitable = others().filter(|node| check(node).is_ok());
        suitable
            .min_by_key(|node| self.rank(state, node.id, preference(node)))
            .map(|node| node.id)
            .ok_or_else(|| match others().find_map(|node| check(node).err()) {
                Some(example) => MoveError::NoSuitableNode(Box::new(example)),
                None => MoveError::NoOtherNode,
            })
    }

    /// Returns how the node compares with other targets.
    fn rank<T>(&self, state: &State, node: NodeId, preference: T) -> TargetRank<T> {
        let failed = state.volume_moves().filter(|volume_move| {
            volume_move.phase == MovePhase::Aborted
                && volume_move.transfer.target == node
                && !volume_move.keys.is_disjoint(&self.keys)
        });
        let replicas = state.replicas_on(node).filter(|replica| replica.holds_resources());
        TargetRank {
            failed_moves: failed.count(),
            preference,
            load: replicas.count() + self.incoming(state, node).count(),
        }
    }
}

fn check_conflicts(state: &State, node: &Node, conflicts: &BTreeMap<NodeId, MoveConflict>) -> Result<(), MoveError> {
    let Some(conflict) = conflicts.get(&node.id) else {
        return Ok(());
    };
    let error = TargetProblem::Ineligible {
        service: state.service(conflict.service).map(Service::object).unwrap_or_default(),
        filter: conflict.reason.clone(),
    };
    Err(MoveError::target(node, error))
}

/// Counts the standby copies on the node.
fn standbys_on(state: &State, node: NodeId) -> usize {
    state
        .volume_moves()
        .filter(|volume_move| volume_move.phase == MovePhase::Standby && volume_move.transfer.target == node)
        .count()
}

/// Whether the mount is that of a volume on a device that only its node has.
fn is_on_local_device(kind: &MountKind) -> bool {
    matches!(kind, MountKind::Volume { device: Some(device), .. } if !device.is_shared() && device.kind != "tmpfs")
}

/// The slots that may have data on the node. The key of a slot's record contains its number.
fn slots_on(state: &State, node: NodeId) -> BTreeSet<Slot> {
    let records = state.volumes("").filter(|record| record.node == node);
    let numbers = records.flat_map(|record| record.key.split(|character: char| !character.is_ascii_digit()));
    let numbers = numbers.filter_map(|digits| digits.parse().ok());
    numbers.chain([1]).map(Slot::Index).collect()
}

/// A move replaces a replica, and its successor has the size of the template.
fn reserved_by_successor(state: &State, replica: &Replica) -> Option<(MilliCpu, ByteSize)> {
    Some(state.revision_without_changes(replica)?.spec.reserved())
}

/// Adds up CPU and memory.
fn total(reservations: impl Iterator<Item = (MilliCpu, ByteSize)>) -> [u64; 2] {
    reservations.fold([0; 2], |sum, (cpu, memory)| {
        [sum[0].saturating_add(cpu.0), sum[1].saturating_add(memory.0)]
    })
}

/// Returns the replicas that may run on the node and move with these records.
#[must_use]
pub fn users<'a>(state: &'a State, node: NodeId, keys: &BTreeSet<String>) -> Vec<&'a Replica> {
    let running = state.replicas_on(node).filter(|replica| replica.holds_resources());
    running.filter(|replica| uses_any(state, replica, keys)).collect()
}

/// Whether the replica uses one of the volumes with these keys.
fn uses_any(state: &State, replica: &Replica, keys: &BTreeSet<String>) -> bool {
    volumes::keys_of(state, replica).iter().any(|key| keys.contains(key))
}

/// Whether the node is being drained of its volumes.
#[must_use]
pub fn is_evacuating(node: &Node) -> bool {
    node.availability == Availability::Drain && !node.keeps_volumes && node.status == NodeStatus::Ready
}

/// Returns the data that pins replicas to the node, except that of global services, which a drain stops, and the host paths of
/// deleted services, which are the node's own again.
pub fn volumes_to_drain(state: &State, node: NodeId) -> impl Iterator<Item = &VolumeRecord> {
    let of_node = format!(".{}.", Slot::Node(node));
    state
        .volumes_pinned_to(node)
        .filter(move |record| !record.key.contains(&of_node) && !is_abandoned(state, record))
}

/// Whether the record is that of a host path whose service is gone or being deleted.
fn is_abandoned(state: &State, record: &VolumeRecord) -> bool {
    let user = state.service_named(&record.user.namespace, &record.user.name);
    record.kind == LocalKind::Bind && record.directory.is_none() && user.is_none_or(|service| service.deleting)
}

/// Whether a drain has yet to move data that can leave the node.
pub(crate) fn has_leaving_volumes(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(is_evacuating)
        && (state.volume_moves().any(|volume_move| is_outgoing(volume_move, node))
            || volumes_to_drain(state, node).any(|record| can_leave(state, record)))
}

/// Whether a move is running and takes data off the node.
fn is_outgoing(volume_move: &VolumeMove, node: NodeId) -> bool {
    volume_move.transfer.source == node && volume_move.phase.is_running()
}

/// Whether the data can move, and some node would take it.
fn can_leave(state: &State, record: &VolumeRecord) -> bool {
    MoveGroup::of(state, record).is_ok_and(|group| group.choose_target(state).is_ok())
}
