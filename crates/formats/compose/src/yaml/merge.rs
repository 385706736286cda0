//! Merges documents as Compose does: maps are merged and lists gain the new items, with the exceptions in a table.
//!
//! A later document wins, `!reset` removes a field, and `!override` replaces it entirely. A merge keeps the tags of the
//! later side only, so that a service's tags apply first to what it extends and then to earlier documents.

use std::collections::{BTreeMap, BTreeSet};

use super::identity::Identity;
use super::tree::{Directive, Entry, Node, Value};
use crate::diagnostic::{Position, Sink, Site};
use crate::limits::LIST_ITEMS_MAX;

/// One more than the length of the longest host name.
const HOST_CHARACTERS_MAX: usize = 254;

/// How a field is merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// The later value replaces the earlier one, even if it is null.
    Replace,
    /// `KEY=value` lists are merged as maps, whose values are replaced.
    Pairs,
    /// A scalar is shorthand for a map with a `context` key.
    Context,
    /// A list of names is merged as a map without values.
    Names,
    /// Like [`Self::Names`], but Compose resets the conditions of the listed services.
    Dependencies,
    /// Options are merged only if the driver stays the same.
    Logging,
    /// `true` keeps the name of an earlier `external: {name: NAME}`.
    External,
    /// The later list replaces the earlier one, whose item of the same subnet is inherited.
    Subnets,
    /// An item replaces an earlier one with the same identity, also within one list. A scalar is a list of one.
    Unique(Identity),
}

const RULES: &[(&str, Rule)] = &[
    ("services.*.annotations", Rule::Pairs),
    ("services.*.build", Rule::Context),
    ("services.*.build.additional_contexts", Rule::Pairs),
    ("services.*.build.args", Rule::Pairs),
    ("services.*.build.extra_hosts", Rule::Unique(Identity::Host)),
    ("services.*.build.labels", Rule::Pairs),
    ("services.*.build.ssh", Rule::Pairs),
    ("services.*.build.tags", Rule::Unique(Identity::Value)),
    ("services.*.cap_add", Rule::Unique(Identity::Value)),
    ("services.*.cap_drop", Rule::Unique(Identity::Value)),
    ("services.*.command", Rule::Replace),
    ("services.*.configs", Rule::Unique(Identity::DataTarget("/"))),
    ("services.*.depends_on", Rule::Dependencies),
    ("services.*.deploy.labels", Rule::Pairs),
    ("services.*.devices", Rule::Unique(Identity::MountTarget)),
    ("services.*.dns", Rule::Unique(Identity::Value)),
    ("services.*.dns_opt", Rule::Unique(Identity::Prefix('='))),
    ("services.*.dns_search", Rule::Unique(Identity::Value)),
    ("services.*.entrypoint", Rule::Replace),
    ("services.*.env_file", Rule::Unique(Identity::EnvFile)),
    ("services.*.environment", Rule::Pairs),
    ("services.*.expose", Rule::Unique(Identity::Value)),
    ("services.*.extra_hosts", Rule::Unique(Identity::Host)),
    ("services.*.healthcheck.test", Rule::Replace),
    ("services.*.label_file", Rule::Unique(Identity::EnvFile)),
    ("services.*.labels", Rule::Pairs),
    ("services.*.links", Rule::Unique(Identity::Value)),
    ("services.*.logging", Rule::Logging),
    ("services.*.models", Rule::Names),
    ("services.*.networks", Rule::Names),
    ("services.*.networks.*.aliases", Rule::Unique(Identity::Value)),
    ("services.*.networks.*.link_local_ips", Rule::Unique(Identity::Value)),
    ("services.*.ports", Rule::Unique(Identity::Port)),
    ("services.*.profiles", Rule::Unique(Identity::Value)),
    ("services.*.secrets", Rule::Unique(Identity::DataTarget("/run/secrets"))),
    ("services.*.sysctls", Rule::Pairs),
    ("services.*.tmpfs", Rule::Unique(Identity::Prefix(':'))),
    ("services.*.volumes", Rule::Unique(Identity::MountTarget)),
    ("*.*.external", Rule::External),
    ("networks.*.ipam.config", Rule::Subnets),
    ("networks.*.labels", Rule::Pairs),
    ("volumes.*.labels", Rule::Pairs),
    ("volumes.*.x-gantry.backup.after", Rule::Replace),
    ("volumes.*.x-gantry.backup.before", Rule::Replace),
    ("configs.*.labels", Rule::Pairs),
    ("secrets.*.labels", Rule::Pairs),
];

