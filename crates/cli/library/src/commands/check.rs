//! `gantry check`: validates a manifest offline.

use std::collections::BTreeMap;

use clap::Args;
use gantry_model::plural;
use gantry_model::spec::Application;
use serde_json::{Value, json};

use crate::args::Global;
use crate::failure::Outcome;
use crate::workflows::kubernetes;
use crate::workflows::manifest::{self, Manifest, ManifestArgs};

// Arguments of `gantry check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    #[command(flatten)]
    manifest: ManifestArgs,
    /// Also fail on problems that only prevent deployment, such as an empty image tag or a missing secret
    #[arg(long)]
    strict: bool,
    /// Report whether each Ingress works unchanged; the default for the output of `kubectl get ingress`
    #[arg(long)]
    ingresses: bool,
}

/// Validates the manifest and prints its errors or the resulting application.
pub fn run(global: &Global, args: &CheckArgs) -> Outcome {
    let export = kubernetes::Export::read(global, &args.manifest)?;
    if args.ingresses || export.is_from_cluster() {
        return export.check(global);
    }
    if let Some(manifest) = kubernetes::read(global, &args.manifest, &[])? {
        return manifest.check(global);
    }
    let read = if args.strict { manifest::read } else { manifest::inspect };
    let mut files = args.manifest.clone();
    files.jobs = Some(gantry_compose::JobSelection::All);
    let Manifest {
        application,
        is_deployable,
        images,
        project,
        ..
    } = read(global, &files)?;
    project.warn_about_missing(&application);
    let builds: BTreeMap<_, _> = images
        .iter()
        .filter_map(|(name, source)| Some((name, source.build.as_ref()?)))
        .collect();
    let mut json = redacted(&application);
    add_containers(&mut json);
    json["deployable"] = json!(is_deployable);
    if !builds.is_empty() {
        json["builds"] = json!(builds);
    }
    let name = application.namespace.to_string();
    global.print(&name, &json, || summary(&application, builds.len(), is_deployable))
}

fn summary(application: &Application, builds: usize, is_deployable: bool) -> String {
    let mut parts = Vec::new();
    let mut count = |number: usize, word: &str| {
        if number > 0 {
            parts.push(plural(number, word));
        }
    };
    count(application.services.len(), "service");
    count(builds, "build");
    count(application.networks.len(), "network");
    count(application.volumes.len(), "volume");
    count(application.configs.len(), "config");
    count(application.secrets.len(), "secret");
    if parts.is_empty() {
        parts.push("empty".to_string());
    }
    let verdict = if is_deployable {
        "is valid"
    } else {
        "is valid Compose, but cannot be deployed"
    };
    format!("{} {verdict}: {}\n", application.namespace, parts.join(", "))
}

/// Repeats the containers of each service as Compose has them: its own as `container` and `resources`, and those of the services
/// that share its network as `companions`.
fn add_containers(application: &mut Value) {
    let services = application.get_mut("services").and_then(Value::as_object_mut);
    for (_, service) in services.into_iter().flatten() {
        let containers = service["template"]["containers"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let Some((own, others)) = containers.split_first() else {
            continue;
        };
        service["container"] = own["spec"].clone();
        service["resources"] = own["resources"].clone();
        if !others.is_empty() {
            let companion = |container: &Value| json!({"name": container["name"], "container": container["spec"], "resources": container["resources"]});
            service["companions"] = others.iter().map(companion).collect();
        }
    }
}

/// Returns the application as JSON, with secret contents redacted.
fn redacted(application: &Application) -> Value {
    let mut json = serde_json::to_value(application).expect("application serializes to JSON");
    let secrets = json.get_mut("secrets").and_then(Value::as_object_mut);
    for (name, secret) in secrets.into_iter().flatten() {
        let spec = application.secrets.iter().find(|(key, _)| key.as_str() == name);
        if let Some(content) = spec.and_then(|(_, spec)| spec.content.as_ref()) {
            secret["content"] = json!(format!("<{} bytes>", content.0.len()));
        }
    }
    json
}
