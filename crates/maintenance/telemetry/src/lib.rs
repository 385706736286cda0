//! What servers and agents share to be observed: scrapes in OpenMetrics, and the export of traces with OTLP.
//!
//! **Invariant:** no metric has more than [`SERIES_MAX`] label sets, and those that are left out are counted.
//! Out of scope: which metrics exist (`control-plane`, `agent`), and who may read them (`control-plane`).

mod access;
mod process;
mod scrape;
mod traces;

pub use access::{Refusal, Visibility};
pub use process::describe_process;
pub use scrape::{Buckets, Labels, Rows, SERIES_MAX, Scrape, seconds};
pub use traces::{SPAN_TARGET, TraceExporter, continue_trace};
