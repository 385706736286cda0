//! Resolves project-relative bind mounts, whose sources exist only on this machine, into mounts that work on a node.
//!
//! A file or read-only directory is shipped by content. A writable directory is stored in one place (see [`roots`]), which every
//! mount of it or of a directory below it uses.
//!
//! **Invariant:** resolving changes nothing in the project or the cluster, so `plan` shows what `apply` does.

mod pack;
pub mod roots;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use gantry_auth::{resource, verb};
use gantry_client::Client;
use gantry_compose::{Diagnostic, Severity};
use gantry_model::object::{ImageRecord, NodeStatus};
use gantry_model::resource::NAMESPACE_IMAGE_PREFIX;
use gantry_model::spec::{
    Application, Constraint, ContainerSpec, Delivery, Mount, MountKind, ProjectMount, ServiceSpec, VolumeSpec,
};
use gantry_model::{Name, NodeId};
use gantry_proto::api::ImportImageStart;
use gantry_proto::api::import_image_start::Format;

use self::pack::Content;
use self::roots::{Deployed, Storage};
use crate::args::Global;
use crate::failure::{Failure, Outcome, file_error};
use crate::output;
use crate::temporary::TempDir;
use crate::workflows::manifest::{Project, emit_diagnostics};
use crate::workflows::upload::upload;

pub use self::roots::relative;
const MISSING_HINT: &str = "create it, or correct the path; Gantry does not create an empty directory in its place";

const MISSING_DATA_HINT: &str = "mount or restore the directory; if you moved it, create a symbolic link to its new location; \
                                 to start without its data, create it empty";

const PACK_HINT: &str =
    "put the files into the image or a named volume, or use an absolute path that exists on the node";

/// The result of [`resolve`].
#[derive(Default)]
pub struct Binds {
    /// One line per source that describes how it is delivered.
    pub notes: BTreeSet<String>,
    /// Packed content by manifest digest.
    archives: BTreeMap<String, PathBuf>,
    /// Missing writable directories of this machine that no replica has used yet.
    directories: BTreeSet<PathBuf>,
    /// Holds the archives.
    _temporary: Option<TempDir>,
}

/// Rewrites the project-relative bind mounts of `application`.
///
/// # Errors
/// When no server responds, or a source is missing, unreadable or too large; those are printed with their positions.
pub async fn resolve(
    global: &Global,
    client: &Client,
    application: &mut Application,
    project: &Project,
) -> Result<Binds, Failure> {
    if project.paths.is_empty() {
        return Ok(Binds::default());
    }
    let deployed = deployed(client, &application.namespace).await?;
    let writable = project.writable_directories(application);
    let mut resolver = Resolver {
        roots: roots::assign(&writable, &project.directory, &application.namespace, &deployed),
        namespace: application.namespace.clone(),
        temporary: TempDir::new()?,
        shipped: BTreeMap::new(),
        errors: BTreeMap::new(),
        binds: Binds::default(),
        project,
        deployed,
        writable,
    };
    for service in application.services.values_mut() {
        resolver.service(service);
    }
    for storage in resolver.roots.values() {
        if let Storage::Volume(name, _) = storage {
            application.volumes.insert(name.clone(), VolumeSpec::default());
        }
    }
    if resolver.errors.is_empty() {
        resolver.binds._temporary = Some(resolver.temporary);
        return Ok(resolver.binds);
    }
    let errors: Vec<Diagnostic> = resolver.errors.into_values().collect();
    project.print(&errors);
    emit_diagnostics(global, &errors)?;
    Err(Failure::REPORTED)
}

async fn deployed(client: &Client, namespace: &Name) -> Result<Deployed, Failure> {
    let services = client.services(namespace.as_str()).await?;
    let records = client.project_directories(namespace.as_str()).await?;
    let recorded = records.iter().map(|record| record.mount.clone());
    let containers = services.iter().flat_map(|service| service.spec.containers());
    let current = containers.flat_map(|container| container.project_mounts.iter().cloned());
    let mounts = recorded.chain(current).collect();
    let nodes = client.nodes().await?;
    let has_host_access = client.is_allowed(verb::USE, resource::HOST_ACCESS).await?;
    Ok(Deployed {
        local: roots::local_node(&nodes).filter(|_| has_host_access),
        mounts,
        records,
        nodes,
    })
}

