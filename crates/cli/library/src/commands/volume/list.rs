//! `gantry volume ls`: the volumes of all nodes, or of one.
//!
//! **Invariant:** output that scripts pass to `volume rm` covers only the node on which that command acts, because volumes of
//! different nodes can have the same name.

use std::collections::BTreeMap;

use clap::Args;
use gantry_auth::{resource, verb};
use gantry_client::{Client, Engine};
use gantry_doctor::VolumeProblem;
use gantry_env::{Env, System};
use gantry_model::container::Volume;
use gantry_model::object::BackupObstacle;
use gantry_model::object::VolumeFault;
use gantry_model::volume_copy::{CopyKind, RetiredName};
use gantry_model::{ApiError, ByteSize, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{ListVolumesRequest, RecoverableVolume, VolumeProtection, VolumeSummary};
use serde_json::{Value, json};

use crate::args::{Global, NodeArgs};
use crate::failure::Outcome;
use crate::output::{self, Format, Table, age};
use crate::workflows::csi_volumes;
use crate::workflows::volumes::{self, fetch, fetch_all};

/// The status of a volume whose replicas wait for a choice.
const DISPUTED: &str = "disputed";

// Arguments of `gantry volume ls`.
#[derive(Debug, Default, Args)]
#[command(mut_arg("node", |node| node.help("List only this node [default: all; with -q, -o name or --format, this machine]")))]
pub struct ListArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Provide filter values: name=TEXT, label=KEY[=VALUE], dangling=true
    #[arg(short, long, value_name = "FILTER")]
    filter: Vec<String>,
    /// Measure volume sizes (scans all files)
    #[arg(short, long)]
    size: bool,
    /// List the deleted, old and standby copies that can be recovered
    #[arg(long)]
    deleted: bool,
    /// Only display the volume names of one node
    #[arg(short, long)]
    quiet: bool,
}

impl ListArgs {
    fn request(&self) -> ListVolumesRequest {
        ListVolumesRequest {
            filters: self.filter.clone(),
            sizes: self.size || self.deleted,
            deleted: self.deleted,
        }
    }
}

