//! A client for one node's Engine API: the local agent through its socket, or any node through a server.

use std::path::{Path, PathBuf};

use gantry_model::container::Container;
use gantry_model::object::Replica;
use gantry_model::{ApiError, ErrorCode, NodeId};
use gantry_proto::Convert;
use gantry_proto::api::engine_client::EngineClient;
use gantry_proto::api::{self, ContainerRequest};
use gantry_rpc::{Bearer, BearerChannel, WithLimits};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::Streaming;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Endpoint;

use crate::client::{Client, reply_of};
use crate::context::{AGENT_RUN_DIR, Config};

/// The header that selects the node on a server. Agents ignore it.
const NODE_HEADER: &str = "gantry-node";

/// Overrides the path of the local agent's socket.
const SOCKET_VARIABLE: &str = "GANTRY_AGENT_SOCKET";

/// The socket's name in the agent's runtime directory.
pub const AGENT_SOCKET: &str = "agent.sock";

/// The default name of the Docker socket in the agent's runtime directory.
pub const DOCKER_SOCKET: &str = "docker.sock";

/// A connection to a node's Engine API.
pub struct Engine {
    channel: BearerChannel,
    node: Option<MetadataValue<Ascii>>,
    /// Whether the channel leads to the agent on this machine.
    is_local: bool,
}

impl Engine {
    /// Connects to the named node. Without a name, uses the local agent, or else the node that the cluster chooses.
    ///
    /// # Errors
    /// Fails if neither a local agent nor a server is reachable.
    pub async fn open(config: impl Into<Config>, node: Option<&str>) -> Result<Self, ApiError> {
        let config: Config = config.into();
        if node.is_none()
            && let Some(socket) = socket()
        {
            match connect(&socket).await {
                Ok(engine) => return Ok(engine),
                // The socket requires root, which a user who logs in to a node does not need.
                Err(_) if config.is_user() => {}
                Err(error) => return Err(error),
            }
        }
        let header = node.map(|name| {
            name.parse()
                .map_err(|_| ApiError::invalid(format!("node {name}"), "invalid node name"))
        });
        let client = Client::open(config).await.map_err(|error| match node {
            None if error.code != ErrorCode::Denied => no_agent(&error),
            Some(_) | None => error,
        })?;
        let relayed = Self::relayed(&client).await?;
        Ok(Self {
            node: header.transpose()?,
            ..relayed
        })
    }

    /// Connects to the node of a replica, and returns the name under which permissions in its namespace suffice.
    ///
    /// # Errors
    /// Fails if no server is reachable.
    pub async fn of_replica(client: &Client, replica: &Replica) -> Result<(Self, String), ApiError> {
        let mut engine = Self::relayed(client).await?;
        engine.node = replica.node.and_then(|node| node.to_string().parse().ok());
        Ok((engine, format!("{}/{}", replica.namespace, replica.id)))
    }

    /// Connects to the node that the cluster chooses.
    ///
    /// # Errors
    /// Fails if no server is reachable.
    pub async fn relayed(client: &Client) -> Result<Self, ApiError> {
        let channel = client.channel().await?;
        Ok(Self {
            channel,
            node: None,
            is_local: false,
        })
    }

    /// Addresses another node over the connection of [`Self::relayed`].
    #[must_use]
    pub fn on(&self, node: NodeId) -> Self {
        Self {
            channel: self.channel.clone(),
            is_local: false,
            node: node.to_string().parse().ok(),
        }
    }

    /// Connects to the local agent, if one is running and accessible.
    pub async fn local() -> Option<Self> {
        connect(&socket()?).await.ok()
    }

    /// Returns the named node's engine, or else the local engine if it has a standalone container with this name.
    /// `None` means that the name can only be a replica.
    ///
    /// # Errors
    /// Fails if the named node is unreachable.
    pub async fn for_standalone(
        config: impl Into<Config>,
        node: Option<&str>,
        container: &str,
    ) -> Result<Option<Self>, ApiError> {
        if node.is_some() {
            return Self::open(config, node).await.map(Some);
        }
        // A user without access to the local agent may still have access to the cluster.
        let Some(engine) = Self::local().await else {
            return Ok(None);
        };
        Ok(engine.is_standalone(container).await.then_some(engine))
    }

    /// Returns whether the node has a container with this name that belongs to no service.
    pub async fn is_standalone(&self, container: &str) -> bool {
        let container = container.to_string();
        let found = self.inspect_container(ContainerRequest { container }).await;
        matches!(
            found.map(Container::from_proto),
            Ok(Ok(Container { service: None, .. }))
        )
    }

    /// Returns whether a server selects the node, because the user has named none and this machine has no agent.
    #[must_use]
    pub const fn is_selected_by_server(&self) -> bool {
        !self.is_local && self.node.is_none()
    }

    /// Returns an Engine API client.
    pub fn client(&self) -> EngineClient<BearerChannel> {
        EngineClient::new(self.channel.clone()).with_limits()
    }

    /// Wraps a message in a request addressed to the node.
    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(node) = &self.node {
            request.metadata_mut().insert(NODE_HEADER, node.clone());
        }
        request
    }
}

