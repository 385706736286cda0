//! Follows `upgrade.md` under systemd, and makes upgrades fail. `tests/tests/black_box/upgrade.rs` upgrades a larger cluster under load.

use std::fs;
use std::process::Command;

use gantry_tests::{CommandOutput, ReleaseKey};

use crate::operations::machine::Machine;

/// A release that describes itself like gantry, and does something else as a daemon.
const FAKE: &str = r#"
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
int main(void) {
    fclose(fopen("/srv/marks/has-run", "w"));
    if (!getenv("GANTRY_UPGRADE_STEP")) DAEMON;
    printf("{\"release\": \"9.0.0\", \"versions\": {\"min\": %d, \"max\": 99}}", MIN);
    return 0;
}
"#;

/// `install.py BINARY [PIPE]` sends a binary and its signature to the installer, and prints the response. It waits for the pipe in between.
const INSTALL: &str = r#"
import contextlib, json, socket, sys
installer = socket.socket(socket.AF_UNIX)
installer.connect("/run/gantry-upgrade.sock")
installer_input = [json.dumps(open(sys.argv[1] + ".minisig").read()).encode() + b"\n", open(sys.argv[1], "rb").read()]
with contextlib.suppress(ConnectionError):
    installer.sendall(installer_input[0])
    for pipe in sys.argv[2:]:
        open(pipe).read()
    installer.sendall(installer_input[1])
    installer.shutdown(socket.SHUT_WR)
print(installer.makefile().readline())
"#;

const FAKE_RELEASE: &str = "9.0.0";

/// Prints what a restart by systemd would change.
const UNITS: &str = "systemctl show -p MainPID -p NRestarts -p ActiveState gantry-server gantry-agent";

/// Builds and signs a fake release.
fn compile(machine: &Machine, key: &ReleaseKey, name: &str, min: u32, daemon: &str) {
    let _ = machine.sh("install -d -m 777 marks").ok();
    machine.write(
        "fake.c",
        &FAKE.replace("DAEMON", daemon).replace("MIN", &min.to_string()),
    );
    let mut compiler = Command::new("cc");
    let output = compiler
        .arg(machine.srv("fake.c"))
        .arg("-o")
        .arg(machine.srv(name))
        .output();
    let _ = CommandOutput::of(&output.expect("the C compiler runs")).ok();
    key.sign(&machine.srv(name), FAKE_RELEASE);
}

fn assert_fails(machine: &Machine, arguments: &str, reason: &str) {
    let error = machine.sh(&format!("gantry cluster upgrade {arguments}")).fails_with(1);
    assert!(error.contains(reason), "{error}");
}

#[test]
fn a_binary_runs_only_if_a_pinned_key_has_signed_it_and_it_is_no_downgrade() {
    let machine = Machine::start();
    let key = ReleaseKey::generate(&machine.srv(""), "release");
    let other_key = ReleaseKey::generate(&machine.srv(""), "other");
    let fake = machine.srv("fake");
    compile(&machine, &key, "fake", 1, "return 7");
    assert_fails(&machine, "fake", "has pinned no release key in /etc/gantry/release.pub");
    let _ = machine.sh("cp other.pub /etc/gantry/release.pub").ok();
    assert_fails(&machine, "fake", "is not signed by a key in /etc/gantry/release.pub");
    assert_fails(
        &machine,
        "--dry-run fake",
        "node h1: the new binary is not signed by a key",
    );

    // A rotation pins both keys for a while, and needs no restart.
    let _ = machine.sh("cat release.pub >>/etc/gantry/release.pub").ok();
    let _ = machine.sh("(cat fake; echo changed) >changed").ok();
    assert_fails(&machine, "changed", "is not signed: failed to read changed.minisig");
    let _ = machine.sh("cp fake.minisig changed.minisig").ok();
    assert_fails(&machine, "changed", "does not match its signature");
    other_key.sign(&fake, "0.0.1");
    assert_fails(&machine, "fake", "refuses a downgrade to 0.0.1");
    let _ = machine.sh("sed -i 's/gantry 0.0.1/gantry 9.0.0/' fake.minisig").ok();
    assert_fails(&machine, "fake", "does not match its signature");
    assert!(!machine.srv("marks/has-run").exists());
    assert!(!machine.sh("ls -a").ok().contains(".gantry-upgrade"));

    key.sign(&fake, "8.0.0");
    assert_fails(&machine, "fake", "is release 9.0.0, but is signed as 8.0.0");
    assert!(machine.srv("marks/has-run").exists());
    key.sign(&fake, FAKE_RELEASE);
    assert_fails(&machine, "fake", "was rolled back: the new binary exited");

    installer_trusts_nothing_of_the_server(&machine, &key);

    // The other daemon of the machine may have installed a newer release than this one runs.
    key.sign(&fake, "8.0.0");
    let _ = machine.sh("ln gantry cli; cp fake newer; mv newer gantry").ok();
    let error = machine.sh("./cli cluster upgrade fake").fails_with(1);
    assert!(error.contains("has release 9.0.0, and refuses a downgrade"), "{error}");
}

