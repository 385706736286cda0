//! Generators of service specs, and the behavior of their containers.

use gantry_model::object::{ClusterConfig, ClusterRecord, ImageRecord, RootCertificate, Slot, TagRecord};
use gantry_model::spec::{
    Affinity, Amount, Autoscale, CanaryStep, Concurrency, ConstraintKey, Container, CronSpec, Dependency,
    DependencyCondition, FailureAction, GenericResource, HealthCheck, HealthTest, Hook, JobSpec, Mode, Mount,
    MountKind, NetworkAttachment, Placement, PortMode, PortSpec, Preference, Probe, ProbeAction, Protocol, Resources,
    RestartCondition, RolloutEngine, RolloutStrategy, ScaleTarget, ServiceAffinity, ServiceAffinityRule, ServiceSpec,
    StartOrder, Stateful, Toleration, UpdateConfig, UpdateOrder, VOLUME_SLOT, VolumeRule, anonymous_prefix,
    anonymous_volume,
};
use gantry_model::{ByteSize, DurationMs, MilliCpu, Name, NodeId, ServiceId, Timestamp};
use gantry_state::{Object, Op};

use crate::rng::Rng;

/// The services of a run.
pub const NAMES: &[&str] = &["web", "api", "db", "batch"];
/// The cron job of some runs.
pub const NIGHTLY: &str = "nightly";
/// The healthy service that moves, sleeps and is autoscaled.
pub const WORKER: &str = "worker";
/// The gang that needs GPUs.
pub const TRAIN: &str = "train";
/// The service that only the machine pool can run.
pub const BURST: &str = "burst";
/// The service with the CSI volume.
pub const STORE: &str = "store";
/// The service with a local volume of the same name, which may have a standby copy.
pub const LEDGER: &str = "ledger";
/// The database whose members have roles.
pub const QUORUM: &str = "quorum";
/// The services that are never repaired, so that the cluster must come to rest with their policies in force.
pub const LASTING: &[&str] = &[WORKER, TRAIN, BURST, STORE, LEDGER, QUORUM];
/// The name of the machine pool.
pub const POOL: &str = "workers";
/// The size of its machines.
pub const MACHINE_CPU: MilliCpu = MilliCpu::cores(2);
/// What a replica of [`BURST`] reserves. Two fit on a machine.
pub const BURST_CPU: MilliCpu = MilliCpu(900);
/// The image of most containers.
pub const IMAGE: &str = "docker.io/library/app:1";
/// The digest of that image.
pub const DIGEST: &str = "sha256:5c94ea7af11f0f4e1ff8a2d4e5a4b0f0a4e84f2c3f1b8ad8d2a5b5e1cbb3a111";
/// The second image of the runs that prepare images.
pub const OTHER_IMAGE: &str = "docker.io/library/app:2";
/// The digest of that image.
pub const OTHER_DIGEST: &str = "sha256:5c94ea7af11f0f4e1ff8a2d4e5a4b0f0a4e84f2c3f1b8ad8d2a5b5e1cbb3a222";
/// The label of the taint that nodes may have.
pub const TAINT: &str = "gantry.taint.repair";
/// The device kind of which every node has two.
pub const GPU: &str = "vendor.example/gpu";
/// The environment variable that selects a container's behavior.
pub const BEHAVIOR_VARIABLE: &str = "CONDUCT";

/// How a container behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behavior {
    /// Runs until it is stopped. A job's container exits successfully.
    Good,
    /// Always fails shortly after it starts.
    Crashes,
    /// Fails occasionally.
    Flaky,
    /// Never passes its health checks.
    Unhealthy,
    /// Fails during preparation.
    PrepareFails,
}

impl Behavior {
    /// Returns the value of [`BEHAVIOR_VARIABLE`] that selects it.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Crashes => "crashes",
            Self::Flaky => "flaky",
            Self::Unhealthy => "ill",
            Self::PrepareFails => "missing",
        }
    }

    /// Returns the behavior of a spec's containers.
    #[must_use]
    pub fn of(spec: &ServiceSpec) -> Self {
        let word = spec.template.containers[0].spec.environment.text(BEHAVIOR_VARIABLE);
        [Self::Crashes, Self::Flaky, Self::Unhealthy, Self::PrepareFails]
            .into_iter()
            .find(|behavior| Some(behavior.word()) == word)
            .unwrap_or(Self::Good)
    }
}

