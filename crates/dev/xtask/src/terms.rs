//! Rejects everyday paraphrases of standard technical terms.
//!
//! Identifiers are split into words. Text in backticks is exempt, so a comment can still name a Unix user or quote another program.

use crate::sources::Source;

/// Words and phrases that are denied everywhere, with their replacements.
const DENIED: &[(&[&str], &str)] = &[
    (
        &["person", "people", "somebody", "anybody", "everybody", "whoever"],
        "user, operator, caller or client",
    ),
    (&["anew"], "again, recreate or restart"),
    (&["folder", "folders", "subfolder", "subfolders"], "directory"),
    (&["by hand"], "manually, or standalone for a container"),
    (&["look after", "looks after"], "manage"),
    (&["processor time"], "CPU"),
    (&["displace", "displaces", "displaced", "displacement"], "preempt"),
    (&["way back"], "rollback or return path"),
    (&["see the module"], "a description of the item"),
];

/// Words that are denied in comments and Markdown only, because they also occur in data.
const DENIED_IN_PROSE: &[(&[&str], &str)] = &[
    (&["nobody"], "no client, no node or no caller"),
    (
        &["tell", "tells", "told", "says"],
        "send, report, specify or distinguish",
    ),
    (&["hear", "hears", "heard"], "receive"),
];

/// Returns findings as `path:line: message`.
pub fn check(Source { path, text }: &Source) -> Vec<String> {
    let mut findings = Vec::new();
    if path == file!() || path == "Cargo.lock" || path.ends_with("package-lock.json") || path.starts_with("LICENSE") {
        return findings;
    }
    for (number, line) in (1..).zip(text.lines()) {
        let words = words(line);
        let start = line.trim_start();
        let is_prose = path.ends_with(".md") || ["//", "# ", "/*", "* "].iter().any(|mark| start.starts_with(mark));
        let in_prose = if is_prose { DENIED_IN_PROSE } else { &[] };
        for (terms, replacement) in DENIED.iter().chain(in_prose) {
            for term in terms.iter().filter(|term| contains_phrase(&words, term)) {
                findings.push(format!("{path}:{number}: instead of \"{term}\", write {replacement}"));
            }
        }
    }
    findings
}

/// Returns the words of `line` outside backticks in lower case, with a space before and after each.
fn words(line: &str) -> String {
    let mut words = String::from(" ");
    let mut previous = ' ';
    for character in line.split('`').step_by(2).flat_map(|part| part.chars().chain([' '])) {
        let is_boundary = !character.is_alphabetic() || (character.is_uppercase() && previous.is_lowercase());
        if is_boundary && !words.ends_with(' ') {
            words.push(' ');
        }
        if character.is_alphabetic() {
            words.push(character.to_ascii_lowercase());
        }
        previous = character;
    }
    words
}

fn contains_phrase(words: &str, phrase: &str) -> bool {
    words.contains(phrase) && words.contains(&format!(" {phrase} "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(path: &str, text: &str) -> usize {
        let path = path.to_string();
        let text = text.to_string();
        check(&Source { path, text }).len()
    }

    #[test]
    fn denied_words_are_found_in_identifiers_strings_and_prose() {
        for line in [
            "let data_folder = 1;",
            "struct TempFolder;",
            "\"run by hand\"",
            "/// Tells the leader.",
        ] {
            assert_eq!(count("a.rs", line), 1, "{line}");
        }
        assert_eq!(count("a.md", "Nobody is told."), 2);
    }

    #[test]
    fn longer_words_quotations_and_data_are_accepted() {
        for line in [
            "personality(2)",
            "// Runs as `nobody`.",
            "let user = \"nobody\";",
            "by handle",
        ] {
            assert_eq!(count("a.rs", line), 0, "{line}");
        }
    }
}
