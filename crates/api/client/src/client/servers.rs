//! Calls to individual servers, which work without a quorum.

use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::diagnostics_client::DiagnosticsClient;
use gantry_proto::api::{ClusterStatusReply, DiagnoseReply, DiagnoseRequest, Empty};
use gantry_rpc::{BearerChannel, REPLY_BYTES_MAX, Remote, WithLimits, status};
use tokio::task::JoinSet;
use tonic::{Response, Status};

use super::{Client, RECONNECT_DELAY, is_transient};
use crate::Config;

/// Covers a connection, a server's wait for a quorum, and its request to the leader.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);

/// A server without a leader is asked again for this long. Its first attempt may have gone to a leader that hangs and is being replaced.
const ELECTION_WAIT_MS: u64 = 3_000;

/// Longer than the time that a server spends on probing nodes.
const NODES_TIMEOUT: Duration = Duration::from_secs(90);

impl Client {
    /// Returns the addresses of the servers that this client knows.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        self.pool.addresses().to_vec()
    }

    /// Adds the servers that a status names, unless `config` selects the servers, and returns whether one is new. The servers that a
    /// context knows may be the minority of a cluster that has grown.
    pub fn add_servers(&self, config: &Config, status: &ClusterStatusReply) -> bool {
        let known = self.servers();
        let named = status.servers.iter().map(|server| server.address.clone());
        let new: Vec<String> = named.filter(|address| !known.contains(address)).collect();
        let is_added = config.servers.is_empty() && !new.is_empty();
        if is_added {
            self.pool.set_addresses([known, new].concat());
        }
        is_added
    }

    /// Sends a request to one server, once.
    ///
    /// # Errors
    /// Returns the server's error, or why it did not respond.
    pub async fn call_server<T, F, Fut>(&self, address: &str, timeout: Duration, call: F) -> Result<T, ApiError>
    where
        F: FnOnce(ClusterClient<BearerChannel>) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let cluster = ClusterClient::new(self.bearer.attach(self.pool.channel(address))).with_limits();
        reply_within(address, timeout, call(cluster)).await
    }

    /// Asks one server for its measurements.
    ///
    /// # Errors
    /// Returns the server's error, or why it did not respond.
    pub async fn diagnostics(&self, address: &str, request: DiagnoseRequest) -> Result<DiagnoseReply, ApiError> {
        let channel = self.bearer.attach(self.pool.channel(address));
        let mut client = DiagnosticsClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX);
        let timeout = if request.nodes { NODES_TIMEOUT } else { STATUS_TIMEOUT };
        reply_within(address, timeout, client.diagnose(request)).await
    }

    /// Asks all servers at once and returns the first status that has a leader, since one server may be cut off while the others work.
    /// If none has, returns the newest status, with the servers as this client reached them.
    ///
    /// # Errors
    /// Fails if no server returns a status.
    pub async fn status(&self) -> Result<ClusterStatusReply, ApiError> {
        let mut calls = JoinSet::new();
        for address in self.servers() {
            let client = self.clone();
            calls.spawn(async move {
                let result = client.status_of(&address).await;
                (address, result)
            });
        }
        let mut replies = Vec::new();
        let mut failures = Vec::new();
        while let Some(Ok((address, result))) = calls.join_next().await {
            match result {
                Ok(reply) if !reply.leader.is_empty() => return Ok(reply),
                Ok(reply) => replies.push(reply),
                Err(error) => failures.push((address, error)),
            }
        }
        let Some(mut newest) = replies.iter().max_by_key(|reply| reply.applied).cloned() else {
            // A refusal explains more than a connection failure.
            let first = failures.into_iter().map(|(_, error)| error).min_by_key(is_transient);
            return Err(first.unwrap_or_else(|| self.pool.no_address()));
        };
        for server in &mut newest.servers {
            let mut views = replies.iter().flat_map(|reply| &reply.servers);
            if let Some(own) = views.find(|view| view.id == server.id && view.reachable) {
                server.clone_from(own);
            } else if failures
                .iter()
                .any(|(address, error)| *address == server.address && is_transient(error))
            {
                server.unknown = false;
            }
        }
        Ok(newest)
    }

    async fn status_of(&self, address: &str) -> Result<ClusterStatusReply, ApiError> {
        let started = System.monotonic();
        loop {
            let call =
                |mut cluster: ClusterClient<BearerChannel>| async move { cluster.cluster_status(Empty {}).await };
            let reply = self.call_server(address, STATUS_TIMEOUT, call).await?;
            if !reply.leader.is_empty() || System.monotonic().0.saturating_sub(started.0) >= ELECTION_WAIT_MS {
                return Ok(reply);
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }
}

async fn reply_within<T>(
    address: &str,
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, ApiError> {
    let object = Remote::AnyServer.object(address);
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(failure)) => Err(status::to_error(&failure, &object)),
        Err(_) => {
            let reason = format!("no response within {} s", timeout.as_secs());
            Err(ApiError::new(ErrorCode::Timeout, object, reason))
        }
    }
}
