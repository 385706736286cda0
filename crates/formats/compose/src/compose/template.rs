//! The replica template of a service: its own container, and `x-gantry: {init: …, sidecars: …}` in Compose's service
//! syntax.

use gantry_model::Name;
use gantry_model::spec::{Container, ContainerSpec, ReplicaTemplate, SharedMount, SharedVolume};

use super::scalar::{boolean, key_name, non_empty_text, parsed};
use super::{Context, container, keys, pre_start, probes, resources};
use crate::yaml::cursor::Cursor;

/// Reads the containers of a service. Its own container has its name, and that container's labels are the replica's.
pub(crate) fn template(service: &Cursor<'_>, name: &Name, context: &Context<'_>) -> ReplicaTemplate {
    let mut template = ReplicaTemplate::from(one_container(service, name.clone(), context));
    template.labels = template.first().spec.labels.clone();
    if let Some(extension) = service.get("x-gantry") {
        add_extension(&extension, &mut template, context);
    }
    // They run last, so that sidecars serve them as they serve the service.
    for mut hook in pre_start::containers(service, template.first(), context) {
        inherit_shared(&template.first().spec, &mut hook.spec);
        template.init_containers.push(hook);
    }
    template
}

fn add_extension(extension: &Cursor<'_>, template: &mut ReplicaTemplate, context: &Context<'_>) {
    extend(extension, template.first_mut());
    template.drain_timeout = extension.read("drain_timeout", parsed);
    if let Some(volumes) = extension.get("shared_volumes") {
        *template.volumes = volumes.all_entries().iter().filter_map(shared_volume).collect();
    }
    for (key, is_sidecar) in [("init", false), ("sidecars", true)] {
        let Some(list) = extension.get(key) else { continue };
        for entry in list.all_entries() {
            let Some(mut container) = init_container(&entry, is_sidecar, context) else {
                continue;
            };
            inherit_shared(&template.first().spec, &mut container.spec);
            if template.get(container.name.as_str()).is_some() {
                entry.error_key(format!("duplicate container name '{}'", container.name), None);
            }
            template.init_containers.push(container);
        }
    }
}

fn one_container(at: &Cursor<'_>, name: Name, context: &Context<'_>) -> Container {
    let spec = container::container(at, &name, context);
    Container {
        resources: resources::resources(at),
        hooks: probes::hooks(at, context).into(),
        ..Container::new(name, spec)
    }
}

/// Reads the keys that a service has under `x-gantry`, and an init container or sidecar has directly.
fn extend(at: &Cursor<'_>, container: &mut Container) {
    if let Some(at) = at.get("probes") {
        container.probes = probes::probes(&at).into();
    }
    container.shared_mounts = at.read_list("shared_mounts", shared_mount).into();
}

fn shared_volume(at: &Cursor<'_>) -> Option<SharedVolume> {
    at.check_keys(keys::SHARED_VOLUME);
    Some(SharedVolume {
        name: key_name(at)?,
        memory: at.read("memory", boolean).unwrap_or(false),
        size: at.read("size", parsed),
        projection: None,
        csi: None,
    })
}

fn shared_mount(at: &Cursor<'_>) -> Option<SharedMount> {
    let text = non_empty_text(at)?;
    let parts: Vec<&str> = text.split(':').collect();
    if let [volume, target] | [volume, target, "ro" | "rw"] = parts[..]
        && let Ok(volume) = Name::new(volume)
    {
        return Some(SharedMount {
            volume,
            target: target.to_string(),
            read_only: parts.get(2) == Some(&"ro"),
            subpath: None,
        });
    }
    at.error_with(
        format!("invalid shared mount '{text}'"),
        "use VOLUME:PATH or VOLUME:PATH:ro",
    );
    None
}

/// Copies the settings shared by all containers of a replica: host name and name resolution.
pub(crate) fn inherit_shared(main: &ContainerSpec, container: &mut ContainerSpec) {
    container.hostname.clone_from(&main.hostname);
    container.domainname.clone_from(&main.domainname);
    container.dns.clone_from(&main.dns);
    container.dns_search.clone_from(&main.dns_search);
    container.dns_opt.clone_from(&main.dns_opt);
    container.extra_hosts.clone_from(&main.extra_hosts);
}

fn init_container(at: &Cursor<'_>, is_sidecar: bool, context: &Context<'_>) -> Option<Container> {
    let name = key_name(at)?;
    if !at.check_keys(keys::AUXILIARY) {
        if at.is_null() {
            at.error_key("'image' is missing", None);
        }
        return None;
    }
    if let Some(deploy) = at.get("deploy") {
        deploy.check_keys(keys::AUXILIARY_DEPLOY);
    }
    if !is_sidecar && let Some(check) = at.get("healthcheck") {
        check.error_key(
            "an init container cannot have a health check: its exit code determines success",
            None,
        );
    }
    let mut container = one_container(at, name, context);
    container.sidecar = is_sidecar;
    extend(at, &mut container);
    Some(container)
}
