//! A record, outside the log, of how far this server has acknowledged it. It distinguishes a torn write from the loss of acknowledged entries,
//! like the persist records of "Protocol-Aware Recovery for Consensus-Based Storage" (Alagappan et al., FAST 2018).
//!
//! For example, the log is synced up to entry 41, the watermark is raised to 41, and the entry is acknowledged. If the log later ends
//! at 40, it is damaged. If it ends in half of entry 42, that write was torn and never acknowledged.
//!
//! **Invariant:** the watermark never exceeds what an undamaged log has on disk: it is raised after the log's fsync, and lowered and
//! synced before a truncation.
//!
//! It is written before each acknowledgement but synced only [`SYNC_DELAY`] later, so that a write waits for one fsync, not two. After
//! a power cut it may therefore be that much too low. The file has two slots, and the one that was synced last is not overwritten.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::{DurationMs, ServerId};
use serde::{Deserialize, Serialize};

use crate::codec::{decode_checksummed, encode_checksummed};
use crate::types::{LogId, StoredMembership};

/// The longest time between a write and its fsync. Under load, the watermark costs one more fsync in each such period.
pub const SYNC_DELAY: DurationMs = DurationMs(500);

/// The distance between the slots. It keeps them in different blocks, and has room for the addresses of more than 50 servers.
const SLOT_BYTES: usize = 16 * 1024;

/// The context of the checksum.
const CONTEXT: &[u8] = b"watermark";

/// What a server has acknowledged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    pub server: ServerId,
    /// The last boot in which the server has trusted its log.
    pub boot: String,
    /// The term of its newest vote; 0 if it has none.
    pub term: u64,
    /// Its newest entry, in the log or in a snapshot.
    pub last: Option<LogId>,
    /// The newest membership that it has applied. It names the peers of a server whose log is unreadable.
    pub members: StoredMembership,
}

impl Record {
    /// Returns the record of a server that has acknowledged nothing.
    pub fn new(server: ServerId) -> Self {
        Self {
            server,
            boot: String::new(),
            term: 0,
            last: None,
            members: StoredMembership::default(),
        }
    }

    /// Reads the newest intact slot. Returns `None` if the file is missing or has none. Blocking.
    pub fn read(path: &Path) -> io::Result<Option<Self>> {
        let stored = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            stored => stored?,
        };
        let slots: Vec<(u64, Self)> = stored.chunks(SLOT_BYTES).filter_map(decode_slot).collect();
        if slots.len() == 1 {
            tracing::warn!(
                "{} is damaged or torn in one of its two slots; using the other",
                path.display()
            );
        }
        Ok(slots
            .into_iter()
            .max_by_key(|(generation, _)| *generation)
            .map(|(_, record)| record))
    }

    /// Returns whether no entry was acknowledged.
    pub const fn is_blank(&self) -> bool {
        self.last.is_none()
    }

    /// Returns whether no other server votes, so that none could repair this one.
    pub fn is_only_voter(&self) -> bool {
        self.members.voter_ids().eq([self.server.0])
    }
}

/// The open file.
#[derive(Debug)]
pub struct Watermark {
    file: File,
    current: Mutex<Current>,
}

#[derive(Debug)]
struct Current {
    record: Record,
    /// Rises with each sync. Its parity selects the slot that is written.
    generation: u64,
}

impl Watermark {
    /// Durably replaces the file, and opens it. Blocking.
    pub fn create(path: &Path, record: Record) -> io::Result<Self> {
        // Both slots are allocated now, so that a full disk cannot fail a later write.
        let mut content = Vec::new();
        for generation in 0..2 {
            let mut slot = encode_slot(generation, &record)?;
            slot.resize(SLOT_BYTES, 0);
            content.extend(slot);
        }
        write_atomic(path, &content, WriteOptions::PRIVATE)?;
        Ok(Self {
            file: File::options().write(true).open(path)?,
            current: Mutex::new(Current { record, generation: 2 }),
        })
    }

    pub fn record(&self) -> Record {
        self.lock().record.clone()
    }

