//! Builds the tree from YAML parser events, handling anchors, aliases, merge keys and duplicate keys.
//!
//! **Invariant:** there is no recursion over input depth, and every copy is charged to the budget first. Nested aliases
//! ("billion laughs") and deep nesting therefore fail with a located error.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use gantry_diagnostics::Span;
use granit_parser::{ErrorKind, Event, Marker, Parser, ScalarStyle, ScanError, StructureStyle, Tag};

use super::repair::repaired;
use super::tree::{Budget, Directive, Entry, Node, Scalar, Value};
use crate::diagnostic::{Position, Sink, Site};
use crate::limits::{DEPTH_MAX, DOCUMENT_BYTES_MAX, DOCUMENTS_MAX, LIST_ITEMS_MAX};

/// The prefix that `!!` stands for.
const STANDARD_TAGS: &str = "tag:yaml.org,2002:";

/// The cost of parsing a repaired text again, which bounds the number of repairs.
const RETRY_BYTES_PER_VALUE: usize = 20;

/// A fatal parse error.
#[derive(Debug)]
struct ParseError {
    place: Position,
    message: String,
    help: Option<&'static str>,
}

/// Parses the documents of source number `source`, skipping empty ones. Reports to the sink and returns `None` if the
/// text is not valid YAML.
pub(crate) fn parse(text: &str, source: u32, budget: &mut Budget, sink: &Sink) -> Option<Vec<Node>> {
    let mut text = Cow::Borrowed(text.strip_prefix('\u{feff}').unwrap_or(text));
    let error = loop {
        let mut builder = Builder {
            source,
            budget,
            sink,
            stack: Vec::new(),
            anchors: BTreeMap::new(),
            anchor_ids: BTreeMap::new(),
            documents: Vec::new(),
            flow_depth: 0,
        };
        let syntax_error = match builder.run(&text) {
            Ok(None) => return Some(builder.documents),
            Ok(Some(syntax_error)) => syntax_error,
            Err(error) => break error,
        };
        let repaired = repaired(&text, &syntax_error, builder.flow_depth > 0);
        match repaired.filter(|text| builder.budget.take(text.len() / RETRY_BYTES_PER_VALUE)) {
            Some(repaired) => text = Cow::Owned(repaired),
            None => {
                let at = *syntax_error.marker();
                break builder.parse_error(at, at, friendly_message(&syntax_error), None);
            }
        }
    };
    sink.error(&site(error.place), error.message, error.help.map(str::to_string));
    None
}

fn site(place: Position) -> Site {
    Site {
        place: Some(place),
        path: String::new(),
    }
}

struct Builder<'b> {
    source: u32,
    budget: &'b mut Budget,
    sink: &'b Sink,
    stack: Vec<Frame>,
    anchors: BTreeMap<usize, Anchored>,
    /// The latest anchor of each name. As in go-yaml, anchors stay defined in later documents.
    anchor_ids: BTreeMap<String, usize>,
    documents: Vec<Node>,
    /// The number of open `[` and `{`.
    flow_depth: usize,
}

/// A completed node that an alias may refer to.
struct Anchored {
    node: Node,
    size: usize,
    depth: usize,
}

/// A list or map that is still open.
struct Frame {
    open: Open,
    place: Position,
    anchor: usize,
    directive: Directive,
}

enum Open {
    List(Vec<Node>),
    Map(OpenMap),
}

#[derive(Default)]
struct OpenMap {
    entries: Vec<Entry>,
    places: BTreeMap<String, Position>,
    key: Option<(Key, Position)>,
    /// Values of `<<`, nearest last.
    merged: Vec<Node>,
}

enum Key {
    Text(String),
    Merge,
}

