//! Reads the workloads from the servers.
//!
//! **Invariant:** a list fails if no server responds, and a request for one item then gets the last that was known. Traefik keeps its
//! routes in the first case, but would drop a container whose inspection fails.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use gantry_env::{Backoff, Env, System};
use gantry_model::EngineEvent;
use gantry_model::container::Container;
use gantry_proto::api::cluster_client::ClusterClient;
use gantry_proto::api::watch_workloads_request::Mode;
use gantry_proto::api::{self, WatchWorkloadsRequest};
use gantry_rpc::REPLY_BYTES_MAX;
use gantry_rpc::status::to_error;
use gantry_rpc::task::JoinSetExt;
use hyper::StatusCode;
use tokio::task::JoinSet;
use tonic::{Status, Streaming};

use crate::backend::{Backend, Channel, Scope};
use crate::error::{Error, Result};
use crate::response::produce;
use crate::workloads::{Member, Recent, Workloads};

/// How long a list serves the requests for its items.
const REUSE_US: u64 = 1_000_000;

/// How long after a list a stream of events starts at that list. Traefik inspects every container in between.
const LIST_AGE_US_MAX: u64 = 10_000_000;

/// How long drains wait for a proxy that has stopped polling. Traefik polls every 15 s.
const HOLD_MAX: Duration = Duration::from_secs(30);

/// The delay before a stream connects again. The leader remembers a closed one for 5 s.
const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(100);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(2);

/// Streams of one socket that follow the changes. Each keeps a copy of the workloads in the agent, and a stream on a server.
const FOLLOWERS_MAX: usize = 8;

/// How recent the workloads must be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// With every change that preceded the request.
    Current,
    /// Of a moment ago.
    Recent,
    /// Like `Recent`, and replicas that begin to drain afterwards wait for the next such request.
    Held,
}

pub(super) fn cluster(backend: &Backend) -> ClusterClient<Channel> {
    ClusterClient::new(backend.channel.clone()).max_decoding_message_size(REPLY_BYTES_MAX)
}

/// Returns all containers.
pub(crate) async fn containers(backend: &Backend) -> Result<Vec<Container>> {
    let workloads = fetch(backend, Need::Current).await?;
    backend.recent.lock().await.listed = Some((workloads.clone(), System.monotonic_us() + LIST_AGE_US_MAX));
    Ok(workloads
        .members
        .values()
        .map(|member| member.container.clone())
        .collect())
}

/// Returns a container with its name in calls of the engine.
pub(crate) async fn find(backend: &Backend, name: &str) -> Result<(Container, String)> {
    let found = match member(backend, name, Need::Recent).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => member(backend, name, Need::Current).await,
        found => found,
    };
    let member = match found {
        Err(error) if error.status.is_server_error() || error.status == StatusCode::TOO_MANY_REQUESTS => {
            let last = backend.recent.lock().await.workloads.clone();
            last.and_then(|last| select(backend, &last, name).ok()).ok_or(error)?
        }
        found => found?,
    };
    let target = member.target();
    Ok((member.container, target))
}

/// Returns the name in calls of the engine of the container that has this name now, for a request that changes it.
pub(crate) async fn current_reference(backend: &Backend, name: &str) -> Result<String> {
    Ok(member(backend, name, Need::Current).await?.target())
}

pub(super) async fn member(backend: &Backend, name: &str, need: Need) -> Result<Member> {
    select(backend, &*fetch(backend, need).await?, name)
}

fn select(backend: &Backend, workloads: &Workloads, name: &str) -> Result<Member> {
    match &backend.scope {
        Scope::Namespace(namespace) => workloads.find(namespace, name).cloned(),
        Scope::Node => Err(Error::invalid("this socket shows no replicas")),
    }
}

/// Returns the workloads. All but recent ones are for a list, and so wait for their turn.
pub(super) async fn fetch(backend: &Backend, need: Need) -> Result<Arc<Workloads>> {
    let workloads = load(backend, need).await?;
    if need != Need::Recent {
        backend.budget.pace(workloads.size()).await;
    }
    Ok(workloads)
}

