//! The requests of a plan, an apply and a deletion.

use gantry_client::{Client, KubernetesRequest, KubernetesResponse};
use gantry_kube_objects::Json as _;
use gantry_model::ApiError;
use gantry_proto::api::change::Action;
use serde_json::{Value, json};

use super::change::Change;
use super::objects::Object;
use super::report::Report;
use crate::args::Global;
use crate::failure::{Failure, Outcome};

/// The manifest is the desired state, as for a Compose project, so it takes its fields over from other managers.
const APPLY_QUERY: &str = "fieldManager=gantry&fieldValidation=Strict&force=true";

/// Sends requests, and reports their errors and warnings.
pub struct Session<'a> {
    global: &'a Global,
    client: &'a Client,
    report: &'a mut Report,
    /// The changes that were made.
    pub written: Vec<Change<'a>>,
}

/// The result of dry runs.
#[derive(Default)]
struct Preview<'a> {
    changes: Vec<Change<'a>>,
    /// The objects that must be written before the dry run of others can succeed.
    prerequisites: Vec<&'a Object>,
}

impl<'a> Session<'a> {
    /// Starts a session.
    pub const fn new(global: &'a Global, client: &'a Client, report: &'a mut Report) -> Self {
        Self {
            global,
            client,
            report,
            written: Vec::new(),
        }
    }

    /// Places the objects whose type only the cluster knows.
    pub async fn discover(&mut self, objects: &mut [Object]) -> Outcome {
        for object in objects.iter_mut().filter(|object| object.plural.is_empty()) {
            let path = object.api_path();
            let response = self.client.kubernetes(KubernetesRequest::Get(&path)).await?;
            let is_own = |one: &&Value| one.text("kind") == object.kind() && !one.text("name").contains('/');
            match response.body.items("resources").iter().find(is_own) {
                Some(found) => {
                    let resource = (found.text("name"), found.is_true("namespaced"));
                    object.place(resource, self.global.namespace.as_deref(), self.report);
                }
                None if matches!(response.code, 200 | 404) => {
                    let message = "neither the cluster nor the manifests have a CustomResourceDefinition for this kind";
                    self.report.error(&object.origin, "kind", message);
                }
                None => self.reject(object, &response),
            }
        }
        self.report.flush(self.global)
    }

    /// Returns what an apply would change.
    pub async fn plan(&mut self, objects: &'a [Object]) -> Result<Vec<Change<'a>>, Failure> {
        Ok(self.preview(&objects.iter().collect::<Vec<_>>()).await?.changes)
    }

    /// Writes the objects in order, once all dry runs have succeeded. Stops at the first write that fails.
    pub async fn apply(&mut self, objects: &'a [Object]) -> Outcome {
        let mut pending: Vec<&Object> = objects.iter().collect();
        while !pending.is_empty() {
            let Preview { prerequisites, .. } = self.preview(&pending).await?;
            let is_next = |object: &&Object| prerequisites.is_empty() || contains(&prerequisites, object);
            let (next, rest): (Vec<_>, Vec<_>) = pending.into_iter().partition(is_next);
            for object in next {
                match self.send(object, "").await? {
                    Ok(change) => self.written.push(change),
                    Err(response) => self.reject(object, &response),
                }
                self.report.flush(self.global)?;
            }
            pending = rest;
        }
        Ok(())
    }

    /// Deletes the objects that exist.
    pub async fn delete(&mut self, objects: &'a [Object]) -> Outcome {
        for object in objects {
            let path = format!("{}?propagationPolicy=Background", object.path());
            let response = self.client.kubernetes(KubernetesRequest::Delete(&path)).await?;
            match response.code {
                404 => {}
                200..300 => self.written.push(Change {
                    object,
                    action: Action::Delete,
                    details: Vec::new(),
                }),
                _ => self.reject(object, &response),
            }
        }
        self.report.flush(self.global)
    }

    async fn preview(&mut self, objects: &[&'a Object]) -> Result<Preview<'a>, Failure> {
        let mut preview = Preview::default();
        for object in objects {
            let response = match self.send(object, "&dryRun=All").await? {
                Ok(change) => {
                    preview.changes.push(change);
                    continue;
                }
                Err(response) => response,
            };
            let changed = preview.changes.iter().filter(|one| one.action != Action::Unchanged);
            let mut earlier = changed.map(|change| change.object);
            let Some(other) = earlier.find(|other| may_need(object, other, response.code)) else {
                self.reject(object, &response);
                continue;
            };
            let live = self.client.kubernetes(KubernetesRequest::Get(&object.path())).await?;
            preview.prerequisites.push(other);
            preview.changes.push(Change {
                object,
                action: if live.code == 200 {
                    Action::Update
                } else {
                    Action::Create
                },
                details: vec![format!("(the cluster can check it once {} is applied)", other.title())],
            });
        }
        self.report.flush(self.global)?;
        Ok(preview)
    }

    /// Applies one object with extra query parameters. The inner error is the response that refuses it.
    async fn send(
        &mut self,
        object: &'a Object,
        query: &str,
    ) -> Result<Result<Change<'a>, KubernetesResponse>, ApiError> {
        let path = object.path();
        let live = self.client.kubernetes(KubernetesRequest::Get(&path)).await?;
        if !matches!(live.code, 200 | 404) {
            return Ok(Err(live));
        }
        let path = format!("{path}?{APPLY_QUERY}{query}");
        let request = KubernetesRequest::Apply(&path, object.value());
        let response = self.client.kubernetes(request).await?;
        if !matches!(response.code, 200 | 201) {
            return Ok(Err(response));
        }
        for warning in &response.warnings {
            self.report.warn(&object.origin, warning);
        }
        let live = (live.code == 200).then_some(&live.body);
        Ok(Ok(Change::between(object, live, &response.body)))
    }

    fn reject(&mut self, object: &Object, response: &KubernetesResponse) {
        let unexplained = json!({"message": format!("the server responded with status {}", response.code)});
        let is_status = response.body.has("message");
        let status = if is_status { &response.body } else { &unexplained };
        self.report.reject(&object.origin, status);
    }
}

fn contains(objects: &[&Object], object: &Object) -> bool {
    objects.iter().any(|one| std::ptr::eq(*one, object))
}

/// Returns whether the cluster may have refused an object with this status code only because another is not applied yet.
fn may_need(object: &Object, other: &Object, code: u16) -> bool {
    let (value, is_missing) = (object.value(), matches!(code, 403 | 404));
    match other.built_in_kind() {
        "CustomResourceDefinition" => other.name() == format!("{}.{}", object.plural, object.group()),
        "Namespace" => is_missing && other.name() == object.namespace,
        "PriorityClass" => ["spec", "spec.template.spec", "spec.jobTemplate.spec.template.spec"]
            .iter()
            .any(|pod| value.at(pod).text("priorityClassName") == other.name()),
        kind @ ("ClusterRole" | "Role") => {
            is_missing && value.text("roleRef.kind") == kind && value.text("roleRef.name") == other.name()
        }
        _ => false,
    }
}
