//! Trials and growing batches. The tests play the judge.

use gantry_model::object::{
    Availability, ClusterConfig, ClusterRecord, Replica, RolloutKind, RolloutState, RootCertificate, ServiceNetwork,
};
use gantry_model::phase::{Observed, Phase};
use gantry_model::spec::{
    CanaryStep, EndpointMode, FailureAction, IngressRule, Mode, RolloutStrategy, ServiceSpec, UpdateConfig,
};
use gantry_model::trial::{Trial, TrialVerdict};
use gantry_model::version::ClusterVersion;
use gantry_model::{DurationMs, MilliCpu, Name, ServiceId};
use gantry_reconcile::{Target, converged, explain};
use gantry_state::{Object, Op};

use crate::simulation::{assert_converged, chaotic, heal, inject_event, seeds, settle};
use crate::world::World;
use crate::world::users::{plain, replicated};

pub fn set_version(world: &mut World, version: ClusterVersion) {
    world.write(vec![Op::put(Object::from(ClusterRecord {
        name: "test".to_string(),
        created_at: world.now,
        keys: Default::default(),
        root: RootCertificate {
            certificate_pem: String::new(),
            key_pem: String::new(),
        },
        config: ClusterConfig {
            version,
            ..ClusterConfig::default()
        },
        subnets_allocated: 0,
        last_backup_at: None,
        recovery: None,
        tunnels: Default::default(),
    }))]);
}

fn site(replicas: u32, edit: impl FnOnce(&mut UpdateConfig)) -> ServiceSpec {
    let mut spec = replicated(replicas);
    let host = "shop.test".parse().expect("a host");
    spec.ingress = vec![IngressRule::new(host, "/".parse().expect("a path"), Some(80))];
    edit(spec.update.batches_mut());
    spec
}

fn canary(config: &mut UpdateConfig) {
    config.strategy = RolloutStrategy::Canary {
        steps: vec![CanaryStep {
            percent: 10,
            hold: None,
        }],
    };
}

/// Deploys the spec at a cluster version, and starts an update.
fn updating_at(version: ClusterVersion, mut spec: ServiceSpec) -> (World, ServiceId) {
    let (mut world, _) = World::with_nodes(3);
    set_version(&mut world, version);
    let id = world.apply_spec("web", spec.clone());
    world.rounds(6);
    assert!(converged(&world.state, id).done);
    spec.restart_generation += 1;
    world.apply_spec("web", spec);
    (world, id)
}

/// Returns a rollout whose trial gives its replicas requests.
fn on_trial(spec: ServiceSpec) -> (World, ServiceId) {
    let (mut world, id) = updating_at(ClusterVersion::LATEST, spec);
    world.rounds(8);
    edit_trial(&mut world, id, |trial| trial.share_ppm = 40_000);
    world.rounds(8);
    (world, id)
}

fn edit_trial(world: &mut World, id: ServiceId, edit: impl FnOnce(&mut Trial)) {
    world.edit_service(id, |service| {
        let rollout = service.rollout.as_mut().expect("it has a rollout");
        edit(rollout.trial.as_mut().expect("it has a trial"));
    });
}

fn judge(world: &mut World, id: ServiceId, verdict: TrialVerdict) {
    edit_trial(world, id, |trial| trial.conclude(verdict, "of the figures"));
    world.rounds(80);
}

fn held(world: &World, id: ServiceId) -> Vec<&Replica> {
    let replicas = world.state.replicas_of(id);
    replicas.filter(|replica| replica.held && replica.is_active()).collect()
}

/// Returns the revisions of the endpoints, in order.
fn serving(world: &World, id: ServiceId) -> Vec<u32> {
    let mut revisions: Vec<u32> = world.endpoints(id).iter().map(|replica| replica.revision).collect();
    revisions.sort_unstable();
    revisions
}

/// Runs a rollout to its end. Returns the number of new replicas after each batch, and the fewest endpoints at any time.
fn batches(world: &mut World, id: ServiceId) -> (Vec<usize>, usize) {
    let mut created = Vec::new();
    let mut fewest = usize::MAX;
    for _ in 0..400 {
        world.rounds(1);
        let new = world.state.replicas_of(id).filter(|replica| replica.revision == 2);
        created.push(new.filter(|replica| replica.node.is_some()).count());
        fewest = fewest.min(world.endpoints(id).len());
        if world.rollout(id).state == RolloutState::Completed {
            created.dedup();
            return (created, fewest);
        }
    }
    panic!("the rollout does not end: {:#?}", world.describe());
}

