//! The packets that wait for a replica. Performs no I/O.
//!
//! **Invariant:** a frontend can always hold one packet, so a flood on other frontends cannot keep it from waking up.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gantry_model::demand::{DemandPolicy, Flow};
use gantry_model::spec::Protocol;
use gantry_model::{DurationMs, ServiceId};
use gantry_netplan::Attempt;

/// The most kernel memory that the held packets of a node take, which is enough for 8,192 connections.
const BYTES_MAX: usize = 16 << 20;
/// The memory that a small packet takes with its conntrack entry.
const PACKET_BYTES_MIN: usize = 2048;

/// A packet in the kernel's queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct Packet {
    pub(super) id: u32,
    pub(super) attempt: Attempt,
    pub(super) bytes: usize,
    /// Whether it is demand.
    pub(super) is_counted: bool,
}

/// The result of offering a packet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Offered {
    /// A packet to drop: this one, or an earlier copy.
    pub(super) dropped: Option<u32>,
    /// Whether a connection that is demand has begun to wait.
    pub(super) is_new: bool,
}

/// The held packets of a node.
#[derive(Debug, Default)]
pub(super) struct Held {
    /// The packets with their deadlines, in the order of arrival. No queue is empty.
    queues: BTreeMap<ServiceId, VecDeque<(DurationMs, Packet)>>,
    arrived: BTreeMap<ServiceId, u64>,
    bytes: usize,
}

impl Packet {
    fn cost(&self) -> usize {
        self.bytes.max(PACKET_BYTES_MIN)
    }
}

impl Held {
    /// Holds a packet if there is room.
    pub(super) fn offer(
        &mut self,
        frontend: ServiceId,
        policy: &DemandPolicy,
        packet: Packet,
        now: DurationMs,
    ) -> Offered {
        let queue = self.queues.entry(frontend).or_default();
        let is_first_demand = packet.is_counted && !queue.iter().any(|(_, held)| held.is_counted);
        let has_room = queue.len() < policy.queue_size as usize && self.bytes + packet.cost() <= BYTES_MAX;
        let fits = has_room || is_first_demand || queue.is_empty();
        let earlier = queue.iter_mut().find(|(_, held)| held.attempt == packet.attempt);
        let is_new = earlier.is_none() && packet.is_counted;
        let dropped = match earlier {
            // The kernel empties its queue when a hook is removed, so the retransmission may be the only copy.
            Some((_, held)) if packet.attempt.protocol == Protocol::Tcp && packet.cost() <= held.cost() => {
                Some(std::mem::replace(&mut held.id, packet.id))
            }
            Some(_) | None if !fits => Some(packet.id),
            Some(_) | None => {
                queue.push_back((DurationMs(now.0.saturating_add(policy.queue_timeout.0)), packet));
                self.bytes += packet.cost();
                None
            }
        };
        if is_new {
            *self.arrived.entry(frontend).or_default() += 1;
        }
        Offered {
            dropped,
            is_new: is_new && dropped.is_none(),
        }
    }

    /// Removes and returns the packets of the frontends that no longer hold any.
    pub(super) fn release(&mut self, holds: impl Fn(ServiceId) -> bool) -> Vec<u32> {
        self.remove(|frontend, _| !holds(frontend))
    }

    /// Removes and returns the packets that have waited too long.
    pub(super) fn expire(&mut self, now: DurationMs) -> Vec<u32> {
        self.remove(|_, deadline| deadline <= now)
    }

    fn remove(&mut self, is_due: impl Fn(ServiceId, DurationMs) -> bool) -> Vec<u32> {
        let mut removed = Vec::new();
        for (frontend, queue) in &mut self.queues {
            while let Some(&(deadline, packet)) = queue.front()
                && is_due(*frontend, deadline)
            {
                queue.pop_front();
                self.bytes -= packet.cost();
                removed.push(packet.id);
            }
        }
        self.queues.retain(|_, queue| !queue.is_empty());
        removed
    }

    /// Returns when the next packet expires.
    pub(super) fn next_deadline(&self) -> Option<DurationMs> {
        let oldest = self.queues.values().filter_map(VecDeque::front);
        oldest.map(|(deadline, _)| *deadline).min()
    }

    /// Adds the connections that have arrived since the previous call, and those that wait.
    pub(super) fn report(&mut self, flows: &mut BTreeMap<ServiceId, Flow>) {
        for (frontend, arrived) in std::mem::take(&mut self.arrived) {
            flows.entry(frontend).or_default().arrived += arrived;
        }
        for (frontend, queue) in &self.queues {
            let counted = queue.iter().filter(|(_, packet)| packet.is_counted);
            let connections: BTreeSet<&Attempt> = counted.map(|(_, packet)| &packet.attempt).collect();
            flows.entry(*frontend).or_default().waiting = connections.len() as u32;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLOODED: ServiceId = ServiceId(1);
    const QUIET: ServiceId = ServiceId(2);

    fn offer(held: &mut Held, frontend: ServiceId, (id, port): (u32, u16), bytes: usize) -> Offered {
        let policy = DemandPolicy {
            queue_size: u32::MAX,
            queue_timeout: DurationMs(100),
            ..DemandPolicy::default()
        };
        let attempt = Attempt {
            protocol: Protocol::Tcp,
            source: ([192, 0, 2, 1], port).into(),
            destination: ([192, 0, 2, 2], 80).into(),
            link: None,
        };
        let packet = Packet {
            id,
            attempt,
            bytes,
            is_counted: true,
        };
        held.offer(frontend, &policy, packet, DurationMs(u64::from(id)))
    }

    #[test]
    fn a_full_node_still_wakes_another_frontend() {
        let mut held = Held::default();
        let offers = (0..300).map(|port| offer(&mut held, FLOODED, (port.into(), port), 1 << 16));
        assert_eq!(offers.filter(|offered| offered.is_new).count(), 256);
        assert!(offer(&mut held, QUIET, (300, 1), 60).is_new);
        assert_eq!(offer(&mut held, QUIET, (301, 2), 60).dropped, Some(301));
        assert_eq!(held.release(|frontend| frontend == QUIET).len(), 256);
        assert!(offer(&mut held, QUIET, (302, 2), 60).is_new);
    }

    #[test]
    fn a_retransmission_replaces_the_packet_and_keeps_the_deadline() {
        let mut held = Held::default();
        offer(&mut held, QUIET, (1, 7), 60);
        let again = offer(&mut held, QUIET, (50, 7), 60);
        assert_eq!((again.dropped, again.is_new), (Some(1), false));
        assert!(held.expire(DurationMs(100)).is_empty());
        assert_eq!(held.expire(DurationMs(101)), [50]);
        assert_eq!((held.next_deadline(), held.bytes), (None, 0));
    }
}
