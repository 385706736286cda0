//! Test fixtures: a builder, a client with an on-disk context, and a busybox base image.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use gantry_build::{
    BaseImageRequest, BaseImages, Builder, BuilderConfig, CacheRequest, Cancel, Client, Contents, Listing, Listings,
    NetworkAttachment, Networks,
};
use gantry_cgroup::{Group, Layout};
use gantry_dialer::{AddressPolicy, Dialer};
use gantry_env::System;
use gantry_helper::{Helpers, WorkLimits};
use gantry_image_store::{ConfigDocument, Store};
use gantry_model::build::{BuildEvent, BuildRequest, BuildResult, ContextEntry, ContextEntryKind};
use gantry_model::{ApiError, ByteSize, Digest};
use sha2::{Digest as _, Sha256};

const BUSYBOX: &str = "/bin/busybox";

/// Whether this machine can run builds with `RUN`. Prints the reason if not.
pub fn can_run() -> bool {
    if !nix::unistd::geteuid().is_root() {
        eprintln!("SKIP: building needs root");
        return false;
    }
    if !Path::new(BUSYBOX).exists() {
        eprintln!("SKIP: {BUSYBOX} is missing: apt-get install busybox-static");
        return false;
    }
    true
}

/// Serves base images from the local store.
struct LocalImages(Arc<Store>);

impl BaseImages for LocalImages {
    /// Acts as a registry that holds the store's tagged images; their layers are available but not unpacked.
    fn cache(&self, wanted: &CacheRequest<'_>) -> Result<Vec<Digest>, ApiError> {
        let name = wanted.reference.familiar();
        let target = self.0.target(wanted.reference);
        let missing = || ApiError::not_found(format!("image {name}"), "not found");
        Ok(self.0.images_below(target.ok_or_else(missing)?))
    }

    fn ensure(&self, wanted: &BaseImageRequest<'_>, _progress: &dyn Fn(&str, u64, u64)) -> Result<Digest, ApiError> {
        let name = wanted.reference.familiar();
        let found = self.0.resolve(wanted.reference);
        found.ok_or_else(|| ApiError::not_found(format!("image {name}"), "not found"))
    }
}

/// A build client with context directories and secrets. Records what it receives.
pub struct TestClient {
    contexts: BTreeMap<String, PathBuf>,
    contents: Arc<Contents>,
    pub secrets: BTreeMap<String, Vec<u8>>,
    pub ssh: Option<String>,
    pub recording: Mutex<Recording>,
    /// Called for every event.
    pub on_event: Box<dyn Fn(&BuildEvent) + Send + Sync>,
}

#[derive(Default)]
pub struct Recording {
    pub events: Vec<BuildEvent>,
    pub sent: Vec<Digest>,
    pub output: Vec<u8>,
    /// Exported cache archives, by directory.
    pub caches: BTreeMap<String, Vec<u8>>,
}

impl Recording {
    /// Returns the titles of completed Dockerfile steps, and whether each was cached.
    pub fn steps(&self) -> Vec<(String, bool)> {
        let title = |wanted: u32| {
            self.events.iter().find_map(|event| match event {
                BuildEvent::Step { id, title, .. } if *id == wanted => Some(title.clone()),
                _ => None,
            })
        };
        let done = self.events.iter().filter_map(|event| match event {
            BuildEvent::Done { id, cached, .. } => Some((title(*id)?, *cached)),
            _ => None,
        });
        done.filter(|(title, _)| !title.contains("internal") && !title.contains("export") && !title.contains("FROM"))
            .collect()
    }

    /// Returns the titles of executed (uncached) steps, without their numbers.
    pub fn executed(&self) -> Vec<String> {
        let work = self.steps().into_iter().filter(|(_, cached)| !cached);
        work.map(|(title, _)| {
            title
                .split_once("] ")
                .map_or(title.clone(), |(_, rest)| rest.to_string())
        })
        .collect()
    }

    pub fn log(&self) -> String {
        let logs = self.events.iter().filter_map(|event| match event {
            BuildEvent::Log { data, .. } => Some(String::from_utf8_lossy(&data.0).into_owned()),
            _ => None,
        });
        logs.collect()
    }
}

