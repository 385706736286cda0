//! Finds the container that has failed, and reads its last log lines.

use std::time::Duration;

use gantry_client::{Client, next_message};
use gantry_model::object::{Replica, Service};
use gantry_model::phase::{Desired, Exit, Health, Phase, StateReason};
use gantry_model::{ApiError, DurationMs, Name};
use gantry_proto::api::{LogRecord, LogsRequest};

use crate::output;

/// Number of lines in an excerpt, and the number of characters of each.
const LINES_MAX: usize = 10;
const LINE_LENGTH_MAX: usize = 300;

/// Number of records that are read. Those of a later run may follow the failure.
const RECORDS_READ: i64 = 200;

/// Bounds the memory for a node that ignores [`RECORDS_READ`].
const READ_BYTES_MAX: usize = 16 << 20;

/// How much later than the exit a record of the same run may be stamped. The first restart takes twice as long.
const EXIT_SLACK: DurationMs = DurationMs(50);

/// A report does not wait longer for a node.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The container that keeps a replica from working.
#[derive(Debug, Clone)]
pub struct Culprit {
    pub replica: Replica,
    /// Absent if the replica has only one.
    pub container: Option<Name>,
    /// How it last exited, unless it has recovered.
    pub exit: Option<Exit>,
    /// See [`replica_name`].
    replica_name: String,
}

/// Returns the name of a replica of `service` in a report. That of a pod is the pod's, because `db.1` would be taken for `db-1`.
pub fn replica_name(replica: &Replica, service: Option<&Service>) -> String {
    let pod = service.and_then(|service| service.spec.template.identity.name(replica.id, replica.slot));
    // The names of another revision may have another prefix.
    let is_current = service.is_some_and(|service| service.revision == replica.revision);
    match pod {
        Some(name) if is_current => name,
        None if replica.slot.index().is_some() => replica.name(),
        Some(_) | None => format!("replica {}", replica.id),
    }
}

impl Culprit {
    /// Returns the container of a revision that shows the most about a failure, or else one that has yet to finish.
    pub fn among(replicas: &[Replica], service: Option<&Service>, revision: u32) -> Option<Self> {
        let of_revision = replicas.iter().filter(|replica| replica.revision == revision);
        let rank = |culprit: &Self| {
            let replica = &culprit.replica;
            let is_wanted = replica.desired == Desired::Run;
            let first_slot = std::cmp::Reverse(replica.slot);
            (
                culprit.is_failing(),
                is_wanted,
                !replica.is_ready(),
                first_slot,
                replica.created_at,
            )
        };
        of_revision.map(|replica| Self::of(replica, service)).max_by_key(rank)
    }

    /// Returns the container of a replica that has failed first. The others are stopped after it.
    fn of(replica: &Replica, service: Option<&Service>) -> Self {
        let observed = &replica.observed;
        let containers = observed.containers.iter().filter(|_| observed.containers.len() > 1);
        let awaited = containers
            .filter(|container| container.has_crashed() || (container.is_awaited() && container.started_at.is_some()));
        let first =
            awaited.min_by_key(|container| (container.last_exit.is_none(), container.last_exit.map(|exit| exit.at)));
        let exit = first.map_or(*observed.last_exit, |container| container.last_exit);
        // A replica that was stopped on request has failed only if it had been restarted.
        let is_requested =
            replica.desired != Desired::Run && observed.phase == Phase::Stopped && observed.total_restarts() == 0;
        let has_recovered = first.is_none_or(|container| !container.has_crashed())
            && observed.ready
            && observed.health == Health::Healthy;
        Self {
            replica: replica.clone(),
            replica_name: replica_name(replica, service),
            container: first.map(|container| container.name.clone()),
            exit: exit.filter(|exit| exit.oom_killed || !(is_requested || has_recovered)),
        }
    }

    /// Returns whether it has crashed, is unhealthy, cannot start or cannot be reached.
    pub fn is_failing(&self) -> bool {
        let observed = &self.replica.observed;
        self.exit.is_some_and(|exit| exit.code != 0 || self.replica.is_active())
            || observed.is_unhealthy()
            || observed.child_oom_killed_at().is_some()
            || observed.reason == Some(StateReason::WrongPort)
            || matches!(observed.phase, Phase::Failed | Phase::Rejected)
    }

    /// Returns whether it may have logs.
    pub fn has_run(&self) -> bool {
        self.container.is_some() || self.exit.is_some() || self.replica.observed.started_at.is_some()
    }

    /// `web.1`, or `container proxy of web.1`.
    pub fn name(&self) -> String {
        let replica = &self.replica_name;
        match &self.container {
            Some(container) => format!("container {container} of {replica}"),
            None => replica.clone(),
        }
    }
}

/// The end of a container's log.
#[derive(Debug)]
pub struct Excerpt {
    /// The formatted lines.
    pub text: String,
    /// Whether the log was read and has no lines.
    pub is_log_empty: bool,
}

impl Excerpt {
    fn unavailable(name: &str, reason: &str) -> Self {
        Self {
            text: format!("  the logs of {name} are unavailable: {reason}\n"),
            is_log_empty: false,
        }
    }
}

