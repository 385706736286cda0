//! Gets the ID token of the running CI job, and exchanges it. Neither token is written to a file, because runners are shared.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use gantry_client::{Client, Config};
use gantry_dialer::{Dialer, Fetcher, TlsSettings};
use gantry_model::{ApiError, ErrorCode};
use gantry_pki::AccessSecret;
use gantry_proto::api::ExchangeCiTokenRequest;
use http_body_util::{BodyExt, Empty};
use hyper::Request;
use hyper::header::{AUTHORIZATION, USER_AGENT};
use serde::Deserialize;
use url::Url;

use crate::args::Global;

/// The variable that a job of GitLab names under `id_tokens`.
const ID_TOKEN: &str = "GANTRY_ID_TOKEN";

/// Where, and with which credential, a job of GitHub or Forgejo requests a token.
const REQUEST_URL: &str = "ACTIONS_ID_TOKEN_REQUEST_URL";
const REQUEST_TOKEN: &str = "ACTIONS_ID_TOKEN_REQUEST_TOKEN";

const TIMEOUT: Duration = Duration::from_secs(30);

/// Several times the largest token that a server accepts.
const REPLY_BYTES_MAX: usize = 64 << 10;

/// Forgejo gives the jobs of one run identical tokens within a second, so only one of them succeeds each second.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRIES_MAX: usize = 10;

/// The reply of that endpoint.
#[derive(Deserialize)]
struct TokenReply {
    value: String,
}

/// Returns a bearer token for this job.
pub(super) async fn exchange(global: &Global, audience: &str) -> Result<String, ApiError> {
    let client = Client::anonymous(&Config::from(global))?;
    let given = std::env::var(ID_TOKEN).ok();
    let mut retries = 0;
    let reply = loop {
        let id_token = match &given {
            Some(token) => token.clone(),
            None => request_id_token(audience).await?,
        };
        let request = ExchangeCiTokenRequest {
            id_token,
            audience: audience.to_string(),
        };
        match client.ci().exchange_ci_token(&request).await {
            Err(error) if error.code == ErrorCode::Conflict && given.is_none() && retries < RETRIES_MAX => retries += 1,
            result => break result?,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    // A workflow may append the output to a file of variables, so it must be one token and nothing else.
    let secret = AccessSecret::parse(&reply.token).map(|secret| secret.to_string());
    secret.ok_or_else(|| ApiError::internal("server", "returned an invalid bearer token"))
}

async fn request_id_token(audience: &str) -> Result<String, ApiError> {
    let (Ok(url), Ok(credential)) = (std::env::var(REQUEST_URL), std::env::var(REQUEST_TOKEN)) else {
        return Err(ApiError::not_found("ID token", "this job has none, like any job of a pull request from a fork").hint(
            "add `permissions: { id-token: write }` on GitHub, `enable-openid-connect: true` on Forgejo, or GANTRY_ID_TOKEN under \
             `id_tokens` on GitLab",
        ));
    };
    let mut url = Url::parse(&url).map_err(|error| ApiError::invalid(REQUEST_URL, error.to_string()))?;
    url.query_pairs_mut().append_pair("audience", audience);
    let fetched = tokio::time::timeout(TIMEOUT, fetch(&url, &credential)).await;
    let fetched = fetched.unwrap_or_else(|elapsed| Err(elapsed.into()));
    fetched.map_err(|error| ApiError::unavailable(REQUEST_URL, format!("failed to get an ID token: {error}")))
}

async fn fetch(url: &Url, credential: &str) -> io::Result<String> {
    let request = Request::get(url.as_str())
        .header(AUTHORIZATION, format!("Bearer {credential}"))
        .header(USER_AGENT, "gantry")
        .body(Empty::<Bytes>::new().map_err(io::Error::other))
        .map_err(io::Error::other)?;
    let fetcher = Fetcher::new(Dialer::unrestricted(), TlsSettings::default(), TIMEOUT);
    let mut response = fetcher.send(request).await.map_err(io::Error::other)?;
    if !response.status().is_success() {
        return Err(io::Error::other(response.status().to_string()));
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.body_mut().chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > REPLY_BYTES_MAX {
            return Err(io::Error::other("the response is too large"));
        }
    }
    Ok(serde_json::from_slice::<TokenReply>(&body)?.value)
}
