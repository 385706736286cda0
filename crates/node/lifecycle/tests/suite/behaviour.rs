//! End-to-end lifecycle scenarios: restarts, health checks, jobs, stops and failures.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use gantry_lifecycle::{
    Action, CheckKind, ContainerEvent, ContainerPolicy, Event, Failure, KILL_AGAIN, Machine, Policy, PortWait,
    RecoveredContainer, Role, Stage,
};
use gantry_model::phase::{Desired, Exit, Health, Phase};
use gantry_model::spec::{HealthCheck, HealthTest, Mode, RestartCondition, RestartPolicy, ServiceSpec};
use gantry_model::{DurationMs, Timestamp};

use crate::fixture::{attempt_of, checked, letters, policy_for, replica, stage_of};

/// A machine, its clock, and the actions of its last step.
struct Fixture {
    machine: Machine,
    now: Timestamp,
    log: Vec<Action>,
}

impl Fixture {
    fn new(policy: ContainerPolicy) -> Self {
        let mut fixture = Self {
            machine: Machine::new(replica(vec![policy])),
            now: Timestamp(1_000),
            log: vec![],
        };
        fixture.step(Event::Desired(Desired::Run));
        fixture
    }

    fn running(policy: ContainerPolicy) -> Self {
        let mut fixture = Self::new(policy);
        fixture.start();
        fixture
    }

    fn start(&mut self) {
        self.step(Event::Container(0, ContainerEvent::Prepared { image_health: None }));
        let attempt = attempt_of(&self.machine);
        let at = self.now;
        self.step(Event::Container(0, ContainerEvent::Started { attempt, pid: 7, at }));
    }

    fn step(&mut self, event: Event) {
        self.log = self.machine.step(event, self.now);
    }

    fn exit(&mut self, code: i32) {
        let exit = Exit {
            code,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at: self.now,
        };
        let attempt = attempt_of(&self.machine);
        self.step(Event::Container(0, ContainerEvent::Exited { attempt, exit }));
    }

    fn probe(&mut self, healthy: bool) {
        let attempt = attempt_of(&self.machine);
        let output = if healthy { "" } else { "connection refused\n" };
        self.step(checked(0, attempt, CheckKind::Health, healthy, output));
    }

    /// Advances the clock to the machine's next timer.
    fn wake(&mut self) {
        self.now = self.machine.wake_at().expect("a timer is pending");
        self.step(Event::Tick);
    }

    /// Lets the container fail, and starts it again after its backoff.
    fn crash(&mut self) {
        self.exit(1);
        self.wake();
        self.start();
    }

    fn cut_power(&mut self) {
        self.step(Event::Recovered(vec![RecoveredContainer::Missing]));
    }

    /// Returns the time until the machine's next timer.
    fn delay(&self) -> DurationMs {
        self.machine.wake_at().expect("a timer is pending").since(self.now)
    }

    fn phase(&self) -> Phase {
        self.machine.observed().phase
    }

    fn message(&self) -> &str {
        &self.machine.observed().message
    }
}

fn policy() -> ContainerPolicy {
    policy_for(Role::Service)
}

fn on_failure(max_attempts: u32) -> ContainerPolicy {
    ContainerPolicy {
        restart: RestartPolicy {
            condition: RestartCondition::OnFailure,
            max_attempts: Some(max_attempts),
            ..RestartPolicy::default()
        },
        ..policy()
    }
}

fn with_check() -> ContainerPolicy {
    ContainerPolicy {
        health: Some(HealthCheck {
            interval: DurationMs(1000),
            retries: 2,
            ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
        }),
        ..policy()
    }
}

