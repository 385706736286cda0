//! The services of the soak test and their clients.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::path::Path;
use std::sync::Mutex;

use gantry_model::{DurationMs, Timestamp};
use gantry_tests::{Cluster, CommandOutput, Lab, Load, Stream, machine_ms, until};

use super::hosts::{CLIENT, WAIT_TIMEOUT, operate};
use super::images::Images;

const LOAD: &str = env!("CARGO_BIN_EXE_load");
/// The node that receives new images. The measured one has to fetch them.
const IMAGE_SOURCE: &str = "h5";
/// The number of recent versions of the web image that a rollout keeps.
const VERSIONS_KEPT: usize = 3;
/// The timeout of an insertion in [`WRITER`].
pub const INSERT_TIMEOUT: DurationMs = DurationMs::secs(2);
/// Enough requests to reach every replica that a node routes to.
const PROBE_REQUESTS: usize = 20;

/// `db` follows its data. `single` is exclusive by its lease alone.
const MANIFEST: &str = r#"
name: soak
services:
  db:
    image: postgres:v1
    user: web
    command: [/start-postgres]
    ports: ["5432:5432"]
    volumes: ["data:/data"]
    stop_signal: SIGINT
    stop_grace_period: 2s
    deploy: { update_config: { monitor: 1s } }
    x-gantry: { stateful: { exclusive: true } }
  single:
    image: web:v0
    command: [tail, -f, /dev/null]
    init: true
    stop_grace_period: 1s
    x-gantry: { stateful: { exclusive: true } }
  web:
    image: web:v0
    command: [/usr/sbin/nginx, -c, /etc/nginx.conf]
    configs: [{ source: site, target: /etc/nginx.conf }]
    ports: ["8080:80"]
    deploy: { replicas: 4, update_config: { parallelism: 2, monitor: 1s } }
volumes:
  data: { x-gantry: { standby: { every: 5s, promote: auto, max_age: 5m } } }
configs:
  site:
    content: |
      daemon off;
      user root;
      error_log stderr;
      pid /tmp/nginx.pid;
      events {}
      http { access_log off; server { listen 80; root /www; } }
"#;

/// Inserts rows through each node in turn, and records those whose commit was acknowledged. A row is the time in milliseconds at which
/// its insertion began. `$0` is `psql`.
const WRITER: &str = r#"
while :; do
    for node in 4 5 6; do
        row=$(date +%s%3N)
        if timeout 2 "$0" -Xq -h "10.77.0.$node" -U web postgres -c "insert into rows values ($row)" 2>/dev/null; then
            echo "$row h$node" >>/srv/acknowledged
        fi
        sleep 0.25
    done
done
"#;

/// A row whose commit was acknowledged.
struct Acknowledgement {
    row: Timestamp,
    /// The node to which the client has connected.
    host: String,
}

/// The web images that rollouts have loaded. Version 0 is not among them, and remains for `single`.
#[derive(Default)]
struct WebVersions {
    last: u32,
    loaded: VecDeque<u32>,
}

pub struct Workload<'a> {
    cluster: &'a Cluster,
    psql: String,
    images: Images,
    web_versions: Mutex<WebVersions>,
}

impl<'a> Workload<'a> {
    /// Deploys the services and starts the writer.
    pub fn start(cluster: &'a Cluster, postgres: &Path) -> Self {
        let workload = Self {
            cluster,
            psql: postgres.join("bin/psql").to_string_lossy().into_owned(),
            images: Images::prepare(cluster.dir().join("images"), postgres),
            web_versions: Mutex::default(),
        };
        workload.deploy().expect("the services start");
        workload.query("create table if not exists rows (id bigint primary key)");
        let _ = cluster.lab.write(CLIENT, "acknowledged", "");
        let _ = cluster
            .lab
            .spawn(CLIENT, "writer.log", &["sh", "-c", WRITER, &workload.psql]);
        workload
    }

    fn deploy(&self) -> Result<(), String> {
        self.load_image(&self.images.database())?;
        self.load_image(&self.images.web(0))?;
        let path = self.cluster.manifest("soak.yaml", MANIFEST);
        operate(self.cluster, &format!("apply -f {path} --wait --timeout 8m")).map(drop)
    }

