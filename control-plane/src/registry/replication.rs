//! Image replication. The leader compares desired and actual image copies, and instructs agents to pin or unpin images.
//!
//! An image is retained if it is tagged, is used by a current or rollback revision of a service, or was pushed by
//! digest, or if a retained index lists it. Each manifest is pinned on the number of nodes given in the cluster
//! settings. A node that is briefly down still counts. After a timeout another node replaces it, and the surplus copy
//! is unpinned when it returns. Only the nodes that an owner of the image may use count, and get copies.
//!
//! **Invariant:** [`plan`] is pure. The effects of its actions are reported in agent inventories and feed the next
//! plan.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use gantry_env::ClockHistory;
use gantry_leader::catalog::is_on_ready_node;
use gantry_leader::image_nodes::{CopyTargets, ImageOwners};
use gantry_model::object::{ClusterConfig, ImageRecord, Node, NodeStatus};
use gantry_model::{ApiError, Digest, DurationMs, ErrorCode, NodeId, Timestamp};
use gantry_proto::api::RemoveImageRequest;
use gantry_proto::internal::PinImageRequest;
use gantry_proto::internal::node_agent_client::NodeAgentClient;
use gantry_state::{Key, Op, Precondition, RegistryKey, State, Transaction};
use tonic::{Code, Status};

use super::contents::rendezvous_order;
use super::grants;
use super::uploads::UPLOAD_RETENTION;
use crate::agents::client::{AgentChannel, agent, node_error};
use crate::context::Context;
use crate::context::retries::Retries;
use crate::runner::{Activation, Jobs, Next, Schedule, Task, Trigger};

/// Interval between checks for state changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which the copies on a node that is down count as lost.
const COPY_LOST_AFTER: DurationMs = DurationMs::secs(30);

/// Time after which the server that started a removal has either contacted all nodes or crashed.
const REMOVAL_TAKEOVER_DELAY: DurationMs = DurationMs::secs(60);

/// Maximum number of concurrent agent requests. Each may transfer gigabytes.
const CONCURRENT_ACTIONS_MAX: usize = 8;

/// The part of those requests that one node can have, so that a node that does not reply leaves room for others.
const NODE_ACTIONS_MAX: usize = CONCURRENT_ACTIONS_MAX / 2;

/// Unpinning leaves at least this many copies, because one of them may exist only in the report of a compromised node.
const KEPT_COPIES_MIN: usize = 2;

/// Timeout for an agent to fetch an image, after which the action is retried on the same or another node.
const PIN_TIMEOUT: Duration = Duration::from_secs(1800);

/// How long unreferenced images stay pinned after a recovery, which may have lost the only record of their tags.
const RECOVERY_RETENTION: DurationMs = DurationMs::secs(7 * 24 * 3600);

/// Maximum nesting depth of image indexes.
const INDEX_DEPTH_MAX: usize = 4;

/// A request to a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReplicationAction {
    /// Pin this manifest.
    Pin(NodeId, Digest),
    /// Unpin this manifest.
    Unpin(NodeId, Digest),
    /// Delete the image and its tags, because the node was down during the removal or the server that ran the removal
    /// crashed.
    Remove(NodeId, Digest),
}

impl ReplicationAction {
    const fn target(&self) -> (NodeId, Digest) {
        let (Self::Pin(node, digest) | Self::Unpin(node, digest) | Self::Remove(node, digest)) = self;
        (*node, *digest)
    }
}

/// The actions and writes that are currently due.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) actions: Vec<ReplicationAction>,
    /// Deletions of expired upload records, and of referrer manifests whose subject no longer exists.
    pub(crate) ops: Vec<Op>,
}

