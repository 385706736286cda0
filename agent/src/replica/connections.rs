//! Decides which connections of a draining replica carry a request that its stop signal must wait for.
//!
//! The protocol is unknown, so this goes by who has sent how much, and when. An *exchange* lasts from the client's data to the last
//! data that the replica sends before the client's next.
//!
//! | connection | in use |
//! |---|---|
//! | from a replica of the same service | only while a single request has had no response at all |
//! | the replica sent last, at least 5 s ago | no |
//! | persistent: its client keeps starting quick exchanges, so it will never end | only during a slow or large exchange, and the next |
//! | any other | yes |
//!
//! Out of scope: requests that are multiplexed with quick ones, as in HTTP/2. They have the grace period.

use std::collections::BTreeMap;
use std::net::IpAddr;

use gantry_datapath::Connection;
use gantry_model::{DurationMs, Timestamp};

/// A connection is idle (keep-alive) if the replica sent the last data and nothing has been sent for this long. A shorter time would
/// mistake a slow response for idleness in protocols that acknowledge requests (HTTP/2).
const IDLE_THRESHOLD: DurationMs = DurationMs::secs(5);

/// Exchanges show that a connection is persistent only once it has been observed for this long. Earlier ones may be a handshake, or
/// requests that were queued before the removal.
pub(super) const PERSISTENT_AFTER: DurationMs = DurationMs::secs(1);

/// An exchange that takes this long is slow. Heartbeats and ordinary queries take a few milliseconds.
const SLOW_EXCHANGE: DurationMs = DurationMs(250);

/// Data of at least this size, that of an HTTP/2 frame, is part of a large transfer if it is [`BULK_RATIO`] times that in the other
/// direction.
const BULK_BYTES_MIN: u64 = 16 << 10;

/// The receiver of such a frame replies with about 40 bytes of flow control, which are no exchange.
const BULK_RATIO: u64 = 256;

/// The numbers of connections by what they do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// Those that the stop waits for.
    pub(super) in_use: usize,
    /// All others.
    pub(super) ignored: usize,
    /// Whether a persistent connection is in the middle of a quick exchange.
    pub(super) is_responding: bool,
}

/// The history of the open connections, by ID.
#[derive(Debug)]
pub(super) struct Tracker {
    /// No connection is persistent before this time.
    persistent_from: Timestamp,
    histories: BTreeMap<u64, History>,
}

#[derive(Debug, Clone, Copy)]
struct History {
    first_seen_at: Timestamp,
    /// The connection when its first data or its latest exchange was seen.
    exchange_start: Connection,
    latest: Connection,
    /// Whether it is persistent, and its last completed exchange was quick.
    is_recurring: bool,
}

impl Tracker {
    /// Creates a tracker that waits for all requests that arrive before `persistent_from`.
    pub(super) const fn new(persistent_from: Timestamp) -> Self {
        Self {
            persistent_from,
            histories: BTreeMap::new(),
        }
    }

    /// Classifies the open connections. `is_member` returns whether an address is that of a replica of the same service.
    pub(super) fn observe(&mut self, open: &[Connection], is_member: &dyn Fn(IpAddr) -> bool, now: Timestamp) -> Usage {
        let mut earlier = std::mem::take(&mut self.histories);
        let mut usage = Usage::default();
        for connection in open {
            let mut history = earlier.remove(&connection.id).unwrap_or(History {
                first_seen_at: now,
                exchange_start: *connection,
                latest: *connection,
                is_recurring: false,
            });
            let is_persistent = now >= self.persistent_from.max(history.first_seen_at.after(PERSISTENT_AFTER));
            history.advance(connection);
            history.is_recurring &= is_persistent;
            if is_member(connection.remote) {
                usage.in_use += usize::from(history.is_single_request());
            } else if history.is_recurring && exchange_time(connection) < SLOW_EXCHANGE {
                usage.is_responding |= awaits_response(connection);
            } else {
                usage.in_use += usize::from(awaits_response(connection) || connection.sent.silence < IDLE_THRESHOLD);
            }
            self.histories.insert(connection.id, history);
        }
        usage.ignored = open.len() - usage.in_use;
        usage
    }
}

impl History {
    fn advance(&mut self, connection: &Connection) {
        if self.exchange_start.received.bytes == 0 {
            self.exchange_start = *connection;
        }
        let start = &self.exchange_start;
        let received = connection.received.bytes.saturating_sub(start.received.bytes);
        let sent = connection.sent.bytes.saturating_sub(start.sent.bytes);
        if connection.received.bytes > self.latest.received.bytes && sent > 0 {
            let is_bulk = received.max(sent) >= BULK_BYTES_MIN.max(received.min(sent).saturating_mul(BULK_RATIO));
            self.is_recurring = !is_bulk && exchange_time(&self.latest) < SLOW_EXCHANGE;
            self.exchange_start = *connection;
        } else if connection.received.bytes > self.latest.received.bytes && awaits_response(&self.latest) {
            // The client sends without a response, as in an upload.
            self.is_recurring = false;
        }
        self.latest = *connection;
    }

