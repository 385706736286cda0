//! Relays the datagrams of a UDP listener. One worker serves a listener, so a client has one session.
//!
//! A session is a socket to one replica. Its replies leave through the listener's socket, and so have the address that the client has
//! sent to. Nothing is queued: a datagram that does not fit in a socket's buffer is dropped. So is one for a service
//! that is asleep, which it wakes.
//!
//! **Invariant:** no datagram goes to a replica that is not in the table, or past a rule that no longer admits its client.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hyper::StatusCode;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio_util::sync::CancellationToken;

use crate::demand::Counting;
use crate::leasing::{LeaseError, lease_now};
use crate::limits::{ACCEPT_BACKOFF, UDP_DRAIN_TIMEOUT};
use crate::port::{Entrance, Port};
use crate::recent::Outcome;
use crate::relay::{RelayError, StreamRecord, admit};
use crate::rule::Rule;
use crate::table::Table;
use crate::upstream::{Lease, Upstream, micros};
use crate::worker::Worker;

/// More than the payload of any datagram.
const DATAGRAM_BYTES_MAX: usize = 64 << 10;

struct UdpListener {
    worker: Rc<Worker>,
    socket: UdpSocket,
    sessions: RefCell<HashMap<SocketAddr, Rc<Session>>>,
    /// The buffer that the sessions share.
    reply: RefCell<Vec<u8>>,
}

struct Session {
    client: SocketAddr,
    socket: UdpSocket,
    upstream: Rc<Upstream>,
    rule: Arc<Rule>,
    used_us: Cell<u64>,
    received_bytes: Cell<u64>,
    /// Cancelled once it gets no more datagrams. It then relays replies for `linger`.
    ended: CancellationToken,
    linger: Cell<Duration>,
}

impl Session {
    fn end(&self, linger: Duration) {
        self.linger.set(linger);
        self.ended.cancel();
    }

    fn is_valid_for(&self, rule: &Arc<Rule>) -> bool {
        let has_same_backends = Arc::ptr_eq(&self.rule, rule) || self.rule.spec.backends == rule.spec.backends;
        has_same_backends && !self.upstream.is_retired()
    }
}

