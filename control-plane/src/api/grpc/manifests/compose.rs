//! Checks, plans and applies a Compose project.

use gantry_apply::pulls::{ClusterImages, Pulls, name_secrets};
use gantry_apply::shared_data;
use gantry_compose::{Declarations, LoadResult, Options, Severity, Source, load_text};
use gantry_model::spec::Application;
use gantry_model::{ApiError, ErrorCode};
use gantry_proto::Convert;
use gantry_proto::api::{
    ApplyRequest, Change, ManifestChange, ManifestFormat, ManifestReply, ManifestRequest, PlanRequest,
};
use gantry_rpc::REQUEST_BYTES_MAX;
use prost::Message as _;

use super::loopback::Loopback;
use super::reply::Reply;
use super::{Goal, too_large, with_deadline};

/// A parsed project.
pub(super) struct Project {
    /// `None` if the text has errors.
    application: Option<Application>,
    declarations: Declarations,
    prune: bool,
    reply: Reply,
}

impl Project {
    /// Fails if the project is too large for a request.
    pub(super) fn parse(source: Source, request: ManifestRequest) -> Result<Self, ApiError> {
        let options = Options {
            project_name: Some(request.namespace).filter(|name| !name.is_empty()),
            environment: request.variables,
            profiles: request.profiles,
            ..Options::default()
        };
        let (loaded, declarations) = load_text(source, options);
        let LoadResult {
            mut application,
            images,
            diagnostics,
            ..
        } = loaded;
        let mut reply = Reply::new(ManifestFormat::Compose);
        reply.diagnostics = diagnostics;
        // Applying it could only delete services.
        if application
            .take_if(|application| application.services.is_empty())
            .is_some()
        {
            reply.note(
                Severity::Error,
                "no service is active",
                "define a service, or activate a profile",
            );
        }
        if let Some(application) = &mut application {
            Pulls::of(application, &images).store(application);
            let message: gantry_proto::api::Application = application.to_proto();
            if message.encoded_len() > REQUEST_BYTES_MAX {
                let error = too_large(format!("expands to more than {} MiB", REQUEST_BYTES_MAX >> 20));
                return Err(error.hint("split it into several projects"));
            }
            reply.namespaces.insert(application.namespace.to_string());
        }
        Ok(Self {
            application,
            declarations,
            prune: request.prune,
            reply,
        })
    }

    pub(super) async fn run(mut self, api: &Loopback, goal: Goal) -> Result<ManifestReply, ApiError> {
        if goal != Goal::Check
            && let Some(application) = self.application.take()
        {
            let namespace = application.namespace.to_string();
            if let Err(error) = with_deadline(self.submit(api, goal, application)).await {
                if matches!(
                    error.code,
                    ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Internal
                ) {
                    return Err(error);
                }
                self.reply
                    .diagnostics
                    .push(self.declarations.diagnostic(&namespace, &error));
            }
        }
        Ok(self.reply.finish())
    }

    async fn submit(&mut self, api: &Loopback, goal: Goal, mut application: Application) -> Result<(), ApiError> {
        let images = match api.images().await {
            // Every image then counts as one that may be pulled.
            Err(error) if error.code == ErrorCode::Denied => ClusterImages::default(),
            images => images?,
        };
        name_secrets(api, &mut application, &images).await?;
        for note in shared_data::copy(api, &mut application).await? {
            self.reply.note(Severity::Warning, &note, "");
        }
        let namespace = application.namespace.to_string();
        let prune = self.prune;
        let application = Some(application.to_proto());
        let changes = if goal == Goal::Apply {
            let request = ApplyRequest {
                application,
                prune,
                ..ApplyRequest::default()
            };
            api.apply(request).await?.changes
        } else {
            let request = PlanRequest {
                application,
                prune,
                ..PlanRequest::default()
            };
            let plan = api.plan(request).await?;
            self.reply.placements = plan.placements;
            plan.changes
        };
        self.reply.changes = changes.into_iter().map(|planned| change(&namespace, planned)).collect();
        Ok(())
    }
}

fn change(namespace: &str, change: Change) -> ManifestChange {
    ManifestChange {
        action: change.action,
        kind: change.kind().as_str_name().trim_start_matches("KIND_").to_lowercase(),
        namespace: namespace.to_string(),
        name: change.name,
        details: change.details,
        rollout: change.rollout,
    }
}
