//! `gantry apply` and `gantry delete`.

pub(super) mod binds;
pub(super) mod ensure_images;
mod linked_directory;

use clap::Args;
use gantry_apply::shared_data;
use gantry_auth::{resource, verb};
use gantry_client::Client;
use gantry_model::spec::Application;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::api::change::Action;
use gantry_proto::api::{Change, DeleteServicesReply, DeleteServicesRequest};
use gantry_rpc::Idempotency;
use serde_json::{Value, json};

use self::binds::Binds;
use self::ensure_images::{ImageArgs, Step};
use super::build::Mode;
use super::follow::{self, WaitArgs};
use super::manifest::{self, Manifest, ManifestArgs};
use super::{compose, kubernetes, names, volume};
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;

// Arguments of `gantry apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    #[command(flatten)]
    manifest: ManifestArgs,
    /// Delete services that are in the namespace but not in the manifest
    #[arg(long, visible_alias = "remove-orphans")]
    prune: bool,
    #[command(flatten)]
    images: ImageArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

// Arguments of `gantry delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    #[command(flatten)]
    manifest: ManifestArgs,
    /// Services to delete (the manifest is not read)
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Delete everything in the namespace given with -n (the manifest is not read)
    #[arg(long, conflicts_with = "services", requires = "namespace")]
    all: bool,
    /// Also remove the services' volumes from all nodes (waits for the services to be deleted)
    #[arg(long)]
    volumes: bool,
    /// Remove their data at once and for good, instead of keeping it for 24 hours
    #[arg(long, requires = "volumes")]
    now: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// An application with the work that precedes its apply.
pub(super) struct Prepared {
    pub client: Client,
    pub application: Application,
    pub steps: Vec<Step>,
    pub binds: Binds,
    /// A note for each registry login, shared secret and shared config that was added to the application.
    pub logins: Vec<String>,
}

/// Plans the work needed for the images and bind mounts of a manifest.
pub(super) async fn prepare(global: &Global, manifest: Manifest, image_args: ImageArgs) -> Result<Prepared, Failure> {
    let Manifest {
        mut application,
        mut images,
        project,
        ..
    } = manifest;
    require_services(&application)?;
    let client = Client::open(global).await?;
    linked_directory::warn(&client, application.namespace.as_str(), &project.directory).await;
    let known = ensure_images::localize(&client, &mut application, &mut images, image_args).await?;
    let steps = ensure_images::plan(&mut application, &images, &known, image_args)?;
    let mut logins = ensure_images::add_credentials(&client, &mut application, &known, image_args).await?;
    logins.extend(shared_data::copy(&client, &mut application).await?);
    let binds = binds::resolve(global, &client, &mut application, &project).await?;
    Ok(Prepared {
        client,
        application,
        steps,
        binds,
        logins,
    })
}

/// A manifest without active services is valid, but applying it could only delete services.
fn require_services(application: &Application) -> Result<(), ApiError> {
    if !application.services.is_empty() {
        return Ok(());
    }
    let object = format!("project {}", application.namespace);
    let error = ApiError::new(ErrorCode::Invalid, object, "no service is active");
    Err(error.hint("define a service, or activate a profile with --profile"))
}

impl Prepared {
    /// Builds the images and uploads the project's files. The application can then be applied.
    pub async fn upload(self, global: &Global, progress: Mode) -> Result<(Client, Application), Failure> {
        ensure_images::run(global, &self.client, self.steps, progress).await?;
        self.binds.upload(&self.client, &self.application.namespace).await?;
        for login in &self.logins {
            output::note(login);
        }
        Ok((self.client, self.application))
    }
}

/// Applies the manifest.
pub async fn apply(global: &Global, args: &ApplyArgs) -> Outcome {
    let options = [[("--prune", args.prune)].as_slice(), &args.images.given()].concat();
    if let Some(manifest) = kubernetes::read(global, &args.manifest, &options)? {
        return manifest.apply(global, &args.wait).await;
    }
    let prepared = prepare(global, manifest::read(global, &args.manifest)?, args.images).await?;
    let (client, application) = prepared.upload(global, Mode::Auto).await?;
    let reply = client.apply(&application, args.prune).await?;
    let namespace = application.namespace.to_string();
    let json = json!({ "namespace": namespace, "revision": reply.revision, "changes": changes_json(&reply.changes) });
    output::object(global.output, &namespace, &json, || {
        changes_text(&namespace, &reply.changes, "")
    })?;
    let names: Vec<String> = application.services.keys().map(ToString::to_string).collect();
    if names.is_empty() {
        return Ok(());
    }
    follow::wait_for_apply(&client, &args.wait, &namespace, &names, reply.revision).await
}

