//! Measures DNS responses per second of CPU time.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use arc_swap::ArcSwap;
use gantry_datapath::{DnsServer, Upstreams};
use gantry_env::{Env, System};
use gantry_netplan::{Client, Zone};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use nix::time::{ClockId, clock_gettime};
use tokio::sync::oneshot;

use crate::cluster;

/// Number of concurrent queries: enough to keep the server busy without dropping any.
const IN_FLIGHT: usize = 64;
/// Number of services queried. All are on the client's network.
const SERVICES_QUERIED: u32 = 5;
/// Far longer than a response takes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub fn run(queries: u32, (services, endpoints): (u32, u32)) {
    let zone = zone((services, endpoints));
    let (ready, started) = channel();
    let (stop, stopped) = oneshot::channel::<()>();
    let server = std::thread::spawn(move || serve(zone, &ready, stopped));
    let server_address = started.recv().expect("the server starts");
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind a socket");
    socket.connect(server_address).expect("connect to the server");
    socket
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .expect("set the read timeout");
    let packets: Vec<Vec<u8>> = (0..services.min(SERVICES_QUERIED)).map(query).collect();
    let start = System.monotonic_us();
    let mut buffer = [0; 1_500];
    let mut requests = packets.iter().cycle();
    let mut answered = 0u32;
    while answered < queries {
        for packet in requests.by_ref().take(IN_FLIGHT) {
            socket.send(packet).expect("send a query");
        }
        for _ in 0..IN_FLIGHT {
            let length = socket.recv(&mut buffer).expect("every query gets a response");
            assert!(buffer[7] == 1 && length > 12, "the response contains one address");
            answered += 1;
        }
    }
    let elapsed = System.monotonic_us() - start;
    let _ = stop.send(());
    let busy = server.join().expect("the server exits cleanly");
    let rate = |us: u64| u64::from(answered) * 1_000_000 / us.max(1);
    println!("{services} services with {endpoints} endpoints each, {answered} A queries");
    println!("{} responses per CPU second of the server thread", rate(busy));
    println!(
        "{} responses per wall-clock second, including the client",
        rate(elapsed)
    );
}

/// Serves until stopped. Returns the thread's CPU time in microseconds since it became ready for queries.
fn serve(zone: Zone, ready: &std::sync::mpsc::Sender<SocketAddr>, stopped: oneshot::Receiver<()>) -> u64 {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("the runtime starts").block_on(async {
        let zone = Arc::new(ArcSwap::from_pointee(zone));
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let server = DnsServer::bind(listen, zone, Upstreams::List(Vec::new())).await;
        let server = server.expect("a port is free");
        let before = thread_cpu_time();
        ready
            .send(server.local_addr().expect("the server has an address"))
            .expect("the receiver is alive");
        server.run(async { drop(stopped.await) }).await;
        thread_cpu_time() - before
    })
}

/// Returns the CPU time of this thread in microseconds.
fn thread_cpu_time() -> u64 {
    let time = clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).expect("read the thread's CPU clock");
    time.tv_sec() as u64 * 1_000_000 + time.tv_nsec() as u64 / 1_000
}

/// Builds a node's zone in which this process counts as a replica on the queried networks.
fn zone(size: (u32, u32)) -> Zone {
    let mut zone = cluster::node(size).plan().zone;
    zone.pools.push("127.0.0.0/8".parse().expect("valid CIDR"));
    let client = Client {
        namespace: gantry_model::Name::new("n0").expect("valid name"),
        networks: zone.names.keys().take(1).map(|(network, _)| network.clone()).collect(),
        links: Default::default(),
        confined: false,
        own_servers: None,
    };
    zone.clients.insert(Ipv4Addr::LOCALHOST, client);
    zone
}

fn query(service: u32) -> Vec<u8> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    let name = Name::from_ascii(format!("s{service}.")).expect("valid name");
    message.add_query(Query::query(name, RecordType::A));
    message.to_vec().expect("encode the query")
}
