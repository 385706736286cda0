//! A round is a few steps that overlap in time. Its text is all that a replay needs.
//!
//! # Example
//!
//! `scale=6@0.4+reboot:db@1.0/12.5+stall:leader@2.9/4.0` scales the web service to 6 replicas after 0.4 s. After 1 s, the database's
//! machine shuts down, and then stays off for 12.5 s. After 2.9 s, the leader is suspended for 4 s.
//!
//! A step names a role and not a host, because a replay starts with a new cluster.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use gantry_tests::Random;

use super::SHAPE;

/// The latest start of a random step. Most steps take longer, so they overlap.
const START_MAX: Duration = Duration::from_secs(4);
/// The longest random fault. About half of them outlast the lease.
const LENGTH_MAX: Duration = Duration::from_secs(2 * SHAPE.lease_s as u64);
/// The same on the database's node. About half of them outlast a promotion, which also waits for the replica's grace period.
const DATABASE_LENGTH_MAX: Duration = Duration::from_secs(3 * SHAPE.lease_s as u64);
/// The steps of a wall clock, in seconds.
const CLOCK_STEPS: [i64; 4] = [-86_400, -90, 90, 86_400];
const WEB_REPLICAS: [i64; 4] = [3, 4, 5, 6];

/// An operator's action or a fault. `docs/design/soak-test.md` describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Rollout,
    Scale,
    UpdateDatabase,
    Move,
    Drain,
    DrainKeepingVolumes,
    TransferLeader,
    RotateCa,
    Upgrade,
    RestoreServers,
    Restart,
    Reboot,
    Remove,
    KillDatabase,
    Kill,
    Stall,
    Partition,
    PacketLoss,
    PowerCut,
    PowerCutOfAll,
    FullDisk,
    ReadOnlyDisk,
    RollBackDisk,
    ClockStep,
}

/// What a step may do to the host that it names, or to every host if it names none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Its daemon keeps working.
    None,
    /// Its daemon is back before a lease expires.
    Interruption,
    /// It stops its containers and goes down.
    Shutdown,
    /// It goes down, or stops working, without notice.
    Failure,
}

impl Kind {
    pub const ALL: [Self; 24] = [
        Self::Rollout,
        Self::Scale,
        Self::UpdateDatabase,
        Self::Move,
        Self::Drain,
        Self::DrainKeepingVolumes,
        Self::TransferLeader,
        Self::RotateCa,
        Self::Upgrade,
        Self::RestoreServers,
        Self::Restart,
        Self::Reboot,
        Self::Remove,
        Self::KillDatabase,
        Self::Kill,
        Self::Stall,
        Self::Partition,
        Self::PacketLoss,
        Self::PowerCut,
        Self::PowerCutOfAll,
        Self::FullDisk,
        Self::ReadOnlyDisk,
        Self::RollBackDisk,
        Self::ClockStep,
    ];

