//! Simulated clients and other writers that decide on a linearizable view. As in the production API, a decision is
//! retried if its preconditions fail.

use std::collections::BTreeMap;

use gantry_env::{Env, Seeded};
use gantry_leader::admission::volume_moves::{self, MoveRequest};
use gantry_leader::admission::{self, DeleteScope, RolloutAction, ServiceEdit};
use gantry_leader::{NodeInfo, register};
use gantry_linearizable::Call;
use gantry_model::object::{
    Availability, ConsolidationRun, IdentityRecord, LABEL_RESERVED_FOR, MapDiff, Node as NodeRecord, NodeFacts,
    NodeStatus, Replica, Role, Service,
};
use gantry_model::resource::{LabelSelector, Resource};
use gantry_model::spec::{Application, Rebalance, ServiceSpec};
use gantry_model::{ApiError, DurationMs, ErrorCode, MoveId, Name, NodeId, Timestamp};
use gantry_state::{Key, Op, Outcome, Precondition, State, Transaction};

use crate::bugs::InjectedBug;
use crate::kubernetes::{Request, api};
use crate::models::csi_project;
use crate::script::{Feature, Host, SERVERS, Script, ScriptAction, node_labels};
use crate::specs;
use crate::world::attacher::waiting_attachment;
use crate::world::raft::Origin;
use crate::world::{Event, TaskId, World};

/// Maximum number of attempts per write, as in production.
const ATTEMPTS_MAX: u32 = 16;
/// Timeout of a client request during the fault phase.
const CLIENT_TIMEOUT_MS: u64 = 8_000;
/// Retry delay when there is no leader.
const RETRY_DELAY_MS: u64 = 250;
/// Longer than any run, so that a revocation never expires.
const IDENTITY_LIFETIME: DurationMs = DurationMs::secs(24 * 3600);

/// The request that a task performs.
#[derive(Debug, Clone)]
pub enum TaskRequest {
    /// A client action from the script.
    Client(ScriptAction),
    /// A session request: the node, its agent's incarnation, the server's leadership tenure, and the time of the
    /// request.
    Register(usize, u32, u64, u64),
    /// Stores the changed facts of a node, from this incarnation of its agent.
    UpdateFacts(usize, u32),
    /// Redeploys a service with a spec that can always converge.
    Repair(String),
    /// Does the same for a Kubernetes object.
    RepairObject(Request),
    /// One step of the garbage collectors.
    Collect,
    /// One call of the CSI attacher.
    Attach,
}

/// A pending request.
#[derive(Debug, Clone)]
pub struct Task {
    request: TaskRequest,
    server: Option<(usize, u32)>,
    attempts: u32,
    until: u64,
    call: Option<Call>,
    proposed: bool,
}

impl World {
    pub(crate) fn run_client_action(&mut self, action: ScriptAction) {
        let call = match &action {
            ScriptAction::Write { node, value } => Some(self.check.history.invoke(self.now, *node, Some(*value))),
            ScriptAction::Read { node } => Some(self.check.history.invoke(self.now, *node, None)),
            _ => None,
        };
        let until = self.now + CLIENT_TIMEOUT_MS;
        self.begin_task(TaskRequest::Client(action), None, until, call);
    }

    pub(crate) fn begin_task(
        &mut self,
        request: TaskRequest,
        server: Option<(usize, u32)>,
        until: u64,
        call: Option<Call>,
    ) {
        let id = self.sequential_id();
        let task = Task {
            request,
            server,
            attempts: 0,
            until,
            call,
            proposed: false,
        };
        self.tasks.insert(id, task);
        let delay = self.delay();
        self.schedule(delay, Event::Task(id));
    }

    /// Starts a step of a leader's garbage collectors if they have work, and no step is in progress.
    pub(crate) fn collect_objects(&mut self, server: usize) {
        let is_collecting = self
            .tasks
            .values()
            .any(|task| matches!(task.request, TaskRequest::Collect));
        if is_collecting || !self.script.uses_kubernetes() {
            return;
        }
        let env = Seeded::new(1, self.wall(server));
        let machine = &mut self.servers[server];
        let Some(leader) = &mut machine.leader else { return };
        if leader.collected == machine.state.revision() {
            return;
        }
        if collect(&machine.state, &env, &self.script).ops.is_empty() {
            leader.collected = machine.state.revision();
        } else {
            self.begin_task(TaskRequest::Collect, None, self.now, None);
        }
    }

