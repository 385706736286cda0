//! The calls with which a user signs in. They need no credential, so each is bounded in size and rate.
//!
//! # Example
//!
//! [`start`] gives ann's CLI a URL and a secret. Her browser returns from the provider with a code, which the CLI passes to [`finish`]
//! with that secret. The server redeems the code, and stores a session with the refresh token. ann gets only the session's own token.

use std::net::IpAddr;

use gantry_auth::{Principal, verb};
use gantry_leader::admission::{Decision, unchanged};
use gantry_model::audit::{AuditOutcome, AuditRecord};
use gantry_model::sign_in::{Provider, ProviderGrant, ProviderToken, Session};
use gantry_model::{ApiError, Bytes64, ErrorCode};
use gantry_proto::api::{FinishSignInReply, FinishSignInRequest, SignInOptions, StartSignInReply, StartSignInRequest};
use gantry_state::{Op, State};
use prost::Message;

use super::{providers, sessions};
use crate::context::Context;
use crate::oidc::{self, Client, OidcError, Profile, Tokens};

/// Maximum size of a request, most of which is passed on to the provider.
const REQUEST_BYTES_MAX: usize = 16 << 10;

/// Serves `SignIn.ListSignInOptions`.
pub fn options(context: &Context) -> SignInOptions {
    SignInOptions {
        providers: names(&context.raft.shared_state()),
    }
}

/// Serves `SignIn.StartSignIn`.
pub async fn start(
    context: &Context,
    request: &StartSignInRequest,
    source: IpAddr,
) -> Result<StartSignInReply, ApiError> {
    admit(context, request, source)?;
    let provider = select(&context.raft.linearizable().await?, &request.provider)?;
    check_flow(context, &request.redirect_uri)?;
    let started = match Client::open(context, &provider).await {
        Ok(client) if request.redirect_uri.is_empty() => client.start_on_device().await,
        Ok(client) => client.start_in_browser(&request.redirect_uri),
        Err(error) => Err(error),
    };
    started
        .map_err(|error| failure(&provider, &error))
        .inspect_err(|error| tracing::warn!(%source, %error, "failed to start a sign-in"))
}

/// Serves `SignIn.FinishSignIn`.
pub async fn finish(
    context: &Context,
    request: &FinishSignInRequest,
    source: IpAddr,
) -> Result<FinishSignInReply, ApiError> {
    admit(context, request, source)?;
    let provider = select(&context.raft.linearizable().await?, &request.provider)?;
    check_flow(context, &request.redirect_uri)?;
    let mut audit = AuditRecord {
        user: Principal::anonymous().name,
        method: "gantry.api.v1.SignIn/FinishSignIn".to_string(),
        ..sessions::audit_record(context, verb::CREATE, &source.to_canonical().to_string())
    };
    let result = match Box::pin(redeem(context, &provider, request)).await {
        Ok((profile, tokens)) => {
            // A refusal stays anonymous, or each account of a public provider would get its own share of the audit log.
            audit.name.clone_from(&profile.user);
            open_session(context, &provider, &profile, tokens, &audit).await
        }
        Err(error)
            if request.redirect_uri.is_empty()
                && matches!(error.code(), Some("authorization_pending" | "slow_down")) =>
        {
            Ok(FinishSignInReply {
                slow_down: error.code() == Some("slow_down"),
                ..FinishSignInReply::default()
            })
        }
        Err(error) => Err(failure(&provider, &error)),
    };
    if let Err(error) = &result {
        tracing::warn!(%source, %error, "refused a sign-in");
        audit.outcome = match error.code == ErrorCode::Denied {
            true => AuditOutcome::Denied,
            false => AuditOutcome::Failed,
        };
        context.audit_later(audit.bounded());
    }
    result
}

fn admit(context: &Context, request: &impl Message, source: IpAddr) -> Result<(), ApiError> {
    if request.encoded_len() > REQUEST_BYTES_MAX {
        return Err(ApiError::invalid(
            "sign-in",
            format!("the request exceeds {REQUEST_BYTES_MAX} bytes"),
        ));
    }
    oidc::throttle(context, source)
}

