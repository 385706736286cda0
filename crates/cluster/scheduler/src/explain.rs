//! Aggregates per-node filter failures into one explanation, with the closest miss and a hint.

use std::collections::BTreeMap;

use gantry_model::explain::{Explanation, Filter, NODES_NAMED_MAX, NodeRejection, WaitReason};
use gantry_model::object::Replica;
use gantry_model::spec::{ServiceAffinityRule, ServiceSpec, WHOLE_DEVICE, format_devices, is_device};
use gantry_model::{ByteSize, Hint, MilliCpu, NodeId, Remedy, ServiceId, Timestamp, hint, plural};
use gantry_state::State;

use crate::constraint::{StaticFilterFailure, describe};
use crate::context::SchedulingContext;
use crate::filter::FilterFailure;
use crate::node_usage::NodeUsage;
use crate::request::Request;
use crate::reservation::{DISK, Reservation};
use crate::verbs::Verbs;
use crate::{NodeIx, SchedulerCache};

/// One node's filter result for a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeVerdict {
    /// The node.
    pub node: NodeId,
    /// Why the node is infeasible, such as `needs 512 MiB, 392 MiB free: lacks 120 MiB of 512 MiB`. `None` if it is
    /// feasible.
    pub rejection: Option<String>,
}

/// Failures of one kind.
struct FailureGroup<'a> {
    /// The closest failure and its node.
    closest: (FilterFailure, &'a NodeUsage),
    named: Vec<NodeId>,
    count: u32,
}

impl<'a> FailureGroup<'a> {
    fn new(failure: FilterFailure, used: &'a NodeUsage) -> Self {
        Self {
            closest: (failure, used),
            named: vec![used.id],
            count: 1,
        }
    }
}

/// Why a node cannot run a replica whose data would move there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveConflict {
    /// The service of the replica.
    pub service: ServiceId,
    /// The end of a sentence about the node, such as `has 1 replica of this service (1 allowed per node)`.
    pub reason: String,
}

fn depends_on_neighbours(spec: &ServiceSpec) -> bool {
    let placement = &spec.placement;
    placement.max_replicas_per_node > 0
        || !placement.service_affinity.is_empty()
        || !placement.label_affinity.is_empty()
        || Reservation::of(spec, &[]).has_extended_resources()
}

/// An affinity is no conflict, because its other side may be about to leave the same node.
fn is_conflict(failure: &FilterFailure, ctx: &SchedulingContext<'_>) -> bool {
    if let FilterFailure::ServiceAffinity(index) = failure {
        return ctx.affinity_terms[*index].rule == ServiceAffinityRule::AntiAffinity;
    }
    matches!(
        failure.filter(),
        Filter::MaxReplicasPerNode | Filter::HostPort | Filter::GenericResource
    )
}

impl SchedulerCache {
    /// Explains why no node is feasible.
    pub(crate) fn explain_unschedulable(&mut self, ctx: &SchedulingContext<'_>) -> Explanation {
        let is_member = |id| self.nodes.by_id(id).is_some_and(|used| used.node.is_some());
        if let Some(explanation) = explain_removed_directory(&ctx.request.spec, is_member) {
            return explanation;
        }
        let mut filter_failures = self.filter_failures(ctx);
        let may_be_pinned = ctx.request.volumes.csi.is_none() || ctx.request.spec.is_pinned();
        let pinned = ctx
            .volumes_allow
            .as_deref()
            .filter(|nodes| nodes.len() == 1 && may_be_pinned);
        filter_failures.retain(|(number, _)| pinned.is_none_or(|nodes| nodes.contains(number)));
        let mut groups: Vec<FailureGroup<'_>> = Vec::new();
        for (number, filter_failure) in filter_failures {
            if let (Some(used), Some(filter_failure)) = (self.nodes.get(number), filter_failure) {
                gather(&mut groups, filter_failure, used);
            }
        }
        if let (Some(_), [group]) = (pinned, &groups[..]) {
            return explain_pinned(group, ctx);
        }
        if groups.is_empty() {
            let summary = "no suitable node: the cluster has no nodes";
            return Explanation::new(WaitReason::Unschedulable, summary, "join a node with `gantry agent`");
        }
        groups.sort_by_key(|group| std::cmp::Reverse(group.count));
        let parts: Vec<String> = groups.iter().map(|group| summarise(group, ctx)).collect();
        let summary = format!("no suitable node: {}", parts.join(", "));
        let hint = most_helpful(&groups).map(|group| group_hint(group, ctx));
        Explanation {
            rejections: groups.iter().map(|group| rejection(group, ctx)).collect(),
            ..Explanation::new(WaitReason::Unschedulable, summary, hint.unwrap_or_default())
        }
    }

