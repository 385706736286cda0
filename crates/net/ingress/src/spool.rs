//! Keeps buffered request bodies on disk, in the blocks of one unnamed file.
//!
//! The file is opened before the process gives up its access to files, and disappears with the process. One thread does all I/O in the
//! order of the calls, so a slow disk delays no worker.
//!
//! Namespaces and clients have [shares](crate::budget) as for memory. With 22 GiB free on a large disk, 2 GiB are left alone and bodies
//! may take half of the rest: one namespace 7.5 GiB, and one client 3 GiB.
//!
//! **Invariant:** a body reads only bytes that it has written, so a reused block reveals nothing.

use std::collections::HashMap;
use std::fs::File;
use std::hash::Hash;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use gantry_model::Name;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::sys::statvfs::fstatvfs;
use tokio::sync::{Semaphore, oneshot};

use crate::budget::Usage;
use crate::limits::Limits;

/// The unit in which the file is divided and charged.
pub(crate) const BLOCK_BYTES: u64 = 256 << 10;
/// How much is read at once, which then waits in memory for the replica.
pub(crate) const READ_BYTES: u64 = 64 << 10;
const _: () = assert!(BLOCK_BYTES.is_multiple_of(READ_BYTES));
/// What stays free on the disk: twice the agent's default threshold, so that uploads cause no disk pressure.
const FREE_BYTES_MIN: u64 = 2 << 30;
/// The same for a small disk, as a fraction of its size.
const FREE_DIVISOR: u64 = 10;
/// A file on a tmpfs is memory of the process, and may take only this fraction of the memory for requests.
const TMPFS_DIVISOR: u64 = 8;
/// Maximum number of queued reads and writes. Besides them, the queue has at most one deletion for each stored body.
const QUEUE_LEN: usize = 16;

type Job = Box<dyn FnOnce(&mut Store) + Send>;

/// The handle through which workers use the file.
pub(crate) struct Spool {
    jobs: Sender<Job>,
    permits: Arc<Semaphore>,
    next_id: AtomicU64,
    /// Taken by [`Self::start`].
    store: Mutex<Option<(Store, Receiver<Job>)>>,
}

/// Whose shares a body takes.
#[derive(Clone)]
pub(crate) struct Owner {
    pub(crate) namespace: Name,
    pub(crate) client: IpAddr,
}

impl Spool {
    /// Creates the file in a directory. If that fails, the ingress still serves, and every write fails.
    pub(crate) fn open(dir: &Path, limits: &Limits) -> Self {
        let (jobs, receiver) = channel();
        let store = Store::open(dir, limits).inspect_err(|error| {
            tracing::warn!(%error, dir = %dir.display(), "request bodies will not be buffered on disk");
        });
        Self {
            jobs,
            permits: Arc::new(Semaphore::new(QUEUE_LEN)),
            next_id: AtomicU64::new(0),
            store: Mutex::new(store.ok().map(|store| (store, receiver))),
        }
    }

    /// Starts the thread, unless it runs. It exits when the spool is dropped.
    pub(crate) fn start(&self) -> io::Result<()> {
        let Some((mut store, jobs)) = self.store.lock().unwrap_or_else(PoisonError::into_inner).take() else {
            return Ok(());
        };
        let thread = std::thread::Builder::new().name("spool".into());
        thread
            .spawn(move || jobs.iter().for_each(|job| job(&mut store)))
            .map(drop)
    }
}

/// A body in the spool, which is deleted on drop.
pub(crate) struct SpooledBody {
    spool: Arc<Spool>,
    id: u64,
    is_stored: bool,
}

impl SpooledBody {
    /// Returns an empty body, which takes nothing until its first write.
    pub(crate) fn new(spool: &Arc<Spool>) -> Self {
        Self {
            spool: Arc::clone(spool),
            id: spool.next_id.fetch_add(1, Relaxed),
            is_stored: false,
        }
    }

    /// Appends all of `data`, or nothing.
    pub(crate) async fn append(&mut self, owner: Owner, data: Bytes) -> io::Result<()> {
        let id = self.id;
        self.call(move |store| store.append(id, owner, &data)).await
    }