/// Merges a later value over an earlier one. `path` is the position of both, and empty for whole documents.
pub(crate) fn merge(mut base: Node, over: Node, path: &[&str], sink: &Sink) -> Node {
    apply_tags(&mut base);
    let path = path.iter().map(ToString::to_string).collect();
    Merger { path, sink }.merge(base, over)
}

/// Removes the fields marked `!reset` and forgets `!override`, once there is nothing earlier to merge with. The tags in the steps of
/// `pre_start` stay, because they refer to the service.
pub(crate) fn apply_tags(node: &mut Node) {
    node.directive = Directive::None;
    match &mut node.value {
        Value::Null | Value::Scalar(_) => {}
        Value::List(items) => items.iter_mut().for_each(apply_tags),
        Value::Map(entries) => {
            entries.retain(|entry| entry.value.directive != Directive::Reset);
            for entry in entries {
                if entry.key == "pre_start" && matches!(entry.value.value, Value::List(_)) {
                    entry.value.directive = Directive::None;
                } else {
                    apply_tags(&mut entry.value);
                }
            }
        }
    }
}

/// Returns whether two values are equal apart from their positions and the order of their keys.
pub(crate) fn is_same(left: &Node, right: &Node) -> bool {
    Identity::Value.of(left) == Identity::Value.of(right)
}

/// Keeps only the last of the items of a document's lists that have the same identity.
pub(crate) fn drop_repeated_items(root: &mut Node, sink: &Sink) {
    let path = Vec::new();
    Merger { path, sink }.drop_repeated_items(root);
}

struct Merger<'m> {
    path: Vec<String>,
    sink: &'m Sink,
}

