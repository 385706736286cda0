//! Bounds the work that one request spends on schemas, patterns and rules, all of which come from clients.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;

use regex::{Regex, RegexBuilder};
use regex_syntax::ast::{self, Ast, ClassSetBinaryOp, ClassSetItem, ClassUnicode, ClassUnicodeKind, Flag, Flags};

/// The cost that one object may incur: Kubernetes' figure, with a unit of roughly one visited value or 16 bytes.
const COST_MAX: usize = 10_000_000;
/// Size limits of a compiled pattern in bytes, tried in this order. Compiling costs a 32nd of the limit.
const PATTERN_BYTES: [usize; 3] = [1 << 16, 1 << 19, 1 << 23];
/// The cost of copying a Unicode table, which has up to about a thousand ranges.
const TABLE_COST: usize = 2048;
/// The most tables that the value of a property combines: one for each version of Unicode.
const PROPERTY_TABLES_MAX: usize = 32;
/// The number of characters whose case is folded for one unit of cost.
const FOLDS_PER_COST: usize = 8;
const ALL_CHARACTERS: usize = char::MAX as usize + 1;
const ASCII_CHARACTERS: usize = 128;

/// The error for an exhausted budget.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("validation failed due to running out of cost budget")]
pub(crate) struct Exhausted;

/// Why a pattern cannot be searched for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PatternError {
    /// The diagnostic of the regex parser.
    #[error("{0}")]
    Syntax(String),
    #[error("the regular expression is too large")]
    TooLarge,
    #[error(transparent)]
    Exhausted(#[from] Exhausted),
}

#[derive(Default)]
pub(crate) struct Budget {
    spent: usize,
    patterns: BTreeMap<String, Rc<Regex>>,
}

impl Budget {
    /// Once this has failed, it always fails.
    pub(super) fn charge(&mut self, cost: usize) -> Result<(), Exhausted> {
        self.spent = self.spent.saturating_add(cost);
        if self.is_exhausted() { Err(Exhausted) } else { Ok(()) }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.spent > COST_MAX
    }

    /// Compiles a pattern in Go's syntax, and charges for one search in `text`.
    pub(super) fn pattern(&mut self, pattern: &str, text: &str) -> Result<Rc<Regex>, PatternError> {
        self.charge((text.len() / 16 + 1).saturating_mul(pattern.len() / 8 + 1))?;
        if let Some(compiled) = self.patterns.get(pattern) {
            return Ok(Rc::clone(compiled));
        }
        // Merging classes and sorting the names of groups can take quadratic time.
        let text_cost = pattern.len().saturating_mul(8 + pattern.len() / 1024);
        self.charge(text_cost)?;
        let source = translate(pattern);
        let class_cost = ClassCost::of(&source);
        let mut builder = RegexBuilder::new(&source);
        for bytes in PATTERN_BYTES {
            self.charge(class_cost.saturating_add(bytes / 32 + text_cost))?;
            match builder
                .size_limit(bytes)
                .dfa_size_limit(PATTERN_BYTES[0])
                .build()
                .map(Rc::new)
            {
                Ok(compiled) => return Ok(Rc::clone(self.patterns.entry(pattern.into()).or_insert(compiled))),
                Err(regex::Error::CompiledTooBig(_)) => {}
                Err(error) => {
                    let diagnostic = error.to_string();
                    let summary = diagnostic.lines().last().unwrap_or_default();
                    return Err(PatternError::Syntax(summary.to_string()));
                }
            }
        }
        Err(PatternError::TooLarge)
    }
}

/// Estimates the work of building a pattern's character classes, which is done before the size limit applies.
#[derive(Default)]
struct ClassCost {
    cost: usize,
    /// Stays set to the end of the pattern, which can only overestimate.
    ignores_case: bool,
    /// The enclosing nested classes and set operations, each of which folds its content again.
    depth: usize,
}

impl ClassCost {
    /// Returns zero for invalid syntax, which compiling reports before it builds a class.
    fn of(source: &str) -> usize {
        let Ok(tree) = ast::parse::Parser::new().parse(source) else {
            return 0;
        };
        let Ok(cost) = ast::visit(&tree, Self::default());
        cost
    }

    fn add_flags(&mut self, flags: Option<&Flags>) {
        self.ignores_case |= flags.and_then(|flags| flags.flag_state(Flag::CaseInsensitive)) == Some(true);
    }

