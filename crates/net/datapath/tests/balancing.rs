//! Compares the latency of a VIP with that of IPVS. Needs root and a kernel with IPVS, such as the one of
//! `tests/vm/run`.

mod lab;

use std::io;
use std::net::SocketAddr;

use gantry_env::{Env, System};
use lab::{Lab, service, vip};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Requests per path. The paths alternate with every request, so that all see the same machine load.
const REQUESTS: usize = 3_000;

async fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(to).await?;
    assert_ne!(stream.read(&mut [0; 64]).await?, 0);
    Ok(stream)
}

/// Returns the latency of each request in microseconds, per path, on keep-alive and on new connections.
async fn measure(paths: [SocketAddr; 3]) -> io::Result<[[Vec<u64>; 3]; 2]> {
    let mut streams = futures::future::try_join_all(paths.map(connect)).await?;
    let [mut keep_alive, mut fresh]: [[Vec<u64>; 3]; 2] = Default::default();
    let turns = || (0..REQUESTS).flat_map(|_| 0..paths.len());
    for path in turns() {
        let start = System.monotonic_us();
        streams[path].write_all(b"?").await?;
        assert_ne!(streams[path].read(&mut [0; 64]).await?, 0);
        keep_alive[path].push(System.monotonic_us() - start);
    }
    for path in turns() {
        let start = System.monotonic_us();
        connect(paths[path]).await?;
        fresh[path].push(System.monotonic_us() - start);
    }
    Ok([keep_alive, fresh])
}

#[test]
#[ignore = "prints measurements: tests/vm/run gantry-datapath balancing --ignored"]
fn vip_latency_compared_to_ipvs() {
    let mut lab = Lab::start(1);
    // One server per path. A shared server would mistake the same client port on two paths for one connection.
    let [client, direct, ours, theirs] = [11, 12, 13, 14].map(|id| lab.nodes[0].replica(id));
    lab.publish(&service(1, "web", &[&ours]));
    let node = &lab.nodes[0];
    let paths = [direct.address, vip(1), node.address].map(|address| SocketAddr::from((address, 80)));
    node.machine.command(&format!("ipvsadm -A -t {} -s rr", paths[2]));
    node.machine
        .command(&format!("ipvsadm -a -t {} -r {}:80 -m", paths[2], theirs.address));
    // As configured by Swarm and Kubernetes.
    node.machine.command("sysctl -w net.ipv4.vs.conntrack=1");
    let took = client.run(move || measure(paths)).expect("every path responds");
    for (kind, mut took) in ["keep-alive", "new"].into_iter().zip(took) {
        took.iter_mut().for_each(|took| took.sort_unstable());
        for (path, own) in ["direct", "virtual address", "IPVS"].into_iter().zip(&took) {
            let median = own[REQUESTS / 2];
            let p99 = own[REQUESTS * 99 / 100];
            let ratio = took[0][REQUESTS / 2] as f64 / median as f64;
            println!(
                "FIGURE {kind} connection, {path}: median {median} µs, p99 {p99} µs, {ratio:.2} of the direct rate"
            );
        }
    }
}
