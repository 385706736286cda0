//! Runs the commands of a [member](gantry_model::member): its role probe, its handover, and its reaction to lost members.
//!
//! The three run independently, and each has at most one command in progress. Nothing here is persisted: a new agent probes again, and
//! the leader repeats its tasks.
//!
//! **Invariant:** a claim ends with the run of the container that made it.
//! **Invariant:** `switchover` starts only after the leader has confirmed that new connections wait.

use gantry_model::limits::{CONTAINER_MESSAGE_BYTES_MAX, truncate};
use gantry_model::member::{HandoverStatus, HandoverStep, LostMember, MemberRole, MemberStatus, MemberTasks};
use gantry_model::spec::{ProbeAction, Replication};
use gantry_model::{DurationMs, Timestamp};

use crate::container::Attempt;

/// How long new connections wait for a switchover: for the leader's confirmation, the command, and the end of the claim.
const SWITCHOVER_TIMEOUT: DurationMs = DurationMs::secs(30);

/// How long the claim may outlast a switchover command that has succeeded, besides one period and timeout of the role probe.
const DEMOTION_TIMEOUT: DurationMs = DurationMs::secs(5);

/// The wait after the first failed switchover. It doubles, because clients wait during each attempt.
const SWITCHOVER_BACKOFF_FIRST: DurationMs = DurationMs::secs(10);

/// How often that wait doubles at most, to 320 s.
const SWITCHOVER_BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// The time limit of `can_stop` and `member_lost`.
const COMMAND_TIMEOUT: DurationMs = DurationMs::secs(10);

/// The time between two runs of `can_stop`, and before the first retry of `member_lost`.
const RETRY_INTERVAL: DurationMs = DurationMs::secs(1);

/// How often `member_lost` runs for one loss, within about 30 s. By then the database has noticed the loss itself.
const MEMBER_LOST_ATTEMPTS_MAX: u32 = 6;

/// Which command of [`Replication`] runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandKind {
    /// The role probe.
    Role,
    /// `can_stop`, for the request of this time.
    CanStop(Timestamp),
    /// `switchover`, for the request of this time.
    Switchover(Timestamp),
    /// `member_lost`, for this member.
    MemberLost(LostMember),
}

/// A command to run in the first main container. Its result is a [`MemberEvent::Finished`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberCommand {
    /// Which one it is.
    pub kind: CommandKind,
    /// The run of the container.
    pub attempt: Attempt,
    /// The argument vector.
    pub arguments: Vec<String>,
    /// After this time it is killed, and has failed.
    pub timeout: DurationMs,
}

impl MemberCommand {
    /// Returns the variables that are added to the container's environment, as `NAME=VALUE`.
    #[must_use]
    pub fn environment(&self) -> Vec<String> {
        let CommandKind::MemberLost(lost) = self.kind else {
            return Vec::new();
        };
        let role = lost.role.map(|role| role.to_string()).unwrap_or_default();
        vec![
            format!("GANTRY_LOST_SLOT={}", lost.slot),
            format!("GANTRY_LOST_ROLE={role}"),
        ]
    }

    /// Returns the event for its exit status and output.
    #[must_use]
    pub fn finished(&self, status: i32, output: &str) -> MemberEvent {
        let output = truncate(output.trim(), CONTAINER_MESSAGE_BYTES_MAX);
        self.ended(match (status, output) {
            (0, _) => Ok(output.to_string()),
            (_, "") => Err(CommandError::Exited { status }),
            (_, _) => Err(CommandError::ExitedWithOutput {
                status,
                output: output.to_string(),
            }),
        })
    }

    /// Returns the event for its output, or for the reason why it has failed.
    #[must_use]
    pub const fn ended(&self, result: Result<String, CommandError>) -> MemberEvent {
        MemberEvent::Finished {
            kind: self.kind,
            attempt: self.attempt,
            result,
        }
    }
}

/// Why a [`MemberCommand`] has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// It has printed nothing.
    #[error("exit status {status}")]
    Exited {
        /// Not 0.
        status: i32,
    },
    /// It has printed something.
    #[error("exit status {status}: {output}")]
    ExitedWithOutput {
        /// Not 0.
        status: i32,
        /// The start of its output.
        output: String,
    },
    /// It could not be started, or has timed out.
    #[error("{reason}")]
    NotExecuted {
        /// As the runtime reports it.
        reason: String,
    },
}

/// An input that concerns only members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberEvent {
    /// Replaces the leader's tasks.
    Tasks(MemberTasks),
    /// The machine is about to shut down, so the member asks for a handover.
    Leave,
    /// A [`MemberCommand`] has ended.
    Finished {
        /// The kind of the command.
        kind: CommandKind,
        /// The attempt of the command.
        attempt: Attempt,
        /// Its output, or why it has failed.
        result: Result<String, CommandError>,
    },
}