/// Returns the images that a ready node has and a service of the namespace uses. Any other image may be deleted before the
/// application references it, unless it is uploaded again.
async fn retained_images(client: &Client, namespace: &Name) -> Result<BTreeSet<String>, Failure> {
    let mut services = client.services(namespace.as_str()).await?;
    services.retain(|service| !service.deleting);
    let containers = services.iter().flat_map(|service| service.spec.containers());
    let used: BTreeSet<&String> = containers.flat_map(ContainerSpec::image_digests).collect();
    let mut ready = client.nodes().await?;
    ready.retain(|node| node.status == NodeStatus::Ready);
    let (images, _) = client.images().await?;
    let is_on_ready_node = |image: &&ImageRecord| ready.iter().any(|node| image.nodes.contains(&node.id));
    let available = images.iter().filter(is_on_ready_node);
    let retained = available.filter(|image| image.removing_since.is_none() && used.contains(&image.digest));
    Ok(retained.map(|image| image.digest.clone()).collect())
}

impl Binds {
    /// Prints the notes, uploads the content that the cluster does not retain, and creates missing writable directories.
    ///
    /// # Errors
    /// When an upload fails or a directory cannot be created.
    pub async fn upload(self, client: &Client, namespace: &Name) -> Outcome {
        self.notes.iter().for_each(|note| output::note(note));
        for directory in &self.directories {
            std::fs::create_dir_all(directory).map_err(|error| file_error("be created", directory, &error))?;
        }
        if self.archives.is_empty() {
            return Ok(());
        }
        let retained = retained_images(client, namespace).await?;
        for (_, archive) in self.archives.iter().filter(|(digest, _)| !retained.contains(*digest)) {
            let start = ImportImageStart {
                format: Format::Archive.into(),
                // It sets no tag, but specifies whose nodes may store the files.
                reference: format!("{NAMESPACE_IMAGE_PREFIX}{namespace}/files"),
                untagged: true,
                ..ImportImageStart::default()
            };
            upload(client, start, archive, None).await?;
        }
        Ok(())
    }
}

impl Project {
    /// Prints a warning for each source whose absence would fail `apply`.
    pub fn warn_about_missing(&self, application: &Application) {
        let writable = self.writable_directories(application);
        let is_missing = |path: &&Path| !path.exists() && !writable.iter().any(|item| item == path);
        let missing: BTreeSet<&Path> = self
            .mounts(application)
            .map(|(_, path, _)| path)
            .filter(is_missing)
            .collect();
        let warning = |path: &Path| self.missing(Severity::Warning, path);
        self.print(&missing.into_iter().filter_map(warning).collect::<Vec<_>>());
    }

    /// Returns the node-level names that the writable directories have if they are stored in volumes.
    pub fn seeded_volumes(&self, application: &Application) -> Vec<String> {
        let name = |path: &PathBuf| {
            let volume = roots::volume_name(&relative(path, &self.directory));
            format!("{}_{volume}", application.namespace)
        };
        self.writable_directories(application).iter().map(name).collect()
    }

