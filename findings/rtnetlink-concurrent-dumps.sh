#!/usr/bin/env bash
# A `Handle` of rtnetlink 0.24.0 can be cloned and used by many tasks, but it does not queue dumps, and Linux runs only one per socket.
# While one task lists routes, the list of another task fails with EBUSY, even if the table is small enough for the kernel's first reply.
# Two streams that one task creates together and reads in turn are not affected.
#
# Output seen, on Linux 7.3:
#   2 routes, two tasks: ok, EBUSY
#   2000 routes, two tasks: ok, EBUSY
#   2000 routes, chained streams: ok
#   2000 routes, in sequence: ok, ok
#
# Needs Cargo, iproute2, and root for a network namespace.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "dumps"
edition = "2024"

[dependencies]
futures-util = "0.3"
netlink-proto = "=0.14.1"
rtnetlink = "=0.24.0"
tokio = { version = "1", features = ["macros", "rt"] }

[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
use futures_util::{Stream, StreamExt, TryStreamExt};
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::{Error, Handle, RouteMessageBuilder};

fn routes(handle: &Handle) -> impl Stream<Item = Result<RouteMessage, Error>> {
    handle.route().get(RouteMessageBuilder::<std::net::Ipv4Addr>::new().build()).execute()
}

async fn outcome(routes: impl Stream<Item = Result<RouteMessage, Error>>) -> &'static str {
    let results: Vec<_> = routes.into_stream().collect().await;
    match results.into_iter().find_map(Result::err) {
        None => "ok",
        Some(Error::NetlinkError(message)) if message.raw_code() == -16 => "EBUSY",
        Some(error) => panic!("{error}"),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let count = std::env::args().nth(1).unwrap();
    let (connection, handle, _) = rtnetlink::new_connection().unwrap();
    tokio::spawn(connection);
    let (first, second) = tokio::join!(outcome(routes(&handle)), outcome(routes(&handle)));
    println!("{count} routes, two tasks: {first}, {second}");
    if count != "2" {
        println!("{count} routes, chained streams: {}", outcome(routes(&handle).chain(routes(&handle))).await);
        let first = outcome(routes(&handle)).await;
        println!("{count} routes, in sequence: {first}, {}", outcome(routes(&handle)).await);
    }
}
RUST
CARGO_TARGET_DIR=$work/target cargo build --quiet
for count in 2 2000; do
    for ((index = 0; index < count; index++)); do echo "route add unreachable 10.$((index / 256)).$((index % 256)).0/24"; done >routes
    unshare --net sh -c "ip -batch routes && target/debug/dumps $count"
done | tee seen
diff seen - <<'END'
2 routes, two tasks: ok, EBUSY
2000 routes, two tasks: ok, EBUSY
2000 routes, chained streams: ok
2000 routes, in sequence: ok, ok
END
