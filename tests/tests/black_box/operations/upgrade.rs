//! Follows `upgrade.md` under systemd, and makes upgrades fail. `tests/tests/black_box/upgrade.rs` upgrades a larger cluster under load.

use std::fs;
use std::process::Command;

use gantry_tests::CommandOutput;

use crate::operations::machine::Machine;

/// A release that describes itself like gantry, and does something else as a daemon.
const FAKE: &str = r#"
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
int main(void) {
    if (!getenv("GANTRY_UPGRADE_STEP")) DAEMON;
    printf("{\"release\": \"9.0.0\", \"versions\": {\"min\": %d, \"max\": 99}}", MIN);
    return 0;
}
"#;

/// Prints what a restart by systemd would change.
const UNITS: &str = "systemctl show -p MainPID -p NRestarts -p ActiveState gantry-server gantry-agent";

fn compile(machine: &Machine, name: &str, min: u32, daemon: &str) {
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
}

fn assert_fails(machine: &Machine, arguments: &str, reason: &str) {
    let error = machine.sh(&format!("gantry cluster upgrade {arguments}")).fails_with(1);
    assert!(error.contains(reason), "{error}");
}

#[test]
fn members_that_share_a_binary_are_rolled_back_and_upgraded_under_systemd() {
    let machine = Machine::start();
    let (units, inode) = (machine.sh(UNITS).ok(), machine.sh("stat -c %i gantry").ok());

    compile(&machine, "future", 98, "return 0");
    assert_fails(&machine, "future", "supports cluster versions 98-99");
    let mut foreign = fs::read(machine.srv("future")).expect("the file is readable");
    foreign[18] = 243;
    fs::write(machine.srv("foreign"), foreign).expect("the file can be written");
    assert_fails(&machine, "foreign", "no file is for that architecture");
    compile(&machine, "exits", 1, "return 7");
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
        "hangs",
        1,
        "for (fclose(fopen(\"/srv/on-trial\", \"w\"));;) pause()",
    );
    let interrupt = "gantry cluster upgrade --timeout 5s hangs & \
                     timeout 100 sh -c 'until [ -e on-trial ]; do sleep 0.05; done' && kill -9 $!";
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
    assert_fails(&machine, "next", "node h1 runs with --no-remote-upgrade");
    // The agent restarts without the option, and still from the previous binary.
    let accept =
        "cmp gantry next; mv gantry replaced; mv previous gantry; systemctl restart gantry-agent; mv replaced gantry";
    let _ = machine.sh(accept).ok();
    let units = machine.sh(UNITS).ok();
    let output = machine.sh("gantry cluster upgrade next").ok();
    assert_eq!(output, "Upgraded node h1\nMembers that already had the binary: 1\n");
    assert_eq!(machine.sh(UNITS).ok(), units);
    let running =
        "for pid in $(systemctl show -p MainPID --value gantry-server gantry-agent); do cmp /proc/$pid/exe next; done";
    let _ = machine.sh(running).ok();
    assert_eq!(machine.sh("stat -c %a gantry").ok(), "755\n");
    assert!(!machine.sh("ls -a").ok().contains(".gantry-upgrade"));
    assert!(machine.sh("gantry audit").ok().contains("binaries"));
}
