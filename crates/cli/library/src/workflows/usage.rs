//! What services have used and served over a time, summed over the nodes: `gantry stats --since` and `gantry ingress stats`.

use std::collections::BTreeSet;

use futures::stream::{self, StreamExt, TryStreamExt};
use gantry_auth::resource::METRICS;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::{ApiError, ByteSize, Timestamp};
use gantry_proto::api::{
    RequestGroup, RequestStatistics, ResourceHistory, ResourceHistoryRequest, TrafficHistoryRequest, UsageCoverage,
};
use serde_json::{Value, json};

use super::{access, names};
use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Table, age};

/// The longest window of the API.
const WINDOW_SECONDS_MAX: u32 = 14 * 24 * 3600;

/// The longest window with the finest step.
const FINEST_SECONDS_MAX: u32 = 3600;

/// The histories that are requested at a time, as many as a server collects for one user.
const CALLS_MAX: usize = 8;

/// The characters of a trend, and their levels.
const TREND_WIDTH: usize = 12;
const LEVELS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A service, or with an empty name all of a namespace, or with two empty names all of the cluster.
struct Scope {
    namespace: String,
    service: String,
}

/// Returns the seconds from a time until now.
fn window_seconds(since: Timestamp) -> Result<u32, ApiError> {
    let seconds = u32::try_from(System.now().since(since).0 / 1000).unwrap_or(u32::MAX);
    // A relative time was parsed a moment ago.
    match seconds.saturating_sub(1) {
        0 => Err(ApiError::invalid("--since", "must be in the past")),
        1..=WINDOW_SECONDS_MAX => Ok(seconds.min(WINDOW_SECONDS_MAX)),
        _ => {
            Err(ApiError::invalid("--since", "must be at most 14 days ago").hint("use Prometheus for a longer history"))
        }
    }
}

async fn scopes(global: &Global, client: &Client, named: &[String]) -> Result<Vec<Scope>, ApiError> {
    let mut scopes = Vec::new();
    for text in named {
        let (namespace, name) = names::resolve(global, client, text).await?;
        let service = client.service(&namespace, &name).await?;
        scopes.push(Scope {
            namespace: service.namespace.to_string(),
            service: service.name.to_string(),
        });
    }
    if named.is_empty() {
        let namespaces = access::readable_namespaces(global, client, METRICS).await?;
        scopes.extend(namespaces.into_iter().map(|namespace| Scope {
            namespace,
            service: String::new(),
        }));
    }
    Ok(scopes)
}

fn warn_of_gaps<'a>(coverages: impl Iterator<Item = &'a UsageCoverage>) {
    for gap in BTreeSet::from_iter(coverages.flat_map(|coverage| &coverage.gaps)) {
        output::note(&format!("warning: {gap}"));
    }
}

/// Prints one row for each named service, or else for each that the caller may read.
pub async fn resources(global: &Global, named: &[String], since: Timestamp) -> Outcome {
    let window_seconds = window_seconds(since)?;
    let client = Client::open(global).await?;
    let mut requests = Vec::new();
    for scope in scopes(global, &client, named).await? {
        let mut services = client.services(&scope.namespace).await?;
        services.retain(|service| match scope.service.as_str() {
            "" => service.owner.is_none(),
            name => service.name.as_str() == name,
        });
        requests.extend(services.iter().map(|service| ResourceHistoryRequest {
            namespace: service.namespace.to_string(),
            service: service.name.to_string(),
            window_seconds,
            ..ResourceHistoryRequest::default()
        }));
    }
    let calls = requests.iter().map(|request| history_of(&client, request));
    let histories: Vec<ResourceHistory> = stream::iter(calls).buffered(CALLS_MAX).try_collect().await?;
    warn_of_gaps(histories.iter().flat_map(|history| &history.coverage));
    let mut table = Table::new(&[
        "SERVICE",
        "CPU MEAN",
        "CPU PEAK",
        "CPU TREND",
        "THROTTLED",
        "MEMORY",
        "MEMORY PEAK",
        "MEMORY TREND",
        "VOLUMES",
        "RESTARTS",
    ]);
    for (request, history) in requests.iter().zip(&histories) {
        let name = format!("{}/{}", request.namespace, request.service);
        table.push(
            name.clone(),
            resource_cells(name.clone(), history),
            resource_json(&name, history),
        );
    }
    global.print_list(&table, "no services found")
}