/// Deletes the services of the manifest, or the services given as arguments.
pub async fn delete(global: &Global, args: &DeleteArgs) -> Outcome {
    let of_manifest = args.services.is_empty() && !args.all;
    if of_manifest && let Some(manifest) = kubernetes::read(global, &args.manifest, &[("--volumes", args.volumes)])? {
        return manifest.delete(global, &args.wait).await;
    }
    let loaded = if of_manifest {
        Some(manifest::inspect(global, &args.manifest)?)
    } else {
        None
    };
    let client = Client::open(global).await?;
    let mut named = args.services.clone();
    // With these options, the working directory's project is not the one that is meant.
    if !args.manifest.has_files() && args.manifest.project_name().is_none() {
        for text in &mut named {
            let (namespace, name) = names::service(global, &client, text).await?;
            *text = format!("{namespace}/{name}");
        }
    }
    let (namespace, services) = delete_targets(global, &named, loaded.as_ref().map(|loaded| &loaded.application))?;
    let mut request = DeleteServicesRequest {
        namespace: namespace.clone(),
        services: services.clone(),
        of_manifest,
        volumes: args.volumes,
        ..DeleteServicesRequest::default()
    };
    if let Some(Manifest {
        application, project, ..
    }) = &loaded
    {
        let stored = client.services(&namespace).await?;
        let names = application.services.keys();
        let one_offs = compose::one_offs(&stored, &names.cloned().collect());
        request.services.extend(one_offs.iter().map(ToString::to_string));
        // An earlier `delete` may have removed the services and kept their volumes.
        let own = application
            .services
            .values()
            .flat_map(|spec| spec.own_volumes(&application.namespace));
        request.manifest_volumes = own.chain(project.seeded_volumes(application)).collect();
        request.external_volumes = application.external_volumes().map(str::to_string).collect();
    }
    let reply = request_deletion(&client, &request).await?;
    let json = json!({ "namespace": namespace, "revision": reply.revision, "changes": changes_json(&reply.changes) });
    output::object(global.output, &namespace, &json, || {
        changes_text(&namespace, &reply.changes, "nothing to delete\n")
    })?;
    if of_manifest && services.is_empty() {
        return Ok(());
    }
    if args.volumes {
        follow::wait_for_deletion(&client, &args.wait.forced(), &namespace, &services).await?;
        volume::follow_removal(&client, &reply.volumes, args.wait.timeout).await?;
        if args.now {
            return volume::purge(&client, &reply.volumes).await;
        }
        if !reply.volumes.is_empty() {
            output::note(volume::RECOVERY_NOTE);
        }
        return Ok(());
    }
    if !reply.kept_volumes.is_empty() {
        let can_remove = client
            .is_allowed(verb::CREATE, resource::NODES_PROXY)
            .await
            .unwrap_or(false);
        let hint = if can_remove { "use --volumes" } else { "ask an admin" };
        output::note(&format!(
            "volumes were kept: {} ({hint} to remove them)",
            reply.kept_volumes.join(", ")
        ));
    }
    follow::wait_for_deletion(&client, &args.wait, &namespace, &services).await
}

/// Starts the deletion of services.
pub(super) async fn request_deletion(
    client: &Client,
    request: &DeleteServicesRequest,
) -> Result<DeleteServicesReply, ApiError> {
    // Checked first, so that the services are not deleted without their volumes.
    if request.volumes {
        require_node_access(client).await?;
    }
    let reply = client.call(Idempotency::NonIdempotent, |mut cluster| {
        let request = request.clone();
        async move { cluster.delete(request).await }
    });
    reply.await
}

/// Fails if the caller may not delete volumes.
pub(super) async fn require_node_access(client: &Client) -> Result<(), ApiError> {
    if client.is_allowed(verb::CREATE, resource::NODES_PROXY).await? {
        return Ok(());
    }
    let reason = "requires access to nodes (create nodes/proxy)";
    let error = ApiError::new(ErrorCode::Denied, "--volumes", reason);
    Err(error.hint("delete without --volumes, and ask an admin to remove the volumes"))
}

