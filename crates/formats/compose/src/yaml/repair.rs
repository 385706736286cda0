//! Respells the constructs that go-yaml accepts although YAML 1.2 does not, after the parser has rejected one.
//!
//! **Invariant:** lines keep their numbers, and a text that the parser accepts is never changed.

use granit_parser::{ErrorKind, ScanError};

const BLANKS: [char; 2] = [' ', '\t'];

/// Returns the text without the cause of the error, if go-yaml accepts that. `in_flow` is whether the parser has
/// reported an open `[` or `{`.
pub(super) fn repaired(text: &str, error: &ScanError, in_flow: bool) -> Option<String> {
    let (before, after) = text.split_at_checked(error.marker().byte_offset()?)?;
    match error.kind() {
        ErrorKind::PlainScalarStartsWithDashFlowIndicator => Some(format!("{before}'-'{}", after.strip_prefix('-')?)),
        ErrorKind::UnknownQuotedScalarEscape => Some(format!("{before}{}", without_escaped_apostrophe(after)?)),
        // The header of a block scalar, at the indentation of its key.
        ErrorKind::SimpleKeyExpected if after.starts_with(['|', '>']) => Some(format!("{before} {after}")),
        // An alias as a key, whose name would include the colon.
        ErrorKind::SimpleKeyExpected | ErrorKind::Custom(_) if after.starts_with('*') => {
            let alias = after.split(char::is_whitespace).next()?.strip_suffix(':')?;
            Some(format!("{before}{alias} {}", &after[alias.len()..]))
        }
        _ if after.starts_with('#') && !before.ends_with(char::is_whitespace) => Some(format!("{before} {after}")),
        _ => without_tabs(before, after, in_flow),
    }
}

/// Removes the backslash of the first `\'` in the double-quoted scalar that starts the text.
fn without_escaped_apostrophe(text: &str) -> Option<String> {
    let mut bytes = text.bytes().enumerate().skip(1);
    while let Some((position, byte)) = bytes.next().filter(|(_, byte)| *byte != b'"') {
        if byte == b'\\' && bytes.next()?.1 == b'\'' {
            return Some(format!("{}{}", &text[..position], &text[position + 1..]));
        }
    }
    None
}

/// Replaces the tabs around the error with spaces, inside a flow collection.
fn without_tabs(before: &str, after: &str, in_flow: bool) -> Option<String> {
    let head = before.trim_end_matches(BLANKS);
    let tail = after.trim_start_matches(BLANKS);
    let blanks = [&before[head.len()..], &after[..after.len() - tail.len()]].concat();
    // The parser holds back a collection for as long as it could be a key.
    let is_unreported = head.trim_end().ends_with(['[', '{', ',']) && head.rfind(['[', '{']) > head.rfind([']', '}']);
    (blanks.contains('\t') && (in_flow || is_unreported)).then(|| format!("{head}{}{tail}", " ".repeat(blanks.len())))
}
