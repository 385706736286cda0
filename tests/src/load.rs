//! Background request load during cluster events, with failure counts.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};

use serde_json::Value;

use crate::{Cluster, Container, Stopwatch};

/// The source, target and mode of a request stream.
#[derive(Debug, Clone)]
pub struct Stream<'a> {
    /// Human-readable name.
    pub name: String,
    /// The client's host.
    pub host: &'a str,
    /// A container on that host in whose namespaces the client runs, using its image's `/load`.
    pub inside: Option<&'a Container>,
    /// `HOST:PORT`.
    pub target: String,
    /// Request path.
    pub path: &'a str,
    /// Use keep-alive connections.
    pub keep_alive: bool,
    /// Number of concurrent connections.
    pub connections: u32,
}

/// Pause between requests on each connection, which yields enough load while leaving CPU for the cluster.
const PAUSE_MS: &str = "10";

/// A running request stream.
#[derive(Debug)]
pub struct Load {
    name: String,
    child: Child,
    stdout: BufReader<ChildStdout>,
}

/// The results of a request stream.
#[derive(Debug, Clone, Default)]
pub struct LoadStats {
    /// Stream name.
    pub name: String,
    /// Total requests.
    pub requests: u64,
    /// Requests without a complete response.
    pub failed: u64,
    /// Requests retried on a new connection after a keep-alive connection closed without a response.
    pub retried: u64,
    /// Maximum latency.
    pub slowest_ms: u64,
    /// Start time of the last failed request, per [`machine_ms`](crate::machine_ms); 0 if none failed.
    pub last_failed_at_ms: u64,
    /// A sample of failures.
    pub failures: Vec<String>,
}

impl Cluster {
    /// Starts a request stream using `program`.
    ///
    /// # Panics
    /// Panics if it does not start.
    #[must_use]
    pub fn load(&self, program: &Path, stream: &Stream<'_>) -> Load {
        let mut command = self.lab.command(stream.host);
        match stream.inside {
            Some(container) => {
                let pid = container.pid.to_string();
                command.args(["nsenter", "-t", &pid, "-n", "-m", "--", "/load"]);
            }
            None => {
                command.arg(program);
            }
        }
        let mode = if stream.keep_alive { "keep" } else { "fresh" };
        let connections = stream.connections.to_string();
        command.args([mode, &stream.target, stream.path, &connections, PAUSE_MS]);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.expect("the load can be started");
        Load {
            name: stream.name.clone(),
            stdout: BufReader::new(child.stdout.take().expect("a pipe")),
            child,
        }
    }
}

/// Runs `event` while all `streams` are active, then prints the results as a metric of `test` and returns them.
pub fn under_load(
    cluster: &Cluster,
    program: &Path,
    streams: &[Stream<'_>],
    (test, what): (&str, &str),
    event: impl FnOnce(),
) -> Vec<LoadStats> {
    let mut loads: Vec<Load> = streams.iter().map(|stream| cluster.load(program, stream)).collect();
    loads.iter_mut().for_each(Load::wait_started);
    let watch = Stopwatch::start();
    event();
    let took = watch.ms();
    let all_stats: Vec<LoadStats> = loads.into_iter().map(Load::stop).collect();
    let sum = |count: fn(&LoadStats) -> u64| all_stats.iter().map(count).sum::<u64>();
    println!(
        "FIGURE {test}: {what}: {} of {} requests failed, {} retried, slowest {} ms, in {took} ms",
        sum(|stats| stats.failed),
        sum(|stats| stats.requests),
        sum(|stats| stats.retried),
        all_stats.iter().map(|stats| stats.slowest_ms).max().unwrap_or_default(),
    );
    for stats in all_stats.iter().filter(|stats| stats.failed > 0) {
        println!(
            "  {}: {} of {}: {:?}",
            stats.name, stats.failed, stats.requests, stats.failures
        );
    }
    all_stats
}

impl Load {
    /// Waits until every connection has made a request. The program's timeouts bound the wait.
    ///
    /// # Panics
    /// Panics if the program exits first.
    pub fn wait_started(&mut self) {
        let mut line = String::new();
        self.stdout.read_line(&mut line).expect("read load output");
        assert_eq!(line, "started\n", "{} exited before its first request", self.name);
    }

    /// Stops a stream that [has started](Self::wait_started) and returns its results.
    ///
    /// # Panics
    /// Panics if the program did not exit cleanly.
    #[must_use]
    pub fn stop(mut self) -> LoadStats {
        drop(self.child.stdin.take());
        let mut text = String::new();
        self.stdout.read_to_string(&mut text).expect("read load output");
        self.child.wait().expect("the load generator exits");
        let counts: Value =
            serde_json::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}: {text}", self.name));
        let count = |key: &str| counts[key].as_u64().expect("a count");
        let failures = counts["failures"].as_array().into_iter().flatten();
        LoadStats {
            requests: count("requests"),
            failed: count("failed"),
            retried: count("retried"),
            slowest_ms: count("slowest_ms"),
            last_failed_at_ms: count("last_failed_at_ms"),
            failures: failures
                .filter_map(|failure| Some(failure.as_str()?.to_string()))
                .collect(),
            name: self.name,
        }
    }
}
