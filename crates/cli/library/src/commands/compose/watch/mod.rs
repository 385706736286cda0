//! `gantry compose watch`: applies the `develop.watch` rules of services when local files change.
//!
//! **Invariant:** nothing is written or removed below a bind mount, whose source may be the watched directory itself.

mod files;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgAction, Args};
use gantry_archive::{Packing, TarWriter};
use gantry_client::{Client, next_message, reply_of};
use gantry_compose::{WatchAction, WatchRule};
use gantry_model::object::Replica;
use gantry_model::spec::{ContainerSpec, Delivery, ExecHook, MountKind};
use gantry_model::{ApiError, ErrorCode, Name, plural};
use gantry_proto::api::exec_input::Input;
use gantry_proto::api::exec_output::Output;
use gantry_proto::api::{CopyToStart, ExecInput, ExecStart, StopContainerRequest};

use self::files::Files;
use super::deploy::{self, DeployArgs};
use super::running::{Running, Selected, engine_of};
use crate::args::Global;
use crate::failure::{self, Failure, Outcome};
use crate::output;
use crate::workflows::deploy::ensure_images::ImageArgs;
use crate::workflows::manifest::{self, Manifest, ManifestArgs};
use crate::workflows::upload::send_archive;

/// The time between two scans, and what each watched file adds, so that a large tree takes a small share of a CPU.
const SCAN_INTERVAL: Duration = Duration::from_millis(150);
const SCAN_INTERVAL_PER_FILE: Duration = Duration::from_micros(50);

/// Changes are handled when a scan finds no further ones, or after this many scans.
const SCANS_MAX: u32 = 10;

/// Paths per `rm`, which keeps its arguments below the kernel's limit.
const REMOVALS_MAX: usize = 256;

// Arguments of `gantry compose watch`.
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Do not build and start the services before watching
    #[arg(long)]
    no_up: bool,
    /// Remove replaced images, which the cluster always does once no revision uses them
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true,
          default_value_t = true, default_missing_value = "true")]
    prune: bool,
    /// Hide the build output
    #[arg(long)]
    quiet: bool,
    /// Services to watch [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
}

/// Starts the services and watches their files until it is interrupted.
pub async fn run(global: &Global, files: &ManifestArgs, args: &WatchArgs) -> Outcome {
    if !args.prune {
        let reason = "the cluster removes an image that has no tag and that no revision uses";
        let error = ApiError::invalid("--prune=false", reason);
        return Err(error.hint("keep an image with `gantry tag`").into());
    }
    let watcher = Watcher::new(global, files, &args.services, args.quiet).await?;
    if !args.no_up {
        watcher.deploy(&args.services, false).await?;
    }
    watcher.run().await
}

/// Watches the files of services that have been started, or of all if none is named. Returns only an error.
pub async fn watch(global: &Global, files: &ManifestArgs, services: &[String], quiet: bool) -> Outcome {
    Watcher::new(global, files, services, quiet).await?.run().await
}

struct Watcher {
    /// With the project as the namespace.
    global: Global,
    files: ManifestArgs,
    client: Client,
    quiet: bool,
    services: Vec<Watched>,
}

struct Watched {
    name: Name,
    rules: Vec<(WatchRule, Files)>,
}

impl Watcher {
    /// Takes the first scan, so that no change during the first build is missed.
    async fn new(global: &Global, files: &ManifestArgs, named: &[String], quiet: bool) -> Result<Self, Failure> {
        let mut files = files.clone();
        files.services = named.to_vec();
        let manifest = manifest::read(global, &files)?;
        let services = watched(&manifest, named)?;
        let mut global = global.clone();
        global.namespace = Some(manifest.application.namespace.to_string());
        Ok(Self {
            client: Client::open(&global).await?,
            global,
            files,
            quiet,
            services,
        })
    }