/// Computes the plan from the state only. `history` measures the ages by which it deletes.
pub(crate) fn plan(state: &State, now: Timestamp, history: &ClockHistory) -> Plan {
    let copies = state.cluster().map_or_else(
        || ClusterConfig::default().image_copies,
        |cluster| cluster.config.image_copies,
    );
    let wanted = retained(state);
    let owners = ImageOwners::of(state);
    let mut plan = Plan {
        ops: expired(state, history, &wanted),
        actions: Vec::new(),
    };
    let ready = |node: &&Node| node.status == NodeStatus::Ready;
    let ready_count = usize::try_from(state.counts().nodes_ready).unwrap_or(usize::MAX);
    let copies = usize::try_from(copies.max(1)).unwrap_or(usize::MAX).min(ready_count);
    for image in state.images() {
        let Ok(digest) = image.digest.parse::<Digest>() else {
            continue;
        };
        let pinned_on = image.pinned_on.iter().filter_map(|id| state.node(*id));
        let Some(root) = wanted.get(&digest) else {
            if let Some(since) = image.removing_since {
                let left = pending_removal_nodes(state, image, since, now);
                plan.actions
                    .extend(left.map(|node| ReplicationAction::Remove(node.id, digest)));
                continue;
            }
            if state
                .recovery()
                .is_some_and(|recovery| history.age(recovery.at) < RECOVERY_RETENTION)
            {
                continue;
            }
            let ready = pinned_on.filter(ready);
            plan.actions
                .extend(ready.map(|node| ReplicationAction::Unpin(node.id, digest)));
            continue;
        };
        let placement = CopyPlacement {
            image,
            digest,
            root,
            targets: owners.copy_targets(&image.digest, root),
        };
        plan.actions.extend(placement.actions(state, copies, now));
    }
    plan
}

/// A retained image, and where it belongs.
struct CopyPlacement<'a> {
    image: &'a ImageRecord,
    digest: Digest,
    /// The key that orders the nodes.
    root: &'a str,
    targets: CopyTargets<'a>,
}

impl CopyPlacement<'_> {
    /// Returns the actions that lead to `copies` pinned copies, all of them on its targets.
    fn actions(&self, state: &State, copies: usize, now: Timestamp) -> Vec<ReplicationAction> {
        let pinned_on = self.image.pinned_on.iter().filter_map(|id| state.node(*id));
        let (counted, misplaced): (Vec<&Node>, Vec<&Node>) = pinned_on
            .filter(|node| node.status == NodeStatus::Ready || now.since(node.status_since) < COPY_LOST_AFTER)
            .partition(|node| self.targets.includes(node));
        let kept = copies.max(KEPT_COPIES_MIN);
        let wanted = if misplaced.is_empty() { copies } else { kept };
        let added = self.new_holders(state, wanted.saturating_sub(counted.len()));
        let is_ready = |node: &&Node| node.status == NodeStatus::Ready;
        // A misplaced copy stays until the targets have theirs, and for good if there is no target.
        let is_replaced = added.is_empty() && !counted.is_empty() && counted.iter().all(is_ready);
        let ready = rendezvous_order(counted.into_iter().filter(is_ready), self.root);
        let replaced = misplaced.into_iter().filter(|node| is_replaced && is_ready(node));
        let pins = added
            .into_iter()
            .map(|node| ReplicationAction::Pin(node.id, self.digest));
        let surplus = ready.into_iter().skip(kept).chain(replaced);
        let unpins = surplus.map(|node| ReplicationAction::Unpin(node.id, self.digest));
        pins.chain(unpins).collect()
    }

    /// Returns up to `count` further nodes to pin the image, if a ready node has it.
    fn new_holders<'a>(&self, state: &'a State, count: usize) -> Vec<&'a Node> {
        let image = self.image;
        if count == 0 || !is_on_ready_node(state, image) {
            return Vec::new();
        }
        let candidates = state.nodes().filter(|node| {
            node.status == NodeStatus::Ready && !image.pinned_on.contains(&node.id) && self.targets.includes(node)
        });
        let mut candidates = rendezvous_order(candidates, self.root);
        // Prefer nodes that already have the image.
        candidates.sort_by_key(|node| !image.nodes.contains(&node.id));
        candidates.truncate(count);
        candidates
    }
}

/// Returns the nodes on which the leader must finish a removal: those that came back after it started, or all ready
/// holders once it has timed out.
fn pending_removal_nodes<'a>(
    state: &'a State,
    image: &'a ImageRecord,
    since: Timestamp,
    now: Timestamp,
) -> impl Iterator<Item = &'a Node> {
    let nodes = image.nodes.iter().filter_map(|id| state.node(*id));
    let timed_out = now.since(since) >= REMOVAL_TAKEOVER_DELAY;
    nodes.filter(move |node| node.status == NodeStatus::Ready && (timed_out || node.status_since > since))
}

