//! Decides where each writable directory of the project is stored: in place on a node, or in a volume.
//!
//! **Invariant:** a directory that a service uses, or used before it was deleted, stays where it is, whichever machine applies the
//! manifest next.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use gantry_client::ProjectDirectory;
use gantry_image_spec::digest_of;
use gantry_model::object::Node;
use gantry_model::spec::{Delivery, ProjectMount};
use gantry_model::{Name, NodeId};

/// Maximum number of path characters in a volume name, so that the name stays within the length limit with its prefix
/// and hash.
const SLUG_LENGTH_MAX: usize = 32;

/// The cluster state before the apply.
pub struct Deployed {
    /// The project mounts of `records`, followed by those of the namespace's services, which take precedence.
    pub mounts: Vec<ProjectMount>,
    /// The host paths that replicas of the namespace have used for project directories.
    pub records: Vec<ProjectDirectory>,
    /// All nodes.
    pub nodes: Vec<Node>,
    /// The node that runs on this machine, if the caller may mount its directories.
    pub local: Option<NodeId>,
}

impl Deployed {
    /// Returns `directory` or one of its parents if it held data on `node`, which is this machine, and no longer exists.
    pub fn missing_data(&self, node: NodeId, directory: &Path) -> Option<PathBuf> {
        if self.local != Some(node) {
            return None;
        }
        let roots = self.mounts.iter().filter_map(|mount| match &mount.delivery {
            Delivery::Bind { node, path } => Some((*node, Path::new(path))),
            Delivery::Copy { .. } | Delivery::Seed { .. } => None,
        });
        let mounted = self.records.iter().map(|record| (record.node, Path::new(&record.path)));
        let (_, missing) = roots.chain(mounted).find(|(owner, path)| {
            *owner == node && directory.starts_with(path) && matches!(path.try_exists(), Ok(false))
        })?;
        Some(missing.to_path_buf())
    }
}

/// Where a writable directory and everything below it is stored.
pub enum Storage {
    /// In place, at this path on this node.
    Node(NodeId, PathBuf),
    /// In this volume, with the image that seeds it once that is known.
    Volume(Name, Option<String>),
}

/// Returns the node whose advertised address belongs to this machine.
pub fn local_node(nodes: &[Node]) -> Option<NodeId> {
    // Connecting a UDP socket sends nothing. The kernel picks the destination as the source only for a local address.
    let is_local = |address: SocketAddr| {
        let any: IpAddr = if address.is_ipv4() {
            [0u8; 4].into()
        } else {
            [0u8; 16].into()
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(address).ok()?;
        Some(socket.local_addr().ok()?.ip() == address.ip())
    };
    let is_here = |node: &&Node| node.address.parse().ok().and_then(is_local).unwrap_or(false);
    nodes.iter().find(is_here).map(|node| node.id)
}

/// Returns the storage of the directories that cover all of `writable`.
pub fn assign(
    writable: &BTreeSet<PathBuf>,
    project: &Path,
    namespace: &Name,
    deployed: &Deployed,
) -> BTreeMap<PathBuf, Storage> {
    let mut roots = BTreeMap::new();
    for mount in &deployed.mounts {
        let root = gantry_compose::resolve(&mount.source, project);
        let storage = match &mount.delivery {
            Delivery::Copy { .. } => continue,
            Delivery::Seed { image, volume } => Storage::Volume(volume.clone(), Some(image.clone())),
            Delivery::Bind { node, path } => Storage::Node(*node, path.into()),
        };
        roots.insert(root, storage);
    }
    let is_used = |root: &PathBuf| writable.iter().any(|path| path.starts_with(root));
    roots.retain(|root, _| is_used(root));
    // Parents sort before their subdirectories.
    for path in writable {
        if roots.keys().any(|root| path.starts_with(root)) {
            continue;
        }
        let volume = volume_name(&relative(path, project));
        let on_node = format!("{namespace}_{volume}");
        // The volume outlives a deleted service.
        let exists = deployed
            .nodes
            .iter()
            .any(|node| node.facts.volumes.contains_key(&on_node));
        let storage = match deployed.local.filter(|_| !exists) {
            Some(node) => Storage::Node(node, path.clone()),
            None => Storage::Volume(volume, None),
        };
        roots.insert(path.clone(), storage);
    }
    roots
}

/// Returns `path` relative to the project directory, as `.`, `./data` or `../data`.
pub fn relative(path: &Path, project: &Path) -> String {
    let common = path
        .iter()
        .zip(project)
        .take_while(|(left, right)| left == right)
        .count();
    let mut relative: PathBuf = match project.iter().count() - common {
        0 => ".".into(),
        levels => std::iter::repeat_n("..", levels).collect(),
    };
    relative.extend(path.iter().skip(common));
    relative.to_string_lossy().into_owned()
}

/// Returns `bind-data-1a2b3c4d` for `./data`. The hash separates paths that have the same letters and digits.
pub fn volume_name(source: &str) -> Name {
    let words = source.split(|item: char| !item.is_ascii_alphanumeric());
    let words = words.filter(|word| !word.is_empty());
    let mut slug = words.fold(String::new(), |slug, word| slug + "-" + word);
    slug.truncate(SLUG_LENGTH_MAX);
    let hash = digest_of(source.as_bytes()).hex();
    Name::new(format!("bind{slug}-{}", &hash[..8])).expect("it is short and has only letters, digits and hyphens")
}

/// Returns whether a volume's key has the form of [`volume_name`].
pub fn is_directory_volume(key: &str) -> bool {
    let is_hash = |word: &str| word.len() == 8 && word.bytes().all(|digit| digit.is_ascii_hexdigit());
    key.starts_with("bind-") && key.rsplit('-').next().is_some_and(is_hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_the_same_volume_in_every_checkout() {
        let name = |path: &str, project: &str| volume_name(&relative(Path::new(path), Path::new(project)));
        assert_eq!(name("/a/shop/db/data", "/a/shop"), name("/b/db/data", "/b"));
        assert_ne!(name("/a/db/data", "/a"), name("/a/db-data", "/a"));
        assert_ne!(name("/a/data", "/a/shop"), name("/a/shop/data", "/a/shop"));
        assert!(name("/a/db/data", "/a").as_str().starts_with("bind-db-data-"));
    }
}
