//! Decides whether the cluster has come to rest after a round, and finds out which host then has which role.

use std::collections::BTreeSet;
use std::fmt;

use gantry_env::{Env, System};
use gantry_model::{DurationMs, Timestamp};
use gantry_tests::{Cluster, Lab};
use serde_json::Value;

use super::SHAPE;
use super::hosts::{self, list, operate, query};
use super::round::{Role, Step};

/// The age up to which a standby copy counts as current: three of its intervals.
const STANDBY_AGE_MAX: DurationMs = DurationMs::secs(15);

/// The roles of the hosts in a cluster at rest.
#[derive(Debug)]
pub struct Layout {
    leader: String,
    follower: String,
    database: String,
    standby: String,
    spare: String,
    /// When the standby copy was taken. No promotion may lose a row from before.
    pub copied_at: Timestamp,
}

impl Layout {
    pub fn host(&self, role: Role) -> &str {
        match role {
            Role::Leader => &self.leader,
            Role::Follower => &self.follower,
            Role::Database => &self.database,
            Role::Standby => &self.standby,
            Role::Spare => &self.spare,
        }
    }

    /// Whether a step applies to `host`. One without a role applies to all.
    pub fn is_affected(&self, step: &Step, host: &str) -> bool {
        step.role.is_none_or(|role| self.host(role) == host)
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "leader {}, follower {}, db {}, standby {}, spare {}",
            self.leader, self.follower, self.database, self.standby, self.spare
        )
    }
}

/// Returns the layout, or what is not at rest yet.
pub fn check(cluster: &Cluster) -> Result<Layout, String> {
    let volume = current_volume(cluster)?;
    let copied_at = check_standby(&volume["standby"])?;
    // A node without a session is listed as ready until its lease expires, which may be during the next round.
    for host in hosts::members(cluster) {
        hosts::check_ready(cluster, &host)?;
    }
    check_replicas(cluster)?;
    let leader = leader(cluster)?;
    let database = text(&volume["node"]);
    let standby = text(&volume["standby"]["node"]);
    Ok(Layout {
        follower: first_except(cluster.servers(), &[&leader]),
        spare: first_except(cluster.agents(), &[&database, &standby]),
        leader,
        database,
        standby,
        copied_at,
    })
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_string()
}

fn first_except(hosts: Vec<String>, taken: &[&str]) -> String {
    let mut hosts = hosts.into_iter();
    hosts
        .find(|host| !taken.contains(&host.as_str()))
        .expect("there are three")
}

/// Activates the nodes that are still drained, which is all the help that the cluster gets. Fails unless all are ready.
pub fn activate_nodes(cluster: &Cluster) -> Result<(), String> {
    let nodes = list(cluster, "node ls")?;
    for node in nodes.iter().filter(|node| node["availability"] != "active") {
        operate(cluster, &format!("node activate {}", text(&node["name"])))?;
    }
    let ready = nodes.iter().filter(|node| node["status"] == "ready");
    match ready.count() {
        count if count == SHAPE.agents => Ok(()),
        count => Err(format!("{count} nodes are ready")),
    }
}

/// Returns the database's volume, unless it is being moved or is in doubt.
fn current_volume(cluster: &Cluster) -> Result<Value, String> {
    let mut volumes = list(cluster, "volume ls")?;
    volumes.retain(|volume| volume["name"] == "soak_data");
    match volumes.as_slice() {
        [volume] if volume["status"] == "bound" => Ok(volume.clone()),
        _ => Err(format!("the volume is not bound to one node: {}", Value::from(volumes))),
    }
}

/// Returns when the standby copy was taken, if it is current.
fn check_standby(standby: &Value) -> Result<Timestamp, String> {
    let now = System.now();
    let taken_at = standby["taken_at"].as_u64().map(Timestamp);
    taken_at
        .filter(|at| *at <= now && now.since(*at) <= STANDBY_AGE_MAX)
        .ok_or_else(|| format!("the standby copy is not current at {now:?}: {standby}"))
}

/// Checks that every service has its ready replicas, and that the hosts run these and no other containers.
fn check_replicas(cluster: &Cluster) -> Result<(), String> {
    let replicas = list(cluster, "ps -a")?;
    let mut expected = BTreeSet::new();
    for service in list(cluster, "service ls")? {
        let name = text(&service["name"]);
        if service["rollout"]["state"] == "running" {
            return Err(format!("{name} is being updated: {}", service["rollout"]));
        }
        let own = replicas.iter().filter(|replica| replica["service_name"] == name);
        let ready: Vec<&Value> = own.filter(|replica| is_serving(replica)).collect();
        let wanted = &service["spec"]["mode"]["replicated"]["replicas"];
        if *wanted != ready.len() {
            return Err(format!("{name} has {} of {wanted} ready replicas", ready.len()));
        }
        expected.extend(ready.iter().map(|replica| text(&replica["id"])));
    }
    let containers = cluster.all_containers();
    let running: BTreeSet<String> = containers.iter().map(|found| found.replica.clone()).collect();
    if running != expected || containers.len() != expected.len() {
        return Err(format!("{expected:?} are ready, but the hosts run {containers:?}"));
    }
    Ok(())
}

fn is_serving(replica: &Value) -> bool {
    replica["desired"] == "run" && replica["observed"]["ready"] == true
}

/// Returns the leader's host, if all servers are voters.
fn leader(cluster: &Cluster) -> Result<String, String> {
    let status = query(cluster, "cluster status")?;
    let servers = status["servers"].as_array().cloned().unwrap_or_default();
    let voters = servers.iter().filter(|server| server["voter"] == true).count();
    let leader = servers.iter().find(|server| server["leader"] == true);
    let address = leader.map(|server| text(&server["address"]));
    let mut hosts = cluster.servers().into_iter();
    hosts
        .find(|host| voters == SHAPE.servers && address == Some(format!("{}:7600", Lab::address(host))))
        .ok_or_else(|| status.to_string())
}
