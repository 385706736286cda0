//! Sends a copy of the log to journald or a syslog server.
//!
//! **Invariant:** nothing here blocks while the container runs, because the shim must enforce its lease.
//! **Invariant:** a receiver that is down never stops the container. Lines that do not fit into the buffer are counted and reported.

use std::collections::VecDeque;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, SockaddrLike, SockaddrStorage, UnixAddr};
use nix::sys::socket::{connect, send, setsockopt, socket, sockopt};

use crate::lease::since_boot_ms;
use crate::plan::{ForwardAddress, ForwardFormat, ForwardPlan, SyslogTime};

/// Interval between attempts to connect.
pub(crate) const RECONNECT_MS: u16 = 1000;
/// How long the rest of the buffer may take after the container has exited.
const DRAIN_MS: u64 = 5000;
/// A TCP receiver that accepts nothing for this long is down. The kernel's default would block the container for 15 minutes.
const TCP_TIMEOUT_MS: u32 = 30_000;
/// The syslog severity of standard error, as in Docker.
pub(crate) const SEVERITY_ERROR: u8 = 3;
/// The syslog severity of standard output.
pub(crate) const SEVERITY_INFO: u8 = 6;

const MONTHS: [&str; 12] = [
    "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
];

/// One log record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Line<'a> {
    /// RFC 3339 in UTC with nanoseconds.
    pub(crate) time: &'a str,
    pub(crate) severity: u8,
    pub(crate) is_partial: bool,
    /// Contains no newline.
    pub(crate) text: &'a [u8],
}

/// The connection to the receiver and the messages that it has not accepted yet.
#[derive(Debug)]
pub(crate) struct Forwarder {
    plan: ForwardPlan,
    socket: Option<OwnedFd>,
    /// Whether the socket has accepted data, so that the receiver is slow rather than down.
    is_established: bool,
    connect_at_ms: u64,
    queue: VecDeque<Vec<u8>>,
    queued_bytes: usize,
    /// The part of the first message that a stream has accepted.
    sent_bytes: usize,
    dropped: u64,
}

impl Forwarder {
    pub(crate) const fn new(plan: ForwardPlan) -> Self {
        Self {
            plan,
            socket: None,
            is_established: false,
            connect_at_ms: 0,
            queue: VecDeque::new(),
            queued_bytes: 0,
            sent_bytes: 0,
            dropped: 0,
        }
    }

    /// Sends a line, or queues it.
    pub(crate) fn push(&mut self, line: Line<'_>) {
        // A blocked container's output is no longer read, so the buffer grows by at most one read.
        if self.is_full() && !self.is_blocked() {
            self.dropped += 1;
            return;
        }
        if self.dropped > 0 {
            let text = format!("gantry dropped {} log lines; `gantry logs` has them", self.dropped);
            self.dropped = 0;
            self.enqueue(Line {
                time: line.time,
                severity: SEVERITY_ERROR,
                is_partial: false,
                text: text.as_bytes(),
            });
        }
        self.enqueue(line);
        self.flush();
    }

    fn enqueue(&mut self, line: Line<'_>) {
        let message = encode(&self.plan.format, line);
        self.queued_bytes += message.len();
        self.queue.push_back(message);
    }

    fn is_full(&self) -> bool {
        self.queued_bytes as u64 > self.plan.buffer_bytes
    }

    /// Returns whether the container must wait for the receiver.
    pub(crate) fn is_blocked(&self) -> bool {
        self.plan.is_blocking && self.is_established && self.is_full()
    }

    /// Returns the socket if messages wait for it to become writable.
    pub(crate) fn pending(&self) -> Option<BorrowedFd<'_>> {
        self.socket.as_ref().filter(|_| !self.queue.is_empty()).map(AsFd::as_fd)
    }

    /// Returns whether messages wait for the next attempt to connect.
    pub(crate) fn awaits_connection(&self) -> bool {
        self.socket.is_none() && !self.queue.is_empty()
    }

    /// Sends as many messages as the receiver accepts.
    pub(crate) fn flush(&mut self) {
        if self.awaits_connection() && since_boot_ms() >= self.connect_at_ms {
            self.connect_at_ms = since_boot_ms() + u64::from(RECONNECT_MS);
            self.socket = open(&self.plan.address).ok();
        }
        while let (Some(socket), Some(message)) = (&self.socket, self.queue.front()) {
            let length = message.len();
            match send(socket.as_raw_fd(), &message[self.sent_bytes..], MsgFlags::MSG_NOSIGNAL) {
                Ok(sent) => {
                    self.is_established = true;
                    self.sent_bytes += sent;
                }
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => return,
                Err(Errno::EMSGSIZE) => {
                    self.dropped += 1;
                    self.sent_bytes = length;
                }
                Err(_) => {
                    self.socket = None;
                    self.is_established = false;
                    self.sent_bytes = 0;
                }
            }
            if self.sent_bytes == length {
                self.queue.pop_front();
                self.queued_bytes -= length;
                self.sent_bytes = 0;
            }
        }
    }

    /// Waits for a connected receiver to accept the remaining messages.
    pub(crate) fn drain(&mut self) {
        let deadline = since_boot_ms() + DRAIN_MS;
        self.connect_at_ms = 0;
        self.flush();
        while let Some(socket) = self.pending().filter(|_| since_boot_ms() < deadline) {
            // A failure shows in the next send.
            let _ = poll(&mut [PollFd::new(socket, PollFlags::POLLOUT)], RECONNECT_MS);
            self.flush();
        }
    }
}

