//! The script of a run: timed client actions and faults. A script is generated from a seed, and any subset of its steps
//! can be run, which enables shrinking.

mod demand;
mod faults;
mod features;
mod gangs;
mod moves;
mod pools;
mod reservations;
mod roles;
mod stalls;
mod steps;
mod storage;
mod trials;

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::resource::LABEL_SERVICE;
use gantry_model::spec::{
    Amount, Mode, PROGRESS_DEADLINE, Rebalance, Replacement, RolloutEngine, RolloutLimits, Semantics, ServiceSpec,
};
use gantry_model::{DurationMs, Timestamp};
use serde::{Deserialize, Serialize};

pub use self::faults::{Fault, Host};
pub use self::features::Feature;
pub(crate) use self::storage::csi_setup;
use crate::kubernetes::Request;
use crate::rng::Rng;
use crate::specs;

/// The wall clock time at the start of most runs.
pub const START_TIME: Timestamp = Timestamp(1_700_000_000_000);
/// Duration of the phase with client actions and faults, after which all faults heal.
pub const FAULT_PHASE_MS: u64 = 40_000;
/// Number of servers.
pub const SERVERS: usize = 3;
/// Number of initial nodes.
pub const NODES: usize = 4;
/// Number of nodes that may join later.
pub const SPARE_NODES: usize = 2;

/// One in this many runs ends with an idle phase.
const IDLE_PHASE_EVERY: u64 = 4;
/// Duration of the idle phase: long enough for the last node to join, become eligible for conservative rebalancing, and
/// receive its replicas.
const IDLE_PHASE_MS: u64 = 100_000;
/// The node that joins during the idle phase.
pub const LATE_NODE: usize = NODES + SPARE_NODES - 1;

/// The script of one run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Script {
    /// Seeds all other randomness of the run.
    pub seed: u64,
    /// The steps, ordered by time.
    pub steps: Vec<Step>,
    /// Whether nodes prepare images before replicas stop, and the cluster has a second image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prepares_images: bool,
    /// The features that it was generated with. Some also turn on a part of the simulated nodes, or of their surroundings.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub features: BTreeSet<Feature>,
}

/// A timed action.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// Milliseconds since the start.
    pub at: u64,
    /// The action.
    pub action: ScriptAction,
}

/// A client action or a fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScriptAction {
    /// Sends a request to the Kubernetes API.
    Kubernetes(Request),
    /// Applies a service.
    Apply {
        /// The service name.
        service: String,
        /// The service spec.
        spec: Box<ServiceSpec>,
    },
    /// Scales a service.
    Scale {
        /// The service name.
        service: String,
        /// The desired replica count.
        replicas: u32,
    },
    /// Deletes a service.
    Delete {
        /// The service name.
        service: String,
    },
    /// Rolls a service back to its previous revision.
    Rollback {
        /// The service name.
        service: String,
    },
    /// Pauses, resumes, promotes or aborts a rollout.
    ControlRollout {
        /// The service name.
        service: String,
        /// `pause`, `resume`, `promote`, `promote_all` or `abort`.
        verb: String,
    },
    /// Replaces all replicas of a service.
    Restart {
        /// The service name.
        service: String,
    },
    /// Creates or replaces a frontend, which also publishes a port.
    Select {
        /// The frontend name.
        frontend: String,
        /// The labels of its replicas.
        selector: BTreeMap<String, String>,
    },
    /// Gives a service a selector, so that it releases and adopts replicas.
    SetSelector {
        /// The service name.
        service: String,
        /// The labels of its replicas.
        selector: BTreeMap<String, String>,
    },
    /// Sets a label of one active replica.
    Relabel {
        /// The candidates are the replicas that have another value for this key.
        key: String,
        /// Selects among them, modulo their number.
        choice: usize,
        /// The new value.
        value: String,
    },
    /// Starts consolidation, together with aggressive rebalancing, which must not undo it.
    Consolidate {
        /// Whether it is a one-time run instead of the policy.
        once: bool,
        /// The number of node failures to keep room for.
        headroom: u32,
    },
    /// Moves a local volume.
    MoveVolume {
        /// Selects among the volumes from the last key to the first, modulo their number.
        choice: usize,
        /// The index of the target node.
        node: usize,
    },
    /// Cancels a move of a volume, if one can still be cancelled.
    CancelVolumeMove,
    /// Promotes the standby copy of a volume whose node was removed.
    Promote {
        /// The key of the volume.
        volume: String,
    },
    /// Sets a node's availability.
    Availability {
        /// The node index.
        node: usize,
        /// `active`, `pause` or `drain`.
        to: String,
    },
    /// Labels a node.
    Label {
        /// The node index.
        node: usize,
        /// The value of the `zone` label.
        zone: String,
    },
    /// Sets or removes a node's taint.
    Taint {
        /// The node index.
        node: usize,
        /// `prefer_no_schedule`, `no_schedule` or `no_execute`.
        effect: Option<String>,
    },
    /// Replaces the namespaces that a node is reserved for.
    Reserve {
        /// The node index.
        node: usize,
        /// Empty to end the reservation.
        namespaces: Vec<String>,
    },
    /// Writes a node's register, a label that nothing else uses.
    Write {
        /// The node index.
        node: usize,
        /// The value.
        value: u64,
    },
    /// Reads a node's register.
    Read {
        /// The node index.
        node: usize,
    },
    /// Removes a node as with `--force`, and stops its agent permanently.
    RemoveNode {
        /// The node index.
        node: usize,
    },
    /// Destroys a node's machine. An operator removes the node in the repair phase, if it is down by then.
    LoseMachine {
        /// The node index.
        node: usize,
    },
    /// Joins a spare node.
    Join {
        /// The node index.
        node: usize,
    },
    /// Injects a temporary fault.
    Fault {
        /// The fault.
        fault: Fault,
        /// Its duration in milliseconds.
        duration_ms: u64,
    },
}

