//! Scenarios with several containers, probes, hooks, ports and draining.

use std::collections::BTreeSet;

use gantry_lifecycle::{
    Action, CheckKind, ContainerEvent, ContainerPolicy, Event, HookKind, Machine, Policy, PortWarning,
    RecoveredContainer, Role, StopOptions,
};
use gantry_model::phase::{Desired, Exit, Health, Observed, OomCause, Phase, RunState, StateReason};
use gantry_model::spec::{Hook, Probe, ProbeAction, RestartCondition};
use gantry_model::{DurationMs, Timestamp};

use crate::fixture::{checked, letter, letters, policy_for, replica};

/// A machine and its clock. Methods return the resulting actions without saves, e.g. `G1 G2` for two signals.
struct Fixture {
    machine: Machine,
    now: Timestamp,
}

impl Fixture {
    fn new(policy: Policy) -> Self {
        let mut machine = Machine::new(policy);
        let now = Timestamp(1_000);
        machine.step(Event::Desired(Desired::Run), now);
        Self { machine, now }
    }

    fn of(roles: &[Role]) -> Self {
        Self::new(replica(roles.iter().copied().map(policy_for).collect()))
    }

    fn step(&mut self, event: Event) -> String {
        let word = |action: &Action| match action {
            Action::Save => None,
            Action::Container(index, _) => letter(action).map(|letter| format!("{letter}{index}")),
            _ => letter(action).map(String::from),
        };
        let words: Vec<String> = self.machine.step(event, self.now).iter().filter_map(word).collect();
        words.join(" ")
    }

    fn start(&mut self, index: usize) -> String {
        let prepared = ContainerEvent::Prepared { image_health: None };
        assert_eq!(self.step(Event::Container(index, prepared)), format!("S{index}"));
        let attempt = self.machine.containers()[index].attempt();
        let at = self.now;
        self.step(Event::Container(index, ContainerEvent::Started { attempt, pid: 7, at }))
    }

    fn exit(&mut self, index: usize, code: i32) -> String {
        let attempt = self.machine.containers()[index].attempt();
        let oom_killed = false;
        let at = self.now;
        let exit = Exit {
            code,
            oom_killed,
            oom_cause: None,
            vanished: false,
            at,
        };
        self.step(Event::Container(index, ContainerEvent::Exited { attempt, exit }))
    }

    fn check(&mut self, index: usize, kind: CheckKind, is_success: bool) -> String {
        let attempt = self.machine.containers()[index].attempt();
        self.step(checked(index, attempt, kind, is_success, "refused"))
    }

    fn hooks(&mut self, kind: HookKind, error: Option<&str>) -> String {
        let attempt = self.machine.containers()[0].attempt();
        let error = error.map(String::from);
        self.step(Event::Container(
            0,
            ContainerEvent::HooksFinished { attempt, kind, error },
        ))
    }

    fn wake(&mut self) -> String {
        self.now = self.now.max(self.machine.wake_at().expect("a timer is pending"));
        self.step(Event::Tick)
    }

    fn observed(&self) -> &Observed {
        self.machine.observed()
    }

    fn status(&self) -> (bool, &str) {
        (self.observed().ready, self.observed().message.as_str())
    }

    fn outcome(&mut self) -> (Phase, &str) {
        self.step(Event::Released);
        (self.observed().phase, self.observed().message.as_str())
    }
}

fn probe(failure_threshold: u32) -> Probe {
    Probe {
        failure_threshold,
        ..Probe::with_defaults(ProbeAction::Tcp { host: None, port: 80 })
    }
}

fn with_hooks() -> Fixture {
    let mut policy = policy_for(Role::Service);
    policy.hooks.post_start = vec![Hook::Sleep(DurationMs(1))];
    policy.hooks.pre_stop = vec![Hook::Sleep(DurationMs(2))];
    Fixture::new(replica(vec![policy]))
}

const STOP: Event = Event::Desired(Desired::Stop);

