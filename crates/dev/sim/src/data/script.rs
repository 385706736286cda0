//! The commands and faults of a run, and their generator.
//!
//! **Invariant:** every command is valid in every state, and each step has its own seed, so a script stays meaningful when steps are removed.

use serde::{Deserialize, Serialize};

use crate::rng::Rng;

/// Number of machines. The last one joins the cluster only when it is switched on.
pub(super) const NODES: usize = 4;

/// A sequence of commands and faults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Script {
    /// The volumes of the project.
    pub layout: Layout,
    /// The steps in order.
    pub steps: Vec<Step>,
}

/// The volumes that the service `db` mounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Layout {
    /// One named volume.
    Named,
    /// Two named volumes, of which a second service mounts one.
    Shared,
    /// One anonymous volume.
    Anonymous,
    /// A named and an anonymous volume.
    Mixed,
}

/// A command, and the time until the next one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// What happens.
    pub command: Command,
    /// Number of rounds with delayed messages that follow; if absent, the cluster comes to rest.
    pub rounds: Option<u64>,
    /// Decides the delays, and the volume, copy or backup that the command selects.
    pub seed: u64,
}

/// Selects a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    /// The one that the volumes are bound to.
    Home,
    /// The one that has their standby copy, or else the first.
    Standby,
    /// The one with this index.
    Node(usize),
}

/// Who receives the announcement of a clean stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Audience {
    /// The leader and the other agents.
    All,
    /// Only the other agents, as while there is no leader.
    Agents,
}

/// The standby policy in the manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standby {
    /// There is none.
    Off,
    /// An operator promotes the copy.
    Manual,
    /// The leader promotes it.
    Automatic,
}

/// A command of an operator, or a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// `up`, with this policy.
    Apply(Standby),
    /// `down`.
    Down,
    /// `down --volumes`.
    DownWithVolumes,
    /// `scale`, of all services.
    Scale(u32),
    /// `volume move` to this machine.
    Move(usize),
    /// `volume move --cancel`.
    Cancel,
    /// `node drain`.
    Drain(Place),
    /// `node activate`, of all nodes.
    Activate,
    /// `volume promote`, with `--force` if the volume's machine is off.
    Promote,
    /// `volume backup`.
    Snapshot,
    /// `volume restore`, with `--force` if the volume's machine is off.
    RestoreSnapshot,
    /// `volume rm`.
    Remove(Place),
    /// `volume rm --now`, of a copy of any kind.
    RemoveNow(Place),
    /// `volume prune --all`.
    Prune(Place),
    /// `volume undelete`.
    Undelete,
    /// `volume adopt`, of a copy of any kind.
    Adopt,
    /// `volume adopt --empty`.
    AdoptEmpty,
    /// `node rm --abandon-volumes`, of a node that is down. Its machine never returns.
    RemoveNode(Place),
    /// The same without `--abandon-volumes`, which may be refused.
    TryRemoveNode(Place),
    /// `cluster backup`.
    Backup,
    /// `cluster restore` of any earlier backup, and `cluster resume`.
    Restore,
    /// The same, with `up` before the cluster resumes.
    RestoreAndApply,
    /// This many hours pass.
    Wait(u64),
    /// A disk is nearly full until the next command.
    DiskPressure(Place),
    /// Another server becomes the leader.
    CrashLeader,
    /// An agent stops until its machine is switched on. Its containers keep running.
    StopAgent(Place),
    /// An agent crashes in the middle of its next action, and restarts.
    CrashAgent(Place),
    /// The next action of an agent fails.
    FailAction(Place),
    /// An agent is stopped cleanly until its machine is switched on. Its containers keep running.
    TerminateAgent(Place, Audience),
    /// A machine shuts down cleanly.
    ShutDown(Place, Audience),
    /// A machine loses power.
    PowerOff(Place),
    /// A machine and its agent start.
    PowerOn(usize),
    /// A machine and its disk are lost.
    Destroy(Place),
    /// A snapshot is taken of a machine's disk.
    SnapshotDisk(Place),
    /// The machine with the last such snapshot loses power, and boots from it.
    RollBackDisk,
}

/// Number of the kinds of episodes in [`episode`].
const EPISODES: u64 = 26;
/// One in this many scripts rolls back a disk.
const ROLLBACK_EVERY: u64 = 4;
/// Maximum number of the episodes of [`maintenance`] in a script.
const MAINTENANCES_MAX: u64 = 3;

impl Script {
    /// Generates a script. Each uses about half of the kinds of episodes, so that rare combinations are not crowded out.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        let rng = &mut Rng::new(seed);
        let layouts = [Layout::Named, Layout::Shared, Layout::Anonymous, Layout::Mixed];
        let layout = rng.pick(&layouts).unwrap_or(Layout::Named);
        let kinds: Vec<u64> = (0..EPISODES).filter(|_| rng.one_in(2)).collect();
        let mut commands = Vec::from_iter(rng.one_in(3).then_some(Command::Backup));
        commands.extend([Command::Apply(standby(rng)), Command::Snapshot, Command::Backup]);
        let prelude = commands.len();
        for _ in 0..rng.between(4, 20) {
            commands.extend(episode(rng.pick(&kinds).unwrap_or_default(), rng));
        }
        let haste = rng.between(100, 700);
        let step = |(index, command)| Step {
            command,
            rounds: (index >= prelude && rng.permille(haste)).then(|| rng.below(14)),
            seed: rng.below(1 << 32),
        };
        let mut steps = commands.into_iter().enumerate().map(step).collect();
        if seed.is_multiple_of(ROLLBACK_EVERY) {
            add_rollback(&mut steps, prelude, rng);
        }
        // Half of the scripts.
        if seed % 4 >= 2 {
            for _ in 0..=rng.below(MAINTENANCES_MAX) {
                add_maintenance(&mut steps, prelude, rng);
            }
        }
        Self { layout, steps }
    }
}