/// Returns the path of the local agent's socket, if any.
fn socket() -> Option<PathBuf> {
    let given = std::env::var_os(SOCKET_VARIABLE).map(PathBuf::from);
    let default_path = || Some(Path::new(AGENT_RUN_DIR).join(AGENT_SOCKET)).filter(|path| path.exists());
    given.or_else(default_path)
}

async fn connect(socket: &Path) -> Result<Engine, ApiError> {
    let path = socket.to_path_buf();
    let connector = tower::service_fn(move |_: tonic::transport::Uri| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    });
    // The URI is a placeholder; the connector dials the socket.
    let channel = Endpoint::from_static("http://agent")
        .connect_with_connector(connector)
        .await;
    let engine = |channel| Engine {
        channel: Bearer::default().attach(channel),
        node: None,
        is_local: true,
    };
    channel.map(engine).map_err(|error| {
        let object = format!("agent at {}", socket.display());
        let mut source: &dyn std::error::Error = &error;
        while let Some(inner) = source.source() {
            source = inner;
        }
        ApiError::unavailable(object, format!("failed to connect: {source}")).hint(
            "start it with `gantry agent` or `gantry dev`, or select a cluster node with --node; the local agent requires root",
        )
    })
}

fn no_agent(error: &ApiError) -> ApiError {
    let reason = format!(
        "no agent is running on this machine, and no cluster is configured: {}",
        error.reason
    );
    ApiError::unavailable("node", reason)
        .hint("start one with `sudo gantry dev`, or join a cluster with `gantry cluster join`")
}

/// Defines one method of [`Engine`] per call. Those whose input is a stream use [`Engine::client`].
macro_rules! calls {
    ($($method:ident($request:ident) -> $reply:ty;)*) => {
        impl Engine {$(
            #[doc = concat!("Calls `", stringify!($method), "` on the node.")]
            pub async fn $method(&self, request: api::$request) -> Result<$reply, ApiError> {
                reply_of(self.client().$method(self.request(request)).await)
            }
        )*}
    };
}

calls! {
    describe_engine(Empty) -> api::EngineInfo;
    create_container(CreateContainerRequest) -> api::StandaloneContainer;
    start_container(ContainerRequest) -> api::StandaloneContainer;
    stop_container(StopContainerRequest) -> api::StandaloneContainer;
    restart_container(StopContainerRequest) -> api::StandaloneContainer;
    kill_container(KillContainerRequest) -> api::StandaloneContainer;
    pause_container(ContainerRequest) -> api::StandaloneContainer;
    unpause_container(ContainerRequest) -> api::StandaloneContainer;
    wait_container(WaitContainerRequest) -> Streaming<api::WaitContainerReply>;
    remove_container(RemoveContainerRequest) -> api::Empty;
    rename_container(RenameContainerRequest) -> api::StandaloneContainer;
    connect_network(ConnectNetworkRequest) -> api::StandaloneContainer;
    disconnect_network(DisconnectNetworkRequest) -> api::StandaloneContainer;
    update_container(UpdateContainerRequest) -> api::StandaloneContainer;
    list_containers(ListContainersRequest) -> api::ListContainersReply;
    inspect_container(ContainerRequest) -> api::StandaloneContainer;
    prune_containers(PruneContainersRequest) -> api::PruneContainersReply;
    watch_events(WatchEventsRequest) -> Streaming<api::EngineEvents>;
    list_networks(Empty) -> api::ListNetworksReply;
    inspect_network(NetworkRequest) -> api::EngineNetwork;
    remove_network(NetworkRequest) -> api::Empty;
    list_volumes(ListVolumesRequest) -> api::ListVolumesReply;
    create_volume(CreateVolumeRequest) -> api::LocalVolume;
    inspect_volume(VolumeRequest) -> api::LocalVolume;
    remove_volume(RemoveVolumeRequest) -> api::Empty;
    undelete_volume(VolumeRequest) -> api::LocalVolume;
    prune_volumes(PruneVolumesRequest) -> api::PruneVolumesReply;
    top_container(TopContainerRequest) -> api::TopContainerReply;
    stats_containers(StatsContainersRequest) -> Streaming<api::StatsContainersReply>;
    diff_container(ContainerRequest) -> api::DiffContainerReply;
    copy_from(CopyFromRequest) -> Streaming<api::Chunk>;
    export_container(ContainerRequest) -> Streaming<api::Chunk>;
    commit_container(CommitContainerRequest) -> api::ImportImageReply;
    logs(LogsRequest) -> Streaming<api::LogRecord>;
    pull_image(PullImageRequest) -> Streaming<api::TransferProgress>;
    push_image(PushImageRequest) -> Streaming<api::TransferProgress>;
    list_images(Empty) -> api::ListLocalImagesReply;
    inspect_image(ImageRequest) -> api::InspectImageReply;
    image_history(ImageRequest) -> api::ImageHistoryReply;
    tag_image(TagImageRequest) -> api::Empty;
    prune_images(PruneImagesRequest) -> api::PruneImagesReply;
    disk_usage(Empty) -> api::DiskUsageReply;
    ingress_report(Empty) -> api::IngressReportReply;
    verify_images(VerifyImagesRequest) -> api::VerifyImagesReply;
    prune_build_cache(PruneImagesRequest) -> api::PruneImagesReply;
}