/// A socket makes one call at a time, which also serves the requests that wait for it.
async fn load(backend: &Backend, need: Need) -> Result<Arc<Workloads>> {
    let oldest_us = System
        .monotonic_us()
        .saturating_sub(if need == Need::Current { 0 } else { REUSE_US });
    let mut recent = backend.recent.lock().await;
    if let Some(workloads) = requested_after(&recent, oldest_us).filter(|_| need != Need::Held || recent.is_held) {
        return Ok(workloads);
    }
    let requested_at_us = System.monotonic_us();
    let mut stream = open(
        backend,
        if need == Need::Held {
            Mode::Hold
        } else {
            Mode::Unspecified
        },
    )
    .await?;
    let workloads = next(backend, &mut stream).await?;
    recent.workloads = Some(workloads.clone());
    recent.requested_at_us = Some(requested_at_us);
    recent.is_held = need == Need::Held;
    if recent.is_held {
        recent.hold = JoinSet::new();
        recent.hold.spawn_boxed(async move {
            drop(tokio::time::timeout(HOLD_MAX, stream.message()).await);
        });
    }
    Ok(workloads)
}

fn requested_after(recent: &Recent, oldest_us: u64) -> Option<Arc<Workloads>> {
    recent.requested_at_us.filter(|at| *at > oldest_us)?;
    recent.workloads.clone()
}

/// Keeps later requests from getting the workloads from before a change.
pub(crate) async fn invalidate(backend: &Backend) {
    backend.recent.lock().await.requested_at_us = None;
}

/// Returns the past events that `is_past` selects, and the events from now on. Without past events, these start at a list of a moment ago,
/// because clients list first and would miss what follows.
///
/// The stream outlasts a failover and an outage of the servers, and then reports what has changed meanwhile.
pub(crate) async fn events(
    backend: &Backend,
    is_past: Option<impl Fn(&EngineEvent) -> bool>,
) -> Result<(Vec<EngineEvent>, BoxStream<'static, Result<EngineEvent>>)> {
    let listed = backend.recent.lock().await.listed.clone();
    let known = match listed {
        Some((listed, expires_at_us)) if is_past.is_none() && System.monotonic_us() < expires_at_us => listed,
        Some(_) | None => fetch(backend, Need::Current).await?,
    };
    let past = is_past.map(|filter| known.history(filter));
    Ok((
        past.unwrap_or_default(),
        changes(known, Follower::start(backend).await?),
    ))
}

fn changes(mut known: Arc<Workloads>, mut follower: Follower) -> BoxStream<'static, Result<EngineEvent>> {
    produce(move |sender| async move {
        loop {
            let workloads = follower.next().await;
            let events = workloads.events_since(&known, System.now());
            known = workloads;
            if !events.is_empty() {
                invalidate(&follower.backend).await;
            }
            for event in events {
                sender.send(event).await;
            }
        }
    })
}

/// Follows the changes, on whichever server responds.
pub(super) struct Follower {
    backend: Backend,
    stream: Option<Streaming<api::Workloads>>,
    _permit: Arc<()>,
}

impl Follower {
    /// Fails if no server responds, or the socket has too many followers.
    pub(super) async fn start(backend: &Backend) -> Result<Self> {
        let permit = backend.recent.lock().await.followers.clone();
        // One reference is the socket's own.
        if Arc::strong_count(&permit) > FOLLOWERS_MAX + 1 {
            let message = format!("this socket already has {FOLLOWERS_MAX} streams of events: close one");
            return Err(Error::new(StatusCode::TOO_MANY_REQUESTS, message));
        }
        Ok(Self {
            backend: backend.clone(),
            stream: Some(open(backend, Mode::Follow).await?),
            _permit: permit,
        })
    }

