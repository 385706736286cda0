//! User actions: applying, scaling, updating, rolling back and deleting services.

use std::sync::Arc;

use gantry_model::object::{RevisionRecord, Rollout, RolloutKind, Service};
use gantry_model::resource::{GenericObject, GenericType, Resource, Spec};
use gantry_model::spec::{
    CanaryStep, ContainerSpec, Dependency, DependencyCondition, EndpointMode, FailureAction, Mode, Placement, PortMode,
    PortSpec, Protocol, RestartPolicy, RolloutStrategy, ServiceSpec, StartOrder, Stateful, UpdateConfig, UpdateOrder,
};
use gantry_model::{ByteSize, Bytes64, DurationMs, MilliCpu, Name, ServiceId};
use gantry_state::{Object, Op};

use super::{Rng, World};

/// A spec with default settings.
pub fn plain(mode: Mode) -> ServiceSpec {
    ServiceSpec {
        mode,
        template: ContainerSpec {
            image: "app:1".to_string(),
            ..ContainerSpec::default()
        }
        .into(),
        placement: Placement::default().into(),
        restart: RestartPolicy::default().into(),
        update: UpdateConfig::default().into(),
        rollback: UpdateConfig::default().into(),
        endpoint_mode: EndpointMode::Vip,
        ports: Vec::new(),
        expose: Default::default(),
        networks: Default::default(),
        depends_on: Default::default(),
        labels: Default::default(),
        restart_generation: 0,
        ..ServiceSpec::default()
    }
}

pub fn replicated(replicas: u32) -> ServiceSpec {
    plain(Mode::Replicated { replicas })
}

/// A random spec that a healthy three-node cluster can satisfy.
pub fn random_spec(rng: &mut Rng) -> ServiceSpec {
    let mode = match rng.below(10) {
        0..=5 => Mode::Replicated {
            replicas: rng.below(6) as u32,
        },
        6 | 7 => Mode::Global,
        8 => Mode::ReplicatedJob {
            completions: rng.below(5) as u32,
            parallelism: rng.below(3) as u32,
        },
        _ => Mode::GlobalJob,
    };
    let mut spec = plain(mode);
    spec.update = random_update(rng).into();
    spec.rollback = random_update(rng).into();
    spec.template.containers[0].resources.cpu_reservation = MilliCpu(rng.below(3) * 100);
    spec.template.containers[0].resources.memory_reservation = ByteSize::mib(rng.below(3) * 64);
    if rng.one_in(4) {
        let text = ["node.labels.zone==a", "node.labels.zone!=a"][rng.below(2) as usize];
        spec.placement
            .constraints
            .push(text.parse().expect("a valid constraint"));
    }
    if rng.one_in(5) {
        spec.placement.max_replicas_per_node = 1 + rng.below(3) as u32;
    }
    if rng.one_in(6) {
        spec.ports.push(PortSpec {
            target: 80,
            published: Some(8000 + rng.below(2) as u16),
            published_last: None,
            protocol: Protocol::Tcp,
            mode: PortMode::Host,
            host_ip: None,
            interface: None,
            name: None,
        });
    }
    if rng.one_in(6) && matches!(spec.mode, Mode::Replicated { .. }) {
        let starts = [StartOrder::Ordered, StartOrder::Parallel];
        spec.stateful = Some(Stateful {
            start: starts[rng.below(2) as usize],
            exclusive: rng.one_in(2),
        });
    }
    if spec.is_exclusive() {
        // A manifest cannot combine exclusive with blue-green.
        for config in [spec.update.batches_mut(), spec.rollback.batches_mut()] {
            if matches!(config.strategy, RolloutStrategy::BlueGreen { .. }) {
                config.strategy = RolloutStrategy::Rolling;
            }
        }
    }
    if spec.mode.is_job() && rng.one_in(2) {
        spec.job.backoff_limit = Some(rng.below(8) as u32);
        spec.job.deadline = rng.one_in(3).then(|| DurationMs::secs(300));
    }
    if rng.one_in(5) {
        let name = Name::new(["web", "db", "job"][rng.below(3) as usize]).expect("a valid name");
        let conditions = [DependencyCondition::Started, DependencyCondition::Healthy];
        let dependency = Dependency {
            condition: conditions[rng.below(2) as usize],
            restart: false,
            required: rng.one_in(2),
        };
        spec.depends_on.insert(name, dependency);
    }
    spec
}

fn random_update(rng: &mut Rng) -> UpdateConfig {
    let actions = [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback];
    let orders = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];
    UpdateConfig {
        parallelism: rng.below(4) as u32,
        delay: DurationMs::secs(rng.below(3) * 5),
        failure_action: actions[rng.below(3) as usize],
        monitor: DurationMs::secs(rng.below(3) * 5),
        allow_downtime: false,
        max_failure_permille: (rng.below(3) * 250) as u32,
        order: orders[rng.below(2) as usize],
        batch_percent: rng.one_in(4).then(|| 1 + rng.below(100) as u32),
        progress_deadline: DurationMs::secs(rng.below(3) * 60),
        strategy: random_strategy(rng),
        ..UpdateConfig::default()
    }
}

