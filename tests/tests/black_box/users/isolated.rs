//! Isolated namespaces, as their editors and their neighbors see them.
//!
//! `h1` is the nodes' default gateway, and has one address that stands for the Internet and one for another private network.

use std::process::{Child, Stdio};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Kubernetes, until};

use super::{User, admin, assert_denied, assert_fails};

const INTERNET: &str = "203.0.113.9:8099";
const PRIVATE: &str = "192.168.50.9:8099";
/// A program of a node, and one of another machine on the nodes' network.
const NODE: &str = "10.77.0.2:8099";
const NEIGHBOR: &str = "10.77.0.1:8099";

/// The first host ID of user namespaces.
const MAPPED_IDS: u64 = 1 << 30;

const SERVE: &str = "image: 'busybox:1', command: [httpd, -f, -p, '80', -h, /etc], stop_grace_period: 0s";

const DUAL_STACK: &str = "networks: { default: { enable_ipv6: true } }";

const PODS: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: pods, namespace: NAMESPACE }
spec:
  selector: { matchLabels: { app: pods } }
  template:
    metadata: { labels: { app: pods } }
    spec:
      terminationGracePeriodSeconds: 0
      shareProcessNamespace: true
      containers:
        - name: web
          image: busybox:1
          command: [httpd, -f, -p, '80', -h, /etc]
          volumeMounts: [{ name: image, mountPath: /image }]
      volumes: [{ name: image, image: { reference: 'busybox:2' } }]
";

const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: egress, namespace: team }
spec: { podSelector: {}, policyTypes: [Egress], egress: RULES }
";

fn start() -> Option<Kubernetes> {
    let cluster = Kubernetes::start(2)?;
    let sh = |host: &str, script: &str| drop(cluster.lab.exec(host, &["sh", "-c", script]).ok());
    sh(
        "h1",
        "ip address add 203.0.113.9 dev lo && ip address add 192.168.50.9 dev lo",
    );
    for node in cluster.agents() {
        sh(&node, "ip route replace default via 10.77.0.1");
    }
    for host in ["h1", "h2"] {
        let _ = cluster.lab.write(host, "www/hosts", "localhost\n");
        let script = "cd /srv/www && exec python3 -m http.server 8099";
        let _ = cluster.lab.spawn(host, "http.log", &["sh", "-c", script]);
    }
    for address in [INTERNET, PRIVATE, NODE] {
        until("the servers respond", || {
            let output = cluster.lab.exec(
                "h3",
                &["curl", "-fsS", "--noproxy", "*", &format!("http://{address}/hosts")],
            );
            (output.code == 0).then_some(()).ok_or(output.err)
        });
    }
    Some(cluster)
}

fn compose_file(cluster: &Cluster, namespace: &str, text: &str) -> String {
    let text = format!("name: {namespace}\n{text}\n");
    cluster.lab.write("h1", &format!("{namespace}/compose.yaml"), &text)
}

/// Returns a script that prints the addresses that serve HTTP within some seconds, in the order of their texts.
fn probe(addresses: &[&str], seconds: u32) -> String {
    let addresses = addresses.join(" ");
    let request = format!("timeout {seconds} wget -qO /dev/null http://$a/hosts 2>/dev/null");
    format!("echo $(for a in {addresses}; do {request} && echo $a & done | sort)")
}

fn sorted(addresses: &[&str]) -> String {
    let mut addresses = addresses.to_vec();
    addresses.sort_unstable();
    addresses.join(" ")
}

/// Waits until a replica reaches exactly the `expected` ones of the addresses.
#[track_caller]
fn until_reaches(run: &dyn Fn(&str) -> CommandOutput, addresses: &[&str], expected: &[&str]) {
    until(&format!("only {expected:?} respond"), || {
        let output = run(&probe(addresses, 2));
        let is_expected = output.code == 0 && output.out.trim() == sorted(expected);
        is_expected.then_some(()).ok_or(format!("{output:?}"))
    });
}

fn first_host_id(uid_map: &str) -> u64 {
    let first = uid_map.split_whitespace().nth(1);
    first.and_then(|id| id.parse().ok()).expect("a uid_map")
}

