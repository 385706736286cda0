//! Receives one blob from other nodes.
//!
//! The blob is written in order, so that it can be unpacked and passed on as it arrives. A source that fails or is slow is replaced at
//! the current offset. Wrong bytes show only in the digest at the end. The download then asks another node for the digests of the blob's
//! pieces, and fetches only those that differ.
//!
//! **Invariant:** only the blob's own digest is trusted. The digests of pieces merely choose what to fetch.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use gantry_env::{Env, System};
use gantry_image_spec::digest_of;
use gantry_image_store::{Descriptor, ImageError, IncomingBlob, Store};
use gantry_model::{ApiError, ByteSize, DurationMs, ErrorCode};
use gantry_proto::api::Chunk;
use gantry_proto::internal::GetBlobRequest;
use gantry_rpc::status;
use tokio::sync::mpsc;
use tonic::Streaming;

use super::peers::{Origin, Peers, Source};
use super::ranking::{Ranking, Sample};
use crate::host::{ChunkReader, blocking};
use crate::limits::{
    BLOB_PIECE_BYTES, BLOB_SMALL_BYTES, BLOB_TIMEOUT, FETCH_PAUSE, FETCH_ROUNDS_MAX, blob_pass_timeout,
};

/// Maximum number of blob chunks buffered before they are written to disk.
const CHUNK_QUEUE_CAPACITY: usize = 8;

/// The time spent waiting for a source over which its rate is measured.
const SAMPLE_TIME: DurationMs = DurationMs::secs(5);

/// How often a blob with a wrong digest is repaired, each time with other sources first.
const REPAIRS_MAX: usize = 3;

type Chunks = mpsc::Sender<io::Result<Bytes>>;

/// The state of one download.
pub(super) struct Download {
    pub(super) store: Arc<Store>,
    pub(super) peers: Peers,
    pub(super) blob: Descriptor,
    pub(super) origin: Origin,
    /// The offset up to which the blob has been handed to the store.
    pub(super) position: Arc<AtomicU64>,
    /// Each download of this node holds one reference, and their registry one more.
    pub(super) link: Arc<()>,
    /// The number of the current repair, or 0.
    pub(super) repairs: usize,
    /// The node with whose pieces the current repair has compared its own.
    pub(super) reference: Option<Source>,
}

/// A rejected copy of the blob.
struct Rejected {
    file: Arc<File>,
    /// For each piece, whether it equals that of another node.
    intact: Vec<bool>,
}

/// Why a download has stopped reading a source that has not failed.
enum Stop {
    Done,
    Slow,
}

impl Download {
    /// Stores the blob. The readers of `incoming` follow the first attempt.
    pub(super) async fn run(mut self, mut incoming: Arc<IncomingBlob>) -> Result<(), ApiError> {
        let mut written = self.attempt(&incoming, None).await?;
        while self.repairs < REPAIRS_MAX {
            let Err(error @ (ImageError::DigestMismatch { .. } | ImageError::TooLarge { .. })) = &written else {
                break;
            };
            tracing::warn!(%error, "repairing a blob that arrived damaged");
            self.repairs += 1;
            self.reference = None;
            let rejected = match incoming.file().filter(|_| self.is_large()) {
                Some(file) => Some(self.compare(file).await?),
                None => None,
            };
            incoming = Arc::default();
            written = self.attempt(&incoming, rejected).await?;
        }
        Ok(written?)
    }

    /// Returns the error of the sources, or else the verdict of the store.
    async fn attempt(
        &self,
        incoming: &Arc<IncomingBlob>,
        rejected: Option<Rejected>,
    ) -> Result<Result<(), ImageError>, ApiError> {
        let partial = self.store.partial_len(self.blob.digest);
        let resumes = rejected.is_none() && partial <= self.size();
        let offset = if resumes { partial } else { 0 };
        self.position.store(offset, Ordering::Relaxed);
        let (chunks, received) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
        let store = Arc::clone(&self.store);
        let blob = self.blob.clone();
        let incoming = Arc::clone(incoming);
        let writing = blocking(move || store.receive_blob(&blob, offset, ChunkReader::new(received), &incoming));
        let (fed, written) = tokio::join!(self.feed(chunks, rejected), writing);
        fed.map(|()| written)
    }

    async fn feed(&self, chunks: Chunks, rejected: Option<Rejected>) -> Result<(), ApiError> {
        let fed = match rejected {
            Some(rejected) => self.repair(&rejected, &chunks).await,
            None => self.fetch_until(self.size(), &chunks).await,
        };
        if let Err(error) = &fed {
            // The partial data is kept, but the store must know that it is incomplete.
            let _ = chunks.send(Err(io::Error::other(error.to_string()))).await;
        }
        fed
    }

