//! Translates between a replica's [stable addresses](gantry_model::stable_address) and its routed address, inside its namespace.
//!
//! The interface does not have the routed address, because programs that look for their own address expect exactly one. The rules leave
//! room for the replica's own: its redirections come before these, and its masquerading, which would choose a stable address, comes after.

use std::fmt::Write;
use std::fs::File;
use std::net::IpAddr;

use gantry_netplan::{ReplicaInterface, mapped_ipv6};
use gantry_sys::path::proc_path;
use tokio::runtime::Handle;

use crate::{NetworkError, namespace, nft, sysctl};

/// The table in a replica's namespace.
const TABLE: &str = "gantry_stable";

/// Settings of the namespace's connection tracking, which must not lose what the node's has let through. With the default of 120 s after
/// a close, a few thousand connections per second would fill its table; the node keeps them for 10 s too.
const CONNTRACK_SETTINGS: [(&str, &str); 2] = [
    ("netfilter/nf_conntrack_tcp_timeout_time_wait", "10"),
    ("netfilter/nf_conntrack_tcp_be_liberal", "1"),
];

/// Loads the rules into a namespace whose link to the node is `link`. Does nothing if the replica has no stable address.
pub(crate) async fn translate(namespace: &File, link: &str, interface: &ReplicaInterface) -> Result<(), NetworkError> {
    let Some(rules) = render(link, interface) else {
        return Ok(());
    };
    let runtime = Handle::current();
    let load = move || {
        // `nft` inherits the namespace of the thread that starts it.
        runtime.block_on(nft::commit(TABLE, &rules))?;
        let mut settings = CONNTRACK_SETTINGS.into_iter();
        settings.try_for_each(|(name, value)| sysctl::set_if_present(name, value))
    };
    namespace::inside(&proc_path(namespace), move || Ok(load())).await?
}

fn render(link: &str, interface: &ReplicaInterface) -> Option<String> {
    let (first, others) = interface.stable_addresses.split_first()?;
    let routed = interface.address;
    // The routes choose the source of a reply in the same way.
    let by_subnet = others.iter().filter_map(|other| {
        Some(format!(
            "ip daddr {routed} ip saddr {} dnat to {}",
            other.subnet?, other.address
        ))
    });
    let mut text = render_table(link, routed.into(), first.address.into(), by_subnet.collect());
    if interface.ipv6 {
        let stable = *interface.ipv6_addresses().first()?;
        text += &render_table(link, mapped_ipv6(routed).into(), stable.into(), Vec::new());
    }
    Some(text)
}

/// Renders the table of one family. It replaces the rules without deleting the table, for which the kernel would wait 10 ms.
fn render_table(link: &str, routed: IpAddr, stable: IpAddr, mut arriving: Vec<String>) -> String {
    let family = if routed.is_ipv4() { "ip" } else { "ip6" };
    let to_stable = format!("{family} daddr {routed} dnat to {stable}");
    arriving.push(to_stable.clone());
    let mut leaving = vec![format!("oifname \"{link}\" snat to {routed}")];
    if routed.is_ipv6() {
        // The node refuses connections from a link-local address, whichever replica has it.
        leaving.insert(0, "ip6 saddr fe80::/10 return".to_string());
    }
    let mut text = format!("add table {family} {TABLE}\n");
    for (hook, priority, rules) in [
        ("prerouting", -99, arriving),
        ("output", -99, vec![to_stable]),
        ("postrouting", 99, leaving),
    ] {
        let chain = format!("{family} {TABLE} {hook}");
        let _ = writeln!(
            text,
            "add chain {chain} {{ type nat hook {hook} priority {priority}; }}"
        );
        let _ = writeln!(text, "flush chain {chain}");
        for rule in rules {
            let _ = writeln!(text, "add rule {chain} {rule}");
        }
    }
    text
}
