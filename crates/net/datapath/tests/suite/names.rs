//! Tests a node's DNS server with queries from replicas, external hosts and hostile clients. Needs root.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use gantry_datapath::{Broker, DnsServer, Upstreams};
use gantry_env::{Env, System};
use gantry_model::ReplicaId;
use gantry_model::assignment::{Endpoint, FrontendAssignment};
use gantry_model::object::Slot;
use gantry_model::spec::{EndpointMode, PortMode, Protocol};
use gantry_netplan::{Zone, mapped_ipv6};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::lab::{
    self, EXCHANGE_TIMEOUT, Lab, OUTSIDE, RESPONSE_TIMEOUT, Replica, eventually, port, service, underlay_address, vip,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Enough queries to detect a server that only serves the flood.
const QUERIES_DURING_FLOOD: u32 = 50;
/// How soon a query is repeated during the flood.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The queries of one client that may reach the server, per second and at once.
const QUERY_RATE_MAX: u64 = 5_000;
const QUERY_BURST_MAX: u64 = 1_000;

/// The address that the upstream resolver returns for every query.
const UPSTREAM_ANSWER: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);

fn gateway() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::new(10, 128, 1, 1), 53))
}

/// A lab with one node that runs a DNS server, and an external upstream resolver.
struct DnsLab {
    lab: Lab,
    zone: Arc<ArcSwap<Zone>>,
    upstream_queries: Arc<AtomicUsize>,
    _stop: oneshot::Sender<()>,
}

impl DnsLab {
    fn start() -> Self {
        let lab = Lab::start(1);
        let upstream_queries = serve_upstream(&lab);
        let zone = Arc::new(ArcSwap::from_pointee(lab.nodes[0].plan().zone));
        let upstreams = Upstreams::List(vec![SocketAddr::from((OUTSIDE, 53))]);
        let stop = serve(&lab, &zone, upstreams);
        Self {
            lab,
            zone,
            upstream_queries,
            _stop: stop,
        }
    }

    fn publish(&mut self, service: &FrontendAssignment) {
        self.lab.publish(service);
        self.zone.store(Arc::new(self.lab.nodes[0].plan().zone));
    }
}

fn serve(lab: &Lab, zone: &Arc<ArcSwap<Zone>>, upstreams: Upstreams) -> oneshot::Sender<()> {
    let (stop, stopped) = oneshot::channel::<()>();
    let zone = Arc::clone(zone);
    let namespaces = lab.nodes[0].config.run_dir.clone();
    lab.nodes[0].machine.run(move || async move {
        let server = DnsServer::bind(gateway(), zone, upstreams).await;
        let broker = Arc::new(Broker::on_thread(&namespaces).expect("the broker starts"));
        let server = server.expect("bind the gateway address").with_broker(broker);
        tokio::task::spawn_local(server.run(async {
            let _ = stopped.await;
        }));
    });
    stop
}

/// Starts a resolver on the external machine and returns its query counter.
fn serve_upstream(lab: &Lab) -> Arc<AtomicUsize> {
    let queried = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&queried);
    lab.outside.run(move || async move {
        let udp = UdpSocket::bind((OUTSIDE, 53)).await.expect("port 53 is free");
        let tcp = TcpListener::bind((OUTSIDE, 53)).await.expect("port 53 is free");
        let udp_counter = Arc::clone(&counter);
        tokio::task::spawn_local(async move {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = udp.recv_from(&mut buffer).await {
                udp_counter.fetch_add(1, Ordering::Relaxed);
                // First send a spoofed response with the wrong ID, which must be ignored.
                let mut forged = upstream_response(&buffer[..length], Ipv4Addr::new(203, 0, 113, 66));
                forged[0] ^= 0xff;
                let _ = udp.send_to(&forged, from).await;
                let _ = udp
                    .send_to(&upstream_response(&buffer[..length], UPSTREAM_ANSWER), from)
                    .await;
            }
        });
        tokio::task::spawn_local(async move {
            while let Ok((mut stream, _)) = tcp.accept().await {
                counter.fetch_add(1, Ordering::Relaxed);
                let query = read_framed(&mut stream).await.expect("a query");
                let _ = write_framed(&mut stream, &upstream_response(&query, UPSTREAM_ANSWER)).await;
            }
        });
    });
    queried
}