/// When a command runs next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Schedule {
    #[default]
    Now,
    At(Timestamp),
    InProgress,
}

impl Schedule {
    /// Returns whether the command is due, and then counts it as started.
    fn start(&mut self, now: Timestamp) -> bool {
        let is_due = match *self {
            Self::Now => true,
            Self::At(at) => at <= now,
            Self::InProgress => false,
        };
        if is_due {
            *self = Self::InProgress;
        }
        is_due
    }

    const fn time(self) -> Option<Timestamp> {
        match self {
            Self::At(at) => Some(at),
            Self::Now | Self::InProgress => None,
        }
    }
}

/// The steps of a handover.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// `can_stop` has not succeeded yet, or the next switchover is not due.
    #[default]
    Checking,
    /// It waits for the leader's confirmation, at most until this time.
    Pausing(Timestamp),
    /// `switchover` runs.
    Switching,
    /// It waits for the role probe to confirm the switchover, at most until this time.
    Demoting(Timestamp),
    /// The member may stop. `can_stop` still runs, in case the stop is delayed.
    Done,
}

/// The state of one member on its node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Membership {
    /// The run of the container to which the rest refers; `None` while it does not run.
    attempt: Option<Attempt>,
    tasks: MemberTasks,
    is_leaving: bool,

    role: Option<MemberRole>,
    epoch: u64,
    role_error: String,
    /// The consecutive failures of the role probe.
    role_failures: u32,
    /// Whether the role probe has answered in this run, or has failed often enough for a claim to expire.
    is_role_known: bool,
    role_probe: Schedule,

    stage: Stage,
    /// Of `can_stop` and `switchover`, which never overlap.
    handover_command: Schedule,
    handover_error: String,
    failed_switchovers: u32,

    /// The losses for which `member_lost` has succeeded or was given up.
    handled: Vec<LostMember>,
    lost_failures: u32,
    lost_command: Schedule,
}

impl Membership {
    /// Handles an event. [`Self::advance`] must follow.
    pub(crate) fn handle(&mut self, commands: &Replication, event: MemberEvent, now: Timestamp) {
        match event {
            MemberEvent::Tasks(tasks) => self.on_tasks(tasks),
            MemberEvent::Leave => self.is_leaving = true,
            MemberEvent::Finished { attempt, .. } if self.attempt != Some(attempt) => {}
            MemberEvent::Finished { kind, result, .. } => match kind {
                CommandKind::Role => self.on_role(commands, result, now),
                CommandKind::CanStop(request) | CommandKind::Switchover(request) if self.request() != Some(request) => {
                    self.handover_command = Schedule::Now;
                }
                CommandKind::CanStop(_) => self.on_can_stop(commands, result, now),
                CommandKind::Switchover(_) => self.on_switchover(commands, result, now),
                CommandKind::MemberLost(lost) => self.on_member_lost(lost, result.is_ok(), now),
            },
        }
    }

    /// Returns the commands that are due. `running` is the run of the container, if it runs.
    pub(crate) fn advance(
        &mut self,
        commands: &Replication,
        running: Option<Attempt>,
        now: Timestamp,
    ) -> Vec<MemberCommand> {
        if running != self.attempt || running.is_none() {
            self.begin_run(commands, running);
        }
        let Some(attempt) = running else { return Vec::new() };
        let due = [
            self.next_role_probe(commands, attempt, now),
            self.next_handover_command(commands, attempt, now),
            self.next_lost_command(commands, attempt, now),
        ];
        due.into_iter().flatten().collect()
    }

    /// Makes the next [`Self::advance`] start afresh, because the results of the commands in progress may never arrive.
    pub(crate) const fn forget_run(&mut self) {
        self.attempt = None;
    }

    /// Returns when [`Self::advance`] is next due.
    pub(crate) fn wake_at(&self) -> Option<Timestamp> {
        self.attempt?;
        let of_handover = match self.stage {
            Stage::Pausing(deadline) | Stage::Demoting(deadline) => Some(deadline),
            Stage::Checking | Stage::Switching | Stage::Done => self.handover_command.time(),
        };
        let of_handover = of_handover.filter(|_| self.request().is_some());
        let of_loss = self.lost_command.time().filter(|_| self.next_loss().is_some());
        [self.role_probe.time(), of_handover, of_loss]
            .into_iter()
            .flatten()
            .min()
    }

