//! `gantry logs`: prints the logs of replicas and containers.

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::{Client, Engine, next_message};
use gantry_model::{ReplicaId, Timestamp};
use gantry_proto::api::{LogRecord, LogsRequest};
use serde_json::json;

use super::names;
use crate::args::{Global, NodeArgs};
use crate::complete;
use crate::failure::Outcome;
use crate::output::{self, Format, age, style};
use crate::values::{parse_time, tail};

const STDERR: u32 = 2;

// Arguments of `gantry logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Service, SERVICE.SLOT, replica ID or standalone container
    #[arg(add = ArgValueCompleter::new(complete::replicas))]
    object: String,
    /// Show the logs of this init container or sidecar
    #[arg(short, long, value_name = "NAME", default_value = "", hide_default_value = true)]
    container: String,
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Show the logs of replicas that were removed in the last hour, also of a deleted service
    #[arg(long, conflicts_with = "follow")]
    removed: bool,
    /// Show logs since a timestamp or a relative duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
    /// Show logs before a timestamp or a relative duration
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Timestamp>,
    /// Number of lines to show from the end of each slot's logs, or `all`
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
    let standalone = match args.removed {
        true => None,
        false => Engine::for_standalone(global, args.node.name(), &args.object).await?,
    };
    let (namespace, replica, container) = match standalone {
        Some(_) => {
            let (namespace, name) = global.qualified(&args.object);
            (namespace, name, String::new())
        }
        None => names::container(global, &Client::open(global).await?, &args.object).await?,
    };
    let request = LogsRequest {
        replica: replica.clone(),
        follow: args.follow,
        tail: args.tail,
        since_ms: args.since.unwrap_or_default().0,
        namespace,
        until_ms: args.until.unwrap_or_default().0,
        container: if args.container.is_empty() {
            container
        } else {
            args.container.clone()
        },
        removed: args.removed,
        ..LogsRequest::default()
    };
    let is_single = standalone.is_some() || is_single_replica(&replica);
    let mut stream = match standalone {
        Some(engine) => engine.logs(request).await?,
        None => Client::open(global).await?.cluster().logs(&request).await?,
    };
    let mut printer = Printer::new(global.output);
    let prefix = (!args.no_prefix && !is_single).then(style::on_stdout);
    let mut is_empty = true;
    while let Some(record) = next_message(&mut stream).await? {
        printer.print(&record, &head(&record, prefix, args.timestamps))?;
        is_empty = false;
    }
    if is_empty && args.removed {
        output::note(&format!("no node retains logs of {}", args.object));
    }
    Ok(())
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
