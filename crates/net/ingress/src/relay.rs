//! Relays a TCP or TLS connection to a replica of its stream rule, unparsed.
//!
//! Each direction ends by itself, so a client can send EOF and still read. A connection that breaks on one side is reset on the other.
//!
//! **Invariant:** no byte of a new connection goes to a replica that is not in the table. A relayed connection ends only with its
//! client or its replica, not with a timeout or a change of rules.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use gantry_model::resource::ListenerProtocol;
use hyper::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::access_log::StreamEntry;
use crate::backends::Backend;
use crate::budget::{Exceeded, REQUEST_BYTES};
use crate::client::Client;
use crate::context::Shared;
use crate::leasing::{LeaseError, LeaseRequest, Ticket};
use crate::limits::RELAY_BYTES;
use crate::port::{Listener, Mode, Port};
use crate::recent::Outcome;
use crate::rule::Rule;
use crate::scope::Scope;
use crate::slots::Reservation;
use crate::transport::Stream;
use crate::upstream::{ConnectError, Lease, micros};
use crate::worker::Worker;

/// The reason why a connection or datagram is not relayed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RelayError {
    #[error("no route matches")]
    NoRoute,
    #[error("the route does not admit the client")]
    Denied,
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error("no replica is reachable: {0}")]
    Unreachable(ConnectError),
    #[error(transparent)]
    Exceeded(#[from] Exceeded),
    #[error(transparent)]
    Broken(#[from] io::Error),
}

/// Checks a client against the address lists of a rule.
pub(crate) fn admit(rule: &Rule, client: IpAddr) -> Result<(), RelayError> {
    (crate::protection::admits(&rule.spec.protections, client) && rule.refusal.is_none())
        .then_some(())
        .ok_or(RelayError::Denied)
}

/// The access log entry of a connection or session, until it ends.
pub(crate) struct StreamRecord {
    common: Arc<Shared>,
    pub(crate) started_us: u64,
    pub(crate) entry: StreamEntry,
}

impl StreamRecord {
    pub(crate) fn new(worker: &Worker, port: &Port, client: IpAddr, server_name: &str) -> Self {
        let entry = StreamEntry {
            time_ms: 0,
            client,
            port: port.number,
            gateway: port.gateway.clone(),
            scheme: match port.mode {
                Mode::Http | Mode::Tcp => "tcp",
                Mode::Tls => "tls",
                Mode::Udp => "udp",
            },
            host: server_name.to_string(),
            bytes: 0,
            received_bytes: 0,
            duration_us: 0,
            service: String::new(),
            replica: None,
            error: None,
        };
        Self {
            common: Arc::clone(&worker.common),
            started_us: (worker.clock)(),
            entry,
        }
    }

    /// Writes the entry if the access log is enabled.
    pub(crate) fn finish(mut self, error: Option<&RelayError>) {
        if matches!(error, Some(RelayError::NoRoute)) {
            self.common.unrouted.fetch_add(1, Relaxed);
        }
        let Some(log) = &self.common.log else { return };
        self.entry.time_ms = self.common.env.now().0;
        self.entry.duration_us = self.common.env.monotonic_us().saturating_sub(self.started_us);
        self.entry.error = error.map(ToString::to_string);
        log.write(&self.entry);
    }
}

/// A client connection for a stream rule.
pub(crate) struct Relay<'a> {
    worker: &'a Worker,
    client: &'a Client,
    scope: Scope,
    server_name: &'a str,
    /// Whether the bytes are the client's own TLS, to which the backend's TLS settings do not apply.
    is_passthrough: bool,
    /// The connection counts as an open request once a rule has admitted it.
    reservation: Option<Reservation>,
    record: StreamRecord,
}

impl<'a> Relay<'a> {
    /// Without a listener, only the default rules apply.
    pub(crate) fn new(worker: &'a Worker, client: &'a Client, port: &Port, listener: Option<&Listener>) -> Self {
        let server_name = client.tls.as_ref().map_or("", |tls| tls.server_name.as_str());
        Self {
            worker,
            client,
            scope: port.scope(listener),
            server_name,
            is_passthrough: listener.is_none_or(|listener| listener.protocol == ListenerProtocol::TlsPassthrough),
            reservation: None,
            record: StreamRecord::new(worker, port, client.origin.address, server_name),
        }
    }

    /// Rejects the connection unless a rule admits it, before the cost of a handshake.
    pub(crate) fn check(self) -> io::Result<()> {
        let table = self.worker.routing.table();
        let rule = table.find_stream(&self.scope, self.server_name);
        let rule = rule.ok_or(RelayError::NoRoute);
        match rule.and_then(|rule| admit(rule, self.client.origin.address)) {
            Ok(()) => Ok(()),
            Err(error) => {
                self.record.finish(Some(&error));
                Err(io::Error::other(error))
            }
        }
    }

    /// Relays the connection until both directions have ended. It takes the caller's `port`, whose certificates a long connection must
    /// not keep in memory.
    pub(crate) async fn run(
        mut self,
        port: Arc<Port>,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
    ) -> io::Result<()> {
        drop(port);
        let result = self.copy(&mut stream).await;
        self.record.finish(result.as_ref().err());
        result.map_err(io::Error::other)
    }