impl ScriptAction {
    const fn concerns_services(&self) -> bool {
        match self {
            Self::Kubernetes(_)
            | Self::Apply { .. }
            | Self::Scale { .. }
            | Self::Delete { .. }
            | Self::Rollback { .. }
            | Self::ControlRollout { .. }
            | Self::Restart { .. }
            | Self::Select { .. }
            | Self::SetSelector { .. }
            | Self::Relabel { .. } => true,
            Self::Availability { .. }
            | Self::Label { .. }
            | Self::Taint { .. }
            | Self::Reserve { .. }
            | Self::Write { .. }
            | Self::Read { .. }
            | Self::Consolidate { .. }
            | Self::MoveVolume { .. }
            | Self::CancelVolumeMove
            | Self::Promote { .. }
            | Self::RemoveNode { .. }
            | Self::LoseMachine { .. }
            | Self::Join { .. }
            | Self::Fault { .. } => false,
        }
    }
}

impl Script {
    /// Completes a script. An eighth of the seeds prepare images, and half of their specs get another image. Uses a separate RNG so that
    /// the seed's other random streams are unaffected.
    fn with_images(seed: u64, mut steps: Vec<Step>) -> Self {
        let prepares_images = seed % 8 == 7;
        let mut rng = Rng::new(seed ^ 0x1A6E);
        for step in &mut steps {
            if prepares_images && rng.one_in(2) {
                use_other_image(&mut step.action);
            }
        }
        Self {
            seed,
            steps,
            prepares_images,
            features: BTreeSet::new(),
        }
    }

    /// Returns whether its clients use the Kubernetes API.
    pub(crate) fn uses_kubernetes(&self) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step.action, ScriptAction::Kubernetes(_)))
    }

    /// Generates a script with services that have Docker's rules, and no [`Feature`] beyond those.
    #[must_use]
    pub fn native(seed: u64) -> Self {
        Self::with_images(seed, native_steps(seed))
    }

    /// Returns the initial wall clock time. With a cron job it is randomized, so that the job can be due at any point
    /// of the run.
    #[must_use]
    pub fn start_time(&self) -> Timestamp {
        let is_nightly =
            |step: &Step| matches!(&step.action, ScriptAction::Apply { service, .. } if service == specs::NIGHTLY);
        match self.steps.iter().any(is_nightly) {
            true => Timestamp(START_TIME.0 + Rng::new(self.seed ^ 0xC70C).below(60_000)),
            false => START_TIME,
        }
    }

    /// Returns the duration of the final idle phase, which in some runs allows conservative rebalancing to new nodes.
    #[must_use]
    pub const fn idle_phase_ms(&self) -> u64 {
        if self.seed.is_multiple_of(IDLE_PHASE_EVERY) {
            IDLE_PHASE_MS
        } else {
            0
        }
    }
}