/// Deploys a pod on each node, and returns the name and address of those on `h2` and `h3`.
fn deploy_pods(cluster: &Kubernetes, namespace: &str) -> [(String, String); 2] {
    let _ = cluster.apply(&PODS.replace("NAMESPACE", namespace)).ok();
    let _ = cluster
        .kubectl(&[
            "rollout",
            "status",
            "-n",
            namespace,
            "daemonset/pods",
            "--timeout",
            "60s",
        ])
        .ok();
    ["h2", "h3"].map(|node| {
        let selector = format!("spec.nodeName={node}");
        let pods = cluster.get(&["pods", "-n", namespace, "-l", "app=pods", "--field-selector", &selector]);
        let pod = &pods.expect("pods can be listed")["items"][0];
        let text = |value: &serde_json::Value| value.as_str().expect("a string").to_string();
        (text(&pod["metadata"]["name"]), text(&pod["status"]["podIP"]))
    })
}

fn assert_kubectl_explains_missing_nodes(cluster: &Kubernetes, namespace: &str) {
    let run = [
        "run",
        "-n",
        namespace,
        "early",
        "--image",
        "busybox:1",
        "--restart",
        "Never",
        "--",
        "true",
    ];
    let _ = cluster.kubectl(&run).ok();
    let _ = cluster.until_get(
        "the pod says what it lacks",
        &["pod", "-n", namespace, "early"],
        |pod| {
            let conditions = pod["status"]["conditions"].to_string();
            conditions.contains("2 node(s) were closed to the namespace (has not been given")
                && conditions.contains("--add-node")
        },
    );
}

/// Runs a script in an ephemeral container of a pod of `team`, and returns its output.
fn debug(cluster: &Kubernetes, pod: &str, script: &str) -> String {
    let options = [
        "debug",
        "-q",
        "-n",
        "team",
        pod,
        "--image",
        "busybox:1",
        "--profile",
        "baseline",
        "-c",
        "look",
    ];
    let _ = cluster
        .kubectl(&[&options[..], &["--", "sh", "-c", script]].concat())
        .ok();
    until("the ephemeral container has printed a line", || {
        let output = cluster.kubectl(&["logs", "-n", "team", pod, "-c", "look"]);
        match output.out.ends_with('\n') {
            true => Ok(output.out),
            false => Err(output.err),
        }
    })
}

/// Waits until a program of the node has `accepted` or `refused` the service `web` of a namespace from its unique local IPv6 address.
/// The replica must have a link-local address too, from which no replica may connect.
fn until_ipv6_to_node_is(cluster: &Cluster, namespace: &str, expected: &str) {
    const CLIENT: &str = r#"
import ipaddress, socket, subprocess, sys
words = subprocess.check_output("ip -6 -o address show eth0", shell=True, text=True).split()
sources = [words[index + 1].split("/")[0] for index, word in enumerate(words) if word == "inet6"]
gateway = subprocess.check_output("ip -4 route show default", shell=True, text=True).split()[2]
gateway = ipaddress.ip_address("fd67:616e:7472:7900::") + int(ipaddress.ip_address(gateway))
for source in sorted(sources):
    client = socket.socket(socket.AF_INET6)
    client.settimeout(1)
    client.bind((source, 0, 0, socket.if_nametoindex("eth0") if source.startswith("fe80") else 0))
    print(source[:4], "refused" if client.connect_ex((str(gateway), 8098)) else "accepted")
"#;
    let replicas = cluster.replicas("web").expect("replicas can be listed");
    let replicas = Vec::from_iter(replicas.into_iter().filter(|replica| replica["namespace"] == namespace));
    let host = cluster.host_of(&replicas[0]);
    let id = replicas[0]["id"].as_str().expect("an id");
    let _server = cluster.lab.spawn(
        &host,
        "ipv6.log",
        &["python3", "-m", "http.server", "--bind", "::", "8098"],
    );
    until("the node's program responds", || {
        let output = cluster
            .lab
            .exec(&host, &["curl", "-fsS", "--noproxy", "*", "http://[::1]:8098/"]);
        (output.code == 0).then_some(()).ok_or(output.err)
    });
    let network = format!("--net=/proc/{}/ns/net", cluster.containers(&host)[id]);
    until(&format!("the connections from {namespace} are {expected}"), || {
        let output = cluster.lab.exec(&host, &["nsenter", &network, "python3", "-c", CLIENT]);
        let is_expected = output.out == format!("fd67 {expected}\nfe80 refused\n");
        is_expected.then_some(()).ok_or(format!("{output:?}"))
    });
}

