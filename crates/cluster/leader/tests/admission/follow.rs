//! Services that follow a tag or a range of versions.

use std::collections::BTreeSet;

use gantry_env::Env;
use gantry_leader::admission::{self, policy, releases};
use gantry_leader::catalog::{point_tag, push_tag};
use gantry_leader::follow::{Candidate, Group, monitored_revision};
use gantry_leader::image_access;
use gantry_model::object::{ImageRecord, ReplicaCounts, RolloutState};
use gantry_model::spec::{Application, Dependency, DependencyCondition, RestartCondition, ServiceSpec};
use gantry_model::{ApiError, DurationMs, ErrorCode, Timestamp};
use gantry_state::{Object, Op, Transaction};
use serde_json::{Value, from_value, json};

use super::{Cluster, IMAGE, application, name, spec};

const NEWER: &str = "docker.io/library/app:2";

fn digest(digit: &str) -> String {
    format!("sha256:{}", digit.repeat(64))
}

fn following(settings: Value) -> ServiceSpec {
    let mut spec = spec();
    spec.image_pull.follow = from_value(settings).expect("valid settings");
    spec
}

fn deploy(project: &Application) -> Cluster {
    let mut cluster = Cluster::new();
    let mut decision = admission::apply(&cluster.state, &cluster.env, project, false).expect("it is valid");
    releases::record_apply(&cluster.state, project, &BTreeSet::new(), "ada", &mut decision);
    cluster.commit(&decision.transaction);
    for digit in ["2", "3"] {
        let image = ImageRecord {
            digest: digest(digit),
            ..cluster.state.image(&digest("1")).expect("it exists").clone()
        };
        cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(image)]));
    }
    cluster
}

fn pair() -> Application {
    application(&[("web", following(json!({}))), ("worker", following(json!({})))])
}

fn with_migration(mut migrate: ServiceSpec) -> Application {
    migrate.restart.condition = RestartCondition::None;
    let mut web = following(json!({}));
    let dependency = Dependency {
        condition: DependencyCondition::CompletedSuccessfully,
        restart: false,
        required: true,
    };
    web.depends_on.insert(name("migrate"), dependency);
    application(&[("migrate", migrate), ("web", web)])
}

fn group(cluster: &Cluster) -> Group<'_> {
    Group::of(&cluster.state, cluster.service("web").id).expect("it follows")
}

fn update(cluster: &mut Cluster, image: &str, digit: &str) -> Result<(), ApiError> {
    let candidate = Candidate {
        image: image.to_string(),
        digest: digest(digit),
    };
    let decision = group(cluster).update_image(&cluster.env, &candidate, true)?;
    cluster.commit(&decision.transaction);
    Ok(())
}

#[track_caller]
fn assert_refused(cluster: &mut Cluster, digit: &str, words: &str) {
    let reason = update(cluster, IMAGE, digit).expect_err("it is refused").reason;
    assert!(reason.contains(words), "{reason}");
}

#[track_caller]
fn assert_runs(cluster: &Cluster, service: &str, digit: &str) {
    assert_eq!(
        cluster.service(service).spec.main_digest(),
        Some(digest(digit).as_str())
    );
}

/// Ends the rollout of a service with a condition, and stores the outcome of the update.
fn end_rollout(cluster: &mut Cluster, service: &str, condition: &str) {
    cluster.edit(service, |service| {
        service.rollout.as_mut().expect("a rollout").state = RolloutState::Completed
    });
    let service = cluster.service(service);
    let reason = if condition == "failed" {
        "crash_loop"
    } else {
        "replicas_ready"
    };
    let status = json!({
        "service": service.id, "observed_generation": service.generation(), "observed_revision": service.revision,
        "summary": "", "replicas": ReplicaCounts::default(),
        "conditions": [{ "kind": condition, "holds": true, "reason": reason, "since": service.updated_at }],
    });
    let status = Object::Status(from_value(status).expect("a valid status"));
    cluster.commit(&Transaction::new(Timestamp(1), vec![Op::put(status)]));
    let decision = group(cluster).conclude(&cluster.env).expect("it is admissible");
    cluster.commit(&decision.transaction);
}

#[test]
fn a_new_digest_is_one_release_that_moves_no_shared_tag_and_outlasts_an_apply() {
    let mut cluster = deploy(&pair());
    assert_refused(&mut cluster, "1", "up to date");
    update(&mut cluster, IMAGE, "2").unwrap();
    assert_refused(&mut cluster, "3", "waiting for the rollout of web");
    assert_eq!(cluster.state.release(&name("shop"), 2).unwrap().author, "system:follow");
    assert_eq!(cluster.state.tag(IMAGE).unwrap().digest, digest("1"));
    end_rollout(&mut cluster, "web", "converged");
    assert_eq!(monitored_revision(&cluster.service("web")), Some(2));
    end_rollout(&mut cluster, "worker", "converged");
    assert_eq!(monitored_revision(&cluster.service("web")), None);
    assert!(
        group(&cluster)
            .conclude(&cluster.env)
            .unwrap()
            .transaction
            .ops
            .is_empty()
    );
    assert!(cluster.apply(&pair()).is_empty());
    assert_runs(&cluster, "worker", "2");
}

