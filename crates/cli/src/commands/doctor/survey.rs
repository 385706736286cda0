//! Collects the measurements of all servers and nodes.

use std::time::Duration;

use gantry_client::{Client, Config, Context};
use gantry_env::{Env, System};
use gantry_model::{ApiError, ErrorCode, Timestamp};
use gantry_pki::Peer;
use gantry_proto::api::{
    CaStatus, ClusterStatusReply, DiagnoseReply, DiagnoseRequest, MemberProbe, MemberReport, ServerStatus,
};
use gantry_rpc::diagnostics::clock_skew_ms;
use tokio::task::JoinSet;

use crate::args::Global;
use crate::commands::ca;

/// The quorum may be lost after it was seen.
const CA_TIMEOUT: Duration = Duration::from_secs(5);

/// The reply of a server that this client reached.
#[derive(Debug, Default)]
pub struct ServerView {
    /// The address that this client used.
    pub address: String,
    pub reply: DiagnoseReply,
    /// How far the server's clock is ahead of this machine's.
    pub clock_skew_ms: i64,
}

/// Everything that the checks need.
#[derive(Debug, Default)]
pub struct Survey {
    /// The best informed server first: the leader, else one with a quorum, else the one with the newest state. Only that one has
    /// probed the nodes.
    pub views: Vec<ServerView>,
    /// The addresses at which this client got no reply.
    pub failures: Vec<(String, ApiError)>,
    /// Why the nodes were not probed.
    pub nodes_failure: Option<ApiError>,
    /// The certificate of this client's context.
    pub own_certificate: Option<Peer>,
    /// Missing without a quorum, or without the permission `list keys`.
    pub ca: Option<CaStatus>,
    /// The time on this machine.
    pub now: Timestamp,
}

impl ServerView {
    pub fn has_quorum(&self) -> bool {
        self.reply
            .status
            .as_ref()
            .is_some_and(|status| !status.leader.is_empty())
    }

    fn rank(&self) -> (bool, bool, u64) {
        let status = self.reply.status.as_ref();
        let is_leader = status.is_some_and(|status| status.leader == self.reply.server);
        (is_leader, self.has_quorum(), status.map_or(0, |status| status.applied))
    }
}

impl Survey {
    /// Asks every server of the context about itself and its peers, and then the best informed one about the nodes.
    ///
    /// # Errors
    /// Fails if no server replies and one refuses the request, which is not a problem of the cluster.
    pub async fn collect(global: &Global, client: &Client, workloads: bool) -> Result<Self, ApiError> {
        let config = Config::from(global);
        let identity = Context::load(&config).ok();
        let mut survey = Self {
            own_certificate: identity.and_then(|(identity, _)| identity.peer().ok()),
            ..Self::default()
        };
        survey.ask_servers(client).await;
        // An election may be in progress, or the majority may consist of servers that the context does not know.
        if let Some(status) = survey.status().filter(|status| status.leader.is_empty()) {
            client.add_servers(&config, status);
            survey.ask_servers(client).await;
        }
        survey.now = System.now();
        if let Some(problem) = survey.refusal().filter(|_| survey.views.is_empty()) {
            return Err(problem);
        }
        if survey.has_quorum() {
            let asked = tokio::time::timeout(CA_TIMEOUT, ca::status(client)).await;
            survey.ca = asked.ok().and_then(Result::ok);
        }
        let Some(best) = survey.views.first_mut() else {
            return Ok(survey);
        };
        let request = DiagnoseRequest {
            servers: false,
            nodes: true,
            workloads,
        };
        match client.diagnostics(&best.address, request).await {
            Ok(reply) => {
                (best.reply.nodes, best.reply.nodes_skipped) = (reply.nodes, reply.nodes_skipped);
                (best.reply.services, best.reply.replicas) = (reply.services, reply.replicas);
            }
            Err(problem) => survey.nodes_failure = Some(problem),
        }
        Ok(survey)
    }