#[test]
fn a_removal_is_saved_once_unless_its_drain_lasts() {
    for (message, expected) in [(None, "DAGLMF"), (Some("1 connection"), "DAAGLMF")] {
        let mut fixture = Fixture::running(policy());
        fixture.step(Event::DrainTimeout(DurationMs::secs(5)));
        let exit = Exit {
            code: 0,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at: fixture.now,
        };
        let attempt = attempt_of(&fixture.machine);
        let mut events = vec![Event::Desired(Desired::Remove)];
        events.extend(message.map(|message| Event::Draining(message.to_string())));
        let exited = Event::Container(0, ContainerEvent::Exited { attempt, exit });
        events.extend([Event::Drained, exited, Event::Released, Event::Removed]);
        let step = |event| letters(&fixture.machine.step(event, fixture.now));
        assert_eq!(events.into_iter().map(step).collect::<String>(), expected);
    }
}

#[test]
fn exit_clears_readiness_before_it_is_persisted() {
    let mut fixture = Fixture::running(ContainerPolicy {
        health: None,
        ..policy()
    });
    let attempt = attempt_of(&fixture.machine);
    assert!(fixture.machine.observed().ready);
    fixture.step(Event::Container(0, ContainerEvent::Exiting { attempt }));
    assert!(
        matches!(fixture.log.as_slice(), [Action::Report(observed)] if !observed.ready && observed.phase == Phase::Running)
    );
    // Health checks no longer matter, whether they succeeded before the exit or would fail now.
    fixture.probe(true);
    assert!(!fixture.machine.observed().ready);
    assert_eq!(fixture.machine.wake_at(), None);
    fixture.exit(1);
    assert_eq!(fixture.log.first(), Some(&Action::Save));
    fixture.wake();
    fixture.start();
    assert!(fixture.machine.observed().ready, "the new container is ready");
    fixture.step(Event::Container(0, ContainerEvent::Exiting { attempt }));
    assert!(
        fixture.machine.observed().ready,
        "the event belongs to the previous attempt"
    );
    let attempt = attempt_of(&fixture.machine);
    fixture.step(Event::Container(0, ContainerEvent::Exiting { attempt }));
    let pid = 7;
    let started_at = fixture.now;
    fixture.step(Event::Recovered(vec![RecoveredContainer::Running { pid, started_at }]));
    assert!(
        fixture.machine.observed().ready,
        "the container was recovered as running"
    );
}

#[test]
fn a_replica_without_a_check_is_ready_when_it_runs() {
    let fixture = Fixture::running(policy());
    let observed = fixture.machine.observed();
    assert_eq!(
        (observed.phase, observed.ready, observed.health),
        (Phase::Running, true, Health::None)
    );
    assert_eq!(
        (observed.pid.map(NonZeroU32::get), observed.ready_since.get()),
        (Some(7), Some(fixture.now))
    );
}

#[test]
fn a_replica_with_a_check_is_ready_when_it_is_healthy() {
    let mut fixture = Fixture::running(with_check());
    assert!(!fixture.machine.observed().ready);
    assert_eq!(fixture.machine.observed().health, Health::Starting);
    fixture.wake();
    assert_eq!(letters(&fixture.log), "B");
    fixture.probe(true);
    assert!(fixture.machine.observed().ready);
    assert_eq!(fixture.machine.observed().health, Health::Healthy);
}

#[test]
fn unhealthy_container_is_restarted() {
    let mut fixture = Fixture::running(with_check());
    fixture.wake();
    fixture.probe(true);
    for _ in 0..2 {
        fixture.wake();
        fixture.probe(false);
    }
    assert!(letters(&fixture.log).contains('G'), "{:?}", fixture.log);
    let observed = fixture.machine.observed();
    assert_eq!((observed.ready, observed.health), (false, Health::Unhealthy));
    assert_eq!(observed.message, "health check failed 2 times: connection refused");
    fixture.exit(0);
    assert_eq!(
        fixture.message(),
        "health check failed 2 times: connection refused (exit code 0); restarting in 100ms"
    );
    fixture.wake();
    fixture.start();
    assert_eq!(
        (fixture.phase(), fixture.machine.observed().restarts),
        (Phase::Running, 1)
    );
    assert_eq!(fixture.machine.observed().health, Health::Starting);
    assert_eq!(fixture.message(), "health check failed 2 times: connection refused");
    fixture.wake();
    fixture.probe(true);
    assert_eq!((fixture.machine.observed().ready, fixture.message()), (true, ""));
}

