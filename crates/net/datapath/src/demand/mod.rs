//! Holds the new connections of sleeping services, and measures the connections of the frontends that ask for it. See
//! `gantry_netplan::DemandPlan` for the rules.
//!
//! **Invariant:** a node whose frontends cannot sleep opens no socket. While nothing is held, the task sets no timer.
//! **Invariant:** a packet is released only after the rules that translate it are in effect.

mod held;
mod meter;
mod queue;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_env::{Env, System};
use gantry_model::ServiceId;
use gantry_model::demand::Flow;
use gantry_netplan::{ClientKind, DemandPlan};
use nix::time::{ClockId, clock_gettime};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::firewall::PublishedDenies;
use crate::netfilter::Netfilter;
use crate::watch::DriftWatcher;
use held::{Held, Packet};
use meter::{Meter, Scope};
use queue::{Queue, Queued, Verdict};

/// The most packets that are read without a pause.
const BATCH_PACKETS_MAX: usize = 64;
/// The length of that pause, as a multiple of the CPU time of the batch: a flood takes at most a fifth of a core.
const BATCH_PAUSE_FACTOR: u32 = 4;

/// The connections to the virtual IPs and published ports of a node. The default has none.
#[derive(Clone, Default)]
pub struct ConnectionDemand(Arc<Shared>);

#[derive(Default)]
struct Shared {
    table: String,
    netfilter: Arc<Netfilter>,
    denies: PublishedDenies,
    state: Mutex<State>,
    meter: Mutex<Meter>,
    /// Whether a connection has begun to be held since the last measurement.
    has_new: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    applied: DemandPlan,
    /// The plan that is being applied, whose rules may be in effect already.
    next: DemandPlan,
    held: Held,
    /// Whether the next measurement must count the open connections again.
    needs_scan: bool,
    /// Whether packets have been released since the last measurement.
    has_released: bool,
    /// Why no connection can be held.
    queue_error: Option<String>,
    /// Why the last measurement has failed.
    meter_error: Option<String>,
}

/// Keeps a [`ConnectionDemand`] in line with the plans. Dropping it closes the queue.
pub(crate) struct DemandTracker {
    demand: ConnectionDemand,
    /// The queue, and the task that reads it.
    reader: Mutex<Option<(Arc<Queue>, JoinSet<()>)>>,
}

impl ConnectionDemand {
    /// Returns the connections of each frontend since the previous call, without the idle ones.
    ///
    /// The number of open connections may be some seconds old, except in the first call after a frontend has fallen asleep. If the kernel
    /// cannot be queried, each frontend with a replica has one, so that none falls asleep while it is in use.
    pub async fn take(&self) -> BTreeMap<ServiceId, Flow> {
        let mut flows = self.measure().await;
        let mut state = lock(&self.0.state);
        self.0.has_new.send_replace(false);
        state.held.report(&mut flows);
        flows.retain(|_, flow| !flow.is_idle());
        flows
    }

    /// Waits until a connection has begun to be held since the last [`take`](Self::take). Cancel-safe.
    pub async fn wait_for_held(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.has_new.subscribe().wait_for(|has_new| *has_new).await;
    }

    async fn measure(&self) -> BTreeMap<ServiceId, Flow> {
        let (scope, has_released) = {
            let mut state = lock(&self.0.state);
            let replicas = state.applied.counted_replicas();
            if replicas.is_empty() {
                return BTreeMap::new();
            }
            let Some(clients) = state.applied.local_clients() else {
                return BTreeMap::new();
            };
            let scope = Scope {
                replicas,
                clients,
                needs_scan: std::mem::take(&mut state.needs_scan),
            };
            (scope, std::mem::take(&mut state.has_released))
        };
        let shared = Arc::clone(&self.0);
        let measured = self.0.netfilter.run(move |socket| {
            let mut meter = lock(&shared.meter);
            if has_released {
                meter.expect_connections();
            }
            meter.measure(socket, &shared.table, &scope)
        });
        let measured = measured.await;
        lock(&self.0.state).record(measured)
    }
}

impl State {
    /// Returns the result of a measurement, or a substitute.
    fn record(&mut self, measured: io::Result<BTreeMap<ServiceId, Flow>>) -> BTreeMap<ServiceId, Flow> {
        let error = match measured {
            Ok(flows) => {
                self.meter_error = None;
                return flows;
            }
            Err(error) => error,
        };
        let error =
            format!("connections cannot be counted ({error}), so services do not sleep: load nf_conntrack_netlink");
        report_once(&mut self.meter_error, error);
        self.needs_scan = true;
        let in_use = Flow {
            active: 1,
            ..Flow::default()
        };
        let frontends = self.applied.counted_replicas().into_values();
        frontends.map(|frontend| (frontend, in_use)).collect()
    }
}

impl DemandTracker {
    /// `table` is the name of the table with the node's rules.
    pub(crate) fn new(table: &str, netfilter: Arc<Netfilter>, denies: PublishedDenies) -> Self {
        let shared = Shared {
            table: table.to_string(),
            netfilter,
            denies,
            ..Shared::default()
        };
        Self {
            demand: ConnectionDemand(Arc::new(shared)),
            reader: Mutex::default(),
        }
    }

