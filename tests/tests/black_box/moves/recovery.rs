//! Deleted volumes can be recovered, and a restore of the cluster continues with the newest copy of each volume.

use gantry_tests::{Cluster, ClusterSpec, Lab, find_remedy, until};

use super::{SHAPE, volumes_dir};

const MANIFEST: &str = r#"
name: shop
services:
  db:
    image: busybox:v1
    command: [sleep, "100000"]
    stop_grace_period: 0s
    deploy: { update_config: { monitor: 0s } }
    volumes: [MOUNTS]
volumes: { data: POLICY }
"#;

const NAMED: &str = "'data:/data'";
const STANDBY: &str = "{ x-gantry: { standby: { every: 5s } } }";

/// Runs a command whose arguments have no spaces.
pub(super) fn run(cluster: &Cluster, command: &str) -> String {
    cluster.gantry(&command.split(' ').collect::<Vec<_>>()).ok()
}

/// Kills the agent and the containers of a host.
fn switch_off(cluster: &Cluster, host: &str) {
    cluster.process("agent", host).kill();
    for pid in cluster.containers(host).values() {
        let _ = cluster.lab.exec(host, &["kill", "-KILL", &pid.to_string()]);
    }
}

pub(super) fn back_up(cluster: &Cluster, name: &str) {
    run(cluster, &format!("cluster backup /srv/{name}"));
}

/// Replaces the server by one that is restored from a backup.
pub(super) fn restore(cluster: &Cluster, name: &str) {
    cluster.process("server", "h1").kill();
    let _ = cluster.lab.exec("h1", &["rm", "-r", "/var/lib/gantry/server"]).ok();
    run(
        cluster,
        &format!("cluster restore /srv/{name} --advertise 10.77.0.1:7600"),
    );
    cluster.start_server("h1");
    until_done(cluster, "cluster status");
}

/// Repeats a command until it prints `text`, and returns all that it has printed.
pub(super) fn until_output(cluster: &Cluster, command: &str, text: &str) -> String {
    until(&format!("`{command}` prints {text:?}"), || {
        let output = cluster.gantry(&command.split(' ').collect::<Vec<_>>());
        let all = output.out + &output.err;
        match all.contains(text) {
            true => Ok(all),
            false => Err(format!("{all}\n{}", cluster.gantry(&["events"]).out)),
        }
    })
}

/// Repeats a command until it succeeds.
pub(super) fn until_done(cluster: &Cluster, command: &str) {
    until(&format!("`{command}` succeeds"), || {
        let output = cluster.gantry(&command.split(' ').collect::<Vec<_>>());
        (output.code == 0).then_some(()).ok_or(output.err)
    });
}

/// Starts a cluster whose first volume goes to `h2`.
fn start() -> Cluster {
    let cluster = Cluster::start(ClusterSpec { lease_s: 5, ..SHAPE });
    cluster.import_replicated_busybox();
    run(&cluster, "node pause h3");
    cluster
}

fn apply(cluster: &Cluster, mounts: &str, policy: &str) {
    let path = cluster.manifest(
        "shop.yaml",
        &MANIFEST.replace("MOUNTS", mounts).replace("POLICY", policy),
    );
    let _ = cluster.gantry(&["apply", "-f", &path]).ok();
}

fn write(cluster: &Cluster, path: &str, row: &str) {
    until("a row is written", || {
        let output = cluster.gantry(&["exec", "db.1", "--", "sh", "-c", &format!("echo {row} >>{path}")]);
        (output.code == 0).then_some(()).ok_or(output.err)
    });
}

/// Waits for a replica on `host`, which must have exactly these rows.
fn assert_rows(cluster: &Cluster, host: &str, path: &str, rows: &str) {
    let found = until(&format!("db runs on {host}"), || {
        let replicas = cluster.replicas("db")?;
        let is_there =
            |replica: &serde_json::Value| replica["observed"]["ready"] == true && cluster.host_of(replica) == host;
        let output = cluster.gantry(&["exec", "db.1", "--", "sh", "-c", &format!("cat {path}; true")]);
        match replicas.iter().any(is_there) && output.code == 0 {
            true => Ok(output.out),
            false => Err(cluster.gantry(&["explain", "db"]).out + &cluster.gantry(&["events"]).out),
        }
    });
    assert_eq!(found.split_whitespace().collect::<Vec<_>>().join(" "), rows);
}

