//! Keeps the CPU time of one account from delaying the others.
//!
//! Every task of a connection is timed: its handshake, its protocol and its requests. An account that takes more than its part of the
//! async workers is throttled: its tasks are polled on one background thread, which the throttled accounts share equally.
//!
//! **Invariant:** throttling refuses nothing and leaves the thread idle only without work, so a lone client keeps a whole core.
//! Out of scope: members and admins, and the tasks that a handler spawns, which proceed only as fast as their streams are read.

use std::collections::{HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{mem, thread};

use arc_swap::ArcSwapOption;
use futures::FutureExt;
use futures::future::{BoxFuture, poll_fn};
use gantry_env::{Env, System};
use nix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;

use super::Account;
use crate::ledger::lock;

/// An account may use a worker for one part in this many. Its use is a debt, which is repaid after this many times as long.
const DUTY_DIVISOR: u64 = 10;

/// The debt above which an account is throttled.
const BURST_US: u64 = 50_000;

/// The largest debt, with which an account stays throttled for 2.5 s.
const DEBT_US_MAX: u64 = 300_000;

/// A poll of this length is a noticeable delay for the tasks behind it.
const LONG_POLL_US: u64 = 1000;

/// What a long poll counts as at least, which allows four per second.
const LONG_POLL_DEBT_US: u64 = 25_000;

/// Time on the background thread counts this many times, so that an account near its limit does not return to the workers for each burst.
const THROTTLED_DEBT_FACTOR: u64 = 2;

/// A thread that starts no poll for this long is retired. If it is still busy with a long computation, another one takes over.
const RETIREMENT_INTERVAL: Duration = Duration::from_millis(100);

/// The threads including the retired ones. A server runs at most four long computations at once.
const THREADS_MAX: usize = 8;

/// The work after which freed memory is returned to the OS. The allocator would keep it for seconds, and no share counts it.
const RELEASE_INTERVAL_US: u64 = 250_000;

/// Decides where the tasks of all connections run.
pub(super) struct Scheduler {
    /// The runtime that receives whatever a throttled task spawns.
    runtime: Handle,
    meters: Mutex<HashMap<Account, Arc<Meter>>>,
    background: Mutex<Background>,
    /// Signals a new task or generation.
    changed: Condvar,
}

/// The CPU time of one account.
#[derive(Default)]
struct Meter {
    /// The monotonic time at which the debt is repaid.
    repaid_at_us: AtomicU64,
    /// Its time on the background thread. The account with the least is next.
    served_us: AtomicU64,
    has_queue: AtomicBool,
}

/// The state of the background thread.
#[derive(Default)]
struct Background {
    /// The tasks that are ready, by account. No queue is empty.
    queues: Vec<(Arc<Meter>, Queue)>,
    /// The `served_us` of the account that was last selected. No account can save time by being idle.
    served_us: u64,
    /// The number of polls that have started.
    polls: u64,
    /// Only the thread of this generation takes tasks.
    generation: u64,
    threads: usize,
    is_supervised: bool,
    /// The work since memory was last released.
    unreleased_us: u64,
}

/// The ready tasks of an account, by connection. The connections take turns, so that a handshake does not wait for thousands of requests.
type Queue = VecDeque<(ConnectionId, VecDeque<Weak<Task>>)>;

/// The address of the meter slot of a connection's [`Executor`].
#[derive(Clone, Copy, PartialEq, Eq)]
struct ConnectionId(usize);

/// Runs the tasks of one connection. Clones share the account that pays.
#[derive(Clone)]
pub(crate) struct Executor {
    scheduler: Arc<Scheduler>,
    connection: ConnectionId,
    /// `None` for members and admins.
    meter: Arc<ArcSwapOption<Meter>>,
}

/// A future that belongs to a Tokio task, which receives its wake-ups and can cancel it, wherever it is polled.
type Task = Mutex<Stage>;

enum Stage {
    Idle(BoxFuture<'static, ()>),
    Queued(BoxFuture<'static, ()>, Waker),
    /// The background thread has the future.
    Running {
        is_woken: bool,
    },
    Done,
}

impl Executor {
    pub(super) fn new(scheduler: &Arc<Scheduler>, account: &Account) -> Self {
        let meter = Arc::new(ArcSwapOption::new(scheduler.meter(account)));
        Self {
            scheduler: scheduler.clone(),
            connection: ConnectionId(Arc::as_ptr(&meter).addr()),
            meter,
        }
    }

    /// Lets another account pay for the connection's own task, and for the requests that start from now on.
    pub(super) fn charge(&self, account: &Account) {
        let meter = self.scheduler.meter(account);
        if self.meter.load_full().as_ref().map(Arc::as_ptr) != meter.as_ref().map(Arc::as_ptr) {
            self.meter.store(meter);
        }
    }

    /// Runs a future as part of the current task.
    pub(crate) async fn run<T: Send + 'static>(self, future: BoxFuture<'static, T>) -> T {
        let (remote, output) = future.remote_handle();
        self.drive(remote.boxed()).await;
        output.await
    }

    async fn drive(self, future: BoxFuture<'static, ()>) {
        let task = Arc::new(Mutex::new(Stage::Idle(future)));
        poll_fn(|context| self.poll_task(&task, context.waker())).await;
    }

    fn poll_task(&self, task: &Arc<Task>, waker: &Waker) -> Poll<()> {
        let mut stage = lock(task);
        *stage = match mem::replace(&mut *stage, Stage::Done) {
            Stage::Idle(future) => match self.meter.load_full() {
                None => step(future, waker),
                Some(meter) if meter.is_throttled(System.monotonic_us()) => {
                    self.scheduler.push(meter, self.connection, Arc::downgrade(task));
                    Stage::Queued(future, waker.clone())
                }
                Some(meter) => meter.time(1, || step(future, waker)).0,
            },
            Stage::Running { .. } => Stage::Running { is_woken: true },
            unchanged @ (Stage::Queued(..) | Stage::Done) => unchanged,
        };
        match matches!(*stage, Stage::Done) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }
}

impl<F> hyper::rt::Executor<F> for Executor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    /// hyper calls this right after it has passed a request to the limiter. The request keeps that account, whatever follows it.
    fn execute(&self, future: F) {
        let request = Self {
            scheduler: self.scheduler.clone(),
            connection: self.connection,
            meter: Arc::new(ArcSwapOption::new(self.meter.load_full())),
        };
        tokio::spawn(request.drive(future.map(drop).boxed()));
    }
}

/// Polls a future once. As in Tokio, a panic ends only its task.
fn step(mut future: BoxFuture<'static, ()>, waker: &Waker) -> Stage {
    let poll = || future.poll_unpin(&mut Context::from_waker(waker));
    match catch_unwind(AssertUnwindSafe(poll)) {
        Ok(Poll::Pending) => Stage::Idle(future),
        Ok(Poll::Ready(())) | Err(_) => Stage::Done,
    }
}

/// Polls a queued task, and wakes its Tokio task if that has missed something.
fn step_queued(task: &Task) {
    let queued = mem::replace(&mut *lock(task), Stage::Running { is_woken: false });
    let Stage::Queued(future, waker) = queued else {
        unreachable!("a task is in a queue exactly while its stage says so");
    };
    let next = step(future, &waker);
    let is_done = matches!(next, Stage::Done);
    let previous = mem::replace(&mut *lock(task), next);
    if is_done || matches!(previous, Stage::Running { is_woken: true }) {
        waker.wake();
    }
}

/// Returns the CPU time of this thread. Elapsed time would charge an account for being preempted, and so for the floods of others.
fn thread_cpu_us() -> u64 {
    let used = clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from);
    u64::try_from(used.as_micros()).unwrap_or(u64::MAX)
}

