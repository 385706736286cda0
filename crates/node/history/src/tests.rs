//! Tests of the history as a whole, on real files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use gantry_model::service_names::ServiceNames;
use gantry_model::{ByteSize, DurationMs, ReplicaId, Timestamp};
use tempfile::TempDir;

use crate::usage::{Kind, Series, UsageScan};
use crate::*;

/// 2020-01-01, so that the times of files are later than those of their lines.
const EPOCH_S: u64 = 1_577_836_800;

struct Node {
    dir: TempDir,
    history: History,
    logs: Vec<LogDirectory>,
}

struct Namespace(&'static str);

impl Selector for Namespace {
    fn namespace(&self) -> &str {
        self.0
    }

    fn may_include(&self, _: &str) -> bool {
        true
    }

    fn includes(&self, _: &LogSource) -> bool {
        true
    }
}

const fn ns(second: u64) -> u64 {
    (EPOCH_S + second) * 1_000_000_000
}

fn everything() -> LogQuery {
    LogQuery {
        times_ns: 0..=u64::MAX,
        tail: None,
        filter: LineFilter::default(),
    }
}

fn record(second: u64, text: &str) -> String {
    let time = jiff::Timestamp::from_nanosecond(ns(second).into()).unwrap();
    format!("{time:.9} stdout F {text}\n")
}

fn texts(mut search: Search) -> Vec<String> {
    let text = |found| match found {
        Found::Line(_, line) => String::from_utf8(line.text).unwrap(),
        Found::Damage(..) => "damage".to_string(),
    };
    std::iter::from_fn(|| search.next_batch()).flatten().map(text).collect()
}

fn append(path: &Path, content: &[u8]) {
    let mut file = File::options().create(true).append(true).open(path).unwrap();
    file.write_all(content).unwrap();
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let history = History::new(dir.path().join("history"));
        let logs = Vec::new();
        Self { dir, history, logs }
    }

    fn start(&mut self, namespace: &str) -> LogDirectory {
        let replica = ReplicaId(self.logs.len() as u64 + 1);
        let log = LogDirectory {
            source: LogSource {
                namespace: namespace.to_string(),
                service: "web".to_string(),
                slot: "1".to_string(),
                replica,
                revision: 3,
                container: "main".to_string(),
                is_main: true,
            },
            path: self.dir.path().join(replica.to_string()),
            is_removed: false,
        };
        fs::create_dir(&log.path).unwrap();
        self.logs.push(log.clone());
        log
    }

    /// Writes lines that have their seconds as their text into a file of a log.
    fn write(log: &LogDirectory, suffix: &str, seconds: impl IntoIterator<Item = u64>) {
        let content = String::from_iter(seconds.into_iter().map(|second| record(second, &second.to_string())));
        append(&log.path.join(format!("container.log{suffix}")), content.as_bytes());
    }

    fn search(&self, namespace: &'static str, query: LogQuery) -> Vec<String> {
        texts(self.open(namespace, &NamespaceStart::default(), query).unwrap())
    }

    fn open(&self, namespace: &'static str, start: &NamespaceStart, query: LogQuery) -> std::io::Result<Search> {
        self.history.search(&Namespace(namespace), &self.logs, start, query)
    }

    /// Archives all that is due of one log.
    fn archive(&self, log: &LogDirectory) -> std::io::Result<()> {
        let archived = self.history.archive(std::slice::from_ref(log), DurationMs::secs(600));
        archived.error.map_or(Ok(()), Err)
    }

    /// Archives a log as that of a removed replica.
    fn archive_finished(&self, log: &LogDirectory) {
        let removed = LogDirectory {
            is_removed: true,
            ..log.clone()
        };
        self.archive(&removed).unwrap();
    }

    fn segments(&self, namespace: &str) -> Vec<PathBuf> {
        let dir = self.dir.path().join("history").join(namespace).join("logs/web");
        let mut paths = Vec::from_iter(names_in(&dir).iter().map(|name| dir.join(name)));
        paths.sort();
        paths
    }
}

