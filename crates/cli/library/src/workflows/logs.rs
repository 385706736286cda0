//! `gantry logs`: prints, searches and purges the logs of replicas and containers.

use std::collections::BTreeMap;

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use futures::stream::{self, StreamExt, TryStreamExt};
use gantry_auth::resource::REPLICAS_LOG;
use gantry_client::{Client, Engine, next_message};
use gantry_model::version::ClusterVersion;
use gantry_model::{ApiError, ByteSize, ReplicaId, Timestamp};
use gantry_proto::api::{LogFilter, LogRecord, LogsRequest, PurgeLogsRequest};
use serde_json::json;
use tonic::Streaming;

use super::{access, names};
use crate::args::{Global, NodeArgs};
use crate::complete;
use crate::failure::Outcome;
use crate::output::{self, Format, age, style};
use crate::prompt::confirm;
use crate::values::{pairs, parse_time, tail};

const STDERR: u32 = 2;

// Arguments of `gantry logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Service, SERVICE.SLOT, replica ID or standalone container [default: the namespace, or all that you may read]
    #[arg(add = ArgValueCompleter::new(complete::replicas))]
    object: Option<String>,
    /// Show only the lines that match a regular expression; case is ignored unless it has an upper-case letter
    #[arg(short, long, value_name = "PATTERN", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Treat the pattern as plain text
    #[arg(short = 'F', long, requires = "grep")]
    fixed_strings: bool,
    /// Show only the JSON lines with this value, such as level=error or http.status=500
    #[arg(long, value_name = "KEY=VALUE")]
    field: Vec<String>,
    /// Delete all logs of the service from the nodes
    #[arg(long, requires = "object", conflicts_with_all = ["grep", "field", "follow", "since", "until", "tail", "container", "node", "removed"])]
    purge: bool,
    /// Do not prompt for confirmation of --purge
    #[arg(long, requires = "purge")]
    force: bool,
    /// Show the logs of this init container or sidecar
    #[arg(short, long, value_name = "NAME", default_value = "", hide_default_value = true)]
    container: String,
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Show only the logs of replicas that no longer exist
    #[arg(long, hide = true, conflicts_with = "follow")]
    removed: bool,
    /// Show logs since a timestamp or a relative duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Show logs before a timestamp or a relative duration
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Timestamp>,
    /// Number of lines to show from the end of each slot's logs (in a search, of each node's), or `all`
    #[arg(long, value_name = "LINES", default_value = "all", value_parser = tail, allow_negative_numbers = true)]
    tail: i64,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Do not prefix lines with the replica name
    #[arg(long)]
    no_prefix: bool,
    /// Ignored; log lines have no extra details, as with Docker's default drivers
    #[arg(long, hide = true)]
    details: bool,
}

/// Prints the logs.
pub async fn run(global: &Global, args: &LogsArgs) -> Outcome {
    let mut request = args.to_request()?;
    let Some(object) = &args.object else {
        return print_namespaces(global, args, request).await;
    };
    if args.purge {
        return purge(global, object, args.force).await;
    }
    if !args.removed
        && let Some(engine) = Engine::for_standalone(global, args.node.name(), object).await?
    {
        (request.namespace, request.replica) = global.qualified(object);
        return print(
            global,
            args,
            Prefix::None,
            vec![(String::new(), engine.logs(request).await?)],
        )
        .await;
    }
    let client = connect(global, &request).await?;
    let container;
    (request.namespace, request.replica, container) = names::container(global, &client, object).await?;
    if request.container.is_empty() {
        request.container = container;
    }
    let prefix = if is_single_replica(&request.replica) {
        Prefix::None
    } else {
        Prefix::Replica
    };
    let records = client.cluster().logs(&request).await?;
    print(global, args, prefix, vec![(request.namespace, records)]).await
}

impl LogsArgs {
    /// Returns the request without its object.
    fn to_request(&self) -> Result<LogsRequest, ApiError> {
        if self.since.zip(self.until).is_some_and(|(since, until)| since > until) {
            return Err(ApiError::invalid("--since", "is later than --until").hint("swap them"));
        }
        let filter = LogFilter {
            pattern: self.grep.clone().unwrap_or_default(),
            is_literal: self.fixed_strings,
            fields: fields(&self.field)?,
        };
        Ok(LogsRequest {
            follow: self.follow,
            tail: self.tail,
            since_ms: self.since.unwrap_or_default().0,
            until_ms: self.until.unwrap_or_default().0,
            container: self.container.clone(),
            removed: self.removed,
            history: !self.follow,
            filter: (self.grep.is_some() || !self.field.is_empty()).then_some(filter),
            ..LogsRequest::default()
        })
    }
}

