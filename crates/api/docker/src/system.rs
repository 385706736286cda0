//! The endpoints that describe the daemon.

use axum::response::{IntoResponse, Response};
use gantry_env::{Env, System};
use gantry_model::container::ContainerStatus;
use gantry_proto::api::{Empty, EngineInfo};
use serde_json::{Value, json};

use crate::backend::Scope;
use crate::endpoint::{Endpoint, endpoints};
use crate::error::Result;
use crate::request::{Request, VERSION_MAX, VERSION_MIN};
use crate::{render, response, scoped};

pub(crate) const ENDPOINTS: &[Endpoint] = endpoints! {
    Both "GET /_ping" => ping,
    Both "HEAD /_ping" => ping,
    Both "GET /version" => version,
    Both "GET /info" => info,
    Node "GET /plugins" => plugins,
};

/// The release of Docker that has this version of the API. Some clients check for a minimum.
const DOCKER_RELEASE: &str = "28.0.4";

async fn ping(request: Request) -> Result<Response> {
    let swarm = match request.backend.scope {
        Scope::Node => "inactive",
        Scope::Namespace(_) => "active/manager",
    };
    let headers = [
        ("builder-version", "2"),
        ("cache-control", "no-cache, no-store, must-revalidate"),
        ("pragma", "no-cache"),
        ("swarm", swarm),
    ];
    Ok((headers, "OK").into_response())
}

/// Gantry has no plugins.
async fn plugins(request: Request) -> Result<Response> {
    request.query.filters(&["capability", "enabled"])?;
    Ok(response::json(&json!([])))
}

async fn version(request: Request) -> Result<Response> {
    let engine = describe(&request).await?;
    let mut body = json!({
        "ApiVersion": format!("1.{VERSION_MAX}"), "MinAPIVersion": format!("1.{VERSION_MIN}"), "Os": "linux", "Arch": engine.arch,
        "KernelVersion": engine.kernel, "GitCommit": "", "GoVersion": "", "BuildTime": "",
    });
    let mut details = body.clone();
    details["Experimental"] = "false".into();
    body["Version"] = release(&engine).into();
    body["Platform"] = json!({"Name": format!("Gantry {}", engine.version)});
    body["Components"] = json!([{"Name": "Engine", "Version": release(&engine), "Details": details}]);
    Ok(response::json(&body))
}

async fn info(request: Request) -> Result<Response> {
    let mut engine = describe(&request).await?;
    if request.backend.scope != Scope::Node {
        count_replicas(&request, &mut engine).await?;
    }
    let now = jiff::Timestamp::from_millisecond(engine.now_ms.cast_signed()).unwrap_or_default();
    let containers = engine.running + engine.paused + engine.stopped;
    let mut body = json!({
        "ID": engine.node_id, "Name": engine.node, "ServerVersion": release(&engine), "SystemTime": now.to_string(),
        "OSType": "linux", "OperatingSystem": engine.os_name, "OSVersion": engine.os_version, "KernelVersion": engine.kernel,
        "Architecture": render::machine(&engine.arch), "NCPU": engine.cpus, "MemTotal": engine.memory_bytes, "DockerRootDir": engine.data_dir,
        "Containers": containers, "ContainersRunning": engine.running, "ContainersPaused": engine.paused,
        "ContainersStopped": engine.stopped, "Images": engine.images,
        "CgroupVersion": if engine.has_cgroup_v2 { "2" } else { "1" }, "OomKillDisable": !engine.has_cgroup_v2,
        "Swarm": swarm(&request.backend.scope),
    });
    for (name, value) in features() {
        body[name] = value;
    }
    Ok(response::json(&body))
}

