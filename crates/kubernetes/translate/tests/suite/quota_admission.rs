//! How a ResourceQuota counts the services that are admitted as a whole. No controller runs, so rollouts and replicas stay as they are.

use gantry_env::{Env, Seeded};
use gantry_kube_translate::verbs;
use gantry_leader::admission::{self, CronAction, Decision, RolloutAction};
use gantry_model::object::{Replica, RolloutState, Service, Slot};
use gantry_model::spec::{CronSpec, Mode, Semantics, ServiceSpec};
use gantry_model::{ApiError, ByteSize, ErrorCode, Name, ReplicaId};
use gantry_state::{Object, Op, Outcome, State, Transaction};
use serde_json::json;

use crate::cluster::Cluster;

struct Namespace {
    state: State,
    env: Seeded,
}

impl Namespace {
    fn limited(hard: &str) -> Self {
        Self::limited_after(Cluster::new(), hard)
    }

    /// Sets a quota that the services of the cluster predate.
    fn limited_after(mut cluster: Cluster, hard: &str) -> Self {
        cluster.apply("ResourceQuota/team", &format!("spec: {{hard: {{{hard}}}}}"));
        Self {
            state: cluster.state().clone(),
            env: Seeded::new(2, cluster.now()),
        }
    }

    fn decide(&self, service: &str, spec: &ServiceSpec) -> Decision {
        let application = admission::application_of(&self.state, &name("default"), &name(service), spec);
        admission::apply(&self.state, &self.env, &application, false).expect("it is valid")
    }

    fn write(&mut self, service: &str, spec: &ServiceSpec) -> Result<(), ApiError> {
        self.admit(self.decide(service, spec))
    }

    fn admit(&mut self, mut decision: Decision) -> Result<(), ApiError> {
        verbs::check_limits(&self.state, &mut decision.transaction)?;
        assert!(self.commits(&decision.transaction));
        Ok(())
    }

    fn commits(&mut self, transaction: &Transaction) -> bool {
        let (outcome, _) = self.state.apply(self.state.revision() + 1, 1, transaction);
        matches!(outcome, Outcome::Committed { .. })
    }

    fn store(&mut self, object: Object) {
        assert!(self.commits(&Transaction::new(self.env.now(), vec![Op::put(object)])));
    }

    fn service(&self, service: &str) -> &Service {
        self.state
            .service_named(&name("default"), &name(service))
            .expect("it exists")
    }

    fn edit(&mut self, service: &str, edit: impl FnOnce(&mut Service)) {
        let mut edited = self.service(service).clone();
        edit(&mut edited);
        self.store(edited.into());
    }

    fn complete_rollout(&mut self, service: &str) {
        self.edit(service, |stored| {
            stored.rollout.as_mut().expect("an update").state = RolloutState::Completed
        });
    }

    fn run_now(&mut self, service: &str) -> Result<(), ApiError> {
        let (decision, _) = admission::control_cron(&self.state, &self.env, self.service(service), CronAction::Run)?;
        self.admit(decision)
    }

    /// Adds a running replica of the first revision of `web`.
    fn add_replica(&mut self, index: u32, desired: &str) {
        let replica = json!({
            "id": ReplicaId(index.into()), "service": self.service("web").id, "namespace": "default", "service_name": "web",
            "slot": Slot::Index(index), "revision": 1, "node": self.state.nodes().next().map(|node| node.id), "desired": desired,
            "observed": {"phase": "running"}, "created_at": 1,
        });
        let replica: Replica = serde_json::from_value(replica).expect("a valid replica");
        self.store(Object::Replica(replica));
    }
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a valid name")
}

fn scaled(replicas: u32) -> ServiceSpec {
    let mut spec = ServiceSpec {
        mode: Mode::Replicated { replicas },
        ..ServiceSpec::default()
    };
    spec.template.first_mut().spec.image = "app:v1".to_string();
    spec
}

fn sized(replicas: u32, mib: u64) -> ServiceSpec {
    let mut spec = scaled(replicas);
    spec.template.first_mut().resources.memory_limit = Some(ByteSize::mib(mib));
    spec
}

#[track_caller]
fn assert_exhausted(result: Result<(), ApiError>, text: &str) {
    let error = result.expect_err(text);
    assert!(
        error.code == ErrorCode::Exhausted && error.reason.contains(text),
        "{error}"
    );
}

#[test]
fn quota_rejects_only_increases() {
    let mut cluster = Cluster::new();
    cluster.apply_edited_natively("web", |spec| *spec = scaled(5)).unwrap();
    let mut namespace = Namespace::limited_after(cluster, "pods: 3");
    assert_exhausted(namespace.write("web", &scaled(6)), "limited: pods=3");
    namespace.write("web", &scaled(4)).expect("it decreases the total");
}

#[test]
fn a_service_without_a_limit_that_predates_the_quota_can_be_updated_but_not_scaled_up() {
    let mut cluster = Cluster::new();
    cluster.apply_natively("old", None).unwrap();
    let mut namespace = Namespace::limited_after(cluster, "limits.memory: 128Mi");
    assert_exhausted(namespace.write("new", &scaled(1)), "must specify limits.memory");
    assert_exhausted(namespace.write("old", &scaled(2)), "must specify limits.memory");
    assert_exhausted(
        namespace.write("old", &sized(4, 16)),
        "a revision without limits.memory",
    );
    let mut updated = scaled(1);
    updated.template.first_mut().spec.read_only = true;
    namespace.write("old", &updated).expect("it adds no container");
}

