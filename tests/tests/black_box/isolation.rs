//! Images, containers and Dockerfiles cannot reach the node or stop its agent. The tests use marker files only.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, SharedCluster, until};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

const NODE: &str = "h2";

fn start() -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

/// Runs `gantry` on the node with the words of `line`, then `rest`.
fn gantry(cluster: &Cluster, line: &str, rest: &[&str]) -> CommandOutput {
    let arguments: Vec<&str> = line.split_whitespace().chain(rest.iter().copied()).collect();
    cluster.gantry_on(NODE, &arguments)
}

fn context(cluster: &Cluster) -> PathBuf {
    let context = cluster.dir().join("build-context");
    fs::create_dir_all(&context).expect("the context is created");
    context
}

/// Builds the image `built:v1` from `busybox:v1`.
fn build(cluster: &Cluster, options: &str, instructions: &str) -> CommandOutput {
    let context = context(cluster);
    fs::write(context.join("Dockerfile"), format!("FROM busybox:v1\n{instructions}\n")).expect("Dockerfile");
    gantry(
        cluster,
        &format!("build -t built:v1 {options}"),
        &[&context.to_string_lossy()],
    )
}

fn assert_refused(result: &CommandOutput, expected: &str) {
    assert!(
        result.code != 0 && result.err.contains(expected),
        "expected {expected:?}: {result:?}"
    );
}

fn on_node(cluster: &Cluster, script: &str) -> String {
    cluster.lab.exec(NODE, &["sh", "-ec", script]).ok()
}

#[test]
fn an_image_cannot_put_a_volume_on_a_system_directory() {
    let cluster = start();
    for instructions in [
        "VOLUME /sys/kernel",
        "VOLUME /dev",
        "VOLUME /tmp/../proc/fs",
        "RUN ln -s /dev/shm /data\nVOLUME /data",
    ] {
        let _ = build(&cluster, "", instructions).ok();
        assert_refused(
            &gantry(&cluster, "run --rm built:v1 true", &[]),
            "reserved for the runtime",
        );
    }
}

#[test]
fn cp_does_not_follow_a_subpath_out_of_its_volume() {
    let cluster = start();
    on_node(
        &cluster,
        "mkdir /run/gantry/outside; echo node > /run/gantry/outside/marker",
    );
    let in_volume = |script| gantry(&cluster, "run --rm -v shared:/v busybox:v1 sh -ec", &[script]).ok();
    in_volume("mkdir /v/part; echo volume > /v/part/marker");
    let mount = "--mount type=volume,source=shared,target=/mnt,volume-subpath=part";
    let _ = gantry(&cluster, &format!("run --name stopped {mount} busybox:v1 true"), &[]).ok();
    let copy = || gantry(&cluster, "cp stopped:/mnt/marker -", &[]);
    assert!(copy().ok().contains("volume\n"));
    in_volume("rm -r /v/part; ln -s /run/gantry/outside /v/part");
    assert_refused(&copy(), "escapes its volume");
    assert_refused(&gantry(&cluster, "start stopped", &[]), "escapes its volume");
}

#[test]
fn build_cleanup_does_not_follow_a_symlink_to_the_node() {
    let cluster = start();
    on_node(&cluster, "mkdir -p /run/gantry/outside/marker");
    let step = "RUN --mount=type=tmpfs,target=/stub/marker mv /stub /moved && ln -s /run/gantry/outside /stub";
    let _ = build(&cluster, "", step).ok();
    assert_eq!(on_node(&cluster, "ls /run/gantry/outside"), "marker\n");
}

/// A script that nests 2,500 directories below the working directory, by moving a tree to the bottom of the next.
const NEST: &str = "p=$(yes d | head -n 100 | tr \"\\n\" /); mkdir deep; \
                    for i in $(seq 25); do mkdir -p next/$p; mv deep next/$p; mv next deep; done";