    async fn run(mut self) -> Outcome {
        // Only the initial copy is due, without the restart or command of its rule.
        for index in 0..self.services.len() {
            let service = &self.services[index];
            if service.changed().next().is_some() {
                report(self.sync(service, Pass::Initial).await.map(drop))?;
                self.services[index].forget_changes();
            }
        }
        output::note("Watch enabled");
        loop {
            self.wait_for_changes().await;
            for index in 0..self.services.len() {
                // After a failure, the changes are handled again with the next one.
                if report(self.handle(&self.services[index]).await)? {
                    self.services[index].forget_changes();
                }
            }
        }
    }

    async fn wait_for_changes(&mut self) {
        let mut scans = 0;
        loop {
            let mut has_changed = false;
            let mut count = 0;
            for (_, files) in self.services.iter_mut().flat_map(|service| &mut service.rules) {
                has_changed |= files.scan();
                count += files.count();
            }
            scans += u32::from(has_changed);
            if (scans > 0 && !has_changed) || scans >= SCANS_MAX {
                return;
            }
            let extra = SCAN_INTERVAL_PER_FILE * u32::try_from(count).unwrap_or(u32::MAX);
            tokio::time::sleep(SCAN_INTERVAL + extra).await;
        }
    }

    async fn handle(&self, service: &Watched) -> Outcome {
        let name = &service.name;
        let has = |action: WatchAction| service.changed().any(|(rule, _)| rule.action == action);
        if has(WatchAction::Rebuild) {
            output::note(&format!("Rebuilding service \"{name}\" after changes were detected"));
            self.deploy(&[name.to_string()], true).await?;
            output::note(&format!("Service \"{name}\" rebuilt"));
        }
        if service.changed().all(|(rule, _)| rule.action == WatchAction::Rebuild) {
            return Ok(());
        }
        for (replica, container) in self.sync(service, Pass::Change).await?.containers() {
            if has(WatchAction::Restart) || has(WatchAction::SyncRestart) {
                self.restart(&replica, &container).await?;
            }
            let commands = service
                .changed()
                .filter(|(rule, _)| rule.action == WatchAction::SyncExec);
            for command in commands.filter_map(|(rule, _)| rule.exec.as_ref()) {
                self.exec(&replica, &container, exec_start(command)).await?;
            }
        }
        Ok(())
    }

    /// Builds and starts services, and waits for them. A rebuild leaves their dependencies alone.
    async fn deploy(&self, services: &[String], is_rebuild: bool) -> Outcome {
        let args = DeployArgs {
            services: services.to_vec(),
            no_deps: is_rebuild,
            force_recreate: is_rebuild,
            quiet_build: self.quiet,
            images: ImageArgs {
                build: true,
                ..ImageArgs::default()
            },
            ..DeployArgs::default()
        };
        deploy::up(&self.global, manifest::read(&self.global, &self.files)?, &args).await
    }

    /// Copies and removes the changed files of a service. Returns its running replicas.
    async fn sync(&self, watched: &Watched, pass: Pass) -> Result<Selected, Failure> {
        let name = watched.name.as_str();
        let running = Running::read(&self.global, &self.client).await?;
        let selected = running.select(&self.client, name, None).await?;
        let template = running.service(name).map(|service| &service.spec.template);
        let container = template.map(|template| &template.get(&selected.container).unwrap_or(template.first()).spec);
        let mounts = container.map(|container| untouched_mounts(container, pass));
        let Batch {
            copied,
            removed,
            skipped,
        } = watched.batch(&mounts.unwrap_or_default(), pass);
        for (reason, count) in skipped {
            let changes = plural(count, "change");
            output::note(&format!("warning: service \"{name}\" does not get {changes}: {reason}"));
        }
        if copied.is_empty() && removed.is_empty() {
            return Ok(selected);
        }
        let changes = plural(copied.len() + removed.len(), "change");
        output::note(&format!("Syncing service \"{name}\" after {changes}"));
        for replica in &selected.replicas {
            for paths in removed.chunks(REMOVALS_MAX) {
                let start = ExecStart {
                    command: [&["rm", "-rf", "--"].map(String::from)[..], paths].concat(),
                    // The copies belong to root.
                    user: "0".to_string(),
                    ..ExecStart::default()
                };
                self.exec(replica, &selected.container, start).await?;
            }
            let (engine, container) = engine_of(&self.client, replica, &selected.container).await?;
            let start = CopyToStart {
                container,
                path: "/".to_string(),
                ..CopyToStart::default()
            };
            let copied = copied.clone();
            let write = move |sink: &mut dyn Write| pack(&copied, sink);
            send_archive(&engine, start, Path::new("the watched files"), write).await?;
        }
        Ok(selected)
    }

