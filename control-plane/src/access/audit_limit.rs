//! Refuses the calls with which a user would push recent records out of the audit log.

use gantry_auth::{Attributes, Authorizer, GROUP_MASTERS, Principal, Scope, resource, verb};
use gantry_model::audit::AuditRecord;
use gantry_model::{ApiError, ErrorCode};
use gantry_state::{AUDIT_ACTIONS_PER_DAY_MAX, State};

/// Checks that the log has room for the record of an authorized call.
///
/// A call that needs no permission, such as a renewal or a logout, is never refused: it has no target to vary.
///
/// # Errors
/// Returns [`ErrorCode::Exhausted`] beyond the daily limit, unless the caller may `delete audit`.
pub fn check(state: &State, principal: &Principal, record: &AuditRecord) -> Result<(), ApiError> {
    let may_evict = || {
        let delete = Attributes::new(verb::DELETE, resource::AUDIT, Scope::Cluster);
        principal.is_in(GROUP_MASTERS) || Authorizer::new(state.rbac()).allows(principal, &delete)
    };
    if record.resource.is_empty() || state.audit_has_room(record) || may_evict() {
        return Ok(());
    }
    let reason = format!("has reached the limit of {AUDIT_ACTIONS_PER_DAY_MAX} different audited calls per day");
    Err(ApiError::new(ErrorCode::Exhausted, format!("user {}", principal.name), reason).hint(
        "wait until midnight UTC, or have an admin grant `delete audit` cluster-wide, which lets new records replace your oldest",
    ))
}

#[cfg(test)]
mod tests {
    use gantry_model::resource::UserSpec;
    use gantry_model::{Name, Timestamp};
    use gantry_state::{Op, Transaction};

    use super::*;

    #[test]
    fn new_calls_beyond_the_daily_limit_are_refused_except_for_admins() {
        let read = |user: &str, name: usize| AuditRecord {
            user: user.to_string(),
            resource: "secrets".to_string(),
            name: name.to_string(),
            ..AuditRecord::default()
        };
        let calls = 2 * AUDIT_ACTIONS_PER_DAY_MAX;
        let ops: Vec<Op> = (0..calls)
            .map(|name| Op::Audit(Box::new(read("alice", name))))
            .collect();
        let mut state = State::default();
        state.apply(1, 1, &Transaction::new(Timestamp(1), ops));
        let alice = Principal::user(&Name::new("alice").unwrap(), &UserSpec::default());
        let error = check(&state, &alice, &read("alice", calls)).unwrap_err();
        assert_eq!(error.code, ErrorCode::Exhausted);
        check(&state, &alice, &read("alice", 0)).unwrap();
        check(&state, &alice, &read("bob", calls)).unwrap();
        check(&state, &Principal::admin("root"), &read("alice", calls)).unwrap();
    }
}