/// Returns every manifest to retain, with its root digest. The root is the node selection key, so related manifests are
/// stored together.
fn retained(state: &State) -> BTreeMap<Digest, String> {
    let tagged = state.tags().map(|tag| tag.digest.clone());
    // An explicitly removed image is not replicated, even if an earlier revision uses it.
    let is_not_removed = |digest: &&String| state.image(digest).is_none_or(|image| image.removing_since.is_none());
    let pinned = state.images_of_revisions().filter(is_not_removed);
    let pulled = state.services().flat_map(|service| &service.pull.images);
    let pulled = pulled.filter_map(|image| image.digest.as_ref());
    let run: Vec<&String> = state.images_of_services().chain(pinned).chain(pulled).collect();
    let pushed = state
        .registry_manifests()
        .filter(|manifest| subject_exists(state, manifest.digest))
        .map(|manifest| manifest.digest.to_string());
    let mut retained = BTreeMap::new();
    for root in tagged.chain(run.iter().copied().cloned()).chain(pushed) {
        if let Ok(digest) = root.parse() {
            add(state, digest, &root, INDEX_DEPTH_MAX, &mut retained);
        }
    }
    // Agents check the image of a pinned reference against the index that the reference names.
    for root in run {
        let member = root.parse::<Digest>().ok();
        let indexes = member.into_iter().flat_map(|member| state.indexes_with(member));
        let indexes = indexes.filter(|index| index.removing_since.is_none());
        for index in indexes.filter_map(|index| index.digest.parse::<Digest>().ok()) {
            // Any node can report any content as an index of this image, which the others would then have to store.
            if state.has_pinned_reference(index) {
                retained.entry(index).or_insert_with(|| root.clone());
            }
        }
    }
    retained
}

/// Returns false for a referrer whose subject no longer exists.
fn subject_exists(state: &State, digest: Digest) -> bool {
    let image = state.image(&digest.to_string());
    let subject = image.and_then(|image| image.manifest.subject);
    subject.is_none_or(|subject| state.image(&subject.to_string()).is_some())
}

fn add(state: &State, digest: Digest, root: &str, depth: usize, retained: &mut BTreeMap<Digest, String>) {
    if retained.contains_key(&digest) || depth == 0 {
        return;
    }
    retained.insert(digest, root.to_string());
    let Some(image) = state.image(&digest.to_string()) else {
        return;
    };
    for child in &image.manifest.manifests {
        add(state, *child, root, depth - 1, retained);
    }
}

fn expired(state: &State, history: &ClockHistory, retained: &BTreeMap<Digest, String>) -> Vec<Op> {
    let now = history.now_for(UPLOAD_RETENTION);
    let blobs = state
        .uploaded_blobs()
        .filter(|blob| blob.repositories.values().all(|end| *end <= now))
        .map(|blob| RegistryKey::Blob(blob.digest));
    let manifests = state
        .registry_manifests()
        .filter(|manifest| {
            !retained.contains_key(&manifest.digest) && now.since(manifest.pushed_at) >= UPLOAD_RETENTION
        })
        .map(|manifest| RegistryKey::Manifest(manifest.repository.clone(), manifest.digest));
    blobs
        .chain(manifests)
        .map(|key| Op::Delete(Key::Registry(key)))
        .collect()
}

/// Decides which actions run. Each copy has at most one at a time.
#[derive(Default)]
struct ActionQueue {
    waiting: BTreeMap<NodeId, VecDeque<ReplicationAction>>,
    running: BTreeSet<(NodeId, Digest)>,
}

impl ActionQueue {
    /// Replaces the waiting actions with those of a newer plan.
    fn replace(&mut self, actions: Vec<ReplicationAction>) {
        self.waiting.clear();
        for action in actions {
            let (node, digest) = action.target();
            if !self.running.contains(&(node, digest)) {
                self.waiting.entry(node).or_default().push_back(action);
            }
        }
    }

