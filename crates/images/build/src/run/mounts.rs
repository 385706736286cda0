//! Prepares the mounts of `RUN --mount`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gantry_dockerfile::{Mount, Run, Source};
use gantry_image_store::Workspace;
use gantry_model::spec::Propagation;
use gantry_runtime::{ResolvedMount, ResolvedMountKind};

use crate::cache_mounts::CacheMountGuard;
use crate::error::{BuildError, Result};
use crate::overlay::{Layers, Mounted};
use crate::work::BuildJob;

const SECRET_MODE: u32 = 0o400;
const SOCKET_MODE: u32 = 0o600;
const SCRIPT_MODE: u32 = 0o755;
const CACHE_MODE: u32 = 0o755;
/// Maximum bytes in the secret mounts of one command. Each is a copy in the node's memory.
const SECRET_BYTES_MAX: usize = 8 << 20;

/// The mounts of one command. Their resources are released on drop.
pub(super) struct PreparedMounts<'a> {
    pub(super) mounts: Vec<ResolvedMount>,
    /// `NAME=value` of secrets and sockets.
    pub(super) variables: Vec<String>,
    held: Vec<CacheMountGuard<'a>>,
    mounted: Vec<Mounted>,
    secrets: Option<SecretDir>,
    secret_bytes: usize,
    listeners: Vec<Listener>,
    points: Vec<PathBuf>,
}

/// Files in memory, removed when dropped.
struct SecretDir(PathBuf);

impl Drop for SecretDir {
    fn drop(&mut self) {
        // It is in memory, and cleared at the next start.
        let _ = gantry_sys::tree::remove_all(&self.0);
    }
}

/// The listening socket of a forwarded SSH agent.
struct Listener {
    socket: UnixListener,
    path: PathBuf,
}

impl Drop for Listener {
    fn drop(&mut self) {
        // Wakes the accept thread so that it exits.
        let fd = std::os::fd::AsRawFd::as_raw_fd(&self.socket);
        let _ = nix::sys::socket::shutdown(fd, nix::sys::socket::Shutdown::Both);
        let _ = fs::remove_file(&self.path);
    }
}

impl<'a> PreparedMounts<'a> {
    pub(super) fn new(work: &'a BuildJob<'_>, run: &Run, workspace: &Workspace) -> Result<Self> {
        let mut prepared = Self {
            mounts: Vec::new(),
            variables: Vec::new(),
            held: Vec::new(),
            mounted: Vec::new(),
            secrets: None,
            secret_bytes: 0,
            listeners: Vec::new(),
            points: Vec::new(),
        };
        for (number, mount) in run.mounts.iter().enumerate() {
            prepared.add(work, mount, number, workspace)?;
        }
        if let Some(script) = &run.script {
            let path = workspace.path()?.join("script");
            write_file(&path, script.content.as_bytes(), SCRIPT_MODE, (0, 0))?;
            prepared.bind(Path::new(&script.path), path, true);
        }
        Ok(prepared)
    }

    /// Returns the mount targets.
    pub(super) fn mount_targets(&self) -> impl Iterator<Item = PathBuf> {
        self.points.clone().into_iter()
    }

    fn bind(&mut self, target: &Path, source: PathBuf, read_only: bool) {
        self.points.push(target.to_path_buf());
        self.mounts.push(ResolvedMount {
            target: target.to_path_buf(),
            read_only,
            kind: ResolvedMountKind::Bind {
                source,
                propagation: Propagation::Private,
            },
        });
    }

    fn add(&mut self, work: &'a BuildJob<'_>, mount: &Mount, number: usize, workspace: &Workspace) -> Result<()> {
        match mount {
            Mount::Bind {
                target,
                from,
                source,
                read_only,
            } => self.add_tree(
                work,
                (from, source),
                (Path::new(target), *read_only),
                (number, workspace),
            ),
            Mount::Cache { .. } => self.add_cache(work, mount, workspace),
            Mount::Tmpfs { target, size } => {
                let mut options = vec!["rw".to_string(), "exec".to_string(), "nosuid".to_string()];
                options.extend(size.map(|size| format!("size={}", size.0)));
                self.points.push(PathBuf::from(target));
                self.mounts.push(ResolvedMount {
                    target: PathBuf::from(target),
                    read_only: false,
                    kind: ResolvedMountKind::Tmpfs { options },
                });
                Ok(())
            }
            Mount::Secret { .. } => self.add_secret(work, mount, number),
            Mount::Ssh { .. } => self.add_ssh(work, mount, number),
        }
    }

    /// Mounts part of a source tree. Writes are discarded.
    fn add_tree(
        &mut self,
        work: &BuildJob<'_>,
        (from, source): (&Source, &str),
        (target, read_only): (&Path, bool),
        (number, workspace): (usize, &Workspace),
    ) -> Result<()> {
        // An overlay cannot be mapped into a user namespace.
        if work.is_isolated() {
            let (_, part) = work.copy_part(from, source, workspace)?;
            self.bind(target, part, read_only);
            return Ok(());
        }
        let lower = work.source_dirs(from, source, workspace)?;
        let writable = match read_only {
            true => None,
            false => Some((
                workspace.create_subdir(&format!("mount-{number}"))?,
                workspace.create_subdir(&format!("mount-{number}-work"))?,
            )),
        };
        let mounted = Mounted::new(&Layers { lower, writable }, work.mount_point())?;
        let part = work.path_in(mounted.path(), from, source)?;
        self.bind(target, part, read_only);
        self.mounted.push(mounted);
        Ok(())
    }

