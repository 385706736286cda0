//! The tokens of users, access reviews and the audit log.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use gantry_auth::{Attributes, Authorizer, GROUP_MASTERS, Principal, Scope, resource, verb};
use gantry_leader::admission::{Decision, resources};
use gantry_model::audit::AuditRecord;
use gantry_model::object::Role;
use gantry_model::resource::{API_GROUP, AccessTokenSpec, Kind};
use gantry_model::{ApiError, DurationMs};
use gantry_pki::{AccessSecret, CertificateAuthority, Token};
use gantry_proto::{Convert, api};
use gantry_state::State;

use super::messages::{invalid_page_token, page_size};
use super::users::select_users;
use crate::context::Context;
use crate::context::current_call::Call;
use crate::membership::config::TOKEN_TTL_DEFAULT;

/// How long a question about the caller waits for a quorum. The local state then answers, so that the console can still be opened to
/// show the outage. Such a reply grants nothing.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum length of a search, as for the summaries.
const SEARCH_BYTES_MAX: usize = 256;

/// The resources that a binding in a namespace never grants, except for shared reads.
const CLUSTER_SCOPED: [&str; 19] = [
    resource::NODES,
    resource::NODES_PROXY,
    resource::IMAGES_CONTENT,
    resource::NETWORKS,
    resource::CLUSTER,
    resource::SERVERS,
    resource::JOIN_TOKENS,
    resource::REGISTRY_TOKENS,
    resource::IDENTITIES,
    resource::IDENTITY_PROVIDERS,
    resource::SESSIONS,
    resource::USERS_TOKEN,
    resource::GROUPS,
    resource::CLUSTER_ROLES,
    resource::CLUSTER_ROLE_BINDINGS,
    resource::HOST_ACCESS,
    Kind::Namespace.plural(),
    Kind::User.plural(),
    Kind::AccessToken.plural(),
];

/// Serves `Access.CreateToken`.
pub async fn issue_token(
    context: &Context,
    request: api::CreateTokenRequest,
) -> Result<api::CreateTokenResponse, ApiError> {
    Call::required()?;
    let decide = |state: &State| {
        let ttl = token_ttl(request.ttl_ms, context.cluster(state)?.config.max_token_ttl)?;
        let env = context.env.as_ref();
        let user = resources::find_user(state, &request.user)?;
        let (token, id, expires_at, transaction) = match request.token_type() {
            api::TokenType::Bearer => {
                let secret = AccessSecret::create(env);
                let expires_at = env.now().after(ttl);
                let spec = AccessTokenSpec {
                    user,
                    secret_sha256: secret.sha256(),
                    expires_at,
                    logouts: Default::default(),
                };
                let transaction = resources::create_access_token(state, env, secret.id(), spec)?;
                (secret.to_string(), secret.id(), expires_at, transaction)
            }
            api::TokenType::Join => {
                let ca = CertificateAuthority::load(&context.cluster(state)?.root)?;
                let (token, record) = Token::create(Role::User, ca.digest(), ttl, env);
                let expires_at = record.expires_at;
                let transaction = resources::create_join_token(state, user, record)?;
                (token.to_string(), token.id, expires_at, transaction)
            }
            api::TokenType::Unspecified => {
                return Err(ApiError::invalid("token_type", "is missing or unknown"));
            }
        };
        let response = api::CreateTokenResponse {
            token,
            id: id.to_string(),
            expires_at_ms: expires_at.millis(),
        };
        Ok((response, Decision::from(transaction)))
    };
    context.commit_returning(decide).await
}

/// Serves `Access.WhoAmI`.
pub async fn describe_caller(context: &Context) -> Result<api::WhoAmIResponse, ApiError> {
    let call = Call::required()?;
    let state = context.latest_known(QUORUM_TIMEOUT).await;
    let namespaces = Authorizer::new(state.rbac()).namespaces(&call.principal);
    Ok(api::WhoAmIResponse {
        user: call.principal.name.clone(),
        groups: call.principal.groups.clone(),
        credential: call.credential.clone(),
        namespaces: namespaces.into_iter().map(ToString::to_string).collect(),
    })
}