/// A volume as its node lists it, as the cluster records it, or both.
enum Entry<'a> {
    Listed(Box<Volume>, Option<&'a VolumeSummary>),
    Recorded(&'a VolumeSummary),
    /// Another node's copy of a disputed volume.
    Disputed(Box<Volume>),
}

/// Lists volumes.
pub async fn run(global: &Global, args: &ListArgs) -> Outcome {
    if is_for_script(global, args) || args.node.name().is_some() {
        return list_node(global, args).await;
    }
    let Ok(client) = Client::open(global).await else {
        return list_node(global, args).await;
    };
    match client.volume_summaries(&global.namespace()).await {
        Ok(summaries) => list_cluster(global, args, &client, &summaries).await,
        Err(error) if Engine::local().await.is_some() => {
            output::note(&format!("listing only this machine: {error}"));
            list_node(global, args).await
        }
        Err(error) => Err(error.into()),
    }
}

fn is_for_script(global: &Global, args: &ListArgs) -> bool {
    args.quiet || matches!(global.output, Format::Name | Format::Template(_))
}

/// Lists the retired copies among `volumes`, and the CSI volumes in the trash.
fn list_deleted(global: &Global, mut volumes: Vec<Volume>, trash: &[RecoverableVolume]) -> Outcome {
    let mut table = Table::new(&["VOLUME", "NODE", "STATUS", "SIZE", "EXPIRES", "COPY"]);
    let prefix = global
        .namespace
        .as_ref()
        .map(|namespace| format!("{namespace}_"))
        .unwrap_or_default();
    volumes.sort_by_key(|copy| (copy.original().map(str::to_string), copy.expiry()));
    for copy in &volumes {
        let Some(volume) = copy.original().filter(|volume| volume.starts_with(&prefix)) else {
            continue;
        };
        let expiry = copy.expiry();
        let status = CopyKind::of(&copy.name).to_string();
        let mut json = json!(copy);
        json["volume"] = json!(volume);
        json["status"] = json!(status);
        json["expires_at"] = json!(expiry);
        let cells = [
            volume.to_string(),
            copy.node.clone(),
            status,
            copy.size.map(|size| size.to_string()).unwrap_or_default(),
            expiry.map(|at| age::until(System.now(), at)).unwrap_or_default(),
            copy.name.clone(),
        ];
        table.push(&copy.name, cells, json);
    }
    for entry in trash.iter().filter(|entry| entry.volume.starts_with(&prefix)) {
        let expiry = Timestamp(entry.expires_at_ms);
        let status = CopyKind::Deleted.to_string();
        let json = json!({ "name": entry.copy, "volume": entry.volume, "status": status, "expires_at": expiry });
        let cells = [
            entry.volume.clone(),
            String::new(),
            status,
            String::new(),
            age::until(System.now(), expiry),
            entry.copy.clone(),
        ];
        table.push(&entry.copy, cells, json);
    }
    global.print_list(&table, "no deleted volumes found")
}

async fn list_node(global: &Global, args: &ListArgs) -> Outcome {
    // Ignoring it would make `volume rm $(volume ls -q -n NAME)` remove the volumes of other namespaces.
    if global.namespace.is_some() {
        let reason = "-n/--namespace cannot be used with the listing of one node, which includes all namespaces";
        let error = ApiError::invalid("volume ls", reason);
        return Err(error
            .hint("omit --node, -q, -o name and --format, and connect to a cluster")
            .into());
    }
    let mut volumes = fetch(&Engine::open(global, args.node.name()).await?, &args.request()).await?;
    if args.deleted || is_for_script(global, args) {
        volumes.retain(|volume| volume.original().is_some() == args.deleted);
    }
    if args.deleted && !is_for_script(global, args) {
        return list_deleted(global, volumes, &[]);
    }
    let entries = volumes.into_iter().map(|volume| Entry::Listed(Box::new(volume), None));
    let table = table(entries.collect(), &BTreeMap::new(), args.size, false, System.now());
    if args.quiet {
        return Ok(output::emit(&table.first_column())?);
    }
    let if_empty = match args.node.name() {
        Some(node) => format!("no volumes found on node {node}"),
        None => "no volumes found on this node; use --node to list those of another".to_string(),
    };
    global.print_list(&table, &if_empty)
}

async fn list_cluster(global: &Global, args: &ListArgs, client: &Client, summaries: &[VolumeSummary]) -> Outcome {
    if args.deleted {
        let copies = fetch_all(client, &args.request()).await?;
        let trash = match args.filter.is_empty() {
            true => csi_volumes::deleted(client).await?,
            false => Vec::new(),
        };
        return list_deleted(global, copies, &trash);
    }
    // Nodes evaluate filters and measure sizes, so a caller without access to them gets their error.
    let needs_nodes = args.size || !args.filter.is_empty();
    let mut volumes = Vec::new();
    if needs_nodes || client.is_allowed(verb::CREATE, resource::NODES_PROXY).await? {
        volumes = fetch_all(client, &args.request()).await?;
    }
    let mut entries = join(volumes, summaries);
    entries.retain(|entry| match entry {
        Entry::Listed(_, summary) => summary.is_some() || global.namespace.is_none(),
        Entry::Recorded(_) => args.filter.is_empty(),
        Entry::Disputed(_) => true,
    });
    let claim_times = csi_volumes::creation_times(client, summaries).await;
    let table = table(entries, &claim_times, args.size, true, System.now());
    global.print_list(&table, "no volumes found")?;
    let faults = [VolumeFault::Missing, VolumeFault::Outdated].map(VolumeFault::as_str);
    for summary in summaries {
        if let Some(status) = summary
            .status
            .as_ref()
            .filter(|status| faults.contains(&&*status.label))
        {
            output::note(&format!("volume {}: {}", recorded_name(summary), status.reason));
        }
    }
    Ok(())
}

/// Returns the name on the node, or for the anonymous volumes of a slot, what their names have before the last dot.
fn recorded_name(summary: &VolumeSummary) -> &str {
    let on_node = summary.volume.as_ref().map(|volume| volume.name_on_node.as_str());
    on_node.filter(|name| !name.is_empty()).unwrap_or(&summary.name)
}

/// Pairs volumes with their records, in order of name and node.
fn join(volumes: Vec<Volume>, summaries: &[VolumeSummary]) -> Vec<Entry<'_>> {
    let place = |name: &str, node: &str| (name.to_string(), node.to_string());
    let records = summaries
        .iter()
        .map(|summary| (place(recorded_name(summary), &summary.node), summary));
    let records: BTreeMap<_, _> = records.collect();
    let unlisted = records
        .iter()
        .map(|(key, summary)| (key.clone(), Entry::Recorded(summary)));
    let mut entries: BTreeMap<_, _> = unlisted.collect();
    let is_disputed = |volume: &&VolumeSummary| volume.status.as_ref().is_some_and(|status| status.label == DISPUTED);
    let disputed: Vec<&str> = summaries.iter().filter(is_disputed).map(recorded_name).collect();
    for mut volume in volumes {
        let slot = volume.name.rsplit_once('.').map(|(slot, _)| slot);
        let slot = slot.filter(|_| gantry_model::spec::is_anonymous_volume(&volume.name));
        let key = place(slot.unwrap_or(&volume.name), &volume.node);
        entries.remove(&key);
        let summary = records.get(&key).copied();
        let is_disputed = summary.is_none() && disputed.contains(&key.0.as_str());
        // A node also lists the replicas of earlier revisions.
        let status = summary.and_then(|summary| summary.status.as_ref());
        if status.is_some_and(|status| status.label == "retained") {
            volume.users.clone_from(&volume.containers);
        }
        let key = place(&volume.name, &volume.node);
        let entry = match is_disputed {
            true => Entry::Disputed(Box::new(volume)),
            false => Entry::Listed(Box::new(volume), summary),
        };
        entries.insert(key, entry);
    }
    entries.into_values().collect()
}

