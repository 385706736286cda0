//! Checks that the snapshots of a series are complete, and reads a random sample of their content.

use std::sync::atomic::AtomicBool;

use gantry_env::{Env, System};

use crate::index::{self, BlobType, Index};
use crate::lock::check_cancel;
use crate::reader::Reader;
use crate::store::Store;
use crate::{Coverage, Result, prune, restore, snapshot};

/// A daily check then reads every pack in about 50 days.
const SAMPLE_PERCENT: u64 = 2;
const SAMPLE_BYTES_MIN: u64 = 64 << 20;

pub fn run(store: &Store, series: &str, coverage: Coverage, cancel: &AtomicBool) -> Result<()> {
    restore::while_reading(store, crate::UNATTENDED_LOCK_WAIT, cancel, || {
        // A snapshot is written after its index files, so this order finds all of its blobs.
        let trees = snapshot::list(store, Some(series))?
            .into_iter()
            .map(|(_, file)| file.tree);
        let mut reader = Reader::new(store, Index::load(store, &std::env::temp_dir())?);
        prune::mark_trees(&mut reader, trees.collect(), cancel)?;
        let total_bytes = reader.index.marked_bytes.max(1);
        let sample_bytes = match coverage {
            Coverage::Sample => SAMPLE_BYTES_MIN.max(total_bytes / 100 * SAMPLE_PERCENT),
            Coverage::All => total_bytes,
        };
        for file in std::mem::take(&mut reader.index.files) {
            for pack in index::read_file(store, file)? {
                let is_sampled = System.random_u64() % total_bytes < sample_bytes;
                let Some(number) = reader.index.pack_number(pack.id).filter(|_| is_sampled) else {
                    continue;
                };
                for blob in pack.blobs.iter().filter(|blob| blob.kind == BlobType::Data) {
                    check_cancel(cancel)?;
                    if reader.index.take_mark(number, blob)? {
                        reader.blob(blob.kind, blob.id)?;
                    }
                }
            }
        }
        Ok(())
    })
}
