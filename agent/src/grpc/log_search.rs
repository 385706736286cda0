//! Searches and purges the logs of all replicas that this node has or has had. The server has authorized the request for its namespace,
//! or for all if that is empty.

use std::collections::BTreeSet;
use std::io;

use gantry_history::{Found, LineFilter, LogDirectory, LogQuery, LogSource, NamespaceStart, Search, Selector};
use gantry_model::service_names::ServiceNames;
use gantry_model::{ApiError, ErrorCode, ReplicaId};
use gantry_proto::api::{LogRecord, LogsRequest, PurgeLogsReply};
use gantry_proto::internal::SearchLogsRequest;
use gantry_rpc::task;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{NodeService, ResponseStream, STREAM_BUFFER, Sender};
use crate::host::blocking_in_turn;

const NS_PER_MS: u64 = 1_000_000;

/// The longest tail of a search, which takes 8 MB.
pub(super) const TAIL_MAX: usize = 1_000_000;

/// Opens a search.
pub(super) async fn open(
    service: &NodeService,
    request: SearchLogsRequest,
) -> Result<ResponseStream<LogRecord>, ApiError> {
    let logs = request.logs.clone().unwrap_or_default();
    let namespace = logs.namespace.clone();
    let permit = service.searches.try_acquire(&namespace).ok_or_else(|| {
        ApiError::new(ErrorCode::Exhausted, "logs", "too many searches are open").hint("end another `gantry logs`")
    })?;
    let skew_ms = i128::from(service.shared.clock.wall().0) - i128::from(request.now_ms);
    let since_ms = u64::try_from(i128::from(request.namespace_since_ms) + skew_ms).unwrap_or(0);
    let since_ms = if request.namespace_since_ms > 0 { since_ms } else { 0 };
    let view = service.shared.cluster_view.load_full();
    let start = NamespaceStart {
        since_ns: since_ms.saturating_mul(NS_PER_MS),
        running: view.running().map(|replica| replica.id).collect(),
    };
    let node = service.clone();
    let starting = blocking_in_turn("search", &namespace, move || {
        let query = query_of(&logs)?;
        if query.tail.is_some_and(|lines| lines > TAIL_MAX) {
            return Err(ApiError::invalid(
                "tail",
                format!("must be at most {TAIL_MAX} in a search"),
            ));
        }
        let directories = node.shared.disk.log_directories()?;
        let selection = Selection::new(&node, request, &directories);
        let search = node.shared.disk.history.search(&selection, &directories, &start, query);
        search.map_err(|error| unreadable(&error))
    });
    let search = starting.await?;
    let (sender, stream) = mpsc::channel(STREAM_BUFFER);
    let node = service.clone();
    task::spawn(async move {
        let sending = send(&node, &namespace, search, &sender);
        node.shutdown.run_until_cancelled(sending).await;
        drop(permit);
    });
    Ok(ReceiverStream::new(stream))
}

/// Deletes the logs of all containers of the selected replicas.
pub(super) async fn purge(service: &NodeService, request: SearchLogsRequest) -> Result<PurgeLogsReply, ApiError> {
    let node = service.clone();
    let purging = service.shared.on_disk(move |disk| {
        let directories = disk.log_directories()?;
        let selection = Selection {
            containers: Containers::All,
            // A service called `web.1` is no slot of `web`.
            name: String::new(),
            ..Selection::new(&node, request, &directories)
        };
        let purged = disk.history.purge(&selection, &directories);
        purged.map_err(|error| ApiError::internal("logs", format!("failed to delete: {error}")))
    });
    Ok(PurgeLogsReply {
        bytes: purging.await?,
        missing_nodes: Vec::new(),
    })
}

/// Sends the results of a search, and returns whether the client has taken them all.
pub(super) async fn send(node: &NodeService, namespace: &str, mut search: Search, sender: &Sender<LogRecord>) -> bool {
    while !sender.is_closed() {
        let batch;
        (batch, search) = blocking_in_turn("search", namespace, move || (search.next_batch(), search)).await;
        let Some(batch) = batch else { return true };
        for found in batch {
            if sender.send(Ok(record_of(node, found))).await.is_err() {
                return false;
            }
        }
    }
    false
}

