//! Resolves the names of services and replicas that commands take as arguments.
//!
//! A name is `SERVICE`, `SERVICE.SLOT` or an ID, optionally after `NAMESPACE/`, or one of Docker's spellings:
//! `NAMESPACE_SERVICE[.SLOT]` as in Swarm, and `NAMESPACE-SERVICE-SLOT` as in Compose. The last resort is a network alias, which
//! includes `container_name`.
//!
//! **Invariant:** inside a project directory, the name of one of its services never denotes another project's, even while
//! the project is not deployed. A command that makes a change accepts no bare name of another project there.
//!
//! **Invariant:** requests carry only Gantry's spelling, so that authorization and the audit log see one name per object.

use std::collections::BTreeSet;

use gantry_client::Client;
use gantry_model::object::{Replica, Service};
use gantry_model::{ApiError, ErrorCode, Name};

use super::manifest::{self, DiskFiles, ManifestArgs};
use crate::args::Global;

pub use gantry_apply::shared_data::DEFAULT_NAMESPACE;
/// A service, or one of its replicas.
pub struct Target {
    pub namespace: Name,
    pub service: Name,
    /// `None` if the name denotes the whole service.
    pub replica: Option<Replica>,
}

/// Returns the namespace and the name to send for an argument. The namespace is empty if the server must search all of them.
/// A name that matches nothing is returned as it is, for the request to report.
///
/// # Errors
/// Fails if no server is reachable, or the name can be read in several ways.
pub async fn resolve(global: &Global, client: &Client, text: &str) -> Result<(String, String), ApiError> {
    let (namespace, name) = global.qualified(text);
    if text.contains('/') {
        return Ok((namespace, name));
    }
    let mut alias_scopes = Vec::new();
    if namespace.is_empty()
        && let Ok(Some((project, services))) = current_project()
    {
        let is_declared = services.iter().any(|service| belongs_to(text, service.as_str()));
        if is_declared || namespace_of(client, project.as_str(), text).await?.is_some() {
            return Ok((project.to_string(), name));
        }
        alias_scopes.push(project.to_string());
    }
    alias_scopes.push(namespace.clone());
    // Anyone can name a service `shop_web`, so the literal reading has no precedence over Docker's.
    let mut found = docker_readings(client, &namespace, text).await?;
    match namespace_of(client, &namespace, text).await? {
        Some(_) if found.is_empty() => return Ok((namespace, name)),
        Some(own) => found.push((own, name.clone())),
        // A user without cluster-wide roles cannot search all namespaces.
        None if namespace.is_empty() && found.is_empty() => {
            let caller = visible(client.who_am_i().await)?;
            for own in caller.map(|caller| caller.namespaces).unwrap_or_default() {
                if namespace_of(client, &own, text).await?.is_some() {
                    found.push((own.clone(), name.clone()));
                }
                alias_scopes.push(own);
            }
        }
        None => {}
    }
    for scope in &alias_scopes {
        if found.is_empty() {
            found = aliased(client, scope, text).await?;
        }
    }
    if found.len() > 1 {
        let candidates: Vec<String> = found
            .iter()
            .map(|(namespace, name)| format!("{namespace}/{name}"))
            .collect();
        let reason = format!("is ambiguous: it matches {}", candidates.join(", "));
        return Err(ApiError::invalid(text, reason).hint("use one of these names"));
    }
    Ok(found.pop().unwrap_or((namespace, name)))
}

/// Like [`resolve`], and also returns a container. That is empty unless the text is Compose's name for a service that shares the network
/// of another, such as `shop-proxy-1`.
///
/// # Errors
/// See [`resolve`].
pub async fn container(global: &Global, client: &Client, text: &str) -> Result<(String, String, String), ApiError> {
    let (namespace, name) = resolve(global, client, text).await?;
    if name == text && text.contains('-') && matches!(target(client, &namespace, &name).await, Ok(None)) {
        let readings = compose_readings(global, client, text).await?;
        if let [(service, container, slot)] = &readings[..]
            && !container.is_empty()
        {
            return Ok((
                service.namespace.to_string(),
                format!("{}.{slot}", service.name),
                container.clone(),
            ));
        }
    }
    Ok((namespace, name, String::new()))
}

