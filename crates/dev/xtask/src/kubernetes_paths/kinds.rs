//! Rejects the name of a built-in kind as a string. The next one might be misspelled, which `KubeKind` rules out.

use super::tokens::Token;

/// The file that defines `KubeKind`.
pub const DEFINITION: &str = "crates/kubernetes/objects/src/kind.rs";

/// Strings that are spelled like a kind but are none: the end of the file's path, the string, and what it is.
const ALLOWED: &[(&str, &str, &str)] = &[
    ("defaults/mod.rs", "Ingress", "a direction of traffic"),
    ("gateway/parent.rs", "IPAddress", "a type of a Gateway's address"),
    ("policy/usage.rs", "PriorityClass", "a scope of a quota"),
    ("policy/usage.rs", "VolumeAttributesClass", "a scope of a quota"),
    ("validate/network.rs", "Namespace", "a scope of parameters"),
];

/// Returns the kinds that the text of [`DEFINITION`] lists.
pub fn parse(definition: &str) -> Vec<&str> {
    let following = definition.lines().skip_while(|line| *line != "kinds! {").skip(1);
    let listed = following.take_while(|line| *line != "}");
    listed.map(|line| line.trim_matches([' ', ','])).collect()
}

/// Returns findings as `path:line: message`.
pub fn check(kinds: &[&str], file: &str, tokens: &[Token<'_>]) -> Vec<String> {
    let mut findings = Vec::new();
    for token in tokens {
        if let Some(kind) = token.string().filter(|text| kinds.contains(text))
            && !ALLOWED
                .iter()
                .any(|(end, text, _)| file.ends_with(end) && *text == kind)
        {
            findings.push(format!(
                "{file}:{}: use `KubeKind::{kind}`; if the string is no kind, add it to ALLOWED in {}",
                token.line,
                file!()
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes_paths::tokens::split;

    #[test]
    fn only_a_whole_string_that_names_a_kind_is_reported() {
        let kinds = parse("kinds! {\n    Ingress,\n    Pod,\n}\n");
        let code = split("kind == \"Ingress\" || kind == \"PodSpec\" || KubeKind::Pod // \"Pod\"");
        assert_eq!(check(&kinds, "src/new.rs", &code).len(), 1);
        assert_eq!(check(&kinds, "src/defaults/mod.rs", &code).len(), 0);
    }
}