#[test]
fn a_failure_rolls_back_the_group_and_only_a_further_digest_is_tried() {
    let mut cluster = deploy(&pair());
    update(&mut cluster, IMAGE, "2").unwrap();
    end_rollout(&mut cluster, "worker", "failed");
    for service in ["web", "worker"] {
        assert_runs(&cluster, service, "1");
        end_rollout(&mut cluster, service, "converged");
    }
    assert!(
        cluster
            .state
            .release(&name("shop"), 2)
            .unwrap()
            .failed
            .contains(&name("worker"))
    );
    assert_refused(&mut cluster, "2", "not tried again");
    update(&mut cluster, IMAGE, "3").unwrap();
}

#[test]
fn neither_a_check_nor_an_apply_undoes_the_rollback_of_a_user() {
    let project = application(&[("web", following(json!({})))]);
    let mut cluster = deploy(&project);
    update(&mut cluster, IMAGE, "2").unwrap();
    end_rollout(&mut cluster, "web", "converged");
    let decision = admission::rollback(&cluster.state, &cluster.env, &cluster.service("web"), 0).unwrap();
    cluster.commit(&decision.transaction);
    end_rollout(&mut cluster, "web", "converged");
    assert_refused(&mut cluster, "2", "not tried again");
    cluster.apply(&project);
    assert_runs(&cluster, "web", "1");
}

#[test]
fn nothing_is_rolled_back_after_a_migration_or_updated_without_it() {
    let mut cluster = deploy(&with_migration(following(json!({}))));
    update(&mut cluster, IMAGE, "2").unwrap();
    end_rollout(&mut cluster, "web", "failed");
    assert_runs(&cluster, "web", "2");
    assert_runs(&cluster, "migrate", "2");
    assert_eq!(
        cluster.service("web").metadata.follow.as_ref().unwrap().kept_revision,
        Some(2)
    );
    assert!(cluster.service("web").skips(&digest("2")));
    assert_refused(&mut deploy(&with_migration(spec())), "2", "without migrate");
}

#[test]
fn an_apply_keeps_a_newer_version_or_is_refused() {
    let project = application(&[("web", following(json!({"versions": "<3"})))]);
    let mut cluster = deploy(&project);
    let tags = ["0", "2", "2.5", "3", "latest"].map(String::from);
    assert_eq!(group(&cluster).newest_image(&tags), NEWER);
    assert_eq!(group(&cluster).newest_image(&tags[..1]), IMAGE);
    update(&mut cluster, NEWER, "2").unwrap();
    assert!(cluster.apply(&project).is_empty());
    assert_eq!(cluster.service("web").spec.main_image(), NEWER);
    let error = admission::apply(&cluster.state, &cluster.env, &application(&[("web", spec())]), false).unwrap_err();
    assert!(error.reason.contains("would return to"), "{error}");
}

#[test]
fn an_update_waits_for_its_window() {
    // The clock shows 15:00:30 UTC.
    let project =
        |window: &str| application(&[("web", following(json!({"window": window, "time_zone": "Asia/Tokyo"})))]);
    assert_refused(&mut deploy(&project("* 23 * * *")), "2", "waits for the window");
    update(&mut deploy(&project("* 0 * * *")), IMAGE, "2").unwrap();
}

#[test]
fn a_range_in_the_cluster_is_followed_only_in_a_repository_of_the_namespace() {
    let mut cluster = deploy(&application(&[("web", following(json!({"versions": "*"})))]));
    let mut pushes = Transaction::new(cluster.env.now(), Vec::new());
    for tag in ["gantry.local/shop/app:2", "gantry.local/blog/app:2", NEWER] {
        push_tag(&cluster.state, tag, &digest("2"), &mut pushes);
    }
    cluster.commit(&pushes);
    let find = |image: &str| group(&cluster).find_in_cluster(&image.parse().unwrap());
    assert_eq!(find("gantry.local/shop/app:1").unwrap().digest, digest("2"));
    for image in ["gantry.local/blog/app:1", IMAGE] {
        assert_eq!(find(image).unwrap_err().code, ErrorCode::Denied);
    }
}

#[test]
fn host_access_needs_the_consent_of_an_administrator() {
    let cluster = Cluster::new();
    for (consents, is_administrator) in [(false, true), (true, false), (true, true)] {
        let mut web = following(json!({"host_access": consents}));
        web.template.first_mut().spec.privileged = true;
        let mut decision =
            admission::apply(&cluster.state, &cluster.env, &application(&[("web", web)]), false).unwrap();
        policy::raise_levels(&cluster.state, &cluster.env, &mut decision).unwrap();
        let checked = policy::check_write(&cluster.state, &mut decision.transaction, is_administrator);
        assert_eq!(checked.is_ok(), consents && is_administrator, "{checked:?}");
    }
}

#[test]
fn settings_that_cannot_work_are_invalid() {
    for settings in [
        json!({"versions": "new"}),
        json!({"versions": "2.x"}),
        json!({"interval": 1}),
        json!({"window": "0 3 * * *"}),
    ] {
        assert!(following(settings.clone()).validate().is_err(), "{settings}");
    }
}