impl TestClient {
    fn walk(&self, root: &Path, dir: &Path, entries: &mut Vec<ContextEntry>) {
        let mut names: Vec<_> = fs::read_dir(root.join(dir))
            .expect("context")
            .map(|entry| entry.expect("entry").file_name())
            .collect();
        names.sort();
        for name in names {
            let path = dir.join(name);
            let metadata = fs::symlink_metadata(root.join(&path)).expect("context");
            let kind = if metadata.is_dir() {
                ContextEntryKind::Dir
            } else if metadata.is_symlink() {
                let target = fs::read_link(root.join(&path)).expect("link");
                ContextEntryKind::Link {
                    target: target.to_string_lossy().into_owned(),
                }
            } else {
                ContextEntryKind::File {
                    digest: digest(&fs::read(root.join(&path)).expect("file")).to_string(),
                    size: metadata.len(),
                }
            };
            entries.push(ContextEntry {
                path: path.to_string_lossy().into_owned(),
                mode: metadata.mode() & 0o7777,
                uid: 0,
                gid: 0,
                mtime_ns: metadata.mtime() * 1_000_000_000 + metadata.mtime_nsec(),
                inode: (metadata.is_file() && metadata.nlink() > 1).then(|| metadata.ino()),
                kind,
            });
            if metadata.is_dir() {
                self.walk(root, &path, entries);
            }
        }
    }

    fn find(&self, dir: &Path, wanted: Digest) -> Option<Vec<u8>> {
        for entry in fs::read_dir(dir).ok()? {
            let path = entry.ok()?.path();
            let metadata = fs::symlink_metadata(&path).ok()?;
            let found = if metadata.is_dir() {
                self.find(&path, wanted)
            } else if metadata.is_file() {
                Some(fs::read(&path).ok()?).filter(|bytes| digest(bytes) == wanted)
            } else {
                None
            };
            if found.is_some() {
                return found;
            }
        }
        None
    }
}

fn digest(bytes: &[u8]) -> Digest {
    Digest::from_bytes(Sha256::digest(bytes).into())
}

impl Client for TestClient {
    fn event(&self, event: BuildEvent) {
        (self.on_event)(&event);
        self.recording.lock().expect("lock").events.push(event);
    }

    fn entries(&self, context: &str, _paths: &[String]) -> Result<Listing, ApiError> {
        let missing = || ApiError::not_found(format!("context {context}"), "was not provided");
        let root = self.contexts.get(context).ok_or_else(missing)?;
        let mut entries = Vec::new();
        self.walk(root, Path::new(""), &mut entries);
        let listings = Listings::create(&self.contents, &System).expect("a file");
        listings.append(context, entries).expect("writes");
        Ok(listings.of(context))
    }

    fn fetch(&self, digests: &[Digest]) -> Result<(), ApiError> {
        for wanted in digests {
            let bytes = self
                .contexts
                .values()
                .find_map(|root| self.find(root, *wanted))
                .expect("announced file exists");
            let mut incoming = self.contents.receive(*wanted, &System).expect("receives");
            incoming.write(&bytes).expect("writes");
            incoming.finish().expect("digest matches");
            self.recording.lock().expect("lock").sent.push(*wanted);
        }
        Ok(())
    }

    fn secret(&self, id: &str) -> Result<Option<Vec<u8>>, ApiError> {
        Ok(self.secrets.get(id).cloned())
    }

    fn has_ssh(&self, id: &str) -> bool {
        self.ssh.as_deref() == Some(id)
    }

    /// A fake agent that echoes its input in upper case.
    fn ssh(&self, _id: &str, mut connection: UnixStream) {
        std::thread::spawn(move || {
            let mut text = [0; 64];
            let length = connection.read(&mut text).expect("reads");
            connection
                .write_all(&text[..length].to_ascii_uppercase())
                .expect("writes");
        });
    }

    fn output(&self, bytes: Vec<u8>) -> Result<(), ApiError> {
        self.recording.lock().expect("lock").output.extend(bytes);
        Ok(())
    }

    fn cache(&self, dir: &str, bytes: Vec<u8>) -> Result<(), ApiError> {
        let mut recording = self.recording.lock().expect("lock");
        recording.caches.entry(dir.to_string()).or_default().extend(bytes);
        Ok(())
    }
}

/// An isolated builder with its own directory, store, cgroups and context.
pub struct Lab {
    pub dir: tempfile::TempDir,
    pub store: Arc<Store>,
    pub builder: Builder,
    pub request: BuildRequest,
    pub secrets: BTreeMap<String, Vec<u8>>,
    pub ssh: Option<String>,
    /// Additional context directories, by name.
    pub extra_contexts: BTreeMap<String, PathBuf>,
    layout: Layout,
    parent: String,
}

