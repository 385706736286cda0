//! Checks that the spec of a replica is not looked up by its revision number, which loses the changes of that replica.

use crate::sources::Source;

/// The accessors, and this lint.
const EXEMPT: [&str; 2] = [
    "crates/cluster/state/src/replica_spec.rs",
    "crates/dev/xtask/src/replica_specs.rs",
];

/// The methods whose last argument is a revision number.
const LOOKUPS: [&str; 2] = [".revision_of(", ".spec_of("];

/// Returns findings as `path:line: message`.
pub fn check(Source { path, text }: &Source) -> Vec<String> {
    if !path.contains("/src/") || EXEMPT.contains(&path.as_str()) {
        return Vec::new();
    }
    let lines = (1..).zip(text.lines()).filter(|(_, line)| reads_bare_template(line));
    lines
        .map(|(number, _)| format!("{path}:{number}: a replica may differ from its revision; use `effective_spec`"))
        .collect()
}

/// Recognizes a replica by the name of its variable, or by its `service` field.
fn reads_bare_template(line: &str) -> bool {
    let mut calls = LOOKUPS
        .iter()
        .filter_map(|lookup| line.split_once(lookup)?.1.split_once(')'));
    calls.any(|(arguments, _)| {
        arguments.ends_with("replica.revision") || (arguments.contains(".service,") && arguments.ends_with(".revision"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_revision_of_a_replica_is_rejected() {
        assert!(reads_bare_template("state.revision_of(old.service, old.revision)?"));
        assert!(reads_bare_template("builder.spec_of(replica.revision)"));
        assert!(!reads_bare_template("state.revision_of(service.id, service.revision)"));
    }
}