/// Generates only timed stages, so that a healed cluster converges without a promotion.
fn random_strategy(rng: &mut Rng) -> RolloutStrategy {
    let hold = Some(DurationMs::secs(rng.below(20)));
    match rng.below(6) {
        0 => RolloutStrategy::BlueGreen { hold },
        1 => RolloutStrategy::Canary {
            steps: vec![CanaryStep { percent: 20, hold }, CanaryStep { percent: 60, hold }],
        },
        _ => RolloutStrategy::Rolling,
    }
}

impl World {
    /// Gives the namespace a quota of replicas.
    pub fn limit_replicas(&mut self, count: u32) {
        let settings = format!(r#"{{"settings": {{"hard": [["count", {count}]], "scopes": []}}}}"#);
        let quota = Spec::Generic(GenericObject {
            generic_type: GenericType {
                group: "".into(),
                kind: "resourcequotas".into(),
            },
            body: Bytes64(settings.into_bytes()),
        });
        let shop = Name::new("shop").expect("a valid name");
        self.write(vec![Op::put(Resource::new(Some(shop.clone()), shop, quota))]);
    }

    /// Applies a new service, or a new revision of an existing one.
    pub fn apply_spec(&mut self, name: &str, spec: ServiceSpec) -> ServiceId {
        let namespace = Name::new("shop").expect("a valid name");
        let name = Name::new(name).expect("a valid name");
        let Some(existing) = self.state.service_named(&namespace, &name).cloned() else {
            return self.create(namespace, name, spec);
        };
        let number = 1 + self
            .state
            .revisions_of(existing.id)
            .map(|revision| revision.number)
            .max()
            .unwrap_or(0);
        self.start_rollout(&existing, spec, number, RolloutKind::Update);
        existing.id
    }

    fn create(&mut self, namespace: Name, name: Name, spec: ServiceSpec) -> ServiceId {
        let id = ServiceId(self.fresh_id());
        let spec = Arc::new(spec);
        let service = Service {
            id,
            namespace,
            name,
            ports: spec.ports.clone(),
            spec: spec.clone(),
            revision: 1,
            networks: Default::default(),
            rollout: None,
            deleting: false,
            owner: None,
            job: Default::default(),
            suspension: None,
            certificates: Default::default(),
            pull: Default::default(),
            quarantine: Default::default(),
            metadata: Default::default(),
            created_at: self.now,
            updated_at: self.now,
        };
        self.write(vec![revision(&service, 1, spec, self.now), Op::put(service)]);
        id
    }

    fn start_rollout(&mut self, existing: &Service, spec: ServiceSpec, to: u32, kind: RolloutKind) {
        let spec = Arc::new(spec);
        let mut service = existing.clone();
        service.ports.clone_from(&spec.ports);
        service.spec = spec.clone();
        service.revision = to;
        service.updated_at = self.now;
        service.rollout = Some(Box::new(Rollout::new(existing.revision, to, kind, self.now)));
        self.write(vec![revision(&service, to, spec, self.now), Op::put(service)]);
    }

    pub fn scale(&mut self, id: ServiceId, replicas: u32) {
        self.edit_service(id, |service| {
            if let Mode::Replicated { .. } = service.spec.mode {
                let mut spec = (*service.spec).clone();
                spec.mode = Mode::Replicated { replicas };
                service.spec = Arc::new(spec);
            }
        });
    }

    pub fn edit_service(&mut self, id: ServiceId, edit: impl FnOnce(&mut Service)) {
        let Some(service) = self.state.service(id) else { return };
        let mut service = service.clone();
        edit(&mut service);
        self.write(vec![Op::put(service)]);
    }

    /// Rolls back to a random retained revision.
    pub fn roll_back(&mut self, id: ServiceId) {
        let Some(service) = self.state.service(id).cloned() else {
            return;
        };
        let kept: Vec<u32> = self
            .state
            .revisions_of(id)
            .map(|revision| revision.number)
            .filter(|number| *number != service.revision)
            .collect();
        let Some(to) = self.rng.pick(&kept) else { return };
        let spec = self.state.revision_of(id, to).expect("it was just listed").spec.clone();
        self.start_rollout(&service, (*spec).clone(), to, RolloutKind::Rollback);
    }

    pub fn delete_service(&mut self, id: ServiceId) {
        self.edit_service(id, |service| service.deleting = true);
    }
}

fn revision(service: &Service, number: u32, spec: Arc<ServiceSpec>, now: gantry_model::Timestamp) -> Op {
    Op::Put(Box::new(Object::Revision(RevisionRecord {
        service: service.id,
        number,
        spec,
        created_at: now,
        cause: "apply".to_string(),
    })))
}