#[test]
fn containers_start_in_order_and_auxiliary_ones_stop_last() {
    let mut fixture = Fixture::of(&[
        Role::Sidecar,
        Role::Init,
        Role::Service,
        Role::Service,
        Role::Dependent(3),
    ]);
    assert_eq!(fixture.start(0), "P1");
    assert_eq!(fixture.start(1), "");
    assert_eq!(fixture.status(), (false, "running init container c1"));
    assert_eq!(fixture.observed().phase, Phase::Preparing);
    assert_eq!(fixture.exit(1, 0), "P2 P3");
    assert_eq!(fixture.start(2), "");
    assert_eq!(fixture.start(3), "P4");
    assert!(!fixture.observed().ready);
    fixture.start(4);
    assert_eq!(fixture.status(), (true, ""));
    let states: Vec<RunState> = fixture
        .observed()
        .containers
        .iter()
        .map(|container| container.state)
        .collect();
    assert_eq!(
        states[..3],
        [RunState::Running, RunState::Terminated, RunState::Running]
    );

    assert_eq!(fixture.step(STOP), "G2 G3");
    assert_eq!(fixture.exit(2, 0), "");
    assert_eq!(fixture.exit(3, 0), "G0 G4");
    assert_eq!(fixture.exit(4, 143), "");
    assert_eq!(fixture.exit(0, 143), "L");
    assert_eq!(fixture.outcome(), (Phase::Stopped, "exit code 0"));
}

#[test]
fn sidecars_of_a_pod_stop_in_reverse_order_within_one_grace_period() {
    let sidecar = ContainerPolicy {
        stops_in_turn: true,
        ..policy_for(Role::Sidecar)
    };
    let mut members = vec![sidecar.clone(); 3];
    members.push(policy_for(Role::Service));
    let mut fixture = Fixture::new(replica(members));
    for index in 0..4 {
        fixture.start(index);
    }
    assert_eq!(fixture.step(STOP), "G3");
    assert_eq!(fixture.exit(3, 0), "G2");
    let deadline = fixture.now.after(sidecar.stop_grace);
    fixture.now = fixture.now.after(DurationMs(5));
    assert_eq!(fixture.exit(2, 0), "G1");
    assert_eq!((fixture.wake().as_str(), fixture.now), ("K1 G0", deadline));
    assert_eq!(fixture.wake(), "K0");
}

#[test]
fn containers_restart_on_their_own() {
    let mut fixture = Fixture::of(&[Role::Sidecar, Role::Service, Role::Service]);
    for index in 0..3 {
        fixture.start(index);
    }
    fixture.exit(2, 1);
    assert_eq!(
        fixture.status(),
        (false, "container c2: exit code 1; restarting in 100ms")
    );
    fixture.exit(0, 1);
    assert_eq!(fixture.wake(), "P0 P2", "a sidecar that is down delays no restart");
    fixture.start(2);
    assert_eq!(
        fixture.status(),
        (false, "sidecar c0: exit code 1; restarting in 100ms")
    );
    fixture.start(0);
    assert_eq!(fixture.status(), (true, ""));
    let restarts: Vec<u32> = fixture
        .observed()
        .containers
        .iter()
        .map(|container| container.restarts)
        .collect();
    assert_eq!((restarts, fixture.observed().restarts), (vec![1, 0, 1], 1));
}

#[test]
fn job_completes_with_its_last_main_container() {
    let mut fixture = Fixture::of(&[Role::Sidecar, Role::Job, Role::Job]);
    for index in 0..3 {
        fixture.start(index);
    }
    assert_eq!(fixture.exit(1, 0), "");
    assert_eq!(fixture.exit(2, 0), "G0");
    assert_eq!(fixture.step(STOP), "", "the outcome is already decided");
    assert_eq!(fixture.exit(0, 143), "L");
    assert_eq!(fixture.outcome(), (Phase::Completed, "exit code 0"));
}

#[test]
fn container_that_is_not_restarted_fails_the_replica() {
    let mut policy = policy_for(Role::Service);
    policy.restart.condition = RestartCondition::None;
    let mut fixture = Fixture::new(replica(vec![policy.clone(), policy]));
    fixture.start(0);
    fixture.start(1);
    assert_eq!(fixture.exit(1, 3), "G0");
    fixture.now = fixture.now.after(DurationMs(5));
    assert_eq!(fixture.exit(0, 143), "L");
    assert_eq!(fixture.outcome(), (Phase::Failed, "container c1: exit code 3"));
    assert_eq!(fixture.observed().last_exit.map(|exit| exit.code), Some(3));
}

