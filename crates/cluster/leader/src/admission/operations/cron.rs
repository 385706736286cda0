//! Manual cron job actions: run now, suspend and resume.

use gantry_env::{Env, FreshIds};
use gantry_model::event::EventKind;
use gantry_model::object::Service;
use gantry_model::spec::ServiceSpec;
use gantry_model::{ApiError, ErrorCode, NAME_LENGTH_MAX, Name, Timestamp};
use gantry_reconcile::{cron_run, run_name};
use gantry_state::State;

use crate::admission::specs::services::update_service;
use crate::admission::specs::update_cause::UpdateCause;
use crate::admission::specs::validate;
use crate::admission::{Decision, TransactionBuilder};

/// An action on a cron job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CronAction {
    /// Start a run now, outside the schedule.
    Run,
    /// Stop starting runs.
    Suspend,
    /// Start runs again from the next scheduled time.
    Resume,
}

/// Admits an action on a cron job. Also returns the name of the run, if one is started.
///
/// # Errors
/// Fails if the service is not a cron job, or if the run would exceed the cluster's replica limit or the limit of runs
/// per minute.
pub fn control_cron(
    state: &State,
    env: &dyn Env,
    service: &Service,
    action: CronAction,
) -> Result<(Decision, Option<Name>), ApiError> {
    let Some(cron) = &service.spec.cron else {
        return Err(
            ApiError::about(ErrorCode::Invalid, service.reference(), "is not a cron job")
                .hint("cron jobs have x-gantry.cron in their manifest: see `gantry cron ls`"),
        );
    };
    let mut builder = TransactionBuilder::new(state, env);
    let suspend = match action {
        CronAction::Run => return run(builder, service),
        CronAction::Suspend => true,
        CronAction::Resume => false,
    };
    let mut spec = ServiceSpec::clone(&service.spec);
    let mut cron = cron.clone();
    cron.suspend = suspend;
    spec.cron = Some(cron);
    let cause = if suspend {
        UpdateCause::Suspend
    } else {
        UpdateCause::Resume
    };
    update_service(&mut builder, service, spec, cause)?;
    Ok((builder.finish(), None))
}

/// Maximum number of runs per minute, including the scheduled one.
const RUNS_PER_MINUTE: usize = 10;

/// Returns candidate names for a manual run: the name for this minute, which a scheduled run may have taken, then
/// numbered names.
fn names(service: &Service, now: Timestamp) -> impl Iterator<Item = Name> {
    let by_minute = run_name(&service.name, now);
    let numbered = by_minute.clone().into_iter().flat_map(|name| {
        let number = move |number| {
            let text = name.as_str();
            let (base, stamp) = text.rsplit_once('-').unwrap_or((text, ""));
            let max_len = NAME_LENGTH_MAX.saturating_sub(stamp.len() + 4);
            let base = base.get(..base.len().min(max_len)).unwrap_or(base);
            Name::new(format!("{base}-{stamp}-{number}")).ok()
        };
        (2..=RUNS_PER_MINUTE).filter_map(number)
    });
    by_minute.into_iter().chain(numbered)
}

fn run(mut builder: TransactionBuilder<'_>, service: &Service) -> Result<(Decision, Option<Name>), ApiError> {
    validate::grow(&mut builder, &service.object(), None, service.spec.mode)?;
    let now = builder.env.now();
    let is_free = |name: &Name| builder.state.service_named(&service.namespace, name).is_none();
    let name = names(service, now).find(is_free).ok_or_else(|| {
        ApiError::about(
            ErrorCode::Conflict,
            service.reference(),
            "was run too often in this minute",
        )
        .hint("try again in the next minute")
    })?;
    let run = cron_run(service, builder.env.service_id(), name.clone(), now, now);
    builder.require.extend(run.require);
    builder.record(
        service.reference(),
        EventKind::RunStarted,
        format!("{name}, started manually"),
    );
    builder.ops.extend(run.ops);
    Ok((builder.finish(), Some(name)))
}
