//! Keeps measurements as sums, by minute for a day and then by half hour.
//!
//! A row is a line of JSON. It is appended without a sync, so a power cut loses the newest rows, and a damaged line is skipped.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, Write};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};

use gantry_env::{WriteOptions, write_atomic};
use gantry_model::requests::RequestCounts;
use gantry_model::service_names::ServiceNames;
use gantry_model::{DurationMs, Timestamp};

use crate::{names_in, namespaces_in};

/// The two resolutions.
pub const MINUTE: DurationMs = DurationMs::secs(60);
/// See [`MINUTE`].
pub const HALF_HOUR: DurationMs = DurationMs::secs(1800);

/// The time that one file covers.
const PERIOD: DurationMs = DurationMs::secs(6 * 3600);

/// How long the minutes of a period are kept after its end.
const MINUTES_KEPT: DurationMs = DurationMs::secs(25 * 3600);

/// How long rows stay in memory while they cannot be written.
const PENDING_MAX: DurationMs = DurationMs::secs(3600);

/// For each interval and service, this many paths are kept by each of [`Ranking::ALL`].
const PATHS_KEPT: usize = 8;

/// The namespace of what belongs to the node. It is not a valid name.
pub const NODE: &str = "_node";

/// What the values of a row mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The number of samples that the node has taken.
    Samples,
    /// The sums of those samples for one revision.
    Resources,
    /// The [requests](RequestCounts::to_values) of one revision.
    Requests,
    /// Those of one path.
    Paths,
}

impl Kind {
    const ALL: [Self; 4] = [Self::Samples, Self::Resources, Self::Requests, Self::Paths];

    const fn name(self) -> &'static str {
        match self {
            Self::Samples => "samples",
            Self::Resources => "resources",
            Self::Requests => "requests",
            Self::Paths => "paths",
        }
    }
}

/// What a row has measured.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Series {
    /// The namespace.
    pub namespace: String,
    /// The name of a service or a frontend.
    pub name: String,
    /// 0 if it is unknown or does not apply.
    pub revision: u32,
    /// Empty except for [`Kind::Paths`].
    pub path: String,
}

impl Series {
    fn has_same_service(&self, other: &Self) -> bool {
        self.namespace == other.namespace && self.name == other.name
    }
}

/// Sums by series.
pub type Sums = BTreeMap<Series, Vec<u64>>;

/// The rows of one kind, by the start of their interval.
type Rows = BTreeMap<Timestamp, Sums>;

/// A row in a file: the start in seconds, the name, the revision, the path and the values.
type StoredRow = (u64, String, u32, String, Vec<u64>);

/// Selects rows.
#[derive(Debug, Clone)]
pub struct UsageScan {
    /// Their kind.
    pub kind: Kind,
    /// Empty selects all.
    pub namespace: String,
    /// The names of their series.
    pub names: ServiceNames,
    /// The starts of their intervals.
    pub times: Range<Timestamp>,
    /// Whether rows of half an hour will do, which are fewer and are kept for longer.
    pub is_coarse: bool,
}

/// The measurements of a node.
#[derive(Debug)]
pub struct UsageLog {
    root: PathBuf,
    /// The rows that are not written yet. It is never locked during I/O.
    pending: Mutex<BTreeMap<Kind, Rows>>,
    /// Locked exclusively while rows move from memory to files.
    files: RwLock<()>,
}