impl Builder<'_> {
    /// Builds all documents, or returns the first syntax error.
    fn run(&mut self, text: &str) -> Result<Option<ScanError>, ParseError> {
        let start = Marker::new(0, 1, 0);
        if text.len() > DOCUMENT_BYTES_MAX {
            let message = format!(
                "the file is {} MiB, which exceeds the limit of {} MiB",
                text.len() >> 20,
                DOCUMENT_BYTES_MAX >> 20
            );
            return Err(self.parse_error(start, start, message, Some("move large content into separate files")));
        }
        let options = granit_parser::options! {
            block_scalar_eof_without_line_feed: true,
            emit_anchor_events: true,
            emit_unresolved_aliases: true,
        };
        for event in Parser::new_from_str_with_options(text, options) {
            match event {
                Ok((Event::UnresolvedAlias { name, .. }, span)) if name.ends_with(':') => {
                    return Ok(Some(ScanError::new(span.start, format!("unknown anchor '{name}'"))));
                }
                Ok((event, span)) => self.event(event, self.place(span.start, span.end))?,
                Err(error) => return Ok(Some(error)),
            }
        }
        Ok(None)
    }

    fn event(&mut self, event: Event<'_>, place: Position) -> Result<(), ParseError> {
        if let Event::SequenceStart { style, .. } | Event::MappingStart { style, .. } = &event {
            self.flow_depth += usize::from(self.flow_depth > 0 || matches!(style, StructureStyle::Flow));
        }
        match event {
            Event::Anchor { anchor_id, name, .. } => {
                self.anchor_ids.insert(name.into_owned(), anchor_id);
                Ok(())
            }
            Event::Alias { anchor_id, .. } => self.alias(anchor_id, place),
            Event::UnresolvedAlias { name, .. } => match self.anchor_ids.get(&*name) {
                Some(id) => self.alias(*id, place),
                None => Err(ParseError {
                    place,
                    message: format!("unknown anchor '{name}'"),
                    help: Some("define it earlier in the same file, or quote the value if it is a string"),
                }),
            },
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => {
                let mut node = Node::new(scalar(value, style, tag.as_deref(), place)?, place);
                self.count(node.size(), place)?;
                node.directive = self.directive(tag.as_deref(), place);
                self.finish(node, anchor_id)
            }
            Event::SequenceStart { anchor_id, tag, .. } => {
                self.open(Open::List(Vec::new()), anchor_id, tag.as_deref(), place)
            }
            Event::MappingStart { anchor_id, tag, .. } => {
                self.open(Open::Map(OpenMap::default()), anchor_id, tag.as_deref(), place)
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => self.close(),
            _ => Ok(()),
        }
    }

    fn document(&mut self, root: Node) -> Result<(), ParseError> {
        if self.documents.len() >= DOCUMENTS_MAX {
            return Err(ParseError {
                place: root.place,
                message: format!("the file has more than {DOCUMENTS_MAX} documents"),
                help: None,
            });
        }
        if root.value != Value::Null {
            self.documents.push(Node::new(root.value, root.place));
        }
        Ok(())
    }

    fn open(&mut self, open: Open, anchor: usize, tag: Option<&Tag>, place: Position) -> Result<(), ParseError> {
        if self.stack.len() >= DEPTH_MAX {
            return Err(too_deep(place));
        }
        self.count(1, place)?;
        let directive = self.directive(tag, place);
        self.stack.push(Frame {
            open,
            place,
            anchor,
            directive,
        });
        Ok(())
    }

    fn close(&mut self) -> Result<(), ParseError> {
        self.flow_depth = self.flow_depth.saturating_sub(1);
        let Some(frame) = self.stack.pop() else {
            return Ok(());
        };
        let value = match frame.open {
            Open::List(items) => Value::List(items),
            Open::Map(map) => Value::Map(self.merge_keys(map)?),
        };
        let node = Node {
            value,
            place: frame.place,
            directive: frame.directive,
        };
        self.finish(node, frame.anchor)
    }

    /// Records a completed node for its aliases and adds it to the enclosing list or map.
    fn finish(&mut self, node: Node, anchor: usize) -> Result<(), ParseError> {
        if anchor > 0 {
            let size = node.size();
            self.count(size, node.place)?;
            let depth = node.depth();
            self.anchors.insert(
                anchor,
                Anchored {
                    node: node.clone(),
                    size,
                    depth,
                },
            );
        }
        match self.stack.last_mut().map(|frame| &mut frame.open) {
            None => self.document(node),
            Some(Open::List(_)) if node.directive == Directive::Reset => Ok(()),
            Some(Open::List(items)) => {
                if items.len() >= LIST_ITEMS_MAX {
                    return Err(ParseError {
                        place: node.place,
                        message: format!("the list has more than {LIST_ITEMS_MAX} items"),
                        help: None,
                    });
                }
                items.push(node);
                Ok(())
            }
            Some(Open::Map(map)) => map.push(node, self.sink),
        }
    }

    fn alias(&mut self, id: usize, place: Position) -> Result<(), ParseError> {
        let Some(anchored) = self.anchors.get(&id) else {
            return Err(ParseError {
                place,
                message: "the alias refers to a value that contains it".to_string(),
                help: None,
            });
        };
        let size = anchored.size;
        let depth = anchored.depth;
        if self.stack.len() + depth > DEPTH_MAX {
            return Err(too_deep(place));
        }
        self.count(size, place)?;
        match self.anchors.get(&id).map(|anchored| anchored.node.clone()) {
            Some(node) => self.finish(node, 0),
            None => Ok(()),
        }
    }

    /// Resolves `<<`. The map's own keys take precedence over merged ones, and earlier merged maps over later ones.
    fn merge_keys(&mut self, map: OpenMap) -> Result<Vec<Entry>, ParseError> {
        let OpenMap {
            mut entries,
            mut places,
            merged,
            ..
        } = map;
        let resets = entries.iter().filter(|entry| entry.value.directive == Directive::Reset);
        let resets: BTreeMap<String, Position> = resets.map(|entry| (entry.key.clone(), entry.key_place)).collect();
        for node in merged {
            let place = node.place;
            let sources = match node.value {
                Value::Map(_) => vec![node],
                Value::List(items) => items,
                Value::Null => Vec::new(),
                Value::Scalar(_) => return Err(bad_merge(place)),
            };
            for source in sources {
                let place = source.place;
                let Value::Map(inherited) = source.value else {
                    return Err(bad_merge(place));
                };
                for entry in inherited {
                    if let Some(place) = resets
                        .get(&entry.key)
                        .filter(|_| entry.value.directive != Directive::Reset)
                    {
                        let message = format!(
                            "'{}' is removed, but Docker Compose keeps the value from '<<'",
                            entry.key
                        );
                        let help = "set an empty value with !override".to_string();
                        self.sink.warn(&site(*place), message, Some(help));
                    }
                    if !places.contains_key(&entry.key) {
                        places.insert(entry.key.clone(), entry.key_place);
                        entries.push(entry);
                    }
                }
            }
        }
        Ok(entries)
    }

    fn count(&mut self, values: usize, place: Position) -> Result<(), ParseError> {
        if self.budget.take(values) {
            return Ok(());
        }
        Err(ParseError {
            place,
            message: format!(
                "the manifest has more than {} values after expanding aliases",
                self.budget.total
            ),
            help: Some("nested aliases multiply; use fewer of them"),
        })
    }

    fn directive(&self, tag: Option<&Tag>, place: Position) -> Directive {
        let Some(tag) = tag.filter(|tag| !tag.handle().starts_with(STANDARD_TAGS)) else {
            return Directive::None;
        };
        match tag.parts() {
            ("!", "reset") => Directive::Reset,
            ("!", "override") => Directive::Override,
            ("", "!") => Directive::None,
            _ => {
                let help = "use !reset or !override, or quote a string that starts with '!'".to_string();
                self.sink
                    .warn(&site(place), "the unknown tag has no effect", Some(help));
                Directive::None
            }
        }
    }

    fn place(&self, start: Marker, end: Marker) -> Position {
        let number = |value: usize| u32::try_from(value).unwrap_or(u32::MAX);
        let span = Span {
            line: number(start.line()),
            column: number(start.col() + 1),
            end_line: number(end.line()),
            end_column: number(end.col() + 1),
        };
        Position {
            source: self.source,
            span,
        }
    }

    fn parse_error(&self, start: Marker, end: Marker, message: String, help: Option<&'static str>) -> ParseError {
        ParseError {
            place: self.place(start, end),
            message,
            help,
        }
    }
}

