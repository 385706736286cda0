//! Answers the queries for more than the last hour, or for more detail than memory has, from the node's history. Everything here blocks.

use std::cmp::Reverse;
use std::io;

use gantry_history::usage::{HALF_HOUR, Kind, NODE, Series, Sums, UsageLog, UsageScan, add_values, keep_notable_paths};
use gantry_model::Timestamp;
use gantry_model::requests::{REQUEST_VALUES, RequestCounts};
use gantry_model::service_names::ServiceNames;
use gantry_proto::internal::request_sums::Group;
use gantry_proto::internal::{RequestSums, UsageQuery, UsageSums};

use super::history::width_of;
use super::resources::{LEVELS, RESOURCE_VALUES};

/// The revisions in a reply, as `usage.proto` states it.
const REVISIONS_MAX: usize = 200;

/// The paths in a reply, for each way to rank them.
const PATHS_MAX: usize = 40;

/// Returns the services or frontends that a query selects.
pub(super) fn names_of(query: &UsageQuery) -> ServiceNames {
    ServiceNames {
        names: query.names.clone(),
        cron_jobs: query.cron_jobs.clone(),
    }
}

/// Sums the selected series over the axis of a query, whose step is a multiple of a minute.
pub(super) fn sum(log: &UsageLog, query: &UsageQuery) -> io::Result<UsageSums> {
    let axis = query.axis.unwrap_or_default();
    let step_ms = u64::from(axis.step_ms);
    let index_of =
        |start: Timestamp| (start.0.saturating_sub(axis.first_ms.saturating_sub(step_ms)) / step_ms) as usize;
    let mut samples = vec![0; query.count as usize];
    let of_node = UsageScan {
        namespace: NODE.to_string(),
        names: ServiceNames::default(),
        ..scan_of(query, Kind::Samples)
    };
    log.scan(&of_node, |start, _, values| {
        samples[index_of(start)] += values.first().unwrap_or(&0)
    })?;

    let (kind, width, levels) = match query.is_traffic {
        true => (Kind::Requests, REQUEST_VALUES, 0),
        false => (Kind::Resources, RESOURCE_VALUES, LEVELS),
    };
    let width = width.min(width_of(query));
    let mut sums = vec![Vec::new(); samples.len()];
    log.scan(&scan_of(query, kind), |start, series, values| {
        if is_selected(query, start, series) {
            add_values(&mut sums[index_of(start)], values);
        }
    })?;

    let first = samples.iter().position(|count| *count > 0).unwrap_or(samples.len());
    let mut reply = UsageSums {
        first: first as u32,
        width: width as u32,
        ..UsageSums::default()
    };
    for (index, (mut values, count)) in (0..).zip(sums.into_iter().zip(samples).skip(first)) {
        values.resize(width, 0);
        values
            .iter_mut()
            .take(levels)
            .for_each(|sum| *sum = (*sum + count / 2) / count.max(1));
        reply.values.extend(values);
        reply.unmeasured.extend((count == 0).then_some(index));
    }
    Ok(reply)
}

/// Sums the requests on the axis of a query by revision, and by path.
pub(super) fn sum_requests(log: &UsageLog, query: &UsageQuery) -> io::Result<RequestSums> {
    let total = |kind: Kind| {
        let mut sums = Sums::new();
        let scanned = log.scan(&scan_of(query, kind), |start, series, values| {
            if is_selected(query, start, series) {
                add_values(sums.entry(series.clone()).or_default(), values);
            }
        });
        scanned.map(|()| sums)
    };
    let mut revisions = Vec::from_iter(total(Kind::Requests)?);
    revisions.sort_by_key(|(_, values)| Reverse(RequestCounts::from_values(values).requests));
    revisions.truncate(REVISIONS_MAX);
    let mut paths = total(Kind::Paths)?;
    keep_notable_paths(&mut paths, PATHS_MAX, |_, _| true);
    let group = |(series, values): (Series, Vec<u64>)| Group {
        namespace: series.namespace,
        name: series.name,
        revision: series.revision,
        path: series.path,
        values,
    };
    let groups = revisions.into_iter().chain(paths).map(group).collect();
    Ok(RequestSums { groups })
}

fn scan_of(query: &UsageQuery, kind: Kind) -> UsageScan {
    let axis = query.axis.unwrap_or_default();
    let step_ms = u64::from(axis.step_ms);
    let start = Timestamp(axis.first_ms.saturating_sub(step_ms));
    UsageScan {
        kind,
        namespace: query.namespace.clone(),
        names: names_of(query),
        times: start..Timestamp(start.0.saturating_add(step_ms * u64::from(query.count))),
        is_coarse: step_ms >= HALF_HOUR.0,
    }
}

/// A row that begins before the namespace may have a part of its predecessor.
fn is_selected(query: &UsageQuery, start: Timestamp, series: &Series) -> bool {
    start.0 >= query.namespace_since_ms && (query.revision == 0 || query.revision == series.revision)
}
