//! Parses env files in Compose's syntax: the project's `.env`, and the `env_file` and `label_file` of services.
//!
//! Supports `KEY=value`, `KEY: value`, `export KEY=value`, `# comment`, `'literal'`, multi-line
//! `"with \n and $VARIABLES"`, and a bare `KEY`, which takes its value from the environment.
//!
//! **Invariant:** errors and warnings name variables, but quote no values, which may be secrets.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::limits::{ENV_FILE_BYTES_MAX, ENV_VALUES_BYTES_MAX};
use crate::yaml::interpolate::{ExpandError, expand, lookup};

/// Variables by name.
pub(crate) type Variables = BTreeMap<String, String>;

/// An env file parse error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct EnvFileError {
    /// The 1-based line number.
    pub line: usize,
    /// The cause.
    pub reason: String,
}

/// The syntax of an env file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// With quotes, escapes and references.
    Compose,
    /// Everything after `=` is the value, as in `docker run --env-file`.
    Raw,
}

/// Parses an env file. References are resolved from `environment` first, then from earlier lines.
///
/// # Errors
/// Fails on an invalid name, an unterminated quote, a malformed reference, or a text larger than 1 MiB.
pub fn env_file(text: &str, environment: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, EnvFileError> {
    let mut variables = Variables::new();
    add_env_file(text.as_bytes(), Format::Compose, &[environment], &mut variables)?;
    Ok(variables)
}

/// Adds the variables of a file to those of earlier files, and returns warnings. References and bare names are resolved
/// from the first of `scopes` that has them, and references then from `variables`.
pub(crate) fn add_env_file(
    bytes: &[u8],
    format: Format,
    scopes: &[&Variables],
    variables: &mut Variables,
) -> Result<Vec<String>, EnvFileError> {
    let text = String::from_utf8_lossy(bytes);
    let mut reader = Reader {
        rest: text.strip_prefix('\u{feff}').unwrap_or(&text),
        line: 1,
        is_lossy: matches!(text, Cow::Owned(_)),
        bytes: variables.values().map(String::len).sum(),
        scopes,
        variables,
        warnings: Vec::new(),
    };
    if bytes.len() > ENV_FILE_BYTES_MAX {
        return Err(reader.error(format!("the file exceeds the limit of {ENV_FILE_BYTES_MAX} bytes")));
    }
    while reader.skip_to_variable() {
        match format {
            Format::Compose => reader.variable()?,
            Format::Raw => reader.raw_variable()?,
        }
    }
    Ok(reader.warnings)
}

struct Reader<'r> {
    rest: &'r str,
    line: usize,
    /// Whether invalid UTF-8 was replaced, which is harmless in a comment.
    is_lossy: bool,
    /// The total size of all values.
    bytes: usize,
    scopes: &'r [&'r Variables],
    variables: &'r mut Variables,
    warnings: Vec<String>,
}

impl<'r> Reader<'r> {
    /// Skips whitespace and comments. Returns false at the end of the file.
    fn skip_to_variable(&mut self) -> bool {
        loop {
            self.advance(self.rest.len() - self.rest.trim_start().len());
            if !self.rest.starts_with('#') {
                return !self.rest.is_empty();
            }
            self.rest_of_line();
        }
    }

    fn variable(&mut self) -> Result<(), EnvFileError> {
        if let Some(rest) = self
            .rest
            .strip_prefix("export")
            .filter(|rest| rest.starts_with(is_blank))
        {
            self.rest = rest.trim_start_matches(is_blank);
        }
        let is_name = |character: char| character.is_alphanumeric() || "_.-[]".contains(character);
        let name = self.advance(self.rest.find(|next| !is_name(next)).unwrap_or(self.rest.len()));
        self.rest = self.rest.trim_start_matches(is_blank);
        if self.rest.is_empty() || self.rest.starts_with(['\n', '#']) {
            return self.inherit(name);
        }
        let Some(value) = self.rest.strip_prefix(['=', ':']) else {
            let reason = "invalid variable: expected KEY=value, with only letters, digits and _.-[] in KEY";
            return Err(self.error(reason.to_string()));
        };
        self.rest = value.trim_start_matches(is_blank);
        let value = match self.rest.chars().next() {
            Some('\'') => self.quoted('\'')?,
            Some('"') => {
                let inside = self.quoted('"')?;
                self.expanded(&unescaped(&inside))?
            }
            Some(_) | None => {
                let line = self.rest_of_line();
                self.expanded(line.split_once(" #").map_or(line, |(value, _)| value).trim_end())?
            }
        };
        self.set(name, value)
    }