#[test]
fn a_trial_runs_beside_all_old_replicas_and_becomes_the_first_batch() {
    let (mut world, id) = updating_at(ClusterVersion::LATEST, site(8, |_| {}));
    world.rounds(700);
    assert_eq!(held(&world, id).len(), 1, "more start only once it gets requests");
    edit_trial(&mut world, id, |trial| trial.share_ppm = 40_000);
    world.rounds(30);
    assert_eq!((held(&world, id).len(), serving(&world, id)), (3, vec![1; 8]));
    for new in held(&world, id) {
        let mut old = world.endpoints(id).into_iter();
        assert!(old.any(|old| (old.slot, old.node) == (new.slot, new.node)));
    }
    let message = converged(&world.state, id).message;
    assert!(
        message.ends_with("revision 2 is on trial with 4 % of the traffic"),
        "{message}"
    );
    edit_trial(&mut world, id, |trial| trial.conclude(TrialVerdict::Passed, ""));
    assert_eq!(batches(&mut world, id), (vec![3, 6, 8], 8));
}

#[test]
fn a_bad_verdict_pauses_with_only_the_old_revision_until_it_is_resumed() {
    let (mut world, id) = on_trial(site(2, |_| {}));
    judge(&mut world, id, TrialVerdict::Failed);
    assert_eq!(world.rollout(id).message, "revision 2 failed its trial: of the figures");
    assert_eq!((held(&world, id).len(), serving(&world, id)), (0, vec![1, 1]));
    let hint = explain(&world.state, Target::Service(id)).expect("it exists").hint;
    assert!(hint.text.contains("repeat the trial with"), "{hint:?}");

    let lost = world.endpoints(id).iter().map(|replica| replica.id).collect::<Vec<_>>();
    lost.into_iter().for_each(|replica| world.delete_replica(replica));
    world.rounds(10);
    assert_eq!(
        serving(&world, id),
        [1, 1],
        "a lost replica returns with the old revision"
    );

    let now = world.now;
    world.edit_service(id, |service| {
        service.rollout.as_mut().expect("paused").resume(now, |_| None)
    });
    world.rounds(10);
    assert_eq!(world.rollout(id).running_trial().map(|trial| trial.attempt), Some(1));
    assert_eq!((held(&world, id).len(), serving(&world, id)), (1, vec![1, 1]));
}

#[test]
fn the_failure_action_decides_what_follows_a_bad_verdict() {
    for (action, kind, revision) in [
        (FailureAction::Rollback, RolloutKind::Rollback, 1),
        (FailureAction::Continue, RolloutKind::Update, 2),
    ] {
        let (mut world, id) = on_trial(site(3, |config| config.failure_action = action));
        judge(&mut world, id, TrialVerdict::Failed);
        let rollout = world.rollout(id);
        assert_eq!((rollout.kind, rollout.state), (kind, RolloutState::Completed));
        assert_eq!((held(&world, id).len(), serving(&world, id)), (0, vec![revision; 3]));
    }
}

#[test]
fn capacity_that_is_added_during_a_trial_has_the_old_revision() {
    let (mut world, id) = on_trial(site(1, |_| {}));
    world.scale(id, 6);
    world.rounds(20);
    assert_eq!((held(&world, id).len(), serving(&world, id)), (2, vec![1; 6]));
}

#[test]
fn a_canary_keeps_an_old_replica_through_any_scaling() {
    for replicas in [1, 4] {
        let (mut world, id) = on_trial(site(replicas, canary));
        judge(&mut world, id, TrialVerdict::Passed);
        world.scale(id, 1);
        world.rounds(30);
        assert_eq!((held(&world, id).len(), serving(&world, id)), (1, vec![1]));
        world.edit_service(id, |service| service.rollout.as_mut().expect("running").stage += 1);
        world.rounds(30);
        assert_eq!((held(&world, id).len(), serving(&world, id)), (0, vec![2]));
        assert_eq!(world.rollout(id).state, RolloutState::Completed);
    }
}

#[test]
fn a_full_cluster_skips_the_trial_and_loses_one_replica_at_a_time() {
    let timed_canary: fn(&mut UpdateConfig) = |config| {
        let hold = Some(DurationMs::ZERO);
        config.strategy = RolloutStrategy::Canary {
            steps: vec![CanaryStep { percent: 99, hold }],
        };
    };
    for mut spec in [site(12, |_| {}), site(12, timed_canary)] {
        spec.template.containers[0].resources.cpu_reservation = MilliCpu::cores(1);
        let (mut world, id) = updating_at(ClusterVersion::LATEST, spec);
        assert_eq!(batches(&mut world, id).1, 11);
    }
}

