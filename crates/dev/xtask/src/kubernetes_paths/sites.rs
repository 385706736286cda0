//! Finds the places where Rust source names a field.

use std::collections::{BTreeMap, BTreeSet};

use crate::tokens::Token;

/// The methods of `Json`, with what they expect at the path.
const ACCESSORS: &[(&str, Expected)] = &[
    ("at", Expected::Any),
    ("at_mut", Expected::Any),
    ("existing_mut", Expected::Any),
    ("has", Expected::Any),
    ("integer", Expected::Integer),
    ("is_true", Expected::Boolean),
    ("items", Expected::List),
    ("items_mut", Expected::List),
    ("remove_at", Expected::Any),
    ("set", Expected::Any),
    ("set_default", Expected::Any),
    ("set_or_omit", Expected::Any),
    ("string_map", Expected::StringMap),
    ("strings", Expected::StringList),
    ("text", Expected::String),
];

/// The names of values that have methods like those of `Json`, but are a URL's query or the annotations of an Ingress.
const OTHER_RECEIVERS: [&str; 2] = ["query", "annotations"];

/// The names of parameters that take a path.
const PATH_PARAMETERS: [&str; 3] = ["path", "field", "list"];

/// The type that the code expects at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    Any,
    Boolean,
    Integer,
    List,
    String,
    StringList,
    StringMap,
}

/// How the source uses a string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// It is certainly a path.
    Path(Expected),
    /// It is an index or a key in `json!`, and has dots or other punctuation, like the key of a label.
    MapKey,
    /// It may be a path.
    Mention,
}

#[derive(Debug)]
pub struct Site {
    pub line: usize,
    pub path: String,
    pub usage: Usage,
}

/// What the files define for each other.
#[derive(Default)]
pub struct Definitions<'a> {
    /// The file and value of each string constant, by name.
    constants: BTreeMap<&'a str, Vec<(&'a str, &'a str)>>,
    /// The functions and closures that have one of the [`PATH_PARAMETERS`].
    path_functions: BTreeSet<&'a str>,
}

impl<'a> Definitions<'a> {
    pub fn add(&mut self, file: &'a str, tokens: &[Token<'a>]) {
        let texts: Vec<&str> = tokens.iter().map(|token| token.text).collect();
        for start in 0..texts.len() {
            match texts[start..] {
                ["const", name, ":", "&", "str", "=", value, ..] if value.starts_with('"') => {
                    self.constants
                        .entry(name)
                        .or_default()
                        .push((file, value.trim_matches('"')));
                }
                ["fn", name, ref rest @ ..] if has_path_parameter(rest, ")") => {
                    self.path_functions.insert(name);
                }
                ["let", name, "=", "|", ref rest @ ..] if has_path_parameter(rest, "|") => {
                    self.path_functions.insert(name);
                }
                _ => {}
            }
        }
    }

    /// Returns the value of the constant with this name in `file`, or else of the only one in all files.
    fn constant(&self, file: &str, name: &str) -> Option<&'a str> {
        let all = self.constants.get(name)?;
        let mut candidates: Vec<_> = all.iter().filter(|(home, _)| *home == file).collect();
        if candidates.is_empty() {
            candidates.extend(all);
        }
        (candidates.len() == 1).then(|| candidates[0].1)
    }
}

fn has_path_parameter(texts: &[&str], end: &str) -> bool {
    let mut parameters = texts.iter().take_while(|text| **text != end);
    parameters.any(|text| PATH_PARAMETERS.contains(text))
}

/// An open bracket.
#[derive(Default)]
struct Group {
    /// In `json!`, the path of the object or list that the bracket opens; otherwise empty.
    path: String,
    /// Whether the strings directly in it can be paths even if they are plain words.
    takes_paths: bool,
}

/// Reads one file from left to right.
struct Scanner<'a> {
    file: &'a str,
    tokens: &'a [Token<'a>],
    definitions: &'a Definitions<'a>,
    is_path: &'a dyn Fn(&str) -> bool,
    groups: Vec<Group>,
    /// The position of the last token of the latest `.at("path")` or `["key"]`, and the path of the value that this returns.
    chain: Option<(usize, String)>,
    sites: Vec<Site>,
}

