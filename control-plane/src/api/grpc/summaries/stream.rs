//! Turns a function of the state into a stream of its results.
//!
//! **Invariant:** a result is computed only after the state has changed, and a server computes one at a time, off its async threads.

use std::sync::Arc;
use std::time::Duration;

use gantry_model::{ApiError, DurationMs};
use gantry_proto::api::{self, ClusterStatusReply, Freshness};
use gantry_rpc::keyed_limiter::KeyedLimiter;
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use tokio::sync::Mutex;
use tokio::task::JoinError;
use tonic::{Response, Status};

use super::index::Index;
use super::reader::Reader;
use crate::context::Context;
use crate::context::current_call::Call;
use crate::context::watch_engine::{Follower, Outbox, ResponseStream, Wake, ticks};
use crate::operations::members;

/// Interval at which a stream checks the quorum and repeats its result.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// How long that check waits. It covers the election after a leader has died.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// After a computation, a stream pauses for this multiple of its duration, which limits it to 1 % of a core.
const PAUSE_FACTOR: u64 = 100;
const PAUSE_MIN: DurationMs = DurationMs(250);
const PAUSE_MAX: DurationMs = DurationMs::secs(5);

/// A result of this age is computed again even if the state is the same, because certificates expire.
const AGE_MAX: DurationMs = DurationMs::secs(300);

/// The message of a stream.
pub trait Summary: prost::Message + Clone + PartialEq + Send + Sync + 'static {
    /// Whether it includes the status of the servers.
    const HAS_CLUSTER: bool = false;

    /// Sets the fields that do not come from the state.
    fn stamp(&mut self, freshness: Freshness, cluster: Option<&ClusterStatusReply>);
}

macro_rules! summaries {
    ($($message:ident)*) => {$(
        impl Summary for api::$message {
            fn stamp(&mut self, freshness: Freshness, _: Option<&ClusterStatusReply>) {
                self.freshness = Some(freshness);
            }
        }
    )*};
}

summaries! {
    NodeSummaries NodeDetail ApplicationSummaries ServiceSummaries ServiceDetail ReplicaSummaries
    VolumeSummaries RouteSummaries UrlExplanation EventSummaries DataSummaries ImageSummaries
}

impl Summary for api::Overview {
    const HAS_CLUSTER: bool = true;

    fn stamp(&mut self, freshness: Freshness, cluster: Option<&ClusterStatusReply>) {
        self.freshness = Some(freshness);
        self.cluster = cluster.cloned();
        if let Some(cluster) = cluster {
            super::overview::add_servers(self, cluster);
        }
    }
}

/// What the streams of a server share.
#[derive(Clone)]
pub struct Streams {
    pub context: Arc<Context>,
    index: Arc<Mutex<Index>>,
    /// Users take turns at the index, however many streams each has.
    computations: Arc<KeyedLimiter>,
}

type Query<T> = Arc<dyn Fn(&Reader<'_>) -> Result<T, ApiError> + Send + Sync>;

/// One open stream.
struct Stream<T> {
    shared: Streams,
    call: Arc<Call>,
    query: Query<T>,
    has_quorum: bool,
    cluster: Option<ClusterStatusReply>,
    follower: Follower,
    /// The monotonic time and the duration of the last computation.
    computed_at: DurationMs,
    cost_us: u64,
    /// The monotonic time before which there is no other computation.
    paused_until: DurationMs,
}

impl Streams {
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            index: Arc::default(),
            computations: Arc::new(KeyedLimiter::per_key(1)),
        }
    }

    /// Starts a stream for the current call.
    ///
    /// # Errors
    /// Fails if the first computation fails.
    pub async fn open<R: Send + Sync + 'static, T: Summary>(
        &self,
        request: R,
        query: fn(&Reader<'_>, &R) -> Result<T, ApiError>,
    ) -> Result<Response<ResponseStream<T>>, Status> {
        let call = Call::required().map_err(|error| from_error(&error))?;
        let mut stream = Stream {
            shared: self.clone(),
            call,
            query: Arc::new(move |reader: &Reader<'_>| query(reader, &request)),
            has_quorum: false,
            cluster: None,
            follower: Follower::new(&self.context, &[]).with_every_revision(),
            computed_at: DurationMs::ZERO,
            cost_us: 0,
            paused_until: DurationMs::ZERO,
        };
        // This also waits until the server has applied the caller's earlier writes.
        stream.check_quorum().await;
        let first = stream.compute().await?;
        Ok(Response::new(Outbox::spawn(1, |sender| stream.run(first, sender))))
    }
}

