//! The container's process: arguments, environment, limits, devices and namespaces.

use std::fs;

use gantry_tests::{Cluster, SharedCluster, binary, until};

use crate::options::{IMAGE, NODE, on_node, start, stdout, try_run};

/// A vendor-style CDI spec for a fake GPU, built from files that every machine has.
const GPU: &str = r#"{"cdiVersion": "0.6.0", "kind": "nvidia.com/gpu", "containerEdits": {"env": ["DRIVER=made-up"]}, "devices": [
  {"name": "all", "containerEdits": {
    "deviceNodes": [{"path": "/dev/nvidia0", "hostPath": "/dev/null", "permissions": "rw"}],
    "mounts": [{"hostPath": "/etc/passwd", "containerPath": "/usr/lib/driver", "options": ["ro"]}]}}]}"#;

#[test]
fn arguments_after_the_image_go_to_the_program() {
    let cluster = &SharedCluster::take();
    let own = cluster.gantry_on(
        NODE,
        &[
            "run",
            "--rm",
            "--entrypoint",
            "sh",
            IMAGE,
            "-c",
            "echo $0 $1",
            "--rm",
            "-d",
        ],
    );
    assert_eq!(own.ok(), "--rm -d\n");
}

#[test]
fn dockerenv_file_exists() {
    let cluster = &SharedCluster::take();
    assert_eq!(stdout(cluster, &[], "stat -c %s /.dockerenv"), "0\n");
}

#[test]
fn proxy_variables_come_from_the_docker_configuration() {
    let cluster = &start();
    let dir = "/var/lib/gantry/docker";
    let config = r#"{"proxies": {"default": {"httpProxy": "http://proxy.test:3128"}}}"#;
    let _ = on_node(cluster, &format!("mkdir -p {dir}; echo '{config}' > {dir}/config.json")).ok();
    let run = format!("DOCKER_CONFIG={dir} {} run --rm", binary());
    let output = on_node(
        cluster,
        &format!("{run} -e HTTP_PROXY= {IMAGE} sh -c 'echo $http_proxy $HTTP_PROXY'"),
    );
    assert_eq!(
        output.ok(),
        "http://proxy.test:3128\n",
        "the command line takes precedence"
    );
}

#[test]
fn unset_variable_is_removed_from_the_environment() {
    let cluster = &start();
    let gantry = |arguments: &[&str]| cluster.gantry_on(NODE, arguments);
    let _ = gantry(&["create", "--name", "painted", IMAGE, "true"]).ok();
    let _ = gantry(&["commit", "-c", "ENV COLOUR=red", "painted", "painted:v1"]).ok();
    let _ = gantry(&["rm", "painted"]).ok();
    let colour = |options: &[&str]| {
        let command = ["painted:v1", "sh", "-c", "echo ${COLOUR-none}"];
        gantry(&[&["run", "--rm"], options, &command].concat()).ok()
    };
    assert_eq!(colour(&[]), "red\n");
    assert_eq!(colour(&["-e", "COLOUR"]), "none\n");
}

#[test]
fn process_limits_apply() {
    let cluster = &SharedCluster::take();
    let options = [
        "--ulimit",
        "nofile=100:200",
        "--sysctl",
        "net.ipv4.ip_default_ttl=42",
        "--shm-size",
        "8m",
        "--tmpfs",
        "/scratch:size=4m",
        "--cpuset-cpus",
        "0",
        "--oom-score-adj",
        "500",
        "--init",
    ];
    let script = "ulimit -Sn; ulimit -Hn; cat /proc/sys/net/ipv4/ip_default_ttl /proc/self/oom_score_adj; \
                  df -k /dev/shm /scratch | awk 'NR > 1 {print $2}'; awk '/^Cpus_allowed_list/ {print $2}' /proc/self/status; \
                  [ $$ = 1 ] || echo reaped";
    let shown = stdout(cluster, &options, script);
    let lines: Vec<&str> = shown.lines().collect();
    assert_eq!(lines, ["100", "200", "42", "500", "8192", "4096", "0", "reaped"]);
}

