//! `pre_start`, `volumes_from`, shared namespaces, image mounts and `pull_refresh_after`.

use gantry_model::DurationMs;
use gantry_model::container::PullPolicy;
use serde_json::{Value, json};

use super::common::{line, load_texts};

/// Returns the services as JSON, and the diagnostics.
fn load(text: &str) -> (Value, Vec<String>) {
    let loaded = load_texts(&[text]);
    let services = loaded.application.map(|application| application.services);
    (json!(services), loaded.diagnostics.iter().map(line).collect())
}

#[test]
fn too_many_pre_start_hooks_are_rejected_before_they_are_built() {
    let hooks = vec!["{}"; 3000].join(",");
    let (services, diagnostics) = load(&format!("services: {{a: {{image: i, pre_start: [{hooks}]}}}}"));
    assert_eq!(services, Value::Null);
    assert!(diagnostics[0].contains("there are 3000 hooks"), "{diagnostics:?}");
}

#[test]
fn pre_start_inherits_the_image_and_environment_and_runs_once_by_default() {
    let hooks = "[{command: migrate up, environment: {B: hook}}, {image: tools, user: root, per_replica: true}]";
    let text =
        format!("services: {{a: {{image: i, user: web, scale: 2, environment: [A=1, B=2], pre_start: {hooks}}}}}");
    let (services, diagnostics) = load(&text);
    let [first, second] = [0, 1].map(|index| &services["a"]["template"]["init_containers"][index]);
    assert_eq!(first["name"], "pre-start-1");
    assert_eq!(first["spec"]["image"], "i");
    assert_eq!(first["spec"]["command"], json!(["migrate", "up"]));
    assert_eq!(first["spec"]["environment"], json!({"A": "1", "B": "hook"}));
    assert_eq!(first["spec"]["user"], Value::Null);
    assert_eq!(second["spec"]["image"], "tools");
    assert_eq!(
        second["joins"],
        json!([{"source": {"container": "a"}, "kind": "volumes"}])
    );
    assert_eq!(
        (&first["runs_once"], &second["runs_once"]),
        (&json!(true), &Value::Null)
    );
    assert!(diagnostics.is_empty(), "{diagnostics:?}");
}

#[test]
fn the_api_socket_is_a_mount_that_others_inherit() {
    let (services, diagnostics) =
        load("services: {a: {image: i, use_api_socket: true}, b: {image: i, volumes_from: [a]}}");
    assert_eq!(diagnostics, [""; 0]);
    for name in ["a", "b"] {
        let mount = &services[name]["template"]["containers"][0]["spec"]["mounts"][0];
        assert_eq!([&mount["source"], &mount["target"]], ["/var/run/docker.sock"; 2]);
    }
}

#[test]
fn volumes_from_is_transitive_and_own_mounts_win() {
    let (services, diagnostics) = load(
        "services:
  store: {image: i, container_name: box, volumes: ['data:/data', '/srv/x:/x', /anonymous], tmpfs: /tmp}
  middle: {image: i, volumes_from: ['container:box:ro']}
  last: {image: i, volumes_from: [middle], volumes: ['/srv/y:/x']}
volumes: {data: {}}",
    );
    assert_eq!(diagnostics, [""; 0]);
    let last = &services["last"]["template"]["containers"][0];
    let mounts = last["spec"]["mounts"].as_array().expect("mounts").iter();
    let mounts: Vec<Value> = mounts
        .map(|mount| json!([mount["target"], mount["read_only"]]))
        .collect();
    assert_eq!(mounts, [json!(["/x", false]), json!(["/data", true])]);
    let join =
        |name: &str, kind: &str| json!({"source": {"service": {"service": name, "container": name}}, "kind": kind});
    assert_eq!(
        last["joins"],
        json!([join("store", "read_only_volumes"), join("middle", "volumes")])
    );
    assert_eq!(
        services["middle"]["depends_on"]["store"]["condition"],
        "service_started"
    );
}

