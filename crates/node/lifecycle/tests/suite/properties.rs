//! Safety and liveness properties of replicas with arbitrary containers under arbitrary event sequences.

use std::collections::{BTreeSet, VecDeque};

use gantry_lifecycle::{
    Action, Attempt, CheckKind, ContainerAction, ContainerEvent, ContainerPolicy, Ending, Event, Failure, HookKind,
    Machine, Operation, Policy, RecoveredContainer, Role, Stage, State, StopCause,
};
use gantry_model::phase::{Desired, Exit, Phase};
use gantry_model::spec::{HealthCheck, HealthTest, Hook, Probe, ProbeAction, RestartCondition, RestartPolicy};
use gantry_model::{DurationMs, Timestamp};
use proptest::prelude::*;

use crate::fixture::{attempt_of, checked, letters, policy_for, replica, stage_of};

fn restart_policies() -> impl Strategy<Value = RestartPolicy> {
    let condition = prop_oneof![
        Just(RestartCondition::None),
        Just(RestartCondition::OnFailure),
        Just(RestartCondition::Any)
    ];
    (condition, proptest::option::of(0u32..4), 0u64..2).prop_map(|(condition, max_attempts, window)| RestartPolicy {
        condition,
        max_attempts,
        window: DurationMs::secs(window * 5),
        ..RestartPolicy::default()
    })
}

/// Generates a container. The bits of `features` select its checks and hooks.
fn containers() -> impl Strategy<Value = ContainerPolicy> {
    (0u8..64, 0u64..3, 1u64..3000, 1u32..4).prop_map(|(features, grace, period, threshold)| {
        let has = |bit: u8| features & (1 << bit) != 0;
        let probe = Probe {
            period: DurationMs(period),
            failure_threshold: threshold,
            ..Probe::with_defaults(ProbeAction::Tcp { host: None, port: 80 })
        };
        let mut policy = policy_for(Role::Service);
        policy.stop_grace = DurationMs::secs(grace);
        policy.health = has(0).then(|| HealthCheck {
            interval: DurationMs(period),
            retries: threshold,
            ..HealthCheck::with_defaults(HealthTest::Shell("true".into()))
        });
        policy.probes.startup = (has(1) && !has(0)).then(|| probe.clone());
        policy.probes.readiness = (has(2) && !has(0)).then(|| probe.clone());
        policy.probes.liveness = (has(3) && !has(0)).then_some(probe);
        policy
            .hooks
            .post_start
            .extend(has(4).then_some(Hook::Sleep(DurationMs(1))));
        policy
            .hooks
            .pre_stop
            .extend(has(5).then_some(Hook::Sleep(DurationMs(1))));
        policy
    })
}

/// Generates a replica of up to two init containers or sidecars, one or two main containers, and possibly a dependent one.
fn policies() -> impl Strategy<Value = Policy> {
    let init = proptest::collection::vec((containers(), any::<bool>()), 0..3);
    let mains = proptest::collection::vec(containers(), 1..3);
    let parts = (
        init,
        mains,
        proptest::option::of(containers()),
        restart_policies(),
        any::<[bool; 3]>(),
    );
    parts.prop_map(|(init, mains, dependent, restart, [is_job, drains, has_ports])| {
        let with_role = |role: Role, mut policy: ContainerPolicy| {
            policy.role = role;
            if !role.is_auxiliary() {
                policy.restart = restart.clone();
                policy.counts_starts = is_job && restart.max_attempts.is_some();
            }
            policy
        };
        let first = init.len();
        let main = if is_job { Role::Job } else { Role::Service };
        let mut all = Vec::new();
        for (policy, is_sidecar) in init {
            all.push(with_role(if is_sidecar { Role::Sidecar } else { Role::Init }, policy));
        }
        all.extend(mains.into_iter().map(|policy| with_role(main, policy)));
        all.extend(dependent.map(|policy| with_role(Role::Dependent(first), policy)));
        Policy {
            drain_timeout: DurationMs::secs(u64::from(drains)),
            ports: if has_ports {
                BTreeSet::from([80])
            } else {
                BTreeSet::new()
            },
            ..replica(all)
        }
    })
}