    /// Restarts a container in place, which is faster than a rollout.
    async fn restart(&self, replica: &Replica, guest: &str) -> Outcome {
        let (engine, container) = engine_of(&self.client, replica, guest).await?;
        let request = StopContainerRequest {
            container,
            ..StopContainerRequest::default()
        };
        engine.restart_container(request).await?;
        let service = if guest.is_empty() {
            replica.service_name.as_str()
        } else {
            guest
        };
        output::note(&format!("Restarted {service}-{}", replica.slot));
        Ok(())
    }

    /// Runs a command without input. Unlike `gantry exec`, it leaves the signals of this process alone.
    async fn exec(&self, replica: &Replica, container: &str, mut start: ExecStart) -> Outcome {
        let object = format!(
            "`{}` in {}",
            start.command.first().map_or("", String::as_str),
            replica.object()
        );
        start.namespace = replica.namespace.to_string();
        start.replica = replica.id.to_string();
        start.container = container.to_string();
        let input = Some(Input::Start(start));
        let mut cluster = self.client.connect().await?;
        let response = cluster.exec(tokio_stream::iter([ExecInput { input }])).await;
        let mut outputs = reply_of(response)?;
        let reason = loop {
            let message = next_message(&mut outputs).await?;
            match message.and_then(|message| message.output) {
                Some(Output::Stdout(bytes)) => output::emit_bytes(&bytes)?,
                Some(Output::Stderr(bytes)) => output::note_bytes(&bytes)?,
                Some(Output::ExitCode(0)) => return Ok(()),
                Some(Output::ExitCode(code)) => break format!("exited with code {code}"),
                None => break "the connection closed before it exited".to_string(),
            }
        };
        Err(ApiError::conflict(object, reason).into())
    }
}

/// Prints a failure after which watching continues, and returns whether there was none.
fn report(outcome: Outcome) -> Result<bool, Failure> {
    match outcome {
        Ok(()) => return Ok(true),
        Err(Failure::Problem(error)) if error.code == ErrorCode::Denied => return Err(error.into()),
        Err(Failure::Problem(error)) => failure::print(&error),
        Err(Failure::Exit(_)) => {}
    }
    Ok(false)
}

/// Returns the named services that have rules, or all of them.
fn watched(manifest: &Manifest, named: &[String]) -> Result<Vec<Watched>, ApiError> {
    let invalid = |name: &str, reason: &str| ApiError::invalid(format!("service {name}"), reason);
    let is_declared = |name: &str| manifest.images.keys().any(|declared| declared.as_str() == name);
    if let Some(unknown) = named.iter().find(|name| !is_declared(name)) {
        return Err(invalid(unknown, "is not in the manifest"));
    }
    let mut services = Vec::new();
    for (name, source) in &manifest.images {
        if source.watch.is_empty() || !(named.is_empty() || named.iter().any(|wanted| wanted == name.as_str())) {
            continue;
        }
        let context = source.build.as_ref().map(|build| Path::new(&build.context));
        let mut rules = Vec::new();
        for rule in &source.watch {
            if rule.action == WatchAction::Rebuild && context.is_none() {
                return Err(invalid(name.as_str(), "the watch action 'rebuild' requires 'build'"));
            }
            if rule.action == WatchAction::SyncExec && rule.exec.is_none() {
                return Err(invalid(
                    name.as_str(),
                    "the watch action 'sync+exec' requires 'exec.command'",
                ));
            }
            if !rule.path.exists() {
                let path = rule.path.display();
                output::note(&format!(
                    "warning: service \"{name}\" watches {path}, which does not exist yet"
                ));
            }
            rules.push((rule.clone(), Files::new(rule, context)?));
        }
        let name = name.clone();
        services.push(Watched { name, rules });
    }
    if services.is_empty() {
        let object = format!("project {}", manifest.application.namespace);
        let error = ApiError::invalid(object, "no selected service has files to watch");
        return Err(error.hint("add 'develop.watch' to a service"));
    }
    Ok(services)
}