fn upstream_response(query: &[u8], address: Ipv4Addr) -> Vec<u8> {
    let query = Message::from_vec(query).expect("a query");
    let mut reply = query.clone().into_response();
    let name = query.queries[0].name().clone();
    reply.add_answer(Record::from_rdata(name, 300, RData::A(A(address))));
    reply.to_vec().expect("encode the response")
}

async fn read_framed(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut message = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_framed(stream: &mut TcpStream, message: &[u8]) -> std::io::Result<()> {
    stream.write_u16(message.len() as u16).await?;
    stream.write_all(message).await
}

fn build_query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).expect("valid name"), kind));
    message
}

async fn query_udp(to: SocketAddr, packet: Vec<u8>) -> std::io::Result<Message> {
    let socket = UdpSocket::bind("0.0.0.0:0").await?;
    socket.connect(to).await?;
    socket.send(&packet).await?;
    let mut buffer = vec![0; 4096];
    let length = timeout(RESPONSE_TIMEOUT, socket.recv(&mut buffer)).await??;
    assert!(length <= 1232, "a UDP response must not be fragmented");
    Message::from_vec(&buffer[..length]).map_err(std::io::Error::other)
}

async fn query_tcp(to: SocketAddr, packet: Vec<u8>) -> std::io::Result<Message> {
    let mut stream = TcpStream::connect(to).await?;
    write_framed(&mut stream, &packet).await?;
    let reply = timeout(RESPONSE_TIMEOUT, read_framed(&mut stream)).await??;
    Message::from_vec(&reply).map_err(std::io::Error::other)
}

/// Queries over UDP and TCP, asserts that they agree, and returns the UDP response.
fn resolve(replica: &Replica, name: &str, kind: RecordType) -> Message {
    let message = build_query(name, kind);
    let packet = message.to_vec().expect("encode the query");
    let again = packet.clone();
    let over_udp = replica
        .run(move || query_udp(gateway(), packet))
        .expect("a response over UDP");
    let over_tcp = replica
        .run(move || query_tcp(gateway(), again))
        .expect("a response over TCP");
    assert_eq!(over_udp.metadata.id, message.metadata.id);
    assert_eq!(over_udp.queries, message.queries);
    assert_eq!(over_udp.metadata.response_code, over_tcp.metadata.response_code);
    assert_eq!(set(&over_udp), set(&over_tcp));
    over_udp
}

fn addresses(message: &Message) -> Vec<Ipv4Addr> {
    let address = |record: &Record| match &record.data {
        RData::A(A(address)) => Some(*address),
        _ => None,
    };
    message.answers.iter().filter_map(address).collect()
}

fn set(message: &Message) -> BTreeSet<Ipv4Addr> {
    addresses(message).into_iter().collect()
}

#[test]
fn replicas_resolve_only_names_on_their_networks() {
    let mut dns = DnsLab::start();
    let node = &mut dns.lab.nodes[0];
    let first = node.replica(11);
    let two = node.replica(12);
    let outsider = node.replica_on(13, "bank", &["bank_default"]);
    let mut web = service(1, "web", &[&first, &two]);
    let network = web.networks.get_mut("shop_default").expect("the service is attached");
    network.names.push("www".to_string());
    dns.publish(&web);
    let both = BTreeSet::from([first.address, two.address]);
    for name in ["web.", "WWW.", "web.shop."] {
        let answer = resolve(&first, name, RecordType::A);
        assert_eq!(addresses(&answer), [vip(1)], "{name}");
        assert!(answer.metadata.authoritative);
        assert!(answer.answers[0].ttl <= 5);
    }
    for name in ["tasks.web.", "tasks.web.shop."] {
        assert_eq!(set(&resolve(&first, name, RecordType::A)), both, "{name}");
    }
    for kind in [RecordType::AAAA, RecordType::MX] {
        let nothing = resolve(&first, "web.", kind);
        assert_eq!(nothing.metadata.response_code, ResponseCode::NoError);
        assert!(nothing.answers.is_empty(), "{kind}");
    }
    assert_eq!(dns.upstream_queries.load(Ordering::Relaxed), 0, "no query is forwarded");
    assert_eq!(addresses(&resolve(&outsider, "web.", RecordType::A)), [UPSTREAM_ANSWER]);
}

