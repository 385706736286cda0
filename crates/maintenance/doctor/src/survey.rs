//! The measurements of all servers and nodes.

use gantry_model::{ApiError, Timestamp};
use gantry_pki::Peer;
use gantry_proto::api::{ClusterStatusReply, DiagnoseReply, MemberProbe, MemberReport, ServerStatus};

/// The reply of a server that this client reached.
#[derive(Debug, Default)]
pub struct ServerView {
    /// The address that this client used.
    pub address: String,
    /// The server's measurements.
    pub reply: DiagnoseReply,
    /// How far the server's clock is ahead of this machine's.
    pub clock_skew_ms: i64,
}

/// Everything that the checks need.
#[derive(Debug, Default)]
pub struct Survey {
    /// The best informed server first: the leader, else one with a quorum, else the one with the newest state. Only that one has
    /// the probes of the nodes.
    pub views: Vec<ServerView>,
    /// The addresses at which this client got no reply.
    pub failures: Vec<(String, ApiError)>,
    /// Why the nodes were not probed.
    pub nodes_failure: Option<ApiError>,
    /// The certificate of this client's context.
    pub own_certificate: Option<Peer>,
    /// The number of nodes, if only a sample of them was probed.
    pub sampled_from: Option<usize>,
    /// When the unfinished rotation of the CA began. Missing without the permission `list keys`.
    pub ca_rotation_started_at: Option<Timestamp>,
    /// The time on this machine.
    pub now: Timestamp,
}

impl ServerView {
    pub(crate) fn has_quorum(&self) -> bool {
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
    /// Puts the best informed server first.
    pub fn rank_views(&mut self) {
        self.views.sort_by_key(|view| std::cmp::Reverse(view.rank()));
    }

    /// Returns the best informed server.
    pub fn best(&self) -> Option<&ServerView> {
        self.views.first()
    }

    /// Returns the cluster status of the best informed server.
    pub fn status(&self) -> Option<&ClusterStatusReply> {
        self.best()?.reply.status.as_ref()
    }

    /// Returns whether a server has a quorum.
    pub fn has_quorum(&self) -> bool {
        self.best().is_some_and(ServerView::has_quorum)
    }

    /// Returns the members of the Raft cluster.
    pub fn servers(&self) -> &[ServerStatus] {
        self.status()
            .map(|status| status.servers.as_slice())
            .unwrap_or_default()
    }

    pub(crate) fn nodes(&self) -> &[MemberProbe] {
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

    pub(crate) fn servers_without_report(&self) -> usize {
        let reported = self.reports().len() - self.node_reports().len();
        self.servers().len() - reported
    }

    /// Counts the nodes that have not responded or were not asked. If the list of nodes is missing, that is at least one.
    pub(crate) fn nodes_without_report(&self) -> usize {
        let skipped = self.best().map_or(0, |best| best.reply.nodes_skipped as usize);
        let silent = self.nodes().len() - self.node_reports().len();
        silent + skipped + usize::from(self.nodes_failure.is_some())
    }

    /// Counts the nodes for which there are no probes of the data path.
    pub(crate) fn nodes_without_probes(&self) -> usize {
        let reports = self.node_reports();
        let unprobed = reports.iter().filter(|(_, report)| report.data_path.is_none());
        self.nodes_without_report() + unprobed.count()
    }

    pub(crate) fn node_reports(&self) -> Vec<(String, &MemberReport)> {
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
