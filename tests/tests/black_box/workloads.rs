//! Advanced workloads, driven from the CLI: staged and manually controlled rollouts, jobs, cron jobs and stateful
//! services.

use std::collections::BTreeSet;

use gantry_tests::{Cluster, ClusterSpec, until};
use serde_json::{Value, json};

/// Starts a cluster with the image `busybox:v1`, and a lease that a busy machine does not miss.
fn start(agents: usize) -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents,
        lease_s: 20,
    });
    cluster.import_busybox(&["busybox:v1"]);
    cluster
}

/// Writes a manifest for namespace `name`, whose services run `busybox:v1` and stop immediately. Returns its path.
fn write_manifest(cluster: &Cluster, name: &str, services: &str) -> String {
    let text = format!(
        "name: {name}\nx-base: &base {{image: 'busybox:v1', command: [sleep, '100000'], stop_grace_period: 0s, \
         deploy: {{update_config: {{monitor: 200ms}}}}}}\n{services}"
    );
    cluster.manifest(&format!("{name}.yaml"), &text)
}

/// Applies such a manifest, and returns the output.
fn apply(cluster: &Cluster, name: &str, services: &str, extra_args: &[&str]) -> gantry_tests::CommandOutput {
    let path = write_manifest(cluster, name, services);
    cluster.gantry(&[&["apply", "-f", &path][..], extra_args].concat())
}

fn delete(cluster: &Cluster, name: &str) {
    let everything = ["delete", "-n", name, "--all", "--wait", "--timeout", "60s"];
    let _ = cluster.gantry(&everything).ok();
}

fn revisions(cluster: &Cluster, service: &str) -> Result<Vec<u64>, String> {
    let mut revisions: Vec<u64> = cluster
        .replicas(service)?
        .iter()
        .filter_map(|replica| replica["revision"].as_u64())
        .collect();
    revisions.sort_unstable();
    Ok(revisions)
}

fn rollout(cluster: &Cluster, service: &str) -> Value {
    let service = cluster.json(&["service", "inspect", service]).expect("the service");
    service["rollout"].clone()
}

#[test]
fn a_canary_waits_for_its_promotion() {
    let cluster = &start(1);
    let services = |version: &str| {
        format!(
            "services:\n  web:\n    <<: *base\n    environment: {{ VERSION: {version} }}\n    \
             deploy: {{ replicas: 3, update_config: {{ parallelism: 0, monitor: 200ms }} }}\n    \
             x-gantry: {{ rollout: {{ canary: [{{ percent: 33 }}] }}, disruption: {{ max_unavailable: 1 }} }}\n"
        )
    };
    let _ = apply(cluster, "canary", &services("one"), &["--wait"]).ok();
    let refused = cluster.gantry(&["service", "promote", "web"]).fails_with(1);
    assert!(refused.contains("no rollout in progress"), "{refused}");

    let followed = apply(cluster, "canary", &services("two"), &["--wait"]);
    assert!(
        followed.err.contains("gantry service promote canary/web"),
        "the output should name the pending promotion: {followed:?}"
    );
    let _ = followed.ok();
    let path = write_manifest(cluster, "canary", &services("two"));
    let up = cluster.gantry(&["compose", "-f", &path, "up", "--wait"]);
    assert!(up.code == 0 && up.err.contains("service promote canary/web"), "{up:?}");
    assert_eq!(revisions(cluster, "web"), Ok(vec![1, 1, 2]));
    let list = cluster.gantry(&["service", "ls"]).ok();
    assert!(list.contains("to 2, awaiting promotion"), "{list}");
    let why = cluster.gantry(&["explain", "web"]).ok();
    assert!(
        why.contains("33 % of the replicas run revision 2") && why.contains("gantry service abort canary/web"),
        "{why}"
    );
    let _ = cluster.gantry(&["service", "promote", "web", "--wait"]).ok();
    assert_eq!(revisions(cluster, "web"), Ok(vec![2, 2, 2]));
    delete(cluster, "canary");
}

