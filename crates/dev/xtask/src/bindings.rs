//! Checks that a variable is named for its value, and that a `let` binds one value.

use crate::sources::Source;

/// Names that describe no value, with their replacements.
const DENIED: [(&str, &str); 2] = [("one", "the kind of value, such as `replica`"), ("problem", "`error`")];

/// Returns findings as `path:line: message`.
pub fn check(Source { path, text }: &Source) -> Vec<String> {
    let mut findings = Vec::new();
    if path == file!() || !path.ends_with(".rs") {
        return findings;
    }
    for (number, line) in (1..).zip(text.lines()) {
        let code = line.split("//").next().unwrap_or_default().trim();
        for (name, replacement) in DENIED.iter().filter(|(name, _)| binds(code, name)) {
            findings.push(format!("{path}:{number}: instead of `{name}`, write {replacement}"));
        }
        if assigns_tuple(code) {
            findings.push(format!("{path}:{number}: write one `let` for each variable"));
        }
    }
    findings
}

fn binds(code: &str, name: &str) -> bool {
    const FORMS: [(&str, &str); 9] = [
        ("let ", " ="),
        ("let mut ", " ="),
        ("for ", " in "),
        ("|", "|"),
        ("|", ","),
        ("|", ":"),
        (", ", "|"),
        ("Some(", ")"),
        ("Err(", ")"),
    ];
    let outside_strings = code.split('"').step_by(2);
    let mut candidates = outside_strings.filter(|part| part.contains(name));
    candidates.any(|part| {
        let mut forms = FORMS.iter();
        forms.any(|(before, after)| part.contains(&format!("{before}{name}{after}")))
    })
}

/// Returns whether the line is `(…) = (…, …)`: with or without `let`, or as the body of a match arm or a closure.
fn assigns_tuple(code: &str) -> bool {
    // A `let` without a semicolon continues with `else`, and its pattern can fail.
    let statement = code.strip_prefix("let ").and_then(|rest| rest.strip_suffix(';'));
    let start = ["=> (", "| ("]
        .iter()
        .filter_map(|mark| Some(code.find(mark)? + mark.len() - 1))
        .min();
    let body = start.filter(|_| !code.contains("let ")).map(|start| &code[start..]);
    let code = statement.or(body).unwrap_or(code).trim_end_matches([';', ',']);
    let value = code.strip_prefix('(').and_then(|rest| rest.split_once(") = ("));
    let Some(elements) = value
        .map(|(_, value)| value.trim_end_matches(')'))
        .filter(|_| code.ends_with(')'))
    else {
        return false;
    };
    // In `(*pointer).get(a, b)`, the first parenthesis closes early.
    let mut depth = 0;
    elements.chars().all(|character| {
        depth += i32::from(character == '(') - i32::from(character == ')');
        depth >= 0
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vague_names_and_tuple_assignments_are_found() {
        for (text, count) in [
            ("nodes.any(|one| one.is_ready())", 1),
            ("Err(problem) => fail(),", 1),
            ("let (a, b) = (f(1), 2);", 1),
            ("(a, b) = (f(1), 2)", 1),
            ("Some(x) => (a, b) = (x, 2),", 1),
            ("edit(|x| (x.a, x.b) = (1, f(2)));", 1),
            ("let (a, b) = (*pair).split(1, 2);", 0),
            ("let one_off = \"for one in ten\"; // let one = 1", 0),
        ] {
            let source = Source {
                path: "a.rs".to_string(),
                text: text.to_string(),
            };
            assert_eq!(check(&source).len(), count, "{text}");
        }
    }
}
