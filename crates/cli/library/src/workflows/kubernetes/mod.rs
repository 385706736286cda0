//! `gantry check`, `plan`, `apply` and `delete` for Kubernetes manifests, as a client of the Kubernetes API.
//!
//! Out of scope: the checks and the requests (`gantry-apply`).

mod files;
mod ingresses;
mod wait;

use gantry_apply::kubernetes::{Change, Object, Report, Session, parse, validate};
use gantry_client::Client;
use gantry_model::{ApiError, plural};
use gantry_proto::api::change::Action;
use serde_json::{Value, json};

pub use self::ingresses::Export;
use self::wait::Goal;
use super::changes::{action_name, sign};
use super::manifest::{ManifestArgs, emit_diagnostics};
use super::wait::WaitArgs;
use crate::args::Global;
use crate::failure::{Failure, Outcome};
use crate::output;

/// Kubernetes manifests that have passed the offline check.
pub struct Manifest {
    objects: Vec<Object>,
    log: Log,
}

/// A report, and how much of it has been printed.
struct Log {
    report: Report,
    printed: usize,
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
        return Err(ApiError::invalid(*option, "does not apply to Kubernetes manifests").into());
    }
    // Some of these may come from the environment, so they are not errors.
    for option in args.project_options() {
        output::note(&format!("warning: {option} has no effect on Kubernetes manifests"));
    }
    let mut report = Report::new(sources);
    let objects = validate(parse(&mut report), &mut report, global.namespace.as_deref());
    let mut log = Log { report, printed: 0 };
    log.flush(global, Ok(()))?;
    Ok(Some(Manifest { objects, log }))
}

impl Manifest {
    /// Prints the result of the offline check.
    pub fn check(mut self, global: &Global) -> Outcome {
        self.log.report.warn_unchecked(&self.objects);
        self.log.flush(global, Ok(()))?;
        let identity =
            |object: &Object| json!({"kind": object.kind(), "namespace": object.namespace, "name": object.name()});
        let objects: Vec<Value> = self.objects.iter().map(identity).collect();
        let json = json!({"objects": objects, "diagnostics": self.log.report.diagnostics()});
        let summary = || format!("the manifests are valid: {}\n", plural(self.objects.len(), "object"));
        global.print(&names(self.objects.iter()), &json, summary)
    }

    /// Prints what an apply would change.
    pub async fn plan(mut self, global: &Global) -> Outcome {
        let client = self.connect(global).await?;
        let planned = Session::new(&client, &mut self.log.report).plan(&self.objects).await;
        let changes = self.log.flush(global, planned)?;
        print(global, &changes, "no changes\n")
    }

    /// Creates or updates the objects.
    pub async fn apply(mut self, global: &Global, wait: &WaitArgs) -> Outcome {
        let client = self.connect(global).await?;
        let mut written = Vec::new();
        let applied = Session::new(&client, &mut self.log.report)
            .apply(&self.objects, &mut written)
            .await;
        if let Err(failure) = self.log.flush(global, applied) {
            let written = match names(written.iter().map(|change| change.object)) {
                names if names.is_empty() => "nothing was applied".to_string(),
                names => format!("only these objects were applied:\n{names}"),
            };
            output::note(&written);
            return Err(failure);
        }
        print(global, &written, "no changes\n")?;
        wait::until(&client, wait, &self.objects, Goal::Ready).await
    }

    /// Deletes the objects, in the reverse order of an apply.
    pub async fn delete(mut self, global: &Global, wait: &WaitArgs) -> Outcome {
        let client = self.connect(global).await?;
        self.objects.reverse();
        let mut written = Vec::new();
        let deleted = Session::new(&client, &mut self.log.report)
            .delete(&self.objects, &mut written)
            .await;
        let outcome = self.log.flush(global, deleted);
        print(global, &written, "nothing was deleted\n")?;
        outcome?;
        wait::until(&client, wait, &self.objects, Goal::Deleted).await
    }

    /// Looks up the custom types that the manifests do not define, and sorts the objects.
    async fn connect(&mut self, global: &Global) -> Result<Client, Failure> {
        let client = Client::open(global).await?;
        let mut session = Session::new(&client, &mut self.log.report);
        let discovered = session.discover(&mut self.objects, global.namespace.as_deref()).await;
        self.log.flush(global, discovered)?;
        Ok(client)
    }
}

impl Log {
    /// Prints the diagnostics of a step, and returns its result unless there is an error among them.
    fn flush<T>(&mut self, global: &Global, result: Result<T, ApiError>) -> Result<T, Failure> {
        let new = &self.report.diagnostics()[self.printed..];
        output::diagnostics(new, &self.report.sources);
        self.printed += new.len();
        if self.report.take_truncated() {
            output::note("further diagnostics are omitted");
        }
        let value = result?;
        if self.report.errors() == 0 {
            return Ok(value);
        }
        emit_diagnostics(global, self.report.diagnostics())?;
        output::note(&format!("\n{}", plural(self.report.errors(), "error")));
        Err(Failure::REPORTED)
    }
}

fn names<'a>(objects: impl Iterator<Item = &'a Object>) -> String {
    objects.map(Object::title).collect::<Vec<_>>().join("\n")
}

fn print(global: &Global, changes: &[Change<'_>], if_empty: &str) -> Outcome {
    let json = json!({"changes": changes.iter().map(change_json).collect::<Vec<_>>()});
    let text = || match changes {
        [] => if_empty.to_string(),
        changes => changes.iter().map(change_text).collect(),
    };
    let names = names(changes.iter().map(|change| change.object));
    global.print(&names, &json, text)
}

/// Formats the change like those of a Compose project.
fn change_text(change: &Change<'_>) -> String {
    let is_unchanged = change.action == Action::Unchanged;
    let note = if is_unchanged { " (unchanged)" } else { "" };
    let details: String = change.details.iter().map(|line| format!("    {line}\n")).collect();
    format!("{} {}{note}\n{details}", sign(change.action), change.object.title())
}

/// Returns the change for `--output json`.
fn change_json(change: &Change<'_>) -> Value {
    let details: Vec<String> = change.details.iter().map(ToString::to_string).collect();
    json!({
        "action": action_name(change.action), "kind": change.object.kind(), "namespace": change.object.namespace,
        "name": change.object.name(), "details": details,
    })
}
