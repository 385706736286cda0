//! The timeouts of agents, servers and upgrades that depend on each other. The tests state their order.
//!
//! A lease must outlast the longest silence that is no failure. With the defaults, and counted from the last renewal:
//!
//! | silence | consists of | by |
//! |---|---|---|
//! | an agent is restarted | a heartbeat, [`RESTART_DELAY`], [`AGENT_START`] | 3.5 s |
//! | an upgrade is rolled back | a heartbeat, [`AGENT_START`] of each binary | 4 s |
//! | the leader fails | a heartbeat, three election timeouts | 3.25 s |
//! | the lease | | 5 s |
//!
//! **Invariant:** the time that an agent takes to stop is not in this table, because it renews its lease until it exits.
//! Out of scope: when an exclusive replica may be replaced after that lease (`gantry_model::fence`).

use gantry_model::DurationMs;
use gantry_model::object::ClusterConfig;

/// How long calls may finish when a daemon stops. A stream, such as a followed log or the pass of a standby copy, takes all of it, and
/// the daemon's successor cannot start meanwhile.
pub const CALLS_GRACE: DurationMs = DurationMs::secs(1);

/// How long the starts of containers may finish when an agent stops.
pub const STARTS_GRACE: DurationMs = DurationMs::secs(5);

/// How long a stopping agent renews its lease. One that takes longer hangs, and must not keep its node ready.
pub const AGENT_STOP_MAX: DurationMs = DurationMs(2 * STARTS_GRACE.0);

/// `RestartSec` of the systemd units.
pub const RESTART_DELAY: DurationMs = DurationMs::secs(1);

/// What an agent may take from its start to its session. An optimized build takes about 0.4 s.
pub const AGENT_START: DurationMs = DurationMs(1_500);

/// How long an agent waits for a session to open, including the welcome message.
pub const SESSION_OPEN: DurationMs = DurationMs::secs(5);

/// How long a server lets that request wait for an election, or for the decision whether the agent is a clone.
pub const SESSION_OPEN_WAIT: DurationMs = DurationMs::secs(3);

/// A server that is still the leader responds to a heartbeat within this time, even when busy.
pub const LEADER_PROBE: DurationMs = DurationMs::secs(2);

/// The longest [`quorum_grace`]. Another leader has usually been elected by then.
const QUORUM_GRACE_MAX: DurationMs = DurationMs::secs(2);

/// How long a new binary must stay ready to pass its trial.
pub const TRIAL_READY: DurationMs = DurationMs::secs(2);

/// The shortest timeout of a trial that a member accepts.
pub const TRIAL_MIN: DurationMs = DurationMs::secs(5);

/// How long a binary that has passed its trial may take to stop.
pub const TRIAL_STOP: DurationMs = DurationMs(3 * AGENT_STOP_MAX.0);

/// The same for one that has failed it.
pub const TRIAL_ABORT: DurationMs = DurationMs(2 * CALLS_GRACE.0);

/// Returns how long a leader keeps its sessions without a quorum. The next leader grants every node a full lease from the start of its
/// term, so a node whose session closes half a lease late still reconnects in time.
#[must_use]
pub fn quorum_grace(lease: DurationMs) -> DurationMs {
    DurationMs(lease.0 / 2).min(QUORUM_GRACE_MAX)
}

/// Returns how long a server lets an agent wait for a leader. This server may be the one that is cut off, so it leaves the agent half of
/// its lease to try another.
#[must_use]
pub fn leader_wait(lease: DurationMs) -> DurationMs {
    DurationMs(lease.0 / 2).min(SESSION_OPEN_WAIT)
}

/// Returns how long an agent waits for the response to a heartbeat that a follower relays.
#[must_use]
pub fn relay_probe(lease: DurationMs) -> DurationMs {
    DurationMs(lease.0 / 3).min(LEADER_PROBE)
}

/// Returns the shortest lease that outlasts every silence in the table above.
#[must_use]
pub fn shortest_safe_lease(config: &ClusterConfig) -> DurationMs {
    let restart = RESTART_DELAY + AGENT_START;
    let rollback = AGENT_START + AGENT_START;
    let failover = DurationMs(3 * config.election_timeout().0);
    config.heartbeat + restart.max(rollback).max(failover)
}

