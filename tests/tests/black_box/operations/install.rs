//! Follows `getting-started.md`, `install.md` and `add-nodes.md` on hosts that boot a real systemd and sshd.
//!
//! `h1` is the workstation. `h2` to `h4` are set up over SSH, `h5` manually and `h6` from cloud-init user data.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gantry_tests::{CommandOutput, Lab, Process, binary, busybox_rootfs, until, workspace_program};
use serde_json::Value;
use tempfile::TempDir;

use crate::docs::code_blocks;

const POWER_OFF: &str = "RTMIN+4";
const REBOOT: &str = "RTMIN+5";

const WORKSTATION: &str = "h1";
const MACHINES: [&str; 5] = ["h2", "h3", "h4", "h5", "h6"];

/// Maps the pages' addresses to those of the lab.
const ADDRESSES: [(&str, &str); 3] = [
    ("10.0.0.1", "10.77.0.2"),
    ("10.0.0.2", "10.77.0.3"),
    ("10.0.0.3", "10.77.0.4"),
];

/// A container that ignored SIGTERM would delay every shutdown by its grace period.
const MANIFEST: &str = "name: kept
services:
  idle:
    image: busybox:v1
    command: [sh, -c, 'trap exit TERM; sleep 100000 & wait']
    deploy: { mode: global }
";

fn checkout() -> PathBuf {
    Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests")).join("..")
}

/// Returns a page of the manual with the lab's addresses.
fn read_page(page: &str) -> String {
    let mut page = fs::read_to_string(checkout().join("docs").join(page)).expect("the page is readable");
    for (documented, actual) in ADDRESSES {
        page = page.replace(documented, actual);
    }
    page
}

/// Returns the `sh` blocks of a page as one script.
fn commands_of(page: &str) -> String {
    let page = read_page(&format!("reference/operations/{page}"));
    code_blocks(&page)
        .filter(|(tag, _)| *tag == "sh")
        .map(|(_, code)| code)
        .collect()
}

struct Site {
    lab: Lab,
    /// The workstation's home and working directory, with the packages.
    dir: TempDir,
}

impl Site {
    fn start(machines: &[&str]) -> Self {
        let site = Self {
            lab: Lab::up(1 + machines.len()),
            dir: TempDir::new().expect("temporary directory"),
        };
        // `ssh` ignores HOME, so a wrapper keeps it away from the user's own keys and known hosts.
        site.local_ok(&format!(
            r#"mkdir bin; ln -s '{}' bin/gantry; ssh-keygen -q -t ed25519 -N '' -f key
            printf '%s\n' "IdentityFile $PWD/key" "UserKnownHostsFile $PWD/known" 'StrictHostKeyChecking accept-new' >config
            printf '#!/bin/sh\nexec %s -F %s "$@"\n' "$(command -v ssh)" "$PWD/config" >bin/ssh; chmod +x bin/ssh; hash -r"#,
            binary()
        ));
        let key = fs::read_to_string(site.dir.path().join("key.pub")).expect("the key is readable");
        let users = format!(
            "id admin || useradd admin; usermod -p '*' -d /home/admin admin; echo 'admin ALL=NOPASSWD: ALL' >/etc/sudoers
            for home in /root /home/admin; do mkdir -p $home/.ssh; echo '{key}' >$home/.ssh/authorized_keys; done"
        );
        std::thread::scope(|scope| {
            for &host in machines {
                let site = &site;
                let users = &users;
                scope.spawn(move || {
                    site.lab.boot(host);
                    site.on(host, users);
                });
            }
        });
        site
    }

    /// Writes a release into the workstation's home directory.
    fn package(&self) {
        // `cargo xtask` would wait for the lints, which lock the build directory while these tests run.
        let mut xtask = Command::new(workspace_program("xtask"));
        xtask.env("CARGO_MANIFEST_DIR", checkout().join("crates/dev/xtask"));
        // The release key is created there.
        xtask.env("HOME", self.dir.path());
        xtask.args(["package", "--compression", "0", "--binary", &binary(), "--out"]);
        let packaged = xtask.arg(self.dir.path()).current_dir(checkout()).output();
        let _ = CommandOutput::of(&packaged.expect("deploy/setup has built xtask")).ok();
    }