impl Meter {
    /// An account does not leave the background thread merely because it has had to wait there.
    fn is_throttled(&self, now_us: u64) -> bool {
        self.has_queue.load(Relaxed) || self.repaid_at_us.load(Relaxed) > now_us + BURST_US * DUTY_DIVISOR
    }

    /// Adds a multiple of the CPU time of `work` to the debt. Returns its result and that time in microseconds.
    fn time<T>(&self, factor: u64, work: impl FnOnce() -> T) -> (T, u64) {
        let started_us = thread_cpu_us();
        let result = work();
        let poll_us = thread_cpu_us().saturating_sub(started_us);
        self.add_debt(poll_us, factor, System.monotonic_us());
        (result, poll_us)
    }

    fn add_debt(&self, poll_us: u64, factor: u64, now_us: u64) {
        let debt_us = match poll_us >= LONG_POLL_US {
            true => (factor * poll_us).max(LONG_POLL_DEBT_US),
            false => factor * poll_us,
        };
        self.repaid_at_us.fetch_max(now_us, Relaxed);
        self.repaid_at_us.fetch_add(debt_us * DUTY_DIVISOR, Relaxed);
        self.repaid_at_us
            .fetch_min(now_us + DEBT_US_MAX * DUTY_DIVISOR, Relaxed);
    }
}

impl Scheduler {
    /// Creates a scheduler for the current runtime. It has no thread and no task while no caller is throttled.
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            runtime: Handle::current(),
            meters: Mutex::default(),
            background: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// Forgets the accounts that have neither a connection nor a debt.
    pub(super) fn sweep(&self) {
        let now_us = System.monotonic_us();
        lock(&self.meters).retain(|_, meter| Arc::strong_count(meter) > 1 || meter.repaid_at_us.load(Relaxed) > now_us);
    }

