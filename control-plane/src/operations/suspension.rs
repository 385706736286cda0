//! `Cluster.StopServices` and `Cluster.StartServices`.

use gantry_env::Env;
use gantry_leader::admission::Decision;
use gantry_leader::admission::suspend::set_stop_timeout;
use gantry_model::{ApiError, Name};
use gantry_proto::api::{ApplyReply, ServicesRequest};
use gantry_state::State;

use super::messages;
use crate::context::Context;
use crate::lookup;

/// The admission of a stop or a start.
type Admit = fn(&State, &dyn Env, &Name, &[Name]) -> Result<Decision, ApiError>;

/// Stops or starts the services of the request.
pub async fn change(context: &Context, request: ServicesRequest, admit: Admit) -> Result<ApplyReply, ApiError> {
    let namespace = lookup::name(&request.namespace, "namespace")?;
    let names = request.services.iter().map(|name| lookup::name(name, "service"));
    let names = names.collect::<Result<Vec<Name>, ApiError>>()?;
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let mut decision = admit(state, context.env.as_ref(), &namespace, &names)?;
        set_stop_timeout(state, &mut decision, &namespace, &names, request.stop_timeout_seconds);
        Ok(decision)
    };
    let committed = context.commit(decide).await?;
    Ok(ApplyReply {
        changes: messages::changes(&committed.decision.changes),
        revision: committed.revision,
        release: 0,
    })
}