#[test]
fn a_name_without_a_registry_does_not_prove_that_the_image_is_from_docker_hub() {
    assert!(group(&deploy(&pair())).implied_origin().is_none());
    let mut web = following(json!({}));
    web.template.first_mut().spec.image = "app:1".to_string();
    let cluster = deploy(&application(&[("web", web)]));
    let origin = group(&cluster).implied_origin().unwrap();
    assert_eq!(origin.to_string(), format!("docker.io/library/app@{}", digest("1")));
}

#[test]
fn a_release_of_the_same_tag_outdates_a_check() {
    let mut cluster = deploy(&pair());
    let before = group(&cluster).basis();
    let mut push = Transaction::new(cluster.env.now(), Vec::new());
    point_tag(&cluster.state, IMAGE, &digest("3"), "a test", &mut push);
    cluster.commit(&push);
    assert_eq!(group(&cluster).basis(), before);
    cluster.apply(&pair());
    assert_ne!(group(&cluster).basis(), before);
}

#[test]
fn an_update_lifts_no_quarantine() {
    let mut cluster = deploy(&pair());
    cluster.edit("worker", |service| service.quarantine = "a panic".into());
    assert_refused(&mut cluster, "2", "worker is quarantined");
}

#[test]
fn an_apply_after_a_rollback_leaves_another_group_its_update() {
    let project = application(&[
        ("web", following(json!({}))),
        ("worker", following(json!({"keeps_failed": true}))),
    ]);
    let mut cluster = deploy(&project);
    update(&mut cluster, IMAGE, "2").unwrap();
    cluster.apply(&project);
    assert_runs(&cluster, "worker", "2");
    end_rollout(&mut cluster, "web", "failed");
    cluster.apply(&project);
    assert_runs(&cluster, "web", "1");
    assert_runs(&cluster, "worker", "2");
}

#[test]
fn a_tag_of_the_cluster_is_followed_after_a_push_but_not_after_a_build_or_a_pull() {
    let mut cluster = deploy(&pair());
    let find = |cluster: &Cluster| group(cluster).find_in_cluster(&IMAGE.parse().unwrap());
    assert_eq!(find(&cluster).unwrap().digest, digest("1"));
    for (actor, digit) in [("a build", "2"), ("service blog/web", "3")] {
        let mut moved = Transaction::new(cluster.env.now(), Vec::new());
        point_tag(&cluster.state, IMAGE, &digest(digit), actor, &mut moved);
        cluster.commit(&moved);
        assert!(find(&cluster).unwrap_err().reason.contains("not pushed"));
        let mut push = Transaction::new(cluster.env.now(), Vec::new());
        push_tag(&cluster.state, IMAGE, &digest(digit), &mut push);
        cluster.commit(&push);
        assert_eq!(find(&cluster).unwrap().digest, digest(digit));
    }
}

#[test]
fn a_namespace_may_use_an_image_without_a_tag_only_if_the_update_has_pulled_it() {
    let cluster = deploy(&pair());
    let candidate = Candidate {
        image: IMAGE.to_string(),
        digest: digest("2"),
    };
    for is_pulled in [true, false] {
        let decision = group(&cluster)
            .update_image(&cluster.env, &candidate, is_pulled)
            .unwrap();
        let checked = image_access::check_use(&cluster.state, &decision.transaction);
        assert_eq!(checked.is_ok(), is_pulled, "{checked:?}");
    }
}

#[test]
fn an_update_whose_rollout_counts_no_failures_is_monitored_until_it_is_stable() {
    let mut web = following(json!({}));
    let limits = json!({
        "replacement": "rolling", "max_surge": { "percent": 25 }, "max_unavailable": { "percent": 25 },
        "partition": 0, "min_ready": 0, "progress_deadline": 600_000,
    });
    web.behavior = from_value(json!({ "semantics": "kubernetes" })).unwrap();
    web.update = from_value(json!({ "window": limits })).unwrap();
    web.rollback = from_value(json!({ "window": limits })).unwrap();
    for (seconds, digit) in [(29, "1"), (30, "2")] {
        let mut cluster = deploy(&application(&[("web", web.clone())]));
        update(&mut cluster, IMAGE, "2").unwrap();
        end_rollout(&mut cluster, "web", "converged");
        assert!(group(&cluster).is_stabilizing(cluster.env.now()));
        cluster.env.advance(DurationMs::secs(seconds));
        end_rollout(&mut cluster, "web", "converged");
        end_rollout(&mut cluster, "web", "failed");
        assert_runs(&cluster, "web", digit);
    }
}

#[test]
fn a_failed_pull_is_not_described_as_a_rollout_in_progress() {
    let mut cluster = deploy(&pair());
    cluster.edit("web", |service| {
        std::sync::Arc::make_mut(&mut service.spec).image_pull.pending = true;
        service.pull.failed = true;
    });
    assert_refused(&mut cluster, "2", "the pull of web has failed");
}