    /// Reads the next part.
    pub(crate) async fn read(&mut self) -> io::Result<Bytes> {
        let id = self.id;
        self.call(move |store| store.read(id)).await
    }

    async fn call<T: Send + 'static>(
        &mut self,
        job: impl FnOnce(&mut Store) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let permit = Arc::clone(&self.spool.permits).acquire_owned().await;
        let (sender, result) = oneshot::channel();
        self.is_stored = true;
        // Without a store, the job is dropped, and its sender with it.
        let _ = self.spool.jobs.send(Box::new(move |store: &mut Store| {
            let _ = sender.send(job(store));
            drop(permit);
        }));
        result.await.map_err(io::Error::other)?
    }
}

impl Drop for SpooledBody {
    fn drop(&mut self) {
        let id = self.id;
        if self.is_stored {
            // Without a store, there is nothing to delete.
            let _ = self
                .spool
                .jobs
                .send(Box::new(move |store: &mut Store| store.delete(id)));
        }
    }
}

/// The state of the thread.
struct Store {
    file: File,
    blocks: Blocks,
    bodies: HashMap<u64, StoredBody>,
}

struct StoredBody {
    owner: Owner,
    /// The offsets of its blocks in the file.
    blocks: Vec<u64>,
    written_bytes: u64,
    read_bytes: u64,
}

impl StoredBody {
    /// Returns where a byte of the body is in the file.
    fn offset(&self, position: u64) -> u64 {
        self.blocks[(position / BLOCK_BYTES) as usize] + position % BLOCK_BYTES
    }
}

impl Store {
    fn open(dir: &Path, limits: &Limits) -> io::Result<Self> {
        let file = tempfile::tempfile_in(dir)?;
        let mut bytes_max = limits.spool_bytes;
        if fstatfs(&file)?.filesystem_type() == TMPFS_MAGIC {
            bytes_max = bytes_max.min(limits.request_bytes / TMPFS_DIVISOR);
        }
        Ok(Self {
            file,
            blocks: Blocks {
                bytes_max,
                ..Blocks::default()
            },
            bodies: HashMap::new(),
        })
    }

    fn append(&mut self, id: u64, owner: Owner, mut data: &[u8]) -> io::Result<()> {
        let body = self.bodies.entry(id).or_insert_with(|| StoredBody {
            owner,
            blocks: Vec::new(),
            written_bytes: 0,
            read_bytes: 0,
        });
        let mut position = body.written_bytes;
        while !data.is_empty() {
            if position == body.blocks.len() as u64 * BLOCK_BYTES {
                let block = self.blocks.allocate(&body.owner, spare_bytes(&self.file)?);
                body.blocks.push(block.ok_or(io::ErrorKind::StorageFull)?);
            }
            let room = (BLOCK_BYTES - position % BLOCK_BYTES) as usize;
            let (part, rest) = data.split_at(room.min(data.len()));
            self.file.write_all_at(part, body.offset(position))?;
            position += part.len() as u64;
            data = rest;
        }
        body.written_bytes = position;
        Ok(())
    }

    fn read(&mut self, id: u64) -> io::Result<Bytes> {
        let body = self
            .bodies
            .get_mut(&id)
            .filter(|body| body.read_bytes < body.written_bytes);
        let body = body.ok_or(io::ErrorKind::UnexpectedEof)?;
        let length = READ_BYTES.min(body.written_bytes - body.read_bytes);
        let mut data = vec![0_u8; length as usize];
        self.file.read_exact_at(&mut data, body.offset(body.read_bytes))?;
        body.read_bytes += length;
        Ok(data.into())
    }

    fn delete(&mut self, id: u64) {
        let Some(body) = self.bodies.remove(&id) else { return };
        let punch = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        // The next body then gets them in the same order.
        for block in body.blocks.into_iter().rev() {
            // On a file system without holes, the block keeps its space for the next body.
            let _ = fallocate(&self.file, punch, block.cast_signed(), BLOCK_BYTES.cast_signed());
            self.blocks.release(&body.owner, block);
        }
    }
}

