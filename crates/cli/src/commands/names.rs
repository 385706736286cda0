//! Resolves the names of services and replicas that commands take as arguments.
//!
//! A name is `SERVICE`, `SERVICE.SLOT` or an ID, optionally after `NAMESPACE/`, or one of Docker's spellings:
//! `NAMESPACE_SERVICE[.SLOT]` as in Swarm, and `NAMESPACE-SERVICE-SLOT` as in Compose.
//!
//! **Invariant:** inside a project directory, the name of one of its services never denotes another project's, even while
//! the project is not deployed.
//!
//! **Invariant:** requests carry only Gantry's spelling, so that authorization and the audit log see one name per object.

use std::collections::BTreeSet;

use gantry_client::Client;
use gantry_model::object::Replica;
use gantry_model::{ApiError, ErrorCode, Name};

use super::manifest::{self, DiskFiles, ManifestArgs};
use crate::args::Global;

/// The namespace of a config, a secret or a new service whose command names none.
pub const DEFAULT_NAMESPACE: &str = "default";

/// Returns the namespace and the name to send for an argument. The namespace is empty if the server must search all of them.
/// A name that matches nothing is returned as it is, for the request to report.
///
/// # Errors
/// Fails if no server is reachable, or one of Docker's spellings matches several objects.
pub async fn resolve(global: &Global, client: &Client, text: &str) -> Result<(String, String), ApiError> {
    let (namespace, name) = global.qualified(text);
    if text.contains('/') {
        return Ok((namespace, name));
    }
    if namespace.is_empty()
        && let Some((project, services)) = current_project()
    {
        let is_declared = services.iter().any(|service| belongs_to(text, service.as_str()));
        if is_declared || exists(client, &project, text).await? {
            return Ok((project, name));
        }
    }
    let splits = docker_splits(&namespace, text);
    if splits.is_empty() || exists(client, &namespace, text).await? {
        return Ok((namespace, name));
    }
    let mut found = Vec::new();
    for (namespace, separator, rest) in splits {
        for service in visible(client.services(namespace).await)?.unwrap_or_default() {
            if let Some(name) = native_name(service.name.as_str(), separator, rest)
                && exists(client, namespace, &name).await?
            {
                found.push((namespace.to_string(), name));
            }
        }
    }
    if found.len() > 1 {
        let candidates: Vec<String> = found
            .iter()
            .map(|(namespace, name)| format!("{namespace}/{name}"))
            .collect();
        let reason = format!("is ambiguous: it matches {}", candidates.join(", "));
        return Err(ApiError::new(ErrorCode::Invalid, text, reason).hint("use one of these names"));
    }
    Ok(found.pop().unwrap_or((namespace, name)))
}

/// Like [`resolve`], for a command that changes a whole service.
///
/// # Errors
/// Also fails for the name of a replica, because the change would affect the other replicas too.
pub async fn service(global: &Global, client: &Client, text: &str) -> Result<(String, String), ApiError> {
    let (namespace, name) = resolve(global, client, text).await?;
    let Some(replica) = only_a_replica(client, &namespace, &name).await? else {
        return Ok((namespace, name));
    };
    let service = format!("{}/{}", replica.namespace, replica.service_name);
    let problem = ApiError::new(
        ErrorCode::Invalid,
        text,
        "is a replica, and this command changes a whole service",
    );
    Err(problem.hint(format!("name its service, {service}")))
}

/// Like [`resolve`], for a command that shows a service. The name of a replica denotes its service.
///
/// # Errors
/// See [`resolve`].
pub async fn service_of(global: &Global, client: &Client, text: &str) -> Result<(String, String), ApiError> {
    let (namespace, name) = resolve(global, client, text).await?;
    Ok(match only_a_replica(client, &namespace, &name).await? {
        Some(replica) => (replica.namespace.to_string(), replica.service_name.to_string()),
        None => (namespace, name),
    })
}

/// Returns the replica that an argument denotes: the newest running one that has a node, or else the newest.
///
/// # Errors
/// Fails if the name is ambiguous, or denotes no replica that has a node.
pub async fn replica(global: &Global, client: &Client, text: &str) -> Result<Replica, ApiError> {
    let (namespace, name) = resolve(global, client, text).await?;
    let replicas = client.replicas(&namespace, &name).await?;
    let placed = replicas.into_iter().filter(|replica| replica.node.is_some());
    let current = placed.max_by_key(|one| (one.is_endpoint(), one.is_active(), one.created_at, one.id));
    current.ok_or_else(|| {
        let problem = ApiError::new(ErrorCode::NotFound, text, "has no replica on a node");
        problem.hint(format!("run `gantry explain {text}` to see why"))
    })
}