/// The choice of an event, its container, how many attempts it lags behind, and the time before it.
type Step = (u8, usize, u32, u64);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    proptest::collection::vec(
        (
            0u8..120,
            0usize..60,
            prop_oneof![4 => Just(0u32), 1 => Just(1u32)],
            0u64..3000,
        ),
        1..120,
    )
}

/// Generates an event that a worker could send at any time, including stale ones from recent attempts.
fn event(machine: &Machine, (choice, index, lag, _): Step, now: Timestamp) -> Event {
    let count = machine.containers().len();
    let index = index % count;
    let attempt = Attempt(machine.containers()[index].attempt().0.saturating_sub(lag));
    let exit = |code| Exit {
        code,
        oom_killed: code == 137,
        oom_cause: None,
        vanished: false,
        at: now,
    };
    let failure = Failure {
        reason: "broken".into(),
        retryable: choice & 1 == 0,
    };
    // Only containers that the machine knows of survive; the table test covers the others.
    let found = |dead: RecoveredContainer, survives: bool| {
        let pid = 2;
        let started_at = now;
        let find = |container: &gantry_lifecycle::ContainerMachine| match survives && container.has_process() {
            true => RecoveredContainer::Running { pid, started_at },
            false => dead,
        };
        Event::Recovered(machine.containers().iter().map(find).collect())
    };
    let kinds = [
        CheckKind::Health,
        CheckKind::Startup,
        CheckKind::Readiness,
        CheckKind::Liveness,
    ];
    let hooks = |kind, error| ContainerEvent::HooksFinished { attempt, kind, error };
    let event = match choice {
        0 => return Event::Desired(Desired::Drain),
        1 => return Event::Desired(Desired::Stop),
        2 => return Event::Desired(Desired::Remove),
        3 => return Event::LeaseLost,
        4 => return Event::Drained,
        5 => return Event::Released,
        6 => return Event::Removed,
        7 => return Event::RemoveFailed { reason: "busy".into() },
        8 => return found(RecoveredContainer::Missing, true),
        9 => return found(RecoveredContainer::Exited(exit(3)), false),
        10 => return found(RecoveredContainer::Missing, false),
        11..=13 => return Event::Listening { attempt, warning: None },
        14..=29 => return checked(index, attempt, kinds[usize::from(choice % 4)], choice < 22, "refused"),
        30..=49 => ContainerEvent::Prepared { image_health: None },
        50 | 51 => ContainerEvent::PrepareFailed(failure),
        52..=74 => ContainerEvent::Started {
            attempt,
            pid: 1,
            at: now,
        },
        75 | 76 => ContainerEvent::StartFailed { attempt, failure },
        77..=84 => ContainerEvent::Exited { attempt, exit: exit(0) },
        85 | 86 => ContainerEvent::Exited {
            attempt,
            exit: exit(137),
        },
        87 => ContainerEvent::Exiting { attempt },
        88..=95 => hooks(HookKind::PostStart, None),
        96 => hooks(HookKind::PostStart, Some("broken".into())),
        97..=99 => hooks(HookKind::PreStop, None),
        100..=105 => return Event::Desired(Desired::Run),
        _ => return Event::Tick,
    };
    Event::Container(index, event)
}

/// Checks the invariants at every step.
struct Checker {
    machine: Machine,
    now: Timestamp,
    /// The machine as of its last save.
    saved: Machine,
}

impl Checker {
    fn after(policy: Policy, steps: Vec<Step>) -> Self {
        let mut checker = Self {
            saved: Machine::new(policy.clone()),
            machine: Machine::new(policy),
            now: Timestamp(1),
        };
        checker.step(Event::Desired(Desired::Run));
        for step in steps {
            checker.now = checker.now.after(DurationMs(step.3));
            checker.step(event(&checker.machine, step, checker.now));
        }
        checker
    }

