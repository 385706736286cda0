//! A test cluster: servers in temporary directories, connected by an in-memory network.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use gantry_model::event::EventKind;
use gantry_model::object::TagRecord;
use gantry_model::{ObjectKind, ObjectRef, ServerId, Timestamp};
use gantry_raft::wire::{Request, Response, SnapshotHeader, Vote};
use gantry_raft::{Options, Peer, ProposeError, Replicated, Transport, TransportError};
use gantry_state::{Key, NewEvent, Object, Op, Outcome, State, Transaction};
use tempfile::TempDir;
use tokio::sync::mpsc;

/// Longer than any test step should take, but short enough for a stuck test to fail on its own.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// The running servers and the partitions between them.
#[derive(Default)]
pub struct Net {
    servers: Mutex<BTreeMap<ServerId, Replicated>>,
    cut: Mutex<BTreeSet<(ServerId, ServerId)>>,
    drops_proposal_responses: Mutex<bool>,
}

impl Net {
    fn is_cut(&self, from: ServerId, to: ServerId) -> bool {
        self.cut.lock().unwrap().contains(&(from, to))
    }

    fn server(&self, from: ServerId, to: ServerId) -> Result<Replicated, TransportError> {
        let refused = || TransportError::NotSent(format!("no route from {from} to {to}"));
        if self.is_cut(from, to) {
            return Err(refused());
        }
        self.servers.lock().unwrap().get(&to).cloned().ok_or_else(refused)
    }

    /// Partitions the two groups in both directions.
    pub fn partition(&self, left: &[ServerId], right: &[ServerId]) {
        let mut cut = self.cut.lock().unwrap();
        for source in left {
            for other in right {
                cut.insert((*source, *other));
                cut.insert((*other, *source));
            }
        }
    }

    pub fn heal(&self) {
        self.cut.lock().unwrap().clear();
    }

    /// Delivers forwarded proposals from now on, but drops their responses.
    pub fn drop_proposal_responses(&self, drops: bool) {
        *self.drops_proposal_responses.lock().unwrap() = drops;
    }
}

struct MemoryTransport {
    net: Arc<Net>,
    from: ServerId,
}

impl Transport for MemoryTransport {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: Request,
        _timeout: Duration,
    ) -> BoxFuture<'a, Result<Response, TransportError>> {
        Box::pin(async move {
            let server = self.net.server(self.from, peer.id)?;
            // Use a separate task, since a real server keeps handling a request after the caller gives up.
            let to = peer.id;
            let handled = tokio::spawn(async move { server.handle(to, request).await }).await;
            let response = handled
                .expect("handling does not panic")
                .map_err(|error| TransportError::NotSent(error.to_string()))?;
            let lost = matches!(response, Response::Propose(_)) && *self.net.drops_proposal_responses.lock().unwrap();
            if lost || self.net.is_cut(peer.id, self.from) {
                return Err(TransportError::Lost("the response was dropped".to_string()));
            }
            Ok(response)
        })
    }

    fn send_snapshot<'a>(
        &'a self,
        peer: &'a Peer,
        header: SnapshotHeader,
        chunks: mpsc::Receiver<Vec<u8>>,
    ) -> BoxFuture<'a, Result<Vote, TransportError>> {
        Box::pin(async move {
            let server = self.net.server(self.from, peer.id)?;
            let stream = futures::stream::unfold(chunks, |mut chunks| async {
                chunks.recv().await.map(|chunk| (chunk, chunks))
            });
            let handled = server.handle_snapshot(peer.id, header, Box::pin(stream)).await;
            handled.map_err(|error| TransportError::NotSent(error.to_string()))
        })
    }
}

pub struct Cluster {
    pub net: Arc<Net>,
    /// The boot in which servers are started.
    pub boot: u64,
    dirs: BTreeMap<ServerId, TempDir>,
    adjust: fn(&mut Options),
}

pub fn id(number: u64) -> ServerId {
    ServerId(number)
}

impl Cluster {
    /// `count` servers, numbered from 1, all voters.
    pub async fn new(count: u64, adjust: fn(&mut Options)) -> Self {
        let mut cluster = Self {
            net: Arc::default(),
            boot: 0,
            dirs: BTreeMap::new(),
            adjust,
        };
        let first = cluster.start(id(1)).await;
        first.bootstrap().await.unwrap();
        for number in 2..=count {
            cluster.start(id(number)).await;
            first.add_server(id(number), format!("server-{number}")).await.unwrap();
            first.promote_learner(id(number)).await.unwrap();
        }
        cluster.leader().await;
        cluster
    }

    /// Starts a server on its directory, which is created on first use.
    pub async fn start(&mut self, id: ServerId) -> Replicated {
        self.try_start(id, |_| ()).await.unwrap()
    }