#[test]
fn failing_init_container_is_retried_and_then_rejects_the_replica() {
    let mut fixture = Fixture::of(&[Role::Init, Role::Service]);
    for delay in ["500ms", "1s", "2s", "4s"] {
        fixture.start(0);
        fixture.exit(0, 3);
        assert_eq!(
            fixture.status().1,
            format!("init container c0: exit code 3; retrying in {delay}")
        );
        assert_eq!(fixture.wake(), "P0");
    }
    fixture.start(0);
    assert_eq!(fixture.exit(0, 3), "L");
    assert_eq!(fixture.outcome(), (Phase::Rejected, "init container c0: exit code 3"));
}

#[test]
fn replica_is_initialized_again_after_a_reboot() {
    let mut fixture = Fixture::of(&[Role::Init, Role::Sidecar, Role::Service]);
    fixture.start(0);
    fixture.exit(0, 0);
    fixture.start(1);
    fixture.start(2);
    assert_eq!(
        fixture.step(Event::Recovered(vec![RecoveredContainer::Missing; 3])),
        "P0"
    );
    assert_eq!(fixture.machine.wake_at(), None, "the others wait for it");
    fixture.start(0);
    fixture.exit(0, 0);
    assert_eq!(fixture.wake(), "P1");
    fixture.start(1);
    assert_eq!(fixture.wake(), "P2");
}

#[test]
fn startup_probe_delays_the_other_probes_and_the_next_container() {
    let mut sidecar = policy_for(Role::Sidecar);
    sidecar.probes.startup = Some(Probe {
        initial_delay: DurationMs(300),
        ..probe(2)
    });
    sidecar.probes.liveness = Some(probe(1));
    let mut fixture = Fixture::new(replica(vec![sidecar, policy_for(Role::Service)]));
    assert_eq!(fixture.start(0), "");
    assert_eq!((fixture.wake().as_str(), fixture.now), ("B0", Timestamp(1_300)));
    assert_eq!(fixture.check(0, CheckKind::Liveness, false), "", "it has not begun");
    assert_eq!(fixture.check(0, CheckKind::Startup, false), "");
    assert_eq!((fixture.wake().as_str(), fixture.now), ("B0", Timestamp(11_300)));
    assert_eq!(fixture.check(0, CheckKind::Startup, true), "P1");
    assert_eq!(fixture.wake(), "B0");
    assert_eq!(fixture.check(0, CheckKind::Liveness, false), "G0");
    assert_eq!(fixture.status().1, "sidecar c0: liveness probe failed 1 time: refused");
}

#[test]
fn failed_startup_probe_restarts_the_container() {
    let mut policy = policy_for(Role::Service);
    policy.probes.startup = Some(probe(2));
    let mut fixture = Fixture::new(replica(vec![policy]));
    fixture.start(0);
    fixture.wake();
    fixture.check(0, CheckKind::Startup, false);
    assert_eq!(fixture.status(), (false, "startup probe is failing: refused"));
    fixture.wake();
    assert_eq!(fixture.check(0, CheckKind::Startup, false), "G0");
    assert_eq!(fixture.observed().health, Health::Unhealthy);
    fixture.exit(0, 0);
    assert_eq!(fixture.wake(), "P0");
}

#[test]
fn readiness_follows_the_thresholds_and_restarts_nothing() {
    let mut policy = policy_for(Role::Service);
    policy.probes.readiness = Some(Probe {
        success_threshold: 2,
        ..probe(2)
    });
    let mut fixture = Fixture::new(replica(vec![policy]));
    fixture.start(0);
    for (is_success, health) in [
        (false, Health::Starting),
        (false, Health::Starting),
        (true, Health::Starting),
        (true, Health::Healthy),
        (false, Health::Healthy),
        (true, Health::Healthy),
        (false, Health::Healthy),
        (false, Health::Unhealthy),
        (true, Health::Unhealthy),
        (true, Health::Healthy),
    ] {
        assert_eq!(fixture.wake(), "B0");
        assert_eq!(fixture.check(0, CheckKind::Readiness, is_success), "");
        let is_ready = health == Health::Healthy;
        let message = if is_ready {
            ""
        } else {
            "readiness probe is failing: refused"
        };
        assert_eq!(
            (fixture.observed().health, fixture.status()),
            (health, (is_ready, message))
        );
    }
}