/// Takes a snapshot of a disk at any point after the first steps, and returns to it a few steps later.
fn add_rollback(steps: &mut Vec<Step>, first: usize, rng: &mut Rng) {
    let node = rng.below(NODES as u64) as usize;
    let place = if rng.one_in(4) { Place::Node(node) } else { Place::Home };
    let taken = rng.between(first as u64, steps.len() as u64) as usize;
    let restored = (taken + 1 + rng.below(5) as usize).min(steps.len() + 1);
    for (index, command) in [(taken, Command::SnapshotDisk(place)), (restored, Command::RollBackDisk)] {
        let step = Step {
            command,
            rounds: rng.one_in(3).then(|| rng.below(14)),
            seed: rng.below(1 << 32),
        };
        steps.insert(index, step);
    }
}

/// Inserts planned work on a cluster with a standby copy, at any point after the first steps.
fn add_maintenance(steps: &mut Vec<Step>, first: usize, rng: &mut Rng) {
    let index = rng.between(first as u64, steps.len() as u64) as usize;
    let mut added = Vec::new();
    for command in maintenance(rng) {
        added.push(Step {
            command,
            rounds: rng.one_in(4).then(|| rng.below(14)),
            seed: rng.below(1 << 32),
        });
    }
    steps.splice(index..index, added);
}

/// Returns a clean reboot, a restart of an agent or the removal of the standby's node, with what may coincide with it.
fn maintenance(rng: &mut Rng) -> Vec<Command> {
    use Command::*;
    let audience = if rng.one_in(3) { Audience::Agents } else { Audience::All };
    let shut_down = ShutDown(Place::Home, audience);
    let work = match rng.below(7) {
        0 | 1 => vec![shut_down],
        2 => vec![shut_down, CrashLeader],
        3 => vec![ShutDown(Place::Standby, audience), shut_down],
        4 => vec![TerminateAgent(Place::Home, audience)],
        5 => vec![PowerOff(Place::Home), Drain(Place::Standby), Activate],
        _ => vec![
            ShutDown(Place::Standby, audience),
            PowerOff(Place::Home),
            TryRemoveNode(Place::Standby),
        ],
    };
    let mut commands = vec![Apply(Standby::Automatic)];
    commands.extend(work);
    // In any order, so that the standby node may be the first to return.
    let first = rng.below(NODES as u64) as usize;
    commands.extend((0..NODES).map(|offset| PowerOn((first + offset) % NODES)));
    commands
}

fn standby(rng: &mut Rng) -> Standby {
    let policies = [Standby::Off, Standby::Manual, Standby::Manual, Standby::Automatic];
    rng.pick(&policies).unwrap_or(Standby::Off)
}

/// Returns commands that belong together.
fn episode(kind: u64, rng: &mut Rng) -> Vec<Command> {
    use Command::*;
    let node = usize::try_from(rng.below(NODES as u64)).unwrap_or_default();
    let place = if rng.one_in(2) { Place::Home } else { Place::Node(node) };
    let apply = Apply(standby(rng));
    let mut any = |commands: &[Command]| rng.pick(commands).unwrap_or(Backup);
    match kind {
        0 => vec![apply],
        1 => vec![Down, any(&[apply, Backup, Prune(place)])],
        2 => vec![DownWithVolumes, any(&[apply, Backup, Undelete])],
        3 => vec![Scale(0), any(&[Remove(place), Move(node), Backup]), Scale(1)],
        4 => vec![Move(node)],
        5 => vec![Move(node), any(&[Cancel, Backup, CrashLeader, Restore])],
        6 => vec![
            Move(node),
            any(&[CrashAgent(place), FailAction(place), PowerOff(place)]),
        ],
        7 => vec![Drain(place), any(&[Backup, Activate]), Activate],
        8 => vec![PowerOff(Place::Home), Promote],
        9 => vec![PowerOff(Place::Home), any(&[Promote, RestoreSnapshot, Adopt])],
        10 => vec![any(&[Snapshot, RestoreSnapshot])],
        11 => vec![any(&[Remove(place), RemoveNow(place), Prune(place), Undelete])],
        12 => vec![any(&[Adopt, Adopt, AdoptEmpty])],
        13 => vec![
            any(&[Destroy(place), PowerOff(place)]),
            any(&[RemoveNode(place), Promote]),
        ],
        14 => vec![Backup],
        15 => vec![any(&[Restore, RestoreAndApply])],
        16 => vec![PowerOff(place), RestoreAndApply, any(&[Backup, PowerOn(node)])],
        17 => (0..NODES)
            .map(PowerOn)
            .chain([any(&[Restore, RestoreAndApply])])
            .collect(),
        18 => vec![any(&[Wait(13), Wait(25)])],
        19 => vec![DiskPressure(place)],
        20 => vec![any(&[CrashLeader, CrashAgent(place), FailAction(place)])],
        21 => vec![any(&[StopAgent(place), PowerOff(place)])],
        22 => vec![PowerOn(node)],
        23 => [PowerOff(Place::Home), Promote]
            .into_iter()
            .chain((0..NODES).map(PowerOn))
            .collect(),
        24 => vec![
            PowerOff(Place::Home),
            Promote,
            PowerOff(Place::Home),
            PowerOn(node),
            Restore,
        ],
        _ => (0..NODES).map(PowerOn).collect(),
    }
}
