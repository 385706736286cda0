//! Forwards one TCP connection into the network namespace of a replica.
//!
//! **Invariant:** the replica sees the end of its input only if the client has closed it; any other end resets the connection.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use gantry_model::ApiError;
use gantry_model::assignment::ReplicaAssignment;
use gantry_proto::api::port_forward_input::Input;
use gantry_proto::api::port_forward_output::Output;
use gantry_proto::api::{PortForwardInput, PortForwardOutput};
use gantry_rpc::status::{from_error, to_error};
use gantry_rpc::task;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{NodeService, ResponseStream, STREAM_BUFFER};
use crate::limits::NAMESPACE_FORWARDS_MAX;

/// Connecting to a local address takes this long only if the listener's queue is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum bytes per message.
const READ_BYTES: usize = 32 * 1024;

type Sender = mpsc::Sender<Result<PortForwardOutput, Status>>;

/// Connects to the port given in the first message.
pub(super) async fn open(
    service: &NodeService,
    mut input: Streaming<PortForwardInput>,
) -> Result<ResponseStream<PortForwardOutput>, ApiError> {
    let invalid = |reason: &str| ApiError::invalid("port forward", reason);
    let first = input.message().await.map_err(|status| to_error(&status, "server"))?;
    let Some(Input::Start(start)) = first.and_then(|first| first.input) else {
        return Err(invalid("expected a start message first"));
    };
    let port = u16::try_from(start.port).ok().filter(|port| *port > 0);
    let port = port.ok_or_else(|| invalid("expected a port from 1 to 65535"))?;
    let record = service.record(&start.replica).await?;
    let item = &record.item;
    let object = format!("port {port} of replica {}/{}", item.namespace, item.name());
    if record.machine.observed().pid.is_none() {
        return Err(ApiError::conflict(object, "the replica is not running"));
    }
    let permit = service.forwarded.try_acquire(item.namespace.as_str());
    let permit = permit.ok_or_else(|| {
        let reason = format!("its namespace already has {NAMESPACE_FORWARDS_MAX} forwarded connections on this node");
        ApiError::exhausted(object.as_str(), reason).hint("close some, or publish the port")
    })?;
    let addresses = addresses(service, item, start.skips_loopback);
    let mut socket = connect(service, item, (addresses, port), &object).await?;
    let (sender, responses) = mpsc::channel(STREAM_BUFFER);
    let shutdown = service.shutdown.clone();
    task::spawn(async move {
        let _permit = permit;
        let copied = tokio::select! {
            copied = copy(&mut socket, input, &sender) => copied,
            () = sender.closed() => Err(io::ErrorKind::ConnectionAborted.into()),
            () = shutdown.cancelled() => Err(io::Error::other("the agent is shutting down")),
        };
        if let Err(error) = copied {
            // The connection may be gone already, and so may the client.
            let _ = socket.set_zero_linger();
            drop(socket);
            let error = ApiError::unavailable(object, format!("connection lost: {error}"));
            drop(sender.send(Err(from_error(&error))).await);
        }
    });
    Ok(ReceiverStream::new(responses))
}

/// Returns the loopback addresses, which the kubelet forwards to, and then the replica's own.
fn addresses(service: &NodeService, item: &ReplicaAssignment, skips_loopback: bool) -> Vec<IpAddr> {
    let loopback = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    let own = match item.spec.host_network {
        true => service.address.filter(|_| skips_loopback),
        false => (!item.spec.networks.is_empty()).then_some(IpAddr::V4(item.address)),
    };
    loopback.into_iter().filter(|_| !skips_loopback).chain(own).collect()
}

/// Tries the addresses in order.
async fn connect(
    service: &NodeService,
    item: &ReplicaAssignment,
    (addresses, port): (Vec<IpAddr>, u16),
    object: &str,
) -> Result<TcpStream, ApiError> {
    let mut first_error = None;
    for address in addresses {
        let create: fn() -> io::Result<TcpSocket> = match address {
            IpAddr::V4(_) => TcpSocket::new_v4,
            IpAddr::V6(_) => TcpSocket::new_v6,
        };
        let socket = match service.containers.socket_in(item.id, create).await {
            Err(_) if address.is_ipv6() => continue,
            socket => socket?,
        };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(SocketAddr::new(address, port))).await;
        match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(stream) => return Ok(stream),
            Err(error) => first_error = first_error.or(Some(error.kind())),
        }
    }
    let reason = format!("failed to connect: {}", first_error.unwrap_or(io::ErrorKind::Other));
    Err(ApiError::conflict(object, reason).hint("check that a process listens on this TCP port"))
}

/// Copies both directions until each is closed.
async fn copy(socket: &mut TcpStream, mut input: Streaming<PortForwardInput>, sender: &Sender) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let (mut reader, mut writer) = socket.split();
    let aborted = || io::Error::from(io::ErrorKind::ConnectionAborted);
    let sending = async {
        loop {
            let message = input.message().await.ok().flatten();
            match message.and_then(|message| message.input) {
                Some(Input::Data(data)) => {
                    // After a failure, what the replica has already sent must still be delivered.
                    let Ok(()) = writer.write_all(&data).await else {
                        return Ok(false);
                    };
                }
                Some(Input::Closed(_)) => return Ok(writer.shutdown().await.is_ok()),
                Some(Input::Start(_)) | None => return Err(aborted()),
            }
        }
    };
    let receiving = async {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = reader.read(&mut buffer).await?;
            let output = Some(match length {
                0 => Output::Closed(true),
                _ => Output::Data(Bytes::copy_from_slice(&buffer[..length])),
            });
            let sent = sender.send(Ok(PortForwardOutput { output })).await;
            if sent.is_err() || length == 0 {
                return sent.map_err(|_| aborted());
            }
        }
    };
    let (is_delivered, ()) = futures::future::try_join(sending, receiving).await?;
    if is_delivered {
        Ok(())
    } else {
        Err(io::ErrorKind::BrokenPipe.into())
    }
}