    /// Returns the filter result of each node, in ID order.
    fn filter_failures(&mut self, ctx: &SchedulingContext<'_>) -> Vec<(NodeIx, Option<FilterFailure>)> {
        let groups = self.groups(ctx);
        let preferences = &ctx.request.spec.placement.preferences;
        let keys: Vec<_> = preferences.iter().map(|preference| preference.key().clone()).collect();
        if !keys.is_empty() {
            self.topologies.of(&keys, &self.nodes);
        }
        let topology = self.topologies.cached(&keys);
        let filter_failure = |number: NodeIx| {
            let used = self.nodes.get(number).filter(|used| used.node.is_some())?;
            let ahead = || groups.skew_violation(topology?.leaf(number)).map(FilterFailure::Skew);
            let refused = ctx.filter(number, used).or_else(ahead);
            Some((
                number,
                refused.map(|filter_failure| ctx.filter_static(used).unwrap_or(filter_failure)),
            ))
        };
        self.nodes.sorted().into_values().filter_map(filter_failure).collect()
    }

    /// Evaluates every node for a replica like this one: feasible nodes first, then by increasing shortfall. For a
    /// per-node slot, only that node is evaluated.
    #[must_use]
    pub fn evaluate_nodes(&self, like: &Request, now: Timestamp) -> Vec<NodeVerdict> {
        let mut what_if = self.clone();
        let ctx = what_if.prepare(like, now);
        let filter_failures = what_if.filter_failures(&ctx);
        let verdict = |(number, filter_failure): (NodeIx, Option<FilterFailure>)| {
            let used = what_if
                .nodes
                .get(number)
                .filter(|used| like.node.is_none_or(|node| node == used.id))?;
            let verdict = |rejection| NodeVerdict {
                node: used.id,
                rejection,
            };
            let Some(filter_failure) = filter_failure else {
                return Some((0, verdict(None)));
            };
            let shortage = shortage(&filter_failure, &ctx);
            let missing = format_shortfall(&filter_failure, &ctx);
            let group = FailureGroup::new(filter_failure, used);
            let reason = reason(&group, &ctx);
            let rejection = Some(match missing {
                Some(missing) => format!("{reason}: lacks {missing}"),
                None => reason,
            });
            Some((shortage, verdict(rejection)))
        };
        let mut verdicts: Vec<(u64, NodeVerdict)> = filter_failures.into_iter().filter_map(verdict).collect();
        verdicts.sort_by_key(|(shortage, verdict)| (*shortage, verdict.node));
        verdicts.into_iter().map(|(_, verdict)| verdict).collect()
    }