/// Runs a command that lists copies, and then the one that it recommends, for the copy on `host` whose name starts with `name`.
fn choose_copy(cluster: &Cluster, list: &str, host: &str, name: &str) {
    let (copy, command) = until("the copy is listed, with a command", || {
        let output = cluster.run_line(list);
        let is_chosen = |line: &&str| line.starts_with(name) && line.split_whitespace().nth(1) == Some(host);
        let row = output.out.lines().find(is_chosen);
        let copy = row.and_then(|line| line.split(' ').next()).map(String::from);
        let command = find_remedy(&output.err, "nothing was changed", "volume adopt");
        copy.zip(command).ok_or_else(|| format!("{output:?}"))
    });
    let option = if copy == "shop_data" {
        String::new()
    } else {
        format!(" --copy {copy}")
    };
    run(
        cluster,
        &command.replace("NODE", host).replace(" [--copy COPY]", &option),
    );
}

fn until_standby_has(cluster: &Cluster, row: &str) {
    until("the standby copy has the row", || {
        let moves = std::fs::read_dir(volumes_dir(cluster, "h3").join(".moves"));
        let mut copies = moves.map_err(|error| error.to_string())?.flatten();
        let has_row = |dir: std::fs::DirEntry| {
            let rows = std::fs::read_to_string(dir.path().join("complete/volumes/shop_data/_data/rows"));
            rows.is_ok_and(|rows| rows.contains(row))
        };
        copies.any(has_row).then_some(()).ok_or_else(String::new)
    });
}

/// Backs the cluster up while `h2` has the row `first`, and then promotes the copy on `h3`, which gets the row `promoted`.
fn fail_over_after_a_backup() -> Cluster {
    let cluster = start();
    apply(&cluster, NAMED, STANDBY);
    write(&cluster, "/data/rows", "first");
    run(&cluster, "node activate h3");
    until_standby_has(&cluster, "first");
    back_up(&cluster, "old");
    switch_off(&cluster, "h2");
    until_done(
        &cluster,
        &cluster.until_remedy("explain db", "which is down", "volume promote"),
    );
    assert_rows(&cluster, "h3", "/data/rows", "first");
    cluster.until_explain_lacks("db", "which is down");
    write(&cluster, "/data/rows", "promoted");
    cluster
}

#[test]
fn a_deleted_volume_is_recovered_also_after_its_service_has_started_empty() {
    let cluster = start();
    apply(&cluster, NAMED, "{}");
    write(&cluster, "/data/rows", "first");
    run(&cluster, "delete shop/db --volumes");
    assert!(!run(&cluster, "volume ls").contains("shop_data"));
    run(&cluster, "volume prune -a -f --now --node h2");
    let listed = run(&cluster, "volume ls --deleted");
    assert!(
        listed.contains("shop_data") && listed.contains("deleted copy"),
        "{listed}"
    );
    run(&cluster, "volume undelete shop_data");
    run(&cluster, "node activate h3");
    apply(&cluster, NAMED, "{}");
    assert_rows(&cluster, "h2", "/data/rows", "first");

    run(&cluster, "delete shop/db --volumes");
    run(&cluster, "node pause h2");
    apply(&cluster, NAMED, "{}");
    assert_rows(&cluster, "h3", "/data/rows", "");
    write(&cluster, "/data/rows", "second");
    run(&cluster, "node activate h2");
    let refusal = cluster.gantry(&["volume", "undelete", "shop_data"]).err;
    run(
        &cluster,
        &find_remedy(&refusal, "", "volume adopt").expect("the refusal has a remedy"),
    );
    assert_rows(&cluster, "h2", "/data/rows", "first");

    until_output(&cluster, "volume ls --deleted", "old copy");
    let old = run(&cluster, "volume ls --deleted -q --node h3");
    let refusal = cluster.gantry(&["volume", "rm", old.trim(), "--node", "h3"]);
    assert!(refusal.code != 0 && refusal.err.contains("--now"), "{refusal:?}");
    run(&cluster, &format!("volume rm {} --now --node h3", old.trim()));
    assert!(!volumes_dir(&cluster, "h3").join(old.trim()).exists());
    run(&cluster, "delete shop/db --volumes --now");
    assert!(!run(&cluster, "volume ls --deleted").contains("shop_data"));
}