    fn meter(&self, account: &Account) -> Option<Arc<Meter>> {
        let meter = || lock(&self.meters).entry(account.clone()).or_default().clone();
        (!account.class.is_reserved()).then(meter)
    }

    fn push(self: &Arc<Self>, meter: Arc<Meter>, connection: ConnectionId, task: Weak<Task>) {
        let mut background = lock(&self.background);
        background.push(meter, connection, task);
        let was_supervised = mem::replace(&mut background.is_supervised, true);
        drop(background);
        self.changed.notify_one();
        if !was_supervised {
            self.runtime.spawn(self.clone().supervise());
        }
    }

    /// Starts and retires threads until no task waits.
    async fn supervise(self: Arc<Self>) {
        loop {
            self.start_thread();
            self.until_no_poll_starts().await;
            let mut background = lock(&self.background);
            background.generation += 1;
            self.changed.notify_all();
            if background.queues.is_empty() {
                background.is_supervised = false;
                return;
            }
        }
    }

    async fn until_no_poll_starts(&self) {
        loop {
            let polls = lock(&self.background).polls;
            tokio::time::sleep(RETIREMENT_INTERVAL).await;
            if lock(&self.background).polls == polls {
                return;
            }
        }
    }

    fn start_thread(self: &Arc<Self>) {
        let mut background = lock(&self.background);
        if background.threads == THREADS_MAX {
            return;
        }
        let scheduler = self.clone();
        let generation = background.generation;
        let builder = thread::Builder::new().name("throttled".to_string());
        match builder.spawn(move || scheduler.work(generation)) {
            Ok(_) => background.threads += 1,
            Err(error) => tracing::warn!(%error, "failed to start the thread for throttled callers"),
        }
    }

    /// Polls queued tasks until the generation is retired.
    fn work(&self, generation: u64) {
        let _runtime = self.runtime.enter();
        let mut background = lock(&self.background);
        while background.generation == generation {
            if background.unreleased_us >= RELEASE_INTERVAL_US {
                background.unreleased_us = 0;
                drop(background);
                #[cfg(target_os = "linux")]
                gantry_sys::memory::release_unused();
                background = lock(&self.background);
            } else if let Some((meter, task)) = background.pop() {
                drop(background);
                let poll = || task.upgrade().as_deref().map(step_queued);
                let (_, poll_us) = meter.time(THROTTLED_DEBT_FACTOR, poll);
                meter.served_us.fetch_add(poll_us, Relaxed);
                background = lock(&self.background);
                background.unreleased_us += poll_us;
            } else {
                background = self.changed.wait(background).unwrap_or_else(PoisonError::into_inner);
            }
        }
        background.threads -= 1;
    }
}

impl Background {
    fn push(&mut self, meter: Arc<Meter>, connection: ConnectionId, task: Weak<Task>) {
        let found = self.queues.iter().position(|(owner, _)| Arc::ptr_eq(owner, &meter));
        let index = found.unwrap_or(self.queues.len());
        if found.is_none() {
            meter.served_us.fetch_max(self.served_us, Relaxed);
            meter.has_queue.store(true, Relaxed);
            self.queues.push((meter, Queue::new()));
        }
        let (_, queue) = &mut self.queues[index];
        match queue.iter_mut().find(|(id, _)| *id == connection) {
            Some((_, tasks)) => tasks.push_back(task),
            None => queue.push_back((connection, VecDeque::from([task]))),
        }
    }

