//! Flips, truncates, deletes and rolls back each class of the agent's files. `docs/design/agent-files.md` has the outcomes.
//!
//! The agent is killed for each damage, and its containers keep running. Afterwards the node must have the expected outcome, and then,
//! after the remedy if it needs one, do everything that uses the files.

use std::cell::Cell;
use std::fs::{self, Metadata};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use gantry_tests::{Cluster, ClusterSpec, CommandOutput, Damage, FileSystem, until};

use Outcome::{Refused, RefusedOnUse, Repaired, Reported};

const SHAPE: ClusterSpec = ClusterSpec {
    servers: 1,
    agents: 2,
    lease_s: 60,
};
const NODE: &str = "h2";

const MANIFEST: &str = r#"
name: shop
services:
  web:
    image: busybox:v1
    command: [sh, -c, "mkdir -p /www && echo served >/www/index.html && echo started && exec httpd -f -p 80 -h /www"]
    stop_grace_period: 0s
    ports: ["8080:80"]
    deploy:
      placement: { constraints: [node.hostname == h2] }
      restart_policy: { condition: on-failure, delay: 10ms, window: 1ms }
"#;

/// What becomes of a damaged file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// Everything works without an operator.
    Repaired,
    /// The agent exits with the name of the file and a remedy.
    Refused,
    /// The node has a condition with the name of the file and a remedy.
    Reported,
    /// The command with these arguments fails with the name of the file and a remedy.
    RefusedOnUse(&'static str),
}

/// A class of files.
struct Class {
    /// A shell pattern below the agent's directory, of which the first match is damaged. The variables are those of [`Node::find`].
    pattern: &'static str,
    /// After a flipped bit or a truncation.
    damaged: Outcome,
    deleted: Outcome,
}

const fn class(pattern: &'static str, damaged: Outcome, deleted: Outcome) -> Class {
    Class {
        pattern,
        damaged,
        deleted,
    }
}

const fn repaired(pattern: &'static str) -> Class {
    class(pattern, Repaired, Repaired)
}

const EXEC: Outcome = RefusedOnUse("exec box true");
const DIFF: Outcome = RefusedOnUse("diff box");
const MOUNT: Outcome = RefusedOnUse("run --rm -v memory:/data busybox:v1 true");

const IDENTITY: [Class; 8] = [
    class("CLUSTER_VERSIONS", Refused, Refused),
    class("identity/identity.pem", Refused, Refused),
    repaired("identity/instance.json"),
    repaired("identity/token-id.json"),
    repaired("servers.json"),
    repaired("set.json"),
    repaired("LOCK"),
    repaired(".write-probe"),
];

const REPLICAS: [Class; 8] = [
    repaired("replicas/$web/record.json"),
    repaired("replicas/$web/boot.json"),
    repaired("replicas/$web/attempt"),
    repaired("replicas/$web/bundle/container.json"),
    repaired("replicas/$web/bundle/state.json"),
    repaired("replicas/$web/bundle/files/*"),
    repaired("replicas/$web/log/container.log"),
    repaired("shim/shim-*"),
];

const STANDALONE: [Class; 8] = [
    class("containers/$box/record.json", Reported, Reported),
    repaired("containers/$box/starting.json"),
    class("containers/$box/bundle/process.json", EXEC, EXEC),
    class("containers/$box/bundle/root.json", DIFF, DIFF),
    repaired("containers/$done/bundle/exit.json"),
    class("networks/*", Reported, Reported),
    class("volumes/labelled/labels.json", Reported, Reported),
    class("volumes/memory/device.json", Reported, MOUNT),
];

const IMAGES: [Class; 8] = [
    repaired("images/tags.json"),
    repaired("images/blobs/sha256/$config"),
    repaired("images/records/*.json"),
    repaired("images/roots/registry.json"),
    class("images/layers/*/etc/passwd", Reported, Reported),
    repaired("kept.json"),
    repaired("names.json"),
    repaired("build/records/*.json"),
];

/// A node with a file of every class.
struct Node {
    cluster: Cluster,
    /// The number of times that its files were changed.
    changes: Cell<u32>,
}