impl Lab {
    pub fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        Self::in_dir(
            tempfile::tempdir().expect("temporary directory"),
            format!("gantry-build-test-{}-{number}", std::process::id()),
        )
    }

    pub fn in_dir(dir: tempfile::TempDir, parent: String) -> Self {
        let layout = Layout::detect().expect("cgroup layout");
        let limits = WorkLimits {
            memory: ByteSize::mib(1024),
            cpu: None,
        };
        let helpers = Helpers::open(layout.clone(), parent.clone(), limits);
        let store = Arc::new(
            Store::open(dir.path().join("store"))
                .expect("store")
                .with_helpers(helpers),
        );
        let shim = gantry_runtime::install_shim(&std::env::temp_dir().join("gantry-runtime-test-shim")).expect("shim");
        let builder = Builder::open(BuilderConfig {
            dir: dir.path().join("build"),
            run_dir: dir.path().join("run"),
            store: Arc::clone(&store),
            images: Arc::new(LocalImages(Arc::clone(&store))),
            networks: Arc::new(HostNetwork),
            user_ranges: Arc::new(OneRange),
            dialer: Dialer::restricted(|| Some(AddressPolicy::default())),
            env: Arc::new(System),
            layout: layout.clone(),
            cgroup_parent: parent.clone(),
            shim,
            // Fixed, so that concurrency tests also work with one CPU.
            parallelism: Some(2),
            pids_limit: gantry_model::limits::PIDS_DEFAULT,
        });
        let lab = Self {
            builder: builder.expect("builder"),
            store,
            request: BuildRequest::default(),
            secrets: BTreeMap::new(),
            ssh: None,
            extra_contexts: BTreeMap::new(),
            layout,
            parent,
            dir,
        };
        fs::create_dir_all(lab.context()).expect("context");
        lab
    }

    /// Closes the builder and the store, and opens their directories again, as a restarted agent does.
    pub fn restart(mut self) -> Self {
        let dir = std::mem::replace(&mut self.dir, tempfile::tempdir().expect("temporary directory"));
        let parent = self.parent.clone();
        drop(self);
        Self::in_dir(dir, parent)
    }

    /// Creates a lab that has the image `busybox`.
    pub fn with_busybox() -> Self {
        let lab = Self::new();
        let root = lab.dir.path().join("busybox");
        for dir in ["bin", "etc", "tmp", "root", "usr"] {
            fs::create_dir_all(root.join(dir)).expect("directory");
        }
        fs::copy(BUSYBOX, root.join("bin/busybox")).expect("busybox");
        for name in [
            "sh", "cat", "ls", "echo", "touch", "mkdir", "rm", "stat", "sleep", "id", "env", "nc", "wc", "ln", "mv",
            "chmod", "dd", "true", "false", "find", "date",
        ] {
            symlink("busybox", root.join("bin").join(name)).expect("applet");
        }
        fs::write(
            root.join("etc/passwd"),
            "root:x:0:0:root:/root:/bin/sh\napp:x:1000:1001:app:/home/app:/bin/sh\n",
        )
        .expect("passwd");
        fs::write(root.join("etc/group"), "root:x:0:\napp:x:1001:\nlogs:x:50:app\n").expect("group");
        let test_client = lab.client_with("", &root);
        let request = BuildRequest {
            dockerfile: "FROM scratch\nCOPY . /\nCMD [\"/bin/sh\"]\n".to_string(),
            tags: vec!["busybox".to_string()],
            ..BuildRequest::default()
        };
        let cancel = Cancel::new().expect("event");
        lab.builder
            .build(&request, Arc::new(test_client), &cancel)
            .expect("the base image builds");
        lab
    }

    pub fn context(&self) -> PathBuf {
        self.dir.path().join("context")
    }

    /// Writes a file of the context.
    pub fn write(&self, path: &str, content: &str) -> PathBuf {
        let path = self.context().join(path);
        fs::create_dir_all(path.parent().expect("parent")).expect("directory");
        fs::write(&path, content).expect("file");
        path
    }

    fn client_with(&self, context: &str, root: &Path) -> TestClient {
        TestClient {
            contexts: BTreeMap::from([(context.to_string(), root.to_path_buf())]),
            contents: self.builder.contents(&self.request),
            secrets: self.secrets.clone(),
            ssh: self.ssh.clone(),
            recording: Mutex::default(),
            on_event: Box::new(|_| {}),
        }
    }

    pub fn client(&self) -> TestClient {
        let mut test_client = self.client_with("", &self.context());
        test_client.contexts.extend(self.extra_contexts.clone());
        test_client
    }

    /// Builds the Dockerfile as `test`.
    pub fn try_build(&self, dockerfile: &str) -> (Result<BuildResult, ApiError>, Recording) {
        self.build_as(dockerfile, self.client(), &Cancel::new().expect("event"))
    }

    pub fn build_as(
        &self,
        dockerfile: &str,
        test_client: TestClient,
        cancel: &Cancel,
    ) -> (Result<BuildResult, ApiError>, Recording) {
        let mut request = self.request.clone();
        request.dockerfile = dockerfile.to_string();
        if request.tags.is_empty() {
            request.tags = vec!["test".to_string()];
        }
        let test_client = Arc::new(test_client);
        let client: Arc<dyn Client> = Arc::clone(&test_client) as Arc<dyn Client>;
        let built = self.builder.build(&request, client, cancel);
        let recording = std::mem::take(&mut *test_client.recording.lock().expect("lock"));
        (built, recording)
    }

    /// Builds the Dockerfile, expects success and opens the result.
    pub fn build(&self, dockerfile: &str) -> BuiltImage {
        let (built, recording) = self.try_build(dockerfile);
        let result = built.unwrap_or_else(|error| panic!("build failed: {error}\n{}", recording.log()));
        let digest: Digest = result.digest.parse().expect("digest");
        let dirs = self.store.unpack(digest).expect("unpacks");
        let info = self.store.info(digest).expect("image exists");
        let mut bytes = Vec::new();
        self.store
            .open_blob(info.config_digest)
            .expect("blob")
            .read_to_end(&mut bytes)
            .expect("reads");
        BuiltImage {
            result,
            recording,
            dirs,
            document: gantry_image_store::parse_config("test", &bytes).expect("document"),
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for name in ["shims", ""] {
            // The last shim may exit shortly after its container.
            let group = Group::at(&self.layout, &self.parent, name);
            let gone = (0..200).any(|_| {
                let removed = group.remove().is_ok();
                if !removed {
                    std::thread::sleep(std::time::Duration::from_millis(5));
                }
                removed
            });
            if !gone {
                eprintln!("cleanup: failed to remove cgroup {}/{name}", self.parent);
            }
        }
    }
}