#[test]
fn kept_container_is_only_marked_unhealthy_and_may_recover() {
    let mut fixture = Fixture::running(ContainerPolicy {
        keeps_unhealthy: true,
        ..with_check()
    });
    fixture.wake();
    fixture.probe(true);
    for _ in 0..7 {
        fixture.wake();
        fixture.probe(false);
        assert!(matches!(stage_of(&fixture.machine), Stage::Running { .. }));
    }
    let observed = fixture.machine.observed();
    assert_eq!((observed.ready, observed.health), (false, Health::Unhealthy));
    assert_eq!(observed.message, "health check failed 4 times: connection refused");
    fixture.wake();
    fixture.probe(true);
    assert_eq!((fixture.machine.observed().ready, fixture.message()), (true, ""));
}

#[test]
fn health_check_is_not_called_failing_in_its_start_period() {
    let mut spec = with_check();
    spec.health.as_mut().expect("it has a check").start_period = DurationMs(60_000);
    let mut fixture = Fixture::running(spec);
    while fixture.message().is_empty() {
        fixture.wake();
        fixture.probe(false);
    }
    assert_eq!(fixture.message(), "health check has not passed yet: connection refused");
}

#[test]
fn unready_replica_reports_the_health_check_failure() {
    let mut fixture = Fixture::running(with_check());
    let mut early = 0;
    while fixture.message().is_empty() {
        fixture.wake();
        fixture.probe(false);
        early += 1;
    }
    assert_eq!(fixture.message(), "health check is failing: connection refused");
    assert!(
        early > 1 && fixture.phase() == Phase::Running,
        "early failures are not reported"
    );
    fixture.wake();
    fixture.probe(true);
    assert_eq!(fixture.message(), "");
}

#[test]
fn unhealthy_counts_as_failure_even_with_exit_status_0() {
    let mut fixture = Fixture::running(ContainerPolicy {
        health: with_check().health,
        ..on_failure(0)
    });
    fixture.wake();
    fixture.probe(true);
    for _ in 0..2 {
        fixture.wake();
        fixture.probe(false);
    }
    fixture.exit(0);
    fixture.step(Event::Released);
    assert_eq!(fixture.phase(), Phase::Failed);
}

#[test]
fn job_completes_on_exit_0_regardless_of_restart_condition() {
    let mut fixture = Fixture::running(ContainerPolicy {
        role: Role::Job,
        ..policy()
    });
    fixture.exit(0);
    assert!(fixture.log.contains(&Action::Release));
    assert_eq!(fixture.phase(), Phase::Running, "its address is not free yet");
    fixture.step(Event::Released);
    assert_eq!((fixture.phase(), fixture.message()), (Phase::Completed, "exit code 0"));
}

#[test]
fn failed_starts_count_towards_the_job_backoff_limit() {
    let mut spec = ServiceSpec {
        mode: Mode::GlobalJob,
        ..ServiceSpec::default()
    };
    spec.job.backoff_limit = Some(1);
    let mut fixture = Fixture::new(Policy::of(&spec, BTreeSet::new()).members.remove(0).policy);
    for _ in 0..2 {
        fixture.step(Event::Container(0, ContainerEvent::Prepared { image_health: None }));
        let failure = Failure {
            reason: "init container setup: exit code 1".into(),
            retryable: true,
        };
        let attempt = attempt_of(&fixture.machine);
        fixture.step(Event::Container(0, ContainerEvent::StartFailed { attempt, failure }));
        if fixture.machine.wake_at().is_some() {
            fixture.wake();
        }
    }
    fixture.step(Event::Released);
    assert_eq!(
        (fixture.phase(), fixture.machine.observed().restarts),
        (Phase::Failed, 1)
    );
    assert_eq!(fixture.message(), "init container setup: exit code 1");
}

