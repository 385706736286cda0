//! The labels of a service, with their positions in the manifest.

use std::collections::BTreeMap;

use crate::yaml::cursor::Cursor;
use crate::yaml::tree::Value;

/// A label with its position. The key is in lower case, since Traefik ignores its case.
pub(super) struct Label<'a> {
    pub(super) at: Cursor<'a>,
    pub(super) key: String,
    pub(super) value: &'a str,
}

impl Label<'_> {
    pub(super) fn is_true(&self) -> bool {
        self.value.eq_ignore_ascii_case("true")
    }

    pub(super) fn reject(&self, reason: &str, hint: &str) {
        self.at.error_with(
            format!("unsupported Traefik label '{}': {reason}", self.key),
            format!("{hint}, or set `x-gantry: {{traefik_labels: false}}` and run Traefik itself"),
        );
    }

    pub(super) fn ignore(&self, hint: &str) {
        self.at
            .warn_with(format!("Traefik label '{}' has no effect", self.key), hint);
    }
}

/// Calls `visit` with the labels of a service and of its `deploy`. `loaded` may add those of `label_file`, which have no position.
pub(super) fn with_labels<T>(
    service: &Cursor<'_>,
    loaded: &[(&str, &str)],
    visit: impl FnOnce(&[Label<'_>]) -> T,
) -> T {
    let deploy = service.get("deploy");
    let lists = [
        service.get("labels"),
        deploy.as_ref().and_then(|deploy| deploy.get("labels")),
    ];
    let loaded = loaded.iter().map(|(key, value)| (*key, *value, *service));
    let written = lists.iter().flatten().flat_map(entries);
    let mut labels = BTreeMap::new();
    for (key, value, at) in loaded.chain(written) {
        let key = key.trim().to_ascii_lowercase();
        let value = value.trim();
        labels.insert(key.clone(), Label { at, key, value });
    }
    visit(&labels.into_values().collect::<Vec<_>>())
}

/// Returns the key, value and position of each label in a mapping or in a list of `KEY=VALUE`.
fn entries<'a>(list: &'a Cursor<'a>) -> Vec<(&'a str, &'a str, Cursor<'a>)> {
    let text = |at: Cursor<'a>| -> &'a str {
        match &at.node.value {
            Value::Scalar(scalar) => &scalar.text,
            Value::Null | Value::List(_) | Value::Map(_) => "",
        }
    };
    if list.is_map() {
        let all = list.all_entries().into_iter();
        return all.map(|at| (at.key(), text(at), at)).collect();
    }
    let items = if list.is_list() { list.items() } else { Vec::new() };
    let split = |at: Cursor<'a>| {
        let (key, value) = text(at).split_once('=').unwrap_or((text(at), ""));
        (key, value, at)
    };
    items.into_iter().map(split).collect()
}
