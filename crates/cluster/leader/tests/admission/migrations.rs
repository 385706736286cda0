//! Operations on a migration whose update has failed.

use std::sync::Arc;

use gantry_leader::admission::{self, RolloutAction};
use gantry_model::event::EventKind;
use gantry_model::object::RolloutState;
use gantry_model::phase::Phase;
use gantry_model::spec::{Dependency, DependencyCondition, FailureAction, RestartCondition};
use gantry_model::{ReplicaId, Timestamp};
use gantry_reconcile::{NoAcks, Target, View, explain, reconcile};
use gantry_state::{Object, Op, Transaction};

use super::{Cluster, application, name, spec};

/// The service `migrate`, which `app` waits for, with a paused rollout to revision 2.
fn paused_migration() -> Cluster {
    let mut cluster = Cluster::new();
    let mut migrate = spec();
    let mut app = spec();
    migrate.restart.condition = RestartCondition::None;
    let dependency = Dependency {
        condition: DependencyCondition::CompletedSuccessfully,
        restart: false,
        required: true,
    };
    app.depends_on.insert(name("migrate"), dependency);
    cluster.apply(&application(&[("migrate", migrate.clone()), ("app", app.clone())]));
    migrate.template.containers[0]
        .spec
        .environment
        .insert("RC".to_string(), Some("3".to_string()));
    cluster.apply(&application(&[("migrate", migrate), ("app", app)]));
    let state = &cluster.state;
    let now = cluster.service("migrate").updated_at;
    let acks = &NoAcks;
    let plan = reconcile(&View { state, now, acks }, cluster.service("migrate").id, &mut || {
        ReplicaId(1)
    });
    let created = plan.ops.into_iter().find_map(|op| match op {
        Op::Put(object) => match *object {
            Object::Replica(replica) => Some(replica),
            _ => None,
        },
        _ => None,
    });
    let mut replica = created.expect("a replica is created");
    replica.observed.phase = Phase::Failed;
    let put = Op::Put(Box::new(Object::Replica(replica)));
    cluster.commit(&Transaction::new(Timestamp(1), vec![put]));
    cluster.edit("migrate", |service| {
        let rollout = service.rollout.as_mut().expect("it has a rollout");
        rollout.state = RolloutState::Paused;
        rollout.failed.push(ReplicaId(1));
    });
    cluster
}

#[test]
fn hint_does_not_recommend_a_rollback() {
    let cluster = paused_migration();
    let diagnosis = explain(&cluster.state, Target::Service(cluster.service("migrate").id)).expect("it exists");
    assert_eq!(
        diagnosis.hint.text,
        "see `gantry logs shop/migrate`, fix the cause and apply again"
    );
}

#[test]
fn resume_is_refused_with_the_hint() {
    let refused = paused_migration().control_rollout("migrate", RolloutAction::Resume);
    let refused = refused.expect_err("it would retry nothing").to_string();
    assert!(refused.contains("apply the manifest again"), "{refused}");
}

#[test]
fn the_previous_revision_runs_again_only_if_its_number_is_given() {
    let cluster = paused_migration();
    let migrate = cluster.service("migrate");
    for refused in [
        admission::rollout_action(&cluster.state, &cluster.env, &migrate, RolloutAction::Abort),
        admission::rollback(&cluster.state, &cluster.env, &migrate, 0),
    ] {
        let hint = refused.expect_err("it would run revision 1").hint;
        assert!(hint.contains("`gantry service rollback shop/migrate --to 1`"), "{hint}");
    }
    let decision = admission::rollback(&cluster.state, &cluster.env, &migrate, 1);
    assert_eq!(
        decision.expect("it is paused").warnings(),
        ["revision 1 of migrate will run again, even if it has completed before"]
    );
}

#[test]
fn automatic_rollback_warns_that_the_previous_revision_runs_again() {
    let mut cluster = paused_migration();
    cluster.edit("migrate", |service| {
        Arc::make_mut(&mut service.spec).update.batches_mut().failure_action = FailureAction::Rollback;
        service.rollout.as_mut().expect("it has a rollout").state = RolloutState::Running;
    });
    let migrate = cluster.service("migrate");
    let state = &cluster.state;
    let now = migrate.updated_at;
    let acks = &NoAcks;
    let plan = reconcile(&View { state, now, acks }, migrate.id, &mut || ReplicaId(2));
    let warning = plan.ops.iter().find_map(|op| match op {
        Op::Record(event) if event.kind == EventKind::Warning => Some(event.message.as_str()),
        _ => None,
    });
    assert_eq!(
        warning,
        Some("revision 1 of migrate will run again, even if it has completed before")
    );
}
