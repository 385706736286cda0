//! Name resolution through the C libraries: `dns`, the node's search domains, and an agent that is down or upgraded.

use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, Lab, binary, busybox_rootfs, program_rootfs, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    // A long lease, so that the replicas are not replaced while the agent is down.
    lease_s: 120,
};
const NODE: &str = "h2";
const IMAGE: &str = "lookup:v1";
/// The address that both upstream servers return for the names in their domain.
const EXTERNAL: &str = "192.0.2.7";
/// The containers that resolve names in a loop.
const CLIENTS: [&str; 5] = ["plain", "own", "tcp", "bridged", "attached"];
/// Lookups by each client that show that names resolve in a situation.
const LOOKUPS: usize = 10;

/// Prints the IPv4 address of each argument, or the error.
const PROGRAM: &str = r#"
#include <netdb.h>
#include <stdio.h>
int main(int count, char **names) {
    for (int index = 1; index < count; index++) {
        struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
        char address[64];
        int error = getaddrinfo(names[index], NULL, &hints, &found);
        if (!error) error = getnameinfo(found->ai_addr, found->ai_addrlen, address, sizeof address, NULL, 0, NI_NUMERICHOST);
        if (error) printf("failed %s: %s\n", names[index], gai_strerror(error));
        else printf("%s\n", address);
    }
}
"#;

/// `/watch CLIENT DOMAIN [SERVICE]` resolves the service and new names in the domain forever. `-` stands for no domain.
const WATCH: &str = r#"
while :; do
    round=$((round + 1))
    [ "$2" = - ] || external=name$round.$2
    /program $external $3 >>/tmp/lookups-$1
    sleep 0.05
done
"#;

const MANIFEST: &str = r#"
name: names
services:
  plain: { image: "lookup:v1", command: [sh, /watch, plain, corp.test, plain] }
  own: { image: "lookup:v1", command: [sh, /watch, own, private.test, own], dns: [10.77.0.1] }
  tcp: { image: "lookup:v1", command: [sh, /watch, tcp, "-", tcp], dns_opt: [use-vc], dns_search: "." }
networks:
  default: { attachable: true }
"#;

#[test]
fn glibc_resolves_names_as_in_docker_with_and_without_an_agent() {
    let cluster = &start(&["cc"]);
    assert_docker_semantics(cluster);
    // musl applies no search domain with `ndots:0`.
    assert_eq!(lookup(cluster, "plain.1", "db"), EXTERNAL);
    assert_no_lookup_fails_without_an_agent(cluster);
    assert_confined(cluster);

    // A process cannot work without its broker.
    let before = dns_processes(cluster);
    let _ = shell(cluster, &format!("kill -KILL {}", brokers(cluster).join(" ")));
    until_replaced(cluster, &before);
    until_lookups_continue(cluster);

    let before = dns_processes(cluster);
    let _ = shell(cluster, &format!("kill -KILL {}", before.join(" ")));
    until_replaced(cluster, &before);
    until("the restarted process has the zone", || {
        // The server may not have reconnected to the new agent yet.
        let output = cluster.gantry(&["exec", "own.1", "--", "/program", "new.private.test"]);
        let is_resolved = output.out.trim() == EXTERNAL;
        is_resolved.then_some(()).ok_or_else(|| format!("{output:?}"))
    });
}

#[test]
#[ignore = "needs musl-tools"]
fn musl_resolves_names_as_in_docker_with_and_without_an_agent() {
    let cluster = &start(&["musl-gcc", "-static"]);
    assert_docker_semantics(cluster);
    assert_no_lookup_fails_without_an_agent(cluster);

    // No name changes, so only the agent's own check finds the hang.
    let before = dns_processes(cluster);
    let _ = shell(cluster, &format!("kill -STOP {}", before.join(" ")));
    until_replaced(cluster, &before);
    assert_eq!(lookup(cluster, "own.1", "new.private.test"), EXTERNAL);
}

/// Starts the clients on a node whose resolver is on its loopback and knows `corp.test`. A server on h1 knows `private.test`.
fn start(compiler: &[&str]) -> Cluster {
    let cluster = Cluster::start(SHAPE);
    for (host, address, domain) in [
        (NODE, "127.0.0.53:53", "corp.test"),
        ("h1", "10.77.0.1:53", "private.test"),
    ] {
        let _ = cluster
            .lab
            .spawn(host, "names.log", &[env!("CARGO_BIN_EXE_names"), address, domain]);
        until("the resolver listens", || {
            let sockets = cluster.lab.exec(host, &["ss", "-Hlun"]).out;
            sockets.contains(address).then_some(()).ok_or(sockets)
        });
    }
    let file = cluster.lab.write(
        NODE,
        "resolv.conf",
        "nameserver 127.0.0.53\nsearch corp.test\noptions edns0\n",
    );
    let _ = shell(&cluster, &format!("mount --bind {file} /etc/resolv.conf"));
    import_image(&cluster, compiler);
    let manifest = cluster.manifest("compose.yaml", MANIFEST);
    let _ = cluster.gantry(&["apply", "-f", &manifest]).ok();
    for service in ["plain", "own", "tcp"] {
        let _ = cluster.until_ready(service, 1);
    }
    let private = Lab::address("h1");
    for options in [
        format!("--name bridged {IMAGE} sh /watch bridged corp.test"),
        format!(
            "--name attached --network names_default --dns {private} {IMAGE} sh /watch attached private.test plain"
        ),
    ] {
        let command: Vec<&str> = ["run", "-d"].into_iter().chain(options.split(' ')).collect();
        let _ = cluster.gantry_on(NODE, &command).ok();
    }
    cluster
}

