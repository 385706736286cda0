//! Runs the workflows of the manual as jobs that have only an ID token from `tests/oidc/ci-issuer`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Lab, binary, until};
use serde_json::Value;

use crate::docs::code_blocks;

const ISSUER: &str = "http://127.0.0.1:8800";
const AUDIENCE: &str = "gantry.example.com/shop";

/// The claims of jobs, as a query. A later value replaces an earlier one.
const PUSH: &str = "repository=acme/shop&repository_id=4711&ref=refs/heads/main&event_name=push&run_id=7&actor=alice";
const PIPELINE: &str = "project_path=acme/shop&project_id=4711&ref_path=refs/heads/main&pipeline_source=push";

const PROJECT: &str = r#"
services:
  web:
    build: { context: ., dockerfile_inline: "FROM busybox:1\nRUN cat /proc/self/uid_map > /built" }
    command: [sh, -c, "echo $COMPOSE_PROJECT_NAME > /data/index.html; exec httpd -f -p 80 -h /data"]
    stop_grace_period: 0s
    ports: ["8080:80"]
    volumes: ["data:/data"]
    deploy: { update_config: { monitor: 100ms } }
    x-gantry:
      ingress: [{ host: shop.example.com, port: 80 }]
volumes:
  data:
"#;

fn repository() -> PathBuf {
    Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests")).join("..")
}

/// Starts a cluster with the issuer on each server, and a checkout of the project.
fn start(servers: usize, agents: usize) -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers,
        agents,
        lease_s: 20,
    });
    let key = cluster.dir().join("issuer.key").display().to_string();
    let _ = cluster
        .lab
        .exec("h1", &["openssl", "genrsa", "-out", &key, "2048"])
        .ok();
    let issuer = repository().join("tests/oidc/ci-issuer").display().to_string();
    for host in cluster.servers() {
        let _ = cluster.lab.spawn(&host, "issuer", &[&issuer, &key]);
        until("the issuer listens", || {
            get(&cluster, &host, "Accept: */*", &format!("{ISSUER}/keys"))
        });
    }
    if agents > 0 {
        cluster.import_busybox(&["busybox:1"]);
    }
    let checkout = cluster.dir().join("checkout");
    fs::create_dir_all(checkout.join(".ci")).expect("the directory can be created");
    fs::write(checkout.join("compose.yaml"), PROJECT).expect("the manifest can be written");
    symlink(binary(), checkout.join(".ci/gantry")).expect("the link can be created");
    cluster
}

fn get(cluster: &Cluster, host: &str, header: &str, url: &str) -> Result<String, String> {
    let output = cluster
        .lab
        .exec(host, &["curl", "-fsS", "--noproxy", "*", "-H", header, url]);
    if output.code == 0 {
        Ok(output.ok())
    } else {
        Err(output.err)
    }
}

/// Runs a script in the checkout with no other variables than the given ones.
fn shell(cluster: &Cluster, variables: &[String], script: &str) -> CommandOutput {
    let checkout = cluster.dir().join("checkout").display().to_string();
    let mut command = cluster.lab.command("h1");
    command.args(["timeout", "120", "env", "-i", "-C", &checkout]);
    command.args([format!("HOME={checkout}"), format!("PATH={checkout}/.ci:/usr/bin:/bin")]);
    command.args(variables).args(["bash", "-ec", script]);
    CommandOutput::of(&command.output().expect("the shell runs"))
}

/// Runs the admin's commands of a page for a platform, and returns the page's workflows.
fn follow(cluster: &Cluster, page: &str, platform: &str) -> Vec<String> {
    let text = fs::read_to_string(repository().join("docs").join(page)).expect("the page is readable");
    let admin = [format!("GANTRY_CONTEXT={}", cluster.context().display())];
    for (_, script) in code_blocks(&text).filter(|(tag, _)| *tag == "sh") {
        let option = format!("--platform {platform}");
        let _ = shell(
            cluster,
            &admin,
            &script.replace(&option, &format!("{option} --issuer {ISSUER}")),
        )
        .ok();
    }
    let workflows = code_blocks(&text).filter(|(tag, _)| *tag == "yaml workflow");
    workflows.map(|(_, workflow)| workflow.to_string()).collect()
}