#[test]
fn dual_stack_services_have_a_and_aaaa_records() {
    let mut dns = DnsLab::start();
    dns.lab.enable_ipv6();
    let node = &mut dns.lab.nodes[0];
    let first = node.replica(11);
    let two = node.replica(12);
    let outsider = node.replica_on(13, "bank", &["bank_default"]);
    let mut web = service(1, "web", &[&first, &two]);
    let network = web.networks.get_mut("shop_default").expect("the service is attached");
    network.ipv6 = true;
    dns.publish(&web);
    let ipv6 = |message: &Message| -> BTreeSet<Ipv6Addr> {
        let address = |record: &Record| match &record.data {
            RData::AAAA(address) => Some(address.0),
            _ => None,
        };
        message.answers.iter().filter_map(address).collect()
    };
    assert_eq!(
        ipv6(&resolve(&first, "web.", RecordType::AAAA)),
        BTreeSet::from([mapped_ipv6(vip(1))])
    );
    assert_eq!(addresses(&resolve(&first, "web.", RecordType::A)), [vip(1)]);
    let both = BTreeSet::from([mapped_ipv6(first.address), mapped_ipv6(two.address)]);
    assert_eq!(ipv6(&resolve(&first, "tasks.web.", RecordType::AAAA)), both);
    assert_eq!(ipv6(&resolve(&outsider, "web.", RecordType::AAAA)), BTreeSet::new());
    let chosen = "fd00:28::10".parse().expect("valid address");
    let network = web.networks.get_mut("shop_default").expect("the service is attached");
    network.vip_ipv6 = Some(chosen);
    dns.publish(&web);
    assert_eq!(
        ipv6(&resolve(&first, "web.", RecordType::AAAA)),
        BTreeSet::from([chosen])
    );
    assert_eq!(
        ipv6(&resolve(&first, "tasks.web.", RecordType::AAAA)),
        both,
        "replica addresses are unaffected"
    );
}

/// Sends a query until `stop` is set, or until the test must have failed.
async fn flood(query: Vec<u8>, stop: Arc<AtomicBool>) {
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").expect("bind a socket");
    socket.connect(gateway()).expect("connect to the server");
    let started_at = System.monotonic();
    while !stop.load(Ordering::Relaxed) && (System.monotonic() - started_at).to_std() < 5 * EXCHANGE_TIMEOUT {
        // The flooder's own send buffer may be full.
        let _ = socket.send(&query);
    }
}

/// Repeats a query, as resolvers do, until it has had `count` responses. Returns how often it was sent.
async fn query_until_answered(query: Vec<u8>, count: u32) -> u64 {
    let socket = UdpSocket::bind("0.0.0.0:0").await.expect("bind a socket");
    let mut sent = 0;
    let mut answered = 0;
    while answered < count {
        socket.send_to(&query, gateway()).await.expect("send the query");
        sent += 1;
        answered += u32::from(timeout(RETRY_INTERVAL, socket.recv(&mut [0; 512])).await.is_ok());
    }
    sent
}

/// Returns the number of datagrams that have passed a node's rules, including those for which a socket had no room.
fn datagrams_admitted(node: &lab::Node) -> u64 {
    let statistics = node.machine.command("cat /proc/net/snmp");
    let mut lines = statistics.lines().filter(|line| line.starts_with("Udp:"));
    let names = lines.next().expect("a line of names").split(' ');
    let values = lines.next().expect("a line of values").split(' ');
    names
        .zip(values)
        .filter(|(name, _)| ["InDatagrams", "InErrors"].contains(name))
        .map(|(_, value)| value.parse::<u64>().expect("a count"))
        .sum()
}