#[test]
fn hooks_precede_readiness_and_the_stop_signal() {
    let mut fixture = with_hooks();
    assert_eq!(fixture.start(0), "H0");
    assert_eq!(fixture.status(), (false, "running post-start hooks"));
    let pid = 7;
    let started_at = fixture.now;
    let found = Event::Recovered(vec![RecoveredContainer::Running { pid, started_at }]);
    assert_eq!(fixture.step(found), "H0", "an interrupted hook runs again");
    fixture.hooks(HookKind::PostStart, None);
    assert_eq!(fixture.status(), (true, ""));
    assert_eq!(fixture.step(STOP), "H0");
    fixture.now = fixture.now.after(DurationMs::secs(4));
    assert_eq!(fixture.hooks(HookKind::PreStop, Some("broken")), "G0");
    assert_eq!((fixture.wake().as_str(), fixture.now), ("K0", Timestamp(11_000)));
}

#[test]
fn failed_post_start_hook_restarts_the_container_and_a_slow_pre_stop_hook_is_killed() {
    let mut fixture = with_hooks();
    fixture.start(0);
    assert_eq!(fixture.hooks(HookKind::PostStart, Some("broken")), "H0");
    assert_eq!((fixture.wake().as_str(), fixture.now), ("K0", Timestamp(11_000)));
    assert_eq!(fixture.hooks(HookKind::PreStop, None), "");
    fixture.exit(0, 137);
    let message = "post-start hook failed: broken (killed by signal 9); restarting in 100ms";
    assert_eq!(fixture.status(), (false, message));
}

#[test]
fn a_requested_restart_starts_the_container_again_and_is_not_counted() {
    let mut fixture = Fixture::new(replica(vec![policy_for(Role::Service)]));
    fixture.start(0);
    let restart = Event::Container(0, ContainerEvent::Restart);
    assert_eq!(fixture.step(restart), "G0");
    assert_eq!(fixture.exit(0, 143), "P0");
    fixture.start(0);
    assert_eq!((fixture.status(), fixture.observed().restarts), ((true, ""), 0));
}

#[test]
fn an_evicted_replica_is_unready_while_it_drains_and_ends_as_stopped() {
    let mut fixture = Fixture::new(Policy {
        drain_timeout: DurationMs::secs(5),
        ..replica(vec![policy_for(Role::Service)])
    });
    fixture.start(0);
    assert_eq!(fixture.step(Event::Evicted("no memory".into())), "D");
    assert_eq!(fixture.step(Event::Desired(Desired::Run)), "");
    assert_eq!(fixture.status(), (false, "no memory"));
    assert_eq!(fixture.step(Event::Drained), "G0");
    assert_eq!(fixture.exit(0, 137), "L");
    assert_eq!(fixture.outcome(), (Phase::Stopped, "no memory"));
}

#[test]
fn stop_waits_for_connections_unless_the_lease_is_lost() {
    for end in [Event::Drained, Event::LeaseLost, Event::Unassigned] {
        let mut fixture = Fixture::new(Policy {
            drain_timeout: DurationMs::secs(5),
            ..replica(vec![policy_for(Role::Service)])
        });
        fixture.start(0);
        assert_eq!(fixture.step(STOP), "D");
        assert_eq!(fixture.step(Event::Desired(Desired::Remove)), "");
        fixture.step(Event::Draining("1 connection".into()));
        assert_eq!(fixture.status(), (true, "1 connection"));
        assert_eq!(fixture.step(end), "G0");
        assert_eq!(fixture.machine.desired(), Desired::Remove);
    }
}

#[test]
fn only_the_progress_of_a_start_or_a_requested_stop_is_reported_late() {
    for (end, is_deferred) in [(STOP, true), (Event::LeaseLost, false)] {
        let mut fixture = Fixture::new(Policy {
            ports: BTreeSet::from([80]),
            ..replica(vec![policy_for(Role::Service)])
        });
        assert_eq!(fixture.machine.report_delay(), Some(DurationMs(100)));
        fixture.start(0);
        assert_eq!(fixture.machine.report_delay(), Some(DurationMs(30)));
        let attempt = fixture.machine.containers()[0].attempt();
        fixture.step(Event::Listening { attempt, warning: None });
        assert_eq!(fixture.machine.report_delay(), None);
        let mut crashed = fixture.machine.clone();
        crashed.step(Event::Container(0, ContainerEvent::Exiting { attempt }), fixture.now);
        assert_eq!(crashed.report_delay(), None);
        fixture.step(end);
        fixture.exit(0, 0);
        assert_eq!(fixture.machine.report_delay().is_some(), is_deferred);
        fixture.step(Event::Released);
        assert_eq!(fixture.machine.report_delay(), None);
    }
}