    /// Returns the next task of the account that has been served least.
    fn pop(&mut self) -> Option<(Arc<Meter>, Weak<Task>)> {
        let index = (0..self.queues.len()).min_by_key(|index| self.queues[*index].0.served_us.load(Relaxed))?;
        let (meter, queue) = &mut self.queues[index];
        let meter = meter.clone();
        let (connection, mut tasks) = queue.pop_front()?;
        let task = tasks.pop_front()?;
        if !tasks.is_empty() {
            queue.push_back((connection, tasks));
        }
        if queue.is_empty() {
            meter.has_queue.store(false, Relaxed);
            self.queues.remove(index);
        }
        self.served_us = meter.served_us.load(Relaxed);
        self.polls += 1;
        Some((meter, task))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::sync::oneshot;
    use tokio::task::yield_now;

    use super::*;
    use crate::limiter::Class;

    /// Returns the executor of an account whose next poll is throttled, however late it comes.
    fn indebted(scheduler: &Arc<Scheduler>, class: Class, name: &str) -> Executor {
        let executor = Executor::new(scheduler, &Account::new(class, name));
        if let Some(meter) = executor.meter.load_full() {
            meter.repaid_at_us.store(u64::MAX / 2, Relaxed);
        }
        executor
    }

    fn is_in_background() -> bool {
        thread::current().name() == Some("throttled")
    }

    #[test]
    fn an_account_is_throttled_by_its_rate_and_by_long_polls() {
        // Returns whether 10 s of polls at this interval end in throttling.
        let throttles = |poll_us: u64, interval_us: u64| {
            let meter = Meter::default();
            let end_us = 10_000_000;
            (1..=end_us / interval_us).for_each(|count| meter.add_debt(poll_us, 1, count * interval_us));
            assert!(!meter.is_throttled(end_us + 2_500_000), "the debt is bounded");
            meter.is_throttled(end_us)
        };
        assert!(!throttles(500, 5000));
        assert!(throttles(500, 4000));
        assert!(!throttles(2000, 250_000));
        assert!(throttles(2000, 200_000));
    }

    #[test]
    fn throttled_accounts_get_equal_time_whatever_their_number_of_tasks() {
        let mut background = Background::default();
        let flood = Arc::<Meter>::default();
        let other = Arc::<Meter>::default();
        for meter in [&flood; 100].into_iter().chain([&other; 10]) {
            background.push(meter.clone(), ConnectionId(1), Weak::new());
        }
        let mut flood_polls = 0;
        while other.has_queue.load(Relaxed) {
            let (meter, _) = background.pop().unwrap();
            let is_flood = Arc::ptr_eq(&meter, &flood);
            meter.served_us.fetch_add(if is_flood { 50 } else { 10 }, Relaxed);
            flood_polls += usize::from(is_flood);
        }
        assert_eq!(flood_polls, 2);
    }

    #[test]
    fn the_connections_of_an_account_take_turns() {
        let mut background = Background::default();
        let meter = Arc::<Meter>::default();
        for _ in 0..100 {
            background.push(meter.clone(), ConnectionId(1), Weak::new());
        }
        let handshake = Arc::new(Mutex::new(Stage::Done));
        background.push(meter, ConnectionId(2), Arc::downgrade(&handshake));
        let mut tasks = std::iter::from_fn(|| background.pop());
        assert_eq!(tasks.position(|(_, task)| task.strong_count() > 0), Some(1));
        assert_eq!(tasks.count(), 99);
    }

    #[tokio::test]
    async fn only_a_throttled_account_leaves_the_workers() {
        let scheduler = Scheduler::new();
        let place = || async { is_in_background() }.boxed();
        assert!(indebted(&scheduler, Class::User, "alice").run(place()).await);
        assert!(!indebted(&scheduler, Class::Admin, "admin").run(place()).await);
        let bob = Executor::new(&scheduler, &Account::new(Class::User, "bob"));
        assert!(!bob.clone().run(place()).await);

        // Long polls incur a debt, and no wake-up is lost between the threads.
        let moving = async {
            while !is_in_background() {
                let end_us = thread_cpu_us() + LONG_POLL_US;
                while thread_cpu_us() < end_us {
                    std::hint::spin_loop();
                }
                yield_now().await;
            }
            for _ in 0..100 {
                yield_now().await;
                tokio::spawn(async {}).await.unwrap();
            }
        };
        bob.run(moving.boxed()).await;
    }

    #[tokio::test]
    async fn a_later_request_does_not_change_who_pays_for_an_earlier_one() {
        let scheduler = Scheduler::new();
        let connection = indebted(&scheduler, Class::User, "alice");
        let start = || {
            let (report, place) = oneshot::channel();
            hyper::rt::Executor::execute(&connection, async move { report.send(is_in_background()) });
            place
        };
        let earlier = start();
        connection.charge(&Account::new(Class::Anonymous, "address"));
        let later = start();
        assert!(earlier.await.unwrap());
        assert!(!later.await.unwrap());
    }

    #[tokio::test]
    async fn a_long_computation_delays_other_throttled_accounts_only_briefly() {
        let scheduler = Scheduler::new();
        let (start, started) = oneshot::channel();
        let (finish, finished) = mpsc::channel();
        let alice = indebted(&scheduler, Class::User, "alice");
        let computation = async move {
            start.send(()).unwrap();
            finished.recv_timeout(Duration::from_secs(60))
        };
        let long = tokio::spawn(async move { alice.run(computation.boxed()).await });
        started.await.unwrap();
        let bob = indebted(&scheduler, Class::User, "bob");
        assert!(bob.run(async { is_in_background() }.boxed()).await);
        finish.send(()).unwrap();
        assert_eq!(long.await.unwrap(), Ok(()));
    }
}
