//! The role probe, the handover and the reaction to lost members.

use gantry_lifecycle::{Action, CommandKind, ContainerEvent, Event, Machine, MemberCommand, MemberEvent, Policy, Role};
use gantry_model::member::{Handover, HandoverStep, LostMember, MemberRole, MemberStatus, MemberTasks};
use gantry_model::object::Slot;
use gantry_model::phase::{Desired, Exit};
use gantry_model::spec::{ProbeAction, Replication};
use gantry_model::{DurationMs, Timestamp};

use crate::fixture::{attempt_of, policy_for, replica};

/// A running member whose commands end at once, with the status and output in its fields.
struct Member {
    machine: Machine,
    now: Timestamp,
    role: (i32, &'static str),
    can_stop: i32,
    switchover: i32,
    member_lost: i32,
    /// The commands that have run, except the role probe.
    log: Vec<MemberCommand>,
}

impl Member {
    fn start(role: &'static str) -> Self {
        let command = |name: &str| vec![name.to_string()];
        let replication = Replication {
            role: Some(Replication::role_probe(ProbeAction::Exec(command("role")))),
            can_stop: command("can_stop"),
            switchover: command("switchover"),
            member_lost: command("member_lost"),
        };
        let mut member = Self {
            machine: Machine::new(Policy {
                replication: Some(Box::new(replication)),
                ..replica(vec![policy_for(Role::Service)])
            }),
            now: Timestamp(1_000),
            role: (0, role),
            can_stop: 0,
            switchover: 0,
            member_lost: 0,
            log: Vec::new(),
        };
        member.step(Event::Desired(Desired::Run));
        member.step(Event::Container(0, ContainerEvent::Prepared { image_health: None }));
        let attempt = attempt_of(&member.machine);
        member.step(Event::Container(
            0,
            ContainerEvent::Started {
                attempt,
                pid: 7,
                at: member.now,
            },
        ));
        member
    }

    fn step(&mut self, event: Event) {
        for action in self.machine.step(event, self.now) {
            let Action::Membership(_, command) = action else {
                continue;
            };
            let (status, output) = match command.kind {
                CommandKind::Role => self.role,
                CommandKind::CanStop(_) => (self.can_stop, "no synchronous standby"),
                CommandKind::Switchover(_) => (self.switchover, "no candidate"),
                CommandKind::MemberLost(_) => (self.member_lost, ""),
            };
            let event = command.finished(status, output);
            self.log.extend((command.kind != CommandKind::Role).then_some(command));
            self.step(Event::Membership(event));
        }
    }

    fn wait(&mut self, seconds: u64) {
        let end = self.now.after(DurationMs::secs(seconds));
        while let Some(at) = self.machine.wake_at().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.step(Event::Tick);
        }
        self.now = end;
    }

    fn request(&mut self, requested_at: u64, is_paused: bool) {
        let requested_at = Timestamp(requested_at);
        self.step(Event::Membership(MemberEvent::Tasks(MemberTasks {
            handover: Some(Handover {
                requested_at,
                is_paused,
            }),
            lost: Vec::new(),
        })));
    }

    fn status(&self) -> &MemberStatus {
        self.machine.observed().member().expect("it is a member")
    }

    fn handover(&self) -> (HandoverStep, &str) {
        let handover = self.status().handover.as_ref().expect("it was requested");
        (handover.step, handover.error.as_str())
    }

    fn runs_of(&self, program: &str) -> usize {
        self.log.iter().filter(|command| command.arguments == [program]).count()
    }
}

#[test]
fn a_claim_is_exactly_one_line_with_a_role_and_an_epoch() {
    use MemberRole::{Primary, Standby};
    for (output, role, epoch) in [
        ("primary", Some(Primary), 0),
        ("standby 12\n", Some(Standby), 12),
        ("warning: no locale\nprimary 3", Some(Primary), 3),
        ("primary 3\nstandby 4", None, 0),
        ("primary -1", None, 0),
        ("primary is unreachable", None, 0),
        ("master", None, 0),
        ("", None, 0),
    ] {
        let member = Member::start(output);
        let status = member.status();
        assert_eq!((status.role, status.epoch), (role, epoch), "{output:?}");
        assert_eq!(status.role_error.is_empty(), role.is_some(), "{output:?}");
    }
}

#[test]
fn a_claim_expires_after_three_failures_and_its_epoch_stays() {
    let mut member = Member::start("primary 4");
    member.role = (7, "refused after 1 ms");
    member.wait(2);
    assert_eq!(member.status().role, Some(MemberRole::Primary));
    member.wait(1);
    assert_eq!((member.status().role, member.status().epoch), (None, 4));

    let sequence = member.machine.observed().sequence;
    member.role = (7, "refused after 20 ms");
    member.wait(5);
    assert_eq!(
        member.machine.observed().sequence,
        sequence,
        "other numbers are no news"
    );
}

