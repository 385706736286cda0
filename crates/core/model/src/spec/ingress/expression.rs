//! The regular expressions of rules.
//!
//! **Invariant:** every regular expression of a rule is compiled by [`compile_regex`], so it runs in linear time, and its memory is known
//! before it has matched anything. The `regex` crate does not report that size, and keeps caches of up to megabytes for each thread.

use std::sync::{Arc, Mutex};

use regex_automata::meta::{BuildError, Cache, Regex};
use regex_automata::nfa::thompson::{NFA, State, WhichCaptures};
use regex_automata::util::captures::Captures;
use regex_automata::util::{interpolate, syntax};
use regex_automata::{Input, PatternID};
use regex_syntax::ast::{self, Ast, Flag};

use super::work::{GROWTH_BYTES_MAX, Meter, WorkError};
use crate::ByteSize;

/// Maximum size of each automaton of an expression, in bytes.
const AUTOMATON_BYTES_MAX: usize = 64 << 10;
/// Maximum length of an expression, in bytes. Parsing takes about 300 times as much memory, before any other limit applies.
const TEXT_BYTES_MAX: usize = 4096;
/// The cache of a lazy DFA besides the size of its expression: about 50 states, each for one character of a path.
const CACHE_BYTES_MIN: usize = 16 << 10;
/// The structures of an expression that the library does not count.
const OVERHEAD_BYTES: usize = 6 << 10;
/// Maximum number of groups of an expression for a replacement. A search takes memory for each of them in each state.
const GROUPS_MAX: usize = 64;
/// The number of groups whose positions are copied in about the time of a step.
const GROUPS_PER_STEP: usize = 16;

/// What is wrong with a regular expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum RegexErrorKind {
    /// The diagnostic of the regex parser.
    #[error("{0}")]
    Syntax(String),
    #[error("compiled regex exceeds size limit of {limit} bytes")]
    TooLarge { limit: usize },
    #[error("has more than {GROUPS_MAX} groups; write (?:...) for those that the replacement does not use")]
    TooManyGroups,
    #[error("is longer than {TEXT_BYTES_MAX} bytes")]
    TooLong,
    #[error("the flag u is not supported, because expressions match bytes; remove it")]
    Unicode,
}

/// The error for an invalid regular expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid regular expression '{text}': {cause}")]
pub struct RegexError {
    text: String,
    cause: RegexErrorKind,
}

/// The part of a text that a regular expression must match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RegexScope {
    /// All of it.
    Whole,
    /// Its start.
    Start,
    /// Its start, in upper or lower case.
    StartIgnoringCase,
    /// Any part. Only such an expression captures its groups.
    Anywhere,
}

/// A compiled regular expression. Clones share all of its memory.
#[derive(Debug, Clone)]
pub struct Expression(Arc<Compiled>);

#[derive(Debug)]
struct Compiled {
    text: String,
    regex: Regex,
    /// One for all threads, so that the size does not depend on their number. No thread waits for it.
    cache: Mutex<Option<Box<Cache>>>,
    cache_bytes_max: usize,
    /// The worst case of a search, in which all states are active.
    steps_per_byte: u64,
}

/// Compiles a regular expression that matches bytes; classes such as `\w` contain only ASCII.
///
/// # Errors
/// Fails if the syntax is invalid or enables Unicode, the text exceeds 4 KiB or the automaton 64 KiB, or more than 64 groups would be captured.
pub fn compile_regex(text: &str, scope: RegexScope) -> Result<Expression, RegexError> {
    let invalid = |cause| RegexError {
        text: crate::limits::truncate(text, TEXT_BYTES_MAX).to_string(),
        cause,
    };
    if text.len() > TEXT_BYTES_MAX {
        return Err(invalid(RegexErrorKind::TooLong));
    }
    // `build` reports a syntax error.
    if let Ok(tree) = ast::parse::Parser::new().parse(text) {
        ast::visit(&tree, RejectUnicode).map_err(invalid)?;
    }
    // Compiled alone first, because `a)|(b` would escape the anchors.
    let dfa_bytes = CACHE_BYTES_MIN + build(text, scope, 0).map_err(invalid)?.memory_usage();
    let source = match scope {
        RegexScope::Whole => format!("^(?:{text})$"),
        RegexScope::Start | RegexScope::StartIgnoringCase => format!("^(?:{text})"),
        RegexScope::Anywhere => text.to_string(),
    };
    let regex = build(&source, scope, dfa_bytes).map_err(invalid)?;
    if regex.captures_len() > GROUPS_MAX + 1 {
        return Err(invalid(RegexErrorKind::TooManyGroups));
    }
    let states = count_states(&source, scope).map_err(invalid)?;
    Ok(Expression(Arc::new(Compiled {
        steps_per_byte: (states * (1 + regex.captures_len() / GROUPS_PER_STEP)) as u64,
        text: text.to_string(),
        regex,
        cache: Mutex::default(),
        // There is a lazy DFA for each direction.
        cache_bytes_max: 2 * dfa_bytes,
    })))
}

