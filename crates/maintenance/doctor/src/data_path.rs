//! Checks the probes that the nodes have sent along the paths of replicas and clients.
//!
//! **Invariant:** a fault is reported once, for the node that has it. A probe to a node that does not respond, has just started, or is
//! broken itself is not reported.

use std::collections::BTreeMap;

use gantry_proto::api::degraded_path::Transport;
use gantry_proto::api::path_probe::{Outcome, Path};
use gantry_proto::api::{DataPathReport, FirewallRule, MemberReport, PathProbe};

use super::findings::{Check, Status};
use super::survey::{Survey, object};

/// Time that a node needs to exchange routes and keys, and to fall back from direct routing to VXLAN after three probes 5 s apart.
pub const SETTLE_MS: u64 = 20_000;

const INSPECT_HOST: &str = "look for a firewall, a routing rule or a sysctl of the node that drops the packets of replicas, and read \
                            `journalctl -u gantry-agent`";
const INSPECT_NETWORK: &str = "allow UDP 7602 to 7604 between the nodes in every firewall on the path; on a shared subnet, also allow \
                               the addresses of replicas";
const OPEN_PORT: &str = "no rule of the node blocks it: check with `gantry explain` that the replicas run and accept connections; if \
                         they do, and clients should reach the port, allow it in the firewalls in front of the node";

/// A node that has sent probes.
struct ProbedNode<'a> {
    name: String,
    member: &'a MemberReport,
    report: &'a DataPathReport,
}

type ProbedNodes<'a> = BTreeMap<&'a str, ProbedNode<'a>>;

pub fn data_path(survey: &Survey) -> Check {
    let probed = survey.nodes().iter().filter_map(|node| {
        let member = node.report.as_ref()?;
        let probed = ProbedNode {
            name: object(node),
            member,
            report: member.data_path.as_ref()?,
        };
        Some((node.id.as_str(), probed))
    });
    let nodes: ProbedNodes<'_> = probed.collect();
    let probes = || nodes.values().flat_map(|node| &node.report.probes);
    let passed = probes().filter(|probe| probe.outcome() == Outcome::Passed).count();
    let has_no_nodes = survey.best().is_some() && survey.nodes_failure.is_none() && survey.nodes().is_empty();
    let summary = format!(
        "nodes probed: {} of {}, probes passed: {passed}",
        nodes.len(),
        survey.nodes().len()
    );
    let mut check = Check::new("data-path", (!nodes.is_empty() || has_no_nodes).then_some(summary));
    let entry_probes = probes().filter(|probe| probe.path() == Path::EntryPoint);
    let entry_outcomes: BTreeMap<(&str, &str), Outcome> = entry_probes
        .map(|probe| ((probe.node.as_str(), probe.port.as_str()), probe.outcome()))
        .collect();
    for node in nodes.values() {
        check_local(&mut check, node);
        check_outbound(&mut check, node);
        check_remote(&mut check, node, &nodes);
    }
    // A published port can lead to a replica on any node.
    let is_cluster_network_broken =
        check.status == Status::Error || nodes.values().any(|node| node.lacks_tunnel_to_any(&nodes));
    for (id, node) in &nodes {
        for entry_point in &node.report.entry_points {
            let is_ingress = entry_point.service.is_empty();
            let has_other_cause = !node.is_settled() || (is_cluster_network_broken && !is_ingress);
            let is_blocked = match entry_outcomes.get(&(*id, entry_point.port.as_str())) {
                Some(Outcome::Passed) => false,
                Some(Outcome::Failed) => entry_point.rule.is_some() || !has_other_cause,
                Some(Outcome::Unspecified) | None => entry_point.rule.is_some(),
            };
            if !is_blocked {
                continue;
            }
            let reason = match is_ingress {
                true => format!("port {} of the ingress cannot be reached", entry_point.port),
                false => format!(
                    "published port {} of service {} cannot be reached",
                    entry_point.port, entry_point.service
                ),
            };
            let (reason, remedy) = explain(reason, entry_point.rule.as_ref(), OPEN_PORT);
            check.add(Status::Warning, &node.name, reason, remedy);
        }
    }
    check
}