/// Generates random services, changes of nodes, operations on registers, and faults.
fn native_steps(seed: u64) -> Vec<Step> {
    let mut rng = Rng::new(seed ^ 0x5EED);
    let mut steps = initial_services(&mut rng);
    let count = rng.between(12, 40);
    // Some runs have no faults, to isolate bugs that client actions trigger on their own.
    let fault_free = rng.one_in(8);
    for _ in 0..count {
        let at = rng.between(3_000, FAULT_PHASE_MS);
        let action = if fault_free || rng.one_in(2) {
            random_action(&mut rng)
        } else {
            faults::random(&mut rng)
        };
        steps.push(Step { at, action });
    }
    steps.extend(register_operations(&mut rng));
    rebalance(&mut steps, seed);
    add_policies(&mut steps, seed);
    add_volumes_and_cron(&mut steps, seed);
    add_affinities(&mut steps, seed);
    reservations::add(&mut steps, seed);
    add_frontends(&mut steps, seed);
    add_relabeling(&mut steps, seed);
    add_pod_rules(&mut steps, seed);
    faults::add_disk_faults(&mut steps, seed);
    stalls::add(&mut steps, seed);
    steps.sort_by_key(|step| step.at);
    steps
}

/// Changes the image of an action that applies a workload. The template of a Job is immutable.
fn use_other_image(action: &mut ScriptAction) {
    if let ScriptAction::Apply { spec, .. } = action {
        for container in spec.containers_mut() {
            container.image = specs::OTHER_IMAGE.to_string();
        }
    } else if let ScriptAction::Kubernetes(Request::Apply(object)) = action
        && object["kind"] != "Job"
        && let Some(image) = object.pointer_mut("/spec/template/spec/containers/0/image")
    {
        *image = specs::OTHER_IMAGE.into();
    }
}

/// Enables rebalancing for most services. Half of the runs add a service that is certain to rebalance: it is healthy,
/// has more replicas than there are nodes, and one new and one recovered node arrive while it runs. Uses a separate RNG
/// so that the seed's other random streams are unaffected.
fn rebalance(steps: &mut Vec<Step>, seed: u64) {
    let mut rng = Rng::new(seed ^ 0xBA1A);
    for step in steps.iter_mut() {
        if let ScriptAction::Apply { spec, .. } = &mut step.action {
            let choices = [
                None,
                Some(Rebalance::Conservative),
                Some(Rebalance::Aggressive),
                Some(Rebalance::Aggressive),
            ];
            spec.placement.rebalance = rng.pick(&choices).flatten();
        }
    }
    if rng.one_in(2) {
        return;
    }
    let fault = Fault::NodeDown(rng.below(NODES as u64) as usize);
    let down = ScriptAction::Fault {
        fault,
        duration_ms: 15_000,
    };
    let mut spec = specs::plain(Mode::Replicated {
        replicas: rng.between(7, 10) as u32,
    });
    spec.placement.rebalance = Some(Rebalance::Aggressive);
    let deploy = ScriptAction::Apply {
        service: "even".to_string(),
        spec: Box::new(spec),
    };
    let join = ScriptAction::Join { node: NODES };
    // The node is marked down when the replicas are created, and is back when the client actions end.
    for (at, action) in [(28_000, down), (36_000, deploy), (39_000, join)] {
        steps.push(Step { at, action });
    }
}

/// Adds priorities, disruption budgets, spread preferences, rollout strategies and rollout actions. Uses a separate
/// RNG.
fn add_policies(steps: &mut Vec<Step>, seed: u64) {
    let mut rng = Rng::new(seed ^ 0x3155);
    for step in steps.iter_mut() {
        if let ScriptAction::Apply { spec, .. } = &mut step.action {
            specs::add_policies(spec, &mut rng);
        }
    }
    let verbs = ["pause", "resume", "promote", "promote_all", "abort"];
    for _ in 0..rng.below(6) {
        let action = ScriptAction::ControlRollout {
            service: name(&mut rng),
            verb: rng.pick(&verbs).unwrap_or("pause").to_string(),
        };
        let at = rng.between(3_000, FAULT_PHASE_MS);
        steps.push(Step { at, action });
    }
}

/// In some runs, all services generate names from one prefix, and a released replica is not replaced. Uses a separate RNG.
fn add_pod_rules(steps: &mut [Step], seed: u64) {
    if !Rng::new(seed ^ 0x90D5).one_in(4) {
        return;
    }
    for step in steps {
        if let ScriptAction::Apply { service, spec } = &mut step.action
            && spec.cron.is_none()
        {
            let prefix = "pod".to_string();
            spec.template.identity.naming = Some(gantry_model::spec::PodNaming::Generated { prefix });
            // Only this service releases replicas. The others have volumes without claims, which Kubernetes would wait for.
            if service == "pool" {
                spec.behavior.semantics = Semantics::Kubernetes;
            }
        }
    }
}