/// The variable of a release that runs, but fails all its requests.
pub const ERRORS_VARIABLE: &str = "FAILS_REQUESTS";

/// Returns whether the replicas of a spec fail all their requests.
#[must_use]
pub fn fails_requests(spec: &ServiceSpec) -> bool {
    spec.template.containers[0]
        .spec
        .environment
        .text(ERRORS_VARIABLE)
        .is_some()
}

/// Returns a minimal spec.
#[must_use]
pub fn plain(mode: Mode) -> ServiceSpec {
    // Built from JSON, so that only fields without a default are needed.
    let document = serde_json::json!({
        "mode": mode,
        "template": { "containers": [{ "name": "main", "spec": { "image": IMAGE, "stop_grace_period": 2_000 } }] },
        "networks": { "default": { "network": "shop_default" } },
    });
    serde_json::from_value(document).expect("a valid spec")
}

/// Returns a random spec. The mode depends only on the name, so that a service can be reapplied.
pub fn random(name: &str, rng: &mut Rng) -> ServiceSpec {
    let mode = match name {
        "api" if rng.one_in(1) => Mode::Global,
        "batch" => Mode::ReplicatedJob {
            completions: rng.between(1, 4) as u32,
            parallelism: rng.below(3) as u32,
        },
        _ => Mode::Replicated {
            replicas: rng.below(6) as u32,
        },
    };
    let mut spec = plain(mode);
    let version = rng.below(3).to_string();
    spec.template.containers[0]
        .spec
        .environment
        .insert("VERSION".to_string(), Some(version));
    add_behavior(&mut spec, rng);
    spec.update = update(rng).into();
    spec.rollback = update(rng).into();
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(rng.below(3) * 300);
    spec.template.containers[0].resources.memory_reservation = ByteSize::mib(rng.below(3) * 256);
    add_requirements(&mut spec, name, rng);
    if name == "db" && rng.one_in(2) {
        let start = rng.pick(&[StartOrder::Ordered, StartOrder::Parallel]);
        spec.stateful = Some(Stateful {
            start: start.unwrap_or(StartOrder::Parallel),
            exclusive: rng.one_in(2),
        });
    }
    // Use a separate RNG so that the seed's other random streams are unaffected.
    let own = &mut Rng::new(rng.clone().next_u64() ^ 0x7E3A);
    if own.one_in(3) {
        add_containers(&mut spec, own);
    }
    if spec.stateful.is_some() && matches!(mode, Mode::Replicated { .. }) && own.one_in(3) {
        spec.placement.slot_offset = own.between(1, 2) as u32;
    }
    spec
}

/// Iterates over the containers of a replica in the order of their indexes.
pub fn members(spec: &ServiceSpec) -> impl Iterator<Item = &Container> {
    spec.template.init_containers.iter().chain(&spec.template.containers)
}

/// Adds init containers, sidecars, further containers, probes and hooks.
fn add_containers(spec: &mut ServiceSpec, rng: &mut Rng) {
    let named = |name: String| Container {
        name: Name::new(name).expect("a valid name"),
        ..plain(Mode::Global).template.first().clone()
    };
    let template = &mut spec.template;
    for index in 0..rng.below(4) {
        let mut container = named(format!("init{index}"));
        container.sidecar = rng.one_in(2);
        template.init_containers.push(container);
    }
    for index in 0..rng.below(3) {
        let mut container = named(format!("other{index}"));
        container.start_after = rng.one_in(2).then(|| template.first().name.clone());
        template.containers.push(container);
    }
    let probe = |failure_threshold| Probe {
        period: DurationMs(500),
        failure_threshold,
        ..Probe::with_defaults(ProbeAction::Tcp { host: None, port: 80 })
    };
    let sidecars = template
        .init_containers
        .iter_mut()
        .filter(|container| container.sidecar);
    for container in sidecars.chain(&mut template.containers) {
        if rng.one_in(2) {
            container.spec.healthcheck = None;
            // A simulated startup probe fails at random, and must not reach its threshold.
            container.probes.startup = rng.one_in(2).then(|| probe(1_000));
            container.probes.readiness = rng.one_in(2).then(|| probe(1));
            container.probes.liveness = Some(probe(3));
        }
        let mut hooks = || Vec::from_iter(rng.one_in(2).then_some(Hook::Sleep(DurationMs(100))));
        container.hooks.post_start = hooks();
        container.hooks.pre_stop = hooks();
    }
}

