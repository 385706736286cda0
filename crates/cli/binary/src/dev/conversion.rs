//! Turns a development cluster into the first server and node of a cluster, for `gantry cluster init`.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use gantry_agent::AgentConfig;
use gantry_cli_library::file_error;
use gantry_client::{AGENT_RUN_DIR, Client, Config, Context};
use gantry_control_plane::{InitReport, SERVER_PORT};
use gantry_model::net::AddressRange;
use gantry_model::object::Role;
use gantry_model::{ApiError, DurationMs};
use gantry_pki::Identity;
use gantry_proto::api::UpdateClusterRequest;
use tokio_util::sync::CancellationToken;

use super::dirs::Dirs;
use super::server::{self, LOOPBACK, NAME};
use super::stop;
use crate::daemon::server::AdvertisedFile;

/// The lifetime of the join tokens, as for a new cluster.
const TOKEN_TTL: DurationMs = DurationMs::secs(24 * 3600);

/// Stops what is left running, gives the server the address `advertise`, and saves the admin's context as `target` selects. The
/// directories stay those of a development cluster until the last step, so a failed call can be repeated.
pub async fn convert_to_cluster(server_dir: &Path, advertise: &str, target: &Config) -> Result<InitReport, ApiError> {
    let server_dir = std::path::absolute(server_dir).map_err(|error| file_error("be resolved", server_dir, &error))?;
    let dirs = Dirs {
        data_dir: server_dir.with_file_name(""),
        run_dir: AGENT_RUN_DIR.into(),
    };
    let _lock = dirs.lock()?;
    target.check_overwrite(Some(Identity::load(&dirs.context())?.ca_digest()?))?;
    stop::halt(&dirs).await?;
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, SERVER_PORT));
    let [server_token, agent_token] = server::run_with(&dirs, listen, advertise, &CancellationToken::new(), async {
        prepare(&server::connect(&dirs, listen, advertise).await?).await
    })
    .await?;
    let servers = vec![advertise.to_string()];
    gantry_agent::set_servers(&dirs.agent_config(AgentConfig::default())?, servers.clone())?;
    AdvertisedFile::of(&server_dir).write(advertise);
    let admin = Identity::load(&dirs.context())?;
    let cluster = NAME.to_string();
    Context { cluster, servers }.save(target, &admin)?;
    fs::remove_dir_all(dirs.context()).map_err(|error| file_error("be removed", &dirs.context(), &error))?;
    Ok(InitReport {
        admin,
        server_token,
        agent_token,
        tokens_expire_after: TOKEN_TTL,
    })
}

/// Withdraws the access to loopback addresses, which only a developer's machine gets, and returns a server and an agent token.
async fn prepare(client: &Client) -> Result<[String; 2], ApiError> {
    let cluster = client.cluster();
    let allowed = cluster
        .update_cluster(&UpdateClusterRequest::default())
        .await?
        .allowed_addresses;
    let loopback = LOOPBACK.map(|address| AddressRange::from(address).to_string());
    let request = UpdateClusterRequest {
        disallow_addresses: allowed.into_iter().filter(|entry| loopback.contains(entry)).collect(),
        ..UpdateClusterRequest::default()
    };
    cluster.update_cluster(&request).await?;
    Ok([
        server::create_token(client, Role::Server, TOKEN_TTL, false).await?,
        server::create_token(client, Role::Agent, TOKEN_TTL, false).await?,
    ])
}
