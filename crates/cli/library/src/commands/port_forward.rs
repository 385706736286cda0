//! `gantry port-forward`: forwards local TCP ports to a replica through a server.
//!
//! **Invariant:** a local client sees the end of its input only if the replica has closed it; any other end resets the connection.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use futures::stream::{self, FuturesUnordered, StreamExt};
use gantry_client::{Client, next_message, reply_of};
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::port_forward_input::Input;
use gantry_proto::api::port_forward_output::Output;
use gantry_proto::api::{PortForwardInput, PortForwardStart};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};

use crate::args::Global;
use crate::complete;
use crate::failure::{self, Failure, Outcome};
use crate::output;
use crate::value_error::ValueError;
use crate::workflows::names;

/// Maximum bytes per message, and the messages that are queued per connection.
const READ_BYTES: usize = 32 * 1024;
const MESSAGES_MAX: usize = 4;

/// Further connections wait in the listener's queue. A node accepts no more of one namespace.
const CONNECTIONS_MAX: usize = 128;

/// Delay after a failed accept, which recurs at once if there are no file descriptors left.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// The resource types that may precede a name, as in kubectl.
const TYPES: &str = "service services svc deployment deployments deploy replica replicas pod pods po";

// Arguments of `gantry port-forward`.
#[derive(Debug, Args)]
pub struct PortForwardArgs {
    /// Addresses to listen on: IP addresses or localhost
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', default_value = "localhost")]
    address: Vec<String>,
    /// Service, SERVICE.SLOT or replica ID, optionally after a type such as `service/`
    #[arg(value_name = "[TYPE/]NAME", add = ArgValueCompleter::new(complete::replicas))]
    name: String,
    /// TCP ports to forward; with `:PORT`, the local port is a free one
    #[arg(value_name = "[LOCAL_PORT:]PORT", required = true, value_parser = ports)]
    ports: Vec<(u16, u16)>,
}

/// Parses the local and the remote port.
fn ports(text: &str) -> Result<(u16, u16), ValueError> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() { Ok(0) } else { local.parse::<u16>() };
    match (local, remote.parse::<u16>()) {
        (Ok(local), Ok(remote @ 1..)) => Ok((local, remote)),
        _ => Err(ValueError::ForwardedPorts),
    }
}

/// Forwards connections until it is interrupted. Each goes to the replica that the name then denotes.
pub async fn run(global: &Global, args: &PortForwardArgs) -> Outcome {
    let name = match args.name.split_once('/') {
        Some((kind, name)) if TYPES.split(' ').any(|known| known == kind) => name,
        Some(_) | None => args.name.as_str(),
    };
    let client = Client::open(global).await?;
    let (namespace, replica) = names::resolve(global, &client, name).await?;
    // Reports an unknown name now instead of at the first connection.
    client.replicas(&namespace, &replica).await?;
    let mut listeners = Vec::new();
    for &(local, remote) in &args.ports {
        for listener in listen(&args.address, local).await? {
            output::emit(&format!("Forwarding from {} -> {remote}\n", listener.local_addr()?))?;
            listeners.push(TcpListenerStream::new(listener).map(move |accepted| (accepted, remote)));
        }
    }
    let mut accepted = stream::select_all(listeners);
    let mut open = FuturesUnordered::new();
    loop {
        let result: Outcome = tokio::select! {
            Some((socket, port)) = accepted.next(), if open.len() < CONNECTIONS_MAX => match socket {
                Ok(socket) => {
                    let namespace = namespace.clone();
                    let replica = replica.clone();
                    let start = PortForwardStart { replica, namespace, port: port.into(), skips_loopback: false };
                    open.push(serve(global, socket, start));
                    Ok(())
                }
                Err(error) => {
                    tokio::time::sleep(ACCEPT_DELAY).await;
                    Err(error.into())
                }
            },
            Some(result) = open.next() => result,
        };
        match result {
            Err(Failure::Problem(error)) if error.code == ErrorCode::Denied => return Err(error.into()),
            Err(Failure::Problem(error)) => failure::print(&error),
            Ok(()) | Err(Failure::Exit(_)) => {}
        }
    }
}