#[test]
fn lines_are_merged_by_time_wherever_they_are() {
    let mut node = Node::new();
    let first = node.start("shop");
    let second = node.start("shop");
    Node::write(&node.start("blog"), "", [0]);
    Node::write(&first, ".2", [1, 3]);
    Node::write(&first, ".1", [5, 7]);
    Node::write(&first, "", [9]);
    Node::write(&second, "", [2, 4, 6, 8]);
    let expected = ["1", "2", "3", "4", "5", "6", "7", "8", "9"];
    assert_eq!(node.search("shop", everything()), expected);
    node.archive(&first).unwrap();
    assert_eq!(names_in(&first.path), ["container.log"]);
    assert_eq!(node.search("shop", everything()), expected);
    node.archive_finished(&second);
    assert_eq!(node.segments("shop").len(), 3);
    assert_eq!(node.search("shop", everything()), expected);
    assert_eq!(node.search("", everything()).len(), 10);
    for tail in [0, 1, 4, 100] {
        let query = LogQuery {
            tail: Some(tail),
            ..everything()
        };
        assert_eq!(node.search("shop", query), expected[9_usize.saturating_sub(tail)..]);
    }
}

#[test]
fn a_large_file_becomes_several_segments_and_a_search_opens_only_those_of_its_time() {
    let mut node = Node::new();
    let log = node.start("shop");
    Node::write(&log, "", 0..150_000);
    let plain = fs::read(log.path.join("container.log")).unwrap();
    node.archive_finished(&log);
    let segments = node.segments("shop");
    assert_eq!(segments.len(), 4);
    let content = Vec::from_iter(segments.iter().flat_map(|path| fs::read(path).unwrap()));
    assert!(zstd::decode_all(content.as_slice()).unwrap() == plain);

    fs::write(&segments[0], "damaged").unwrap();
    let query = LogQuery {
        times_ns: ns(100_000)..=ns(100_001),
        ..everything()
    };
    assert_eq!(node.search("shop", query), ["100000", "100001"]);
    let all = node.search("shop", everything());
    assert_eq!([all[0].as_str(), all[all.len() - 1].as_str()], ["damage", "149999"]);
}

#[test]
fn filters_match_the_text_and_not_the_record() {
    let mut node = Node::new();
    let log = node.start("shop");
    let lines = [
        "ERROR [db] timeout",
        "no error",
        r#"{"level":"error","http":{"status":500,"path":"\/a"}}"#,
        r#"{"level":"info","http.status":500,"note":"error"}"#,
    ];
    for (second, line) in (0..).zip(lines) {
        append(&log.path.join("container.log"), record(second, line).as_bytes());
    }
    node.archive_finished(&log);
    let found = |pattern: &str, is_literal, fields: &[(&str, &str)]| {
        let fields = fields.iter().map(|(key, value)| (key.to_string(), value.to_string()));
        let query = LogQuery {
            filter: LineFilter::new(pattern, is_literal, fields.collect()).unwrap(),
            ..everything()
        };
        let position = |text: String| lines.iter().position(|line| *line == text).unwrap();
        Vec::from_iter(node.search("shop", query).into_iter().map(position))
    };
    assert_eq!(found("error", false, &[]), [0, 1, 2, 3]);
    assert_eq!(found("ERROR", false, &[]), [0]);
    assert_eq!(found("^no|out$", false, &[]), [0, 1]);
    assert_eq!(found("out$", false, &[]), [0]);
    assert_eq!(found("[db]", true, &[]), [0]);
    assert_eq!(found("stdout|2020", false, &[]), [0; 0]);
    assert_eq!(found("", false, &[("level", "error")]), [2]);
    assert_eq!(found("", false, &[("http.status", "500")]), [2, 3]);
    assert_eq!(found("level", false, &[("http.path", "/a")]), [2]);
    for invalid in ["(", "a\nb", &"a".repeat(2000), r"\w{1000}{10}"] {
        assert!(LineFilter::new(invalid, false, BTreeMap::new()).is_err(), "{invalid}");
    }
}

#[test]
fn a_power_cut_or_a_clock_step_loses_no_other_line() {
    let mut node = Node::new();
    let log = node.start("shop");
    Node::write(&log, "", [1000, 1001]);
    append(&log.path.join("container.log"), &[0; 300_000]);
    Node::write(&log, "", [5]);
    append(&log.path.join("container.log"), b"2020-01-01T00:0");
    assert_eq!(node.search("shop", everything()), ["1000", "1001", "5"]);
    // The segment is written, but the file is not deleted yet.
    let plain = fs::read(log.path.join("container.log")).unwrap();
    node.archive_finished(&log);
    fs::write(log.path.join("claimed.log"), plain).unwrap();
    node.archive_finished(&log);
    assert_eq!(node.search("shop", everything()), ["1000", "1001", "5"]);
    let query = LogQuery {
        times_ns: 0..=ns(10),
        ..everything()
    };
    assert_eq!(node.search("shop", query), ["5"]);
}

