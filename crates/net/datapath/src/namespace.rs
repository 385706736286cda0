//! Replica network namespaces, kept alive by a bind mount in the run directory.
//!
//! A dedicated thread enters a namespace, opens a netlink socket there and exits. The socket stays in the namespace,
//! while the process's other threads never leave theirs.
//!
//! **Invariant:** a file in the directory that is not a mounted namespace is stale and may be mounted over or removed.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use gantry_sys::mount::FsContext;
use gantry_sys::path::proc_path;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{FsType, statfs};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::NetworkError;
use crate::links::Links;
use crate::sysctl;

/// File system type of namespace files (`NSFS_MAGIC`, linux/magic.h).
const NSFS_MAGIC: FsType = FsType(0x6e73_6673);
/// The namespace file of the calling thread.
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";

/// An open namespace.
pub(crate) struct Namespace {
    /// A netlink socket inside the namespace.
    pub(crate) links: Links,
    /// The namespace file descriptor.
    pub(crate) file: File,
    /// Whether the namespace was just created.
    pub(crate) is_fresh: bool,
}

/// Opens the namespace mounted at `path`, or creates it.
pub(crate) async fn open_or_create(path: &Path) -> Result<Namespace, NetworkError> {
    let path_owned = path.to_path_buf();
    let runtime = Handle::current();
    on_thread(path, move || enter(&path_owned, &runtime)).await
}

/// Creates a namespace without a mount, which lasts until its file and its sockets are closed.
pub(crate) async fn create_unmounted() -> Result<Namespace, NetworkError> {
    let path = Path::new(OWN_NAMESPACE);
    let runtime = Handle::current();
    let work = move || {
        unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| failed("create", path)(errno.into()))?;
        open_entered(path, &runtime, true)
    };
    on_thread(path, work).await
}

/// Runs `work` on a thread that starts in the caller's namespace and may enter another one.
pub(crate) async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, NetworkError> {
    let path = Path::new(OWN_NAMESPACE);
    on_thread(path, move || work().map_err(failed("open sockets in", path))).await
}

/// Runs a query inside the namespace mounted at `path`.
pub(crate) async fn inside<T: Send + 'static>(
    path: &Path,
    query: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, NetworkError> {
    let path_owned = path.to_path_buf();
    let work = move || {
        let file = File::open(&path_owned).map_err(failed("open", &path_owned))?;
        setns(&file, CloneFlags::CLONE_NEWNET).map_err(|errno| failed("enter", &path_owned)(errno.into()))?;
        query().map_err(failed("run a query in", &path_owned))
    };
    on_thread(path, work).await
}

/// Runs `work` in a new, empty namespace, which the kernel destroys afterwards.
pub(crate) async fn in_temporary<T: Send + 'static>(
    work: impl Future<Output = Result<T, NetworkError>> + Send + 'static,
) -> Result<T, NetworkError> {
    let path = Path::new(OWN_NAMESPACE);
    let run = move || {
        unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| failed("create", path)(errno.into()))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(failed("start a runtime for", path))?.block_on(work)
    };
    on_thread(path, run).await
}

/// Runs `work` on a dedicated thread, which may switch namespaces because it is never reused.
async fn on_thread<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, NetworkError> + Send + 'static,
) -> Result<T, NetworkError> {
    let (sender, receiver) = oneshot::channel();
    let run = move || {
        let _ = sender.send(work());
    };
    let thread = std::thread::Builder::new().name("netns".to_string()).spawn(run);
    thread.map_err(|source| failed("start a thread for", path)(source))?;
    let done = receiver.await;
    done.map_err(|_| failed("enter", path)(io::Error::other("the thread exited early")))?
}

/// Must run on a dedicated thread, which cannot be reused afterwards.
fn enter(path: &Path, runtime: &Handle) -> Result<Namespace, NetworkError> {
    let is_fresh = !exists(path);
    if is_fresh {
        create(path)?;
    } else {
        let file = File::open(path).map_err(failed("open", path))?;
        setns(&file, CloneFlags::CLONE_NEWNET).map_err(|errno| failed("enter", path)(errno.into()))?;
    }
    open_entered(path, runtime, is_fresh)
}

/// Opens and configures the namespace at `path`, which the calling thread is in.
fn open_entered(path: &Path, runtime: &Handle, is_fresh: bool) -> Result<Namespace, NetworkError> {
    let file = File::open(path).map_err(failed("open", path))?;
    // In /proc, the directories of all network namespaces share a hash chain, so each lookup there would take 0.3 ms longer for every
    // 1,000 replicas. A mount of its own takes its entries with it.
    let private = FsContext::open("proc").and_then(|context| context.mount(0)).ok();
    let dir = private
        .as_ref()
        .map_or_else(|| PathBuf::from("/proc"), proc_path)
        .join("sys/net");
    // An ICMP redirect would make the replica bypass the gateway, which performs NAT.
    for interface in ["all", "default"] {
        sysctl::set_at(&dir.join(format!("ipv4/conf/{interface}/accept_redirects")), "0")?;
        for name in ["accept_redirects", "accept_ra"] {
            let path = dir.join(format!("ipv6/conf/{interface}/{name}"));
            if path.exists() {
                sysctl::set_at(&path, "0")?;
            }
        }
    }
    // Unmounting waits for an RCU grace period. A blocking thread that this thread created would stay in the namespace.
    runtime.spawn(async move { drop(tokio::task::spawn_blocking(move || drop(private))) });
    let _runtime = runtime.enter();
    let links = Links::open(runtime)?;
    Ok(Namespace { links, file, is_fresh })
}

fn create(path: &Path) -> Result<(), NetworkError> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).map_err(failed("create the directory for", path))?;
    }
    File::create(path).map_err(failed("create the mount point for", path))?;
    unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| failed("create", path)(errno.into()))?;
    let none: Option<&str> = None;
    let mounted = mount(Some(OWN_NAMESPACE), path, none, MsFlags::MS_BIND, none);
    mounted.map_err(|errno| failed("mount", path)(errno.into()))
}

/// Bind-mounts the namespace at `from` to `path`, replacing any other namespace there.
pub(crate) fn share(from: &Path, path: &Path) -> Result<(), NetworkError> {
    let identity = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    if exists(path) && identity(path) == identity(from) {
        return Ok(());
    }
    release(path)?;
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).map_err(failed("create the directory for", path))?;
    }
    File::create(path).map_err(failed("create the mount point for", path))?;
    let none: Option<&str> = None;
    let mounted = mount(Some(from), path, none, MsFlags::MS_BIND, none);
    mounted.map_err(|errno| failed("mount", path)(errno.into()))
}

/// Returns whether a namespace is mounted at `path`.
pub(crate) fn exists(path: &Path) -> bool {
    statfs(path).is_ok_and(|status| status.filesystem_type() == NSFS_MAGIC)
}

/// Unmounts the namespace, if any. The kernel destroys it once its last process has exited.
pub(crate) fn release(path: &Path) -> Result<(), NetworkError> {
    while exists(path) {
        umount2(path, MntFlags::MNT_DETACH).map_err(|errno| failed("unmount", path)(errno.into()))?;
    }
    match fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(failed("remove the mount point of", path)(source))
        }
        _ => Ok(()),
    }
}

fn failed(action: &'static str, path: &Path) -> impl Fn(io::Error) -> NetworkError + use<> {
    let path: PathBuf = path.to_path_buf();
    move |source| NetworkError::Namespace {
        action,
        path: path.clone(),
        source,
    }
}