/// Returns the sites in a file. `is_path` decides whether a string is a valid path.
pub fn find(
    file: &str,
    tokens: &[Token<'_>],
    definitions: &Definitions<'_>,
    is_path: &dyn Fn(&str) -> bool,
) -> Vec<Site> {
    let mut scanner = Scanner {
        file,
        tokens,
        definitions,
        is_path,
        groups: Vec::new(),
        chain: None,
        sites: Vec::new(),
    };
    // No file starts with a path, and this lets the scanner look back.
    for position in 4..tokens.len() {
        scanner.step(position);
    }
    scanner.sites
}

impl Scanner<'_> {
    fn step(&mut self, position: usize) {
        let token = self.tokens[position];
        if matches!(token.text, "(" | "[" | "{") {
            self.groups.push(self.group(position));
        } else if matches!(token.text, ")" | "]" | "}") {
            self.groups.pop();
        } else if let Some(expected) = self.accessor_before(position) {
            self.argument(position, expected);
        } else if let Some(string) = token.string() {
            if self.is_index(position) {
                self.index(position, string);
            } else if self.text(position + 1) == ":" {
                let usage = key_usage(string);
                self.add(position, self.key_path(string), usage);
            } else {
                self.mentions(position, string);
            }
        }
    }

    fn group(&self, position: usize) -> Group {
        let bracket = self.text(position);
        let previous = self.text(position - 1);
        let parent = self.groups.last().map_or("", |group| &group.path);
        let path = match self.tokens[position - 2].string() {
            Some(key) if previous == ":" && bracket == "{" => self.key_path(key),
            Some(key) if previous == ":" && bracket == "[" && is_name(key) => self.key_path(key) + "[]",
            _ if bracket == "{" && parent.ends_with("[]") && matches!(previous, "[" | ",") => parent.to_string(),
            _ => String::new(),
        };
        let takes_paths = match bracket {
            "(" if previous == "new" || OTHER_RECEIVERS.contains(&self.text(position - 3)) => false,
            "(" => self.definitions.path_functions.contains(previous),
            "[" => self.is_list_of_paths(position),
            _ => false,
        };
        Group { path, takes_paths }
    }

    /// Whether a list has only strings, of which at least half are valid paths.
    fn is_list_of_paths(&self, position: usize) -> bool {
        let inside = self.tokens[position + 1..].iter().take_while(|token| token.text != "]");
        let items: Option<Vec<&str>> = inside
            .filter(|token| token.text != ",")
            .map(|token| token.string())
            .collect();
        items.is_some_and(|items| 2 * items.iter().filter(|item| (self.is_path)(item)).count() >= items.len())
    }

    /// If the token is the whole first argument of an accessor, returns what that expects.
    fn accessor_before(&self, position: usize) -> Option<Expected> {
        let is_argument = self.text(position - 3) == "."
            && self.text(position - 1) == "("
            && matches!(self.text(position + 1), ")" | ",");
        if !is_argument || OTHER_RECEIVERS.contains(&self.text(position - 4)) {
            return None;
        }
        let found = ACCESSORS.iter().find(|(name, _)| *name == self.text(position - 2));
        found.map(|(_, expected)| *expected)
    }

    fn argument(&mut self, position: usize, expected: Expected) {
        let token = self.tokens[position];
        let value = token
            .string()
            .or_else(|| self.definitions.constant(self.file, token.text));
        let Some(value) = value.filter(|value| !value.is_empty()) else {
            return;
        };
        let path = self.chained(position - 4, value);
        if matches!(self.text(position - 2), "at" | "at_mut") {
            self.chain = Some((position + 1, path.clone()));
        }
        self.add(position, path, Usage::Path(expected));
    }

    fn is_index(&self, position: usize) -> bool {
        let receiver = self.tokens[position - 2];
        let is_value = matches!(receiver.text, ")" | "]" | "?")
            || (receiver.is_word() && !matches!(receiver.text, "in" | "return"));
        is_value && self.text(position - 1) == "[" && self.text(position + 1) == "]"
    }

    fn index(&mut self, position: usize, key: &str) {
        if !is_name(key) {
            return self.add(position, key.to_string(), Usage::MapKey);
        }
        let path = self.chained(position - 2, key);
        self.chain = Some((position + 1, path.clone()));
        self.add(position, path, key_usage(key));
    }

    /// Returns `path` with the path of its receiver, which ends at the token `receiver`, if that is known.
    fn chained(&self, receiver: usize, path: &str) -> String {
        match &self.chain {
            Some((end, parent)) if *end == receiver => format!("{parent}.{path}"),
            _ => path.to_string(),
        }
    }

    /// Returns a key in `json!` with those of the enclosing objects.
    fn key_path(&self, key: &str) -> String {
        match self.groups.last() {
            Some(group) if !group.path.is_empty() && is_name(key) => format!("{}.{key}", group.path),
            _ => key.to_string(),
        }
    }

    /// Adds the parts of a string that resemble a path, also those in a message or a table.
    fn mentions(&mut self, position: usize, string: &str) {
        let takes_paths = self.groups.last().is_some_and(|group| group.takes_paths);
        for part in string.split(|next: char| !next.is_ascii_alphanumeric() && !"._-/".contains(next)) {
            let path = part.trim_matches('.');
            let is_plain_word = !path.contains(|next: char| next == '.' || next.is_ascii_uppercase());
            let is_candidate = !is_plain_word || (takes_paths && path == string);
            if is_candidate && path.starts_with(char::is_lowercase) && path.split('.').all(is_name) {
                self.add(position, path.to_string(), Usage::Mention);
            }
        }
    }

    fn add(&mut self, position: usize, path: String, usage: Usage) {
        let line = self.tokens[position].line;
        self.sites.push(Site { line, path, usage });
    }

    fn text(&self, position: usize) -> &str {
        self.tokens.get(position).map_or("", |token| token.text)
    }
}

fn key_usage(key: &str) -> Usage {
    if is_name(key) {
        Usage::Path(Expected::Any)
    } else {
        Usage::MapKey
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}