/// Does what a compromised server could do.
fn installer_trusts_nothing_of_the_server(machine: &Machine, key: &ReleaseKey) {
    machine.write("install.py", INSTALL);
    let inode = machine.sh("stat -c %i gantry").ok();
    let install = |user: &str, arguments: &str| {
        let as_user = format!("setpriv --reuid {user} --regid $(id -g {user}) --clear-groups");
        machine
            .sh(&format!(
                "{as_user} /usr/bin/python3 install.py {arguments} 2>&1 || true"
            ))
            .ok()
    };
    let assert_refused = |arguments: &str, reason: &str| {
        let response = install("gantry-server", arguments);
        assert!(response.contains(reason), "{response}");
        assert_eq!(machine.sh("stat -c %i gantry").ok(), inode);
    };
    assert!(install("nobody", "fake").contains("Permission denied"));
    let _ = machine.sh("rm marks/has-run").ok();
    assert_refused("changed", "does not match its signature");
    ReleaseKey::generate(&machine.srv(""), "own").sign(&machine.srv("changed"), FAKE_RELEASE);
    assert_refused("changed", "is not signed by a key in /etc/gantry/release.pub");
    key.sign(&machine.srv("changed"), "0.0.1");
    assert_refused("changed", "refuses a downgrade to 0.0.1");
    key.sign(&machine.srv("install.py"), FAKE_RELEASE);
    assert_refused("install.py", "does not run on this machine");
    for (change, reason, undo) in [
        (
            "chown gantry-server release.pub",
            "users other than root can change",
            "chown root release.pub",
        ),
        (
            "chmod o+w .",
            "users other than root can change /etc/gantry,",
            "chmod o-w .",
        ),
        (
            "echo 'no-remote-upgrade: true' >server.yaml",
            "--no-remote-upgrade",
            ": >server.yaml",
        ),
    ] {
        let _ = machine.sh(&format!("cd /etc/gantry; {change}")).ok();
        assert_refused("fake", reason);
        let _ = machine.sh(&format!("cd /etc/gantry; {undo}")).ok();
    }
    assert!(!machine.srv("marks/has-run").exists());
    assert!(!machine.sh("ls -a").ok().contains(".gantry-upgrade"));

    // Root installs another file while the server delays its request.
    let race =
        "mkfifo -m 666 marks/resume; (timeout 60 sh -c 'until [ -e .gantry-upgrade-received ]; do sleep 0.05; done'
        ln gantry kept; cp fake newer; mv newer gantry; echo >marks/resume) &
        /usr/bin/python3 install.py fake marks/resume; mv kept gantry; rm marks/has-run";
    let response = machine.sh(race).ok();
    assert!(response.contains("has replaced it meanwhile"), "{response}");
}

