//! Checks the settings of the example's Compose file.

use std::collections::BTreeMap;

use gantry_compose::{MemoryFiles, Options, Source, load};
use gantry_model::spec::{Application, DependencyCondition, FailureAction, HealthTest, Mode, ServiceSpec, UpdateOrder};
use gantry_model::{DurationMs, Name};

fn application(version: Option<&str>) -> Application {
    let source = Source {
        name: "compose.yaml".to_string(),
        text: include_str!("../../compose.yaml").to_string(),
    };
    let variables = version.map(|version| ("WEB_VERSION".to_string(), version.to_string()));
    let options = Options {
        base_dir: "/shop".into(),
        environment: BTreeMap::from_iter(variables),
        ..Options::default()
    };
    let loaded = load(&[source], &options, &MemoryFiles::default());
    assert!(loaded.diagnostics.is_empty(), "{:?}", loaded.diagnostics);
    loaded.application.expect("no diagnostics")
}

fn service<'a>(application: &'a Application, name: &str) -> &'a ServiceSpec {
    &application.services[&Name::new(name).expect("a name")]
}

#[test]
fn web_service_updates_one_by_one_with_rollback() {
    let application = application(None);
    let web = service(&application, "web");
    assert_eq!(web.template.containers[0].spec.image, "web-redis:v1");
    assert!(
        matches!(web.mode, Mode::Replicated { replicas: 2, .. }),
        "{:?}",
        web.mode
    );
    let update = web.update.batches().expect("Compose rolls out in batches");
    assert_eq!((update.parallelism, update.order), (1, UpdateOrder::StartFirst));
    assert_eq!(
        (update.monitor, update.failure_action),
        (DurationMs::secs(1), FailureAction::Rollback)
    );
    assert_eq!(
        web.ports
            .iter()
            .map(|port| (port.published, port.target))
            .collect::<Vec<_>>(),
        [(Some(8080), 8080)]
    );
    let redis = web.depends_on.values().next().expect("a dependency");
    assert_eq!(redis.condition, DependencyCondition::Healthy);
    assert_eq!(
        web.template.containers[0].spec.environment.text("REPLICA"),
        Some("{{.Task.Name}}")
    );
    let check = web.template.containers[0].spec.healthcheck.as_ref().expect("a check");
    assert_eq!(
        (check.interval, &check.test),
        (
            DurationMs::secs(1),
            &HealthTest::Exec(vec!["/web-redis".into(), "healthcheck".into()]),
        )
    );
}

#[test]
fn versions_differ_only_in_the_image() {
    let first = application(Some("v1"));
    let mut two = application(Some("v2"));
    let web = two
        .services
        .get_mut(&Name::new("web").expect("a name"))
        .expect("the service");
    assert_eq!(web.template.containers[0].spec.image, "web-redis:v2");
    web.template.containers[0].spec.image = "web-redis:v1".to_string();
    assert_eq!(first, two);
}

#[test]
fn redis_keeps_its_data_in_a_volume() {
    let application = application(None);
    let redis = service(&application, "redis");
    assert_eq!(redis.template.containers[0].spec.image, "gantry/redis:debian");
    assert_eq!(
        redis.template.containers[0]
            .spec
            .mounts
            .iter()
            .map(|mount| mount.target.as_str())
            .collect::<Vec<_>>(),
        ["/data"]
    );
    assert!(
        application
            .volumes
            .contains_key(&Name::new("redis-data").expect("a name"))
    );
}
