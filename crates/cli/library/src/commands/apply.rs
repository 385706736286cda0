//! `gantry apply` and `gantry delete`.

use clap::Args;
use gantry_auth::{resource, verb};
use gantry_client::Client;
use gantry_model::ApiError;
use gantry_model::spec::Application;
use gantry_proto::api::DeleteServicesRequest;
use serde_json::json;

use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;
use crate::output::progress::Mode;
use crate::workflows::changes::{changes_json, changes_text};
use crate::workflows::deploy::ensure_images::ImageArgs;
use crate::workflows::deploy::{Uploaded, prepare, request_deletion, require_services};
use crate::workflows::manifest::{self, Manifest, ManifestArgs};
use crate::workflows::project::selection;
use crate::workflows::wait::{self, WaitArgs};
use crate::workflows::{kubernetes, names, volumes};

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

/// Applies the manifest.
pub async fn apply(global: &Global, args: &ApplyArgs) -> Outcome {
    let options = [[("--prune", args.prune)].as_slice(), &args.images.given()].concat();
    if let Some(manifest) = kubernetes::read(global, &args.manifest, &options)? {
        return manifest.apply(global, &args.wait).await;
    }
    let mut prepared = prepare(global, manifest::read(global, &args.manifest)?, args.images).await?;
    prepared.prune = args.prune;
    let Uploaded {
        client,
        application,
        mut phases,
    } = prepared.upload(global, Mode::Auto).await?;
    let reply = client.apply(&application, args.prune).await?;
    phases.end("apply");
    let namespace = application.namespace.to_string();
    let json = json!({
        "namespace": namespace, "revision": reply.revision, "release": reply.release, "changes": changes_json(&reply.changes),
    });
    global.print(&namespace, &json, || changes_text(&namespace, &reply.changes, ""))?;
    let names: Vec<String> = application.services.keys().map(ToString::to_string).collect();
    if names.is_empty() || !args.wait.wait {
        return Ok(());
    }
    let waiting = args.wait.of_release(reply.release);
    wait::for_apply(&client, &waiting, &namespace, &names, reply.revision).await?;
    phases.end("rollout");
    phases.report(Mode::Auto);
    Ok(())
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
        let one_offs = selection::one_offs(&stored, &names.cloned().collect());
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
    global.print(&namespace, &json, || {
        changes_text(&namespace, &reply.changes, "nothing to delete\n")
    })?;
    if of_manifest && services.is_empty() {
        return Ok(());
    }
    if args.volumes {
        wait::for_deletion(&client, &args.wait.forced(), &namespace, &services).await?;
        volumes::follow_removal(&client, &reply.volumes, args.wait.timeout).await?;
        if args.now {
            return volumes::purge(&client, &reply.volumes).await;
        }
        if !reply.volumes.is_empty() {
            output::note(volumes::RECOVERY_NOTE);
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
    wait::for_deletion(&client, &args.wait, &namespace, &services).await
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
            return Err(ApiError::invalid(format!("service {text}"), reason).into());
        }
        namespace = own;
        services.push(name);
    }
    if namespace.is_empty() {
        let error = ApiError::invalid(services.join(", "), "no namespace specified");
        return Err(error.hint("use -n NAMESPACE or NAMESPACE/SERVICE").into());
    }
    Ok((namespace, services))
}

#[cfg(test)]
mod tests {
    use super::*;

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