#[test]
fn an_isolated_namespace_reaches_only_itself_the_internet_and_what_an_admin_allows() {
    let Some(cluster) = &start() else { return };
    let _ = admin(cluster, "namespace update team --isolated --add-node *").ok();
    let _ = admin(cluster, "namespace update rival --isolated").ok();
    assert_kubectl_explains_missing_nodes(cluster, "rival");
    let _ = admin(cluster, "namespace update rival --add-node *").ok();
    let _ = admin(cluster, "namespace update open").ok();
    let [team, rival, open] = ["team", "rival", "open"].map(|namespace| deploy_pods(cluster, namespace));
    let in_pod = |namespace: &str, pod: &str, script: &str| {
        cluster.kubectl(&["exec", "-n", namespace, pod, "--", "sh", "-c", script])
    };
    let in_team = |script: &str| in_pod("team", &team[0].0, script);
    let in_open = |script: &str| in_pod("open", &open[0].0, script);
    let published = format!("services:\n  web: {{ {SERVE}, ports: ['8080:80'] }}\n{DUAL_STACK}");
    let _ = admin(
        cluster,
        &format!("apply --wait -f {}", compose_file(cluster, "open", &published)),
    )
    .ok();
    let alice = User::add(cluster, "alice", "--role edit -n team");
    let dual_stack = format!("services:\n  web: {{ {SERVE} }}\n{DUAL_STACK}");
    let _ = alice
        .run(&format!(
            "apply --wait -f {}",
            compose_file(cluster, "team", &dual_stack)
        ))
        .ok();
    let in_compose = |script: &str| cluster.gantry(&["exec", "-n", "team", "web", "--", "sh", "-c", script]);

    let ids = |output: CommandOutput| first_host_id(&output.ok());
    let uid_map = "test -e /image/bin/busybox -o ! -e /image && cat /proc/self/uid_map";
    assert!(ids(in_team(uid_map)) >= MAPPED_IDS && ids(in_compose(uid_map)) >= MAPPED_IDS);
    assert!(ids(in_team(uid_map)).abs_diff(ids(in_pod("rival", &rival[0].0, uid_map))) >= 65_536);
    assert_eq!(ids(in_open(uid_map)), 0);

    let own = [team[0].1.as_str(), &team[1].1];
    let others = [open[0].1.as_str(), &open[1].1];
    let rivals = [rival[0].1.as_str(), &rival[1].1];
    let ports = ["10.77.0.2:8080", "10.77.0.3:8080"];
    let outside = [&[INTERNET, PRIVATE, NODE, NEIGHBOR][..], &ports].concat();
    let everything = [&outside[..], &own, &others, &rivals].concat();
    until_reaches(&in_open, &everything, &[&outside[..], &others].concat());
    until_reaches(&in_team, &everything, &[&[INTERNET][..], &own].concat());
    until_reaches(&in_compose, &[&outside[..], &["web"]].concat(), &[INTERNET, "web"]);

    until_ipv6_to_node_is(cluster, "open", "accepted");
    until_ipv6_to_node_is(cluster, "team", "refused");
    assert_eq!(
        first_host_id(&debug(cluster, &team[0].0, "cat /proc/self/uid_map")),
        ids(in_team(uid_map))
    );

    // Neither a policy that allows everything nor the namespace's settings are a way out for an editor.
    let _ = cluster.apply(&POLICY.replace("RULES", "[{}]")).ok();
    assert_denied(alice.run("namespace update team --unset isolated"));
    assert_denied(alice.run(&format!("namespace update team --allow-address {NODE}")));
    let alias = [
        "create",
        "service",
        "externalname",
        "lan",
        "--external-name",
        "db.example.com",
        "-n",
        "team",
    ];
    assert_fails(
        cluster.kubectl(&[&alias[..], &["--as", "alice"]].concat()),
        "external name",
    );

    let _ = admin(cluster, "namespace update team --add-port 9000").ok();
    let _ = cluster
        .kubectl(&["create", "service", "nodeport", "pods", "--tcp", "80", "-n", "team"])
        .ok();
    let service = cluster.get(&["service", "pods", "-n", "team"]).expect("it exists");
    assert_eq!(service["spec"]["ports"][0]["nodePort"], 9000);

    let update = format!("namespace update team --allow-address {NODE} --allow-address 192.168.0.0/16");
    let _ = admin(
        cluster,
        &format!("{update} --allow-namespace open --allow-namespace rival"),
    )
    .ok();
    // The published port of its own node leads straight to a replica of `open`.
    let allowed = [&[INTERNET, PRIVATE, NODE, ports[0]][..], &own, &others].concat();
    until_reaches(&in_team, &everything, &allowed);
    until_reaches(&in_open, &own, &own);

    // The rules and the IDs outlive the agent, and a restore of the cluster.
    let before = ids(in_team(uid_map));
    cluster.process("agent", "h2").kill();
    cluster.start_agent("h2");
    until_reaches(&in_team, &[NEIGHBOR, INTERNET], &[INTERNET]);
    cluster.restore(&cluster.back_up());
    cluster.until_nodes_ready(2);
    let _ = cluster.gantry(&["cluster", "resume"]);
    let _ = cluster.kubectl(&["delete", "daemonset", "-n", "team", "pods"]).ok();
    let _ = cluster.kubectl(&["wait", "--for=delete", "pods", "-n", "team", "-l", "app=pods"]);
    let [(successor, _), _] = deploy_pods(cluster, "team");
    assert_eq!(ids(in_pod("team", &successor, uid_map)), before);
    until_reaches(
        &|script| in_pod("team", &successor, script),
        &[NEIGHBOR, INTERNET],
        &[INTERNET],
    );
    let _ = admin(cluster, "namespace update late --isolated --add-node *").ok();
    let [(late, _), _] = deploy_pods(cluster, "late");
    let late = ids(in_pod("late", &late, uid_map));
    for taken in [before, ids(in_pod("rival", &rival[0].0, uid_map))] {
        assert!(late >= MAPPED_IDS && late.abs_diff(taken) >= 65_536, "{late} {taken}");
    }
}