/// Serves `Access.ReviewAccess`.
pub async fn review(
    context: &Context,
    request: api::ReviewAccessRequest,
) -> Result<api::ReviewAccessResponse, ApiError> {
    let call = Call::required()?;
    let attributes = attributes(&request)?;
    let is_caller = request.user.is_empty() || request.user == call.principal.name;
    // An admin's permissions do not depend on the state, so its deployments skip the read-index round.
    let state = if is_caller && call.principal.is_in(GROUP_MASTERS) {
        context.raft.state()
    } else if is_caller {
        context.latest_known(QUORUM_TIMEOUT).await
    } else {
        context.raft.linearizable().await?
    };
    let principal = if is_caller {
        call.principal.clone()
    } else {
        let user = resources::find_user(&state, &request.user)?;
        Principal::user(&user.name, &state.user(&user).cloned().unwrap_or_default())
    };
    let denial = Authorizer::new(state.rbac()).authorize(&principal, &attributes).err();
    Ok(api::ReviewAccessResponse {
        allowed: denial.is_none(),
        reason: denial.map(|error| error.reason).unwrap_or_default(),
    })
}

/// Serves `Access.ListAuditRecords`.
pub async fn audit_page(
    context: &Context,
    request: api::ListAuditRecordsRequest,
) -> Result<api::ListAuditRecordsResponse, ApiError> {
    let state = context.raft.linearizable().await?;
    select_records(&state.audit_records(), &request)
}

/// Serves `Access.ListUsers`.
pub async fn user_page(context: &Context, request: api::ListUsersRequest) -> Result<api::ListUsersResponse, ApiError> {
    let matches = matcher(&request.search)?;
    let state = context.raft.linearizable().await?;
    let bindings: Vec<_> = state.resources(Kind::RoleBinding).collect();
    Ok(select_users(state.resources(Kind::User), &bindings, &request, matches))
}

/// Returns the lifetime of a user's token; 0 requests the default.
fn token_ttl(requested_ms: u64, limit: DurationMs) -> Result<DurationMs, ApiError> {
    match requested_ms {
        0 => Ok(TOKEN_TTL_DEFAULT.min(limit)),
        _ if requested_ms <= limit.0 => Ok(DurationMs(requested_ms)),
        _ => {
            let error = ApiError::invalid("ttl", format!("must not exceed {limit}"));
            Err(error.hint("an admin can raise the limit with `gantry cluster update --max-token-ttl`"))
        }
    }
}

/// Returns the permission under review, in the scope in which a call would need it.
fn attributes(request: &api::ReviewAccessRequest) -> Result<Attributes, ApiError> {
    if request.verb.is_empty() || request.resource.is_empty() {
        let reason = "requires a verb and a resource";
        return Err(ApiError::invalid("access review", reason));
    }
    let requested = Scope::of(&request.namespace);
    let mut attributes = Attributes::new(&request.verb, &request.resource, requested).named(&request.name);
    if !request.api_group.is_empty() && request.api_group != API_GROUP {
        attributes.api_group = match request.api_group.as_str() {
            "core" => String::new(),
            group => group.to_string(),
        };
        return Ok(attributes);
    }
    match (request.verb.as_str(), request.resource.as_str()) {
        (verb::GET | verb::LIST | verb::WATCH, resource::NODES | resource::IMAGES | resource::CLUSTER)
        | (verb::CREATE, resource::IMAGES) => attributes.scope = Scope::Shared,
        (verb::DELETE, resource::IMAGES) => attributes.scope = Scope::Cluster,
        (verb::GET, plural) if plural == Kind::Namespace.plural() => {
            let name = Some(&request.name).filter(|name| !name.is_empty());
            attributes.scope = Scope::of(name.unwrap_or(&request.namespace));
        }
        (_, plural) if CLUSTER_SCOPED.contains(&plural) => attributes.scope = Scope::Cluster,
        _ => {}
    }
    Ok(attributes)
}

/// Returns a test of whether every word of `search` occurs in one of the given fields, ignoring ASCII case.
fn matcher(search: &str) -> Result<impl Fn(&[&str]) -> bool + use<>, ApiError> {
    if search.len() > SEARCH_BYTES_MAX {
        let reason = format!("must not exceed {SEARCH_BYTES_MAX} bytes");
        return Err(ApiError::invalid("search", reason));
    }
    let words: Vec<String> = search.split_whitespace().map(str::to_ascii_lowercase).collect();
    Ok(move |fields: &[&str]| {
        let text = fields.join(" ").to_ascii_lowercase();
        words.iter().all(|word| text.contains(word.as_str()))
    })
}