#[test]
fn a_copy_that_is_adopted_on_an_excluded_node_moves_to_the_service() {
    let cluster = start();
    apply(&cluster, NAMED, "{}");
    write(&cluster, "/data/rows", "first");
    run(&cluster, "delete shop/db --volumes");
    let copy = until_output(&cluster, "volume ls --deleted -q --node h2", "deleted.");
    run(&cluster, "node activate h3");
    let manifest = MANIFEST.replace("MOUNTS", NAMED).replace("POLICY", "{}");
    let manifest = manifest.replace(
        "deploy: {",
        "deploy: { placement: { constraints: [node.hostname==h3] },",
    );
    let path = cluster.manifest("shop.yaml", &manifest);
    let adopt = format!("volume adopt shop_data --copy {}", copy.trim());
    until_output(&cluster, &format!("plan -f {path}"), &adopt);
    until_done(&cluster, &format!("apply -f {path}"));
    assert_rows(&cluster, "h3", "/data/rows", "");

    run(&cluster, "node pause h3");
    until_output(&cluster, &adopt, "the copy cannot move to a node that can");
    run(&cluster, "node activate h3");
    until_output(&cluster, &adopt, "the volume then moves to a node that can");
    assert_rows(&cluster, "h3", "/data/rows", "first");
}

#[test]
fn the_printed_remedies_resolve_duplicate_lost_deleted_pinned_and_unowned_volumes() {
    let cluster = start();
    let path = cluster.dir().join("shop.yaml").display().to_string();
    let until_resolved_on = |host: &str| {
        assert_rows(&cluster, host, "/data/rows", "first");
        cluster.until_volumes_are_healthy();
    };
    back_up(&cluster, "empty");
    apply(&cluster, NAMED, "{}");
    write(&cluster, "/data/rows", "first");
    run(&cluster, "node activate h3");

    run(&cluster, "volume create shop_data --node h3");
    run(
        &cluster,
        &cluster.until_remedy("doctor", "has a duplicate", "volume rm"),
    );
    until_resolved_on("h2");
    run(&cluster, "volume create shop_data --node h3");
    until_done(
        &cluster,
        &cluster.until_remedy("doctor", "has a duplicate", "volume adopt"),
    );
    assert_rows(&cluster, "h3", "/data/rows", "");
    cluster.until_volumes_are_healthy();
    let old = until_output(&cluster, "volume ls --deleted -q --node h2", "moved.");
    until_output(&cluster, "plan --without h2", "shop_data   h2     old copy");
    until_done(&cluster, &format!("volume adopt shop_data --copy {}", old.trim()));
    until_resolved_on("h2");

    run(&cluster, "service scale db=0");
    until_done(&cluster, "volume rm shop_data --node h2");
    let list = cluster.until_remedy("doctor", "is lost", "volume adopt");
    choose_copy(&cluster, &list, "h2", "deleted.");
    run(&cluster, "service scale db=1");
    until_resolved_on("h2");

    run(&cluster, "delete shop/db --volumes");
    let recover = cluster.until_remedy(
        &format!("plan -f {path}"),
        "node h2 still has its deleted data",
        "volume adopt",
    );
    run(&cluster, "node pause h3");
    apply(&cluster, NAMED, "{}");
    assert_rows(&cluster, "h2", "/data/rows", "");
    until_done(&cluster, &recover);
    until_resolved_on("h2");

    run(&cluster, "node drain h2 --keep-volumes");
    run(
        &cluster,
        &cluster.until_remedy("explain db", "which is drained", "node uncordon"),
    );
    cluster.until_explain_lacks("db", "which is drained");

    run(&cluster, "node activate h3");
    let constraint = "deploy: { placement: { constraints: [node.hostname == h3] },";
    let constrained = std::fs::read_to_string(&path).unwrap().replace("deploy: {", constraint);
    let _ = cluster.manifest("shop.yaml", &constrained);
    let relocate = cluster.until_remedy(&format!("plan -f {path}"), "is pinned by", "volume move");
    until_done(&cluster, &relocate.replace("NODE", "h3"));
    run(&cluster, &format!("apply -f {path} --wait"));
    until_resolved_on("h3");

    restore(&cluster, "empty");
    until_done(&cluster, "cluster resume");
    let inspect = cluster.until_remedy("doctor", "belongs to no service", "volume inspect");
    assert!(run(&cluster, &inspect).contains("shop_data/_data"));
    run(&cluster, "node activate h3");
    until_done(&cluster, &format!("apply -f {path}"));
    until_resolved_on("h3");
}