/// Returns the free space of a file's disk, less what must stay free.
fn spare_bytes(file: &File) -> io::Result<u64> {
    let disk = fstatvfs(file)?;
    let reserved = FREE_BYTES_MIN.min(disk.blocks() * disk.fragment_size() / FREE_DIVISOR);
    Ok((disk.blocks_available() * disk.fragment_size()).saturating_sub(reserved))
}

/// Divides the file among the owners of bodies.
#[derive(Default)]
struct Blocks {
    bytes_max: u64,
    used_bytes: u64,
    /// The offsets of the blocks that have been released.
    free: Vec<u64>,
    by_namespace: HashMap<Name, u64>,
    by_client: HashMap<IpAddr, u64>,
}

impl Blocks {
    /// Returns the offset of an unused block, or `None` if the owner's shares have no room.
    fn allocate(&mut self, owner: &Owner, spare_bytes: u64) -> Option<u64> {
        let usage = Usage {
            limit: self.bytes_max.min((self.used_bytes + spare_bytes) / 2),
            node: self.used_bytes,
            namespace: self.by_namespace.get(&owner.namespace).copied().unwrap_or(0),
            client: self.by_client.get(&owner.client).copied().unwrap_or(0),
        };
        if !usage.may_grow(BLOCK_BYTES) {
            return None;
        }
        let block = self.free.pop().unwrap_or(self.used_bytes);
        self.used_bytes += BLOCK_BYTES;
        self.by_namespace
            .insert(owner.namespace.clone(), usage.namespace + BLOCK_BYTES);
        self.by_client.insert(owner.client, usage.client + BLOCK_BYTES);
        Some(block)
    }

    fn release(&mut self, owner: &Owner, block: u64) {
        self.free.push(block);
        self.used_bytes -= BLOCK_BYTES;
        subtract_block(&mut self.by_namespace, &owner.namespace);
        subtract_block(&mut self.by_client, &owner.client);
    }
}

fn subtract_block<K: Eq + Hash>(balances: &mut HashMap<K, u64>, key: &K) {
    if let Some((key, bytes)) = balances.remove_entry(key).filter(|(_, bytes)| *bytes > BLOCK_BYTES) {
        balances.insert(key, bytes - BLOCK_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn owner(namespace: &str, client: u8) -> Owner {
        Owner {
            namespace: Name::new(namespace).expect("a valid name"),
            client: [192, 0, 2, client].into(),
        }
    }

    #[test]
    fn uploads_leave_disk_to_other_clients_and_namespaces() {
        let mut blocks = Blocks {
            bytes_max: 100 * BLOCK_BYTES,
            ..Blocks::default()
        };
        assert_eq!(blocks.allocate(&owner("shop", 0), 0), None, "the disk is full");
        let mut flood = |owner: Owner| std::iter::from_fn(|| blocks.allocate(&owner, 1 << 40)).count();
        let taken: Vec<usize> = (0..50).map(|client| flood(owner("shop", client))).collect();
        assert_eq!((taken[0], taken.iter().sum::<usize>()), (30, 75));
        assert_eq!(flood(owner("bank", 99)), 8);
    }

    #[test]
    fn interleaved_bodies_stay_apart_and_return_their_space() {
        let mut store = Store::open(&std::env::temp_dir(), &Limits::default()).expect("a file");
        for id in [1_u8, 2, 1, 2, 1] {
            store
                .append(id.into(), owner("shop", id), &vec![id; 200_001])
                .expect("room");
        }
        store.delete(1);
        store.append(3, owner("bank", 3), &[3; 5]).expect("room");
        for (id, length) in [(2_u8, 400_002), (3, 5)] {
            let read: Vec<u8> = std::iter::from_fn(|| store.read(id.into()).ok()).flatten().collect();
            assert!(read == vec![id; length], "body {id}");
            store.delete(id.into());
        }
        assert!(store.blocks.by_client.is_empty() && store.blocks.by_namespace.is_empty());
        assert!(store.file.metadata().expect("metadata").blocks() * 512 < READ_BYTES);
    }
}
