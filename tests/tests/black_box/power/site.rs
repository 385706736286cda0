//! The cluster of the campaign, with a database and a web service, and what must hold again after each power cut.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use gantry_tests::{Cluster, ClusterSpec, FileSystem, Lab, binary, busybox_rootfs, postgres_rootfs, until};

pub const VOLUME: &str = "bank_data";
pub const WEB_REPLICAS: usize = 2;

/// The API client alone makes the servers take a snapshot every few seconds.
const SNAPSHOT_ENTRIES: u32 = 25;

const BANK: &str = r#"
name: bank
services:
  db:
    image: postgres:v1
    user: web
    command: [/start-postgres]
    ports: ["5432:5432"]
    volumes: ["data:/data"]
    stop_signal: SIGINT
    deploy: { update_config: { monitor: 0s } }
volumes:
  data:
    x-gantry: { backup: { to: REPOSITORY, secret: backup, keep: 1000 } }
secrets:
  backup: { external: true }
"#;

/// A replica serves only if the files of its image are intact.
const SHOP: &str = r#"
name: shop
services:
  web:
    image: web:IMAGE
    command: [sh, -ec, "sha256sum -c /payload.sum; echo $$(cat /image) VERSION >/www/index.html; exec httpd -f -h /www"]
    ports: ["8080:80"]
    stop_grace_period: 0s
    deploy: { replicas: 2, update_config: { monitor: 0s, order: start-first } }
"#;

/// What the web service runs, and responds with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release {
    pub image: usize,
    pub version: usize,
}

impl Release {
    pub const FIRST: Self = Self { image: 0, version: 0 };

    fn page(self) -> String {
        format!("{} {}", self.image, self.version)
    }
}

pub struct Site {
    pub cluster: Cluster,
    /// The host of the clients, which keeps its power.
    pub client: String,
}

impl Site {
    pub fn start(servers: usize, file_system: FileSystem, postgres: &Path) -> Self {
        let shape = ClusterSpec {
            servers,
            agents: 2,
            lease_s: 20,
        };
        let hosts = shape.servers + shape.agents + 1;
        let lab = Lab::up_with_disks(hosts, file_system);
        let launcher = lab.dir("h1").join("launch");
        let script = format!(
            "#!/bin/sh\nGANTRY_SNAPSHOT_ENTRIES={SNAPSHOT_ENTRIES} exec {} \"$@\"\n",
            binary()
        );
        fs::write(&launcher, script).expect("the launcher can be written");
        fs::set_permissions(&launcher, PermissionsExt::from_mode(0o755)).expect("the launcher can be made executable");
        let site = Self {
            cluster: Cluster::launch(lab, shape, &[], launcher.display().to_string()),
            client: format!("h{hosts}"),
        };
        site.deploy(postgres);
        site
    }

    fn deploy(&self, postgres: &Path) {
        let cluster = &self.cluster;
        let _ = busybox_rootfs(cluster.dir());
        let database = postgres_rootfs(&cluster.dir().join("postgres"), postgres);
        let secret = cluster.manifest("backup.env", "RESTIC_PASSWORD=secret\n");
        let repository = cluster.dir().join("repository");
        let bank = cluster.manifest("bank.yaml", &BANK.replace("REPOSITORY", &repository.to_string_lossy()));
        for line in [
            format!("image import {} postgres:v1", database.display()),
            format!("secret create bank/backup {secret}"),
            format!("apply -f {bank}"),
            self.import_command(Release::FIRST, &cluster.agents()[0]),
            self.apply_command(Release::FIRST) + " --wait",
            format!("apply -f {bank} --wait"),
        ] {
            let _ = cluster.run_line(&line).ok();
        }
    }

    /// Creates the files of a release's image, and returns the command that stores them on a node. The other node has to pull them.
    pub fn import_command(&self, release: Release, node: &str) -> String {
        let root = self.cluster.dir().join("root");
        let script = "cd $0; echo $1 >image; head -c 2M /dev/urandom >payload; sha256sum payload >payload.sum";
        let image = release.image.to_string();
        let command = ["sh", "-ec", script, &root.to_string_lossy(), &image];
        let _ = self.cluster.lab.exec(&self.client, &command).ok();
        format!("image import {} web:{image} --node {node}", root.display())
    }

    /// Writes the manifest of a release, and returns the command that applies it.
    pub fn apply_command(&self, release: Release) -> String {
        let manifest = SHOP
            .replace("IMAGE", &release.image.to_string())
            .replace("VERSION", &release.version.to_string());
        format!("apply -f {}", self.cluster.manifest("shop.yaml", &manifest))
    }

    /// Waits until no move is in progress, and returns the node of the database's volume.
    pub fn until_volume_is_bound(&self) -> String {
        until("the volume is bound", || {
            let volumes = self.cluster.json(&["volume", "ls", "-n", "bank"])?;
            let mut listed = volumes.as_array().into_iter().flatten();
            let bound = listed.find(|volume| volume["name"] == VOLUME && volume["status"] == "bound");
            let node = bound.and_then(|volume| volume["node"].as_str());
            node.map(String::from).ok_or_else(|| volumes.to_string())
        })
    }

    /// Waits until every request through every node gets the page of the same candidate, and returns that release.
    pub fn until_web_serves(&self, candidates: &[Release]) -> Release {
        let nodes = self.cluster.agents();
        let urls: Vec<String> = nodes
            .iter()
            .map(|node| format!("http://{}:8080/?[1-8]", Lab::address(node)))
            .collect();
        let mut command = vec!["curl", "-fsS", "--fail-early", "--noproxy", "*", "-m", "2"];
        command.extend(urls.iter().map(String::as_str));
        until(&format!("the web service serves one of {candidates:?}"), || {
            let output = self.cluster.lab.exec(&self.client, &command);
            let is_served = |release: &&Release| output.out.lines().eq(vec![release.page(); 8 * nodes.len()]);
            let served = candidates.iter().find(is_served);
            served.copied().ok_or_else(|| format!("{output:?}"))
        })
    }

    /// Waits until `doctor` finds no error.
    pub fn until_doctor_passes(&self) {
        until("`doctor` finds no error", || {
            let output = self.cluster.gantry_on(&self.client, &["doctor"]);
            (output.code == 0).then_some(()).ok_or(output.out + &output.err)
        });
    }

    /// Returns the IDs of the volume's snapshots.
    pub fn snapshots(&self) -> Vec<String> {
        let listed = until("the snapshots are listed", || {
            self.cluster.json(&["volume", "snapshots", VOLUME])
        });
        let snapshots = listed.as_array().into_iter().flatten();
        snapshots
            .filter_map(|snapshot| snapshot["id"].as_str().map(String::from))
            .collect()
    }
}

/// Prints the cluster's own view if the test fails, since a run is expensive to repeat.
impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.cluster.print_state();
        }
    }
}