    /// Starts a call of the CSI attacher if an attachment waits for one, and none is in progress.
    pub(crate) fn attach_volumes(&mut self, server: usize) {
        let machine = &self.servers[server];
        let is_waiting = machine.leader.is_some() && waiting_attachment(&machine.state).is_some();
        let mut tasks = self.tasks.values();
        if is_waiting && !tasks.any(|task| matches!(task.request, TaskRequest::Attach)) {
            self.begin_task(TaskRequest::Attach, None, self.now, None);
        }
    }

    /// Starts to store an agent's reports about images and volumes, if they differ from those of the server that has received its heartbeat.
    pub(crate) fn report_facts(&mut self, (node, incarnation): (usize, u32), server: usize) {
        let machine = &self.nodes[node];
        let Some(stored) = self.servers[server].state.node(machine.id) else {
            return;
        };
        if stored.facts.prepared_images != machine.prepared_images()
            || machine.has_storage_news(&stored.facts, &self.script)
        {
            self.begin_task(TaskRequest::UpdateFacts(node, incarnation), None, self.now, None);
        }
    }

    /// Handles an agent's hello.
    pub(crate) fn on_hello(&mut self, (node, incarnation): (usize, u32), server: usize, since: u64) {
        if self.nodes[node].incarnation != incarnation {
            return;
        }
        let machine = &self.servers[server];
        match &machine.leader {
            Some(leader) if machine.up => {
                let request = TaskRequest::Register(node, incarnation, leader.tenure, since);
                let at = (server, machine.incarnation);
                let until = self.now + 2_000;
                self.begin_task(request, Some(at), until, None);
            }
            Some(_) | None => self.on_session_rejected((node, incarnation)),
        }
    }

    /// Picks a reachable server that claims to be the leader.
    fn find_leader(&mut self) -> Option<(usize, u32)> {
        let leads = |candidate: &usize| {
            let there = Host::Server(*candidate);
            let back = Host::Client;
            self.servers[*candidate].leader.is_some() && !self.is_cut(there, back) && !self.is_cut(back, there)
        };
        let leading: Vec<usize> = (0..SERVERS).filter(leads).collect();
        let server = self.rng.pick(&leading)?;
        Some((server, self.servers[server].incarnation))
    }

    pub(crate) fn run_task(&mut self, id: TaskId) {
        let Some(mut task) = self.tasks.remove(&id) else { return };
        let registers = matches!(task.request, TaskRequest::Register(..));
        if !registers || task.server.is_none() {
            task.server = self.find_leader();
        }
        let usable = task.server.filter(|(server, incarnation)| {
            let machine = &self.servers[*server];
            machine.up && machine.incarnation == *incarnation && self.can_serve_reads(*server)
        });
        let Some((server, _)) = usable else {
            return self.retry_task(id, task);
        };
        task.attempts += 1;
        let view = self.servers[server].state.clone();
        match self.decide(&task.request, &view, server) {
            Ok(write) if write.ops.is_empty() => self.task_done(task, &view, server),
            Ok(write) => {
                if self.bug == Some(InjectedBug::EarlyResponse)
                    && let Some(call) = task.call.take()
                {
                    self.check.history.complete(self.now, call, None);
                }
                task.proposed = true;
                self.tasks.insert(id, task);
                match self.next_transaction(server, Some((&write, view.revision()))) {
                    Some((tenure, combined)) => self.propose(server, Origin::FastPath(tenure, id), combined),
                    None => self.propose(server, Origin::Task(id), write),
                };
            }
            Err(error) => {
                self.trace
                    .log(self.now, || format!("rejected: {:?}: {error}", task.summary()));
                if error.code == ErrorCode::Unavailable {
                    return self.retry_task(id, task);
                }
                self.fail_task(task);
            }
        }
    }

    fn retry_task(&mut self, id: TaskId, task: Task) {
        if self.now > task.until {
            return self.fail_task(task);
        }
        self.tasks.insert(id, task);
        self.schedule(RETRY_DELAY_MS, Event::Task(id));
    }

    /// Ends a task whose write failed or has an unknown outcome.
    fn fail_task(&mut self, task: Task) {
        if let TaskRequest::Register(node, incarnation, ..) = task.request {
            self.on_session_rejected((node, incarnation));
        }
        if let (Some(call), false) = (task.call, task.proposed) {
            self.check.history.fail(call);
        }
    }

