//! Converts rollout and cron job actions from their protobuf representation.

use gantry_leader::admission::{CronAction, RolloutAction};
use gantry_model::ApiError;
use gantry_proto::api::{control_cron_job_request, control_rollout_request};

/// # Errors
/// Fails if the action is unspecified or unknown to this version.
pub fn rollout_action(action: control_rollout_request::Action) -> Result<RolloutAction, ApiError> {
    use control_rollout_request::Action;
    Ok(match action {
        Action::Pause => RolloutAction::Pause,
        Action::Resume => RolloutAction::Resume,
        Action::Promote => RolloutAction::Promote { all: false },
        Action::PromoteAll => RolloutAction::Promote { all: true },
        Action::Abort => RolloutAction::Abort,
        Action::Unspecified => return Err(unknown("rollout")),
    })
}

/// # Errors
/// Fails if the action is unspecified or unknown to this version.
pub fn cron_action(action: control_cron_job_request::Action) -> Result<CronAction, ApiError> {
    use control_cron_job_request::Action;
    Ok(match action {
        Action::Run => CronAction::Run,
        Action::Suspend => CronAction::Suspend,
        Action::Resume => CronAction::Resume,
        Action::Unspecified => return Err(unknown("cron job")),
    })
}

fn unknown(object: &str) -> ApiError {
    ApiError::invalid(object, "missing or unknown action").hint("use the same version of gantry as the servers")
}
