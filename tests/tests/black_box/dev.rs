//! `gantry dev` on a laptop: a booted host with its own users, cgroups and `/etc`.

use std::fs;

use gantry_tests::{CommandOutput, Lab, binary, busybox_rootfs, until};

/// Each container appends to a file in a volume when it is asked to stop.
const MANIFEST: &str = "name: app
services:
  web:
    build: .
    command: [sh, -c, 'trap \"echo web >>/data/stops; exit\" TERM; httpd -p 80 -h /data; sleep 9999 & wait']
    restart: unless-stopped
    ports: ['8080:80']
    volumes: ['data:/data']
    x-gantry:
      ingress: [{ host: app.test, port: 80 }]
volumes:
  data:
";

/// Prints everything that a node creates outside its data directory.
const MACHINE_STATE: &str =
    "ip -br link | cut -d ' ' -f 1; ip -4 route; ip rule; nft list tables; find /sys/fs/cgroup -name 'gantry*'
    grep gantry /proc/mounts | grep -v 'overlay\\|cgroup' || true; ls -A /run/gantry 2>/dev/null || true
    find /var/lib/kubelet/pods /var/log/pods /var/log/containers -mindepth 1 2>/dev/null || true
    ps -eo comm | grep -E 'gantry|exe|shim|sleep|httpd|nft' || true";

const STOPS: &str = "busybox wget -qO- http://127.0.0.1:8080/stops";

struct Laptop(Lab);

impl Laptop {
    fn start() -> Self {
        let laptop = Self(Lab::up(1));
        laptop.0.boot("h1");
        let srv = laptop.0.root("h1").join("srv");
        let installed = srv.join("gantry");
        let linked = fs::hard_link(binary(), &installed);
        linked
            .or_else(|_| fs::copy(binary(), &installed).map(drop))
            .expect("the binary can be copied");
        fs::create_dir(srv.join("app")).expect("the directory can be created");
        let _ = busybox_rootfs(&srv);
        for (name, text) in [("compose.yaml", MANIFEST), ("Dockerfile", "FROM busybox\n")] {
            fs::write(srv.join("app").join(name), text).expect("the file can be written");
        }
        let users =
            "chmod -R a+rX /srv/app /srv/busybox.tar; ln -s /srv/gantry /usr/bin/gantry; groupadd --force gantry
            useradd -m -G gantry member; useradd -m outsider";
        laptop.ok("root", users);
        laptop
    }

    fn sh(&self, user: &str, script: &str) -> CommandOutput {
        let script = format!("cd /srv/app; {script}");
        let as_user = [
            "timeout",
            "120",
            "setpriv",
            "--reuid",
            user,
            "--regid",
            user,
            "--init-groups",
            "--reset-env",
        ];
        self.0.exec("h1", &[&as_user[..], &["sh", "-ec", &script]].concat())
    }

    fn ok(&self, user: &str, script: &str) -> String {
        self.sh(user, script).ok()
    }

    fn refuses(&self, user: &str, script: &str, reason: &str) {
        let output = self.sh(user, script);
        assert!(output.code != 0 && output.err.contains(reason), "{script}: {output:?}");
    }

    fn until(&self, user: &str, script: &str, expected: &str) {
        until(&format!("`{script}` prints {expected}"), || {
            let output = self.sh(user, script);
            (output.out == expected)
                .then_some(())
                .ok_or_else(|| format!("{output:?}"))
        });
    }

    /// Starts a daemon in the background, with its output in `/srv/NAME.log` and its process ID in `/srv/NAME.pid`.
    fn spawn(&self, name: &str) {
        let options = if name == "dev" { "--docker-socket" } else { "" };
        self.ok(
            "root",
            &format!(
                ": >/srv/{name}.log; setsid gantry {name} {options} >>/srv/{name}.log 2>&1 & echo $! >/srv/{name}.pid"
            ),
        );
    }

