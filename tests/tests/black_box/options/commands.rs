//! Commands on containers, as used by scripts written for Docker.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use gantry_tests::{CommandOutput, SharedCluster, binary, until};
use serde_json::Value;

use crate::options::{IMAGE, NODE, on_node, start, try_run};

#[test]
fn container_output_formats_match_docker() {
    let cluster = &SharedCluster::take();
    let options = ["-d", "--name", "shown", "-l", "tier=front", "-p", "8099:80"];
    let _ = try_run(cluster, &options, &["sleep", "1000"]).ok();
    let shown = |arguments: &[&str]| cluster.gantry_on(NODE, arguments).ok();
    let state = "{{.State.Running}} {{.Config.Image}} {{range $port, $to := .NetworkSettings.Ports}}{{$port}}={{(index $to 0).HostPort}}{{end}}";
    assert_eq!(
        shown(&["inspect", "-f", state, "shown"]),
        format!("true {IMAGE} 80/tcp=8099\n")
    );
    let row = r#"{{.Names}} {{.State}} {{.Label "tier"}}"#;
    let filter = "name=shown";
    assert_eq!(
        shown(&["container", "ls", "--filter", filter, "--format", row]),
        "shown running front\n"
    );
    let processes = shown(&["top", "shown", "-o", "pid,comm"]);
    assert!(
        processes.contains("sleep") && processes.lines().count() == 2,
        "{processes}"
    );
    assert_eq!(
        shown(&["container", "ls", "-n", "1", "--format", "{{.Names}}"]),
        "shown\n"
    );
    assert_eq!(shown(&["port", "shown", "80"]), "0.0.0.0:8099\n");
    let wrong = cluster.gantry_on(NODE, &["inspect", "-f", "{{.Stat}}", "shown"]);
    assert!(wrong.err.contains("unknown field Stat") && wrong.code != 0, "{wrong:?}");
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "shown"]).ok();
}

#[test]
fn image_output_formats_match_docker() {
    let cluster = &start();
    let gantry = |arguments: &[&str]| cluster.gantry_on(NODE, arguments).ok();
    let id = gantry(&["image", "inspect", "--format", "{{.Id}}", IMAGE]);
    assert_eq!(gantry(&["run", "--rm", id.trim(), "echo", "by id"]), "by id\n");
    let (name, tag) = IMAGE.split_once(':').expect("a tag");
    let listed = gantry(&[
        "images",
        "--filter",
        "reference=busy*",
        "--format",
        "{{.Repository}} {{.Tag}}",
    ]);
    assert!(listed.lines().any(|line| line == format!("{name} {tag}")), "{listed}");
    // `inspect` also accepts objects other than containers.
    let image = gantry(&["inspect", "-f", "{{.Id}}", "busybox:v1"]);
    assert!(image.starts_with("sha256:"), "{image}");
}

#[test]
fn inspect_prints_the_objects_found_and_fails_for_the_rest() {
    let cluster = &SharedCluster::take();
    let _ = try_run(cluster, &["-d", "--name", "second"], &["sleep", "1000"]).ok();
    let mixed = cluster.gantry_on(NODE, &["inspect", "second", "nothing", IMAGE]);
    let found: Vec<Value> = serde_json::from_str(&mixed.out).expect("the objects found are printed");
    assert_eq!(
        (&found[0]["Name"], &found[1]["RepoTags"][0]),
        (&"/second".into(), &IMAGE.into())
    );
    assert!(mixed.code == 1 && mixed.err.contains("container nothing"), "{mixed:?}");
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "second"]).ok();
}

#[test]
fn health_check_output_is_recorded() {
    let cluster = &SharedCluster::take();
    let options = ["-d", "--name", "site"];
    let health = ["--health-cmd", "echo fine", "--health-interval", "200ms"];
    let _ = try_run(cluster, &[&options[..], &health].concat(), &["sleep", "1000"]).ok();
    until("the health check output is recorded", || {
        let found = cluster.json_via(NODE, &["inspect", "site"])?;
        let checks = &found["state"]["checks"];
        if checks[0]["output"] == "fine\n" {
            Ok(())
        } else {
            Err(checks.to_string())
        }
    });
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "site"]).ok();
}