/// Returns the variables of a workflow and of its runner.
fn variables(workflow: &str, claims: &str) -> Vec<String> {
    let text = workflow.replace("gantry.example.com:7600", "10.77.0.1:7600");
    let text = text.replace("${{ github.event.number }}", "42");
    let pairs = text.lines().filter_map(|line| line.trim().split_once(": "));
    let own = pairs.filter(|(name, _)| ["GANTRY_SERVER", "GANTRY_CA", "GANTRY_AUDIENCE", "PREVIEW"].contains(name));
    let mut all: Vec<String> = own.map(|(name, value)| format!("{name}={value}")).collect();
    all.push(format!("ACTIONS_ID_TOKEN_REQUEST_URL={ISSUER}/token?{claims}"));
    all.extend(
        [
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN=job",
            "GITHUB_STEP_SUMMARY=summary",
            "CI_MERGE_REQUEST_IID=42",
        ]
        .map(String::from),
    );
    all
}

/// Returns the scripts of a workflow, which are its block scalars.
fn scripts(workflow: &str) -> Vec<String> {
    let script = |rest: &str| {
        let indentation = &rest[..rest.len() - rest.trim_start().len()];
        let lines: Vec<&str> = rest.lines().map_while(|line| line.strip_prefix(indentation)).collect();
        lines.join("\n")
    };
    workflow.split(" |\n").skip(1).map(script).collect()
}

/// Returns the variable in which GitLab passes a token.
fn id_token(cluster: &Cluster, audience: &str, claims: &str) -> String {
    let reply = get(
        cluster,
        "h1",
        "Authorization: Bearer job",
        &format!("{ISSUER}/token?audience={audience}&{claims}"),
    );
    let reply: Value = serde_json::from_str(&reply.expect("the issuer responds")).expect("the reply is JSON");
    format!("GANTRY_ID_TOKEN={}", reply["value"].as_str().expect("a token"))
}

fn assert_refused(output: CommandOutput, reason: &str) {
    assert!(
        output.code != 0 && output.err.contains(reason),
        "expected '{reason}': {}",
        output.err
    );
}

fn until_prints(cluster: &Cluster, line: &str, is_expected: impl Fn(&str) -> bool) {
    until(line, || {
        let output = cluster.gantry(&line.split(' ').collect::<Vec<_>>()).ok();
        if is_expected(&output) { Ok(()) } else { Err(output) }
    });
}

/// Checks that neither the build nor the replica of a preview was root on the node, and that the replica has a memory limit.
fn assert_confined(cluster: &Cluster, preview: &str) {
    let maps = [
        "exec",
        "-n",
        preview,
        "web",
        "--",
        "cat",
        "/built",
        "/proc/self/uid_map",
    ];
    let maps = cluster.gantry(&maps).ok();
    assert!(maps.lines().count() == 2 && !maps.contains("4294967295"), "{maps}");
    let script = "cat /sys/fs/cgroup/memory.max || cat /sys/fs/cgroup/memory/memory.limit_in_bytes";
    let limit = cluster
        .gantry(&["exec", "-n", preview, "web", "--", "sh", "-c", script])
        .ok();
    assert_eq!(limit.trim(), (512 << 20).to_string());
}