/// Serves a socket until its entrance closes.
pub(crate) async fn serve(worker: Rc<Worker>, socket: UdpSocket, entrance: Rc<Entrance>) {
    let listener = Rc::new(UdpListener {
        worker,
        socket,
        sessions: RefCell::default(),
        reply: RefCell::new(vec![0; DATAGRAM_BYTES_MAX]),
    });
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    let closing = &entrance.closing;
    while let Some(received) = closing
        .run_until_cancelled(listener.socket.recv_from(&mut buffer))
        .await
    {
        match received {
            Ok((length, client)) => listener.forward(&entrance.port(), client, &buffer[..length]),
            Err(error) => {
                tracing::warn!(%error, "failed to receive a datagram");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    // The port of a removed listener must become free, but a successor shares the socket.
    let is_draining = listener.worker.closing.is_cancelled();
    for session in listener.sessions.take().into_values() {
        session.end(if is_draining { UDP_DRAIN_TIMEOUT } else { Duration::ZERO });
    }
}

impl UdpListener {
    fn forward(self: &Rc<Self>, port: &Port, client: SocketAddr, datagram: &[u8]) {
        let session = match self.session(port, client) {
            Ok(session) => session,
            Err(error) => return StreamRecord::new(&self.worker, port, client.ip(), "").finish(Some(&error)),
        };
        session.used_us.set((self.worker.clock)());
        let received_bytes = &session.received_bytes;
        received_bytes.set(received_bytes.get() + datagram.len() as u64);
        if let Err(error) = SockRef::from(&session.socket).send(datagram) {
            tracing::debug!(%error, replica = %session.upstream.replica(), "failed to forward a datagram");
        }
    }

    /// Returns the client's session, or opens one.
    fn session(self: &Rc<Self>, port: &Port, client: SocketAddr) -> Result<Rc<Session>, RelayError> {
        let table = self.worker.routing.table();
        let rule = table.find_stream(&port.scope(port.listener("")), "");
        let rule = rule.ok_or(RelayError::NoRoute)?;
        admit(rule, client.ip())?;
        let mut sessions = self.sessions.borrow_mut();
        if let Some(session) = sessions.get(&client).filter(|session| session.is_valid_for(rule)) {
            return Ok(Rc::clone(session));
        }
        if let Some(outdated) = sessions.remove(&client) {
            outdated.end(UDP_DRAIN_TIMEOUT);
        }
        if sessions.len() >= self.worker.udp_sessions_max.get() {
            evict(&mut sessions);
        }
        let session = self.open(&table, rule, port, client)?;
        sessions.insert(client, Rc::clone(&session));
        Ok(session)
    }

    /// Sessions count as requests in the statistics.
    fn open(
        self: &Rc<Self>,
        table: &Table,
        rule: &Arc<Rule>,
        port: &Port,
        client: SocketAddr,
    ) -> Result<Rc<Session>, RelayError> {
        let mut record = StreamRecord::new(&self.worker, port, client.ip(), "");
        let backend = rule.backends.next();
        let pool = self.worker.routing.pool(backend);
        let lease = pool
            .as_ref()
            .and_then(|pool| lease_now(&self.worker, pool, Counting::Arrival));
        let status = lease
            .as_ref()
            .map_or(StatusCode::SERVICE_UNAVAILABLE, |_| StatusCode::OK);
        backend.stats.record(&Outcome {
            path: "",
            replica: lease.as_ref().map(|lease| lease.upstream().replica()),
            status: Some(status.as_u16()),
            latency_us: 0,
        });
        pool.ok_or(LeaseError::NoBackend)?;
        record.entry.service = table.service_of(backend);
        let lease = lease.ok_or(LeaseError::NoReplica)?;
        let upstream = Rc::clone(lease.upstream());
        record.entry.replica = Some(upstream.replica().to_string());
        let session = Rc::new(Session {
            client,
            socket: UdpSocket::from_std(upstream.open_udp()?)?,
            upstream,
            rule: Arc::clone(rule),
            used_us: Cell::new(record.started_us),
            received_bytes: Cell::new(0),
            ended: CancellationToken::new(),
            linger: Cell::default(),
        });
        self.worker.common.connections.fetch_add(1, Relaxed);
        tokio::task::spawn_local(Rc::clone(self).run(Rc::clone(&session), lease, record));
        Ok(session)
    }

    /// Relays the replies of a session until it ends.
    async fn run(self: Rc<Self>, session: Rc<Session>, mut lease: Lease, mut record: StreamRecord) {
        let worker = &self.worker;
        let ended = async {
            session.ended.cancelled().await;
            tokio::time::sleep(session.linger.get()).await;
        };
        let error = tokio::select! {
            error = self.relay_replies(&session, &mut record.entry.bytes) => Some(RelayError::Broken(error)),
            () = self.until_idle(&session) => None,
            () = ended => None,
        };
        if error.is_some() {
            // The replica's port is closed, so the client's next datagram goes to another.
            let cooldown_us = micros(worker.common.limits.failure_cooldown);
            session
                .upstream
                .cool_down_until((worker.clock)().saturating_add(cooldown_us));
        } else {
            lease.complete();
        }
        if !session.ended.is_cancelled() {
            self.sessions.borrow_mut().remove(&session.client);
        }
        record.entry.received_bytes = session.received_bytes.get();
        record.finish(error.as_ref());
        worker.common.connections.fetch_sub(1, Relaxed);
    }

    async fn relay_replies(&self, session: &Session, sent_bytes: &mut u64) -> io::Error {
        let relay_one = || -> io::Result<usize> {
            let mut reply = self.reply.borrow_mut();
            let socket = SockRef::from(&session.socket);
            let length = (&*socket).read(&mut reply)?;
            let sent = SockRef::from(&self.socket).send_to(&reply[..length], &session.client.into());
            Ok(sent.unwrap_or(0))
        };
        loop {
            match session
                .socket
                .async_io(Interest::READABLE | Interest::ERROR, relay_one)
                .await
            {
                Ok(sent) => *sent_bytes += sent as u64,
                Err(error) => return error,
            }
            session.used_us.set((self.worker.clock)());
        }
    }

    async fn until_idle(&self, session: &Session) {
        loop {
            let idle = Duration::from_micros((self.worker.clock)().saturating_sub(session.used_us.get()));
            match self.worker.common.limits.udp_timeout.checked_sub(idle) {
                Some(left) => tokio::time::sleep(left).await,
                None => return,
            }
        }
    }
}

/// Ends the least recently used eighth of the sessions, so that a search is needed only for every so many new ones.
fn evict(sessions: &mut HashMap<SocketAddr, Rc<Session>>) {
    let by_use = sessions.values().map(|session| (session.used_us.get(), session.client));
    let mut by_use: Vec<_> = by_use.collect();
    by_use.sort_unstable();
    for (_, client) in &by_use[..by_use.len().div_ceil(8)] {
        if let Some(session) = sessions.remove(client) {
            session.end(Duration::ZERO);
        }
    }
}