/// Adds volumes, autoscaling and a cron job. Uses a separate RNG.
fn add_volumes_and_cron(steps: &mut Vec<Step>, seed: u64) {
    let mut rng = Rng::new(seed ^ 0xDA7A);
    for step in steps.iter_mut() {
        if let ScriptAction::Apply { service, spec } = &mut step.action {
            specs::add_volume_or_autoscale(spec, service, &mut rng);
            specs::vary_volumes(spec, service, seed);
        }
    }
    if rng.one_in(2) {
        return;
    }
    let name = || specs::NIGHTLY.to_string();
    let mut step = |at: u64, rng: &mut Rng| {
        let spec = Box::new(specs::nightly(rng));
        let action = ScriptAction::Apply { service: name(), spec };
        steps.push(Step { at, action });
    };
    step(rng.between(1_500, 5_000), &mut rng);
    if rng.one_in(3) {
        step(rng.between(5_000, FAULT_PHASE_MS), &mut rng);
    }
    if rng.one_in(6) {
        let at = rng.between(20_000, FAULT_PHASE_MS);
        let action = ScriptAction::Delete { service: name() };
        steps.push(Step { at, action });
    }
}

/// In an eighth of the runs, adds two frontends that select `web`, and changes the selector of one. Uses a separate RNG.
fn add_frontends(steps: &mut Vec<Step>, seed: u64) {
    if seed % 8 != 2 {
        return;
    }
    let mut rng = Rng::new(seed ^ 0xF207);
    let label = |key: &str, value: &str| BTreeMap::from([(key.to_string(), value.to_string())]);
    for step in steps.iter_mut() {
        if let ScriptAction::Apply { service, spec } = &mut step.action
            && (service == "web" || service == "api")
        {
            spec.template.labels = label("tier", "front");
        }
    }
    let mut select = |at: u64, frontend: &str, selector| {
        let frontend = frontend.to_string();
        let action = ScriptAction::Select { frontend, selector };
        steps.push(Step { at, action });
    };
    select(2_000, "front", label("tier", "front"));
    select(2_500, "live", label(LABEL_SERVICE, "web"));
    for _ in 0..rng.below(4) {
        let selector = label(LABEL_SERVICE, &name(&mut rng));
        select(rng.between(3_000, FAULT_PHASE_MS), "live", selector);
    }
}

/// In an eighth of the runs, adds the service `pool`, whose replicas are relabeled while it is updated and its nodes are drained. The
/// label `role` decides which frontend they are behind, and `app` whether `pool` releases or adopts them. In half of
/// these runs it has the rollout limits of a Deployment, and is also scaled. Uses a separate RNG.
fn add_relabeling(steps: &mut Vec<Step>, seed: u64) {
    if seed % 8 != 3 {
        return;
    }
    let mut rng = Rng::new(seed ^ 0x1ABE);
    let label = |key: &str, value: &str| BTreeMap::from([(key.to_string(), value.to_string())]);
    let mut add = |at: u64, action| steps.push(Step { at, action });
    let service = || "pool".to_string();
    let has_limits = seed % 16 == 11;
    for version in 0..3 {
        let mut spec = specs::plain(Mode::Replicated { replicas: 3 });
        if has_limits {
            spec.behavior.semantics = Semantics::Kubernetes;
            *spec.update = RolloutEngine::Window(RolloutLimits {
                obeys_trial: false,
                replacement: Replacement::Rolling,
                max_surge: Amount::Count(1),
                max_unavailable: Amount::Count(1),
                partition: 0,
                // As in Kubernetes, this period counts from a time of the node, whose clock may be an hour ahead here.
                min_ready: DurationMs::ZERO,
                progress_deadline: PROGRESS_DEADLINE,
            });
            spec.rollback = spec.update.clone();
        }
        spec.template.labels = label("app", "pool");
        spec.template.labels.extend(label("role", "standby"));
        spec.template.labels.extend(label("version", &version.to_string()));
        let at = if version == 0 {
            1_500
        } else {
            rng.between(8_000, FAULT_PHASE_MS)
        };
        let spec = Box::new(spec);
        add(
            at,
            ScriptAction::Apply {
                service: service(),
                spec,
            },
        );
    }
    let selector = label("app", "pool");
    add(
        4_000,
        ScriptAction::SetSelector {
            service: service(),
            selector,
        },
    );
    for role in ["primary", "standby"] {
        let frontend = role.to_string();
        let selector = label("role", role);
        add(2_500, ScriptAction::Select { frontend, selector });
    }
    let labels = [
        ("role", "primary"),
        ("role", "standby"),
        ("app", "debug"),
        ("app", "pool"),
        ("app", "pool"),
    ];
    for _ in 0..rng.between(15, 30) {
        let (key, value) = rng.pick(&labels).unwrap_or(labels[0]);
        let action = ScriptAction::Relabel {
            key: key.to_string(),
            choice: rng.below(64) as usize,
            value: value.to_string(),
        };
        add(rng.between(5_000, FAULT_PHASE_MS), action);
    }
    let node = rng.below(NODES as u64) as usize;
    let to = "drain".to_string();
    add(
        rng.between(8_000, FAULT_PHASE_MS),
        ScriptAction::Availability { node, to },
    );
    for replicas in [6, 2, 5, 3].into_iter().filter(|_| has_limits) {
        let service = service();
        add(
            rng.between(8_000, FAULT_PHASE_MS),
            ScriptAction::Scale { service, replicas },
        );
    }
}