#[test]
fn blue_green_rollout_is_aborted_before_the_switch() {
    let cluster = &start(1);
    let services = |version: &str| {
        format!(
            "services:\n  web:\n    <<: *base\n    environment: {{ VERSION: {version} }}\n    \
             deploy: {{ replicas: 2, update_config: {{ monitor: 200ms }}, rollback_config: {{ monitor: 200ms }} }}\n    \
             x-gantry: {{ rollout: {{ blue_green: {{}} }} }}\n"
        )
    };
    let _ = apply(cluster, "green", &services("blue"), &["--wait"]).ok();
    let _ = apply(cluster, "green", &services("green"), &["--wait"]).ok();
    assert_eq!(
        revisions(cluster, "web"),
        Ok(vec![1, 1, 2, 2]),
        "both revisions run concurrently"
    );
    let held = |replica: &&Value| replica["held"] == true;
    let replicas = cluster.replicas("web").expect("replicas");
    assert!(
        replicas.iter().filter(held).all(|replica| replica["revision"] == 2),
        "{replicas:?}"
    );
    assert_eq!(replicas.iter().filter(held).count(), 2, "green has no traffic yet");
    let shown = cluster.gantry(&["ps"]).ok();
    assert!(
        shown.contains("held"),
        "ps should mark replicas without traffic: {shown}"
    );

    let _ = cluster.gantry(&["service", "abort", "web", "--wait"]).ok();
    assert_eq!(revisions(cluster, "web"), Ok(vec![1, 1]));
    let list = cluster.gantry(&["service", "ls"]).ok();
    assert!(list.contains("rolled back to 1"), "{list}");
    let after = cluster.replicas("web").expect("replicas");
    assert!(
        after.iter().all(|replica| replica["observed"]["restarts"] == 0
            && replicas.iter().any(|before| before["id"] == replica["id"])),
        "the serving replicas must be untouched: {after:?}"
    );
    delete(cluster, "green");
}

#[test]
fn a_rollout_is_paused_and_resumed() {
    let cluster = &start(1);
    let services = "services:\n  web:\n    <<: *base\n    \
                    deploy: { replicas: 3, update_config: { parallelism: 1, delay: 4s, monitor: 200ms } }\n";
    let _ = apply(cluster, "pause", services, &["--wait"]).ok();
    let _ = cluster.gantry(&["service", "restart", "web"]).ok();
    let _ = cluster.gantry(&["service", "pause", "web"]).ok();
    let again = cluster.gantry(&["service", "pause", "web"]).fails_with(1);
    assert!(again.contains("already paused"), "{again}");
    let why = cluster.gantry(&["explain", "web"]).ok();
    assert!(
        why.contains("paused by the user") && why.contains("gantry service resume pause/web"),
        "{why}"
    );
    assert_eq!(rollout(cluster, "web")["state"], "paused");
    // The batch in progress may finish, but the next must not start.
    let old = revisions(cluster, "web").expect("replicas");
    assert!(old.iter().filter(|revision| **revision == 1).count() >= 2, "{old:?}");
    let _ = cluster.gantry(&["service", "resume", "web", "--wait"]).ok();
    assert_eq!(revisions(cluster, "web"), Ok(vec![2, 2, 2]));
    delete(cluster, "pause");
}

#[test]
fn indexed_job_runs_each_index_once() {
    let cluster = &start(1);
    let services = r#"services:
  each:
    <<: *base
    command: ["sh", "-c", "echo index-$$JOB_COMPLETION_INDEX"]
    deploy: { mode: replicated-job }
    x-gantry: { job: { completions: 3, parallelism: 2, indexed: true } }
"#;
    let _ = apply(cluster, "jobs", services, &["--wait"]).ok();
    let list = cluster.gantry(&["service", "ls"]).ok();
    assert!(list.contains("3/3 completed"), "{list}");
    let mut lines: Vec<String> = cluster
        .gantry(&["logs", "each"])
        .ok()
        .lines()
        .filter_map(|line| Some(line.split_once("index-")?.1.to_string()))
        .collect();
    lines.sort();
    assert_eq!(lines, ["0", "1", "2"]);
    delete(cluster, "jobs");
}

#[test]
fn job_fails_after_its_backoff_limit_and_is_deleted_after_its_ttl() {
    let cluster = &start(1);
    let services = r#"services:
  broken:
    <<: *base
    command: ["sh", "-c", "exit 3"]
    deploy: { mode: replicated-job, restart_policy: { condition: none } }
    x-gantry: { job: { backoff_limit: 1, ttl: 1s } }
"#;
    let failed = apply(cluster, "broken", services, &["--wait"]).fails_with(1);
    assert!(
        failed.contains("the job failed: it failed 2 times, 1 allowed") && failed.contains("exited with code 3"),
        "a tolerated failure must not end the wait: {failed}"
    );
    until("the job is deleted when its TTL expires", || {
        let list = cluster.json(&["service", "ls", "-n", "broken"])?;
        match list.as_array().map(Vec::len) {
            Some(0) => Ok(()),
            _ => Err(list.to_string()),
        }
    });
}