#[test]
fn isolation_and_user_ids_survive_a_failover() {
    let cluster = &Cluster::start(ClusterSpec {
        servers: 3,
        agents: 1,
        lease_s: 60,
    });
    cluster.import_busybox(&["busybox:1"]);
    let isolate = |namespace: &str| {
        let _ = admin(
            cluster,
            &format!("namespace update {namespace} --isolated --add-node h4"),
        )
        .ok();
    };
    let apply = |namespace: &str, service: &str, keys: &str| {
        let file = compose_file(
            cluster,
            namespace,
            &format!("services:\n  {service}: {{ {SERVE}, {keys} }}"),
        );
        admin(cluster, &format!("apply --wait -f {file}"))
    };
    let deploy = |namespace: &str, service: &str| {
        let _ = apply(namespace, service, "").ok();
        first_host_id(
            &admin(
                cluster,
                &format!("exec -n {namespace} {service} -- cat /proc/self/uid_map"),
            )
            .ok(),
        )
    };
    isolate("team");
    let before = deploy("team", "first");
    assert!(before >= MAPPED_IDS);

    let leader = cluster.leader();
    cluster.process("server", &leader).kill();
    until("another server leads", || {
        let successor = cluster.leader();
        (successor != leader).then_some(()).ok_or(successor)
    });
    cluster.start_server(&leader);
    cluster.until_servers(3);
    isolate("rival");
    assert!(deploy("rival", "first") >= before + 65_536);
    assert_eq!(deploy("team", "second"), before);
    assert_fails(apply("team", "third", "ports: ['8080:80']"), "--add-port '8080/tcp'");
}