    /// Drawn in addition to [`Self::ALL`], because they decide where the data is.
    const FREQUENT: [Self; 7] = [
        Self::Move,
        Self::Drain,
        Self::Restart,
        Self::Reboot,
        Self::Reboot,
        Self::Stall,
        Self::PowerCut,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Rollout => "rollout",
            Self::Scale => "scale",
            Self::UpdateDatabase => "update-db",
            Self::Move => "move",
            Self::Drain => "drain",
            Self::DrainKeepingVolumes => "drain-keep-volumes",
            Self::TransferLeader => "transfer-leader",
            Self::RotateCa => "rotate-ca",
            Self::Upgrade => "upgrade",
            Self::RestoreServers => "restore-servers",
            Self::Restart => "restart",
            Self::Reboot => "reboot",
            Self::Remove => "remove",
            Self::KillDatabase => "kill-db",
            Self::Kill => "kill",
            Self::Stall => "stall",
            Self::Partition => "partition",
            Self::PacketLoss => "packet-loss",
            Self::PowerCut => "power-cut",
            Self::PowerCutOfAll => "power-cut-all",
            Self::FullDisk => "full-disk",
            Self::ReadOnlyDisk => "read-only-disk",
            Self::RollBackDisk => "roll-back-disk",
            Self::ClockStep => "clock",
        }
    }

    pub const fn effect(self) -> Effect {
        match self {
            Self::Rollout
            | Self::Scale
            | Self::UpdateDatabase
            | Self::Move
            | Self::Drain
            | Self::DrainKeepingVolumes
            | Self::TransferLeader
            | Self::RotateCa
            | Self::KillDatabase
            | Self::ClockStep => Effect::None,
            Self::Upgrade | Self::RestoreServers | Self::Restart | Self::Kill => Effect::Interruption,
            Self::Reboot | Self::Remove => Effect::Shutdown,
            Self::Stall
            | Self::Partition
            | Self::PacketLoss
            | Self::PowerCut
            | Self::PowerCutOfAll
            | Self::FullDisk
            | Self::ReadOnlyDisk
            | Self::RollBackDisk => Effect::Failure,
        }
    }

    /// Whether its daemons are new processes afterwards, which would hide a leak.
    pub fn restarts_daemons(self) -> bool {
        self.effect() != Effect::None && !matches!(self, Self::Stall | Self::Partition | Self::PacketLoss)
    }

    /// Whether it is a command that changes where replicas may run.
    pub const fn changes_placement(self) -> bool {
        matches!(self, Self::Move | Self::Drain | Self::DrainKeepingVolumes)
    }

    /// Returns the roles of which it needs one, if any. A role that is listed twice is drawn twice as often.
    const fn roles(self) -> &'static [Role] {
        use Role::{Database, Follower, Leader, Spare, Standby};
        match self {
            Self::Rollout
            | Self::Scale
            | Self::UpdateDatabase
            | Self::TransferLeader
            | Self::RotateCa
            | Self::Upgrade
            | Self::RestoreServers
            | Self::KillDatabase
            | Self::PowerCutOfAll => &[],
            Self::Move => &[Standby, Spare],
            Self::Drain | Self::DrainKeepingVolumes | Self::Remove => &[Database, Standby, Spare],
            Self::RollBackDisk => &[Leader, Follower],
            Self::Reboot => &[Database, Database, Database, Standby, Spare, Leader],
            Self::Stall => &[Leader, Leader, Leader, Follower, Database, Standby, Spare],
            Self::Restart
            | Self::Kill
            | Self::Partition
            | Self::PacketLoss
            | Self::PowerCut
            | Self::FullDisk
            | Self::ReadOnlyDisk
            | Self::ClockStep => &[Database, Database, Standby, Spare, Leader, Follower],
        }
    }

    /// Returns the values of which it needs one, if any.
    fn values(self) -> &'static [i64] {
        match self {
            Self::Scale => &WEB_REPLICAS,
            Self::ClockStep => &CLOCK_STEPS,
            _ => &[],
        }
    }

    fn has_length(self) -> bool {
        matches!(self.effect(), Effect::Shutdown | Effect::Failure) || self == Self::ClockStep
    }
}

/// What a host is at the start of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    /// The first of the other servers.
    Follower,
    /// The node with the database's volume.
    Database,
    /// The node with the standby copy of that volume.
    Standby,
    /// The third node.
    Spare,
}

impl Role {
    const fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Database => "db",
            Self::Standby => "standby",
            Self::Spare => "spare",
        }
    }

    pub const fn is_server(self) -> bool {
        matches!(self, Self::Leader | Self::Follower)
    }
}

/// `KIND[:ROLE][=VALUE]@START[/LENGTH]`, with the times in seconds.
#[derive(Debug, Clone, Copy)]
pub struct Step {
    pub kind: Kind,
    pub role: Option<Role>,
    /// The number of replicas, or the seconds by which a clock is wrong. 0 for the other kinds.
    pub value: i64,
    /// Counted from the start of the round.
    pub start: Duration,
    /// How long a fault lasts, or a machine is off. 0 for the other kinds.
    pub length: Duration,
}

impl Step {
    fn draw(kind: Kind, random: &mut Random) -> Self {
        let role = pick_if_any(random, kind.roles());
        let length_max = match role {
            Some(Role::Database) => DATABASE_LENGTH_MAX,
            _ => LENGTH_MAX,
        };
        Self {
            kind,
            role,
            value: pick_if_any(random, kind.values()).unwrap_or_default(),
            start: draw_duration(random, START_MAX),
            length: match kind.has_length() {
                true => draw_duration(random, length_max),
                false => Duration::ZERO,
            },
        }
    }

    /// Whether a server may stop working. A step without a role applies to every host.
    pub fn disturbs_server(&self) -> bool {
        self.kind.effect() != Effect::None && self.role.is_none_or(Role::is_server)
    }

