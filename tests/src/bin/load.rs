//! HTTP load generator. Requests a page repeatedly until standard input is closed, then prints the results as one line
//! of JSON. An earlier line signals that every connection has completed or failed its first request.
//!
//! `load keep|fresh HOST:PORT PATH CONNECTIONS PAUSE_MS`
//!
//! With `fresh`, each request uses a new connection. With `keep`, connections are kept alive as long as the server
//! allows, and a request whose keep-alive connection closes before the first response byte is retried once on a new
//! one. RFC 9112 (9.3.1) permits this, and browsers, curl and Go's client do it. Such retries are counted separately.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use gantry_tests::{Stopwatch, machine_ms};
use nix::errno::Errno;
use nix::sys::socket::sockopt::SendTimeout;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn};
use nix::sys::time::{TimeVal, TimeValLike};
use serde_json::json;

/// Request timeout, sufficient for the slow page.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of failures to describe.
const DESCRIBED_MAX: usize = 5;

/// Load parameters and state shared by the client threads.
struct LoadGenerator {
    keep: bool,
    target: String,
    path: String,
    pause: Duration,
    since: Stopwatch,
    /// Released once every connection has made a request.
    begun: Barrier,
    stopped: AtomicBool,
}

/// The results of one connection's requests.
#[derive(Default)]
struct Stats {
    requests: u64,
    failed: u64,
    retried: u64,
    slowest_ms: u128,
    last_failed_at_ms: u64,
    failures: Vec<String>,
}

/// A failed request.
struct Failure {
    reason: String,
    /// No response byte was received.
    no_response: bool,
}

type Connection = BufReader<TcpStream>;

fn main() {
    let mut words = std::env::args().skip(1);
    let mut word = || words.next().unwrap_or_default();
    let mode = word();
    let target = word();
    let path = word();
    let number = |text: String| {
        text.parse::<u64>()
            .expect("usage: keep|fresh HOST:PORT PATH CONNECTIONS PAUSE_MS")
    };
    let connections = number(word());
    let pause = number(word());
    let plan = Arc::new(LoadGenerator {
        keep: mode == "keep",
        target,
        path,
        pause: Duration::from_millis(pause),
        since: Stopwatch::start(),
        begun: Barrier::new(connections as usize + 1),
        stopped: AtomicBool::new(false),
    });
    let client = |_| {
        let plan = Arc::clone(&plan);
        std::thread::spawn(move || plan.run())
    };
    let clients: Vec<_> = (0..connections).map(client).collect();
    plan.begun.wait();
    println!("started");
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    plan.stopped.store(true, Ordering::Relaxed);
    let mut sum = Stats::default();
    for client in clients {
        sum.add(client.join().expect("a client does not panic"));
    }
    println!(
        "{}",
        json!({"requests": sum.requests, "failed": sum.failed, "retried": sum.retried,
            "slowest_ms": sum.slowest_ms as u64, "last_failed_at_ms": sum.last_failed_at_ms, "failures": sum.failures})
    );
}

impl Stats {
    fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.failed += other.failed;
        self.retried += other.retried;
        self.slowest_ms = self.slowest_ms.max(other.slowest_ms);
        self.last_failed_at_ms = self.last_failed_at_ms.max(other.last_failed_at_ms);
        self.failures.extend(other.failures);
        self.failures.truncate(DESCRIBED_MAX);
    }
}

impl LoadGenerator {
    fn run(&self) -> Stats {
        let mut stats = Stats::default();
        let mut kept = None;
        while !self.stopped.load(Ordering::Relaxed) {
            let watch = Stopwatch::start();
            let began_at_ms = machine_ms();
            let mut done = self.request(&mut kept);
            if let Err(failure) = &done
                && failure.no_response
                && kept.take().is_some()
            {
                stats.retried += 1;
                done = self.request(&mut kept);
            }
            stats.requests += 1;
            stats.slowest_ms = stats.slowest_ms.max(watch.ms());
            if let Err(failure) = done {
                kept = None;
                stats.failed += 1;
                stats.last_failed_at_ms = began_at_ms;
                let at = self.since.ms();
                let took = watch.ms();
                stats
                    .failures
                    .push(format!("at {at} ms, after {took} ms: {}", failure.reason));
            }
            if stats.requests == 1 {
                self.begun.wait();
            }
            std::thread::sleep(self.pause);
        }
        stats.failures.truncate(DESCRIBED_MAX);
        stats
    }