/// Returns the content of a container's cgroup file, whose name differs between cgroup v1 and v2.
fn cgroup_file(cluster: &Cluster, id: &str, v1: &str, v2: &str) -> String {
    let id = id.trim();
    let find = format!("find /sys/fs/cgroup/ -path '*{id}*' \\( -name {v1} -o -name {v2} \\) | xargs cat");
    on_node(cluster, &find).ok()
}

#[test]
fn cgroup_limits_apply() {
    let cluster = &start();
    let options = ["-d", "-m", "64m", "--pids-limit", "50", "--cpus", "0.5"];
    let id = try_run(cluster, &options, &["sleep", "1000"]).ok();
    assert!(cgroup_file(cluster, &id, "memory.limit_in_bytes", "memory.max").contains(&(64 << 20).to_string()));
    assert!(cgroup_file(cluster, &id, "pids.max", "pids.max").contains("50"));
    assert!(cgroup_file(cluster, &id, "cpu.cfs_quota_us", "cpu.max").contains("50000"));
    let _ = cluster.gantry_on(NODE, &["rm", "-f", id.trim()]).ok();
}

#[test]
fn settings_of_cgroup_v1_are_discarded_with_a_warning_on_v2() {
    let cluster = &start();
    let warning = "swappiness has no effect and the OOM killer stays enabled";
    let options = ["-d", "-m", "64m", "--memory-swappiness", "10", "--oom-kill-disable"];
    let started = try_run(cluster, &options, &["sleep", "1000"]);
    assert!(started.err.contains(warning), "{}", started.err);
    let id = started.ok();
    let _ = cluster.gantry_on(NODE, &["update", "-m", "80m", id.trim()]).ok();
    let _ = cluster.gantry_on(NODE, &["rm", "-f", id.trim()]).ok();

    let service = "command: [sleep, '600'], stop_grace_period: 0s, mem_swappiness: 10, oom_kill_disable: true";
    let manifest = format!("name: legacy\nservices:\n  search: {{ image: '{IMAGE}', {service} }}\n");
    let file = cluster.manifest("legacy.yaml", &manifest);
    let _ = cluster.gantry(&["apply", "-f", &file]).ok();
    let _ = cluster.until_ready("search", 1);
    if fs::exists("/sys/fs/cgroup/cgroup.controllers").unwrap() {
        until("an event has the warning", || {
            let events = cluster.gantry(&["events"]).out;
            events.contains(warning).then_some(()).ok_or(events)
        });
    } else {
        let read = [
            "exec",
            "search.1",
            "--",
            "cat",
            "/sys/fs/cgroup/memory/memory.swappiness",
        ];
        assert_eq!(cluster.gantry(&read).ok(), "10\n");
    }
}

#[test]
fn containers_and_build_steps_have_a_default_limit_on_processes() {
    let cluster = &start();
    let read = "cat /sys/fs/cgroup/pids.max 2>/dev/null || cat /sys/fs/cgroup/pids/pids.max";
    assert_eq!(stdout(cluster, &[], read), "4096\n");
    assert_eq!(stdout(cluster, &["--pids-limit", "20000"], read), "20000\n");
    assert_eq!(stdout(cluster, &["--pids-limit=-1"], read), "max\n");

    let dockerfile = format!("FROM {IMAGE}\nRUN ({read}) > /limit\n");
    let dockerfile = cluster.lab.write(NODE, "limited/Dockerfile", &dockerfile);
    let context = dockerfile.trim_end_matches("/Dockerfile");
    let _ = cluster.gantry_on(NODE, &["build", "-t", "limited:v1", context]).ok();
    let step_limit = cluster.gantry_on(NODE, &["run", "--rm", "limited:v1", "cat", "/limit"]);
    assert_eq!(step_limit.ok(), "4096\n");

    let service = format!("image: '{IMAGE}', command: [sleep, '600'], stop_grace_period: 0s");
    let manifest = format!("name: shop\nservices:\n  web: {{ {service} }}\n  db: {{ {service}, pids_limit: 8000 }}\n");
    let _ = cluster
        .gantry(&["apply", "-f", &cluster.manifest("shop.yaml", &manifest)])
        .ok();
    for (service, limit) in [("web", "4096\n"), ("db", "8000\n")] {
        let _ = cluster.until_ready(service, 1);
        let replica = format!("{service}.1");
        assert_eq!(cluster.gantry(&["exec", &replica, "--", "sh", "-c", read]).ok(), limit);
    }
}

