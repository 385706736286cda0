//! Explains what the host firewall blocks, and how to change that. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gantry_model::spec::Protocol;

use super::accepts::{Accept, Edit};
use super::rule::{Family, Field, contains};
use super::table::{Denial, Hook, ManagedPorts, Table, Tool};
use super::{BlockingRule, Packet, PacketPath};

/// Lets other programs add rules to the table of firewalld 2.2 and later.
const FIREWALLD_REMEDY: &str = "set NftablesTableOwner=no in /etc/firewalld/firewalld.conf and restart firewalld";

/// Returns the first rule or default deny that blocks the packet.
pub(super) fn blocking_rule(tables: &[Table], packet: &Packet) -> Option<BlockingRule> {
    let managed = ManagedPorts::of(tables);
    let mut tables = tables
        .iter()
        .filter(|table| table.has_family(Family::of(packet.source)));
    tables.find_map(|table| match packet.path {
        PacketPath::Input => explain(table, Hook::Input, packet, &managed),
        PacketPath::Published => explain(&table.for_published_ports(&managed), Hook::Input, packet, &managed),
        PacketPath::Forward => explain(table, Hook::Forward, packet, &managed),
        PacketPath::Output => explain(table, Hook::Output, packet, &managed),
    })
}

/// Returns the rule that blocks a packet for this node before it is translated, as in the table `raw`.
pub(super) fn prerouting_rule(tables: &[Table], packet: &Packet) -> Option<BlockingRule> {
    // On the other paths, the packet does not show its original destination.
    let is_untranslated = matches!(packet.path, PacketPath::Input | PacketPath::Published);
    tables
        .iter()
        .filter(|table| is_untranslated && table.has_family(Family::of(packet.source)))
        .find_map(|table| explain(table, Hook::Prerouting, packet, &ManagedPorts::default()))
}

/// Describes the denies of the input chains that may concern the published `ports`, but cannot be applied to them.
pub(super) fn unapplied_denies(table: &Table, ports: &BTreeSet<(Protocol, u16)>) -> BTreeSet<String> {
    let bases = table.base_chains(Hook::Input);
    let denies = bases.flat_map(|(base, _)| table.unknown_denies(base, ports));
    denies
        .map(|(chain, rule)| {
            format!(
                "rule `{}` in chain {} does not apply to published ports, because Gantry cannot copy one of its conditions: \
                 to enforce it, repeat it before translation, in `mangle` `PREROUTING`",
                rule.text,
                table.path(chain)
            )
        })
        .collect()
}

fn explain(table: &Table, hook: Hook, packet: &Packet, managed: &ManagedPorts) -> Option<BlockingRule> {
    let mut chains = table.base_chains(hook);
    let (base, denial) = chains.find_map(|(base, _)| Some((base, table.denial(base, packet)?)))?;
    let Packet {
        source, destination, ..
    } = packet;
    let traffic = match packet.port {
        Some((protocol, port)) => format!("port {port}/{protocol} from {source} to {destination}"),
        None => format!("ping from {source} to {destination}"),
    };
    if let Denial::Explicit { chain, rule } = denial {
        return Some(BlockingRule {
            rule: format!("rule `{}` in chain {} denies {traffic}", rule.text, table.path(chain)),
            remedy: "remove the rule, or accept this traffic before it".to_string(),
            is_selective: false,
        });
    }
    let input_port = packet.port.filter(|_| hook == Hook::Input);
    let remedy = match input_port {
        Some((protocol, port)) => format!("run `{}`", open_command(table, base, *source, protocol, &[port])),
        None => "accept this traffic in the firewall".to_string(),
    };
    let path = table.path(base);
    Some(BlockingRule {
        rule: format!("chain {path} denies by default and no rule accepts {traffic}"),
        remedy: remedy.replace("NODES", &source.to_string()),
        is_selective: input_port.is_some_and(|(protocol, port)| contains(managed.ranges(protocol.into()), port)),
    })
}

/// Describes the input chains that cannot accept one of the tunnel `ports` from the node `peer`.
pub(super) fn closed_tunnel_ports(table: &Table, peer: IpAddr, ports: &[u16]) -> Vec<String> {
    let mut hints = Vec::new();
    let packet = |port| Packet {
        path: PacketPath::Input,
        source: peer,
        destination: peer,
        port: Some((Protocol::Udp, port)),
        input_link: None,
        output_link: None,
    };
    let chains = table.base_chains(Hook::Input);
    for (base, _) in chains.filter(|_| table.has_family(Family::of(peer))) {
        let mut closed = Vec::new();
        let mut denied = BTreeMap::<(&str, &str), Vec<u16>>::new();
        for &port in ports.iter().filter(|port| !table.may_accept(base, &packet(**port))) {
            match table.denial(base, &packet(port)) {
                Some(Denial::Default) => closed.push(port),
                // The packet does not have this node's real address.
                Some(Denial::Explicit { chain, rule })
                    if !rule
                        .conditions
                        .iter()
                        .any(|condition| matches!(condition.field, Field::Destination(_))) =>
                {
                    denied.entry((chain, rule.text.as_str())).or_default().push(port);
                }
                Some(Denial::Explicit { .. }) | None => {}
            }
        }
        for ((chain, rule), ports) in denied {
            hints.push(format!(
                "rule `{rule}` in chain {} denies UDP {}, used by tunnels from other nodes: remove the rule, or accept this \
                 traffic before it",
                table.path(chain),
                join(&ports, ", ")
            ));
        }
        if !closed.is_empty() {
            hints.push(format!(
                "chain {} drops by default and no rule accepts UDP {}, used by tunnels from other nodes: run `{}`",
                table.path(base),
                join(&closed, ", "),
                open_command(table, base, peer, Protocol::Udp, &closed)
            ));
        }
    }
    hints
}

/// Returns the command that opens ports for `NODES`, which stands for addresses in the family of `source`.
fn open_command(table: &Table, chain: &str, source: IpAddr, protocol: Protocol, ports: &[u16]) -> String {
    let list = join(ports, ",");
    match &table.tool {
        Tool::Iptables(_) if table.is_ufw() => format!("ufw allow from NODES to any port {list} proto {protocol}"),
        Tool::Iptables(backend) => {
            let program = backend.name;
            format!("{program} -I {chain} -s NODES -p {protocol} -m multiport --dports {list} -j ACCEPT")
        }
        Tool::Nftables(_) if table.is_firewalld() => {
            let options: String = ports
                .iter()
                .map(|port| format!(" --add-port={port}/{protocol}"))
                .collect();
            format!("firewall-cmd --permanent{options} && firewall-cmd --reload")
        }
        Tool::Nftables(name) => {
            let header = Family::of(source).header();
            format!("nft insert rule {name} {chain} {header} saddr NODES {protocol} dport {{ {list} }} accept")
        }
    }
}

/// Describes a chain that refused an edit, usually because a process owns its table.
pub(super) fn refused_edit(table: &Table, edit: &Edit<'_>, message: &str) -> String {
    let reason = message.rsplit(": ").next().unwrap_or(message);
    let expressions: Vec<String> = edit.wanted.iter().map(Accept::expression).collect();
    let remedy = match table.is_firewalld() {
        true => FIREWALLD_REMEDY.to_string(),
        false => format!(
            "if you have not already, configure the program that manages it to accept `{}`",
            expressions.join("`, `")
        ),
    };
    let path = table.path(edit.chain);
    format!("chain {path} drops by default and cannot be modified ({reason}): {remedy}")
}

fn join(ports: &[u16], separator: &str) -> String {
    ports.iter().map(u16::to_string).collect::<Vec<_>>().join(separator)
}