impl ProbedNode<'_> {
    fn is_settled(&self) -> bool {
        self.report.uptime_ms >= SETTLE_MS
    }

    fn probes(&self, path: Path, outcome: Outcome) -> impl Iterator<Item = &PathProbe> {
        let probes = self.report.probes.iter();
        probes.filter(move |probe| probe.path() == path && probe.outcome() == outcome)
    }

    /// Returns whether the node passes no IPv4 packets between replicas.
    fn cannot_forward(&self) -> bool {
        self.probes(Path::LocalReplica, Outcome::Failed)
            .any(|probe| !is_ipv6(probe))
    }

    /// Returns whether the node's probe server answers over IPv6, which it does only while one of the node's networks has that.
    fn serves_ipv6(&self) -> bool {
        self.probes(Path::LocalReplica, Outcome::Passed).any(is_ipv6)
    }

    fn lacks_tunnel_to_any(&self, nodes: &ProbedNodes<'_>) -> bool {
        let mut paths = self.member.degraded_paths.iter();
        paths.any(|path| nodes.contains_key(path.node.as_str()) && self.lacks_tunnel_to(&path.node))
    }

    /// Returns whether the check of ports reports that the tunnel that replicas use to reach a node is down.
    fn lacks_tunnel_to(&self, node: &str) -> bool {
        let mut paths = self.member.degraded_paths.iter();
        paths.any(|path| path.node == node && path.tunnel_down && path.transport() != Transport::Direct)
    }
}

fn check_local(check: &mut Check, node: &ProbedNode<'_>) {
    for (path, target) in [
        (Path::Dns, "the DNS server"),
        (Path::VirtualIp, "virtual IPs"),
        (Path::LocalReplica, "each other"),
    ] {
        for probe in node.probes(path, Outcome::Failed) {
            let reason = format!("its replicas cannot reach {target} ({})", describe(probe));
            let (reason, remedy) = explain(reason, probe.rule.as_ref(), INSPECT_HOST);
            check.add(Status::Error, &node.name, reason, remedy);
        }
    }
    if let Some(probe) = node
        .probes(Path::Dns, Outcome::Unspecified)
        .next()
        .filter(|_| node.is_settled())
    {
        let reason = format!(
            "its DNS server did not respond, not even to the node itself ({})",
            describe(probe)
        );
        let remedy = "check the node's CPU load, and read `journalctl -u gantry-agent`";
        check.add(Status::Warning, &node.name, reason, remedy);
    }
}

/// A firewall may block some destinations on purpose, so one that is reached in each family is enough.
fn check_outbound(check: &mut Check, node: &ProbedNode<'_>) {
    let has_no_success = |failed: &&PathProbe| {
        let mut passed = node.probes(Path::Outbound, Outcome::Passed);
        !passed.any(|probe| is_ipv6(probe) == is_ipv6(failed))
    };
    if let Some(probe) = node.probes(Path::Outbound, Outcome::Failed).find(has_no_success) {
        let reason = format!(
            "its replicas cannot make outbound connections that the node itself can make ({})",
            describe(probe)
        );
        let (reason, remedy) = explain(reason, probe.rule.as_ref(), INSPECT_HOST);
        check.add(Status::Warning, &node.name, reason, remedy);
    }
}

fn check_remote(check: &mut Check, node: &ProbedNode<'_>, nodes: &ProbedNodes<'_>) {
    for probe in node.probes(Path::RemoteReplica, Outcome::Failed) {
        let Some(target) = nodes.get(probe.node.as_str()) else {
            continue;
        };
        if node.cannot_forward() || target.cannot_forward() || node.lacks_tunnel_to(&probe.node) {
            continue;
        }
        // One finding covers both families.
        let mut failed = node.probes(Path::RemoteReplica, Outcome::Failed);
        let fails_over_ipv4 = failed.any(|other| other.node == probe.node && !is_ipv6(other));
        if is_ipv6(probe) && (fails_over_ipv4 || !node.serves_ipv6() || !target.serves_ipv6()) {
            continue;
        }
        let inbound_rule = target.report.inbound_rule.as_ref();
        if probe.rule.is_none() && inbound_rule.is_some() {
            let reason = format!("its replicas cannot be reached from those of {}", node.name);
            let (reason, remedy) = explain(reason, inbound_rule, INSPECT_NETWORK);
            check.add(Status::Error, &target.name, reason, remedy);
        } else if probe.rule.is_some() || (node.is_settled() && target.is_settled()) {
            let reason = format!(
                "its replicas cannot reach those of {} ({})",
                target.name,
                describe(probe)
            );
            let (reason, remedy) = explain(reason, probe.rule.as_ref(), INSPECT_NETWORK);
            check.add(Status::Error, &node.name, reason, remedy);
        }
    }
}

fn is_ipv6(probe: &PathProbe) -> bool {
    probe.address.contains(':')
}

fn describe(probe: &PathProbe) -> String {
    format!("probe to {}, port {}", probe.address, probe.port)
}

/// Returns the reason with the rule at fault and that rule's remedy, or else with the general remedy.
fn explain(reason: String, rule: Option<&FirewallRule>, general_remedy: &str) -> (String, String) {
    match rule {
        Some(rule) => (format!("{reason}: {}", rule.rule), rule.remedy.clone()),
        None => (reason, general_remedy.to_string()),
    }
}