impl OpenMap {
    /// Adds a node, alternating between keys and values.
    fn push(&mut self, node: Node, sink: &Sink) -> Result<(), ParseError> {
        let Some((key, key_place)) = self.key.take() else {
            self.key = Some((read_key(&node)?, node.place));
            return Ok(());
        };
        match key {
            Key::Merge => self.merged.push(node),
            Key::Text(key) => {
                if let Some(first) = self.places.get(&key) {
                    let help = format!("first defined on line {}", first.span.line);
                    sink.error(&site(key_place), format!("duplicate key '{key}'"), Some(help));
                    return Ok(());
                }
                self.places.insert(key.clone(), key_place);
                self.entries.push(Entry {
                    key,
                    key_place,
                    value: node,
                });
            }
        }
        Ok(())
    }
}

fn read_key(node: &Node) -> Result<Key, ParseError> {
    match &node.value {
        Value::Scalar(scalar) if scalar.plain && scalar.text == "<<" => Ok(Key::Merge),
        Value::Scalar(scalar) => Ok(Key::Text(scalar.text.clone())),
        Value::Null | Value::List(_) | Value::Map(_) => Err(ParseError {
            place: node.place,
            message: format!("a key must be a string, found {}", node.kind()),
            help: Some("quote it to use it as a string"),
        }),
    }
}