    /// Returns the nodes that cannot take the successors of these replicas because of their other replicas, each with the reason: the limit
    /// per node, an anti-affinity, a host port or a device. Data that moves there would leave its users pending.
    ///
    /// This reads the whole state, but only if one of the replicas has such a requirement.
    #[must_use]
    pub fn conflicts_of_move(state: &State, replicas: &[&Replica]) -> BTreeMap<NodeId, MoveConflict> {
        let mut conflicts = BTreeMap::new();
        let mut revisions = replicas
            .iter()
            .filter_map(|replica| state.revision_without_changes(replica));
        if !revisions.any(|revision| depends_on_neighbours(&revision.spec)) {
            return conflicts;
        }
        let mut what_if = Self::from_state(state);
        let requests = Vec::from_iter(
            replicas
                .iter()
                .filter_map(|replica| what_if.reschedule_request(replica)),
        );
        for replica in replicas {
            what_if.remove_replica(replica.id);
        }
        for request in &requests {
            let ctx = what_if.prepare(request, Timestamp::ZERO);
            for (number, failure) in what_if.filter_failures(&ctx) {
                let failure = failure.filter(|failure| is_conflict(failure, &ctx));
                if let Some((failure, used)) = failure.zip(what_if.nodes.get(number)) {
                    let conflict = MoveConflict {
                        service: request.service,
                        reason: reason(&FailureGroup::new(failure, used), &ctx),
                    };
                    conflicts.entry(used.id).or_insert(conflict);
                }
            }
        }
        conflicts
    }

    /// Explains why a replica's target node is infeasible.
    pub(crate) fn explain_fixed(&self, id: NodeId, ctx: &SchedulingContext<'_>) -> Explanation {
        let gone = NodeUsage::new(id);
        let used = self.nodes.by_id(id).unwrap_or(&gone);
        let number = self.nodes.number(id).unwrap_or_default();
        let filter_failure = ctx.filter(number, used).unwrap_or(FilterFailure::Removed);
        let group = FailureGroup::new(filter_failure, used);
        let summary = format!("cannot run on node {}: {}", used.name(), reason(&group, ctx));
        Explanation {
            rejections: vec![rejection(&group, ctx)],
            ..Explanation::new(WaitReason::Unschedulable, summary, group_hint(&group, ctx))
        }
    }
}

/// Explains that a service cannot run because it bind-mounts a project directory of a node that was removed.
#[must_use]
pub fn explain_removed_directory(spec: &ServiceSpec, is_member: impl Fn(NodeId) -> bool) -> Option<Explanation> {
    let (source, node) = spec.project_directories().find(|(_, node)| !is_member(*node))?;
    Some(Explanation {
        summary: format!("the project directory {source} was on node {node}, which was removed from the cluster"),
        hint: "to start without that data, run `gantry delete` on the project and apply it again".to_string(),
        ..Explanation::default()
    })
}

/// Returns the project directory for which the CLI added the failed constraint, if it did.
fn implied_by_directory<'a>(failure: &StaticFilterFailure, spec: &'a ServiceSpec) -> Option<&'a str> {
    let StaticFilterFailure::Constraint(index) = failure else {
        return None;
    };
    let constraint = spec.placement.constraints.get(*index)?.to_string();
    spec.project_directories()
        .find_map(|(source, node)| (constraint == format!("node.id=={node}")).then_some(source))
}

/// Explains why the node that has the replica's data cannot run it.
fn explain_pinned(group: &FailureGroup<'_>, ctx: &SchedulingContext<'_>) -> Explanation {
    let (filter_failure, used) = &group.closest;
    let name = used.name();
    let what = &ctx.request.volumes.description;
    let reason = match has_verb(filter_failure) {
        true => format!(", which {}", reason(group, ctx)),
        false => format!(" ({})", reason(group, ctx)),
    };
    let filter_hint = match filter_failure {
        FilterFailure::Down => {
            hint!(
                "start node {name} again; to discard the data, {}",
                Remedy::abandon_node(&name)
            )
        }
        FilterFailure::ShuttingDown => hint!("wait for {name} to reboot, or start it once it is off"),
        FilterFailure::Paused | FilterFailure::Drained => hint!("run {}", Remedy::ActivateNode(name.clone())),
        FilterFailure::DiskUnwritable | FilterFailure::NetworkUnavailable => {
            hint!("run {} for the cause", Remedy::ExplainNode(name.clone()))
        }
        FilterFailure::Static(StaticFilterFailure::Excluded(_)) => {
            hint!("ask a cluster admin to let the namespace use {name}, or to run `gantry volume move`")
        }
        _ => hint!("free up resources on {name}, relax the service's placement rules, or use `gantry volume move`"),
    };
    let summary = format!("waiting for node {name}{reason}: pinned by {what}");
    let hint = hint!(
        "{}; if the data is a cache, set x-gantry.placement.volumes to prefer",
        filter_hint
    );
    let pinned = WaitReason::Pinned {
        node: name.to_string().into(),
        data: what.as_str().into(),
    };
    Explanation {
        rejections: vec![rejection(group, ctx)],
        ..Explanation::new(pinned, summary, hint)
    }
}