    /// Returns the next action that the limits allow, and counts it as running.
    fn start_next(&mut self) -> Option<ReplicationAction> {
        if self.running.len() >= CONCURRENT_ACTIONS_MAX {
            return None;
        }
        for (node, actions) in &mut self.waiting {
            let own = self.running.iter().filter(|(other, _)| other == node).count();
            if own < NODE_ACTIONS_MAX
                && let Some(action) = actions.pop_front()
            {
                self.running.insert(action.target());
                return Some(action);
            }
        }
        None
    }
}

/// Replicates images.
#[derive(Default)]
pub(crate) struct ReplicateImages {
    queue: ActionQueue,
    running: Jobs<ReplicationAction>,
    retries: Retries<ReplicationAction>,
    /// The revision of the last plan.
    planned_revision: u64,
    /// When the next plan may be made, on the monotonic clock. The end of an action only starts the next one.
    plan_at: Duration,
}

#[tonic::async_trait]
impl Task for ReplicateImages {
    fn schedule(&self) -> Schedule {
        Schedule::new("image-replication", Trigger::None)
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        for job in self.running.take_finished() {
            self.queue.running.remove(&job.key.target());
            // A successful action also stays in the plan, until the node's inventory shows its effect. That may never happen.
            self.retries.postpone(job.key, context.env.as_ref());
        }
        let now = context.env.monotonic().to_std();
        let mut expired = Vec::new();
        if now >= self.plan_at {
            self.plan_at = now + POLL_INTERVAL;
            expired = self.reconcile(context);
        }
        while let Some(action) = self.queue.start_next() {
            let context = context.clone();
            self.running.spawn(
                activation,
                action.clone(),
                async move { perform(&context, &action).await },
            );
        }
        if !expired.is_empty() {
            let transaction =
                Transaction::new(context.env.now(), expired).requiring(Precondition::Term(activation.term.term));
            context.raft.propose(transaction).await?;
        }
        Ok(Next::Within(self.plan_at.saturating_sub(now)))
    }
}

impl ReplicateImages {
    /// Queues the actions that are due, and returns the deletions of expired records.
    fn reconcile(&mut self, context: &Context) -> Vec<Op> {
        let state = context.raft.state();
        let is_waiting = self.retries.has_due(context.env.as_ref())
            || state.counts().nodes_down > 0
            || state.images().any(|image| image.removing_since.is_some());
        if state.revision() == self.planned_revision && !is_waiting {
            return Vec::new();
        }
        let plan = plan(&state, context.env.now(), &context.clock_history.load());
        self.planned_revision = state.revision();
        let mut due = self
            .retries
            .due(plan.actions, ReplicationAction::clone, context.env.as_ref());
        // Deletions are quick, and must not wait behind long transfers.
        due.sort_by_key(|action| matches!(action, ReplicationAction::Pin(..)));
        self.queue.replace(due);
        plan.ops
    }
}

async fn perform(context: &Context, action: &ReplicationAction) {
    let (node, digest) = action.target();
    let node = context.raft.state().node(node).cloned();
    let Some(node) = &node else { return };
    let grant = match action {
        ReplicationAction::Pin(..) => grants::issue(context, node.id, vec![digest]),
        ReplicationAction::Unpin(..) | ReplicationAction::Remove(..) => Ok(String::new()),
    };
    let Ok(grant) = grant else { return };
    let request = PinImageRequest {
        digest: digest.to_string(),
        grant,
    };
    let mut agent = agent(context, node);
    let call = async {
        match action {
            ReplicationAction::Pin(..) => agent.pin_image(request).await.map(drop),
            ReplicationAction::Unpin(..) => agent.unpin_image(request).await.map(drop),
            ReplicationAction::Remove(..) => remove(&mut agent, request.digest).await,
        }
    };
    match tokio::time::timeout(PIN_TIMEOUT, call).await {
        Ok(Ok(())) => tracing::debug!(?action, "image replication action completed"),
        Ok(Err(status)) => {
            let error = node_error(&status, node);
            if matches!(action, ReplicationAction::Unpin(..)) && error.code == ErrorCode::Conflict {
                tracing::debug!(%error, ?action, "image replication action deferred");
            } else {
                tracing::info!(%error, ?action, "image replication action failed");
            }
        }
        Err(_) => tracing::info!(?action, "image replication action timed out"),
    }
}

