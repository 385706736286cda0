//! Volumes move to another node with their replicas, and no acknowledged write is lost.

mod backups;
mod contents;
mod full_disks;
mod postgres;
mod recovery;
mod standby;

use std::cell::{Cell, RefCell};
use std::fs;
use std::path::PathBuf;

use gantry_tests::{Cluster, ClusterSpec, Lab, until};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 20,
};

/// `db` also has an anonymous volume. Both services start on `h2`, because the other nodes are paused.
const MANIFEST: &str = r#"
name: shop
x-base: &base
  image: busybox:v1
  command: [sleep, "100000"]
  stop_grace_period: 0s
  deploy: { update_config: { monitor: 0s } }
services:
  db: { <<: *base, volumes: ["data:/data", /private] }
  reader: { <<: *base, volumes: ["data:/data:ro"] }
volumes: { data: {} }
"#;

const FILL: &str = "cd /data; dd if=/dev/urandom of=large bs=1M count=6; ln large link; ln -s /etc/passwd symlink; \
                    chown 1000:1001 large .; chmod 2750 .; echo kept > /private/file";
const DESCRIBE: &str = "cd /data; stat -c '%n %u %g %a' . large symlink; stat -c %h link; md5sum large /private/file";

/// A cluster with a filled volume on `h2`, and a client that writes to it.
struct Shop {
    cluster: Cluster,
    description: String,
    sent: Cell<u32>,
    acknowledged: RefCell<Vec<u32>>,
}

impl Shop {
    fn start(cluster: Cluster) -> Self {
        cluster.import_replicated_busybox();
        let set_others = |availability: &str| {
            for host in &cluster.agents()[1..] {
                let _ = cluster
                    .gantry(&["node", "update", host, "--availability", availability])
                    .ok();
            }
        };
        set_others("pause");
        let path = cluster.manifest("shop.yaml", MANIFEST);
        let _ = cluster.gantry(&["apply", "-f", &path, "--wait"]).ok();
        set_others("active");
        let run = |script| cluster.gantry(&["exec", "db.1", "--", "sh", "-ec", script]).ok();
        run(FILL);
        let shop = Self {
            description: run(DESCRIBE),
            cluster,
            sent: Cell::new(0),
            acknowledged: RefCell::default(),
        };
        assert!(shop.write());
        shop
    }

    /// Appends a row, and returns whether that was acknowledged.
    fn write(&self) -> bool {
        let row = self.sent.get() + 1;
        self.sent.set(row);
        let script = format!("echo {row} >> /data/rows && echo done");
        let is_done = self.cluster.gantry(&["exec", "db.1", "--", "sh", "-c", &script]).out == "done\n";
        self.acknowledged.borrow_mut().extend(is_done.then_some(row));
        is_done
    }

    /// Starts a move that takes about three seconds, and waits until the target is copying.
    fn start_move(&self, target: &str) -> PathBuf {
        let command = ["volume", "move", "shop_data", target, "--detach", "--rate", "2m"];
        let _ = self.cluster.gantry(&command).ok();
        until("the target is copying", || {
            let moves = fs::read_dir(volumes_dir(&self.cluster, target).join(".moves"));
            let mut moves = moves
                .map_err(|error| error.to_string())?
                .flatten()
                .map(|entry| entry.path());
            let copying = moves.find(|dir| dir.join("volumes/shop_data/_data").exists());
            copying.ok_or_else(|| "no copy".to_string())
        })
    }

    /// Waits until the host has retired its copy, and returns the name of that.
    fn old_copy(&self, host: &str) -> String {
        until("the source has retired its copy", || {
            let names = self.cluster.gantry_on(host, &["volume", "ls", "--deleted", "-q"]).ok();
            let mut copies = names.lines().filter(|name| name.ends_with("shop_data"));
            let old = copies.find(|name| name.starts_with("moved."));
            old.map(String::from).ok_or(names.clone())
        })
    }