#[test]
fn device_write_rate_is_limited() {
    let cluster = &start();
    let disk = cluster.lab.exec(NODE, &["findmnt", "-no", "SOURCE", "/"]).out;
    let rate = format!("{}:1m", disk.trim());
    if !disk.starts_with("/dev/") {
        eprintln!(
            "SKIP: the root file system's source '{}' is not a block device",
            disk.trim()
        );
        return;
    }
    let id = try_run(cluster, &["-d", "--device-write-bps", &rate], &["sleep", "1000"]).ok();
    let shown = cgroup_file(cluster, &id, "blkio.throttle.write_bps_device", "io.max");
    assert!(shown.contains(&(1 << 20).to_string()), "{shown}");
    let _ = cluster.gantry_on(NODE, &["rm", "-f", id.trim()]).ok();
}

#[test]
fn update_changes_only_the_given_options() {
    let cluster = &SharedCluster::take();
    let gantry = |arguments: &[&str]| cluster.gantry_on(NODE, arguments);
    let _ = try_run(cluster, &["-d", "--name", "tuned", "-m", "64m"], &["sleep", "1000"]).ok();
    let _ = gantry(&["update", "--cpus", "0.5", "--restart", "unless-stopped", "tuned"]).ok();
    let found = cluster
        .json_via(NODE, &["inspect", "tuned"])
        .expect("the container exists");
    let resources = &found["spec"]["resources"];
    assert_eq!(
        (&resources["memory_limit"], &resources["cpu_limit"]),
        (&(64 << 20).into(), &500.into()),
        "{found}"
    );
    assert_eq!(found["spec"]["unless_stopped"], true);
    // An update is atomic: if one part is invalid, nothing changes.
    let refused = gantry(&["update", "-m", "128m", "--cpuset-cpus", "9999", "tuned"]);
    assert!(refused.code != 0 && refused.err.contains("9999"), "{refused:?}");
    assert_eq!(
        gantry(&["inspect", "-f", "{{.HostConfig.Memory}}", "tuned"]).ok(),
        format!("{}\n", 64 << 20)
    );
    let _ = gantry(&["rm", "-f", "tuned"]).ok();
}

#[test]
fn gpus_are_resolved_through_cdi() {
    let cluster = &start();
    let file = cluster.dir().join("gpu.json");
    fs::write(&file, GPU).expect("a file");
    // /run is shared with the machine, so put the file on a mount that is private to this host. The mount
    // point stays: removing it would detach the mounts of concurrent tests.
    let install = format!(
        "mkdir -p /var/run/cdi && mount -t tmpfs none /var/run/cdi && cp {} /var/run/cdi/gpu.json",
        file.display()
    );
    let _ = on_node(cluster, &install).ok();
    let script = "echo x > /dev/nvidia0 && test -s /usr/lib/driver && echo $DRIVER";
    assert_eq!(stdout(cluster, &["--gpus", "all"], script), "made-up\n");
    let missing = try_run(cluster, &["--gpus", "device=7"], &["true"]);
    assert_eq!(missing.code, 125, "{}", missing.err);
    assert!(missing.err.contains("nvidia.com/gpu=all"), "{}", missing.err);
}

#[test]
fn device_has_only_the_requested_permissions() {
    let cluster = &SharedCluster::take();
    let device = ["--device", "/dev/net/tun:/dev/tunnel:r"];
    let script = ": < /dev/tunnel && echo read; (: > /dev/tunnel) 2>&1 | grep -o 'not permitted'";
    assert_eq!(stdout(cluster, &device, script), "read\nnot permitted\n");
}

#[test]
fn userns_auto_maps_root_to_an_unprivileged_range() {
    let cluster = &SharedCluster::take();
    let own = stdout(cluster, &["--userns", "auto"], "cat /proc/self/uid_map");
    let ids: Vec<&str> = own.split_whitespace().collect();
    assert!(ids[0] == "0" && ids[1] != "0" && ids[2] == "65536", "{own}");
}

