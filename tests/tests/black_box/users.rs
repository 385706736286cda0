//! Users with roles: what they can do with the CLI and with other gRPC clients, and what the audit log records of it.

mod clones;
mod images;
mod isolated;
mod layers;
mod native_api;
mod plans;
mod reserved_nodes;
mod work;

use std::path::Path;
use std::process::Command;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, binary, until};
use serde_json::{Value, json};

const SERVER: &str = "10.77.0.1:7600";

/// The keys of a service that logs one line and then sleeps.
const SLEEPER: &str = "command: [sh, -c, 'echo started; exec sleep 1000'], stop_grace_period: 0s";

/// A user that has joined, and runs the CLI on `h1`, which is not a node.
struct User<'a> {
    cluster: &'a Cluster,
    context: String,
}

impl<'a> User<'a> {
    /// Adds a user with the options of `gantry user add`, and joins.
    fn add(cluster: &'a Cluster, name: &str, options: &str) -> Self {
        let context = cluster.dir().join(name).display().to_string();
        let user = Self { cluster, context };
        let token = cluster.token_file(&add_user(cluster, name, options));
        let joined = user.run(&format!("cluster join --token-file {token} {SERVER}")).ok();
        assert!(joined.contains(&format!(" as {name};")), "{joined}");
        user
    }

    fn run(&self, line: &str) -> CommandOutput {
        admin(self.cluster, &format!("--context {} {line}", self.context))
    }

    fn json(&self, line: &str) -> Value {
        parse(self.run(&format!("{line} -o json")))
    }

    /// Applies a manifest with the service `web`, which has the given extra keys.
    fn apply(&self, namespace: &str, keys: &str) -> CommandOutput {
        self.run(&format!("apply -f {}", manifest(self.cluster, namespace, keys)))
    }
}

fn start(agents: usize) -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents,
        lease_s: 20,
    });
    if agents > 0 {
        cluster.import_busybox(&["busybox:1"]);
    }
    cluster
}

/// Runs a command, whose arguments contain no spaces, with the identity of `cluster init`.
fn admin(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.gantry(&line.split_whitespace().collect::<Vec<_>>())
}

fn parse(output: CommandOutput) -> Value {
    serde_json::from_str(&output.ok()).expect("the command prints JSON")
}

/// Returns a string field of each element of an array.
fn column<'a>(rows: &'a Value, field: &str) -> Vec<&'a str> {
    let rows = rows.as_array().expect("an array");
    rows.iter().map(|row| row[field].as_str().expect("a string")).collect()
}

/// Returns the new user's join token.
fn add_user(cluster: &Cluster, name: &str, options: &str) -> String {
    let added = parse(admin(cluster, &format!("user add {name} {options} -o json")));
    added["token"].as_str().expect("a token").to_string()
}

fn bearer_token(cluster: &Cluster, name: &str) -> String {
    admin(cluster, &format!("user token {name}")).ok().trim().to_string()
}

/// Writes the CA certificate to a file and returns its path.
fn ca_file(cluster: &Cluster) -> String {
    cluster.manifest("ca.pem", &admin(cluster, "context ca").ok())
}

/// Runs a program on `h1` with extra `NAME=VALUE` variables and an empty home directory.
fn run_without_context(cluster: &Cluster, variables: &[String], program: &str, line: &str) -> CommandOutput {
    let mut command = cluster.lab.command("h1");
    command.args(["timeout", "-k", "1", "120", "env"]);
    command.args(["-u", "GANTRY_CONTEXT", "-u", "GANTRY_SERVER", "-u", "XDG_CONFIG_HOME"]);
    command.args(["no_proxy=10.77.0.1", "NO_PROXY=10.77.0.1"]);
    command.arg(format!("HOME={}", cluster.dir().join("home").display()));
    command.args(variables).arg(program).args(line.split_whitespace());
    CommandOutput::of(&command.output().expect("the program can be run"))
}

fn token_variables(cluster: &Cluster, token: &str) -> [String; 3] {
    [
        format!("GANTRY_ACCESS_TOKEN={token}"),
        format!("GANTRY_CA={}", ca_file(cluster)),
        format!("GANTRY_SERVER={SERVER}"),
    ]
}