fn table(
    entries: Vec<Entry<'_>>,
    claim_times: &BTreeMap<String, Timestamp>,
    has_sizes: bool,
    is_cluster: bool,
    now: Timestamp,
) -> Table {
    let has_classes = entries
        .iter()
        .any(|entry| matches!(entry, Entry::Recorded(summary) if summary.storage_class.is_some()));
    let mut table = Table::new(&["NAME"])
        .column("NODE", is_cluster)
        .column("SIZE", has_sizes || is_cluster)
        .column("STATUS", is_cluster)
        .column("LAST BACKUP", is_cluster)
        .column("STANDBY", is_cluster)
        .column("CLASS", has_classes)
        .column("MOUNTED BY", true)
        .column("CREATED", true)
        .wide(&["PATH"]);
    for entry in entries {
        push(&mut table, &entry, claim_times, now);
    }
    table
}

fn push(table: &mut Table, entry: &Entry<'_>, claim_times: &BTreeMap<String, Timestamp>, now: Timestamp) {
    let (name, node, volume, summary) = match entry {
        Entry::Listed(volume, summary) => (volume.name.as_str(), &volume.node, Some(&**volume), *summary),
        Entry::Disputed(volume) => (volume.name.as_str(), &volume.node, Some(&**volume), None),
        Entry::Recorded(summary) => (recorded_name(summary), &summary.node, None, Some(*summary)),
    };
    // The record of a slot has the size of all its anonymous volumes.
    let reported = summary.filter(|summary| recorded_name(summary) == name);
    let reported = reported.and_then(|summary| summary.size_bytes).map(ByteSize);
    let size = volume.and_then(|volume| volume.size).or(reported);
    let kind = RetiredName::parse(name).map(|copy| copy.kind.to_string());
    let status = summary.and_then(|summary| summary.status.as_ref());
    let status = status.map(|status| status.label.as_str()).or(kind.as_deref());
    let status = status.or(matches!(entry, Entry::Disputed(_)).then_some(DISPUTED));
    let mut json = volume.map_or_else(|| json!({ "name": name, "node": node }), |volume| json!(volume));
    if let Some(status) = status {
        json["status"] = json!(status);
    }
    if let Some(size) = size {
        json["size"] = json!(size);
    }
    if let Some(summary) = summary {
        add_policy(&mut json, summary);
    }
    // A move or a restore makes a new copy, and a volume that was created on its node is older than its record.
    let of_copy = volume.map(|volume| volume.created_at);
    let of_record = summary.and_then(|summary| summary.created_at_ms).map(Timestamp);
    let of_claim = claim_times.get(name).copied();
    let created_at = [of_copy, of_record, of_claim].into_iter().flatten().min();
    if let Some(at) = created_at {
        json["created_at"] = json!(at);
    }
    let protection = summary.and_then(|summary| summary.protection.as_ref());
    let cells = [
        Some(name.to_string()),
        Some(node.clone()),
        size_cell(size, summary.and_then(|summary| summary.size_limit_bytes).map(ByteSize)),
        status.map(str::to_string),
        protection.and_then(|protection| backup_cell(protection, now)),
        protection.and_then(|protection| standby_cell(protection, now)),
        summary.and_then(|summary| summary.storage_class.clone()),
        volume
            .map(|volume| volume.users.join(", "))
            .or_else(|| recorded_user(summary?)),
        created_at.map(|at| age::ago(now, at)),
        volume.map(|volume| volume.path.clone()),
    ];
    table.push(name, cells.map(Option::unwrap_or_default), json);
    if let Some(volume) = volume {
        table.add_docker(volumes::docker(volume));
    }
}

