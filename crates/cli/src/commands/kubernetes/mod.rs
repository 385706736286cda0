//! `gantry check`, `plan`, `apply` and `delete` for Kubernetes manifests, as a client of the Kubernetes API.
//!
//! **Invariant:** an apply writes nothing until every object has passed a dry run, except for the namespaces and definitions without
//! which a dry run of the others is impossible.

mod change;
mod files;
mod objects;
mod report;
mod session;
mod wait;

use gantry_client::Client;
use gantry_model::{ApiError, ErrorCode, plural};
use serde_json::{Value, json};

use self::change::Change;
use self::objects::Object;
use self::report::Report;
use self::session::Session;
use self::wait::Goal;
use super::follow::WaitArgs;
use super::manifest::ManifestArgs;
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;

/// Kubernetes manifests that have passed the offline check.
pub struct Manifest {
    objects: Vec<Object>,
    report: Report,
}

/// Reads and checks the files if they are Kubernetes manifests. `options` are those of the command that only apply to Compose
/// projects, and whether each is given.
///
/// # Errors
/// Fails if such an option is given, or the manifests are invalid. Their diagnostics have already been printed.
pub fn read(global: &Global, args: &ManifestArgs, options: &[(&str, bool)]) -> Result<Option<Manifest>, Failure> {
    let Some(sources) = files::read(args.files())? else {
        return Ok(None);
    };
    if let Some((option, _)) = options.iter().find(|(_, is_given)| *is_given) {
        return Err(ApiError::new(ErrorCode::Invalid, *option, "does not apply to Kubernetes manifests").into());
    }
    // Some of these may come from the environment, so they are not errors.
    for option in args.project_options() {
        output::note(&format!("warning: {option} has no effect on Kubernetes manifests"));
    }
    let mut report = Report::new(sources);
    let objects = objects::load(&mut report, global.namespace.as_deref());
    report.flush(global)?;
    Ok(Some(Manifest { objects, report }))
}

impl Manifest {
    /// Prints the result of the offline check.
    pub fn check(mut self, global: &Global) -> Outcome {
        for object in self.objects.iter().filter(|object| object.plural.is_empty()) {
            let message = "not checked, because the manifests do not define this kind; `gantry plan` asks the cluster";
            self.report.warn(&object.origin, message);
        }
        self.report.flush(global)?;
        let identity =
            |object: &Object| json!({"kind": object.kind(), "namespace": object.namespace, "name": object.name()});
        let objects: Vec<Value> = self.objects.iter().map(identity).collect();
        let json = json!({"objects": objects, "diagnostics": self.report.diagnostics()});
        let summary = || format!("the manifests are valid: {}\n", plural(self.objects.len(), "object"));
        Ok(output::object(
            global.output,
            &names(self.objects.iter()),
            &json,
            summary,
        )?)
    }

    /// Prints what an apply would change.
    pub async fn plan(mut self, global: &Global) -> Outcome {
        let client = self.connect(global).await?;
        let mut session = Session::new(global, &client, &mut self.report);
        let changes = session.plan(&self.objects).await?;
        print(global, &changes, "no changes\n")
    }

    /// Creates or updates the objects.
    pub async fn apply(mut self, global: &Global, wait: &WaitArgs) -> Outcome {
        let client = self.connect(global).await?;
        let mut session = Session::new(global, &client, &mut self.report);
        if let Err(failure) = session.apply(&self.objects).await {
            let written = match names(session.written.iter().map(|change| change.object)) {
                names if names.is_empty() => "nothing was applied".to_string(),
                names => format!("only these objects were applied:\n{names}"),
            };
            output::note(&written);
            return Err(failure);
        }
        print(global, &session.written, "no changes\n")?;
        Ok(wait::until(&client, wait, &self.objects, Goal::Ready).await?)
    }

    /// Deletes the objects, in the reverse order of an apply.
    pub async fn delete(mut self, global: &Global, wait: &WaitArgs) -> Outcome {
        let client = self.connect(global).await?;
        self.objects.reverse();
        let mut session = Session::new(global, &client, &mut self.report);
        let outcome = session.delete(&self.objects).await;
        print(global, &session.written, "nothing was deleted\n")?;
        outcome?;
        Ok(wait::until(&client, wait, &self.objects, Goal::Deleted).await?)
    }

    /// Looks up the custom types that the manifests do not define, and sorts the objects.
    async fn connect(&mut self, global: &Global) -> Result<Client, Failure> {
        let client = Client::open(global).await?;
        let mut session = Session::new(global, &client, &mut self.report);
        session.discover(&mut self.objects).await?;
        self.objects.sort_by_key(rank);
        Ok(client)
    }
}

/// Orders objects after those that they refer to. Webhooks come last, because they would intercept the rest before their pods run.
fn rank(object: &Object) -> u8 {
    match object.built_in_kind() {
        "Namespace" => 0,
        "CustomResourceDefinition" | "PriorityClass" | "StorageClass" | "ClusterRole" | "Role" => 1,
        kind if kind == "CronJob" || wait::WORKLOADS.contains(&kind) => 3,
        "" => 4,
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => 5,
        _ => 2,
    }
}

fn names<'a>(objects: impl Iterator<Item = &'a Object>) -> String {
    objects.map(Object::title).collect::<Vec<_>>().join("\n")
}

fn print(global: &Global, changes: &[Change<'_>], if_empty: &str) -> Outcome {
    let json = json!({"changes": changes.iter().map(Change::json).collect::<Vec<_>>()});
    let text = || match changes {
        [] => if_empty.to_string(),
        changes => changes.iter().map(Change::text).collect(),
    };
    let names = names(changes.iter().map(|change| change.object));
    Ok(output::object(global.output, &names, &json, text)?)
}