/// Refuses the flag that enables Unicode. The time to fold the case of its classes is not bounded by the size of the automaton.
struct RejectUnicode;

impl ast::Visitor for RejectUnicode {
    type Output = ();
    type Err = RegexErrorKind;

    fn finish(self) -> Result<(), RegexErrorKind> {
        Ok(())
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), RegexErrorKind> {
        let flags = match node {
            Ast::Flags(set) => Some(&set.flags),
            Ast::Group(group) => group.flags(),
            _ => None,
        };
        match flags.and_then(|flags| flags.flag_state(Flag::Unicode)) {
            Some(true) => Err(RegexErrorKind::Unicode),
            Some(false) | None => Ok(()),
        }
    }
}

fn syntax_for(scope: RegexScope) -> syntax::Config {
    syntax::Config::new()
        .unicode(false)
        .utf8(false)
        .case_insensitive(scope == RegexScope::StartIgnoringCase)
}

const fn captures_for(scope: RegexScope) -> WhichCaptures {
    match scope {
        RegexScope::Anywhere => WhichCaptures::All,
        RegexScope::Whole | RegexScope::Start | RegexScope::StartIgnoringCase => WhichCaptures::Implicit,
    }
}

/// Counts the states of an expression that [`build`] has accepted. A [`Regex`] does not expose its automaton.
fn count_states(source: &str, scope: RegexScope) -> Result<usize, RegexErrorKind> {
    // The limit is needed again: `build` makes no automaton for an expression that reduces to literals.
    let config = NFA::config()
        .nfa_size_limit(Some(AUTOMATON_BYTES_MAX))
        .utf8(false)
        .which_captures(captures_for(scope));
    let built = NFA::compiler()
        .syntax(syntax_for(scope))
        .configure(config)
        .build(source);
    let automaton = built.map_err(|error| match error.size_limit() {
        Some(limit) => RegexErrorKind::TooLarge { limit },
        None => RegexErrorKind::Syntax(error.to_string()),
    })?;
    // An alternation is one state, but a search follows each of its branches.
    let states = automaton.states().iter().map(|state| match state {
        State::Union { alternates } => alternates.len(),
        _ => 1,
    });
    Ok(states.sum())
}

fn build(source: &str, scope: RegexScope, dfa_bytes: usize) -> Result<Regex, RegexErrorKind> {
    let config = Regex::config()
        .utf8_empty(false)
        .which_captures(captures_for(scope))
        .nfa_size_limit(Some(AUTOMATON_BYTES_MAX))
        .onepass(scope == RegexScope::Anywhere)
        .onepass_size_limit(Some(AUTOMATON_BYTES_MAX))
        .hybrid_cache_capacity(dfa_bytes)
        .dfa(false)
        // Its stack is missing from the size that a cache reports.
        .backtrack(false);
    let built = Regex::builder()
        .syntax(syntax_for(scope))
        .configure(config)
        .build(source);
    built.map_err(|error| cause(&error))
}

fn cause(error: &BuildError) -> RegexErrorKind {
    if let Some(limit) = error.size_limit() {
        return RegexErrorKind::TooLarge { limit };
    }
    let message = error
        .syntax_error()
        .map_or_else(|| error.to_string(), ToString::to_string);
    // The preceding lines of a syntax error repeat the expression.
    let last = message.lines().last().unwrap_or_default();
    RegexErrorKind::Syntax(last.trim_start_matches("error: ").trim_end_matches('.').to_lowercase())
}