    /// Makes one request. The connection stays in `kept` if the request failed on it or it can be reused.
    fn request(&self, kept: &mut Option<Connection>) -> Result<(), Failure> {
        let fresh = |error: io::Error| Failure {
            reason: format!("connecting: {error}"),
            no_response: true,
        };
        if let Some(connection) = kept {
            let keeps = self.round_trip(connection)?;
            if !keeps {
                *kept = None;
            }
            return Ok(());
        }
        let mut connection = self.connect().map_err(fresh)?;
        if self.round_trip(&mut connection)? && self.keep {
            *kept = Some(connection);
        }
        Ok(())
    }

    fn connect(&self) -> io::Result<Connection> {
        let addresses: Vec<SocketAddr> = self.target.to_socket_addrs()?.collect();
        let address = addresses.first().ok_or_else(|| io::Error::other("no address"))?;
        let stream = connect(*address)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(BufReader::new(stream))
    }

    /// Sends a request and reads the whole response. Returns whether the server keeps the connection alive.
    fn round_trip(&self, connection: &mut Connection) -> Result<bool, Failure> {
        let choice = if self.keep { "keep-alive" } else { "close" };
        let request = format!(
            "GET {} HTTP/1.1\r\nHost: {}\r\nConnection: {choice}\r\n\r\n",
            self.path, self.target
        );
        let mut first = String::new();
        let begun = connection
            .get_mut()
            .write_all(request.as_bytes())
            .and_then(|()| connection.read_line(&mut first));
        let failure = |reason: String, no_response| Failure { reason, no_response };
        match begun {
            Ok(0) => return Err(failure("closed without a response".into(), true)),
            Ok(_) => {}
            Err(error) => return Err(failure(format!("sending the request: {error}"), first.is_empty())),
        }
        if !first.starts_with("HTTP/1.1 200") {
            return Err(failure(format!("unexpected response {first:?}"), false));
        }
        let rest = read_rest(connection);
        rest.map_err(|error| failure(format!("reading the response: {error}"), false))
    }
}

/// Connects to `address`. Errors include the local port, to find the connection in conntrack tables.
fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let SocketAddr::V4(address) = address else {
        return TcpStream::connect_timeout(&address, TIMEOUT);
    };
    let socket = socket::socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
    // Linux applies the send timeout to connect (socket(7)).
    socket::setsockopt(&socket, SendTimeout, &TimeVal::seconds(TIMEOUT.as_secs().cast_signed()))?;
    match socket::connect(socket.as_raw_fd(), &SockaddrIn::from(address)) {
        Ok(()) => Ok(TcpStream::from(socket)),
        Err(errno) => {
            let own: Result<SockaddrIn, _> = socket::getsockname(socket.as_raw_fd());
            let port = own.map(|own| own.port()).unwrap_or_default();
            let error = match errno {
                Errno::EINPROGRESS => io::Error::new(io::ErrorKind::TimedOut, "timed out"),
                errno => io::Error::from(errno),
            };
            Err(io::Error::new(error.kind(), format!("from port {port}: {error}")))
        }
    }
}

/// Reads the headers and body. Returns whether the server keeps the connection alive.
fn read_rest(connection: &mut Connection) -> io::Result<bool> {
    let mut length = 0;
    let mut keeps = true;
    loop {
        let mut line = String::new();
        if connection.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let line = line.trim_end().to_ascii_lowercase();
        match line.split_once(": ") {
            None => break,
            Some(("content-length", value)) => length = value.parse().map_err(io::Error::other)?,
            Some(("connection", value)) => keeps = value != "close",
            Some(_) => {}
        }
    }
    let read = io::copy(&mut connection.take(length), &mut io::sink())?;
    if read < length {
        return Err(io::Error::other(format!("{read} of {length} bytes")));
    }
    Ok(keeps)
}