    /// Returns whether the client has sent something once, and the replica nothing. Heartbeats are answered or repeated.
    fn is_single_request(&self) -> bool {
        let received = self.latest.received.bytes;
        let first = self.exchange_start.received.bytes;
        self.latest.sent.bytes == 0 && received > 0 && received == first
    }
}

/// Returns whether the current exchange is incomplete. Times are coarse, so a response may have the same one as its request.
fn awaits_response(connection: &Connection) -> bool {
    let Connection { received, sent, .. } = connection;
    connection.has_backlog || received.silence < sent.silence || (received.bytes > 0 && sent.bytes == 0)
}

/// Returns how long the current exchange has taken.
fn exchange_time(connection: &Connection) -> DurationMs {
    match awaits_response(connection) {
        true => connection.received.silence,
        false => connection.received.silence.saturating_sub(connection.sent.silence),
    }
}

#[cfg(test)]
mod tests {
    use gantry_datapath::Transfer;

    use super::*;

    /// The time at which the drain begins, in milliseconds.
    const START: u64 = 10_000;

    /// Data in one direction: `bytes` every `period` from `first` until `last`, in milliseconds.
    #[derive(Clone, Copy)]
    struct Flow {
        first: u64,
        last: u64,
        period: u64,
        bytes: u64,
    }

    const SILENT: Flow = every(u64::MAX, 1, 0);

    const fn every(first: u64, period: u64, bytes: u64) -> Flow {
        Flow {
            first,
            last: u64::MAX,
            period,
            bytes,
        }
    }

    const fn once(at: u64) -> Flow {
        until(at, every(at, 1, 100))
    }

    const fn until(last: u64, flow: Flow) -> Flow {
        Flow { last, ..flow }
    }

    impl Flow {
        fn at(self, now: u64) -> Transfer {
            let elapsed = now.min(self.last).checked_sub(self.first);
            let count = elapsed.map_or(0, |elapsed| elapsed / self.period + 1);
            let latest = count.checked_sub(1).map_or(0, |index| self.first + index * self.period);
            Transfer {
                bytes: count * self.bytes,
                silence: DurationMs(now - latest),
            }
        }
    }

    /// Returns after how many milliseconds the connection is first not in use, or `None` if it is for 20 s.
    fn released_after(received: Flow, sent: Flow, is_member: &dyn Fn(IpAddr) -> bool) -> Option<u64> {
        let mut tracker = Tracker::new(Timestamp(START));
        (0..20_000).step_by(50).find(|elapsed| {
            let now = START + elapsed;
            let connection = Connection {
                id: 1,
                remote: IpAddr::from([10, 128, 0, 9]),
                has_backlog: false,
                received: received.at(now),
                sent: sent.at(now),
            };
            tracker.observe(&[connection], is_member, Timestamp(now)).in_use == 0
        })
    }

    #[test]
    fn requests_of_clients_hold_a_drain_and_persistent_connections_do_not() {
        let late_request = until(10_500, every(0, 10, 50));
        for (case, received, sent, expected) in [
            ("idle", once(1_000), once(1_010), Some(0)),
            ("recently used", once(8_990), once(9_000), Some(4_000)),
            ("busy pool", every(0, 10, 50), every(2, 10, 200), Some(1_000)),
            ("heartbeat", every(500, 1_000, 10), every(502, 1_000, 10), Some(1_500)),
            ("slow request", once(9_000), SILENT, None),
            ("slow request with the handshake", once(0), SILENT, None),
            (
                "slow request after quick ones",
                late_request,
                until(10_495, every(2, 10, 200)),
                None,
            ),
            ("slow requests in turn", every(0, 600, 50), every(590, 600, 200), None),
            ("download", once(9_000), every(9_000, 1_000, 500), None),
            (
                "download with flow control",
                every(5, 20, 26),
                every(0, 20, 16_384),
                None,
            ),
            ("upload", every(0, 100, 500), once(0), None),
        ] {
            assert_eq!(released_after(received, sent, &|_| false), expected, "{case}");
        }
    }

    #[test]
    fn members_hold_a_drain_only_with_an_unanswered_request() {
        for (case, received, sent, expected) in [
            ("heartbeat", every(0, 1_000, 10), every(2, 1_000, 10), Some(0)),
            ("stream to the member", once(0), every(0, 100, 50), Some(0)),
            ("the member's pong", once(9_010), once(9_000), Some(0)),
            ("unanswered heartbeat", every(500, 1_000, 10), SILENT, Some(500)),
            ("slow request", once(9_000), SILENT, None),
        ] {
            assert_eq!(released_after(received, sent, &|_| true), expected, "{case}");
        }
    }
}