    pub(crate) fn task_lost(&mut self, origin: Origin) {
        if let Origin::Task(id) | Origin::FastPath(_, id) = origin
            && let Some(task) = self.tasks.remove(&id)
        {
            self.fail_task(task);
        }
    }

    pub(crate) fn on_task_outcome(&mut self, id: TaskId, outcome: Option<Outcome>) {
        let Some(mut task) = self.tasks.remove(&id) else { return };
        let Some((server, _)) = task.server else { return };
        match outcome {
            Some(Outcome::Committed { revision }) => {
                self.check.acknowledged(revision);
                let view = self.servers[server].state.clone();
                self.task_done(task, &view, server);
            }
            Some(Outcome::Rejected(_)) if task.attempts < ATTEMPTS_MAX => {
                task.proposed = false;
                self.tasks.insert(id, task);
                self.schedule(1, Event::Task(id));
            }
            Some(Outcome::Rejected(_)) => {
                task.proposed = false;
                self.fail_task(task);
            }
            None => {
                // The outcome is unknown, so a repair is retried.
                if let TaskRequest::Repair(_) | TaskRequest::RepairObject(_) = task.request {
                    return self.retry_task(id, task);
                }
                self.fail_task(task);
            }
        }
    }

    fn task_done(&mut self, task: Task, view: &State, server: usize) {
        if let Some(call) = task.call {
            let value = match &task.request {
                TaskRequest::Client(ScriptAction::Read { node }) => register_of(view, self.nodes[*node].id),
                _ => None,
            };
            self.check.history.complete(self.now, call, value);
        }
        match task.request {
            TaskRequest::Register(node, incarnation, tenure, since) => {
                if self.nodes[node].incarnation == incarnation && !self.nodes[node].removed {
                    let id = self.nodes[node].id;
                    let server_incarnation = self.servers[server].incarnation;
                    self.open_session((node, incarnation), id, (server, server_incarnation, tenure), since);
                }
            }
            TaskRequest::Client(_)
            | TaskRequest::UpdateFacts(..)
            | TaskRequest::Repair(_)
            | TaskRequest::RepairObject(_)
            | TaskRequest::Collect
            | TaskRequest::Attach => {}
        }
    }

    fn decide(&mut self, request: &TaskRequest, view: &State, server: usize) -> Result<Transaction, ApiError> {
        let now = self.wall(server);
        let env = Seeded::new(self.rng.next_u64() | 1, now);
        match request {
            TaskRequest::Register(node, ..) => register(view, now, &node_info(&self.nodes[*node], &self.script)),
            TaskRequest::UpdateFacts(node, incarnation) => {
                let machine = &self.nodes[*node];
                // Only a new session makes a node ready.
                let is_ready = view
                    .node(machine.id)
                    .is_some_and(|stored| stored.status == NodeStatus::Ready);
                match is_ready && machine.incarnation == *incarnation {
                    true => register(view, now, &node_info(machine, &self.script)),
                    false => Ok(Transaction::new(now, Vec::new())),
                }
            }
            TaskRequest::Repair(name) => repair(view, &env, name),
            TaskRequest::RepairObject(request) => api::decide(request, view, &env),
            TaskRequest::Collect => Ok(collect(view, &env, &self.script)),
            TaskRequest::Attach => Ok(self.call_driver(view, now)),
            TaskRequest::Client(action) => match action {
                ScriptAction::Availability { node, to } => edit_node(view, now, self.nodes[*node].id, |edited| {
                    edited.availability = match to.as_str() {
                        "drain" => Availability::Drain,
                        "pause" => Availability::Pause,
                        _ => Availability::Active,
                    };
                    edited.keeps_volumes =
                        edited.availability == Availability::Drain && !self.script.has(Feature::Volumes);
                }),
                ScriptAction::Label { node, zone } => edit_node(view, now, self.nodes[*node].id, |edited| {
                    edited.labels.insert("zone".to_string(), zone.clone());
                }),
                ScriptAction::Taint { node, effect } => edit_node(view, now, self.nodes[*node].id, |edited| {
                    edited.labels.remove(specs::TAINT);
                    edited
                        .labels
                        .extend(effect.clone().map(|effect| (specs::TAINT.to_string(), effect)));
                }),
                ScriptAction::Reserve { node, namespaces } => edit_node(view, now, self.nodes[*node].id, |edited| {
                    edited.labels.retain(|key, _| !key.starts_with(LABEL_RESERVED_FOR));
                    for namespace in namespaces {
                        edited
                            .labels
                            .insert(format!("{LABEL_RESERVED_FOR}{namespace}"), "true".to_string());
                    }
                }),
                ScriptAction::Write { node, value } => edit_node(view, now, self.nodes[*node].id, |edited| {
                    edited.labels.insert("register".to_string(), value.to_string());
                }),
                ScriptAction::RemoveNode { node } => remove_node(view, now, self.nodes[*node].id),
                ScriptAction::MoveVolume { choice, node } => match self.nodes.get(*node) {
                    Some(target) => move_volume(view, &env, *choice, target.id),
                    None => Err(ApiError::not_found(format!("node {node}"), "has not joined")),
                },
                action => client_transaction(action, view, &env),
            },
        }
    }
}

