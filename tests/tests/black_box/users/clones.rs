//! A volume gets the current data or a snapshot of another, whose replicas and backups are left alone.

use gantry_tests::{Cluster, ClusterSpec, until};
use serde_json::Value;

use super::{User, admin, assert_denied, assert_fails, column, parse};

/// The writer appends each row to `first` and then to `second`, so in a consistent copy they differ by at most one row.
const WRITER: &str = "while :; do echo row >> /data/first; echo row >> /data/second; usleep 2000; done";

const IS_CONSISTENT: &str = "cd /data; first=$(wc -l < first); second=$(wc -l < second); \
                             test $second -gt 0 -a $first -ge $second -a $first -le $((second + 1))";

/// `live` and `copy` run on `h2`, and share a repository. The isolated `staging` runs on `h3`, with a volume for each slot and no backups.
fn start() -> Cluster {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        // No node counts as down while its agent is restarted.
        lease_s: 120,
    });
    cluster.import_replicated_busybox();
    let repository = cluster.dir().join("repository");
    let backup = format!("backup: {{ to: {}, secret: backup }}", repository.display());
    let password = cluster.manifest("backup.env", "RESTIC_PASSWORD=example\n");
    let on_h2 = "placement: { constraints: [node.hostname==h2] }";
    for (project, script) in [("live", WRITER), ("copy", "exec sleep 1000")] {
        let _ = admin(
            &cluster,
            &format!("namespace update {project} --pod-security privileged"),
        )
        .ok();
        let _ = admin(&cluster, &format!("secret create {project}/backup {password}")).ok();
        let rest =
            format!("volumes: {{ data: {{ x-gantry: {{ {backup} }} }} }}\nsecrets: {{ backup: {{ external: true }} }}");
        apply(&cluster, project, script, on_h2, &rest);
    }
    let _ = admin(&cluster, "namespace update staging --isolated --add-node h3").ok();
    let per_slot = "volumes: { data: { x-gantry: { per_slot: true } } }";
    apply(&cluster, "staging", "exec sleep 1000", "replicas: 2", per_slot);
    cluster
}

fn apply(cluster: &Cluster, project: &str, script: &str, deploy: &str, rest: &str) {
    let text = format!(
        "name: {project}
services:
  db:
    image: busybox:v1
    command: [sh, -c, '{script}']
    stop_grace_period: 0s
    volumes: ['data:/data']
    deploy: {{ update_config: {{ monitor: 0s }}, {deploy} }}
{rest}
"
    );
    let path = cluster.manifest(&format!("{project}.yaml"), &text);
    let _ = admin(cluster, &format!("apply --wait -f {path}")).ok();
}

/// Runs a script in a replica until it succeeds.
fn run(cluster: &Cluster, replica: &str, script: &str) -> String {
    until(&format!("{replica} runs {script}"), || {
        let output = cluster.gantry(&["exec", replica, "--", "sh", "-ec", script]);
        (output.code == 0).then_some(output.out).ok_or(output.err)
    })
}

fn back_up(cluster: &Cluster, volume: &str) -> Value {
    parse(admin(cluster, &format!("volume backup {volume} -o json")))
}

#[test]
fn a_volume_is_cloned_into_another_project_by_a_user_of_both() {
    let cluster = &start();
    run(
        cluster,
        "live/db",
        "echo teapot > /data/orders; chown 70:71 /data/orders",
    );
    let source = back_up(cluster, "live/data");
    let snapshot = source["id"].as_str().expect("an id");
    run(cluster, "live/db", "echo kettle > /data/orders; touch /not-replaced");
    let alice = User::add(cluster, "alice", "--role edit -n staging");
    let bob = User::add(cluster, "bob", "--role edit -n live");

    clone_into_isolated_slot(cluster, &alice, &bob);
    clone_snapshot(cluster, snapshot);
    interrupt_clones(cluster);

    run(cluster, "live/db", "test -e /not-replaced");
    let snapshots = parse(admin(cluster, "volume snapshots live/data -o json"));
    assert_eq!(column(&snapshots, "id"), [snapshot]);
    let _ = admin(cluster, "volume restore live/data").ok();
    assert_eq!(run(cluster, "live/db", "cat /data/orders"), "teapot\n");
}