#[test]
fn members_that_share_a_binary_are_rolled_back_and_upgraded_under_systemd() {
    let machine = Machine::start();
    let key = ReleaseKey::generate(&machine.srv(""), "release");
    let _ = machine.sh("cp release.pub /etc/gantry").ok();
    let units = machine.sh(UNITS).ok();
    let inode = machine.sh("stat -c %i gantry").ok();

    compile(&machine, &key, "future", 98, "return 0");
    assert_fails(&machine, "future", "supports cluster versions 98-99");
    let mut foreign = fs::read(machine.srv("future")).expect("the file is readable");
    foreign[18] = 243;
    fs::write(machine.srv("foreign"), foreign).expect("the file can be written");
    key.sign(&machine.srv("foreign"), FAKE_RELEASE);
    assert_fails(&machine, "foreign", "no file is for that architecture");
    compile(&machine, &key, "exits", 1, "return 7");
    machine.write("server.yaml", "option-of-the-next-release: true\n");
    let _ = machine.sh("cp server.yaml /etc/gantry").ok();
    assert_fails(&machine, "exits", "server.yaml:1: unknown key");
    let _ = machine.sh(": >/etc/gantry/server.yaml").ok();
    assert_fails(
        &machine,
        "exits",
        "was rolled back: the new binary exited (exit status: 7)",
    );

    // The only server hangs, and the command is gone.
    compile(
        &machine,
        &key,
        "hangs",
        1,
        "for (fclose(fopen(\"/srv/marks/on-trial\", \"w\"));;) pause()",
    );
    let interrupt = "gantry cluster upgrade --timeout 5s hangs & \
                     timeout 100 sh -c 'until [ -e marks/on-trial ]; do sleep 0.05; done' && kill -9 $!";
    let _ = machine.sh(interrupt).ok();
    machine.until_output("gantry cluster status", "reachable");
    machine.until_output("journalctl -u gantry-server", "was not ready within 5s");
    assert_eq!(machine.sh("stat -c %i gantry").ok(), inode);
    assert_eq!(machine.sh(UNITS).ok(), units);

    // The agent refuses at first, so the second run has to resume.
    let refuse =
        "(cat agent.yaml; echo 'no-remote-upgrade: true') >/etc/gantry/agent.yaml; systemctl restart gantry-agent
        cp agent.yaml /etc/gantry; (cat gantry; echo next) >next; ln gantry previous";
    let _ = machine.sh(refuse).ok();
    key.sign(&machine.srv("next"), ReleaseKey::RELEASE);
    assert_fails(&machine, "next", "node h1 runs with --no-remote-upgrade");
    // The agent restarts without the option, and still from the previous binary.
    let accept =
        "cmp gantry next; mv gantry replaced; mv previous gantry; systemctl restart gantry-agent; mv replaced gantry";
    let _ = machine.sh(accept).ok();
    let units = machine.sh(UNITS).ok();
    // A file that is already damaged keeps the agent from stopping, until the remedy is applied.
    let damaged = "/var/lib/gantry/agent/names-recovery";
    let _ = machine.sh(&format!("echo damage >{damaged}")).ok();
    assert_fails(
        &machine,
        "next",
        &format!("has a damaged file: failed to read {damaged}"),
    );
    let _ = machine.sh(&format!("rm {damaged}")).ok();
    let output = machine.sh("gantry cluster upgrade next").ok();
    assert_eq!(output, "Upgraded node h1\nMembers that already had the binary: 1\n");
    assert_eq!(machine.sh(UNITS).ok(), units);
    let running =
        "for pid in $(systemctl show -p MainPID --value gantry-server gantry-agent); do cmp /proc/$pid/exe next; done";
    let _ = machine.sh(running).ok();
    assert_eq!(machine.sh("stat -c '%U %a' gantry").ok(), "root 755\n");
    assert!(!machine.sh("ls -a").ok().contains(".gantry-upgrade"));
    assert!(machine.sh("gantry audit").ok().contains("binaries"));
    server_is_unprivileged_also_after_commands_of_root(&machine);
}

fn server_is_unprivileged_also_after_commands_of_root(machine: &Machine) {
    let describe = |pid: &str| {
        let script = format!("stat -c %U /proc/{pid}; grep -E '^(CapPrm|NoNewPrivs|Seccomp):' /proc/{pid}/status");
        machine.sh(&script).ok()
    };
    assert_eq!(
        describe("$(systemctl show --value -p MainPID gantry-server)"),
        "gantry-server\nCapPrm:\t0000000000000400\nNoNewPrivs:\t1\nSeccomp:\t2\n"
    );
    let files_of_root = "find /var/lib/gantry/server ! -user gantry-server";
    let restore =
        "gantry cluster backup saved; systemctl stop gantry-server; find /var/lib/gantry/server -mindepth 1 -delete
        gantry cluster restore saved --advertise 10.77.0.1:7600
        systemd-run --unit manual /srv/gantry server --force-new-cluster";
    let _ = machine.sh(restore).ok();
    machine.until_output("journalctl -u manual", "server started");
    assert!(describe("$(systemctl show --value -p MainPID manual)").starts_with("gantry-server\n"));
    assert_eq!(machine.sh(&format!("systemctl stop manual; {files_of_root}")).ok(), "");

    let start = "chown root /var/lib/gantry/server/identity/*; install -d -o gantry-server backups
        printf 'listen: 0.0.0.0:443\\nadvertise: 10.77.0.1:443\\nbackup-dir: /srv/backups\\n' >/etc/gantry/server.yaml
        systemctl start gantry-server";
    let _ = machine.sh(start).ok();
    machine.until_output("gantry --server 10.77.0.1:443 cluster status", "reachable");
    machine.until_output("ls backups", ".backup");
}