/// Returns the namespace and name of a config, a secret or a new service. Docker has no namespaces, so none is required.
pub fn or_default_namespace(global: &Global, text: &str) -> (String, String) {
    match global.qualified(text) {
        (namespace, name) if namespace.is_empty() => (DEFAULT_NAMESPACE.to_string(), name),
        qualified => qualified,
    }
}

/// Returns the name and the services, of all profiles, of the working directory's project. Prints no diagnostics.
fn current_project() -> Option<(String, BTreeSet<Name>)> {
    let found = manifest::discover(&Global::default(), &ManifestArgs::default()).ok()?;
    let (project, services) = gantry_compose::outline(&found.sources, &found.options, &DiskFiles)?;
    Some((project.to_string(), services))
}

/// Returns a replica with this name, unless a service has it.
async fn only_a_replica(client: &Client, namespace: &str, name: &str) -> Result<Option<Replica>, ApiError> {
    match client.service(namespace, name).await {
        Err(problem) if problem.code == ErrorCode::NotFound && !name.is_empty() => {
            let replicas = visible(client.replicas(namespace, name).await)?;
            Ok(replicas.and_then(|mut replicas| replicas.pop()))
        }
        Err(problem) if is_unreachable(&problem) => Err(problem),
        Ok(_) | Err(_) => Ok(None),
    }
}

/// Returns whether the name matches at least one service or replica that the caller may see.
async fn exists(client: &Client, namespace: &str, name: &str) -> Result<bool, ApiError> {
    // A service is tried first, because it may have very many replicas.
    let found = match client.service(namespace, name).await {
        Err(problem) if problem.code == ErrorCode::NotFound => client.replicas(namespace, name).await.map(drop),
        found => found.map(drop),
    };
    match found {
        Err(ambiguous) if ambiguous.code == ErrorCode::Invalid => Ok(true),
        found => Ok(visible(found)?.is_some()),
    }
}

/// Turns a refusal into `None`. An unreachable cluster remains an error, so that a command waits for it only once.
fn visible<T>(result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(problem) if is_unreachable(&problem) => Err(problem),
        result => Ok(result.ok()),
    }
}

const fn is_unreachable(problem: &ApiError) -> bool {
    matches!(problem.code, ErrorCode::Unavailable | ErrorCode::Timeout)
}

/// Returns whether `name` is the service or one of its slots.
pub fn belongs_to(name: &str, service: &str) -> bool {
    let slot = name.strip_prefix(service);
    slot.is_some_and(|slot| slot.is_empty() || slot.starts_with('.'))
}

/// Returns each way to read the text as a namespace, a separator and a rest. `only` is the required namespace, or empty.
fn docker_splits<'a>(only: &str, text: &'a str) -> Vec<(&'a str, &'a str, &'a str)> {
    let separators = text.match_indices(['_', '-']);
    separators
        .map(|(at, separator)| (&text[..at], separator, &text[at + 1..]))
        .filter(|(namespace, ..)| (only.is_empty() || *namespace == only) && Name::new(namespace).is_ok())
        .collect()
}

/// Returns Gantry's name for the rest of a Docker name, if that can denote the service or one of its slots.
fn native_name(service: &str, separator: &str, rest: &str) -> Option<String> {
    if separator == "_" {
        return belongs_to(rest, service).then(|| rest.to_string());
    }
    let slot = rest.strip_prefix(service)?.strip_prefix('-')?;
    Some(format!("{service}.{slot}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the readings of a name in a cluster where every namespace has these services.
    fn readings(only: &str, text: &str, services: &[&str]) -> Vec<String> {
        let mut found = Vec::new();
        for (namespace, separator, rest) in docker_splits(only, text) {
            let names = services
                .iter()
                .filter_map(|service| native_name(service, separator, rest));
            found.extend(names.map(|name| format!("{namespace}/{name}")));
        }
        found
    }

    #[test]
    fn docker_spellings_are_read_in_every_possible_way() {
        assert_eq!(readings("", "shop_web", &["web", "we"]), ["shop/web"]);
        assert_eq!(readings("", "my_shop_web.2", &["web"]), ["my_shop/web.2"]);
        assert_eq!(readings("", "shop-web-1", &["web", "web-1"]), ["shop/web.1"]);
        assert_eq!(readings("", "shop-log-node-1", &["log"]), ["shop/log.node-1"]);
        assert_eq!(readings("", "a-b-c-1", &["b-c", "c"]), ["a/b-c.1", "a-b/c.1"]);
        assert_eq!(readings("a", "a-b-c-1", &["b-c", "c"]), ["a/b-c.1"]);
        for text in ["web", "_web", "shop-web", "shop_webs"] {
            assert!(readings("", text, &["web"]).is_empty(), "{text}");
        }
    }
}
