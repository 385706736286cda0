//! The report of a command whose services have failed: each root cause once, with the last log lines of its container, the services
//! that only wait for it, what still serves, and the next command.
//!
//! **Invariant:** a command in the report names its namespace, so it works from any directory.

mod cause;
pub mod excerpt;
mod project;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::OnceLock;

use futures::future::join_all;
use gantry_client::Client;
use gantry_model::Name;
use gantry_model::object::ServiceStatus;
use gantry_proto::api::{ExplainRequest, ListReleasesReply, ListReleasesRequest};

use self::cause::Cause;
use self::project::Project;
pub use self::project::meets;
use crate::args::Global;
use crate::failure::Failure;
use crate::output::{self, style};

/// Maximum number of causes that a report describes, and of services that it lists in a line.
const CAUSES_MAX: usize = 5;
const NAMES_MAX: usize = 10;

/// The options that select the cluster of this process, as far as the environment does not.
static CLUSTER_OPTIONS: OnceLock<String> = OnceLock::new();

/// Makes the commands in reports select the same cluster as this one.
pub fn set_context(global: &Global) {
    let mut options = Vec::new();
    let inherited = std::env::var_os("GANTRY_CONTEXT").map(PathBuf::from);
    if let Some(context) = global.context.as_deref().filter(|_| global.context != inherited) {
        // A name has no directory part.
        let absolute = std::path::absolute(context)
            .ok()
            .filter(|_| context.components().count() > 1);
        options.push(format!(
            "--context {}",
            absolute.as_deref().unwrap_or(context).display()
        ));
    }
    let servers = global.server.join(",");
    if servers != std::env::var("GANTRY_SERVER").unwrap_or_default() {
        options.push(format!("--server {servers}"));
    }
    if !options.is_empty() {
        CLUSTER_OPTIONS.get_or_init(|| options.join(" "));
    }
}

/// Adds the context of this process to the commands that a text quotes.
pub fn with_context(text: &str) -> String {
    let Some(option) = CLUSTER_OPTIONS.get() else {
        return text.to_string();
    };
    let add = |text: String, quote: char| text.replace(&format!("{quote}gantry "), &format!("{quote}gantry {option} "));
    ['`', '\''].into_iter().fold(text.to_string(), add)
}

/// A service that has not reached the goal of a command.
#[derive(Debug, Clone)]
pub struct Failed {
    /// The revision that the command has waited for.
    pub revision: u32,
    /// What the command has seen. The report replaces it if the replicas show a cause.
    pub reason: String,
}

/// What a report is about.
#[derive(Debug, Default)]
pub struct Incident {
    pub namespace: String,
    pub failed: BTreeMap<Name, Failed>,
    /// If the command has given up waiting, the words for that, such as `was not ready within 5s`.
    pub timeout: Option<String>,
    /// Whether to suggest a rollback, provided that the project has a release to return to.
    pub offers_rollback: bool,
    /// The services that the release has changed. Those that have not failed keep their change, so the project may run mixed versions.
    pub changed: BTreeSet<Name>,
}

/// A report that is ready to print.
#[derive(Debug, Default)]
pub struct Report {
    namespace: String,
    causes: Vec<Cause>,
    /// The lines about the rest of the project: a label and the services.
    context: Vec<(&'static str, Vec<String>)>,
    offers_rollback: bool,
}

impl Incident {
    /// Finds the causes. Whatever the caller may not read, or the cluster does not deliver, is left out.
    pub async fn investigate(&self, client: &Client) -> Report {
        let project = Project::read(client, &self.namespace).await;
        let roots = project.roots(self);
        let mut causes: Vec<Cause> = Vec::new();
        for cause in roots.iter().map(|root| Cause::of(&project, self, root)) {
            match causes.iter_mut().find(|earlier| earlier.text == cause.text) {
                Some(earlier) => earlier.services.extend(cause.services),
                None => causes.push(cause),
            }
        }
        for cause in &mut causes {
            cause.waiting = project.waiting_for(&cause.services);
        }
        let context = self.context(&project, &causes);
        let described = causes.iter_mut().take(CAUSES_MAX);
        join_all(described.map(|cause| self.add_details(client, cause))).await;
        Report {
            namespace: self.namespace.clone(),
            offers_rollback: self.offers_rollback && self.has_better_release(client, &causes).await,
            causes,
            context,
        }
    }

    /// Prints the report, and returns the failure of the command.
    pub async fn report(&self, client: &Client) -> Failure {
        self.investigate(client).await.print()
    }

    /// Asks the server, because the number of a release is not enough: a rollback skips the releases that equal the current one.
    async fn has_better_release(&self, client: &Client, causes: &[Cause]) -> bool {
        let request = ListReleasesRequest {
            namespace: self.namespace.clone(),
        };
        let history = client.cluster().list_releases(&request).await;
        let failed = causes.iter().flat_map(|cause| &cause.services);
        history.is_ok_and(|history| may_rollback_help(&history, failed.map(Name::as_str)))
    }