#[test]
fn manual_cron_runs_count_toward_the_quota() {
    let mut namespace = Namespace::limited("pods: 2");
    let job = ServiceSpec {
        mode: Mode::ReplicatedJob {
            completions: 1,
            parallelism: 1,
        },
        cron: Some(Box::new(CronSpec::with_defaults("0 3 * * *".parse().unwrap()))),
        ..scaled(1)
    };
    namespace.write("backup", &job).expect("it fits");
    namespace
        .run_now("backup")
        .expect("the cron job counts as its first run");
    namespace.run_now("backup").expect("a second run fits");
    assert_exhausted(namespace.run_now("backup"), "used: pods=2");
    assert_exhausted(namespace.write("web", &scaled(1)), "used: pods=2");
}

#[test]
fn concurrent_writes_under_a_quota_conflict() {
    let mut namespace = Namespace::limited("count/services.gantry: 1");
    let mut second = namespace.decide("b", &scaled(1)).transaction;
    verbs::check_limits(&namespace.state, &mut second).expect("it fits");
    namespace.write("a", &scaled(1)).expect("it fits");
    assert!(!namespace.commits(&second));
}

#[test]
fn the_extra_replicas_of_an_update_make_no_room_to_scale_up() {
    let mut namespace = Namespace::limited("pods: 1");
    namespace.write("web", &scaled(1)).expect("it fits");
    namespace.add_replica(1, "run");
    namespace.add_replica(2, "run");
    assert_exhausted(namespace.write("web", &scaled(2)), "limited: pods=1");
}

#[test]
fn changing_how_a_service_is_counted_evades_no_limit() {
    let mut namespace = Namespace::limited("limits.memory: 64Mi");
    let mut per_replica = scaled(9);
    per_replica.behavior.semantics = Semantics::Kubernetes;
    per_replica.behavior.limits_bind_replicas = true;
    namespace
        .write("refused", &per_replica)
        .expect("the reconciler refuses its replicas");
    assert_exhausted(namespace.write("refused", &scaled(9)), "must specify limits.memory");

    namespace.write("web", &sized(1, 64)).expect("it fits");
    per_replica.template = sized(9, 64).template;
    // A rollback would run nine replicas that nothing checks.
    assert_exhausted(namespace.write("web", &per_replica), "exceeded quota");
}

#[test]
fn stopping_replicas_over_the_quota_block_new_ones() {
    let mut namespace = Namespace::limited("pods: 1");
    namespace.write("web", &scaled(1)).expect("it fits");
    namespace.add_replica(1, "stop");
    namespace
        .write("web", &sized(1, 16))
        .expect("one replica may be stopping");
    namespace.add_replica(2, "stop");
    assert_exhausted(namespace.write("web", &scaled(1)), "stopping replicas");
    namespace.write("web", &scaled(0)).expect("it starts no replica");
    assert_exhausted(namespace.write("db", &scaled(1)), "stopping replicas");
}

#[test]
fn a_deleted_service_counts_toward_the_quota_while_it_has_finalizers() {
    let mut namespace = Namespace::limited("count/services.gantry: 1");
    namespace.write("web", &scaled(1)).expect("it fits");
    namespace.edit("web", |web| {
        web.deleting = true;
        web.metadata.finalizers.push("held".to_string());
    });
    assert_exhausted(namespace.write("db", &scaled(1)), "count/services.gantry=1");
    namespace.edit("web", |web| web.metadata.finalizers.clear());
    namespace.write("db", &scaled(1)).expect("web is about to disappear");
}

#[test]
fn quota_covers_the_revision_that_an_update_replaces() {
    let mut namespace = Namespace::limited("limits.memory: 128Mi");
    namespace.write("web", &sized(1, 128)).expect("it fits");
    // A rollback would run four replicas of 128 MiB.
    assert_exhausted(namespace.write("web", &sized(4, 16)), "exceeded quota");
    namespace.write("web", &sized(1, 16)).expect("it adds nothing");
    assert_exhausted(namespace.write("db", &sized(1, 64)), "exceeded quota");
    namespace.complete_rollout("web");
    namespace
        .write("db", &sized(1, 64))
        .expect("the earlier revision is unused");

    namespace.write("web", &sized(1, 64)).expect("it fits");
    namespace.complete_rollout("web");
    let rollback = admission::rollback(&namespace.state, &namespace.env, namespace.service("web"), 0);
    namespace.admit(rollback.unwrap()).unwrap();
    let pause = admission::rollout_action(
        &namespace.state,
        &namespace.env,
        namespace.service("web"),
        RolloutAction::Pause,
    );
    namespace.admit(pause.unwrap()).unwrap();
    assert_exhausted(namespace.write("web", &sized(4, 16)), "exceeded quota");
    namespace.complete_rollout("web");
    namespace
        .write("web", &sized(4, 16))
        .expect("the rollback has completed");
}

#[test]
fn replicas_that_a_quota_refuses_do_not_use_up_the_limit_of_the_cluster() {
    let mut namespace = Namespace::limited("pods: 1");
    let mut spec = scaled(100_000);
    spec.behavior.semantics = Semantics::Kubernetes;
    spec.behavior.limits_bind_replicas = true;
    namespace.write("a", &spec).expect("it gets the replica that fits");
    namespace.write("b", &spec).expect("it gets no replica");
    assert_exhausted(namespace.write("c", &spec), "would want 300000 replicas");
}
