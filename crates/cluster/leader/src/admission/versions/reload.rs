//! Selects the services that restart when a config or secret gets new content.
//!
//! **Invariant:** the restart is in the transaction that stores the content, so a failover cannot lose it.

use gantry_model::object::Service;
use gantry_model::resource::Resource;
use gantry_model::spec::DataKind;
use gantry_state::State;
use serde_json::Value;

/// The annotations with which a config or secret opts out or in. They are those of Stakater's Reloader.
const ANNOTATION_IGNORE: &str = "reloader.stakater.com/ignore";
const ANNOTATION_MATCH: &str = "reloader.stakater.com/match";

/// A config or secret whose content is replaced.
pub(crate) struct ChangedData {
    kind: DataKind,
    name: String,
    is_marked: bool,
    /// Describes it in an event.
    pub(crate) object: String,
}

impl ChangedData {
    /// Returns `None` for a resource that is new, keeps its content, or has opted out.
    pub(crate) fn of(state: &State, written: &Resource) -> Option<Self> {
        let (kind, content) = written.data()?;
        let (_, earlier) = state.resource(&written.key())?.data()?;
        let document: Value = serde_json::from_slice(&written.metadata.document.0).unwrap_or_default();
        let has = |key: &str| {
            let native = written.metadata.annotations.get(key).map(String::as_str);
            native.or(document["metadata"]["annotations"][key].as_str()) == Some("true")
        };
        (earlier.data != content.data && !has(ANNOTATION_IGNORE)).then(|| Self {
            kind,
            name: written.metadata.name.to_string(),
            is_marked: has(ANNOTATION_MATCH),
            object: written.key().to_string(),
        })
    }

    /// Returns whether the rules of the service select it.
    pub(crate) fn restarts(&self, service: &Service) -> bool {
        let Some(rules) = service.metadata.reload.as_deref().filter(|_| !service.is_orphan()) else {
            return false;
        };
        let rule = match self.kind {
            DataKind::Config => &rules.configs,
            DataKind::Secret => &rules.secrets,
        };
        let mut used = service.spec.referenced_data();
        let is_used = used.any(|(kind, name)| kind == self.kind && name.as_str() == self.name);
        let is_named = !rule.names.is_empty() && rule.pattern().is_ok_and(|pattern| pattern.is_match(&self.name));
        let is_selected = is_named || (is_used && (rule.used || (rule.marked && self.is_marked)));
        is_selected && !rule.excluded.contains(&self.name)
    }
}
