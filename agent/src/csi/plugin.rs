//! A driver that has registered on this node, and the connections to it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gantry_model::csi::{CsiAccessMode, CsiNodeDriver, CsiVolume};
use gantry_proto::csi::node_client::NodeClient;
use gantry_proto::csi::{Empty, EnumValue, MountVolume, VolumeCapability};
use serde::{Deserialize, Serialize};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

/// The kubelet's deadline for a call.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The capabilities of a node service, with their numbers in the specification.
#[derive(Clone, Copy)]
pub(crate) enum Capability {
    Stage = 1,
    Stats = 2,
    Expand = 3,
    SingleNodeModes = 5,
    MountGroup = 6,
}

/// The access modes, with their numbers in the specification.
enum AccessMode {
    SingleNodeWriter = 1,
    MultiNodeReaderOnly = 3,
    MultiNodeMultiWriter = 5,
    SingleNodeSingleWriter = 6,
    SingleNodeMultiWriter = 7,
}

/// What a driver has answered when it registered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Plugin {
    pub(crate) name: String,
    /// The socket of its node service.
    pub(crate) endpoint: PathBuf,
    pub(crate) info: CsiNodeDriver,
    pub(crate) capabilities: BTreeSet<i32>,
}

impl Plugin {
    pub(crate) fn has(&self, capability: Capability) -> bool {
        self.capabilities.contains(&(capability as i32))
    }

    /// Connects for one call, so that a restart of the driver leaves nothing stale.
    pub(crate) async fn client(&self) -> Result<NodeClient<Channel>, Status> {
        connect(&self.endpoint).await.map(NodeClient::new)
    }

    /// Describes to the driver how a volume is used.
    pub(crate) fn volume_capability(&self, volume: &CsiVolume, fs_group: Option<u32>) -> VolumeCapability {
        let mode = match (volume.access_mode, self.has(Capability::SingleNodeModes)) {
            (CsiAccessMode::SingleNode | CsiAccessMode::SingleReplica, false) => AccessMode::SingleNodeWriter,
            (CsiAccessMode::SingleNode, true) => AccessMode::SingleNodeMultiWriter,
            (CsiAccessMode::SingleReplica, true) => AccessMode::SingleNodeSingleWriter,
            (CsiAccessMode::MultiNodeReader, _) => AccessMode::MultiNodeReaderOnly,
            (CsiAccessMode::MultiNodeWriter, _) => AccessMode::MultiNodeMultiWriter,
        };
        let group = fs_group.filter(|_| self.has(Capability::MountGroup));
        VolumeCapability {
            block: volume.is_block.then_some(Empty {}),
            mount: (!volume.is_block).then(|| MountVolume {
                fs_type: volume.fs_type.clone(),
                mount_flags: volume.mount_options.clone(),
                volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
            }),
            access_mode: Some(EnumValue { value: mode as i32 }),
        }
    }
}

pub(crate) async fn connect(socket: &Path) -> Result<Channel, Status> {
    let socket = socket.display().to_string();
    let unreachable = |_: tonic::transport::Error| {
        Status::unavailable(format!(
            "failed to connect to {socket}: check that the driver's pod is running"
        ))
    };
    let endpoint = Endpoint::from_shared(format!("unix://{socket}")).map_err(unreachable)?;
    endpoint.connect().await.map_err(unreachable)
}

/// Returns a request that carries its deadline to the driver.
pub(crate) fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

pub(crate) async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let outcome = tokio::time::timeout(limit, call).await;
    outcome.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(format!(
            "no response in {} s",
            limit.as_secs()
        )))
    })
}

pub(crate) fn describe(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}
