//! Checks the connections between members: ports, MTU, host firewalls and encryption.
//!
//! **Invariant:** a failed connection counts only if its target responds to another member. One that responds to none is reported
//! once, by `members`.

use std::collections::BTreeMap;

use gantry_model::ErrorCode;
use gantry_model::system_ports::{VXLAN_PORT, WIREGUARD_PORTS, pod_address};
use gantry_proto::api::MemberReport;
use gantry_proto::api::degraded_path::Transport;

use super::data_path::SETTLE_MS;
use super::findings::{Check, Status};
use super::survey::{Survey, object, server_object};

const OPEN_TCP: &str =
    "allow this TCP port between the two machines in every firewall on the path, and check the routes";

const OPEN_AGENT_PORT: &str = "images and volumes pass through a server instead, which is slower; unless the node is behind NAT, \
                               allow this TCP port between the two machines";

/// Returns the names of the nodes that respond, by ID.
fn responding_nodes(survey: &Survey) -> BTreeMap<&str, String> {
    let nodes = survey.nodes().iter().filter(|node| node.error.is_empty());
    nodes.map(|node| (node.id.as_str(), object(node))).collect()
}

/// Without nodes there is nothing to check, whereas without reports nothing is known.
pub fn nodes_checked(survey: &Survey) -> Option<String> {
    let count = survey.node_reports().len();
    let has_none = survey.best().is_some() && survey.nodes_failure.is_none() && survey.nodes().is_empty();
    (count > 0 || has_none).then(|| format!("nodes checked: {count}"))
}

pub fn ports(survey: &Survey) -> Check {
    let servers = survey.views.len();
    let reports = survey.node_reports();
    let summary = (servers > 0).then(|| format!("servers checked: {servers}, nodes checked: {}", reports.len()));
    let mut check = Check::new("ports", summary);
    let is_running = |address: &str| {
        let mut members = survey.servers().iter();
        members.any(|server| server.address == address && survey.responds(&server.id))
    };
    let is_for_pods = |address: &str| {
        let mut members = survey.servers().iter();
        members.any(|server| pod_address(&server.address).as_deref() == Some(address))
    };
    for (address, error) in &survey.failures {
        if !is_running(address) || !matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) {
            continue;
        }
        let reason = format!("cannot connect to server {address}: {}", error.reason);
        check.add(Status::Warning, "this machine", reason, OPEN_TCP);
    }
    for view in &survey.views {
        let failed = view.reply.servers.iter().filter(|probe| !probe.error.is_empty());
        for probe in failed.filter(|probe| survey.responds(&probe.id)) {
            let reason = format!("cannot connect to {}: {}", object(probe), probe.error);
            check.add(Status::Error, &server_object(&view.address), reason, OPEN_TCP);
        }
    }
    let nodes = responding_nodes(survey);
    for (name, report) in &reports {
        for failed in &report.failed_connections {
            let target = match nodes.get(failed.node.as_str()) {
                Some(node) => format!("{node} at {}", failed.address),
                None if failed.node.is_empty() && is_running(&failed.address) => server_object(&failed.address),
                None if failed.node.is_empty() && is_for_pods(&failed.address) => {
                    format!("{}, where its pods reach the Kubernetes API", failed.address)
                }
                None => continue,
            };
            let reason = format!("cannot connect to {target}: {}", failed.error);
            match failed.node.is_empty() {
                true => check.add(Status::Error, name, reason, OPEN_TCP),
                false => check.add(Status::Warning, name, reason, OPEN_AGENT_PORT),
            }
        }
        for path in report.degraded_paths.iter().filter(|path| path.tunnel_down) {
            let Some(target) = nodes.get(path.node.as_str()) else {
                continue;
            };
            if path.transport() != Transport::Blocked && (is_starting(report) || is_node_starting(survey, &path.node)) {
                let reason = format!("its tunnel to {target} is not up yet: an agent has just started");
                let remedy = format!("run `gantry doctor` again in {} s", SETTLE_MS / 1000);
                check.add(Status::Unknown, name, reason, remedy);
            } else {
                let (status, effect, remedy) = tunnel_problem(path.transport());
                check.add(status, name, format!("has no tunnel to {target}, so {effect}"), remedy);
            }
        }
    }
    check
}

/// Returns whether the agent may still be exchanging routes and keys.
fn is_starting(report: &MemberReport) -> bool {
    report
        .data_path
        .as_ref()
        .is_some_and(|data_path| data_path.uptime_ms < SETTLE_MS)
}