    /// Returns what it may do to a node.
    pub fn effect_on_node(&self) -> Effect {
        match self.role.is_some_and(Role::is_server) {
            true => Effect::None,
            false => self.kind.effect(),
        }
    }

    /// Whether the cluster must recover by itself if `other` occurs during this step.
    fn tolerates(&self, other: &Self) -> bool {
        match self.kind {
            // Whatever has changed since the backup is lost, and a volume that has moved then needs an operator.
            Kind::RestoreServers => false,
            // A forced rotation locks out a node that is down. An upgrade runs two processes, which only systemd stops together.
            Kind::RotateCa | Kind::Upgrade => other.kind.effect() == Effect::None && other.kind != self.kind,
            // `docs/design/faults.md` lists this under "What cannot be detected".
            Kind::RollBackDisk => !other.disturbs_server(),
            // Two machines may fail alike, but the lab has one partition and one rule for packet loss.
            Kind::Partition | Kind::PacketLoss => other.kind != self.kind,
            _ => other.kind != self.kind || other.role != self.role,
        }
    }
}

fn pick_if_any<T: Clone>(random: &mut Random, items: &[T]) -> Option<T> {
    (!items.is_empty()).then(|| random.pick(items))
}

/// Returns whole tenths of a second, as the text has.
fn draw_duration(random: &mut Random, max: Duration) -> Duration {
    Duration::from_millis(100 * random.below(max.as_millis() as usize / 100) as u64)
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.kind.name())?;
        if let Some(role) = self.role {
            write!(formatter, ":{}", role.name())?;
        }
        if !self.kind.values().is_empty() {
            write!(formatter, "={}", self.value)?;
        }
        write!(formatter, "@{:.1}", self.start.as_secs_f64())?;
        if self.kind.has_length() {
            write!(formatter, "/{:.1}", self.length.as_secs_f64())?;
        }
        Ok(())
    }
}

impl FromStr for Step {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (rest, length) = text.split_once('/').unwrap_or((text, ""));
        let (rest, start) = rest.split_once('@').unwrap_or((rest, ""));
        let (rest, value) = rest.split_once('=').unwrap_or((rest, ""));
        let (name, role) = rest.split_once(':').unwrap_or((rest, ""));
        let kind = Kind::ALL.into_iter().find(|kind| kind.name() == name);
        let kind = kind.ok_or_else(|| format!("unknown step '{name}'"))?;
        let step = Self {
            kind,
            role: kind.roles().iter().copied().find(|known| known.name() == role),
            value: value.parse().unwrap_or_default(),
            start: parse_seconds(start),
            length: parse_seconds(length),
        };
        if step.role.is_none() && !kind.roles().is_empty() {
            return Err(format!("invalid step '{text}': {name} does not apply to '{role}'"));
        }
        // This rejects every part that is missing, malformed or meaningless for the kind.
        if step.to_string() != text {
            return Err(format!("invalid step '{text}': expected the form '{step}'"));
        }
        Ok(step)
    }
}

fn parse_seconds(text: &str) -> Duration {
    let seconds = text.parse().unwrap_or_default();
    Duration::try_from_secs_f64(seconds).unwrap_or_default()
}

/// Steps joined by `+`.
#[derive(Debug, Clone)]
pub struct Round {
    pub steps: Vec<Step>,
}

impl Round {
    /// Draws a round with a step of the kind `first` and one or two others, unless that kind tolerates none.
    pub fn draw(first: Kind, random: &mut Random) -> Self {
        let mut steps = vec![Step::draw(first, random)];
        let count = 2 + random.below(2);
        for kind in random.shuffled(&[Kind::ALL.as_slice(), &Kind::FREQUENT].concat()) {
            let new = Step::draw(kind, random);
            let is_tolerated = steps.iter().all(|step| step.tolerates(&new) && new.tolerates(step));
            // An upgrade takes as long as several rounds, so it occurs only in its turn.
            if steps.len() < count && is_tolerated && kind != Kind::Upgrade {
                steps.push(new);
            }
        }
        steps.sort_by_key(|step| step.start);
        Self { steps }
    }

    pub fn has(&self, kind: Kind) -> bool {
        self.steps.iter().any(|step| step.kind == kind)
    }
}

impl fmt::Display for Round {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps: Vec<String> = self.steps.iter().map(Step::to_string).collect();
        formatter.write_str(&steps.join("+"))
    }
}

impl FromStr for Round {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let steps = text.split('+').map(str::parse).collect::<Result<_, _>>()?;
        Ok(Self { steps })
    }
}
