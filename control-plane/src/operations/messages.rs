//! The parts that many requests and replies share: pages, and the changes of a decision.

use gantry_leader::admission::{Action, Change};
use gantry_model::{ApiError, ChangeDetail};
use gantry_proto::Convert;
use gantry_proto::api;
use gantry_proto::api::change::Action as WireAction;

/// Default and maximum number of items on a page.
const PAGE_SIZE_MAX: usize = 500;

/// Returns the number of items on a page; 0 requests the default.
pub fn page_size(requested: u32) -> usize {
    match requested {
        0 => PAGE_SIZE_MAX,
        requested => (requested as usize).min(PAGE_SIZE_MAX),
    }
}

/// Returns the error for a page token that no response contained.
pub fn invalid_page_token() -> ApiError {
    ApiError::invalid("page_token", "expected next_page_token of the previous page")
}

/// Converts the changes of a decision.
#[must_use]
pub fn changes(changes: &[Change]) -> Vec<api::Change> {
    changes
        .iter()
        .map(|change| {
            let warnings: Vec<String> = change.warnings.iter().map(ToString::to_string).collect();
            let lines = warnings
                .iter()
                .map(|warning| ChangeDetail::field("warning", warning).to_proto());
            api::Change {
                action: action(change.action).into(),
                kind: kind(change.kind).into(),
                name: change.name.clone(),
                details: change
                    .details
                    .iter()
                    .map(Convert::<api::ChangeDetail>::to_proto)
                    .chain(lines)
                    .collect(),
                rollout: change.rollout,
                warnings,
            }
        })
        .collect()
}

fn kind(name: &str) -> api::Kind {
    api::Kind::from_str_name(&format!("KIND_{}", name.to_uppercase())).unwrap_or_default()
}

const fn action(action: Action) -> WireAction {
    match action {
        Action::Create => WireAction::Create,
        Action::Update => WireAction::Update,
        Action::Delete => WireAction::Delete,
        Action::Unchanged => WireAction::Unchanged,
        Action::Kept => WireAction::Kept,
    }
}