fn fields(texts: &[String]) -> Result<BTreeMap<String, String>, ApiError> {
    let fields = pairs("--field", texts)?;
    if fields.len() < texts.len() || texts.iter().any(|text| !text.contains('=')) {
        let error = ApiError::invalid("--field", "expected KEY=VALUE, and each key once");
        return Err(error.hint("for alternatives, use --grep 'a|b'"));
    }
    if fields.keys().any(|key| key.ends_with(['<', '>', '!', '~'])) {
        let error = ApiError::invalid("--field", "compares only for equality");
        return Err(error.hint("for a range, use a pattern such as --grep '\"status\":5..'"));
    }
    Ok(fields)
}

/// Fails if the servers may be those of 0.1.0, which would ignore the filter.
async fn connect(global: &Global, request: &LogsRequest) -> Result<Client, ApiError> {
    let client = Client::open(global).await?;
    if request.filter.is_some() && ClusterVersion(client.status().await?.version) < ClusterVersion::HISTORY {
        let error = ApiError::conflict(
            "a search in logs",
            format!("needs cluster version {}", ClusterVersion::HISTORY),
        );
        return Err(error.hint("finish the upgrade; `gantry cluster status` shows how"));
    }
    Ok(client)
}

/// Prints the logs of the selected namespace, or of all that the caller may read.
async fn print_namespaces(global: &Global, args: &LogsArgs, request: LogsRequest) -> Outcome {
    if args.node.name().is_some() {
        return Err(ApiError::invalid("--node", "requires a container")
            .hint("name one, or leave out --node")
            .into());
    }
    let client = connect(global, &request).await?;
    let mut namespaces = access::readable_namespaces(global, &client, REPLICAS_LOG).await?;
    if args.follow && namespaces == [""] {
        namespaces = client
            .namespaces("")
            .await?
            .into_iter()
            .map(|namespace| namespace.name)
            .collect();
    }
    let mut streams = Vec::new();
    for namespace in namespaces {
        let request = LogsRequest {
            namespace: namespace.clone(),
            ..request.clone()
        };
        streams.push((namespace, client.cluster().logs(&request).await?));
    }
    let prefix = if global.namespace.is_some() {
        Prefix::Replica
    } else {
        Prefix::Namespace
    };
    print(global, args, prefix, streams).await
}

/// How much of its source precedes a line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Prefix {
    None,
    Replica,
    Namespace,
}

/// Prints streams, each with the namespace of its request. Unless they are followed, one comes after another.
async fn print(
    global: &Global,
    args: &LogsArgs,
    prefix: Prefix,
    streams: Vec<(String, Streaming<LogRecord>)>,
) -> Outcome {
    let streams = streams
        .into_iter()
        .map(|(namespace, records)| records_in(namespace, records).boxed_local());
    let mut records = match args.follow {
        true => stream::select_all(streams).boxed_local(),
        false => stream::iter(streams).flatten().boxed_local(),
    };
    let mut printer = Printer::new(global.output);
    let colored = (!args.no_prefix && prefix != Prefix::None).then(style::on_stdout);
    let mut is_empty = true;
    while let Some(record) = records.try_next().await? {
        let namespace = if prefix == Prefix::Namespace && colored.is_some() {
            format!("{}/", record.namespace)
        } else {
            String::new()
        };
        printer.print(
            &record,
            &format!("{namespace}{}", head(&record, colored, args.timestamps)),
        )?;
        is_empty &= record.warning;
    }
    if is_empty && (args.removed || args.grep.is_some() || !args.field.is_empty()) {
        output::note("no line matches");
    }
    Ok(())
}

fn records_in(
    namespace: String,
    records: Streaming<LogRecord>,
) -> impl stream::Stream<Item = Result<LogRecord, ApiError>> {
    let all = stream::try_unfold(records, async |mut records| {
        Ok(next_message(&mut records).await?.map(|record| (record, records)))
    });
    all.map_ok(move |mut record: LogRecord| {
        if record.namespace.is_empty() {
            record.namespace.clone_from(&namespace);
        }
        record
    })
}

async fn purge(global: &Global, object: &str, is_confirmed: bool) -> Outcome {
    let client = Client::open(global).await?;
    let (mut namespace, service) = names::service(global, &client, object).await?;
    if namespace.is_empty() {
        let found = client.service("", &service).await;
        namespace = found
            .map_err(|error| error.hint("name a deleted service as NAMESPACE/NAME"))?
            .namespace
            .to_string();
    }
    if !confirm(&format!("delete all logs of {namespace}/{service}?"), is_confirmed)? {
        return Ok(());
    }
    let name = format!("{namespace}/{service}");
    let reply = client
        .cluster()
        .purge_logs(&PurgeLogsRequest { namespace, service })
        .await?;
    output::emit(&format!("deleted {} of logs of {name}\n", ByteSize(reply.bytes)))?;
    if reply.missing_nodes.is_empty() {
        return Ok(());
    }
    let reason = format!("may remain on these nodes: {}", reply.missing_nodes.join("; "));
    Err(ApiError::unavailable(format!("logs of {name}"), reason)
        .hint("run the command again when they are back")
        .into())
}

