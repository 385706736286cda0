//! Inspects a cluster from outside: the view of a single server, and the processes on the hosts.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::{Cluster, CommandOutput, DEADLINE, Stopwatch, until};

/// A running container, as observed on its host rather than reported by the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Container {
    /// Replica ID.
    pub replica: String,
    /// Host name.
    pub host: String,
    /// PID of its init process on the host.
    pub pid: u32,
}

impl Cluster {
    /// Runs `gantry` against only the server on `host`.
    #[must_use]
    pub fn gantry_via(&self, host: &str, arguments: &[&str]) -> CommandOutput {
        let server = self.lab.endpoint(host, 7600);
        self.gantry_on(host, &[&["--server", &server], arguments].concat())
    }

    /// Runs `gantry` with extra environment variables.
    #[must_use]
    pub fn gantry_with(&self, variables: &[(&str, &str)], arguments: &[&str]) -> CommandOutput {
        let output = self
            .command("h1", arguments)
            .envs(variables.iter().copied())
            .stdin(std::process::Stdio::null())
            .output();
        CommandOutput::of(&output.expect("gantry can be run"))
    }

    /// Runs a command against only the server on `host` and parses its JSON output.
    ///
    /// # Errors
    /// Returns the command's standard error if it fails.
    pub fn json_via(&self, host: &str, arguments: &[&str]) -> Result<Value, String> {
        let output = self.gantry_via(host, &[arguments, &["-o", "json"]].concat());
        if output.code != 0 {
            return Err(output.err);
        }
        serde_json::from_str(&output.out).map_err(|error| format!("{error}: {}", output.out))
    }

    /// Returns the leader's host according to the server on `host`, if it knows one.
    ///
    /// # Errors
    /// Returns an error if that server does not respond.
    pub fn leader_via(&self, host: &str) -> Result<Option<String>, String> {
        let status = self.json_via(host, &["cluster", "status"])?;
        let servers = status["servers"].as_array().cloned().unwrap_or_default();
        let leader = servers.iter().find(|server| server["leader"] == true);
        let address = leader.and_then(|server| server["address"].as_str());
        Ok(address.and_then(|address| address.split(':').next()).map(host_at))
    }

    /// Returns the host whose process list contains a replica.
    ///
    /// # Panics
    /// Panics if there is none.
    #[must_use]
    pub fn host_running(&self, replica: &str) -> String {
        self.agents()
            .into_iter()
            .find(|host| self.containers(host).contains_key(replica))
            .expect("the replica runs on one of the hosts")
    }

    /// Waits until the service's rollout is complete, `replicas` replicas are ready and the replaced ones have stopped.
    ///
    /// # Panics
    /// Panics if the rollout is paused or rolled back, or on timeout.
    pub fn until_settled(&self, service: &str, replicas: usize) {
        let waiting = Stopwatch::start();
        until("the rollout is complete", || {
            let seen = self.json(&["service", "inspect", service])?;
            match seen["rollout"]["state"].as_str() {
                None | Some("completed") => Ok(()),
                Some("running") if waiting.elapsed() < DEADLINE => Err(seen["rollout"].to_string()),
                Some("running") => {
                    let why = self.gantry(&["explain", service]).out;
                    let all = self.gantry(&["ps", "-a"]).out;
                    Err(format!("{}\n{why}\n{all}", seen["rollout"]))
                }
                Some(other) => panic!("the rollout is {other}: {}", seen["rollout"]),
            }
        });
        let _ = self.until_ready(service, replicas);
        until("the replaced replicas have stopped", || {
            let all = self.json(&["ps", "-a"])?;
            let leaving = all.as_array().into_iter().flatten().filter(|replica| {
                replica["service_name"] == service
                    && replica["desired"] != "run"
                    && replica["observed"]["phase"] == "running"
            });
            match leaving.count() {
                0 => Ok(()),
                count => Err(format!("{count} still running")),
            }
        });
    }

    /// Returns the init PID of every container on a host by replica ID, according to the host's process list.
    #[must_use]
    pub fn containers(&self, host: &str) -> BTreeMap<String, u32> {
        let list = self.lab.exec(host, &["ps", "-eo", "pid=,ppid=,stat=,args="]).out;
        let rows: Vec<Row<'_>> = list.lines().filter_map(Row::parse).collect();
        let shims = rows.iter().filter_map(|row| Some((row.pid, row.shim_of()?)));
        shims
            .filter_map(|(shim, replica)| {
                let first = rows.iter().find(|row| row.parent == shim && !row.dead)?;
                Some((replica.to_string(), first.pid))
            })
            .collect()
    }

    /// The containers of all hosts.
    #[must_use]
    pub fn all_containers(&self) -> BTreeSet<Container> {
        let on = |host: String| {
            let running = self.containers(&host).into_iter();
            running.map(move |(replica, pid)| Container {
                replica,
                host: host.clone(),
                pid,
            })
        };
        self.agents().into_iter().flat_map(on).collect()
    }

    /// Prints the cluster's own view of its members, replicas and volumes, for a failed test.
    pub fn print_state(&self) {
        for line in ["cluster status", "node ls", "ps -a", "volume ls", "events --since 5m"] {
            let output = self.run_line(line);
            eprintln!("--- gantry {line} ---\n{}{}", output.out, output.err);
        }
    }

    /// Requests `/` from a host's published port, from the first host.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub fn fetch(&self, host: &str, port: u16) -> Result<String, String> {
        let url = format!("http://{}/", self.lab.endpoint(host, port));
        let output = self
            .lab
            .exec("h1", &["curl", "-s", "-S", "-m", "2", "--noproxy", "*", &url]);
        if output.code == 0 {
            Ok(output.out.trim().to_string())
        } else {
            Err(format!("{host}: {}", output.err.trim()))
        }
    }
}

/// The host with that address.
fn host_at(address: &str) -> String {
    format!("h{}", address.rsplit('.').next().unwrap_or_default())
}

/// One line of a process list.
struct Row<'a> {
    pid: u32,
    parent: u32,
    dead: bool,
    arguments: Vec<&'a str>,
}

impl<'a> Row<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut words = line.split_whitespace();
        Some(Self {
            pid: words.next()?.parse().ok()?,
            parent: words.next()?.parse().ok()?,
            dead: words.next()?.starts_with('Z'),
            arguments: words.collect(),
        })
    }

    /// Returns the replica ID if this process is a shim: `…/shim/shim-BUILD REPLICA`.
    fn shim_of(&self) -> Option<&'a str> {
        match self.arguments.as_slice() {
            [program, replica] if program.contains("/shim/shim-") => Some(replica),
            _ => None,
        }
    }
}
