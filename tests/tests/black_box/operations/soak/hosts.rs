//! The machines of the soak test: their daemons, and the operator's command line.

use gantry_tests::{Cluster, FileSystem, Lab, Process, ReleaseKey, binary, until};
use serde_json::Value;

use super::SHAPE;

/// The host of the clients and the operator, which no fault affects.
pub const CLIENT: &str = "h7";
/// Every host has its own binary, which an upgrade replaces.
pub const BINARY: &str = "/srv/gantry";
/// Runs the binary with the key that has signed it, and as if under systemd.
const LAUNCHER: &str = "/srv/launch";
/// Makes the stub of `systemctl` report that the machine is shutting down. It does not survive the boot.
const STOPPING_FILE: &str = "/run/gantry/stopping";
/// Ends a command that waits in vain, such as a drain while both other nodes are drained too.
pub const WAIT_TIMEOUT: &str = "--timeout 60s";
/// Timeout for any command. An upgrade sends the unoptimized binary to each member.
const COMMAND_SECONDS_MAX: &str = "600";

/// Starts the cluster, and one more host for its clients.
pub fn start(file_system: FileSystem) -> Cluster {
    let count = SHAPE.servers + SHAPE.agents + 1;
    let lab = Lab::up_with_disks(count, file_system);
    let key = ReleaseKey::generate(&lab.dir(CLIENT), "release");
    let public_key = std::fs::read_to_string(&key.public).expect("the key is readable");
    for index in 1..=count {
        install(&lab, &format!("h{index}"), &public_key);
    }
    key.sign(&lab.srv(CLIENT, "gantry"), ReleaseKey::RELEASE);
    // With fewer copies, a fault could move the database's image to the measured node at any time, which would look like a leak.
    let copies = SHAPE.agents.to_string();
    Cluster::launch(lab, SHAPE, &["--image-copies", &copies], LAUNCHER.to_string())
}

fn install(lab: &Lab, host: &str, public_key: &str) {
    if host != CLIENT {
        lab.set_clock_offset(host, 0);
    }
    let _ = lab.exec(host, &["cp", &binary(), BINARY]).ok();
    let keys = lab.write(host, "release.pub", public_key);
    let systemctl = format!("#!/bin/sh\n[ -e {STOPPING_FILE} ] && echo stopping || echo running\n");
    let systemctl = lab.write(host, "stubs/systemctl", &systemctl);
    let variables = format!("GANTRY_RELEASE_KEYS={keys} NOTIFY_SOCKET=@none PATH=/srv/stubs:$PATH");
    let launcher = lab.write(
        host,
        "launch",
        &format!("#!/bin/sh\n{variables} exec {BINARY} \"$@\"\n"),
    );
    let _ = lab.exec(host, &["chmod", "+x", &systemctl, &launcher]).ok();
}

/// Returns the hosts of the servers and agents.
pub fn members(cluster: &Cluster) -> Vec<String> {
    [cluster.servers(), cluster.agents()].concat()
}

fn is_server(cluster: &Cluster, host: &str) -> bool {
    cluster.servers().iter().any(|server| server == host)
}

/// Returns the server or agent that was last started on a host.
pub fn daemon(cluster: &Cluster, host: &str) -> Process {
    cluster.process(if is_server(cluster, host) { "server" } else { "agent" }, host)
}

pub fn start_daemon(cluster: &Cluster, host: &str) {
    match is_server(cluster, host) {
        true => cluster.start_server(host),
        false => cluster.start_agent(host),
    }
}

/// Sends a signal to the daemon of a host, and waits for its exit.
pub fn stop_daemon(cluster: &Cluster, host: &str, signal: &str) {
    let daemon = daemon(cluster, host);
    daemon.signal(signal);
    until(&format!("the daemon of {host} has exited"), || {
        match daemon.is_alive() {
            true => Err("it runs".to_string()),
            false => Ok(()),
        }
    });
}

/// Does what `systemctl poweroff` does: stops the daemon, flushes the disk and cuts the power.
pub fn shut_down(cluster: &Cluster, host: &str) {
    let _ = cluster.lab.exec(host, &["touch", STOPPING_FILE]).ok();
    stop_daemon(cluster, host, "TERM");
    let _ = cluster.lab.exec(host, &["sync", "-f", "/var/lib/gantry"]).ok();
    cluster.lab.cut_power(&[host]);
}

/// Asks the daemon of a host whether it is connected to a leader.
pub fn check_ready(cluster: &Cluster, host: &str) -> Result<(), String> {
    let port = if is_server(cluster, host) { 7600 } else { 7601 };
    let url = format!("https://{}:{port}/readyz", Lab::address(host));
    let output = cluster.lab.exec(CLIENT, &["curl", "-fsSk", "-m", "5", &url]);
    match output.code {
        0 => Ok(()),
        _ => Err(format!("{host} is not ready: {}", output.err)),
    }
}

/// Runs `gantry` with the words of `line` on the client's host. Returns its standard output, or all of its output if it fails.
pub fn operate(cluster: &Cluster, line: &str) -> Result<String, String> {
    let context = format!("GANTRY_CONTEXT={}", cluster.context().display());
    let mut command = vec![
        "timeout",
        COMMAND_SECONDS_MAX,
        "env",
        "-u",
        "GANTRY_SERVER",
        &context,
        BINARY,
    ];
    command.extend(line.split(' '));
    let output = cluster.lab.exec(CLIENT, &command);
    match output.code {
        0 => Ok(output.out),
        code => Err(format!(
            "`{line}` exited with {code}: {}{}",
            output.out,
            output.err.trim_end()
        )),
    }
}

/// Runs a command, and parses its JSON output.
pub fn query(cluster: &Cluster, line: &str) -> Result<Value, String> {
    let output = operate(cluster, &format!("{line} -o json"))?;
    serde_json::from_str(&output).map_err(|error| format!("{error}: {output}"))
}

/// Runs a command that lists objects, and returns them.
pub fn list(cluster: &Cluster, line: &str) -> Result<Vec<Value>, String> {
    serde_json::from_value(query(cluster, line)?).map_err(|error| error.to_string())
}