/// Returns one page of `records`. The page token is the sequence number of the previous page's last record.
fn select_records(
    records: &[Arc<AuditRecord>],
    request: &api::ListAuditRecordsRequest,
) -> Result<api::ListAuditRecordsResponse, ApiError> {
    let outcome = api::AuditOutcome::try_from(request.outcome)
        .map_err(|error| ApiError::invalid("outcome", error.to_string()))?;
    let previous: Option<u64> = match request.page_token.as_str() {
        "" => None,
        token => Some(token.parse().map_err(|_| invalid_page_token())?),
    };
    let last_sequence = records.last().map_or(0, |record| record.sequence);
    let mut ordered: Vec<&AuditRecord> = records.iter().map(Arc::as_ref).collect();
    let mut direction = Ordering::Greater;
    if request.newest_first {
        ordered.reverse();
        direction = Ordering::Less;
    }
    let matches = matcher(&request.search)?;
    let mut selected = ordered.into_iter().filter(|record| {
        previous.is_none_or(|previous| record.sequence.cmp(&previous) == direction)
            && record.sequence > request.after_sequence
            && record.at.millis() >= request.since_ms
            && (request.namespace.is_empty() || record.namespace == request.namespace)
            && (request.user.is_empty() || record.user == request.user)
            && (outcome == api::AuditOutcome::Unspecified
                || request.outcome == Convert::<i32>::to_proto(&record.outcome))
            && matches(&[
                &record.user,
                &record.source,
                &record.method,
                &record.verb,
                &record.resource,
                &record.namespace,
                &record.name,
            ])
    });
    let page = selected.by_ref().take(page_size(request.page_size));
    let records: Vec<api::AuditRecord> = page.map(AuditRecord::to_proto).collect();
    let next_page_token = match (records.last(), selected.next()) {
        (Some(last), Some(_)) => last.sequence.to_string(),
        _ => String::new(),
    };
    Ok(api::ListAuditRecordsResponse {
        records,
        next_page_token,
        last_sequence,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_review_uses_the_scope_of_the_real_call() {
        for (verb, resource, namespace, scope) in [
            ("list", "nodes", "", Scope::Shared),
            ("create", "images", "", Scope::Shared),
            ("update", "images", "", Scope::Cluster),
            ("update", "images", "team", Scope::of("team")),
            ("list", "services", "", Scope::Cluster),
            ("delete", "nodes", "team", Scope::Cluster),
            ("use", "hostaccess", "team", Scope::Cluster),
            ("get", "namespaces", "team", Scope::of("team")),
            ("update", "namespaces", "team", Scope::Cluster),
        ] {
            let request = api::ReviewAccessRequest {
                verb: verb.to_string(),
                resource: resource.to_string(),
                namespace: namespace.to_string(),
                ..api::ReviewAccessRequest::default()
            };
            assert_eq!(attributes(&request).expect("valid review").scope, scope, "{request:?}");
        }
    }

    #[test]
    fn a_search_pages_from_the_newest_record() {
        let records = [
            (1, "ann", "web"),
            (2, "bob", "web"),
            (3, "ann", "db"),
            (4, "ann", "web"),
        ];
        let records = records.map(|(sequence, user, name)| {
            Arc::new(AuditRecord {
                sequence,
                user: user.to_string(),
                name: name.to_string(),
                ..AuditRecord::default()
            })
        });
        for (token, sequence, next) in [("", 4, "4"), ("4", 1, "")] {
            let request = api::ListAuditRecordsRequest {
                search: "WEB ann".to_string(),
                newest_first: true,
                page_size: 1,
                page_token: token.to_string(),
                ..api::ListAuditRecordsRequest::default()
            };
            let page = select_records(&records, &request).expect("valid request");
            assert_eq!(
                (page.records[0].sequence, page.next_page_token.as_str()),
                (sequence, next)
            );
        }
    }

    #[test]
    fn audit_pages_stay_in_the_namespace() {
        let records = [(1, "team"), (2, ""), (3, "team"), (4, "other")].map(|(sequence, namespace)| {
            Arc::new(AuditRecord {
                sequence,
                namespace: namespace.to_string(),
                ..AuditRecord::default()
            })
        });
        for (token, sequence, next) in [("", 1, "1"), ("1", 3, "")] {
            let request = api::ListAuditRecordsRequest {
                namespace: "team".to_string(),
                page_size: 1,
                page_token: token.to_string(),
                ..api::ListAuditRecordsRequest::default()
            };
            let page = select_records(&records, &request).expect("valid request");
            assert_eq!(
                (page.records[0].sequence, page.next_page_token.as_str()),
                (sequence, next)
            );
        }
    }
}