fn manifest(cluster: &Cluster, namespace: &str, keys: &str) -> String {
    let text = format!("name: {namespace}\nservices:\n  web: {{ image: 'busybox:1', {SLEEPER}, {keys} }}\n");
    cluster.lab.write("h1", &format!("{namespace}/compose.yaml"), &text)
}

/// Deploys the service `web` as the admin and returns the id of its ready replica.
fn deploy(cluster: &Cluster, namespace: &str, keys: &str) -> String {
    let _ = admin(cluster, &format!("apply -f {}", manifest(cluster, namespace, keys))).ok();
    let replicas = cluster.until_ready("web", 1);
    replicas[0]["id"].as_str().expect("a replica has an id").to_string()
}

#[test]
fn only_a_cluster_admin_opens_link_local_addresses_and_loopback_ports() {
    let cluster = start(1);
    let on_node = |script: &str| cluster.lab.exec("h2", &["sh", "-ec", script]);
    let _ =
        on_node("ip addr add 169.254.169.254 dev lo; mkdir /run/gantry/www; echo marker > /run/gantry/www/index.html")
            .ok();
    let server = [
        "busybox",
        "httpd",
        "-f",
        "-p",
        "169.254.169.254:80",
        "-h",
        "/run/gantry/www",
    ];
    let _server = cluster.lab.spawn("h2", "httpd.log", &server);
    let owner = User::add(&cluster, "alice", "--role admin -n team");
    let site = |namespace: &str, service: &str, port: u16| {
        let command = "[sh, -c, 'echo page > /tmp/index.html; exec httpd -f -p 8080 -h /tmp']";
        let keys = format!("image: 'busybox:1', command: {command}, stop_grace_period: 0s, ports: ['{port}:8080']");
        let text = format!("name: {namespace}\nservices:\n  {service}: {{ {keys} }}\n");
        format!(
            "apply --wait -f {}",
            cluster.lab.write("h1", &format!("{namespace}/compose.yaml"), &text)
        )
    };
    let _ = owner.run(&site("team", "web", 5000)).ok();
    let _ = admin(&cluster, &site("shop", "site", 8080)).ok();
    let until_prints = |expected: &str, run: &dyn Fn() -> CommandOutput| {
        until(expected, || {
            let output = run();
            let text = output.out + &output.err;
            text.contains(expected).then_some(()).ok_or(text)
        });
    };

    let from_node = |target: &str| on_node(&format!("busybox wget -qO- http://{target}/"));
    until_prints("page", &|| from_node("127.0.0.1:8080"));
    until_prints("page", &|| from_node("10.77.0.2:5000"));
    assert_fails(from_node("127.0.0.1:5000"), "refused");

    let fetch = "wget -qO- http://169.254.169.254/";
    let from_replica = |service: &str| admin(&cluster, &format!("exec -n {service} -- {fetch}"));
    until_prints("marker", &|| from_node("169.254.169.254"));
    assert_fails(from_replica("team web"), "refused");
    assert_denied(owner.run("namespace update team --allow-link-local"));
    let _ = admin(&cluster, "namespace update team --allow-link-local").ok();
    until_prints("marker", &|| from_replica("team web"));
    assert_fails(from_replica("shop site"), "refused");

    let context = cluster.dir().join("image");
    std::fs::create_dir(&context).expect("the context is created");
    let dockerfile = format!("FROM busybox:1\nRUN {fetch} 2>&1 | grep refused\n");
    std::fs::write(context.join("Dockerfile"), dockerfile).expect("the Dockerfile is written");
    let _ = cluster
        .gantry_on("h2", &["build", "-t", "built:1", &context.to_string_lossy()])
        .ok();
    let standalone = format!("run --rm busybox:1 {fetch}");
    assert_fails(
        cluster.gantry_on("h2", &standalone.split(' ').collect::<Vec<_>>()),
        "refused",
    );

    let _ = admin(
        &cluster,
        "namespace update team --unset allow-link-local --pod-security privileged",
    )
    .ok();
    until_prints("refused", &|| from_replica("team web"));
    until_prints("page", &|| from_node("127.0.0.1:5000"));
}

#[track_caller]
fn assert_fails(output: CommandOutput, expected: &str) {
    assert!(
        output.code != 0 && output.err.contains(expected),
        "expected '{expected}': {output:?}"
    );
}

#[track_caller]
fn assert_denied(output: CommandOutput) {
    assert_fails(output, "permission denied");
}