/// Why files are copied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Initial,
    Change,
}

/// Returns the targets of the mounts that a sync leaves alone, each with what it is. A project directory that has become a volume may
/// be newer than its local files, so it gets only those that the user changes.
fn untouched_mounts(container: &ContainerSpec, pass: Pass) -> Vec<(&Path, &'static str)> {
    let is_seeded = |name: &Name| {
        let mut deliveries = container.project_mounts.iter().map(|mount| &mount.delivery);
        deliveries.any(|delivery| matches!(delivery, Delivery::Seed { volume, .. } if volume == name))
    };
    let mut untouched = Vec::new();
    for mount in &container.mounts {
        let kind = match &mount.kind {
            MountKind::Bind { .. } => "a bind mount",
            _ if mount.read_only => "read-only",
            MountKind::Volume { name, .. } if pass == Pass::Initial && name.as_ref().is_some_and(is_seeded) => {
                "a volume, which may have newer files than its project directory"
            }
            MountKind::Volume { .. } | MountKind::Tmpfs { .. } => continue,
        };
        untouched.push((Path::new(&mount.target), kind));
    }
    for mount in container.project_mounts.iter() {
        if let Delivery::Copy {
            target,
            read_only: true,
            ..
        } = &mount.delivery
        {
            untouched.push((Path::new(target), "a read-only copy, which `gantry compose up` updates"));
        }
    }
    untouched
}

/// What a sync changes in a container.
#[derive(Default)]
struct Batch {
    /// Local files with their absolute paths in the container.
    copied: Vec<(PathBuf, PathBuf)>,
    removed: Vec<String>,
    /// The number of changes that are left out, by reason.
    skipped: BTreeMap<String, usize>,
}

impl Watched {
    fn changed(&self) -> impl Iterator<Item = &(WatchRule, Files)> {
        self.rules.iter().filter(|(_, files)| !files.changed.is_empty())
    }

    fn forget_changes(&mut self) {
        self.rules.iter_mut().for_each(|(_, files)| files.forget_changes());
    }

    /// `untouched` is the result of [`untouched_mounts`].
    fn batch(&self, untouched: &[(&Path, &str)], pass: Pass) -> Batch {
        let mut batch = Batch::default();
        for (rule, files) in self.changed().filter(|(rule, _)| rule.action.syncs()) {
            let base = gantry_compose::resolve(&rule.target, Path::new("/"));
            for relative in files.changed.iter().filter(|relative| !files.is_below_file(relative)) {
                let path = files.path(relative);
                let target = base.iter().chain(relative).collect::<PathBuf>();
                let mut mounts = untouched.iter();
                let mount = mounts.find(|(mount, _)| target.starts_with(mount) || mount.starts_with(&target));
                let mut skip = |reason: String| *batch.skipped.entry(reason).or_default() += 1;
                let has_changed_kind = files.has_changed_kind(relative);
                if has_changed_kind && mount.is_none() && target.parent().is_some() {
                    batch.removed.push(target.to_string_lossy().into_owned());
                }
                // Other directories are created with their files, which leaves the owner of an existing one alone.
                let is_empty = || path.read_dir().is_ok_and(|mut entries| entries.next().is_none());
                match (files.metadata(relative), mount) {
                    (Ok(metadata), None) if metadata.is_dir() && pass == Pass::Change && is_empty() => {
                        batch.copied.push((path, target));
                    }
                    (Ok(metadata), _) if metadata.is_dir() && (mount.is_none() || !has_changed_kind) => {}
                    (_, Some((mount, kind))) => skip(format!("{} is {kind}", mount.display())),
                    (Ok(metadata), None) if metadata.is_symlink() => batch.copied.push((path, target)),
                    (Ok(_), None) => match File::open(&path).map_err(|error| error.kind()) {
                        Err(io::ErrorKind::PermissionDenied) => skip(format!("{} is not readable", path.display())),
                        Ok(_) | Err(_) => batch.copied.push((path.canonicalize().unwrap_or(path), target)),
                    },
                    (Err(error), None)
                        if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
                    {
                        batch.removed.push(target.to_string_lossy().into_owned());
                    }
                    // A file that cannot be read has not been removed.
                    (Err(error), None) => skip(format!("{}: {}", path.display(), error.kind())),
                }
            }
        }
        batch
    }
}

