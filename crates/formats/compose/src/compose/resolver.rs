//! Name resolution in the container: `dns`, `dns_search`, `dns_opt` and `extra_hosts`.

use std::net::IpAddr;

use gantry_model::spec::ContainerSpec;

use super::scalar::{non_empty_items, non_empty_text, parsed, text, texts};
use crate::yaml::cursor::Cursor;

/// The `extra_hosts` placeholder for the node's address.
const HOST_GATEWAY: &str = "host-gateway";

/// Reads the resolver settings.
pub(crate) fn resolver(service: &Cursor<'_>, container: &mut ContainerSpec) {
    if let Some(servers) = service.get("dns") {
        let addresses = non_empty_items(&servers);
        let address = |at: &Cursor<'_>| parsed::<IpAddr>(at).map(|ip| ip.to_string()).or_else(|| text(at));
        container.dns = addresses.iter().filter_map(address).collect();
    }
    container.dns_search = service.read("dns_search", texts).unwrap_or_default().into();
    container.dns_opt = service.read("dns_opt", texts).unwrap_or_default().into();
    container.extra_hosts = service.read_or_default("extra_hosts", extra_hosts);
}

/// Reads `- NAME:ADDRESS`, `- NAME=ADDRESS` or `NAME: ADDRESS`. Both forms may list several addresses.
/// They are sorted as in the canonical model, so that reordering them replaces no replica.
pub(crate) fn extra_hosts(at: &Cursor<'_>) -> Vec<(String, String)> {
    let mut hosts = host_entries(at);
    hosts.sort_by_cached_key(|(name, address)| format!("{name}={address}"));
    hosts
}

fn host_entries(at: &Cursor<'_>) -> Vec<(String, String)> {
    let mut hosts = Vec::new();
    if at.is_list() {
        for item in non_empty_items(at) {
            let Some(text) = non_empty_text(&item) else { continue };
            match text.split_once('=').or_else(|| text.split_once(':')) {
                Some((name, addresses)) => {
                    hosts.extend(addresses.split(',').filter_map(|address| host(&item, name, address)))
                }
                None => item.error_with(
                    format!("invalid host mapping '{text}'"),
                    "use NAME:ADDRESS, such as db:10.0.0.5",
                ),
            }
        }
        return hosts;
    }
    for entry in at.all_entries() {
        for address in entry.items_or_one() {
            if let Some(text) = non_empty_text(&address) {
                hosts.extend(host(&address, entry.key(), &text));
            }
        }
    }
    hosts
}

fn host(at: &Cursor<'_>, name: &str, address: &str) -> Option<(String, String)> {
    let name = name.trim();
    let address = address.trim();
    let bare = address
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'))
        .unwrap_or(address);
    if name.is_empty() || name.contains(char::is_whitespace) {
        at.error(format!("invalid host name '{name}'"));
        return None;
    }
    if bare != HOST_GATEWAY && bare.parse::<IpAddr>().is_err() {
        at.error(format!(
            "invalid address '{address}': expected an IP address or '{HOST_GATEWAY}'"
        ));
    }
    Some((name.to_string(), bare.to_string()))
}
