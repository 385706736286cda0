//! Describes the machine for `docker info`.

use std::sync::Arc;

use gantry_model::container::ContainerStatus;
use gantry_proto::api::EngineInfo;

use crate::grpc::NodeService;
use crate::host::{blocking, capacity};

pub(super) async fn describe(service: &NodeService) -> EngineInfo {
    let context = service.engine.context();
    let (_, cgroups, _) = service.standalone.launcher();
    let socket = context.docker.path.as_ref().map(|path| path.display().to_string());
    let mut info = EngineInfo {
        node_id: service.diagnostics.node.to_string(),
        node: service.node.clone(),
        version: env!("CARGO_PKG_VERSION").to_string(),
        arch: gantry_image_spec::host_architecture().to_string(),
        kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
        has_cgroup_v2: cgroups.has_memory_v2(),
        data_dir: service.diagnostics.data_dir.display().to_string(),
        docker_socket: socket.unwrap_or_default(),
        now_ms: service.shared.clock.now().millis(),
        ..EngineInfo::default()
    };
    for record in service.engine.records() {
        match record.lifecycle.state.status {
            ContainerStatus::Running => info.running += 1,
            ContainerStatus::Paused => info.paused += 1,
            ContainerStatus::Created
            | ContainerStatus::Restarting
            | ContainerStatus::Exited
            | ContainerStatus::Removing => info.stopped += 1,
        }
    }
    let store = Arc::clone(service.images.store());
    blocking(move || {
        let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
        let cpus = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
        EngineInfo {
            os_name: release_value(&release, "PRETTY_NAME="),
            os_version: release_value(&release, "VERSION_ID="),
            cpus: u32::try_from(cpus).unwrap_or(u32::MAX),
            memory_bytes: capacity::memory().map_or(0, |size| size.0),
            images: store.list().len() as u64,
            ..info
        }
    })
    .await
}

fn release_value(release: &str, key: &str) -> String {
    let value = release.lines().find_map(|line| line.strip_prefix(key));
    value.unwrap_or_default().trim_matches(['"', '\'']).to_string()
}