fn clone_into_isolated_slot(cluster: &Cluster, alice: &User<'_>, bob: &User<'_>) {
    let clone = "volume restore staging/data.2 --from live/data";
    assert_denied(alice.run(clone));
    assert_denied(bob.run(clone));
    let _ = admin(cluster, "role bind edit --user alice -n live").ok();
    let _ = alice.run(clone).ok();
    let orders = run(cluster, "staging/db.2", "stat -c %u:%g /data/orders; cat /data/orders");
    assert_eq!(orders, "70:71\nkettle\n");
    run(cluster, "staging/db.2", IS_CONSISTENT);
    run(cluster, "staging/db.1", "test ! -e /data/orders");
    for namespace in ["live", "staging"] {
        let line = format!("audit -n {namespace} --user alice --outcome allowed -o json");
        let records = parse(admin(cluster, &line));
        assert_eq!(column(&records, "method"), ["gantry.api.v1.Cluster/CloneVolume"]);
    }

    let _ = admin(cluster, "node update h3 --reserve-add staging").ok();
    let refused = alice.run(&format!("{clone} --snapshot latest"));
    assert_fails(refused, "would get the backup credentials of namespace live");
}

/// The target shares the source's repository, and continues its own series there.
fn clone_snapshot(cluster: &Cluster, snapshot: &str) {
    run(cluster, "copy/db", "echo own > /data/orders");
    let own = back_up(cluster, "copy/data");
    let without_source = format!("volume restore copy/data --snapshot {snapshot}");
    assert_fails(admin(cluster, &without_source), "--from");
    let replaced = parse(admin(cluster, &format!("{without_source} --from live/data -o json")));
    assert_eq!(run(cluster, "copy/db", "cat /data/orders"), "teapot\n");
    let next = back_up(cluster, "copy/data");
    assert_eq!(
        (&next["volume"], &next["volume_uid"]),
        (&own["volume"], &own["volume_uid"])
    );

    let old_copy = replaced["transfer"]["id"].as_str().expect("an id");
    let _ = admin(cluster, &format!("volume adopt copy/data --copy {old_copy}")).ok();
    assert_eq!(run(cluster, "copy/db", "cat /data/orders"), "own\n");

    // Even a lock would change the time of a directory. The leader's first check of the snapshots takes one, and may still be due.
    let repository = cluster.dir().join("repository").display().to_string();
    let list = || {
        cluster
            .lab
            .exec("h2", &["find", &repository, "-printf", "%p %T@\\n"])
            .ok()
    };
    until("a clone leaves the repository unchanged", || {
        let before = list();
        let _ = admin(cluster, "volume restore copy/data --from live/data --snapshot latest").ok();
        (list() == before).then_some(()).ok_or(before)
    });

    let _ = admin(cluster, "volume restore copy/data --from live/data").ok();
    assert_eq!(run(cluster, "copy/db", "cat /data/orders"), "kettle\n");
    run(cluster, "copy/db", IS_CONSISTENT);
}

/// No clone can finish while the source's agent is gone.
fn interrupt_clones(cluster: &Cluster) {
    let clone = "volume restore staging/data.1 --from live/data --detach";
    run(cluster, "staging/db.1", "echo own > /data/orders; touch /not-replaced");
    cluster.process("agent", "h2").kill();
    let _ = admin(cluster, clone).ok();
    let _ = admin(cluster, "volume move staging/data.1 --cancel").ok();
    assert_eq!(run(cluster, "staging/db.1", "cat /data/orders /not-replaced"), "own\n");

    let _ = admin(cluster, clone).ok();
    cluster.process("agent", "h3").kill();
    cluster.process("server", "h1").kill();
    cluster.start_server("h1");
    cluster.start_agent("h3");
    cluster.start_agent("h2");
    run(cluster, "staging/db.1", "grep kettle /data/orders");
    run(cluster, "staging/db.1", IS_CONSISTENT);
}