#[test]
fn the_whole_grace_period_follows_the_drain() {
    let policy = policy_for(Role::Service);
    let grace = policy.stop_grace;
    let mut fixture = Fixture::new(replica(vec![policy]));
    fixture.start(0);
    assert_eq!(fixture.step(Event::DrainTimeout(DurationMs::secs(90))), "");
    assert_eq!(fixture.step(STOP), "D");
    fixture.now = fixture.now.after(DurationMs::secs(90));
    assert_eq!(fixture.machine.drains_until(), Some(fixture.now));
    assert_eq!(fixture.step(Event::Drained), "G0");
    assert_eq!(fixture.machine.wake_at(), Some(fixture.now.after(grace)));
}

#[test]
fn a_stop_timeout_replaces_the_grace_period_and_zero_ends_a_stop_in_progress() {
    let kill = Event::StopTimeout(DurationMs::ZERO);
    for is_drained in [false, true] {
        let mut fixture = Fixture::new(Policy {
            drain_timeout: DurationMs::secs(600),
            ..replica(vec![policy_for(Role::Service)])
        });
        fixture.start(0);
        assert_eq!(fixture.step(Event::StopTimeout(DurationMs::secs(60))), "");
        assert_eq!(fixture.step(STOP), "D");
        if is_drained {
            let until = fixture.machine.drains_until();
            assert_eq!(fixture.step(Event::Drained), "G0");
            assert_eq!(fixture.machine.wake_at(), until);
        }
        assert_eq!(fixture.step(kill.clone()), "K0");
    }
}

#[test]
fn a_stop_timeout_shortens_a_drain_in_progress() {
    let mut fixture = Fixture::new(Policy {
        drain_timeout: DurationMs::secs(300),
        ..replica(vec![policy_for(Role::Service)])
    });
    fixture.start(0);
    assert_eq!(fixture.step(STOP), "D");
    let timeout = DurationMs::secs(1);
    assert_eq!(fixture.step(Event::StopTimeout(timeout)), "D");
    assert_eq!(fixture.machine.drains_until(), Some(fixture.now.after(timeout)));
    assert_eq!(fixture.step(Event::StopTimeout(timeout)), "");
    assert_eq!(fixture.step(Event::Drained), "G0");
}

#[test]
fn ports_decide_readiness_without_a_readiness_check() {
    let with_ports = |policy: ContainerPolicy| Policy {
        ports: BTreeSet::from([80]),
        ..replica(vec![policy])
    };
    let mut policy = policy_for(Role::Service);
    policy.probes.liveness = Some(probe(1));
    let mut fixture = Fixture::new(with_ports(policy.clone()));
    assert_eq!(fixture.start(0), "O");
    assert_eq!(fixture.status(), (false, "not listening on port 80 yet"));
    assert_eq!(
        fixture.machine.clone().resume(fixture.now),
        None,
        "a new agent checks before it reports"
    );
    let attempt = fixture.machine.containers()[0].attempt();
    let reason = Some(StateReason::WrongPort);
    let message = "closed".to_string();
    let warning = Some(PortWarning { message, reason });
    let actions = fixture.machine.step(Event::Listening { attempt, warning }, fixture.now);
    assert_eq!(letters(&actions), "AO");
    assert_eq!(fixture.status(), (true, "closed"));
    assert_eq!(fixture.observed().reason, reason);
    let started_at = fixture.now;
    fixture.now = started_at.after(DurationMs::secs(60));
    fixture.machine.resume(fixture.now);
    let found = RecoveredContainer::Running { pid: 7, started_at };
    fixture.step(Event::Container(0, ContainerEvent::Recovered(found)));
    assert_eq!(fixture.observed().reason, reason, "a new agent keeps the warning");

    policy.probes.readiness = Some(probe(1));
    assert_eq!(Fixture::new(with_ports(policy)).start(0), "");
}

