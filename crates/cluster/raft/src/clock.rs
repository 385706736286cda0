//! Raft's clock, which runs slower than real time in order to lengthen all of its timeouts by the same factor.
//!
//! Openraft's timeouts are fixed at startup, so this is how they change on a running server. The factor follows the cluster's election
//! timeout, or what this server's elections have needed if that is longer. Openraft reads its clock through static functions, so there
//! is one clock per process.
//!
//! **Invariant:** the clock is monotonic and never runs faster than real time.

use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, PoisonError, RwLock};
use std::time::Duration;

use gantry_model::DurationMs;
use gantry_model::object::{ClusterConfig, ELECTION_TIMEOUT_MAX, ELECTION_TIMEOUT_MIN};
use gantry_state::State;
use openraft::OptionalSend;
use openraft::impls::TokioRuntime;
use openraft::rt::{AsyncRuntime, Instant};

/// A vote waits for the candidate's fsync and then for the voter's. This leaves twice that in the shortest election timeout.
const FSYNCS_PER_ELECTION_TIMEOUT: u32 = 6;

/// Votes are sometimes split. After this many elections in a row, the cause is more likely the disk of another server.
const FAILED_ELECTIONS_MAX: u32 = 3;

static CLOCK: LazyLock<RwLock<Clock>> = LazyLock::new(|| RwLock::new(Clock::new(real_now())));

/// The duration of the last fsync of the log.
static LAST_FSYNC_MS: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy)]
struct Clock {
    /// When the speed last changed.
    origin: RaftInstant,
    /// The cluster's election timeout.
    configured: Duration,
    /// The election timeout that this server's recent elections needed.
    needed: Duration,
}

impl Clock {
    fn new(real: std::time::Instant) -> Self {
        Self {
            origin: RaftInstant { slowed: real, real },
            configured: ELECTION_TIMEOUT_MIN.to_std(),
            needed: Duration::ZERO,
        }
    }

    fn election_timeout(&self) -> Duration {
        let longest = self.configured.max(self.needed);
        longest.clamp(ELECTION_TIMEOUT_MIN.to_std(), ELECTION_TIMEOUT_MAX.to_std())
    }

    fn factor(&self) -> f64 {
        self.election_timeout().div_duration_f64(ELECTION_TIMEOUT_MIN.to_std())
    }

    fn at(&self, real: std::time::Instant) -> RaftInstant {
        let slowed = self.origin.slowed + (real - self.origin.real).div_f64(self.factor());
        RaftInstant { slowed, real }
    }

    fn change(&mut self, real: std::time::Instant, edit: impl FnOnce(&mut Self)) {
        self.origin = self.at(real);
        edit(self);
    }

    fn relax(&mut self, fsync: Duration) {
        let disk = fsync * FSYNCS_PER_ELECTION_TIMEOUT;
        self.needed = disk.clamp(self.needed * 9 / 10, self.needed);
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "openraft needs nanoseconds and instants before the start of the process"
)]
fn real_now() -> std::time::Instant {
    std::time::Instant::now()
}

fn read<T>(read: impl FnOnce(&Clock) -> T) -> T {
    read(&CLOCK.read().unwrap_or_else(PoisonError::into_inner))
}

fn change(edit: impl FnOnce(&mut Clock)) {
    let mut clock = CLOCK.write().unwrap_or_else(PoisonError::into_inner);
    clock.change(real_now(), edit);
}

/// Returns the real duration of one on Raft's clock.
pub fn real(duration: Duration) -> Duration {
    Duration::try_from_secs_f64(duration.as_secs_f64() * read(Clock::factor)).unwrap_or(Duration::MAX)
}

/// Returns whether the clock runs slower than real time.
pub fn is_slowed() -> bool {
    read(Clock::election_timeout) > ELECTION_TIMEOUT_MIN.to_std()
}

/// Returns the cluster's election timeout.
pub fn configured() -> Duration {
    read(|clock| clock.configured)
}