    /// Writes until both services run on `host`, then checks all data.
    fn until_on(&self, host: &str) {
        let cluster = &self.cluster;
        until(&format!("the replicas run on {host}"), || {
            let is_written = self.write();
            let replicas = [cluster.replicas("db")?, cluster.replicas("reader")?].concat();
            let ready = replicas.iter().filter(|replica| replica["observed"]["ready"] == true);
            match ready.filter(|replica| cluster.host_of(replica) == host).count() {
                2 if is_written => Ok(()),
                _ => Err(format!("{replicas:?}\n{}", cluster.gantry(&["events"]).out)),
            }
        });
        let read = |replica: &str, script: &str| {
            until("the replica responds", || {
                let output = cluster.gantry(&["exec", replica, "--", "sh", "-c", script]);
                if output.code == 0 {
                    Ok(output.out)
                } else {
                    Err(output.err)
                }
            })
        };
        assert_eq!(read("db.1", DESCRIBE), self.description);
        let rows = read("reader.1", "cat /data/rows");
        for row in self.acknowledged.borrow().iter() {
            assert!(rows.lines().any(|line| line == row.to_string()), "row {row} is lost");
        }
        let events = cluster.gantry(&["events"]).ok();
        assert!(!events.contains("without the previous data"), "{events}");
    }
}

/// Returns the host's directory of volumes, as seen through its mounts.
fn volumes_dir(cluster: &Cluster, host: &str) -> PathBuf {
    let init = fs::read_to_string(cluster.lab.dir(host).join("pid")).expect("the host is up");
    format!("/proc/{}/root/var/lib/gantry/agent/volumes", init.trim()).into()
}

/// Mounts a file system for the volumes of a host whose agent has not started. `source` has the arguments of `mount`.
fn mount_volumes(lab: &Lab, host: &str, source: &str) {
    let script = format!("cd /var/lib/gantry; mkdir -m 700 agent; mkdir agent/volumes; mount {source} agent/volumes");
    let _ = lab.exec(host, &["sh", "-ec", &script]).ok();
}

/// Calls `DescribeMove` on `h2` with the certificate of the agent on `host`, and returns the response with its headers.
fn describe_as(cluster: &Cluster, host: &str, id: &str) -> String {
    let digit = |character: char| {
        "0123456789abcdefghjkmnpqrstvwxyz"
            .find(character)
            .expect("a digit of an id") as u64
    };
    let id = id.chars().fold(0, |value, character| value << 5 | digit(character));
    // An uncompressed message of 9 bytes, with field 1 as a fixed64.
    let body = cluster.dir().join("request");
    fs::write(&body, [&[0, 0, 0, 0, 9, 9][..], &id.to_le_bytes()].concat()).expect("the request can be written");
    let script = format!(
        "curl -sSki --http2 -m 30 --cert /var/lib/gantry/agent/identity/identity.pem -H 'content-type: application/grpc' \
         --data-binary @{} https://{}:7601/gantry.internal.v1.NodeAgent/DescribeMove | tr -cd '[:print:]\\n'",
        body.display(),
        Lab::address("h2")
    );
    cluster.lab.exec(host, &["sh", "-c", &script]).ok()
}

/// Each replica has an anonymous volume, as from an image's `VOLUME`, and takes a while to become ready.
const SLOW_STARTERS: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: [sh, -c, "date >> /cache/starts; sleep 3; touch /ready; exec sleep 100000"]
    healthcheck: { test: [CMD, test, -e, /ready], interval: 500ms, start_period: 1m, start_interval: 500ms }
    volumes: [/cache]
    stop_grace_period: 0s
    deploy: { replicas: 2, update_config: { monitor: 0s } }
"#;