/// Returns a service that mounts a volume which no node has listed: a CSI volume, or any for a user without access to nodes.
fn recorded_user(summary: &VolumeSummary) -> Option<String> {
    let service = &summary.volume.as_ref()?.status.as_ref()?.service;
    let is_bound = summary.status.as_ref().is_some_and(|status| status.label == "bound");
    let is_mounted = (summary.storage_class.is_some() || is_bound) && !summary.node.is_empty() && !service.is_empty();
    is_mounted.then(|| format!("{}/{service}", summary.namespace))
}

/// Adds the class, the size limit, the backups and the standby copy to a volume's JSON.
fn add_policy(json: &mut Value, summary: &VolumeSummary) {
    let text = |text: &str| (!text.is_empty()).then(|| text.to_string());
    if let Some(class) = &summary.storage_class {
        json["class"] = json!(class);
    }
    if let Some(limit) = summary.size_limit_bytes {
        json["size_limit"] = json!(ByteSize(limit));
    }
    let Some(protection) = &summary.protection else { return };
    if protection.has_backup_policy {
        json["backup"] = json!({
            "succeeded_at": protection.backed_up_at_ms, "failed_at": protection.backup_failed_at_ms,
            "failure": text(&summary.backup_failure), "overdue": protection.is_backup_overdue,
            "running_since": protection.backup_started_at_ms, "obstacle": BackupObstacle::from_proto(protection.backup_obstacle).ok(),
            "checked_at": protection.checked_at_ms, "check_failure": text(&summary.check_failure),
        });
    }
    if protection.has_standby_policy {
        json["standby"] = json!({
            "node": text(&protection.standby_node), "taken_at": protection.standby_taken_at_ms, "failure": text(&summary.standby_failure),
        });
    }
}

/// `1GiB`, or with a limit `1GiB / 10GiB`.
fn size_cell(size: Option<ByteSize>, limit: Option<ByteSize>) -> Option<String> {
    let size = size.map(|size| size.to_string());
    let limited = limit.map(|limit| format!("{} / {limit}", size.as_deref().unwrap_or("-")));
    limited.or(size)
}

/// `3h ago`, or `never (failed)`.
fn backup_cell(volume: &VolumeProtection, now: Timestamp) -> Option<String> {
    let last = volume.backed_up_at_ms.map(|at| age::ago(now, Timestamp(at)));
    let suffix = match BackupObstacle::from_proto(volume.backup_obstacle) {
        _ if volume.backup_started_at_ms.is_some() => " (running)",
        Ok(BackupObstacle::NewVolume) => " (new volume)",
        Ok(BackupObstacle::MissingRepository | BackupObstacle::OtherRepository) => " (repository missing)",
        Err(_) if volume.is_repository_damaged => " (damaged)",
        Err(_) if volume.backup_failed_at_ms.is_some() => " (failed)",
        Err(_) if volume.is_backup_overdue => " (overdue)",
        Err(_) => "",
    };
    volume
        .has_backup_policy
        .then(|| format!("{}{suffix}", last.as_deref().unwrap_or("never")))
}