/// Follows the election timeout in an applied state.
pub fn configure(state: &State) {
    let config = state.cluster().map(|cluster| &cluster.config);
    let timeout = config
        .map_or(ELECTION_TIMEOUT_MIN, ClusterConfig::election_timeout)
        .to_std();
    if timeout != configured() {
        change(|clock| clock.configured = timeout);
    }
}

/// Lengthens the timeouts if a vote took long to store, or if it was the last of many `elections` without a winner.
pub fn record_vote(fsync: Duration, elections: u32) {
    let mut needed = fsync * FSYNCS_PER_ELECTION_TIMEOUT;
    let current = read(Clock::election_timeout);
    if elections > FAILED_ELECTIONS_MAX {
        needed = needed.max(current * 2);
    }
    let needed = needed.min(ELECTION_TIMEOUT_MAX.to_std());
    if needed > current {
        change(|clock| clock.needed = needed);
        tracing::warn!(
            ?fsync,
            elections,
            "elections need more time on these disks; if this repeats, run `gantry cluster update --election-timeout {}s`",
            needed.as_millis().div_ceil(1000)
        );
    }
}

/// Records the duration of an fsync of the log.
pub fn record_fsync(fsync: DurationMs) {
    LAST_FSYNC_MS.store(fsync.0, Ordering::Relaxed);
}

/// Shortens the timeouts again, by a tenth at most, if the last fsync allows it. Called once per heartbeat while there is a leader,
/// so that one stall does not delay the next failover of an idle cluster.
pub fn relax() {
    change(|clock| clock.relax(Duration::from_millis(LAST_FSYNC_MS.load(Ordering::Relaxed))));
}

/// A time on Raft's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftInstant {
    slowed: std::time::Instant,
    /// Exact only for a reading of the clock, not for the result of arithmetic.
    real: std::time::Instant,
}

impl RaftInstant {
    /// Returns the real time since this reading of the clock.
    pub(crate) fn real_elapsed(self) -> Duration {
        real_now() - self.real
    }
}

impl Instant for RaftInstant {
    fn now() -> Self {
        read(|clock| clock.at(real_now()))
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        Some(Self {
            slowed: self.slowed.checked_add(duration)?,
            real: self.real.checked_add(duration)?,
        })
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        Some(Self {
            slowed: self.slowed.checked_sub(duration)?,
            real: self.real.checked_sub(duration)?,
        })
    }
}

impl Add<Duration> for RaftInstant {
    type Output = Self;

    fn add(mut self, duration: Duration) -> Self {
        self += duration;
        self
    }
}

impl AddAssign<Duration> for RaftInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.slowed += duration;
        self.real += duration;
    }
}

impl Sub<Duration> for RaftInstant {
    type Output = Self;

    fn sub(mut self, duration: Duration) -> Self {
        self -= duration;
        self
    }
}

impl SubAssign<Duration> for RaftInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.slowed -= duration;
        self.real -= duration;
    }
}

impl Sub for RaftInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.slowed - earlier.slowed
    }
}

/// Tokio, with Raft's clock.
#[derive(Debug)]
pub struct ClockedTokio(TokioRuntime);

impl AsyncRuntime for ClockedTokio {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = RaftInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        tokio::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        tokio::time::sleep(real(duration))
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        tokio::time::sleep(real(deadline - RaftInstant::now()))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout(real(duration), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout(real(deadline - RaftInstant::now()), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_speed_affects_only_later_time() {
        let start = real_now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut clock = Clock::new(start);
        clock.change(after(10), |clock| clock.configured *= 4);
        assert_eq!(clock.at(after(18)).slowed, after(12));
        clock.change(after(18), |clock| clock.configured = Duration::ZERO);
        assert_eq!(clock.at(after(19)).slowed, after(13), "never faster than real time");
    }

    #[test]
    fn timeouts_return_to_what_the_disk_needs() {
        let mut clock = Clock::new(real_now());
        clock.needed = ELECTION_TIMEOUT_MAX.to_std();
        let mut settled = |fsync_ms| {
            (0..25).for_each(|_| clock.relax(Duration::from_millis(fsync_ms)));
            clock.election_timeout().as_millis()
        };
        assert_eq!([settled(500), settled(900), settled(5)], [3_000, 3_000, 750]);
    }
}
