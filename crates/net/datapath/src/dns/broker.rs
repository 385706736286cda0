//! Creates sockets in the network namespaces of clients, so that the DNS process needs no `CAP_SYS_ADMIN` to query their own servers.
//!
//! The broker is a child of the DNS process, not of the agent, so it works while no agent runs. Its standard input is a `SOCK_SEQPACKET`
//! socket, and it exits when that is closed. Each request carries a socket for its response, so a cancelled one leaves nothing behind.
//!
//! **Invariant:** the broker reads only requests of a fixed size, in which every value is valid. It never sees a query, a name or a path.
//! **Invariant:** it creates only TCP and UDP sockets, and only in the namespaces of one directory.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use gantry_model::ReplicaId;
use gantry_sys::socket::{receive, send};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket, socketpair};
use tokio::io::Interest;
use tokio::net::UnixStream;

use super::responder::Transport;

/// Names the directory of the namespaces.
const NAMESPACES_VARIABLE: &str = "GANTRY_DNS_NAMESPACES";
/// The first message of a broker that has started, and the response that carries a socket. Any other first message is an error's text.
const SUCCESS: &[u8] = b"\0";
/// The size of an encoded [`SocketRequest`].
const REQUEST_BYTES: usize = 10;

/// A socket to an upstream server.
#[derive(Debug, Clone, Copy)]
pub(super) struct SocketKind {
    pub(super) is_ipv6: bool,
    pub(super) transport: Transport,
}

impl SocketKind {
    /// Creates a non-blocking socket in the namespace of the calling thread.
    pub(super) fn open(self) -> io::Result<OwnedFd> {
        let family = match self.is_ipv6 {
            true => AddressFamily::Inet6,
            false => AddressFamily::Inet,
        };
        let kind = match self.transport {
            Transport::Udp => SockType::Datagram,
            Transport::Tcp => SockType::Stream,
        };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        Ok(socket(family, kind, flags, None)?)
    }
}

struct SocketRequest {
    replica: ReplicaId,
    kind: SocketKind,
}

impl SocketRequest {
    fn encode(&self) -> [u8; REQUEST_BYTES] {
        let mut bytes = [0; REQUEST_BYTES];
        bytes[0] = u8::from(self.kind.is_ipv6);
        bytes[1] = u8::from(matches!(self.kind.transport, Transport::Tcp));
        bytes[2..].copy_from_slice(&self.replica.0.to_le_bytes());
        bytes
    }

    fn decode([ipv6, tcp, replica @ ..]: [u8; REQUEST_BYTES]) -> Self {
        Self {
            replica: ReplicaId(u64::from_le_bytes(replica)),
            kind: SocketKind {
                is_ipv6: ipv6 != 0,
                transport: if tcp == 0 { Transport::Udp } else { Transport::Tcp },
            },
        }
    }
}

/// The DNS server's connection to a broker.
#[derive(Debug)]
pub struct Broker {
    connection: UnixStream,
}

impl Broker {
    /// Runs this executable with `arguments`, which must lead to [`run_dns_broker`], and blocks until it is confined.
    pub(super) fn spawn(arguments: &[&str], namespaces: &Path) -> io::Result<Self> {
        let (ours, theirs) = pair(SockFlag::empty())?;
        // The child is not waited for, because this process exits when the child does.
        Command::new("/proc/self/exe")
            .arg0("gantry")
            .args(arguments)
            .env(NAMESPACES_VARIABLE, namespaces)
            .stdin(theirs)
            .stdout(Stdio::null())
            .spawn()?;
        Self::connect(ours)
    }

    /// Runs a broker for the namespaces in a directory ([`Config::run_dir`](crate::Config::run_dir)) on a thread, for a server that is
    /// not confined. Must be called in a runtime.
    ///
    /// # Errors
    /// Fails if the thread or its socket cannot be created.
    pub fn on_thread(namespaces: &Path) -> io::Result<Self> {
        let (ours, theirs) = pair(SockFlag::empty())?;
        let namespaces = namespaces.to_path_buf();
        std::thread::Builder::new().spawn(move || serve(theirs.as_fd(), &namespaces, |_| Ok(())))?;
        Self::connect(ours)
    }