#[test]
fn cron_job_is_triggered_and_suspended() {
    let cluster = &start(1);
    let services = r#"services:
  backup:
    <<: *base
    command: ["true"]
    deploy: { mode: replicated-job }
    x-gantry: { cron: { schedule: "0 3 29 2 *", time_zone: Europe/Berlin, concurrency: forbid } }
"#;
    let _ = apply(cluster, "night", services, &["--wait"]).ok();
    let list = cluster.gantry(&["cron", "ls"]).ok();
    assert!(list.contains("night/backup") && list.contains("-02-29 03:00"), "{list}");
    let _ = cluster.gantry(&["cron", "run", "backup"]).ok();
    until("the manual run has completed", || {
        let runs = cluster.gantry(&["cron", "runs", "backup"]).out;
        if runs.contains("completed") { Ok(()) } else { Err(runs) }
    });
    until("the cron job records its success", || {
        let list = cluster.json(&["cron", "ls"])?;
        match list[0]["job"]["last_success"].as_u64() {
            Some(_) => Ok(()),
            None => Err(list.to_string()),
        }
    });
    let _ = cluster.gantry(&["cron", "suspend", "backup"]).ok();
    assert!(cluster.gantry(&["cron", "ls"]).ok().contains("suspended"));
    let _ = cluster.gantry(&["cron", "resume", "backup"]).ok();
    assert!(!cluster.gantry(&["cron", "ls"]).ok().contains("suspended"));
    delete(cluster, "night");
}

#[test]
fn slots_of_a_stateful_service_keep_their_volumes() {
    let cluster = &start(2);
    let services = r#"services:
  db:
    <<: *base
    hostname: "db-{{.Task.Slot}}"
    volumes: ["data:/data"]
    deploy: { replicas: 2, update_config: { monitor: 200ms } }
    x-gantry: { stateful: { start: ordered, exclusive: true } }
volumes:
  data: { x-gantry: { per_slot: true } }
"#;
    let _ = apply(cluster, "state", services, &["--wait"]).ok();
    let exec = |slot: u32, command: &str| {
        let name = format!("db.{slot}");
        let result = cluster.gantry(&["exec", &name, "--", "sh", "-c", command]);
        result.ok().trim().to_string()
    };
    let replicas = cluster.until_ready("db", 2);
    let started = |slot: u64| {
        let replica = replicas.iter().find(|replica| replica["slot"]["index"] == slot);
        let observed = &replica.expect("the slot is filled")["observed"];
        (
            observed["started_at"].as_u64().expect("it started"),
            observed["ready_since"].as_u64().expect("it is ready"),
        )
    };
    assert!(started(1).1 <= started(2).0, "in order: {replicas:?}");
    for slot in [1, 2] {
        assert_eq!(exec(slot, "hostname"), format!("db-{slot}"));
        let _ = exec(slot, &format!("echo {slot} > /data/mine"));
    }
    let _ = cluster.gantry(&["service", "restart", "db", "--wait"]).ok();
    for slot in [1, 2] {
        assert_eq!(exec(slot, "cat /data/mine"), slot.to_string());
    }
    delete(cluster, "state");
}

#[test]
fn plan_reports_headroom_and_node_removal_impact() {
    let cluster = &start(2);
    let services = "services:\n  web:\n    <<: *base\n    \
                    deploy: { replicas: 2, update_config: { monitor: 200ms }, placement: { max_replicas_per_node: 2 } }\n";
    let _ = apply(cluster, "room", services, &["--wait"]).ok();
    let manifest = cluster.dir().join("room.yaml").to_string_lossy().into_owned();
    let plan = cluster
        .json(&["plan", "-f", &manifest, "--what-if", "--without", "h2"])
        .expect("a plan");
    assert_eq!(
        plan["headroom"][0]["more"], 2,
        "two nodes with two slots each, two in use: {plan}"
    );
    let loss = &plan["node_removal"][0];
    assert_eq!(
        (&loss["service"], &loss["unschedulable"]),
        (&Value::from("web"), &Value::from(0)),
        "{plan}"
    );
    let both = cluster.gantry(&["plan", "--without", "h2", "--without", "h3"]).ok();
    let row = both
        .lines()
        .find(|line| line.starts_with("room/web"))
        .unwrap_or_default();
    let numbers: Vec<&str> = row.split_whitespace().skip(1).take(2).collect();
    assert_eq!(numbers, ["0", "2"], "no nodes remain: {both}");
    delete(cluster, "room");
}