/// On a busy machine, the unoptimized server cannot keep up with the rate that one client is allowed. So the other client may repeat
/// its queries, and the limit is checked separately.
#[test]
fn flooding_replica_does_not_starve_others() {
    let mut dns = DnsLab::start();
    let flooding = dns.lab.nodes[0].replica(11);
    let client = dns.lab.nodes[0].replica(12);
    dns.publish(&service(1, "web", &[&client]));
    let node = &dns.lab.nodes[0];
    let query = build_query("web.", RecordType::A).to_vec().expect("encode the query");
    let stop = Arc::new(AtomicBool::new(false));
    let started_at = System.monotonic();
    let admitted_before = datagrams_admitted(node);
    let sent = std::thread::scope(|scope| {
        let flooder = flood(query.clone(), Arc::clone(&stop));
        scope.spawn(|| flooding.run(move || flooder));
        eventually("the flood has used up its burst", || {
            datagrams_admitted(node) > admitted_before + QUERY_BURST_MAX
        });
        let queries =
            async move { timeout(2 * EXCHANGE_TIMEOUT, query_until_answered(query, QUERIES_DURING_FLOOD)).await };
        let sent = client.run(move || queries);
        stop.store(true, Ordering::Relaxed);
        sent.expect("the other replica gets its responses")
    });
    let admitted = datagrams_admitted(node) - admitted_before - sent;
    let seconds = (System.monotonic() - started_at).0.div_ceil(1_000);
    assert!(
        admitted <= QUERY_BURST_MAX + QUERY_RATE_MAX * seconds,
        "{admitted} queries of the flood have reached the server in {seconds} s"
    );
}

#[test]
fn dnsrr_rotates_endpoints_and_drops_removed_ones() {
    let mut dns = DnsLab::start();
    let node = &mut dns.lab.nodes[0];
    let first_replica = node.replica(11);
    let two = node.replica(12);
    let mut web = service(1, "web", &[&first_replica, &two]);
    web.endpoint_mode = EndpointMode::Dnsrr;
    dns.publish(&web);
    let packet = build_query("web.", RecordType::A).to_vec().expect("encode the query");
    let first = first_replica.run(move || async move {
        let mut first = BTreeSet::new();
        for _ in 0..2 {
            let answer = query_udp(gateway(), packet.clone()).await.expect("a response");
            assert_eq!(answer.answers.len(), 2);
            first.insert(addresses(&answer)[0]);
        }
        first
    });
    assert_eq!(first, BTreeSet::from([first_replica.address, two.address]));
    web.endpoints.truncate(1);
    dns.publish(&web);
    assert_eq!(
        addresses(&resolve(&first_replica, "web.", RecordType::A)),
        [first_replica.address]
    );
    web.endpoints.clear();
    dns.publish(&web);
    let empty = resolve(&first_replica, "web.", RecordType::A);
    assert_eq!(
        (empty.metadata.response_code, empty.answers.len()),
        (ResponseCode::NoError, 0)
    );
}

#[test]
fn external_names_are_forwarded_and_cached() {
    let mut dns = DnsLab::start();
    let first = dns.lab.nodes[0].replica(11);
    dns.zone.store(Arc::new(dns.lab.nodes[0].plan().zone));
    dns.lab.apply();
    assert_eq!(
        addresses(&resolve(&first, "example.org.", RecordType::A)),
        [UPSTREAM_ANSWER]
    );
    assert_eq!(
        addresses(&resolve(&first, "Example.org.", RecordType::A)),
        [UPSTREAM_ANSWER]
    );
    assert_eq!(
        dns.upstream_queries.load(Ordering::Relaxed),
        2,
        "once over UDP and once over TCP"
    );
}

