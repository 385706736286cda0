//! `gantry compose events`: what happens to the containers of a project, in Docker's words.
//!
//! New events are the differences between the states of replicas. Past ones come from the cluster's history, which has no pauses and no
//! changes of health.

use std::collections::BTreeMap;

use clap::Args;
use gantry_client::{Query, Update};
use gantry_env::{Env, System};
use gantry_model::event::EventKind;
use gantry_model::object::{Node, Replica, Service, Slot};
use gantry_model::phase::{Desired, Health, Observed};
use gantry_model::{ReplicaId, Timestamp};
use serde_json::json;

use super::containers::Selection;
use super::options::ProjectOptions;
use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, age};
use crate::values::parse_time;

// Arguments of `gantry compose events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Only show these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Output events as a stream of JSON objects
    #[arg(long)]
    json: bool,
    /// Show the events since a timestamp or a relative duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Stream events until this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Timestamp>,
}

/// Something that has happened to the first container of a replica.
#[derive(Debug, PartialEq, Eq)]
struct Change {
    at: Timestamp,
    action: &'static str,
    exit_code: Option<i32>,
}

/// Prints the events of the selected services.
struct Printer<'a> {
    args: &'a EventsArgs,
    namespace: &'a str,
    services: Vec<Service>,
    nodes: Vec<Node>,
}

impl Printer<'_> {
    fn print(&self, service: &str, slot: Slot, id: ReplicaId, change: &Change) -> Outcome {
        let spec = self
            .services
            .iter()
            .find(|other| other.name.as_str() == service)
            .map(|found| &found.spec);
        let args = self.args;
        let is_selected = args.services.is_empty() || args.services.iter().any(|name| name == service);
        if !is_selected
            || spec.is_some_and(|spec| spec.is_one_off())
            || args.until.is_some_and(|until| change.at > until)
        {
            return Ok(());
        }
        let node = self.nodes.iter().find(|node| slot == Slot::Node(node.id));
        let slot = node.map_or_else(|| slot.to_string(), |node| node.name.clone());
        let mut attributes = BTreeMap::from([("name", format!("{}-{service}-{slot}", self.namespace))]);
        attributes.extend(spec.map(|spec| ("image", spec.template.first().spec.image.clone())));
        attributes.extend(change.exit_code.map(|code| ("exitCode", code.to_string())));
        let action = change.action;
        let line = if args.json {
            let time = age::precise(change.at);
            json!({ "time": time, "type": "container", "service": service, "id": id.to_string(), "action": action, "attributes": attributes })
                .to_string()
        } else {
            let time = jiff::Timestamp::from_millisecond(i64::try_from(change.at.0).unwrap_or(0)).unwrap_or_default();
            let time = time
                .to_zoned_datetime(jiff::tz::TimeZone::system())
                .strftime("%Y-%m-%d %H:%M:%S%.6f")
                .to_string();
            let attributes: Vec<String> = attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
            format!("{time} container {action} {id} ({})", attributes.join(", "))
        };
        Ok(output::emit(&format!("{line}\n"))?)
    }
}

/// Prints events until interrupted, or until `--until`.
pub async fn run(global: &Global, options: &ProjectOptions, args: &EventsArgs) -> Outcome {
    let selection = Selection::open(global, options, &args.services).await?;
    let client = &selection.client;
    let namespace = selection.project.namespace.as_str();
    let mut watch = client.watch::<Replica>(&Query::namespace(namespace));
    let mut known = BTreeMap::new();
    loop {
        match watch.next().await? {
            Update::Applied(replica) => drop(known.insert(replica.id, replica)),
            Update::Synced => break,
            Update::Reset | Update::Deleted(_) => {}
        }
    }
    let (services, nodes) = tokio::try_join!(client.services(namespace), client.nodes())?;
    let mut printer = Printer {
        args,
        namespace,
        services,
        nodes,
    };
    if args.since.is_some() || args.until.is_some() {
        for event in client.events(namespace).await?.0 {
            let Some(replica) = event.object.replica.as_ref().filter(|_| Some(event.at) >= args.since) else {
                continue;
            };
            let exit = known.get(&replica.id).and_then(|current| *current.observed.last_exit);
            for &action in past_actions(&event.kind) {
                let exit = exit.filter(|_| action == "die" && event.kind != EventKind::Restarted);
                let change = Change {
                    at: event.at,
                    action,
                    exit_code: exit.map(|exit| exit.code),
                };
                printer.print(event.object.name.as_str(), replica.slot, replica.id, &change)?;
            }
        }
    }
    let remaining = args.until.map(|until| until.since(System.now()).to_std());
    let deadline = tokio::time::sleep(remaining.unwrap_or(std::time::Duration::MAX));
    tokio::pin!(deadline);
    loop {
        let (replica, is_deleted) = tokio::select! {
            () = &mut deadline => return Ok(()),
            update = watch.next() => match update? {
                Update::Applied(replica) => (replica, false),
                Update::Deleted(replica) => (replica, true),
                Update::Reset | Update::Synced => continue,
            },
        };
        let before = known.remove(&replica.id);
        if before.is_none()
            && printer
                .services
                .iter()
                .all(|service| service.id != replica.service || service.revision < replica.revision)
        {
            printer.services = client.services(namespace).await?;
        }
        for change in changes(before.as_ref(), &replica, is_deleted, System.now()) {
            printer.print(replica.service_name.as_str(), replica.slot, replica.id, &change)?;
        }
        if !is_deleted {
            known.insert(replica.id, replica);
        }
    }
}

