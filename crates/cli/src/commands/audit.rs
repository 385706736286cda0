//! `gantry audit`: shows the audit log.

use clap::{Args, ValueEnum};
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::Timestamp;
use gantry_model::audit::AuditRecord;
use gantry_proto::api::{AuditOutcome, ListAuditRecordsRequest};
use gantry_rpc::Idempotency;
use serde_json::json;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Column, Table, age};

// Arguments of `gantry audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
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

fn parse_time(text: &str) -> Result<Timestamp, String> {
    age::parse_time(text, System.now())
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
    let mut request = ListAuditRecordsRequest {
        namespace: global.namespace(),
        user: args.user.clone().unwrap_or_default(),
        outcome: outcome.into(),
        since_ms: args.since.map_or(0, |since| since.0),
        ..ListAuditRecordsRequest::default()
    };
    let columns = ["TIME", "USER", "VERB", "RESOURCE", "NAMESPACE", "NAME", "OUTCOME"].map(Column::new);
    let wide = ["METHOD", "SOURCE", "CREDENTIAL"].map(Column::wide);
    let mut table = Table::new(columns.into_iter().chain(wide).collect());
    loop {
        let page = client
            .access(Idempotency::Idempotent, &request, |mut access, request| async move {
                access.list_audit_records(request).await
            })
            .await?;
        for message in page.records {
            let record = AuditRecord::try_from(message)?;
            table.push(record.sequence.to_string(), cells(&record), json!(record));
        }
        if page.next_page_token.is_empty() {
            break;
        }
        request.page_token = page.next_page_token;
    }
    output::list(global.output, &table, "no audit records found")?;
    Ok(())
}

fn cells(record: &AuditRecord) -> [String; 10] {
    let time = age::precise(record.at);
    let outcome = match record.suppressed {
        0 => record.outcome.to_string(),
        more => format!("{} (+{more})", record.outcome),
    };
    let cells = [
        &time,
        &record.user,
        &record.verb,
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
    fn suppressed_calls_are_counted() {
        let record = AuditRecord {
            name: "web".to_string(),
            suppressed: 3,
            ..AuditRecord::default()
        };
        assert_eq!(cells(&record)[5..7], ["web", "allowed (+3)"]);
    }
}