    fn raw_variable(&mut self) -> Result<(), EnvFileError> {
        let line = self.rest_of_line();
        let line = line.strip_suffix('\r').unwrap_or(line);
        let (name, value) = line
            .split_once('=')
            .map_or((line, None), |(name, value)| (name, Some(value)));
        if name.is_empty() || name.contains([' ', '\t']) {
            return Err(self.error("invalid variable: expected KEY=value, without whitespace in KEY".to_string()));
        }
        match value {
            Some(value) => self.set(name, value.to_string()),
            None => self.inherit(name),
        }
    }

    fn inherit(&mut self, name: &str) -> Result<(), EnvFileError> {
        lookup(self.scopes, name).map_or(Ok(()), |value| self.set(name, value.clone()))
    }

    fn set(&mut self, name: &str, value: String) -> Result<(), EnvFileError> {
        self.bytes += value.len();
        if self.bytes > ENV_VALUES_BYTES_MAX {
            return Err(self.error(format!(
                "the values exceed {ENV_VALUES_BYTES_MAX} bytes after interpolation"
            )));
        }
        if self.is_lossy && value.contains(char::REPLACEMENT_CHARACTER) {
            return Err(self.error(format!("the value of '{name}' is not valid UTF-8")));
        }
        if name.is_empty() {
            self.warn("a value without a name is ignored");
        } else {
            self.variables.insert(name.to_string(), value);
        }
        Ok(())
    }

    /// Reads a quoted value, which may span lines. Only escaped quotes are unescaped.
    fn quoted(&mut self, quote: char) -> Result<String, EnvFileError> {
        let mut inside = String::new();
        let mut characters = self.rest.char_indices().skip(1);
        while let Some((position, character)) = characters.next() {
            if character == quote {
                self.advance(position + 1);
                return Ok(inside);
            }
            match (character == '\\').then(|| characters.next()).flatten() {
                Some((_, escaped)) if escaped == quote => inside.push(quote),
                Some((_, escaped)) => inside.extend([character, escaped]),
                None => inside.push(character),
            }
        }
        Err(self.error("unterminated quote".to_string()))
    }

    fn expanded(&mut self, text: &str) -> Result<String, EnvFileError> {
        let scopes = [self.scopes, &[&*self.variables]].concat();
        let expanded = expand(text, &scopes).map_err(|error| match error {
            ExpandError::Format(_) => self.error("invalid variable reference; use $$ for a literal $".to_string()),
            ExpandError::Required { .. } | ExpandError::Depth | ExpandError::Size => self.error(error.to_string()),
        })?;
        for warning in expanded.warnings {
            self.warn(&warning.to_string());
        }
        Ok(expanded.text)
    }

    /// Consumes the line, except for its line feed.
    fn rest_of_line(&mut self) -> &'r str {
        self.advance(self.rest.find('\n').unwrap_or(self.rest.len()))
    }

    fn advance(&mut self, bytes: usize) -> &'r str {
        let (taken, rest) = self.rest.split_at(bytes);
        self.line += taken.matches('\n').count();
        self.rest = rest;
        taken
    }

    fn warn(&mut self, message: &str) {
        if self.warnings.len() < crate::limits::DIAGNOSTICS_MAX {
            self.warnings.push(format!("line {}: {message}", self.line));
        }
    }

    fn error(&self, reason: String) -> EnvFileError {
        EnvFileError {
            line: self.line,
            reason,
        }
    }
}

fn is_blank(character: char) -> bool {
    matches!(character, ' ' | '\t' | '\r' | '\u{b}' | '\u{c}' | '\u{85}' | '\u{a0}')
}