/// Returns the lines that a request selects. Compiling its filter blocks.
pub(super) fn query_of(request: &LogsRequest) -> Result<LogQuery, ApiError> {
    let filter = request.filter.clone().unwrap_or_default();
    let filter = LineFilter::new(&filter.pattern, filter.is_literal, filter.fields).map_err(|error| {
        let reason = error.to_string();
        // The error of a regular expression repeats it on several lines.
        let reason = reason.lines().last().unwrap_or_default().trim_start_matches("error: ");
        ApiError::invalid("pattern", reason).hint("search for plain text with --fixed-strings")
    })?;
    let until_ns = Some(request.until_ms.saturating_mul(NS_PER_MS)).filter(|until| *until > 0);
    Ok(LogQuery {
        times_ns: request.since_ms.saturating_mul(NS_PER_MS)..=until_ns.unwrap_or(u64::MAX),
        tail: usize::try_from(request.tail).ok(),
        filter,
    })
}

pub(super) fn unreadable(error: &io::Error) -> ApiError {
    ApiError::internal("log", format!("failed to read: {error}"))
}

fn record_of(node: &NodeService, found: Found) -> LogRecord {
    let (Found::Line(source, _) | Found::Damage(source, _)) = &found;
    // Users know a global replica by the name of its node.
    let is_global = source.slot.parse() == Ok(node.diagnostics.node);
    let mut replica = format!(
        "{}.{}",
        source.service,
        if is_global { &node.node } else { &source.slot }
    );
    if !source.is_main {
        replica = format!("{replica}/{}", source.container);
    }
    let record = LogRecord {
        replica,
        node: node.node.clone(),
        namespace: source.namespace.clone(),
        replica_id: source.replica.to_string(),
        revision: source.revision,
        ..LogRecord::default()
    };
    match found {
        Found::Line(_, line) => LogRecord {
            at_ns: line.at_ns,
            stream: if line.is_stderr { 2 } else { 1 },
            line: line.text.into(),
            partial: line.is_partial,
            ..record
        },
        Found::Damage(_, error) => LogRecord {
            line: format!(
                "some lines of {} on node {} are damaged: {error}",
                record.replica, record.node
            )
            .into(),
            stream: 2,
            warning: true,
            ..record
        },
    }
}

/// The logs that a request names.
struct Selection {
    namespace: String,
    /// A service, `SERVICE.SLOT` or a replica id; empty for a namespace or the cluster.
    name: String,
    services: ServiceNames,
    containers: Containers,
    /// The slot of this node's global replicas, and the name under which users know it.
    node_slot: String,
    node_name: String,
    excluded: BTreeSet<ReplicaId>,
}

/// The selected containers of a replica.
enum Containers {
    All,
    Main,
    Named(String),
    /// Those of the selected Compose services, of which some run in the replicas of another.
    OfServices,
}

impl Selection {
    fn new(node: &NodeService, request: SearchLogsRequest, directories: &[LogDirectory]) -> Self {
        let logs = request.logs.unwrap_or_default();
        let containers = match (logs.container, logs.replica.is_empty(), logs.services.is_empty()) {
            (name, ..) if !name.is_empty() => Containers::Named(name),
            (_, false, _) => Containers::Main,
            (_, true, false) => Containers::OfServices,
            (_, true, true) => Containers::All,
        };
        let present = directories.iter().filter(|log| logs.removed && !log.is_removed);
        Self {
            namespace: logs.namespace,
            services: ServiceNames {
                names: if logs.replica.is_empty() {
                    logs.services
                } else {
                    vec![logs.replica.clone()]
                },
                cron_jobs: request.cron_jobs,
            },
            name: logs.replica,
            containers,
            node_slot: node.diagnostics.node.to_string(),
            node_name: node.node.clone(),
            excluded: present.map(|log| log.source.replica).collect(),
        }
    }

    /// Returns the slot that the name has after a service.
    fn slot_of(&self, service: &str) -> Option<&str> {
        let slot = self.name.strip_prefix(service)?.strip_prefix('.')?;
        Some(if slot == self.node_name { &self.node_slot } else { slot })
    }
}

impl Selector for Selection {
    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn may_include(&self, service: &str) -> bool {
        let is_anywhere = matches!(self.containers, Containers::OfServices) || self.name.parse::<ReplicaId>().is_ok();
        is_anywhere || self.services.includes(service) || self.slot_of(service).is_some()
    }

    fn includes(&self, source: &LogSource) -> bool {
        let is_named = self.services.includes(&source.service)
            || self.slot_of(&source.service) == Some(source.slot.as_str())
            || self.name.parse() == Ok(source.replica);
        let is_selected = match &self.containers {
            Containers::All => is_named,
            Containers::Named(name) => is_named && *name == source.container,
            Containers::OfServices if !source.is_main => self.services.includes(&source.container),
            Containers::Main | Containers::OfServices => is_named && source.is_main,
        };
        is_selected && !self.excluded.contains(&source.replica)
    }
}
