//! Finds the files of the selected logs, and merges their lines by time or deletes them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, PoisonError, Weak};

use gantry_env::{Env, System};
use gantry_model::{DurationMs, ReplicaId};

use crate::archive::{CLAIMED, CURRENT, Hold, oldest_age, rotated};
use crate::chunk::{Blocks, Chunk, Content, Decoder, Line};
use crate::filter::LineFilter;
use crate::source::{LogDirectory, LogSource, SegmentName};
use crate::{History, names_in, namespaces_in};

/// The time after which [`Search::next_batch`] returns, so that its caller notices a client that has left. A pattern may be slow.
const BATCH_TIME: DurationMs = DurationMs(50);

/// The uncompressed files of one namespace that all searches together keep open, so that they cannot use up the agent's descriptors.
const OPEN_FILES_MAX: usize = 2000;

/// The lines and the text after which it returns. They stay in memory while a client does not read.
const BATCH_LINES: usize = 256;
const BATCH_BYTES: usize = 64 << 10;

/// Selects the logs of containers.
pub trait Selector {
    /// Returns the namespace, or an empty string for all.
    fn namespace(&self) -> &str;

    /// Returns whether any log of a service in that namespace may be selected.
    fn may_include(&self, service: &str) -> bool;

    /// Returns whether a log of such a service is selected.
    fn includes(&self, source: &LogSource) -> bool;
}

/// Selects lines of those logs.
#[derive(Debug, Clone)]
pub struct LogQuery {
    /// Nanoseconds since the epoch.
    pub times_ns: RangeInclusive<u64>,
    /// Only this many of the latest lines. Each takes 8 bytes of memory.
    pub tail: Option<usize>,
    /// The conditions on the text.
    pub filter: LineFilter,
}

/// Distinguishes the replicas of a namespace from those of a deleted one with the same name. The default accepts all.
#[derive(Debug, Clone, Default)]
pub struct NamespaceStart {
    /// A replica whose log begins earlier is left out, with its later lines too: a partitioned node may have kept it running.
    pub since_ns: u64,
    /// The replicas that the node is assigned to run. They are accepted whatever its clock has been.
    pub running: BTreeSet<ReplicaId>,
}

impl NamespaceStart {
    /// Removes the chunks of the predecessor's replicas from all that those replicas have.
    fn exclude_earlier(&self, chunks: &mut Vec<Chunk>) {
        // A file that is empty or begins with damage has the start 0, which proves nothing about its replica.
        let early = chunks
            .iter()
            .filter(|chunk| (1..self.since_ns).contains(chunk.times_ns.start()));
        let earlier = BTreeSet::from_iter(early.map(|chunk| chunk.source.replica));
        chunks.retain(|chunk| {
            let replica = &chunk.source.replica;
            self.running.contains(replica) || (!earlier.contains(replica) && *chunk.times_ns.start() >= self.since_ns)
        });
    }
}

/// A result of a search.
#[derive(Debug)]
pub enum Found {
    /// A selected line.
    Line(Arc<LogSource>, Line),
    /// The rest of one file of this log is unreadable.
    Damage(Arc<LogSource>, io::Error),
}

impl History {
    /// Starts a search in the segments and in `directories`, which are all that the node has.
    ///
    /// # Errors
    /// Fails if a file cannot be opened, or the searches in its namespace have too many open.
    pub fn search(
        &self,
        selector: &dyn Selector,
        directories: &[LogDirectory],
        start: &NamespaceStart,
        query: LogQuery,
    ) -> io::Result<Search> {
        let _listing = self.lock();
        let mut chunks = Vec::new();
        for log in directories.iter().filter(|log| is_selected(selector, &log.source)) {
            let mut open_files = self.open_files.lock().unwrap_or_else(PoisonError::into_inner);
            chunks.extend(plain_chunks(
                log,
                open_files.entry(log.source.namespace.clone()).or_default(),
            )?);
        }
        chunks.extend(self.segments(selector));
        start.exclude_earlier(&mut chunks);
        Search::new(chunks, query)
    }