    pub(crate) fn status(&self) -> MemberStatus {
        let step = match self.stage {
            Stage::Checking => HandoverStep::Waiting,
            Stage::Pausing(_) | Stage::Switching | Stage::Demoting(_) => HandoverStep::Switching,
            Stage::Done => HandoverStep::Done,
        };
        MemberStatus {
            role: self.role,
            epoch: self.epoch,
            role_error: self.role_error.as_str().into(),
            is_leaving: self.is_leaving,
            handover: self.request().map(|requested_at| HandoverStatus {
                requested_at,
                step,
                error: self.handover_error.as_str().into(),
            }),
            was_primary: false,
            interrupted_at: None,
        }
    }

    fn request(&self) -> Option<Timestamp> {
        self.tasks.handover.map(|handover| handover.requested_at)
    }

    /// Forgets what the previous run of the container has claimed and checked.
    fn begin_run(&mut self, commands: &Replication, attempt: Option<Attempt>) {
        *self = Self {
            attempt,
            tasks: std::mem::take(&mut self.tasks),
            is_leaving: self.is_leaving,
            epoch: self.epoch,
            is_role_known: commands.role.is_none(),
            handled: std::mem::take(&mut self.handled),
            ..Self::default()
        };
    }

    fn on_tasks(&mut self, tasks: MemberTasks) {
        let previous = self.request();
        self.tasks = tasks;
        self.handled.retain(|lost| self.tasks.lost.contains(lost));
        if self.request() != previous {
            self.stage = Stage::Checking;
            // The leader withdraws its request while a failed switchover leaves a standby unready. That must not end the backoff.
            if self.failed_switchovers == 0 {
                self.end_wait();
            }
        }
    }

    /// Forgets the last error of the handover, and lets its next command start at once.
    fn end_wait(&mut self) {
        self.handover_error.clear();
        if self.handover_command != Schedule::InProgress {
            self.handover_command = Schedule::Now;
        }
    }

    fn next_role_probe(&mut self, commands: &Replication, attempt: Attempt, now: Timestamp) -> Option<MemberCommand> {
        let probe = commands.role.as_ref()?;
        let ProbeAction::Exec(arguments) = &probe.action else {
            return None;
        };
        self.role_probe.start(now).then(|| MemberCommand {
            kind: CommandKind::Role,
            attempt,
            arguments: arguments.clone(),
            timeout: probe.timeout,
        })
    }

    fn on_role(&mut self, commands: &Replication, result: Result<String, CommandError>, now: Timestamp) {
        let Some(probe) = &commands.role else { return };
        self.role_probe = Schedule::At(now.after(probe.period));
        match result {
            Ok(output) => {
                let claim = parse_claim(&output);
                self.role_failures = 0;
                self.is_role_known = true;
                self.role = claim.map(|claim| claim.role);
                self.epoch = claim.map_or(self.epoch, |claim| claim.epoch);
                if self.role == Some(MemberRole::Standby) && std::mem::take(&mut self.failed_switchovers) > 0 {
                    self.end_wait();
                }
                set_error(
                    &mut self.role_error,
                    claim.is_none().then(|| format!("its role probe printed {output:?}")),
                );
            }
            Err(error) => {
                self.role_failures = self.role_failures.saturating_add(1);
                if self.role_failures >= probe.failure_threshold {
                    self.is_role_known = true;
                    self.role = None;
                    set_error(&mut self.role_error, Some(format!("its role probe failed: {error}")));
                }
            }
        }
    }

    fn must_switch(&self, commands: &Replication) -> bool {
        self.role == Some(MemberRole::Primary) && !commands.switchover.is_empty()
    }

    fn next_handover_command(
        &mut self,
        commands: &Replication,
        attempt: Attempt,
        now: Timestamp,
    ) -> Option<MemberCommand> {
        let request = self.tasks.handover?;
        let must_switch = self.must_switch(commands);
        match self.stage {
            Stage::Pausing(_) | Stage::Demoting(_) if !must_switch => self.check_again(),
            Stage::Pausing(deadline) if request.is_paused && deadline > now => {
                self.stage = Stage::Switching;
                self.handover_command = Schedule::InProgress;
                return Some(MemberCommand {
                    kind: CommandKind::Switchover(request.requested_at),
                    attempt,
                    arguments: commands.switchover.clone(),
                    timeout: deadline.since(now),
                });
            }
            Stage::Pausing(deadline) if deadline <= now => {
                self.fail_switchover("not all nodes have paused its new connections in time", now);
            }
            Stage::Demoting(deadline) if deadline <= now => {
                self.fail_switchover("its switchover succeeded, but it is still the primary", now);
            }
            Stage::Done if must_switch => self.stage = Stage::Checking,
            Stage::Checking | Stage::Pausing(_) | Stage::Switching | Stage::Demoting(_) | Stage::Done => {}
        }
        // Just after a start of the agent, a primary has not claimed its role yet.
        let may_check = matches!(self.stage, Stage::Checking | Stage::Done) && self.is_role_known;
        if !may_check || !self.handover_command.start(now) {
            return None;
        }
        if commands.can_stop.is_empty() {
            self.on_can_stop(commands, Ok(String::new()), now);
            return None;
        }
        Some(MemberCommand {
            kind: CommandKind::CanStop(request.requested_at),
            attempt,
            arguments: commands.can_stop.clone(),
            timeout: COMMAND_TIMEOUT,
        })
    }

