//! Splits a snippet into directives, with the quotes, escapes and comments of nginx's configuration files.

use std::fmt::Display;

/// Maximum size of a snippet, in bytes. Every rule of the Ingress may get a copy.
const BYTES_MAX: usize = 16 << 10;
/// Maximum number of directives in a snippet, each of which may compile an expression.
const DIRECTIVES_MAX: usize = 256;

/// Why a snippet is refused.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {name}: {reason}")]
pub(super) struct SnippetError {
    line: usize,
    name: String,
    reason: String,
}

/// A directive, such as `deny all;` or `location / { ... }`.
#[derive(Default)]
pub(super) struct Directive {
    pub(super) line: usize,
    words: Vec<String>,
    pub(super) block: Option<Vec<Directive>>,
}

impl Directive {
    /// Returns the name, followed by the arguments.
    pub(super) fn words(&self) -> Vec<&str> {
        self.words.iter().map(String::as_str).collect()
    }

    pub(super) fn name(&self) -> &str {
        self.words.first().map_or("snippet", String::as_str)
    }

    pub(super) fn error(&self, reason: impl Display) -> SnippetError {
        SnippetError {
            line: self.line.max(1),
            name: self.name().to_string(),
            reason: reason.to_string(),
        }
    }

    /// Returns the error for a directive that is not carried out, with its replacement.
    pub(super) fn unsupported(&self) -> SnippetError {
        let remedy = match self.name() {
            "if" | "limit_except" => "match the host, path, method or header in a rule of an Ingress or HTTPRoute",
            "set" => "write the value where the variable is used",
            "location" => "write it at the top of server-snippet, with a path or an expression",
            "allow" | "deny" => {
                "use the annotation allowlist-source-range or denylist-source-range on each Ingress of the host"
            }
            "internal" => "use return 404",
            "expires" => "use more_set_headers with Cache-Control",
            "proxy_pass" | "grpc_pass" | "root" | "alias" | "try_files" => "add a path with a Service to an Ingress",
            "client_max_body_size" => "use the annotation proxy-body-size",
            "proxy_read_timeout" | "grpc_read_timeout" => "use the annotation proxy-read-timeout",
            "proxy_send_timeout" | "grpc_send_timeout" => "use the annotation proxy-send-timeout",
            "proxy_connect_timeout" => "use the annotation proxy-connect-timeout",
            "proxy_request_buffering" => "use the annotation proxy-request-buffering",
            "error_page" | "proxy_intercept_errors" => "use the annotations custom-http-errors and default-backend",
            "auth_request" | "auth_request_set" => "use the annotations auth-url and auth-response-headers",
            "auth_basic" | "auth_basic_user_file" => "use the annotations auth-type and auth-secret",
            "limit_req" | "limit_conn" => "use the annotation limit-rps",
            name if name.starts_with("gzip") || name.starts_with("brotli") => "use the annotation gantry.io/compress",
            _ => "check its arguments, remove it, or run nginx as a backend",
        };
        self.error(format_args!("is not supported here: {remedy}"))
    }
}

/// Parses a snippet. Only a `location` at the top may have a block, since another may be written in Lua.
pub(super) fn parse(text: &str) -> Result<Vec<Directive>, SnippetError> {
    let mut current = Directive::default();
    if text.len() > BYTES_MAX {
        return Err(current.error(format_args!("is longer than {BYTES_MAX} bytes")));
    }
    let mut directives = Vec::new();
    let mut open: Option<Directive> = None;
    let mut count = 0;
    let mut rest = text.trim_ascii_start();
    while let Some(next) = rest.chars().next() {
        if current.words.is_empty() {
            current.line = 1 + text[..text.len() - rest.len()].matches('\n').count();
        }
        let mut after = &rest[next.len_utf8()..];
        match (next, current.words.is_empty()) {
            ('#', _) => after = rest.split_once('\n').unwrap_or_default().1,
            (';', false) => match &mut open {
                Some(parent) => parent.block.get_or_insert_default().push(std::mem::take(&mut current)),
                None => directives.push(std::mem::take(&mut current)),
            },
            ('{', false) if current.name() == "location" && open.is_none() => {
                current.block = Some(Vec::new());
                open = Some(std::mem::take(&mut current));
            }
            ('{', false) => return Err(current.unsupported()),
            ('}', true) if open.is_some() => directives.extend(open.take()),
            (';' | '{' | '}', _) => return Err(current.error(format_args!("unexpected '{next}'"))),
            (_, is_name) => {
                let (word, end) = word(rest).ok_or_else(|| current.error("lacks a closing quote or ';'"))?;
                count += usize::from(is_name);
                current.words.push(word);
                after = end;
            }
        }
        if count > DIRECTIVES_MAX {
            return Err(current.error(format_args!("exceeds the limit of {DIRECTIVES_MAX} directives")));
        }
        rest = after.trim_ascii_start();
    }
    match open {
        Some(parent) => Err(parent.error("lacks '}'")),
        None if current.words.is_empty() => Ok(directives),
        None => Err(current.error("lacks ';'")),
    }
}

/// Returns the first word without its quotes and escapes, and the text after it.
fn word(text: &str) -> Option<(String, &str)> {
    let quote = text.chars().next().filter(|first| matches!(first, '"' | '\''));
    let mut characters = text.char_indices().skip(usize::from(quote.is_some()));
    let mut word = String::new();
    loop {
        let (index, next) = characters.next()?;
        let is_delimiter = next.is_ascii_whitespace() || next == ';' || (next == '{' && !word.ends_with('$'));
        match next {
            '\\' => match characters.next()?.1 {
                'n' => word.push('\n'),
                'r' => word.push('\r'),
                't' => word.push('\t'),
                escaped @ ('"' | '\'' | '\\') => word.push(escaped),
                other => word.extend(['\\', other]),
            },
            _ if quote == Some(next) => return Some((word, &text[index + 1..])),
            _ if quote.is_none() && is_delimiter => return Some((word, &text[index..])),
            _ => word.push(next),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_split_as_in_nginx() {
        let directives = parse("# a; {\nreturn 'a\\n\\.;' b#c ${d}e\\\"; # f").unwrap();
        assert_eq!(directives.len(), 1);
        assert_eq!(directives[0].line, 2);
        assert_eq!(directives[0].words(), ["return", "a\n\\.;", "b#c", "${d}e\""]);
    }

    #[test]
    fn no_short_text_panics_or_yields_a_directive_without_a_name() {
        let tokens = ["location ", "é", ";", "{", "}", "'", "\\", "#", "\n", "$"];
        for number in 0..100_000_usize {
            let text: String = (0..5).map(|digit| tokens[number / 10_usize.pow(digit) % 10]).collect();
            let directives = parse(&text).unwrap_or_default();
            assert!(directives.iter().all(|directive| !directive.words.is_empty()), "{text}");
        }
    }
}