/// Returns whether the argument names a single replica, which makes a prefix redundant.
fn is_single_replica(argument: &str) -> bool {
    let slot = argument.rsplit_once('.').map(|(_, slot)| slot);
    argument.parse::<ReplicaId>().is_ok() || slot.is_some_and(|slot| slot.parse::<u32>().is_ok())
}

/// Returns what precedes a line: the replica and its node, and the time. `prefix` holds whether the name is colored.
fn head(record: &LogRecord, prefix: Option<bool>, timestamps: bool) -> String {
    let mut head = String::new();
    if let Some(colored) = prefix {
        head.push_str(&style::name(&record.replica, colored));
        if !record.node.is_empty() {
            head.push_str(&format!("@{}", record.node));
        }
        head.push_str(" | ");
    }
    if timestamps {
        head.push_str(&age::precise(Timestamp(record.at_ns / 1_000_000)));
        head.push(' ');
    }
    head
}

/// Prints log records as lines or objects.
pub struct Printer {
    format: Format,
    /// The replica and stream of the current unterminated line.
    open: Option<(String, u32)>,
}

impl Printer {
    pub const fn new(format: Format) -> Self {
        Self { format, open: None }
    }

    /// Prints a record. `head` precedes a new line.
    pub fn print(&mut self, record: &LogRecord, head: &str) -> std::io::Result<()> {
        if record.warning {
            output::note(&format!("warning: {}", String::from_utf8_lossy(&record.line)));
            return Ok(());
        }
        match self.format {
            Format::Table | Format::Wide | Format::Name => {
                let bytes = self.line(record, head);
                if record.stream == STDERR {
                    output::note_bytes(&bytes)
                } else {
                    output::emit_bytes(&bytes)
                }
            }
            Format::Json | Format::Yaml | Format::Template(_) => {
                let json = json!({
                    "replica": record.replica, "node": record.node, "at_ns": record.at_ns,
                    "stream": if record.stream == STDERR { "stderr" } else { "stdout" },
                    "line": String::from_utf8_lossy(&record.line), "partial": record.partial,
                    "namespace": record.namespace, "replica_id": record.replica_id, "revision": record.revision,
                });
                output::stream_item(
                    self.format,
                    &record.replica,
                    (&json, &serde_json::Value::Null),
                    String::new,
                )
            }
        }
    }

    /// Formats a record. A long line arrives in parts and is prefixed once, unless another line interrupts it.
    fn line(&mut self, record: &LogRecord, head: &str) -> Vec<u8> {
        let own = (record.replica.clone(), record.stream);
        let mut bytes = Vec::new();
        let continues = self.open.as_ref() == Some(&own);
        if self.open.is_some() && !continues {
            bytes.push(b'\n');
        }
        if !continues {
            bytes.extend_from_slice(output::escape::for_terminal(head).as_bytes());
        }
        bytes.extend_from_slice(&record.line);
        if record.partial {
            self.open = Some(own);
        } else {
            bytes.push(b'\n');
            self.open = None;
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(replica: &str, line: &str, partial: bool) -> LogRecord {
        LogRecord {
            replica: replica.to_string(),
            at_ns: 1_500_000_000,
            stream: 1,
            line: line.as_bytes().to_vec().into(),
            node: "alpha".to_string(),
            partial,
            ..LogRecord::default()
        }
    }

    #[test]
    fn partial_lines_are_joined_per_replica() {
        let mut printer = Printer::new(Format::Table);
        let mut text = String::new();
        for (replica, line, partial) in [
            ("web.1", "a", true),
            ("web.1", "b", false),
            ("web.1", "c", true),
            ("web.2", "d", false),
        ] {
            let record = record(replica, line, partial);
            let head = head(&record, Some(false), false);
            text.push_str(&String::from_utf8_lossy(&printer.line(&record, &head)));
        }
        assert_eq!(text, "web.1@alpha | ab\nweb.1@alpha | c\nweb.2@alpha | d\n");
    }

    #[test]
    fn single_replica_has_no_prefix() {
        assert!(is_single_replica("web.3") && is_single_replica("0123456789abc"));
        assert!(!is_single_replica("web") && !is_single_replica("my.web"));
        assert_eq!(
            head(&record("web.1", "", false), None, true),
            "1970-01-01T00:00:01.500Z "
        );
    }
}
