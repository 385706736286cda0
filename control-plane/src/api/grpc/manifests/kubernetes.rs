//! Checks, plans and applies Kubernetes objects.

use gantry_apply::kubernetes::{Change, Object, Report, Session, parse, validate};
use gantry_compose::{Severity, Source};
use gantry_model::ApiError;
use gantry_proto::Convert;
use gantry_proto::api::{ManifestChange, ManifestFormat, ManifestReply, ManifestRequest};

use super::loopback::Loopback;
use super::reply::Reply;
use super::{Goal, too_large, with_deadline};

/// Maximum number of objects. An apply makes at least four requests for each.
const OBJECTS_MAX: usize = 500;

/// Parsed objects.
pub(super) struct Objects {
    objects: Vec<Object>,
    namespace: Option<String>,
    report: Report,
    reply: Reply,
}

impl Objects {
    /// Fails if there are too many.
    pub(super) fn parse(source: Source, request: ManifestRequest) -> Result<Self, ApiError> {
        let mut reply = Reply::new(ManifestFormat::Kubernetes);
        if request.prune {
            let hint = "delete the objects with `kubectl delete`";
            reply.note(Severity::Error, "pruning does not apply to Kubernetes manifests", hint);
        }
        if !request.variables.is_empty() || !request.profiles.is_empty() {
            let message = "variables and profiles have no effect on Kubernetes manifests";
            reply.note(Severity::Warning, message, "");
        }
        let namespace = Some(request.namespace).filter(|name| !name.is_empty());
        let mut report = Report::new(vec![source]);
        let objects = parse(&mut report);
        if objects.len() > OBJECTS_MAX {
            return Err(too_large(format!("has more than {OBJECTS_MAX} objects")));
        }
        Ok(Self {
            objects: validate(objects, &mut report, namespace.as_deref()),
            namespace,
            report,
            reply,
        })
    }

    pub(super) async fn run(mut self, api: &Loopback, goal: Goal) -> Result<ManifestReply, ApiError> {
        if goal == Goal::Check {
            self.report.warn_unchecked(&self.objects);
        } else if self.is_valid() {
            let mut session = Session::new(api, &mut self.report);
            with_deadline(session.discover(&mut self.objects, self.namespace.as_deref())).await?;
        }
        if self.is_valid() {
            let namespaces = self.objects.iter().map(|object| object.namespace.clone());
            self.reply.namespaces = namespaces.filter(|name| !name.is_empty()).collect();
        }
        if self.is_valid() && goal != Goal::Check {
            self.submit(api, goal).await?;
        }
        self.reply.diagnostics.extend_from_slice(self.report.diagnostics());
        if self.report.take_truncated() {
            self.reply
                .note(Severity::Warning, "further diagnostics are omitted", "");
        }
        Ok(self.reply.finish())
    }

    fn is_valid(&self) -> bool {
        self.report.errors() == 0 && self.reply.is_ok()
    }

    async fn submit(&mut self, api: &Loopback, goal: Goal) -> Result<(), ApiError> {
        let mut session = Session::new(api, &mut self.report);
        let mut changes = Vec::new();
        if goal == Goal::Plan {
            changes = with_deadline(session.plan(&self.objects)).await?;
        } else if let Err(error) = with_deadline(session.apply(&self.objects, &mut changes)).await {
            // A failed call could not list what was written.
            if changes.is_empty() {
                return Err(error);
            }
            let message = format!("the apply was interrupted: {}", error.reason);
            self.reply.note(Severity::Error, &message, "apply the manifest again");
        }
        self.reply.changes = changes.into_iter().map(change).collect();
        Ok(())
    }
}

pub(super) fn change(change: Change<'_>) -> ManifestChange {
    ManifestChange {
        action: change.action.into(),
        kind: change.object.kind().to_string(),
        namespace: change.object.namespace.clone(),
        name: change.object.name().to_string(),
        details: change.details.to_proto(),
        rollout: false,
    }
}