impl<T: Summary> Stream<T> {
    /// Runs until the query fails or the server stops.
    async fn run(mut self, mut result: T, sender: Outbox<T>) -> Result<(), Status> {
        let mut heartbeats = ticks(HEARTBEAT_INTERVAL);
        let mut is_due = true;
        loop {
            let _kept = sender.reserve(result.encoded_len())?;
            if is_due {
                sender.send(self.stamped(&result)).await?;
            }
            let wake = tokio::select! {
                _ = heartbeats.tick() => Wake::Heartbeat,
                outdated = self.until_outdated() => outdated.map(|()| Wake::Changed)?,
            };
            is_due = wake == Wake::Heartbeat;
            if is_due {
                self.check_quorum().await;
            } else {
                let next = self.compute().await?;
                is_due = next != result;
                result = next;
            }
        }
    }

    async fn until_outdated(&mut self) -> Result<(), Status> {
        let now = self.shared.context.env.monotonic();
        let until = |time: DurationMs| time.saturating_sub(now).to_std();
        let changed = self.follower.changed_after(until(self.paused_until));
        let expiry = until(self.computed_at.saturating_add(AGE_MAX));
        tokio::time::timeout(expiry, changed).await.unwrap_or(Ok(()))
    }

    async fn check_quorum(&mut self) {
        let context = &self.shared.context;
        if T::HAS_CLUSTER {
            let status = members::status_via_leader(context).await;
            self.has_quorum = !status.leader.is_empty();
            self.cluster = Some(status);
        } else {
            self.has_quorum = context.raft.health(QUORUM_TIMEOUT).await.has_quorum();
        }
    }

    async fn compute(&mut self) -> Result<T, Status> {
        let _turn = self.shared.computations.acquire(&self.call.authenticated).await;
        let mut index = self.shared.index.clone().lock_owned().await;
        let context = self.shared.context.clone();
        let call = self.call.clone();
        let query = self.query.clone();
        let state = self.follower.state().await;
        let computing = task::spawn_blocking(move || {
            let env = context.env.as_ref();
            let started_us = env.monotonic_us();
            index.update(&state, &context.raft.resource_history());
            let result = query(&Reader::new(&state, &index, &call.principal_in(&state), env));
            (result, env.monotonic_us().saturating_sub(started_us))
        });
        let panicked = |error: JoinError| ApiError::internal("summary", error.to_string());
        let (result, cost_us) = computing.await.unwrap_or_else(|error| (Err(panicked(error)), 0));
        // One slow computation may have built the index, or have been preempted.
        let pause = DurationMs(cost_us.min(self.cost_us).saturating_mul(PAUSE_FACTOR) / 1000);
        self.cost_us = cost_us;
        self.computed_at = self.shared.context.env.monotonic();
        self.paused_until = self.computed_at.saturating_add(pause.clamp(PAUSE_MIN, PAUSE_MAX));
        result.map_err(|error| from_error(&error))
    }

    fn stamped(&self, result: &T) -> T {
        let freshness = Freshness {
            now_ms: self.shared.context.env.now().millis(),
            has_quorum: self.has_quorum,
        };
        let mut message = result.clone();
        message.stamp(freshness, self.cluster.as_ref());
        message
    }
}