#[test]
fn the_workflows_of_github_deploy_a_push_and_a_preview() {
    let cluster = start(1, 1);
    let deploy = follow(&cluster, "guides/deploy-from-ci.md", "github").remove(0);
    let _ = shell(&cluster, &variables(&deploy, PUSH), &scripts(&deploy)[0]).ok();
    until_prints(&cluster, "audit -o json", |log| {
        log.contains("acme/shop run 7 by alice")
    });
    for claim in [
        "event_name=pull_request_target",
        "repository_id=1",
        "ref=refs/heads/other",
    ] {
        let job = variables(&deploy, &format!("{PUSH}&{claim}"));
        assert_refused(shell(&cluster, &job, "gantry ci token"), "the rule does not allow");
    }

    let preview = follow(&cluster, "guides/previews.md", "github").remove(0);
    let mut job = variables(
        &preview,
        &format!("{PUSH}&event_name=pull_request&ref=refs/pull/42/merge"),
    );
    let _ = shell(&cluster, &job, &scripts(&preview)[0]).ok();
    let summary = fs::read_to_string(cluster.dir().join("checkout/summary")).unwrap();
    assert_eq!(summary, "http://shop-pr-42.preview.example.com\n");
    for (host, body) in [
        ("shop-pr-42.preview.example.com", "shop-pr-42"),
        ("shop.example.com", "shop"),
    ] {
        let url = format!("http://{}/", Lab::address("h2"));
        assert_eq!(
            until(host, || get(&cluster, "h1", &format!("Host: {host}"), &url)).trim(),
            body
        );
    }
    assert_confined(&cluster, "shop-pr-42");
    let _ = shell(&cluster, &job, &scripts(&preview)[1]).ok();

    let admin = [format!("GANTRY_CONTEXT={}", cluster.context().display())];
    let url = shell(&cluster, &admin, "gantry preview up trial --domain example.net").ok();
    assert_eq!(url.trim(), "http://trial.example.net");
    assert_confined(&cluster, "trial");

    let token = shell(&cluster, &job, "gantry ci token").ok();
    job.push(format!("GANTRY_ACCESS_TOKEN={}", token.trim()));
    assert_refused(
        shell(&cluster, &job, "gantry preview down shop"),
        "only names that start with",
    );
    assert_refused(shell(&cluster, &job, "gantry secret ls -n shop"), "permission denied");
    let _ = shell(&cluster, &job, "gantry preview create shop-pr-43 --ttl 1s").ok();
    let _ = cluster.gantry(&["ci", "rm", "shop-previews"]).ok();
    assert_refused(shell(&cluster, &job, "gantry auth whoami"), "bearer token");
    until_prints(&cluster, "preview ls", |previews| !previews.contains("shop-pr-"));
    until_prints(&cluster, "volume ls --deleted", |trash| {
        trash.contains("shop-pr-42_data")
    });
}

#[test]
fn the_pipeline_of_gitlab_deploys_a_push_and_a_preview_twice() {
    let cluster = start(1, 1);
    let pipeline = follow(&cluster, "guides/gitlab.md", "gitlab").remove(0);
    let run = |audience: &str, claims: &str, script: usize| {
        let mut job = variables(&pipeline, "");
        job.extend([
            format!("GANTRY_AUDIENCE={audience}"),
            id_token(&cluster, audience, claims),
        ]);
        let _ = shell(&cluster, &job, &scripts(&pipeline)[script]).ok();
    };
    run(AUDIENCE, PIPELINE, 0);
    until_prints(&cluster, "ps", |replicas| replicas.contains("shop/web.1"));
    let audience = format!("{AUDIENCE}-previews");
    for round in 0..2 {
        let claims = format!("{PIPELINE}&pipeline_source=merge_request_event&pipeline_id={round}");
        run(&audience, &format!("{claims}&job_id=1"), 1);
        let report = fs::read_to_string(cluster.dir().join("checkout/preview.env")).unwrap();
        assert_eq!(report, "URL=http://shop-pr-42.preview.example.com\n");
        run(&audience, &format!("{claims}&job_id=2"), 2);
        until_prints(&cluster, "preview ls", |previews| !previews.contains("shop-pr-"));
        until_prints(&cluster, "volume ls --deleted", |trash| {
            trash.contains("shop-pr-42_data")
        });
    }
}

#[test]
fn a_token_works_once_on_all_servers_and_after_a_failover() {
    let cluster = start(3, 0);
    let deploy = follow(&cluster, "guides/deploy-from-ci.md", "github").remove(0);
    let exchange = |host: &str, token: &str| {
        let mut job = variables(&deploy, "");
        job.extend([format!("GANTRY_SERVER={}:7600", Lab::address(host)), token.to_string()]);
        shell(&cluster, &job, "gantry ci token")
    };
    for claim in ["lifetime=-600", "aud=other", "iss=https://other.example.com"] {
        assert_refused(
            exchange("h1", &id_token(&cluster, AUDIENCE, &format!("{PUSH}&{claim}"))),
            "is refused",
        );
    }
    let token = id_token(&cluster, AUDIENCE, PUSH);
    let leader = cluster.leader();
    let _ = exchange(&leader, &token).ok();
    for host in cluster.servers() {
        assert_refused(exchange(&host, &token), "exchanged already");
    }
    cluster.process("server", &leader).kill();
    for host in cluster.servers().iter().filter(|host| **host != leader) {
        let fresh = id_token(&cluster, AUDIENCE, &format!("{PUSH}&run_id={host}"));
        assert_refused(exchange(host, &token), "exchanged already");
        let _ = exchange(host, &fresh).ok();
    }
}
