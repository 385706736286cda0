//! Compares the table with a naive search of all rules, for a property test and for `tests/fuzz`.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_model::assignment::RouteAssignment;
use gantry_model::resource::Attachment;
use gantry_model::spec::{IngressRule, Matcher, PlainRequest, Precedence, StepBudget, ValueMatch};
use gantry_model::{Name, ServiceId, Timestamp, url_path};

use crate::scope::{GatewayListener, Scope};
use crate::snapshot::SnapshotDelta;
use crate::table::Table;
use crate::work::Work;

const HOST_PATTERNS: &[&str] = &[
    "*",
    "*",
    "*",
    "a.test",
    "a.test",
    "b.a.test",
    "*.a.test",
    "**.a.test",
    "*.test",
    "**.test",
];
const HOSTS: &[&str] = &[
    "a.test",
    "a.test",
    "b.a.test",
    "c.b.a.test",
    "test",
    ".a.test",
    "b..a.test",
    "",
];
const PATH_PATTERNS: &[&str] = &[
    "/",
    "/",
    "/a",
    "/a",
    "/A",
    "/ab",
    "/a/b",
    "/a/b/a",
    "/b",
    "=/",
    "=/a",
    "=/a/",
    "=/a/b",
    "~/a",
    "~^/ab?",
    "~/ab*/",
    "~/a|/b",
    "~/a(/|$)(.*)",
    "~/b[(]|/a",
    r"~/b\(|/a",
    "~*/A/B",
    "~.*/b",
    "=~/a/[ab]+",
    "=~/ab{0}",
];
const PATH_PARTS: &[&str] = &[
    "/a", "/a", "/a", "/b", "/b", "/", "/A", "a", "b", "/.", "/..", ".", "%2e", "%2F", "%61", "%5c", "\\", ";", ";a",
    "%3B", "%252e",
];

/// A source of choices.
struct Choices<'a>(std::slice::Iter<'a, u8>);

impl Choices<'_> {
    fn below(&mut self, count: usize) -> usize {
        self.0.next().map_or(0, |byte| usize::from(*byte) % count)
    }

    fn of<T: Copy>(&mut self, options: &[T]) -> T {
        options[self.below(options.len())]
    }

    fn parsed<T: std::str::FromStr<Err: std::fmt::Debug>>(&mut self, options: &[&str]) -> T {
        self.of(options).parse().expect("the options are valid")
    }

    fn values(&mut self) -> Vec<ValueMatch> {
        let chosen = self.of(&[None, None, None, None, Some(("1", false)), Some(("1|2", true))]);
        let matches = chosen.into_iter().map(|(value, is_regex)| ValueMatch {
            name: "v".to_string(),
            value: value.to_string(),
            is_regex,
        });
        matches.collect()
    }

    fn rule(&mut self) -> IngressRule {
        let mut rule = IngressRule::new(self.parsed(HOST_PATTERNS), self.parsed(PATH_PATTERNS), None);
        rule.conditions.method = self.of(&[None, None, None, Some("POST")]).map(str::to_string);
        rule.conditions.headers = self.values();
        rule.conditions.query = self.values();
        if self.below(3) == 0 {
            rule.protections.allow = vec![self.parsed(&["10.0.0.0/8", "192.0.2.0/24"])];
        }
        rule
    }

    fn attachment(&mut self) -> Attachment {
        Attachment {
            namespace: self.parsed(&["infra"]),
            gateway: self.parsed(&["public"]),
            listener: self.parsed(&["http", "https"]),
        }
    }

    fn route(&mut self, id: ServiceId) -> RouteAssignment {
        RouteAssignment {
            id,
            namespace: self.parsed(&["blog", "shop"]),
            name: Name::new(format!("route-{}", id.0)).expect("a valid name"),
            created_at: Timestamp(self.of(&[1, 2])),
            attachments: (0..self.below(3)).map(|_| self.attachment()).collect(),
            rules: (0..=self.below(4)).map(|_| self.rule()).collect(),
            maintenance: None,
            challenges: BTreeMap::new(),
        }
    }
}

type Routes = BTreeMap<ServiceId, (Arc<RouteAssignment>, Vec<Matcher>)>;

