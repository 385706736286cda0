//! Spelling suggestions.

/// Longer words are not compared, since they cannot be typos of known words.
const WORD_LENGTH_MAX: usize = 64;

/// Returns the candidate with the smallest case-insensitive edit distance, if that is small relative to the word's
/// length.
#[must_use]
pub fn nearest<'c>(word: &str, candidates: impl IntoIterator<Item = &'c str>) -> Option<&'c str> {
    if word.len() > WORD_LENGTH_MAX {
        return None;
    }
    let allowed = (word.chars().count() / 3).clamp(1, 3);
    let word = word.to_ascii_lowercase();
    let near =
        |candidate: &&str| candidate.len() <= WORD_LENGTH_MAX && candidate.len().abs_diff(word.len()) <= 4 * allowed;
    let edits = candidates.into_iter().filter(near).map(|candidate| {
        let edits = strsim::osa_distance(&word, &candidate.to_ascii_lowercase());
        (edits, candidate)
    });
    let few = edits.filter(|(edits, candidate)| *edits <= allowed && *edits < candidate.len().max(word.len()));
    few.min_by_key(|(edits, _)| *edits).map(|(_, candidate)| candidate)
}

/// `did you mean 'X'?` for the nearest of the candidates.
#[must_use]
pub fn did_you_mean<'c>(word: &str, candidates: impl IntoIterator<Item = &'c str>) -> Option<String> {
    nearest(word, candidates).map(|candidate| format!("did you mean '{candidate}'?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_the_nearest_word() {
        let known = ["RUN", "COPY", "WORKDIR", "ENTRYPOINT", "from", "ports", "environment"];
        for (word, expected) in [
            ("RNU", Some("RUN")),
            ("copi", Some("COPY")),
            ("WROKDIR", Some("WORKDIR")),
            ("Entripoint", Some("ENTRYPOINT")),
            ("form", Some("from")),
            ("port", Some("ports")),
            ("enviroment", Some("environment")),
            ("kubectl", None),
            ("", None),
        ] {
            assert_eq!(nearest(word, known), expected, "{word}");
        }
    }
}
