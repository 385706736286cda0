//! Reloader's annotations, with the meanings that its source gives them, and those for following a tag.

use gantry_model::object::Service;

use crate::cluster::Cluster;

const USES_SETTINGS: &str =
    "spec: {template: {spec: {containers: [{name: main, envFrom: [{configMapRef: {name: settings}}]}]}}}";
const AUTO: &str = "reloader.stakater.com/auto: 'true'";

fn web(cluster: &Cluster) -> &Service {
    cluster
        .state()
        .services_from("default", "web")
        .next()
        .expect("a service")
}

fn annotated(annotations: &str) -> String {
    format!("metadata: {{annotations: {{{annotations}}}}}")
}

/// Returns whether new content of `data` restarts a Deployment with this patch, which uses the ConfigMap `settings`.
fn restarts(patch: &str, data: &str, annotations: &str) -> bool {
    let mut cluster = Cluster::new();
    cluster.apply("ConfigMap/settings", "data: {key: b2xk}");
    cluster.apply("Deployment/web", USES_SETTINGS);
    cluster.apply("Deployment/web", patch);
    let before = web(&cluster).revision;
    cluster.apply(data, "data: {key: b2xk}");
    cluster.apply(data, &annotated(annotations));
    assert_eq!(web(&cluster).revision, before, "neither a creation nor metadata counts");
    cluster.apply(data, "data: {key: bmV3}");
    let after = web(&cluster).revision;
    cluster.scale("Deployment/web", 2);
    assert_eq!(web(&cluster).revision, after, "a later write keeps the pods");
    after != before
}

#[test]
fn the_annotations_of_reloader_select_what_restarts_a_workload() {
    let search = "reloader.stakater.com/search: 'true'";
    let named = "secret.reloader.stakater.com/reload: 'other, db-.*'";
    let excluding = format!("{AUTO}, configmaps.exclude.reloader.stakater.com/reload: settings");
    for (workload, data, annotations, expected) in [
        ("", "ConfigMap/settings", "", false),
        (AUTO, "ConfigMap/settings", "", true),
        (AUTO, "ConfigMap/unused", "", false),
        (AUTO, "Secret/settings", "", false),
        (
            AUTO,
            "ConfigMap/settings",
            "reloader.stakater.com/ignore: 'true'",
            false,
        ),
        (excluding.as_str(), "ConfigMap/settings", "", false),
        (
            "secret.reloader.stakater.com/auto: 'true'",
            "ConfigMap/settings",
            "",
            false,
        ),
        (search, "ConfigMap/settings", "", false),
        (
            search,
            "ConfigMap/settings",
            "reloader.stakater.com/match: 'true'",
            true,
        ),
        (named, "Secret/db-login", "", true),
        (named, "Secret/another", "", false),
    ] {
        assert_eq!(
            restarts(&annotated(workload), data, annotations),
            expected,
            "{workload} {data} {annotations}"
        );
    }
    let on_template = format!("spec: {{template: {{{}}}}}", annotated(AUTO));
    assert!(restarts(&on_template, "ConfigMap/settings", ""));
}

#[test]
fn an_annotation_turns_following_on_and_off() {
    let mut cluster = Cluster::new();
    cluster.apply("Deployment/web", "{}");
    cluster.apply(
        "Deployment/web",
        &annotated("gantry.io/follow: 'true', gantry.io/follow-versions: 1.x"),
    );
    cluster.assert_warned("gantry.io/follow-versions");
    assert!(web(&cluster).follow().is_some());
    cluster.apply("Deployment/web", &annotated("gantry.io/follow: 'false'"));
    assert!(web(&cluster).follow().is_none());
}
