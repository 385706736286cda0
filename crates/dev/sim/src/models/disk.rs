//! A node's directory of volumes. It follows the agent's `MoveStore` and its deletion path, with lists of writes in place of files.

use std::collections::{BTreeMap, BTreeSet};

use gantry_env::Env;
use gantry_model::volume_copy::{CopyKind, Lineage, VolumeCopy};
use gantry_model::volume_move::{CopyState, MoveReport, Origin, ReplacedCopy, Transfer};
use gantry_model::{MoveId, Timestamp, Uid};

/// An acknowledged write to one volume.
pub(crate) type WriteId = usize;

/// The writes in a copy.
pub(crate) type Contents = BTreeSet<WriteId>;

/// The directory of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Directory {
    pub(crate) copy: VolumeCopy,
    /// When a replica last started on it.
    pub(crate) used_at: Timestamp,
    pub(crate) contents: Contents,
}

/// Directories by name.
pub(crate) type Directories = BTreeMap<String, Directory>;

/// The record of a move, with its complete copies.
#[derive(Debug, Clone)]
pub(crate) struct MoveRecord {
    pub(crate) transfer: Transfer,
    pub(crate) state: CopyState,
    pub(crate) complete: Directories,
    /// When a standby copy or a restore was completed.
    pub(crate) taken_at: Option<Timestamp>,
}

/// A change of a disk that the checks must see.
#[derive(Debug)]
pub(crate) enum Effect {
    /// A complete copy has left the disk.
    Purged(Directory),
    /// A move has made a copy the volume.
    Activated(Transfer, Directory),
}

/// Why an action has not succeeded.
#[derive(Debug)]
pub(crate) enum Halt {
    /// It waits for another node, or for replicas to stop.
    Waiting,
    /// It has failed, and is repeated.
    Failed(String),
    /// The agent has crashed between two writes.
    Crashed,
}

/// The copies and the records of moves on one disk.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    pub(crate) copies: Directories,
    pub(crate) moves: BTreeMap<MoveId, MoveRecord>,
    pub(crate) effects: Vec<Effect>,
    /// Number of writes of actions after which the agent crashes.
    pub(crate) crash_after: Option<u64>,
}

impl Directory {
    pub(crate) fn new(volume: &str, env: &dyn Env) -> Self {
        Self {
            copy: VolumeCopy {
                volume: volume.to_string(),
                kind: CopyKind::Current,
                lineage: Lineage::new(Uid(env.random_u64())),
                at: env.now(),
                user: String::new(),
            },
            used_at: env.now(),
            contents: Contents::new(),
        }
    }

    pub(crate) fn fork(&mut self, env: &dyn Env) {
        self.copy.lineage = self.copy.lineage.fork(Uid(env.random_u64()));
    }

    /// Gives a rolled-back volume a new uid.
    fn separate_from_later_data(&mut self, later: &[Lineage], env: &dyn Env) {
        let own = &self.copy.lineage;
        if later
            .iter()
            .any(|other| other.uid == own.uid && other.checkpoint > own.checkpoint && !own.includes(other))
        {
            self.copy.lineage.uid = Uid(env.random_u64());
        }
    }
}

impl Disk {
    pub(crate) fn raise_checkpoints(&mut self, transfer: &Transfer) {
        for (_, directory) in self.copies.iter_mut().filter(|(name, _)| transfer.includes(name)) {
            directory.copy.lineage.checkpoint += 1;
        }
    }

    /// Creates a volume unless it exists, and records that the service `NAMESPACE/SERVICE` starts on it.
    pub(crate) fn mount(&mut self, volume: &str, user: String, env: &dyn Env) {
        let directory = self.copies.entry(volume.to_string());
        let directory = directory.or_insert_with(|| Directory::new(volume, env));
        directory.copy.user = user;
        directory.used_at = env.now();
    }

    /// Returns the volumes that the source of a transfer sends.
    pub(crate) fn volumes_of(&self, transfer: &Transfer) -> Directories {
        let own = self.copies.iter().filter(|(name, _)| transfer.includes(name));
        own.map(|(name, directory)| (name.clone(), directory.clone())).collect()
    }

    /// Returns the complete copies that the target of a transfer has received.
    pub(crate) fn complete_copies(&self, transfer: &Transfer) -> Directories {
        let record = self.moves.get(&transfer.id);
        record.map(|record| record.complete.clone()).unwrap_or_default()
    }