impl UsageLog {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self {
            root,
            pending: Mutex::default(),
            files: RwLock::default(),
        }
    }

    /// Adds values to the row of a minute. It does not block.
    pub fn add(&self, kind: Kind, at: Timestamp, series: Series, values: &[u64]) {
        let mut pending = self.pending();
        let sums = pending.entry(kind).or_default().entry(floor(at, MINUTE)).or_default();
        add_values(sums.entry(series).or_default(), values);
    }

    /// Bounds the rows in memory. Call it once a minute.
    pub fn trim(&self, now: Timestamp) {
        for (kind, rows) in self.pending().iter_mut() {
            rows.retain(|start, _| now.since(*start).max(start.since(now)) < PENDING_MAX);
            if *kind == Kind::Paths {
                rows.values_mut()
                    .for_each(|sums| keep_notable_paths(sums, PATHS_KEPT, Series::has_same_service));
            }
        }
    }

    /// Appends the rows in memory to their files, except those of the minute that contains `keeping`.
    ///
    /// # Errors
    /// Fails on an I/O error. The rows of that file are lost, and the others stay in memory.
    pub fn flush(&self, keeping: Option<Timestamp>) -> io::Result<()> {
        let _moving = self.files.write().unwrap_or_else(PoisonError::into_inner);
        let kept = keeping.map(|at| floor(at, MINUTE));
        for kind in Kind::ALL {
            while let Some((start, sums)) = self.take_minute(kind, kept) {
                let namespaces = BTreeSet::from_iter(sums.keys().map(|series| series.namespace.as_str()));
                for namespace in namespaces {
                    // A line that a power cut has torn must not damage the next.
                    let mut content = vec![b'\n'];
                    let own = sums.iter().filter(|(series, _)| series.namespace == namespace);
                    encode(start, own, &mut content)?;
                    let dir = self.dir(namespace);
                    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
                    let path = dir.join(file_name(kind, floor(start, PERIOD), "minutes"));
                    File::options()
                        .create(true)
                        .append(true)
                        .open(path)?
                        .write_all(&content)?;
                }
            }
        }
        Ok(())
    }

    /// Summarizes the periods that have ended, and deletes the minutes of old ones.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written.
    pub fn compact(&self, now: Timestamp) -> io::Result<()> {
        for namespace in names_in(&self.root) {
            let dir = self.dir(&namespace);
            let names = BTreeSet::from_iter(names_in(&dir));
            for (kind, start) in names
                .iter()
                .filter_map(|name| parse_name(name.strip_suffix(".minutes")?))
            {
                let minutes = dir.join(file_name(kind, start, "minutes"));
                let summary = file_name(kind, start, "summary");
                // The last minute is written after the end.
                let end = start.after(PERIOD + MINUTE + MINUTE);
                match (names.contains(&summary), end <= now) {
                    (false, true) => summarize(kind, &namespace, &minutes, &dir.join(summary))?,
                    // The clock was ahead, and the period goes on.
                    (true, false) => fs::remove_file(dir.join(summary))?,
                    (true, true) if end.after(MINUTES_KEPT) <= now => fs::remove_file(minutes)?,
                    (true, true) | (false, false) => {}
                }
            }
        }
        Ok(())
    }

    /// Calls `visit` with the start, the series and the values of each selected row. A series may have several rows with one start.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn scan(&self, scan: &UsageScan, mut visit: impl FnMut(Timestamp, &Series, &[u64])) -> io::Result<()> {
        let _listing = self.files.read().unwrap_or_else(PoisonError::into_inner);
        let mut visit = |start: Timestamp, series: &Series, values: &[u64]| {
            let is_within = scan.namespace.is_empty() || scan.namespace == series.namespace;
            if is_within && scan.times.contains(&start) && scan.names.includes(&series.name) {
                visit(start, series, values);
            }
        };
        for namespace in namespaces_in(&self.root, &scan.namespace) {
            let dir = self.dir(&namespace);
            for name in select_files(&names_in(&dir), scan) {
                read(&dir.join(name), &namespace, &scan.names, &mut visit)?;
            }
        }
        let pending = self.pending().get(&scan.kind).cloned().unwrap_or_default();
        for (start, sums) in &pending {
            sums.iter().for_each(|(series, values)| visit(*start, series, values));
        }
        Ok(())
    }

    fn take_minute(&self, kind: Kind, kept: Option<Timestamp>) -> Option<(Timestamp, Sums)> {
        let mut pending = self.pending();
        let rows = pending.get_mut(&kind)?;
        rows.extract_if(.., |start, _| Some(*start) != kept).next()
    }

    fn dir(&self, namespace: &str) -> PathBuf {
        self.root.join(namespace).join("usage")
    }

    fn pending(&self) -> MutexGuard<'_, BTreeMap<Kind, Rows>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds values to their sums.
pub fn add_values(sums: &mut Vec<u64>, values: &[u64]) {
    // Most buckets of latency are empty.
    let length = values.iter().rposition(|value| *value > 0).map_or(0, |index| index + 1);
    sums.resize(sums.len().max(length), 0);
    for (sum, value) in sums.iter_mut().zip(values) {
        *sum = sum.saturating_add(*value);
    }
}

/// What makes a path worth keeping.
#[derive(Clone, Copy)]
enum Ranking {
    TotalTime,
    MeanTime,
    Errors,
}

impl Ranking {
    const ALL: [Self; 3] = [Self::TotalTime, Self::MeanTime, Self::Errors];

    fn score(self, values: &[u64]) -> u64 {
        let counts = RequestCounts::from_values(values);
        match self {
            // A request takes at least a microsecond, although the sum is rounded.
            Self::TotalTime => counts.total_us.max(counts.requests),
            Self::MeanTime => counts.mean_us(),
            Self::Errors => counts.server_errors,
        }
    }
}