#[test]
fn a_file_that_cannot_be_archived_stays_readable() {
    let mut node = Node::new();
    let log = node.start("shop");
    Node::write(&log, ".1", [1]);
    fs::write(node.dir.path().join("history"), "no directory").unwrap();
    assert!(node.archive(&log).is_err());
    assert_eq!(node.search("shop", everything()), ["1"]);
    fs::remove_file(node.dir.path().join("history")).unwrap();
    node.archive(&log).unwrap();
    assert_eq!(node.segments("shop").len(), 1);
}

#[test]
fn a_follower_gets_the_archived_lines_and_keeps_the_others_in_place() {
    let mut node = Node::new();
    let log = node.start("shop");
    Node::write(&log, ".1", [1]);
    node.archive(&log).unwrap();
    Node::write(&log, ".1", [2]);
    let ((), earlier, hold) = node
        .history
        .with_earlier_lines(&log, |_| Ok(((), everything())))
        .unwrap();
    node.archive(&log).unwrap();
    assert_eq!(texts(earlier), ["1"]);
    assert_eq!(names_in(&log.path), ["container.log.1"]);
    drop(hold);
    node.archive(&log).unwrap();
    assert!(names_in(&log.path).is_empty());
}

#[test]
fn a_purge_and_the_start_of_a_namespace_hide_only_their_own() {
    let mut node = Node::new();
    let removed = node.start("shop");
    let running = node.start("shop");
    Node::write(&node.start("blog"), "", [1]);
    Node::write(&removed, ".1", [2]);
    // A partitioned node has kept it running after its namespace was deleted.
    Node::write(&removed, "", [12]);
    Node::write(&running, ".1", [3]);
    Node::write(&running, "", [4]);
    let later = node.start("shop");
    Node::write(&later, ".1", [11]);
    Node::write(&later, "", []);
    let start = NamespaceStart {
        since_ns: ns(10),
        running: [running.source.replica].into(),
    };
    let since = |second| LogQuery {
        times_ns: ns(second)..=u64::MAX,
        ..everything()
    };
    for _ in ["before archiving", "after it"] {
        assert_eq!(texts(node.open("shop", &start, since(0)).unwrap()), ["3", "4", "11"]);
        assert_eq!(texts(node.open("shop", &start, since(10)).unwrap()), ["11"]);
        node.archive_finished(&removed);
    }
    assert!(node.history.purge(&Namespace("shop"), &node.logs).unwrap() > 0);
    Node::write(&running, "", [5]);
    assert_eq!(node.search("", everything()), ["1", "5"]);
}

#[test]
fn a_noisy_namespace_loses_its_own_logs_first() {
    let mut node = Node::new();
    for (namespace, seconds) in [("shop", 0..3), ("crawler", 10..30)] {
        for second in seconds {
            let log = node.start(namespace);
            Node::write(&log, "", [second]);
            node.archive_finished(&log);
        }
    }
    let mut retention = Retention {
        oldest: Timestamp(0),
        size_max: ByteSize(10 * 4096),
    };
    assert_eq!(node.history.expire(retention), retention.size_max);
    assert_eq!(node.search("shop", everything()), ["0", "1", "2"]);
    assert_eq!(node.search("crawler", everything()).last().unwrap(), "29");
    retention.oldest = Timestamp(ns(2) / 1_000_000);
    node.history.expire(retention);
    assert_eq!(node.search("shop", everything()), ["2"]);
    assert!(node.history.reclaim(ByteSize(u64::MAX)).0 > 0);
    assert!(names_in(&node.dir.path().join("history")).is_empty());
}

#[test]
fn a_flood_delays_neither_another_namespace_nor_a_quieter_log_of_its_own() {
    let mut node = Node::new();
    for _ in 0..20 {
        let log = node.start("crawler");
        for age in 1..FILES_MAX {
            Node::write(&log, &format!(".{age}"), [100 - u64::from(age)]);
        }
    }
    let quiet = ["crawler", "shop"].map(|namespace| node.start(namespace));
    for log in &quiet {
        Node::write(log, ".1", [1]);
    }
    let archived = node.history.archive(&node.logs, DurationMs::ZERO);
    assert!(quiet.iter().all(|log| names_in(&log.path).is_empty()));
    assert!(archived.is_behind);
    assert_eq!(archived.overflowing.unwrap().namespace, "crawler");
    assert!(!node.history.archive(&node.logs, DurationMs::secs(600)).is_behind);
    assert_eq!(node.segments("crawler").len(), 20 * 14 + 1);
}