fn volume_reason(does: &str, ctx: &SchedulingContext<'_>) -> String {
    let obstacles = ctx.request.volumes.csi.iter().flat_map(|csi| &csi.obstacles);
    let obstacles: Vec<&str> = obstacles.map(String::as_str).collect();
    match obstacles.is_empty() {
        true => format!("{does} not have the slot's volumes, or does not suit all of their users"),
        false => format!("cannot mount its volumes ({})", obstacles.join(", or ")),
    }
}

/// Returns the most common failure. A constraint is chosen only if nothing else fails on the nodes that it allows.
fn most_helpful<'g, 'a>(groups: &'g [FailureGroup<'a>]) -> Option<&'g FailureGroup<'a>> {
    let is_meant = |group: &&FailureGroup<'_>| {
        !matches!(
            group.closest.0,
            FilterFailure::Static(StaticFilterFailure::Constraint(_) | StaticFilterFailure::Excluded(_))
        )
    };
    groups.iter().find(is_meant).or(groups.first())
}

fn gather<'a>(groups: &mut Vec<FailureGroup<'a>>, filter_failure: FilterFailure, used: &'a NodeUsage) {
    let known = groups
        .iter_mut()
        .find(|group| is_same_kind(&group.closest.0, &filter_failure));
    match known {
        Some(group) => {
            group.count += 1;
            if group.named.len() < NODES_NAMED_MAX {
                group.named.push(used.id);
            }
            if filter_failure.closeness() > group.closest.0.closeness() {
                group.closest = (filter_failure, used);
            }
        }
        None => groups.push(FailureGroup::new(filter_failure, used)),
    }
}

fn is_same_kind(first: &FilterFailure, two: &FilterFailure) -> bool {
    match (first, two) {
        (FilterFailure::Generic { kind: first, .. }, FilterFailure::Generic { kind: two, .. }) => first == two,
        (FilterFailure::Cpu { .. }, FilterFailure::Cpu { .. })
        | (FilterFailure::Memory { .. }, FilterFailure::Memory { .. })
        | (FilterFailure::MaxPerNode { .. }, FilterFailure::MaxPerNode { .. })
        | (FilterFailure::Address { .. }, FilterFailure::Address { .. }) => true,
        _ => first == two,
    }
}

fn rejection(group: &FailureGroup<'_>, ctx: &SchedulingContext<'_>) -> NodeRejection {
    NodeRejection {
        filter: group.closest.0.filter(),
        reason: reason(group, ctx),
        nodes: group.named.clone(),
        count: group.count,
    }
}

/// Formats the reason for the group's closest node.
fn reason(group: &FailureGroup<'_>, ctx: &SchedulingContext<'_>) -> String {
    reason_with(Verbs::SINGULAR, group, ctx)
}