#[test]
fn disk_is_reserved_like_memory() {
    let cluster = &start(1);
    let services = "services:\n  store:\n    <<: *base\n    x-gantry: { reserve: { disk: 900tb, pids: 10 } }\n";
    let _ = apply(cluster, "vast", services, &[]).ok();
    until("the reason for waiting is reported", || {
        match cluster.gantry(&["explain", "vast/store"]) {
            output if output.out.contains("disk") && output.out.contains("900 TiB") => Ok(()),
            output => Err(format!("{output:?}")),
        }
    });
    let _ = apply(cluster, "vast", &services.replace("900tb", "1mb"), &["--wait"]).ok();
    delete(cluster, "vast");
}

/// Gives h3 GPUs with these serial numbers, in the order of their indexes. Each sets `$GPU` to its serial number.
fn install_gpus(cluster: &Cluster, serials: &[&str]) {
    let mut devices = Vec::new();
    for (index, serial) in serials.iter().enumerate() {
        for name in [index.to_string(), format!("GPU-{serial}")] {
            devices.push(json!({ "name": name, "containerEdits": { "env": [format!("GPU={serial}")] } }));
        }
    }
    let specification = json!({ "cdiVersion": "0.6.0", "kind": "nvidia.com/gpu", "devices": devices });
    let file = cluster.manifest("gpu.json", &specification.to_string());
    let install = format!("cp {file} /etc/cdi/new && mv /etc/cdi/new /etc/cdi/gpu.json");
    let _ = cluster.lab.exec("h3", &["sh", "-c", &install]).ok();
}

/// Ends the container of a replica, and waits until the next one in its slot sees this GPU.
fn restarts_with_gpu(cluster: &Cluster, replica: &str, serial: &str) {
    let _ = cluster.gantry(&["exec", replica, "--", "touch", "/tmp/end"]);
    until("the next container sees its GPU", || {
        let script = "test ! -e /tmp/end && echo -n $GPU";
        let seen = cluster.gantry(&["exec", replica, "--", "sh", "-c", script]).out;
        (seen == serial).then_some(()).ok_or(seen)
    });
}

/// Two halves share GPU `a`. They keep it when the GPUs are renumbered while the agent is down, and get another when it is removed.
fn fractions_keep_their_gpu_until_it_vanishes(cluster: &Cluster) {
    let halves = "services:\n  half: { <<: *base, tmpfs: [/tmp], x-gantry: { reserve: { nvidia.com/gpu: 0.5 } }, \
                  command: [sh, -c, 'trap exit TERM; until test -e /tmp/end; do sleep 0.1; done; exit 1'], \
                  deploy: { replicas: 2, restart_policy: { delay: 100ms }, update_config: { monitor: 200ms } } }\n";
    let _ = apply(cluster, "halves", halves, &["--wait"]).ok();
    cluster.process("agent", "h3").kill();
    install_gpus(cluster, &["b", "a"]);
    cluster.start_agent("h3");
    until("the agent has recovered the replica", || {
        let seen = cluster
            .gantry(&["exec", "half.1", "--", "sh", "-c", "echo -n $GPU"])
            .out;
        (seen == "a").then_some(()).ok_or(seen)
    });
    restarts_with_gpu(cluster, "half.2", "a");
    install_gpus(cluster, &["b", "c"]);
    restarts_with_gpu(cluster, "half.1", "b");
    delete(cluster, "halves");
}