    fn step(&mut self, event: Event) -> Vec<Action> {
        let before = self.machine.clone();
        let actions = self.machine.step(event.clone(), self.now);
        let old = before.observed();
        let new = self.machine.observed();
        assert!(
            new.phase == old.phase || old.phase.can_transition_to(new.phase),
            "{} became {} by {event:?}",
            old.phase,
            new.phase
        );
        assert_eq!(new.sequence > old.sequence, new != old, "a report for each change");
        assert!(!new.ready || new.phase == Phase::Running);
        let letters = letters(&actions);
        if self.machine.desired() >= Desired::Stop {
            assert!(!letters.contains(['P', 'S']), "{actions:?} by {event:?} after a stop");
        }
        let is_repeatable = before.desired() == Desired::Remove || matches!(event, Event::Recovered(_) | Event::Tick);
        if letters.contains('S') || (letters.contains(['L', 'M']) && !is_repeatable) {
            assert!(letters.starts_with('A'), "{actions:?} must be saved first");
        }
        if letters.contains('A') {
            self.saved = self.machine.clone();
        }
        self.check_containers();
        actions
    }

    fn check_containers(&self) {
        let machine = &self.machine;
        let roles = machine.policy().members.iter().map(|member| member.policy.role);
        let all: Vec<_> = roles.zip(machine.containers()).collect();
        let is_live = |stage| matches!(stage, Stage::Starting | Stage::Running { .. } | Stage::Stopping { .. });
        for (index, (role, container)) in all.iter().enumerate() {
            let stage = container.stage();
            if machine.observed().ready {
                assert!(container.is_ready() || stage == Stage::Ended(Ending::Completed));
            }
            if !matches!(machine.state(), State::Active | State::Stopping { .. }) {
                assert!(
                    !is_live(stage),
                    "container {index} is {stage:?} in {:?}",
                    machine.state()
                );
            }
            if *role == Role::Init && is_live(stage) {
                let mut later = all[index + 1..].iter();
                assert!(
                    later.all(|(_, machine)| !is_live(machine.stage())),
                    "container {index} has not completed"
                );
            }
            if role.is_auxiliary()
                && matches!(
                    stage,
                    Stage::Stopping {
                        cause: StopCause::Requested,
                        ..
                    }
                )
            {
                assert!(
                    all.iter()
                        .all(|(role, machine)| role.is_auxiliary() || !is_live(machine.stage()))
                );
            }
        }
    }

    /// Runs the machine in an ideal environment where everything succeeds, init containers complete, and other programs
    /// exit as soon as they are signalled.
    fn run(&mut self, actions: Vec<Action>) {
        let mut pending = VecDeque::from(actions);
        for _ in 0..40 {
            while let Some(action) = pending.pop_front() {
                if let Some(event) = self.result(action) {
                    pending.extend(self.step(event));
                }
            }
            self.now = self.now.after(DurationMs::secs(120));
            pending.extend(self.step(Event::Tick));
        }
    }

    fn result(&self, action: Action) -> Option<Event> {
        let (index, action) = match action {
            Action::Container(index, action) => (index, action),
            Action::WatchPorts(attempt, _) => return Some(Event::Listening { attempt, warning: None }),
            // A program opens one port.
            Action::AwaitPort(wait) => return (wait.open_ports == 0).then(|| wait.opened(1)),
            Action::Drain(_) => return Some(Event::Drained),
            Action::Release => return Some(Event::Released),
            Action::Remove => return Some(Event::Removed),
            Action::Save | Action::Forget | Action::Report(_) | Action::Membership(..) => return None,
        };
        let at = self.now;
        let is_init = self.machine.policy().members[index].policy.role == Role::Init;
        let exit = |code| Exit {
            code,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at,
        };
        let event = match action {
            ContainerAction::Prepare => ContainerEvent::Prepared { image_health: None },
            ContainerAction::Start(attempt) => ContainerEvent::Started { attempt, pid: 1, at },
            ContainerAction::Process(attempt, operation) => match operation {
                Operation::Wait if is_init => ContainerEvent::Exited { attempt, exit: exit(0) },
                Operation::Wait => return None,
                Operation::Signal { .. } | Operation::Kill => ContainerEvent::Exited {
                    attempt,
                    exit: exit(143),
                },
                Operation::Check(check) => return Some(checked(index, attempt, check.kind(), true, "")),
                Operation::Hooks(kind, _) => ContainerEvent::HooksFinished {
                    attempt,
                    kind,
                    error: None,
                },
            },
        };
        Some(Event::Container(index, event))
    }

