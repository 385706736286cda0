//! Init containers and sidecars.

use gantry_model::{ByteSize, DurationMs, MilliCpu};
use serde_json::json;

use super::common::{line, load_texts};

const MANIFEST: &str = r#"
services:
  web:
    image: web:v1
    hostname: "web-{{.Task.Slot}}"
    deploy: {resources: {reservations: {cpus: '0.5', memory: 100m}}}
    x-gantry:
      init:
        migrate: {image: web:v1, command: [migrate, up], environment: {URL: db}, mem_reservation: 300m}
        fetch: {image: tools:v1}
      sidecars:
        proxy:
          image: proxy:v1
          healthcheck: {test: [CMD, proxy, ping], interval: 2s}
          secrets: [key]
          volumes: [data:/data]
          deploy: {resources: {reservations: {cpus: '0.25', memory: 50m}}}
secrets: {key: {environment: API_TOKEN}}
volumes: {data: }
"#;

#[test]
fn auxiliary_containers_use_service_syntax() {
    let loaded = load_texts(&[MANIFEST]);
    assert!(!loaded.has_errors(), "{:?}", loaded.diagnostics);
    let application = loaded.application.expect("valid");
    let service = application.services.values().next().expect("one service");
    let shown: Vec<_> = service
        .template
        .init_containers
        .iter()
        .map(|item| (item.name.as_str(), item.sidecar))
        .collect();
    assert_eq!(shown, [("migrate", false), ("fetch", false), ("proxy", true),]);
    let proxy = &service.template.init_containers[2].spec;
    assert_eq!(proxy.hostname, service.template.containers[0].spec.hostname);
    assert_eq!((proxy.secrets.len(), proxy.mounts.len()), (1, 1));
    let check = proxy.healthcheck.as_ref().expect("sidecar has its own health check");
    assert_eq!(check.interval, DurationMs::secs(2));
    assert!(!application.secrets.is_empty(), "the secret's content is included");
    let (cpu, memory) = service.reserved();
    assert_eq!(cpu, MilliCpu(750), "main container plus sidecar");
    assert_eq!(
        memory,
        ByteSize::mib(300),
        "the init container needs more than the other two combined"
    );
}

#[test]
fn invalid_auxiliary_containers_are_rejected() {
    for (text, message) in [
        (
            "sidecars: {p: {image: p, ports: ['80']}}",
            "x-gantry.sidecars.p.ports: 'ports' is not supported yet (all containers of a replica share its \
             network: publish the port on the service)",
        ),
        ("init: {p: {}}", "x-gantry.init.p: 'image' is missing"),
        (
            "init: {p: {image: p, healthcheck: {test: 'true'}}}",
            "x-gantry.init.p.healthcheck: an init container cannot have a health check: its exit code determines success",
        ),
        (
            "init: {p: {image: p}}, sidecars: {p: {image: p}}",
            "x-gantry.sidecars.p: duplicate container name 'p'",
        ),
        (
            "sidecars: {p: {image: p, deploy: {replicas: 2}}}",
            "x-gantry.sidecars.p.deploy.replicas: unknown key 'replicas' (valid keys: resources)",
        ),
        (
            "probes: {readiness: {tcp: {port: 80}, exec: ['true']}}",
            "x-gantry.probes.readiness: expected exactly one of exec, http, tcp, grpc",
        ),
        (
            "probes: {readiness: {http: {port: 80, address: db}}}",
            "x-gantry.probes.readiness.http.address: unknown key 'address' (valid keys: port, path, tls, headers)",
        ),
        (
            "probes: {liveness: {tcp: {port: 80}, success_threshold: 2}}",
            "x-gantry.probes.liveness.success_threshold: must be 1, except in a readiness probe",
        ),
        (
            "init: {p: {image: p, probes: {startup: {tcp: {port: 80}}}}}",
            "x-gantry.init.p.probes: an init container cannot have probes: its exit code determines success",
        ),
        (
            "sidecars: {p: {image: p, healthcheck: {test: 'true'}, probes: {startup: {tcp: {port: 80}}}}}",
            "x-gantry.sidecars.p.probes: a container cannot have both probes and a health check (replace the health \
             check with a readiness and a liveness probe)",
        ),
        (
            "shared_mounts: ['cache:/cache']",
            "x-gantry.shared_mounts[0]: shared volume 'cache' is not declared",
        ),
        (
            "sidecars: {p: text}",
            "x-gantry.sidecars.p: expected a mapping, found a scalar",
        ),
    ] {
        let loaded = load_texts(&[&format!("services:\n  a:\n    image: i\n    x-gantry: {{{text}}}\n")]);
        let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
        assert!(lines.len() == 1 && lines[0].ends_with(message), "{text}: {lines:?}");
    }
}

