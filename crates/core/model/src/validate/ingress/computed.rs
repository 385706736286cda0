//! Rules for computed headers, conditional rewrites and direct responses.

use super::{
    ENTRIES_MAX, Field, IngressRoutes, VALUE_BYTES_MAX, changed_header, header_value, redirect_status, url_part,
};
use crate::spec::{Filters, RegexScope, is_variable, split_template};

pub(super) fn check(routes: &mut IngressRoutes, at: Field<'_>, filters: &Filters) {
    at.key("computed_headers")
        .list(&filters.computed_headers, ENTRIES_MAX, |at, header| {
            changed_header(at.key("name"), &header.name);
            header_value(at.key("value"), &header.value);
            template(at.key("value"), &header.value, is_variable);
        });
    at.key("rewrites").list(&filters.rewrites, ENTRIES_MAX, |at, rewrite| {
        routes.regex(at.key("pattern"), &rewrite.pattern, RegexScope::Anywhere);
        url_part(at.key("replacement"), &rewrite.replacement);
        template(at.key("replacement"), &rewrite.replacement, |name| {
            is_variable(name) || name.parse::<u8>().is_ok()
        });
        match rewrite.status {
            Some(_) if rewrite.reroutes => at.reject("cannot both redirect and reroute a request"),
            Some(status) => redirect_status(at.key("status"), status),
            None if rewrite.replacement.starts_with(['/', '$']) => {}
            None => at
                .key("replacement")
                .reject("must start with /, unless it is a redirect"),
        }
    });
    if let Some(response) = &filters.respond {
        let at = at.key("respond");
        at.key("status").within(response.status, 200_u16..=599);
        at.key("body").length(response.body.len(), VALUE_BYTES_MAX);
        header_value(
            at.key("content_type"),
            response.content_type.as_deref().unwrap_or_default(),
        );
    }
}

fn template(at: Field<'_>, mut text: &str, is_known: fn(&str) -> bool) {
    while let Some((_, name, rest)) = split_template(text) {
        if !is_known(name) {
            at.reject_with(
                format_args!("unknown variable '{name}'"),
                "use one such as host, request_uri or http_x_tenant",
            );
            return;
        }
        text = rest;
    }
}
