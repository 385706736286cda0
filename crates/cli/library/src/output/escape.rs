//! Keeps text that other users have chosen, such as a command in an event, from controlling the terminal.
//!
//! **Invariant:** text reaches the terminal without control characters other than newline and tab, except for the CLI's own colors.
//! Those travel through the commands with a random marker in place of ESC, which no other text can contain.

use std::sync::LazyLock;

use gantry_env::{Env, System};

const ESC: char = '\x1b';

/// Stands for the ESC of a trusted color sequence until the text is written.
static COLOR_MARKER: LazyLock<String> = LazyLock::new(|| format!("\u{e000}{:016x}", System.random_u64()));

/// Replaces control characters other than newline and tab by escapes such as `\u001b`.
///
/// JSON and YAML keep their value. The JSON serializer leaves DEL and the C1 controls in strings, where this notation means the same
/// character, and the YAML serializer leaves none.
pub fn controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() && !matches!(character, '\n' | '\t') {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Returns the text as it is written: escaped, and with its trusted colors.
pub fn for_terminal(text: &str) -> String {
    controls(text).replace(COLOR_MARKER.as_str(), "\x1b")
}

/// Lets the color sequences (SGR in ECMA-48) of a text pass. Only for those that the CLI or its user has written.
pub(super) fn trust_colors(text: &str) -> String {
    let mut parts = text.split(ESC);
    let mut marked = parts.next().unwrap_or_default().to_string();
    for part in parts {
        let is_parameter = |character: char| character.is_ascii_digit() || character == ';';
        let sequence = part.strip_prefix('[');
        if sequence.is_some_and(|sequence| sequence.trim_start_matches(is_parameter).starts_with('m')) {
            marked.push_str(&COLOR_MARKER);
        } else {
            marked.push(ESC);
        }
        marked.push_str(part);
    }
    marked
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::output::{style, yaml};

    #[test]
    fn only_trusted_colors_reach_the_terminal() {
        let text = format!("{} \x1b[31mé\r\x07\u{9b}\tend\n", style::success("ok", true));
        assert_eq!(
            for_terminal(&text),
            "\x1b[32mok\x1b[0m \\u001b[31mé\\u000d\\u0007\\u009b\tend\n"
        );
        assert_eq!(
            for_terminal(&trust_colors("\x1b[1;31ma\x1b[2J")),
            "\x1b[1;31ma\\u001b[2J"
        );
    }

    #[test]
    fn json_and_yaml_keep_their_value() {
        for character in '\0'..='\u{a0}' {
            let text = format!("a\\{character}b");
            let value = json!({ text.clone(): text });
            let written = for_terminal(&format!("{value:#}"));
            assert_eq!(serde_json::from_str::<Value>(&written).unwrap(), value);
            let document = yaml::to_yaml(&value);
            assert_eq!(for_terminal(&document), document);
        }
    }
}
