//! `gantry compose logs`: the logs of a project, interleaved, with Compose's prefixes.

use std::collections::BTreeMap;

use clap::Args;
use gantry_client::{Client, next_message};
use gantry_env::{Env, System};
use gantry_model::{ApiError, ErrorCode, Timestamp};
use gantry_proto::api::{LogRecord, LogsRequest};
use tonic::Streaming;

use super::project::Project;
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output::{self, Format, style};
use crate::values::{parse_time, tail};
use crate::workflows::logs::Printer;
use crate::workflows::manifest::ManifestArgs;
use crate::workflows::names;

const STDOUT: u32 = 1;

// Arguments of `gantry compose logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    /// Follow log output, also of replicas that start later
    #[arg(short, long)]
    follow: bool,
    /// Slot of the replica, if one service is named
    #[arg(long)]
    index: Option<u32>,
    #[command(flatten)]
    options: Options,
    /// Show logs before a timestamp or a relative duration
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<Timestamp>,
    /// Number of lines to show from the end of each slot's logs, or `all`
    #[arg(long, value_name = "LINES", default_value = "all", value_parser = tail, allow_negative_numbers = true)]
    tail: i64,
    /// Services to show [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

// Which lines are shown, and how.
#[derive(Debug, Default, Args)]
#[group(id = "log_options")]
pub struct Options {
    /// Show logs since a timestamp or a relative duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub since: Option<Timestamp>,
    /// Show timestamps
    #[arg(short, long)]
    pub timestamps: bool,
    /// Produce monochrome output
    #[arg(long)]
    pub no_color: bool,
    /// Do not prefix lines with the replica name
    #[arg(long = "no-log-prefix")]
    pub no_prefix: bool,
}

/// Prints the logs.
pub async fn run(global: &Global, files: &ManifestArgs, args: LogsArgs) -> Outcome {
    let project = Project::select(global, files)?;
    let client = Client::open(global).await?;
    let mut request = LogsRequest {
        follow: args.follow,
        tail: args.tail,
        until_ms: args.until.unwrap_or_default().0,
        // As in Compose, a project that is up again starts with empty logs, unless a time asks for more.
        history: !args.follow && args.tail < 0 && (args.until.is_some() || args.options.since.is_some()),
        ..request_for(&project.namespace, args.services, &args.options)
    };
    narrow(&project, &client, &mut request, args.index).await?;
    let mut lines = Lines::new(&client, &request, args.options, global.output).await?;
    lines.stream(&client, &request).await
}

/// Follows the logs of services, or of all if none is named. When `end` completes, prints the remaining lines and returns.
pub async fn follow(
    client: &Client,
    namespace: &str,
    services: Vec<String>,
    options: Options,
    end: impl Future<Output = ()>,
) -> Outcome {
    let mut request = request_for(namespace, services, &options);
    let mut lines = Lines::new(client, &request, options, Format::Table).await?;
    request.follow = true;
    tokio::select! {
        result = lines.stream(client, &request) => return result,
        () = end => {}
    }
    request.follow = false;
    lines.stream(client, &request).await
}

fn request_for(namespace: &str, services: Vec<String>, options: &Options) -> LogsRequest {
    LogsRequest {
        namespace: namespace.to_string(),
        services,
        tail: -1,
        since_ms: options.since.unwrap_or_default().0,
        ..LogsRequest::default()
    }
}

/// Checks the names of the request, and makes it one for a single replica if the name or the index denotes one.
async fn narrow(project: &Project, client: &Client, request: &mut LogsRequest, index: Option<u32>) -> Outcome {
    let deployed = client.services(&project.namespace).await?;
    let is_service = |name: &str| {
        let declared = project.manifest.iter().flat_map(|manifest| manifest.images.keys());
        let further = deployed
            .iter()
            .flat_map(|service| service.spec.template.containers.iter().skip(1));
        let mut all = (deployed.iter().map(|service| &service.name))
            .chain(further.map(|container| &container.name))
            .chain(declared);
        all.any(|known| known.as_str() == name)
    };
    let unknown = request.services.iter().find(|name| !is_service(name));
    request.replica = match (request.services.as_slice(), index, unknown) {
        ([service], Some(index), _) => format!("{service}.{index}"),
        (_, Some(_), _) => {
            return Err(ApiError::invalid("--index", "requires exactly one service").into());
        }
        (_, None, None) => return Ok(()),
        ([_], None, Some(name)) => names::resolve(&project.global, client, name).await?.1,
        (_, None, Some(name)) => {
            let error = ApiError::not_found(format!("service {name}"), "not found");
            return Err(error.hint("name services of the project, or a single replica").into());
        }
    };
    request.services.clear();
    Ok(())
}

