//! UDP relay: one upstream socket per client, kept until the flow is idle.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gantry_rpc::task;
use nix::sys::socket::SockType;
use tokio::net::UdpSocket;
use tokio_util::sync::CancellationToken;

/// Idle time after which a flow expires. Same as the kernel's timeout for flows with replies
/// (`nf_conntrack_udp_timeout_stream`).
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of flows per port. Datagrams of further clients are dropped, because source addresses can be spoofed.
const CLIENTS_MAX: usize = 1024;
/// Maximum datagram size.
const DATAGRAM_BYTES_MAX: usize = 65_535;

type Clients = Arc<Mutex<BTreeMap<SocketAddr, Arc<Flow>>>>;

/// The datagram flow between one client and the container.
struct Flow {
    upstream: UdpSocket,
    /// Whether the client has sent a datagram since the last idle check.
    is_active: AtomicBool,
}

pub(super) fn listener(address: SocketAddrV6) -> io::Result<UdpSocket> {
    UdpSocket::from_std(super::bind_ipv6(address, SockType::Datagram)?.into())
}

pub(super) async fn serve(socket: UdpSocket, to: (Ipv4Addr, u16), cancel: CancellationToken) {
    let socket = Arc::new(socket);
    let clients = Clients::default();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    while let Some(received) = cancel.run_until_cancelled(socket.recv_from(&mut buffer)).await {
        // An error refers to an earlier reply whose client is gone.
        let Ok((length, client)) = received else { continue };
        let known = table(&clients).get(&client).cloned();
        let flow = match known {
            Some(flow) => flow,
            None if table(&clients).len() >= CLIENTS_MAX => continue,
            None => match connect(to).await {
                Ok(flow) => {
                    table(&clients).insert(client, Arc::clone(&flow));
                    let replies = forward_replies(Arc::clone(&flow), Arc::clone(&socket), client, Arc::clone(&clients));
                    let cancel = cancel.clone();
                    task::spawn(async move { cancel.run_until_cancelled(replies).await });
                    flow
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to relay an IPv6 datagram");
                    continue;
                }
            },
        };
        // The send is refused if the container is not listening. UDP cannot report that to the client.
        let _refused = flow.upstream.send(&buffer[..length]).await;
        flow.is_active.store(true, Ordering::Relaxed);
    }
}

async fn connect(to: (Ipv4Addr, u16)) -> io::Result<Arc<Flow>> {
    let upstream = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    upstream.connect(to).await?;
    Ok(Arc::new(Flow {
        upstream,
        is_active: AtomicBool::new(true),
    }))
}

/// Forwards replies to the client until the flow is idle.
async fn forward_replies(flow: Arc<Flow>, socket: Arc<UdpSocket>, client: SocketAddr, clients: Clients) {
    loop {
        match tokio::time::timeout(IDLE_TIMEOUT, flow.upstream.readable()).await {
            Ok(_) => {
                // Allocate on demand, since there may be a thousand flows.
                let mut reply = Vec::with_capacity(DATAGRAM_BYTES_MAX);
                // An error refers to an earlier send. The container may start listening later.
                if flow.upstream.try_recv_buf(&mut reply).is_ok() {
                    let _sent = socket.send_to(&reply, client).await;
                }
            }
            Err(_) if flow.is_active.swap(false, Ordering::Relaxed) => {}
            Err(_) => break,
        }
    }
    table(&clients).remove(&client);
}

fn table(clients: &Clients) -> MutexGuard<'_, BTreeMap<SocketAddr, Arc<Flow>>> {
    clients.lock().unwrap_or_else(PoisonError::into_inner)
}
