//! The clients that write to PostgreSQL and to the API throughout the campaign, and the check of what was acknowledged to them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use gantry_tests::{Cluster, Lab, until};
use serde_json::Value;

/// The name of the file that lists the acknowledged rows of each client.
const DATABASE_ROWS: &str = "database-rows";
const API_ROWS: &str = "api-rows";

pub struct Writers<'a> {
    cluster: &'a Cluster,
    /// The host of the clients.
    host: String,
    psql: String,
    identity: String,
}

impl<'a> Writers<'a> {
    pub fn start(cluster: &'a Cluster, host: &str, postgres: &Path) -> Self {
        let writers = Self {
            cluster,
            host: host.to_string(),
            psql: postgres.join("bin/psql").display().to_string(),
            identity: cluster.context().join("identity.pem").display().to_string(),
        };
        writers.query("create table if not exists rows (id bigint primary key)");
        writers.spawn(DATABASE_ROWS, "postgres", &cluster.agents());
        writers.spawn(API_ROWS, &format!("api {}", writers.identity), &cluster.servers());
        writers
    }

    fn spawn(&self, file: &str, arguments: &str, targets: &[String]) {
        let lab = &self.cluster.lab;
        let program = lab.write(&self.host, &format!("{file}.py"), include_str!("clients.py"));
        let rows = lab.write(&self.host, file, "");
        let addresses: Vec<String> = targets.iter().map(|host| Lab::address(host)).collect();
        let script = format!(
            "exec /usr/bin/python3 {program} {arguments} {} >>{rows}",
            addresses.join(" ")
        );
        let _ = lab.spawn(&self.host, &format!("{file}.log"), &["sh", "-c", &script]);
    }

    /// Returns how many rows the database and the API have acknowledged.
    pub fn counts(&self) -> [usize; 2] {
        [DATABASE_ROWS, API_ROWS].map(|file| self.acknowledged(file).len())
    }

    /// Waits until both clients have written again.
    pub fn until_writing(&self) {
        let before = self.counts();
        until("the database and the API acknowledge writes", || {
            let now = self.counts();
            let has_grown = now[0] > before[0] && now[1] > before[1];
            has_grown
                .then_some(())
                .ok_or(format!("{now:?} rows, {before:?} before"))
        });
    }

    /// Checks that the database, and each server, has every acknowledged row.
    pub fn assert_nothing_is_lost(&self) {
        let acknowledged = self.acknowledged(DATABASE_ROWS);
        assert_has_all(
            "the database",
            &parse_rows(&self.query("select id from rows")),
            &acknowledged,
        );
        let acknowledged = self.acknowledged(API_ROWS);
        for server in self.cluster.servers() {
            assert_has_all(
                &format!("server {server}"),
                &self.rows_of_server(&server),
                &acknowledged,
            );
        }
    }

    fn acknowledged(&self, file: &str) -> BTreeSet<u64> {
        parse_rows(&fs::read_to_string(self.cluster.lab.srv(&self.host, file)).expect("the file exists"))
    }

    fn rows_of_server(&self, server: &str) -> BTreeSet<u64> {
        let url = format!(
            "https://{}:7600/api/v1/namespaces/default/configmaps",
            Lab::address(server)
        );
        let text = self.until_output(&["curl", "-fsSk", "--noproxy", "*", "--cert", &self.identity, &url]);
        let list: Value = serde_json::from_str(&text).expect("the API responds with JSON");
        let config_maps = list["items"].as_array().expect("a list has items");
        let data = config_maps
            .iter()
            .filter_map(|config_map| config_map["data"].as_object());
        data.flatten().filter_map(|(key, _)| key.parse().ok()).collect()
    }

    fn query(&self, sql: &str) -> String {
        let node = Lab::address(&self.cluster.agents()[0]);
        self.until_output(&[&self.psql, "-XqAt", "-h", &node, "-U", "web", "postgres", "-c", sql])
    }

    /// Repeats a command until it succeeds.
    fn until_output(&self, command: &[&str]) -> String {
        until(&format!("{} succeeds", command.join(" ")), || {
            let output = self
                .cluster
                .lab
                .exec(&self.host, &[&["timeout", "10"], command].concat());
            if output.code == 0 {
                Ok(output.out)
            } else {
                Err(output.err)
            }
        })
    }
}

/// Parses one number per line. A client may still be writing the last line.
fn parse_rows(text: &str) -> BTreeSet<u64> {
    let complete = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    complete.map(|line| line.parse().expect("a number")).collect()
}

fn assert_has_all(store: &str, stored: &BTreeSet<u64>, acknowledged: &BTreeSet<u64>) {
    let lost = acknowledged - stored;
    assert!(lost.is_empty(), "{store} has lost the acknowledged rows {lost:?}");
}