fn delete_targets(
    global: &Global,
    named: &[String],
    application: Option<&Application>,
) -> Result<(String, Vec<String>), Failure> {
    if let Some(application) = application {
        require_services(application)?;
        let services = application.services.keys().map(ToString::to_string);
        return Ok((application.namespace.to_string(), services.collect()));
    }
    let mut namespace = global.namespace();
    let mut services = Vec::new();
    for text in named {
        let (own, name) = global.qualified(text);
        if !namespace.is_empty() && namespace != own {
            let reason = "all services must be in the same namespace";
            return Err(ApiError::new(ErrorCode::Invalid, format!("service {text}"), reason).into());
        }
        namespace = own;
        services.push(name);
    }
    if namespace.is_empty() {
        let error = ApiError::new(ErrorCode::Invalid, services.join(", "), "no namespace specified");
        return Err(error.hint("use -n NAMESPACE or NAMESPACE/SERVICE").into());
    }
    Ok((namespace, services))
}

pub(super) fn changes_json(changes: &[Change]) -> Vec<Value> {
    changes
        .iter()
        .map(|change| {
            json!({
                "action": action_name(change.action()), "kind": kind_name(change), "name": change.name,
                "details": change.details, "rollout": change.rollout,
            })
        })
        .collect()
}

pub(super) const fn action_name(action: Action) -> &'static str {
    match action {
        Action::Unspecified => "unknown",
        Action::Create => "create",
        Action::Update => "update",
        Action::Delete => "delete",
        Action::Unchanged => "unchanged",
        Action::Kept => "kept",
    }
}

pub(super) const fn sign(action: Action) -> &'static str {
    match action {
        Action::Unspecified => "?",
        Action::Create => "+",
        Action::Update => "~",
        Action::Delete => "-",
        Action::Unchanged | Action::Kept => "=",
    }
}

/// Formats changes as `+ service shop/web` with one indented line per changed field, followed by a line that lists
/// orphaned services.
pub(super) fn changes_text(namespace: &str, changes: &[Change], if_empty: &str) -> String {
    let mut text = String::new();
    let (kept, changes): (Vec<&Change>, Vec<&Change>) =
        changes.iter().partition(|change| change.action() == Action::Kept);
    for change in changes {
        let rollout = if change.rollout { " (rollout)" } else { "" };
        let unchanged = if change.action() == Action::Unchanged {
            " (unchanged)"
        } else {
            ""
        };
        let sign = sign(change.action());
        let kind = kind_name(change);
        let name = &change.name;
        text.push_str(&format!("{sign} {kind} {namespace}/{name}{rollout}{unchanged}\n"));
        for detail in &change.details {
            text.push_str(&format!("    {detail}\n"));
        }
    }
    if text.is_empty() {
        text.push_str(if_empty);
    }
    text + &orphans_text(namespace, &kept)
}

/// Maximum number of orphaned services listed by name.
const ORPHANS_LISTED_MAX: usize = 8;

fn orphans_text(namespace: &str, kept: &[&Change]) -> String {
    if kept.is_empty() {
        return String::new();
    }
    let named: Vec<&str> = kept
        .iter()
        .take(ORPHANS_LISTED_MAX)
        .map(|change| change.name.as_str())
        .collect();
    let more = match kept.len() - named.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = named.join(", ");
    format!("orphaned services in {namespace} (not in the manifest): {named}{more} (use --prune to delete them)\n")
}

pub(super) fn kind_name(change: &Change) -> String {
    change.kind().as_str_name().trim_start_matches("KIND_").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphans_are_listed_on_one_line() {
        let change = |action: Action, name: String| Change {
            action: action.into(),
            kind: gantry_proto::api::Kind::Service.into(),
            name,
            ..Change::default()
        };
        let mut changes = vec![change(Action::Create, "web".to_string())];
        changes.push(change(Action::Kept, "old".to_string()));
        let expected =
            "+ service shop/web\norphaned services in shop (not in the manifest): old (use --prune to delete them)\n";
        assert_eq!(changes_text("shop", &changes, ""), expected);
        changes.extend((0..9).map(|number| change(Action::Kept, format!("s{number}"))));
        assert!(changes_text("shop", &changes, "").contains("s6 and 2 more"));
    }

    #[test]
    fn deleted_services_must_share_a_namespace() {
        let args = |services: &[&str]| -> Vec<String> { services.iter().map(ToString::to_string).collect() };
        let global = Global::default();
        let (namespace, names) =
            delete_targets(&global, &args(&["shop/web", "shop/redis"]), None).expect("one namespace");
        assert_eq!(
            (namespace.as_str(), names.as_slice()),
            ("shop", ["web".to_string(), "redis".to_string()].as_slice())
        );
        assert!(delete_targets(&global, &args(&["shop/web", "blog/web"]), None).is_err());
        assert!(delete_targets(&global, &args(&["web"]), None).is_err());
    }
}