#[test]
fn a_container_name_means_its_service_and_any_other_a_standalone_container() {
    let (services, diagnostics) = load(
        "services:
  vpn: {image: i, container_name: tunnel}
  app: {image: i, network_mode: 'container:tunnel', pid: 'service:vpn', pre_start: [{command: x}]}
  other: {image: i, network_mode: 'container:elsewhere'}",
    );
    let template = &services["vpn"]["template"];
    assert_eq!(
        template["containers"][1]["joins"],
        json!([{"source": {"container": "vpn"}, "kind": "pid"}]),
        "{diagnostics:?}"
    );
    assert_eq!(template["init_containers"][0]["joins"][0]["source"]["container"], "app");
    assert_eq!(services["other"]["networks"], json!({}));
    let joins = &services["other"]["template"]["containers"][0]["joins"];
    assert_eq!(
        *joins,
        json!([{"source": {"standalone": "elsewhere"}, "kind": "network"}])
    );
}

#[test]
fn an_image_mount_may_name_a_built_service() {
    let (services, _) = load(
        "name: shop
services:
  assets: {build: .}
  web: {image: i, volumes: [{type: image, source: assets, target: /www, image: {subpath: /public}}]}",
    );
    assert_eq!(
        services["web"]["template"]["containers"][0]["spec"]["image_mounts"],
        json!([{"image": "shop-assets", "target": "/www", "subpath": "public"}])
    );
}

#[test]
fn pull_refresh_after_is_the_period_of_the_refresh_policy() {
    let loaded = load_texts(&["services: {a: {image: i, pull_policy: refresh, pull_refresh_after: 1d}}"]);
    let policies: Vec<PullPolicy> = loaded.images.values().map(|source| source.policy).collect();
    assert_eq!(policies, [PullPolicy::Every(DurationMs::secs(86_400))]);
}

#[test]
fn invalid_references_are_located() {
    for (keys, expected) in [
        ("volumes_from: [nobody]", "volumes_from[0]: service 'nobody' not found"),
        ("volumes_from: ['b:rx']", "volumes_from[0]: invalid access mode 'rx'"),
        ("ipc: 'container:'", "ipc: the container's name is empty"),
        (
            "network_mode: 'container:x', ports: ['80']",
            "network_mode: service 'a' cannot have ports",
        ),
        (
            "volumes: [{type: image, target: /x}]",
            "volumes[0]: 'source' is required",
        ),
    ] {
        let (services, diagnostics) = load(&format!("services: {{a: {{image: i, {keys}}}, b: {{image: i}}}}"));
        assert!(
            services.is_null() && diagnostics.iter().any(|diagnostic| diagnostic.contains(expected)),
            "{keys}: {diagnostics:?}"
        );
    }
}

#[test]
fn inherited_mounts_are_bounded() {
    let mounts: Vec<String> = (0..300).map(|index| format!("/srv/{index}:/m{index}")).collect();
    let heirs = (0..300).map(|index| format!("h{index}: {{image: i, volumes_from: [a]}}"));
    let mounts = mounts.join(",");
    let heirs = heirs.collect::<Vec<_>>().join(",");
    let (services, diagnostics) = load(&format!("services: {{a: {{image: i, volumes: [{mounts}]}}, {heirs}}}"));
    let is_reported = diagnostics
        .iter()
        .any(|diagnostic| diagnostic.contains("'volumes_from' inherits exceed"));
    assert!(services.is_null() && is_reported, "{diagnostics:?}");
}

#[test]
fn a_container_name_of_two_services_cannot_be_joined() {
    let (services, diagnostics) = load(
        "services:
  a: {image: i, container_name: box}
  b: {image: i, container_name: box}
  c: {image: i, volumes_from: ['container:box']}",
    );
    let is_reported = diagnostics
        .iter()
        .any(|diagnostic| diagnostic.contains("'a' and 'b' both have"));
    assert!(services.is_null() && is_reported, "{diagnostics:?}");
}

#[test]
fn settings_without_effect_produce_one_warning() {
    for (keys, expected) in [
        ("volumes_from: ['b:ro,z']", "SELinux"),
        ("network_mode: host, container_name: box", "'box' will not resolve"),
        ("network_mode: host, links: ['b:c']", "only orders the start"),
        (
            "develop: {watch: [{action: restart, path: ., target: /a}]}",
            "'target' has no effect",
        ),
        (
            "develop: {watch: [{action: restart, path: ., exec: {command: x}}]}",
            "'exec' has no effect",
        ),
    ] {
        let (services, diagnostics) = load(&format!("services: {{a: {{image: i, {keys}}}, b: {{image: i}}}}"));
        let is_reported = matches!(&diagnostics[..], [diagnostic] if diagnostic.contains(expected));
        assert!(!services.is_null() && is_reported, "{keys}: {diagnostics:?}");
    }
}
