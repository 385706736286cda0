//! Writes why the ingress has answered with an error to its own log, because the response omits that and the access log is optional.
//!
//! **Invariant:** the number of lines does not grow with the number of requests or rules. No line has a path, which may be a secret.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_model::limits::truncate;
use hyper::http::request::Parts;

use crate::access_record::RequestTrace;
use crate::target;

/// The time after which the same status of the same rule is logged again.
const PERIOD_US: u64 = 60_000_000;
/// Maximum lines of one worker in a period, for client errors and for server errors each.
const LINES_MAX: usize = 32;
/// Maximum length of a host or a reason in a line.
const TEXT_BYTES_MAX: usize = 512;

/// The errors that one worker has logged recently. Client errors are apart, so that a scanner cannot hide an outage.
#[derive(Default)]
pub(crate) struct ErrorLog {
    client_errors: RefCell<Period>,
    server_errors: RefCell<Period>,
}

#[derive(Default)]
struct Period {
    end_us: u64,
    /// The rules and their statuses.
    logged: BTreeSet<(usize, u16)>,
}

impl ErrorLog {
    /// Logs the reason for a response, unless a similar one has been logged recently.
    pub(crate) fn note(&self, request: &Parts, trace: &RequestTrace, status: u16, reason: &str) {
        // The address of its counters identifies a rule without keeping it in memory.
        let rule = trace.stats.as_ref().map_or(0, |stats| Arc::as_ptr(stats).addr());
        if self.admit(rule, status, trace.first_byte_us) {
            let host = target::host(request.version, &request.uri, &request.headers).unwrap_or_default();
            let host = truncate(&host, TEXT_BYTES_MAX);
            let reason = truncate(reason, TEXT_BYTES_MAX);
            tracing::info!(?host, status, ?reason, "answered a request with an error");
        }
    }

    fn admit(&self, rule: usize, status: u16, now_us: u64) -> bool {
        let period = if status < 500 {
            &self.client_errors
        } else {
            &self.server_errors
        };
        let mut period = period.borrow_mut();
        if now_us >= period.end_us {
            period.end_us = now_us.saturating_add(PERIOD_US);
            period.logged.clear();
        }
        period.logged.len() < LINES_MAX && period.logged.insert((rule, status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_errors_is_bounded_and_hides_no_outage() {
        let log = ErrorLog::default();
        assert_eq!((0..1000).filter(|rule| log.admit(*rule, 404, 0)).count(), LINES_MAX);
        assert!(log.admit(1, 503, 0) && log.admit(1, 502, 0) && log.admit(2, 503, 0));
        assert!(!log.admit(1, 503, PERIOD_US - 1));
        assert!(log.admit(1, 503, PERIOD_US));
    }
}
