//! Tests of the container endpoints against a fake node.

use gantry_model::container::{Container, NetworkMode, RunSpec};
use gantry_model::spec::{HealthTest, MountKind, SwapLimit};
use gantry_model::{ApiError, Cause, EngineEvent, MilliCpu, ReplicaId, Subject, Timestamp};
use gantry_proto::{Convert, api};
use serde_json::{Value, json};

use super::spec::{Creation, convert};
use crate::error::Result;
use crate::render;
use crate::testing::FakeApi;

const ID: ReplicaId = ReplicaId(0x0123_4567_89ab_cdef);

fn creation(mut body: Value) -> Result<Creation> {
    body["Image"] = json!("busybox");
    convert(body.as_object().unwrap().clone())
}

fn container(body: Value) -> Container {
    Container::new(ID, "web".into(), "alpha".into(), creation(body).unwrap().spec)
}

fn reply(found: &Container) -> std::result::Result<Vec<api::StandaloneContainer>, ApiError> {
    Ok(vec![found.to_proto()])
}

#[test]
fn zero_values_set_nothing() {
    let created = creation(json!({
        "Hostname": "", "User": "", "Env": null, "Cmd": [], "Entrypoint": null, "Labels": {}, "MacAddress": "", "Healthcheck": null,
        "HostConfig": {
            "NetworkMode": "default", "Memory": 0, "MemorySwappiness": -1, "PidsLimit": 0, "CgroupParent": "", "ConsoleSize": [0, 0],
            "RestartPolicy": { "Name": "", "MaximumRetryCount": 0 }, "LogConfig": { "Type": "", "Config": {} }, "MaskedPaths": null,
        },
        "NetworkingConfig": { "EndpointsConfig": { "default": { "IPAMConfig": null, "GwPriority": 0 } } },
    }))
    .unwrap();
    let plain = creation(json!({})).unwrap().spec;
    let spec = RunSpec {
        docker_config: plain.docker_config.clone(),
        ..created.spec
    };
    assert_eq!((spec, created.warnings), (plain, Vec::new()));
}

#[test]
fn settings_are_carried_out_and_shown_as_received() {
    let host = json!({
        "Binds": ["/srv:/srv:ro,rslave", "data:/data"], "Tmpfs": { "/run": "size=1m" }, "CapAdd": ["CAP_NET_ADMIN"],
        "Mounts": [{ "Type": "volume", "Source": "cache", "Target": "/cache", "VolumeOptions": { "Labels": { "a": "b" } } }],
        "PortBindings": { "80/tcp": [{ "HostIp": "0.0.0.0", "HostPort": "0" }, { "HostIp": "::", "HostPort": "0" }] },
        "CpuQuota": 25_000, "CpuPeriod": 50_000, "Memory": 1 << 26, "MemorySwap": -1, "NetworkMode": "back",
        "RestartPolicy": { "Name": "on-failure", "MaximumRetryCount": 2 }, "SecurityOpt": ["no-new-privileges:true"],
    });
    let body = json!({
        "cmd": "true", "Env": ["B=1", "A"], "Volumes": { "/data": {}, "/own": {} }, "ExposedPorts": { "90": {} }, "HostConfig": host,
        "Healthcheck": { "Test": ["CMD-SHELL", "true"], "Interval": 1_000_000_000 },
        "NetworkingConfig": { "EndpointsConfig": { "a": { "Aliases": ["www"] }, "back": null } },
    });
    let created = creation(body.clone()).unwrap();
    assert_eq!((created.warnings.len(), created.volumes.len()), (0, 1), "{created:?}");
    let spec = &created.spec;
    spec.validate().unwrap();
    let targets: Vec<&str> = spec
        .container
        .mounts
        .iter()
        .map(|mount| mount.target.as_str())
        .collect();
    assert_eq!(targets, ["/srv", "/data", "/cache", "/run", "/own"]);
    assert!(matches!(
        spec.container.mounts[4].kind,
        MountKind::Volume { node_name: None, .. }
    ));
    assert_eq!((spec.ports.len(), spec.ports[0].published), (1, None));
    assert_eq!(spec.resources.cpu_limit, Some(MilliCpu(500)));
    assert_eq!(spec.resources.memory_swap_limit, Some(SwapLimit::Unlimited));
    assert_eq!(
        spec.container.healthcheck.as_ref().unwrap().test,
        HealthTest::Shell("true".into())
    );
    assert_eq!(
        (spec.network.name().as_str(), spec.network.memberships().len()),
        ("back", 2)
    );
    assert!(spec.container.no_new_privileges && spec.container.cap_add == ["NET_ADMIN"]);

    let mut found = container(body.clone());
    found.image.environment = vec!["PATH=/bin".into(), "A=1".into()];
    let shown = render::inspect(&found);
    for (key, value) in host.as_object().unwrap() {
        assert_eq!(&shown["HostConfig"][key], value, "{key}");
    }
    let config = &shown["Config"];
    assert_eq!(config["Hostname"], "0123456789ab");
    assert_eq!(config["Env"], json!(["B=1", "A", "PATH=/bin"]));
    assert_eq!(
        (&config["Cmd"], &config["Healthcheck"]),
        (&json!(["true"]), &body["Healthcheck"])
    );
    assert_eq!(config["ExposedPorts"], json!({ "80/tcp": {}, "90/tcp": {} }));
    assert_eq!(shown["Mounts"][0]["Mode"], "ro,rslave");
    found.spec.resources.cpu_limit = Some(MilliCpu(1000));
    let updated = &render::inspect(&found)["HostConfig"];
    assert_eq!(
        (&updated["NanoCpus"], &updated["CpuQuota"]),
        (&json!(1_000_000_000), &json!(0))
    );
}

