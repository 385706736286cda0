//! Creates, prints and revokes tokens.

use gantry_client::Client;
use gantry_model::object::Role;
use gantry_model::{ApiError, DurationMs};
use gantry_proto::Convert;
use gantry_proto::api::{CreateJoinTokenRequest, RevokeTokensRequest};
use serde_json::Value;

use crate::args::Global;
use crate::failure::Outcome;
use crate::output::{self, Format};

/// Creates the join token of one machine, and returns it. Others may get to read it there.
pub async fn create_single_use(client: &Client, role: Role, ttl: DurationMs) -> Result<String, ApiError> {
    let request = CreateJoinTokenRequest {
        role: role.to_proto(),
        ttl_ms: ttl.0,
        single_use: true,
    };
    Ok(client.cluster().create_token(&request).await?.token)
}

/// Revokes the tokens of a role or with an ID, and returns their number.
pub async fn revoke(client: &Client, role: Option<Role>, id: &str) -> Result<u32, ApiError> {
    let request = RevokeTokensRequest {
        role: role.as_ref().map(Convert::to_proto),
        id: id.to_string(),
    };
    let reply = client.cluster().revoke_tokens(&request).await?;
    Ok(reply.revoked)
}

/// Prints only the token to stdout, so that scripts can capture it, and its description to stderr.
pub fn print(global: &Global, token: &str, json: &Value, description: &str) -> Outcome {
    global.print(token, json, || format!("{token}\n"))?;
    if matches!(global.output, Format::Table | Format::Wide) {
        output::note(description);
    }
    Ok(())
}
