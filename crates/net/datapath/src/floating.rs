//! Answers ARP for the floating addresses that this node holds. [`Election`] decides which those are.
//!
//! **Invariant:** the kernel has no floating address, so none outlives the agent. The rules that translate them do, and keep serving
//! the clients that still send to this node.
//! **Invariant:** a node that is neither holder nor candidate opens no socket and sets no timer.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_all;
use gantry_env::{Env, System};
use gantry_model::NodeId;
use gantry_model::floating_pool::FloatingAddress;
use gantry_model::net::Ipv4Net;
use gantry_netplan::floating::{
    ARP_ETHER_TYPE, Arp, Election, HEARTBEAT_ETHER_TYPE, Heartbeat, Mac, Messages, Station, TICK_INTERVAL,
    render_handover,
};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, bind};
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::nft;

/// Interval between checks of the links' addresses and carriers.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// How long a takeover waits for its rules. Heartbeats wait too, so it is well below the time after which candidates take over.
const RULES_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause after those rules could not be loaded.
const RULES_RETRY: Duration = Duration::from_secs(5);
/// Maximum number of frames that are read from a socket at once, so that a flood does not stop the heartbeats.
const FRAMES_PER_WAKE: usize = 256;
/// Size of the receive buffer in bytes: an Ethernet frame.
const FRAME_BYTES: usize = 1514;

/// The floating addresses of an applied plan.
pub(crate) type Assigned = Vec<Arc<FloatingAddress>>;

/// Takes part in the elections for the floating addresses of a datapath.
pub struct FloatingAnnouncer {
    assigned: watch::Receiver<Assigned>,
    table: String,
    segments: Vec<Segment>,
    /// The content of `table`, unless it is the previous agent's.
    predecessors: Option<BTreeMap<Ipv4Addr, Ipv4Addr>>,
    retry_rules_at: Duration,
    /// The addresses for which no link could be opened, so that this is logged once.
    unreachable: BTreeSet<Ipv4Addr>,
}

/// One IPv4 network on an Ethernet link that has carrier.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Attachment {
    link: LinkAddr,
    mac: Mac,
    source: Ipv4Addr,
    network: Ipv4Net,
}

/// The election on one attachment. Its sockets are packet sockets, on which the datagram calls of a UDP socket work.
struct Segment {
    attachment: Attachment,
    arp: UdpSocket,
    heartbeats: UdpSocket,
    key: String,
    election: Election,
}

/// Returns the name of the table that passes connections to previous holders.
pub(crate) fn table(main: &str) -> String {
    format!("{main}_floating")
}

impl FloatingAnnouncer {
    pub(crate) const fn new(assigned: watch::Receiver<Assigned>, table: String) -> Self {
        Self {
            assigned,
            table,
            segments: Vec::new(),
            predecessors: None,
            retry_rules_at: Duration::ZERO,
            unreachable: BTreeSet::new(),
        }
    }

    /// Runs for `node` until the datapath is dropped. `report` is called regularly with the addresses that the node holds.
    pub async fn run(
        mut self,
        node: NodeId,
        has_session: impl Fn() -> bool + Send,
        report: impl Fn(Vec<Ipv4Addr>) + Send,
    ) {
        let mut scan_at = Duration::ZERO;
        let mut tick_at = Duration::ZERO;
        loop {
            if now() >= scan_at {
                self.scan(node).await;
                scan_at = now() + SCAN_INTERVAL;
            }
            self.segments.iter_mut().for_each(Segment::receive);
            if now() >= tick_at {
                tick_at = now() + TICK_INTERVAL;
                let has_session = has_session();
                self.tick(has_session).await;
                report(
                    self.segments
                        .iter()
                        .flat_map(|segment| segment.election.held())
                        .collect(),
                );
            }
            let is_idle = self.segments.is_empty() && self.unreachable.is_empty();
            if is_idle {
                self.hand_over().await;
                report(Vec::new());
            }
            tokio::select! {
                changed = self.assigned.changed() => match changed {
                    // A successor takes over now, before the replicas of a drained holder stop.
                    Ok(()) => {
                        scan_at = Duration::ZERO;
                        tick_at = Duration::ZERO;
                    }
                    Err(_) => return,
                },
                () = sleep(tick_at.saturating_sub(now())), if !is_idle => {}
                () = readable(&self.segments) => {}
            }
        }
    }

