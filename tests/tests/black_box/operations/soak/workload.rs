//! The services of the soak test and their clients.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use gantry_tests::{Cluster, CommandOutput, Lab, Load, Stream, until};

use super::faults::run_procedure;
use super::images::Images;
use super::{CLIENT, SHAPE};

const LOAD: &str = env!("CARGO_BIN_EXE_load");
const WEB_REPLICAS: usize = 4;
/// The node that receives new images. The database's node and the measured one have to fetch them.
const IMAGE_SOURCE: &str = "h5";
/// The number of recent versions of the web image that a rollout keeps.
const VERSIONS_KEPT: u32 = 3;

/// `db` is pinned by its data, to a node that both phases restart. `single` is exclusive by its lease, and moves.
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
    deploy: { placement: { constraints: [node.hostname == h4] } }
    x-gantry: { stateful: { exclusive: true } }
  single:
    image: web:v0
    command: [tail, -f, /dev/null]
    stop_grace_period: 1s
    x-gantry: { stateful: { exclusive: true } }
  web:
    image: web:vVERSION
    command: [/usr/sbin/nginx, -c, /etc/nginx.conf]
    configs: [{ source: site, target: /etc/nginx.conf }]
    ports: ["8080:80"]
    deploy: { replicas: 4 }
volumes: { data: {} }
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

/// Inserts rows through each node in turn, and records those whose commit was acknowledged. `$0` is `psql`.
const WRITER: &str = r#"
row=0
while :; do
    row=$((row + 1))
    if timeout 2 "$0" -Xq -h "10.77.0.$((4 + row % 3))" -U web postgres -c "insert into rows values ($row)" 2>/dev/null; then
        echo "$row" >>/srv/acknowledged
    fi
    sleep 0.25
done
"#;

/// Asks the server or agent on a host whether it is connected to a leader.
pub fn check_ready(cluster: &Cluster, host: &str) -> Result<(), String> {
    let is_server = cluster.servers().iter().any(|server| server == host);
    let port = if is_server { 7600 } else { 7601 };
    let url = format!("https://{}:{port}/readyz", Lab::address(host));
    let output = cluster.lab.exec(CLIENT, &["curl", "-fsSk", "-m", "5", &url]);
    if output.code == 0 { Ok(()) } else { Err(output.err) }
}

pub struct Workload<'a> {
    cluster: &'a Cluster,
    psql: String,
    images: Images,
    web_version: u32,
}

impl<'a> Workload<'a> {
    /// Deploys the services and starts the writer.
    pub fn start(cluster: &'a Cluster, postgres: &Path) -> Self {
        let workload = Self {
            cluster,
            psql: postgres.join("bin/psql").to_string_lossy().into_owned(),
            images: Images::prepare(cluster.dir().join("images"), postgres),
            web_version: 0,
        };
        workload
            .load_image(&workload.images.database())
            .expect("the image can be loaded");
        workload.deploy().expect("the services start");
        workload.query("create table if not exists rows (id bigint primary key)");
        let _ = cluster.lab.write(CLIENT, "acknowledged", "");
        let _ = cluster
            .lab
            .spawn(CLIENT, "writer.log", &["sh", "-c", WRITER, &workload.psql]);
        workload.until_healthy();
        workload
    }

    /// Updates the web service to a new image, and removes an old one. Version 0 remains, for `single`.
    pub fn roll_out(&mut self) -> Result<(), String> {
        self.web_version += 1;
        self.deploy()?;
        if self.web_version > VERSIONS_KEPT {
            let old = format!("web:v{}", self.web_version - VERSIONS_KEPT);
            run_procedure(self.cluster, &["image", "rm", "--force", &old])?;
        }
        Ok(())
    }

    /// Loads the current version of the web image, and applies the manifest.
    fn deploy(&self) -> Result<(), String> {
        self.load_image(&self.images.web(self.web_version))?;
        let manifest = MANIFEST.replace("VERSION", &self.web_version.to_string());
        let path = self.cluster.manifest("soak.yaml", &manifest);
        run_procedure(self.cluster, &["apply", "-f", &path, "--wait", "--timeout", "8m"])
    }

    fn load_image(&self, archive: &str) -> Result<(), String> {
        run_procedure(self.cluster, &["image", "load", archive, "--node", IMAGE_SOURCE])
    }

    /// Starts requests to the web service through every node.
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

    /// Waits until all members and replicas are back, and rows are written through every node again.
    pub fn until_healthy(&self) {
        let cluster = self.cluster;
        cluster.until_servers(SHAPE.servers);
        // A node without a session is listed as ready until its lease expires, which may be during the next fault.
        for host in [cluster.servers(), cluster.agents()].concat() {
            until(&format!("{host} is ready"), || check_ready(cluster, &host));
        }
        cluster.until_nodes_ready(SHAPE.agents);
        for (service, count) in [("db", 1), ("single", 1), ("web", WEB_REPLICAS)] {
            let _ = cluster.until_ready(service, count);
        }
        // A replica that the cluster still believes to be ready may have died with its host.
        for host in cluster.agents() {
            until(&format!("{host} serves reliably"), || {
                (0..3 * WEB_REPLICAS).try_for_each(|_| cluster.fetch(&host, 8080).map(drop))
            });
        }
        let before = self.acknowledged().len();
        until("rows are written through every node", || {
            let nodes: BTreeSet<u64> = self.acknowledged()[before..].iter().map(|row| row % 3).collect();
            if nodes.len() == SHAPE.agents {
                Ok(())
            } else {
                Err(format!("{nodes:?}"))
            }
        });
    }

    /// Returns the number of acknowledged rows, and those of them that the database does not have.
    pub fn check_rows(&self) -> (usize, Vec<u64>) {
        let mut rows = self.acknowledged();
        let count = rows.len();
        let stored = self.query("select id from rows");
        let stored: BTreeSet<u64> = stored.lines().map(|line| line.parse().expect("an id")).collect();
        rows.retain(|row| !stored.contains(row));
        (count, rows)
    }

    fn acknowledged(&self) -> Vec<u64> {
        let text = fs::read_to_string(self.cluster.lab.srv(CLIENT, "acknowledged")).expect("the file exists");
        let complete = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        complete.map(|line| line.parse().expect("an id")).collect()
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
