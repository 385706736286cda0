//! Adds and removes the rules for CI jobs.
//!
//! **Invariant:** a rule's sessions and grants end in the transaction that removes it.

use gantry_auth::Authorizer;
use gantry_kube_translate::previews::check_template;
use gantry_leader::admission::{Decision, resources, unchanged};
use gantry_model::ci::{CiRule, USER_PREFIX};
use gantry_model::resource::{Resource, RoleBindingSpec, Spec, Subject};
use gantry_model::{ApiError, Name};
use gantry_proto::{Convert, api};
use gantry_state::{Key, Op, SignInKey, State, Transaction};

use crate::context::current_call::Call;
use crate::context::{Context, lookup};
use crate::oidc;
use crate::operations::bindings::find_role;
use crate::operations::sign_in::sessions;

/// Maximum number of rules. An exchange searches them for its audience.
const RULES_MAX: usize = 256;

/// Serves `Ci.AddCiRule`.
pub async fn add(context: &Context, request: &api::AddCiRuleRequest) -> Result<api::Empty, ApiError> {
    let call = Call::required()?;
    let mut rule = <CiRule as Convert<api::CiRule>>::from_proto(request.rule.clone().unwrap_or_default())?;
    Call::set_target(&rule.user());
    let object = key(&rule).to_string();
    rule.validate()
        .map_err(|violations| violations.into_error(object.clone()))?;
    if rule.previews.is_some() != (request.namespace.is_empty() && request.role.is_empty()) {
        let error = ApiError::invalid(object, "must give either a role in a namespace, or previews");
        return Err(error.hint("use -n NAMESPACE or --preview-prefix, and add a second rule for the other"));
    }
    if let Err(error) = oidc::discover(context, &rule.issuer).await {
        return Err(ApiError::invalid(object, error.to_string()).hint("check --issuer and --ca-file"));
    }
    rule.used.recorded_since = context.env.now();
    let decide = |state: &State| -> Result<Decision, ApiError> {
        check_among_others(state, &rule)?;
        let mut transaction = Transaction::new(context.env.now(), Vec::new());
        if let Some(previews) = &rule.previews {
            previews
                .template
                .as_ref()
                .map(|template| check_template(state, template))
                .transpose()?;
        } else {
            let binding = binding(state, &call, &rule, request)?;
            Authorizer::new(state.rbac()).check_escalation(&call.principal, &binding)?;
            transaction = resources::create(state, context.env.as_ref(), &binding)?.transaction;
        }
        transaction.ops.push(Op::put(rule.clone()));
        // Storing the cluster again makes two concurrent additions conflict.
        transaction.ops.extend(state.cluster().cloned().map(Op::put));
        Ok(transaction.requiring(unchanged(state, Key::Cluster)).into())
    };
    context.commit(decide).await?;
    Ok(api::Empty {})
}

/// Serves `Ci.ListCiRules`.
pub async fn list(context: &Context) -> Result<api::ListCiRulesReply, ApiError> {
    let state = context.raft.linearizable().await?;
    let rules = state.ci_rules().map(Convert::<api::CiRule>::to_proto).collect();
    Ok(api::ListCiRulesReply { rules })
}

/// Serves `Ci.RemoveCiRule`. The rule's previews remain until they expire.
pub async fn remove(context: &Context, name: &str) -> Result<api::Empty, ApiError> {
    let name = lookup::name(name, "CI rule")?;
    Call::set_target(&format!("{USER_PREFIX}{name}"));
    let decide = |state: &State| -> Result<Decision, ApiError> {
        let Some(rule) = state.ci_rules().find(|rule| rule.name == name) else {
            return Err(ApiError::not_found(format!("CI rule {name}"), "does not exist").hint("see `gantry ci ls`"));
        };
        let user = rule.user();
        let mut transaction = Transaction::new(context.env.now(), vec![Op::Delete(key(rule))]);
        for session in state.sessions().filter(|session| session.user == user) {
            transaction.ops.push(sessions::deletion(session));
        }
        resources::remove_from_bindings(state, &user, &mut transaction);
        Ok(transaction.requiring(unchanged(state, key(rule))).into())
    };
    context.commit(decide).await?;
    Ok(api::Empty {})
}

pub(super) fn key(rule: &CiRule) -> Key {
    Key::SignIn(SignInKey::CiRule(rule.name.to_string()))
}

fn check_among_others(state: &State, rule: &CiRule) -> Result<(), ApiError> {
    let object = key(rule).to_string();
    for other in state.ci_rules() {
        let shared = if other.name == rule.name {
            "name"
        } else if other.audience == rule.audience {
            "audience"
        } else if let (Some(own), Some(theirs)) = (&rule.previews, &other.previews)
            && (own.prefix.starts_with(&theirs.prefix) || theirs.prefix.starts_with(&own.prefix))
        {
            "prefix"
        } else {
            continue;
        };
        let error = ApiError::conflict(
            object,
            format!("its {shared} conflicts with that of rule {}", other.name),
        );
        return Err(error.hint(format!(
            "choose another {shared}, or run `gantry ci rm {}` first",
            other.name
        )));
    }
    if state.ci_rules().count() >= RULES_MAX {
        let error = ApiError::exhausted(object, format!("the cluster already has {RULES_MAX} rules"));
        return Err(error.hint("remove one with `gantry ci rm`"));
    }
    Ok(())
}

fn binding(state: &State, call: &Call, rule: &CiRule, request: &api::AddCiRuleRequest) -> Result<Resource, ApiError> {
    let namespace = lookup::name(&request.namespace, "namespace")?;
    let spec = RoleBindingSpec {
        role: find_role(state, call, &request.namespace, lookup::name(&request.role, "role")?)?,
        subjects: vec![Subject::User(rule.user())],
    };
    let name = Name::long(format!("ci-{}", rule.name)).expect("a name with a short prefix is a long name");
    Ok(Resource::new(Some(namespace), name, Spec::RoleBinding(spec)))
}
