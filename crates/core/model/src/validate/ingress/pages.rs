//! Rules for error pages, fallback backends and maintenance.

use super::{ENTRIES_MAX, Field, NETWORKS_MAX, backend, named, positive, url_part};
use crate::resource::{Resource, RouteSpec};
use crate::spec::{ErrorPage, Filters, Maintenance, PAGE_BYTES_MAX, WeightedBackend};

/// The number of statuses from 400 to 599.
const STATUSES_MAX: usize = 200;

pub(super) fn check_filters(at: Field<'_>, filters: &Filters) {
    local_backend(at.key("fallback"), filters.fallback.as_ref());
    at.key("error_pages")
        .list(&filters.error_pages, ENTRIES_MAX, error_page);
}

fn error_page(at: Field<'_>, page: &ErrorPage) {
    if page.statuses.is_empty() {
        at.key("statuses").reject("must name at least one status");
    }
    at.key("statuses").list(&page.statuses, STATUSES_MAX, |at, status| {
        at.within(*status, 400_u16..=599)
    });
    if let Some(status) = page.status {
        at.key("status").within(status, 200_u16..=599);
    }
    html(at.key("html"), page.html.as_deref());
    local_backend(at.key("backend"), page.backend.as_ref());
    if page.html.is_some() && page.backend.is_some() {
        at.reject_with(
            "a page cannot have both its own content and a service",
            "remove one of them",
        );
    }
    if page.backend.is_none() && (page.path.is_some() || page.relays_status) {
        at.reject("only a page from a service can have a path or relay a status");
    }
    if let Some(path) = &page.path {
        url_part(at.key("path"), path);
        if !path.starts_with('/') || path.contains('#') || path.matches("{url}").count() > 1 {
            at.key("path")
                .reject("must start with '/', and have no '#' and at most one {url}");
        }
    }
}

pub(super) fn check_maintenance(at: Field<'_>, resource: &Resource, route: &RouteSpec, maintenance: &Maintenance) {
    if !route.rules.is_empty() || !route.attachments.is_empty() {
        at.reject("cannot be combined with rules or attachments");
    }
    let name = Maintenance::route_name(&maintenance.host);
    if resource.metadata.name.as_str() != name {
        at.key("host")
            .reject(format_args!("requires the route's name to be {name}"));
    }
    at.key("allow").count(maintenance.allow.len(), NETWORKS_MAX);
    positive(at.key("retry_after"), Some(maintenance.retry_after));
    html(at.key("html"), maintenance.html.as_deref());
}

fn local_backend(at: Field<'_>, service: Option<&WeightedBackend>) {
    if let Some(service) = service {
        named(at, service);
        backend(at, service, false);
    }
}

fn html(at: Field<'_>, text: Option<&str>) {
    if text.is_some_and(|text| text.len() > PAGE_BYTES_MAX) {
        at.reject_with(
            format_args!("the page exceeds the limit of {PAGE_BYTES_MAX} bytes"),
            "shorten it, or serve it from a service as an error page",
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::Name;

    #[test]
    fn a_maintenance_is_named_after_its_host_and_has_a_bounded_page() {
        let long = format!("{}.test", "a".repeat(63));
        for (host, suffix, bytes, is_valid) in [
            ("*.test", "_.test", PAGE_BYTES_MAX, true),
            (long.as_str(), long.as_str(), 0, true),
            ("a.test", "b.test", 0, false),
            ("a.test", "a.test", PAGE_BYTES_MAX + 1, false),
        ] {
            let maintenance =
                json!({ "host": host, "retry_after": crate::DurationMs::secs(1), "html": "a".repeat(bytes) });
            let spec = from_value(json!({ "route": { "rules": [], "maintenance": maintenance } })).unwrap();
            let name = Name::long(format!("maintenance-{suffix}")).unwrap();
            let route = Resource::new(Name::new("shop").ok(), name, spec);
            assert_eq!(route.validate().is_ok(), is_valid, "{host} {suffix} {bytes}");
        }
    }
}