async fn remove(agent: &mut NodeAgentClient<AgentChannel>, image: String) -> Result<(), Status> {
    let result = agent.remove_image(RemoveImageRequest { image, force: true }).await;
    match result {
        // Already deleted.
        Err(status) if status.code() == Code::NotFound => Ok(()),
        other => other.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use gantry_model::net::Ipv4Net;
    use gantry_model::object::{
        Availability, ClusterRecord, ImageRecord, ManifestKind, ManifestMetadata, NodeFacts, RepositoryManifest,
        RevisionRecord, RootCertificate, TagRecord, UploadedBlob,
    };
    use gantry_model::spec::{ContainerSpec, ServiceSpec};
    use gantry_model::{ByteSize, ServiceId};
    use gantry_state::{Object, RegistryObject};

    /// Plans with a clock that has always been right.
    fn plan(state: &State, now: Timestamp) -> Plan {
        let mut history = ClockHistory::default();
        history.observe(Timestamp::ZERO, DurationMs::ZERO);
        history.observe(now, DurationMs(now.millis()));
        super::plan(state, now, &history)
    }

    const NOW: Timestamp = Timestamp(1_000_000_000);

    fn digest(number: u8) -> Digest {
        Digest::from_bytes([number; 32])
    }

    fn node(id: u64, status: NodeStatus, since: Timestamp) -> Object {
        Object::from(Node {
            id: NodeId(id),
            name: format!("n{id}"),
            address: format!("10.0.0.{id}:7601"),
            subnet: Ipv4Net::new(std::net::Ipv4Addr::new(10, 128, id as u8, 0), 24),
            labels: BTreeMap::new(),
            availability: Availability::Active,
            status,
            status_since: since,
            facts: NodeFacts::default(),
            metadata: Default::default(),
            joined_at: Timestamp(1),
            keeps_volumes: false,
            ingress_draining_since: None,
        })
    }

    fn image(number: u8, nodes: &[u64], pinned_on: &[u64], manifest: ManifestMetadata) -> Object {
        Object::from(ImageRecord {
            digest: digest(number).to_string(),
            config_digest: String::new(),
            size: ByteSize(1),
            platform: String::new(),
            created_at: None,
            nodes: nodes.iter().copied().map(NodeId).collect(),
            pinned_on: pinned_on.iter().copied().map(NodeId).collect(),
            removing_since: None,
            manifest,
            verification: None,
        })
    }

    fn tag(name: &str, number: u8) -> Object {
        Object::Tag(TagRecord {
            reference: format!("docker.io/library/{name}:1"),
            digest: digest(number).to_string(),
            updated_at: Timestamp(1),
            pushed: false,
        })
    }

    fn state(objects: Vec<Object>) -> State {
        let mut state = State::default();
        let ops = objects.into_iter().map(|object| Op::Put(Box::new(object))).collect();
        state.apply(1, 1, &Transaction::new(Timestamp(1), ops));
        state
    }

    fn nodes(count: u64) -> Vec<Object> {
        (1..=count)
            .map(|id| node(id, NodeStatus::Ready, Timestamp(1)))
            .collect()
    }

    fn pinned(plan: &Plan) -> Vec<u64> {
        let pins = plan.actions.iter().filter_map(|action| match action {
            ReplicationAction::Pin(node, _) => Some(node.0),
            ReplicationAction::Unpin(..) | ReplicationAction::Remove(..) => None,
        });
        pins.collect()
    }

    #[test]
    fn tagged_image_is_pinned_twice_preferring_its_holder() {
        let mut objects = nodes(4);
        objects.extend([image(1, &[3], &[], ManifestMetadata::default()), tag("web", 1)]);
        let result = pinned(&plan(&state(objects.clone()), NOW));
        assert_eq!((result.len(), result[0]), (2, 3));
        // The plan is empty once both nodes pin the image.
        objects[4] = image(1, &[3, result[1]], &[3, result[1]], ManifestMetadata::default());
        assert_eq!(plan(&state(objects), NOW), Plan::default());
    }

    #[test]
    fn copies_leave_a_reserved_node_once_others_have_them() {
        let plan_with = |reserved: &[u64], holders: &[u64], reference: &str| {
            let mut objects = nodes(3);
            for object in &mut objects {
                if let Object::Node(node) = object
                    && reserved.iter().any(|id| NodeId(*id) == node.id)
                {
                    node.labels.insert("gantry.reserved-for/bank".into(), "true".into());
                }
            }
            objects.push(image(1, holders, holders, ManifestMetadata::default()));
            objects.push(Object::Tag(TagRecord {
                reference: reference.to_string(),
                digest: digest(1).to_string(),
                updated_at: Timestamp(1),
                pushed: false,
            }));
            plan(&state(objects), NOW).actions
        };
        let pin = |node| ReplicationAction::Pin(NodeId(node), digest(1));
        let unpin = |node| ReplicationAction::Unpin(NodeId(node), digest(1));
        for reference in ["gantry.local/shop/web:1", "docker.io/library/web:1"] {
            assert_eq!(plan_with(&[1], &[1, 2], reference), [pin(3)]);
            assert_eq!(plan_with(&[1], &[1, 2, 3], reference), [unpin(1)]);
            assert_eq!(plan_with(&[1, 2], &[1, 3], reference), [unpin(1)]);
            assert_eq!(plan_with(&[1, 2], &[3], reference), []);
        }
        assert_eq!(plan_with(&[1], &[1, 2], "gantry.local/bank/web:1"), []);
        // Without any node of its own, a namespace keeps the copies that it has, and shared images go anywhere.
        assert_eq!(plan_with(&[1, 2, 3], &[1], "gantry.local/shop/web:1"), []);
        assert_eq!(plan_with(&[1, 2, 3], &[1], "docker.io/library/web:1").len(), 1);
    }

    #[test]
    fn single_node_cluster_pins_one_copy() {
        let mut objects = nodes(1);
        objects.extend([image(1, &[1], &[1], ManifestMetadata::default()), tag("web", 1)]);
        assert_eq!(plan(&state(objects), NOW), Plan::default());
    }

    #[test]
    fn untagged_or_missing_images_are_not_replicated() {
        let mut objects = nodes(2);
        objects.extend([image(1, &[1], &[], ManifestMetadata::default()), tag("gone", 2)]);
        assert_eq!(plan(&state(objects), NOW), Plan::default());
    }

    #[test]
    fn lost_copy_is_replaced_after_timeout_and_surplus_is_unpinned() {
        let with = |since: Timestamp, status| {
            let mut objects = nodes(2);
            objects.push(node(3, status, since));
            objects.extend([image(1, &[2, 3], &[2, 3], ManifestMetadata::default()), tag("web", 1)]);
            state(objects)
        };
        let just_now = with(NOW, NodeStatus::Down);
        assert_eq!(plan(&just_now, NOW.after(DurationMs::secs(5))), Plan::default());
        assert_eq!(pinned(&plan(&just_now, NOW.after(COPY_LOST_AFTER))), [1]);
        let mut objects = nodes(3);
        objects.extend([
            image(1, &[1, 2, 3], &[1, 2, 3], ManifestMetadata::default()),
            tag("web", 1),
        ]);
        let surplus = plan(&state(objects), NOW);
        assert!(
            matches!(surplus.actions.as_slice(), [ReplicationAction::Unpin(_, unpinned)] if *unpinned == digest(1)),
            "{surplus:?}"
        );
    }

    #[test]
    fn untagged_index_is_unpinned_with_its_manifests() {
        let index = ManifestMetadata {
            kind: ManifestKind::Index,
            manifests: vec![digest(2)],
            ..ManifestMetadata::default()
        };
        let mut objects = nodes(2);
        objects.extend([
            image(1, &[1, 2], &[1, 2], index),
            image(2, &[1, 2], &[1, 2], ManifestMetadata::default()),
        ]);
        let untagged = plan(&state(objects.clone()), NOW);
        assert_eq!(
            untagged
                .actions
                .iter()
                .filter(|action| matches!(action, ReplicationAction::Unpin(..)))
                .count(),
            4
        );
        objects.push(tag("web", 1));
        assert_eq!(plan(&state(objects), NOW), Plan::default());
    }

    #[test]
    fn uploads_and_orphaned_referrers_expire() {
        let orphaned_referrer = ManifestMetadata {
            subject: Some(digest(9)),
            ..ManifestMetadata::default()
        };
        let mut objects = nodes(1);
        objects.extend([
            image(1, &[1], &[], orphaned_referrer),
            Object::Registry(RegistryObject::Manifest(RepositoryManifest {
                repository: "docker.io/library/web".to_string(),
                digest: digest(1),
                pushed_at: NOW,
            })),
            Object::Registry(RegistryObject::Blob(UploadedBlob {
                digest: digest(3),
                size: ByteSize(1),
                nodes: [NodeId(1)].into(),
                repositories: [("docker.io/library/web".to_string(), NOW.after(UPLOAD_RETENTION))].into(),
            })),
        ]);
        let state = state(objects);
        assert_eq!(plan(&state, NOW).ops, []);
        assert_eq!(plan(&state, NOW.after(UPLOAD_RETENTION)).ops.len(), 2);
    }

    #[test]
    fn an_index_that_only_a_node_has_named_is_not_replicated() {
        let container = ContainerSpec {
            image: format!("web@{}", digest(2)),
            image_digest: Some(digest(1).to_string()),
            ..ContainerSpec::default()
        };
        let revision = RevisionRecord {
            service: ServiceId(1),
            number: 1,
            spec: Arc::new(ServiceSpec {
                template: container.into(),
                ..ServiceSpec::default()
            }),
            created_at: NOW,
            cause: "apply".to_string(),
        };
        let index = ManifestMetadata {
            kind: ManifestKind::Index,
            manifests: vec![digest(1)],
            ..ManifestMetadata::default()
        };
        let mut objects = nodes(2);
        objects.extend([
            Object::Revision(revision),
            image(1, &[1, 2], &[1, 2], ManifestMetadata::default()),
            image(2, &[2], &[2], index.clone()),
            image(3, &[2], &[2], index),
        ]);
        let expected = [
            ReplicationAction::Pin(NodeId(1), digest(2)),
            ReplicationAction::Unpin(NodeId(2), digest(3)),
        ];
        assert_eq!(plan(&state(objects), NOW).actions, expected);
    }

    #[test]
    fn a_node_that_does_not_reply_stops_only_its_own_replication() {
        let mut queue = ActionQueue::default();
        let mut actions: Vec<_> = (0..20)
            .map(|number| ReplicationAction::Unpin(NodeId(1), digest(number)))
            .collect();
        queue.replace(actions.clone());
        assert_eq!(std::iter::from_fn(|| queue.start_next()).count(), NODE_ACTIONS_MAX);

        let other = ReplicationAction::Pin(NodeId(2), digest(1));
        actions.push(other.clone());
        queue.replace(actions.clone());
        assert_eq!(queue.start_next(), Some(other));
        queue.replace(actions);
        assert_eq!(queue.start_next(), None, "a running action is not repeated");
    }

    #[test]
    fn the_report_of_one_node_does_not_unpin_the_only_other_copy() {
        let mut objects = nodes(2);
        objects.extend([image(1, &[1, 2], &[1, 2], ManifestMetadata::default()), tag("web", 1)]);
        objects.push(Object::from(ClusterRecord {
            name: "small".to_string(),
            created_at: Timestamp(1),
            keys: Default::default(),
            root: RootCertificate {
                certificate_pem: String::new(),
                key_pem: String::new(),
            },
            config: ClusterConfig {
                image_copies: 1,
                ..ClusterConfig::default()
            },
            subnets_allocated: 0,
            last_backup_at: None,
            recovery: None,
            tunnels: Default::default(),
        }));
        assert_eq!(plan(&state(objects), NOW), Plan::default());
    }
}