/// Changes what a replica's agent has reported.
fn observe(world: &mut World, replica: &Replica, edit: impl FnOnce(&mut Observed)) {
    let mut observed = replica.observed.clone();
    observed.sequence += 1;
    observed.ready = false;
    edit(&mut observed);
    world.write(vec![Op::Observe {
        replica: replica.id,
        observed,
    }]);
    world.rounds(20);
}

#[test]
fn neither_an_eviction_nor_an_unready_old_replica_waives_the_trial() {
    let (mut world, id) = on_trial(site(1, |_| {}));
    let new = held(&world, id)[0].clone();
    observe(&mut world, &new, |observed| observed.phase = Phase::Stopped);
    let old = world.endpoints(id)[0].clone();
    observe(&mut world, &old, |_| {});
    assert!(world.rollout(id).running_trial().is_some());
    assert_eq!((held(&world, id).len(), serving(&world, id)), (1, vec![1]));
}

#[test]
fn a_release_during_the_last_monitor_period_of_another_has_a_trial_too() {
    let mut spec = site(1, |config| config.monitor = DurationMs::secs(600));
    let (mut world, id) = on_trial(spec.clone());
    judge(&mut world, id, TrialVerdict::Passed);
    assert!(world.rollout(id).is_running());
    spec.restart_generation = 2;
    world.apply_spec("web", spec);
    // Admission takes the last revision whose rollout has completed.
    world.edit_service(id, |service| service.rollout.as_mut().expect("running").from = 1);
    world.rounds(20);
    assert_eq!((held(&world, id).len(), serving(&world, id)), (1, vec![2]));
    assert_eq!(world.rollout(id).from, 2);
}

#[test]
fn a_tolerated_failure_moves_the_trial_to_another_slot() {
    let (mut world, id) = on_trial(site(3, |config| config.max_failure_permille = 500));
    let new = held(&world, id)[0].clone();
    observe(&mut world, &new, |observed| observed.phase = Phase::Failed);
    assert!(world.rollout(id).running_trial().is_some());
    assert!(matches!(held(&world, id)[..], [other] if other.slot != new.slot));
}

#[test]
fn a_drain_moves_the_old_replica_of_a_trial_or_a_canary() {
    for verdict in [None, Some(TrialVerdict::Passed)] {
        let (mut world, id) = on_trial(site(1, canary));
        edit_trial(&mut world, id, |trial| trial.verdict = verdict);
        let node = world.endpoints(id)[0].node.expect("it is placed");
        world.edit_node(node, |node| node.availability = Availability::Drain);
        for _ in 0..30 {
            world.rounds(1);
            assert!(serving(&world, id).starts_with(&[1]));
        }
        assert!(!world.state.replicas_on(node).any(Replica::holds_resources));
        assert_eq!((held(&world, id).len(), serving(&world, id)), (1, vec![1]));
    }
}

#[test]
fn batches_grow_unless_the_manifest_or_the_cluster_version_fixes_them() {
    let skip: fn(&mut UpdateConfig) = |config| config.skips_trial = true;
    let (mut world, id) = updating_at(ClusterVersion::LATEST, site(30, skip));
    assert_eq!(batches(&mut world, id), (vec![1, 5, 15, 25, 30], 30));

    let mut fixed = site(6, skip);
    fixed.update.batches_mut().set_parallelism(1);
    for (version, spec) in [
        (ClusterVersion::LATEST, fixed),
        (ClusterVersion::OLDEST, site(6, |_| {})),
    ] {
        let (mut world, id) = updating_at(version, spec);
        assert_eq!(batches(&mut world, id), (vec![0, 1, 2, 3, 4, 5, 6], 5));
        assert_eq!(world.rollout(id).trial, None);
    }
}

#[test]
fn revisions_that_must_not_serve_together_have_a_trial_in_place_that_waits_for_no_clients() {
    let mut with_data = site(2, |_| {});
    with_data.placement.image_volumes = true;
    let blue_green = RolloutStrategy::BlueGreen {
        hold: Some(DurationMs::ZERO),
    };
    for spec in [
        with_data,
        site(2, |config| config.allow_downtime = true),
        site(2, |config| config.strategy = blue_green),
    ] {
        let (mut world, id) = updating_at(ClusterVersion::LATEST, spec);
        batches(&mut world, id);
        let trial = world.rollout(id).trial.expect("it has a trial");
        assert_eq!(
            (trial.is_in_place, trial.verdict),
            (true, Some(TrialVerdict::NotJudged))
        );
    }
}