fn add_behavior(spec: &mut ServiceSpec, rng: &mut Rng) {
    let behavior = match rng.below(14) {
        0 => Behavior::Crashes,
        1 => Behavior::Flaky,
        2 => Behavior::Unhealthy,
        3 => Behavior::PrepareFails,
        _ => Behavior::Good,
    };
    let word = Some(behavior.word().to_string());
    spec.template.containers[0]
        .spec
        .environment
        .insert(BEHAVIOR_VARIABLE.to_string(), word);
    if behavior == Behavior::Unhealthy || rng.one_in(3) {
        spec.template.containers[0].spec.healthcheck = Some(Box::new(HealthCheck {
            interval: DurationMs(1_000),
            timeout: DurationMs(1_000),
            retries: 2,
            ..HealthCheck::with_defaults(HealthTest::Shell("true".to_string()))
        }));
    }
    if rng.one_in(3) {
        let conditions = [RestartCondition::None, RestartCondition::OnFailure];
        spec.restart.condition = rng.pick(&conditions).unwrap_or(RestartCondition::Any);
        spec.restart.max_attempts = rng.one_in(2).then_some(2);
    }
}

fn add_requirements(spec: &mut ServiceSpec, name: &str, rng: &mut Rng) {
    if rng.one_in(4) {
        let text = rng.pick(&["node.labels.zone==a", "node.labels.zone!=a"]);
        let constraint = text.map(|text| text.parse().expect("a valid constraint"));
        spec.placement.constraints.extend(constraint);
    }
    if rng.one_in(5) {
        spec.placement.max_replicas_per_node = rng.between(1, 3) as u32;
    }
    if rng.one_in(3) && name != "batch" {
        let mode = if rng.one_in(2) {
            PortMode::Host
        } else {
            PortMode::Ingress
        };
        spec.ports.push(PortSpec {
            target: 80,
            published: (!rng.one_in(3)).then_some(8000 + (name.len() as u16)),
            published_last: None,
            protocol: Protocol::Tcp,
            mode,
            host_ip: None,
            interface: None,
            name: None,
        });
    }
    if rng.one_in(5) && name != "db" {
        let conditions = [DependencyCondition::Started, DependencyCondition::Healthy];
        let dependency = Dependency {
            condition: rng.pick(&conditions).unwrap_or(DependencyCondition::Started),
            restart: false,
            required: rng.one_in(2),
        };
        spec.depends_on
            .insert(Name::new("db").expect("a valid name"), dependency);
    }
}

/// Adds a priority, disruption budget, spread preference and rollout strategy. Separate from `random` so that existing
/// seeds keep their meaning.
pub fn add_policies(spec: &mut ServiceSpec, rng: &mut Rng) {
    spec.placement.priority = rng.pick(&[0, 0, 0, 0, 10, -5]).unwrap_or(0);
    if !spec.mode.is_job() && rng.one_in(4) {
        let budgets = [Amount::Count(0), Amount::Count(1), Amount::Percent(50)];
        spec.placement.max_unavailable = rng.pick(&budgets);
    }
    if rng.one_in(5) {
        let by: ConstraintKey = "node.labels.zone".parse().expect("a valid key");
        let max_skew = rng.between(1, 2) as u32;
        let preference = match rng.one_in(2) {
            true => Preference::Even { by, max_skew },
            false => Preference::Spread(by),
        };
        spec.placement.preferences.push(preference);
    }
    spec.update.batches_mut().batch_percent = rng.one_in(6).then_some(50);
    let supports_stages = matches!(spec.mode, Mode::Replicated { .. }) && spec.stateful.is_none();
    let hold = Some(DurationMs::secs(rng.between(1, 4)));
    let strategies = [
        RolloutStrategy::Rolling,
        RolloutStrategy::Canary {
            steps: vec![CanaryStep { percent: 30, hold }, CanaryStep { percent: 60, hold }],
        },
        RolloutStrategy::BlueGreen { hold },
    ];
    let chosen = rng.below(8) as usize;
    if let Some(strategy) = strategies.get(chosen).filter(|_| supports_stages) {
        spec.update.batches_mut().strategy = strategy.clone();
    }
}

