//! The boundary between containers and hosts: published ports against host programs, control ports, unpublished ports, and UDP
//! flows that predate a published port.

use std::fs::File;
use std::net::UdpSocket;
use std::path::Path;
use std::time::Duration;

use gantry_tests::{
    Cluster, ClusterSpec, CommandOutput, DEADLINE, Lab, Process, Stopwatch, binary, program_rootfs, until, within,
};
use nix::sched::{CloneFlags, setns};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

const SERVE: &str = "echo container > /www/index.html; exec httpd -f -p 80 -h /www";

fn start() -> Cluster {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

/// Deploys the service `web` with one replica on h2 and the additional keys in `extra`.
fn apply_web(cluster: &Cluster, extra: &str) {
    let _ = try_apply_web(cluster, extra).ok();
}

fn try_apply_web(cluster: &Cluster, extra: &str) -> CommandOutput {
    let text = format!(
        "name: shop\nservices:\n  web:\n    image: busybox:v1\n    command: [sh, -c, '{SERVE}']\n    stop_grace_period: 0s\n    \
         deploy: {{ placement: {{ constraints: [node.hostname == h2] }} }}\n    {extra}\n"
    );
    let manifest = cluster.manifest("web.yaml", &text);
    cluster.gantry(&["apply", "--wait", "-f", &manifest])
}

/// Starts a web server on a host that responds with `host`, and waits until it listens.
fn host_program(cluster: &Cluster, host: &str, port: u16) -> Process {
    let script = format!(
        "mkdir -p /run/gantry/www; echo host > /run/gantry/www/index.html; exec busybox httpd -f -p {port} -h /run/gantry/www"
    );
    let process = cluster.lab.spawn(host, "httpd.log", &["sh", "-c", &script]);
    until("the host program listens", || {
        let sockets = cluster.lab.exec(host, &["ss", "-Hltn", &format!("sport = :{port}")]);
        (!sockets.out.is_empty()).then_some(()).ok_or(sockets.err)
    });
    process
}

/// Returns the body that `client` gets from `address`, or an empty string.
fn get(cluster: &Cluster, client: &str, address: &str) -> String {
    let curl = [
        "curl",
        "-s",
        "-m",
        "2",
        "-H",
        "Host: shop.test",
        &format!("http://{address}/"),
    ];
    cluster.lab.exec(client, &curl).out.trim().to_string()
}

fn until_body(cluster: &Cluster, client: &str, address: &str, expected: &str) {
    within(DEADLINE, &format!("{client} gets '{expected}' from {address}"), || {
        let body = get(cluster, client, address);
        if body == expected { Ok(()) } else { Err(body) }
    });
}

fn until_explained(cluster: &Cluster, expected: &str) -> String {
    until(&format!("explain reports '{expected}'"), || {
        let text = cluster.gantry(&["explain", "web"]).out;
        if text.contains(expected) { Ok(text) } else { Err(text) }
    })
}

/// Binds a UDP socket in the network namespace of a host.
fn udp_socket(cluster: &Cluster, host: &str, port: u16) -> UdpSocket {
    let namespace = File::open(format!("/run/netns/lab-{}-{host}", cluster.lab.name())).expect("the host exists");
    let bind = std::thread::spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET).expect("the tests run as root");
        UdpSocket::bind(("0.0.0.0", port)).expect("the port is free")
    });
    let socket = bind.join().expect("the socket is bound");
    let timeout = Some(Duration::from_millis(200));
    socket.set_read_timeout(timeout).expect("a valid timeout");
    socket
}

#[test]
fn host_program_keeps_its_port_until_it_stops_permanently() {
    let cluster = start();
    let programs = [2222, 2223].map(|port| host_program(&cluster, "h2", port));
    let applied = try_apply_web(
        &cluster,
        "ports: ['2222:80', { target: 80, published: '2223', mode: host }]",
    );
    assert!(
        applied.err.contains("port 2223/tcp is published on no node"),
        "{applied:?}"
    );
    until_body(&cluster, "h1", "10.77.0.3:2222", "container");
    for port in [2222, 2223] {
        assert_eq!(get(&cluster, "h1", &format!("10.77.0.2:{port}")), "host");
        assert_eq!(get(&cluster, "h2", &format!("127.0.0.1:{port}")), "host");
        let text = until_explained(
            &cluster,
            &format!("node h2: port {port}/tcp is in use by a host program"),
        );
        assert!(!text.contains("node h3: port"), "{text}");
    }

    // During a restart the port is briefly closed, and traffic must not reach the container.
    let stopped = Stopwatch::start();
    programs[0].kill();
    until_body(&cluster, "h1", "10.77.0.2:2222", "container");
    assert!(stopped.elapsed() > Duration::from_secs(5), "{:?}", stopped.elapsed());
    until("the conflict is no longer reported", || {
        let text = cluster.gantry(&["explain", "web"]).out;
        if text.contains("port 2222/tcp is in use") {
            Err(text)
        } else {
            Ok(())
        }
    });
}

