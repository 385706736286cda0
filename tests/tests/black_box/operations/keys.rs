//! Follows `encryption.md` and `ca-rotation.md`.

use std::path::Path;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread::JoinHandle;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, binary, until};

fn start(hosts: usize, agents: usize) -> Cluster {
    let shape = ClusterSpec {
        servers: 3,
        agents,
        lease_s: 3,
    };
    Cluster::start_on(Lab::up(hosts), shape)
}

/// Runs a script on a host, in the cluster's directory and with its context.
fn shell(cluster: &Cluster, host: &str, code: &str) -> CommandOutput {
    let script = format!(
        "gantry() {{ timeout 60 '{}' \"$@\"; }}; export GANTRY_CONTEXT='{}'; unset GANTRY_SERVER; cd '{}'\n{code}",
        binary(),
        cluster.context().display(),
        cluster.dir().display()
    );
    cluster.lab.exec(host, &["bash", "-euc", &script])
}

fn until_succeeds(cluster: &Cluster, host: &str, code: &str) {
    until(&format!("`{code}` succeeds on {host}"), || {
        let output = shell(cluster, host, code);
        (output.code == 0).then_some(()).ok_or_else(|| format!("{output:?}"))
    });
}

/// Returns the runnable shell blocks of a page.
fn blocks<const COUNT: usize>(page: &str) -> [String; COUNT] {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let text = std::fs::read_to_string(Path::new(&package).join("../docs/reference/operations").join(page));
    let text = text.expect("the page is readable");
    let code = text.split("```").skip(1).step_by(2);
    let code = code.filter_map(|block| block.strip_prefix("sh\n")).map(str::to_string);
    code.collect::<Vec<_>>().try_into().expect("the test runs every block")
}

/// Returns the files of a server that contain a private key, or the name or value of the test's secret.
fn readable_files(cluster: &Cluster, host: &str) -> String {
    let search = "cd /var/lib/gantry/server; grep -rlas -e 'PRIVATE KEY' -e hunter2 . || true";
    shell(cluster, host, search).ok().trim().to_string()
}

fn until_current(cluster: &Cluster, count: usize) {
    until("every server has finished the rotation", || {
        let status = cluster.json(&["cluster", "encryption", "status"])?;
        let servers = status["servers"].as_array().into_iter().flatten();
        let current = servers.filter(|server| server["status"] == "current").count();
        (current == count).then_some(()).ok_or_else(|| status.to_string())
    });
}

#[test]
fn secrets_stay_encrypted_through_rotations_crashes_and_a_server_that_is_down() {
    let cluster = start(4, 0);
    let [rotate, set_key, remove_key, unlock] = blocks("encryption.md");
    let _ = shell(&cluster, "h1", "echo hunter2 | gantry secret create shop/hunter2 -").ok();
    let _ = shell(&cluster, "h1", &rotate).ok();
    for host in cluster.servers() {
        assert_eq!(readable_files(&cluster, &host), "./identity/identity.pem");
    }
    let _ = shell(&cluster, "h1", &set_key).ok();
    for host in cluster.servers() {
        assert_eq!(readable_files(&cluster, &host), "");
    }

    cluster.process("server", "h3").kill();
    until_succeeds(&cluster, "h1", "gantry secret inspect shop/hunter2");
    let replace = "gantry cluster encryption set-unlock-key --timeout 2s >>unlock.key";
    let failure = shell(&cluster, "h1", replace).fails_with(1);
    assert!(failure.contains("server 10.77.0.3:7600 (down or locked"), "{failure}");
    for host in ["h1", "h2"] {
        cluster.process("server", host).kill();
        cluster.start_server(host);
    }
    // Whether the rotation had begun on a server is left to chance.
    let either = format!(
        "{{ {} ; }} || head -n 1 unlock.key | gantry cluster unlock",
        unlock.trim()
    );
    for host in ["h1", "h2"] {
        until_succeeds(&cluster, host, &either);
    }
    cluster.start_server("h3");
    until("the server that was down refuses the new key", || {
        let refusal = shell(&cluster, "h3", &unlock).err;
        refusal.contains("wrong unlock key").then_some(()).ok_or(refusal)
    });
    cluster.process("server", "h3").kill();
    let binary = binary();
    let keys = cluster.dir().join("unlock.key").display().to_string();
    let h3 = cluster
        .lab
        .spawn("h3", "server.log", &[&binary, "server", "--unlock-key-file", &keys]);
    until_current(&cluster, 3);
    let checks = "gantry secret inspect shop/hunter2
        test \"$(gantry cluster encryption unlock-key)\" = \"$(tail -n 1 unlock.key)\"
        tail -n 1 unlock.key | gantry cluster unlock --export-identity ./exported
        gantry --context ./exported --server 127.0.0.1:7600 cluster token create admin";
    let _ = shell(&cluster, "h3", checks).ok();

    cluster.start_server("h4");
    cluster.until_servers(4);
    until_current(&cluster, 4);
    assert_eq!(readable_files(&cluster, "h4"), "");

    let backup = "echo phrase >phrase; gantry cluster backup locked.backup --passphrase-file phrase";
    let _ = shell(&cluster, "h1", backup).ok();
    let _ = shell(&cluster, "h1", &remove_key).ok();
    cluster.process("server", "h4").kill();
    cluster.start_server("h4");
    until_current(&cluster, 4);

    // All servers are lost, and the unlock key with them.
    for host in ["h1", "h2", "h4"] {
        cluster.process("server", host).kill();
    }
    h3.kill();
    let restore = "rm -r /var/lib/gantry/server
        gantry cluster restore locked.backup --key-file phrase --advertise 10.77.0.1:7600 --remove-unlock-key";
    let _ = shell(&cluster, "h1", restore).ok();
    cluster.start_server("h1");
    until_succeeds(&cluster, "h1", "gantry secret inspect shop/hunter2");
}