    /// Calls `open` with the path of a container's current log, and returns its result with a search in what has left that directory.
    /// Together they have each line once.
    ///
    /// # Errors
    /// Fails if `open` does.
    pub fn with_earlier_lines<T>(
        &self,
        log: &LogDirectory,
        open: impl FnOnce(&Path) -> io::Result<(T, LogQuery)>,
    ) -> io::Result<(T, Search, Hold)> {
        let hold = self.hold(&log.path);
        // A long tail reads the files from their ends, which must not delay the other logs.
        let opening = hold.opening.read().unwrap_or_else(PoisonError::into_inner);
        // A file that is being claimed right now has left before `open` looks for it.
        drop(self.lock());
        let (opened, query) = open(&log.path.join(CURRENT))?;
        let mut chunks = Vec::new();
        if query.tail != Some(0) {
            let _listing = self.lock();
            chunks = self.segments(&log.source);
            chunks.extend(open_if_present(&Arc::new(log.source.clone()), &log.path.join(CLAIMED))?);
        }
        drop(opening);
        Ok((opened, Search::new(chunks, query)?, hold))
    }

    fn hold(&self, dir: &Path) -> Hold {
        let mut holds = self.lock();
        holds.retain(|_, hold| Weak::strong_count(hold) > 0);
        let opening = holds.get(dir).and_then(Weak::upgrade).unwrap_or_default();
        holds.insert(dir.to_path_buf(), Arc::downgrade(&opening));
        Hold { opening }
    }

    /// Deletes the selected logs, and returns their size in bytes. Containers that run continue in an empty file.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted.
    pub fn purge(&self, selector: &dyn Selector, directories: &[LogDirectory]) -> io::Result<u64> {
        let _listing = self.lock();
        let mut bytes = 0;
        for log in directories.iter().filter(|log| is_selected(selector, &log.source)) {
            bytes += clear(&log.path.join(CURRENT), |path| {
                File::options().write(true).open(path)?.set_len(0)
            })?;
            // Rotation can hide a file from one listing.
            for name in [names_in(&log.path), names_in(&log.path)].concat() {
                if name != CURRENT {
                    bytes += clear(&log.path.join(name), |path| fs::remove_file(path))?;
                }
            }
        }
        for chunk in self.segments(selector) {
            if let Content::Segment(path) = &chunk.content {
                bytes += clear(path, |path| fs::remove_file(path))?;
            }
        }
        Ok(bytes)
    }

    /// Lists the selected segments, without opening any.
    fn segments(&self, selector: &dyn Selector) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        let mut sources: BTreeMap<(ReplicaId, String), Arc<LogSource>> = BTreeMap::new();
        for namespace in namespaces_in(&self.root, selector.namespace()) {
            let logs = self.root.join(&namespace).join("logs");
            for service in names_in(&logs).iter().filter(|service| selector.may_include(service)) {
                let dir = logs.join(service);
                for name in names_in(&dir) {
                    let Some(segment) = SegmentName::parse(&namespace, service, &name) else {
                        continue;
                    };
                    if selector.includes(&segment.source) {
                        let key = (segment.source.replica, segment.source.container.clone());
                        chunks.push(Chunk {
                            source: Arc::clone(sources.entry(key).or_insert_with(|| Arc::new(segment.source))),
                            times_ns: segment.times_ns,
                            content: Content::Segment(dir.join(name)),
                        });
                    }
                }
            }
        }
        chunks
    }
}

/// A container selects its own log.
impl Selector for LogSource {
    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn may_include(&self, service: &str) -> bool {
        service == self.service
    }

    fn includes(&self, source: &LogSource) -> bool {
        source.replica == self.replica && source.container == self.container
    }
}

fn is_selected(selector: &dyn Selector, source: &LogSource) -> bool {
    let namespace = selector.namespace();
    (namespace.is_empty() || namespace == source.namespace)
        && selector.may_include(&source.service)
        && selector.includes(source)
}