fn assert_high_ids_are_explained(alice: &User<'_>) {
    let cluster = alice.cluster;
    for (keys, refusal) in [
        ("user: '70000'", "user ID 70000"),
        ("group_add: ['70001']", "group ID 70001"),
    ] {
        let file = compose_file(cluster, "team", &format!("services:\n  high: {{ {SERVE}, {keys} }}"));
        assert_fails(
            alice.run(&format!("compose -f {file} run --rm -T high true")),
            &format!("{refusal}: the container's user namespace has only the IDs 0 to 65535"),
        );
    }
}

fn assert_unknown_names_are_reported(cluster: &Cluster) {
    let known = admin(
        cluster,
        "namespace update team --isolated --add-node h2 --allow-namespace team",
    );
    assert_eq!((known.code, known.err.as_str()), (0, ""));
    let unknown = admin(
        cluster,
        "namespace update other --isolated --add-node h9 --allow-namespace absent",
    )
    .err;
    for warning in ["other did not exist", "no node is named h9", "absent does not exist"] {
        assert!(unknown.contains(warning), "{unknown}");
    }
}

/// Checks the numbers that an editor of `open` gets automatically and from a range.
fn assert_given_ports_are_skipped(bob: &User<'_>) {
    let cluster = bob.cluster;
    let _ = admin(cluster, "namespace update team --add-port 30000-30004 --add-port 30011").ok();
    let publish = |ports: &str| {
        let text = format!("services:\n  rival: {{ {SERVE}, scale: 0, ports: [{ports}] }}");
        bob.run(&format!("apply -f {}", compose_file(cluster, "open", &text)))
    };
    assert_fails(
        publish("'30010:80', '30010-30011:81'"),
        "apart from those of isolated namespaces",
    );
    let _ = publish("'80', '30010:81', '30010-30012:82'").ok();
    let service = bob.json("service inspect open/rival").to_string();
    for port in [30_005, 30_012] {
        assert!(service.contains(&format!("\"published\":{port}")), "{service}");
    }
}

