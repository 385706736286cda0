//! The keys of an ingress rule for its error pages and its fallback.

use gantry_model::spec::{ErrorPage, IngressRule, WeightedBackend};

use super::super::scalar::{non_empty_text, text};
use super::super::{Context, data, keys};
use super::backends::target;
use super::{is_mapping, one_or_many};
use crate::yaml::cursor::Cursor;

/// The statuses for a service that is down or too slow.
const STATUSES_DEFAULT: [u16; 3] = [502, 503, 504];

/// Adds the error pages and the fallback to a rule whose filters have been read.
pub(super) fn extend(at: &Cursor<'_>, rule: &mut IngressRule, context: &Context<'_>) {
    if let Some(list) = at.get("error_pages") {
        rule.filters.error_pages = one_or_many(&list)
            .iter()
            .filter_map(|item| page(item, context))
            .collect();
    }
    if let Some(fallback) = at.get("fallback").filter(|at| is_mapping(at, keys::INGRESS_FALLBACK)) {
        rule.filters.fallback = target(&fallback, context).map(WeightedBackend::from);
    }
}

fn page(at: &Cursor<'_>, context: &Context<'_>) -> Option<ErrorPage> {
    if !is_mapping(at, keys::INGRESS_ERROR_PAGE) {
        return None;
    }
    let mut page = ErrorPage {
        statuses: at.read("status", statuses).unwrap_or_else(|| STATUSES_DEFAULT.to_vec()),
        html: at.read("config", |at| data::config_text(at, context)),
        ..ErrorPage::default()
    };
    if ["service", "port", "path"].iter().any(|key| at.get(key).is_some()) {
        page.backend = Some(target(at, context)?.into());
        page.path = Some(at.read("path", non_empty_text).unwrap_or_else(|| "/".to_string()));
    }
    Some(page)
}

fn statuses(at: &Cursor<'_>) -> Option<Vec<u16>> {
    let mut statuses = std::collections::BTreeSet::<u16>::new();
    for item in one_or_many(at) {
        let given = text(&item)?;
        let Some(range) = ErrorPage::parse_statuses(&given) else {
            item.error(format!(
                "invalid status '{given}': expected 400 to 599, or a range such as 500-599"
            ));
            return None;
        };
        statuses.extend(range);
    }
    Some(statuses.into_iter().collect())
}
