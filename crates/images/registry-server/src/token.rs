//! The token service: exchanges a login for a short-lived token, limited to the scopes that are both requested and
//! permitted.

use axum::http::StatusCode;
use axum::response::Response;
use gantry_model::object::RegistryAction;
use serde_json::json;

use crate::backend::{Backend, Repository};
use crate::exchange::{RequestContext, json_response};
use crate::{RegistryError, Scope};

pub(crate) async fn issue<B: Backend>(backend: &B, request: &RequestContext) -> Result<Response, RegistryError> {
    let scopes = request.query.iter().filter(|(key, _)| key == "scope");
    let scopes: Vec<Scope> = scopes.flat_map(|(_, text)| parse_scopes(text)).collect();
    let issued = backend.issue_token(request.access.restricted_to(&scopes)).await?;
    let body = json!({
        "token": issued.token,
        "access_token": issued.token,
        "expires_in": issued.expires_in_s,
    });
    Ok(json_response(StatusCode::OK, &body))
}

/// Parses space-separated scopes such as `repository:web:pull,push`. Unrecognized scopes are ignored.
#[must_use]
pub fn parse_scopes(text: &str) -> Vec<Scope> {
    let scope = |text: &str| {
        let (name, actions) = text.strip_prefix("repository:")?.rsplit_once(':')?;
        let repository = Repository::parse(name).ok()?;
        Some(Scope {
            repository: repository.familiar,
            actions: actions.split(',').flat_map(actions_of).collect(),
        })
    };
    text.split(' ').filter_map(scope).collect()
}

/// Older clients request `*` to delete.
fn actions_of(word: &str) -> Vec<RegistryAction> {
    match word {
        "*" => RegistryAction::ALL.to_vec(),
        word => word.parse().into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_scopes_and_ignores_invalid_ones() {
        use RegistryAction::{Delete, Pull, Push};
        let scopes =
            parse_scopes("repository:library/web:pull,push repository:a/b:* registry:catalog:* repository:X:pull");
        let expected = [
            Scope {
                repository: "web".to_string(),
                actions: [Pull, Push].into(),
            },
            Scope {
                repository: "a/b".to_string(),
                actions: [Pull, Push, Delete].into(),
            },
        ];
        assert_eq!(scopes, expected);
    }
}