#[test]
fn a_very_deep_tree_does_not_stop_the_agent() {
    let cluster = start();
    let script = format!("cd /tmp; {NEST}; cd /v; {NEST}");
    let _ = gantry(&cluster, "run --name deep -v deep:/v busybox:v1 sh -ec", &[&script]).ok();
    for command in ["export deep", "cp deep:/v -", "diff deep", "commit deep deep:v1"] {
        let mut result = gantry(&cluster, command, &[]);
        result.out.clear();
        assert_refused(&result, "longer than 4095 bytes");
    }
    for command in ["system df", "rm deep", "volume rm --now deep"] {
        let _ = gantry(&cluster, command, &[]).ok();
    }
    assert_refused(&build(&cluster, "", &format!("RUN {NEST}")), "path too long");
    assert!(cluster.process("agent", NODE).is_alive());
}

#[test]
fn the_deepest_valid_tree_is_copied_between_stages_and_committed() {
    let cluster = start();
    let path = "d/".repeat(1_900);
    let stages = format!("RUN mkdir -p /a/{path} && echo marker > /a/{path}f\nFROM busybox:v1\nCOPY --from=0 /a /b");
    let _ = build(&cluster, "", &stages).ok();
    let _ = gantry(
        &cluster,
        "run --name changed built:v1 sh -c",
        &[&format!("echo more >> /b/{path}f")],
    )
    .ok();
    let _ = gantry(&cluster, "commit changed changed:v1", &[]).ok();
    let output = gantry(&cluster, "run --rm changed:v1 cat", &[&format!("/b/{path}f")]).ok();
    assert_eq!(output, "marker\nmore\n");
}

#[test]
fn the_nodes_network_needs_an_entitlement() {
    let cluster = start();
    // A request for /directory is redirected to /directory/.
    on_node(
        &cluster,
        "cd /run/gantry; mkdir -p www/directory; echo marker > www/directory/index.html",
    );
    let server = [
        "busybox",
        "httpd",
        "-f",
        "-p",
        "127.0.0.1:8099",
        "-h",
        "/run/gantry/www",
    ];
    let _server = cluster.lab.spawn(NODE, "httpd.log", &server);
    let url = "http://127.0.0.1:8099/directory";
    until("the server responds", || {
        match cluster.lab.exec(NODE, &["busybox", "wget", "-qO-", url]) {
            result if result.code == 0 => Ok(()),
            result => Err(result.err),
        }
    });
    let run = format!("RUN --network=host wget -qO- {url}");
    let add = format!("ADD {url} /marker");
    let others = [
        "ADD http://localhost:8099/directory /m",
        "ADD http://127.0.0.1:8099/a.git /m",
    ];
    for instruction in [run.as_str(), add.as_str()].into_iter().chain(others) {
        assert_refused(&build(&cluster, "", instruction), "--allow network.host");
    }
    for options in ["--allow network.host", "--network host"] {
        let _ = build(&cluster, &format!("--no-cache {options}"), &format!("{run}\n{add}")).ok();
    }
}

#[test]
fn add_does_not_follow_a_redirect_to_the_nodes_loopback() {
    let cluster = start();
    let script = "mkdir -p /run/gantry/www/cgi-bin; cd /run/gantry/www; echo marker > marker; \
                  printf '#!/bin/sh\\nprintf \"Status: 302 Found\\\\r\\\\nLocation: http://127.0.0.1:8099/marker\\\\r\\\\n\\\\r\\\\n\"\\n' > cgi-bin/go; \
                  chmod +x cgi-bin/go";
    on_node(&cluster, script);
    let server = ["busybox", "httpd", "-f", "-p", "8099", "-h", "/run/gantry/www"];
    let _server = cluster.lab.spawn(NODE, "httpd.log", &server);
    let site = format!("http://{}:8099", gantry_tests::Lab::address(NODE));
    let _ = gantry(
        &cluster,
        "cluster update --allow-address",
        &[&gantry_tests::Lab::address(NODE)],
    )
    .ok();
    until("a download from the node's public address works", || {
        let result = build(&cluster, "", &format!("ADD {site}/marker /marker"));
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });
    assert_refused(
        &build(&cluster, "", &format!("ADD {site}/cgi-bin/go /marker")),
        "--allow network.host",
    );
}