#[test]
fn unresponsive_resolver_is_tried_last() {
    let mut lab = Lab::start(1);
    let first = lab.nodes[0].replica(11);
    let _queried = serve_upstream(&lab);
    let silent = SocketAddr::from((OUTSIDE, 5353));
    let queried = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&queried);
    lab.outside.run(move || async move {
        let socket = UdpSocket::bind(silent).await.expect("the port is free");
        tokio::task::spawn_local(async move {
            while socket.recv_from(&mut [0; 512]).await.is_ok() {
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });
    });
    let zone = Arc::new(ArcSwap::from_pointee(lab.nodes[0].plan().zone));
    let upstreams = vec![silent, SocketAddr::from((OUTSIDE, 53))];
    let _stop = serve(&lab, &zone, Upstreams::List(upstreams));
    for name in ["a.example.", "b.example.", "c.example."] {
        let question = build_query(name, RecordType::A);
        let packet = question.to_vec().expect("encode the query");
        eventually("the second resolver is queried", || {
            let packet = packet.clone();
            first.run(move || query_udp(gateway(), packet)).is_ok()
        });
    }
    let before = queried.load(Ordering::Relaxed);
    for name in ["two.example.", "three.example."] {
        assert_eq!(
            addresses(&resolve(&first, name, RecordType::A)),
            [UPSTREAM_ANSWER],
            "{name}"
        );
    }
    assert_eq!(
        (before > 0, queried.load(Ordering::Relaxed)),
        (true, before),
        "the unresponsive resolver is tried last"
    );
}

#[test]
fn servfail_when_no_upstream_responds() {
    let mut lab = Lab::start(1);
    let first = lab.nodes[0].replica(11);
    let zone = Arc::new(ArcSwap::from_pointee(lab.nodes[0].plan().zone));
    // Nothing listens on this port, so the external machine rejects queries immediately.
    let _stop = serve(&lab, &zone, Upstreams::List(vec![SocketAddr::from((OUTSIDE, 54))]));
    let answer = resolve(&first, "example.org.", RecordType::A);
    assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
}

#[test]
fn external_clients_are_refused() {
    let dns = DnsLab::start();
    dns.lab
        .outside
        .ip(&format!("route add 10.128.1.0/24 via {}", underlay_address(1)));
    let packet = build_query("example.org.", RecordType::A)
        .to_vec()
        .expect("encode the query");
    let answer = dns
        .lab
        .outside
        .run(move || query_udp(gateway(), packet))
        .expect("a response");
    assert_eq!(answer.metadata.response_code, ResponseCode::Refused);
}

#[test]
fn large_response_is_truncated_over_udp_and_complete_over_tcp() {
    let mut dns = DnsLab::start();
    let first = dns.lab.nodes[0].replica(11);
    let mut web = service(1, "web", &[&first]);
    let endpoint = |id: u32| Endpoint {
        earlier_ports: Default::default(),
        replica: ReplicaId(u64::from(id)),
        node: gantry_model::NodeId(2),
        address: Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 129, 0, 0)) + id),
        slot: Slot::Index(id),
    };
    web.endpoints = (1..=200).map(endpoint).collect();
    dns.publish(&web);
    let packet = build_query("tasks.web.", RecordType::A)
        .to_vec()
        .expect("encode the query");
    let again = packet.clone();
    let over_udp = first
        .run(move || query_udp(gateway(), packet))
        .expect("a response over UDP");
    assert!(over_udp.metadata.truncation);
    assert!(
        over_udp.answers.len() > 20,
        "the answers that fit are included: {}",
        over_udp.answers.len()
    );
    let over_tcp = first
        .run(move || query_tcp(gateway(), again))
        .expect("a response over TCP");
    assert_eq!((over_tcp.metadata.truncation, over_tcp.answers.len()), (false, 200));
}