    fn run(&self, host: &str, home: &str, script: &str) -> CommandOutput {
        let mut command = self.lab.command(host);
        let path = format!("PATH={home}/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command.args(["timeout", "-k", "1", "180", "env", "-i", &path, &format!("HOME={home}")]);
        command.args(["bash", "-euo", "pipefail", "-c", &format!("umask 022; cd; {script}")]);
        CommandOutput::of(&command.stdin(Stdio::null()).output().expect("bash runs"))
    }

    fn local(&self, script: &str) -> CommandOutput {
        self.run(WORKSTATION, self.dir.path().to_str().expect("a UTF-8 path"), script)
    }

    fn local_ok(&self, script: &str) -> String {
        self.local(script).ok()
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.local_ok(&format!("gantry {line} -o json"))).expect("the output is JSON")
    }

    /// Runs a script as root on a machine, and returns its output.
    fn on(&self, host: &str, script: &str) -> String {
        self.run(host, "/root", script).ok().trim().to_string()
    }

    fn until_on(&self, host: &str, what: &str, script: &str) -> String {
        until(what, || {
            let output = self.run(host, "/root", script);
            if output.code == 0 {
                Ok(output.out)
            } else {
                Err(output.out + &output.err)
            }
        })
    }

    fn until_ready(&self, nodes: usize) {
        until(&format!("{nodes} nodes are ready"), || {
            let listed = self.local("gantry node ls");
            if listed.out.matches(" ready ").count() == nodes {
                Ok(())
            } else {
                Err(listed.out + &listed.err)
            }
        });
    }

    /// Copies files of the workstation to root's home directory on a machine.
    fn copy(&self, files: &str, host: &str) {
        self.local_ok(&format!("cp {files} '{}/root'", self.lab.root(host).display()));
    }

    /// Shuts a machine down with a signal of systemd(1). No command enters the machine meanwhile, because the shutdown would stop it,
    /// and `nsenter` would never return.
    fn shut_down(&self, host: &str, signal: &str) {
        let pid = fs::read_to_string(self.lab.dir(host).join("pid")).expect("the host has booted");
        let init = Process(pid.trim().parse().expect("a process ID"));
        init.signal(signal);
        until("the machine is off", || match init.is_alive() {
            true => Err("it runs".to_string()),
            false => Ok(()),
        });
    }
}

#[test]
fn getting_started_guide_runs_with_only_the_binary() {
    if !Lab::can_boot() {
        return;
    }
    let site = Site::start(&MACHINES[..3]);
    let project = site.dir.path().join("hello");
    fs::create_dir(&project).expect("the directory can be created");
    // `--wait` returns when the replicas are ready, which other nodes learn a moment later.
    let retrying = "curl --fail --silent --retry 30 --retry-delay 1 --retry-all-errors";
    let page = read_page("getting-started.md").replace("curl --fail", retrying);
    let mut output = String::new();
    for (tag, code) in code_blocks(&page) {
        match tag {
            "dockerfile" => {
                fs::write(project.join("Dockerfile"), code).expect("the file can be written");
                // The hosts reach no registry.
                let archive = busybox_rootfs(site.dir.path());
                site.local_ok(&format!("gantry image import '{}' busybox", archive.display()));
            }
            "yaml" => fs::write(project.join("compose.yaml"), code).expect("the file can be written"),
            "sh" => output += &site.local_ok(&format!("cd hello\n{code}")),
            _ if tag.starts_with("console") => {
                for command in code.lines().filter_map(|line| line.strip_prefix("$ ")) {
                    output += &site.local_ok(&format!("cd hello\n{command}"));
                }
            }
            "sh no-run" | "text" => {}
            _ => panic!("unknown block tag '{tag}'"),
        }
    }
    let responses: Vec<&str> = output.lines().filter(|line| line.starts_with("Hello")).collect();
    assert_eq!(responses, ["Hello", "Hello again", "Hello again"], "{output}");
}

#[test]
fn machines_are_installed_and_survive_restarts_and_reboots() {
    if !Lab::can_boot() {
        return;
    }
    let site = Site::start(&MACHINES);
    site.package();
    site.local_ok(&commands_of("add-nodes.md"));
    let status = site.json("cluster status");
    let servers = status["servers"].as_array().expect("a list");
    assert_eq!(
        servers.iter().filter(|server| server["voter"] == true).count(),
        3,
        "{status}"
    );
    assert_eq!(
        (status["name"].as_str(), status["nodes_ready"].as_u64()),
        (Some("prod"), Some(3))
    );

    repeating_changes_nothing(&site);
    failed_preflight_changes_nothing(&site);
    package_is_installed_manually(&site);
    user_data_joins_a_node(&site);
    site.until_ready(5);
    release_keys_are_pinned_and_replaced(&site);
    containers_survive_a_restart_of_the_agent(&site);
    removed_node_is_added_again(&site);
    units_need_no_quorum_and_return_after_a_reboot(&site);
}