    fn add_cache(&mut self, work: &'a BuildJob<'_>, mount: &Mount, workspace: &Workspace) -> Result<()> {
        let Mount::Cache {
            target,
            id,
            sharing,
            from,
            source,
            read_only,
            mode,
            uid,
            gid,
        } = mount
        else {
            return Ok(());
        };
        // The owner and mode are set only when the directory is created, so other values need another one, as in BuildKit.
        let mode = mode.unwrap_or(CACHE_MODE);
        let id = format!("{uid}:{gid}:{mode:o}:{id}");
        let id = work
            .request
            .namespace()
            .map_or_else(|| id.clone(), |namespace| format!("{namespace}\0{id}"));
        let held = work.builder.cache_mounts.acquire(&id, *sharing, work.cancel)?;
        if !held.path.exists() {
            let fresh = workspace.create_subdir("cache")?;
            if let Some(from) = from {
                work.copy_tree(from, source, &fresh, workspace)?;
            }
            fs::set_permissions(&fresh, Permissions::from_mode(mode))
                .and_then(|()| chown(&fresh, Some(*uid), Some(*gid)))
                .map_err(BuildError::io("set owner of", &fresh))?;
            match fs::rename(&fresh, &held.path) {
                // Another user of the shared cache may have created it first.
                Err(error) if !held.path.exists() => return Err(BuildError::io("create", &held.path)(error)),
                _ => {}
            }
        }
        self.bind(Path::new(target), held.path.clone(), *read_only);
        self.held.push(held);
        Ok(())
    }

    fn add_secret(&mut self, work: &BuildJob<'_>, mount: &Mount, number: usize) -> Result<()> {
        let Mount::Secret {
            id,
            target,
            variable,
            required,
            mode,
            uid,
            gid,
        } = mount
        else {
            return Ok(());
        };
        let Some(content) = work.client.secret(id)? else {
            return not_provided("secret", id, *required);
        };
        self.secret_bytes += content.len();
        if self.secret_bytes > SECRET_BYTES_MAX {
            return Err(BuildError::rejected(
                format!("the command's secret mounts exceed {SECRET_BYTES_MAX} bytes"),
                "mount fewer or smaller secrets",
            ));
        }
        if let Some(name) = variable {
            self.variables
                .push(format!("{name}={}", String::from_utf8_lossy(&content)));
        }
        if let Some(target) = target {
            let dir = match &self.secrets {
                Some(dir) => dir.0.clone(),
                None => {
                    let dir = work.memory_path("secrets");
                    fs::create_dir_all(&dir).map_err(BuildError::io("create directory", &dir))?;
                    self.secrets = Some(SecretDir(dir.clone()));
                    dir
                }
            };
            let path = dir.join(number.to_string());
            write_file(&path, &content, mode.unwrap_or(SECRET_MODE), (*uid, *gid))?;
            self.bind(Path::new(target), path, true);
        }
        Ok(())
    }

    fn add_ssh(&mut self, work: &BuildJob<'_>, mount: &Mount, number: usize) -> Result<()> {
        let Mount::Ssh {
            id,
            target,
            required,
            mode,
            uid,
            gid,
        } = mount
        else {
            return Ok(());
        };
        if !work.client.has_ssh(id) {
            return not_provided("ssh agent", id, *required);
        }
        let path = work.memory_path(&format!("ssh-{number}"));
        let socket = UnixListener::bind(&path).map_err(BuildError::io("listen on", &path))?;
        fs::set_permissions(&path, Permissions::from_mode(mode.unwrap_or(SOCKET_MODE)))
            .and_then(|()| chown(&path, Some(*uid), Some(*gid)))
            .map_err(BuildError::io("set owner of", &path))?;
        let accepting = socket.try_clone().map_err(BuildError::io("listen on", &path))?;
        let client = Arc::clone(&work.client);
        let agent = id.clone();
        std::thread::spawn(move || {
            // Exits when the listener is shut down after the command.
            while let Ok((connection, _)) = accepting.accept() {
                client.ssh(&agent, connection);
            }
        });
        self.variables.push(format!("SSH_AUTH_SOCK={target}"));
        self.bind(Path::new(target), path.clone(), false);
        self.listeners.push(Listener { socket, path });
        Ok(())
    }
}

fn not_provided(kind: &'static str, id: &str, required: bool) -> Result<()> {
    if required {
        return Err(BuildError::NotProvided {
            kind,
            id: id.to_string(),
        });
    }
    Ok(())
}

fn write_file(path: &Path, content: &[u8], mode: u32, (uid, gid): (u32, u32)) -> Result<()> {
    fs::write(path, content)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
        .and_then(|()| chown(path, Some(uid), Some(gid)))
        .map_err(BuildError::io("write", path))
}