    /// Matches the assigned addresses with the links. A link that has lost its carrier forgets its addresses.
    async fn scan(&mut self, node: NodeId) {
        let assigned = self.assigned.borrow_and_update().clone();
        let is_candidate = |floating: &FloatingAddress| floating.candidates.contains(&node);
        if self.segments.is_empty() && !assigned.iter().any(|floating| is_candidate(floating)) {
            self.unreachable.clear();
            return;
        }
        let Ok(Ok(attachments)) = tokio::task::spawn_blocking(attachments).await else {
            return;
        };
        let mut known = std::mem::take(&mut self.segments);
        let mut remaining: Vec<&FloatingAddress> = assigned.iter().map(Arc::as_ref).collect();
        let mut failure = None;
        for attachment in attachments {
            let is_inside = |floating: &&FloatingAddress| attachment.network.contains(floating.address);
            let own: Vec<&FloatingAddress> = remaining.iter().copied().filter(is_inside).collect();
            let segment = match known.iter().position(|segment| segment.attachment == attachment) {
                Some(index) => Ok(known.swap_remove(index)),
                None if own.iter().any(|floating| is_candidate(floating)) => Segment::open(node, attachment.clone()),
                None => continue,
            };
            match segment {
                Ok(mut segment) => {
                    remaining.retain(|floating| !is_inside(floating));
                    segment.assign(&own);
                    self.segments.extend((!segment.election.is_idle()).then_some(segment));
                }
                Err(error) => failure = Some(error.to_string()),
            }
        }
        remaining.retain(|floating| is_candidate(floating));
        let unreachable: BTreeSet<Ipv4Addr> = remaining.iter().map(|floating| floating.address).collect();
        let reason = failure
            .as_deref()
            .unwrap_or("no Ethernet link with carrier is on its network");
        for address in unreachable.difference(&self.unreachable) {
            tracing::warn!(%address, reason, "this node cannot hold a floating address");
        }
        self.unreachable = unreachable;
    }

    async fn tick(&mut self, has_session: bool) {
        let now = now();
        let segments = self.segments.iter_mut();
        let messages: Vec<Messages> = segments
            .map(|segment| segment.election.tick(now, has_session))
            .collect();
        self.hand_over().await;
        for (segment, messages) in self.segments.iter().zip(messages) {
            segment.send(messages);
        }
    }

    /// Updates the rules for the connections of previous holders. Those of the previous agent stay until the node holds an address.
    async fn hand_over(&mut self) {
        let elections = || self.segments.iter().map(|segment| &segment.election);
        let wanted: BTreeMap<Ipv4Addr, Ipv4Addr> = elections().flat_map(Election::predecessors).collect();
        let is_current = match &self.predecessors {
            Some(predecessors) => *predecessors == wanted,
            None => elections().flat_map(Election::held).next().is_none(),
        };
        if is_current || now() < self.retry_rules_at {
            return;
        }
        let commands = render_handover(&wanted, &self.table);
        match timeout(RULES_TIMEOUT, nft::commit(&self.table, &commands)).await {
            Ok(Ok(())) => self.predecessors = Some(wanted),
            Ok(Err(error)) => {
                tracing::warn!(%error, "connections to the previous holder of a floating address are reset");
                self.retry_rules_at = now() + RULES_RETRY;
            }
            Err(_) => tracing::warn!("timed out loading the rules for the previous holder of a floating address"),
        }
    }
}

impl Segment {
    fn open(node: NodeId, attachment: Attachment) -> io::Result<Self> {
        let open = |ether_type: u16| {
            let protocol = i32::from(ether_type.to_be()).into();
            let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
            bind(socket.as_raw_fd(), &attachment.link)?;
            UdpSocket::from_std(socket.into())
        };
        let Attachment { source, mac, .. } = attachment;
        let origin = Duration::from_millis(System.now().millis()).saturating_sub(now());
        Ok(Self {
            arp: open(ARP_ETHER_TYPE)?,
            heartbeats: open(HEARTBEAT_ETHER_TYPE)?,
            key: String::new(),
            election: Election::new(Station { node, source, mac }, origin),
            attachment,
        })
    }

