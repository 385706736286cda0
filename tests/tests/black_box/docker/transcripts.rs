//! Shell sessions with the docker CLI against an agent's socket. `streams.txt` describes their format.

use gantry_tests::{Cluster, ClusterSpec, DockerCli};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 1,
    lease_s: 60,
};

/// Functions for the requests that the CLI cannot make. `hijack PATH INPUT` keeps its input open, and prints the response until the
/// daemon closes the connection. `poll COMMAND…` repeats a command until it succeeds, and prints a line if it gives up.
const PRELUDE: &str = r#"
poll() { for _ in $(seq 600); do "$@" && return; sleep 0.05; done; echo "timed out: $*"; return 1; }
api() {
    method=$1 path=$2
    shift 2
    curl -sS --noproxy '*' --unix-socket "${DOCKER_HOST#unix://}" -X "$method" -H 'Content-Type: application/json' "$@" "http://docker$path"
}
hijack() {
    printf "POST $1 HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n" >request
    python3 -c '
import os, socket, sys
client = socket.socket(socket.AF_UNIX)
client.connect(os.environ["DOCKER_HOST"].removeprefix("unix://"))
client.sendall(open("request", "rb").read())
response = client.makefile()
print(response.readline().strip())
client.sendall(sys.argv[1].encode())
response.read()' "$(printf "$2")"
}
"#;

/// Runs the commands of a transcript on a new cluster, and compares their output.
fn check(transcript: &str) {
    let cluster = Cluster::start(SHAPE);
    let Some(docker) = DockerCli::new(&cluster.lab, "h2", "/run/gantry/docker.sock") else {
        return;
    };
    cluster.process("agent", "h2").kill();
    cluster.start_agent_with("h2", &["--docker-socket"]);
    let _ = docker.shell(&format!("{PRELUDE}poll docker version")).ok();
    cluster.import_busybox(&["busybox:v1"]);
    let lines = transcript
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let cases = lines.fold(String::new(), |cases, line| cases + "\n" + line);
    let dir = cluster.dir().join("work");
    std::fs::create_dir(&dir).expect("create directory");
    for case in cases.split("\n$ ").skip(1) {
        let (command, expected) = case.split_once('\n').unwrap_or((case, ""));
        let output = docker.shell(&format!("{PRELUDE}cd {}; IMAGE=busybox:v1; {command}", dir.display()));
        // The exit code of `timeout`. The expected output of a command may be empty.
        assert_ne!(output.code, 124, "timed out: {command}");
        assert_eq!(
            (output.out.trim(), output.err.as_str()),
            (expected.trim(), ""),
            "{command}"
        );
    }
}

#[test]
fn the_life_cycle_of_containers_is_that_of_docker() {
    check(include_str!("containers.txt"));
}

#[test]
fn attach_exec_logs_archives_and_statistics_behave_as_in_docker() {
    check(include_str!("streams.txt"));
}

#[test]
fn classic_builds_behave_as_in_docker() {
    check(include_str!("classic_builds.txt"));
}

#[test]
fn buildx_and_compose_build_as_in_docker() {
    check(include_str!("buildx.txt"));
}