fn past_actions(kind: &EventKind) -> &'static [&'static str] {
    match kind {
        EventKind::Assigned => &["create"],
        EventKind::Running => &["start"],
        EventKind::Restarted => &["die", "start"],
        EventKind::Completed | EventKind::Failed => &["die"],
        EventKind::Stopped => &["stop", "die"],
        EventKind::Removed => &["destroy"],
        _ => &[],
    }
}

/// Returns what has happened between two states of a replica, in order. Reports may have been merged.
fn changes(before: Option<&Replica>, after: &Replica, is_deleted: bool, now: Timestamp) -> Vec<Change> {
    let nothing = Observed::default();
    let old = before.map_or(&nothing, |before| &before.observed);
    let new = &after.observed;
    let mut changes = Vec::new();
    let mut add = |at, action, exit_code| changes.push(Change { at, action, exit_code });
    if before.is_none() {
        add(after.created_at, "create", None);
    }
    if let Some(at) = new.started_at.get().filter(|at| Some(*at) != old.started_at.get()) {
        add(at, "start", None);
    }
    if let Some(exit) = (*new.last_exit).filter(|exit| Some(*exit) != *old.last_exit) {
        if exit.oom_killed && old.child_oom_killed_at().is_none() {
            add(exit.at, "oom", None);
        }
        if after.desired != Desired::Run {
            add(exit.at, "stop", None);
        }
        add(exit.at, "die", Some(exit.code));
    }
    if let Some(at) = new
        .child_oom_killed_at()
        .filter(|at| Some(*at) != old.child_oom_killed_at())
    {
        add(at, "oom", None);
    }
    if new.is_paused() != old.is_paused() && after.is_active() && new.pid.is_some() && new.pid == old.pid {
        add(new.at, if new.is_paused() { "pause" } else { "unpause" }, None);
    }
    match new.health {
        health if health == old.health => {}
        Health::Healthy => add(new.at, "health_status: healthy", None),
        Health::Unhealthy => add(new.at, "health_status: unhealthy", None),
        Health::None | Health::Starting => {}
    }
    changes.sort_by_key(|change| (change.action != "create", change.at));
    if is_deleted {
        changes.push(Change {
            at: now,
            action: "destroy",
            exit_code: None,
        });
    }
    changes
}

#[cfg(test)]
mod tests {
    use gantry_model::ServiceId;
    use serde_json::Value;

    use super::*;

    fn replica(observed: &Value) -> Replica {
        let replica = json!({
            "id": ReplicaId(1), "service": ServiceId(1), "namespace": "shop", "service_name": "web", "slot": { "index": 1 },
            "revision": 1, "created_at": 1, "observed": observed,
        });
        serde_json::from_value(replica).expect("a replica")
    }

    #[test]
    fn merged_reports_yield_each_event_in_order() {
        let actions = |before, after| -> Vec<&str> {
            let found = changes(before, after, false, Timestamp(9));
            found.iter().map(|change| change.action).collect()
        };
        let exit = json!({ "code": 137, "oom_killed": true, "at": 3 });
        let running = replica(&json!({ "phase": "running", "started_at": 2 }));
        let restarted = replica(&json!({ "phase": "running", "started_at": 4, "last_exit": exit }));
        let failed = replica(&json!({ "phase": "failed", "started_at": 2, "last_exit": exit }));
        let containers = json!([{ "name": "web", "state": "running", "child_oom_killed_at": 3 }]);
        let survived = replica(&json!({ "phase": "running", "started_at": 2, "containers": containers }));
        assert_eq!(actions(Some(&running), &restarted), ["oom", "die", "start"]);
        assert_eq!(actions(None, &failed), ["create", "start", "oom", "die"]);
        assert!(actions(Some(&running), &running).is_empty());
        assert_eq!(actions(Some(&running), &survived), ["oom"]);
    }
}