    fn start_dev(&self) {
        self.spawn("dev");
        self.until(
            "root",
            "grep -o 'gantry is ready' /srv/dev.log || cat /srv/dev.log >&2",
            "gantry is ready\n",
        );
    }

    fn deploy(&self) {
        self.ok(
            "member",
            "gantry image import /srv/busybox.tar busybox; gantry compose up --wait",
        );
    }
}

#[test]
fn a_group_uses_it_and_stop_and_reset_leave_nothing_behind() {
    if !Lab::can_boot() {
        return;
    }
    let laptop = Laptop::start();
    let clean = laptop.ok("root", MACHINE_STATE);
    laptop.refuses("member", "gantry up -d", "sudo gantry dev");
    laptop.refuses("member", "gantry dev", "requires root");
    laptop.start_dev();
    laptop.refuses("root", "gantry dev", "is running");
    for command in ["gantry up -d", "gantry run busybox true"] {
        laptop.refuses("outsider", command, "usermod -aG gantry");
    }
    assert_eq!(
        laptop.ok("member", "gantry docker-context; test -w /run/gantry/docker.sock"),
        "gantry\n"
    );
    laptop.refuses("outsider", "gantry docker-context", "usermod -aG gantry");
    laptop.deploy();
    laptop.ok(
        "member",
        "gantry run -d --init --name always --restart always -v /var/run/docker.sock:/socket busybox sleep 9999",
    );
    laptop.ok("member", "gantry run -d --init --name once busybox sleep 9999");

    laptop.ok("root", "kill -INT $(cat /srv/dev.pid)");
    laptop.until("root", "grep -c 'nothing keeps running' /srv/dev.log", "1\n");
    laptop.until("root", MACHINE_STATE, &clean);
    laptop.refuses("member", "gantry down", "sudo gantry dev");
    laptop.refuses("root", "gantry server", "belongs to `gantry dev`");

    laptop.start_dev();
    laptop.until("member", STOPS, "web\n");
    let states = "gantry inspect --format '{{.State.Status}} {{.State.ExitCode}}' once; gantry inspect --format '{{.State.Status}}' always";
    laptop.until("member", states, "exited 143\nrunning\n");

    laptop.ok("root", "kill -KILL $(cat /srv/dev.pid)");
    laptop.refuses("root", "gantry dev reset", "use --force");
    laptop.ok("root", "gantry dev reset --force; test ! -e /var/lib/gantry");
    laptop.until("root", MACHINE_STATE, &clean);
}

#[test]
fn its_data_becomes_the_first_node_of_a_cluster() {
    if !Lab::can_boot() {
        return;
    }
    let laptop = Laptop::start();
    laptop.start_dev();
    laptop.deploy();
    let node = laptop.ok("root", "gantry node ls --format '{{.ID}}'");
    laptop.refuses("root", "gantry cluster init", "gantry dev stop");
    laptop.ok("root", "gantry dev stop");
    laptop.refuses("root", "gantry cluster init --lease 9s", "gantry dev reset");
    laptop.ok("root", "gantry cluster init --advertise 10.77.0.1");
    for command in ["gantry dev", "gantry dev reset --force"] {
        laptop.refuses("root", command, "is a member of a cluster");
    }
    laptop.spawn("server");
    laptop.spawn("agent");
    laptop.until("root", STOPS, "web\n");
    laptop.until(
        "root",
        "gantry node ls -o json | grep -o '10.77.0.1:7601'",
        "10.77.0.1:7601\n",
    );
    assert_eq!(laptop.ok("root", "gantry node ls --format '{{.ID}}'"), node);
    let settings = laptop.ok("root", "gantry cluster update -o json; gantry cluster status -o json");
    assert!(
        settings.contains("10.77.0.1:7600") && !settings.contains("127.0.0.1"),
        "{settings}"
    );
    laptop.refuses("member", "gantry ps", "no cluster identity");
}
