//! The requests of a plan, an apply and a deletion.

use gantry_client::{KubernetesRequest, KubernetesResponse};
use gantry_kube_objects::Json as _;
use gantry_kube_objects::KubeKind;
use gantry_model::{ApiError, ChangeDetail};
use gantry_proto::api::change::Action;
use serde_json::{Value, json};

use super::change::Change;
use super::objects::{Object, rank};
use super::report::Report;
use crate::Cluster;

/// The manifest is the desired state, as for a Compose project, so it takes its fields over from other managers.
const APPLY_QUERY: &str = "fieldManager=gantry&fieldValidation=Strict&force=true";

/// The query of a plan. Gantry's own parameter adds a warning for each replica that would move to make room for the object.
const PLAN_QUERY: &str = "&dryRun=All&planMoves=true";

/// Sends requests, and adds their refusals and warnings to a report.
pub struct Session<'s> {
    cluster: &'s dyn Cluster,
    report: &'s mut Report,
}

/// The result of dry runs.
#[derive(Default)]
struct Preview<'a> {
    changes: Vec<Change<'a>>,
    /// The objects that must be written before the dry run of others can succeed.
    prerequisites: Vec<&'a Object>,
}

impl<'s> Session<'s> {
    /// Starts a session.
    pub fn new(cluster: &'s dyn Cluster, report: &'s mut Report) -> Self {
        Self { cluster, report }
    }

    /// Places the objects whose type only the cluster knows, and sorts all into the order of an apply.
    ///
    /// # Errors
    /// Fails if no server responds.
    pub async fn discover(&mut self, objects: &mut [Object], namespace: Option<&str>) -> Result<(), ApiError> {
        for object in objects.iter_mut() {
            if !object.plural.is_empty() {
                continue;
            }
            let path = object.api_path();
            let response = self.cluster.kubernetes(KubernetesRequest::Get(&path)).await?;
            let is_own =
                |resource: &&Value| resource.text("kind") == object.kind() && !resource.text("name").contains('/');
            match response.body.items("resources").iter().find(is_own) {
                Some(found) => {
                    let resource = (found.text("name"), found.is_true("namespaced"));
                    object.place(resource, namespace, self.report);
                }
                None if matches!(response.code, 200 | 404) => {
                    let message = "neither the cluster nor the manifests have a CustomResourceDefinition for this kind";
                    self.report.error(&object.origin, "kind", message);
                }
                None => self.reject(object, &response),
            }
        }
        objects.sort_by_key(rank);
        Ok(())
    }

    /// Returns what an apply would change.
    ///
    /// # Errors
    /// Fails if no server responds.
    pub async fn plan<'a>(&mut self, objects: &'a [Object]) -> Result<Vec<Change<'a>>, ApiError> {
        let all: Vec<&Object> = objects.iter().collect();
        Ok(self.preview(&all, PLAN_QUERY).await?.changes)
    }

    /// Writes the objects in order, once all dry runs have succeeded, and adds each change to `written`. Stops at the first error in
    /// the report.
    ///
    /// # Errors
    /// Fails if no server responds.
    pub async fn apply<'a>(&mut self, objects: &'a [Object], written: &mut Vec<Change<'a>>) -> Result<(), ApiError> {
        let mut pending: Vec<&Object> = objects.iter().collect();
        while !pending.is_empty() {
            let (next, rest) = self.preview(&pending, "&dryRun=All").await?.split(&pending);
            for object in next {
                if self.report.errors() > 0 {
                    return Ok(());
                }
                match self.send(object, "").await? {
                    Ok(change) => written.push(change),
                    Err(response) => self.reject(object, &response),
                }
            }
            pending = if self.report.errors() > 0 { Vec::new() } else { rest };
        }
        Ok(())
    }

    /// Deletes the objects that exist, and adds each change to `written`.
    ///
    /// # Errors
    /// Fails if no server responds.
    pub async fn delete<'a>(&mut self, objects: &'a [Object], written: &mut Vec<Change<'a>>) -> Result<(), ApiError> {
        for object in objects {
            let path = format!("{}?propagationPolicy=Background", object.path());
            let response = self.cluster.kubernetes(KubernetesRequest::Delete(&path)).await?;
            match response.code {
                404 => {}
                200..300 => written.push(Change {
                    object,
                    action: Action::Delete,
                    details: Vec::new(),
                }),
                _ => self.reject(object, &response),
            }
        }
        Ok(())
    }

    async fn preview<'a>(&mut self, objects: &[&'a Object], query: &str) -> Result<Preview<'a>, ApiError> {
        let mut preview = Preview::default();
        for &object in objects {
            let response = match self.send(object, query).await? {
                Ok(change) => {
                    preview.changes.push(change);
                    continue;
                }
                Err(response) => response,
            };
            let Some(other) = preview.needed_by(object, response.code) else {
                self.reject(object, &response);
                continue;
            };
            let live = self.cluster.kubernetes(KubernetesRequest::Get(&object.path())).await?;
            preview.prerequisites.push(other);
            preview.changes.push(Change {
                object,
                action: if live.code == 200 {
                    Action::Update
                } else {
                    Action::Create
                },
                details: vec![ChangeDetail::note(format!(
                    "(the cluster can check it once {} is applied)",
                    other.title()
                ))],
            });
        }
        Ok(preview)
    }

    /// Applies one object with extra query parameters. The inner error is the response that refuses it.
    async fn send<'a>(
        &mut self,
        object: &'a Object,
        query: &str,
    ) -> Result<Result<Change<'a>, KubernetesResponse>, ApiError> {
        let path = object.path();
        let live = self.cluster.kubernetes(KubernetesRequest::Get(&path)).await?;
        if !matches!(live.code, 200 | 404) {
            return Ok(Err(live));
        }
        let path = format!("{path}?{APPLY_QUERY}{query}");
        let request = KubernetesRequest::Apply(&path, object.value());
        let response = self.cluster.kubernetes(request).await?;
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

impl<'a> Preview<'a> {
    /// Returns an earlier object whose change may be all that a refused object lacks.
    fn needed_by(&self, object: &Object, code: u16) -> Option<&'a Object> {
        let changed = self.changes.iter().filter(|change| change.action != Action::Unchanged);
        let mut earlier = changed.map(|change| change.object);
        earlier.find(|other| may_need(object, other, code))
    }

    /// Splits objects into those that can be written now, and the rest.
    fn split(&self, objects: &[&'a Object]) -> (Vec<&'a Object>, Vec<&'a Object>) {
        let needed = &self.prerequisites;
        let is_next =
            |object: &&Object| needed.is_empty() || needed.iter().any(|dependency| std::ptr::eq(*dependency, *object));
        objects.iter().copied().partition(is_next)
    }
}

/// Returns whether the cluster may have refused an object with this status code only because another is not applied yet.
fn may_need(object: &Object, other: &Object, code: u16) -> bool {
    let value = object.value();
    let is_missing = matches!(code, 403 | 404);
    match other.built_in_kind() {
        KubeKind::CustomResourceDefinition => other.name() == format!("{}.{}", object.plural, object.group()),
        KubeKind::Namespace => is_missing && other.name() == object.namespace,
        KubeKind::PriorityClass => ["spec", "spec.template.spec", "spec.jobTemplate.spec.template.spec"]
            .iter()
            .any(|pod| value.at(pod).text("priorityClassName") == other.name()),
        kind @ (KubeKind::ClusterRole | KubeKind::Role) => {
            is_missing && value.at("roleRef").kind() == kind && value.text("roleRef.name") == other.name()
        }
        _ => false,
    }
}