fn is_node_starting(survey: &Survey, id: &str) -> bool {
    let node = survey.nodes().iter().find(|node| node.id == id);
    node.and_then(|node| node.report.as_ref()).is_some_and(is_starting)
}

fn tunnel_problem(transport: Transport) -> (Status, &'static str, String) {
    const CUT_OFF: &str = "their replicas cannot reach each other";
    let vxlan = format!(
        "allow UDP {VXLAN_PORT} (VXLAN) between the nodes, and let each advertise the address that it sends from"
    );
    let [first, second] = WIREGUARD_PORTS;
    match transport {
        Transport::Direct => (
            Status::Warning,
            "published ports lose the client address between them",
            vxlan,
        ),
        Transport::Vxlan | Transport::Unspecified => (Status::Error, CUT_OFF, vxlan),
        Transport::Wireguard => (
            Status::Error,
            CUT_OFF,
            format!("allow UDP {first} and {second} (WireGuard) between the nodes"),
        ),
        Transport::Blocked => {
            let remedy = "the cluster requires encryption: give both nodes the wireguard module or /dev/net/tun";
            (Status::Error, CUT_OFF, remedy.to_string())
        }
    }
}

pub fn mtu(survey: &Survey) -> Check {
    const REMEDY: &str = "Gantry has lowered the MTU of the route for replicas; correct the MTU of the interfaces and switches on the path";
    let mut check = Check::new("mtu", nodes_checked(survey));
    let nodes = responding_nodes(survey);
    for (name, report) in survey.node_reports() {
        for path in &report.degraded_paths {
            if let (Some(mtu), Some(target)) = (path.path_mtu, nodes.get(path.node.as_str())) {
                let reason = format!(
                    "the path to {target} carries {mtu} bytes, but the link has an MTU of {}",
                    path.link_mtu
                );
                check.add(Status::Warning, &name, reason, REMEDY);
            }
        }
    }
    check
}

pub fn firewall(survey: &Survey) -> Check {
    let mut check = Check::new("firewall", nodes_checked(survey));
    for (name, report) in survey.node_reports() {
        for finding in &report.firewall_problems {
            check.add(
                Status::Warning,
                &name,
                "its host firewall needs attention",
                finding.as_str(),
            );
        }
    }
    check
}

pub fn encryption(survey: &Survey) -> Check {
    const REASON: &str = "its kernel has no WireGuard, so replica traffic within its subnet is not encrypted";
    const REMEDY: &str = "install the wireguard kernel module, and reboot the node";
    let mut reports = survey.node_reports();
    reports.retain(|(_, report)| report.unencrypted_paths > 0);
    let summary =
        nodes_checked(survey).map(|checked| format!("{checked}, sending unencrypted traffic: {}", reports.len()));
    let mut check = Check::new("encryption", summary);
    for (name, _) in reports.iter().filter(|(_, report)| report.lacks_kernel_wireguard) {
        check.add(Status::Warning, name, REASON, REMEDY);
    }
    check
}

/// Names what cannot work on the nodes that lack an address family. Returns `None` if there is no such node.
pub fn families(survey: &Survey) -> Option<Check> {
    const ADD_IPV6: &str = "run `gantry cluster update --dual-stack on`; a service also needs a network that is not internal, and IPv6 \
                            not disabled by `sysctls`";
    const ENABLE_IPV6: &str = "remove `ipv6.disable=1` from the kernel's command line, and reboot the node";
    let reports = survey.node_reports().into_iter();
    let mut reports: Vec<_> = reports
        .filter_map(|(name, report)| Some((name, report.data_path.as_ref()?)))
        .collect();
    reports.retain(|(_, report)| report.lacks_ipv4 || !report.affected_services.is_empty());
    let summary = match reports.iter().filter(|(_, report)| report.lacks_ipv4).count() {
        _ if reports.is_empty() => return None,
        0 => format!("nodes without IPv6: {}", reports.len()),
        count => format!(
            "nodes without IPv4: {count}; there, builds and standalone containers on the default network have no outbound connections"
        ),
    };
    let mut check = Check::new("families", Some(summary));
    for (name, report) in reports
        .iter()
        .filter(|(_, report)| !report.affected_services.is_empty())
    {
        let services = report.affected_services.join(", ");
        if report.lacks_ipv6 {
            let reason =
                format!("its kernel has no IPv6, so IPv6 connections to these services fail there: {services}");
            check.add(Status::Warning, name, reason, ENABLE_IPV6);
        } else {
            let reason = format!(
                "it has no IPv4 route, so these services without IPv6 have no outbound connections or published ports there: {services}"
            );
            check.add(Status::Warning, name, reason, ADD_IPV6);
        }
    }
    Some(check)
}
