//! Parses the method and URL of a request.

use std::borrow::Cow;

use gantry_auth::verb;
use gantry_kube_objects::{ResourceType, Status};
use gantry_kube_translate::ObjectKey;
use gantry_rpc::http::split_proxy_path;
use hyper::Method;
use percent_encoding::percent_decode_str;

use super::response::{method_not_allowed, no_such_path};

/// Maximum number of parameters in a URL. Each takes about 64 bytes for as long as its request lasts. `exec` has one for each argument.
const PARAMETERS_MAX: usize = 1024;

/// A proxy authorizes all methods without an effect as this one.
static GET: Method = Method::GET;

/// What a request does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Get,
    List,
    Watch,
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
}

/// The objects that a request is about. Its type may not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub verb: Verb,
    pub group: String,
    pub version: String,
    /// Empty for cluster-scoped objects and for all namespaces.
    pub namespace: String,
    pub plural: String,
    /// Empty for a collection. A list or watch has the name that its field selector requires, and returns no other.
    pub name: String,
    pub subresource: String,
}

/// The decoded query parameters, in order.
#[derive(Debug, Clone, Default)]
pub struct Query(Vec<(String, String)>);

impl Verb {
    /// Returns the verb of RBAC rules.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Get => verb::GET,
            Self::List => verb::LIST,
            Self::Watch => verb::WATCH,
            Self::Create => verb::CREATE,
            Self::Update => verb::UPDATE,
            Self::Patch => verb::PATCH,
            Self::Delete => verb::DELETE,
            Self::DeleteCollection => verb::DELETE_COLLECTION,
        }
    }

    /// `is_watch_path` is set for the deprecated paths below `watch/`.
    fn of(method: &Method, is_named: bool, is_watch_path: bool, query: &Query) -> Option<Self> {
        Some(match (method.as_str(), is_named) {
            ("GET", _) if is_watch_path => Self::Watch,
            _ if is_watch_path => return None,
            ("GET", true) => Self::Get,
            ("GET", false) if query.is_true("watch") => Self::Watch,
            ("GET", false) => Self::List,
            ("POST", _) => Self::Create,
            ("PUT", true) => Self::Update,
            ("PATCH", true) => Self::Patch,
            ("DELETE", true) => Self::Delete,
            ("DELETE", false) => Self::DeleteCollection,
            _ => return None,
        })
    }
}

impl Target {
    /// Returns `None` for a path that can only be that of a discovery or OpenAPI document.
    pub fn parse(method: &Method, path: &str, query: &Query) -> Result<Option<Self>, Status> {
        let (path, method) = match split_proxy_path(path) {
            Some((own, _)) if method.is_safe() => (own, &GET),
            Some((own, _)) => (own, method),
            None => (path, method),
        };
        let segments: Vec<Cow<'_, str>> = path
            .trim_matches('/')
            .split('/')
            .map(decode)
            .collect::<Result<_, _>>()?;
        let segments: Vec<&str> = segments.iter().map(AsRef::as_ref).collect();
        // An aggregated server that resolves `..` would serve another path than the one that was authorized.
        if segments
            .iter()
            .any(|segment| matches!(*segment, "" | "." | "..") || segment.contains('/'))
        {
            return Err(no_such_path());
        }
        let (group, version, rest) = match segments.as_slice() {
            ["api", version, rest @ ..] if !rest.is_empty() => ("", *version, rest),
            ["apis", group, version, rest @ ..] if !rest.is_empty() => (*group, *version, rest),
            _ => return Ok(None),
        };
        let below_watch = rest.strip_prefix(&["watch"]).filter(|rest| !rest.is_empty());
        let (namespace, rest) = match below_watch.unwrap_or(rest) {
            whole @ ["namespaces", _, "status" | "finalize"] => ("", whole),
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
            whole => ("", whole),
        };
        let (plural, name, subresource) = match *rest {
            [plural] => (plural, "", ""),
            [plural, name] => (plural, name, ""),
            [plural, name, subresource] => (plural, name, subresource),
            // The subresource of an aggregated server may have a path of its own.
            [plural, name, subresource, ..] if ResourceType::built_in().iter().all(|own| own.group != group) => {
                (plural, name, subresource)
            }
            _ => return Err(no_such_path()),
        };
        let verb = Verb::of(method, !name.is_empty(), below_watch.is_some(), query).ok_or_else(method_not_allowed)?;
        let name = match verb {
            Verb::List | Verb::Watch if name.is_empty() => selected_name(query.text("fieldSelector")),
            _ => name,
        };
        Ok(Some(Self {
            verb,
            group: group.into(),
            version: version.into(),
            namespace: namespace.into(),
            plural: plural.into(),
            name: name.into(),
            subresource: subresource.into(),
        }))
    }

    /// Checks that the path exists for the type. A cluster-scoped object must not be reached with the permissions of a namespace.
    pub fn check(&self, resource: &ResourceType) -> Result<(), Status> {
        let is_in_scope = match (resource.is_namespaced, self.namespace.is_empty()) {
            (true, true) if matches!(self.verb, Verb::List | Verb::Watch) => true,
            (true, true) if self.name.is_empty() => return Err(method_not_allowed()),
            (is_namespaced, is_empty) => is_namespaced != is_empty,
        };
        let exists = is_in_scope && (self.subresource.is_empty() || resource.has_subresource(&self.subresource));
        exists.then_some(()).ok_or_else(no_such_path)
    }