    /// Returns the source of a project-relative bind mount, and whether it may be created.
    fn source_of<'m>(&self, mount: &'m Mount) -> Option<(&'m Path, bool)> {
        let MountKind::Bind {
            source,
            create_host_path,
            ..
        } = &mount.kind
        else {
            return None;
        };
        let is_relative = self.paths.contains_key(source);
        is_relative.then(|| (Path::new(source), *create_host_path))
    }

    fn mounts<'a>(&'a self, application: &'a Application) -> impl Iterator<Item = (&'a Mount, &'a Path, bool)> {
        let containers = application.services.values().flat_map(ServiceSpec::containers);
        let mounts = containers.flat_map(|container| &container.mounts);
        mounts.filter_map(|mount| self.source_of(mount).map(|(path, creates)| (mount, path, creates)))
    }

    fn writable_directories(&self, application: &Application) -> BTreeSet<PathBuf> {
        let is_directory = |path: &Path, creates: bool| path.is_dir() || (creates && !path.exists());
        let mounts = self.mounts(application);
        let writable = mounts.filter(|(mount, path, creates)| !mount.read_only && is_directory(path, *creates));
        writable.map(|(_, path, _)| path.to_path_buf()).collect()
    }

    fn missing(&self, severity: Severity, path: &Path) -> Option<Diagnostic> {
        let message = format!("bind source {} does not exist", path.display());
        let location = self.paths.get(path.to_str()?)?;
        Some(location.diagnostic(severity, message, MISSING_HINT))
    }

    fn print(&self, diagnostics: &[Diagnostic]) {
        output::diagnostics(diagnostics, &self.sources);
    }
}

struct Resolver<'a> {
    project: &'a Project,
    namespace: Name,
    deployed: Deployed,
    writable: BTreeSet<PathBuf>,
    roots: BTreeMap<PathBuf, Storage>,
    temporary: TempDir,
    /// The digest of each source that has been packed; none if that failed.
    shipped: BTreeMap<PathBuf, Option<String>>,
    errors: BTreeMap<PathBuf, Diagnostic>,
    binds: Binds,
}