#[test]
fn a_container_holds_no_writable_inode_of_the_node() {
    let cluster = SharedCluster::take();
    let probe = "[ /proc/self/fd/0 -ef /dev/null ] && echo own || echo shared";
    assert_eq!(gantry(&cluster, "run --rm busybox:v1 sh -c", &[probe]).ok(), "own\n");
    // PID 1 runs the shim binary; the chmod sets the mode that it already has.
    let chmod = "run --rm --init --cap-add SYS_PTRACE busybox:v1 chmod 755 /proc/1/exe";
    assert_refused(&gantry(&cluster, chmod, &[]), "Read-only file system");
}

#[test]
fn add_checks_every_submodule_of_a_repository() {
    let cluster = start();
    let site = format!("git://{}", gantry_tests::Lab::address(NODE));
    let _ = gantry(
        &cluster,
        "cluster update --allow-address",
        &[&gantry_tests::Lab::address(NODE)],
    )
    .ok();
    let script = format!(
        r#"mkdir /run/gantry/git; cd /run/gantry/git
        create() {{
            git init -q $1; echo $1 > $1/marker
            if [ $2 ]; then
                printf '[submodule "sub"]\npath = sub\nurl = %s\n' $3 > $1/.gitmodules
                git clone -q $2 $1/sub
            fi
            git -C $1 add .; git -C $1 -c user.name=t -c user.email=t@example.com commit -qm one
        }}
        create leaf; create middle leaf ../leaf; create good middle {site}/middle
        create local leaf git://127.0.0.1/leaf; create bad local ../local"#
    );
    on_node(&cluster, &script);
    let server = ["git", "daemon", "--export-all", "--base-path=/run/gantry/git"];
    let _server = cluster.lab.spawn(NODE, "git.log", &server);
    until("nested submodules are checked out", || {
        let result = build(
            &cluster,
            "",
            &format!("ADD {site}/good /r\nRUN grep leaf /r/sub/sub/marker"),
        );
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });
    let add = format!("ADD {site}/bad /r");
    assert_refused(&build(&cluster, "", &add), "--allow network.host");
    let _ = build(&cluster, "--allow network.host", &add).ok();
    let over_ssh = "ADD ssh://git@203.0.113.1/a.git /r";
    assert_refused(&build(&cluster, "", over_ssh), "to use the node's SSH keys");
}

#[test]
fn the_path_of_a_submodule_need_not_be_text() {
    let cluster = start();
    let address = gantry_tests::Lab::address(NODE);
    let _ = gantry(&cluster, "cluster update --allow-address", &[&address]).ok();
    let script = r#"mkdir /run/gantry/git; cd /run/gantry/git
        commit() { git -C $1 add .; git -C $1 -c user.name=t -c user.email=t@example.com commit -qm one; }
        git init -q leaf; echo leaf > leaf/marker; commit leaf
        name=$(printf 'caf\351')
        git init -q top; git clone -q leaf "top/$name"
        printf '[submodule "%s"]\npath = %s\nurl = ../leaf\n' "$name" "$name" > top/.gitmodules; commit top"#;
    on_node(&cluster, script);
    let server = ["git", "daemon", "--export-all", "--base-path=/run/gantry/git"];
    let _server = cluster.lab.spawn(NODE, "git.log", &server);
    let check = "grep leaf /r/caf*/marker && test $(stat -c %u:%g /r/caf*/marker) = 0:0";
    until("the submodule is checked out", || {
        let result = build(&cluster, "", &format!("ADD git://{address}/top /r\nRUN {check}"));
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });
}