#[test]
fn hostile_clients_do_not_stop_the_server() {
    let mut dns = DnsLab::start();
    let first = dns.lab.nodes[0].replica(11);
    dns.publish(&service(1, "web", &[&first]));
    let query = build_query("web.", RecordType::A).to_vec().expect("encode the query");
    first.run(move || async move {
        let socket = UdpSocket::bind("0.0.0.0:0").await.expect("bind a socket");
        socket.connect(gateway()).await.expect("connect to the server");
        for length in 0..query.len() {
            let _ = socket.send(&query[..length]).await;
        }
        // A compression pointer loop, inflated section counts, an all-zero header and an oversized packet.
        let mut looping = query.clone();
        looping.splice(12.., [0xc0, 0x0c, 0, 1, 0, 1]);
        let mut greedy = query.clone();
        greedy[4..12].fill(0xff);
        for packet in [looping, greedy, vec![0; 12], vec![0x55; 9000]] {
            let _ = socket.send(&packet).await;
        }
        // More connections than the limit, each sending only half of a length prefix.
        let mut silent = Vec::new();
        for _ in 0..80 {
            let mut stream = TcpStream::connect(gateway())
                .await
                .expect("the backlog accepts the connection");
            let _ = stream.write_all(&[0]).await;
            silent.push(stream);
        }
        let answer = query_udp(gateway(), query).await.expect("UDP is still served");
        assert_eq!(addresses(&answer), [vip(1)]);
        drop(silent);
    });
    eventually("TCP is served again", || {
        let packet = build_query("web.", RecordType::A).to_vec().expect("encode the query");
        first.run(move || query_tcp(gateway(), packet)).is_ok()
    });
}

#[test]
fn published_port_53_does_not_shadow_the_dns_server() {
    let mut dns = DnsLab::start();
    let first = dns.lab.nodes[0].replica(11);
    let mut resolver = service(1, "dns", &[&first]);
    resolver.ports = vec![
        port(53, Protocol::Udp, PortMode::Ingress),
        port(53, Protocol::Tcp, PortMode::Ingress),
    ];
    dns.publish(&resolver);
    assert_eq!(addresses(&resolve(&first, "dns.", RecordType::A)), [vip(1)]);
    let published = SocketAddr::from((underlay_address(1), 53));
    let answer = dns
        .lab
        .outside
        .run(move || lab::request_tcp(published))
        .expect("the port is published");
    assert_eq!(answer, (first.name.clone(), IpAddr::V4(OUTSIDE)));
}

#[test]
fn server_stops_on_shutdown() {
    let lab = Lab::start(1);
    let zone = Arc::new(ArcSwap::from_pointee(Zone::default()));
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let has_stopped = lab.nodes[0].machine.run(move || async move {
        let server = DnsServer::bind(listen, zone, Upstreams::default())
            .await
            .expect("bind the address");
        let (stop, stopped) = oneshot::channel::<()>();
        let running = tokio::task::spawn_local(server.run(async {
            let _ = stopped.await;
        }));
        drop(stop);
        timeout(Duration::from_secs(5), running).await.is_ok()
    });
    assert!(has_stopped);
}