#[test]
fn editor_deploys_operates_and_deletes_an_application() {
    let cluster = start(1);
    let alice = User::add(&cluster, "alice", "--role edit -n team");
    let deploy = "deploy: { update_config: { monitor: 200ms } }";
    let text = format!(
        "services:\n  web: {{ image: 'busybox:1', {SLEEPER}, {deploy}, volumes: ['./app.conf:/app.conf:ro', './data:/data'] }}\n  \
         api: {{ build: api, {SLEEPER}, {deploy} }}\n"
    );
    let manifest = cluster.lab.write("h1", "team/compose.yaml", &text);
    cluster.lab.write("h1", "team/app.conf", "shipped\n");
    cluster.lab.write("h1", "team/data/seed", "seeded\n");
    cluster
        .lab
        .write("h1", "team/api/Dockerfile", "FROM busybox:1\nRUN echo built > /built\n");

    let _ = alice.run(&format!("plan -f {manifest}")).ok();
    let _ = alice.run(&format!("apply -f {manifest} --wait")).ok();
    let replicas = alice.json("ps");
    let mut services = column(&replicas, "service_name");
    services.sort_unstable();
    assert_eq!(services, ["api", "web"]);
    assert_eq!(
        alice.run("exec -n team web -- cat /app.conf /data/seed").ok(),
        "shipped\nseeded\n"
    );
    assert_eq!(alice.run("exec -n team api -- cat /built").ok(), "built\n");
    assert!(admin(&cluster, "image ls").ok().contains("gantry.local/team/"));
    let planned = admin(&cluster, &format!("plan -f {manifest}")).ok();
    assert!(planned.contains("= service team/api (unchanged)"), "{planned}");
    until("the log has a line", || {
        let logs = alice.run("logs -n team web").ok();
        if logs.contains("started") { Ok(()) } else { Err(logs) }
    });

    let _ = alice.run("service scale team/api=2").ok();
    let _ = cluster.until_ready("api", 2);
    let deleted = alice.run(&format!("delete -f {manifest} --wait"));
    assert!(deleted.code == 0 && !deleted.err.contains("--volumes"), "{deleted:?}");
    assert_eq!(alice.json("service ls -n team"), json!([]));
    let events = alice.run("events").ok();
    assert_eq!(events.matches("service team/web  deleted").count(), 1, "{events}");

    let _ = alice.run("compose -p team rollback 1").ok();
    assert_eq!(alice.run("exec -n team api -- cat /built").ok(), "built\n");
    let history = alice.json("compose -p team history");
    assert_eq!(column(&history, "author"), ["alice", "alice"]);
}

#[test]
fn viewer_reads_but_cannot_write_and_other_namespaces_see_nothing() {
    let cluster = start(1);
    let replica = deploy(&cluster, "team", "");
    let viewer = User::add(&cluster, "viewer", "--role view -n team");
    assert_eq!(column(&viewer.json("ps"), "id"), [replica.as_str()]);
    let _ = viewer.run("logs -n team web").ok();
    let _ = viewer.run("node ls").ok();
    assert_eq!(viewer.json("compose -p team history")[0]["number"], 1);
    assert_eq!(viewer.json("namespace ls")[0]["services"], 1);
    assert_denied(viewer.apply("team", "hostname: changed"));
    assert_fails(viewer.run("node drain h2"), "ask a cluster admin to drain");
    assert_fails(viewer.run("compose -p other history"), "`-p team` with Compose");
    for line in [
        "service scale team/web=2",
        "service restart team/web",
        "compose -p team rollback 1",
        "exec -n team web -- true",
        "delete -f /srv/team/compose.yaml",
        "user add eve --role view -n team",
        "cluster token create admin",
    ] {
        assert_denied(viewer.run(line));
    }

    let outsider = User::add(&cluster, "outsider", "--role admin -n other");
    assert_eq!(outsider.json("ps"), json!([]));
    assert_eq!(column(&outsider.json("namespace ls"), "name"), ["other"]);
    let bound = admin(&cluster, "role bind view -n team --user veiwer");
    assert!(
        bound.code == 0 && bound.err.contains("user 'veiwer' does not exist"),
        "{bound:?}"
    );
    let _ = admin(&cluster, "namespace update limited --max-services 1").ok();
    let namespaces = parse(admin(&cluster, "namespace ls -o json"));
    assert_eq!(column(&namespaces, "name"), ["limited", "other", "team"]);
    assert!(!outsider.run("events").ok().contains("team/"));
    assert_denied(outsider.run("compose -p team history"));
    for line in ["ps -n team", "logs -n team web", "events -n team", "audit -n team"] {
        assert_denied(outsider.run(line));
    }
    for line in [
        format!("logs -n other {replica}"),
        format!("exec -n other {replica} -- true"),
    ] {
        let output = outsider.run(&line);
        assert!(output.code != 0 && output.out.is_empty(), "{line}: {output:?}");
    }
    assert_eq!(column(&viewer.json("ps"), "id"), [replica.as_str()], "nothing changed");
}