impl Task {
    fn summary(&self) -> String {
        match &self.request {
            TaskRequest::Client(ScriptAction::Apply { service, .. }) => format!("apply {service}"),
            TaskRequest::Client(ScriptAction::Kubernetes(Request::Apply(object))) => {
                format!("apply {}", object["kind"])
            }
            request => format!("{request:?}"),
        }
    }
}

/// Returns the next step of the collectors. They do not see the claim and the driver of the CSI volume, which are not complete objects.
fn collect(state: &State, env: &Seeded, script: &Script) -> Transaction {
    if !script.has(Feature::Csi) {
        return api::collect(state, env);
    }
    let hidden = csi_project::keys().map(|key| Op::Delete(Key::Resource(key)));
    let mut view = state.clone();
    view.apply(state.revision() + 1, 0, &Transaction::new(env.now(), hidden.into()));
    api::collect(&view, env)
}

/// Returns the value of a node's register.
pub(crate) fn register_of(state: &State, node: NodeId) -> Option<u64> {
    state.node(node)?.labels.get("register")?.parse().ok()
}

fn node_info(node: &crate::world::node::Node, script: &Script) -> NodeInfo {
    let number = node.number;
    let is_fixed = node.pool_name.is_none();
    let gpus = (0..2).map(|number| format!("{}={number}", specs::GPU));
    NodeInfo {
        id: node.id,
        name: node.name(),
        address: format!("192.0.2.{}:7420", number + 1),
        facts: NodeFacts {
            os: "linux".to_string(),
            arch: "amd64".to_string(),
            cpu: node.size().cpu,
            memory: node.size().memory,
            labels: if is_fixed { node_labels(number) } else { BTreeMap::new() },
            devices: is_fixed.then(|| gpus.collect()),
            fences: true,
            prepares_images: script.prepares_images,
            prepared_images: node.prepared_images(),
            instance: node.boot.to_string(),
            agent_run: node.incarnation.to_string(),
            ..node.storage_facts(script)
        },
    }
}

fn namespace() -> Name {
    Name::new("shop").expect("a valid name")
}

fn service<'a>(state: &'a State, name: &str) -> Result<&'a Service, ApiError> {
    let found = Name::new(name)
        .ok()
        .and_then(|name| state.service_named(&namespace(), &name));
    found.ok_or_else(|| ApiError::not_found(format!("service {name}"), "not found"))
}

fn apply(view: &State, env: &Seeded, name: &str, spec: ServiceSpec) -> Result<Transaction, ApiError> {
    let application = Application {
        namespace: namespace(),
        services: [(Name::new(name).expect("a valid name"), spec)].into(),
        networks: Default::default(),
        volumes: Default::default(),
        configs: Default::default(),
        secrets: Default::default(),
        keep_replicas: Default::default(),
        unselected: Default::default(),
    };
    admission::apply(view, env, &application, false).map(|decision| decision.transaction)
}

