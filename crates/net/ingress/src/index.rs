//! Finds the rule for a request in a time that does not depend on the number of hosts and paths.
//!
//! The index only narrows the candidates down, by the host and by the text that their paths start with. The model's matcher and
//! precedence decide among them. A changed copy shares all hosts that have not changed.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use gantry_model::Name;
use gantry_model::spec::{HOST_LENGTH_MAX, HostPattern, HttpRequest, PathPattern, Precedence, WorkError};

use crate::rule::Rule;
use crate::work::Work;

/// Rules by host.
#[derive(Clone, Default)]
pub(crate) struct Index {
    exact: Hosts,
    /// By the parent domain.
    wildcard: Hosts,
    /// By any domain above the host.
    suffix: Hosts,
    /// Under the empty key.
    any: Hosts,
    /// The number of rules with HSTS. Without any, no request has to look for one.
    hsts_rules: usize,
    /// Likewise, the number of rules with a direct response or a conditional rewrite.
    intercepting_rules: usize,
}

type Hosts = HashMap<Arc<str>, Arc<Paths>>;

/// The rules of one host pattern.
#[derive(Clone, Default)]
struct Paths {
    /// By the hash of the start of their paths, and then in order of precedence.
    buckets: HashMap<u64, Arc<Vec<Arc<Rule>>>>,
    /// The number of rules for each length of that start, and for whether a segment must end there.
    lengths: BTreeMap<(usize, bool), usize>,
    /// The number of rules in each namespace.
    namespaces: BTreeMap<Name, usize>,
    /// The rules of each namespace that ask for a certificate, in order of [`tls_rank`].
    with_tls: BTreeMap<Name, Vec<Arc<Rule>>>,
}

impl Index {
    pub(crate) fn is_empty(&self) -> bool {
        let all = [&self.exact, &self.wildcard, &self.suffix, &self.any];
        all.into_iter().all(HashMap::is_empty)
    }

    pub(crate) fn insert(&mut self, rule: &Arc<Rule>) {
        self.intercepting_rules += usize::from(rule.spec.filters.intercepts());
        self.hsts_rules += usize::from(rule.spec.filters.hsts.is_some());
        let (hosts, key) = self.hosts_mut(&rule.spec.host);
        let paths = Arc::make_mut(hosts.entry(key.into()).or_default());
        let (start, ends_segment) = start(&rule.spec.path);
        let bucket = Arc::make_mut(paths.buckets.entry(hash(HASH_START, start.as_bytes())).or_default());
        let position = bucket.partition_point(|other| other.precedence < rule.precedence);
        bucket.insert(position, Arc::clone(rule));
        if rule.spec.asks_for_certificate() {
            let with_tls = paths.with_tls.entry(rule.setting.source.namespace.clone()).or_default();
            let position = with_tls.partition_point(|other| tls_rank(other) < tls_rank(rule));
            with_tls.insert(position, Arc::clone(rule));
        }
        *paths.lengths.entry((start.len(), ends_segment)).or_default() += 1;
        *paths
            .namespaces
            .entry(rule.setting.source.namespace.clone())
            .or_default() += 1;
    }

    /// Removes a rule that was inserted.
    pub(crate) fn remove(&mut self, rule: &Arc<Rule>) {
        self.intercepting_rules -= usize::from(rule.spec.filters.intercepts());
        self.hsts_rules -= usize::from(rule.spec.filters.hsts.is_some());
        let (hosts, key) = self.hosts_mut(&rule.spec.host);
        let Some(paths) = hosts.get_mut(key).map(Arc::make_mut) else {
            return;
        };
        let (start, ends_segment) = start(&rule.spec.path);
        let hash = hash(HASH_START, start.as_bytes());
        let bucket = Arc::make_mut(paths.buckets.entry(hash).or_default());
        bucket.retain(|other| !Arc::ptr_eq(other, rule));
        if bucket.is_empty() {
            paths.buckets.remove(&hash);
        }
        if let Some(with_tls) = paths.with_tls.get_mut(&rule.setting.source.namespace) {
            with_tls.retain(|other| !Arc::ptr_eq(other, rule));
            if with_tls.is_empty() {
                paths.with_tls.remove(&rule.setting.source.namespace);
            }
        }
        decrement(&mut paths.lengths, &(start.len(), ends_segment));
        decrement(&mut paths.namespaces, &rule.setting.source.namespace);
        if paths.buckets.is_empty() {
            hosts.remove(key);
        }
    }

    /// Returns the matching rule with the best precedence, among those that `is_eligible` accepts.
    /// Fails if a rule that could not be evaluated would come first.
    pub(crate) fn find(
        &self,
        request: &impl HttpRequest,
        work: &Work<'_>,
        is_eligible: impl Fn(&Rule) -> bool,
    ) -> Result<Option<&Arc<Rule>>, WorkError> {
        let mut hosts = self.naming(request.host()).chain(self.any.get(""));
        let best = hosts.find_map(|paths| {
            let best_of_buckets = paths.candidates(request.path()).filter_map(|bucket| {
                let eligible = bucket.iter().filter(|rule| is_eligible(rule));
                let mut outcomes = eligible.map(|rule| (rule, rule.matches(request, work)));
                outcomes.find(|(_, outcome)| *outcome != Ok(false))
            });
            best_of_buckets.min_by(|(a, _), (b, _)| a.precedence.cmp(&b.precedence))
        });
        best.map(|(rule, outcome)| outcome.map(|_| rule)).transpose()
    }