/// Returns each service, further container and slot that Compose's `NAMESPACE-SERVICE-SLOT` can denote, whether or not the slot has a
/// replica. The container is empty for the service itself.
///
/// # Errors
/// Fails if no server is reachable.
pub async fn compose_readings(
    global: &Global,
    client: &Client,
    text: &str,
) -> Result<Vec<(Service, String, String)>, ApiError> {
    let mut found = Vec::new();
    for (namespace, _, rest) in docker_splits(&global.namespace(), text)
        .into_iter()
        .filter(|split| split.1 == "-")
    {
        for service in visible(client.services(namespace).await)?.unwrap_or_default() {
            let further = service.spec.template.containers.iter().skip(1);
            let further = further.map(|container| (container.name.as_str(), container.name.as_str()));
            for (prefix, container) in std::iter::once((service.name.as_str(), "")).chain(further) {
                let slot = rest.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('-'));
                let exists = |slot: &&str| {
                    let spec = &service.spec;
                    spec.mode.slots().is_none() || spec.numbered_slots().any(|own| own.to_string() == *slot)
                };
                found.extend(
                    slot.filter(exists)
                        .map(|slot| (service.clone(), container.to_string(), slot.to_string())),
                );
            }
        }
    }
    Ok(found)
}

/// Like [`resolve`], for a command that changes a whole service.
///
/// # Errors
/// Also fails for the name of a replica, because the change would affect the other replicas too, for an alias, and as
/// [`require_intended`].
pub async fn service(global: &Global, client: &Client, text: &str) -> Result<(String, String), ApiError> {
    let (namespace, name) = resolve(global, client, text).await?;
    let Some(found) = target(client, &namespace, &name).await? else {
        return Ok((namespace, name));
    };
    let is_literal = name == global.qualified(text).1;
    let reason = if found.replica.is_some() {
        "is a replica, and this command changes a whole service"
    } else if !is_literal && text != format!("{namespace}_{name}") {
        "is a container name or an alias, and this command changes a whole service"
    } else if name != found.service.as_str() {
        return Ok((found.namespace.to_string(), found.service.to_string()));
    } else {
        return require_intended(global, text, &found).map(|()| (namespace, name));
    };
    let hint = format!("name its service, {}/{}", found.namespace, found.service);
    Err(ApiError::invalid(text, reason).hint(hint))
}

/// Returns the namespace and the name to send for a volume that a command changes. In a project directory, a bare name denotes
/// a volume of that project.
///
/// # Errors
/// Fails for a bare name if the project of the directory cannot be read.
pub fn volume(global: &Global, text: &str) -> Result<(String, String), ApiError> {
    let (namespace, name) = global.qualified(text);
    if !namespace.is_empty() {
        return Ok((namespace, name));
    }
    let project = current_project().map_err(|Unreadable| {
        ApiError::invalid(text, "the project of this directory cannot be read")
            .hint("pass -n NAMESPACE, or use NAMESPACE/NAME")
    })?;
    Ok((
        project.map(|(project, _)| project.to_string()).unwrap_or_default(),
        name,
    ))
}

/// Checks that a command may change what a name has matched.
///
/// # Errors
/// Fails in a project directory for a bare name of another project, which is more often a mistake than not.
pub fn require_intended(global: &Global, text: &str, found: &Target) -> Result<(), ApiError> {
    let namespace = &found.namespace;
    if !global.namespace().is_empty() || !belongs_to(text, found.service.as_str()) {
        return Ok(());
    }
    let reason = match current_project() {
        Ok(None) => return Ok(()),
        // `service create` uses the default namespace in every directory.
        Ok(Some((project, _))) if project == *namespace || namespace.as_str() == DEFAULT_NAMESPACE => return Ok(()),
        Ok(Some((project, _))) => format!("belongs to {namespace}, but the project of this directory is {project}"),
        Err(Unreadable) => format!("belongs to {namespace}, and the project of this directory cannot be read"),
    };
    let hint = format!("if you mean that one, write {namespace}/{text}");
    Err(ApiError::invalid(text, reason).hint(hint))
}

/// Like [`resolve`], for a command that shows a service. The name of a replica denotes its service.
///
/// # Errors
/// See [`resolve`].
pub async fn service_of(global: &Global, client: &Client, text: &str) -> Result<(String, String), ApiError> {
    let (namespace, name) = resolve(global, client, text).await?;
    Ok(match target(client, &namespace, &name).await? {
        Some(found) => (found.namespace.to_string(), found.service.to_string()),
        None => (namespace, name),
    })
}

/// Returns the replica that an argument denotes: the newest running one that has a node, or else the newest.
///
/// # Errors
/// Fails if the name is ambiguous, or denotes no replica that has a node.
pub async fn replica(global: &Global, client: &Client, text: &str) -> Result<Replica, ApiError> {
    let (namespace, name) = resolve(global, client, text).await?;
    let mut replicas = client.replicas(&namespace, &name).await?;
    replicas.retain(|replica| replica.node.is_some());
    current(replicas).ok_or_else(|| {
        let error = ApiError::not_found(text, "has no replica on a node");
        error.hint(format!("run `gantry explain {text}` to see why"))
    })
}