#[test]
fn git_runs_without_privileges_and_sees_no_file_of_the_agent() {
    /// Describes the Git process that connects, and only then closes the connection.
    const OBSERVER: &str = r#"
import os, socket, subprocess
server = socket.create_server(("", 9418))
while True:
    connection, _ = server.accept()
    pid = subprocess.check_output(["pgrep", "-f", "^git .*ls-remote"], text=True).split()[0]
    with open("/run/gantry/observed", "w") as file:
        file.write(open(f"/proc/{pid}/status").read())
        file.write(f"shares the network: {os.path.samefile(f'/proc/{pid}/ns/net', '/proc/self/ns/net')}")
        file.write(f"sees the agent: {os.path.exists(f'/proc/{pid}/root/var/lib/gantry')}")
    connection.close()
"#;
    let cluster = start();
    let address = gantry_tests::Lab::address(NODE);
    let _ = gantry(&cluster, "cluster update --allow-address", &[&address]).ok();
    let _server = cluster.lab.spawn(NODE, "git.log", &["python3", "-c", OBSERVER]);
    let observed = until("Git has connected", || {
        let result = build(&cluster, "", &format!("ADD git://{address}/a /r"));
        let observed = cluster.lab.exec(NODE, &["cat", "/run/gantry/observed"]);
        if observed.code == 0 {
            Ok(observed.out)
        } else {
            Err(result.err)
        }
    });
    for line in [
        // The user 65522 of the node's first range of user IDs.
        "Uid:\t1073807346\t1073807346",
        "shares the network: False",
        "CapPrm:\t0000000000000000",
        "NoNewPrivs:\t1",
        "Seccomp:\t2",
        "sees the agent: False",
    ] {
        assert!(observed.contains(line), "{line}: {observed}");
    }
}

#[test]
fn cp_preserves_sparse_files_and_read_only_directories() {
    let cluster = start();
    let _ = gantry(&cluster, "create --name files busybox:v1 true", &[]).ok();
    let script = "mkdir -p /run/gantry/in/sealed; cd /run/gantry/in; truncate -s 1M sealed/sparse; echo data >> sealed/sparse; \
                  truncate -s 3M sealed/sparse; truncate -s 1M hole; ln -s /etc link; chmod 555 sealed";
    on_node(&cluster, script);
    let _ = gantry(&cluster, "cp /run/gantry/in files:/tmp", &[]).ok();
    let _ = gantry(&cluster, "cp files:/tmp/in /run/gantry/out", &[]).ok();
    let compare = "cd /run/gantry; diff -r --no-dereference in out; stat -c %a out/sealed";
    assert_eq!(on_node(&cluster, compare), "555\n");
}

#[test]
fn the_agent_does_not_read_a_device_in_place_of_a_peers_hostname() {
    let cluster = start();
    let _ = build(&cluster, "", "RUN ln -sf /name /etc/hostname").ok();
    let _ = gantry(&cluster, "run -d --name peer built:v1 sleep 600", &[]).ok();
    let replace = "mknod /zero c 1 5; rm /etc/hostname; ln -s /zero /etc/hostname";
    let _ = gantry(&cluster, "exec peer sh -ec", &[replace]).ok();
    let join = "run --rm --network container:peer busybox:v1 stat -c %s /etc/hostname";
    let size: u64 = gantry(&cluster, join, &[]).ok().trim().parse().expect("a size");
    assert!(size < 256, "{size} bytes were read from the device");
}

#[test]
fn build_steps_cannot_connect_to_control_ports() {
    let cluster = start();
    let server = ["busybox", "httpd", "-f", "-p", "8099", "-h", "/run/gantry"];
    let _server = cluster.lab.spawn(NODE, "httpd.log", &server);
    let leader = gantry_tests::Lab::address("h1");
    let node = gantry_tests::Lab::address(NODE);
    let probe = format!(
        "RUN gateway=$(ip route | awk '/^default/ {{ print $3 }}'); \
         for to in {leader}:7600 {node}:7601 $gateway:7601 {node}:8099; do \
         if nc -w 2 ${{to%:*}} ${{to#*:}} </dev/null >/dev/null 2>&1; then echo $to; fi; done > /reached"
    );
    let reached = |options: &str| {
        let _ = build(&cluster, options, &probe).ok();
        gantry(&cluster, "run --rm built:v1 cat /reached", &[]).ok()
    };
    let unrestricted = until("a step on the node's network reaches the web server", || {
        let text = reached("--no-cache --network host");
        if text.contains(":8099") { Ok(text) } else { Err(text) }
    });
    assert!(
        unrestricted.starts_with(&format!("{leader}:7600\n{node}:7601\n")),
        "{unrestricted}"
    );
    assert_eq!(reached("--no-cache"), format!("{node}:8099\n"));
}