/// Listens on the same port of every address.
async fn listen(addresses: &[String], mut port: u16) -> Result<Vec<TcpListener>, ApiError> {
    let mut listeners = Vec::new();
    for text in addresses {
        let is_localhost = text == "localhost";
        let ips: Vec<IpAddr> = match text.parse() {
            Ok(ip) => vec![ip],
            Err(_) if is_localhost => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
            Err(_) => {
                let object = format!("--address {text}");
                let reason = "expected an IP address or localhost";
                return Err(ApiError::invalid(object, reason));
            }
        };
        for ip in ips {
            let address = SocketAddr::new(ip, port);
            match TcpListener::bind(address).await {
                Ok(listener) => {
                    port = listener.local_addr().map_or(port, |bound| bound.port());
                    listeners.push(listener);
                }
                // The machine may have no IPv6.
                Err(error) if is_localhost && ip.is_ipv6() && error.kind() != std::io::ErrorKind::AddrInUse => {}
                Err(error) => {
                    let reason = format!("failed to listen: {}", error.kind());
                    let error = ApiError::conflict(address.to_string(), reason);
                    return Err(error.hint("use another local port, or :PORT for a free one"));
                }
            }
        }
    }
    Ok(listeners)
}

async fn serve(global: &Global, mut socket: TcpStream, start: PortForwardStart) -> Outcome {
    // The output may be a pipe whose reader only wanted the address.
    let _ = output::emit(&format!("Handling connection for {}\n", socket.local_addr()?.port()));
    let forwarded = forward(global, &mut socket, start).await;
    if forwarded.is_err() {
        // The connection may be gone already.
        let _ = socket.set_zero_linger();
    }
    forwarded
}

async fn forward(global: &Global, socket: &mut TcpStream, start: PortForwardStart) -> Outcome {
    socket.set_nodelay(true)?;
    let message = |input| PortForwardInput { input: Some(input) };
    let (inputs, receiver) = mpsc::channel(MESSAGES_MAX);
    let requests = stream::iter([message(Input::Start(start))]).chain(ReceiverStream::new(receiver));
    // With a shared connection, a few stalled streams would exhaust its flow control window and stall the others.
    let mut cluster = Client::open(global).await?.connect().await?;
    let response = cluster.port_forward(requests).await;
    let mut outputs = reply_of(response)?;
    let (mut reader, mut writer) = socket.split();
    // A local client may reset its connection, which is no error of this command.
    let reset = |_: std::io::Error| Failure::REPORTED;
    let sending = async {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = reader.read(&mut buffer).await.map_err(reset)?;
            let input = match length {
                0 => Input::Closed(true),
                _ => Input::Data(Bytes::copy_from_slice(&buffer[..length])),
            };
            // If the call has ended, its output has the reason.
            if inputs.send(message(input)).await.is_err() || length == 0 {
                return std::future::pending::<Outcome>().await;
            }
        }
    };
    let receiving = async {
        while let Some(received) = next_message(&mut outputs).await? {
            match received.output {
                Some(Output::Data(data)) => writer.write_all(&data).await.map_err(reset)?,
                Some(Output::Closed(_)) => writer.shutdown().await.map_err(reset)?,
                None => {}
            }
        }
        Ok::<(), Failure>(())
    };
    tokio::select! {
        result = sending => result,
        result = receiving => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_have_the_syntax_of_kubectl() {
        for (text, expected) in [
            ("80", (80, 80)),
            ("8080:80", (8080, 80)),
            (":80", (0, 80)),
            ("0:80", (0, 80)),
        ] {
            assert_eq!(ports(text), Ok(expected));
        }
        for text in ["", "0", "80:", "80:0", "1:2:3", "http", "65536"] {
            assert!(ports(text).is_err(), "{text}");
        }
    }
}