    /// Records a term and an entry that are on disk, without an fsync.
    pub fn raise(&self, term: u64, last: Option<LogId>) -> io::Result<()> {
        let mut current = self.lock();
        current.record.term = current.record.term.max(term);
        current.record.last = current.record.last.max(last);
        self.write(&current)
    }

    /// Durably forgets the entries after `last`, before a log that ends at `end` is truncated there. An entry beyond `end` was lost, and
    /// stays recorded. Blocking.
    pub fn lower(&self, last: Option<LogId>, end: Option<LogId>) -> io::Result<()> {
        let mut current = self.lock();
        if current.record.last <= last || current.record.last > end {
            return Ok(());
        }
        current.record.last = last;
        self.write_durably(&mut current)
    }

    /// Durably records a committed membership, unless a newer one is recorded. Blocking.
    pub fn record_members(&self, members: &StoredMembership) -> io::Result<()> {
        let mut current = self.lock();
        if members.log_id() <= current.record.members.log_id() {
            return Ok(());
        }
        current.record.members = members.clone();
        self.write_durably(&mut current)
    }

    /// Durably records that the server trusts its log in this boot. Blocking.
    pub fn record_boot(&self, boot: &str) -> io::Result<()> {
        let mut current = self.lock();
        current.record.boot = boot.to_string();
        self.write_durably(&mut current)
    }

    /// Makes the record durable. Blocking.
    pub fn sync(&self) -> io::Result<()> {
        self.write_durably(&mut self.lock())
    }

    fn write_durably(&self, current: &mut Current) -> io::Result<()> {
        self.write(current)?;
        self.file.sync_data()?;
        current.generation += 1;
        Ok(())
    }

    fn write(&self, current: &Current) -> io::Result<()> {
        let offset = current.generation % 2 * SLOT_BYTES as u64;
        let slot = encode_slot(current.generation, &current.record)?;
        self.file.write_all_at(&slot, offset)
    }

    fn lock(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the length (2 bytes, little endian), followed by the checksummed generation and record.
fn encode_slot(generation: u64, record: &Record) -> io::Result<Vec<u8>> {
    let body = encode_checksummed(CONTEXT, &(generation, record))?;
    let length = u16::try_from(body.len()).map_err(io::Error::other)?;
    let slot = [&length.to_le_bytes()[..], &body].concat();
    if slot.len() > SLOT_BYTES {
        return Err(io::Error::other(
            "the addresses of the servers exceed the watermark's slot",
        ));
    }
    Ok(slot)
}

fn decode_slot(slot: &[u8]) -> Option<(u64, Record)> {
    let (length, rest) = slot.split_first_chunk()?;
    let body = rest.get(..usize::from(u16::from_le_bytes(*length)))?;
    decode_checksummed(CONTEXT, body).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64) -> Option<LogId> {
        Some(LogId::new_term_index(1, index))
    }

    #[test]
    fn a_torn_write_falls_back_to_the_record_that_was_synced_last() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watermark");
        let watermark = Watermark::create(&path, Record::new(ServerId(1))).unwrap();
        let read = || Record::read(&path).unwrap().map(|record| record.last);
        watermark.raise(1, entry(5)).unwrap();
        watermark.sync().unwrap();
        watermark.raise(1, entry(6)).unwrap();
        watermark.raise(1, entry(7)).unwrap();
        assert_eq!(read(), Some(entry(7)));
        watermark.file.write_all_at(&[0; 8], SLOT_BYTES as u64 + 8).unwrap();
        assert_eq!(read(), Some(entry(5)));
        watermark.file.write_all_at(&[0; 8], 8).unwrap();
        assert_eq!(read(), None);
    }

    #[test]
    fn a_truncation_lowers_it_unless_the_entry_was_lost() {
        let dir = tempfile::tempdir().unwrap();
        let watermark = Watermark::create(&dir.path().join("watermark"), Record::new(ServerId(1))).unwrap();
        watermark.raise(1, entry(9)).unwrap();
        watermark.lower(entry(3), entry(5)).unwrap();
        assert_eq!(watermark.record().last, entry(9));
        watermark.lower(entry(3), entry(9)).unwrap();
        assert_eq!(watermark.record().last, entry(3));
    }
}