fn overlap(first: &RangeInclusive<u64>, second: &RangeInclusive<u64>) -> bool {
    first.start() <= second.end() && second.start() <= first.end()
}

/// Empties or deletes a file, and returns the size that it had; 0 if it is missing.
fn clear(path: &Path, how: fn(&Path) -> io::Result<()>) -> io::Result<u64> {
    match fs::metadata(path).and_then(|metadata| how(path).map(|()| metadata.len())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        cleared => cleared,
    }
}

/// Opens the files in a container's directory. Rotation only raises the age of a file, so in this order none is missed.
fn plain_chunks(log: &LogDirectory, open_files: &mut Vec<Weak<File>>) -> io::Result<Vec<Chunk>> {
    /// Rotations that may happen meanwhile.
    const SPARE_AGES: u32 = 2;
    let source = Arc::new(log.source.clone());
    let oldest = oldest_age(&names_in(&log.path)).unwrap_or(0);
    let paths = (0..=oldest.saturating_add(SPARE_AGES)).map(|age| rotated(&log.path, age));
    let mut chunks = Vec::new();
    open_files.retain(|file| file.strong_count() > 0);
    for path in paths.chain([log.path.join(CLAIMED)]) {
        let Some(chunk) = open_if_present(&source, &path)? else {
            continue;
        };
        if open_files.len() >= OPEN_FILES_MAX {
            return Err(io::Error::other(format!(
                "searches have {OPEN_FILES_MAX} files of namespace {} open; end another one, or lower max-file",
                source.namespace
            )));
        }
        if let Content::Plain { file, .. } = &chunk.content {
            open_files.push(Arc::downgrade(file));
        }
        chunks.push(chunk);
    }
    Ok(chunks)
}