#[test]
fn undelete_finds_the_successor_of_a_moved_volume_and_names_other_copies() {
    let cluster = start();
    let down = format!("compose -f {} down -v", cluster.dir().join("shop.yaml").display());
    apply(&cluster, NAMED, "{ name: rows }");
    write(&cluster, "/data/rows", "first");
    run(&cluster, "node activate h3");
    until_done(&cluster, "volume move shop/data h3");
    run(&cluster, &down);
    let first = run(&cluster, "volume ls --deleted -q --node h3");
    run(&cluster, "node pause h3");
    apply(&cluster, NAMED, "{ name: rows }");
    assert_rows(&cluster, "h2", "/data/rows", "");
    let refusal = cluster.gantry(&["volume", "undelete", "rows"]);
    assert!(refusal.code != 0 && refusal.err.contains("exists again"), "{refusal:?}");

    run(&cluster, &down);
    let recovered = cluster.gantry(&["volume", "undelete", "rows"]);
    assert!(
        recovered.code == 0 && recovered.err.contains(first.trim()),
        "{recovered:?}"
    );
}

#[test]
fn the_anonymous_volume_of_a_deleted_service_is_adopted_by_its_successor() {
    let cluster = start();
    apply(&cluster, "/private", "{}");
    write(&cluster, "/private/rows", "first");
    run(&cluster, "delete shop/db --volumes");
    let copy = run(&cluster, "volume ls --deleted -q --node h2");
    apply(&cluster, "/private", "{}");
    assert_rows(&cluster, "h2", "/private/rows", "");
    let volume = run(&cluster, "volume ls -q --node h2");
    until_done(
        &cluster,
        &format!("volume adopt {} --copy {}", volume.trim(), copy.trim()),
    );
    assert_rows(&cluster, "h2", "/private/rows", "first");

    let path = cluster.dir().join("shop.yaml").display().to_string();
    run(&cluster, &format!("compose -f {path} down"));
    let plan = until_output(&cluster, &format!("plan -f {path}"), "starts on new anonymous volumes");
    let remedy = plan
        .split('`')
        .find_map(|part| part.strip_prefix("gantry volume adopt "));
    let remedy = format!("volume adopt {}", remedy.expect("the warning has a remedy"));
    apply(&cluster, "/private", "{}");
    assert_rows(&cluster, "h2", "/private/rows", "");
    until_done(&cluster, &remedy);
    assert_rows(&cluster, "h2", "/private/rows", "first");
}

#[test]
fn the_anonymous_volume_of_a_one_off_command_is_recovered() {
    let cluster = start();
    let manifest = MANIFEST.replace("MOUNTS", "/private, /unused").replace("POLICY", "{}");
    let compose = format!("compose -f {}", cluster.manifest("shop.yaml", &manifest));
    run(&cluster, &format!("{compose} run -T db touch /private/export"));
    run(&cluster, &format!("{compose} down --remove-orphans"));
    let copy = until_output(&cluster, "volume ls --deleted -q --node h2", "deleted.");
    assert_eq!(copy.lines().count(), 1, "{copy}");
    run(&cluster, &format!("volume undelete {}", copy.trim()));
    let volume = run(&cluster, "volume ls -q --node h2");
    let list = format!("run --rm --node h2 -v {}:/data busybox:v1 ls /data", volume.trim());
    assert_eq!(run(&cluster, &list), "export\n");
}

