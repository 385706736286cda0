//! The metrics of the node's HTTP ingress, from the report of its process.

use std::collections::BTreeMap;

use gantry_ingress::{LATENCY_BOUNDS_US, Report, RouteReport};
use gantry_telemetry::{Buckets, Labels, Scrape, Visibility};

/// Adds what belongs to no namespace.
pub(super) fn describe_totals(scrape: &mut Scrape, report: &Report) {
    scrape.gauge(
        "ingress_connections",
        "Open client connections",
        report.connections as f64,
    );
    scrape.gauge(
        "ingress_problems",
        "Errors that affect the ingress",
        report.problems.len() as f64,
    );
    let rejected = report.rejected_connections as f64;
    scrape.counter(
        "ingress_rejected_connections",
        "Connections rejected by a limit",
        rejected,
    );
    scrape.counter(
        "ingress_unrouted_requests",
        "Requests that matched no route",
        report.unrouted as f64,
    );
}

/// Adds the series of the routes that have had a request. Every node has every route, and most see few of them.
pub(super) fn describe_routes(scrape: &mut Scrape, report: &Report, visibility: &Visibility) {
    // Rules that differ only in their conditions or gateways share their labels.
    let mut routes: BTreeMap<Labels, RouteReport> = BTreeMap::new();
    for route in report.routes.iter().filter(|route| route.requests > 0) {
        if let Some(labels) = labels(route, visibility) {
            let entry = routes.entry(labels).and_modify(|sum| add(sum, route));
            entry.or_insert_with(|| route.clone());
        }
    }

    let mut responses = Vec::new();
    for (labels, route) in &routes {
        for (class, count) in (1..).zip(route.by_class) {
            responses.push(([labels.clone(), vec![("code", format!("{class}xx"))]].concat(), count));
        }
    }
    let responses = scrape.rows(responses);
    scrape.counters(
        "ingress_requests",
        "Requests by the class of their status",
        &responses,
        |count| Some(*count as f64),
    );

    let routes = scrape.rows(routes);
    scrape.counters(
        "ingress_retries",
        "Requests retried on another replica",
        &routes,
        |route| Some(route.retries as f64),
    );
    scrape.counters(
        "ingress_unserved_requests",
        "Requests to which no replica responded",
        &routes,
        |route| Some(route.unserved as f64),
    );
    scrape.counters(
        "ingress_abandoned_requests",
        "Requests whose client left before the response",
        &routes,
        |route| Some(route.abandoned as f64),
    );
    scrape.counters(
        "ingress_shed_requests",
        "Requests rejected by a full queue or its timeout",
        &routes,
        |route| Some(route.shed as f64),
    );
    scrape.histograms(
        "ingress_request_duration_seconds",
        "Time to the first byte of a response",
        &routes,
        |route| {
            let bounds = LATENCY_BOUNDS_US.into_iter().map(|us| us as f64 / 1e6);
            Buckets {
                sum: route.total_us as f64 / 1e6,
                counts: bounds.chain([f64::INFINITY]).zip(route.by_latency).collect(),
            }
        },
    );
}

/// Adds the counters that are exported.
fn add(sum: &mut RouteReport, route: &RouteReport) {
    let classes = sum.by_class.iter_mut().zip(route.by_class);
    for (total, count) in classes.chain(sum.by_latency.iter_mut().zip(route.by_latency)) {
        *total += count;
    }
    sum.retries += route.retries;
    sum.unserved += route.unserved;
    sum.abandoned += route.abandoned;
    sum.shed += route.shed;
    sum.total_us += route.total_us;
}

/// Returns `None` if the caller may not read the route. The host and path are the rule's, so clients cannot add series.
fn labels(route: &RouteReport, visibility: &Visibility) -> Option<Labels> {
    let (namespace, service) = route.service.split_once('/')?;
    visibility.includes(namespace).then(|| {
        vec![
            ("namespace", namespace.to_string()),
            ("service", service.to_string()),
            ("host", route.host.to_string()),
            ("path", route.path.to_string()),
        ]
    })
}
