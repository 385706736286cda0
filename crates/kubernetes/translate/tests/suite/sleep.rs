//! Workloads that sleep, with the leader's controller.

use gantry_kube_objects::Json;
use gantry_model::demand::Flow;
use gantry_model::object::Replica;
use gantry_model::spec::{
    Autoscale, Dependency, DependencyCondition, Mode, NetworkAttachment, RestartCondition, ServiceSpec, UpdateOrder,
};
use gantry_model::{DurationMs, Name};

use crate::cluster::{Cluster, assert_refused, condition};

const WEB: &str = "Deployment/web";
const SLEEPS: &str = "metadata: {annotations: {gantry.io/sleep-after: 60s}}";
const SELECTS_WEB: &str = "spec: {selector: {app: web}, ports: [{port: 80}]}";

const IDLE: Flow = Flow {
    arrived: 0,
    completed: 0,
    busy_ms: 0,
    active: 0,
    waiting: 0,
};
const HELD: Flow = Flow { waiting: 1, ..IDLE };
const OPEN: Flow = Flow { active: 1, ..IDLE };

fn awake() -> Cluster {
    let mut cluster = Cluster::with_nodes(2);
    cluster.apply("Service/web", SELECTS_WEB);
    cluster.apply(WEB, SLEEPS);
    cluster.scale(WEB, 2);
    cluster
}

fn asleep() -> Cluster {
    let mut cluster = awake();
    cluster.wait(70);
    assert_eq!(cluster.pods(), "");
    cluster
}

fn is_held(cluster: &Cluster, frontend: &str) -> bool {
    cluster.demand_policy(frontend).is_some_and(|policy| policy.is_asleep)
}

#[test]
fn an_idle_deployment_sleeps_without_an_alarm_and_a_held_connection_wakes_it() {
    let mut cluster = awake();
    cluster.wait(55);
    assert_eq!(cluster.pods(), "2 v1 Ready");
    cluster.wait(15);
    assert_eq!(cluster.pods(), "");
    assert!(is_held(&cluster, "web"));
    let deployment = cluster.get(WEB);
    assert_eq!(deployment.integer("spec.replicas"), Some(2));
    assert_eq!(condition(&deployment, "Asleep"), "True NoDemand");
    assert_eq!(condition(&deployment, "Available"), "True MinimumReplicasAvailable");
    assert_eq!(cluster.events("Warning"), [""; 0]);

    let revision = cluster.state().revision();
    cluster.wait(3600);
    assert_eq!(cluster.state().revision(), revision, "sleep writes nothing");
    cluster.report_connections("web", HELD);
    assert_eq!(cluster.pods(), "2 v1 Ready");
    assert!(!is_held(&cluster, "web"));
    assert_eq!(condition(&cluster.get(WEB), "Asleep"), "");
    assert_eq!(cluster.events("Warning"), [""; 0]);
}

#[test]
fn an_open_connection_keeps_it_awake_between_the_reports() {
    let mut cluster = awake();
    cluster.apply(WEB, "metadata: {annotations: {gantry.io/sleep-after: 1s}}");
    cluster.report_connections("web", OPEN);
    let pods = cluster.names("Pod");
    for _ in 0..10 {
        cluster.wait(5);
        cluster.report_connections("web", OPEN);
    }
    assert_eq!(cluster.names("Pod"), pods);
    cluster.report_connections("web", IDLE);
    cluster.wait(6);
    assert_eq!(cluster.pods(), "");
}

#[test]
fn a_connection_that_is_reported_late_or_a_failover_cancels_the_sleep_and_stops_nothing() {
    let cancellations: [fn(&mut Cluster); 2] = [|cluster| cluster.report_connections("web", OPEN), Cluster::fail_over];
    for cancel in cancellations {
        let mut cluster = awake();
        let pods = cluster.names("Pod");
        let has_begun = (0..100).any(|_| {
            cluster.wait(1);
            is_held(&cluster, "web")
        });
        assert!(has_begun);
        cancel(&mut cluster);
        cluster.wait(10);
        assert!(!is_held(&cluster, "web"));
        assert_eq!(cluster.names("Pod"), pods);
    }
}

#[test]
fn it_stays_awake_while_a_node_that_has_had_clients_is_down() {
    let mut cluster = awake();
    cluster.report_connections("web", Flow { arrived: 1, ..IDLE });
    let entry = cluster.state().nodes().next().expect("a node").name.clone();
    cluster.disconnect(&entry);
    cluster.wait(600);
    assert!(!is_held(&cluster, "web"));
    cluster.reconnect(&entry);
    cluster.wait(70);
    assert!(is_held(&cluster, "web"));
}