#[test]
fn a_service_without_an_ingress_rule_runs_beside_the_old_revision_if_it_takes_connections() {
    let mut spec = site(2, |_| {});
    spec.ingress.clear();
    spec.expose = vec!["80".to_string()].into();
    spec.networks
        .or_insert("default".parse().expect("a name"), Default::default());
    let (world, id) = on_trial(spec.clone());
    assert_eq!((held(&world, id).len(), serving(&world, id)), (1, vec![1, 1]));

    spec.endpoint_mode = EndpointMode::Dnsrr;
    let (mut world, id) = updating_at(ClusterVersion::LATEST, spec);
    batches(&mut world, id);
    assert_eq!(world.rollout(id).trial_beside(), None);
}

/// Returns a rollout with a trial in place whose service has clients, once it has done all that it may without a verdict.
fn in_place(spec: ServiceSpec) -> (World, ServiceId) {
    let (mut world, id) = updating_at(ClusterVersion::LATEST, spec);
    world.rounds(1);
    edit_trial(&mut world, id, |trial| trial.has_clients = true);
    world.rounds(80);
    (world, id)
}

fn with_data(replicas: u32, edit: impl FnOnce(&mut UpdateConfig)) -> ServiceSpec {
    let mut spec = site(replicas, edit);
    spec.placement.image_volumes = true;
    spec
}

#[test]
fn a_trial_in_place_holds_back_the_second_batch_and_the_end() {
    for (replicas, waiting) in [(1, vec![2]), (3, vec![1, 1, 2])] {
        let (mut world, id) = in_place(with_data(replicas, |_| {}));
        assert_eq!(serving(&world, id), waiting);
        assert!(!converged(&world.state, id).done);
        judge(&mut world, id, TrialVerdict::Passed);
        assert_eq!(serving(&world, id), vec![2; replicas as usize]);
        assert_eq!(world.rollout(id).state, RolloutState::Completed);
    }
}

#[test]
fn a_bad_verdict_in_place_rolls_back_only_a_service_without_data() {
    let roll_back: fn(&mut UpdateConfig) = |config| {
        config.failure_action = FailureAction::Rollback;
        config.allow_downtime = true;
    };
    let (mut world, id) = in_place(with_data(3, roll_back));
    judge(&mut world, id, TrialVerdict::Failed);
    let rollout = world.rollout(id);
    assert_eq!(
        (rollout.state, serving(&world, id)),
        (RolloutState::Paused, vec![1, 1, 2])
    );
    assert!(rollout.message.contains("not rolled back"), "{}", rollout.message);

    let (mut world, id) = in_place(site(3, roll_back));
    judge(&mut world, id, TrialVerdict::Failed);
    assert_eq!(serving(&world, id), [1, 1, 1]);
}

/// Returns a rollout of two replicas that is about to be tested by the job `smoke`.
fn to_be_tested() -> (World, ServiceId) {
    let mut spec = site(2, |config| config.trial.test = "smoke".parse().ok());
    spec.networks
        .or_insert("default".parse().expect("a name"), Default::default());
    let (mut world, id) = updating_at(ClusterVersion::LATEST, spec);
    world.edit_service(id, |service| {
        let network = ServiceNetwork {
            names: vec!["web".to_string()],
            ..ServiceNetwork::default()
        };
        service.networks = [("shop_default".to_string(), network)].into_iter().collect();
    });
    let job = plain(Mode::ReplicatedJob {
        completions: 0,
        parallelism: 1,
    });
    world.apply_spec("smoke", job);
    (world, id)
}

/// Returns a rollout whose trial has started the job `smoke`, and that run.
fn being_tested() -> (World, ServiceId, ServiceId) {
    let (mut world, id) = to_be_tested();
    let test_run = |world: &World| world.rollout(id).trial?.test_run;
    for _ in 0..20 {
        world.rounds(1);
        if let Some(name) = test_run(&world) {
            let namespace = &world.state.service(id).expect("it exists").namespace;
            let run = world
                .state
                .service_named(namespace, &name)
                .expect("the run is stored with its name")
                .id;
            return (world, id, run);
        }
    }
    panic!("no test has started: {:#?}", world.describe());
}