    /// Compares a rejected copy with the blob of the first node that has it intact.
    async fn compare(&mut self, file: Arc<File>) -> Result<Rejected, ApiError> {
        let origin = self.locate().await?;
        let mut last = self.unavailable();
        for source in &origin.sources {
            let mut client = self.peers.client(source);
            let call = client.hash_blob(self.request(&origin.grant));
            match source.response(blob_pass_timeout(self.size()), call).await {
                Ok(reply) => {
                    self.reference = Some(source.clone());
                    let size = self.size();
                    return Ok(blocking(move || Rejected::new(file, size, &reply.pieces)).await);
                }
                Err(error) => last = error,
            }
        }
        Err(as_remote(last))
    }

    /// Hands the store the intact pieces of a rejected copy, and fetches the others.
    async fn repair(&self, rejected: &Rejected, chunks: &Chunks) -> Result<(), ApiError> {
        let size = self.size();
        let offsets = (0..size).step_by(BLOB_PIECE_BYTES);
        for (offset, is_intact) in offsets.zip(&rejected.intact) {
            if !is_intact {
                continue;
            }
            self.fetch_until(offset, chunks).await?;
            let file = Arc::clone(&rejected.file);
            if let Ok(piece) = blocking(move || read_piece(&file, offset, size)).await {
                self.deliver(piece.into(), chunks).await;
            }
        }
        self.fetch_until(size, chunks).await
    }