#[test]
fn forced_removal_of_a_missing_container_succeeds() {
    let cluster = &SharedCluster::take();
    assert_eq!(cluster.gantry_on(NODE, &["rm", "-f", "missing"]).ok(), "");
}

#[test]
fn cp_handles_directory_contents_and_symlinks() {
    let cluster = &start();
    let gantry = |arguments: &[&str]| cluster.gantry_on(NODE, arguments).ok();
    let _ = try_run(cluster, &["-d", "--name", "target"], &["sleep", "1000"]).ok();
    let dir = "/run/gantry/copied";
    let _ = on_node(cluster, &format!("mkdir -p {dir} && echo in > {dir}/file")).ok();
    let _ = gantry(&["cp", &format!("{dir}/."), "target:/new"]);
    assert_eq!(gantry(&["exec", "target", "cat", "/new/file"]), "in\n");
    let _ = gantry(&["cp", "target:/new/.", &format!("{dir}/back")]);
    assert_eq!(on_node(cluster, &format!("cat {dir}/back/file")).ok(), "in\n");
    // A copied symlink keeps its name, and copying onto a symlink writes to its target.
    let links = format!("ln -s /new/file {dir}/link && echo more >{dir}/more");
    let _ = on_node(cluster, &links).ok();
    let _ = gantry(&["cp", &format!("{dir}/link"), "target:/new"]);
    let _ = gantry(&["cp", &format!("{dir}/more"), "target:/new/link"]);
    let both = "readlink /new/link; cat /new/file";
    assert_eq!(gantry(&["exec", "target", "sh", "-c", both]), "/new/file\nmore\n");
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "target"]).ok();
}

#[test]
fn attach_leaves_stdin_open_for_later_clients() {
    let cluster = &start();
    let gantry = |arguments: &[&str]| cluster.gantry_on(NODE, arguments).ok();
    let echo = "while read line; do echo got $line; done";
    let _ = try_run(cluster, &["-di", "--name", "console"], &["sh", "-c", echo]).ok();
    for (word, expected) in [("one", "got one\n"), ("two", "got one\ngot two\n")] {
        let pid = "/run/gantry/attach.pid";
        let _ = on_node(
            cluster,
            &format!(
                "echo {word} | {} attach console >/dev/null 2>&1 & echo $! >{pid}",
                binary()
            ),
        )
        .ok();
        until("the container receives the line", || {
            let log = gantry(&["logs", "console"]);
            if log == expected { Ok(()) } else { Err(log) }
        });
        let _ = on_node(cluster, &format!("kill -KILL $(cat {pid})"));
    }
    let _ = gantry(&["rm", "-f", "console"]);
}

/// `script` provides the terminal.
#[test]
fn detach_keys_leave_the_container_running() {
    let cluster = &start();
    let context = format!("GANTRY_CONTEXT={}", cluster.context().display());
    let line = format!("{} run -it --name left --detach-keys ctrl-a,x {IMAGE} cat", binary());
    let mut command = cluster.lab.command(NODE);
    command.args(["env", &context, "timeout", "60", "script", "-qec", &line, "/dev/null"]);
    let mut client = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("script can be run");
    let status = || {
        let found = cluster.json_via(NODE, &["inspect", "left"])?;
        Ok::<_, String>(found["state"]["status"].to_string())
    };
    until("the container is running", || match status()?.as_str() {
        "\"running\"" => Ok(()),
        other => Err(other.to_string()),
    });
    let mut keyboard = client.stdin.take().expect("a pipe");
    keyboard.write_all(b"\x01x").expect("typed");
    let result = CommandOutput::of(&client.wait_with_output().expect("script exits"));
    assert_eq!(result.code, 0, "{result:?}");
    drop(keyboard);
    assert_eq!(status().as_deref(), Ok("\"running\""));
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "left"]).ok();
}

#[test]
fn exec_in_a_paused_container_fails() {
    let cluster = &SharedCluster::take();
    let gantry = |arguments: &[&str]| cluster.gantry_on(NODE, arguments);
    let _ = try_run(cluster, &["-d", "--name", "frozen"], &["sleep", "1000"]).ok();
    let _ = gantry(&["pause", "frozen"]).ok();
    let frozen = gantry(&["exec", "frozen", "true"]);
    assert!(frozen.code != 0 && frozen.err.contains("is paused"), "{frozen:?}");
    let _ = gantry(&["unpause", "frozen"]).ok();
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "frozen"]).ok();
}