#[test]
fn srv_and_ptr_queries_are_resolved() {
    let mut dns = DnsLab::start();
    let node = &mut dns.lab.nodes[0];
    let first = node.replica(11);
    let two = node.replica(12);
    let outsider = node.replica_on(13, "bank", &["bank_default"]);
    let mut web = service(1, "web", &[&first, &two]);
    web.ports = vec![lab::port(8080, Protocol::Tcp, PortMode::Ingress)];
    dns.publish(&web);
    let answer = resolve(&first, "_80._tcp.web.", RecordType::SRV);
    let records = |message: &Message| -> BTreeSet<String> {
        message.answers.iter().map(|record| record.data.to_string()).collect()
    };
    let expected = ["0 0 80 web.11.shop.", "0 0 80 web.12.shop."].map(str::to_string);
    assert_eq!(records(&answer), BTreeSet::from(expected));
    assert_eq!(
        answer.additionals.len(),
        2,
        "the targets' addresses are additional records"
    );
    assert_eq!(addresses(&resolve(&first, "web.12.", RecordType::A)), [two.address]);
    let [_, b, c, d] = two.address.octets();
    let reverse = format!("{d}.{c}.{b}.10.in-addr.arpa.");
    let expected = BTreeSet::from(["web.12.shop.".to_string()]);
    assert_eq!(records(&resolve(&first, &reverse, RecordType::PTR)), expected);
    let hidden = resolve(&outsider, &reverse, RecordType::PTR);
    assert_eq!(hidden.metadata.response_code, ResponseCode::NXDomain);
    assert_eq!(dns.upstream_queries.load(Ordering::Relaxed), 0, "no query is forwarded");
    assert_eq!(
        addresses(&resolve(&first, "example.org.", RecordType::A)),
        [UPSTREAM_ANSWER]
    );
    let attached = web.networks.get_mut("shop_default").expect("the service is attached");
    attached.internal = true;
    dns.publish(&web);
    let confined = resolve(&first, "example.org.", RecordType::A);
    assert_eq!(
        confined.metadata.response_code,
        ResponseCode::NXDomain,
        "cached external names are not served either"
    );
}

/// Returns a UDP socket that fails instead of blocking forever.
fn blocking_socket(address: SocketAddr) -> std::net::UdpSocket {
    let socket = std::net::UdpSocket::bind(address).expect("the address is free");
    socket
        .set_read_timeout(Some(EXCHANGE_TIMEOUT))
        .expect("set the read timeout");
    socket
}

/// Returns a socket of the replica that has sent a query to the node.
fn send_query(replica: &Replica, name: &str) -> std::net::UdpSocket {
    let socket = replica.run(|| async { blocking_socket(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))) });
    let query = build_query(name, RecordType::A).to_vec().expect("encode the query");
    socket.send_to(&query, gateway()).expect("the query is sent");
    socket
}

fn receive_response(socket: &std::net::UdpSocket) -> Message {
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer).expect("the query gets a response");
    Message::from_vec(&buffer[..length]).expect("valid message")
}

/// Returns a server that responds to each UDP query on `address` with `answer`, or with REFUSED if there is none.
fn resolver(address: Ipv4Addr, answer: Option<Ipv4Addr>) -> impl Future<Output = ()> {
    let socket = std::net::UdpSocket::bind((address, 53)).expect("port 53 is free");
    socket.set_nonblocking(true).expect("a valid socket");
    async move {
        let socket = UdpSocket::from_std(socket).expect("a valid socket");
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let mut response = upstream_response(&buffer[..length], answer.unwrap_or(UPSTREAM_ANSWER));
            if answer.is_none() {
                response[3] |= u16::from(ResponseCode::Refused) as u8;
            }
            let _ = socket.send_to(&response, from).await;
        }
    }
}

impl DnsLab {
    /// Runs a [`resolver`] in a replica.
    fn serve_in(&self, replica: &Replica, address: Ipv4Addr, answer: Option<Ipv4Addr>) {
        // The socket is bound inside the replica and served by another machine's runtime.
        let server = replica.run(move || std::future::ready(resolver(address, answer)));
        self.lab.outside.spawn(move || server);
    }

    fn set_servers(&mut self, replica: &Replica, servers: &[Ipv4Addr]) {
        let node = &mut self.lab.nodes[0];
        let local = node.network.replicas.get_mut(&replica.id).expect("a local replica");
        local.dns = servers.iter().copied().map(IpAddr::V4).collect();
        self.zone.store(Arc::new(node.plan().zone));
    }
}