    /// Updates the web service to a new image. Once that has succeeded, removes the old ones.
    pub fn roll_out(&self) -> Result<(), String> {
        let mut versions = self.web_versions.lock().expect("no rollout has panicked");
        versions.last += 1;
        let version = versions.last;
        self.load_image(&self.images.web(version))?;
        versions.loaded.push_back(version);
        self.update(&format!("soak/web --image web:v{version}"))?;
        while versions.loaded.len() > VERSIONS_KEPT {
            let old = versions.loaded.pop_front().expect("there are several");
            operate(self.cluster, &format!("image rm --force web:v{old}"))?;
        }
        Ok(())
    }

    /// Replaces the database's replica.
    pub fn update_database(&self) -> Result<(), String> {
        self.update(&format!("soak/db --env UPDATED_AT={}", machine_ms()))
    }

    fn update(&self, arguments: &str) -> Result<(), String> {
        operate(
            self.cluster,
            &format!("service update {arguments} --wait {WAIT_TIMEOUT}"),
        )
        .map(drop)
    }

    fn load_image(&self, archive: &str) -> Result<(), String> {
        operate(self.cluster, &format!("image load {archive} --node {IMAGE_SOURCE}")).map(drop)
    }

    /// Starts requests to the web service through every node. Each stream has the name of its node.
    pub fn load_web(&self) -> Vec<Load> {
        let start = |node: String| {
            let stream = Stream {
                target: format!("{}:8080", Lab::address(&node)),
                name: node,
                host: CLIENT,
                inside: None,
                path: "/",
                keep_alive: false,
                connections: 1,
            };
            let mut load = self.cluster.load(Path::new(LOAD), &stream);
            load.wait_started();
            load
        };
        self.cluster.agents().into_iter().map(start).collect()
    }

    /// Checks that every node routes requests only to replicas that respond.
    pub fn check_web(&self) -> Result<(), String> {
        for host in self.cluster.agents() {
            let urls = format!("http://{}:8080/?[1-{PROBE_REQUESTS}]", Lab::address(&host));
            let command = [
                "curl",
                "-fsS",
                "--fail-early",
                "-m",
                "2",
                "-H",
                "Connection: close",
                &urls,
            ];
            let output = self.cluster.lab.exec(CLIENT, &command);
            if output.code != 0 {
                return Err(format!("a request through {host} fails: {}", output.err));
            }
        }
        Ok(())
    }

    /// Checks that a row has been written through every node after `time`.
    pub fn check_writes_since(&self, time: Timestamp) -> Result<(), String> {
        let recent = self.acknowledged().into_iter().filter(|entry| entry.row > time);
        let hosts: BTreeSet<String> = recent.map(|entry| entry.host).collect();
        if hosts.len() < self.cluster.agents().len() {
            return Err(format!("rows are written only through {hosts:?}"));
        }
        Ok(())
    }

    pub fn acknowledged_count(&self) -> usize {
        self.acknowledged().len()
    }

    /// Returns the acknowledged rows that the database does not have.
    pub fn lost_rows(&self) -> BTreeSet<Timestamp> {
        let acknowledged = self.acknowledged();
        let stored: BTreeSet<Timestamp> = self.query("select id from rows").lines().map(parse_row).collect();
        let rows = acknowledged.into_iter().map(|entry| entry.row);
        rows.filter(|row| !stored.contains(row)).collect()
    }

    /// Returns a text that changes with every start of the database.
    pub fn database_start(&self) -> String {
        self.query("select pg_postmaster_start_time()")
    }

    fn acknowledged(&self) -> Vec<Acknowledgement> {
        let text = fs::read_to_string(self.cluster.lab.srv(CLIENT, "acknowledged")).expect("the file exists");
        let complete = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        complete
            .map(|line| line.split_once(' ').expect("a row and a host"))
            .map(|(row, host)| Acknowledgement {
                row: parse_row(row),
                host: host.to_string(),
            })
            .collect()
    }

    fn query(&self, sql: &str) -> String {
        let command = [
            "timeout",
            "10",
            &self.psql,
            "-XqAt",
            "-h",
            "10.77.0.4",
            "-U",
            "web",
            "postgres",
            "-c",
            sql,
        ];
        until("PostgreSQL responds", || {
            let CommandOutput { code, out, err } = self.cluster.lab.exec(CLIENT, &command);
            if code == 0 { Ok(out) } else { Err(err) }
        })
    }
}

fn parse_row(text: &str) -> Timestamp {
    Timestamp(text.parse().expect("a row is a number"))
}