#[test]
fn a_drain_moves_the_replicas_of_a_service_one_at_a_time() {
    let cluster = Cluster::start(SHAPE);
    cluster.import_replicated_busybox();
    let _ = cluster.gantry(&["node", "pause", "h3"]).ok();
    let path = cluster.manifest("shop.yaml", SLOW_STARTERS);
    let _ = cluster.gantry(&["apply", "-f", &path, "--wait"]).ok();
    let _ = cluster.gantry(&["node", "activate", "h3"]).ok();
    let _ = cluster.gantry(&["node", "drain", "h2"]).ok();
    for moved in 1..=2 {
        until(&format!("{moved} replicas are ready on h3"), || {
            let replicas = cluster.replicas("web")?;
            let ready = replicas.iter().filter(|replica| replica["observed"]["ready"] == true);
            let hosts: Vec<String> = ready.map(|replica| cluster.host_of(replica)).collect();
            assert!(!hosts.is_empty(), "no replica is ready: {replicas:?}");
            let on_target = hosts.iter().filter(|host| *host == "h3").count();
            (on_target >= moved).then_some(()).ok_or(format!("{hosts:?}"))
        });
    }
}

#[test]
fn a_shared_volume_moves_under_writes_and_returns_with_a_drain() {
    let shop = Shop::start(Cluster::start(SHAPE));
    let cluster = &shop.cluster;
    shop.start_move("h3");
    shop.until_on("h3");
    // The target has the checkpoint that the source raised when the users had stopped.
    let copies = cluster.json(&["node", "inspect", "h3"]).expect("a node").to_string();
    assert!(copies.contains("\"checkpoint\":1"), "{copies}");
    let old = shop.old_copy("h2");
    let mount = format!("{old}:/data");
    let refused = cluster.gantry_on("h2", &["run", "--rm", "-v", &mount, "busybox:v1", "true"]);
    assert!(refused.code != 0 && refused.err.contains("old copy"), "{refused:?}");

    let _ = cluster.gantry(&["node", "drain", "h3", "--timeout", "50s"]).ok();
    shop.until_on("h2");
}

#[test]
fn a_move_survives_kills_of_source_target_and_leader() {
    let shop = Shop::start(Cluster::start(SHAPE));
    let cluster = &shop.cluster;
    shop.start_move("h3");
    for host in ["h2", "h3"] {
        cluster.process("agent", host).kill();
        cluster.start_agent(host);
    }
    cluster.process("server", "h1").kill();
    cluster.start_server("h1");
    shop.until_on("h3");
}

#[test]
fn only_the_target_may_read_and_a_cancelled_move_leaves_nothing() {
    let shop = Shop::start(Cluster::start(ClusterSpec { agents: 3, ..SHAPE }));
    let cluster = &shop.cluster;
    let staging = shop.start_move("h3");
    // The move cannot finish without its target.
    cluster.process("agent", "h3").kill();
    let id = staging.file_name().expect("a move id").to_string_lossy();
    let allowed = describe_as(cluster, "h3", &id);
    let refused = describe_as(cluster, "h4", &id);
    assert!(allowed.contains("shop_data"), "{allowed}");
    assert!(
        refused.contains("grpc-status: 7") && !refused.contains("shop_data"),
        "{refused}"
    );

    let _ = cluster.gantry(&["volume", "move", "shop_data", "--cancel"]).ok();
    cluster.start_agent("h3");
    until("the target has removed its copy", || match staging.exists() {
        true => Err(staging.display().to_string()),
        false => Ok(()),
    });
    shop.until_on("h2");
}

#[test]
fn an_impossible_move_fails_before_anything_stops() {
    let lab = Lab::up(3);
    mount_volumes(&lab, "h3", "-t tmpfs -o size=4m small");
    let shop = Shop::start(Cluster::start_on(lab, SHAPE));
    let cluster = &shop.cluster;
    let running = cluster.containers("h2");
    let fails_with = |reason: &str| {
        until(reason, || {
            match cluster.gantry(&["volume", "move", "shop_data", "h3"]) {
                output if output.code == 0 => panic!("the volume has moved: {output:?}"),
                output if output.err.contains(reason) => Ok(()),
                output => Err(output.err),
            }
        });
    };
    fails_with("not enough disk space");
    until("the name is free on the target", || {
        let created = cluster.gantry_on("h3", &["volume", "create", "shop_data"]);
        (created.code == 0).then_some(()).ok_or(created.err)
    });
    fails_with("already has");
    assert_eq!(cluster.containers("h2"), running);
    shop.until_on("h2");
}