fn import_image(cluster: &Cluster, compiler: &[&str]) {
    let dir = cluster.dir();
    let source = cluster.manifest("lookup.c", PROGRAM);
    let program = dir.join("lookup");
    let mut compile = Command::new(compiler[0]);
    let compiled = compile
        .args(&compiler[1..])
        .arg(source)
        .arg("-o")
        .arg(&program)
        .status();
    assert!(compiled.is_ok_and(|status| status.success()), "{compiler:?}");
    let root = program_rootfs(dir, &program);
    std::fs::write(root.join("watch"), WATCH).expect("the script can be written");
    let tar = busybox_rootfs(dir);
    let mut append = Command::new("tar");
    let appended = append.arg("-rf").arg(&tar).arg("-C").arg(root).arg(".").status();
    assert!(appended.is_ok_and(|status| status.success()));
    let _ = cluster.gantry(&["image", "import", &tar.to_string_lossy(), IMAGE]).ok();
}

fn assert_docker_semantics(cluster: &Cluster) {
    for (replica, expected) in [
        ("own.1", &["search corp.test", "options edns0 ndots:0"][..]),
        ("tcp.1", &["options use-vc ndots:0"]),
    ] {
        let file = cluster.gantry(&["exec", replica, "--", "cat", "/etc/resolv.conf"]).ok();
        let lines: Vec<&str> = file.lines().collect();
        assert!(
            lines[0].starts_with("nameserver 10.") && !lines[0].ends_with(" 10.77.0.1"),
            "{file}"
        );
        assert_eq!(&lines[1..], expected, "{replica}");
    }
    for (replica, known, unknown) in [
        ("plain.1", "a.corp.test.", "a.private.test."),
        ("own.1", "a.private.test.", "a.corp.test."),
    ] {
        assert_eq!(lookup(cluster, replica, known), EXTERNAL, "{replica}");
        let output = lookup(cluster, replica, unknown);
        assert!(output.starts_with(&format!("failed {unknown}")), "{replica}: {output}");
    }
    // The service wins, although its name also exists in the search domain.
    assert_eq!(lookup(cluster, "plain.1", "own.corp.test"), EXTERNAL);
    let address = lookup(cluster, "plain.1", "own");
    assert!(address.starts_with("10."), "{address}");
}

fn assert_no_lookup_fails_without_an_agent(cluster: &Cluster) {
    let other_build = cluster.dir().join("gantry");
    std::fs::copy(binary(), &other_build).expect("the program can be copied");
    let before = dns_processes(cluster);
    assert_eq!(before.len(), 2, "one for the cluster network and one for the bridge");
    let agent = cluster.process("agent", NODE);
    agent.signal("KILL");
    until("the agent has exited", || {
        (!agent.is_alive()).then_some(()).ok_or_else(|| NODE.to_string())
    });
    until_lookups_continue(cluster);
    cluster.start_agent_from(NODE, &other_build.to_string_lossy());
    until_replaced(cluster, &before);
    until_lookups_continue(cluster);
    for client in CLIENTS {
        let lookups = lookups_of(cluster, client);
        assert!(!lookups.contains("failed"), "{client}: {lookups}");
    }
}

fn assert_confined(cluster: &Cluster) {
    /// `CAP_SYS_ADMIN` and `CAP_DAC_READ_SEARCH`.
    const BROKER_CAPABILITIES: u64 = (1 << 21) | (1 << 2);
    for pid in dns_processes(cluster) {
        cluster.lab.assert_confined(NODE, &pid, 65_521, 0);
        cluster.lab.until_memory_is_limited(NODE, &pid);
    }
    let brokers = until("the previous brokers have exited", || match brokers(cluster) {
        brokers if brokers.len() == 2 => Ok(brokers),
        brokers => Err(brokers.join(" ")),
    });
    for pid in brokers {
        cluster.lab.assert_confined(NODE, &pid, 65_533, BROKER_CAPABILITIES);
    }
}

fn brokers(cluster: &Cluster) -> Vec<String> {
    let found = cluster.lab.exec(NODE, &["pgrep", "-fx", "gantry network dns-broker"]);
    found.out.lines().map(str::to_string).collect()
}

fn until_lookups_continue(cluster: &Cluster) {
    let successes = |client: &str| {
        let lookups = lookups_of(cluster, client);
        lookups.lines().filter(|line| !line.starts_with("failed")).count()
    };
    for (client, before) in CLIENTS.map(|client| (client, successes(client))) {
        until(&format!("{client} resolves names"), || {
            let has_continued = successes(client) >= before + LOOKUPS;
            has_continued.then_some(()).ok_or_else(|| lookups_of(cluster, client))
        });
    }
}

fn until_replaced(cluster: &Cluster, before: &[String]) {
    until("the DNS processes are replaced", || {
        let current = dns_processes(cluster);
        let is_replaced = current.len() == before.len() && current.iter().all(|pid| !before.contains(pid));
        is_replaced.then_some(()).ok_or_else(|| current.join(" "))
    });
}

fn dns_processes(cluster: &Cluster) -> Vec<String> {
    let found = cluster.lab.exec(NODE, &["pgrep", "-fx", "gantry network dns-daemon"]);
    found.out.lines().map(str::to_string).collect()
}

/// Returns the output of a client's lookups. Works without an agent.
fn lookups_of(cluster: &Cluster, client: &str) -> String {
    let script =
        format!("for root in /proc/[0-9]*/root; do cat $root/tmp/lookups-{client} && break; done 2>/dev/null; true");
    shell(cluster, &script)
}

fn lookup(cluster: &Cluster, replica: &str, name: &str) -> String {
    let output = cluster.gantry(&["exec", replica, "--", "/program", name]).ok();
    output.trim().to_string()
}

fn shell(cluster: &Cluster, script: &str) -> String {
    cluster.lab.exec(NODE, &["sh", "-c", script]).ok()
}