    /// Returns the current workloads at first and after a reconnection, and otherwise waits for a change.
    pub(super) async fn next(&mut self) -> Arc<Workloads> {
        let mut backoff = Backoff::new(RECONNECT_DELAY_MIN, RECONNECT_DELAY_MAX);
        loop {
            if let Some(stream) = &mut self.stream
                && let Ok(workloads) = next(&self.backend, stream).await
            {
                return workloads;
            }
            self.stream = None;
            let delay = backoff.next_delay(&System);
            tokio::time::sleep(delay).await;
            self.stream = open(&self.backend, Mode::Follow).await.ok();
        }
    }
}

async fn open(backend: &Backend, mode: Mode) -> Result<Streaming<api::Workloads>> {
    let request = WatchWorkloadsRequest {
        mode: mode.into(),
        replica: backend.replica.map(|id| id.to_string()).unwrap_or_default(),
    };
    let response = cluster(backend).watch_workloads(request).await;
    Ok(response.map_err(|status| of_cluster(&status))?.into_inner())
}

async fn next(backend: &Backend, stream: &mut Streaming<api::Workloads>) -> Result<Arc<Workloads>> {
    let message = stream.message().await.map_err(|status| of_cluster(&status))?;
    let ended = || Error::new(StatusCode::SERVICE_UNAVAILABLE, "the server has closed the stream");
    Ok(Arc::new(Workloads::decode(
        message.ok_or_else(ended)?,
        backend.replica,
        &backend.budget,
    )?))
}

fn of_cluster(status: &Status) -> Error {
    to_error(status, "cluster").into()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::TryStreamExt;
    use gantry_model::ApiError;
    use gantry_model::phase::Desired;

    use super::*;
    use crate::testing::FakeApi;
    use crate::workloads::sample::{message, name, replica};

    #[tokio::test]
    async fn the_streams_of_a_socket_are_limited() {
        let api = FakeApi::default().on("WatchWorkloads", |_: WatchWorkloadsRequest| Ok(vec![message(&[])]));
        let backend = api.backend(Scope::Namespace(name("shop")));
        let mut streams = Vec::new();
        for _ in 0..FOLLOWERS_MAX {
            streams.push(Follower::start(&backend).await.unwrap());
        }
        assert!(Follower::start(&backend).await.is_err_and(|error| error.status == 429));
        streams.pop();
        assert!(Follower::start(&backend).await.is_ok());
    }

    #[tokio::test]
    async fn events_start_at_the_last_list_although_an_inspection_has_seen_more() {
        let is_first = AtomicBool::new(true);
        let api = FakeApi::default().on("WatchWorkloads", move |_: WatchWorkloadsRequest| {
            let mut replica = replica(1);
            if !is_first.swap(false, Ordering::Relaxed) {
                replica.desired = Desired::Drain;
            }
            Ok(vec![message(&[replica])])
        });
        let backend = api.backend(Scope::Namespace(name("shop")));
        containers(&backend).await.unwrap();
        invalidate(&backend).await;
        find(&backend, "shop-web-1").await.unwrap();
        let (_, mut changes) = events(&backend, None::<fn(&EngineEvent) -> bool>).await.unwrap();
        let first = tokio::time::timeout(Duration::from_secs(10), changes.try_next()).await;
        assert_eq!(first.unwrap().unwrap().unwrap().action, "health_status: unhealthy");
    }

    #[tokio::test]
    async fn without_a_server_a_list_fails_and_its_items_remain() {
        let is_down = Arc::new(AtomicBool::new(false));
        let flag = is_down.clone();
        let api = FakeApi::default().on("WatchWorkloads", move |_: WatchWorkloadsRequest| {
            match flag.load(Ordering::Relaxed) {
                true => Err(ApiError::unavailable("cluster", "has no leader")),
                false => Ok(vec![message(&[replica(1)])]),
            }
        });
        let backend = api.backend(Scope::Namespace(name("shop")));
        assert_eq!(containers(&backend).await.unwrap().len(), 1);
        is_down.store(true, Ordering::Relaxed);
        invalidate(&backend).await;
        assert_eq!(containers(&backend).await.unwrap_err().status, 503);
        assert_eq!(find(&backend, "shop-web-1").await.unwrap().0.node, "alpha");
        assert_eq!(find(&backend, "shop-web-2").await.unwrap_err().status, 503);
    }
}