#[test]
fn a_host_program_that_starts_later_gets_its_port_even_without_an_agent() {
    let cluster = start();
    apply_web(&cluster, "ports: ['2222:80']");
    let run = ["run", "-d", "-p", "0.0.0.0:2223:80", "busybox:v1", "sh", "-c", SERVE];
    let _ = cluster.gantry_on("h3", &run).ok();
    for port in [2222, 2223] {
        until_body(&cluster, "h1", &format!("10.77.0.3:{port}"), "container");
    }
    cluster.process("agent", "h3").kill();
    for port in [2222, 2223] {
        host_program(&cluster, "h3", port);
        assert_eq!(get(&cluster, "h1", &format!("10.77.0.3:{port}")), "host");
    }
    cluster.start_agent("h3");
    for port in [2222, 2223] {
        until_body(&cluster, "h3", &format!("127.0.0.1:{port}"), "host");
    }
    until_explained(&cluster, "node h3: port 2222/tcp is in use by a host program");
}

#[test]
fn ingress_waits_for_a_port_held_by_a_host_program() {
    let cluster = start();
    let program = host_program(&cluster, "h3", 80);
    apply_web(&cluster, "x-gantry: { ingress: { host: shop.test, port: 80 } }");
    until_body(&cluster, "h1", "10.77.0.2", "container");
    let text = until_explained(&cluster, "node h3: port 80/tcp is in use by a host program");
    assert!(!text.contains("h2: port"), "{text}");
    assert_eq!(get(&cluster, "h1", "10.77.0.3"), "host");
    program.kill();
    until_body(&cluster, "h1", "10.77.0.3", "container");
}

#[test]
fn a_route_to_the_replica_pool_reaches_no_unpublished_port() {
    let cluster = start();
    apply_web(&cluster, "ports: ['8080:80']");
    let replica = cluster.until_ready("web", 1).remove(0);
    let address = replica["address"].as_str().expect("a replica has an address");
    let service = cluster.json(&["service", "inspect", "web"]).expect("it exists");
    let mut networks = service["networks"].as_object().into_iter().flatten();
    let vip = networks.find_map(|(_, network)| network["vip"].as_str());
    for target in [address, vip.expect("the service has a virtual address")] {
        for node in ["h2", "h3"] {
            let via = Lab::address(node);
            until_body(&cluster, node, target, "container");
            let _ = cluster
                .lab
                .exec("h1", &["ip", "route", "replace", target, "via", &via])
                .ok();
            assert_eq!(get(&cluster, "h1", target), "", "{target} via {node}");
            assert_eq!(get(&cluster, "h1", &format!("{via}:8080")), "container");
        }
    }

    // Nor does a route through a VXLAN link to the replica's node.
    let own = cluster
        .lab
        .exec("h2", &["ip", "-brief", "link", "show", "gantry0t"])
        .ok();
    let mac = own.split_whitespace().nth(2).expect("the link has a MAC address");
    let link = format!(
        "ip link add stranger type vxlan id 7602 remote 10.77.0.2 dstport 7602
        ip link set stranger address 02:42:0a:80:09:01 up
        ip route replace {address} dev stranger src 10.77.0.1
        ip neighbor add {address} dev stranger lladdr {mac}"
    );
    let _ = cluster.lab.exec("h1", &["sh", "-ec", &link]).ok();
    assert_eq!(get(&cluster, "h1", address), "", "through the tunnel");
}

#[test]
fn containers_cannot_connect_to_control_ports() {
    let cluster = start();
    apply_web(&cluster, "ports: ['8080:80']");
    host_program(&cluster, "h1", 9000);
    until_body(&cluster, "h1", "10.77.0.3:8080", "container");
    // The server also listens on addresses that it does not advertise.
    let alias = ["ip", "address", "add", "10.77.0.101/24", "dev", "eth0"];
    let _ = cluster.lab.exec("h1", &alias).ok();
    let probe = "gateway=$(ip route | awk '/^default/ { print $3 }'); \
        for to in 10.77.0.1:7600 10.77.0.101:7600 10.77.0.2:7601 10.77.0.3:7601 $gateway:7601 10.77.0.1:9000 10.77.0.3:8080; do \
        if nc -w 2 ${to%:*} ${to#*:} </dev/null >/dev/null 2>&1; then echo $to; fi; done";
    let expected = "10.77.0.1:9000\n10.77.0.3:8080\n";
    assert_eq!(
        cluster.gantry(&["exec", "web.1", "--", "sh", "-c", probe]).ok(),
        expected
    );
    let run = ["run", "--rm", "busybox:v1", "sh", "-c", probe];
    assert_eq!(cluster.gantry_on("h2", &run).ok(), expected);
}

