//! Swarm's commands, and the names that all commands accept.

use std::fs;

use gantry_tests::{Cluster, ClusterSpec, CommandOutput};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 30,
};

const STACK: &str = "
name: my-shop
services:
  web:
    image: busybox:v1
    command: [httpd, -f]
    stop_signal: SIGKILL
    environment: [PROJECT=shop]
    secrets: [password]
    ports: ['8080:80']
    deploy: {replicas: 2, update_config: {monitor: 0s}}
secrets:
  password: {external: true}
";

/// Another project, with a service that is named as Swarm names one of the stack's.
const BLOG: &str = "
name: blog
services:
  db:
    image: busybox:v1
    command: [sleep, '1000']
    stop_signal: SIGKILL
    container_name: blog_database
  my-shop_web:
    image: busybox:v1
    command: [sh, -c, 'exit 3']
    restart: 'no'
";

/// Runs a command line whose words are separated by spaces.
fn gantry(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.gantry(&line.split(' ').collect::<Vec<_>>())
}

/// Like [`gantry`], in a directory below that of the project.
fn in_project(cluster: &Cluster, line: &str) -> CommandOutput {
    let directory = cluster.dir().join("src");
    fs::create_dir_all(&directory).expect("the directory can be created");
    let context = format!("GANTRY_CONTEXT={}", cluster.context().display());
    let directory = directory.to_string_lossy();
    let binary = gantry_tests::binary();
    let mut command = vec!["timeout", "60", "env", "-C", &directory, &context, &binary];
    command.extend(line.split(' '));
    cluster.lab.exec("h1", &command)
}

#[test]
fn stack_and_service_are_created_found_by_every_name_and_removed() {
    let cluster = &Cluster::start(SHAPE);
    cluster.import_busybox(&["busybox:v1"]);
    let file = cluster.manifest("compose.yaml", STACK);
    let secret = cluster.manifest("password", "sesame");
    let deploy = format!("stack deploy -c {file} --detach=false my-shop");

    // Only a secret without a namespace is shared.
    let _ = gantry(cluster, &format!("secret create default/password {secret}")).ok();
    assert!(gantry(cluster, &deploy).fails_with(1).contains("is external"));
    let _ = gantry(cluster, "secret rm password").ok();
    let _ = gantry(cluster, &format!("secret create password {secret}")).ok();
    assert!(gantry(cluster, &deploy).ok().contains("Creating service my-shop_web\n"));
    let create = "service create --name web -e PROJECT=$none --secret password --stop-signal SIGKILL --update-monitor 0s \
                  busybox:v1 sleep 1000";
    let id = gantry(cluster, create).ok();
    assert!(gantry(cluster, create).fails_with(1).contains("already exists"));
    assert_eq!(gantry(cluster, "service ls -q -f name=default_").ok(), id);

    assert_eq!(
        gantry(cluster, "stack ls").ok(),
        "NAME      SERVICES\ndefault   1\nmy-shop   1\n"
    );
    let services = gantry(
        cluster,
        "stack services my-shop --format {{.Name}},{{.Replicas}},{{.Ports}}",
    );
    assert_eq!(services.ok(), "my-shop_web,2/2,*:8080->80/tcp\n");
    let replicas = gantry(
        cluster,
        "stack ps my-shop --format {{.Name}},{{.Image}},{{.DesiredState}}",
    );
    assert_eq!(
        replicas.ok(),
        "my-shop_web.1,busybox:v1,Running\nmy-shop_web.2,busybox:v1,Running\n"
    );

    every_command_accepts_the_printed_names(cluster);

    let ambiguous = gantry(cluster, "service rm web").fails_with(1);
    assert!(ambiguous.contains("default/web, my-shop/web"), "{ambiguous}");
    let replica = gantry(cluster, "service rm my-shop_web.1").fails_with(1);
    assert!(replica.contains("is a replica"), "{replica}");
    assert!(in_project(cluster, "exec web env").ok().contains("PROJECT=shop\n"));
    assert!(
        in_project(cluster, "exec -n default web env")
            .ok()
            .contains("PROJECT=$none\n")
    );

    container_commands_recognize_replicas(cluster);
    changes_do_not_reach_another_project(cluster);
    a_changed_copy_of_a_secret_is_kept(cluster, &deploy);

    let removed = gantry(cluster, "stack rm --detach=false my-shop").ok();
    assert!(removed.contains("Removing service my-shop_web\n"), "{removed}");
    assert_eq!(gantry(cluster, "secret ls -q").ok(), "default/password\n");
    // The name is unique now, but the project's own service is meant.
    assert!(
        in_project(cluster, "service rm web")
            .fails_with(1)
            .contains("my-shop/web")
    );
    assert_eq!(gantry(cluster, &format!("service rm --wait {}", id.trim())).ok(), id);
    assert_eq!(gantry(cluster, "service ls -q").ok(), "");
}

