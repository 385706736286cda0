//! A hash table of fixed-size records that moves to an unnamed file when it is large, so that memory use is bounded.
//! On a full disk, it stays in memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use gantry_env::{Env, System};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::error::is_full;

/// A blob's type, which is never 0, and its ID.
pub type Key = [u8; KEY_BYTES];
pub type Value = [u32; 5];
type Slot = [u8; SLOT_BYTES];

const KEY_BYTES: usize = 33;
const SLOT_BYTES: usize = KEY_BYTES + size_of::<Value>();
const SLOTS_MIN: u64 = 1 << 10;

/// 6.6 MiB, for up to 65,536 blobs.
const SLOTS_IN_MEMORY_MAX: u64 = 1 << 17;

/// Uses linear probing, and is at most half full.
pub struct Table {
    storage: Storage,
    slots: u64,
    used: u64,
    /// Prevents content that is chosen to fill adjacent slots.
    multiplier: u64,
    pub directory: PathBuf,
}

enum Storage {
    Memory(Vec<Slot>),
    File(File),
}

impl Table {
    /// The file, if one is needed, is created in `directory`.
    pub fn new(directory: &Path) -> Self {
        Self {
            storage: Storage::Memory(vec![[0; SLOT_BYTES]; SLOTS_MIN as usize]),
            slots: SLOTS_MIN,
            used: 0,
            multiplier: System.random_u64() | 1,
            directory: directory.into(),
        }
    }

    pub fn get(&self, key: &Key) -> io::Result<Option<Value>> {
        let (_, slot) = self.find(key)?;
        let (words, _) = slot[KEY_BYTES..].as_chunks();
        Ok((slot[0] != 0).then(|| std::array::from_fn(|index| u32::from_le_bytes(words[index]))))
    }

    pub fn set(&mut self, key: &Key, value: Value) -> io::Result<()> {
        if self.used * 2 >= self.slots {
            self.grow()?;
        }
        let (position, mut slot) = self.find(key)?;
        self.used += u64::from(slot[0] == 0);
        slot[..KEY_BYTES].copy_from_slice(key);
        slot[KEY_BYTES..].copy_from_slice(value.map(u32::to_le_bytes).as_flattened());
        self.storage.write(position, &slot)
    }

    /// Returns the slot that has `key`, or else the empty one for it.
    fn find(&self, key: &[u8]) -> io::Result<(u64, Slot)> {
        let hash = u64::from_le_bytes(std::array::from_fn(|index| key[index + 1])).wrapping_mul(self.multiplier);
        let mut position = hash >> (u64::BITS - self.slots.ilog2());
        loop {
            let slot = self.storage.read(position)?;
            if slot[0] == 0 || slot.starts_with(key) {
                return Ok((position, slot));
            }
            position = (position + 1) % self.slots;
        }
    }

    fn grow(&mut self) -> io::Result<()> {
        let old_slots = self.slots;
        let slots = self.slots * 2;
        let storage = match (slots > SLOTS_IN_MEMORY_MAX).then(|| self.allocate_file(slots)) {
            Some(Ok(file)) => Storage::File(file),
            Some(Err(error)) if !is_full(&error) => return Err(error),
            Some(Err(_)) | None => Storage::Memory(vec![[0; SLOT_BYTES]; slots as usize]),
        };
        let old = std::mem::replace(&mut self.storage, storage);
        self.slots = slots;
        for position in 0..old_slots {
            let slot = old.read(position)?;
            if slot[0] != 0 {
                let (position, _) = self.find(&slot[..KEY_BYTES])?;
                self.storage.write(position, &slot)?;
            }
        }
        Ok(())
    }

    /// Reserves the space where the file system can, so that a full disk is noticed before the file is in use.
    fn allocate_file(&self, slots: u64) -> io::Result<File> {
        let file = tempfile::tempfile_in(&self.directory)?;
        let bytes = slots * SLOT_BYTES as u64;
        match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
            Err(Errno::OPNOTSUPP) => file.set_len(bytes)?,
            result => result?,
        }
        Ok(file)
    }
}

impl Storage {
    fn read(&self, position: u64) -> io::Result<Slot> {
        let mut slot = [0; SLOT_BYTES];
        match self {
            Self::Memory(slots) => slot = slots[position as usize],
            Self::File(file) => file.read_exact_at(&mut slot, position * SLOT_BYTES as u64)?,
        }
        Ok(slot)
    }

    fn write(&mut self, position: u64, slot: &Slot) -> io::Result<()> {
        match self {
            Self::Memory(slots) => slots[position as usize] = *slot,
            Self::File(file) => file.write_all_at(slot, position * SLOT_BYTES as u64)?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Id;

    #[test]
    fn records_survive_the_move_to_a_file() {
        let key = |number: u32| {
            let mut key = [1; KEY_BYTES];
            key[1..].copy_from_slice(&Id::of(&number.to_le_bytes()).0);
            key
        };
        let mut table = Table::new(&std::env::temp_dir());
        (0..70_000).for_each(|number| table.set(&key(number), [number, 1, 2, 3, 4]).unwrap());
        assert!(matches!(table.storage, Storage::File(_)));
        (0..70_000).for_each(|number| assert_eq!(table.get(&key(number)).unwrap(), Some([number, 1, 2, 3, 4])));
        assert_eq!(table.get(&key(70_000)).unwrap(), None);
    }
}