/// Reads `input` as changes of routes and as requests. Returns whether any request was routed.
///
/// # Panics
/// Panics if the table finds another rule than the model does, or if a server could read a routed path as a protected one.
#[must_use]
pub fn check_routing(input: &[u8]) -> bool {
    let mut choices = Choices(input.iter());
    let mut routes = Routes::new();
    let mut table = Table::default();
    let mut was_routed = false;
    while choices.0.len() > 0 {
        let id = ServiceId(choices.below(8) as u64);
        let mut delta = SnapshotDelta::default();
        match choices.below(16) {
            0 => {
                routes.remove(&id);
                delta.removed_routes.push(id);
            }
            1 => {
                routes.remove(&id);
                delta.is_full = true;
                delta.routes.extend(routes.values().map(|(route, _)| Arc::clone(route)));
            }
            2..6 => {
                let route = Arc::new(choices.route(id));
                let matchers = route
                    .rules
                    .iter()
                    .map(|rule| rule.matcher().expect("the patterns are valid"));
                routes.insert(id, (Arc::clone(&route), matchers.collect()));
                delta.routes.push(route);
            }
            _ => was_routed |= check_request(&mut choices, &table, &routes),
        }
        table = table.updated(delta);
    }
    let empty = table.updated(SnapshotDelta {
        is_full: true,
        ..SnapshotDelta::default()
    });
    assert!(empty.is_empty() && !empty.has_default_rules());
    was_routed
}

fn check_request(choices: &mut Choices<'_>, table: &Table, routes: &Routes) -> bool {
    let parts = (0..choices.below(6)).map(|_| choices.of(PATH_PARTS));
    let raw: String = std::iter::once("/").chain(parts).collect();
    let Ok(path) = url_path::normalize(&raw) else {
        return false;
    };
    assert_eq!(url_path::normalize(&path).as_ref(), Ok(&path), "{raw}");
    let mut request = PlainRequest {
        host: choices.parsed(HOSTS),
        path: path.to_string(),
        method: choices.parsed(&["GET", "POST"]),
        headers: vec![(choices.parsed(&["V", "other"]), choices.parsed(&["1", "2", "12"]))],
        query: choices.parsed(&["", "v=1", "w=1&v=%32"]),
    };
    let attachment = (choices.below(2) == 1).then(|| choices.attachment());
    let scope = Scope {
        is_default: attachment.is_none(),
        listener: attachment
            .clone()
            .map(|attachment| Arc::new(GatewayListener { attachment, port: 80 })),
        is_misdirected: false,
    };
    let expected = search(routes, attachment.as_ref(), &request);
    let found = table
        .find(&scope, &request, &Work::default())
        .expect("within the budget")
        .map(|rule| (rule.precedence.clone(), &rule.spec));
    assert_eq!(found, expected, "{request:?}");
    let (Ok(Some(_)), Some((precedence, rule))) = (table.route(&scope, &request, &Work::default()), found) else {
        return false;
    };
    request.path = read_leniently(&path);
    if let Some((other, protected)) = search(routes, attachment.as_ref(), &request) {
        let is_same =
            other.source.namespace == precedence.source.namespace && protected.protections == rule.protections;
        assert!(
            protected.protections.is_default() || is_same,
            "{raw} bypasses {protected}"
        );
    }
    true
}

fn search<'a>(
    routes: &'a Routes,
    listener: Option<&Attachment>,
    request: &PlainRequest,
) -> Option<(Precedence, &'a IngressRule)> {
    let mut matching = Vec::new();
    for (route, matchers) in routes.values() {
        if listener.map_or(route.attachments.is_empty(), |listener| {
            route.attachments.contains(listener)
        }) {
            let rules = route.rules.iter().enumerate().filter(|(index, _)| {
                matchers[*index]
                    .matches(request, &StepBudget::default())
                    .expect("within the budget")
            });
            matching.extend(rules.map(|(index, rule)| (rule.precedence(route.source(), index), rule)));
        }
    }
    matching.into_iter().min_by_key(|(precedence, _)| precedence.clone())
}

/// Reads a path as the most lenient server would.
fn read_leniently(path: &str) -> String {
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let mut segments = vec![""];
    for segment in decoded
        .split(['/', '\\'])
        .filter_map(|segment| segment.split(';').next())
    {
        assert_ne!(segment, "..", "{path}");
        segments.pop_if(|last| last.is_empty());
        segments.push(if segment == "." { "" } else { segment });
    }
    format!("/{}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_table_agrees_with_a_search_of_all_rules(input in prop::collection::vec(any::<u8>(), 0..2000)) {
            let _ = super::check_routing(&input);
        }
    }
}