/// Repeats a command until the sender of `stop` is dropped, and returns its errors.
fn repeat(mut command: std::process::Command, stop: Receiver<()>) -> JoinHandle<Vec<String>> {
    std::thread::spawn(move || {
        let mut errors = Vec::new();
        while stop.try_recv() == Err(TryRecvError::Empty) {
            let Ok(output) = command.output() else { break };
            errors.extend((!output.status.success()).then(|| CommandOutput::of(&output).err));
        }
        errors
    })
}

#[test]
fn the_ca_is_rotated_without_failed_requests_and_waits_for_who_is_missing() {
    let cluster = start(5, 2);
    let [rotate, install, status] = blocks("ca-rotation.md");
    let prepare = "gantry registry token create ci
        gantry cluster token create admin | gantry --context ./laptop cluster join --name laptop --token-file - 10.77.0.1:7600
        cp -r laptop stolen; gantry context ca >old.pem";
    let _ = shell(&cluster, "h1", prepare).ok();
    let probe = |roots: &str| format!("curl -fsS --cacert {roots} https://10.77.0.1:7600/healthz");
    let down = if cluster.leader() == "h3" { "h2" } else { "h3" };
    cluster.process("server", down).kill();
    cluster.process("agent", "h5").kill();
    let (running, stop) = mpsc::channel();
    let requests = repeat(cluster.command("h4", &["node", "ls"]), stop);

    let pause = shell(&cluster, "h1", &rotate).fails_with(1);
    assert!(
        pause.contains("registry token") && pause.contains("--ca-installed"),
        "{pause}"
    );
    let _ = shell(&cluster, "h4", &probe("old.pem")).ok();
    let forced = format!("{} --force --timeout 1s", install.trim_end());
    let waiting = shell(&cluster, "h1", &forced).fails_with(1);
    let server = format!("server 10.77.0.{}:7600", &down[1..]);
    assert!(waiting.contains(&server), "even --force waits for a server: {waiting}");
    let missing = shell(&cluster, "h1", &status).ok();
    for name in [server.as_str(), "agent h5", "admin laptop"] {
        assert!(missing.contains(name), "{missing}");
    }
    let _ = shell(&cluster, "h4", &probe("ca.pem")).ok();
    until_succeeds(&cluster, "h1", "gantry doctor | grep 'rotation started'");

    // Both trust only the old root, and meet servers with certificates of the new one.
    cluster.start_server(down);
    cluster.start_agent("h5");
    let _ = shell(&cluster, "h4", "gantry --context ./laptop context renew").ok();
    let _ = shell(&cluster, "h1", &install).ok();
    drop(running);
    assert_eq!(requests.join().expect("the client does not panic"), [""; 0]);

    let _ = shell(
        &cluster,
        "h4",
        "gantry context ca >new.pem; gantry --context ./laptop node ls",
    )
    .ok();
    let _ = shell(&cluster, "h4", &probe("new.pem")).ok();
    assert_ne!(shell(&cluster, "h4", &probe("old.pem")).code, 0);
    // A holder of the old key can trust the new root, but the servers must not trust it.
    let stolen = "cat new.pem >>stolen/identity.pem; gantry --context ./stolen node ls";
    let _ = shell(&cluster, "h4", stolen).fails_with(1);
    let tokens = cluster.json(&["cluster", "token", "ls"]).expect("tokens can be listed");
    assert_eq!(tokens, serde_json::json!([]));
    let count_roots =
        "test $(sed '1,/END PRIVATE KEY/d' /var/lib/gantry/agent/identity/identity.pem | grep -c BEGIN) = 1";
    until_succeeds(&cluster, "h5", count_roots);
    for (what, host) in [("server", down), ("agent", "h5")] {
        cluster.process(what, host).kill();
    }
    cluster.start_server(down);
    cluster.start_agent("h5");
    until_current(&cluster, 3);
    cluster.until_nodes_ready(2);
}