#[test]
fn replica_fails_with_its_exit_status_after_max_restarts() {
    let mut fixture = Fixture::running(on_failure(1));
    fixture.exit(137);
    assert_eq!(fixture.message(), "killed by signal 9; restarting in 100ms");
    fixture.wake();
    assert_eq!(fixture.machine.observed().restarts, 1);
    fixture.start();
    fixture.exit(3);
    fixture.step(Event::Released);
    assert_eq!((fixture.phase(), fixture.message()), (Phase::Failed, "exit code 3"));
}

#[test]
fn power_cuts_count_as_restarts_but_cause_no_backoff() {
    let kubelet = RestartPolicy {
        delay: DurationMs::secs(10),
        delay_max: DurationMs::secs(300),
        is_first_immediate: true,
        ..RestartPolicy::default()
    };
    for role in [Role::Service, Role::Job] {
        for restart in [kubelet.clone(), RestartPolicy::default()] {
            let mut fixture = Fixture::running(ContainerPolicy {
                restart,
                ..policy_for(role)
            });
            for _ in 0..6 {
                fixture.cut_power();
                assert_eq!(fixture.delay(), DurationMs::ZERO, "{role:?}");
                fixture.wake();
                fixture.start();
            }
            assert_eq!(fixture.machine.observed().restarts, 6);
        }
    }
}

#[test]
fn power_cut_resets_the_backoff_of_earlier_crashes() {
    let mut fixture = Fixture::running(policy());
    fixture.crash();
    fixture.crash();
    fixture.cut_power();
    fixture.wake();
    fixture.start();
    fixture.exit(1);
    assert_eq!(fixture.delay(), DurationMs(100));
}

#[test]
fn pending_backoff_survives_an_agent_restart_but_not_a_power_cut() {
    for is_exit_lost in [false, true] {
        let mut fixture = Fixture::running(policy());
        fixture.crash();
        fixture.exit(1);
        let exit = fixture.machine.containers()[0].last_exit().expect("it has exited");
        fixture.step(Event::Recovered(vec![RecoveredContainer::Exited(exit)]));
        assert_eq!(fixture.delay(), DurationMs(200));
        if is_exit_lost {
            fixture.cut_power();
        } else {
            fixture.step(Event::Container(0, ContainerEvent::HostRebooted));
        }
        assert_eq!(fixture.delay(), DurationMs::ZERO);
        fixture.wake();
        fixture.start();
        fixture.exit(1);
        assert_eq!(fixture.delay(), DurationMs(100));
    }
}

#[test]
fn power_cut_uses_up_an_attempt_only_of_a_job() {
    for (role, is_restarted) in [(Role::Service, true), (Role::Job, false)] {
        let mut fixture = Fixture::running(ContainerPolicy { role, ..on_failure(1) });
        fixture.cut_power();
        fixture.wake();
        fixture.start();
        fixture.exit(1);
        let is_waiting = matches!(stage_of(&fixture.machine), Stage::Backoff { .. });
        assert_eq!(is_waiting, is_restarted, "{role:?}");
    }
}

#[test]
fn a_service_on_its_last_attempt_survives_a_power_cut() {
    let mut fixture = Fixture::running(on_failure(1));
    fixture.crash();
    fixture.cut_power();
    assert!(matches!(stage_of(&fixture.machine), Stage::Backoff { .. }));
    fixture.wake();
    fixture.start();
    fixture.exit(1);
    fixture.step(Event::Released);
    assert_eq!(fixture.phase(), Phase::Failed);
}