#[test]
fn udp_client_with_a_fixed_source_port_gets_a_reply_once_the_replica_is_ready() {
    let cluster = Cluster::start(SHAPE);
    let root = program_rootfs(cluster.dir(), Path::new(env!("CARGO_BIN_EXE_udp-echo")));
    let tar = cluster.dir().join("echo.tar");
    let root = root.to_string_lossy();
    let tar = tar.to_string_lossy();
    let packed = std::process::Command::new("tar")
        .args(["-C", &root, "-cf", &tar, "."])
        .status();
    assert!(packed.is_ok_and(|status| status.success()));
    let import = ["image", "import", &tar, "echo:v1", "--change", "CMD [\"/program\"]"];
    let _ = cluster.gantry(&import).ok();
    let clients = [15514, 15515, 15516].map(|port| (udp_socket(&cluster, "h1", 0), port));
    let ping = |(client, port): &(UdpSocket, u16)| {
        let sent = client.send_to(b"ping", ("10.77.0.2", *port));
        let reply = sent.and_then(|_| client.recv(&mut [0; 16]));
        reply.map(drop).map_err(|error| format!("port {port}: {error}"))
    };
    // A stale entry expires 30 s after the last packet, and never while the client retries.
    let expect_reply = |client| within(Duration::from_secs(5), "the client gets a reply", || ping(client));

    assert!(clients.iter().all(|client| ping(client).is_err()));
    let text = "name: udp\nservices:\n  echo:\n    image: echo:v1\n    stop_grace_period: 0s\n    \
        ports: ['15514:53/udp', { target: 53, published: '15515', protocol: udp, mode: host }]\n    \
        deploy: { placement: { constraints: [node.hostname == h2] } }\n";
    let apply = ["apply", "--wait", "-f", &cluster.manifest("udp.yaml", text)];
    let _ = cluster.gantry(&apply).ok();
    clients[..2].iter().for_each(expect_reply);

    let _ = cluster.gantry(&["service", "scale", "echo=0"]).ok();
    for client in &clients[..2] {
        until("the port is closed", || ping(client).err().ok_or_else(String::new));
    }
    let _ = cluster.gantry(&["service", "scale", "echo=1"]).ok();
    let _ = cluster.until_ready("echo", 1);
    clients[..2].iter().for_each(expect_reply);

    assert!(ping(&clients[2]).is_err());
    let _ = cluster
        .gantry_on("h2", &["run", "-d", "-p", "0.0.0.0:15516:53/udp", "echo:v1"])
        .ok();
    expect_reply(&clients[2]);

    // The established flow moves to a host program that binds the port.
    let program = udp_socket(&cluster, "h2", 15514);
    until("the host program receives the flow", || {
        let _ = ping(&clients[0]);
        program.recv(&mut [0; 16]).map_err(|error| error.to_string())
    });
}

#[test]
fn a_host_program_keeps_its_ipv6_port() {
    let cluster = start();
    for index in 1..=3 {
        let address = format!("fd00:77::{index}/64");
        let add = ["ip", "address", "add", &address, "dev", "eth0", "nodad"];
        let _ = cluster.lab.exec(&format!("h{index}"), &add).ok();
    }
    host_program(&cluster, "h2", 2222);
    apply_web(
        &cluster,
        "ports: ['2222:80']\nnetworks: { default: { enable_ipv6: true } }",
    );
    until_body(&cluster, "h1", "[fd00:77::3]:2222", "container");
    for client in ["h1", "h2"] {
        assert_eq!(get(&cluster, client, "[fd00:77::2]:2222"), "host");
    }
}

#[test]
fn containers_cannot_connect_to_an_agent_on_a_custom_port() {
    let cluster = start();
    cluster.process("agent", "h3").kill();
    let binary = binary();
    let parent = format!("gantry-{}-h3", cluster.lab.name());
    let mut agent = vec![binary.as_str(), "agent", "--name", "h3", "--cgroup-parent", &parent];
    agent.extend(["--listen", "0.0.0.0:7700", "--advertise", "10.77.0.3:7700"]);
    let _ = cluster.lab.spawn("h3", "agent.log", &agent);
    let connect = ["nc", "-w", "2", "10.77.0.3", "7700"];
    until("the agent listens", || {
        let result = cluster.lab.exec("h2", &[&["busybox"], &connect[..]].concat());
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });
    for node in ["h2", "h3"] {
        until("the connection is refused", || {
            let result = cluster.gantry_on(node, &[&["run", "--rm", "busybox:v1"], &connect[..]].concat());
            let is_refused = result.code == 1 && result.err.contains("Connection refused");
            is_refused.then_some(()).ok_or(result.err)
        });
    }
}