#[test]
fn an_isolated_namespace_uses_only_the_nodes_hosts_and_ports_that_it_was_given() {
    let cluster = &super::start(2);
    let alice = User::add(cluster, "alice", "--role edit -n team");
    let apply = |keys: &str| {
        let text =
            format!("services:\n  web: {{ {SERVE}, volumes: ['data:/data'], {keys} }}\nvolumes: {{ data: {{}} }}");
        alice.run(&format!("apply -f {}", compose_file(cluster, "team", &text)))
    };
    let exec = |script: &str| cluster.gantry(&["exec", "-n", "team", "web", "--", "sh", "-c", script]);
    let until_on = |node: &str| {
        until(&format!("the replica runs on {node}"), || {
            let host = cluster.host_of(&cluster.until_ready("web", 1)[0]);
            (host == node).then_some(()).ok_or(host)
        });
    };
    let _ = admin(cluster, "node pause h3").ok();
    let _ = apply("").ok();
    until_on("h2");
    let _ = admin(cluster, "node activate h3").ok();
    let _ = exec("touch /data/before && chown 70:71 /data/before").ok();
    assert_fails(
        admin(cluster, "namespace update team --isolated"),
        "cannot be isolated while replica",
    );
    assert_fails(admin(cluster, "namespace update team --add-port 80"), "add --isolated");
    let _ = admin(cluster, "compose -p team stop").ok();
    until("the namespace can be isolated", || {
        let output = admin(cluster, "namespace update team --isolated");
        (output.code == 0).then_some(()).ok_or(output.err)
    });
    let stateless = compose_file(cluster, "team", &format!("services:\n  other: {{ {SERVE} }}"));
    let _ = alice.run(&format!("apply -f {stateless}")).ok();
    until("the replica waits for a node", || {
        let output = alice.run("explain team/other");
        output
            .out
            .contains("not been given to the isolated namespace")
            .then_some(())
            .ok_or(output.out)
    });
    assert!(admin(cluster, "doctor").out.contains("namespace team: has no node"));
    let _ = admin(
        cluster,
        "namespace update team --add-node h2 --add-host *.team.test --add-host *.other.test --add-port 8000-8001",
    )
    .ok();
    let _ = cluster.until_ready("other", 1);
    let _ = admin(cluster, "compose -p team start").ok();
    until_on("h2");
    assert!(first_host_id(&exec("cat /proc/self/uid_map").ok()) >= MAPPED_IDS);

    assert_high_ids_are_explained(&alice);
    assert_unknown_names_are_reported(cluster);

    let ingress = |host: &str| format!("x-gantry: {{ ingress: {{ host: '{host}', port: 80 }} }}");
    assert_fails(apply(&ingress("www.example.test")), "--add-host 'www.example.test'");
    assert_fails(apply("userns_mode: 'auto:size=65537'"), "more than 65536 user IDs");
    assert_fails(apply("ports: ['8080:80']"), "--add-port '8080/tcp'");
    assert_fails(apply("ports: ['8000:80/udp']"), "--add-port '8000/udp'");
    let _ = apply(&format!("ports: ['80'], {}", ingress("*.team.test"))).ok();
    for options in [
        &["http://10.77.0.3:8000/hosts"][..],
        &["-H", "Host: a.team.test", "http://10.77.0.3/hosts"],
    ] {
        until("the published port and the ingress lead to the replica", || {
            let output = cluster.lab.exec(
                "h1",
                &[&["curl", "-fsS", "-m", "2", "--noproxy", "*"], options].concat(),
            );
            (output.code == 0).then_some(()).ok_or(output.err)
        });
    }
    assert_fails(
        admin(cluster, "namespace update team --unset ports"),
        "would lack port 8000/tcp",
    );
    assert_fails(
        admin(cluster, "namespace update team --pod-security privileged"),
        "cannot be combined",
    );
    let privileged = compose_file(
        cluster,
        "team",
        &format!("services:\n  root: {{ {SERVE}, privileged: true }}"),
    );
    assert_fails(
        admin(cluster, &format!("apply -f {privileged}")),
        "violates Pod Security",
    );

    let bob = User::add(cluster, "bob", "--role edit -n open");
    for (keys, taken) in [
        (ingress("login.other.test"), "of another namespace"),
        ("ports: ['8001:80']".to_string(), "of an isolated namespace"),
    ] {
        let file = compose_file(cluster, "open", &format!("services:\n  rival: {{ {SERVE}, {keys} }}"));
        assert_fails(bob.run(&format!("apply -f {file}")), taken);
    }
    assert_given_ports_are_skipped(&bob);

    // The other node gives the namespace other host IDs, because its first range is taken.
    let _ = admin(cluster, "run --node h3 -d --userns auto busybox:1 sleep 1000").ok();
    let _ = exec("touch /data/after && chown 72:73 /data/after").ok();
    let before = first_host_id(&exec("cat /proc/self/uid_map").ok());
    assert_fails(admin(cluster, "volume move team_data h3"), "not been given");
    let _ = admin(cluster, "namespace update team --add-node h3").ok();
    let _ = admin(cluster, "volume move team_data h3").ok();
    until_on("h3");
    assert_ne!(first_host_id(&exec("cat /proc/self/uid_map").ok()), before);
    assert_eq!(exec("stat -c %u:%g /data/before /data/after").ok(), "70:71\n72:73\n");
    // Backups read the same files.
    let on_disk = "stat -c %u:%g $(find /var/lib/gantry/agent/volumes -name after)";
    assert_eq!(cluster.lab.exec("h3", &["sh", "-c", on_disk]).ok(), "72:73\n");
    let _ = exec("grep ' /data .*nodev' /proc/mounts").ok();
    // The container's set-user-ID programs belong to the node's root, so no user of the node may reach them.
    let as_user =
        "setpriv --reuid 1000 --regid 1000 --clear-groups stat $(find /var/lib/gantry/agent/volumes -name after)";
    assert_fails(cluster.lab.exec("h3", &["sh", "-c", as_user]), "Permission denied");
    let report = admin(cluster, "doctor").out;
    assert!(
        report.contains("namespace team: has no quota") && !report.contains("taken from it"),
        "{report}"
    );
    // The volume keeps the replica on its node.
    let _ = admin(cluster, "namespace update team --unset nodes --add-node h2").ok();
    let report = admin(cluster, "doctor").out;
    assert!(report.contains("nodes that were taken from it: h3"), "{report}");
}