    fn assign(&mut self, addresses: &[&FloatingAddress]) {
        if let Some(first) = addresses.first() {
            self.key.clone_from(&first.key);
        }
        self.election.assign(addresses.iter().copied(), now());
    }

    fn receive(&mut self) {
        let now = now();
        let mut buffer = [0; FRAME_BYTES];
        for _ in 0..FRAMES_PER_WAKE {
            let Ok(length) = self.heartbeats.try_recv(&mut buffer) else {
                break;
            };
            if let Some(heartbeat) = Heartbeat::parse(&buffer[..length], &self.key) {
                self.election.receive(&heartbeat, now);
            }
        }
        for _ in 0..FRAMES_PER_WAKE {
            let Ok(length) = self.arp.try_recv(&mut buffer) else {
                break;
            };
            let Some(packet) = Arp::parse(&buffer[..length]) else {
                continue;
            };
            self.election.see(packet.sender, now);
            // A gratuitous request may be that of a successor whose heartbeat has not been read yet.
            if packet.is_request
                && packet.sender != packet.target
                && let Some(mac) = self.election.answer(packet.target)
            {
                transmit(&self.arp, &packet.reply(self.attachment.mac, mac));
            }
        }
    }

    fn send(&self, messages: Messages) {
        let Attachment { mac, source, .. } = self.attachment;
        for frame in messages
            .heartbeat
            .iter()
            .flat_map(|heartbeat| heartbeat.frames(&self.key))
        {
            transmit(&self.heartbeats, &frame);
        }
        for address in messages.announced {
            transmit(&self.arp, &Arp::request(mac, address, address));
        }
        for address in messages.probed {
            transmit(&self.arp, &Arp::request(mac, source, address));
        }
    }
}

fn now() -> Duration {
    System.monotonic().to_std()
}

/// Sends a frame without waiting. Every frame is repeated or asked for again, so a failure is only logged.
fn transmit(socket: &UdpSocket, frame: &[u8]) {
    if let Err(error) = socket2::SockRef::from(socket).send(frame) {
        tracing::debug!(%error, "failed to send a frame for a floating address");
    }
}

/// Waits until a socket has a frame.
async fn readable(segments: &[Segment]) {
    if segments.is_empty() {
        return std::future::pending().await;
    }
    let sockets = segments.iter().flat_map(|segment| [&segment.arp, &segment.heartbeats]);
    let waits: Vec<_> = sockets.map(|socket| Box::pin(socket.readable())).collect();
    drop(select_all(waits).await);
}

/// Lists the networks of the Ethernet links that have carrier, the smallest first.
fn attachments() -> nix::Result<Vec<Attachment>> {
    let is_usable = |entry: &InterfaceAddress| {
        entry
            .flags
            .contains(InterfaceFlags::IFF_RUNNING | InterfaceFlags::IFF_BROADCAST)
            && !entry.flags.contains(InterfaceFlags::IFF_NOARP)
    };
    let entries: Vec<InterfaceAddress> = getifaddrs()?.filter(is_usable).collect();
    let links: BTreeMap<&str, LinkAddr> = entries
        .iter()
        .filter_map(|entry| Some((entry.interface_name.as_str(), *entry.address.as_ref()?.as_link_addr()?)))
        .collect();
    let attachment = |entry: &InterfaceAddress| {
        let source = entry.address.as_ref()?.as_sockaddr_in()?.ip();
        let prefix = entry.netmask.as_ref()?.as_sockaddr_in()?.ip().to_bits().count_ones();
        // An address may have a label such as `eth0:1`.
        let link = *links.get(entry.interface_name.split(':').next()?)?;
        Some(Attachment {
            link,
            mac: link.addr()?,
            source,
            network: Ipv4Net::new(source, prefix as u8),
        })
    };
    let mut attachments: Vec<Attachment> = entries.iter().filter_map(attachment).collect();
    attachments.sort_by_key(|attachment| attachment.network.size());
    Ok(attachments)
}