    /// Restarts the agent, and with it the host unless `survives` is set. `first` precedes the lookup of the containers.
    fn restart(&mut self, first: Event, survives: bool) {
        let text = serde_json::to_string(&self.saved).expect("the machine serializes");
        self.machine = serde_json::from_str(&text).expect("the machine deserializes");
        let mut actions = self.step(first);
        actions.extend(self.step(event(&self.machine, (if survives { 8 } else { 10 }, 0, 0, 0), self.now)));
        self.run(actions);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn removal_completes_after_an_agent_restart_from_any_state(
        policy in policies(),
        steps in steps(),
        survives in any::<bool>(),
    ) {
        let mut checker = Checker::after(policy, steps);
        checker.restart(Event::Desired(Desired::Remove), survives);
        prop_assert_eq!(checker.machine.state(), &State::Gone);
        prop_assert!(checker.machine.observed().phase.is_terminal());
    }

    #[test]
    fn replica_becomes_ready_or_ends_after_an_agent_restart_from_any_state(
        policy in policies(),
        mut steps in steps(),
        survives in any::<bool>(),
    ) {
        steps.retain(|step| step.0 > 3);
        let mut checker = Checker::after(policy, steps);
        checker.restart(Event::Desired(Desired::Run), survives);
        let observed = checker.machine.observed();
        prop_assert!(observed.ready || observed.phase.is_terminal(), "{:?}", checker.machine);
    }

    #[test]
    fn a_crash_loop_restarts_at_most_as_often_as_allowed(
        restart in restart_policies(),
        role in prop_oneof![Just(Role::Service), Just(Role::Job)],
        code in 0i32..2,
        run_ms in 0u64..20_000,
    ) {
        let max = restart.max_attempts;
        let restart = RestartPolicy { window: DurationMs::ZERO, ..restart };
        let mut machine = Machine::new(replica(vec![ContainerPolicy { restart, ..policy_for(role) }]));
        let mut now = Timestamp(1);
        machine.step(Event::Desired(Desired::Run), now);
        for _ in 0..60 {
            let attempt = attempt_of(&machine);
            let event = match stage_of(&machine) {
                Stage::Preparing { .. } => Event::Container(0, ContainerEvent::Prepared { image_health: None }),
                Stage::Starting => Event::Container(0, ContainerEvent::Started { attempt, pid: 1, at: now }),
                Stage::Running { .. } => {
                    now = now.after(DurationMs(run_ms));
                    let exit = Exit { code, oom_killed: false, oom_cause: None, vanished: false, at: now };
                    Event::Container(0, ContainerEvent::Exited { attempt, exit })
                }
                Stage::Backoff { until } => {
                    now = until;
                    Event::Tick
                }
                Stage::Idle | Stage::Stopping { .. } | Stage::Ended(_) => Event::Released,
            };
            machine.step(event, now);
        }
        let starts = attempt_of(&machine).0;
        if let Some(max) = max {
            prop_assert!(starts <= max + 1, "{} starts with {} restarts allowed", starts, max);
            prop_assert!(machine.observed().phase.is_terminal());
        }
        let restarts = machine.observed().restarts;
        prop_assert!(restarts == starts || restarts + 1 == starts, "{} restarts, {} starts", restarts, starts);
    }
}