/// Builds without the cache, and returns the output with that of the steps.
fn build(user: &User<'_>, options: &str, steps: &str) -> CommandOutput {
    let path = user
        .cluster
        .lab
        .write("h1", "build/Dockerfile", &format!("FROM busybox:1\n{steps}\n"));
    let dir = path.trim_end_matches("/Dockerfile");
    user.run(&format!(
        "build --no-cache --progress plain -t gantry.local/team/app {options} {dir}"
    ))
}

/// Returns a step that fails unless it reaches exactly the `expected` ones of the addresses outside the cluster.
fn step_reaching(expected: &[&str]) -> String {
    let reached = probe(&[INTERNET, PRIVATE, NODE, NEIGHBOR], 20);
    format!("RUN set -x; test \"$({reached})\" = '{}'", sorted(expected))
}

/// Starts a web server in a standalone container, on the network that build steps use too, and returns its address.
fn start_standalone(cluster: &Cluster, node: &str) -> String {
    let _ = admin(
        cluster,
        &format!("run --node {node} -d busybox:1 httpd -f -p 8097 -h /etc"),
    )
    .ok();
    let script = "nsenter -n -t $(pgrep -f '^httpd -f -p 8097') hostname -I";
    let addresses = cluster.lab.exec(node, &["sh", "-c", script]).ok();
    format!("{}:8097", addresses.split_whitespace().next().expect("an address"))
}

fn runs_slow_step(cluster: &Cluster, node: &str) -> bool {
    cluster.lab.exec(node, &["pgrep", "-f", "^sleep 777"]).code == 0
}

/// Starts a build, and returns its client once its step runs.
pub(super) fn start_slow_build(user: &User<'_>, node: &str) -> Child {
    let cluster = user.cluster;
    let path = cluster
        .lab
        .write("h1", "slow/Dockerfile", "FROM busybox:1\nRUN sleep 777\n");
    let dir = path.trim_end_matches("/Dockerfile");
    let arguments = [
        "--context",
        &user.context,
        "build",
        "--node",
        node,
        "-t",
        "gantry.local/team/slow",
        dir,
    ];
    let client = cluster.command("h1", &arguments).stderr(Stdio::piped()).spawn();
    until("the step runs", || {
        runs_slow_step(cluster, node).then_some(()).ok_or_else(String::new)
    });
    client.expect("the build starts")
}

fn assert_step_ends_after_a_crash(user: &User<'_>, node: &str) {
    let cluster = user.cluster;
    let client = start_slow_build(user, node);
    cluster.process("agent", node).kill();
    assert!(!client.wait_with_output().expect("the build ends").status.success());
    cluster.start_agent(node);
    until("the step has ended", || {
        (!runs_slow_step(cluster, node)).then_some(()).ok_or_else(String::new)
    });
}