#[test]
fn a_restore_continues_with_the_promoted_copy() {
    let cluster = fail_over_after_a_backup();
    restore(&cluster, "old");
    run(&cluster, "cluster resume");
    assert_rows(&cluster, "h3", "/data/rows", "first promoted");
    cluster.start_agent("h2");
    until_output(&cluster, "volume ls --deleted --node h2", "old copy");
    assert_rows(&cluster, "h3", "/data/rows", "first promoted");
}

#[test]
fn copies_that_have_diverged_wait_for_a_choice() {
    let cluster = fail_over_after_a_backup();
    switch_off(&cluster, "h3");
    restore(&cluster, "old");
    cluster.start_agent("h2");
    run(&cluster, "cluster resume");
    assert_rows(&cluster, "h2", "/data/rows", "first");
    write(&cluster, "/data/rows", "resumed");

    cluster.start_agent("h3");
    let list = cluster.until_remedy("doctor", "no replica starts on it", "volume adopt");
    for line in ["explain db", "events"] {
        assert_eq!(cluster.until_remedy(line, "no replica starts on", "volume adopt"), list);
    }
    assert_rows(&cluster, "h2", "/data/rows", "first resumed");
    let copies = run(&cluster, &list);
    assert!(copies.contains("h2") && copies.contains("unbound"), "{copies}");
    until_output(&cluster, "volume ls --node h3 -f dangling=true", "shop_data");
    let pruned = cluster.gantry(&["volume", "prune", "-a", "-f", "--now", "--node", "h3"]);
    assert!(pruned.err.contains("kept shop_data"), "{pruned:?}");
    let refusal = cluster.gantry(&["node", "rm", "--force", "h3"]);
    assert!(refusal.code != 0 && refusal.err.contains("shop_data"), "{refusal:?}");
    assert!(run(&cluster, "explain db").contains("no replica starts on"));
    let refusal = cluster.gantry(&["volume", "move", "shop_data", "h3"]);
    assert!(refusal.err.contains("disputed"), "{refusal:?}");

    choose_copy(&cluster, &list, "h3", "shop_data");
    assert_rows(&cluster, "h3", "/data/rows", "first promoted");
    cluster.until_explain_lacks("db", "no replica starts on");
    until_output(&cluster, "volume ls --deleted --node h2", "old copy");
}

#[test]
fn a_standby_copy_that_is_newer_than_the_backup_is_kept_and_promoted() {
    let cluster = start();
    back_up(&cluster, "empty");
    apply(&cluster, NAMED, STANDBY);
    write(&cluster, "/data/rows", "first");
    run(
        &cluster,
        &cluster.until_remedy("doctor", "has no standby copy", "events"),
    );
    run(&cluster, "node activate h3");
    until_standby_has(&cluster, "first");
    cluster.until_volumes_are_healthy();
    switch_off(&cluster, "h2");
    restore(&cluster, "empty");
    run(&cluster, "node activate h3");
    apply(&cluster, NAMED, STANDBY);
    run(&cluster, "cluster resume");
    until_output(&cluster, "explain db", "standby copy");
    assert!(cluster.containers("h3").is_empty());
    until_done(&cluster, "volume promote shop_data --force");
    assert_rows(&cluster, "h3", "/data/rows", "first");
}

#[test]
fn named_and_anonymous_volumes_are_found_after_moves_and_a_deployment_that_the_backup_lacks() {
    let cluster = start();
    let mounts = "'data:/data', /private";
    back_up(&cluster, "empty");
    apply(&cluster, mounts, "{}");
    write(&cluster, "/private/rows", "first");
    run(&cluster, "node activate h3");
    until_output(&cluster, "volume adopt shop_data", "bound");
    back_up(&cluster, "old");
    for host in ["h3", "h2", "h3"] {
        until_done(&cluster, &format!("volume move shop_data {host}"));
    }
    write(&cluster, "/private/rows", "moved");
    for backup in ["old", "empty"] {
        restore(&cluster, backup);
        run(&cluster, "node activate h3");
        apply(&cluster, mounts, "{}");
        run(&cluster, "cluster resume");
        assert_rows(&cluster, "h3", "/private/rows", "first moved");
    }
}