#[test]
fn host_access_requires_a_grant_for_the_namespace() {
    let cluster = start(1);
    let alice = User::add(&cluster, "alice", "--role admin -n team");
    for keys in [
        "privileged: true",
        "network_mode: host",
        "pid: host",
        "cap_add: [SYS_ADMIN]",
        "devices: ['/dev/null:/dev/other']",
        "volumes: ['/etc:/host']",
        "security_opt: ['seccomp=unconfined']",
    ] {
        assert_fails(alice.apply("team", keys), "baseline");
    }
    for keys in ["pids_limit: -1", "pids_limit: 16385"] {
        assert_fails(alice.apply("team", keys), "more than 16384 processes");
    }
    // The error must not reveal that the volume does not exist.
    let text = "services: { web: { image: 'busybox:1', volumes: ['data:/data'] } }\n\
                volumes: { data: { external: true, name: bank_data } }\n";
    let probe = cluster.lab.write("h1", "team/probe.yaml", text);
    assert_fails(alice.run(&format!("apply -f {probe}")), "outside the namespace");
    assert_eq!(alice.json("service ls -n team"), json!([]));

    let grant = "namespace update team --pod-security privileged";
    assert_denied(alice.run(grant));
    let _ = admin(&cluster, grant).ok();
    let _ = alice.apply("team", "cap_add: [NET_ADMIN]").ok();

    let restrict = "namespace update team --pod-security restricted";
    assert_fails(admin(&cluster, restrict), "while service team/web has host access");
    let _ = alice.run("delete -f /srv/team/compose.yaml --wait").ok();
    let _ = admin(&cluster, restrict).ok();
    assert_fails(alice.apply("team", ""), "restricted");
    let hardened = "pids_limit: 16384, user: '1000', cap_drop: [ALL], security_opt: ['no-new-privileges:true']";
    let _ = alice.apply("team", hardened).ok();
}

#[test]
fn no_editor_gets_the_host_access_of_an_admin_unnoticed() {
    const HOST_ACCESS: &str = "cap_add: [NET_ADMIN]";
    let cluster = start(1);
    let apply = |namespace: &str, keys: &str| {
        let path = manifest(&cluster, namespace, keys);
        admin(&cluster, &format!("apply -f {path}"))
    };
    let level = |namespace: &str| {
        parse(admin(&cluster, &format!("namespace inspect {namespace} -o json")))["pod_security"].take()
    };
    let assert_warns = |output: CommandOutput, text: &str| {
        let is_warned = output.out.contains(text) || output.err.contains(text);
        assert!(output.code == 0 && is_warned, "expected '{text}': {output:?}");
    };

    // A namespace with an editor does not become privileged, but it can have a low port.
    let alice = User::add(&cluster, "alice", "--role edit -n team");
    assert_fails(apply("team", HOST_ACCESS), "root on every node: user alice");
    assert_eq!(alice.json("service ls -n team"), json!([]));
    let _ = apply("team", "ports: ['80:80']").ok();
    let _ = alice.run("service scale team/web=2").ok();
    assert_eq!(level("team"), Value::Null);

    // One without editors does, and gets none later.
    assert_warns(apply("tools", HOST_ACCESS), "Pod Security level privileged");
    assert_eq!(level("tools"), "privileged");
    let _ = admin(&cluster, "role create later --verb get --resource services").ok();
    let _ = admin(&cluster, "role bind later --user alice").ok();
    let _ = admin(&cluster, "role rm later").ok();
    for line in [
        "role bind edit -n tools --user alice",
        "role bind edit --group developers",
        "user add bob --role admin",
        "role create later --verb update --resource services",
    ] {
        assert_fails(admin(&cluster, line), "host access of service tools/web");
    }
    assert_denied(alice.run("service scale tools/web=2"));
    let _ = apply("probes", HOST_ACCESS).ok();
    assert_fails(admin(&cluster, "user add bob --role edit"), "namespaces probes, tools");
    let _ = admin(&cluster, "namespace update probes --pod-security privileged").ok();

    // A rollback cannot restore host access once the namespace has an editor.
    let _ = apply("tools", "deploy: { update_config: { monitor: 200ms } }").ok();
    until("the level is reset", || match level("tools") {
        Value::Null => Ok(()),
        other => Err(other.to_string()),
    });
    let _ = admin(&cluster, "role bind edit -n tools --user alice").ok();
    assert_fails(alice.run("service rollback tools/web"), "baseline");
    assert_fails(admin(&cluster, "service rollback tools/web"), "user alice");

    // An admin can accept the consequence, and is reminded of it.
    let accepted = admin(&cluster, "namespace update tools --pod-security privileged");
    assert_warns(accepted, "root on every node");
    let _ = alice.run("service rollback tools/web").ok();
    assert_warns(
        admin(&cluster, "user add bob --role edit"),
        "namespace tools is privileged",
    );
    let events = admin(&cluster, "events").ok();
    assert!(events.contains("root on every node: user bob"), "{events}");
}