#[test]
fn a_test_runs_once_and_must_succeed() {
    let (mut world, id, run) = being_tested();
    assert_eq!((held(&world, id).len(), serving(&world, id)), (1, vec![1, 1]));
    let spec = &world.state.service(run).expect("it exists").spec;
    assert_eq!(
        (spec.validate().ok(), spec.one_off_of().map(Name::as_str)),
        (Some(()), Some("smoke"))
    );
    let address = held(&world, id)[0].address.expect("it is placed").to_string();
    assert_eq!(spec.template.first().spec.extra_hosts, [("web".to_string(), address)]);
    world.fail_over();
    world.rounds(80);
    let trial = world.rollout(id).trial.expect("it has a trial");
    assert_eq!((trial.awaits_test, trial.verdict), (false, None));
    assert!(!world.state.services().any(|service| service.spec.is_one_off()));

    let (mut world, id, run) = being_tested();
    world.delete_service(run);
    world.rounds(20);
    assert!(
        world.rollout(id).message.ends_with("was deleted"),
        "{:?}",
        world.rollout(id)
    );
    assert_eq!((held(&world, id).len(), serving(&world, id)), (0, vec![1, 1]));
}

#[test]
fn a_test_ends_with_its_trial() {
    let (mut world, id, run) = being_tested();
    edit_trial(&mut world, id, |trial| {
        trial.conclude(TrialVerdict::Overridden, "by a user")
    });
    world.rounds(80);
    assert!(world.state.service(run).is_none(), "{:#?}", world.describe());
}

#[test]
fn a_test_runs_only_if_the_quota_has_room_for_it() {
    let (mut world, id) = to_be_tested();
    world.limit_replicas(2);
    world.rounds(20);
    let message = world.rollout(id).message;
    assert!(
        message.contains("its test smoke cannot start: exceeded quota"),
        "{message}"
    );
    assert!(!world.state.services().any(|service| service.spec.is_one_off()));

    let (mut world, id) = to_be_tested();
    world.limit_replicas(3);
    world.rounds(80);
    let trial = world.rollout(id).trial.expect("it has a trial");
    assert_eq!((trial.awaits_test, trial.verdict), (false, None));
}

#[test]
fn a_test_that_is_not_deployed_fails_the_trial() {
    let (mut world, id) = updating_at(
        ClusterVersion::LATEST,
        site(1, |config| config.trial.test = "smoke".parse().ok()),
    );
    world.rounds(20);
    assert!(
        world
            .rollout(id)
            .message
            .contains("its test smoke is not a deployed job")
    );
    assert_eq!(serving(&world, id), [1]);
}

#[test]
fn under_faults_no_revision_serves_before_its_verdict() {
    for seed in seeds(20) {
        let failed = std::panic::catch_unwind(|| run_with_faults(2 * seed)).is_err();
        assert!(!failed, "replay with GANTRY_SIMULATION_SEED={seed}");
    }
}

fn run_with_faults(seed: u64) {
    let mut world = chaotic(seed);
    set_version(&mut world, ClusterVersion::LATEST);
    let mut spec = site(1 + world.rng.below(6) as u32, |_| {});
    if world.rng.one_in(3) {
        canary(spec.update.batches_mut());
    }
    let id = world.apply_spec("site", spec.clone());
    world.rounds(8);
    for _ in 0..200 {
        inject_event(&mut world);
        let Some(service) = world.state.service(id).filter(|service| !service.deleting) else {
            break;
        };
        let rollout = service.rollout.as_deref();
        let is_on_trial = rollout.is_some_and(|rollout| rollout.is_open() && rollout.is_on_trial());
        let is_early = is_on_trial && serving(&world, id).contains(&service.revision);
        assert!(!is_early, "{:#?}", world.describe());
        let is_judged = rollout.is_some_and(|rollout| rollout.running_trial().is_some());
        match world.rng.below(24) {
            0 => {
                spec.restart_generation += 1;
                world.apply_spec("site", spec.clone());
            }
            1..=4 if is_judged => edit_trial(&mut world, id, |trial| trial.share_ppm = 40_000),
            5 if is_judged => edit_trial(&mut world, id, |trial| trial.conclude(TrialVerdict::Passed, "")),
            6 if is_judged => edit_trial(&mut world, id, |trial| trial.conclude(TrialVerdict::Failed, "")),
            7..=12 => world.rounds(1),
            _ => {}
        }
    }
    world.edit_service(id, |service| {
        *std::sync::Arc::make_mut(&mut service.spec).update.batches_mut() = UpdateConfig {
            skips_trial: true,
            ..UpdateConfig::default()
        };
    });
    heal(&mut world);
    settle(&mut world);
    for service in world.service_ids() {
        assert_converged(&mut world, service);
    }
}