    /// Like [`Self::start`], with other options.
    pub async fn try_start(
        &mut self,
        id: ServerId,
        adjust: fn(&mut Options),
    ) -> Result<Replicated, gantry_raft::OpenError> {
        let dir = self.dirs.entry(id).or_insert_with(|| TempDir::new().unwrap());
        let mut options = Options::new(id, format!("server-{}", id.0), dir.path());
        options.boot = self.boot.to_string();
        (self.adjust)(&mut options);
        adjust(&mut options);
        let transport = MemoryTransport {
            net: self.net.clone(),
            from: id,
        };
        let server = Replicated::open(options, Arc::new(transport)).await?;
        self.net.servers.lock().unwrap().insert(id, server.clone());
        Ok(server)
    }

    pub async fn stop(&self, id: ServerId) {
        let server = self.server(id);
        server.shutdown().await;
        self.net.servers.lock().unwrap().remove(&id);
    }

    pub fn server(&self, id: ServerId) -> Replicated {
        self.net.servers.lock().unwrap()[&id].clone()
    }

    pub fn servers(&self) -> Vec<Replicated> {
        self.net.servers.lock().unwrap().values().cloned().collect()
    }

    pub fn ids(&self) -> Vec<ServerId> {
        self.net.servers.lock().unwrap().keys().copied().collect()
    }

    pub fn others(&self, than: ServerId) -> Vec<ServerId> {
        self.ids().into_iter().filter(|other| *other != than).collect()
    }

    pub fn dir(&self, id: ServerId) -> &std::path::Path {
        self.dirs[&id].path()
    }

    /// Waits for the one server that may act as leader.
    pub async fn leader(&self) -> ServerId {
        self.leader_among(&self.ids()).await
    }

    pub async fn leader_among(&self, ids: &[ServerId]) -> ServerId {
        let poll = || {
            ids.iter()
                .copied()
                .find(|id| self.server(*id).leadership().borrow().is_leader)
        };
        eventually("a leader", || async { poll() }).await
    }

    /// Waits for a leader of a later term, since a deposed leader's own view may be briefly stale.
    pub async fn leader_after(&self, term: u64) -> ServerId {
        let poll = || {
            self.ids().into_iter().find(|id| {
                let seen = self.server(*id).leadership().borrow().clone();
                seen.is_leader && seen.term > term
            })
        };
        eventually("a leader of a later term", || async { poll() }).await
    }

    /// Waits until all servers have applied the same entries, and checks that they hold the same state.
    pub async fn converged(&self) -> State {
        let servers = self.servers();
        eventually("all servers at one revision", || async {
            let states: Vec<State> = servers.iter().map(Replicated::state).collect();
            let newest = states.iter().map(State::revision).max()?;
            let last = servers.iter().map(|server| server.members().last_index).max()?;
            (newest == last && states.iter().all(|state| state.revision() == newest)).then_some(())
        })
        .await;
        let states: Vec<State> = servers.iter().map(Replicated::state).collect();
        for state in &states {
            assert_eq!(state.fingerprint(), states[0].fingerprint());
            assert!(keys(state) == keys(&states[0]));
        }
        let mut checksums = Vec::new();
        for server in &servers {
            checksums.extend(server.checksum_at(states[0].revision(), TIMEOUT).await.unwrap());
        }
        assert!(checksums.iter().all(|checksum| *checksum == checksums[0]));
        states.into_iter().next().unwrap()
    }

    pub async fn stop_all(self) {
        for id in self.ids() {
            self.stop(id).await;
        }
    }
}

/// Polls until the closure returns a value.
pub async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, poll: impl Fn() -> F) -> T {
    let polling = async {
        loop {
            if let Some(found) = poll().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling)
        .await
        .unwrap_or_else(|_| panic!("no {what} within {TIMEOUT:?}"))
}

/// Writes one object named by a number.
pub fn put(number: u64) -> Transaction {
    let record = TagRecord {
        reference: tag(number),
        digest: format!("sha256:{number:064}"),
        updated_at: Timestamp(number),
        pushed: false,
    };
    let event = NewEvent::new(ObjectRef::new(ObjectKind::Image, tag(number)), EventKind::Tagged, "");
    Transaction::new(
        Timestamp(number),
        vec![Op::Put(Box::new(Object::Tag(record))), Op::Record(event)],
    )
}

pub fn tag(number: u64) -> String {
    format!("registry/image:{number}")
}

pub fn key(number: u64) -> Key {
    Key::Tag(tag(number))
}

pub fn keys(state: &State) -> Vec<(String, u64)> {
    state
        .tags()
        .map(|tag| (tag.reference.clone(), state.modified(&Key::Tag(tag.reference.clone()))))
        .collect()
}

pub async fn put_all(server: &Replicated, numbers: impl IntoIterator<Item = u64>) {
    for number in numbers {
        committed(server.propose(put(number)).await);
    }
}

pub fn committed(proposed: Result<Outcome, ProposeError>) -> u64 {
    match proposed.expect("proposal succeeds") {
        Outcome::Committed { revision } => revision,
        refused @ Outcome::Rejected(_) => panic!("{refused:?}"),
    }
}