/// Returns the fields of `/info` that are the same on every node.
fn features() -> impl Iterator<Item = (&'static str, Value)> {
    let enabled = [
        "MemoryLimit",
        "SwapLimit",
        "CpuCfsPeriod",
        "CpuCfsQuota",
        "CPUShares",
        "CPUSet",
        "PidsLimit",
        "IPv4Forwarding",
        "LiveRestoreEnabled",
    ];
    let plugins = json!({
        "Volume": ["local"], "Network": ["bridge", "host", "null", "overlay"], "Authorization": null,
        "Log": ["journald", "json-file", "local", "syslog"],
    });
    let hub = json!({"Name": "docker.io", "Mirrors": [], "Secure": true, "Official": true});
    let others = [
        ("Debug", json!(false)),
        ("ExperimentalBuild", json!(false)),
        ("Driver", json!("overlay2")),
        ("DriverStatus", json!([])),
        ("CgroupDriver", json!("cgroupfs")),
        ("LoggingDriver", json!("json-file")),
        ("Plugins", plugins),
        ("DefaultRuntime", json!("runc")),
        ("Runtimes", json!({"runc": {"path": "gantry"}})),
        ("SecurityOptions", json!(["name=seccomp,profile=builtin"])),
        ("IndexServerAddress", json!("https://index.docker.io/v1/")),
        (
            "RegistryConfig",
            json!({"IndexConfigs": {"docker.io": hub}, "InsecureRegistryCIDRs": [], "Mirrors": []}),
        ),
        ("Labels", json!([])),
        ("Warnings", Value::Null),
    ];
    enabled.into_iter().map(|name| (name, json!(true))).chain(others)
}

fn swarm(scope: &Scope) -> Value {
    let is_active = *scope != Scope::Node;
    json!({
        "NodeID": "", "NodeAddr": "", "LocalNodeState": if is_active { "active" } else { "inactive" }, "ControlAvailable": is_active,
        "Error": "", "RemoteManagers": null,
    })
}

fn release(engine: &EngineInfo) -> String {
    format!("{DOCKER_RELEASE}+gantry.{}", engine.version)
}

/// A namespace has no machine, and its identity may not call a node.
async fn describe(request: &Request) -> Result<EngineInfo> {
    let Scope::Namespace(namespace) = &request.backend.scope else {
        return Ok(request.engine().describe_engine(Empty {}).await?.into_inner());
    };
    Ok(EngineInfo {
        node_id: namespace.to_string(),
        node: namespace.to_string(),
        version: env!("CARGO_PKG_VERSION").to_string(),
        arch: gantry_image_spec::host_architecture().to_string(),
        os_name: "Gantry".to_string(),
        has_cgroup_v2: true,
        now_ms: System.now().millis(),
        ..EngineInfo::default()
    })
}

/// Adds a namespace's containers. Dashboards divide by the CPUs and the memory, so they get those that the container itself sees.
async fn count_replicas(request: &Request, engine: &mut EngineInfo) -> Result<()> {
    for container in scoped::containers(&request.backend).await? {
        match container.state.status {
            ContainerStatus::Running => engine.running += 1,
            ContainerStatus::Paused => engine.paused += 1,
            ContainerStatus::Created
            | ContainerStatus::Restarting
            | ContainerStatus::Exited
            | ContainerStatus::Removing => engine.stopped += 1,
        }
    }
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    engine.cpus = u32::try_from(cpus).unwrap_or(u32::MAX);
    // Its first line is `MemTotal: N kB`.
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib = meminfo
        .split_whitespace()
        .nth(1)
        .and_then(|number| number.parse::<u64>().ok());
    engine.memory_bytes = kib.unwrap_or(0) << 10;
    Ok(())
}

#[cfg(test)]
mod tests {
    use bollard_stubs::models::{SystemInfo, SystemVersion};

    use super::*;
    use crate::testing::{FakeApi, send};

    #[tokio::test]
    async fn a_node_is_described_in_the_types_of_the_api() {
        let engine = EngineInfo {
            version: "0.1.0".into(),
            arch: "arm64".into(),
            running: 1,
            stopped: 2,
            ..EngineInfo::default()
        };
        let api = FakeApi::default().on("DescribeEngine", move |_: Empty| Ok(vec![engine.clone()]));
        let version: SystemVersion = serde_json::from_value(api.send("GET /version", "").await.1).unwrap();
        assert_eq!(version.api_version.as_deref(), Some("1.48"));
        assert_eq!(version.version.as_deref(), Some("28.0.4+gantry.0.1.0"));
        let info: SystemInfo = serde_json::from_value(api.send("GET /v1.24/info", "").await.1).unwrap();
        assert_eq!(
            (info.containers, info.architecture.as_deref()),
            (Some(3), Some("aarch64"))
        );
    }

    #[tokio::test]
    async fn the_version_of_a_namespace_needs_no_call() {
        let backend = FakeApi::default().backend(Scope::Namespace("shop".parse().unwrap()));
        assert_eq!(send(backend, "GET /version", "").await.1["ApiVersion"], "1.48");
    }
}