#[test]
fn liveness_probe_reports_no_health_before_it_succeeds() {
    let mut policy = policy_for(Role::Service);
    policy.probes.liveness = Some(probe(3));
    let mut fixture = Fixture::new(replica(vec![policy]));
    fixture.start(0);
    for (is_success, health) in [(false, Health::None), (true, Health::Healthy)] {
        fixture.wake();
        fixture.check(0, CheckKind::Liveness, is_success);
        assert_eq!((fixture.observed().ready, fixture.observed().health), (true, health));
    }
}

#[test]
fn a_closed_gate_keeps_a_replica_with_ready_containers_unready() {
    let gates = |names: &[&str]| Event::ClosedGates(names.iter().map(ToString::to_string).collect());
    let mut fixture = Fixture::of(&[Role::Service]);
    fixture.step(gates(&["a"]));
    fixture.start(0);
    assert_eq!(
        fixture.status(),
        (false, "waiting for the condition of readiness gate a")
    );
    assert!(fixture.observed().ready_since.is_none());
    fixture.step(gates(&[]));
    assert_eq!(fixture.status(), (true, ""));
    fixture.step(gates(&["a"]));
    assert_eq!(fixture.observed().reason, Some(StateReason::GateClosed));
}

#[test]
fn a_shutdown_stops_the_containers_in_order_and_the_next_agent_starts_them_without_counting_a_restart() {
    for is_cut_short in [false, true] {
        let mut fixture = Fixture::of(&[Role::Sidecar, Role::Job]);
        fixture.start(0);
        fixture.start(1);
        assert_eq!(fixture.step(Event::Withdraw), "");
        assert_eq!(fixture.status(), (false, "its node is shutting down"));
        assert_eq!(fixture.step(Event::Shutdown), "G1");
        assert_eq!(fixture.exit(1, 0), "G0");
        assert!(!fixture.machine.is_at_rest());
        if !is_cut_short {
            assert_eq!(fixture.exit(0, 143), "");
            assert!(fixture.machine.is_at_rest());
        }
        fixture.machine.resume(fixture.now);
        assert_eq!(
            fixture.step(Event::Recovered(vec![RecoveredContainer::Missing; 2])),
            "P0"
        );
        assert_eq!(fixture.start(0), "P1");
        fixture.start(1);
        assert_eq!(fixture.status(), (true, ""));
        assert_eq!(fixture.observed().total_restarts(), 0);
    }
}

#[test]
fn a_replica_without_a_lease_after_the_boot_reports_the_shutdown_that_has_stopped_it() {
    let mut fixture = Fixture::of(&[Role::Service]);
    fixture.start(0);
    fixture.step(Event::Shutdown);
    fixture.exit(0, 0);
    fixture.now = fixture.now.after(DurationMs::secs(30));
    fixture.machine.resume(fixture.now);
    fixture.step(Event::LeaseLost);
    fixture.step(Event::Recovered(vec![RecoveredContainer::Missing]));
    let outcome = (Phase::Stopped, "exit code 0, because its node was shut down");
    assert_eq!(fixture.outcome(), outcome);
}

#[test]
fn a_shutdown_ends_a_replica_that_must_not_run_twice_and_never_as_completed() {
    for (role, phase) in [(Role::Job, Phase::Stopped), (Role::Service, Phase::Failed)] {
        let mut policy = policy_for(role);
        policy.restart.condition = RestartCondition::None;
        let mut fixture = Fixture::new(replica(vec![policy]));
        fixture.start(0);
        assert_eq!(fixture.step(Event::Shutdown), "G0");
        assert_eq!(fixture.exit(0, 0), "L");
        assert_eq!(fixture.outcome(), (phase, "stopped because its node was shut down"));
        assert!(fixture.observed().is_interrupted_by_shutdown());
    }
}

#[test]
fn no_container_starts_during_a_shutdown() {
    let mut preparing = Fixture::of(&[Role::Service]);
    preparing.step(Event::Shutdown);
    let prepared = ContainerEvent::Prepared { image_health: None };
    assert_eq!(preparing.step(Event::Container(0, prepared)), "");
    assert!(preparing.machine.is_at_rest());

    let mut crashed = Fixture::of(&[Role::Service]);
    crashed.start(0);
    crashed.exit(0, 1);
    crashed.step(Event::Shutdown);
    assert_eq!(crashed.machine.wake_at(), None);
}