fn pack(files: &[(PathBuf, PathBuf)], sink: &mut dyn Write) -> io::Result<()> {
    let mut archive = TarWriter::new(sink);
    for (path, target) in files {
        let name = target.strip_prefix("/").unwrap_or(target);
        match path
            .symlink_metadata()
            .and_then(|metadata| archive.append_path(name, path, &metadata, Packing::Exact))
        {
            // The next scan finds that it is gone.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
            appended => appended?,
        }
    }
    archive.finish().map(drop)
}

fn exec_start(hook: &ExecHook) -> ExecStart {
    let user = hook.user.as_ref().map(|user| match &user.group {
        Some(group) => format!("{}:{group}", user.user),
        None => user.user.clone(),
    });
    let environment = hook.environment.iter().map(|(name, value)| format!("{name}={value}"));
    ExecStart {
        command: hook.command.clone(),
        environment: environment.collect(),
        user: user.unwrap_or_default(),
        working_dir: hook.working_dir.clone().unwrap_or_default(),
        privileged: hook.privileged,
        ..ExecStart::default()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_entry_that_changes_its_kind_is_removed_before_the_copy() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let at = |name: &str| dir.path().join(name);
        for name in ["to-file", "to-link", "kept"] {
            fs::create_dir(at(name)).expect("created");
            fs::write(at(name).join("child"), "").expect("written");
        }
        fs::write(at("to-directory"), "").expect("written");
        let rule = WatchRule {
            path: dir.path().to_path_buf(),
            action: WatchAction::Sync,
            target: "/app".to_string(),
            include: Vec::new(),
            ignore: Vec::new(),
            initial_sync: false,
            exec: None,
        };
        let mut files = Files::new(&rule, None).expect("valid patterns");
        fs::remove_dir_all(at("to-file")).expect("removed");
        files.scan();
        fs::write(at("to-file"), "").expect("written");
        fs::remove_dir_all(at("to-link")).expect("removed");
        std::os::unix::fs::symlink("kept", at("to-link")).expect("linked");
        fs::remove_file(at("to-directory")).expect("removed");
        fs::create_dir_all(at("to-directory/empty")).expect("created");
        files.scan();
        let watched = Watched {
            name: Name::new("web").expect("a valid name"),
            rules: vec![(rule, files)],
        };
        let batch = watched.batch(&[], Pass::Change);
        assert_eq!(batch.removed, ["/app/to-directory", "/app/to-file", "/app/to-link"]);
        let copied: Vec<PathBuf> = batch.copied.into_iter().map(|(_, target)| target).collect();
        assert_eq!(
            copied,
            ["/app/to-directory/empty", "/app/to-file", "/app/to-link"].map(PathBuf::from)
        );
        assert!(batch.skipped.is_empty());
        let guarded = watched.batch(&[(Path::new("/app/to-file/data"), "a bind mount")], Pass::Change);
        assert_eq!(guarded.removed, ["/app/to-directory", "/app/to-link"]);
    }
}