    pub(crate) fn demand(&self) -> ConnectionDemand {
        self.demand.clone()
    }

    /// Prepares for the rules of a plan. If the queue cannot be opened, that is reported and tried again with the next plan.
    pub(crate) async fn prepare(&self, watch: &DriftWatcher, plan: &DemandPlan) {
        let shared = &self.demand.0;
        lock(&shared.state).next = plan.clone();
        if !plan.may_hold() || lock(&self.reader).is_some() {
            return;
        }
        let table = format!("{}_hold", shared.table);
        let opened = async {
            let queue = tokio::task::spawn_blocking(move || Queue::open(&table)).await??;
            io::Result::Ok((queue.readiness()?, queue))
        };
        match watch.tracked(opened).await {
            Ok((readiness, queue)) => {
                let queue = Arc::new(queue);
                let mut task = JoinSet::new();
                task.spawn(read(Arc::clone(shared), Arc::clone(&queue), readiness));
                *lock(&self.reader) = Some((queue, task));
                lock(&shared.state).queue_error = None;
            }
            Err(error) => {
                let error = format!(
                    "connections cannot be held ({error}), so only HTTP requests wake a sleeping service: \
                     use Linux 5.12 or later with nfnetlink_queue and nft_queue"
                );
                report_once(&mut lock(&shared.state).queue_error, error);
            }
        }
    }

    /// Records that the rules of a plan are in effect, and releases the connections that they no longer hold.
    pub(crate) fn commit(&self, plan: &DemandPlan) {
        let queue = lock(&self.reader).as_ref().map(|(queue, _)| Arc::clone(queue));
        let mut state = lock(&self.demand.0.state);
        state.needs_scan |= plan.needs_count_after(&state.applied);
        state.applied = plan.clone();
        let Some(queue) = queue else { return };
        for id in state.held.release(|frontend| plan.holding(frontend).is_some()) {
            queue.decide(id, Verdict::Release);
            state.has_released = true;
        }
    }

    /// Closes the queue, which drops its packets and removes its tables.
    pub(crate) async fn stop(&self) {
        let reader = lock(&self.reader).take();
        if let Some((_queue, mut task)) = reader {
            task.shutdown().await;
        }
        *lock(&self.demand.0.state) = State::default();
    }

    /// Returns what the kernel does not support, with a hint.
    pub(crate) fn problems(&self) -> Vec<String> {
        let state = lock(&self.demand.0.state);
        state.queue_error.iter().chain(&state.meter_error).cloned().collect()
    }
}

/// Reads the queue, and refuses the connections that have waited too long.
async fn read(shared: Arc<Shared>, queue: Arc<Queue>, readiness: UdpSocket) {
    loop {
        let deadline = lock(&shared.state).held.next_deadline();
        let wait = deadline.map(|deadline| deadline.to_std().saturating_sub(System.monotonic().to_std()));
        tokio::select! {
            ready = readiness.readable() => {
                if ready.is_err() {
                    // The runtime is shutting down.
                    return;
                }
                let started = thread_cpu_time();
                // It fails once the socket is empty.
                let _ = readiness.try_io(Interest::READABLE, || shared.read_batch(&queue));
                let pause = thread_cpu_time().saturating_sub(started) * BATCH_PAUSE_FACTOR;
                sleep(pause).await;
            }
            () = sleep(wait.unwrap_or_default()), if wait.is_some() => {}
        }
        for id in lock(&shared.state).held.expire(System.monotonic()) {
            queue.decide(id, Verdict::Refuse);
        }
    }
}

impl Shared {
    fn read_batch(&self, queue: &Queue) -> io::Result<()> {
        for _ in 0..BATCH_PACKETS_MAX {
            if let Some((id, verdict)) = queue.receive()?.and_then(|packet| self.hold(packet)) {
                queue.decide(id, verdict);
            }
        }
        Ok(())
    }

    /// Holds a packet, or returns the verdict on it or on the one that it replaces.
    fn hold(&self, Queued { id, attempt, bytes }: Queued) -> Option<(u32, Verdict)> {
        let Some(attempt) = attempt else {
            return Some((id, Verdict::Refuse));
        };
        let mut state = lock(&self.state);
        let holder = state.applied.frontend_woken_by(&attempt);
        let Some((frontend, policy, client)) = holder.or_else(|| state.next.frontend_woken_by(&attempt)) else {
            // The frontend has woken up since the kernel queued the packet.
            state.has_released = true;
            return Some((id, Verdict::Release));
        };
        if client == ClientKind::Refused || (client == ClientKind::External && self.denies.blocks(&attempt)) {
            return Some((id, Verdict::Refuse));
        }
        let packet = Packet {
            id,
            attempt,
            bytes,
            is_counted: policy.counts_connections && client != ClientKind::Own,
        };
        let offered = state.held.offer(frontend, &policy, packet, System.monotonic());
        if offered.is_new {
            self.has_new.send_replace(true);
        }
        offered.dropped.map(|id| (id, Verdict::Drop))
    }
}

fn report_once(known: &mut Option<String>, error: String) {
    if known.as_ref() != Some(&error) {
        tracing::warn!("{error}");
    }
    *known = Some(error);
}

/// Returns the CPU time of the calling thread. Unlike the clock, it does not grow while the machine is busy with other work.
fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