/// Formats the reason with verbs that agree with the number of nodes.
fn reason_with(verbs: Verbs, group: &FailureGroup<'_>, ctx: &SchedulingContext<'_>) -> String {
    let Verbs { is, has, does } = verbs;
    let (filter_failure, used) = &group.closest;
    let placement = &ctx.request.spec.placement;
    match filter_failure {
        FilterFailure::Removed => format!("{is} removed"),
        FilterFailure::Down => format!("{is} down"),
        FilterFailure::ShuttingDown => format!("{is} shutting down"),
        FilterFailure::Paused => format!("{is} cordoned"),
        FilterFailure::Drained => format!("{is} drained"),
        FilterFailure::DiskPressure => format!("{has} disk pressure"),
        FilterFailure::MemoryPressure => format!("{has} memory pressure"),
        FilterFailure::PidPressure => format!("{has} PID pressure"),
        FilterFailure::NetworkUnavailable => format!("{has} no working network for replicas"),
        FilterFailure::DiskUnwritable => format!("{has} a disk that cannot be written"),
        FilterFailure::Static(static_reason) => {
            match (&used.node, implied_by_directory(static_reason, &ctx.request.spec)) {
                (Some(_), Some(source)) => format!("{does} not have the project directory {source}"),
                (Some(node), None) => describe(verbs, static_reason, node, placement, ctx.platform.as_deref()),
                (None, _) => format!("{is} removed"),
            }
        }
        FilterFailure::Volume if ctx.request.spec.external_joins().next().is_some() => {
            format!("{does} not have {}", ctx.request.volumes.description)
        }
        FilterFailure::Volume => volume_reason(does, ctx),
        FilterFailure::ServiceAffinity(index) => affinity_reason(verbs, *index, ctx),
        FilterFailure::LabelSpread(index) => {
            let name = ctx.affinity_terms.get(*index).map_or("", |term| term.name.as_str());
            format!("would exceed the maximum skew of {name}")
        }
        FilterFailure::Nominated => format!("{has} another replica waiting for its capacity"),
        FilterFailure::Cpu { free } => format!("needs {} cores, {free} free", ctx.reservation.cpu),
        FilterFailure::Memory { free } => format!("needs {}, {free} free", ctx.reservation.memory),
        FilterFailure::Generic { kind, needed, free } if kind == DISK => {
            format!("needs {} of disk, {} free", ByteSize(*needed), ByteSize(*free))
        }
        FilterFailure::Generic { kind, needed, free } if is_device(kind) => {
            let scope = if *needed < WHOLE_DEVICE { " on one device" } else { "" };
            format!(
                "needs {} {kind}, {} free{scope}",
                format_devices(*needed),
                format_devices(*free)
            )
        }
        FilterFailure::Generic { kind, needed, free } => format!("needs {needed} {kind}, {free} free"),
        FilterFailure::Port(port) => format!("port {}/{} is in use", port.port, port.protocol),
        FilterFailure::MaxPerNode { here } => format!(
            "{has} {} of this service ({} allowed per node)",
            plural(here, "replica"),
            placement.max_replicas_per_node
        ),
        FilterFailure::Address { usable } => format!("{has} no free address ({usable} in use)"),
        FilterFailure::Skew(level) => {
            let preference = placement.preferences.get(*level);
            let by = preference
                .map(|preference| preference.key().to_string())
                .unwrap_or_default();
            let skew = preference
                .and_then(|preference| preference.max_skew())
                .unwrap_or_default();
            format!("would exceed the maximum skew of {skew} across {by}")
        }
    }
}

fn affinity_reason(Verbs { is, has, .. }: Verbs, index: usize, ctx: &SchedulingContext<'_>) -> String {
    use gantry_model::spec::ServiceAffinityRule;
    match ctx.affinity_terms.get(index) {
        Some(view) if view.rule == ServiceAffinityRule::Affinity => format!("{has} no replica of {}", view.name),
        Some(view) => format!("{is} excluded by anti-affinity with {}", view.name),
        None => format!("{has} a service affinity conflict"),
    }
}