#[test]
fn a_claim_ends_with_its_container() {
    let mut member = Member::start("primary 4");
    let exit = Exit {
        code: 1,
        oom_killed: false,
        oom_cause: None,
        vanished: false,
        at: member.now,
    };
    let attempt = attempt_of(&member.machine);
    member.step(Event::Container(0, ContainerEvent::Exited { attempt, exit }));
    let result = Ok("primary 4".to_string());
    member.step(Event::Membership(MemberEvent::Finished {
        kind: CommandKind::Role,
        attempt,
        result,
    }));
    assert_eq!(member.status().role, None);
}

#[test]
fn a_standby_is_done_only_while_can_stop_succeeds() {
    let mut member = Member::start("standby");
    member.wait(5);
    assert_eq!(member.runs_of("can_stop"), 0);
    member.request(1, false);
    assert_eq!(member.handover(), (HandoverStep::Done, ""));
    member.can_stop = 1;
    member.wait(1);
    let error = "can_stop failed: exit status 1: no synchronous standby";
    assert_eq!(member.handover(), (HandoverStep::Waiting, error));
    assert_eq!(member.runs_of("switchover"), 0);
}

#[test]
fn a_primary_switches_over_after_the_pause_and_then_checks_again() {
    let mut member = Member::start("primary 1");
    member.request(1, false);
    member.wait(5);
    assert_eq!(
        (member.handover().0, member.runs_of("switchover")),
        (HandoverStep::Switching, 0)
    );
    member.request(1, true);
    member.wait(2);
    assert_eq!(
        (member.handover().0, member.runs_of("switchover")),
        (HandoverStep::Switching, 1)
    );

    member.can_stop = 1;
    member.role = (0, "standby 2");
    member.wait(2);
    assert_eq!(member.handover().0, HandoverStep::Waiting);
    member.can_stop = 0;
    member.wait(1);
    assert_eq!(
        (member.handover().0, member.runs_of("switchover")),
        (HandoverStep::Done, 1)
    );
}

#[test]
fn a_switchover_that_fails_or_changes_nothing_ends_the_pause() {
    for (status, error) in [
        (1, "its switchover failed: exit status 1: no candidate"),
        (0, "its switchover succeeded, but it is still the primary"),
    ] {
        let mut member = Member::start("primary 1");
        member.switchover = status;
        member.request(1, false);
        member.request(1, true);
        member.request(1, false);
        member.wait(9);
        assert_eq!(member.handover(), (HandoverStep::Waiting, error));
        member.request(2, false);
        assert_eq!(
            member.handover(),
            (HandoverStep::Waiting, error),
            "a new request waits too"
        );
        member.wait(10);
        assert_eq!(member.handover().0, HandoverStep::Switching, "it tries again");
    }
}

#[test]
fn a_request_that_follows_an_unconfirmed_switchover_is_carried_out() {
    let mut member = Member::start("primary 1");
    member.request(1, false);
    member.request(1, true);
    member.role = (0, "standby 2");
    member.request(2, false);
    member.wait(3);
    assert_eq!(member.handover(), (HandoverStep::Done, ""));
}

#[test]
fn a_member_that_is_promoted_after_its_handover_is_no_longer_done() {
    let mut member = Member::start("standby 1");
    member.request(1, false);
    member.role = (0, "primary 2");
    member.wait(2);
    assert_eq!(member.handover().0, HandoverStep::Switching);
}

#[test]
fn member_lost_runs_once_for_each_loss_and_is_retried() {
    let lose = |member: &mut Member, down_since| {
        let lost = LostMember {
            slot: Slot::Index(2),
            role: Some(MemberRole::Primary),
            down_since: Timestamp(down_since),
        };
        let tasks = MemberTasks {
            handover: None,
            lost: vec![lost],
        };
        member.step(Event::Membership(MemberEvent::Tasks(tasks)));
        member.wait(100);
        member.runs_of("member_lost")
    };
    let mut member = Member::start("standby");
    assert_eq!(lose(&mut member, 1), 1);
    assert_eq!(
        member.log[0].environment(),
        ["GANTRY_LOST_SLOT=2", "GANTRY_LOST_ROLE=primary"]
    );
    assert_eq!(lose(&mut member, 1), 1);
    member.member_lost = 1;
    assert_eq!(lose(&mut member, 2), 1 + 6);
}