/// Returns the last log lines of a container as an indented block, or a line about why there are none.
pub async fn read(client: &Client, culprit: &Culprit) -> Excerpt {
    let name = culprit.name();
    let records = match tokio::time::timeout(READ_TIMEOUT, records(client, culprit)).await {
        Ok(Ok(records)) => records,
        Ok(Err(error)) => return Excerpt::unavailable(&name, &error.reason),
        Err(_) => return Excerpt::unavailable(&name, "its node does not respond"),
    };
    let lines = last_lines(&records, culprit.exit);
    let text = match (records.iter().find(|record| record.warning), lines.is_empty()) {
        (Some(warning), true) => return Excerpt::unavailable(&name, &String::from_utf8_lossy(&warning.line)),
        (None, true) => format!("  {name} has logged nothing\n"),
        (_, false) => {
            let quoted = output::lines(lines.iter().map(|line| format!("    | {line}")));
            format!("  last log lines of {name}:\n{quoted}")
        }
    };
    Excerpt {
        text,
        is_log_empty: lines.is_empty(),
    }
}

async fn records(client: &Client, culprit: &Culprit) -> Result<Vec<LogRecord>, ApiError> {
    let request = LogsRequest {
        namespace: culprit.replica.namespace.to_string(),
        replica: culprit.replica.id.to_string(),
        container: culprit.container.as_ref().map(Name::to_string).unwrap_or_default(),
        tail: RECORDS_READ,
        ..LogsRequest::default()
    };
    let mut stream = client.cluster().logs(&request).await?;
    let mut records = Vec::new();
    let mut bytes = 0;
    while bytes < READ_BYTES_MAX
        && let Some(record) = next_message(&mut stream).await?
    {
        bytes += size_of::<LogRecord>() + record.line.len();
        records.push(record);
    }
    Ok(records)
}

/// Returns the last lines before the exit. Each run of a crash loop prints the same ones, and only one run is returned.
fn last_lines(records: &[LogRecord], exit: Option<Exit>) -> Vec<String> {
    let is_early =
        |record: &&LogRecord| exit.is_none_or(|exit| record.at_ns / 1_000_000 <= exit.at.after(EXIT_SLACK).0);
    let logged = records.iter().filter(|record| !record.warning);
    let has_early = logged.clone().any(|record| is_early(&record));
    let line = |record: &LogRecord| {
        output::truncate(
            &without_colors(String::from_utf8_lossy(&record.line).trim_end()),
            LINE_LENGTH_MAX,
        )
    };
    let lines = logged.filter(|record| is_early(record) || !has_early).map(line);
    let mut lines: Vec<String> = lines.filter(|line| !line.is_empty()).collect();
    let total = lines.len();
    let period = (1..=total / 2).find(|period| lines[*period..] == lines[..total - period]);
    lines.split_off(total - period.unwrap_or(total).min(LINES_MAX))
}

/// Removes color sequences. Other control characters are escaped when they are printed.
fn without_colors(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let mut plain = parts.next().unwrap_or_default().to_string();
    for part in parts {
        let rest = part.trim_start_matches(|character: char| character.is_ascii_digit() || character == ';');
        plain.push_str(rest.strip_prefix('m').unwrap_or(rest));
    }
    plain
}

#[cfg(test)]
mod tests {
    use gantry_model::spec::{PodNaming, ServiceSpec};
    use gantry_model::{ReplicaId, ServiceId, Timestamp};
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_pod_has_its_own_name() {
        let replica: Replica = from_value(json!({
            "id": ReplicaId(1), "service": ServiceId(1), "namespace": "shop", "service_name": "db", "slot": { "index": 1 },
            "revision": 1, "created_at": 0,
        }))
        .expect("a replica");
        let name = |naming| {
            let mut spec = ServiceSpec::default();
            spec.template.identity.naming = naming;
            let names = (replica.namespace.clone(), replica.service_name.clone());
            replica_name(
                &replica,
                Some(&Service::new(
                    replica.service,
                    names.0,
                    names.1,
                    spec.into(),
                    Timestamp(0),
                )),
            )
        };
        assert_eq!(name(None), "db.1");
        let prefix = "db".to_string();
        assert_eq!(name(Some(PodNaming::Ordinal { prefix })), "db-0");
    }

    #[test]
    fn excerpt_of_a_crash_loop_is_one_run_that_ends_with_the_exit() {
        let logged = ["start", "FATAL", "start", "\x1b[1;31mFATAL\x1b[0m", "start"];
        let record = |(second, line): (u64, &str)| LogRecord {
            at_ns: second * 1_000_000_000,
            line: line.as_bytes().to_vec().into(),
            ..LogRecord::default()
        };
        let records: Vec<LogRecord> = (1..).zip(logged).map(record).collect();
        let exit = |at| Exit {
            code: 1,
            oom_killed: false,
            oom_cause: None,
            vanished: false,
            at: Timestamp(at),
        };
        assert_eq!(last_lines(&records, Some(exit(4000))), ["start", "FATAL"]);
        assert_eq!(last_lines(&records, Some(exit(1))), ["FATAL", "start"]);
    }
}