/// Formats one part of the summary: the number of nodes and why they failed.
fn summarise(group: &FailureGroup<'_>, ctx: &SchedulingContext<'_>) -> String {
    let reason = reason(group, ctx);
    let (filter_failure, used) = &group.closest;
    let count = group.count;
    let (noun, lack) = if count == 1 {
        ("node", "lacks")
    } else {
        ("nodes", "lack")
    };
    let what = match filter_failure {
        FilterFailure::Cpu { .. } => Some("cpu"),
        FilterFailure::Memory { .. } => Some("memory"),
        FilterFailure::Generic { kind, .. } => Some(kind.as_str()),
        _ => None,
    };
    let closest = if count == 1 { "" } else { "closest: " };
    match (what, format_shortfall(filter_failure, ctx)) {
        (Some(what), Some(missing)) => {
            format!(
                "{count} {noun} {lack} {what} ({closest}{} lacks {missing})",
                used.name()
            )
        }
        _ if count == 1 && has_verb(filter_failure) => format!("1 node {reason}"),
        _ if has_verb(filter_failure) => format!("{count} nodes {}", reason_with(Verbs::PLURAL, group, ctx)),
        _ => format!("{count} {noun}: {reason}"),
    }
}

/// Formats the closest node's shortfall.
fn format_shortfall(filter_failure: &FilterFailure, ctx: &SchedulingContext<'_>) -> Option<String> {
    let needed = &ctx.reservation;
    match filter_failure {
        FilterFailure::Cpu { free } => Some(format!("{} of {} cores", needed.cpu - *free, needed.cpu)),
        FilterFailure::Memory { free } => Some(format!("{} of {}", needed.memory - *free, needed.memory)),
        FilterFailure::Generic { kind, needed, free } if kind == DISK => {
            Some(format!("{} of {}", ByteSize(needed - free), ByteSize(*needed)))
        }
        FilterFailure::Generic { kind, needed, free } if is_device(kind) => Some(format!(
            "{} of {}",
            format_devices(needed - free),
            format_devices(*needed)
        )),
        FilterFailure::Generic { needed, free, .. } => Some(format!("{} of {needed}", needed - free)),
        _ => None,
    }
}

/// Returns the shortfall in thousandths of the request, or more than 1000 if the failure is not about an amount.
fn shortage(filter_failure: &FilterFailure, ctx: &SchedulingContext<'_>) -> u64 {
    let part = |needed: u64, free: u64| (needed.saturating_sub(free).saturating_mul(1000) / needed.max(1)).max(1);
    match filter_failure {
        FilterFailure::Cpu { free } => part(ctx.reservation.cpu.0, free.0),
        FilterFailure::Memory { free } => part(ctx.reservation.memory.0, free.0),
        FilterFailure::Generic { needed, free, .. } => part(*needed, *free),
        _ => 2000,
    }
}

fn has_verb(filter_failure: &FilterFailure) -> bool {
    matches!(
        filter_failure,
        FilterFailure::Removed
            | FilterFailure::Down
            | FilterFailure::ShuttingDown
            | FilterFailure::Paused
            | FilterFailure::Drained
            | FilterFailure::DiskPressure
            | FilterFailure::MemoryPressure
            | FilterFailure::PidPressure
            | FilterFailure::NetworkUnavailable
            | FilterFailure::DiskUnwritable
            | FilterFailure::Static(
                StaticFilterFailure::Excluded(_)
                    | StaticFilterFailure::Constraint(_)
                    | StaticFilterFailure::Taint(_)
                    | StaticFilterFailure::Device(_)
            )
            | FilterFailure::Volume
            | FilterFailure::MaxPerNode { .. }
            | FilterFailure::Address { .. }
            | FilterFailure::Skew(_)
            | FilterFailure::LabelSpread(_)
            | FilterFailure::Nominated
            | FilterFailure::ServiceAffinity(_)
    )
}