/// `beta, 12s behind`.
fn standby_cell(volume: &VolumeProtection, now: Timestamp) -> Option<String> {
    let is_stale = VolumeProblem::of(volume, now).any(|finding| finding == VolumeProblem::StandbyStale);
    let suffix = if is_stale { " (stale)" } else { "" };
    volume
        .has_standby_policy
        .then(|| match (volume.standby_node.as_str(), volume.standby_taken_at_ms) {
            ("", _) => "none".to_string(),
            (node, None) => format!("{node}, incomplete"),
            (node, Some(at)) => format!("{node}, {} behind{suffix}", age::since(now, Timestamp(at))),
        })
}

#[cfg(test)]
mod tests {
    use gantry_model::ServiceId;
    use gantry_model::object::Slot;
    use gantry_model::spec::{anonymous_prefix, anonymous_volume};
    use gantry_proto::api::{ClusterVolume, SummaryStatus};

    use super::*;

    fn listed(name: &str, node: &str) -> Volume {
        let volume = json!({ "name": name, "node": node, "path": "/data", "created_at": 0 });
        serde_json::from_value(volume).expect("a volume")
    }

    fn recorded(name: &str, name_on_node: &str, node: &str, label: &str) -> VolumeSummary {
        VolumeSummary {
            name: name.to_string(),
            node: node.to_string(),
            volume: Some(ClusterVolume {
                name_on_node: name_on_node.to_string(),
                status: None,
            }),
            status: Some(SummaryStatus {
                label: label.to_string(),
                ..SummaryStatus::default()
            }),
            ..VolumeSummary::default()
        }
    }

    #[test]
    fn the_record_names_the_user_of_a_volume_that_no_node_has_listed() {
        let user = |label| {
            let mut summary = recorded("data", "data", "b", label);
            summary.namespace = "shop".to_string();
            summary
                .volume
                .get_or_insert_default()
                .status
                .get_or_insert_default()
                .service = "db".to_string();
            recorded_user(&summary)
        };
        assert_eq!((user("bound").as_deref(), user("retained")), (Some("shop/db"), None));
    }

    #[test]
    fn a_moved_volume_keeps_the_time_of_its_creation() {
        let moved = Volume {
            created_at: Timestamp(9000),
            ..listed("data", "b")
        };
        let summaries = [VolumeSummary {
            created_at_ms: Some(2000),
            ..recorded("data", "data", "b", "bound")
        }];
        let table = table(
            join(vec![moved], &summaries),
            &BTreeMap::new(),
            false,
            true,
            Timestamp(9000),
        );
        assert!(
            table.rows[0].cells.contains(&"7s ago".to_string()),
            "{:?}",
            table.rows[0].cells
        );
    }

    #[test]
    fn volumes_are_paired_with_the_records_of_their_own_node() {
        let slot = anonymous_prefix(ServiceId(1), Slot::Index(1));
        let anonymous = anonymous_volume(&slot, "", "/data");
        let volumes = vec![listed("data", "b"), listed("data", "a"), listed(&anonymous, "a")];
        let summaries = [
            recorded("data", "data", "b", "bound"),
            recorded("logs", "logs", "c", "unreachable"),
            recorded(slot.trim_end_matches('.'), "", "a", "retained"),
        ];
        let table = table(join(volumes, &summaries), &BTreeMap::new(), false, true, Timestamp(0));
        let rows = table.rows.iter().map(|row| [0, 1, 3].map(|at| row.cells[at].as_str()));
        let expected = [
            [anonymous.as_str(), "a", "retained"],
            ["data", "a", ""],
            ["data", "b", "bound"],
            ["logs", "c", "unreachable"],
        ];
        assert_eq!(rows.collect::<Vec<_>>(), expected);
    }
}