#[test]
fn a_volume_that_the_backup_lacks_is_announced_while_its_node_is_off_and_adopted_later() {
    let cluster = start();
    back_up(&cluster, "empty");
    apply(&cluster, NAMED, "{}");
    write(&cluster, "/data/rows", "first");
    switch_off(&cluster, "h2");
    restore(&cluster, "empty");
    run(&cluster, "cluster resume");
    run(&cluster, "node activate h3");
    let path = cluster.manifest("shop.yaml", &MANIFEST.replace("MOUNTS", NAMED).replace("POLICY", "{}"));
    let warning = "node h2 has not reported its volumes";
    until_output(&cluster, &format!("plan -f {path}"), warning);
    until_done(&cluster, &format!("apply -f {path}"));
    assert!(run(&cluster, "events").contains(warning));
    assert_rows(&cluster, "h3", "/data/rows", "");
    until("h3 has reported its copy, which is the rival of that on h2", || {
        let copies = cluster.json(&["volume", "adopt", "shop_data"])?;
        (copies[0]["node"] == "h3").then_some(()).ok_or(copies.to_string())
    });

    cluster.start_agent("h2");
    let list = cluster.until_remedy("doctor", "no replica starts on it", "volume adopt");
    choose_copy(&cluster, &list, "h2", "shop_data");
    assert_rows(&cluster, "h2", "/data/rows", "first");
    cluster.until_explain_lacks("db", "no replica starts on");
}

#[test]
fn a_restore_refuses_newer_identities_and_old_tokens_and_a_newer_node_returns_with_its_data() {
    let shape = ClusterSpec {
        agents: 1,
        lease_s: 5,
        ..SHAPE
    };
    let cluster = Cluster::start_on(Lab::up(3), shape);
    cluster.import_replicated_busybox();
    apply(&cluster, NAMED, "{}");
    write(&cluster, "/data/rows", "first");
    let new_token = || cluster.token_file(&run(&cluster, "cluster token create admin"));
    let context = format!("--context {}", cluster.dir().join("laptop").display());
    let join = |token: &str| format!("{context} cluster join --token-file {token} 10.77.0.1:7600");
    let old_token = new_token();
    back_up(&cluster, "old");

    run(&cluster, &join(&old_token));
    run(&cluster, &format!("{context} node ls"));
    cluster.start_agent("h3");
    cluster.until_nodes_ready(2);
    until_done(&cluster, "volume move shop_data h3");
    assert_rows(&cluster, "h3", "/data/rows", "first");
    write(&cluster, "/data/rows", "moved");
    let node = cluster.json(&["node", "inspect", "h3"]).expect("the node exists");
    let id = node["id"].as_str().expect("an ID");
    // The pause waits for this node, however late the other one connects.
    switch_off(&cluster, "h2");
    restore(&cluster, "old");

    let refusal = "joined after the state that the cluster was recovered from";
    until_output(&cluster, &format!("{context} node ls"), refusal);
    until_output(&cluster, &format!("{context} cluster token create admin"), refusal);
    let status = until_output(&cluster, "cluster status", &format!("lacks the nodes {id}"));
    assert!(status.contains("gantry cluster token create agent"), "{status}");
    std::fs::remove_dir_all(cluster.dir().join("laptop")).expect("the context exists");
    until_output(&cluster, &join(&old_token), "is unknown to this cluster or was revoked");
    run(&cluster, &join(&new_token()));
    run(&cluster, &format!("{context} node ls"));

    cluster.process("agent", "h3").kill();
    cluster.renew_token("agent");
    cluster.start_agent("h3");
    cluster.start_agent("h2");
    until_output(&cluster, "cluster status", "1 node that joined again");
    run(&cluster, "cluster resume");
    assert_rows(&cluster, "h3", "/data/rows", "first moved");
    let node = cluster.json(&["node", "inspect", "h3"]).expect("the node exists");
    assert_eq!(node["id"], id);
}