impl Merger<'_> {
    fn merge(&mut self, base: Node, over: Node) -> Node {
        if over.directive != Directive::None {
            return over;
        }
        let rule = self.rule();
        let (base, over) = match rule {
            Some(Rule::Replace) => return over,
            Some(Rule::Logging) if changes_driver(&base, &over) => return over,
            Some(Rule::External) if base.get("name").is_some() && over.text() == Some("true") => return base,
            Some(Rule::Pairs) => {
                self.warn_of_reset_items(&base, &over);
                (pairs(base), pairs(over))
            }
            Some(Rule::Context) => (context(base), context(over)),
            Some(Rule::Names) => (names(base), names(over)),
            Some(Rule::Dependencies) => {
                self.warn_of_kept_conditions(&base, &over);
                (names(base), names(over))
            }
            Some(Rule::Unique(Identity::Host)) if over.value != Value::Null => hosts(base, over),
            Some(Rule::Unique(_)) => (listed(base), listed(over)),
            Some(Rule::Logging | Rule::External | Rule::Subnets) | None => (base, over),
        };
        let value = match (base.value, over.value) {
            (value, Value::Null) => return Node::new(value, base.place),
            (Value::Map(base), Value::Map(over)) => Value::Map(self.maps(base, over)),
            (Value::List(base), Value::List(items)) => Value::List(self.lists(base, items, rule, over.place)),
            (_, over) => over,
        };
        Node::new(value, over.place)
    }

    fn maps(&mut self, mut base: Vec<Entry>, over: Vec<Entry>) -> Vec<Entry> {
        let keys = base.iter().map(|entry| entry.key.clone());
        let positions: BTreeMap<String, usize> = keys.zip(0..).collect();
        for entry in over {
            let Some(position) = positions.get(&entry.key) else {
                base.push(entry);
                continue;
            };
            let earlier = &mut base[*position];
            self.path.push(entry.key);
            earlier.value = self.merge(earlier.value.take(), entry.value);
            earlier.key_place = entry.key_place;
            self.path.pop();
        }
        base
    }

    fn lists(&mut self, mut base: Vec<Node>, over: Vec<Node>, rule: Option<Rule>, place: Position) -> Vec<Node> {
        if rule == Some(Rule::Subnets) {
            return self.subnets(base, over);
        }
        if let Some(Rule::Unique(identity)) = rule {
            base.extend(over);
            base = unique(base, identity, |_, _| {});
        } else {
            let known: BTreeSet<String> = base.iter().map(|item| Identity::Value.of(item)).collect();
            base.extend(
                over.into_iter()
                    .filter(|item| !known.contains(&Identity::Value.of(item))),
            );
        }
        if base.len() > LIST_ITEMS_MAX {
            let message = format!("the merged list has more than {LIST_ITEMS_MAX} items");
            self.sink.error(&self.site(place), message, None);
            base.truncate(LIST_ITEMS_MAX);
        }
        base
    }

    fn subnets(&mut self, base: Vec<Node>, over: Vec<Node>) -> Vec<Node> {
        let subnet = |item: &Node| item.get("subnet").and_then(Node::text).map(str::to_string);
        let mut earlier: BTreeMap<_, _> = base.into_iter().map(|item| (subnet(&item), item)).collect();
        let inherit = |item: Node| match earlier.remove(&subnet(&item)) {
            Some(base) => self.merge(base, item),
            None => item,
        };
        over.into_iter().map(inherit).collect()
    }

    fn drop_repeated_items(&mut self, node: &mut Node) {
        match &mut node.value {
            Value::Null | Value::Scalar(_) => {}
            Value::List(items) => {
                let Some(Rule::Unique(identity)) = self.rule() else {
                    return;
                };
                *items = unique(std::mem::take(items), identity, |earlier, later| {
                    if identity.is_mount() && Identity::Value.of(earlier) != Identity::Value.of(later) {
                        let line = later.place.span.line;
                        let message = format!("the entry has no effect: the one on line {line} has the same target");
                        self.sink.warn(&self.site(earlier.place), message, None);
                    }
                });
            }
            Value::Map(entries) => {
                for entry in entries {
                    self.path.push(entry.key.clone());
                    self.drop_repeated_items(&mut entry.value);
                    self.path.pop();
                }
            }
        }
    }

    fn warn_of_reset_items(&self, base: &Node, over: &Node) {
        let items = base.items().iter().filter_map(Node::text);
        let listed: BTreeSet<&str> = items.filter_map(|item| item.split('=').next()).collect();
        for Entry { key, key_place, value } in over.entries() {
            if value.directive == Directive::Reset && listed.contains(key.as_str()) {
                let message = format!("'{key}' is removed, but Docker Compose keeps it because it was set in a list");
                let help = "write the earlier list as a mapping".to_string();
                self.sink.warn(&self.site(*key_place), message, Some(help));
            }
        }
    }

    fn warn_of_kept_conditions(&self, base: &Node, over: &Node) {
        let is_default = |entry: &Entry, key, default| {
            let value = entry.value.get(key).and_then(Node::text);
            value.is_none_or(|value| value == default)
        };
        let special = base.entries().iter().filter(|entry| {
            !is_default(entry, "condition", "service_started") || !is_default(entry, "required", "true")
        });
        let special: BTreeSet<&str> = special.map(|entry| entry.key.as_str()).collect();
        for item in over.items() {
            if let Some(name) = item.text().filter(|name| special.contains(name)) {
                let message = format!(
                    "the dependency on '{name}' keeps its earlier settings, but Docker Compose resets them to a \
                     required service_started"
                );
                let help = "write this list as a mapping that states the condition".to_string();
                self.sink.warn(&self.site(item.place), message, Some(help));
            }
        }
    }

    fn rule(&self) -> Option<Rule> {
        let parent = self.path.split_last().and_then(|(_, parent)| rule_at(parent));
        if parent == Some(Rule::Pairs) {
            return Some(Rule::Replace);
        }
        rule_at(&self.path)
    }

    fn site(&self, place: Position) -> Site {
        Site {
            place: Some(place),
            path: self.path.join("."),
        }
    }
}

fn rule_at(path: &[String]) -> Option<Rule> {
    // A job is merged like a service.
    let is_step = |part: &str, step: &str| part == "*" || part == step || (part, step) == ("services", "jobs");
    let fits = |pattern: &str| {
        let mut parts = pattern.split('.');
        path.iter()
            .all(|step| parts.next().is_some_and(|part| is_step(part, step)))
            && parts.next().is_none()
    };
    RULES.iter().find(|(pattern, _)| fits(pattern)).map(|(_, rule)| *rule)
}

