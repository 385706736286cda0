//! Links, as in `docker run --link`. On the bridge network, a container finds another one in `/etc/hosts` and in its variables. On other
//! networks, the DNS server resolves the alias (`membership`).

use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, io};

use gantry_model::ApiError;
use gantry_model::container::{Link, NetworkMode, RunSpec};
use gantry_model::spec::ContainerSpec;
use gantry_runtime::LOOPBACK_HOSTS;

use super::context::EngineContext;
use super::record::Record;
use crate::host::blocking;

/// The part of a hosts file that is read.
const HOSTS_BYTES_MAX: u64 = 1 << 20;

/// Held while a hosts file is rewritten, because several linked containers may start at once.
static REWRITING: Mutex<()> = Mutex::new(());

/// Returns whether links need running containers. On other networks, a linked container may come and go.
fn is_on_bridge(spec: &RunSpec) -> bool {
    matches!(spec.network.memberships(), [only] if only.is_bridge())
}

fn target(context: &EngineContext, link: &Link) -> Result<Arc<Record>, ApiError> {
    let found = context.find(&link.container)?;
    let (_, entry) = found.ok_or_else(|| super::not_found(&link.container, &context.node))?;
    Ok(entry.record())
}

/// Checks the links of a new container, and makes them refer to an ID on the bridge network and to a name on others.
pub(super) fn resolve(context: &EngineContext, spec: &mut RunSpec) -> Result<(), ApiError> {
    if let NetworkMode::Own(networks) = &mut spec.network {
        for joined in networks {
            use_names(context, &mut joined.links);
        }
    }
    if let Some(link) = spec.links.first().filter(|_| spec.network.memberships().is_empty()) {
        let error = ApiError::invalid(
            format!("link to {}", link.container),
            "needs a network of the container's own",
        );
        return Err(error.hint("remove the link, or use another network"));
    }
    if !is_on_bridge(spec) {
        use_names(context, &mut spec.links);
        return Ok(());
    }
    for link in &mut spec.links {
        link.container = target(context, link)?.id.to_string();
    }
    Ok(())
}

/// Replaces the IDs in links with names.
pub(crate) fn use_names(context: &EngineContext, links: &mut [Link]) {
    // Anything shorter may be the name of a container that does not exist yet.
    for link in links.iter_mut().filter(|link| link.container.len() >= 12) {
        if let Ok(target) = target(context, link) {
            link.container.clone_from(&target.name);
        }
    }
}

/// Adds the hosts and variables of its links to a container that is about to start on the bridge network.
pub(super) fn apply(context: &EngineContext, record: &mut Record) -> Result<(), ApiError> {
    if !is_on_bridge(&record.spec) {
        return Ok(());
    }
    for link in &record.spec.links {
        let linked = target(context, link).ok();
        let Some((address, target)) = linked.and_then(|target| Some((target.addresses.bridge?, target))) else {
            let reason = format!("cannot link to {}: it is not running on network bridge", link.alias);
            return Err(ApiError::conflict(record.object(), reason).hint("start it first"));
        };
        let container = &mut record.spec.container;
        container
            .extra_hosts
            .push((host_names(link, &target), address.to_string()));
        add_variables(container, &format!("/{}/{}", record.name, link.alias), &target, address);
    }
    Ok(())
}

/// Returns the names of a link's target in `/etc/hosts`: the alias, its hostname and its name.
fn host_names(link: &Link, target: &Record) -> String {
    let names = format!("{} {}", link.alias, target.spec.hostname(target.id));
    match target.name == link.alias {
        true => names,
        false => format!("{names} {}", target.name),
    }
}

/// Adds variables such as `DB_PORT_5432_TCP_ADDR` for the link with the path `/CONTAINER/db`.
fn add_variables(container: &mut ContainerSpec, path: &str, target: &Record, address: Ipv4Addr) {
    let prefix = path.rsplit('/').next().unwrap_or(path).to_uppercase().replace('-', "_");
    let mut add = |name: &str, value: String| container.environment.or_insert(format!("{prefix}_{name}"), Some(value));
    add("NAME", path.to_string());
    let exposed = target.spec.exposed_ports.iter().filter_map(|port| port.split_once('/'));
    let mut exposed: Vec<(&str, &str)> = exposed.collect();
    exposed.sort_by_key(|(number, protocol)| (*protocol, number.len(), *number));
    for (number, protocol) in exposed {
        let url = format!("{protocol}://{address}:{number}");
        let port = format!("PORT_{number}_{}", protocol.to_uppercase());
        add("PORT", url.clone());
        add(&port, url);
        add(&format!("{port}_ADDR"), address.to_string());
        add(&format!("{port}_PORT"), number.to_string());
        add(&format!("{port}_PROTO"), protocol.to_string());
    }
    for (name, value) in target.spec.container.environment.literals() {
        if !matches!(name, "HOME" | "PATH") {
            add(&format!("ENV_{name}"), value.to_string());
        }
    }
}

/// Gives the running containers that link to `started` its new address.
pub(super) async fn announce(context: &EngineContext, started: &Record) {
    let Some(address) = started.addresses.bridge else {
        return;
    };
    let target = started.id.to_string();
    let mut changes = Vec::new();
    for entry in context.entries() {
        let record = entry.record();
        let links = record
            .spec
            .links
            .iter()
            .filter(|link| link.container == target && record.lifecycle.has_process());
        changes.extend(links.map(|link| (record.id, host_names(link, started))));
    }
    for (id, names) in changes {
        let dir = context.store.container(id).join("bundle/files");
        if let Err(error) = blocking(move || set_host(&dir, &names, address)).await {
            tracing::warn!(%error, container = %id, "failed to update the address of a link");
        }
    }
}

/// Rewrites the hosts file among a container's files, in place because it is bind-mounted into the container.
fn set_host(dir: &std::path::Path, names: &str, address: Ipv4Addr) -> io::Result<()> {
    let alias = names.split(' ').next();
    let _guard = REWRITING.lock().unwrap_or_else(PoisonError::into_inner);
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        // The container can write to the file.
        let text = io::read_to_string(io::Read::take(fs::File::open(&path)?, HOSTS_BYTES_MAX)).unwrap_or_default();
        if text.starts_with(LOOPBACK_HOSTS) {
            let others = text.lines().filter(|line| {
                line.split_once('\t')
                    .is_none_or(|(_, known)| known.split(' ').next() != alias)
            });
            let others: Vec<&str> = others.collect();
            fs::write(&path, format!("{}\n{address}\t{names}\n", others.join("\n")))?;
        }
    }
    Ok(())
}