fn select(
    view: &State,
    env: &Seeded,
    name: &str,
    selector: &BTreeMap<String, String>,
) -> Result<Transaction, ApiError> {
    let document = serde_json::json!({ "frontend": {
        "selector": selector,
        "networks": [{ "name": "shop_default" }],
        "published": [{ "target": 80, "protocol": "tcp", "mode": "ingress" }],
    } });
    let spec = serde_json::from_value(document).expect("a valid spec");
    let frontend = Resource::new(Some(namespace()), Name::new(name).expect("a valid name"), spec);
    let admitted = match view.resource(&frontend.key()) {
        Some(_) => admission::resources::update(view, env, &frontend, 0),
        None => admission::resources::create(view, env, &frontend),
    };
    admitted.map(|admitted| admitted.transaction)
}

/// Sets a label of one of the active replicas that have another value for its key.
fn relabel(view: &State, env: &Seeded, choice: usize, (key, value): (&str, &str)) -> Result<Transaction, ApiError> {
    let differs = |replica: &&Replica| view.replica_labels(replica).get(key).is_some_and(|old| old != value);
    let candidates: Vec<&Replica> = view
        .replicas()
        .filter(|replica| replica.is_active())
        .filter(differs)
        .collect();
    let chosen = candidates.get(choice % candidates.len().max(1));
    let chosen = chosen.and_then(|replica| Some((*replica, view.revision_without_changes(replica)?)));
    let Some((replica, revision)) = chosen else {
        return Ok(Transaction::default());
    };
    let mut labels = view.replica_labels(replica).into_owned();
    labels.insert(key.to_string(), value.to_string());
    let mut metadata = replica.metadata().clone();
    metadata.labels = MapDiff::between(&revision.spec.template.labels, &labels);
    admission::replicas::set_metadata(view, env, replica, metadata, false).map(|decision| decision.transaction)
}

fn consolidate(view: &State, now: Timestamp, once: bool, headroom: u32) -> Result<Transaction, ApiError> {
    let mut cluster = view
        .cluster()
        .cloned()
        .ok_or_else(|| ApiError::not_found("cluster", "not found"))?;
    cluster.config.rebalance = Rebalance::Aggressive;
    let settings = &mut cluster.config.consolidation;
    settings.enabled = !once;
    settings.headroom = headroom;
    settings.run = once.then(|| ConsolidationRun {
        requested_at: now,
        headroom,
        ..ConsolidationRun::default()
    });
    Ok(Transaction::new(now, vec![Op::put(cluster)]).requiring(admission::unchanged(view, Key::Cluster)))
}

fn move_volume(view: &State, env: &Seeded, choice: usize, target: NodeId) -> Result<Transaction, ApiError> {
    let mut volumes = Vec::from_iter(view.volumes(""));
    volumes.reverse();
    let Some(position) = choice.checked_rem(volumes.len()) else {
        return Ok(Transaction::default());
    };
    let request = MoveRequest {
        key: volumes[position].key.clone(),
        target,
        rate_limit: None,
    };
    let (_, decision) = volume_moves::start(view, env.now(), MoveId(env.random_u64()), &request)?;
    Ok(decision.transaction)
}

fn cancel_volume_move(view: &State, now: Timestamp) -> Result<Transaction, ApiError> {
    match view.volume_moves().find(|record| record.phase.is_cancellable()) {
        Some(record) => Ok(volume_moves::cancel(view, now, record.id())?.transaction),
        None => Ok(Transaction::default()),
    }
}