    /// A source raises its checkpoints whenever it freezes for a standby copy. Here that happens only if the `complete` copies would get
    /// other writes, so that the cluster can come to rest.
    pub(crate) fn freeze_for_standby(&mut self, transfer: &Transfer, complete: &Directories) {
        if lacks_data_of(&self.volumes_of(transfer), complete, transfer) {
            return;
        }
        for (name, directory) in self.copies.iter_mut().filter(|(name, _)| transfer.includes(name)) {
            if complete
                .get(name)
                .is_none_or(|copy| copy.contents != directory.contents)
            {
                directory.copy.lineage.checkpoint += 1;
            }
        }
    }

    /// Iterates over all complete copies, apart from downloaded snapshots.
    pub(crate) fn directories(&self) -> impl Iterator<Item = &Directory> {
        let moves = self
            .moves
            .values()
            .filter(|stored| stored.transfer.origin != Origin::Backup);
        self.copies
            .values()
            .chain(moves.flat_map(|stored| stored.complete.values()))
    }

    /// Returns the copies that the node reports.
    pub(crate) fn list(&self) -> BTreeMap<String, VolumeCopy> {
        let mut all = BTreeMap::new();
        for (id, record) in self
            .moves
            .iter()
            .filter(|(_, stored)| stored.transfer.origin == Origin::Standby)
        {
            for (volume, directory) in &record.complete {
                let copy = VolumeCopy {
                    kind: CopyKind::Standby,
                    at: Timestamp(0),
                    ..directory.copy.clone()
                };
                all.insert(CopyKind::Standby.copy_name(*id, volume), copy);
            }
        }
        all.extend(
            self.copies
                .iter()
                .map(|(name, directory)| (name.clone(), directory.copy.clone())),
        );
        all
    }

    /// Returns the reports that the agent starts with.
    pub(crate) fn load(&self) -> BTreeMap<MoveId, MoveReport> {
        let report = |record: &MoveRecord| {
            let is_synced = record.state == CopyState::Copying && record.taken_at.is_some();
            let state = if is_synced { CopyState::Synced } else { record.state };
            MoveReport {
                taken_at: record.taken_at.filter(|_| record.transfer.origin == Origin::Standby),
                ..MoveReport::new(record.transfer.clone(), state)
            }
        };
        self.moves.iter().map(|(id, record)| (*id, report(record))).collect()
    }

    /// Returns the names of the transfer's volumes that exist.
    pub(crate) fn existing(&self, transfer: &Transfer) -> Vec<String> {
        self.copies
            .keys()
            .filter(|name| transfer.includes(name))
            .cloned()
            .collect()
    }

    /// Follows each durable write of an action.
    fn flush(&mut self) -> Result<(), Halt> {
        let Some(left) = self.crash_after.take() else {
            return Ok(());
        };
        self.crash_after = left.checked_sub(1);
        self.crash_after.map(drop).ok_or(Halt::Crashed)
    }

    fn record(&mut self, transfer: &Transfer) -> &mut MoveRecord {
        self.moves.entry(transfer.id).or_insert_with(|| MoveRecord {
            transfer: transfer.clone(),
            state: CopyState::Copying,
            complete: Directories::new(),
            taken_at: None,
        })
    }

    pub(crate) fn save(&mut self, transfer: &Transfer, state: CopyState) -> Result<(), Halt> {
        self.record(transfer).state = state;
        self.flush()
    }

    /// Replaces the complete copies of a move.
    pub(crate) fn publish(&mut self, transfer: &Transfer, mut copies: Directories, now: Timestamp) {
        for directory in copies.values_mut() {
            directory.copy.at = now;
            directory.used_at = now;
        }
        let record = self.record(transfer);
        record.taken_at = (transfer.origin != Origin::Source).then_some(now);
        let former = std::mem::replace(&mut record.complete, copies);
        if transfer.origin == Origin::Standby {
            self.effects.extend(former.into_values().map(Effect::Purged));
        }
    }

    /// Removes the complete copies of a move, as only an injected bug does.
    pub(crate) fn discard(&mut self, transfer: &Transfer) {
        let complete = std::mem::take(&mut self.record(transfer).complete);
        self.effects.extend(complete.into_values().map(Effect::Purged));
    }

    /// Ends the record of a move, and keeps its complete copies of the source.
    pub(crate) fn forget(&mut self, transfer: &Transfer, env: &dyn Env) -> Result<(), Halt> {
        let Some(record) = self.moves.remove(&transfer.id) else {
            return Ok(());
        };
        let at = record.taken_at.unwrap_or_else(|| env.now());
        let kept = record
            .complete
            .into_values()
            .filter(|_| transfer.origin != Origin::Backup);
        for directory in kept {
            self.keep(directory, CopyKind::Standby, transfer.id, (at, env));
        }
        self.flush()
    }

