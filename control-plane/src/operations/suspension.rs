//! `Cluster.StopServices`, `StartServices` and `RestartServices`.

use gantry_env::Env;
use gantry_leader::admission::Decision;
use gantry_leader::admission::suspend::{self, set_stop_timeout};
use gantry_model::{ApiError, Name};
use gantry_proto::api::{ApplyReply, ServicesRequest};
use gantry_state::State;

use super::messages;
use crate::context::Context;
use crate::context::lookup;

/// The admission of a stop, a start or a restart.
type Admit = fn(&State, &dyn Env, &Name, &[Name]) -> Result<Decision, ApiError>;

/// Admits the start of services with their dependencies, for which they would otherwise wait forever.
pub fn start(state: &State, env: &dyn Env, namespace: &Name, names: &[Name]) -> Result<Decision, ApiError> {
    let mut names = names.to_vec();
    suspend::add_dependencies(state, namespace, &mut names);
    suspend::start(state, env, namespace, &names)
}

/// Stops, starts or restarts the services of the request.
pub async fn change(context: &Context, request: ServicesRequest, admit: Admit) -> Result<ApplyReply, ApiError> {
    let namespace = lookup::name(&request.namespace, "namespace")?;
    let names = request.services.iter().map(|name| lookup::name(name, "service"));
    let names = names.collect::<Result<Vec<Name>, ApiError>>()?;
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let mut names = names.clone();
        if request.all {
            names.extend(suspend::all(state, &namespace));
        }
        let mut decision = admit(state, context.env.as_ref(), &namespace, &names)?;
        set_stop_timeout(state, &mut decision, &namespace, &names, request.stop_timeout_seconds);
        Ok(decision)
    };
    let committed = context.commit_unless(request.dry_run, decide).await?;
    Ok(ApplyReply {
        changes: messages::changes(&committed.decision.changes),
        revision: committed.revision,
        release: 0,
    })
}