fn repeating_changes_nothing(site: &Site) {
    let state = || {
        let pids = ["h2", "h3"].map(|host| site.on(host, "systemctl show -p MainPID gantry-server gantry-agent"));
        (pids, site.local_ok("gantry cluster identity ls -o name"))
    };
    let before = state();
    site.local_ok("gantry cluster init --ssh root@10.77.0.2 --name prod");
    let added = site.local_ok("gantry node add admin@10.77.0.3 --server");
    assert_eq!(added.matches("already a member").count(), 2, "{added}");
    assert_eq!(state(), before);

    let tokens = site.json("cluster token ls");
    assert_eq!(
        tokens.as_array().map(Vec::len),
        Some(2),
        "only those of `cluster init` remain: {tokens}"
    );
    // `sudo` logs every command line.
    let traces = site.on("h3", "journalctl --no-pager; cat /etc/gantry/*");
    assert!(traces.contains("COMMAND=") && !traces.contains("GNTRY"), "{traces}");
}

fn failed_preflight_changes_nothing(site: &Site) {
    site.on("h5", "systemd-run --unit intruder busybox httpd -f -p 7601");
    site.until_on("h5", "the port is taken", ": </dev/tcp/127.0.0.1/7601");
    let output = site.local("gantry node add root@10.77.0.5 root@10.77.0.1 root@10.77.0.2");
    assert!(
        output.out.contains("already a member"),
        "one failure must not stop the others: {output:?}"
    );
    let error = output.fails_with(1);
    assert!(
        error.contains("7601/tcp is in use") && error.contains("root@10.77.0.1: failed to connect"),
        "{error}"
    );
    site.on("h5", "systemctl stop intruder; test ! -e /usr/bin/gantry");
}

fn package_is_installed_manually(site: &Site) {
    let listed = site.local_ok("tar -tf gantry-*.tar");
    for file in [
        "usr/bin/gantry",
        "gantry-agent.service",
        "man1/gantry-node-add.1.gz",
        "_gantry",
    ] {
        assert!(
            listed.lines().any(|line| line.ends_with(file)),
            "{file} is not in the tarball"
        );
    }
    site.local_ok("gantry cluster token create agent >agent.token");
    site.copy("*.deb SHA256SUMS* release.pub agent.token", "h5");
    site.copy(&format!("'{}/deploy/install'", checkout().display()), "h5");
    site.on("h5", &commands_of("install.md"));
    site.until_ready(4);
    assert_eq!(site.json("node inspect h5")["facts"]["labels"]["disk"], "ssd");
    assert_eq!(
        site.on(
            "h5",
            "systemd-analyze verify --man=no gantry-server.service gantry-agent.service gantry-upgrade.socket 2>&1"
        ),
        ""
    );

    // `cluster upgrade` renames a newer binary over the active one. dpkg must neither notice nor undo that.
    let newer = "printf '#!/bin/sh\\necho gantry 99.0.0\\n' >new; chmod +x new; mv new /usr/bin/gantry
        dpkg --verify gantry | { ! grep bin/gantry; }; dpkg-reconfigure gantry >/dev/null; gantry --version
        ln -f /usr/lib/gantry/bin/gantry /usr/bin/gantry";
    assert_eq!(site.on("h5", newer), "gantry 99.0.0");
}

/// Applies the user data as cloud-init's modules `write_files` and `runcmd` do.
fn user_data_joins_a_node(site: &Site) {
    site.copy("*.deb", "h6");
    let data =
        site.json("node cloud-init --url file:///root/$(echo *.deb) --sha256 $(awk '/deb$/ { print $1 }' SHA256SUMS)");
    let text = |value: &Value| value.as_str().expect("a string").to_string();
    let mut script = Vec::new();
    for file in data["write_files"].as_array().expect("a list") {
        let [path, mode, content] = ["path", "permissions", "content"].map(|key| text(&file[key]));
        script.push(format!("printf %s '{content}' >file; install -D -m {mode} file {path}"));
    }
    script.extend(data["runcmd"].as_array().expect("a list").iter().map(text));
    site.on("h6", &script.join("\n"));
    let tokens = site.json("cluster token ls");
    let single_use = tokens
        .as_array()
        .into_iter()
        .flatten()
        .filter(|token| token["single_use"] == true);
    assert_eq!(single_use.count(), 1, "{tokens}");
}