/// Returns a history at the finest step that covers the life of its service. Each value is a mean over that step.
async fn history_of(client: &Client, request: &ResourceHistoryRequest) -> Result<ResourceHistory, ApiError> {
    let history = client.usage().get_resource_history(request).await?;
    let first = history.replicas.iter().position(|replicas| *replicas > 0.0);
    let intervals = u32::try_from(history.replicas.len() - first.unwrap_or(0)).unwrap_or(u32::MAX);
    let window_seconds = intervals.saturating_mul(history.axis.unwrap_or_default().step_ms / 1000);
    if window_seconds >= request.window_seconds / 2 || request.window_seconds <= FINEST_SECONDS_MAX {
        return Ok(history);
    }
    let request = ResourceHistoryRequest {
        window_seconds,
        ..request.clone()
    };
    client.usage().get_resource_history(&request).await
}

fn resource_cells(name: String, history: &ResourceHistory) -> [String; 10] {
    let percent = |millis: f64| format!("{:.1}%", millis / 10.0);
    let size = |bytes: f64| ByteSize(bytes as u64).to_string();
    let axis = history.axis.unwrap_or_default();
    let restarts = match history.restarts.iter().rposition(|count| *count > 0.0) {
        Some(index) => {
            let step_ms = u64::from(axis.step_ms);
            let start = Timestamp((axis.first_ms + index as u64 * step_ms).saturating_sub(step_ms));
            let total: f64 = measured(&history.restarts).sum();
            format!("{total}, last at most {}", age::ago(System.now(), start))
        }
        None => "0".to_string(),
    };
    // A service that is younger than the window would otherwise seem to have grown from nothing.
    let first = history
        .replicas
        .iter()
        .position(|replicas| *replicas > 0.0)
        .unwrap_or(0);
    let [cpu, throttled, memory] = [&history.cpu_millis, &history.throttled_millis, &history.memory_bytes]
        .map(|values| values.get(first..).unwrap_or_default());
    [
        name,
        percent(mean(cpu)),
        percent(peak(cpu)),
        trend(cpu),
        percent(mean(throttled)),
        size(measured(memory).next_back().unwrap_or(0.0)),
        size(peak(memory)),
        trend(memory),
        measured(&history.volume_bytes)
            .next_back()
            .filter(|bytes| *bytes > 0.0)
            .map(size)
            .unwrap_or_default(),
        restarts,
    ]
}

/// A value that was not measured is null.
fn resource_json(name: &str, history: &ResourceHistory) -> Value {
    let axis = history.axis.unwrap_or_default();
    let marks = history
        .marks
        .iter()
        .map(|mark| json!({ "at_ms": mark.at_ms, "text": mark.text }));
    json!({
        "service": name, "first_ms": axis.first_ms, "step_ms": axis.step_ms, "cpu_millis": history.cpu_millis,
        "throttled_millis": history.throttled_millis, "memory_bytes": history.memory_bytes, "replicas": history.replicas,
        "volume_bytes": history.volume_bytes, "restarts": history.restarts, "marks": marks.collect::<Value>(),
    })
}

fn measured(values: &[f64]) -> impl DoubleEndedIterator<Item = f64> {
    values.iter().copied().filter(|value| value.is_finite())
}

fn mean(values: &[f64]) -> f64 {
    measured(values).fold(0.0, |sum, value| sum + value) / measured(values).count().max(1) as f64
}

fn peak(values: &[f64]) -> f64 {
    measured(values).fold(0.0, f64::max)
}

/// Draws values from zero to their peak, the oldest first. A time without a measurement is a dot.
fn trend(values: &[f64]) -> String {
    let top = peak(values).max(f64::MIN_POSITIVE);
    let level = |part: &[f64]| match measured(part).next() {
        Some(_) => LEVELS[(mean(part) / top * (LEVELS.len() - 1) as f64).round() as usize % LEVELS.len()],
        None => '·',
    };
    values
        .chunks(values.len().div_ceil(TREND_WIDTH).max(1))
        .map(level)
        .collect()
}