#[test]
fn waiting_for_health_without_a_health_check_fails() {
    let cluster = &SharedCluster::take();
    let gantry = |arguments: &[&str]| cluster.gantry_on(NODE, arguments);
    let _ = try_run(cluster, &["-d", "--name", "plain"], &["sleep", "1000"]).ok();
    let unhealthy = gantry(&["wait", "--until", "healthy", "plain"]);
    assert!(
        unhealthy.code != 0 && unhealthy.err.contains("no health check"),
        "{unhealthy:?}"
    );
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "plain"]).ok();
}

#[test]
fn prompt_without_a_terminal_is_declined() {
    let cluster = &start();
    let prompted = cluster.gantry_on(NODE, &["image", "prune", "-a"]);
    assert!(
        prompted.err.contains("--force") && prompted.out.is_empty(),
        "{prompted:?}"
    );
}

#[test]
fn container_events_are_reported() {
    let cluster = &start();
    let events = |options: &[&str]| cluster.gantry_on(NODE, &[&["events"], options].concat()).ok();
    let failed = try_run(
        cluster,
        &["--rm", "--name", "watched", "--label", "tier=back"],
        &["sh", "-c", "exit 3"],
    );
    assert_eq!(failed.code, 3, "{failed:?}");
    let format = "{{.Type}} {{.Action}} {{.Actor.Attributes.name}} {{.Actor.Attributes.exitCode}}";
    let reported = events(&[
        "-f",
        "container=watched",
        "--filter",
        "label=tier=back",
        "--format",
        format,
    ]);
    let words: Vec<&str> = reported
        .lines()
        .map(|line| line.trim_end_matches("<no value>").trim())
        .collect();
    let expected = ["create", "start", "die", "destroy"].map(|action| format!("container {action} watched"));
    assert_eq!(words.len(), 4, "{reported}");
    assert!(
        words
            .iter()
            .zip(&expected)
            .all(|(output, expected)| output.starts_with(expected)),
        "{reported}"
    );
    assert!(words[2].ends_with(" 3"), "{reported}");
    // Cluster events are included, in order.
    let all = events(&[]);
    assert!(
        all.contains("  node h2  ") && all.contains("  container watched  die: exit code 3"),
        "{all}"
    );
    let times: Vec<&str> = all.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(times.is_sorted(), "{all}");
}

#[test]
fn events_are_followed() {
    let cluster = &start();
    let mut following = cluster
        .command(
            NODE,
            &[
                "events",
                "--follow",
                "--filter",
                "type=volume",
                "--filter",
                "event=destroy",
                "-o",
                "name",
            ],
        )
        .stdout(Stdio::piped())
        .spawn()
        .expect("gantry runs");
    let mut lines = BufReader::new(following.stdout.take().expect("it is piped")).lines();
    // Regardless of when the command subscribes, it receives the event either live or from the history.
    let _ = cluster.gantry_on(NODE, &["volume", "create", "short"]).ok();
    let _ = cluster.gantry_on(NODE, &["volume", "rm", "short"]).ok();
    let stdout = lines.by_ref().map_while(Result::ok).find(|line| line == "volume short");
    assert!(stdout.is_some());
    let _ = following.kill();
    let _ = following.wait();
}

#[test]
fn system_prune_cleans_up_a_node() {
    let cluster = &start();
    let _ = try_run(cluster, &["--name", "ended", "-v", "/kept"], &["true"]).ok();
    let _ = try_run(cluster, &["-d", "--name", "running"], &["sleep", "1000"]).ok();
    let _ = cluster.gantry_on(NODE, &["network", "create", "unused"]).ok();
    let output = cluster
        .gantry_on(NODE, &["system", "prune", "--force", "--volumes"])
        .ok();
    assert!(
        output.contains("network unused\n") && output.contains("container "),
        "{output}"
    );
    let left = cluster.gantry_on(NODE, &["container", "ls", "-a", "-o", "name"]).ok();
    assert_eq!(left, "running\n");
    let networks = cluster.gantry_on(NODE, &["network", "ls", "-q"]).ok();
    assert!(!networks.contains("unused"), "{networks}");
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "running"]).ok();
}
