//! Receives UDP heartbeats and maps them to sessions.
//!
//! **Invariant:** a UDP heartbeat has exactly the effect of a heartbeat on the session stream: it renews the node's
//! lease if the session is current.

use std::io::IoSliceMut;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_leader::Leases;
use gantry_model::id_map::IdMap;
use gantry_model::{DurationMs, NodeId, SessionId};
use gantry_proto::internal;
use gantry_rpc::udp_heartbeat::{DATAGRAM_BYTES, HeartbeatKey, KEY_BYTES, session_number};
use gantry_state::State;
use nix::sys::socket::{MsgFlags, MultiHeaders, recvmmsg, setsockopt, sockopt};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::context::{Context, Timing};

/// Number of times per heartbeat interval that the socket is drained. Waking up for each of 5,000 datagrams per second
/// accounted for half of an idle leader's CPU time.
const POLLS_PER_HEARTBEAT: u64 = 10;

/// After the heartbeat interval was raised, open sessions still have their short leases.
const POLL_INTERVAL_MS_MAX: u64 = 100;

/// Socket receive buffer size. The kernel accounts about 800 bytes per datagram, so this holds 5,000.
const RECV_BUFFER_BYTES: usize = 4 << 20;

/// Maximum number of datagrams per poll, or 50,000 per second. A flood of the port causes lost UDP heartbeats but
/// delays nothing else.
const DATAGRAMS_PER_POLL_MAX: usize = 5_000;

/// Number of datagrams read per system call.
const BATCH_SIZE: usize = 50;

/// With a shorter lease, there is no time to detect lost datagrams and fall back to heartbeats on the session stream.
const HEARTBEATS_PER_LEASE_MIN: u64 = 4;

/// The sessions of this server that may send UDP heartbeats.
#[derive(Debug, Default)]
pub struct UdpHeartbeats {
    /// Whether the UDP socket is bound.
    is_open: AtomicBool,
    sources: Mutex<SourceTable>,
}

#[derive(Debug, Default)]
struct SourceTable {
    last: u64,
    by_number: IdMap<u64, Arc<HeartbeatSource>>,
}

/// The UDP heartbeat state of one session.
#[derive(Debug)]
pub struct HeartbeatSource {
    number: u64,
    node: NodeId,
    session: SessionId,
    key: HeartbeatKey,
    /// The session's timing. It renews no lease once the cluster's differs.
    timing: Timing,
    /// Send time of the latest heartbeat, on the node's clock. Older heartbeats are rejected as replays.
    newest_ms: AtomicU64,
    /// Send time of the latest heartbeat that renewed the lease.
    renewed_ms: AtomicU64,
    /// Arrival time of the latest heartbeat, in milliseconds on the monotonic clock.
    received_at: AtomicU64,
    /// The last revision of the state in which the node was found ready, so that an idle leader looks no node up.
    ready_in: AtomicU64,
    is_active: AtomicBool,
    /// Notified when [`HeartbeatSource::is_active`] changes.
    pub changed: Notify,
}

impl HeartbeatSource {
    /// Returns whether UDP heartbeats are arriving.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Returns the send time (on the node's clock) of the latest heartbeat that renewed the lease, or 0 if there was
    /// none.
    pub fn renewed_ms(&self) -> u64 {
        self.renewed_ms.load(Ordering::Relaxed)
    }

    /// Renews the lease for a heartbeat sent at `sent_ms`. Only successful renewals may be reported to the node, which
    /// relies on them. `timing` is that of `state`.
    fn renew(&self, sent_ms: u64, (state, timing): (&State, Timing), leases: &mut Leases, now: DurationMs) -> bool {
        let is_renewed = timing == self.timing
            && (self.ready_in.load(Ordering::Relaxed) == state.revision() || state.is_ready(self.node))
            && leases.extend_by(self.node, self.session, now + timing.lease);
        if is_renewed {
            self.ready_in.store(state.revision(), Ordering::Relaxed);
            self.renewed_ms.store(sent_ms, Ordering::Relaxed);
        }
        is_renewed
    }

    fn set_active(&self, is_active: bool) {
        // Only the receiving task writes it.
        if self.is_active() != is_active {
            self.is_active.store(is_active, Ordering::Relaxed);
            self.changed.notify_one();
        }
    }
}