    pub(crate) fn unseal(&mut self, transfer: &Transfer, env: &dyn Env) -> Result<(), Halt> {
        let own = self.copies.iter_mut().filter(|(name, _)| transfer.includes(name));
        own.for_each(|(_, directory)| directory.fork(env));
        self.flush()?;
        self.forget(transfer, env)
    }

    /// Turns the sealed volumes into old copies.
    pub(crate) fn retire(&mut self, transfer: &Transfer, env: &dyn Env) -> Result<(), Halt> {
        for volume in self.existing(transfer) {
            self.keep_as_old_copy(transfer, &volume, env);
            self.flush()?;
        }
        self.forget(transfer, env)
    }

    fn keep_as_old_copy(&mut self, transfer: &Transfer, volume: &str, env: &dyn Env) {
        if let Some(directory) = self.copies.remove(volume) {
            self.keep(directory, CopyKind::Old, transfer.id, (env.now(), env));
        }
    }

    /// Retires a directory under the ID of its move, unless that has already left such a copy.
    fn keep(&mut self, directory: Directory, kind: CopyKind, id: MoveId, (at, env): (Timestamp, &dyn Env)) {
        let is_taken = self.copies.contains_key(&kind.copy_name(id, &directory.copy.volume));
        self.insert(
            directory,
            kind,
            if is_taken { MoveId(env.random_u64()) } else { id },
            at,
        );
    }

    /// Stores a directory as a copy of this kind, and returns its name.
    fn insert(&mut self, mut directory: Directory, kind: CopyKind, id: MoveId, at: Timestamp) -> String {
        let name = kind.copy_name(id, &directory.copy.volume);
        directory.copy.kind = kind;
        directory.copy.at = at;
        self.copies.insert(name.clone(), directory);
        name
    }

    /// Advances the lineages of the complete or the adopted copies, and gives them their names.
    pub(crate) fn activate(
        &mut self,
        transfer: &Transfer,
        replaced: &[ReplacedCopy],
        env: &dyn Env,
    ) -> Result<(), Halt> {
        let complete = self.record(transfer).complete.keys().cloned();
        for volume in complete.chain(transfer.adopted.keys().cloned()).collect::<Vec<_>>() {
            let mut replaced = ReplacedCopy::lineages(replaced, &volume);
            replaced.extend(self.copies.get(&volume).map(|directory| directory.copy.lineage.clone()));
            let adopted = transfer.adopted.get(&volume).map(|copy| &copy.name);
            let directory = match adopted {
                Some(copy) => self.copies.remove(copy),
                None if self.copies.contains_key(&volume) && !transfer.is_in_place() => {
                    return Err(Halt::Failed(format!("{volume} exists")));
                }
                None => self.record(transfer).complete.remove(&volume),
            };
            let Some(mut directory) = directory else { continue };
            if adopted == Some(&volume) {
                directory.separate_from_later_data(&replaced, env);
            }
            directory.copy.lineage = directory.copy.lineage.advance(transfer.id, &replaced);
            directory.copy.volume.clone_from(&volume);
            self.keep_as_old_copy(transfer, &volume, env);
            self.effects
                .push(Effect::Activated(transfer.clone(), directory.clone()));
            self.insert(directory, CopyKind::Current, transfer.id, env.now());
            self.flush()?;
        }
        self.save(transfer, CopyState::Activated)
    }

    /// Retires a volume as a deleted copy, and returns the name of that.
    pub(crate) fn delete(&mut self, volume: &str, env: &dyn Env) -> Option<String> {
        let directory = self.copies.remove(volume)?;
        Some(self.insert(directory, CopyKind::Deleted, MoveId(env.random_u64()), env.now()))
    }

    /// Gives a retired copy the name of its volume.
    pub(crate) fn undelete(&mut self, name: &str, env: &dyn Env) {
        if let Some(mut directory) = self.copies.remove(name) {
            if directory.copy.kind != CopyKind::Deleted {
                directory.copy.lineage = directory.copy.undeleted_lineage(Uid(env.random_u64()));
            }
            let created_at = directory.used_at;
            self.insert(directory, CopyKind::Current, MoveId(0), created_at);
        }
    }

    pub(crate) fn purge(&mut self, name: &str) {
        self.effects.extend(self.copies.remove(name).map(Effect::Purged));
    }
}

/// Returns whether a copy of the `offered` volumes would lack data that the `complete` copy has.
pub(crate) fn lacks_data_of(offered: &Directories, complete: &Directories, transfer: &Transfer) -> bool {
    complete.iter().any(|(name, own)| {
        let own = &own.copy.lineage;
        match offered.get(name).map(|directory| &directory.copy.lineage) {
            Some(offered) if offered.uid == own.uid => !offered.includes(own),
            Some(_) | None => transfer.names.contains(name),
        }
    })
}
