//! Listening sockets. All workers accept from the same socket, so an idle worker takes the next connection.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener as StdListener, TcpStream as StdStream};
use std::sync::Arc;

use gantry_model::spec::Protocol;
use socket2::{Domain, SockRef, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::limits::BACKLOG;
use crate::socket::Socket;

/// Binds an address. `[::]` is dual-stack, and falls back to IPv4 if the host has no IPv6. A restarted agent can bind
/// immediately, regardless of its predecessor's connections.
pub(crate) fn bind(address: SocketAddr) -> io::Result<socket2::Socket> {
    match open(address) {
        Err(error) if is_wildcard(address) && address.is_ipv6() && lacks_ipv6(&error) => {
            open(SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port())))
        }
        opened => opened,
    }
}

/// Binds a local address for a gateway. The node's network may not have created the address yet.
pub(crate) fn bind_gateway(protocol: Protocol, address: SocketAddr) -> io::Result<socket2::Socket> {
    let is_datagram = protocol == Protocol::Udp;
    let kind = if is_datagram { Type::DGRAM } else { Type::STREAM };
    let socket = socket2::Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    socket.set_freebind_v4(true)?;
    if !is_datagram {
        return listen(socket, address);
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

fn lacks_ipv6(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable || error.raw_os_error() == Some(libc::EAFNOSUPPORT)
}

fn is_wildcard(address: SocketAddr) -> bool {
    address.ip().is_unspecified()
}

fn open(address: SocketAddr) -> io::Result<socket2::Socket> {
    let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    listen(socket, address)
}

fn listen(socket: socket2::Socket, address: SocketAddr) -> io::Result<socket2::Socket> {
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

/// Takes the existing socket for an address. An IPv4-only wildcard socket is reused until the address is released.
pub(crate) fn adopt(
    sockets: &mut Vec<Arc<socket2::Socket>>,
    address: SocketAddr,
    is_datagram: bool,
) -> Option<Arc<socket2::Socket>> {
    let is_same = |own: SocketAddr| {
        let both = is_wildcard(own) && is_wildcard(address);
        own == address || (both && own.port() == address.port())
    };
    let index = sockets.iter().position(|socket| {
        let own = socket.local_addr().ok().and_then(|own| own.as_socket());
        own.is_some_and(is_same) && socket.r#type().is_ok_and(|kind| (kind == Type::DGRAM) == is_datagram)
    })?;
    Some(sockets.swap_remove(index))
}

/// A worker's handle to a listening socket. Unlike tokio's listener, it lets the [`Socket`] decide when to register a
/// connection with the reactor.
pub(crate) struct Listener(AsyncFd<StdListener>);

impl Listener {
    /// Must be called within the worker's runtime.
    #[expect(deprecated, reason = "sound for an owned descriptor; the replacement is unsafe")]
    pub(crate) fn share(socket: &socket2::Socket) -> io::Result<Self> {
        let listener = StdListener::from(socket.try_clone()?);
        Socket::prepare(&listener)?;
        AsyncFd::with_interest(listener, Interest::READABLE).map(Self)
    }

    /// Accepts the next connection and returns the non-blocking stream and its peer address.
    pub(crate) async fn accept(&self) -> io::Result<(StdStream, SocketAddr)> {
        let accept = |listener: &StdListener| SockRef::from(listener).accept4(libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC);
        let (stream, from) = self.0.async_io(Interest::READABLE, accept).await?;
        Ok((stream.into(), from.as_socket().ok_or(io::ErrorKind::InvalidData)?))
    }
}
