//! Describes what an apply or a deletion changes.

use gantry_proto::api::Change;
use gantry_proto::api::change::Action;
use serde_json::{Value, json};

/// Returns the changes for `--output json`.
pub fn changes_json(changes: &[Change]) -> Vec<Value> {
    changes
        .iter()
        .map(|change| {
            let details: Vec<String> = change.details.iter().map(ToString::to_string).collect();
            json!({
                "action": action_name(change.action()), "kind": kind_name(change), "name": change.name,
                "details": details, "rollout": change.rollout,
            })
        })
        .collect()
}

/// Returns the action for `--output json`.
pub const fn action_name(action: Action) -> &'static str {
    match action {
        Action::Unspecified => "unknown",
        Action::Create => "create",
        Action::Update => "update",
        Action::Delete => "delete",
        Action::Unchanged => "unchanged",
        Action::Kept => "kept",
    }
}

/// Returns the mark that precedes a changed object.
pub const fn sign(action: Action) -> &'static str {
    match action {
        Action::Unspecified => "?",
        Action::Create => "+",
        Action::Update => "~",
        Action::Delete => "-",
        Action::Unchanged | Action::Kept => "=",
    }
}

/// Formats changes as `+ service shop/web` with one indented line per changed field, followed by a line that lists
/// orphaned services.
pub fn changes_text(namespace: &str, changes: &[Change], if_empty: &str) -> String {
    let mut text = String::new();
    let (kept, changes): (Vec<&Change>, Vec<&Change>) =
        changes.iter().partition(|change| change.action() == Action::Kept);
    for change in changes {
        let rollout = if change.rollout { " (rollout)" } else { "" };
        let unchanged = if change.action() == Action::Unchanged {
            " (unchanged)"
        } else {
            ""
        };
        let sign = sign(change.action());
        let kind = kind_name(change);
        let name = &change.name;
        text.push_str(&format!("{sign} {kind} {namespace}/{name}{rollout}{unchanged}\n"));
        for detail in &change.details {
            text.push_str(&format!("    {detail}\n"));
        }
    }
    if text.is_empty() {
        text.push_str(if_empty);
    }
    text + &orphans_text(namespace, &kept)
}

/// Maximum number of orphaned services listed by name.
const ORPHANS_LISTED_MAX: usize = 8;

fn orphans_text(namespace: &str, kept: &[&Change]) -> String {
    if kept.is_empty() {
        return String::new();
    }
    let named: Vec<&str> = kept
        .iter()
        .take(ORPHANS_LISTED_MAX)
        .map(|change| change.name.as_str())
        .collect();
    let more = match kept.len() - named.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = named.join(", ");
    format!("orphaned services in {namespace} (not in the manifest): {named}{more} (use --prune to delete them)\n")
}

/// Returns the kind of the changed object, in lower case.
pub fn kind_name(change: &Change) -> String {
    change.kind().as_str_name().trim_start_matches("KIND_").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphans_are_listed_on_one_line() {
        let change = |action: Action, name: String| Change {
            action: action.into(),
            kind: gantry_proto::api::Kind::Service.into(),
            name,
            ..Change::default()
        };
        let mut changes = vec![change(Action::Create, "web".to_string())];
        changes.push(change(Action::Kept, "old".to_string()));
        let expected =
            "+ service shop/web\norphaned services in shop (not in the manifest): old (use --prune to delete them)\n";
        assert_eq!(changes_text("shop", &changes, ""), expected);
        changes.extend((0..9).map(|number| change(Action::Kept, format!("s{number}"))));
        assert!(changes_text("shop", &changes, "").contains("s6 and 2 more"));
    }
}
