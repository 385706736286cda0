//! Commands say which service will start on an empty volume, and where its data is.

use gantry_tests::{Cluster, ClusterSpec, until};

fn manifest(project: &str, key: &str, rule: &str) -> String {
    format!(
        "name: {project}\nservices:\n  db:\n    image: busybox:v1\n    command: [sleep, '1000']\n    stop_grace_period: 0s\n    \
         volumes: ['{key}:/data']\n    x-gantry: {{placement: {{volumes: {rule}}}}}\nvolumes: {{{key}: {{}}}}\n"
    )
}

fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

#[test]
fn renames_deletions_and_drains_say_what_happens_to_the_data() {
    let cluster = Cluster::start(ClusterSpec {
        servers: 1,
        agents: 2,
        lease_s: 60,
    });
    cluster.import_busybox(&["busybox:v1"]);
    let run = |text: &str, line: &str| {
        let file = cluster.manifest("compose.yaml", text);
        let words: Vec<&str> = line.split(' ').chain(["-f", &file]).collect();
        let output = cluster.gantry(&words);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.err + &output.out
    };
    assert!(!run(&manifest("store", "data", "stay"), "up -d").contains("warning"));

    let renamed = manifest("store", "pgdata", "stay");
    let warning = "starts on the empty volume store_pgdata; its previous data remains in volume store_data on node h";
    let change = "mount /data: volume data (store_data) -> volume pgdata (store_pgdata)";
    assert_has(&run(&renamed, "plan"), &[warning, change]);
    assert_has(&run(&renamed, "up -d"), &[warning]);
    assert_has(&cluster.gantry(&["events"]).ok(), &[warning]);
    until("the old volume is listed as unused", || {
        let listed = cluster.gantry(&["volume", "ls"]).ok();
        let old = listed.lines().find(|line| line.starts_with("store_data "));
        let is_unused = old.is_some_and(|line| line.contains("retained") && !line.contains("db.1"));
        is_unused.then_some(()).ok_or(listed)
    });
    assert!(!run(&renamed, "up -d").contains("warning"));

    run(&renamed, "down");
    let shop = manifest("shop", "pgdata", "prefer");
    let plan = run(&shop, "plan");
    let option = plan.split('`').find(|part| part.starts_with("-p ")).expect("a remedy");
    let continued = run(&shop, &format!("plan {option}"));
    assert!(
        continued.contains("store/db") && !continued.contains("empty volume"),
        "{continued}"
    );
    assert_has(
        &run(&shop, "up -d"),
        &["project store, which has no services, has volume store_pgdata"],
    );

    let node = cluster.host_of(&cluster.until_ready("db", 1)[0]);
    let empty = "shop/db will start on an empty volume";
    assert_has(&cluster.gantry(&["plan", "--without", &node]).ok(), &[empty]);
    assert_has(&cluster.gantry(&["node", "drain", &node, "--wait"]).err, &[empty]);
    let _ = cluster.gantry(&["node", "activate", &node]).ok();
    let other = if node == "h2" { "h3" } else { "h2" };
    until("a drain would return to the first copy", || {
        let plan = cluster.gantry(&["plan", "--without", other]).ok();
        let is_older = plan.contains("shop/db will start on an older copy");
        is_older.then_some(()).ok_or(plan)
    });

    let deleted = run(&shop, "down -v");
    assert!(
        deleted.starts_with("deleting volumes: shop_pgdata\n`gantry volume undelete NAME`"),
        "{deleted}"
    );
}