#[test]
fn a_new_leader_leaves_it_asleep_and_can_wake_it_after_a_drain() {
    let mut cluster = asleep();
    cluster.fail_over();
    cluster.drain("n1");
    cluster.wait(10);
    assert_eq!(cluster.pods(), "");
    cluster.report_connections("web", HELD);
    assert_eq!(cluster.pods(), "2 v1 Ready");
}

#[test]
fn an_update_wakes_the_old_revision_first_so_that_a_broken_one_costs_no_request() {
    let mut cluster = asleep();
    cluster.set_image(WEB, "broken");
    cluster.wait(120);
    assert_eq!(cluster.pods(), "1 broken Running, 2 v1 Ready");
    cluster.set_image(WEB, "v2");
    cluster.wait(5);
    assert_eq!(cluster.pods(), "2 v2 Ready");
    cluster.wait(70);
    assert_eq!(cluster.pods(), "");
}

#[test]
fn removing_the_annotation_wakes_it_and_clients_are_held_until_it_serves() {
    let mut cluster = asleep();
    cluster.drain("n1");
    cluster.drain("n2");
    cluster.apply(WEB, "metadata: {annotations: {gantry.io/sleep-after: null}}");
    assert!(cluster.demand_policy("web").is_some_and(|policy| policy.holds(false)));
    cluster.join(3);
    cluster.wait(1);
    assert_eq!(cluster.pods(), "2 v1 Ready");
    assert_eq!(cluster.demand_policy("web"), None);
}

#[test]
fn a_deployment_that_is_scaled_to_zero_holds_nothing() {
    let mut cluster = asleep();
    cluster.scale(WEB, 0);
    assert_eq!(cluster.demand_policy("web"), None);
}

#[test]
fn a_workload_whose_clients_the_nodes_cannot_see_stays_awake() {
    let mut cluster = Cluster::new();
    cluster.apply(WEB, SLEEPS);
    cluster.wait(70);
    assert_eq!(cluster.pods(), "1 v1 Ready", "no Service");
    cluster.apply(
        "Service/web",
        "spec: {clusterIP: None, selector: {app: web}, ports: [{port: 80}]}",
    );
    cluster.wait(70);
    assert_eq!(cluster.pods(), "1 v1 Ready", "a headless Service");
}

#[test]
fn misplaced_and_invalid_annotations_are_reported() {
    let mut cluster = Cluster::new();
    let invalid = cluster.try_apply(WEB, "metadata: {annotations: {gantry.io/sleep-after: soon}}");
    assert_refused(invalid, 422, "expected a duration");
    let misspelled = cluster.try_apply(WEB, "metadata: {annotations: {gantry.io/sleep_after: 1m}}");
    assert_refused(misspelled, 422, "did you mean gantry.io/sleep-after?");
    cluster.apply(WEB, &format!("spec: {{template: {{{SLEEPS}}}}}"));
    cluster.assert_warned("apply only to a Deployment or StatefulSet itself");
}

fn sleeps(spec: &mut ServiceSpec) {
    spec.demand.sleep_after = Some(DurationMs::secs(60));
    spec.networks.insert(
        Name::new("default").expect("a valid name"),
        NetworkAttachment::default(),
    );
}

fn needs_db(spec: &mut ServiceSpec) {
    let dependency = Dependency {
        condition: DependencyCondition::Started,
        restart: false,
        required: true,
    };
    spec.depends_on
        .insert(Name::new("db").expect("a valid name"), dependency);
}

#[test]
fn the_only_replica_of_a_compose_service_serves_while_its_update_fails() {
    let mut cluster = Cluster::new();
    cluster.apply_edited_natively("web", sleeps).unwrap();
    cluster.wait(75);
    assert!(is_held(&cluster, "web"));
    let broken = |spec: &mut ServiceSpec| {
        sleeps(spec);
        spec.update.batches_mut().order = UpdateOrder::StartFirst;
        spec.template.first_mut().spec.image = "app:broken".to_string();
    };
    cluster.apply_edited_natively("web", broken).unwrap();
    cluster.wait(120);
    let active = cluster.state().replicas().filter(|replica| replica.is_active());
    let mut states: Vec<_> = active
        .map(|replica| (replica.revision, replica.is_endpoint()))
        .collect();
    states.sort_unstable();
    assert_eq!(states, [(1, true), (2, false)]);
}