#[test]
fn a_replica_fails_at_its_latest_deadline() {
    let mut fixture = Fixture::of(&[Role::Service]);
    let due = fixture.now.after(DurationMs::secs(5));
    fixture.start(0);
    for seconds in [60, 5] {
        fixture.step(Event::Deadline(Some(DurationMs::secs(seconds))));
    }
    assert_eq!((fixture.wake().as_str(), fixture.now), ("G0", due));
    assert_eq!(fixture.exit(0, 0), "L");
    assert_eq!(fixture.outcome(), (Phase::Failed, "exceeded its deadline of 5s"));
    assert_eq!(fixture.observed().reason, Some(StateReason::DeadlineExceeded));
}

#[test]
fn a_single_container_is_listed_with_its_termination_message_and_a_restart_counts_at_its_start() {
    let mut policy = policy_for(Role::Service);
    policy.reports_details = true;
    policy.restart.delay = DurationMs::secs(10);
    let mut fixture = Fixture::new(replica(vec![policy]));
    fixture.start(0);
    assert!(fixture.observed().containers.is_empty());
    fixture.step(Event::Container(0, ContainerEvent::LeftMessage("full".to_string())));
    fixture.exit(0, 1);
    assert!(fixture.observed().containers[0].has_just_exited);
    assert_eq!(fixture.wake(), "");
    assert!(!fixture.observed().containers[0].has_just_exited);
    assert_eq!((fixture.wake().as_str(), fixture.observed().restarts), ("P0", 0));
    fixture.start(0);
    let status = &fixture.observed().containers[0];
    assert_eq!((status.termination_message.as_str(), status.restarts), ("full", 1));
    fixture.exit(0, 2);
    let status = &fixture.observed().containers[0];
    let codes = [status.earlier_exit, status.last_exit].map(|exit| exit.map(|exit| exit.code));
    assert_eq!(codes, [Some(1), Some(2)]);
}

#[test]
fn a_container_that_fails_alone_lets_the_others_end() {
    let mut policy = policy_for(Role::Job);
    policy.fails_alone = true;
    policy.restart.condition = RestartCondition::None;
    let mut fixture = Fixture::new(replica(vec![policy; 2]));
    fixture.start(0);
    fixture.start(1);
    assert_eq!(fixture.exit(0, 1), "");
    assert_eq!(fixture.exit(1, 0), "L");
    assert_eq!(fixture.outcome().0, Phase::Failed);
}

#[test]
fn a_container_gets_the_stop_signal_after_a_hook_has_used_up_its_grace_period() {
    let mut policy = policy_for(Role::Service);
    policy.stop_grace_min = Some(DurationMs::secs(2));
    policy.hooks.pre_stop.push(Hook::Sleep(DurationMs::secs(60)));
    let mut fixture = Fixture::new(replica(vec![policy]));
    fixture.start(0);
    let due = fixture.now.after(DurationMs::secs(12));
    assert_eq!(fixture.step(STOP), "H0");
    assert_eq!(fixture.wake(), "G0");
    assert_eq!((fixture.wake().as_str(), fixture.now), ("K0", due));
}

#[test]
fn an_ephemeral_container_runs_once_and_affects_neither_readiness_nor_outcome() {
    let added = || Event::Added(Box::new(gantry_lifecycle::Member::ephemeral(&Default::default())));
    let mut fixture = Fixture::of(&[Role::Job]);
    fixture.start(0);
    fixture.step(added());
    assert_eq!(fixture.status(), (true, ""));
    fixture.start(1);
    assert_eq!(fixture.exit(1, 3), "");
    assert_eq!(fixture.status(), (true, ""));
    assert_eq!(fixture.observed().containers[1].state, RunState::Terminated);
    fixture.step(added());
    fixture.start(2);
    assert_ne!(fixture.exit(0, 0), "L");
    assert_eq!(fixture.exit(2, 137), "L");
    assert_eq!(fixture.outcome().0, Phase::Completed);
}

#[test]
fn a_paused_replica_gets_no_traffic_until_it_is_unpaused() {
    let pause = |is_paused| Event::Container(0, ContainerEvent::Paused(is_paused));
    let mut fixture = Fixture::of(&[Role::Service]);
    fixture.start(0);
    fixture.step(pause(true));
    assert_eq!(fixture.status(), (false, "paused"));
    assert!(fixture.observed().is_paused());
    fixture.step(pause(false));
    assert_eq!(fixture.status(), (true, ""));
}

