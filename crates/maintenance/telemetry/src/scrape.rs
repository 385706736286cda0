//! One response to a scrape. Values are computed for it and dropped with it, so a member that is not scraped keeps none.

use std::fmt;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use gantry_model::Timestamp;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Metric, Registry};

/// Maximum number of label sets of one metric: twice the nodes of the largest measured cluster that meets its targets.
pub const SERIES_MAX: usize = 10_000;

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The names and values of the labels of one series.
pub type Labels = Vec<(&'static str, String)>;

/// Labeled objects, each of which yields one series of several metrics.
#[derive(Debug)]
pub struct Rows<T>(Vec<(Arc<Labels>, T)>);

/// The observations of a histogram that is kept elsewhere.
#[derive(Debug, Clone, PartialEq)]
pub struct Buckets {
    /// The sum of all observations.
    pub sum: f64,
    /// Each upper bound with the number of observations above the previous one. The last bound is infinite.
    pub counts: Vec<(f64, u64)>,
}

/// The metrics of one response. Their names get the prefix `gantry_`, and counters also the suffix `_total`.
#[derive(Debug)]
pub struct Scrape {
    registry: Registry,
    omitted: usize,
}

impl Default for Scrape {
    fn default() -> Self {
        Self {
            registry: Registry::with_prefix("gantry"),
            omitted: 0,
        }
    }
}

impl Scrape {
    /// Adds a metric that is updated as events happen.
    pub fn register(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.registry.register(name, help, metric);
    }

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.gauges(name, help, &unlabeled(), |()| Some(value));
    }

    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.counters(name, help, &unlabeled(), |()| Some(value));
    }

    /// Keeps the first [`SERIES_MAX`] objects, and counts the others.
    pub fn rows<T>(&mut self, objects: impl IntoIterator<Item = (Labels, T)>) -> Rows<T> {
        let mut objects = objects.into_iter();
        let kept = objects.by_ref().take(SERIES_MAX);
        let rows = Rows(kept.map(|(labels, object)| (Arc::new(labels), object)).collect());
        self.omitted += objects.count();
        rows
    }

    /// Adds a gauge with a series for each row that has a value.
    pub fn gauges<T>(&mut self, name: &str, help: &str, rows: &Rows<T>, value: impl Fn(&T) -> Option<f64>) {
        let samples = Samples::of(MetricType::Gauge, rows, |row| value(row).map(Sample::Gauge));
        self.register(name, help, samples);
    }

    /// Adds a counter with a series for each row that has a value.
    pub fn counters<T>(&mut self, name: &str, help: &str, rows: &Rows<T>, value: impl Fn(&T) -> Option<f64>) {
        let samples = Samples::of(MetricType::Counter, rows, |row| value(row).map(Sample::Counter));
        self.register(name, help, samples);
    }

    /// Adds a histogram for each row.
    pub fn histograms<T>(&mut self, name: &str, help: &str, rows: &Rows<T>, value: impl Fn(&T) -> Buckets) {
        let samples = Samples::of(MetricType::Histogram, rows, |row| Some(Sample::Histogram(value(row))));
        self.register(name, help, samples);
    }

    fn encode(mut self) -> Result<String, fmt::Error> {
        let help = "Objects left out of this scrape because a metric has too many series";
        self.gauge("metrics_omitted_objects", help, self.omitted as f64);
        let mut body = String::new();
        text::encode(&mut body, &self.registry)?;
        Ok(body)
    }
}

impl IntoResponse for Scrape {
    fn into_response(self) -> Response {
        match self.encode() {
            Ok(body) => ([(CONTENT_TYPE, OPENMETRICS)], body).into_response(),
            Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "failed to encode the metrics\n").into_response(),
        }
    }
}

/// Returns a time in seconds since the Unix epoch.
#[must_use]
pub fn seconds(at: Timestamp) -> f64 {
    at.0 as f64 / 1000.0
}

fn unlabeled() -> Rows<()> {
    Rows(vec![(Arc::default(), ())])
}

#[derive(Debug)]
enum Sample {
    Gauge(f64),
    Counter(f64),
    Histogram(Buckets),
}

/// The series of one metric.
#[derive(Debug)]
struct Samples {
    kind: MetricType,
    series: Vec<(Arc<Labels>, Sample)>,
}

impl Samples {
    fn of<T>(kind: MetricType, rows: &Rows<T>, sample: impl Fn(&T) -> Option<Sample>) -> Self {
        let rows = rows.0.iter();
        let series = rows.filter_map(|(labels, row)| Some((Arc::clone(labels), sample(row)?)));
        Self {
            kind,
            series: series.collect(),
        }
    }
}

impl EncodeMetric for Samples {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, sample) in &self.series {
            let mut series = encoder.encode_family::<Labels>(labels)?;
            match sample {
                Sample::Gauge(value) => series.encode_gauge(value)?,
                Sample::Counter(value) => series.encode_counter::<NoLabelSet, f64, f64>(value, None)?,
                Sample::Histogram(Buckets { sum, counts }) => {
                    let count = counts.iter().map(|(_, count)| count).sum();
                    series.encode_histogram::<NoLabelSet>(*sum, count, counts, None)?;
                }
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_encoded_in_openmetrics() {
        let mut scrape = Scrape::default();
        scrape.counter("writes", "Writes", 3.0);
        let rows = scrape.rows([(vec![("path", "/a\"b\n".to_string())], ())]);
        scrape.histograms("latency_seconds", "Latency", &rows, |()| Buckets {
            sum: 2.5,
            counts: vec![(0.5, 1), (f64::INFINITY, 2)],
        });
        let body = scrape.encode().unwrap();
        for line in [
            "# TYPE gantry_writes counter",
            "gantry_writes_total 3.0",
            r#"gantry_latency_seconds_bucket{le="+Inf",path="/a\"b\n"} 3"#,
            "gantry_metrics_omitted_objects 0.0",
            "# EOF",
        ] {
            assert!(body.lines().any(|own| own == line), "{line} in {body}");
        }
    }

    #[test]
    fn objects_beyond_the_limit_are_counted() {
        let mut scrape = Scrape::default();
        let rows = scrape.rows((0..SERIES_MAX + 7).map(|index| (vec![("index", index.to_string())], ())));
        scrape.gauges("many", "Many", &rows, |()| Some(1.0));
        let body = scrape.encode().unwrap();
        assert_eq!(body.matches("gantry_many{").count(), SERIES_MAX);
        assert!(body.contains("\ngantry_metrics_omitted_objects 7.0\n"));
    }
}
