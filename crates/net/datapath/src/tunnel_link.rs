//! The operations that VXLAN and WireGuard links have in common.

use std::net::Ipv4Addr;

use rtnetlink::LinkUnspec;
use rtnetlink::packet_route::address::AddressFlags;
use rtnetlink::packet_route::link::LinkMessage;

use crate::error::NetlinkContext;
use crate::links::{Link, Links};
use crate::{NetworkError, sysctl};

pub(crate) async fn add(links: &Links, message: LinkMessage, name: &str) -> Result<(), NetworkError> {
    let added = links.handle.link().add(message).execute().await;
    added.context(|| format!("create link {name}"))
}

/// Brings a tunnel link up and assigns it the gateway address.
pub(crate) async fn ensure_link(links: &Links, name: &str, mtu: u32, gateway: Ipv4Addr) -> Result<Link, NetworkError> {
    let link = links.existing(name).await?;
    if link.mtu != mtu {
        let message = LinkUnspec::new_with_index(link.index).mtu(mtu).build();
        let changed = links.handle.link().change(message).execute().await;
        changed.context(|| format!("set the MTU of {name}"))?;
    }
    // Client packets arrive here although their route points elsewhere. If the host uses reverse path filtering, it
    // must take the mark into account.
    sysctl::set(&format!("ipv4/conf/{name}/src_valid_mark"), "1")?;
    let is_filtering = !sysctl::has_value("ipv4/conf/all/rp_filter", "0")?;
    sysctl::set(
        &format!("ipv4/conf/{name}/rp_filter"),
        if is_filtering { "2" } else { "0" },
    )?;
    links.set_up(&link).await?;
    // Makes replies to traffic that the node sends or masquerades return through the same link.
    links.ensure_address(&link, gateway, 32, AddressFlags::empty()).await?;
    Ok(link)
}