/// Moves each item to the position of the first with its identity. `replaced` receives the earlier and the later item.
fn unique(items: Vec<Node>, identity: Identity, replaced: impl Fn(&Node, &Node)) -> Vec<Node> {
    let mut positions = BTreeMap::new();
    let mut kept = Vec::new();
    for item in items {
        let position = *positions.entry(identity.of(&item)).or_insert(kept.len());
        match kept.get_mut(position) {
            Some(earlier) => {
                replaced(earlier, &item);
                *earlier = item;
            }
            None => kept.push(item),
        }
    }
    kept
}

fn changes_driver(base: &Node, over: &Node) -> bool {
    let [earlier, later] = [base, over].map(|logging| logging.get("driver").and_then(Node::text));
    earlier.zip(later).is_some_and(|(earlier, later)| earlier != later)
}

/// Converts `- KEY=value` to `KEY: value`.
fn pairs(node: Node) -> Node {
    mapping(node, |text| {
        text.split_once('=')
            .map_or((text, None), |(key, value)| (key, Some(value)))
    })
}

/// Converts `- NAME` to `NAME:` without a value.
fn names(node: Node) -> Node {
    mapping(node, |text| (text, None))
}

/// Converts a list of strings to a mapping, where the last duplicate wins. Other lists are left to their reader.
fn mapping(node: Node, split: fn(&str) -> (&str, Option<&str>)) -> Node {
    let Value::List(items) = &node.value else { return node };
    let mut entries = BTreeMap::new();
    for (index, item) in items.iter().enumerate() {
        let Some((key, value)) = item.text().map(split) else {
            return node;
        };
        let entry = Entry {
            key: key.to_string(),
            key_place: item.place,
            value: Node::new(value.map_or(Value::Null, Value::string), item.place),
        };
        entries.insert(key, (index, entry));
    }
    let mut entries: Vec<_> = entries.into_values().collect();
    entries.sort_by_key(|(index, _)| *index);
    let entries = entries.into_iter().map(|(_, entry)| entry).collect();
    Node::new(Value::Map(entries), node.place)
}

/// Converts `build: DIR` to `build: {context: DIR}`.
fn context(node: Node) -> Node {
    let Value::Scalar(_) = node.value else { return node };
    let place = node.place;
    let entry = Entry {
        key: "context".to_string(),
        key_place: place,
        value: node,
    };
    Node::new(Value::Map(vec![entry]), place)
}

/// Converts both sides to lists of `HOST=ADDRESS`, because a host keeps its earlier addresses unless it has a tag.
fn hosts(base: Node, over: Node) -> (Node, Node) {
    let tagged = over
        .entries()
        .iter()
        .filter(|entry| entry.value.directive != Directive::None);
    let tagged: BTreeSet<&str> = tagged.map(|entry| entry.key.as_str()).collect();
    let mut base = host_list(base);
    if let Value::List(items) = &mut base.value {
        let is_tagged = |text: &str| text.split(['=', ':']).next().is_some_and(|host| tagged.contains(host));
        items.retain(|item| !item.text().is_some_and(is_tagged));
    }
    (base, host_list(over))
}

fn host_list(node: Node) -> Node {
    let Value::Map(entries) = node.value else { return node };
    let mut items = Vec::new();
    for Entry { key, value, .. } in entries {
        if value.directive == Directive::Reset {
            continue;
        }
        let addresses = match value.value {
            Value::List(addresses) => addresses,
            Value::Null | Value::Scalar(_) | Value::Map(_) => vec![value],
        };
        // Each address repeats the name, so an invalid one must not multiply the size.
        let host: String = key.chars().take(HOST_CHARACTERS_MAX).collect();
        items.extend(addresses.into_iter().map(|address| match address.text() {
            Some(text) => Node::new(Value::string(&format!("{host}={text}")), address.place),
            None => address,
        }));
    }
    Node::new(Value::List(items), node.place)
}

fn listed(node: Node) -> Node {
    let Value::Scalar(_) = node.value else { return node };
    let place = node.place;
    Node::new(Value::List(vec![node]), place)
}
