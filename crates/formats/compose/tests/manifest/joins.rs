//! `pre_start`, `volumes_from`, shared namespaces, image mounts and `pull_refresh_after`.

use gantry_model::DurationMs;
use gantry_model::container::PullPolicy;
use serde_json::{Value, json};

use super::common::{line, load_texts, model, options};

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
    assert_eq!(
        first["spec"]["user"],
        services["a"]["template"]["containers"][0]["spec"]["user"]
    );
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

const STEP: &str = "services:
  a:
    build: .
    command: serve
    entrypoint: [tini]
    user: web
    read_only: true
    memswap_limit: 128m
    deploy: {resources: {limits: {memory: 64m}}}
    cap_add: [CHOWN]
    cap_drop: [ALL]
    healthcheck: {test: ok}
    volumes: ['data:/data:ro', /cache]
    pre_start:
      - {read_only: false, cap_add: [KILL], volumes: ['data:/data', 'seed:/seed'], secrets: [token]}
volumes: {data: , seed: }
secrets: {token: {environment: API_TOKEN}}";

#[test]
fn a_step_is_merged_over_the_container_of_its_service() {
    let (services, diagnostics) = load(STEP);
    assert_eq!(diagnostics, [""; 0]);
    let main = &services["a"]["template"]["containers"][0];
    let step = &services["a"]["template"]["init_containers"][0];
    assert_eq!(step["resources"], main["resources"]);
    let spec = &step["spec"];
    for key in ["image", "entrypoint", "user", "cap_drop"] {
        assert!(!spec[key].is_null() && spec[key] == main["spec"][key], "{key}: {spec}");
    }
    assert!(spec["command"].is_null() && spec["healthcheck"].is_null() && spec["read_only"] != true);
    assert_eq!(spec["cap_add"], json!(["CHOWN", "KILL"]));
    let mounts = spec["mounts"].as_array().expect("mounts").iter();
    let mounts = Value::from_iter(mounts.map(|mount| json!([mount["target"], mount["read_only"]])));
    assert_eq!(mounts, json!([["/data", false], ["/seed", false]]));
    assert_eq!(spec["secrets"][0]["source"], "token");
}

#[test]
fn the_model_of_a_step_loads_to_the_same_container() {
    let model = model(STEP, &options()).document;
    let step = |text: &str| load(text).0["a"]["template"]["init_containers"][0].clone();
    assert_eq!(step(&model.to_string()), step(STEP), "{model:#}");
}

#[test]
fn the_tags_of_a_step_refer_to_its_service() {
    let text = "services: {a: {image: i, user: web, environment: {A: a}, \
                pre_start: [{user: !reset null, environment: !override {B: b}}]}}";
    let loaded = load_texts(&[text, "services: {a: {environment: {C: c}}}"]);
    let services = json!(loaded.application.expect("valid").services);
    let spec = &services["a"]["template"]["init_containers"][0]["spec"];
    assert_eq!(
        [&spec["user"], &spec["environment"]],
        [&Value::Null, &json!({"B": "b"})]
    );
}

#[test]
fn a_step_reports_the_settings_that_it_cannot_have() {
    for (fields, expected) in [
        ("ports: [80]", Some("a pre_start step cannot have 'ports'")),
        ("volume: [/a]", Some("did you mean 'volumes'?")),
        ("network_mode: none", Some("always has the network of its service")),
        ("hostname: other", Some("'hostname' has no effect")),
        ("pid: 'service:b'", Some("'pid' has no effect")),
        ("volumes: !reset []", Some("also has the 'volumes' of its service")),
        ("hostname: own", None),
    ] {
        let (_, diagnostics) = load(&format!(
            "services: {{a: {{image: i, hostname: own, volumes: [/a], pre_start: [{{{fields}}}]}}}}"
        ));
        assert_eq!(diagnostics.len(), expected.iter().len(), "{diagnostics:?}");
        assert!(
            expected.is_none_or(|part| diagnostics[0].contains(part)),
            "{diagnostics:?}"
        );
    }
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