#[test]
fn a_reader_that_seeks_its_tail_keeps_its_own_files_and_delays_no_other_log() {
    let mut node = Node::new();
    let [read, other] = ["shop", "blog"].map(|namespace| node.start(namespace));
    for age in 1..FILES_MAX {
        Node::write(&read, &format!(".{age}"), [100 - u64::from(age)]);
    }
    Node::write(&other, ".1", [1]);
    let seek = |_: &Path| {
        node.history.archive(&node.logs, DurationMs::secs(600));
        Ok(((), everything()))
    };
    let ((), earlier, _hold) = node.history.with_earlier_lines(&read, seek).unwrap();
    assert!(texts(earlier).is_empty());
    assert_eq!(node.segments("blog").len(), 1);
}

fn series(name: &str, path: &str) -> Series {
    Series {
        namespace: "shop".to_string(),
        name: name.to_string(),
        revision: 1,
        path: path.to_string(),
    }
}

/// Returns the number of rows of `web`, and the sum of their first values.
fn totals(history: &History, kind: Kind, is_coarse: bool) -> (usize, u64) {
    let scan = UsageScan {
        kind,
        namespace: "shop".to_string(),
        names: ServiceNames {
            names: vec!["web".to_string()],
            cron_jobs: Vec::new(),
        },
        times: Timestamp(0)..Timestamp(u64::MAX),
        is_coarse,
    };
    let mut firsts = Vec::new();
    history
        .usage
        .scan(&scan, |_, _, values| firsts.push(values[0]))
        .unwrap();
    (firsts.len(), firsts.iter().sum())
}

#[test]
fn measurements_survive_a_restart_and_lose_only_resolution() {
    let node = Node::new();
    let minute = |minute: u64| Timestamp((EPOCH_S + 60 * minute) * 1000);
    for index in 0..420 {
        node.history
            .usage
            .add(Kind::Resources, minute(index), series("web", ""), &[2]);
        node.history
            .usage
            .add(Kind::Resources, minute(index), series("db", ""), &[100]);
    }
    node.history.usage.flush(Some(minute(419))).unwrap();
    assert_eq!(totals(&node.history, Kind::Resources, false), (420, 840));

    let history = History::new(node.dir.path().join("history"));
    let file = format!("history/shop/usage/resources-{}.minutes", minute(360).0 / 1000);
    append(&node.dir.path().join(file), br#"[1577861940,"web",1,"",[7"#);
    history.usage.add(Kind::Resources, minute(419), series("web", ""), &[2]);
    history.usage.flush(None).unwrap();
    // The clock is ahead for a moment.
    history.usage.compact(minute(1000)).unwrap();
    history.usage.compact(minute(420)).unwrap();
    assert_eq!(totals(&history, Kind::Resources, false), (420, 840));
    assert_eq!(totals(&history, Kind::Resources, true), (12 + 60, 840));
    for _ in 0..2 {
        history.usage.compact(minute(3000)).unwrap();
    }
    assert_eq!(totals(&history, Kind::Resources, false), (0, 0));
    assert_eq!(totals(&history, Kind::Resources, true), (14, 840));
}

#[test]
fn a_scan_of_many_paths_hides_neither_the_slow_nor_the_failing_one() {
    let node = Node::new();
    let now = Timestamp(EPOCH_S * 1000);
    for index in 0..1000 {
        node.history.usage.add(
            Kind::Paths,
            now,
            series("web", &format!("/scan{index}")),
            &[1000, 1000, 0, 9000],
        );
    }
    node.history
        .usage
        .add(Kind::Paths, now, series("web", "/slow"), &[1, 0, 0, 3000]);
    node.history
        .usage
        .add(Kind::Paths, now, series("web", "/failing"), &[2, 0, 2, 1]);
    node.history.usage.trim(now);
    let (rows, requests) = totals(&node.history, Kind::Paths, false);
    assert!(
        rows <= 24 && requests % 1000 == 3,
        "{rows} rows with {requests} requests"
    );
}

#[test]
fn stalled_searches_keep_a_bounded_number_of_files_open() {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let raised = rustix::process::Rlimit {
        current: limit.maximum,
        ..limit
    };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, raised).unwrap();
    let mut node = Node::new();
    let [noisy, quiet] = ["noisy", "quiet"].map(|namespace| node.start(namespace));
    Node::write(&quiet, "", [1]);
    for age in 1..=500 {
        Node::write(&noisy, &format!(".{age}"), [1000 - age]);
    }
    let search = |namespace| node.open(namespace, &NamespaceStart::default(), everything());
    let mut stalled = Vec::from_iter((0..4).map(|_| search("noisy").unwrap()));
    assert!(search("noisy").is_err());
    assert_eq!(texts(search("quiet").unwrap()).len(), 1);
    stalled.pop();
    assert_eq!(texts(search("noisy").unwrap()).len(), 500);
}