/// Two GPUs appear on one node while its agent is running. The hosts of all tests share `/etc`, and removing
/// a mount point unmounts it everywhere, so no other test may use `/etc/cdi`.
#[test]
fn gpus_are_exclusive_and_preempted_by_priority() {
    let cluster = &start(2);
    let _ = cluster
        .lab
        .exec("h3", &["sh", "-c", "mkdir -p /etc/cdi && mount -t tmpfs none /etc/cdi"])
        .ok();
    install_gpus(cluster, &["a", "b"]);
    let gpu_of = |replica: &str| {
        cluster
            .gantry(&["exec", replica, "--", "sh", "-c", "echo -n $GPU"])
            .ok()
    };

    fractions_keep_their_gpu_until_it_vanishes(cluster);

    let train = "services:\n  train: { <<: *base, gpus: [{ count: 1 }], \
                 deploy: { replicas: 2, update_config: { monitor: 200ms } } }\n";
    let _ = apply(cluster, "gpu", train, &["--wait"]).ok();
    assert!(
        cluster
            .until_ready("train", 2)
            .iter()
            .all(|replica| cluster.host_of(replica) == "h3")
    );
    assert_ne!(gpu_of("train.1"), gpu_of("train.2"));

    let serve = "  serve: { <<: *base, gpus: [{ count: 1 }], x-gantry: { placement: { priority: 10 } } }\n";
    let _ = apply(cluster, "gpu", &format!("{train}{serve}"), &[]).ok();
    let _ = cluster.until_ready("serve", 1);
    let replicas = cluster.replicas("train").expect("its replicas");
    let left: Vec<&Value> = replicas
        .iter()
        .filter(|replica| replica["observed"]["ready"] == true)
        .collect();
    let [left] = left[..] else {
        panic!("one replica should be preempted: {replicas:?}")
    };
    assert_ne!(gpu_of(left["id"].as_str().expect("an id")), gpu_of("serve.1"));
    until("the preempted replica reports the missing GPU", || {
        let why = cluster.gantry(&["explain", "gpu/train", "--nodes"]).ok();
        why.contains("needs 1 nvidia.com/gpu, 0 free").then_some(()).ok_or(why)
    });
    delete(cluster, "gpu");
    let _ = cluster
        .lab
        .exec(
            "h3",
            &[
                "sh",
                "-c",
                "umount /etc/cdi && rmdir --ignore-fail-on-non-empty /etc/cdi",
            ],
        )
        .ok();
}

/// A hung agent acknowledges nothing until its lease expires.
#[test]
fn stopping_replica_reports_pending_acknowledgements() {
    let cluster = &start(2);
    let services = "services:\n  web:\n    <<: *base\n    ports: ['8090:80']\n    \
                    deploy: { replicas: 2, placement: { constraints: [node.hostname == h2] } }\n";
    let _ = apply(cluster, "farewell", services, &["--wait"]).ok();
    let agent = cluster.process("agent", "h3");
    // On an overloaded machine the lease may expire first, so retry.
    until("explain names the node that it is waiting for", || {
        agent.signal("STOP");
        let _ = cluster.gantry(&["service", "scale", "web=1"]).ok();
        let mut why = String::new();
        for _ in 0..10 {
            why = cluster.gantry(&["explain", "web.2"]).out;
            if why.contains("waiting for h3 to stop routing to it") {
                break;
            }
        }
        agent.signal("CONT");
        cluster.until_nodes_ready(cluster.shape.agents);
        if why.contains("waiting for h3 to stop routing to it") {
            return Ok(());
        }
        let _ = cluster.gantry(&["service", "scale", "web=2", "--wait"]).ok();
        Err(why)
    });
    delete(cluster, "farewell");
}

#[test]
fn invalid_reservation_label_is_rejected() {
    let cluster = &start(1);
    let refused = cluster
        .gantry(&["node", "update", "h2", "--label-add", "gantry.reserved.cpu=half"])
        .fails_with(1);
    assert!(
        refused.contains("invalid value 'half' for gantry.reserved.cpu"),
        "{refused}"
    );
}