    /// Returns whether the request gets or lists objects, so that its response is complete at once.
    pub fn is_plain_read(&self) -> bool {
        matches!(self.verb, Verb::Get | Verb::List) && self.subresource.is_empty()
    }

    /// Returns the key of the named object.
    pub fn key(&self) -> ObjectKey {
        ObjectKey::new(self.namespace.as_str(), self.name.as_str())
    }
}

/// Returns the name that a field selector requires; empty if there is none, or if the selector has escapes.
fn selected_name(selector: &str) -> &str {
    let mut terms = selector.split(',').filter(|_| !selector.contains('\\'));
    let name = terms.find_map(|term| term.strip_prefix("metadata.name="));
    name.map_or("", |name| name.strip_prefix('=').unwrap_or(name))
}

impl Query {
    /// Parses the part of a URL after the question mark.
    pub fn parse(text: &str) -> Result<Self, Status> {
        if text.split('&').count() > PARAMETERS_MAX {
            return Err(Status::bad_request(format!(
                "the URL has more than {PARAMETERS_MAX} parameters"
            )));
        }
        let text = text.replace('+', " ");
        let pairs = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            Ok((decode(key)?.into_owned(), decode(value)?.into_owned()))
        });
        pairs.collect::<Result<_, Status>>().map(Self)
    }

    /// Replaces all values of a parameter.
    pub fn replace(&mut self, key: &str, values: Vec<String>) {
        self.0.retain(|(own, _)| own != key);
        self.0.extend(values.into_iter().map(|value| (key.to_string(), value)));
    }

    /// Returns all values of a parameter.
    pub fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        let pairs = self.0.iter().filter(move |(own, _)| own == key);
        pairs.map(|(_, value)| value.as_str())
    }

    /// Returns the first value of a parameter.
    pub fn get(&self, key: &str) -> Option<&str> {
        let found = self.0.iter().find(|(own, _)| own == key);
        found.map(|(_, value)| value.as_str())
    }

    /// Returns the first value of a parameter, or an empty string.
    pub fn text(&self, key: &str) -> &str {
        self.get(key).unwrap_or_default()
    }

    /// Returns a flag. As in kube-apiserver, every value but `0` and `false` is true.
    pub fn flag(&self, key: &str) -> Option<bool> {
        self.get(key)
            .map(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
    }

    /// Returns whether a flag is set.
    pub fn is_true(&self, key: &str) -> bool {
        self.flag(key) == Some(true)
    }

    /// Returns an integer parameter.
    pub fn integer(&self, key: &str) -> Result<Option<i64>, Status> {
        let value = self.get(key).filter(|value| !value.is_empty());
        let parsed = value.map(str::parse::<i64>).transpose();
        parsed.map_err(|error| Status::bad_request(format!("invalid {key}: {error}")))
    }
}

fn decode(text: &str) -> Result<Cow<'_, str>, Status> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map_err(|_| Status::bad_request("the URL is not valid UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> String {
        let (method, url) = line.split_once(' ').expect("a method and a URL");
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let query = Query::parse(query).expect("a valid query");
        match Target::parse(&method.parse().expect("a method"), path, &query) {
            Ok(Some(target)) => [
                target.verb.as_str(),
                &target.group,
                &target.namespace,
                &target.plural,
                &target.name,
                &target.subresource,
            ]
            .join("|"),
            Ok(None) => "discovery".to_string(),
            Err(status) => status.code.to_string(),
        }
    }

    #[test]
    fn urls_map_to_verbs_and_objects() {
        for (line, expected) in [
            ("GET /apis/apps/v1/", "discovery"),
            ("GET /api/v1/namespaces/a", "get|||namespaces|a|"),
            ("PUT /api/v1/namespaces/a/status", "update|||namespaces|a|status"),
            ("GET /api/v1/namespaces/a/pods?watch=false", "list||a|pods||"),
            (
                "GET /api/v1/pods?watch=1&fieldSelector=a%3Db,metadata.name%3D%3Dc",
                "watch|||pods|c|",
            ),
            ("GET /api/v1/pods?fieldSelector=a=b%5C,metadata.name=c", "list|||pods||"),
            ("GET /api/v1/watch/namespaces/a/pods/b", "watch||a|pods|b|"),
            (
                "PATCH /apis/apps/v1/namespaces/a/deployments/b%3Ac/scale",
                "patch|apps|a|deployments|b:c|scale",
            ),
            ("DELETE /api/v1/namespaces/a/pods", "deletecollection||a|pods||"),
            ("GET /api/v1/namespaces/a/pods%2Flog/b", "404"),
            ("GET /api/v1/namespaces//pods", "404"),
            ("GET /apis/example.com/v1/namespaces/a/%2E%2E/../things", "404"),
            (
                "GET /apis/example.com/v1/things/a/forward/22",
                "get|example.com||things|a|forward",
            ),
            ("GET /api/v1/namespaces/a/pods/b/log/c", "404"),
            ("PUT /api/v1/nodes", "405"),
            ("HEAD /api/v1/nodes/a:80/proxy", "get|||nodes|a:80|proxy"),
            ("PUT /api/v1/namespaces/a/pods/b/proxy//c%2F/", "update||a|pods|b|proxy"),
        ] {
            assert_eq!(parse(line), expected, "{line}");
        }
    }

    #[test]
    fn the_parameters_of_a_url_are_limited() {
        assert!(Query::parse(&["a"; PARAMETERS_MAX].join("&")).is_ok());
        assert!(Query::parse(&["a"; PARAMETERS_MAX + 1].join("&")).is_err());
    }
}