/// Prints the requests of the named service, or else of all that the caller may read, and the paths that stand out.
pub async fn requests(global: &Global, named: &[String], since: Timestamp) -> Outcome {
    let window_seconds = window_seconds(since)?;
    let client = Client::open(global).await?;
    let mut all = RequestStatistics::default();
    let mut coverages = Vec::new();
    for Scope { namespace, service } in scopes(global, &client, named).await? {
        let request = TrafficHistoryRequest {
            namespace,
            service,
            window_seconds,
            revision: 0,
        };
        let part = client.usage().get_request_statistics(&request).await?;
        all.services.extend(part.services);
        all.slowest_paths.extend(part.slowest_paths);
        all.failing_paths.extend(part.failing_paths);
        coverages.extend(part.coverage);
    }
    warn_of_gaps(coverages.iter());
    let list = |groups: &[RequestGroup]| Value::from_iter(groups.iter().map(group_json));
    let json = json!({
        "services": list(&all.services), "slowest_paths": list(&all.slowest_paths), "failing_paths": list(&all.failing_paths),
    });
    global.print("requests", &json, || format_requests(&all, since))
}

fn format_requests(statistics: &RequestStatistics, since: Timestamp) -> String {
    let since = age::ago(System.now(), since);
    if statistics.services.is_empty() {
        return format!("No requests since {since}. `gantry ingress ls` lists the rules.\n");
    }
    let revision = |group: &RequestGroup| {
        Some(group.revision)
            .filter(|number| *number > 0)
            .map(|number| number.to_string())
    };
    let mut text = format!("Requests since about {since}:\n");
    text += &group_table(&statistics.services, "REVISION", |group| {
        revision(group).unwrap_or_default()
    });
    for (title, paths) in [
        ("Slowest paths", &statistics.slowest_paths),
        ("Failing paths", &statistics.failing_paths),
    ] {
        if !paths.is_empty() {
            text += &format!("\n{title}:\n{}", group_table(paths, "PATH", |group| group.path.clone()));
        }
    }
    text
}

fn group_table(groups: &[RequestGroup], title: &'static str, detail: impl Fn(&RequestGroup) -> String) -> String {
    let mut table = Table::new(&["SERVICE", title, "REQUESTS", "4XX", "5XX", "MEAN", "P50", "P95"]);
    let time = |ms: f64| {
        if ms < 1000.0 {
            format!("{ms:.1} ms")
        } else {
            format!("{:.2} s", ms / 1000.0)
        }
    };
    for group in groups {
        let failed = match group.server_errors {
            0 => "0".to_string(),
            errors => format!("{errors} ({:.1}%)", errors as f64 * 100.0 / group.requests as f64),
        };
        let cells = [
            format!("{}/{}", group.namespace, group.service),
            detail(group),
            group.requests.to_string(),
            group.client_errors.to_string(),
            failed,
            time(group.mean_ms),
            // Percentiles are interpolated within buckets.
            format!("~{}", time(group.p50_ms)),
            format!("~{}", time(group.p95_ms)),
        ];
        table.push(group.service.clone(), cells, Value::Null);
    }
    table.render(false)
}

fn group_json(group: &RequestGroup) -> Value {
    json!({
        "service": format!("{}/{}", group.namespace, group.service), "revision": group.revision, "path": group.path,
        "requests": group.requests, "client_errors": group.client_errors, "server_errors": group.server_errors,
        "mean_ms": group.mean_ms, "p50_ms": group.p50_ms, "p95_ms": group.p95_ms,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trend_shows_growth_and_gaps() {
        assert_eq!(trend(&[0.0, 1.0, f64::NAN, 7.0]), "▁▂·█");
        assert_eq!(trend(&[5.0; 24]), "█".repeat(TREND_WIDTH));
        assert_eq!(trend(&[]), "");
    }
}