    async fn copy(&mut self, stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<(), RelayError> {
        let (replica, mut lease) = self.connect().await?;
        self.client.slot.upgraded();
        let (reader, writer) = replica.split();
        let mut replica = tokio::io::join(reader, writer);
        let copied = tokio::io::copy_bidirectional_with_sizes(stream, &mut replica, RELAY_BYTES, RELAY_BYTES).await;
        let (reader, writer) = replica.into_inner();
        self.record.entry.replica = Some(lease.replica().to_string());
        self.record.entry.bytes = reader.transport().read_bytes.get();
        self.record.entry.received_bytes = reader.transport().written_bytes.get();
        if copied.is_err() {
            writer.abort();
            self.client.slot.close_state.abort();
        }
        copied?;
        lease.complete();
        Ok(())
    }

    async fn connect(&mut self) -> Result<(Stream, Lease), RelayError> {
        let mut ticket = Ticket::default();
        loop {
            match self.connect_by_current_table(&mut ticket).await {
                Err(RelayError::Lease(LeaseError::Outdated)) => {}
                connected => return connected,
            }
        }
    }

    /// Connections count as requests in the statistics.
    async fn connect_by_current_table(&mut self, ticket: &mut Ticket) -> Result<(Stream, Lease), RelayError> {
        let worker = self.worker;
        let table = worker.routing.table();
        let rule = table.find_stream(&self.scope, self.server_name).cloned();
        let rule = rule.ok_or(RelayError::NoRoute)?;
        admit(&rule, self.client.origin.address)?;
        let backend = rule.backends.next();
        let started_us = self.record.started_us;
        let record = |status: Option<StatusCode>, replica| {
            backend.stats.record(&Outcome {
                path: "",
                replica,
                status: status.map(|status| status.as_u16()),
                latency_us: (worker.clock)().saturating_sub(started_us),
            });
        };
        let count = |status| record(Some(status), None);
        if self.reservation.is_none() {
            let reserved = self.client.slot.reserve(&rule.setting.account, REQUEST_BYTES);
            self.reservation = Some(reserved.inspect_err(|_| count(StatusCode::SERVICE_UNAVAILABLE))?);
        }
        if worker.routing.pool(backend).is_none() {
            count(StatusCode::INTERNAL_SERVER_ERROR);
            return Err(LeaseError::NoBackend.into());
        }
        self.record.entry.service = table.service_of(backend);
        // A connection may wait for long, and must then keep only its own rule in memory.
        drop(table);
        let connected = self.connect_to(&rule, backend, ticket).await;
        match &connected {
            Ok((_, lease)) => record(Some(StatusCode::OK), Some(lease.upstream().replica())),
            Err(RelayError::Lease(LeaseError::Outdated)) => {}
            Err(RelayError::Lease(LeaseError::Abandoned)) => record(None, None),
            Err(error) => {
                count(StatusCode::SERVICE_UNAVAILABLE);
                let is_shed = matches!(error, RelayError::Lease(LeaseError::Shed(_)));
                let counter = if is_shed {
                    &backend.stats.shed
                } else {
                    &backend.stats.unserved
                };
                counter.fetch_add(1, Relaxed);
            }
        }
        connected
    }

    async fn connect_to(
        &self,
        rule: &Arc<Rule>,
        backend: &Backend,
        ticket: &mut Ticket,
    ) -> Result<(Stream, Lease), RelayError> {
        let worker = self.worker;
        let limits = &worker.common.limits;
        let is_current = || {
            let table = worker.routing.table();
            let found = table.find_stream(&self.scope, self.server_name);
            found.is_some_and(|found| Arc::ptr_eq(found, rule))
        };
        // Other clients may send their EOF and still expect a response, but none in the middle of a handshake.
        let is_in_handshake = self.is_passthrough && self.client.tls.is_some();
        let mut tried = Vec::new();
        loop {
            let request = LeaseRequest {
                worker,
                backend,
                sticky: None,
                hash: None,
                tried: &tried,
                head: None,
                reservation: self.reservation.as_ref(),
                body_bytes: 0,
                socket: is_in_handshake.then_some(&*self.client.slot.close_state),
                deadline_us: None,
                is_current: &is_current,
            };
            let lease = request.lease(ticket).await?;
            let upstream = lease.upstream();
            let opened = if self.is_passthrough {
                upstream.open_tcp(limits.connect_timeout).await.map(Stream::Tcp)
            } else {
                upstream.open(limits.connect_timeout, None).await
            };
            let error = match opened {
                _ if upstream.is_retired() => return Err(LeaseError::Outdated.into()),
                Ok(stream) => return Ok((stream, lease)),
                Err(error) => error,
            };
            upstream.cool_down_until((worker.clock)().saturating_add(micros(limits.failure_cooldown)));
            let has_retries = tried.len() < rule.spec.retries as usize;
            if matches!(error, ConnectError::Refused(_) | ConnectError::TimedOut)
                && ticket.pause_after_refusal(has_retries)
            {
                tried.clear();
            } else if has_retries {
                backend.stats.retries.fetch_add(1, Relaxed);
                tried.push(upstream.replica());
            } else {
                return Err(RelayError::Unreachable(error));
            }
        }
    }
}