    async fn ask_servers(&mut self, client: &Client) {
        self.views.clear();
        self.failures.clear();
        let mut calls = JoinSet::new();
        for address in client.servers() {
            calls.spawn(ask(client.clone(), address));
        }
        for result in calls.join_all().await {
            match result {
                Ok(view) => self.views.push(view),
                Err(failure) => self.failures.push(failure),
            }
        }
        self.failures.sort_by(|one, other| one.0.cmp(&other.0));
        self.views.sort_by_key(|view| std::cmp::Reverse(view.rank()));
    }

    fn refusal(&self) -> Option<ApiError> {
        let mut problems = self.failures.iter().map(|(_, problem)| problem);
        problems
            .find(|problem| matches!(problem.code, ErrorCode::Denied | ErrorCode::Invalid))
            .cloned()
    }

    pub fn best(&self) -> Option<&ServerView> {
        self.views.first()
    }

    pub fn status(&self) -> Option<&ClusterStatusReply> {
        self.best()?.reply.status.as_ref()
    }

    pub fn has_quorum(&self) -> bool {
        self.best().is_some_and(ServerView::has_quorum)
    }

    /// Returns the members of the Raft cluster.
    pub fn servers(&self) -> &[ServerStatus] {
        self.status()
            .map(|status| status.servers.as_slice())
            .unwrap_or_default()
    }

    pub fn nodes(&self) -> &[MemberProbe] {
        self.best().map(|best| best.reply.nodes.as_slice()).unwrap_or_default()
    }

    /// Returns the reply of a server to this client.
    pub fn view_of(&self, server: &str) -> Option<&ServerView> {
        self.views.iter().find(|view| view.reply.server == server)
    }

    /// Returns the probes of a server by the other servers.
    pub fn probes_of(&self, server: &str) -> Vec<&MemberProbe> {
        let all = self.views.iter().flat_map(|view| &view.reply.servers);
        all.filter(|probe| probe.id == server).collect()
    }

    /// Returns whether this client or another server has reached a server.
    pub fn responds(&self, server: &str) -> bool {
        self.view_of(server).is_some() || self.probes_of(server).iter().any(|probe| probe.error.is_empty())
    }

    /// Returns the reports of the servers and the nodes, each with the member's name for messages.
    pub fn reports(&self) -> Vec<(String, &MemberReport)> {
        let servers = self.servers().iter().filter_map(|server| {
            let own = self.view_of(&server.id).and_then(|view| view.reply.report.as_ref());
            let probed = self
                .probes_of(&server.id)
                .into_iter()
                .find_map(|probe| probe.report.as_ref());
            Some((server_object(&server.address), own.or(probed)?))
        });
        servers.chain(self.node_reports()).collect()
    }

    pub fn node_reports(&self) -> Vec<(String, &MemberReport)> {
        let nodes = self.nodes().iter();
        nodes
            .filter_map(|node| Some((object(node), node.report.as_ref()?)))
            .collect()
    }
}

/// Returns `node alpha` or `server 10.0.0.1:7600`.
pub fn object(member: &MemberProbe) -> String {
    match member.name.as_str() {
        "" => server_object(&member.address),
        name => format!("node {name}"),
    }
}

pub fn server_object(address: &str) -> String {
    format!("server {address}")
}

async fn ask(client: Client, address: String) -> Result<ServerView, (String, ApiError)> {
    let request = DiagnoseRequest {
        servers: true,
        ..DiagnoseRequest::default()
    };
    let sent = System.now();
    let result = client.diagnostics(&address, request).await;
    match result {
        Ok(reply) => {
            let report = reply.report.as_ref();
            let clock_skew_ms = report.map_or(0, |report| clock_skew_ms(report, sent, System.now()));
            Ok(ServerView {
                address,
                reply,
                clock_skew_ms,
            })
        }
        Err(problem) => Err((address, problem)),
    }
}