#[test]
fn a_copy_into_a_user_namespace_belongs_to_its_root() {
    let cluster = &start();
    let options = ["-d", "--name", "mapped", "--userns", "auto"];
    let _ = try_run(cluster, &options, &["sleep", "1000"]).ok();
    let source = cluster.lab.write(NODE, "mapped.txt", "copied");
    let _ = cluster.gantry_on(NODE, &["cp", &source, "mapped:/file"]).ok();
    let script = "stat -c %u:%g /file && cat /file";
    let seen = cluster.gantry_on(NODE, &["exec", "mapped", "sh", "-c", script]);
    assert_eq!(seen.ok(), "0:0\ncopied");
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "mapped"]).ok();
}

#[test]
fn uts_namespace_is_shared_with_the_host() {
    let cluster = &start();
    let name = on_node(cluster, "uname -n").ok();
    assert_eq!(stdout(cluster, &["--uts", "host"], "uname -n"), name);
}

#[test]
fn network_and_pid_namespaces_are_shared_with_a_container() {
    let cluster = &start();
    let server = "mkdir /www; echo shared > /www/index.html; exec httpd -f -p 127.0.0.1:80 -h /www";
    let _ = try_run(cluster, &["-d", "--name", "server"], &["sh", "-c", server]).ok();
    until("a container in the same network namespace reaches it", || {
        let options = ["--rm", "--network", "container:server", "--pid", "container:server"];
        let result = try_run(cluster, &options, &["sh", "-c", "wget -qO- http://127.0.0.1/; ps"]);
        let is_reached = result.out.starts_with("shared\n") && result.out.contains("httpd -f");
        if is_reached { Ok(()) } else { Err(format!("{result:?}")) }
    });
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "server"]).ok();
}

#[test]
fn missing_apparmor_is_reported() {
    if fs::exists("/sys/module/apparmor").unwrap_or(true) {
        eprintln!("SKIP: needs a kernel without AppArmor");
        return;
    }
    let cluster = &SharedCluster::take();
    let refused = try_run(
        cluster,
        &["--rm", "--security-opt", "apparmor=docker-default"],
        &["true"],
    );
    assert_eq!(refused.code, 125);
    assert!(refused.err.contains("no AppArmor"), "{}", refused.err);
}

#[test]
fn failed_start_reports_why_and_releases_resources() {
    let cluster = &start();
    let _ = on_node(
        cluster,
        "printf '#!/bin/nothing\\n' > /var/lib/gantry/script; chmod +x /var/lib/gantry/script",
    )
    .ok();
    let lost = try_run(cluster, &["--rm", "-v", "/var/lib/gantry/script:/script"], &["/script"]);
    assert!(
        lost.code == 127 && lost.err.contains("/script"),
        "its interpreter is missing: {lost:?}"
    );
    let published = ["-d", "--name", "typo", "-p", "8098:80"];
    assert_eq!(try_run(cluster, &published, &["/no/such/program"]).code, 127);
    let listed = cluster.gantry_on(NODE, &["container", "ls", "-a"]).ok();
    assert!(
        listed.contains("created (127): ") && listed.contains("/no/such/program"),
        "{listed}"
    );
    let found = cluster
        .json_via(NODE, &["inspect", "typo"])
        .expect("the container exists");
    let state = &found["state"];
    assert_eq!(
        (state["status"].as_str(), state["exit_code"].as_i64()),
        (Some("created"), Some(127))
    );
    assert!(
        state["error"]
            .as_str()
            .is_some_and(|error| error.contains("/no/such/program"))
    );
    assert_eq!(
        try_run(cluster, &["--rm"], &["/etc/passwd"]).code,
        126,
        "not executable"
    );

    let server = "mkdir /www; echo free > /www/index.html; exec httpd -f -p 80 -h /www";
    let published = ["-d", "--name", "after", "-p", "8098:80"];
    let _ = try_run(cluster, &published, &["sh", "-c", server]).ok();
    until("the port reaches the next container", || {
        let fetched = cluster.fetch(NODE, 8098)?;
        if fetched.contains("free") { Ok(()) } else { Err(fetched) }
    });
    let _ = cluster.gantry_on(NODE, &["rm", "-f", "typo", "after"]).ok();
}