impl Node {
    fn start() -> Self {
        let cluster = Cluster::start_on_disks(SHAPE, FileSystem::Ext4);
        cluster.import_replicated_busybox();
        let _ = cluster
            .gantry(&["apply", "-f", &cluster.manifest("compose.yaml", MANIFEST)])
            .ok();
        let _ = cluster
            .lab
            .write(NODE, "app/Dockerfile", "FROM busybox:v1\nRUN touch /built\n");
        let node = Self {
            cluster,
            changes: Cell::new(0),
        };
        for command in [
            "volume create --label owner=ada labelled",
            "volume create --opt type=tmpfs --opt device=tmpfs memory",
            "run -d --name box --restart always busybox:v1 sleep 100000",
            "run --name done busybox:v1 true",
            "build -t built:v1 /srv/app",
        ] {
            let _ = node.run(command).ok();
        }
        let _ = node.web();
        // The agent syncs the unpacked layers at its start, and every five minutes.
        node.restart_agent(|| {});
        until("the local network is created", || {
            node.call_docker_api(
                "networks/create",
                &["-H", "Content-Type: application/json", "-d", r#"{"Name": "local"}"#],
            )
        });
        until("the layers are synced", || {
            match node.find("images/records/*.unsynced") {
                Some(marker) => Err(marker.display().to_string()),
                None => Ok(()),
            }
        });
        node.until_working();
        node
    }

    fn run(&self, command: &str) -> CommandOutput {
        self.cluster.gantry_on(NODE, &command.split(' ').collect::<Vec<_>>())
    }

    /// Runs a command, and requires its success and a text in its output.
    fn check(&self, command: &str, expected: &str) -> Result<(), String> {
        let output = self.run(command);
        let has_passed = output.code == 0 && output.out.contains(expected);
        has_passed.then_some(()).ok_or_else(|| format!("{command}: {output:?}"))
    }

    fn call_docker_api(&self, path: &str, options: &[&str]) -> Result<(), String> {
        let url = format!("http://localhost/{path}");
        let curl = [
            "curl",
            "-sSf",
            "-m",
            "10",
            "--unix-socket",
            "/run/gantry/docker.sock",
            &url,
        ];
        let output = self.cluster.lab.exec(NODE, &[&curl[..], options].concat());
        (output.code == 0).then_some(()).ok_or(output.err)
    }

    fn dir(&self) -> PathBuf {
        self.cluster.lab.dir(NODE).join("data/agent")
    }

    fn web(&self) -> String {
        let replicas = self.cluster.until_ready("web", 1);
        replicas[0]["id"].as_str().expect("an ID").to_string()
    }

    /// Returns the first match of a pattern, relative to the agent's directory.
    fn find(&self, pattern: &str) -> Option<PathBuf> {
        let script = format!(
            r#"cd /var/lib/gantry/agent
            named() {{ basename "$(dirname "$(grep -l "\"name\":\"$1\"" containers/*/record.json)")"; }}
            web={}; box=$(named box); done=$(named done)
            config=$(cd images/blobs/sha256; grep -l diff_ids * | xargs grep -L /built)
            ls -d {pattern}"#,
            self.web()
        );
        let found = self.cluster.lab.exec(NODE, &["sh", "-c", &script]).out;
        found.lines().next().map(PathBuf::from)
    }

    fn restart_agent(&self, while_down: impl FnOnce()) {
        self.cluster.process("agent", NODE).kill();
        while_down();
        self.cluster.start_agent_with(NODE, &["--docker-socket"]);
    }

    /// Waits until the node has no condition, and everything that it has stored is there and works.
    fn until_working(&self) {
        until("the node works", || {
            self.check("exec box true", "")?;
            self.check("diff box", "")?;
            self.check("container ls -a", "done")?;
            self.call_docker_api("networks/local", &[])?;
            self.check("volume inspect labelled", "ada")?;
            self.check("run --rm -v memory:/data busybox:v1 grep /data /proc/mounts", "tmpfs")?;
            self.check("exec shop/web.1 cat /etc/passwd", "root:")?;
            self.check("logs shop/web.1", "")?;
            let served = self.cluster.fetch(NODE, 8080)?;
            let nodes = self.run("node ls").out;
            let is_well = served == "served" && !nodes.contains("failing");
            is_well.then_some(()).ok_or(served + &nodes)
        });
    }

    /// Rewrites most of the files, and shows that the agent supervises its containers and reports them.
    fn change_files(&self) {
        let count = self.changes.replace(self.changes.get() + 1);
        let web = self.web();
        let old = until("the replica has a container", || {
            self.cluster.containers(NODE).remove(&web).ok_or_else(|| web.clone())
        });
        let _ = self.cluster.lab.exec(NODE, &["kill", "-KILL", &old.to_string()]).ok();
        let _ = self.run("restart -t 0 box").ok();
        let _ = self.run(&format!("build -t built:v{count} /srv/app")).ok();
        until("the replica has restarted", || {
            let replicas = self.cluster.replicas("web")?;
            let observed = &replicas.first().ok_or("no replica")?["observed"];
            let pid = self.cluster.containers(NODE).remove(&web).filter(|pid| *pid != old);
            let is_reported = pid.is_some_and(|pid| observed["pid"] == pid) && observed["ready"] == true;
            is_reported.then_some(()).ok_or_else(|| observed.to_string())
        });
    }

    /// Damages a file, or rolls it back if `damage` is `None`, and checks the outcome.
    fn try_damage(&self, class: &Class, damage: Option<Damage>) {
        let name = until("the file exists", || {
            self.find(class.pattern).ok_or_else(|| class.pattern.to_string())
        });
        let path = self.dir().join(&name);
        let older = fs::read(&path).expect("the file is readable");
        let status = fs::metadata(&path).expect("the file exists");
        if damage.is_none() {
            self.change_files();
        }
        let log = self.cluster.lab.dir(NODE).join("agent.log");
        let mut intact = Vec::new();
        let mut log_start = 0;
        self.restart_agent(|| {
            intact = fs::read(&path).expect("the file is readable");
            log_start = fs::read(&log).expect("the agent has a log").len();
            // A new file, because a running program cannot be changed.
            replace(&path, &older, &status);
            damage.inspect(|damage| damage.apply(&path));
        });
        let outcome = match damage {
            None => Repaired,
            Some(Damage::Flip | Damage::Truncate) => class.damaged,
            Some(Damage::Delete) => class.deleted,
        };
        let note = if damage.is_none() && older == intact {
            " (unchanged)"
        } else {
            ""
        };
        println!("{} {damage:?}: {outcome:?}{note}", class.pattern);
        self.until_outcome(outcome, &name, || {
            let text = fs::read(&log).expect("the agent has a log");
            String::from_utf8_lossy(text.get(log_start..).unwrap_or(&text)).into_owned()
        });
        if outcome != Repaired {
            self.restart_agent(|| replace(&path, &intact, &status));
        }
        self.until_session();
        self.until_working();
        self.change_files();
    }

    fn until_session(&self) {
        until("the agent has a session", || {
            let output = self
                .cluster
                .lab
                .exec(NODE, &["curl", "-sSfk", "-m", "2", "https://127.0.0.1:7601/readyz"]);
            (output.code == 0).then_some(()).ok_or(output.err)
        });
    }

    fn until_outcome(&self, outcome: Outcome, name: &Path, new_log: impl Fn() -> String) {
        // The damage to a layer is reported for its directory.
        let depth = if name.starts_with("images/layers") {
            3
        } else {
            usize::MAX
        };
        let name = name.iter().take(depth).collect::<PathBuf>().display().to_string();
        until(&format!("{name} is {outcome:?}"), || {
            let (text, has_remedy) = match outcome {
                Repaired => return self.check("container ls -a", "box"),
                Refused if self.cluster.process("agent", NODE).is_alive() => return Err("the agent runs".to_string()),
                Refused => (new_log(), new_log().contains("\nhelp: ")),
                Reported => {
                    let explanation = self.cluster.json(&["explain", NODE])?;
                    let hint = explanation["hint"].as_str().unwrap_or_default();
                    (explanation["reasons"].to_string(), hint.starts_with("on h2, "))
                }
                RefusedOnUse(command) => {
                    let output = self.run(command);
                    let has_remedy = output.err.contains("restart the container") || output.err.contains("restore");
                    (output.err, output.code != 0 && has_remedy)
                }
            };
            (has_remedy && text.contains(&name)).then_some(()).ok_or(text)
        });
    }
}

/// Replaces or creates a file.
fn replace(path: &Path, content: &[u8], status: &Metadata) {
    let _ = fs::remove_file(path);
    fs::write(path, content).expect("the file can be written");
    fs::set_permissions(path, status.permissions()).expect("the mode can be set");
    // A file of a layer is damaged if it has another time.
    let restored = fs::File::open(path).and_then(|file| file.set_modified(status.modified()?));
    restored.expect("the time can be set");
}

/// Tries every damage. After a failure it goes on with the next class on a new node, so that one run shows all that fail.
fn damage_all(classes: &[Class]) {
    let mut remaining = classes.iter();
    let mut current = "";
    let mut failed = Vec::new();
    while remaining.len() > 0 {
        let count = remaining.len();
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let node = Node::start();
            for class in remaining.by_ref() {
                current = class.pattern;
                // The deletion is last, because not every file is written again.
                for damage in [None].into_iter().chain(Damage::ALL.map(Some)) {
                    node.try_damage(class, damage);
                }
            }
        }));
        assert!(remaining.len() < count, "the node did not start");
        failed.extend(outcome.err().map(|_| current));
    }
    assert!(failed.is_empty(), "unexpected outcomes for {failed:?}");
}

#[test]
fn a_sample_of_damage_is_repaired_or_refused() {
    let node = Node::start();
    node.try_damage(&IDENTITY[1], Some(Damage::Flip));
    node.try_damage(&REPLICAS[0], Some(Damage::Flip));
    node.try_damage(&STANDALONE[0], Some(Damage::Truncate));
    node.try_damage(&IMAGES[0], Some(Damage::Delete));
}

#[test]
fn all_damage_to_the_identity_is_repaired_or_refused() {
    damage_all(&IDENTITY);
}

#[test]
fn all_damage_to_replicas_is_repaired() {
    damage_all(&REPLICAS);
}

#[test]
fn all_damage_to_containers_and_volumes_is_repaired_or_refused() {
    damage_all(&STANDALONE);
}

#[test]
fn all_damage_to_images_is_repaired_or_refused() {
    damage_all(&IMAGES);
}
