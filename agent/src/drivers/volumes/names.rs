//! The names that volumes have on the node.

use gantry_model::spec::{ContainerSpec, MountKind, is_anonymous_volume};
use gantry_model::{Name, ReplicaId};

use crate::drivers::{ReadyMount, ReadySource};

/// Returns a volume's name on the node, or `None` if it is anonymous.
pub(crate) fn name_on_node(namespace: Option<&Name>, name: Option<&Name>, node_name: Option<&str>) -> Option<String> {
    if let Some(node_name) = node_name {
        return Some(node_name.to_string());
    }
    Some(match (namespace, name?) {
        (Some(namespace), name) => format!("{namespace}_{name}"),
        (None, name) => name.to_string(),
    })
}

/// Returns the name of the volume whose data directory is mounted.
pub(crate) fn name_of(mount: &ReadyMount) -> Option<String> {
    let ReadySource::Volume { path, .. } = &mount.source else {
        return None;
    };
    let dir = path.parent().filter(|_| path.ends_with("_data"))?;
    Some(dir.file_name()?.to_str()?.to_string())
}

/// Returns the on-node names of the volumes that a container's spec mounts by name.
pub(crate) fn mounted(namespace: Option<&Name>, container: &ContainerSpec) -> Vec<String> {
    let names = container.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Volume { name, node_name, .. } => name_on_node(namespace, name.as_ref(), node_name.as_deref()),
        MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
    });
    names.collect()
}

/// Like [`mounted`], without the generated names of anonymous volumes.
pub(crate) fn named(namespace: Option<&Name>, container: &ContainerSpec) -> Vec<String> {
    let mut names = mounted(namespace, container);
    names.retain(|name| !is_generated_name(name));
    names
}

/// Returns whether the name was generated for an anonymous volume that was shared or outlived its container.
pub(crate) fn is_generated_name(name: &str) -> bool {
    let owner = name.rsplit_once('-').map(|(owner, _)| owner.parse::<ReplicaId>());
    matches!(owner, Some(Ok(_))) || is_anonymous_volume(name)
}