    fn connect(connection: OwnedFd) -> io::Result<Self> {
        let mut connection = File::from(connection);
        let mut message = [0; 1024];
        let length = connection.read(&mut message)?;
        if &message[..length] != SUCCESS {
            let reason = String::from_utf8_lossy(&message[..length]);
            return Err(io::Error::other(format!("its broker did not start: {reason}")));
        }
        Ok(Self {
            connection: register(connection.into())?,
        })
    }

    /// Returns a socket in the network namespace of a replica.
    pub(super) async fn open(&self, replica: ReplicaId, kind: SocketKind) -> io::Result<OwnedFd> {
        let (ours, theirs) = pair(SockFlag::SOCK_NONBLOCK)?;
        let request = SocketRequest { replica, kind }.encode();
        let send_request = || Ok(send(&self.connection, &request, &[theirs.as_fd()])?);
        self.connection.async_io(Interest::WRITABLE, send_request).await?;
        drop(theirs);
        let responses = register(ours)?;
        let receive_response = || Ok(receive(&responses, &mut [0; SUCCESS.len()])?);
        let (_, mut sockets) = responses.async_io(Interest::READABLE, receive_response).await?;
        // The broker closes the socket without a response if the namespace is gone.
        sockets.pop().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Waits until the broker has exited.
    pub(super) async fn exited(&self) {
        // The broker sends nothing more on this connection.
        let receive_end = || Ok(receive(&self.connection, &mut [0])?);
        drop(self.connection.async_io(Interest::READABLE, receive_end).await);
    }
}

/// Only the readiness of the stream is used, so the type of the socket does not matter.
fn register(socket: OwnedFd) -> io::Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(socket);
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

fn pair(flags: SockFlag) -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = flags | SockFlag::SOCK_CLOEXEC;
    Ok(socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags)?)
}

/// Runs the broker of the DNS process that has started this one, until that exits. `confine` is called before the first request, and may
/// take away everything but `CAP_SYS_ADMIN` and the right to read the directory in its argument.
///
/// # Errors
/// Fails if no DNS process has started this one, or `confine` fails.
pub fn run_dns_broker(confine: fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let namespaces = std::env::var_os(NAMESPACES_VARIABLE);
    let namespaces = namespaces.ok_or_else(|| io::Error::other("only a DNS process starts its broker"))?;
    serve(io::stdin().as_fd(), Path::new(&namespaces), confine)
}

fn serve(connection: BorrowedFd<'_>, dir: &Path, confine: fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let own = match prepare(dir, confine) {
        Ok(own) => own,
        Err(error) => {
            send(connection, error.to_string().as_bytes(), &[])?;
            return Err(error);
        }
    };
    send(connection, SUCCESS, &[])?;
    let mut request = [0; REQUEST_BYTES];
    while let (REQUEST_BYTES, responses) = receive(connection, &mut request)? {
        let opened = enter_and_open(dir, &SocketRequest::decode(request));
        // A namespace lasts while a thread is in it, and with it the address of a replica that has been removed.
        setns(&own, CloneFlags::CLONE_NEWNET)?;
        if let (Ok(opened), [responses]) = (opened, responses.as_slice()) {
            // The query may have timed out.
            let _ = send(responses, SUCCESS, &[opened.as_fd()]);
        }
    }
    Ok(())
}

/// Confines the broker, and returns its own namespace.
fn prepare(dir: &Path, confine: fn(&Path) -> io::Result<()>) -> io::Result<File> {
    // Only a directory that exists can be kept readable.
    fs::create_dir_all(dir).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", dir.display())))?;
    let own = File::open("/proc/thread-self/ns/net")?;
    confine(dir)?;
    Ok(own)
}

/// Leaves the calling thread in the replica's namespace.
fn enter_and_open(dir: &Path, request: &SocketRequest) -> io::Result<OwnedFd> {
    let namespace = File::open(dir.join(request.replica.to_string()))?;
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    request.kind.open()
}