/// Keeps the `count` paths that took the most time, that are the slowest, and that failed most often, of each run of neighbors that `compete`.
pub fn keep_notable_paths(sums: &mut Sums, count: usize, compete: fn(&Series, &Series) -> bool) {
    let mut kept = BTreeSet::new();
    let mut rows = Vec::from_iter(sums.iter());
    for group in rows.chunk_by_mut(|(first, _), (second, _)| compete(first, second)) {
        for ranking in Ranking::ALL {
            group.sort_by_cached_key(|(_, values)| Reverse(ranking.score(values)));
            let notable = group.iter().take(count).filter(|(_, values)| ranking.score(values) > 0);
            kept.extend(notable.map(|(series, _)| Series::clone(series)));
        }
    }
    sums.retain(|series, _| kept.contains(series));
}

const fn floor(at: Timestamp, DurationMs(step): DurationMs) -> Timestamp {
    Timestamp(at.0 / step * step)
}

fn file_name(kind: Kind, start: Timestamp, extension: &str) -> String {
    format!("{}-{}.{extension}", kind.name(), start.0 / 1000)
}

/// Returns the kind and the start of a file, from its name without the extension.
fn parse_name(stem: &str) -> Option<(Kind, Timestamp)> {
    let (kind, seconds) = stem.split_once('-')?;
    let kind = Kind::ALL.into_iter().find(|known| known.name() == kind)?;
    Some((kind, Timestamp(seconds.parse::<u64>().ok()?.checked_mul(1000)?)))
}

/// Returns the end of the period that a file covers.
pub(crate) fn end_of_file(name: &str) -> Option<Timestamp> {
    let (_, start) = parse_name(name.strip_suffix(".minutes").or(name.strip_suffix(".summary"))?)?;
    Some(start.after(PERIOD))
}

/// Returns one file for each period of a scan.
fn select_files<'a>(names: &'a [String], scan: &UsageScan) -> Vec<&'a String> {
    let mut selected = BTreeMap::new();
    for name in names {
        let Some((stem, extension)) = name.split_once('.') else {
            continue;
        };
        let Some((kind, start)) = parse_name(stem) else {
            continue;
        };
        if kind != scan.kind || start >= scan.times.end || start.after(PERIOD) <= scan.times.start {
            continue;
        }
        match extension {
            "summary" if scan.is_coarse => drop(selected.insert(start, name)),
            "minutes" => drop(selected.entry(start).or_insert(name)),
            _ => {}
        }
    }
    selected.into_values().collect()
}

fn encode<'a>(
    start: Timestamp,
    rows: impl Iterator<Item = (&'a Series, &'a Vec<u64>)>,
    content: &mut Vec<u8>,
) -> io::Result<()> {
    for (series, values) in rows {
        serde_json::to_writer(
            &mut *content,
            &(start.0 / 1000, &series.name, series.revision, &series.path, values),
        )?;
        content.push(b'\n');
    }
    Ok(())
}

/// Visits the rows of a file that have the selected names. A file that has just been deleted has none.
fn read(
    path: &Path,
    namespace: &str,
    names: &ServiceNames,
    visit: &mut impl FnMut(Timestamp, &Series, &[u64]),
) -> io::Result<()> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => BufReader::new(file?),
    };
    let mut series = Series {
        namespace: namespace.to_string(),
        ..Series::default()
    };
    let mut line = Vec::new();
    while file.read_until(b'\n', &mut line)? > 0 {
        // The name is the first string. Looking at it spares the parsing of the other services' rows.
        let name = line
            .split(|byte| *byte == b'"')
            .nth(1)
            .and_then(|name| str::from_utf8(name).ok());
        if name.is_some_and(|name| names.includes(name))
            && let Ok((seconds, name, revision, path, values)) = serde_json::from_slice::<StoredRow>(&line)
        {
            series.name = name;
            series.revision = revision;
            series.path = path;
            visit(Timestamp(seconds.saturating_mul(1000)), &series, &values);
        }
        line.clear();
    }
    Ok(())
}

fn summarize(kind: Kind, namespace: &str, minutes: &Path, summary: &Path) -> io::Result<()> {
    let mut rows = Rows::new();
    read(
        minutes,
        namespace,
        &ServiceNames::default(),
        &mut |start, series, values| {
            let sums = rows.entry(floor(start, HALF_HOUR)).or_default();
            add_values(sums.entry(series.clone()).or_default(), values);
        },
    )?;
    let mut content = Vec::new();
    for (start, mut sums) in rows {
        if kind == Kind::Paths {
            keep_notable_paths(&mut sums, PATHS_KEPT, Series::has_same_service);
        }
        encode(start, sums.iter(), &mut content)?;
    }
    write_atomic(summary, &content, WriteOptions::PRIVATE)
}