#[test]
fn what_is_not_carried_out_is_a_warning_or_an_error() {
    let warned = creation(json!({ "Shell": ["sh"], "HostConfig": { "Future": { "On": true } } }));
    let expected = [
        "HostConfig.Future: not supported, so it cannot take effect",
        "Shell: not supported, so it cannot take effect",
    ];
    assert_eq!(warned.unwrap().warnings, expected);
    for host in [
        json!({ "Runtime": "runsc" }),
        json!({ "VolumeDriver": "nfs" }),
        json!({ "MaskedPaths": ["/proc/version"] }),
        json!({ "Binds": ["./here:/there"] }),
        json!({ "SecurityOpt": ["seccomp=/etc/passwd"] }),
        json!({ "Memory": "much" }),
        json!({ "LogConfig": { "Type": "gelf" } }),
        json!({ "RestartPolicy": { "Name": "always", "MaximumRetryCount": 1 } }),
        json!({ "Mounts": [{ "Type": "bind", "Source": "/", "Target": "/host", "BindOptions": { "NonRecursive": true } }] }),
    ] {
        let error = creation(json!({ "HostConfig": host })).unwrap_err();
        assert_eq!(error.status, 400, "{host}");
    }
}

#[test]
fn endpoints_replace_only_the_default_network() {
    let network = |mode: &str, endpoints: Value| {
        let body =
            json!({ "HostConfig": { "NetworkMode": mode }, "NetworkingConfig": { "EndpointsConfig": endpoints } });
        creation(body).map(|created| created.spec.network).ok()
    };
    assert_eq!(network("default", json!({ "back": {} })).unwrap().name(), "back");
    assert_eq!(network("front", json!({ "back": {} })).unwrap().memberships().len(), 2);
    assert_eq!(network("host", json!({ "host": {} })), Some(NetworkMode::Host));
    assert_eq!(network("none", json!({})), Some(NetworkMode::Own(Vec::new())));
    assert_eq!(
        network("container:db", json!(null)),
        Some(NetworkMode::Container("db".into()))
    );
    assert_eq!(network("none", json!({ "back": {} })), None);
}

#[tokio::test]
async fn errors_have_the_status_and_the_words_that_clients_expect() {
    let api = FakeApi::default()
        .on("InspectContainer", |_: api::ContainerRequest| {
            reply(&container(json!({})))
        })
        .on(
            "CreateContainer",
            |request: api::CreateContainerRequest| match request.spec.unwrap().name {
                Some(_) => Err(ApiError::conflict("container", "is taken").caused_by(Cause::Taken)),
                None => Err::<Vec<api::StandaloneContainer>, _>(ApiError::not_found("image", "not found")),
            },
        )
        .on("StartContainer", |request: api::ContainerRequest| {
            match request.container.as_str() {
                "broken" => Err(ApiError::invalid("container", "failed").caused_by(Cause::StartFailed(127))),
                "gone" => Err(ApiError::not_found("container", "not found")),
                name => reply(&Container {
                    unchanged: name == "running",
                    ..container(json!({}))
                }),
            }
        });
    let conflict = format!("\"/web\" is already in use by container \"{}\"", ID.to_hex());
    for (line, status, words) in [
        ("POST /containers/create", 404, "No such image: busybox:latest"),
        ("POST /containers/create?name=/web", 409, &conflict),
        ("POST /containers/broken/start", 400, "executable file not found"),
        ("POST /containers/gone/start", 404, "No such container: gone"),
        ("POST /containers/running/start", 304, ""),
        ("POST /containers/created/start", 204, ""),
        ("POST /containers/web/wait?condition=never", 400, "invalid condition"),
        (
            "POST /containers/prune?filters=%7B%22name%22:[%22x%22]%7D",
            400,
            "invalid filter",
        ),
    ] {
        let (actual, body) = api.send(line, r#"{"Image":"busybox"}"#).await;
        assert_eq!(actual, status, "{line}: {body}");
        assert!(
            body["message"].as_str().unwrap_or_default().contains(words),
            "{line}: {body}"
        );
    }
}

#[tokio::test]
async fn an_update_of_the_period_keeps_the_quota() {
    let found = || container(json!({ "HostConfig": { "CpuQuota": 50_000 } }));
    let api = FakeApi::default()
        .on("InspectContainer", move |_: api::ContainerRequest| reply(&found()))
        .on("UpdateContainer", move |request: api::UpdateContainerRequest| {
            let limits = gantry_model::spec::Resources::from_proto(request.resources).unwrap();
            assert_eq!((limits.cpu_limit, limits.memory_limit), (Some(MilliCpu(250)), None));
            reply(&found())
        });
    let updated = api
        .send("POST /containers/web/update", r#"{"CpuPeriod":200000,"Memory":0}"#)
        .await;
    assert_eq!(updated, (200, json!({ "Warnings": null })));
}

#[test]
fn an_event_has_the_current_and_the_legacy_fields() {
    let event = EngineEvent {
        at: Timestamp(1500),
        node: "alpha".into(),
        subject: Subject::Container,
        action: "die".into(),
        id: ID.to_string(),
        attributes: [("image".to_string(), "busybox".to_string())].into(),
    };
    let expected = json!({
        "Type": "container", "Action": "die", "Actor": { "ID": ID.to_hex(), "Attributes": { "image": "busybox" } }, "scope": "local",
        "time": 1, "timeNano": 1_500_000_000, "status": "die", "id": ID.to_hex(), "from": "busybox",
    });
    assert_eq!(render::event(&event), expected);
}