#[test]
fn quota_rejects_growth_but_allows_shrinking() {
    let cluster = start(1);
    let alice = User::add(&cluster, "alice", "--role edit -n team");
    let _ = admin(&cluster, "namespace update team --max-replicas 3 --max-memory 1g").ok();
    assert_fails(alice.apply("team", ""), "quota");
    assert_fails(alice.apply("team", "mem_limit: 2g"), "quota");
    let _ = alice.apply("team", "mem_limit: 64m, deploy: { replicas: 3 }").ok();
    assert_fails(alice.run("service scale team/web=4"), "quota");
    assert_fails(admin(&cluster, "service scale team/web=4"), "quota");

    let _ = admin(&cluster, "namespace update team --max-replicas 1").ok();
    let _ = alice.run("service scale team/web=2").ok();
    assert_fails(alice.run("service scale team/web=3"), "quota");
}

#[test]
fn audit_records_are_streamed_to_a_follower_and_to_the_log_of_the_server() {
    let cluster = start(1);
    let path = cluster.dir().join("followed");
    let file = std::fs::File::create(&path).expect("a file for the records");
    let mut follow = cluster.command("h1", &["audit", "--follow", "-o", "json"]);
    let mut follow = follow
        .stdin(std::process::Stdio::null())
        .stdout(file)
        .spawn()
        .expect("gantry runs");
    let followed = || std::fs::read_to_string(&path).unwrap_or_default();
    for name in ["first-canary", "second-canary"] {
        let _ = cluster
            .gantry(&["role", "create", name, "--verb", "get", "--resource", "nodes"])
            .ok();
        until("the record is printed", || {
            followed().contains(name).then_some(()).ok_or_else(followed)
        });
    }
    let listed = cluster.json(&["audit"]).expect("the audit log");
    let records: Vec<Value> = followed()
        .lines()
        .map(|line| serde_json::from_str(line).expect("a record"))
        .collect();
    assert_eq!(Value::Array(records), listed, "each record is printed once");
    let log = std::fs::read_to_string(cluster.lab.dir("h1").join("server.log")).expect("the server has a log");
    let is_record = |line: &&str| line.contains("gantry_audit") && line.contains("first-canary");
    assert_eq!(log.lines().filter(is_record).count(), 1, "{log}");
    assert!(
        column(&listed, "user").contains(&"system:bootstrap:agent"),
        "{listed:#}"
    );
    follow.kill().and_then(|()| follow.wait()).expect("the follower ends");
}