    /// Returns what still serves, and the services that neither do that nor are explained by `causes`.
    fn context(&self, project: &Project, causes: &[Cause]) -> Vec<(&'static str, Vec<String>)> {
        let mut serving = Vec::new();
        let mut unready = Vec::new();
        let mut running = Vec::new();
        for (name, member) in &project.members {
            let cause = causes.iter().find(|cause| cause.services.contains(name));
            let expected = self
                .failed
                .get(name)
                .map_or(member.service.revision, |failed| failed.revision);
            let is_explained = cause.is_some() || causes.iter().any(|cause| cause.waiting.contains(name));
            let is_done =
                |status: &ServiceStatus| status.is_converged() || status.replicas.completed >= status.replicas.desired;
            let is_idle = member.status.as_ref().is_some_and(is_done) || member.service.deleting;
            let culprit = cause.and_then(|cause| cause.culprit.as_ref());
            let is_updated = self.changed.contains(name) && !is_explained;
            match member.describe_serving(expected, culprit, is_updated) {
                Some(_) if project.is_migration(name) => running.push(name.to_string()),
                Some(text) => serving.push(text),
                None if is_explained || is_idle || member.service.spec.mode.is_job() => {}
                None => unready.push(name.to_string()),
            }
        }
        if serving.is_empty() && !project.members.is_empty() {
            serving.push("nothing".to_string());
        }
        let mut lines = vec![
            ("not ready yet", unready),
            ("still running", running),
            ("still serving", serving),
        ];
        lines.retain(|(_, services)| !services.is_empty());
        lines
    }

    async fn add_details(&self, client: &Client, cause: &mut Cause) {
        if let Some(culprit) = &cause.culprit {
            let excerpt = excerpt::read(client, culprit).await;
            if excerpt.is_log_empty
                && let Some(command) = cause.help.last_mut()
            {
                let service = &culprit.replica.service_name;
                *command = format!("see `gantry explain {}/{service}`", self.namespace);
            }
            cause.excerpt = excerpt.text;
        }
        let Some(name) = cause.services.first().filter(|_| cause.is_vague) else {
            return;
        };
        let request = ExplainRequest {
            namespace: self.namespace.clone(),
            object: name.to_string(),
            ..ExplainRequest::default()
        };
        let explained = client.cluster().explain(&request).await.unwrap_or_default();
        // The status lacks some problems of replicas, such as that their node is down.
        if let Some(shared) = explained
            .replica_reason
            .filter(|shared| !cause.text.contains(&shared.reason))
        {
            cause
                .text
                .push_str(&format!("; {}: {}", shared.replicas, shared.reason));
        }
        let has_remedy = cause.help.len() > 1;
        if !explained.hint.is_empty() && cause.culprit.is_none() && !has_remedy {
            cause.help.insert(0, explained.hint);
        }
    }
}

impl Report {
    /// Returns the services that have failed themselves.
    pub fn roots(&self) -> BTreeSet<&Name> {
        self.causes.iter().flat_map(|cause| &cause.services).collect()
    }

    /// Prints the report to stderr, and returns the failure of the command.
    pub fn print(&self) -> Failure {
        output::note_lines(&self.render(style::on_stderr()));
        Failure::REPORTED
    }

    fn render(&self, colored: bool) -> String {
        let namespace = &self.namespace;
        let (described, others) = self.causes.split_at(self.causes.len().min(CAUSES_MAX));
        let mut text = String::new();
        for cause in described {
            let noun = if cause.services.len() == 1 {
                "service"
            } else {
                "services"
            };
            let names = list(cause.services.iter().map(|name| format!("{namespace}/{name}")));
            text.push_str(&format!(
                "{} {noun} {names}: {}\n",
                style::error("error:", colored),
                cause.text
            ));
            text.push_str(&cause.excerpt);
            if !cause.waiting.is_empty() {
                text.push_str(&format!(
                    "  waiting for it: {}\n",
                    list(cause.waiting.iter().map(Name::to_string))
                ));
            }
        }
        if !others.is_empty() {
            let names = others.iter().flat_map(|cause| &cause.services);
            text.push_str(&format!("also failed: {}\n", list(names.map(Name::to_string))));
        }
        for (label, services) in &self.context {
            text.push_str(&format!("{label}: {}\n", list(services.iter().cloned())));
        }
        let rollback = format!("return to the previous release with `gantry compose -p {namespace} rollback`");
        let mut printed = BTreeSet::new();
        let help = described.iter().flat_map(|cause| &cause.help);
        for line in help.chain(self.offers_rollback.then_some(&rollback)) {
            if printed.insert(line) {
                text.push_str(&format!("{} {}\n", style::help("help:", colored), with_context(line)));
            }
        }
        text
    }
}

/// Returns whether there is a release to roll back to, in which one of these services has not failed too.
fn may_rollback_help<'a>(history: &ListReleasesReply, mut failed: impl Iterator<Item = &'a str>) -> bool {
    let previous = history
        .releases
        .iter()
        .find(|release| release.number == history.previous);
    previous.is_some_and(|release| failed.any(|name| release.failed_services.iter().all(|other| other != name)))
}

fn list(mut items: impl Iterator<Item = String>) -> String {
    let named = items.by_ref().take(NAMES_MAX).collect::<Vec<_>>().join(", ");
    match items.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use gantry_proto::api::Release;

    use super::*;

    #[test]
    fn no_rollback_is_suggested_to_a_release_with_the_same_failure() {
        for (previous, failed, expected) in [(1, "web", false), (1, "db", true), (0, "db", false)] {
            let first = Release {
                number: 1,
                failed_services: vec!["web".to_string()],
                ..Release::default()
            };
            let history = ListReleasesReply {
                releases: vec![first],
                previous,
            };
            assert_eq!(may_rollback_help(&history, std::iter::once(failed)), expected);
        }
    }
}
