//! The documents of OpenID Connect Discovery, with which other programs verify the tokens of service accounts.

use axum::response::Response;
use gantry_kube_objects::Status;
use gantry_kube_translate::accounts::ISSUER;
use gantry_pki::account_token::{self, ALGORITHM};
use serde_json::json;

use super::response::{self, cluster_error};
use crate::context::Context;

pub const CONFIGURATION_PATH: &str = "/.well-known/openid-configuration";
pub const KEYS_PATH: &str = "/openid/v1/jwks";

/// Returns whether a path is that of one of the documents.
pub fn is_path(path: &str) -> bool {
    path == CONFIGURATION_PATH || path == KEYS_PATH
}

/// Returns the document at a path.
pub fn serve(context: &Context, path: &str) -> Result<Response, Status> {
    if path == KEYS_PATH {
        let state = context.raft.state();
        let keys = account_token::public_keys(context.cluster(&state).map_err(cluster_error)?);
        return Ok(response::json(200, &keys));
    }
    let configuration = json!({
        "issuer": ISSUER,
        "jwks_uri": format!("{ISSUER}{KEYS_PATH}"),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": [ALGORITHM],
    });
    Ok(response::json(200, &configuration))
}
