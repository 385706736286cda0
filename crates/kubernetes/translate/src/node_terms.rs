//! Translates the terms of a node selector, which pods and PersistentVolumes have, into constraints.

use gantry_kube_objects::Json;
use gantry_model::spec::{Bound, Constraint, ConstraintKey, ConstraintOp};
use serde_json::Value;

/// Iterates over the constraints of a term. An error is a requirement that no constraint expresses.
pub(crate) fn constraints(term: &Value) -> impl Iterator<Item = Result<Constraint, &Value>> {
    let labels = term.items("matchExpressions").iter();
    let labels = labels.map(|requirement| (attribute(requirement.text("key")), requirement));
    // The only field that can be selected is the name.
    let fields = term.items("matchFields").iter();
    let fields = fields.map(|requirement| (ConstraintKey::Hostname, requirement));
    labels.chain(fields).map(|(key, requirement)| {
        constraint(key, requirement.text("operator"), &requirement.strings("values")).ok_or(requirement)
    })
}

/// Returns the attribute that a label of a Node shows.
pub(crate) fn attribute(label: &str) -> ConstraintKey {
    match label {
        "kubernetes.io/hostname" => ConstraintKey::Hostname,
        "kubernetes.io/os" | "beta.kubernetes.io/os" => ConstraintKey::Os,
        "kubernetes.io/arch" | "beta.kubernetes.io/arch" => ConstraintKey::Arch,
        _ => ConstraintKey::NodeLabel(label.to_string()),
    }
}

/// Translates a requirement; `None` if a constraint cannot express it.
fn constraint(key: ConstraintKey, operator: &str, values: &[String]) -> Option<Constraint> {
    let op = match operator {
        "In" | "NotIn" if values.is_empty() => return None,
        "In" => ConstraintOp::InExactly,
        "NotIn" => ConstraintOp::NotInExactly,
        "Exists" => ConstraintOp::Exists,
        "DoesNotExist" => ConstraintOp::Missing,
        "Gt" => ConstraintOp::Number(Bound::Above),
        "Lt" => ConstraintOp::Number(Bound::Below),
        _ => return None,
    };
    let value = values.join(",");
    // A constraint is stored as text.
    Some(Constraint { key, op, value }).filter(|constraint| constraint.to_string().parse().as_ref() == Ok(constraint))
}