/// Converts `web.1` to `web-1`, and `web.1/vpn`, which is a service in the replicas of `web`, to `vpn-1`.
fn compose_name(name: &str) -> String {
    let (replica, container) = name.split_once('/').unwrap_or((name, ""));
    let (service, slot) = replica.rsplit_once('.').unwrap_or((replica, ""));
    format!("{}-{slot}", if container.is_empty() { service } else { container })
}

/// The time of the last printed record of a log, and the number of records with that time.
type Position = (u64, usize);

struct Lines {
    printer: Printer,
    options: Options,
    /// Whether lines are printed as text, and whether in color.
    is_text: bool,
    is_colored: bool,
    /// The color index of each name.
    colors: BTreeMap<String, usize>,
    width: usize,
    /// By replica and node.
    printed: BTreeMap<(String, String), Position>,
}

impl Lines {
    /// Aligns the prefixes for the replicas that exist already.
    async fn new(client: &Client, request: &LogsRequest, options: Options, format: Format) -> Result<Self, ApiError> {
        let mut lines = Self {
            printer: Printer::new(format),
            is_text: matches!(format, Format::Table | Format::Wide | Format::Name),
            is_colored: !options.no_color && style::on_stdout(),
            options,
            colors: BTreeMap::new(),
            width: 0,
            printed: BTreeMap::new(),
        };
        if request.replica.is_empty() {
            for service in client.services(&request.namespace).await? {
                let is_named = request.services.iter().any(|name| name == service.name.as_str());
                if is_named || (request.services.is_empty() && !service.spec.is_one_off()) {
                    let last = format!("{}-{}", service.name, service.spec.mode.slots().unwrap_or(1));
                    lines.width = lines.width.max(last.len());
                }
            }
        }
        Ok(lines)
    }

    /// Prints the logs. If a followed stream breaks, continues on a new one without losing or repeating lines.
    async fn stream(&mut self, client: &Client, request: &LogsRequest) -> Outcome {
        let mut resumed = request.clone();
        resumed.tail = -1;
        // Otherwise, each log that had lines has a position.
        if request.tail == 0 {
            resumed.since_ms = request.since_ms.max(System.now().0);
        }
        let mut records = client.cluster().logs(request).await?;
        loop {
            match self.print(&mut records).await {
                Err(Failure::Problem(error)) if request.follow && error.code == ErrorCode::Unavailable => {
                    output::note(&format!("warning: reconnecting to the logs: {}", error.reason));
                }
                outcome => return outcome,
            }
            records = client.reopen_logs(&resumed).await?;
        }
    }

    /// Prints the records that no earlier stream has delivered.
    async fn print(&mut self, records: &mut Streaming<LogRecord>) -> Outcome {
        let mut earlier = self.printed.clone();
        while let Some(mut record) = next_message(records).await? {
            let log = (record.replica.clone(), record.node.clone());
            if earlier
                .get_mut(&log)
                .is_some_and(|position| skips(position, record.at_ns))
            {
                continue;
            }
            let position = self.printed.entry(log).or_default();
            let before = if position.0 == record.at_ns { position.1 } else { 0 };
            *position = (record.at_ns, before + 1);
            // Compose prints both streams to standard output.
            if self.is_text {
                record.stream = STDOUT;
            }
            let head = if record.warning {
                String::new()
            } else {
                self.head(&record)
            };
            self.printer.print(&record, &head)?;
        }
        Ok(())
    }

    fn head(&mut self, record: &LogRecord) -> String {
        let mut head = String::new();
        if !self.options.no_prefix {
            let name = compose_name(&record.replica);
            let next = self.colors.len();
            self.width = self.width.max(name.len());
            let prefix = format!("{name:<width$}  | ", width = self.width);
            head = style::nth_name(&prefix, *self.colors.entry(name).or_insert(next), self.is_colored);
        }
        if self.options.timestamps {
            let time = jiff::Timestamp::from_nanosecond(record.at_ns.into()).unwrap_or_default();
            head.push_str(&format!("{time:.9} "));
        }
        head
    }
}

/// Returns whether the next record of a log precedes the position, and counts it.
fn skips((last_ns, count): &mut Position, at_ns: u64) -> bool {
    if at_ns == *last_ns && *count > 0 {
        *count -= 1;
        return true;
    }
    at_ns < *last_ns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_named_as_in_compose() {
        let names = ["web.1", "my.web.12", "web.2/vpn", "agent.alpha"].map(compose_name);
        assert_eq!(names, ["web-1", "my.web-12", "vpn-2", "agent-alpha"]);
    }

    #[test]
    fn a_second_read_skips_exactly_the_printed_records() {
        let mut position = (5, 2);
        let skipped = [3, 5, 5, 5, 6].map(|at_ns| skips(&mut position, at_ns));
        assert_eq!(skipped, [true, true, true, false, false]);
    }
}