#[test]
fn add_cannot_connect_to_control_ports() {
    let cluster = start();
    let leader = gantry_tests::Lab::address("h1");
    let node = gantry_tests::Lab::address(NODE);
    for url in [
        format!("http://{leader}:7600/marker"),
        format!("git://{node}:7601/a.git"),
    ] {
        assert_refused(
            &build(&cluster, "", &format!("ADD {url} /marker")),
            "is an address of a node or server",
        );
    }
}

#[test]
fn a_remote_context_cannot_make_the_client_read_its_own_files() {
    let cluster = start();
    let script = "mkdir -p /run/gantry/git; cd /run/gantry/git; echo 'FROM busybox:v1' > ../outside
        create() {
            git init -q $1; cp ../outside $1/file; cp ../outside $1/Dockerfile; ln -sf $3 $1/$2
            git -C $1 add .; git -C $1 -c user.name=t -c user.email=t@example.com commit -qm one
        }
        create inside Dockerfile file
        create dockerfile Dockerfile /run/gantry/outside
        create ignore .dockerignore /run/gantry/outside";
    on_node(&cluster, script);
    let server = ["git", "daemon", "--export-all", "--base-path=/run/gantry/git"];
    let _server = cluster.lab.spawn(NODE, "git.log", &server);
    let build = |name: &str| gantry(&cluster, &format!("build git://127.0.0.1/{name}"), &[]);
    until("a symlink inside the repository is followed", || {
        let result = build("inside");
        if result.code == 0 { Ok(()) } else { Err(result.err) }
    });
    for name in ["dockerfile", "ignore"] {
        assert_refused(&build(name), "resolves outside the build context");
    }
}

#[test]
fn the_fifth_build_of_a_namespace_waits_and_says_why() {
    let cluster = &Cluster::start(gantry_tests::ClusterSpec {
        servers: 1,
        agents: 1,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:v1"]);
    let slow = "RUN sleep 777";
    let mut running =
        Vec::from_iter((0..4).map(|index| BackgroundBuild::start(cluster, &format!("team/slow{index}"), slow)));
    for build in &running {
        build.until_printed("FROM busybox");
    }
    let mut fifth = BackgroundBuild::start(cluster, "team/fifth", "ENV A=1");
    fifth.until_printed("namespace team already runs 4 builds");
    let mut other = BackgroundBuild::start(cluster, "other/app", "ENV A=1");
    assert!(other.client.wait().unwrap().success());
    assert!(fifth.client.try_wait().unwrap().is_none());

    running.pop();
    assert!(fifth.client.wait().unwrap().success());
}

/// A build whose client is killed when this is dropped.
struct BackgroundBuild {
    client: std::process::Child,
    log: std::path::PathBuf,
}

impl BackgroundBuild {
    fn start(cluster: &Cluster, repository: &str, instructions: &str) -> Self {
        let context = cluster.dir().join(repository);
        fs::create_dir_all(&context).expect("the context is created");
        fs::write(context.join("Dockerfile"), format!("FROM busybox:v1\n{instructions}\n")).expect("Dockerfile");
        let log = context.with_extension("log");
        let tag = format!("gantry.local/{repository}");
        let mut command = cluster.command(
            "h1",
            &["build", "--progress", "plain", "-t", &tag, &context.to_string_lossy()],
        );
        command.stderr(fs::File::create(&log).expect("the log is created"));
        let client = command.process_group(0).spawn().expect("the build starts");
        Self { client, log }
    }

    fn until_printed(&self, text: &str) {
        gantry_tests::until(text, || {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            log.contains(text).then_some(()).ok_or(log)
        });
    }
}

impl Drop for BackgroundBuild {
    fn drop(&mut self) {
        if matches!(self.client.try_wait(), Ok(None)) {
            // The client is a child of the process that has entered its host.
            let _ = killpg(Pid::from_raw(self.client.id().cast_signed()), Signal::SIGKILL);
            drop(self.client.wait());
        }
    }
}