impl Expression {
    /// Returns the text that was compiled, without anchors.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.0.text
    }

    /// Returns the memory that the expression takes once its cache is full: about 40 KiB for a short one.
    #[must_use]
    pub fn size(&self) -> ByteSize {
        let compiled = &self.0;
        let bytes = OVERHEAD_BYTES + compiled.text.len() + compiled.regex.memory_usage() + compiled.cache_bytes_max;
        ByteSize(bytes as u64)
    }

    /// Returns whether the expression matches.
    ///
    /// # Errors
    /// Fails if `meter` refuses the work.
    pub fn is_match(&self, text: &[u8], meter: &impl Meter) -> Result<bool, WorkError> {
        let input = Input::new(text).earliest(true);
        meter.run(self.steps(text.len()), || {
            self.with_cache(|cache| self.0.regex.search_half_with(cache, &input).is_some())
        })
    }

    /// Returns what a group of the first match has captured.
    ///
    /// # Errors
    /// Fails if `meter` refuses the work.
    pub fn group<'a>(&self, text: &'a str, index: usize, meter: &impl Meter) -> Result<Option<&'a [u8]>, WorkError> {
        let groups = meter.run(self.steps(text.len()), || self.captures(text))?;
        Ok(groups.get_group(index).map(|span| &text.as_bytes()[span.range()]))
    }

    /// Replaces the first match, or returns `None` if there is none. In `replacement`, `${1}` is the first group.
    ///
    /// # Errors
    /// Fails if `meter` refuses the work, or the text would grow by more than 8 KiB.
    pub fn replace(&self, text: &str, replacement: &str, meter: &impl Meter) -> Result<Option<String>, WorkError> {
        let groups = meter.run(self.steps(text.len()), || self.captures(text))?;
        let Some(found) = groups.get_match() else {
            return Ok(None);
        };
        let text = text.as_bytes();
        let bytes_max = text.len() + GROWTH_BYTES_MAX;
        let mut replaced = text[..found.start()].to_vec();
        interpolate::bytes(
            replacement.as_bytes(),
            |index, output| {
                if output.len() <= bytes_max
                    && let Some(span) = groups.get_group(index)
                {
                    output.extend_from_slice(&text[span.range()]);
                }
            },
            |name| groups.group_info().to_index(PatternID::ZERO, name),
            &mut replaced,
        );
        replaced.extend_from_slice(&text[found.end()..]);
        let replaced = String::from_utf8_lossy(&replaced);
        if replaced.len() > bytes_max {
            return Err(WorkError::Growth);
        }
        Ok(Some(replaced.into_owned()))
    }

    fn steps(&self, text_bytes: usize) -> u64 {
        self.0.steps_per_byte * (text_bytes as u64 + 1)
    }

    fn captures(&self, text: &str) -> Captures {
        let mut groups = self.0.regex.create_captures();
        self.with_cache(|cache| self.0.regex.search_captures_with(cache, &Input::new(text), &mut groups));
        groups
    }

    /// Runs a search with the shared cache, or with a temporary one while another thread has it.
    fn with_cache<T>(&self, search: impl FnOnce(&mut Cache) -> T) -> T {
        let Ok(mut kept) = self.0.cache.try_lock() else {
            return search(&mut self.0.regex.create_cache());
        };
        let cache = kept.get_or_insert_with(|| Box::new(self.0.regex.create_cache()));
        let result = search(cache);
        if cache.memory_usage() > self.0.cache_bytes_max {
            *kept = None;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::StepBudget;

    fn compiled(text: &str, scope: RegexScope) -> Expression {
        compile_regex(text, scope).expect("valid expression")
    }

    #[test]
    fn expressions_are_bounded_and_cannot_escape_their_anchors() {
        for text in ["a)|(b", "(a{1000}){1000}", r"(a)\1", "(?=a)"] {
            assert!(compile_regex(text, RegexScope::Whole).is_err(), "{text}");
        }
        assert!(compile_regex(&"(a)".repeat(GROUPS_MAX + 1), RegexScope::Anywhere).is_err());
        let error = compile_regex("(", RegexScope::Start).expect_err("invalid syntax");
        assert_eq!(error.to_string(), "invalid regular expression '(': unclosed group");
        let either = compiled("a|b", RegexScope::Whole);
        assert_eq!(either.is_match(b"b", &StepBudget::default()), Ok(true));
        assert_eq!(either.is_match(b"ab", &StepBudget::default()), Ok(false));
    }

    #[test]
    fn neither_parsing_nor_counting_states_is_unlimited() {
        let counted = count_states("(a{100}){100}", RegexScope::Anywhere);
        assert!(matches!(counted, Err(RegexErrorKind::TooLarge { .. })), "{counted:?}");
        let error = compile_regex(&"(?:)".repeat(TEXT_BYTES_MAX), RegexScope::Whole).expect_err("too long");
        assert_eq!(error.cause, RegexErrorKind::TooLong);
    }

    #[test]
    fn unicode_cannot_be_enabled() {
        for text in ["(?u)a", "a(b|(?iu:c))*", "(?x)( ?u)a"] {
            let error = compile_regex(text, RegexScope::Whole).expect_err(text);
            assert_eq!(error.cause, RegexErrorKind::Unicode);
        }
        for text in ["(?i-u)a", "(colo?u)r", "(?<user>a)"] {
            compiled(text, RegexScope::Whole);
        }
    }

    #[test]
    fn the_size_follows_the_automaton_and_not_the_text() {
        let kib = |text| compiled(text, RegexScope::Start).size().0 >> 10;
        assert!((38..48).contains(&kib("/[a-z]{002}")), "{}", kib("/[a-z]{002}"));
        assert!(kib("/[a-z]{800}") > 120, "{}", kib("/[a-z]{800}"));
    }

    #[test]
    fn a_cache_is_kept_only_within_the_size() {
        let is_kept = |text: &str, path: &str| {
            let expression = compiled(text, RegexScope::Anywhere);
            assert!(
                expression.group(path, 1, &StepBudget::default()).unwrap().is_some(),
                "{text}"
            );
            expression.0.cache.lock().expect("not poisoned").is_some()
        };
        assert!(is_kept("^/app(/|$)(.*)", "/app/orders/17"));
        assert!(!is_kept(&"([a-z]*)".repeat(GROUPS_MAX), "orders"));
    }
}
