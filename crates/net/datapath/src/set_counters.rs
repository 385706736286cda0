//! Reads the packet counters of the elements of an nftables set.

use std::io;

use rtnetlink::packet_core::NLM_F_DUMP;
use rtnetlink::sys::Socket;

use crate::netlink::{self, attribute};
use crate::nft_netlink::{Attributes, ELEMENT_GET, REQUEST};

// linux/netfilter/nf_tables.h.
const ELEMENTS: u16 = 3;
const KEY: [u16; 2] = [1, 1];
const PACKETS: [u16; 3] = [7, 2, 2];

/// Passes the key and the count of each element to `visit`, for IPv4 and IPv6. An element can be missed while others expire.
pub(crate) fn read(socket: &Socket, table: &str, set: &str, mut visit: impl FnMut(&[u8], u64)) -> io::Result<()> {
    for family in [nix::libc::NFPROTO_IPV4, nix::libc::NFPROTO_IPV6] {
        let names = Attributes::default().text(1, table).text(2, set);
        let request = names.message(ELEMENT_GET, REQUEST | NLM_F_DUMP, (family as u8, 0));
        let dumped = netlink::dump(socket, &request, |attributes| {
            for (_, element) in netlink::attributes(attribute(attributes, ELEMENTS).unwrap_or_default()) {
                let packets = netlink::nested(element, &PACKETS).and_then(<[u8]>::first_chunk);
                if let Some((key, packets)) = netlink::nested(element, &KEY).zip(packets) {
                    visit(key, u64::from_be_bytes(*packets));
                }
            }
        });
        match dumped {
            // This family has no such table.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    Ok(())
}