    fn check_again(&mut self) {
        self.stage = Stage::Checking;
        self.handover_command = Schedule::Now;
    }

    fn on_can_stop(&mut self, commands: &Replication, result: Result<String, CommandError>, now: Timestamp) {
        self.handover_command = Schedule::At(now.after(RETRY_INTERVAL));
        self.stage = match result {
            Err(_) => Stage::Checking,
            Ok(_) if self.must_switch(commands) => Stage::Pausing(now.after(SWITCHOVER_TIMEOUT)),
            Ok(_) => Stage::Done,
        };
        let error = result.err().map(|error| format!("can_stop failed: {error}"));
        set_error(&mut self.handover_error, error);
    }

    fn on_switchover(&mut self, commands: &Replication, result: Result<String, CommandError>, now: Timestamp) {
        match result {
            Ok(_) => {
                self.handover_command = Schedule::Now;
                let next_check = commands.role.as_ref().map(|probe| probe.period + probe.timeout);
                self.stage = Stage::Demoting(now.after(DEMOTION_TIMEOUT + next_check.unwrap_or_default()));
            }
            Err(error) => self.fail_switchover(&format!("its switchover failed: {error}"), now),
        }
    }

    fn fail_switchover(&mut self, error: &str, now: Timestamp) {
        let backoff = SWITCHOVER_BACKOFF_FIRST.doubled(self.failed_switchovers.min(SWITCHOVER_BACKOFF_DOUBLINGS_MAX));
        self.failed_switchovers = self.failed_switchovers.saturating_add(1);
        self.stage = Stage::Checking;
        self.handover_command = Schedule::At(now.after(backoff));
        self.handover_error = error.to_string();
    }

    fn next_loss(&self) -> Option<LostMember> {
        self.tasks
            .lost
            .iter()
            .copied()
            .find(|lost| !self.handled.contains(lost))
    }

    fn next_lost_command(&mut self, commands: &Replication, attempt: Attempt, now: Timestamp) -> Option<MemberCommand> {
        let lost = self.next_loss().filter(|_| !commands.member_lost.is_empty())?;
        self.lost_command.start(now).then(|| MemberCommand {
            kind: CommandKind::MemberLost(lost),
            attempt,
            arguments: commands.member_lost.clone(),
            timeout: COMMAND_TIMEOUT,
        })
    }

    fn on_member_lost(&mut self, lost: LostMember, has_succeeded: bool, now: Timestamp) {
        if has_succeeded || self.lost_failures + 1 >= MEMBER_LOST_ATTEMPTS_MAX || !self.tasks.lost.contains(&lost) {
            self.handled.push(lost);
            self.lost_failures = 0;
            self.lost_command = Schedule::Now;
        } else {
            self.lost_command = Schedule::At(now.after(RETRY_INTERVAL.doubled(self.lost_failures)));
            self.lost_failures += 1;
        }
    }
}

/// Replaces an error, unless the new one differs only in its numbers. Each change is a write to the cluster's state, and the output of a
/// failing command often has a time or a lag.
fn set_error(current: &mut String, error: Option<String>) {
    let error = error.unwrap_or_default();
    let words = |text: &str| text.replace(|character: char| character.is_ascii_digit(), "");
    if words(current) != words(&error) {
        *current = error;
    }
}

/// What a role probe has printed.
#[derive(Debug, Clone, Copy)]
struct Claim {
    role: MemberRole,
    epoch: u64,
}

/// Parses `ROLE` or `ROLE EPOCH`. The output includes standard error, so other lines are ignored, but not a second claim.
fn parse_claim(output: &str) -> Option<Claim> {
    let mut claims = output.lines().filter_map(parse_line);
    claims.next().filter(|_| claims.next().is_none())
}

fn parse_line(line: &str) -> Option<Claim> {
    let mut words = line.split_whitespace();
    let role = match words.next()? {
        "primary" => MemberRole::Primary,
        "standby" => MemberRole::Standby,
        _ => return None,
    };
    let epoch = words.next().map_or(Some(0), |word| word.parse().ok())?;
    words.next().is_none().then_some(Claim { role, epoch })
}
