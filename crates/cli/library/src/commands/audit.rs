//! `gantry audit`: shows the audit log.

use std::time::Duration;

use clap::{Args, ValueEnum};
use gantry_client::Client;
use gantry_model::audit::AuditRecord;
use gantry_model::{ApiError, ErrorCode, Timestamp, plural};
use gantry_proto::Convert;
use gantry_proto::api::{AuditOutcome, ListAuditRecordsRequest};
use serde_json::{Value, json};

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Format, Table, age};
use crate::values::parse_time;

const COLUMNS: [&str; 7] = ["TIME", "USER", "VERB", "RESOURCE", "NAMESPACE", "NAME", "OUTCOME"];

/// The interval between requests with `--follow`. The log keeps the latest 2,000 records in any case.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

// Arguments of `gantry audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Keep streaming new records, one per line
    #[arg(short, long)]
    follow: bool,
    /// Only show the calls of this user
    #[arg(long)]
    user: Option<String>,
    /// Only show calls with this outcome
    #[arg(long, value_enum)]
    outcome: Option<OutcomeFilter>,
    /// Show calls since a timestamp or a relative duration, such as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum OutcomeFilter {
    Allowed,
    Failed,
    Denied,
}

/// Prints audit records, oldest first.
pub async fn run(global: &Global, args: &AuditArgs) -> Outcome {
    let client = Client::open(global).await?;
    let outcome = match args.outcome {
        None => AuditOutcome::Unspecified,
        Some(OutcomeFilter::Allowed) => AuditOutcome::Allowed,
        Some(OutcomeFilter::Failed) => AuditOutcome::Failed,
        Some(OutcomeFilter::Denied) => AuditOutcome::Denied,
    };
    let request = ListAuditRecordsRequest {
        namespace: global.namespace(),
        user: args.user.clone().unwrap_or_default(),
        outcome: outcome.into(),
        since_ms: args.since.map_or(0, |since| since.0),
        ..ListAuditRecordsRequest::default()
    };
    if args.follow {
        return follow(global, &client, request).await;
    }
    let mut table = Table::new(&COLUMNS).wide(&["METHOD", "SOURCE", "CREDENTIAL"]);
    let (records, _) = list(&client, request).await?;
    for record in records {
        table.push(record.sequence.to_string(), cells(&record), json!(record));
    }
    global.print_list(&table, "no audit records found")
}

/// Returns the records of all pages, and the sequence number up to which they cover the log.
async fn list(client: &Client, mut request: ListAuditRecordsRequest) -> Result<(Vec<AuditRecord>, u64), ApiError> {
    let mut records = Vec::new();
    loop {
        let page = client.access().list_audit_records(&request).await?;
        for message in page.records {
            records.push(AuditRecord::from_proto(message)?);
        }
        if page.next_page_token.is_empty() {
            return Ok((records, page.last_sequence));
        }
        request.page_token = page.next_page_token;
    }
}

/// Prints each record once, also across a change of leader or a time without a quorum.
async fn follow(global: &Global, client: &Client, mut request: ListAuditRecordsRequest) -> Outcome {
    let is_complete =
        request.namespace.is_empty() && request.user.is_empty() && request.outcome() == AuditOutcome::Unspecified;
    loop {
        match list(client, request.clone()).await {
            Ok((_, last_sequence)) if last_sequence < request.after_sequence => {
                output::note("warning: the cluster was restored, so its audit log is printed again");
                request.after_sequence = 0;
            }
            Ok((records, last_sequence)) => {
                let received = records.len() as u64;
                let missed = (last_sequence - request.after_sequence).saturating_sub(received);
                if is_complete && request.after_sequence > 0 && missed > 0 {
                    let missed = plural(missed, "record");
                    output::note(&format!("warning: missed {missed}; see the logs of the servers"));
                }
                for record in &records {
                    let name = record.sequence.to_string();
                    output::stream_item(global.output, &name, (&json!(record), &Value::Null), || {
                        line(global, record)
                    })?;
                }
                request.after_sequence = last_sequence;
            }
            Err(error) if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) => {
                output::note(&format!("warning: {error}; retrying"));
            }
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the cells of a record as a line of a stream.
fn line(global: &Global, record: &AuditRecord) -> String {
    let cells = cells(record);
    let shown = if global.output == Format::Wide {
        cells.len()
    } else {
        COLUMNS.len()
    };
    let cells = cells
        .iter()
        .take(shown)
        .map(|cell| if cell.is_empty() { "-" } else { cell.as_str() });
    cells.collect::<Vec<_>>().join("  ")
}

fn cells(record: &AuditRecord) -> [String; 10] {
    let time = age::precise(record.at);
    let outcome = match record.suppressed {
        0 => record.outcome.to_string(),
        more => format!("{} (+{more})", record.outcome),
    };
    // A call that its handler authorizes has no verb.
    let verb = match record.method.rsplit_once('/') {
        Some((_, method)) if record.verb.is_empty() => method.to_string(),
        Some(_) | None => record.verb.clone(),
    };
    let cells = [
        &time,
        &record.user,
        &verb,
        &record.resource,
        &record.namespace,
        &record.name,
        &outcome,
        &record.method,
        &record.source,
        &record.credential,
    ];
    cells.map(String::clone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_without_a_verb_shows_its_method() {
        let record = AuditRecord {
            method: "gantry.api.v1.Ci/ClosePreview".to_string(),
            ..AuditRecord::default()
        };
        assert_eq!(cells(&record)[2], "ClosePreview");
    }

    #[test]
    fn suppressed_calls_are_counted() {
        let record = AuditRecord {
            name: "web".to_string(),
            suppressed: 3,
            ..AuditRecord::default()
        };
        assert_eq!(cells(&record)[5..7], ["web", "allowed (+3)"]);
    }
}
