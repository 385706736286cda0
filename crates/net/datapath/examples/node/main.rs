//! Benchmarks DNS throughput and change latency on a node of a large cluster.
//!
//! `cargo run --profile bench -p gantry-datapath --example node names [QUERIES [SERVICES [ENDPOINTS]]]`
//! `cargo run --profile bench -p gantry-datapath --example node changes [ROUNDS [SERVICES [ENDPOINTS]]]`
//!
//! `names` queries the DNS server over loopback and counts only the CPU time of the server's single thread. `changes`
//! adds an endpoint to each service in turn, removes it again, and prints the time from the node's assignments to the
//! kernel's nftables rules. Removing an endpoint includes looking up its conntrack entries, which scans the whole
//! table. `changes` needs root and runs in a temporary network namespace.

mod changes;
mod cluster;
mod names;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let number = |index: usize, default: u32| args.get(index).and_then(|text| text.parse().ok()).unwrap_or(default);
    let size = (number(2, 10_000), number(3, 10));
    match args.first().map(String::as_str) {
        Some("names") => names::run(number(1, 1_000_000), size),
        Some("changes") => changes::run(number(1, 20), size),
        _ => eprintln!("usage: node names|changes"),
    }
}