#[test]
fn probes_hooks_and_shared_volumes_are_read() {
    let loaded = load_texts(&[r#"
services:
  web:
    image: web:v1
    post_start: [{command: "warm --all", user: root, environment: [A=1]}]
    pre_stop: [{x-gantry: {sleep: 2s}}, {x-gantry: {http: {port: 80, path: /quit}}}]
    x-gantry:
      probes:
        readiness: {http: {port: 80}, period: 2s}
      shared_volumes: {cache: {memory: true, size: 8m}, logs: }
      shared_mounts: ["logs:/var/log"]
      sidecars:
        ship: {image: ship:v1, shared_mounts: ["logs:/in:ro"], probes: {liveness: {grpc: {port: 9000}}}}
"#]);
    assert!(!loaded.has_errors(), "{:?}", loaded.diagnostics);
    let application = loaded.application.expect("valid");
    let template = serde_json::to_value(&application.services["web"].template).expect("JSON");
    let web = &template["containers"][0];
    let ship = &template["init_containers"][0];
    assert_eq!(
        web["hooks"],
        json!({
            "post_start": [{ "exec": { "command": ["warm", "--all"], "user": { "user": "root" }, "environment": { "A": "1" } } }],
            "pre_stop": [{ "sleep": 2000 }, { "http": { "port": 80, "path": "/quit" } }],
        })
    );
    assert_eq!(
        web["probes"]["readiness"],
        json!({
            "action": { "http": { "port": 80, "path": "/" } },
            "initial_delay": 0, "period": 2000, "timeout": 1000, "success_threshold": 1, "failure_threshold": 3,
        })
    );
    assert_eq!(
        ship["probes"]["liveness"]["action"],
        json!({ "grpc": { "port": 9000 } })
    );
    assert_eq!(
        ship["shared_mounts"],
        json!([{ "volume": "logs", "target": "/in", "read_only": true }])
    );
    assert_eq!(
        template["volumes"],
        json!([{ "name": "cache", "memory": true, "size": 8 << 20 }, { "name": "logs" }])
    );
}

const VPN: &str = r#"
services:
  vpn: {image: vpn:v1, hostname: out, ports: ["8080:80"]}
  app:
    build: ./app
    network_mode: "service:vpn"
    depends_on: {vpn: {condition: service_healthy}, db: {condition: service_started}}
    mem_reservation: 10m
  db: {image: db:v1}
  web: {image: web:v1, depends_on: [app]}
"#;

#[test]
fn service_sharing_a_network_becomes_a_colocated_container() {
    let loaded = load_texts(&[VPN]);
    let lines: Vec<String> = loaded.diagnostics.iter().map(line).collect();
    assert_eq!(
        lines,
        [
            "warning 6:19 services.app.network_mode: service 'app' runs as a container in each replica of 'vpn' \
             (view its logs with `gantry logs vpn --container app`)"
        ]
    );
    assert!(
        loaded.images.keys().any(|name| name.as_str() == "app"),
        "its image is still built"
    );
    let application = loaded.application.expect("valid");
    let names: Vec<&str> = application.services.keys().map(|name| name.as_str()).collect();
    assert_eq!(names, ["db", "vpn", "web"]);
    let service = |name: &str| {
        application
            .services
            .iter()
            .find(|(other, _)| other.as_str() == name)
            .expect("service exists")
            .1
    };
    let vpn = service("vpn");
    let [_, app] = vpn.template.containers.as_slice() else {
        panic!("{:?}", vpn.template)
    };
    assert_eq!(
        (app.name.as_str(), app.start_after.clone()),
        ("app", "vpn".parse().ok())
    );
    assert_eq!(app.spec.hostname.as_deref(), Some("out"));
    assert_eq!(app.restart_condition, Some(gantry_model::spec::RestartCondition::None));
    assert!(!app.starts_before_ready);
    assert_eq!(vpn.reserved().1, ByteSize::mib(10));
    let dependencies = |name: &str| {
        service(name)
            .depends_on
            .keys()
            .map(|name| name.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        dependencies("vpn"),
        ["db"],
        "the replica inherits the dependencies of its co-located container"
    );
    assert_eq!(dependencies("web"), ["vpn"]);
}

#[test]
fn shared_network_rejects_unknown_host_ports_and_scale() {
    for (fields, message) in [
        (
            "network_mode: 'service:x'",
            "no active service 'x' with its own network",
        ),
        (
            "network_mode: 'service:b', ports: ['80']",
            "service 'a' cannot have ports because it shares the network of 'b'",
        ),
        (
            "network_mode: 'service:b', scale: 2",
            "service 'a' always has the same number of replicas as 'b'",
        ),
    ] {
        let text = format!("services:\n  a: {{image: i, {fields}}}\n  b: {{image: i}}\n");
        let loaded = load_texts(&[&text]);
        let found = loaded.diagnostics.iter().any(|item| item.message == message);
        assert!(loaded.has_errors() && found, "{text}: {:?}", loaded.diagnostics);
    }
}