/// Adds a pinned volume or autoscaling.
pub fn add_volume_or_autoscale(spec: &mut ServiceSpec, name: &str, rng: &mut Rng) {
    let is_replicated = matches!(spec.mode, Mode::Replicated { .. });
    if name == "db" && rng.one_in(2) {
        let rules = [VolumeRule::Stay, VolumeRule::Stay, VolumeRule::Prefer];
        spec.placement.volumes = rng.pick(&rules).unwrap_or_default();
        spec.template.containers[0].spec.mounts.push(volume(Some("data")));
    }
    if name == "web" && is_replicated && rng.one_in(3) {
        let min = rng.between(1, 3) as u32;
        spec.autoscale = Some(Box::new(Autoscale {
            min,
            max: min + rng.below(5) as u32,
            cpu: Some(ScaleTarget::Each(MilliCpu(100))),
            ..Autoscale::default()
        }));
    }
}

/// Adds tolerations, devices, node and service affinities, and a second network.
pub fn add_affinities(spec: &mut ServiceSpec, name: &str, rng: &mut Rng) {
    let named = |text: &str| Name::new(text).expect("a valid name");
    let placement = &mut spec.placement;
    placement.tolerations.extend(rng.one_in(3).then(Toleration::default));
    if rng.one_in(3) {
        placement.affinities.push(Affinity {
            constraint: "node.labels.zone==b".parse().expect("a valid constraint"),
            weight: rng.pick(&[-50, 50]).unwrap_or(0),
        });
    }
    if name != "db" && rng.one_in(3) {
        let rule = rng.pick(&[
            ServiceAffinityRule::Affinity,
            ServiceAffinityRule::AntiAffinity,
            ServiceAffinityRule::Weight(50),
        ]);
        placement.service_affinity.extend(rule.map(|rule| ServiceAffinity {
            service: named("db"),
            within: None,
            rule,
        }));
    }
    if rng.one_in(3) {
        let kind = GPU.to_string();
        let value = rng.between(1, 2);
        spec.template.containers[0]
            .resources
            .generic_reservations
            .push(GenericResource { kind, value });
        if value == 1 && spec.mode.slots().is_some_and(|slots| slots > 2) {
            spec.template.containers[0].resources.device_permille = Some(400);
        }
    }
    if rng.one_in(2) {
        let attachment = NetworkAttachment {
            network: "shop_back".to_string(),
            ..NetworkAttachment::default()
        };
        spec.networks.insert(named("back"), attachment);
    }
}

/// Returns a cron job that is due every minute and whose runs always finish.
pub fn nightly(rng: &mut Rng) -> ServiceSpec {
    let mut spec = plain(Mode::ReplicatedJob {
        completions: rng.between(1, 3) as u32,
        parallelism: rng.below(3) as u32,
    });
    let schedule = "* * * * *".parse().expect("a valid schedule");
    let policies = [Concurrency::Allow, Concurrency::Forbid, Concurrency::Replace];
    spec.cron = Some(Box::new(CronSpec {
        concurrency: rng.pick(&policies).unwrap_or_default(),
        starting_deadline: rng.one_in(3).then_some(DurationMs::secs(20)),
        ..CronSpec::with_defaults(schedule)
    }));
    spec.job = JobSpec {
        backoff_limit: Some(1),
        ..JobSpec::default()
    }
    .into();
    if rng.one_in(4) {
        let word = Some(Behavior::Crashes.word().to_string());
        spec.template.containers[0]
            .spec
            .environment
            .insert(BEHAVIOR_VARIABLE.to_string(), word);
    }
    spec
}

/// Returns a volume mount at `/data`, which is anonymous if `name` is `None`.
pub fn volume(name: Option<&str>) -> Mount {
    Mount {
        target: "/data".to_string(),
        read_only: false,
        kind: MountKind::Volume {
            name: name.map(|name| Name::new(name).expect("a valid name")),
            node_name: None,
            no_copy: false,
            subpath: None,
            device: None,
        },
    }
}

