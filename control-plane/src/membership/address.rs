//! Announces this server's address to the others, and records it in the Raft membership when it has changed.
//!
//! **Invariant:** the membership changes only to an address at which another server has reached this one, unless there is no other.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use gantry_model::{ApiError, ServerId};
use gantry_proto::internal::raft_client::RaftClient;
use gantry_proto::internal::{AnnounceReply, AnnounceRequest};
use gantry_raft::{ChangeError, Member, Members};
use gantry_rpc::Remote;
use tonic::{Code, Response, Status};

use crate::context::Context;
use crate::membership::config::{ServerConfig, host_of};

/// Pause between two rounds. A round sends nothing once every server knows the address.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of an announcement, and of one attempt to change the membership.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Runs for as long as the server does. Returns the error to exit with if another process has this server's identity.
pub async fn announce(context: &Context, config: &ServerConfig) -> ApiError {
    let mut announcer = Announcer {
        context,
        config,
        informed: BTreeSet::new(),
        last_warning: String::new(),
    };
    loop {
        if let Err(error) = announcer.round().await {
            return error;
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// Why a new address is not recorded.
#[derive(Debug, thiserror::Error)]
enum AnnounceError {
    #[error("{}", describe_failures(.0))]
    Rejected(Vec<(ServerId, Status)>),
    #[error("there is no leader")]
    NoLeader,
    #[error(transparent)]
    Change(#[from] ChangeError),
}

fn describe_failures(failures: &[(ServerId, Status)]) -> String {
    let texts = failures
        .iter()
        .map(|(server, status)| format!("server {server}: {}", status.message()));
    texts.collect::<Vec<_>>().join("; ")
}

struct Announcer<'a> {
    context: &'a Context,
    config: &'a ServerConfig,
    /// The servers that have accepted the address.
    informed: BTreeSet<ServerId>,
    last_warning: String,
}

impl Announcer<'_> {
    async fn round(&mut self) -> Result<(), ApiError> {
        let context = self.context;
        let members = context.raft.members();
        let Some(stored) = members.get(context.server).map(|own| own.address.as_str()) else {
            return Ok(());
        };
        let address = self.choose(stored).await?;
        context.peer_addresses.set(context.server, &address);
        if address != stored {
            // A server that restarts forgets the announcement.
            self.informed.clear();
        }
        let accepted = self.inform(&members, &address).await;
        if address == stored {
            return Ok(());
        }
        let recorded = match accepted {
            Ok(()) => self.record(&address).await,
            Err(reason) => Err(reason),
        };
        match recorded {
            Ok(()) => tracing::info!(from = stored, to = address, "recorded this server's new address"),
            Err(error) if error.to_string() == self.last_warning => {}
            Err(error) => {
                let reason = error.to_string();
                tracing::warn!(
                    reason,
                    "failed to change this server's address from {stored} to {address}; retrying. Check --advertise and the \
                     firewall; if the other servers have moved too, name their new addresses with --join"
                );
                self.last_warning = reason;
            }
        }
        Ok(())
    }

    /// Returns the address to announce. A detected one replaces only an address that no longer works, since a machine may have
    /// several, or none yet.
    async fn choose(&self, stored: &str) -> Result<String, ApiError> {
        let context = self.context;
        let advertise = &self.config.advertise;
        if stored == advertise.as_str() {
            return Ok(advertise.clone());
        }
        let reply = send(context, stored, Remote::Server(context.server), "").await.ok();
        if reply
            .as_ref()
            .is_some_and(|reply| reply.instance != context.peer_addresses.instance)
        {
            let reason = format!("is already running at {stored}, so this data directory is a clone");
            return Err(
                ApiError::conflict(format!("server {}", context.server), reason)
                    .hint("to add a server, start it on an empty data directory with --join; to move this one, stop the other first"),
            );
        }
        let is_loopback = host_of(advertise).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        let stays = self.config.is_advertise_detected && (reply.is_some() || is_loopback);
        Ok(if stays { stored.to_string() } else { advertise.clone() })
    }

    /// Announces the address to the servers that have not accepted it. Fails with the reason if there are some and none accepts it.
    async fn inform(&mut self, members: &Members, address: &str) -> Result<(), AnnounceError> {
        let context = self.context;
        let is_pending = |member: &&Member| member.id != context.server && !self.informed.contains(&member.id);
        let pending: Vec<&Member> = members.servers.iter().filter(is_pending).collect();
        let mut requests = Vec::new();
        for &member in &pending {
            let target = context.peer_addresses.resolve(member.id, &member.address);
            requests.push(async move { send(context, &target, Remote::Server(member.id), address).await });
        }
        let mut failures = Vec::new();
        let mut is_any_missing = false;
        for (member, reply) in pending.iter().zip(join_all(requests).await) {
            if reply.as_ref().is_err_and(|status| status.code() != Code::Unimplemented) {
                is_any_missing = true;
            } else {
                self.informed.insert(member.id);
            }
            failures.extend(reply.err().map(|status| (member.id, status)));
        }
        if is_any_missing {
            self.discover(members, address).await;
        }
        if !pending.is_empty() && failures.len() == pending.len() {
            return Err(AnnounceError::Rejected(failures));
        }
        Ok(())
    }

    /// Looks for servers that have moved among the addresses of `--join`.
    async fn discover(&self, members: &Members, address: &str) {
        let context = self.context;
        let targets = self
            .config
            .join
            .as_ref()
            .map(|join| join.servers.as_slice())
            .unwrap_or_default();
        let mut requests = Vec::new();
        for target in targets {
            requests.push(send(context, target, Remote::AnyServer, address));
        }
        for (target, reply) in targets.iter().zip(join_all(requests).await) {
            if let Some(found) = reply.ok().and_then(|reply| reply.server)
                && let Some(member) = members.get(ServerId(found.id))
                && member.id != context.server
                && found.address != context.peer_addresses.resolve(member.id, &member.address)
            {
                context.peer_addresses.set(member.id, target);
            }
        }
    }

    async fn record(&self, address: &str) -> Result<(), AnnounceError> {
        let adding = self.context.raft.add_server(self.context.server, address.to_string());
        let added = tokio::time::timeout(TIMEOUT, adding).await;
        let added = added.map_err(|_| AnnounceError::NoLeader)?;
        Ok(added?)
    }
}

async fn send(context: &Context, target: &str, remote: Remote, address: &str) -> Result<AnnounceReply, Status> {
    let mut client = RaftClient::new(context.channels.channel(target, remote));
    let request = AnnounceRequest {
        address: address.to_string(),
    };
    let reply = tokio::time::timeout(TIMEOUT, client.announce(request)).await;
    let reply = reply.map_err(|_| Status::unavailable("no response"))?;
    reply.map(Response::into_inner)
}