#[cfg(test)]
mod tests {
    use gantry_model::fence::replacement_delay;
    use gantry_model::spec::ServiceSpec;

    use super::*;
    use crate::limits::{CONNECT_TIMEOUT, TCP_KEEPALIVE_IDLE, TCP_USER_TIMEOUT};

    /// Returns the valid combinations of a range of settings.
    fn settings() -> Vec<ClusterConfig> {
        let mut all = Vec::new();
        for heartbeat_ms in [50, 500, 1_000, 2_000, 30_000] {
            for lease_ms in [100, 2_000, 3_500, 4_000, 5_000, 20_000, 60_000, 3_600_000] {
                for election_ms in [750, 3_000, 10_000] {
                    let mut config = ClusterConfig {
                        heartbeat: DurationMs(heartbeat_ms),
                        ..ClusterConfig::default()
                    };
                    config.set_timing(DurationMs(lease_ms), DurationMs(election_ms));
                    all.push(config);
                }
            }
        }
        all.retain(|config| config.check_timing().is_ok());
        all
    }

    fn assert_ascending(durations: &[DurationMs]) {
        assert!(
            durations.is_sorted_by(|shorter, longer| shorter < longer),
            "{durations:?}"
        );
    }

    #[test]
    fn a_timeout_outlasts_the_steps_that_it_waits_for() {
        assert_ascending(&[CALLS_GRACE, STARTS_GRACE, AGENT_STOP_MAX, TRIAL_STOP]);
        assert_ascending(&[CALLS_GRACE, TRIAL_ABORT]);
        assert_ascending(&[AGENT_START + TRIAL_READY, TRIAL_MIN]);
        assert_ascending(&[SESSION_OPEN_WAIT, SESSION_OPEN]);
        assert!(CONNECT_TIMEOUT < SESSION_OPEN.to_std());
    }

    #[test]
    fn the_default_lease_is_safe() {
        let config = ClusterConfig::default();
        assert_ascending(&[shortest_safe_lease(&config), config.lease]);
        // A new leader counts from its election, and an agent must have noticed by then that the machine of the last one is dead.
        let marked_down = config.election_timeout() + config.lease;
        assert!(TCP_KEEPALIVE_IDLE + TCP_USER_TIMEOUT < marked_down.to_std());
        // The only server renews no lease while it restarts.
        assert_ascending(&[config.heartbeat + CALLS_GRACE + RESTART_DELAY, config.lease]);
    }

    #[test]
    fn waits_for_a_leader_end_within_any_lease() {
        for config in settings() {
            let lease = config.lease;
            assert_ascending(&[quorum_grace(lease) + relay_probe(lease), lease]);
            assert_ascending(&[relay_probe(lease) + leader_wait(lease), lease]);
            assert_ascending(&[leader_wait(lease), SESSION_OPEN]);
            // A deposed leader's sessions have ended before the replacement of an exclusive replica starts.
            let replaced = config.inherited_lease() + replacement_delay(lease, &ServiceSpec::default());
            assert_ascending(&[config.election_timeout() + quorum_grace(lease), replaced]);
        }
    }

    #[test]
    fn a_lease_without_a_warning_outlasts_a_restart_and_an_election() {
        let mut safe = settings();
        safe.retain(|config| config.lease >= shortest_safe_lease(config));
        assert!(safe.len() > 10 && safe.len() < settings().len());
        for config in safe {
            let election = config.election_timeout() + config.election_timeout();
            assert_ascending(&[config.heartbeat + election, config.lease]);
            assert_ascending(&[config.heartbeat + RESTART_DELAY + AGENT_START, config.lease]);
        }
    }

    #[test]
    fn the_systemd_units_have_this_restart_delay() {
        let expected = format!("RestartSec={}", RESTART_DELAY.to_std().as_secs_f64());
        for unit in [
            include_str!("../../../../deploy/systemd/gantry-agent.service"),
            include_str!("../../../../deploy/systemd/gantry-server.service"),
        ] {
            let delays: Vec<&str> = unit.lines().filter(|line| line.starts_with("RestartSec")).collect();
            assert_eq!(delays, [expected.as_str()]);
        }
    }
}
