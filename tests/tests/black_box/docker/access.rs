//! Who reaches the Docker API, on a node's socket and through a server, and what that survives.

use std::process::Stdio;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, DockerCli, Lab, until};

const SOCKET: &str = "/run/gantry/docker.sock";

/// A group that every Debian machine has, with its ID.
const GROUP: (&str, &str) = ("daemon", "1");

/// Sends a request to the mounted socket from inside a container, with the `curl` of the host.
const PING_INSIDE: &str = "\
    curl -sS --noproxy '*' --unix-socket /proc/$(docker inspect -f '{{.State.Pid}}' runner)/root/socket http://docker/_ping";

fn start(servers: usize, agents: usize) -> Cluster {
    Cluster::start(ClusterSpec {
        servers,
        agents,
        lease_s: 60,
    })
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn until_ok(docker: &DockerCli<'_>, script: &str) -> String {
    until(script, || match docker.shell(script) {
        output if output.code == 0 => Ok(output.out),
        output => Err(output.err),
    })
}

/// Runs `gantry docker-context` with the context of a user, or else of the admin.
fn docker_context(cluster: &Cluster, docker: &DockerCli<'_>, host: &str, line: &str) -> CommandOutput {
    let mut command = cluster.command(host, &words(&format!("docker-context {line}")));
    let output = command.env("DOCKER_CONFIG", docker.config()).output();
    CommandOutput::of(&output.expect("gantry can be run"))
}

#[test]
fn the_socket_admits_one_group_and_its_mounts_survive_the_agent() {
    let cluster = start(1, 1);
    let Some(docker) = DockerCli::with_contexts(&cluster.lab, "h2") else {
        return;
    };
    cluster.import_busybox(&["busybox:1"]);
    let refused = docker_context(&cluster, &docker, "h2", "");
    assert!(
        refused.code != 0 && refused.err.contains("--docker-socket"),
        "{refused:?}"
    );
    let restart = || {
        cluster.process("agent", "h2").kill();
        cluster.start_agent_with("h2", &["--docker-socket", "--docker-socket-group", GROUP.0]);
        until_ok(&docker, &format!("docker -H unix://{SOCKET} version"));
    };
    restart();
    assert_eq!(docker_context(&cluster, &docker, "h2", "").ok(), "gantry\n");
    assert_eq!(docker.run(&["info", "-f", "{{.Name}}"]).ok(), "h2\n");

    let ping_as = |group: &str| {
        let curl = format!("curl -sS --noproxy * --unix-socket {SOCKET} http://docker/_ping");
        let line = format!("setpriv --reuid 4242 --regid {group} --clear-groups {curl}");
        cluster.lab.exec("h2", &words(&line)).out
    };
    assert_eq!([ping_as(GROUP.1), ping_as("4242")], ["OK", ""]);

    let run = "run -d --name runner -v /var/run/docker.sock:/socket:ro busybox:1 sleep 1000";
    let _ = docker.run(&words(run)).ok();
    assert_eq!(docker.shell(PING_INSIDE).ok(), "OK");
    assert_eq!(docker.run(&words("exec runner stat -c %a:%g /socket")).ok(), "660:1\n");
    cluster.process("server", "h1").kill();
    for _ in 0..2 {
        restart();
        assert_eq!(until_ok(&docker, PING_INSIDE), "OK");
    }
    let _ = docker.run(&words("rm -f runner")).ok();
    assert_eq!(docker.shell("grep -c docker.containers /proc/mounts").out, "0\n");
}

#[test]
fn a_user_reaches_a_node_through_a_server_while_a_role_allows_it() {
    let cluster = start(1, 2);
    let Some(docker) = DockerCli::with_contexts(&cluster.lab, "h1") else {
        return;
    };
    cluster.import_busybox(&["busybox:1"]);
    let admin = |line: &str| cluster.gantry(&words(line)).ok();
    let added = cluster.json(&words("user add alice --role view"));
    let token = cluster.token_file(added.expect("a user")["token"].as_str().expect("a token"));
    let context = format!("--context {}", cluster.dir().join("alice").display());
    admin(&format!("{context} cluster join --token-file {token} 10.77.0.1:7600"));
    let create = || docker_context(&cluster, &docker, "h1", &format!("{context} --node h3"));
    assert!(create().err.contains("nodes/proxy"));
    admin("role bind cluster-admin --user alice --name owner");
    assert_eq!(create().ok(), "gantry-h3\n");

    assert_eq!(docker.run(&["info", "-f", "{{.Name}}"]).ok(), "h3\n");
    let piped = "echo hello | docker run -i --rm --name hunter2 busybox:1 cat";
    assert_eq!(docker.shell(piped).ok(), "hello\n");
    let _ = docker.run(&words("run -d --name idle busybox:1 sleep 1000")).ok();
    let mut exec = docker.command(&["exec", "idle", "sh", "-c", "touch /entered; sleep 1000"]);
    let mut exec = exec
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("docker can be run");
    until_ok(&docker, "docker exec idle test -e /entered");

    admin("role unbind owner");
    until("the session has ended", || {
        exec.try_wait().expect("a child").ok_or_else(String::new)
    });
    let denied = docker.run(&["ps"]);
    assert!(denied.code != 0 && denied.err.contains("nodes/proxy"), "{denied:?}");
    let curl = "cd $DOCKER_CONFIG/contexts/tls/*/docker; curl -sS --noproxy '*' --cacert ca.pem --cert cert.pem --key key.pem \
        -X POST -o /dev/null -w '%{http_code}' https://10.77.0.1:7600/containers/create?Env=hunter2";
    assert_eq!(docker.shell(curl).ok(), "403");
    let audit = until("the denial is recorded", || {
        let audit = admin("audit -o json");
        audit.contains("/containers/create").then(|| audit.clone()).ok_or(audit)
    });
    assert!(audit.contains("\"h3/") && !audit.contains("hunter2"), "{audit}");
}

#[test]
fn a_context_outlives_the_leader_and_a_rotation_of_the_ca() {
    let cluster = start(3, 1);
    let Some(docker) = DockerCli::with_contexts(&cluster.lab, "h1") else {
        return;
    };
    cluster.import_busybox(&["busybox:1"]);
    let leader = cluster.leader();
    let follower = if leader == "h2" { "h3" } else { "h2" };
    let line = format!("--server {}:7600", Lab::address(follower));
    assert_eq!(docker_context(&cluster, &docker, "h1", &line).ok(), "gantry-h4\n");
    let _ = cluster.gantry(&words("cluster ca rotate --ca-installed")).ok();
    let _ = docker.run(&words("run -d --name idle busybox:1 sleep 1000")).ok();
    cluster.process("server", &leader).kill();
    assert_eq!(until_ok(&docker, "docker exec idle echo alive"), "alive\n");

    let mut wait = docker
        .command(&["wait", "idle"])
        .stderr(Stdio::null())
        .spawn()
        .expect("docker can be run");
    let _ = docker.run(&["exec", "idle", "true"]).ok();
    cluster.process("agent", "h4").kill();
    assert!(!wait.wait().expect("a child").success(), "the container still runs");
}
