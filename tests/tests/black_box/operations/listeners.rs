//! The users of the processes that listen on a machine whose daemons run the packaged units.

use std::collections::BTreeMap;

use gantry_tests::{binary, until};

use super::machine::Machine;

const MANIFEST: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: [httpd, -f, -p, "80", -h, /www]
    stop_grace_period: 0s
    ports: ["8080:80"]
    deploy: { placement: { constraints: [node.hostname == h1] } }
    x-gantry: { ingress: [{ host: shop.test, port: 80 }] }
"#;

/// Prints the PID, user and command of each process with a listening TCP or UDP socket.
const LISTENERS: &str =
    "ps -o pid=,user:20=,args= -p $(ss -Hlntup | grep -o 'pid=[0-9]*' | cut -d= -f2 | sort -u | paste -sd,)";

#[test]
fn as_installed_no_listening_process_but_the_agent_is_root() {
    let machine = Machine::start();
    let lab = &machine.lab;
    // The tunnel daemons start with the first peer.
    let _ = lab.run(&["add", "h2"]).ok();
    let token = lab.write("h2", "token", &machine.sh("cat token").ok());
    let agent = format!(
        "GANTRY_TOKEN=$(cat {token}) exec {} agent --join 10.77.0.1:7600 --name h2 --cgroup-parent gantry-{}-h2",
        binary(),
        lab.name()
    );
    let _ = lab.spawn("h2", "agent.log", &["sh", "-c", &agent]);
    machine.write("compose.yaml", MANIFEST);
    let _ = machine.sh("gantry apply --wait -f compose.yaml").ok();
    let _ = machine.sh("gantry run -d -p 8081:80 busybox:v1 sleep 1000").ok();

    let mut expected = BTreeMap::from([
        ("agent", "root"),
        ("server", "gantry-server"),
        ("ingress serve", "65520"),
        ("network dns-daemon", "65521"),
    ]);
    if machine.sh("test -e /sys/class/net/gantry0w/tun_flags").code == 0 {
        expected.insert("network tunnel-daemon", "65524");
    }
    let listeners = until("exactly the expected processes listen, each as its user", || {
        let listeners = machine.sh(LISTENERS).out;
        let own = || listeners.lines().filter(|line| line.contains("gantry "));
        let is = |line: &str, (command, user): (&&str, &&str)| {
            line.contains(&format!("gantry {command}")) && line.split_whitespace().nth(1) == Some(*user)
        };
        let are_all_expected = own().all(|line| expected.iter().any(|process| is(line, process)));
        let are_all_present = expected.iter().all(|process| own().any(|line| is(line, process)));
        if are_all_expected && are_all_present {
            Ok(listeners)
        } else {
            Err(listeners)
        }
    });
    for line in listeners.lines().filter(|line| line.contains("tunnel-daemon")) {
        let pid = line.split_whitespace().next().expect("a PID");
        lab.assert_confined("h1", pid, 65_524, 0);
    }
    assert_daemons_lack_the_token(&machine, expected.contains_key("network tunnel-daemon"));
}

/// The agent of h2 has its join token in its environment. With it, a daemon could enroll a node.
fn assert_daemons_lack_the_token(machine: &Machine, has_tunnel_daemons: bool) {
    let tunnel_daemon = has_tunnel_daemons.then_some("tunnel-daemon");
    for daemon in ["dns-daemon"].into_iter().chain(tunnel_daemon) {
        let script = format!("pid=$(pgrep -of '^gantry network {daemon}'); tr '\\0' ' ' </proc/$pid/environ");
        let environment = until(&format!("the {daemon} of h2 runs"), || {
            let read = machine.lab.exec("h2", &["sh", "-ec", &script]);
            if read.code == 0 { Ok(read.out) } else { Err(read.err) }
        });
        assert!(!environment.contains("GANTRY_TOKEN"), "{daemon}");
    }
}