/// Refuses the device flow unless this server allows it. Nothing ties a device code to the user who confirms it, so a stranger can have
/// one confirmed. [`finish`] checks too, because a stranger can get a code for a public client from the provider itself.
fn check_flow(context: &Context, redirect_uri: &str) -> Result<(), ApiError> {
    if context.allows_device_flow || !redirect_uri.is_empty() {
        return Ok(());
    }
    Err(
        ApiError::denied("sign-in", "this server does not allow device codes").hint(
            "add --no-browser and open its link on this machine, or through `ssh -L 8000:localhost:8000`; \
         an admin can start every server with --device-flow",
        ),
    )
}

fn names(state: &State) -> Vec<String> {
    state.providers().map(|provider| provider.name.to_string()).collect()
}

/// Returns the named provider, or else the only one.
fn select(state: &State, requested: &str) -> Result<Provider, ApiError> {
    let names = names(state);
    let name = match names.as_slice() {
        [] => {
            let error = ApiError::invalid("cluster", "has no provider for sign-in");
            return Err(error.hint("an admin can add one with `gantry sso add`"));
        }
        [only] if requested.is_empty() => only.as_str(),
        _ => requested,
    };
    let provider = state.provider(name).cloned();
    provider.ok_or_else(|| ApiError::invalid("provider", format!("must be one of {}", names.join(", "))))
}

async fn redeem(
    context: &Context,
    provider: &Provider,
    request: &FinishSignInRequest,
) -> Result<(Profile, Tokens), OidcError> {
    let client = Client::open(context, provider).await?;
    let tokens = match request.redirect_uri.is_empty() {
        true => client.poll_device(&request.flow_secret).await?,
        false => client.finish_in_browser(request).await?,
    };
    Ok((client.profile(&tokens).await?, tokens))
}

async fn open_session(
    context: &Context,
    provider: &Provider,
    profile: &Profile,
    tokens: Tokens,
    audit: &AuditRecord,
) -> Result<FinishSignInReply, ApiError> {
    let mut warnings = Vec::new();
    let token = match tokens.refresh {
        Some(refresh) => ProviderToken::Refresh(Bytes64(refresh.into_bytes())),
        None => {
            let warning = "the provider has issued no refresh token, so the session may end early; allow its client the scope offline_access";
            warnings.push(warning.to_string());
            ProviderToken::Access(Bytes64(tokens.access.into_bytes()))
        }
    };
    let (secret, mut session) = sessions::new_session(
        context.env.as_ref(),
        profile.user.clone(),
        profile.groups.clone(),
        provider.session_ttl,
    );
    session.grant = Some(ProviderGrant::confirmed(
        provider,
        &profile.subject,
        token,
        session.created_at,
    ));
    let decide = |state: &State| {
        profile.require_role(state)?;
        decide_session(state, provider, &session, audit)
    };
    context.commit(decide).await?;
    let state = context.raft.state();
    let cluster = context.cluster(&state)?;
    let members = context.raft.members();
    Ok(FinishSignInReply {
        token: secret.to_string(),
        slow_down: false,
        user: session.user,
        groups: session.groups,
        expires_at_ms: session.expires_at.millis(),
        warnings,
        cluster_name: cluster.name.clone(),
        servers: members.servers.iter().map(|server| server.address.clone()).collect(),
        ca_pem: cluster.trusted_pem(),
    })
}

/// Stores a session, unless its provider has changed while it was being asked.
fn decide_session(
    state: &State,
    provider: &Provider,
    session: &Session,
    audit: &AuditRecord,
) -> Result<Decision, ApiError> {
    let key = providers::key(provider.name.as_str());
    if state.provider(provider.name.as_str()) != Some(provider) {
        return Err(ApiError::conflict(key.to_string(), "has just changed").hint("sign in again"));
    }
    let record = AuditRecord {
        user: session.user.clone(),
        credential: session.id.to_string(),
        ..audit.clone()
    };
    let mut transaction = sessions::store(state, session.clone())?;
    transaction.ops.push(Op::Audit(Box::new(record.bounded())));
    Ok(transaction.requiring(unchanged(state, key)).into())
}

/// An outage is not `Unavailable`, which clients take for a fault of the cluster, and answer by sending the code again.
fn failure(provider: &Provider, error: &OidcError) -> ApiError {
    let object = format!("provider {}", provider.name);
    match error.is_outage() {
        true => {
            ApiError::invalid(object, error.to_string()).hint("sign in again once the servers can reach the provider")
        }
        false => ApiError::denied(object, error.to_string()),
    }
}