/// In a third of the runs, adds taints, devices, service affinities, and networks that change between revisions. Uses a
/// separate RNG.
fn add_affinities(steps: &mut Vec<Step>, seed: u64) {
    let mut rng = Rng::new(seed ^ 0xC0A9);
    if !rng.one_in(3) {
        return;
    }
    for step in steps.iter_mut() {
        if let ScriptAction::Apply { service, spec } = &mut step.action
            && specs::NAMES.contains(&service.as_str())
        {
            specs::add_affinities(spec, service, &mut rng);
        }
    }
    for _ in 0..rng.below(4) {
        let effect = rng.pick(&[
            None,
            Some("prefer_no_schedule"),
            Some("no_schedule"),
            Some("no_execute"),
        ]);
        let action = ScriptAction::Taint {
            node: rng.below(NODES as u64) as usize,
            effect: effect.flatten().map(str::to_string),
        };
        let at = rng.between(3_000, FAULT_PHASE_MS);
        steps.push(Step { at, action });
    }
}

/// Generates register writes that are closely followed by reads, which expose writes that were acknowledged too early.
fn register_operations(rng: &mut Rng) -> Vec<Step> {
    let mut steps = Vec::new();
    for _ in 0..rng.between(10, 30) {
        let at = rng.between(3_000, FAULT_PHASE_MS);
        let node = rng.below(2) as usize;
        let value = rng.next_u64() >> 32;
        let write = ScriptAction::Write { node, value };
        steps.push(Step { at, action: write });
        let at = at + rng.between(2, 120);
        steps.push(Step {
            at,
            action: ScriptAction::Read { node },
        });
    }
    steps
}

/// Generates the services that exist before the faults start.
fn initial_services(rng: &mut Rng) -> Vec<Step> {
    let count = rng.between(1, 4) as usize;
    let names = specs::NAMES.iter().take(count);
    let initial_services = names.map(|name| Step {
        at: rng.between(1_500, 2_500),
        action: ScriptAction::Apply {
            service: (*name).to_string(),
            spec: Box::new(specs::random(name, rng)),
        },
    });
    initial_services.collect()
}

fn name(rng: &mut Rng) -> String {
    rng.pick(specs::NAMES).unwrap_or("web").to_string()
}

fn random_action(rng: &mut Rng) -> ScriptAction {
    let node = rng.below(NODES as u64) as usize;
    match rng.below(24) {
        0..=6 => {
            let service = name(rng);
            let spec = Box::new(specs::random(&service, rng));
            ScriptAction::Apply { service, spec }
        }
        7..=9 => ScriptAction::Scale {
            service: name(rng),
            replicas: rng.below(7) as u32,
        },
        10 => ScriptAction::Delete { service: name(rng) },
        11 | 12 => ScriptAction::Rollback { service: name(rng) },
        13 | 14 => ScriptAction::Restart { service: name(rng) },
        15..=17 => ScriptAction::Availability {
            node,
            to: rng.pick(&["active", "pause", "drain"]).unwrap_or("active").to_string(),
        },
        18 => ScriptAction::Label {
            node,
            zone: rng.pick(&["a", "b"]).unwrap_or("a").to_string(),
        },
        19 | 20 => ScriptAction::Write {
            node: node % 2,
            value: rng.next_u64() >> 32,
        },
        21 | 22 => ScriptAction::Read { node: node % 2 },
        _ if rng.one_in(2) => ScriptAction::RemoveNode {
            node: rng.between(2, NODES as u64 - 1) as usize,
        },
        _ => ScriptAction::Join {
            node: NODES + rng.below(SPARE_NODES as u64) as usize,
        },
    }
}

/// Returns the initial labels of a node.
#[must_use]
pub fn node_labels(node: usize) -> BTreeMap<String, String> {
    let zone = if node.is_multiple_of(2) { "a" } else { "b" };
    BTreeMap::from([("zone".to_string(), zone.to_string())])
}
