//! The DNS server's packet handling without a socket, for `tests/fuzz`.

use std::net::Ipv4Addr;

use gantry_model::DurationMs;
use gantry_netplan::Zone;
use hickory_proto::op::Message;

use super::cache::Cache;
use super::responder::{Decision, Query, Responder, Transport};

/// Returns the response to the UDP `packet` from `source`, or `None` if it is dropped.
///
/// A forwarded query gets `upstream` as the resolver's response, passed through the cache. If that response is not
/// cacheable, the result is SERVFAIL.
#[must_use]
pub fn respond(zone: &Zone, source: Ipv4Addr, packet: &[u8], upstream: &[u8]) -> Option<Vec<u8>> {
    match Responder::default().respond(zone, source, Query::decode(packet, Transport::Udp)?) {
        Decision::Drop => None,
        Decision::Reply(response) => Some(response),
        Decision::Forward(query) => {
            let mut cache = Cache::default();
            if let Ok(response) = Message::from_vec(upstream) {
                cache.put(&query, response, DurationMs(0));
            }
            let cached = cache.get(&query, DurationMs(1500));
            Some(query.client_reply(cached.unwrap_or_else(|| query.servfail())))
        }
    }
}