    /// Returns whether a namespace has the most specific pattern for a host, or `None` if there is none but that for all hosts.
    pub(crate) fn is_owner(&self, host: &str, namespace: &Name) -> Option<bool> {
        Some(self.naming(host).next()?.namespaces.contains_key(namespace))
    }

    /// Returns a rule of a namespace that asks for a certificate for a host: the most specific, and then one with HSTS.
    pub(crate) fn tls_rule(&self, host: &str, namespace: &Name) -> Option<&Arc<Rule>> {
        self.naming(host)
            .find_map(|paths| paths.with_tls.get(namespace)?.first())
    }

    pub(crate) const fn has_interceptors(&self) -> bool {
        self.intercepting_rules > 0
    }

    pub(crate) const fn has_hsts(&self) -> bool {
        self.hsts_rules > 0
    }

    /// Iterates over the patterns for a host in order of precedence, except that for all hosts.
    fn naming<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a Arc<Paths>> {
        let has_wildcards = !self.wildcard.is_empty() || !self.suffix.is_empty();
        let dots = if has_wildcards { host } else { "" }.match_indices('.');
        let parents = dots.enumerate().filter(|(_, (dot, _))| *dot > 0);
        let parents = parents.map(move |(count, (dot, _))| (count == 0, &host[dot + 1..]));
        let parents = parents.filter(|(_, parent)| parent.len() <= HOST_LENGTH_MAX);
        let wildcards = parents.flat_map(move |(is_direct, parent)| {
            let wildcard = self.wildcard.get(parent).filter(|_| is_direct);
            wildcard.into_iter().chain(self.suffix.get(parent))
        });
        self.exact.get(host).into_iter().chain(wildcards)
    }

    fn hosts_mut<'a>(&mut self, host: &'a HostPattern) -> (&mut Hosts, &'a str) {
        match host {
            HostPattern::Exact(host) => (&mut self.exact, host),
            HostPattern::Wildcard(parent) => (&mut self.wildcard, parent),
            HostPattern::Suffix(parent) => (&mut self.suffix, parent),
            HostPattern::Any => (&mut self.any, ""),
        }
    }
}

impl Paths {
    /// Iterates over the buckets whose rules may match a path.
    fn candidates<'a>(&'a self, path: &str) -> impl Iterator<Item = &'a Arc<Vec<Arc<Rule>>>> {
        let path = path.as_bytes();
        let mut hashed = 0;
        let mut state = HASH_START;
        let lengths = self.lengths.keys().take_while(move |(length, _)| *length <= path.len());
        lengths.filter_map(move |&(length, ends_segment)| {
            if ends_segment && path.get(length).is_some_and(|next| *next != b'/') {
                return None;
            }
            state = hash(state, &path[hashed..length]);
            hashed = length;
            self.buckets.get(&state)
        })
    }
}

/// Orders the rules with HSTS first.
fn tls_rank(rule: &Rule) -> (bool, &Precedence) {
    (rule.spec.filters.hsts.is_none(), &rule.precedence)
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        Some(_) | None => drop(counts.remove(key)),
    }
}

const HASH_START: u64 = 0xcbf2_9ce4_8422_2325;

/// Continues an FNV-1a hash, without case. A collision only adds candidates.
fn hash(state: u64, bytes: &[u8]) -> u64 {
    let step = |state: u64, byte: &u8| (state ^ u64::from(byte.to_ascii_lowercase())).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(state, step)
}

/// Returns a text that all matching paths start with, in any case, and whether a segment ends after it.
fn start(pattern: &PathPattern) -> (&str, bool) {
    match pattern {
        PathPattern::Exact(path) | PathPattern::Prefix(path) => (path, true),
        PathPattern::Regex(text, _) if may_start_otherwise(text) => ("", false),
        PathPattern::Regex(text, _) => {
            let text = text.strip_prefix('^').unwrap_or(text);
            let is_literal = |byte: &u8| byte.is_ascii_alphanumeric() || b"/-_".contains(byte);
            let end = text.bytes().take_while(is_literal).count();
            let is_last_optional = text[end..].starts_with(['?', '*', '{']);
            (&text[..end.saturating_sub(is_last_optional.into())], false)
        }
    }
}

/// Returns whether an expression may have an alternative outside of all groups.
fn may_start_otherwise(text: &str) -> bool {
    let mut depth = 0_i32;
    text.bytes()
        .take(text.rfind('|').map_or(0, |last| last + 1))
        .any(|byte| {
            depth += i32::from(byte == b'(') - i32::from(byte == b')');
            // After an escape, a class or a comment, parentheses cannot be counted.
            matches!(byte, b'\\' | b'[' | b'#') || (byte == b'|' && depth == 0)
        })
}