/// Returns what a result of [`resolve`] denotes, if it exists and the caller may see it.
///
/// # Errors
/// Fails if no server is reachable, or the name is ambiguous.
pub async fn target(client: &Client, namespace: &str, name: &str) -> Result<Option<Target>, ApiError> {
    // A service is tried first, because it may have very many replicas.
    let found = match client.service(namespace, name).await {
        Err(error) if error.code == ErrorCode::NotFound && !name.is_empty() => {
            let replica = client.replicas(namespace, name).await.map(current);
            replica.map(|replica| replica.map(Target::of_replica))
        }
        service => service.map(|service| Some(Target::of_service(&service))),
    };
    match found {
        Err(ambiguous) if ambiguous.code == ErrorCode::Invalid => Err(ambiguous),
        found => Ok(visible(found)?.flatten()),
    }
}

impl Target {
    fn of_service(service: &Service) -> Self {
        Self {
            namespace: service.namespace.clone(),
            service: service.name.clone(),
            replica: None,
        }
    }

    fn of_replica(replica: Replica) -> Self {
        Self {
            namespace: replica.namespace.clone(),
            service: replica.service_name.clone(),
            replica: Some(replica),
        }
    }
}

fn current(replicas: Vec<Replica>) -> Option<Replica> {
    let rank = |replica: &Replica| {
        (
            replica.is_endpoint(),
            replica.is_active(),
            replica.created_at,
            replica.id,
        )
    };
    replicas.into_iter().max_by_key(rank)
}

/// Returns the namespace and name of a config, a secret or a new service. Docker has no namespaces, so none is required.
pub fn or_default_namespace(global: &Global, text: &str) -> (String, String) {
    match global.qualified(text) {
        (namespace, name) if namespace.is_empty() => (DEFAULT_NAMESPACE.to_string(), name),
        qualified => qualified,
    }
}

/// The working directory has a manifest whose project is unknown.
struct Unreadable;

/// Returns the name and the services and jobs, of all profiles, of the working directory's project. Prints no diagnostics.
fn current_project() -> Result<Option<(Name, BTreeSet<Name>)>, Unreadable> {
    let found = match manifest::discover(&Global::default(), &ManifestArgs::default()) {
        Ok(found) => found,
        Err(error) if error.code == ErrorCode::NotFound => return Ok(None),
        Err(_) => return Err(Unreadable),
    };
    let outline = gantry_compose::outline(&found.sources, &found.options, &DiskFiles);
    let outline = outline.ok_or(Unreadable)?;
    Ok(Some((outline.project, &outline.services | &outline.jobs)))
}

/// Returns the namespace of the service or replica with this name, or `*` if there are several.
async fn namespace_of(client: &Client, namespace: &str, name: &str) -> Result<Option<String>, ApiError> {
    match target(client, namespace, name).await {
        Err(ambiguous) if ambiguous.code == ErrorCode::Invalid => Ok(Some("*".to_string())),
        found => Ok(found?.map(|found| found.namespace.to_string())),
    }
}

/// Returns the namespace and name of everything that Swarm or Compose would call so. `only` is the required namespace, or empty.
async fn docker_readings(client: &Client, only: &str, text: &str) -> Result<Vec<(String, String)>, ApiError> {
    let mut found = Vec::new();
    for (namespace, separator, rest) in docker_splits(only, text) {
        for service in visible(client.services(namespace).await)?.unwrap_or_default() {
            if let Some(name) = native_name(service.name.as_str(), separator, rest)
                && namespace_of(client, namespace, &name).await?.is_some()
            {
                found.push((namespace.to_string(), name));
            }
        }
    }
    Ok(found)
}

/// Returns the namespace and name of each service that has this alias on a network.
async fn aliased(client: &Client, namespace: &str, alias: &str) -> Result<Vec<(String, String)>, ApiError> {
    let has_alias = |service: &&Service| {
        let mut aliases = service.spec.networks.values().flat_map(|network| &network.aliases);
        !service.spec.is_one_off() && aliases.any(|declared| declared == alias)
    };
    let services = visible(client.services(namespace).await)?.unwrap_or_default();
    let names = |service: &Service| (service.namespace.to_string(), service.name.to_string());
    Ok(services.iter().filter(has_alias).map(names).collect())
}

/// Turns a refusal into `None`. An unreachable cluster remains an error, so that a command waits for it only once.
fn visible<T>(result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(error) if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) => Err(error),
        result => Ok(result.ok()),
    }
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