/// Returns a hint for the group's failure.
fn group_hint(group: &FailureGroup<'_>, ctx: &SchedulingContext<'_>) -> Hint {
    let (filter_failure, used) = &group.closest;
    let name = used.name();
    let cpu = ctx.reservation.cpu;
    let memory = ctx.reservation.memory;
    match filter_failure {
        FilterFailure::Volume if ctx.request.volumes.csi.is_some() => {
            hint!(
                "check that the driver's node plugin runs where the volumes are accessible, and that such a node has room"
            )
        }
        // The request would not fit even on an empty node.
        FilterFailure::Cpu { .. } if cpu > used.cpu_allocatable && used.cpu_allocatable > MilliCpu::ZERO => {
            let all = used.cpu_allocatable;
            hint!("lower the reservation to at most {all} cores, or add a larger node")
        }
        FilterFailure::Memory { .. }
            if memory > used.memory_allocatable && used.memory_allocatable > ByteSize::ZERO =>
        {
            let all = used.memory_allocatable;
            hint!("lower the reservation to at most {all}, or add a larger node")
        }
        FilterFailure::Cpu { free } if *free > MilliCpu::ZERO => format!(
            "lower the reservation to {free} cores, free {} cores on {name}, or add a node",
            cpu - *free
        )
        .into(),
        FilterFailure::Memory { free } if *free > ByteSize::ZERO => format!(
            "lower the reservation to {free}, free {} on {name}, or add a node",
            memory - *free
        )
        .into(),
        FilterFailure::Paused | FilterFailure::Drained => {
            hint!(
                "uncordon {name} with {}, or add a node",
                Remedy::ActivateNode(name.clone())
            )
        }
        FilterFailure::Static(StaticFilterFailure::Excluded(exclusion)) => {
            // Namespaces that are not isolated can share one explanation.
            let namespace = match ctx.isolation {
                Some(_) => ctx.request.namespace.as_str(),
                None => "NAMESPACE",
            };
            exclusion.remedy(namespace, &name).into()
        }
        FilterFailure::MemoryPressure => hint!("free memory on {name}, or add a node"),
        FilterFailure::PidPressure => hint!("stop processes on {name}, or add a node"),
        FilterFailure::NetworkUnavailable => hint!("run {} to find the fault on {name}, or add a node", Remedy::Doctor),
        FilterFailure::DiskUnwritable => {
            hint!("run {} for the cause, or add a node", Remedy::ExplainNode(name.clone()))
        }
        FilterFailure::DiskPressure => {
            hint!("free disk space on {name} (see `gantry system df --node {name}`), or add a node")
        }
        _ => filter_hint(filter_failure.filter()).into(),
    }
}

fn filter_hint(filter: Filter) -> &'static str {
    match filter {
        Filter::Ready => "restart the agent on that node, or add a node",
        Filter::Constraint => {
            "label a node with `gantry node update NODE --label-add KEY=VALUE`, or change the constraint"
        }
        Filter::Taint => "tolerate the taint in x-gantry.placement.tolerations, or remove its label from a node",
        Filter::Platform => "use an image for this platform, or add a node that runs it",
        Filter::Device => {
            "add a node with that device, or have its vendor's toolkit write a CDI specification into /etc/cdi"
        }
        Filter::Volume => "make the node with the volumes available again, or set x-gantry.placement.volumes to prefer",
        Filter::ServiceAffinity => "change the rule in x-gantry.placement.service_affinity, or add a node",
        Filter::Cpu | Filter::Memory => "lower the reservation, free up resources, or add a node",
        Filter::GenericResource => {
            "free up the resource, add a node that has it, or overcommit it with the node label gantry.overcommit.KIND"
        }
        Filter::Spread => "free up resources in the domains with fewer replicas, or raise max_skew",
        Filter::HostPort => "publish another port, publish it in ingress mode, or add a node",
        Filter::MaxReplicasPerNode => "raise max_replicas_per_node, or add a node",
        Filter::Address => "add a node, or drain one and raise its `gantry agent --max-replicas`",
        _ => "",
    }
}
