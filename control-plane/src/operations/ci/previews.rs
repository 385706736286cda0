//! Opens and closes previews. `gantry_kube_translate::previews` decides each write.
//!
//! No role can express "a new namespace with this prefix", so the caller is authorized here, on the state that the write is decided on.

use gantry_auth::{Attributes, Authorizer, Scope, verb};
use gantry_kube_translate::previews;
use gantry_leader::admission::{Decision, unchanged};
use gantry_model::ci::{CiRule, USER_PREFIX};
use gantry_model::resource::{Expiry, Kind};
use gantry_model::{ApiError, DurationMs, Name};
use gantry_proto::api::{Empty, OpenPreviewReply, OpenPreviewRequest};
use gantry_state::State;

use super::rules::key;
use crate::context::current_call::Call;
use crate::context::{Context, lookup};

/// Serves `Ci.OpenPreview`.
pub async fn open(context: &Context, request: &OpenPreviewRequest) -> Result<OpenPreviewReply, ApiError> {
    let call = Call::required()?;
    let name = lookup::name(&request.namespace, "namespace")?;
    Call::set_target(name.as_str());
    let decide = |state: &State| -> Result<(OpenPreviewReply, Decision), ApiError> {
        let rule = authorize(state, &call, &name)?;
        let policy = rule.and_then(|rule| rule.previews.as_ref());
        let current = state.namespace(&name).and_then(|settings| settings.expiry.as_ref());
        let lifetime = request
            .lifetime_ms
            .map(DurationMs)
            .or(policy.map(|policy| policy.lifetime))
            .or(current.map(|expiry| expiry.lifetime))
            .unwrap_or(Expiry::LIFETIME_DEFAULT);
        let mut transaction = previews::open(state, context.env.as_ref(), &name, rule, lifetime)?;
        transaction.require.extend(rule.map(|rule| unchanged(state, key(rule))));
        let reply = OpenPreviewReply {
            domain: policy.map(|policy| policy.domain.clone()).unwrap_or_default(),
            lifetime_ms: lifetime.0,
        };
        Ok((reply, transaction.into()))
    };
    context.commit_returning(decide).await
}

/// Serves `Ci.ClosePreview`.
pub async fn close(context: &Context, namespace: &str) -> Result<Empty, ApiError> {
    let call = Call::required()?;
    let name = lookup::name(namespace, "namespace")?;
    Call::set_target(name.as_str());
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let rule = authorize(state, &call, &name)?;
        Ok(previews::close(state, context.env.as_ref(), &name, rule)?.into())
    };
    context.commit(decide).await?;
    Ok(Empty {})
}

/// Returns the rule that limits a calling job, or `None` for a caller who may update the namespace.
fn authorize<'a>(state: &'a State, call: &Call, namespace: &Name) -> Result<Option<&'a CiRule>, ApiError> {
    if let Some(name) = call.principal.name.strip_prefix(USER_PREFIX)
        && let Some(rule) = state.ci_rules().find(|rule| rule.name.as_str() == name)
    {
        return Ok(Some(rule));
    }
    let update = Attributes::new(verb::UPDATE, Kind::Namespace.plural(), Scope::Cluster).named(namespace.as_str());
    Authorizer::new(state.rbac()).authorize(&call.principal_in(state), &update)?;
    Ok(None)
}