    /// Fetches from the current position up to `end`. If a source is at its upload limit and no other serves, waits for one to free up
    /// or for a new holder.
    async fn fetch_until(&self, end: u64, chunks: &Chunks) -> Result<(), ApiError> {
        let mut last = self.unavailable();
        for _ in 0..FETCH_ROUNDS_MAX {
            let start = self.position();
            if start >= end || chunks.is_closed() {
                return Ok(());
            }
            let origin = self.locate().await?;
            let mut ranking = Ranking::new(origin.sources);
            let mut is_any_busy = false;
            while ranking.current().is_some() {
                match self.read_source(&mut ranking, &origin.grant, end, chunks).await {
                    Ok(Stop::Done) => return Ok(()),
                    Ok(Stop::Slow) => tracing::info!(blob = %self.blob.digest, "replacing a slow source"),
                    Err(error) => {
                        tracing::debug!(%error, blob = %self.blob.digest, "failed to fetch content from a node");
                        is_any_busy |= error.code == ErrorCode::Exhausted;
                        last = error;
                        ranking.remove_current();
                    }
                }
            }
            // After progress, the list is old enough for the servers to know other holders.
            if !is_any_busy && self.position() == start {
                break;
            }
            let pause = FETCH_PAUSE.0 + System.random_below(FETCH_PAUSE.0);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        Err(as_remote(last))
    }

    async fn locate(&self) -> Result<Origin, ApiError> {
        // The nodes before this one in the chain have received the same wrong bytes.
        let joins_chain = self.is_large() && self.repairs == 0;
        let receiving = joins_chain.then_some(self.blob.digest);
        let mut origin = self.peers.complete(&self.origin, receiving).await?;
        // It is unknown which source was wrong, so each repair begins with another.
        let first = self.repairs.checked_rem(origin.sources.len()).unwrap_or(0);
        origin.sources.rotate_left(first);
        origin
            .sources
            .sort_by_key(|source| Some(source) != self.reference.as_ref());
        Ok(origin)
    }

    /// Reads the current source of the ranking.
    async fn read_source(
        &self,
        ranking: &mut Ranking<Source>,
        grant: &str,
        end: u64,
        chunks: &Chunks,
    ) -> Result<Stop, ApiError> {
        let source = ranking.current().cloned().ok_or_else(|| self.unavailable())?;
        let request = GetBlobRequest {
            offset: self.position(),
            length: end - self.position(),
            ..self.request(grant)
        };
        let mut client = self.peers.client(&source);
        let mut stream = source.response(BLOB_TIMEOUT, client.get_blob(request)).await?;
        let mut silent_ms = 0;
        while let Some(bytes) = self.read_sample(&mut stream, &source, end, chunks).await? {
            silent_ms = if bytes == 0 { silent_ms + SAMPLE_TIME.0 } else { 0 };
            if silent_ms >= BLOB_TIMEOUT.0 {
                return Err(stopped(&source));
            }
            let sample = Sample {
                bytes_per_second: bytes * 1000 / SAMPLE_TIME.0,
                bytes_left: end - self.position(),
                downloads: Arc::strong_count(&self.link) as u64 - 1,
            };
            if ranking.replace_if_slow(sample) {
                return Ok(Stop::Slow);
            }
        }
        Ok(Stop::Done)
    }

    /// Reads until it has waited [`SAMPLE_TIME`] for the source; waiting for the disk does not count. Returns the bytes read, or `None` if
    /// no more are needed.
    async fn read_sample(
        &self,
        stream: &mut Streaming<Chunk>,
        source: &Source,
        end: u64,
        chunks: &Chunks,
    ) -> Result<Option<u64>, ApiError> {
        let start = self.position();
        let mut time_left = SAMPLE_TIME.to_std();
        // If the store has stopped reading, it reports its own error.
        while self.position() < end && !chunks.is_closed() {
            let waiting_since = System.monotonic_us();
            let Ok(message) = tokio::time::timeout(time_left, stream.message()).await else {
                return Ok(Some(self.position() - start));
            };
            time_left = time_left.saturating_sub(Duration::from_micros(System.monotonic_us() - waiting_since));
            match message.map_err(|status| status::to_error(&status, &source.object()))? {
                None if self.blob.size.is_none() => break,
                // With empty chunks, a node could hold the transfer for good.
                Some(Chunk { mut data }) if !data.is_empty() => {
                    data.truncate(usize::try_from(end - self.position()).unwrap_or(usize::MAX));
                    self.deliver(data, chunks).await;
                }
                None | Some(_) => return Err(stopped(source)),
            }
        }
        Ok(None)
    }

    async fn deliver(&self, data: Bytes, chunks: &Chunks) {
        self.position.fetch_add(data.len() as u64, Ordering::Relaxed);
        // The callers notice a closed channel.
        let _ = chunks.send(Ok(data)).await;
    }

    fn request(&self, grant: &str) -> GetBlobRequest {
        GetBlobRequest {
            digest: self.blob.digest.to_string(),
            grant: grant.to_string(),
            delta_of: self.origin.delta_of.map(|blob| blob.to_string()).unwrap_or_default(),
            ..GetBlobRequest::default()
        }
    }

    fn position(&self) -> u64 {
        self.position.load(Ordering::Relaxed)
    }

    /// The size of a manifest is not known in advance, and the store limits it.
    fn size(&self) -> u64 {
        self.blob.size.unwrap_or(u64::MAX)
    }

    fn is_large(&self) -> bool {
        self.blob.size > Some(BLOB_SMALL_BYTES)
    }

    fn unavailable(&self) -> ApiError {
        let object = format!("content {}", self.origin.wanted);
        ApiError::not_found(object, "is not available on any running node")
            .hint("add the image again with `gantry image pull`, `load` or `import`")
    }
}

impl Rejected {
    fn new(file: Arc<File>, size: u64, digests: &[String]) -> Self {
        let mut intact = Vec::new();
        for (offset, digest) in (0..size).step_by(BLOB_PIECE_BYTES).zip(digests) {
            intact.push(read_piece(&file, offset, size).is_ok_and(|piece| digest_of(&piece).hex() == *digest));
        }
        // The copy is known to be wrong, so a node that confirms all of it is lying.
        if !intact.contains(&false) {
            intact.clear();
        }
        Self { file, intact }
    }
}

fn read_piece(file: &File, offset: u64, size: u64) -> io::Result<Vec<u8>> {
    let mut piece = vec![0; (size - offset).min(BLOB_PIECE_BYTES as u64) as usize];
    file.read_exact_at(&mut piece, offset)?;
    Ok(piece)
}

fn stopped(source: &Source) -> ApiError {
    ApiError::new(ErrorCode::Timeout, source.object(), "stopped sending")
}

/// To callers, `Exhausted` means that this node's disk is full, and that no other source would help.
fn as_remote(mut error: ApiError) -> ApiError {
    if error.code == ErrorCode::Exhausted {
        error.code = ErrorCode::Unavailable;
    }
    error
}

/// Fails early if the missing blobs do not fit, instead of filling the disk for everything else.
pub(super) fn check_disk_space(store: &Store, blobs: &[Descriptor]) -> Result<(), ApiError> {
    let mut needed: u64 = 0;
    for blob in blobs.iter().filter(|blob| store.blob_size(blob.digest).is_none()) {
        needed = needed.saturating_add(blob.size.unwrap_or(0).saturating_sub(store.partial_len(blob.digest)));
    }
    let disk = store.disk_usage()?;
    let free = ByteSize(disk.total.0.saturating_sub(disk.used.0));
    if needed <= free.0 {
        return Ok(());
    }
    let reason = format!("not enough disk space: {} required, {free} available", ByteSize(needed));
    Err(ApiError::exhausted("image store", reason)
        .hint("free up disk space on the node, for example with `gantry image prune -a`"))
}