#[test]
fn drain_reports_what_it_waits_for() {
    let cluster = &start(2);
    let _ = cluster
        .gantry(&["node", "update", "h2", "--label-add", "home=yes"])
        .ok();
    let services = "services:\n  cat:\n    <<: *base\n    \
                    deploy: { update_config: { monitor: 200ms }, placement: { constraints: [node.labels.home == yes] } }\n";
    let _ = apply(cluster, "drain", services, &["--wait"]).ok();
    let waited = cluster
        .gantry(&["node", "drain", "h2", "--timeout", "5s"])
        .fails_with(1);
    assert!(
        waited.contains("1 replica remaining after 5s: drain/cat.1: its successor has no node"),
        "{waited}"
    );
    let why = cluster.gantry(&["explain", "h2"]).ok();
    assert!(
        why.contains("drain: 1 replica remaining") && why.contains("its successor"),
        "{why}"
    );
    let _ = cluster
        .gantry(&["node", "update", "h3", "--label-add", "home=yes"])
        .ok();
    let _ = cluster.gantry(&["node", "drain", "h2", "--wait"]).ok();
    assert!(cluster.containers("h2").is_empty(), "it is empty");
    let [cat] = &cluster.until_ready("cat", 1)[..] else {
        panic!("one cat")
    };
    assert_eq!(cluster.host_of(cat), "h3");
    let _ = cluster.gantry(&["node", "activate", "h2"]).ok();
    delete(cluster, "drain");
}

#[test]
fn service_is_autoscaled_on_cpu_usage() {
    let cluster = &start(1);
    let services = r#"services:
  busy:
    <<: *base
    command: ["sh", "-c", "while :; do :; done"]
    cpus: 0.1
    x-gantry: { autoscale: { min: 1, max: 2, cpu: "0.02" } }
"#;
    // A running service is measured once autoscaling is enabled.
    let (fixed, _) = services.split_once("    x-gantry").expect("it is the last line");
    let _ = apply(cluster, "scale", fixed, &["--wait"]).ok();
    let _ = apply(cluster, "scale", services, &["--wait"]).ok();
    let _ = cluster.until_ready("busy", 2);
    let why = cluster.gantry(&["explain", "busy"]).ok();
    assert!(
        why.contains("is autoscaled between 1 and 2 replicas; last 1 to 2 replicas: CPU "),
        "{why}"
    );
    let refused = cluster.gantry(&["service", "scale", "busy=5"]).fails_with(1);
    assert!(refused.contains("is autoscaled between 1 and 2 replicas"), "{refused}");
    let again = apply(cluster, "scale", services, &[]).ok();
    assert!(
        again.contains("(unchanged)"),
        "reapplying must not undo the scaling: {again}"
    );
    delete(cluster, "scale");
}

#[test]
fn replicas_follow_a_changed_placement_strategy() {
    let cluster = &start(2);
    let update = |options: &[&str]| cluster.gantry(&[&["cluster", "update"], options].concat());
    let refused = update(&["--placement", "spread", "--image-copies", "0"]).fails_with(1);
    assert!(refused.contains("at least 1 copy"), "{refused}");
    let shown = update(&["--rebalance", "off"]).ok();
    assert_eq!(
        shown,
        "placement        binpack\nrebalance        off\nconsolidate      off\nheadroom         0\n\
         image-copies     2\ningress-nodes    auto\ndefault-tls      none\nallow-address    none\n\
         replica-pools    10.128.0.0/10\nservice-pools    10.96.0.0/12\nfloating-pool    none\n\
         dual-stack       off\ndns-rules        none\n\
         heartbeat        500ms\nlease            20s\nelection-timeout 750ms\nmax-token-ttl    8760h\ncluster-version  16\n"
    );

    let nodes = cluster.json(&["node", "ls"]).expect("the nodes");
    let cpus = nodes[0]["facts"]["cpu"].as_u64().expect("millicores") / 6;
    let reserved = format!("reservations: {{ cpus: '{}.{:03}' }}", cpus / 1000, cpus % 1000);
    let deploy = format!("{{ update_config: {{ monitor: 200ms }}, resources: {{ {reserved} }} }}");
    let service = |name| format!("  {name}: {{ <<: *base, deploy: {deploy} }}\n");
    let names = ["a", "b", "c", "d"];
    let _ = apply(
        cluster,
        "rule",
        &format!("services:\n{}", names.map(service).concat()),
        &["--wait"],
    )
    .ok();
    let hosts = || BTreeSet::from(names.map(|name| cluster.host_of(&cluster.until_ready(name, 1)[0])));
    assert_eq!(hosts().len(), 1, "the replicas are bin-packed");
    let _ = update(&["--placement", "spread", "--rebalance", "aggressive"]).ok();
    until("the replicas are spread", || match hosts() {
        hosts if hosts.len() == 2 => Ok(()),
        hosts => Err(format!("{hosts:?}")),
    });
    let events = cluster.gantry(&["events"]).ok();
    assert!(events.contains("placement: binpack -> spread"), "{events}");
    delete(cluster, "rule");
}
