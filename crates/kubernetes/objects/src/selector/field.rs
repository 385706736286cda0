//! Field selectors (`spec.nodeName=a,status.phase!=Failed`), and the fields that each type offers to them.

use std::borrow::Cow;

use serde_json::Value;

use crate::{Json, ResourceType, Status};

/// Columns: qualified kind, then fields as `NAME[=PATH[|FALLBACK PATH]][:VALUE IF MISSING]`. Source: kube-apiserver 1.34.
const SELECTABLE: &str = "
CertificateSigningRequest.certificates.k8s.io spec.signerName
Event involvedObject.kind involvedObject.namespace involvedObject.name involvedObject.uid involvedObject.apiVersion
Event involvedObject.resourceVersion involvedObject.fieldPath reason reportingComponent type
Event source=source.component|reportingComponent
Event.events.k8s.io regarding.kind regarding.namespace regarding.name regarding.uid regarding.apiVersion
Event.events.k8s.io regarding.resourceVersion regarding.fieldPath reason reportingController type
Job.batch status.successful=status.succeeded:0
Namespace status.phase
Node spec.unschedulable:false
Pod spec.nodeName spec.host=spec.nodeName spec.restartPolicy spec.schedulerName spec.serviceAccountName
Pod spec.hostNetwork:false status.phase status.podIP status.nominatedNodeName
ReplicaSet.apps status.replicas:0
ReplicationController status.replicas:0
Secret type
Service spec.clusterIP spec.type
";

/// A conjunction of comparisons of fields with strings. The default selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSelector {
    terms: Vec<Term>,
}

/// The error for an invalid term, in the words of kube-apiserver.
#[derive(Debug, thiserror::Error)]
enum TermError {
    #[error("invalid selector: '{selector}'; can't understand '{term}'")]
    Malformed { selector: String, term: String },
    #[error("field label not supported: {0}")]
    UnsupportedField(String),
    #[error("invalid field selector: invalid escape sequence")]
    InvalidEscape,
    #[error("invalid field selector: unescaped character in value: =")]
    UnescapedEquals,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Term {
    /// Paths separated by `|`, of which the first that exists counts.
    paths: String,
    if_missing: &'static str,
    is_equal: bool,
    value: String,
}

impl FieldSelector {
    /// Parses the query parameter `fieldSelector`. An empty text selects everything.
    ///
    /// # Errors
    /// 400 if the syntax is invalid, or the type does not offer a field.
    pub fn parse(resource: &ResourceType, text: &str) -> Result<Self, Status> {
        let mut is_escaped = false;
        let terms = text.split(|character| {
            let is_separator = character == ',' && !is_escaped;
            is_escaped = character == '\\' && !is_escaped;
            is_separator
        });
        let terms = terms.filter(|term| !term.is_empty());
        let terms: Result<_, _> = terms.map(|term| Term::parse(resource, text, term)).collect();
        terms
            .map(|terms| Self { terms })
            .map_err(|error| Status::bad_request(error.to_string()))
    }

    /// Returns whether an object is selected.
    #[must_use]
    pub fn matches(&self, object: &Value) -> bool {
        self.terms.iter().all(|term| term.holds_for(object))
    }

    /// Returns whether it selects every object.
    #[must_use]
    pub fn is_everything(&self) -> bool {
        self.terms.is_empty()
    }
}

impl Term {
    fn parse(resource: &ResourceType, selector: &str, term: &str) -> Result<Self, TermError> {
        let malformed = || TermError::Malformed {
            selector: selector.to_string(),
            term: term.to_string(),
        };
        let (name, value) = term.split_once('=').ok_or_else(malformed)?;
        let (name, is_equal, value) = match name.strip_suffix('!') {
            Some(name) => (name, false, value),
            None => (name, true, value.strip_prefix('=').unwrap_or(value)),
        };
        let unsupported = || TermError::UnsupportedField(name.to_string());
        let (paths, if_missing) = selectable(resource, name).ok_or_else(unsupported)?;
        Ok(Self {
            paths: paths.to_string(),
            if_missing,
            is_equal,
            value: unescape(value)?,
        })
    }

    fn holds_for(&self, object: &Value) -> bool {
        let mut values = self.paths.split('|').map(|path| object.at(path));
        let actual = match values.find(|value| !value.is_null()) {
            None => Cow::Borrowed(self.if_missing),
            Some(Value::String(text)) => Cow::Borrowed(text.as_str()),
            Some(other) => Cow::Owned(other.to_string()),
        };
        (actual == self.value) == self.is_equal
    }
}

/// Returns the paths of a selectable field, and its value if they are missing.
fn selectable<'a>(resource: &ResourceType, name: &'a str) -> Option<(&'a str, &'static str)> {
    if matches!(name, "metadata.name" | "metadata.namespace") {
        return Some((name, ""));
    }
    if let Some(definition) = &resource.definition {
        let mut versions = definition.items("spec.versions").iter();
        let version = versions.find(|version| version.text("name") == resource.version)?;
        let is_offered = |field: &Value| field.text("jsonPath").strip_prefix('.') == Some(name);
        return version
            .items("selectableFields")
            .iter()
            .any(is_offered)
            .then_some((name, ""));
    }
    let prefix = format!("{} ", resource.qualified_kind());
    let lines = SELECTABLE.lines().filter_map(|line| line.strip_prefix(&prefix));
    lines.flat_map(|line| line.split(' ')).find_map(|field| {
        let (field, if_missing) = field.split_once(':').unwrap_or((field, ""));
        let (offered, paths) = field.split_once('=').unwrap_or((field, field));
        (offered == name).then_some((paths, if_missing))
    })
}

fn unescape(value: &str) -> Result<String, TermError> {
    let mut plain = String::new();
    let mut characters = value.chars();
    while let Some(character) = characters.next() {
        plain.push(match character {
            '\\' => (characters.next().filter(|next| "\\,=".contains(*next))).ok_or(TermError::InvalidEscape)?,
            '=' => return Err(TermError::UnescapedEquals),
            other => other,
        });
    }
    Ok(plain)
}