#[test]
fn failed_start_after_a_run_follows_the_restart_policy() {
    let mut fixture = Fixture::running(on_failure(2));
    fixture.exit(1);
    fixture.wake();
    fixture.step(Event::Container(
        0,
        ContainerEvent::PrepareFailed(Failure {
            reason: "bind /srv/data: no such directory".into(),
            retryable: false,
        }),
    ));
    assert!(matches!(stage_of(&fixture.machine), Stage::Backoff { .. }));
    fixture.wake();
    fixture.step(Event::Container(
        0,
        ContainerEvent::PrepareFailed(Failure {
            reason: "bind /srv/data: no such directory".into(),
            retryable: false,
        }),
    ));
    fixture.step(Event::Released);
    assert_eq!(
        (fixture.phase(), fixture.message()),
        (Phase::Failed, "bind /srv/data: no such directory")
    );
}

#[test]
fn missing_image_is_rejected_after_retries() {
    let mut fixture = Fixture::new(policy());
    let missing = || {
        Event::Container(
            0,
            ContainerEvent::PrepareFailed(Failure {
                reason: "image web:v1 is on no node".into(),
                retryable: true,
            }),
        )
    };
    let mut waits = vec![];
    for _ in 0..4 {
        let before = fixture.now;
        fixture.step(missing());
        fixture.wake();
        waits.push(fixture.now.since(before).0);
        assert!(letters(&fixture.log).contains('P'));
    }
    fixture.step(missing());
    fixture.step(Event::Released);
    assert_eq!(waits, [500, 1000, 2000, 4000]);
    assert_eq!(
        (fixture.phase(), fixture.message()),
        (Phase::Rejected, "image web:v1 is on no node")
    );
}

#[test]
fn stop_signals_then_kills_repeatedly() {
    let mut fixture = Fixture::running(policy());
    fixture.step(Event::Desired(Desired::Stop));
    assert!(letters(&fixture.log).contains('G') && !fixture.machine.observed().ready);
    let begun = fixture.now;
    fixture.wake();
    assert_eq!(fixture.now.since(begun), DurationMs::secs(10));
    assert_eq!(letters(&fixture.log), "K");
    let killed = fixture.now;
    fixture.wake();
    assert_eq!(
        (fixture.now.since(killed), letters(&fixture.log).as_str()),
        (KILL_AGAIN, "K")
    );
    fixture.exit(137);
    fixture.step(Event::Released);
    assert_eq!(
        (fixture.phase(), fixture.message()),
        (Phase::Stopped, "killed by signal 9")
    );
}

#[test]
fn zero_grace_period_kills_immediately() {
    let mut fixture = Fixture::running(ContainerPolicy {
        stop_grace: DurationMs::ZERO,
        ..policy()
    });
    fixture.step(Event::Desired(Desired::Stop));
    assert!(letters(&fixture.log).contains('K') && !letters(&fixture.log).contains('G'));
}

#[test]
fn stop_during_start_waits_for_the_start() {
    let mut fixture = Fixture::new(policy());
    fixture.step(Event::Container(0, ContainerEvent::Prepared { image_health: None }));
    fixture.step(Event::Desired(Desired::Stop));
    assert!(!letters(&fixture.log).contains('G'), "there is no process yet");
    let attempt = attempt_of(&fixture.machine);
    let at = fixture.now;
    fixture.step(Event::Container(0, ContainerEvent::Started { attempt, pid: 7, at }));
    assert!(letters(&fixture.log).contains('G'));
}

#[test]
fn draining_replica_keeps_serving_and_is_not_restarted() {
    let mut fixture = Fixture::running(policy());
    fixture.step(Event::Desired(Desired::Drain));
    assert!(
        fixture.machine.observed().ready,
        "existing connections are still served"
    );
    fixture.exit(1);
    fixture.step(Event::Released);
    assert_eq!(fixture.phase(), Phase::Stopped);
}

#[test]
fn desired_state_never_decreases() {
    let mut fixture = Fixture::running(policy());
    fixture.step(Event::Desired(Desired::Stop));
    fixture.step(Event::Desired(Desired::Run));
    assert_eq!(fixture.machine.desired(), Desired::Stop);
    fixture.exit(0);
    fixture.step(Event::Released);
    assert_eq!(fixture.phase(), Phase::Stopped);
}

