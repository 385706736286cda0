//! What a user finds out afterwards: logs, usage, requests, and the problems that clients have noticed.

use std::time::Duration;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, FileSystem, Kubernetes, Lab, binary, until, within};
use serde_json::Value;

/// `web` logs its version, and its page `orders` fails in version `broken`. `report` takes a second.
const SHOP: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    stop_grace_period: 0s
    environment: { VERSION: "$VERSION" }
    deploy: { replicas: 2, update_config: { monitor: 0s } }
    x-gantry: { ingress: { host: web.test, port: 80 }, rollout: { trial: false } }
    command:
      - sh
      - -c
      - |
        echo "started version $$VERSION"; echo '{"level":"error","http":{"status":500},"version":"'$$VERSION'"}'
        mkdir -p /www/cgi-bin; cd /www/cgi-bin; echo ok >../index.html
        page() { printf '#!/bin/sh\n%s\nprintf "Content-Type: text/plain\\r\\n\\r\\n"\n' "$$2" >$$1; chmod +x $$1; }
        page report 'sleep 1'
        page orders '[ $$VERSION != broken ] || printf "Status: 500 Broken\r\n"'
        exec httpd -f -p 80 -h /www
"#;

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 60,
};

fn start() -> Cluster {
    let cluster = Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

fn apply(cluster: &Cluster, manifest: &str) -> String {
    let name = manifest
        .trim_start()
        .lines()
        .next()
        .unwrap_or_default()
        .replace("name: ", "");
    let path = cluster.manifest(&format!("{name}.yaml"), manifest);
    let _ = cluster.gantry(&["apply", "-f", &path, "--wait"]).ok();
    path
}

fn shop(version: &str) -> String {
    SHOP.replace("\"$VERSION\"", &format!("\"{version}\""))
}

/// Returns a project with one service, both called `name`.
fn single(name: &str, script: &str, keys: &str) -> String {
    format!(
        "name: {name}\nservices:\n  {name}: {{ image: 'busybox:v1', command: [sh, -c, '{script}'], stop_grace_period: 0s, {keys} }}\n"
    )
}

fn run(cluster: &Cluster, command: &str) -> CommandOutput {
    cluster.gantry(&Vec::from_iter(command.split(' ')))
}

fn until_lines(cluster: &Cluster, command: &str, count: usize) -> String {
    until(&format!("`{command}` prints {count} lines"), || {
        let output = run(cluster, command);
        match output.code == 0 && output.out.lines().count() == count {
            true => Ok(output.out),
            false => Err(format!("{} lines: {}", output.out.lines().count(), output.err)),
        }
    })
}

fn until_contains(cluster: &Cluster, command: &str, expected: &str) -> String {
    within(
        Duration::from_secs(150),
        &format!("`{command}` prints '{expected}'"),
        || {
            let output = run(cluster, command);
            if output.out.contains(expected) {
                Ok(output.out)
            } else {
                Err(format!("{output:?}"))
            }
        },
    )
}

/// Returns the option with which a command runs as a new user with a role in `shop`.
fn add_user(cluster: &Cluster, name: &str, role: &str) -> String {
    let token = run(cluster, &format!("user add {name} --role {role} -n shop")).ok();
    let context = format!("--context={}", cluster.dir().join(name).display());
    let join = format!(
        "{context} cluster join --token-file {} {}:7600",
        cluster.token_file(token.trim()),
        Lab::address("h1")
    );
    let _ = run(cluster, &join).ok();
    context
}

fn request(cluster: &Cluster, host: &str, path: &str) {
    let url = format!("http://{}{path}", Lab::address(host));
    let _ = cluster
        .lab
        .exec(
            "h1",
            &[
                "curl",
                "-sS",
                "--noproxy",
                "*",
                "-m",
                "20",
                "-H",
                "Host: web.test",
                &url,
            ],
        )
        .ok();
}

fn history_kib(cluster: &Cluster, host: &str) -> u64 {
    let usage = cluster
        .json(&["system", "df", "--node", host])
        .expect("the node responds");
    usage["others"]["history"].as_u64().expect("a size") >> 10
}

#[test]
fn logs_outlive_their_service_and_are_searched_and_purged_by_those_who_may() {
    let Some(cluster) = &Kubernetes::start_with(start) else {
        return;
    };
    let editor = add_user(cluster, "ann", "edit");
    let viewer = add_user(cluster, "victor", "view");
    let path = apply(cluster, &shop("1"));
    let _ = apply(cluster, &single("blog-20270109", "echo started blog; sleep 1000", ""));
    let _ = until_lines(cluster, "logs shop/web", 4);
    let _ = run(cluster, &format!("delete -f {path} --wait")).ok();
    let _ = until_lines(cluster, "logs shop/web", 4);
    let _ = apply(cluster, &shop("2"));

    let _ = until_lines(cluster, "logs shop/web --grep version.[12]$", 4);
    let _ = until_lines(cluster, "logs shop/web --grep STARTED", 0);
    let _ = until_lines(cluster, "logs shop/web.1 --grep ^started.version.[12]$", 2);
    let _ = until_lines(cluster, "logs shop/web -F --grep [12]", 0);
    let _ = until_lines(cluster, "logs -n shop --field http.status=500 --field version=1", 2);
    let everywhere = until_lines(cluster, "logs --grep started", 5);
    assert!(everywhere.contains("blog-20270109/blog-20270109.1@h"), "{everywhere}");
    let _ = until_lines(cluster, &format!("{viewer} logs --grep started"), 4);
    assert!(run(cluster, "logs shop/web --grep (").err.contains("unclosed group"));
    assert!(
        run(cluster, "logs --field status>=500")
            .err
            .contains("only for equality")
    );
    assert!(
        run(cluster, "logs --since 1h --until 2h")
            .err
            .contains("later than --until")
    );
    assert!(run(cluster, "logs shop/wbe").err.contains("no such replica or service"));

    assert!(
        run(cluster, &format!("{viewer} logs shop/web --purge --force"))
            .err
            .contains("permission denied")
    );
    let _ = run(cluster, &format!("{editor} logs shop/web --purge --force")).ok();
    let _ = until_lines(cluster, "logs", 1);
    // The other service only resembles a run of a cron job with this name.
    let _ = run(cluster, "logs blog-20270109/blog --purge --force").ok();
    let _ = until_lines(cluster, "logs", 1);

    let _ = apply(cluster, &shop("3"));
    let _ = until_lines(cluster, "logs shop/web --grep started", 2);
    let _ = cluster.kubectl(&["delete", "namespace", "shop"]).ok();
    let _ = apply(cluster, &shop("4"));
    let successor = add_user(cluster, "bob", "edit");
    for context in [String::new(), format!("{successor} ")] {
        let command = format!("{context}logs shop/web --grep started");
        assert_eq!(until_lines(cluster, &command, 2).matches("version 4").count(), 2);
    }
    let _ = until_lines(cluster, "logs --grep started.version.3", 2);
}

#[test]
fn commands_cover_the_cluster_and_a_healthy_project_shows_no_problem() {
    let cluster = &start();
    let jobs = "  migrate: { image: 'busybox:v1', command: ['true'], deploy: { mode: replicated-job } }
  report: { image: 'busybox:v1', command: ['true'], deploy: { mode: replicated-job }, x-gantry: { cron: '0 3 * * *' } }
  db: { image: 'busybox:v1', command: [sleep, '1000'], stop_grace_period: 0s, volumes: ['data:/data'] }
volumes: { data: {} }
";
    let _ = apply(cluster, &(shop("1") + jobs));
    let status = until_contains(cluster, "cluster status", "3 of 3 ready");
    assert!(!status.contains("Problems"), "{status}");
    let editor = add_user(cluster, "ann", "edit");
    for context in [String::new(), format!("{editor} ")] {
        let _ = until_lines(cluster, &format!("{context}stats --no-stream"), 4);
        let _ = until_lines(cluster, &format!("{context}stats --no-stream shop/web"), 3);
        let _ = until_contains(cluster, &format!("{context}volume inspect shop_data"), "shop_data");
    }
    let _ = until_lines(cluster, "system df", 3);

    for host in ["h2", "h3"] {
        request(cluster, host, "/cgi-bin/report/17?token=secret");
        request(cluster, host, "/");
    }
    let statistics = until("the editor sees the requests of both nodes", || {
        let output = run(cluster, &format!("{editor} ingress stats -o json")).ok();
        let statistics: Value = serde_json::from_str(&output).expect("JSON");
        if statistics["services"][0]["requests"] == 4 {
            Ok(statistics)
        } else {
            Err(output)
        }
    });
    assert_eq!(statistics["services"][0]["revision"], 1);
    let slowest = &statistics["slowest_paths"][0];
    assert_eq!(slowest["path"], "/cgi-bin/report/{id}");
    assert!(slowest["mean_ms"].as_f64() >= Some(1000.0), "{slowest}");
}

#[test]
fn a_crash_stays_readable_after_many_deployments() {
    let cluster = &start();
    let crashing = cluster.manifest("crash.yaml", &single("app", "echo fatal: no config; exit 1", ""));
    let _ = cluster.gantry(&["apply", "-f", &crashing]);
    let _ = until_contains(cluster, "logs app/app", "fatal");
    let replica = cluster.json(&["ps", "-a"]).expect("a list")[0]["id"]
        .as_str()
        .expect("an id")
        .to_string();
    for version in 1..=7 {
        let script = format!("echo version {version}; sleep 1000");
        let _ = apply(
            cluster,
            &single("app", &script, "deploy: { update_config: { monitor: 0s } }"),
        );
    }
    assert!(
        run(cluster, &format!("explain app/{replica}"))
            .err
            .contains("no such replica")
    );
    for command in [
        "logs app/app".to_string(),
        format!("logs app/{replica}"),
        "compose -p app logs --since 1h".to_string(),
    ] {
        let _ = until_contains(cluster, &command, "fatal: no config");
    }
}

#[test]
fn logs_stay_readable_through_a_drain_and_a_restore_and_a_silent_node_is_named() {
    let Some(cluster) = &Kubernetes::start_with(start) else {
        return;
    };
    let editor = add_user(cluster, "ann", "edit");
    let _ = apply(cluster, &shop("1"));
    let search = format!("{editor} logs shop/web --grep started");
    let _ = until_lines(cluster, &search, 2);
    let _ = run(cluster, "node drain h2 --wait").ok();
    let _ = until_lines(cluster, &search, 3);

    let backup = cluster.back_up();
    let _ = apply(cluster, &shop("2"));
    let _ = until_lines(cluster, &search, 5);
    cluster.restore(&backup);
    // The restored state knows nothing of the second release.
    let _ = until_lines(cluster, "logs shop/web --grep started.version.2", 2);

    cluster.process("agent", "h2").kill();
    let partial = run(cluster, "logs shop/web --grep started.version.2");
    assert_eq!(partial.out.lines().count(), 2);
    assert!(partial.err.contains("h2"), "{partial:?}");
}

#[test]
fn a_long_log_is_compressed_and_loses_no_line_to_a_power_cut_or_a_clock_step() {
    const LINES: usize = 300_000;
    let cluster = &Cluster::start_on_disks(ClusterSpec { agents: 1, ..SHAPE }, FileSystem::Ext4);
    cluster.import_busybox(&["busybox:v1"]);
    let script = format!("[ -e /done ] || seq {LINES}; touch /done; sync; sleep 1000");
    let _ = apply(cluster, &single("app", &script, ""));
    let _ = apply(
        cluster,
        &single(
            "capped",
            &script,
            "logging: { options: { max-size: 100k, max-file: '2' } }",
        ),
    );
    let _ = until_lines(cluster, &format!("logs app/app --grep ^{LINES}$"), 1);
    until("the rotated files are archived", || {
        let find = [
            "find",
            "/var/lib/gantry/agent/replicas",
            "-name",
            "*.log*",
            "-size",
            "+200k",
            "!",
            "-name",
            "container.log",
        ];
        let left = cluster.lab.exec("h2", &find).ok();
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
    assert!((500..4000).contains(&history_kib(cluster, "h2")));
    assert!(run(cluster, "logs capped/capped").ok().lines().count() < 5000);
    // One container's log continues in the history, for every client.
    let replica = cluster.until_ready("app", 1).remove(0);
    let tail = run(
        cluster,
        &format!("logs app/{} --tail 100000", replica["id"].as_str().expect("an id")),
    )
    .ok();
    assert!(tail.lines().map(str::parse).eq((LINES - 99_999..=LINES).map(Ok)));

    cluster.lab.cut_power(&["h2"]);
    cluster.power_on("h2");
    cluster.until_nodes_ready(1);
    let _ = until_lines(cluster, "logs app/app --grep ^(1|12345|200000)$", 3);

    let usage = ["find", "/var/lib/gantry/agent/history", "-name", "*.minutes"];
    within(Duration::from_secs(90), "the first measurements are written", || {
        let files = cluster.lab.exec("h2", &usage).ok();
        if files.is_empty() { Err(files) } else { Ok(()) }
    });
    cluster.lab.set_clock_offset("h2", 20 * 24 * 3600);
    cluster.fake_clock("h2");
    until("the agent has expired its history by the stepped clock", || {
        let files = cluster
            .lab
            .exec("h2", &["find", "/var/lib/gantry/agent/history", "-name", "*.summary"])
            .ok();
        if files.is_empty() { Err(files) } else { Ok(()) }
    });
    let segments = cluster
        .lab
        .exec("h2", &["find", "/var/lib/gantry/agent/history", "-name", "*.zst"])
        .ok();
    assert!(segments.lines().count() >= 5, "{segments}");
}

#[test]
fn a_filling_disk_takes_the_history_of_the_noisy_namespace_and_evicts_nothing() {
    let lab = Lab::up(2);
    let _ = lab
        .exec(
            "h2",
            &["mount", "-t", "tmpfs", "-o", "size=200m", "small", "/var/lib/gantry"],
        )
        .ok();
    let cluster = &Cluster::launch(lab, ClusterSpec { agents: 1, ..SHAPE }, &[], binary());
    cluster.import_busybox(&["busybox:v1"]);
    let quiet = apply(cluster, &single("quiet", "echo last words; sleep 1000", ""));
    let _ = until_lines(cluster, "logs quiet/quiet", 1);
    let _ = run(cluster, &format!("delete -f {quiet} --wait")).ok();
    let script = "for round in $$(seq 8); do head -c 5000000 /dev/urandom | base64; sleep 1; done; echo finished >&2; sleep 1000";
    let _ = apply(cluster, &single("noisy", script, ""));
    let replica = cluster.until_ready("noisy", 1).remove(0);
    until("the noisy service has finished", || {
        let output = run(cluster, "logs noisy/noisy --tail 1");
        if output.err.contains("finished") {
            Ok(())
        } else {
            Err(output.out)
        }
    });
    let until_history = |kib: std::ops::Range<u64>| {
        until(&format!("the history has {kib:?} KiB"), || {
            let size = history_kib(cluster, "h2");
            if kib.contains(&size) {
                Ok(())
            } else {
                Err(size.to_string())
            }
        });
    };
    until_history(15_000..20_481);
    let _ = until_lines(cluster, "logs quiet/quiet", 1);

    // This leaves 12 MiB, of which the node wants 10.
    let fill = "cd /var/lib/gantry; fallocate -l $(( $(stat -f -c '%a * %S' .) - (12 << 20) )) $(mktemp -p .)";
    let _ = cluster.lab.exec("h2", &["sh", "-c", fill]).ok();
    until_history(0..13_000);
    let _ = until_lines(cluster, "logs quiet/quiet", 1);
    within(Duration::from_secs(150), "no history is left to make room", || {
        let _ = cluster.lab.exec("h2", &["sh", "-c", fill]);
        let status = run(cluster, "cluster status").ok();
        status.contains("node h2: disk filling up").then_some(()).ok_or(status)
    });
    assert_eq!(cluster.until_ready("noisy", 1)[0]["id"], replica["id"]);
    assert!(!run(cluster, "events --since 1h").ok().contains("disk pressure"));
}

#[test]
fn failing_requests_a_full_volume_and_a_kill_are_problems_and_usage_survives_a_restart() {
    let cluster = &start();
    let db = "  db:
    image: busybox:v1
    command: [sh, -c, '[ -e /data/file ] || { head -c 9800000 /dev/zero >/data/file; exit 1; }; trap \"\" TERM; while :; do :; done']
    restart: always
    stop_grace_period: 1s
    volumes: ['data:/data']
    deploy: { resources: { limits: { cpus: '0.05' } } }
volumes: { data: { x-gantry: { size: 10m } } }
";
    let _ = apply(cluster, &(shop("1") + db));
    for _ in 0..20 {
        request(cluster, "h2", "/cgi-bin/orders");
    }
    let _ = apply(cluster, &(shop("broken") + db));
    let status = within(Duration::from_secs(150), "the errors are a problem", || {
        request(cluster, "h2", "/cgi-bin/orders");
        request(cluster, "h3", "/");
        let status = run(cluster, "cluster status").ok();
        if status.contains("service shop/web: requests failing") {
            Ok(status)
        } else {
            Err(status)
        }
    });
    assert!(status.contains("after release 2"), "{status}");
    let _ = until_contains(cluster, "explain shop/web", "but requests are failing");
    let statistics = run(cluster, "ingress stats shop/web").ok();
    let failing = statistics.split_once("Failing paths").map(|(_, paths)| paths);
    assert!(
        failing.is_some_and(|paths| paths.contains("/cgi-bin/orders")),
        "{statistics}"
    );
    let _ = until_contains(cluster, "cluster status", "service shop/db: volume filling up");

    for host in ["h2", "h3"] {
        cluster.process("agent", host).kill();
        cluster.start_agent(host);
    }
    until("the usage of two weeks has what was measured before", || {
        let usage = cluster.json(&["stats", "--since", "14d", "shop/db"])?;
        let peak = |key: &str| {
            usage[0][key]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_f64)
                .fold(0.0, f64::max)
        };
        let is_complete = peak("cpu_millis") > 10.0
            && peak("throttled_millis") > 100.0
            && peak("restarts") == 1.0
            && peak("volume_bytes") > 0.0;
        is_complete.then_some(()).ok_or(usage.to_string().replace("null,", ""))
    });
    let statistics = cluster
        .json(&["ingress", "stats", "--since", "14d"])
        .expect("the nodes respond");
    let revision = |number: usize| {
        statistics["services"]
            .as_array()?
            .iter()
            .find(|group| group["revision"] == number)
    };
    assert_eq!(
        revision(1).map(|group| &group["server_errors"]),
        Some(&0.into()),
        "{statistics}"
    );
    assert!(
        revision(2).is_some_and(|group| group["server_errors"].as_u64() > Some(5)),
        "{statistics}"
    );

    let _ = run(cluster, "service restart shop/db").ok();
    let _ = until_contains(cluster, "explain shop/db", "was killed after its grace period of 1s");
    let _ = apply(cluster, &(shop("repaired") + db));
    until("the errors are no problem any more", || {
        request(cluster, "h2", "/cgi-bin/orders");
        let status = run(cluster, "cluster status").ok();
        if status.contains("requests failing") {
            Err(status)
        } else {
            Ok(())
        }
    });
}