#[test]
fn a_dependency_sleeps_after_its_dependants_and_wakes_with_each() {
    let mut cluster = Cluster::new();
    cluster.apply_edited_natively("db", sleeps).unwrap();
    let web = |spec: &mut ServiceSpec| {
        sleeps(spec);
        needs_db(spec);
    };
    cluster.apply_edited_natively("web", web).unwrap();
    for _ in 0..30 {
        cluster.report_connections("web", OPEN);
        cluster.wait(5);
    }
    assert!(!is_held(&cluster, "db"));
    cluster.report_connections("web", IDLE);
    cluster.wait(75);
    assert!(is_held(&cluster, "web") && is_held(&cluster, "db"));
    cluster.report_connections("web", HELD);
    assert!(!is_held(&cluster, "web") && !is_held(&cluster, "db"));
    assert_eq!(
        cluster
            .state()
            .replicas()
            .filter(|replica| replica.is_endpoint())
            .count(),
        2
    );

    cluster.report_connections("web", IDLE);
    cluster.wait(75);
    cluster.apply_edited_natively("worker", needs_db).unwrap();
    assert!(is_held(&cluster, "web") && !is_held(&cluster, "db"));
}

#[test]
fn a_dependant_wakes_although_its_update_or_its_migration_has_failed() {
    let migrated = |image: &'static str| {
        move |spec: &mut ServiceSpec| {
            sleeps(spec);
            needs_db(spec);
            spec.depends_on
                .values_mut()
                .for_each(|on| on.condition = DependencyCondition::CompletedSuccessfully);
            spec.template.first_mut().spec.image = image.to_string();
        }
    };
    let mut cluster = Cluster::new();
    for (image, code) in [("app:v1", 0), ("app:v2", 1)] {
        let migration = |spec: &mut ServiceSpec| {
            spec.restart.condition = RestartCondition::None;
            spec.template.first_mut().spec.image = image.to_string();
        };
        cluster.apply_edited_natively("db", migration).unwrap();
        let is_running = |replica: &&Replica| replica.service_name.as_str() == "db" && replica.is_active();
        let running = cluster
            .state()
            .replicas()
            .find(is_running)
            .expect("the migration runs")
            .id;
        cluster.exit_replica(running, code);
        cluster.apply_edited_natively("web", migrated(image)).unwrap();
        let serving: Vec<u32> = cluster
            .state()
            .replicas()
            .filter(|replica| replica.is_endpoint())
            .map(|replica| replica.revision)
            .collect();
        assert_eq!(serving, [1], "{image}");
        cluster.wait(75);
        assert_eq!(is_held(&cluster, "web"), code == 0);
    }
}

#[test]
fn an_autoscaled_service_wakes_with_its_minimum() {
    let mut cluster = Cluster::new();
    let surged = |spec: &mut ServiceSpec| {
        sleeps(spec);
        spec.mode = Mode::Replicated { replicas: 4 };
        spec.autoscale = Some(Box::new(Autoscale {
            min: 2,
            max: 4,
            concurrency: Some(10),
            ..Autoscale::default()
        }));
    };
    cluster.apply_edited_natively("web", surged).unwrap();
    cluster.wait(75);
    cluster.report_connections("web", HELD);
    assert_eq!(
        cluster
            .state()
            .replicas()
            .filter(|replica| replica.is_endpoint())
            .count(),
        2
    );
}

#[test]
fn a_service_in_which_a_backup_runs_a_command_stays_awake() {
    let mut cluster = Cluster::new();
    cluster.apply_edited_natively("db", sleeps).unwrap();
    let mut service = cluster.state().services().next().expect("the service").clone();
    assert_eq!(gantry_reconcile::reason_to_be_awake(cluster.state(), &service), None);
    let backup = serde_json::json!({ "to": "/backups", "secret": "key", "schedule": "0 3 * * *", "keep": {}, "before": ["dump"] });
    let policy = serde_json::from_value(serde_json::json!({ "volume": "data", "backup": backup })).unwrap();
    std::sync::Arc::make_mut(&mut service.spec).volume_policies.push(policy);
    let reason = gantry_reconcile::reason_to_be_awake(cluster.state(), &service);
    assert!(reason.is_some_and(|reason| reason.contains("backup of volume data")));
}

#[test]
fn it_is_shown_as_asleep_and_wakes_after_the_removal_of_a_node() {
    let sleepers = |cluster: &Cluster| {
        let state = cluster.state();
        let is_asleep = |replica: &&Replica| {
            state
                .status_of(replica.service)
                .is_some_and(|status| status.is_asleep_with(replica))
        };
        state.replicas().filter(is_asleep).count()
    };
    let mut cluster = asleep();
    assert_eq!(sleepers(&cluster), 2);
    cluster.remove_node("n2");
    cluster.wait(10);
    assert_eq!(sleepers(&cluster), 2);
    cluster.report_connections("web", HELD);
    assert_eq!(cluster.pods(), "2 v1 Ready");
}