fn release_keys_are_pinned_and_replaced(site: &Site) {
    let upgrade = "gantry cluster upgrade --dry-run --force gantry_*.deb";
    assert_eq!(site.local_ok(upgrade).matches("Would upgrade").count(), 8);
    site.local_ok("minisign -G -W -s next.key -p next.pub; gantry node add --release-key next.pub root@10.77.0.6");
    site.on("h6", "dpkg-reconfigure gantry");
    let error = site.local(upgrade).fails_with(1);
    assert!(
        error.contains("node h6: the new binary is not signed by a key"),
        "{error}"
    );
    let error = site
        .local("gantry node add --release-key next.key root@10.77.0.6")
        .fails_with(1);
    assert!(error.contains("is not a minisign public key"), "{error}");
}

fn container_on(site: &Site, host: &str) -> String {
    site.until_on(host, "the container runs", "pgrep -of 'sleep 10000[0]'")
}

fn containers_survive_a_restart_of_the_agent(site: &Site) {
    fs::write(site.dir.path().join("compose.yaml"), MANIFEST).expect("the manifest can be written");
    let archive = busybox_rootfs(site.dir.path());
    site.local_ok(&format!(
        "gantry image import '{}' busybox:v1; gantry apply",
        archive.display()
    ));
    let before = container_on(site, "h2");
    site.on("h2", "systemctl daemon-reload; systemctl restart gantry-agent");
    site.until_on(
        "h2",
        "the agent has adopted the container",
        "gantry exec $(gantry ps | awk '/ h2 / { print $1 }') true",
    );
    assert_eq!(container_on(site, "h2"), before);
}

fn removed_node_is_added_again(site: &Site) {
    let before = site.json("node inspect h6")["id"].clone();
    // Two names of one machine behave like two concurrent commands.
    site.local_ok("gantry node rm --force h6; gantry node add root@10.77.0.6 admin@10.77.0.6");
    site.on(
        "h6",
        "systemctl is-enabled gantry-agent; systemctl is-active gantry-agent",
    );
    assert_ne!(site.json("node inspect h6")["id"], before);
    site.on("h6", "dpkg --purge gantry; [ $(systemctl is-active gantry-agent) = inactive ]; test ! -e /usr/bin/gantry; test -d /var/lib/gantry/agent");
    site.local_ok("gantry node rm --force h6");
}

fn units_need_no_quorum_and_return_after_a_reboot(site: &Site) {
    let nodes = site.local_ok("gantry node ls -o name");
    container_on(site, "h3");
    site.on(
        "h2",
        "mkdir /etc/systemd/system/gantry-.service.d; printf '[Service]\\nWatchdogSec=10\\n' >/etc/systemd/system/gantry-.service.d/test.conf",
    );
    site.shut_down("h3", POWER_OFF);
    site.shut_down("h4", POWER_OFF);
    site.shut_down("h2", REBOOT);
    site.lab.boot("h2");
    site.until_on("h2", "the boot completes", "systemctl is-active multi-user.target");
    for unit in ["gantry-server", "gantry-agent"] {
        let show = |property: &str| format!("systemctl show --value -p {property} {unit}");
        let first = site.on("h2", &show("WatchdogTimestampMonotonic"));
        let is_reset = format!(
            "[ $({}) -gt $(({first} + 500000)) ]",
            show("WatchdogTimestampMonotonic")
        );
        site.until_on("h2", "the watchdog is reset", &is_reset);
        assert_eq!(
            site.on("h2", &format!("systemctl is-active {unit}; {}", show("NRestarts"))),
            "active\n0"
        );
    }
    site.on(
        "h2",
        "systemctl kill --kill-who main --signal STOP gantry-server gantry-agent",
    );
    site.lab.boot("h3");
    site.lab.boot("h4");
    let restarted = "[ $(journalctl -b | grep -c 'Watchdog timeout') -ge 2 ]; systemctl is-active gantry-server; systemctl is-active gantry-agent";
    site.until_on("h2", "systemd restarts the hung daemons", restarted);
    site.until_ready(4);
    assert_eq!(site.local_ok("gantry node ls -o name"), nodes);
    for host in ["h2", "h3"] {
        container_on(site, host);
    }
}

#[test]
fn the_binary_is_position_independent() {
    /// `e_type` of a position-independent executable (`elf(5)`).
    const ET_DYN: u16 = 3;
    let mut header = [0; 18];
    let mut file = fs::File::open(binary()).expect("the binary opens");
    std::io::Read::read_exact(&mut file, &mut header).expect("it has an ELF header");
    assert_eq!(u16::from_ne_bytes([header[16], header[17]]), ET_DYN);
}