fn open(address: &ForwardAddress) -> nix::Result<OwnedFd> {
    let (address, kind) = match address {
        ForwardAddress::Unix(path) => {
            let address = UnixAddr::new(path.as_path())?;
            return connected(AddressFamily::Unix, SockType::Datagram, &address)
                .or_else(|_| connected(AddressFamily::Unix, SockType::Stream, &address));
        }
        ForwardAddress::Udp(address) => (*address, SockType::Datagram),
        ForwardAddress::Tcp(address) => (*address, SockType::Stream),
    };
    let family = match address.is_ipv4() {
        true => AddressFamily::Inet,
        false => AddressFamily::Inet6,
    };
    let fd = connected(family, kind, &SockaddrStorage::from(address))?;
    if kind == SockType::Stream {
        setsockopt(&fd, sockopt::TcpUserTimeout, &TCP_TIMEOUT_MS)?;
    }
    Ok(fd)
}

fn connected(family: AddressFamily, kind: SockType, address: &impl SockaddrLike) -> nix::Result<OwnedFd> {
    let fd = socket(family, kind, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None)?;
    match connect(fd.as_raw_fd(), address) {
        Ok(()) | Err(Errno::EINPROGRESS) => Ok(fd),
        Err(errno) => Err(errno),
    }
}

fn encode(format: &ForwardFormat, line: Line<'_>) -> Vec<u8> {
    let head = match format {
        ForwardFormat::Journal { fields } => {
            let partial = if line.is_partial {
                "CONTAINER_PARTIAL_MESSAGE=true\n"
            } else {
                ""
            };
            format!("{fields}{partial}PRIORITY={}\nMESSAGE=", line.severity)
        }
        ForwardFormat::Syslog { facility, time, header } => {
            let priority = u32::from(*facility) * 8 + u32::from(line.severity);
            format!("<{priority}>{} {header} ", syslog_time(*time, line.time))
        }
    };
    [head.as_bytes(), line.text, b"\n".as_slice()].concat()
}

/// Converts `2026-11-03T10:00:00.000000001Z`. In RFC 5424, the version precedes the time.
fn syslog_time(format: SyslogTime, time: &str) -> String {
    let part = |start: usize, end: usize| time.get(start..end).unwrap_or_default();
    match format {
        SyslogTime::Rfc3164 => {
            let month = part(5, 7).parse::<usize>().ok();
            let month = month.and_then(|month| MONTHS.get(month.checked_sub(1)?));
            let day = part(8, 10).trim_start_matches('0');
            format!("{} {day:>2} {}", month.copied().unwrap_or_default(), part(11, 19))
        }
        SyslogTime::Rfc5424 => format!("1 {}Z", part(0, 19)),
        SyslogTime::Rfc5424Micro => format!("1 {}Z", part(0, 26)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;
    use std::path::Path;

    use super::*;

    fn line(text: &str) -> Line<'_> {
        Line {
            time: "2026-11-03T10:00:00.123456789Z",
            severity: SEVERITY_INFO,
            is_partial: false,
            text: text.as_bytes(),
        }
    }

    fn forwarder(path: &Path) -> Forwarder {
        Forwarder::new(ForwardPlan {
            address: ForwardAddress::Unix(path.to_path_buf()),
            format: ForwardFormat::Journal { fields: String::new() },
            buffer_bytes: 30,
            is_blocking: true,
        })
    }

    fn receive(socket: &UnixDatagram) -> String {
        let mut buffer = [0; 256];
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    }

    #[test]
    fn syslog_messages_follow_their_rfc() {
        for (time, expected) in [
            (SyslogTime::Rfc3164, "<30>Nov  3 10:00:00 web: hi\n"),
            (SyslogTime::Rfc5424, "<30>1 2026-11-03T10:00:00Z web: hi\n"),
            (SyslogTime::Rfc5424Micro, "<30>1 2026-11-03T10:00:00.123456Z web: hi\n"),
        ] {
            let facility = 3;
            let header = "web:".to_string();
            let message = encode(&ForwardFormat::Syslog { facility, time, header }, line("hi"));
            assert_eq!(String::from_utf8_lossy(&message), expected);
        }
    }

    #[test]
    fn a_missing_receiver_blocks_nothing_and_learns_what_it_missed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let mut forwarder = forwarder(&path);
        for text in ["1", "2", "3", "4"] {
            forwarder.push(line(text));
            assert!(!forwarder.is_blocked());
        }
        let receiver = UnixDatagram::bind(&path).unwrap();
        forwarder.drain();
        forwarder.push(line("5"));
        for expected in ["MESSAGE=1\n", "MESSAGE=2\n", "dropped 2 log lines", "MESSAGE=5\n"] {
            assert!(receive(&receiver).contains(expected), "{expected}");
        }
    }

    #[test]
    fn a_slow_receiver_blocks_the_container_and_loses_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let receiver = UnixDatagram::bind(&path).unwrap();
        let mut forwarder = forwarder(&path);
        let mut count = 0;
        while !forwarder.is_blocked() {
            forwarder.push(line(&count.to_string()));
            count += 1;
        }
        for number in 0..count {
            forwarder.flush();
            assert_eq!(receive(&receiver), format!("PRIORITY=6\nMESSAGE={number}\n"));
        }
        assert!(!forwarder.is_blocked());
    }
}