/// Returns the names, on a node's disk, of the local volumes that a slot mounts.
pub fn local_volumes(service: ServiceId, spec: &ServiceSpec, slot: Slot) -> Vec<String> {
    let mut volumes = Vec::new();
    for mount in &spec.template.containers[0].spec.mounts {
        let MountKind::Volume { name, node_name, .. } = &mount.kind else {
            continue;
        };
        match (name, node_name) {
            (_, Some(name)) if spec.placement.attached_volumes.contains(name) => {}
            (_, Some(name)) => volumes.push(slot.volume_name(name)),
            (Some(name), None) => volumes.push(format!("shop_{name}")),
            (None, None) => volumes.push(anonymous_volume(&anonymous_prefix(service, slot), "", &mount.target)),
        }
    }
    volumes
}

/// Varies the volumes of a run by its seed: `web` shares the volume of `db` or has an anonymous one, or `db` has one per slot.
pub fn vary_volumes(spec: &mut ServiceSpec, name: &str, seed: u64) {
    match (Rng::new(seed ^ 0x701).below(8), name) {
        (0, "web") => spec.template.containers[0].spec.mounts.push(volume(Some("data"))),
        (1, "web") => spec.template.containers[0].spec.mounts.push(volume(None)),
        (2..=4, "db") => {
            for mount in &mut spec.template.containers[0].spec.mounts {
                if let MountKind::Volume { node_name, .. } = &mut mount.kind {
                    *node_name = Some(format!("shop_data.{VOLUME_SLOT}"));
                }
            }
        }
        _ => {}
    }
}

fn update(rng: &mut Rng) -> UpdateConfig {
    let actions = [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback];
    let orders = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];
    UpdateConfig {
        parallelism: rng.below(4) as u32,
        delay: DurationMs::secs(rng.below(3) * 2),
        failure_action: rng.pick(&actions).unwrap_or(FailureAction::Pause),
        monitor: DurationMs::secs(rng.below(3) * 2),
        allow_downtime: false,
        max_failure_permille: (rng.below(3) * 250) as u32,
        order: rng.pick(&orders).unwrap_or(UpdateOrder::StopFirst),
        ..UpdateConfig::default()
    }
}

/// Returns the spec for the repair phase, without anything that could prevent convergence.
#[must_use]
pub fn healed(spec: &ServiceSpec) -> ServiceSpec {
    let mut healed = spec.clone();
    healed.template.containers[0].spec.environment.remove(BEHAVIOR_VARIABLE);
    healed.placement = Placement::default().into();
    healed.template.containers[0].resources = Resources::default();
    healed.ports.clear();
    healed.template.containers[0].spec.environment.remove(ERRORS_VARIABLE);
    if let RolloutEngine::Batches(config) = &mut *healed.update {
        config.strategy = RolloutStrategy::Rolling;
    }
    healed.depends_on.clear();
    healed.autoscale = None;
    healed.demand = Default::default();
    if let Some(cron) = &mut healed.cron {
        cron.suspend = true;
    }
    healed
}

/// Returns the operations that create a cluster which has the image of all generated specs.
#[must_use]
pub fn initial_objects(at: Timestamp) -> Vec<Op> {
    let cluster = ClusterRecord {
        name: "sim".to_string(),
        created_at: at,
        keys: Default::default(),
        root: RootCertificate {
            certificate_pem: String::new(),
            key_pem: String::new(),
        },
        config: ClusterConfig::default(),
        subnets_allocated: 0,
        last_backup_at: None,
        recovery: None,
        tunnels: Default::default(),
    };
    let mut ops = vec![Op::put(cluster)];
    ops.extend(tagged_image(IMAGE, DIGEST, at));
    ops
}

/// Returns the operations that add an image and its tag.
pub(crate) fn tagged_image(reference: &str, digest: &str, at: Timestamp) -> [Op; 2] {
    // The image is held by a nonexistent node, so that no node removal deletes it.
    let image = serde_json::json!({
        "digest": digest, "config_digest": digest, "size": 1, "platform": "linux/amd64", "nodes": [NodeId(1)],
    });
    let image: ImageRecord = serde_json::from_value(image).expect("a valid record");
    let tag = TagRecord {
        reference: reference.to_string(),
        digest: digest.to_string(),
        updated_at: at,
        pushed: false,
    };
    [Op::put(image), Op::put(Object::Tag(tag))]
}