#[test]
fn stale_probe_result_is_ignored() {
    let mut fixture = Fixture::running(with_check());
    let previous = attempt_of(&fixture.machine);
    fixture.wake();
    fixture.exit(1);
    fixture.wake();
    fixture.start();
    let before = fixture.machine.clone();
    fixture.step(checked(0, previous, CheckKind::Health, true, ""));
    assert_eq!(fixture.machine, before);
}

#[test]
fn image_health_check_applies_unless_disabled() {
    let image = with_check().health;
    let disabled = HealthCheck::with_defaults(HealthTest::Disabled);
    for (spec, ready) in [(None, false), (Some(disabled), true)] {
        let mut fixture = Fixture::new(ContainerPolicy {
            health: spec,
            ..policy()
        });
        fixture.step(Event::Container(
            0,
            ContainerEvent::Prepared {
                image_health: image.clone(),
            },
        ));
        let attempt = attempt_of(&fixture.machine);
        let at = fixture.now;
        fixture.step(Event::Container(0, ContainerEvent::Started { attempt, pid: 7, at }));
        assert_eq!(fixture.machine.observed().ready, ready);
    }
}

#[test]
fn lost_lease_stops_the_replica_permanently() {
    let mut fixture = Fixture::running(policy());
    fixture.step(Event::LeaseLost);
    assert!(letters(&fixture.log).contains('G'));
    assert_eq!(fixture.message(), "stopping: the node lost its lease");
    fixture.step(Event::LeaseLost);
    fixture.exit(0);
    fixture.step(Event::Released);
    fixture.step(Event::Desired(Desired::Run));
    assert_eq!(fixture.phase(), Phase::Stopped);
    assert_eq!(fixture.message(), "exit code 0, because the node lost its lease");
}

impl Fixture {
    /// Returns the wait for a port that the last step has started.
    fn port_wait(&self) -> Option<PortWait> {
        self.log.iter().find_map(|action| match action {
            Action::AwaitPort(wait) => Some(*wait),
            _ => None,
        })
    }

    /// Fails the next health check, and returns its time since the start.
    fn fail_next_check(&mut self) -> u64 {
        self.wake();
        self.probe(false);
        self.now.0 - 1_000
    }
}

fn with_check_every_30_seconds() -> ContainerPolicy {
    ContainerPolicy {
        health: Some(HealthCheck::with_defaults(HealthTest::Shell("true".into()))),
        ..policy()
    }
}

#[test]
fn a_check_runs_as_soon_as_a_port_opens() {
    let mut fixture = Fixture::running(with_check_every_30_seconds());
    while fixture.fail_next_check() < 6_300 {}
    let wait = fixture.port_wait().expect("it waits for a port");
    assert_eq!((wait.open_ports, wait.until), (0, Timestamp(13_700)));
    fixture.now = Timestamp(8_000);
    fixture.step(wait.opened(1));
    fixture.wake();
    fixture.probe(true);
    assert_eq!(fixture.machine.observed().ready_since.get(), Some(Timestamp(8_000)));
    assert_eq!(fixture.port_wait(), None);
    assert_eq!(fixture.machine.wake_at(), Some(Timestamp(38_000)));
}

#[test]
fn the_checks_after_a_port_has_opened_neither_count_nor_move_the_regular_ones() {
    let mut fixture = Fixture::running(with_check_every_30_seconds());
    while fixture.fail_next_check() < 30_000 {}
    let wait = fixture.port_wait().expect("it waits for a port");
    fixture.now = Timestamp(41_000);
    fixture.step(wait.opened(1));
    let times = Vec::from_iter((0..7).map(|_| fixture.fail_next_check()));
    assert_eq!(times, [40_000, 40_100, 40_300, 40_700, 41_500, 43_100, 60_000]);
    assert_eq!(fixture.machine.observed().health, Health::Starting);
    assert_eq!(fixture.port_wait().map(|wait| wait.open_ports), Some(1));
}