    fn add_property(&mut self, class: &ClassUnicode) {
        let tables = match class.kind {
            ClassUnicodeKind::NamedValue { .. } => PROPERTY_TABLES_MAX,
            ClassUnicodeKind::OneLetter(_) | ClassUnicodeKind::Named(_) => 1,
        };
        self.cost = self.cost.saturating_add(tables * TABLE_COST);
        self.add_characters(ALL_CHARACTERS);
    }

    fn add_characters(&mut self, count: usize) {
        if self.ignores_case {
            self.cost = self.cost.saturating_add(count / FOLDS_PER_COST * (self.depth + 1));
        }
    }
}

// `translate` has replaced the Perl classes.
impl ast::Visitor for ClassCost {
    type Output = usize;
    type Err = Infallible;

    fn finish(self) -> Result<usize, Infallible> {
        Ok(self.cost)
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), Infallible> {
        match node {
            Ast::Flags(set) => self.add_flags(Some(&set.flags)),
            Ast::Group(group) => self.add_flags(group.flags()),
            Ast::ClassUnicode(class) => self.add_property(class),
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Infallible> {
        match item {
            ClassSetItem::Range(range) => self.add_characters(range.end.c as usize - range.start.c as usize + 1),
            ClassSetItem::Ascii(class) if class.negated => self.add_characters(ALL_CHARACTERS),
            ClassSetItem::Ascii(_) => self.add_characters(ASCII_CHARACTERS),
            ClassSetItem::Unicode(class) => self.add_property(class),
            ClassSetItem::Bracketed(class) => {
                if class.negated {
                    self.add_characters(ALL_CHARACTERS);
                }
                self.depth += 1;
            }
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_post(&mut self, item: &ClassSetItem) -> Result<(), Infallible> {
        self.depth -= usize::from(matches!(item, ClassSetItem::Bracketed(_)));
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Result<(), Infallible> {
        self.depth += 1;
        Ok(())
    }

    fn visit_class_set_binary_op_post(&mut self, _: &ClassSetBinaryOp) -> Result<(), Infallible> {
        self.depth -= 1;
        Ok(())
    }
}

/// Rewrites what Go reads differently: its Perl classes are ASCII, character classes have no operators, and a brace that starts no
/// repetition is a literal.
fn translate(pattern: &str) -> String {
    let mut output = String::new();
    let mut rest = pattern;
    let mut in_class = false;
    while let Some(first) = rest.chars().next() {
        let through = |end: &str| {
            rest.get(..64)
                .unwrap_or(rest)
                .find(end)
                .map_or(2, |index| index + end.len())
        };
        let length = match first {
            '\\' if ["\\p{", "\\P{", "\\x{"].iter().any(|start| rest.starts_with(start)) => through("}"),
            '\\' => 1 + rest[1..].chars().next().map_or(0, char::len_utf8),
            '[' if in_class && rest.starts_with("[:") => through(":]"),
            '[' if !in_class => ["[^]", "[]"]
                .iter()
                .find(|start| rest.starts_with(**start))
                .map_or(1, |start| start.len()),
            _ => first.len_utf8(),
        };
        let token;
        (token, rest) = rest.split_at(length);
        output += match (token, in_class) {
            ("\\d", _) => "[0-9]",
            ("\\D", _) => "[^0-9]",
            ("\\w", _) => "[[:word:]]",
            ("\\W", _) => "[[:^word:]]",
            ("\\s", _) => "[\\t\\n\\f\\r ]",
            ("\\S", _) => "[^\\t\\n\\f\\r ]",
            ("\\<" | "\\>", _) => &token[1..],
            ("[", true) => "\\[",
            ("&", true) => "\\&",
            ("~", true) => "\\~",
            ("-", true) if rest.starts_with('-') || output.ends_with('-') => "\\x2d",
            ("{", false) if !rest.starts_with(|next: char| next.is_ascii_digit()) => "\\{",
            _ => token,
        };
        in_class = if in_class { token != "]" } else { first == '[' };
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fits(pattern: &str, cost: usize) -> bool {
        let mut budget = Budget::default();
        budget.charge(COST_MAX - cost).unwrap();
        budget.pattern(pattern, "").is_ok()
    }

    #[test]
    fn compiling_is_charged_by_the_size_of_classes() {
        for pattern in [r"(?i)^[a-z\d]+[^/]\S$", r"\p{Greek}", r"[a-\x{ffff}]", r"[a\D]"] {
            assert!(fits(pattern, 8000), "{pattern}");
        }
        for pattern in [r"(?i)\p{Greek}", r"(?i:[a-\x{ffff}])", r"(?i)[a\D]", r"\pZ\pZ\pZ"] {
            assert!(!fits(pattern, 8000) && fits(pattern, COST_MAX), "{pattern}");
        }
    }
}
