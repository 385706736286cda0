//! A Compose volume with a storage class is a claim, with the trash and the backups of any other volume.

use gantry_tests::until;

use super::driver::PUBLISH;
use super::site::{ONE_NODE, Site, TWO_NODES, other};

const MANIFEST: &str = r#"
name: shop
services:
  db:
    image: busybox:1
    command: [sh, -c, "trap exit TERM; sleep 3600 & wait"]
    volumes: ["data:/data"]
    deploy: { replicas: 1, update_config: { monitor: 0s } }
volumes:
  data:
    x-gantry: { class: loop, size: 64m }
"#;

/// Returns the path of the manifest.
fn apply(site: &Site, manifest: &str) -> String {
    let path = site.cluster.manifest("shop.yaml", manifest);
    site.gantry(&format!("apply -f {path} --wait --timeout 60s"));
    path
}

/// Runs a script in a replica as soon as there is one, and returns its trimmed output.
fn run(site: &Site, replica: &str, script: &str) -> String {
    until("the replica runs the script", || {
        let output = site.cluster.gantry(&["exec", replica, "--", "sh", "-ec", script]);
        if output.code == 0 {
            Ok(output.out.trim().to_string())
        } else {
            Err(output.err)
        }
    })
}

#[test]
fn a_volume_is_protected_and_returns_from_the_trash() {
    let Some(site) = Site::start(ONE_NODE) else { return };
    let path = apply(&site, MANIFEST);
    run(
        &site,
        "db.1",
        "grep '^/dev/loop.* /data ' /proc/mounts; echo kept >/data/file",
    );
    assert_eq!(
        site.kubectl("get pvc data -n shop -o jsonpath={.status.phase}"),
        "Bound"
    );
    site.until_prints("volume ls", &["shop/db"]);
    site.until_prints("volume ls -o json", &["created_at"]);
    let refused = site.cluster.run_line("volume rm shop_PVC.data");
    assert!(refused.code != 0 && refused.err.contains("is in use by"), "{refused:?}");

    site.gantry(&format!("compose -f {path} down -v"));
    site.until_released();
    site.until_prints("volume ls --deleted", &["shop_PVC.data"]);
    site.gantry("volume undelete shop_PVC.data");
    apply(&site, MANIFEST);
    assert_eq!(run(&site, "db.1", "cat /data/file"), "kept");

    site.gantry(&format!("compose -f {path} down"));
    site.until_released();
    site.gantry("volume rm --now shop_PVC.data");
    site.finish();
}

#[test]
fn each_slot_keeps_its_volume_through_scaling_an_update_and_a_drain() {
    let Some(site) = Site::start(TWO_NODES) else { return };
    let single = MANIFEST.replace("64m", "64m, per_slot: true");
    let double = single.replace("replicas: 1", "replicas: 2");
    apply(&site, &double);
    for replica in ["db.1", "db.2"] {
        run(&site, replica, &format!("echo {replica} >/data/file"));
    }
    apply(&site, &single);
    site.driver.until_count("attachments", 1);
    let path = apply(&site, &double.replace("3600", "7200"));
    let home = site.cluster.host_of(&site.cluster.until_ready("db", 2)[0]);
    site.gantry(&format!("node drain {home} --timeout 60s"));
    site.until_unmounted(&home);
    for replica in ["db.1", "db.2"] {
        assert_eq!(run(&site, replica, "cat /data/file"), replica);
    }
    site.gantry(&format!("compose -f {path} down"));
    site.until_released();
    assert_eq!(site.driver.count("volumes"), 2);
}

#[test]
fn a_backup_is_restored_after_the_volume_has_changed_its_node() {
    let Some(site) = Site::start(TWO_NODES) else { return };
    let secret = site.cluster.manifest("backup.env", "RESTIC_PASSWORD=sesame\n");
    site.gantry(&format!("secret create shop/backup {secret}"));
    let policy = format!(
        "64m, backup: {{ to: {}/repository, secret: backup }}",
        site.cluster.dir().display()
    );
    let manifest = MANIFEST.replace("64m", &policy) + "secrets: { backup: { external: true } }\n";
    let path = apply(&site, &manifest);
    run(&site, "db.1", "echo kept >/data/file");
    site.gantry("volume backup shop_PVC.data");

    let home = site.cluster.host_of(&site.cluster.until_ready("db", 1)[0]);
    site.gantry(&format!("node drain {home} --timeout 60s"));
    site.driver.until_call(PUBLISH, other(&home), "OK");
    run(&site, "db.1", "echo later >/data/file; touch /data/added");
    site.gantry("volume restore shop_PVC.data");
    assert_eq!(run(&site, "db.1", "test ! -e /data/added; cat /data/file"), "kept");
    run(&site, "db.1", "grep '^/dev/loop.* /data ' /proc/mounts");
    site.gantry(&format!("compose -f {path} down"));
    site.until_released();
    site.gantry("volume backup shop_PVC.data");
    site.until_released();
}

/// The steps of "Move local data to a storage class" in `docs/reference/volumes.md`.
#[test]
fn a_one_off_command_copies_a_local_volume_to_a_class() {
    const COPY: &str = "services:
  copy:
    image: busybox:1
    command: [cp, -a, /from/., /to/]
    volumes: ['local:/from:ro', 'data:/to']
    profiles: [copy]";
    let Some(site) = Site::start(TWO_NODES) else { return };
    let both = format!("{MANIFEST}  local: {{}}\n");
    let path = apply(&site, &both.replace("data:/data", "local:/data"));
    run(&site, "db.1", "echo kept >/data/file");
    site.gantry(&format!("compose -f {path} down"));
    let moved = both.replace("services:", COPY);
    let path = site.cluster.manifest("shop.yaml", &moved);
    site.gantry(&format!("compose -f {path} run --rm copy"));
    apply(&site, &moved);
    assert_eq!(
        run(
            &site,
            "db.1",
            "grep -q '^/dev/loop.* /data ' /proc/mounts; cat /data/file"
        ),
        "kept"
    );
    site.gantry(&format!("compose -f {path} down"));
    site.until_released();
}
