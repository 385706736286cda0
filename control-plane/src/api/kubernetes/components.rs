//! `ComponentStatus`. The leader is the scheduler and the controller manager, so all components are healthy if a read is possible.

use axum::response::Response;
use gantry_kube_objects::selector::{FieldSelector, parse_labels};
use gantry_kube_objects::{KubeKind, Status};
use serde_json::{Value, json};

use super::format::Format;
use super::request::Request;

const NAMES: [&str; 3] = ["controller-manager", "raft", "scheduler"];

/// Returns the status of one component, or a list.
pub async fn serve(request: &Request) -> Result<Response, Status> {
    let format = Format::of(request)?;
    let labels = parse_labels(request.query.text("labelSelector"))?;
    let fields = FieldSelector::parse(request.resource(), request.query.text("fieldSelector"))?;
    request.linearizable().await?;
    let requested = request.target.name.as_str();
    let names = NAMES
        .into_iter()
        .filter(|name| requested.is_empty() || requested == *name);
    let components = names.map(|name| {
        let conditions = json!([{"type": "Healthy", "status": "True", "message": "ok"}]);
        json!({"kind": KubeKind::ComponentStatus, "apiVersion": "v1", "metadata": {"name": name}, "conditions": conditions})
    });
    let selected = components.filter(|component| labels.matches_json(&Value::Null) && fields.matches(component));
    format.respond(request, selected.collect())
}