impl UdpHeartbeats {
    /// Registers a session and returns the parameters for its agent, or `None` if UDP heartbeats cannot be used.
    pub fn register(
        &self,
        context: &Context,
        node: NodeId,
        session: SessionId,
        timing: Timing,
    ) -> Option<(Arc<HeartbeatSource>, internal::UdpHeartbeatOffer)> {
        if !self.is_open.load(Ordering::Relaxed) || timing.lease.0 < timing.heartbeat.0 * HEARTBEATS_PER_LEASE_MIN {
            return None;
        }
        let mut secret = [0; KEY_BYTES];
        context.env.fill_random(&mut secret);
        Some(self.insert(node, session, timing, &secret))
    }

    fn insert(
        &self,
        node: NodeId,
        session: SessionId,
        timing: Timing,
        secret: &[u8; KEY_BYTES],
    ) -> (Arc<HeartbeatSource>, internal::UdpHeartbeatOffer) {
        let mut sources = self.sources();
        sources.last += 1;
        let source = Arc::new(HeartbeatSource {
            number: sources.last,
            node,
            session,
            key: HeartbeatKey::new(secret),
            timing,
            newest_ms: AtomicU64::new(0),
            renewed_ms: AtomicU64::new(0),
            received_at: AtomicU64::new(0),
            ready_in: AtomicU64::new(u64::MAX),
            is_active: AtomicBool::new(false),
            changed: Notify::new(),
        });
        sources.by_number.insert(source.number, source.clone());
        let offer = internal::UdpHeartbeatOffer {
            key: secret.to_vec().into(),
            number: source.number,
        };
        (source, offer)
    }

    /// Unregisters a closed session.
    pub fn unregister(&self, source: &HeartbeatSource) {
        self.sources().by_number.remove(&source.number);
    }

    fn sources(&self) -> MutexGuard<'_, SourceTable> {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks sessions without a UDP heartbeat since `before` as inactive, so that their agents fall back to the session
    /// stream.
    fn expire_silent(&self, before: DurationMs) {
        for source in self.sources().by_number.values() {
            if source.is_active() && source.received_at.load(Ordering::Relaxed) < before.0 {
                source.set_active(false);
            }
        }
    }
}

impl SourceTable {
    /// Returns the session and send time of a datagram, if it is authentic and not a replay.
    fn source_of(&self, datagram: &[u8]) -> Option<(&HeartbeatSource, u64)> {
        let source = self.by_number.get(&session_number(datagram)?)?;
        let sent_ms = source.key.verify(datagram)?;
        let newest = source.newest_ms.fetch_max(sent_ms, Ordering::Relaxed);
        (sent_ms > newest).then_some((source, sent_ms))
    }
}

/// Receives UDP heartbeats on `address` until `stop` is cancelled.
pub async fn listen(
    context: Arc<Context>,
    heartbeats: Arc<UdpHeartbeats>,
    address: SocketAddr,
    stop: CancellationToken,
) {
    let open = || UdpSocket::bind(address).and_then(|socket| socket.set_nonblocking(true).map(|()| socket));
    let socket = match open() {
        Ok(socket) => socket,
        Err(error) => {
            tracing::info!(%error, "failed to bind the UDP heartbeat port; using session heartbeats only");
            return;
        }
    };
    // Exceeding the system limit requires a capability that servers usually have.
    let forced = setsockopt(&socket, sockopt::RcvBufForce, &RECV_BUFFER_BYTES);
    if let Err(error) = forced.or_else(|_| setsockopt(&socket, sockopt::RcvBuf, &RECV_BUFFER_BYTES)) {
        tracing::debug!(%error, "failed to enlarge the UDP heartbeat receive buffer");
    }
    heartbeats.is_open.store(true, Ordering::Relaxed);
    let mut checked_at = context.env.monotonic();
    let mut batch = RecvBatch {
        datagrams: [[0; DATAGRAM_BYTES + 1]; BATCH_SIZE],
        lengths: [0; BATCH_SIZE],
    };
    let mut term_started = context.term_started.subscribe();
    loop {
        // Only a leader has sessions. Until then the kernel drops what exceeds the socket's buffer.
        let is_leader = context.term.load().is_some();
        if !is_leader && stop.run_until_cancelled(term_started.changed()).await.is_none() {
            return;
        }
        let heartbeat = context.timing().heartbeat;
        let wait = DurationMs((heartbeat.0 / POLLS_PER_HEARTBEAT).clamp(1, POLL_INTERVAL_MS_MAX));
        let wait = tokio::time::sleep(wait.to_std());
        if stop.run_until_cancelled(wait).await.is_none() {
            return;
        }
        receive_pending(&context, &heartbeats, &socket, &mut batch);
        let now = context.env.monotonic();
        if now.saturating_sub(checked_at).0 >= heartbeat.0 / 2 {
            checked_at = now;
            heartbeats.expire_silent(now.saturating_sub(DurationMs(heartbeat.0 * 5 / 2)));
        }
    }
}