/// Builds a scalar. As in go-yaml, a tag other than a type's makes it a string.
fn scalar(text: Cow<'_, str>, style: ScalarStyle, tag: Option<&Tag>, place: Position) -> Result<Value, ParseError> {
    let is_implicit = matches!(style, ScalarStyle::Plain { implicit: true, .. });
    let text = if is_implicit { String::new() } else { text.into_owned() };
    let plain = match tag.map(|tag| tag.suffix_in_namespace(STANDARD_TAGS)) {
        None => matches!(style, ScalarStyle::Plain { .. }),
        Some(kind) => match kind.as_deref() {
            Some("binary") => return binary(&text, place),
            Some("null") => return Ok(Value::Null),
            Some("int" | "float" | "bool" | "merge") => true,
            Some(_) => false,
            // Compose would read `!override null` as a string.
            None => matches!(style, ScalarStyle::Plain { .. }) && matches!(&*text, "~" | "null"),
        },
    };
    Ok(match &*text {
        "" | "~" | "null" | "Null" | "NULL" if plain => Value::Null,
        _ => Value::Scalar(Scalar { text, plain }),
    })
}

fn binary(encoded: &str, place: Position) -> Result<Value, ParseError> {
    let bytes = base64::engine::general_purpose::STANDARD.decode(encoded.replace(['\n', '\r'], ""));
    match bytes.ok().and_then(|bytes| String::from_utf8(bytes).ok()) {
        Some(text) => Ok(Value::string(&text)),
        None => Err(ParseError {
            place,
            message: "invalid !!binary value: expected UTF-8 text in base64".to_string(),
            help: Some("put binary content in a file"),
        }),
    }
}

fn too_deep(place: Position) -> ParseError {
    ParseError {
        place,
        message: format!("nested deeper than {DEPTH_MAX} levels"),
        help: None,
    }
}

fn bad_merge(place: Position) -> ParseError {
    ParseError {
        place,
        message: "a merge key requires a mapping or a list of mappings".to_string(),
        help: Some("use `<<: *anchor` with an anchor on a mapping"),
    }
}

/// Returns the parser's message, adding hints for common mistakes and restating its nesting limit as this crate's.
fn friendly_message(error: &ScanError) -> String {
    let info = error.info();
    let message = info.trim_end_matches('.');
    match error.kind() {
        ErrorKind::RecursionLimitExceeded => format!("nested deeper than {DEPTH_MAX} levels"),
        ErrorKind::TabNotAllowed
        | ErrorKind::TabInBlockIndentation
        | ErrorKind::TabAtBlockScalarStart
        | ErrorKind::TabInIndentation
        | ErrorKind::TabInPlainScalar => format!("{message} (YAML is indented with spaces)"),
        ErrorKind::MappingValueNotAllowed => {
            format!("{message} (check the indentation, and quote strings that contain ': ')")
        }
        _ => message.to_string(),
    }
}