fn every_command_accepts_the_printed_names(cluster: &Cluster) {
    let second = |line: &str| {
        gantry(cluster, line)
            .ok()
            .lines()
            .nth(1)
            .expect("two replicas")
            .to_string()
    };
    let id = second("stack ps -q my-shop");
    let names = [
        second("ps -n my-shop -o name"),
        second("stack ps my-shop --format {{.Name}}"),
        second("compose -p my-shop ps --format {{.Name}}"),
        id.clone(),
    ];
    for name in &names {
        assert_eq!(gantry(cluster, &format!("ps -q {name}")).ok().trim(), id, "{name}");
        assert_eq!(
            gantry(cluster, &format!("exec {name} cat /run/secrets/password")).ok(),
            "sesame"
        );
        for command in ["logs", "explain", "inspect", "top", "service inspect"] {
            let _ = gantry(cluster, &format!("{command} {name}")).ok();
        }
        let _ = gantry(cluster, &format!("cp {name}:/bin/sh -")).ok();
    }
    let stats = gantry(cluster, "stats --no-stream -o name my-shop-web-1 my-shop_web.2").ok();
    assert_eq!(stats.lines().count(), 2, "{stats}");
    let events = gantry(cluster, "events --filter service=my-shop_web").ok();
    assert!(
        events.contains("my-shop/web") && !events.contains("default/web"),
        "{events}"
    );
}

fn container_commands_recognize_replicas(cluster: &Cluster) {
    let refusal = gantry(cluster, "rename my-shop-web-1 other").fails_with(1);
    assert!(refusal.contains("change the manifest of my-shop/web"), "{refusal}");
    let on_agent = |line: &str| cluster.gantry_on("h2", &line.split(' ').collect::<Vec<_>>());
    let _ = on_agent("create --name lone busybox:v1 true").ok();
    for command in ["commit", "start -a", "attach", "inspect"] {
        let missing = on_agent(&format!("{command} -n my-shop lone"));
        assert!(
            missing.code != 0 && !missing.err.contains("not running"),
            "{command}: {missing:?}"
        );
    }
    let _ = on_agent("rm lone").ok();
    let refusal = on_agent("network disconnect bridge my-shop-web-1").fails_with(1);
    assert!(refusal.contains("networks of its service, my-shop/web"), "{refusal}");
    let whole = gantry(cluster, "restart my-shop/web").fails_with(1);
    assert!(whole.contains("`gantry service restart my-shop/web`"), "{whole}");
    let started = || gantry(cluster, "inspect -f {{.State.StartedAt}} my-shop/web.1").ok();
    let before = started();
    assert_eq!(gantry(cluster, "restart my-shop-web-1").ok(), "my-shop-web-1\n");
    assert_ne!(started(), before);
    let whole = gantry(cluster, "kill my-shop/web").fails_with(1);
    assert!(whole.contains("`gantry compose -p my-shop kill web`"), "{whole}");
    assert_eq!(gantry(cluster, "kill -s CONT my-shop-web-1").ok(), "my-shop-web-1\n");
}

fn changes_do_not_reach_another_project(cluster: &Cluster) {
    let file = cluster.manifest("blog.yaml", BLOG);
    let _ = gantry(cluster, &format!("stack deploy -c {file} blog")).ok();
    let _ = cluster.until_ready("db", 1);
    let _ = gantry(cluster, "exec blog_database true").ok();
    assert_eq!(gantry(cluster, "wait blog/my-shop_web.1").ok(), "3\n");
    for (refused, advice) in [
        (in_project(cluster, "service rm db"), "write blog/db"),
        (in_project(cluster, "restart db.1"), "write blog/db.1"),
        (gantry(cluster, "service rm blog_database"), "name its service, blog/db"),
        (
            gantry(cluster, "service rm my-shop_web"),
            "my-shop/web, blog/my-shop_web",
        ),
    ] {
        let refusal = refused.fails_with(1);
        assert!(refusal.contains(advice), "{refusal}");
    }
    let _ = in_project(cluster, "service rm --wait blog_db blog/my-shop_web").ok();
}

fn a_changed_copy_of_a_secret_is_kept(cluster: &Cluster, deploy: &str) {
    let own = cluster.manifest("own", "own");
    let _ = gantry(cluster, &format!("secret update my-shop/password {own}")).ok();
    let _ = gantry(cluster, deploy).ok();
    assert_eq!(
        gantry(cluster, "exec my-shop_web.1 cat /run/secrets/password").ok(),
        "own"
    );
}
