//! Instruction flags and their validation.

use gantry_diagnostics::suggest::nearest;

use super::lines::LogicalLine;
use super::words::Flag;
use crate::ast::Word;
use crate::diagnostic::Diagnostic;

/// The value type of a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FlagType {
    String,
    Strings,
    Bool,
}

/// Flags by keyword.
const KNOWN: &[(&str, &[(&str, FlagType)])] = &[
    ("FROM", &[("platform", FlagType::String)]),
    (
        "RUN",
        &[
            ("mount", FlagType::Strings),
            ("network", FlagType::String),
            ("security", FlagType::String),
        ],
    ),
    (
        "COPY",
        &[
            ("from", FlagType::String),
            ("chown", FlagType::String),
            ("chmod", FlagType::String),
            ("link", FlagType::Bool),
            ("parents", FlagType::Bool),
            ("exclude", FlagType::Strings),
        ],
    ),
    (
        "ADD",
        &[
            ("checksum", FlagType::String),
            ("chown", FlagType::String),
            ("chmod", FlagType::String),
            ("link", FlagType::Bool),
            ("keep-git-dir", FlagType::Bool),
            ("unpack", FlagType::Bool),
            ("exclude", FlagType::Strings),
        ],
    ),
    (
        "HEALTHCHECK",
        &[
            ("interval", FlagType::String),
            ("timeout", FlagType::String),
            ("start-period", FlagType::String),
            ("start-interval", FlagType::String),
            ("retries", FlagType::String),
        ],
    ),
];

/// The validated flags of an instruction: all are known, and only repeatable flags are repeated.
#[derive(Debug, Default)]
pub(crate) struct Flags {
    values: Vec<(String, Word)>,
    booleans: Vec<(String, bool)>,
}

impl Flags {
    pub fn check(keyword: &str, flags: Vec<Flag>, line: &LogicalLine) -> Result<Self, Diagnostic> {
        let known = KNOWN
            .iter()
            .find(|(name, _)| *name == keyword)
            .map_or(&[][..], |(_, known)| known);
        let mut checked = Self::default();
        for flag in flags {
            let span = line.span(flag.range);
            let Some((_, flag_type)) = known.iter().find(|(name, _)| *name == flag.name) else {
                let names = known.iter().map(|(name, _)| *name);
                let help = nearest(&flag.name, names.clone())
                    .map(|name| format!("did you mean --{name}?"))
                    .or_else(|| {
                        let names: Vec<String> = names.map(|name| format!("--{name}")).collect();
                        (!names.is_empty()).then(|| format!("{keyword} supports {}", names.join(", ")))
                    });
                return Err(Diagnostic::error(span, format!("unknown {keyword} flag --{}", flag.name)).help(help));
            };
            let seen = checked
                .values
                .iter()
                .map(|(name, _)| name)
                .chain(checked.booleans.iter().map(|(name, _)| name));
            if *flag_type != FlagType::Strings && seen.into_iter().any(|name| *name == flag.name) {
                return Err(Diagnostic::error(span, format!("duplicate flag --{}", flag.name)));
            }
            match (flag_type, flag.value) {
                (FlagType::String | FlagType::Strings, Some(text)) => {
                    checked.values.push((flag.name, Word { text, span }))
                }
                (FlagType::String | FlagType::Strings, None) => {
                    let message = format!("--{} requires a value", flag.name);
                    let help = format!("use --{}=VALUE", flag.name);
                    return Err(Diagnostic::error(span, message).help(help));
                }
                (FlagType::Bool, value) => {
                    let boolean = match value.as_deref().map(str::to_ascii_lowercase).as_deref() {
                        None | Some("true") => true,
                        Some("false") => false,
                        Some(other) => {
                            let message = format!("invalid value --{}={other}: expected true or false", flag.name);
                            return Err(Diagnostic::error(span, message));
                        }
                    };
                    checked.booleans.push((flag.name, boolean));
                }
            }
        }
        Ok(checked)
    }

    /// The value of a flag.
    pub fn value(&self, name: &str) -> Option<Word> {
        self.values(name).into_iter().next()
    }

    /// All values of a flag.
    pub fn values(&self, name: &str) -> Vec<Word> {
        let found = self.values.iter().filter(|(flag, _)| flag == name);
        found.map(|(_, word)| word.clone()).collect()
    }

    /// The value of a boolean flag, if given.
    pub fn boolean(&self, name: &str) -> Option<bool> {
        self.booleans
            .iter()
            .find(|(flag, _)| flag == name)
            .map(|(_, boolean)| *boolean)
    }
}