impl Resolver<'_> {
    fn service(&mut self, service: &mut ServiceSpec) {
        let mut nodes = BTreeSet::new();
        for container in service.containers_mut() {
            self.container(container);
            nodes.extend(
                container
                    .project_mounts
                    .iter()
                    .filter_map(|mount| match mount.delivery {
                        Delivery::Bind { node, .. } => Some(node),
                        Delivery::Copy { .. } | Delivery::Seed { .. } => None,
                    }),
            );
        }
        for node in nodes {
            let pin = format!("node.id=={node}").parse::<Constraint>();
            service.placement.constraints.push(pin.expect("an id is a valid value"));
        }
    }

    fn container(&mut self, container: &mut ContainerSpec) {
        for mut mount in std::mem::take(&mut container.mounts) {
            let Some(path) = self.project.source_of(&mount).map(|(path, _)| path.to_path_buf()) else {
                container.mounts.push(mount);
                continue;
            };
            let is_directory = path.is_dir() || self.writable.contains(&path);
            let innermost = self.roots.keys().rfind(|root| path.starts_with(root));
            let resolved = match innermost.filter(|_| is_directory).cloned() {
                Some(root) => {
                    let resolved = self.store(&mut mount, &path, &root);
                    container.mounts.push(mount);
                    resolved
                }
                None => self.ship(mount, &path),
            };
            if let Some(resolved) = resolved.filter(|item| !container.project_mounts.contains(item)) {
                container.project_mounts.push(resolved);
            }
        }
    }

    fn ship(&mut self, mount: Mount, path: &Path) -> Option<ProjectMount> {
        if matches!(path.try_exists(), Ok(false)) {
            let error = self.project.missing(Severity::Error, path)?;
            self.errors.insert(path.to_path_buf(), error);
            return None;
        }
        let image = self.pack(path, path)?;
        let source = relative(path, &self.project.directory);
        self.binds.notes.insert(if mount.read_only {
            format!("{source} is shipped with the application")
        } else {
            format!("{source} is shipped with the application; changes by a container stay on its node, and those by a job are discarded")
        });
        let delivery = Delivery::Copy {
            image,
            target: mount.target,
            read_only: mount.read_only,
        };
        Some(ProjectMount { source, delivery })
    }

    /// Points a mount of `path` at the storage of the writable directory `root`.
    fn store(&mut self, mount: &mut Mount, path: &Path, root: &Path) -> Option<ProjectMount> {
        let source = relative(root, &self.project.directory);
        let below = path.strip_prefix(root).ok()?;
        let delivery = match self.roots.get(root)? {
            Storage::Node(node, stored) => {
                let node = *node;
                let stored = stored.clone();
                let directory: PathBuf = stored.iter().chain(below).collect();
                if let Some(missing) = self.deployed.missing_data(node, &directory) {
                    let message = format!(
                        "{source} is stored in {} on this node, which does not exist",
                        missing.display()
                    );
                    let location = self.project.paths.get(path.to_str()?)?;
                    let error = location.diagnostic(Severity::Error, message, MISSING_DATA_HINT);
                    self.errors.insert(missing, error);
                    return None;
                }
                self.bind(mount, &source, node, directory);
                let path = stored.to_string_lossy().into_owned();
                Delivery::Bind { node, path }
            }
            Storage::Volume(volume, seeded) => {
                let volume = volume.clone();
                let seeded = seeded.clone();
                let node_name = format!("{}_{volume}", self.namespace);
                self.binds.notes.insert(match seeded {
                    Some(_) => format!("{source} is the volume {node_name}, already seeded: local changes are not copied"),
                    None if root.exists() => format!(
                        "{source} becomes the volume {node_name}, seeded from the directory once, when a node creates it \
                         (mount it with :ro to ship every change)"
                    ),
                    None => format!("{source} does not exist and becomes the volume {node_name}, initially empty"),
                });
                mount.kind = MountKind::Volume {
                    name: Some(volume.clone()),
                    node_name: Some(node_name),
                    no_copy: true,
                    subpath: (path != root).then(|| below.to_string_lossy().into_owned()),
                    device: None,
                };
                let image = seeded.or_else(|| self.pack(root, path))?;
                Delivery::Seed { image, volume }
            }
        };
        Some(ProjectMount { source, delivery })
    }

    fn bind(&mut self, mount: &mut Mount, shown: &str, node: NodeId, directory: PathBuf) {
        if let MountKind::Bind {
            source,
            create_host_path,
            ..
        } = &mut mount.kind
        {
            // If the directory disappears, the replica must fail rather than start without its data.
            *source = directory.to_string_lossy().into_owned();
            *create_host_path = false;
        }
        let known = self.deployed.nodes.iter().find(|item| item.id == node);
        let name = known.map_or_else(|| format!("{node} (removed)"), |node| node.name.clone());
        let is_missing = self.deployed.local == Some(node) && !directory.exists();
        self.binds.notes.insert(format!(
            "{shown} is a bind mount of {}{} on node {name}, which pins its services there",
            directory.display(),
            if is_missing { " (created empty)" } else { "" },
        ));
        if is_missing {
            self.binds.directories.insert(directory);
        }
    }

    /// Packs `root` once and returns the digest of its image. An error is reported at the mount of `mounted`.
    fn pack(&mut self, root: &Path, mounted: &Path) -> Option<String> {
        if let Some(known) = self.shipped.get(root) {
            return known.clone();
        }
        let archive = self.temporary.path().join(self.shipped.len().to_string());
        let inner_roots = self.roots.keys().filter(|other| *other != root);
        let content = Content {
            namespace: self.namespace.as_str(),
            root,
            emptied: inner_roots.map(PathBuf::as_path).collect(),
            required: self.writable.iter().map(PathBuf::as_path).collect(),
            keeps_times: self.roots.contains_key(root),
        };
        let digest = match pack::pack(&content, &archive) {
            Ok(digest) => Some(digest.to_string()),
            Err(error) => {
                let message = format!("failed to copy {} to the cluster: {error}", root.display());
                let location = self.project.paths.get(mounted.to_str()?)?;
                let error = location.diagnostic(Severity::Error, message, PACK_HINT);
                self.errors.insert(root.to_path_buf(), error);
                None
            }
        };
        self.binds
            .archives
            .extend(digest.clone().map(|digest| (digest, archive)));
        self.shipped.insert(root.to_path_buf(), digest.clone());
        digest
    }
}
