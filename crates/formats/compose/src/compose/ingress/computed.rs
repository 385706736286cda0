//! The keys `computed_headers`, `rewrites` and `respond` of an ingress rule.

use gantry_model::spec::{ComputedHeader, ConditionalRewrite, DirectResponse, HeaderTarget, IngressRule};

use super::super::keys;
use super::super::scalar::{boolean, choice, integer, non_empty_text, text};
use super::{is_mapping, one_or_many};
use crate::yaml::cursor::Cursor;

const TARGETS: &[(&str, HeaderTarget)] = &[
    ("request", HeaderTarget::Request),
    ("authentication", HeaderTarget::Authentication),
    ("response", HeaderTarget::Response),
    ("success", HeaderTarget::Success),
];

/// Adds them to the filters of a rule.
pub(super) fn extend(at: &Cursor<'_>, rule: &mut IngressRule) {
    if let Some(list) = at.get("computed_headers") {
        rule.filters.computed_headers = one_or_many(&list).iter().filter_map(header).collect();
    }
    if let Some(list) = at.get("rewrites") {
        rule.filters.rewrites = one_or_many(&list).iter().filter_map(rewrite).collect();
    }
    if let Some(response) = at.read("respond", response) {
        rule.filters.respond = Some(response);
    }
}

fn header(at: &Cursor<'_>) -> Option<ComputedHeader> {
    is_mapping(at, keys::INGRESS_COMPUTED_HEADER).then_some(())?;
    Some(ComputedHeader {
        target: at.read("in", |at| choice(at, TARGETS)).unwrap_or(HeaderTarget::Request),
        name: non_empty_text(&at.require("name")?)?,
        value: text(&at.require("value")?)?,
        appends: at.read("append", boolean).unwrap_or_default(),
    })
}

fn rewrite(at: &Cursor<'_>) -> Option<ConditionalRewrite> {
    is_mapping(at, keys::INGRESS_CONDITIONAL_REWRITE).then_some(())?;
    Some(ConditionalRewrite {
        pattern: non_empty_text(&at.require("regex")?)?,
        replacement: non_empty_text(&at.require("replacement")?)?,
        status: at.read("status", status),
        reroutes: at.read("reroute", boolean).unwrap_or_default(),
    })
}

fn response(at: &Cursor<'_>) -> Option<DirectResponse> {
    is_mapping(at, keys::INGRESS_RESPOND).then_some(())?;
    Some(DirectResponse {
        status: at.read("status", status).unwrap_or(200),
        body: at.read("body", text).unwrap_or_default(),
        content_type: at.read("content_type", non_empty_text),
    })
}

fn status(at: &Cursor<'_>) -> Option<u16> {
    u16::try_from(integer(at, 200, 599)?).ok()
}