#[test]
fn an_init_container_that_runs_once_is_skipped_elsewhere_and_not_repeated_by_a_reboot() {
    let once = ContainerPolicy {
        runs_once: true,
        ..policy_for(Role::Init)
    };
    let policy = replica(vec![once, policy_for(Role::Service)]);
    let mut skipping = Fixture {
        machine: Machine::new(policy.clone()),
        now: Timestamp(1_000),
    };
    skipping.step(Event::Initialized);
    skipping.step(Event::Desired(Desired::Run));
    skipping.start(1);
    assert_eq!(skipping.status(), (true, ""));
    assert!(!skipping.observed().containers[0].is_awaited());

    let mut fixture = Fixture::new(policy);
    fixture.start(0);
    fixture.exit(0, 0);
    fixture.start(1);
    fixture.step(Event::Recovered(vec![RecoveredContainer::Missing; 2]));
    assert_eq!(fixture.observed().containers[0].state, RunState::Terminated);
}

#[test]
fn a_container_without_restarts_can_still_come_back_after_a_reboot() {
    let mut policy = policy_for(Role::Service);
    policy.restart.condition = RestartCondition::None;
    policy.restart.restarts_interrupted = true;
    let mut fixture = Fixture::new(replica(vec![policy]));
    fixture.start(0);
    fixture.step(Event::Recovered(vec![RecoveredContainer::Missing]));
    assert_eq!(fixture.wake(), "P0");
    fixture.start(0);
    fixture.exit(0, 3);
    assert_eq!(fixture.outcome(), (Phase::Failed, "exit code 3"));
}

#[test]
fn the_oom_kill_of_a_child_is_reported_until_the_container_exits() {
    let mut fixture = Fixture::of(&[Role::Service]);
    fixture.start(0);
    fixture.step(Event::Container(0, ContainerEvent::OomKilled(Some(OomCause::Node))));
    assert_eq!(fixture.status(), (true, ""));
    assert_eq!(fixture.observed().oom_killed_at(), Some(fixture.now));
    assert_eq!(fixture.observed().oom_cause(), Some(OomCause::Node));
    fixture.exit(0, 0);
    fixture.step(Event::Container(0, ContainerEvent::OomKilled(Some(OomCause::Node))));
    assert_eq!(fixture.observed().oom_killed_at(), None);
}

#[test]
fn a_dependent_container_starts_beside_an_unready_one_and_stops_alone() {
    let mut host = policy_for(Role::Service);
    host.probes.readiness = Some(probe(1));
    let mut guest = policy_for(Role::Dependent(0));
    guest.starts_before_ready = true;
    guest.keeps_unhealthy = true;
    let mut fixture = Fixture::new(replica(vec![host, guest]));
    assert_eq!(fixture.start(0), "P1");
    fixture.start(1);
    fixture.wake();
    fixture.check(0, CheckKind::Readiness, true);

    let stop = ContainerEvent::Stop(StopOptions::default());
    assert_eq!(fixture.step(Event::Container(1, stop)), "G1");
    assert_eq!(fixture.status(), (true, ""));
    assert_eq!(fixture.exit(1, 143), "");
    assert!(fixture.observed().ready && !fixture.observed().containers[1].is_awaited());
    assert_eq!(fixture.step(Event::Container(1, ContainerEvent::Start)), "P1");
    assert!(fixture.observed().ready, "the host serves while it starts");
    fixture.start(1);
    fixture.exit(1, 4);
    assert!(fixture.observed().ready, "and after it has crashed");
}

#[test]
fn a_dependent_container_that_is_not_restarted_ends_alone() {
    for code in [0, 4] {
        let mut guest = policy_for(Role::Dependent(0));
        guest.restart.condition = RestartCondition::None;
        let mut fixture = Fixture::new(replica(vec![policy_for(Role::Service), guest]));
        fixture.start(0);
        fixture.start(1);
        assert_eq!(fixture.exit(1, code), "", "the host is not stopped");
        let observed = fixture.observed();
        assert!(observed.ready && observed.containers[1].is_stopped, "{observed:?}");
        assert_eq!(fixture.step(Event::Container(1, ContainerEvent::Start)), "P1");
    }
}