fn client_transaction(action: &ScriptAction, view: &State, env: &Seeded) -> Result<Transaction, ApiError> {
    let decision = match action {
        ScriptAction::Apply { service, spec } => return apply(view, env, service, (**spec).clone()),
        ScriptAction::Kubernetes(request) => return api::decide(request, view, env),
        ScriptAction::Consolidate { once, headroom } => return consolidate(view, env.now(), *once, *headroom),
        ScriptAction::CancelVolumeMove => return cancel_volume_move(view, env.now()),
        ScriptAction::Promote { volume } => {
            volume_moves::promote(view, env.now(), MoveId(env.random_u64()), volume, false)
                .map(|(_, decision)| decision)
        }
        ScriptAction::Select { frontend, selector } => return select(view, env, frontend, selector),
        ScriptAction::SetSelector {
            service: name,
            selector,
        } => {
            let name = &service(view, name)?.name;
            let mut transaction = Transaction::new(env.now(), Vec::new());
            admission::owners::edit_metadata(view, (&namespace(), name), &mut transaction, |service| {
                service.metadata.selector = Some(LabelSelector::from_map(selector));
            });
            return Ok(transaction);
        }
        ScriptAction::Relabel { key, choice, value } => return relabel(view, env, *choice, (key, value)),
        ScriptAction::Scale {
            service: name,
            replicas,
        } => admission::scale(view, env, service(view, name)?, *replicas),
        ScriptAction::Delete { service: name } => {
            let named = DeleteScope::Named(vec![service(view, name)?.name.clone()]);
            admission::delete(view, env, &namespace(), &named)
        }
        ScriptAction::Rollback { service: name } => admission::rollback(view, env, service(view, name)?, 0),
        ScriptAction::ControlRollout { service: name, verb } => {
            let rollout_action = match verb.as_str() {
                "resume" => RolloutAction::Resume,
                "promote" => RolloutAction::Promote { all: false },
                "promote_all" => RolloutAction::Promote { all: true },
                "abort" => RolloutAction::Abort,
                _ => RolloutAction::Pause,
            };
            admission::rollout_action(view, env, service(view, name)?, rollout_action)
        }
        ScriptAction::Restart { service: name } => {
            let edit = ServiceEdit {
                restart: true,
                ..ServiceEdit::default()
            };
            admission::edit_service(view, env, service(view, name)?, &edit)
        }
        ScriptAction::Read { .. }
        | ScriptAction::LoseMachine { .. }
        | ScriptAction::Join { .. }
        | ScriptAction::Fault { .. }
        | ScriptAction::MoveVolume { .. }
        | ScriptAction::Availability { .. }
        | ScriptAction::Label { .. }
        | ScriptAction::Taint { .. }
        | ScriptAction::Reserve { .. }
        | ScriptAction::Write { .. }
        | ScriptAction::RemoveNode { .. } => {
            return Ok(Transaction::default());
        }
    };
    decision.map(|decision| decision.transaction)
}

/// Applies a spec that can always converge, forcing a new revision.
fn repair(view: &State, env: &Seeded, name: &str) -> Result<Transaction, ApiError> {
    let present = service(view, name)?;
    if present.deleting {
        return Ok(Transaction::default());
    }
    let mut healed = specs::healed(&present.spec);
    if healed != *present.spec {
        // Only a new rollout clears the failure of one that was rolled back.
        let has_failed = gantry_reconcile::converged(view, present.id).failed;
        if has_failed && !present.spec.replaces_replicas(&healed) {
            healed.restart_generation += 1;
        }
        return apply(view, env, name, healed);
    }
    let edit = ServiceEdit {
        restart: true,
        ..ServiceEdit::default()
    };
    admission::edit_service(view, env, present, &edit).map(|decision| decision.transaction)
}

fn edit_node(
    view: &State,
    now: Timestamp,
    id: NodeId,
    edit: impl FnOnce(&mut NodeRecord),
) -> Result<Transaction, ApiError> {
    let node = view.node(id);
    let node = node.ok_or_else(|| ApiError::not_found(format!("node {id}"), "not found"))?;
    let mut edited = node.clone();
    edit(&mut edited);
    let ops = if edited == *node {
        Vec::new()
    } else {
        vec![Op::put(edited)]
    };
    let key = Key::Node(id);
    let modified = view.modified(&key);
    Ok(Transaction::new(now, ops).requiring(Precondition::Unchanged { key, modified }))
}

/// Equivalent to `gantry node rm --force`, which also revokes the agent's identity so that it cannot register again.
fn remove_node(view: &State, now: Timestamp, id: NodeId) -> Result<Transaction, ApiError> {
    if view.node(id).is_none() {
        return Err(ApiError::not_found(format!("node {id}"), "not found"));
    }
    let mut transaction = Transaction::new(now, Vec::new());
    add_removal(view, id, &mut transaction);
    Ok(transaction)
}

/// Adds the removal of an agent's node, if it has one, and the revocation of its identity.
pub(super) fn add_removal(view: &State, id: NodeId, transaction: &mut Transaction) {
    let now = transaction.at;
    if view.node(id).is_some() {
        transaction.ops.extend(gantry_reconcile::remove_node(view, id));
    }
    let mut identity = IdentityRecord::new(Role::Agent, &id.to_string(), "", now, now.after(IDENTITY_LIFETIME));
    identity.revoked_at = Some(now);
    transaction.ops.push(Op::put(identity));
    transaction.require.push(admission::unchanged(view, Key::Node(id)));
}
