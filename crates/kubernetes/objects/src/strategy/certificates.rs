//! Which part of a CertificateSigningRequest each of its subresources changes.

use serde_json::Value;

use super::restore;
use crate::Json;

/// Undoes what an update of this subresource cannot change. Only `approval` decides, and only `status` has the certificate.
pub(super) fn prepare_update(subresource: &str, old: &Value, new: &mut Value) {
    restore(old, new, "spec");
    match subresource {
        "approval" => {
            let conditions = new.items("status.conditions").to_vec();
            restore(old, new, "status");
            new.set_or_omit("status.conditions", conditions);
        }
        "status" => {
            let is_decision = |condition: &&Value| matches!(condition.text("type"), "Approved" | "Denied");
            let decisions = || old.items("status.conditions").iter().filter(is_decision);
            let submitted = new.items("status.conditions");
            if submitted.iter().filter(is_decision).ne(decisions()) {
                let others = submitted.iter().filter(|condition| !is_decision(condition));
                let conditions: Value = decisions().chain(others).cloned().collect();
                new.set_or_omit("status.conditions", conditions);
            }
        }
        _ => restore(old, new, "status"),
    }
}