/// A successful build.
pub struct BuiltImage {
    pub result: BuildResult,
    pub recording: Recording,
    /// Layers, topmost first.
    pub dirs: Vec<PathBuf>,
    pub document: ConfigDocument,
}

impl BuiltImage {
    /// Returns the location of a path in the topmost layer that contains it.
    pub fn path(&self, path: &str) -> Option<PathBuf> {
        self.dirs
            .iter()
            .map(|dir| dir.join(path))
            .find(|path| path.symlink_metadata().is_ok())
    }

    pub fn read(&self, path: &str) -> String {
        let found = self
            .path(path)
            .unwrap_or_else(|| panic!("{path} not found in the image"));
        fs::read_to_string(found).expect("text")
    }

    pub fn stat(&self, path: &str) -> fs::Metadata {
        let found = self
            .path(path)
            .unwrap_or_else(|| panic!("{path} not found in the image"));
        found.symlink_metadata().expect("metadata")
    }

    /// `mode uid gid`.
    pub fn owner(&self, path: &str) -> String {
        let stat = self.stat(path);
        format!("{:o} {} {}", stat.mode() & 0o7777, stat.uid(), stat.gid())
    }

    /// Lists all paths in the topmost layer.
    pub fn top_layer(&self) -> Vec<String> {
        let mut found = Vec::new();
        list(&self.dirs[0], Path::new(""), &mut found);
        found
    }
}

fn list(root: &Path, dir: &Path, found: &mut Vec<String>) {
    let mut names: Vec<_> = fs::read_dir(root.join(dir))
        .expect("directory")
        .map(|entry| entry.expect("entry").file_name())
        .collect();
    names.sort();
    for name in names {
        let path = dir.join(name);
        found.push(path.to_string_lossy().into_owned());
        if root.join(&path).symlink_metadata().expect("metadata").is_dir() {
            list(root, &path, found);
        }
    }
}

/// Gives all user namespaces the same IDs.
struct OneRange;

impl gantry_build::UserRanges for OneRange {
    fn range(&self, _: Option<&gantry_model::Name>) -> std::io::Result<gantry_runtime::UserIds> {
        Ok(gantry_runtime::UserIds {
            first: 1 << 30,
            count: 65_536,
        })
    }
}

/// Runs `RUN` in the host network.
#[derive(Debug, Clone, Copy)]
struct HostNetwork;

impl Networks for HostNetwork {
    fn attach(
        &self,
        _network: Option<&str>,
        _: &gantry_model::build::BuildLimits,
    ) -> Result<Box<dyn NetworkAttachment>, ApiError> {
        Ok(Box::new(Self))
    }
}

impl NetworkAttachment for HostNetwork {
    fn network(&self) -> gantry_runtime::Network {
        gantry_runtime::Network::Host
    }

    fn addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }

    fn resolv_conf(&self) -> Vec<u8> {
        Networks::resolv_conf(self)
    }
}