#[test]
fn audit_log_and_events_name_the_user() {
    let cluster = start(1);
    let alice = User::add(&cluster, "alice", "--role edit -n team");
    let _ = alice.apply("team", "").ok();
    let _ = cluster.until_ready("web", 1);
    let _ = alice.run("exec -n team web -- echo confidential").ok();
    assert_denied(alice.run("service scale other/web=2"));

    let expected = [("allowed", "services", "team"), ("allowed", "replicas/exec", "team")];
    let records = until("the denied call is recorded", || {
        let records = cluster.json(&["audit", "--user", "alice"])?;
        let is_recorded = column(&records, "namespace").contains(&"other");
        if is_recorded {
            Ok(records)
        } else {
            Err(records.to_string())
        }
    });
    let has = |outcome: &str, resource: &str, namespace: &str| {
        records.as_array().into_iter().flatten().any(|record| {
            let is_on_resource = record["resource"]
                .as_str()
                .is_some_and(|name| name.starts_with(resource));
            is_on_resource && record["outcome"] == outcome && record["namespace"] == namespace
        })
    };
    for (outcome, resource, namespace) in expected {
        assert!(has(outcome, resource, namespace), "{resource}: {records:#}");
    }
    assert!(has("denied", "services", "other"), "{records:#}");
    assert!(column(&records, "user").iter().all(|user| *user == "alice"));
    assert!(!records.to_string().contains("confidential"), "{records:#}");

    let events = alice.run("events -n team -o json").ok();
    let mut parsed = events
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect("an event"));
    assert!(parsed.any(|event| event["actor"] == "alice"), "{events}");
}

#[test]
fn can_i_follows_roles_and_bindings() {
    let cluster = start(0);
    let alice = User::add(&cluster, "alice", "--role view -n team");
    let answer = |question: &str| {
        let output = alice.run(&format!("auth can-i {question}"));
        (output.code, output.out.trim().to_string())
    };
    let yes = (0, "yes".to_string());
    let no = (1, "no".to_string());
    assert_eq!(answer("list services -n team"), yes);
    assert_eq!(answer("list services -n other"), no);
    assert_eq!(answer("update services/scale -n team"), no);

    let _ = admin(
        &cluster,
        "role create scaler -n team --verb update --resource services/scale",
    )
    .ok();
    let _ = admin(&cluster, "role bind scaler -n team --user alice --name scalers").ok();
    assert_eq!(answer("update services/scale -n team"), yes);
    assert_eq!(answer("update services -n team"), no);
    let _ = admin(&cluster, "auth can-i update services/scale -n team --as alice").ok();
    let _ = admin(&cluster, "role unbind scalers -n team").ok();
    assert_eq!(answer("update services/scale -n team"), no);
}

#[test]
fn a_metric_command_needs_the_permission_for_exec() {
    let cluster = start(1);
    let _ = deploy(&cluster, "team", "init: true");
    let alice = User::add(&cluster, "alice", "--role view -n team");
    let role = "role create writer -n team --verb create,update,delete --resource services";
    let _ = admin(&cluster, role).ok();
    let _ = admin(&cluster, "role bind writer -n team --user alice").ok();
    let _ = alice.apply("team", "init: false").ok();
    let metric =
        "x-gantry: { autoscale: { min: 1, max: 2, metric: { service: web, exec: [echo, '1'], per_replica: 1 } } }";
    assert_fails(alice.apply("team", metric), "replicas/exec");
}

#[test]
fn bearer_token_needs_no_context_and_ends_with_its_user() {
    let cluster = start(0);
    let ci = User::add(&cluster, "ci", "--role view");
    let variables = token_variables(&cluster, &bearer_token(&cluster, "ci"));
    let run = |line: &str| run_without_context(&cluster, &variables, &binary(), line);
    assert_eq!(parse(run("auth whoami -o json"))["user"], "ci");
    let _ = run("ps").ok();
    assert_denied(run("user token ci"));
    assert_eq!(column(&parse(admin(&cluster, "user ls -o json")), "name"), ["ci"]);

    let _ = admin(&cluster, "user rm ci").ok();
    assert_fails(run("ps"), "token");
    assert_fails(ci.run("ps"), "`gantry user add ci`");
    for list in ["user ls", "role bindings"] {
        assert_eq!(parse(admin(&cluster, &format!("{list} -o json"))), json!([]));
    }
}

#[test]
fn empty_bearer_token_does_not_select_the_admin_context() {
    let cluster = start(0);
    let output = cluster.gantry_with(&[("GANTRY_ACCESS_TOKEN", "")], &["auth", "whoami"]);
    assert_fails(output, "invalid bearer token");
}

