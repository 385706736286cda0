//! The checks of FlowSchemas and PriorityLevelConfigurations that involve several fields.

use super::field::Field;
use crate::Json;
use crate::kind::KubeKind;

const VERBS: [&str; 9] = [
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "proxy",
    "update",
    "watch",
];

/// The number of bits of a flow's hash from which its queues are selected.
const HASH_BITS: f64 = 60.0;

/// Checks a whole object.
pub(super) fn check_kind(kind: KubeKind, field: &Field<'_>) {
    let is_exempt = || field.text("metadata.name") == "exempt";
    match kind {
        KubeKind::FlowSchema => {
            let precedence = field.get("spec.matchingPrecedence");
            precedence.invalid_if(
                *precedence == 1 && !is_exempt(),
                "may be 1 only in the schema named exempt",
            );
        }
        KubeKind::PriorityLevelConfiguration => {
            let kind = field.get("spec.type");
            kind.invalid_if(
                (*kind == "Exempt") != is_exempt(),
                "must be Exempt if and only if the name is exempt",
            );
            field
                .get("spec.exempt")
                .forbidden_if(*kind == "Limited", "must not be set if the type is Limited");
            if matches!(kind.text(""), "Exempt" | "Limited") {
                selected(&field.get("spec.limited"), *kind == "Limited");
            }
        }
        _ => {}
    }
}

/// Checks the part of an object that a section is about.
pub(super) fn check(name: &str, field: &Field<'_>) {
    match name {
        "FlowRule" => rule(field),
        "FlowSubject" => {
            if matches!(field.text("kind"), "User" | "Group") || field.kind() == KubeKind::ServiceAccount {
                for key in ["user", "group", "serviceAccount"] {
                    selected(&field.get(key), field.text("kind").eq_ignore_ascii_case(key));
                }
            }
            let account = field.get("serviceAccount.name");
            if !matches!(account.text(""), "" | "*") {
                account.check("subdomain");
            }
        }
        "LimitResponse" if matches!(field.text("type"), "Queue" | "Reject") => {
            selected(&field.get("queuing"), field["type"] == "Queue");
            let [hand, queues] =
                ["queuing.handSize", "queuing.queues"].map(|path| field.at(path).as_f64().unwrap_or(0.0));
            let is_too_large = hand > 0.0 && (hand > queues || hand * queues.log2() > HASH_BITS);
            field
                .get("queuing.handSize")
                .invalid_if(is_too_large, "is too large for the number of queues");
        }
        _ => {}
    }
}

/// Checks a field of a union.
fn selected(field: &Field<'_>, is_selected: bool) {
    field.required_if(is_selected, "must be set for this type");
    field.forbidden_if(!is_selected, "must not be set for this type");
}

fn rule(rule: &Field<'_>) {
    if !rule.has("resourceRules") && !rule.has("nonResourceRules") {
        rule.required("must have resourceRules or nonResourceRules");
    }
    for inner in rule.each("resourceRules") {
        inner
            .get("namespaces")
            .required_if(!inner.is_true("clusterScope"), "unless clusterScope is true");
    }
    for inner in rule.each("resourceRules").chain(rule.each("nonResourceRules")) {
        for key in ["verbs", "apiGroups", "resources", "namespaces", "nonResourceURLs"] {
            let list = inner.get(key);
            if list.items("").iter().any(|item| item == "*") {
                list.invalid_if(list.items("").len() > 1, "'*' must be the only item");
                continue;
            }
            for item in list.each("") {
                match key {
                    "verbs" => item.reported_at(&list).one_of(&VERBS),
                    "namespaces" => item.check("label"),
                    "nonResourceURLs" => {
                        let path = item.text("");
                        let has_inner_wildcard = path.strip_suffix("/*").unwrap_or(path).contains('*');
                        let is_invalid =
                            !path.starts_with('/') || path.contains(' ') || path.contains("//") || has_inner_wildcard;
                        item.invalid_if(
                            is_invalid,
                            "must be an absolute path without spaces, and with '*' only as its last segment",
                        );
                    }
                    _ => {}
                }
            }
        }
    }
}