fn open_if_present(source: &Arc<LogSource>, path: &Path) -> io::Result<Option<Chunk>> {
    match Chunk::plain(Arc::clone(source), path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// Returns the selected lines in order of time. It holds one block's lines for each file that overlaps the current time.
pub struct Search {
    query: LogQuery,
    decoder: Decoder,
    /// The files that are not open yet, the latest first.
    waiting: Vec<Chunk>,
    /// By the time before which they have no further line, and a unique number.
    open: BTreeMap<(u64, usize), Cursor>,
    /// Set until the start of the tail is known.
    tail: Option<Tail>,
}

struct Cursor {
    source: Arc<LogSource>,
    blocks: Blocks,
    lines: VecDeque<Line>,
}

/// The first pass of a search for the latest lines, which only finds the time of the first.
struct Tail {
    lines: usize,
    /// In order of their ends.
    unread: Vec<Chunk>,
    /// The file that is being read.
    current: Option<Blocks>,
    latest_ns: BinaryHeap<Reverse<u64>>,
}

impl Tail {
    /// Returns the time of the first line, once there are enough.
    fn start_ns(&self) -> Option<u64> {
        let Reverse(earliest) = self.latest_ns.peek()?;
        (self.latest_ns.len() >= self.lines).then_some(*earliest)
    }
}

impl Search {
    fn new(mut chunks: Vec<Chunk>, query: LogQuery) -> io::Result<Self> {
        chunks.retain(|chunk| overlap(&chunk.times_ns, &query.times_ns) && query.tail != Some(0));
        // A file that was renamed during the listing is in it twice.
        chunks.sort_by_key(|chunk| Reverse((*chunk.times_ns.start(), chunk.source.replica)));
        chunks.dedup_by(|later, kept| {
            later.times_ns.start() == kept.times_ns.start() && *kept.times_ns.start() > 0 && later.source == kept.source
        });
        let tail = query.tail.map(|lines| {
            let mut unread = chunks.clone();
            unread.sort_by_key(|chunk| *chunk.times_ns.end());
            Tail {
                lines,
                unread,
                current: None,
                latest_ns: BinaryHeap::new(),
            }
        });
        Ok(Self {
            query,
            decoder: Decoder::new()?,
            waiting: chunks,
            open: BTreeMap::new(),
            tail,
        })
    }

    /// Returns the next results after a bounded amount of work, or `None` at the end. There may be none yet.
    pub fn next_batch(&mut self) -> Option<Vec<Found>> {
        let mut batch = Vec::new();
        if let Some(tail) = self.tail.take() {
            self.continue_tail(tail);
            return Some(batch);
        }
        let start = System.monotonic();
        let mut bytes = 0;
        while batch.len() < BATCH_LINES && bytes < BATCH_BYTES {
            self.open_due();
            let Some(((mut next_ns, number), mut cursor)) = self.open.pop_first() else {
                return (!batch.is_empty()).then_some(batch);
            };
            if let Some(line) = cursor.lines.pop_front() {
                bytes += line.text.len();
                batch.push(Found::Line(Arc::clone(&cursor.source), line));
            } else {
                match self.read_block(&mut cursor.blocks) {
                    Ok(Some(lines)) => cursor.lines = lines.into(),
                    Ok(None) => continue,
                    Err(error) => {
                        batch.push(Found::Damage(cursor.source, error));
                        continue;
                    }
                }
            }
            next_ns = cursor.lines.front().map_or(next_ns, |line| line.at_ns);
            let is_between_blocks = cursor.lines.is_empty();
            self.open.insert((next_ns, number), cursor);
            if is_between_blocks && System.monotonic() - start >= BATCH_TIME {
                break;
            }
        }
        Some(batch)
    }

    /// Opens the next file if it may have the next line.
    fn open_due(&mut self) {
        let next_ns = self.open.first_key_value().map_or(u64::MAX, |((at_ns, _), _)| *at_ns);
        if let Some(chunk) = self.waiting.pop_if(|chunk| *chunk.times_ns.start() <= next_ns) {
            let key = (*chunk.times_ns.start(), usize::MAX - self.waiting.len());
            let cursor = Cursor {
                blocks: Blocks::of(&chunk),
                source: chunk.source,
                lines: VecDeque::new(),
            };
            self.open.insert(key, cursor);
        }
    }

    /// Returns the selected lines of the next block, or `None` at the end of the file.
    fn read_block(&mut self, blocks: &mut Blocks) -> io::Result<Option<Vec<Line>>> {
        let Some(block) = self.decoder.next(blocks)? else {
            return Ok(None);
        };
        let LogQuery { times_ns, filter, .. } = &self.query;
        let mut lines = Vec::new();
        filter.scan(block, |record| {
            if let Some(mut line) = record.to_line().filter(|line| times_ns.contains(&line.at_ns)) {
                // The next part may not be selected.
                line.is_partial &= filter.is_empty();
                lines.push(line);
            }
        })?;
        Ok(Some(lines))
    }

    /// Reads one more block for the tail, or narrows the search to the tail if no other file can have a part of it.
    fn continue_tail(&mut self, mut tail: Tail) {
        let start_ns = tail.start_ns().unwrap_or(*self.query.times_ns.start());
        let next_file = || {
            Some(Blocks::of(
                &tail.unread.pop_if(|chunk| *chunk.times_ns.end() >= start_ns)?,
            ))
        };
        let Some(mut blocks) = tail.current.take().or_else(next_file) else {
            self.query.times_ns = start_ns..=*self.query.times_ns.end();
            return self.waiting.retain(|chunk| *chunk.times_ns.end() >= start_ns);
        };
        // The second pass reports damage.
        if let Ok(Some(lines)) = self.read_block(&mut blocks) {
            tail.current = Some(blocks);
            for line in lines {
                tail.latest_ns.push(Reverse(line.at_ns));
                if tail.latest_ns.len() > tail.lines {
                    tail.latest_ns.pop();
                }
            }
        }
        self.tail = Some(tail);
    }
}