/// Processes the queued datagrams.
fn receive_pending(context: &Context, heartbeats: &UdpHeartbeats, socket: &UdpSocket, batch: &mut RecvBatch) {
    let state = context.raft.shared_state();
    let now = context.env.monotonic();
    let timing = Timing::of(&state);
    let term = context.term.load_full();
    let sources = heartbeats.sources();
    let mut leases = term.as_ref().map(|term| term.leases());
    for _ in 0..DATAGRAMS_PER_POLL_MAX / BATCH_SIZE {
        let Ok(read) = batch.read(socket) else {
            return;
        };
        for (datagram, length) in batch.datagrams.iter().zip(&batch.lengths[..read]) {
            let (Some(leases), Some((source, sent_ms))) = (&mut leases, sources.source_of(&datagram[..*length])) else {
                continue;
            };
            source.received_at.store(now.0, Ordering::Relaxed);
            // If the renewal fails, the agent falls back to the session stream and receives the error there.
            source.set_active(source.renew(sent_ms, (state.as_ref(), timing), leases, now));
        }
        if read < BATCH_SIZE {
            return;
        }
    }
}

/// Buffers for the datagrams read by one system call.
struct RecvBatch {
    /// One extra byte detects oversized datagrams.
    datagrams: [[u8; DATAGRAM_BYTES + 1]; BATCH_SIZE],
    lengths: [usize; BATCH_SIZE],
}

impl RecvBatch {
    /// Reads the queued datagrams and returns their number.
    fn read(&mut self, socket: &UdpSocket) -> nix::Result<usize> {
        let mut headers = MultiHeaders::<()>::preallocate(BATCH_SIZE, None);
        let mut slices = self.datagrams.each_mut().map(|datagram| [IoSliceMut::new(datagram)]);
        let got = recvmmsg(
            socket.as_raw_fd(),
            &mut headers,
            slices.iter_mut(),
            MsgFlags::MSG_DONTWAIT,
            None,
        )?;
        let lengths = self.lengths.iter_mut().zip(got);
        Ok(lengths.map(|(length, message)| *length = message.bytes).count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_is_accepted_once_and_only_for_its_session() {
        let heartbeats = UdpHeartbeats::default();
        let (source, offer) =
            heartbeats.insert(NodeId(1), SessionId(1), Timing::of(&State::default()), &[1; KEY_BYTES]);
        let (other, _) = heartbeats.insert(NodeId(2), SessionId(2), Timing::of(&State::default()), &[2; KEY_BYTES]);
        let key = HeartbeatKey::new(&offer.key);
        let of = |datagram: &[u8]| heartbeats.sources().source_of(datagram).map(|(source, _)| source.node);
        let newer = key.sign(offer.number, 20);
        assert_eq!(of(&newer), Some(NodeId(1)));
        assert_eq!(of(&newer), None, "replayed");
        assert_eq!(of(&key.sign(offer.number, 10)), None, "out of order");
        assert_eq!(of(&key.sign(other.number, 30)), None, "signed by another session");
        let is_renewed = source.renew(
            20,
            (&State::default(), source.timing),
            &mut Leases::default(),
            DurationMs(1),
        );
        assert_eq!((is_renewed, source.renewed_ms()), (false, 0), "node is not ready");
        heartbeats.unregister(&source);
        assert_eq!(of(&key.sign(offer.number, 40)), None, "session is closed");
    }

    #[test]
    fn silent_source_falls_back_to_session_heartbeats() {
        let heartbeats = UdpHeartbeats::default();
        let (source, _) = heartbeats.insert(NodeId(1), SessionId(1), Timing::of(&State::default()), &[1; KEY_BYTES]);
        source.received_at.store(100, Ordering::Relaxed);
        source.set_active(true);
        heartbeats.expire_silent(DurationMs(100));
        assert!(source.is_active());
        heartbeats.expire_silent(DurationMs(101));
        assert!(!source.is_active());
    }
}