/// Expands the escapes of a double-quoted value. `\$` becomes `$$`, which interpolation turns into a dollar sign.
fn unescaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, escape)) = rest.split_once('\\') {
        out.push_str(before);
        let octal = escape.strip_prefix('0').and_then(|digits| digits.get(..3));
        let octal = octal.filter(|digits| !digits.starts_with('+'));
        if let Some(code) = octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            out.push(char::from(code));
            rest = &escape[4..];
            continue;
        }
        let (replacement, length) = match escape.bytes().next() {
            Some(b'a') => ("\u{7}", 1),
            Some(b'b') => ("\u{8}", 1),
            Some(b'f') => ("\u{c}", 1),
            Some(b'n') => ("\n", 1),
            Some(b'r') => ("\r", 1),
            Some(b't') => ("\t", 1),
            Some(b'v') => ("\u{b}", 1),
            Some(b'$') => ("$$", 1),
            // Compose drops the zero of an incomplete octal escape.
            Some(b'\\' | b'0') => ("\\", 1),
            Some(_) | None => ("\\", 0),
        };
        out.push_str(replacement);
        rest = &escape[length..];
    }
    out + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8], format: Format) -> Result<String, usize> {
        let environment = Variables::from([("HOME".to_string(), "/root".to_string())]);
        let mut variables = Variables::new();
        add_env_file(bytes, format, &[&environment], &mut variables).map_err(|error| error.line)?;
        let pairs: Vec<String> = variables.iter().map(|(key, value)| format!("{key}={value}")).collect();
        Ok(pairs.join(","))
    }

    #[test]
    fn parses_every_syntax() {
        for (text, expected) in [
            ("A = 1 ", "A=1"),
            ("export\tA=1", "A=1"),
            ("export=1", "export=1"),
            ("A: 1", "A=1"),
            ("A=\nB=1", "A=,B=1"),
            ("A=a b # comment", "A=a b"),
            ("A=a#b", "A=a#b"),
            ("A=#fff", "A=#fff"),
            ("A=a$", "A=a$"),
            ("A='$HOME # x'", "A=$HOME # x"),
            (r"A='a\'b\\'", r"A=a'b\\"),
            (r#"A="$HOME\n\$x""#, "A=/root\n$x"),
            (r#"A="\a\0101\x\'\\n""#, "A=\u{7}A\\x\\'\\n"),
            ("A=\"two\nlines\" # end", "A=two\nlines"),
            ("A=\"a\" B=2", "A=a,B=2"),
            ("A=http://x:1/?a=b", "A=http://x:1/?a=b"),
            ("# c\n\n  A=1\r\n", "A=1"),
            ("\u{feff}a.b-c[0]=1", "a.b-c[0]=1"),
            (r#"A="say \"hi\"""#, r#"A=say "hi""#),
            ("A=1\nB=${A}2", "A=1,B=12"),
            ("HOME=/own\nB=$HOME", "B=/root,HOME=/own"),
            ("A=1\nA\r\nUNSET\nHOME", "A=1,HOME=/root"),
            ("=x", ""),
        ] {
            assert_eq!(
                read(text.as_bytes(), Format::Compose).as_deref(),
                Ok(expected),
                "{text:?}"
            );
        }
        assert_eq!(read(b"# caf\xe9\nA=1", Format::Compose).as_deref(), Ok("A=1"));
    }

    #[test]
    fn errors_report_their_line() {
        for (text, line) in [
            (&b"A=1\nnot a variable"[..], 2),
            (b"A=\"open\nB=1", 1),
            (b"A='a\nb'\nA=${", 3),
            (b"A/B=1", 1),
            (b"\nA=caf\xe9", 2),
        ] {
            assert_eq!(read(text, Format::Compose), Err(line), "{text:?}");
        }
    }

    #[test]
    fn growth_by_references_is_limited() {
        let text = "A=x\n".to_string() + &"A=$A$A\n".repeat(40);
        assert_eq!(read(text.as_bytes(), Format::Compose), Err(23));
    }

    #[test]
    fn raw_files_are_not_interpolated() {
        let variables = read(b" A=\"$x\" # y \r\n#c\n\nB\nHOME", Format::Raw);
        assert_eq!(variables.as_deref(), Ok("A=\"$x\" # y ,HOME=/root"));
        assert_eq!(read(b"a b=1", Format::Raw), Err(1));
    }
}