#[test]
fn own_servers_are_queried_from_the_namespace_of_their_client() {
    let mut dns = DnsLab::start();
    let node = &mut dns.lab.nodes[0];
    let client = node.replica(11);
    let neighbor = node.replica(12);
    let outsider = node.replica_on(13, "bank", &["bank_default"]);
    dns.publish(&service(1, "web", &[&neighbor]));
    let [of_node, of_client, of_neighbor] = [1, 2, 3].map(|host| Ipv4Addr::new(203, 0, 113, host));
    let loopback = Ipv4Addr::LOCALHOST;
    let refusing = Ipv4Addr::new(127, 0, 0, 2);
    dns.lab.nodes[0].machine.run(move || async move {
        tokio::task::spawn_local(resolver(loopback, Some(of_node)));
    });
    dns.serve_in(&client, loopback, Some(of_client));
    dns.serve_in(&client, refusing, None);
    dns.serve_in(&neighbor, neighbor.address, Some(of_neighbor));
    let lookup = |replica: &Replica, name: &str| receive_response(&send_query(replica, name));

    dns.set_servers(&client, &[refusing, refusing, refusing, loopback]);
    assert_eq!(addresses(&lookup(&neighbor, "a.example.")), [UPSTREAM_ANSWER]);
    assert_eq!(addresses(&lookup(&client, "a.example.")), [of_client]);
    assert_eq!(
        addresses(&lookup(&neighbor, "a.example.")),
        [UPSTREAM_ANSWER],
        "the caches are separate"
    );
    assert_eq!(addresses(&lookup(&client, "web.")), [vip(1)]);

    dns.set_servers(&client, &[neighbor.address]);
    assert_eq!(addresses(&lookup(&client, "b.example.")), [of_neighbor]);
    for unreachable in [loopback, neighbor.address] {
        dns.set_servers(&outsider, &[unreachable]);
        let code = lookup(&outsider, "b.example.").metadata.response_code;
        assert_eq!(code, ResponseCode::ServFail, "{unreachable}");
    }

    dns.set_servers(&outsider, &[OUTSIDE]);
    let packet = build_query("c.example.", RecordType::A)
        .to_vec()
        .expect("encode the query");
    eventually("a query over TCP is forwarded", || {
        let packet = packet.clone();
        let response = outsider.run(move || query_tcp(gateway(), packet));
        response.is_ok_and(|response| addresses(&response) == [UPSTREAM_ANSWER])
    });
}

#[test]
fn a_handover_completes_forwarded_queries_and_keeps_queued_ones() {
    let mut lab = Lab::start(1);
    let client = lab.nodes[0].replica(11);
    lab.publish(&service(1, "web", &[&client]));
    let upstream_address = SocketAddr::from((OUTSIDE, 53));
    let upstream = lab
        .outside
        .run(move || async move { blocking_socket(upstream_address) });
    let zone = Arc::new(ArcSwap::from_pointee(lab.nodes[0].plan().zone));
    // The sender stops the server, and the receiver then reports that it no longer accepts queries.
    let start = |sockets: Vec<OwnedFd>| {
        let zone = Arc::clone(&zone);
        let (stop, stop_requested) = oneshot::channel::<()>();
        let (stopping, stopped) = oneshot::channel::<()>();
        let sockets = lab.nodes[0].machine.run(move || async move {
            let server = DnsServer::adopt(sockets, gateway(), zone, Upstreams::List(vec![upstream_address])).await;
            let server = server.expect("bind the gateway address");
            let sockets = server.sockets().expect("duplicate the sockets");
            tokio::task::spawn_local(server.run(async move {
                let _ = stop_requested.await;
                drop(stopping);
            }));
            sockets
        });
        (sockets, stop, stopped)
    };

    let (sockets, stop, stopped) = start(Vec::new());
    let forwarded = send_query(&client, "example.org.");
    let mut buffer = [0; 512];
    let (length, from) = upstream.recv_from(&mut buffer).expect("the query is forwarded");
    drop(stop);
    let _ = stopped.blocking_recv();
    let response = upstream_response(&buffer[..length], UPSTREAM_ANSWER);
    upstream.send_to(&response, from).expect("the response is sent");
    assert_eq!(addresses(&receive_response(&forwarded)), [UPSTREAM_ANSWER]);

    let queued = send_query(&client, "web.");
    let _successor = start(sockets);
    assert_eq!(addresses(&receive_response(&queued)), [vip(1)]);
}