#[test]
fn the_builds_of_an_isolated_namespace_are_confined_like_its_replicas() {
    let Some(cluster) = &start() else { return };
    let alice = &User::add(cluster, "alice", "--role edit -n team");
    let standalone = start_standalone(cluster, "h3");
    let reaches_standalone = format!("RUN test -n \"$({})\"", probe(&[&standalone], 20));
    let _ = build(alice, "--node h3", &reaches_standalone).ok();
    // A step that has started cannot be confined any more.
    let running = start_slow_build(alice, "h2");
    let _ = admin(cluster, "namespace update team --isolated --max-memory 128m").ok();
    let ended = running.wait_with_output().expect("the build runs");
    assert_fails(CommandOutput::of(&ended), "has not been given node");
    assert_fails(build(alice, "", "RUN true"), "has no ready node to build on");
    let _ = admin(cluster, "namespace update team --add-node h3").ok();
    assert_fails(build(alice, "--node h2", "RUN true"), "has not been given node h2");

    let steps = [
        &step_reaching(&[INTERNET]),
        &reaches_standalone.replace("test -n", "test -z"),
        &format!(
            "RUN test $(awk '{{print $2}}' /proc/self/uid_map) -ge {MAPPED_IDS} && touch /owned && chown 70:71 /owned"
        ),
        &format!("ADD http://{INTERNET}/hosts /added"),
        "RUN --mount=type=bind,rw,target=/context --mount=type=cache,target=/cache touch /context/new /cache/new",
        "RUN --mount=type=bind,from=busybox:2,target=/base test $(stat -c %u:%g /owned)-$(stat -c %u /base/bin) = 70:71-0",
    ];
    let _ = build(alice, "", &steps.join("\n")).ok();
    let remedy = format!("gantry namespace update team --allow-address {PRIVATE}");
    for source in [
        format!("http://{PRIVATE}/hosts"),
        format!("http://{PRIVATE}/repository.git"),
    ] {
        assert_fails(build(alice, "", &format!("ADD {source} /added")), &remedy);
    }
    let _ = admin(cluster, remedy.trim_start_matches("gantry ")).ok();
    let steps = format!(
        "ADD http://{PRIVATE}/hosts /added\n{}",
        step_reaching(&[INTERNET, PRIVATE])
    );
    let _ = build(alice, "", &steps).ok();
    // Git has connected if the server has reported that there is no repository.
    assert_fails(
        build(alice, "", &format!("ADD http://{PRIVATE}/repository.git /added")),
        "not found",
    );

    let allocate = "RUN dd if=/dev/zero of=/dev/null bs=80M count=1";
    let _ = build(alice, "", allocate).ok();
    let limited = |memory: &str| {
        let text = format!("services:\n  web: {{ {SERVE}, mem_limit: {memory} }}");
        alice.run(&format!("apply -f {}", compose_file(cluster, "team", &text)))
    };
    let _ = limited("64m").ok();
    assert_fails(build(alice, "", allocate), "137");
    let _ = limited("128m").ok();
    assert_fails(build(alice, "", "RUN true"), "leave nothing of its memory quota");

    let _ = admin(cluster, "namespace update team --max-memory 256m").ok();
    assert_step_ends_after_a_crash(alice, "h3");
}

#[test]
fn a_network_policy_binds_compose_services_and_builds() {
    let Some(cluster) = &start() else { return };
    let alice = &User::add(cluster, "alice", "--role edit -n team");
    let file = compose_file(cluster, "team", &format!("services:\n  web: {{ {SERVE} }}"));
    let _ = alice.run(&format!("apply -f {file}")).ok();
    let in_compose = |script: &str| cluster.gantry(&["exec", "-n", "team", "web", "--", "sh", "-c", script]);
    let all = [INTERNET, PRIVATE, NODE, NEIGHBOR];
    until_reaches(&in_compose, &all, &all);
    let _ = build(alice, "", &step_reaching(&all)).ok();

    let only_private = "[{ to: [{ ipBlock: { cidr: 192.168.0.0/16 } }], ports: [{ port: 8099 }] }]";
    let _ = cluster.apply(&POLICY.replace("RULES", only_private)).ok();
    until_reaches(&in_compose, &all, &[PRIVATE]);
    let lacks_raw_sockets = "RUN test $((0x$(awk '/CapBnd/ {print $2}' /proc/self/status) >> 13 & 1)) = 0";
    let steps = format!(
        "ADD http://{PRIVATE}/hosts /added\n{}\n{lacks_raw_sockets}",
        step_reaching(&[PRIVATE])
    );
    let _ = build(alice, "", &steps).ok();
    let refused = build(alice, "", &format!("ADD http://{INTERNET}/hosts /added"));
    assert_fails(refused, "the network policies of namespace team");

    // Without a quota, a step has no shared cgroup.
    assert_step_ends_after_a_crash(alice, "h2");
}
