//! What a request gets while its site is unavailable: the fallback, the maintenance page or an error page.

use hyper::Response;

use super::{Matched, Progress};
use crate::backends::Backend;
use crate::error_page::PageRequest;
use crate::maintenance;
use crate::response_body::ServerBody;

impl Matched<'_> {
    /// Returns the rule's fallback instead of a backend that has no replica, and that a request would not wake.
    pub(super) fn or_fallback<'b>(&'b self, backend: &'b Backend) -> &'b Backend {
        let Some(fallback) = self.rule.filters.as_ref().and_then(|filters| filters.fallback.as_ref()) else {
            return backend;
        };
        if self.can_serve(backend) || !self.can_serve(fallback) {
            backend
        } else {
            fallback
        }
    }

    fn can_serve(&self, backend: &Backend) -> bool {
        let pool = self.worker.routing.pool(backend);
        pool.is_some_and(|pool| !pool.is_empty() || pool.holds())
    }

    /// Returns the response if the site is in maintenance for this client. Certificates can still be renewed, and a request that
    /// starts over in the same namespace stays admitted.
    pub(super) fn maintenance(&self, progress: &Progress) -> Option<Response<ServerBody>> {
        let table = self.worker.routing.table();
        let site = table
            .maintenance
            .find(&self.rule.setting.source.namespace, self.target.host)?;
        let earlier = progress
            .earlier_rule
            .as_ref()
            .filter(|_| progress.has_passed_maintenance);
        if earlier.is_some_and(|rule| rule.setting.source.namespace == self.rule.setting.source.namespace) {
            return None;
        }
        let client = self.request.client_info.address;
        let is_exempt =
            site.allow.iter().any(|network| network.contains(client)) || self.rule.spec.solves_challenge(self.target);
        (!is_exempt).then(|| maintenance::response(site, self.delivery))
    }

    pub(super) fn page_request(&self) -> PageRequest<'_> {
        PageRequest {
            worker: self.worker,
            rule: self.rule,
            computed: self.computed,
            delivery: self.delivery,
            request: self.request,
        }
    }
}