#[test]
fn named_contexts_hold_separate_identities() {
    let cluster = start(0);
    let run = |line: &str| run_without_context(&cluster, &[], &binary(), line);
    for name in ["alice", "bob"] {
        let token = cluster.token_file(&add_user(&cluster, name, "--role view"));
        let _ = run(&format!("cluster join --context {name} --token-file {token} {SERVER}")).ok();
        assert_fails(
            run(&format!("cluster join --context again --token-file {token} {SERVER}")),
            "token",
        );
    }
    // The list starts with `default` if this machine has an identity in /etc/gantry.
    let is_listed = |name: &str| column(&parse(run("context ls -o json")), "name").contains(&name);
    assert!(is_listed("alice") && is_listed("bob"));
    let _ = run("context use bob").ok();
    assert_eq!(parse(run("auth whoami -o json"))["user"], "bob");
    assert_eq!(parse(run("--context alice auth whoami -o json"))["user"], "alice");
    let _ = run("context rm alice").ok();
    assert!(!is_listed("alice") && is_listed("bob"));
}

#[test]
fn grpcurl_discovers_and_calls_the_api() {
    if Command::new("grpcurl").arg("-version").output().is_err() {
        eprintln!("SKIP: grpcurl is not installed");
        return;
    }
    let cluster = start(0);
    add_user(&cluster, "ci", "--role view");
    let tls = format!("-cacert {} -authority server.gantry", ca_file(&cluster));
    let header = [format!("AUTHORIZATION=Bearer {}", bearer_token(&cluster, "ci"))];
    let options = format!("{tls} -expand-headers -H authorization:${{AUTHORIZATION}}");
    let call = |data: &str, method: &str| {
        run_without_context(
            &cluster,
            &header,
            "grpcurl",
            &format!("{options} {data} {SERVER} {method}"),
        )
    };

    let services = call("", "list").ok();
    for service in [
        "gantry.api.v1.Access",
        "gantry.api.v1.Resources",
        "gantry.api.v1.Cluster",
    ] {
        assert!(services.lines().any(|line| line == service), "{services}");
    }
    assert_eq!(parse(call("", "grpc.health.v1.Health/Check"))["status"], "SERVING");
    assert_eq!(parse(call("", "gantry.api.v1.Access/WhoAmI"))["user"], "ci");
    let _ = admin(&cluster, "namespace update team --max-replicas 4").ok();
    let listed = parse(call(r#"-d {"kind":"KIND_NAMESPACE"}"#, "gantry.api.v1.Resources/List"));
    let mut namespaces = listed["resources"].as_array().into_iter().flatten();
    let team = namespaces
        .find(|namespace| namespace["metadata"]["name"] == "team")
        .expect("it is listed");
    assert_eq!(team["namespace"]["quota"]["replicas"], "4");
    assert_fails(
        call(r#"-d {"kind":"KIND_USER"}"#, "gantry.api.v1.Resources/List"),
        "PermissionDenied",
    );
    let anonymous = run_without_context(&cluster, &[], "grpcurl", &format!("{tls} {SERVER} list"));
    assert_fails(anonymous, "Unauthenticated");
}

#[test]
fn python_examples_onboard_a_team_and_deploy_its_service() {
    let cluster = start(1);
    add_user(&cluster, "ops", "--role cluster-admin");
    let variables = token_variables(&cluster, &bearer_token(&cluster, "ops"));
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let example = Path::new(&package).join("../deploy/examples/api/run");
    let output = run_without_context(&cluster, &variables, &example.to_string_lossy(), "onboard.py team bob").ok();
    for line in [
        "watch: EVENT_TYPE_ADDED editors",
        "bob can create services in team: True",
        "bob can create services in default: False",
        "audit: ops create rolebindings editors",
    ] {
        assert!(output.lines().any(|printed| printed == line), "{output}");
    }
    let namespace = parse(admin(&cluster, "namespace inspect team -o json"));
    assert_eq!(namespace["quota"]["replicas"], 20);

    let variables = token_variables(&cluster, &bearer_token(&cluster, "bob"));
    let output = run_without_context(
        &cluster,
        &variables,
        &example.to_string_lossy(),
        "deploy.py team busybox:1",
    )
    .ok();
    for line in ["web: 1/1 ready", "web: 3/3 ready", "replica 3 has the address 10."] {
        assert!(output.lines().any(|printed| printed.starts_with(line)), "{output}");
    }
    assert_eq!(
        column(&parse(admin(&cluster, "ps -n team -o json")), "service_name"),
        ["web"; 3]
    );
}
