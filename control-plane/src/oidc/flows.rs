//! The authorization code flow with PKCE (RFC 7636), the device flow (RFC 8628), refreshes and userinfo.
//!
//! **Invariant:** a flow stores nothing. Its caller keeps the PKCE verifier, of which `state` and `nonce` are digests, so a stolen code
//! is useless even at a provider that ignores PKCE.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use futures::FutureExt;
use futures::future::BoxFuture;
use gantry_model::DurationMs;
use gantry_model::sign_in::Provider;
use gantry_proto::api::{FinishSignInRequest, StartSignInReply};
use oauth2::basic::{
    BasicErrorResponse, BasicRevocationErrorResponse, BasicTokenIntrospectionResponse, BasicTokenType,
};
use oauth2::{
    AsyncHttpClient, AuthType, AuthUrl, AuthorizationCode, ClientId, ClientSecret, CsrfToken, DeviceAuthorizationUrl,
    EndpointNotSet, EndpointSet, ErrorResponse, ExtraTokenFields, HttpRequest, HttpResponse, PkceCodeChallenge,
    PkceCodeVerifier, RedirectUrl, RefreshToken, RequestTokenError, Scope, StandardDeviceAuthorizationResponse,
    StandardRevocableToken, StandardTokenResponse, TokenResponse, TokenUrl,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;
use url::{Url, form_urlencoded};

use super::profile::Profile;
use super::{discovery, http, token};
use crate::context::Context;
use crate::context::issuers::{Discovery, OidcError};

/// How long a client waits for the browser: the longest lifetime of a code in RFC 6749, section 4.1.2.
const BROWSER_TIMEOUT: DurationMs = DurationMs::secs(600);

/// Maximum length of a token that a session stores.
const STORED_TOKEN_BYTES_MAX: usize = 16 << 10;

/// What OpenID Connect adds to a token response.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct IdTokenField {
    id_token: Option<String>,
}

impl ExtraTokenFields for IdTokenField {}

type Response = StandardTokenResponse<IdTokenField, BasicTokenType>;

/// The parameter is the state of the authorization and token endpoints.
type OAuthClient<Endpoint> = oauth2::Client<
    BasicErrorResponse,
    Response,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
    Endpoint,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    Endpoint,
>;

/// The cluster as a client of one provider.
pub struct Client<'a> {
    context: &'a Context,
    provider: &'a Provider,
    oauth: OAuthClient<EndpointSet>,
    transport: Transport,
}

/// What a provider has issued. Nothing of it is verified yet.
#[derive(Default)]
pub struct Tokens {
    pub access: String,
    pub refresh: Option<String>,
    pub id: Option<String>,
    /// The nonce that the ID token must have.
    pub nonce: Option<String>,
}

/// Sends the requests of `oauth2`.
struct Transport {
    discovery: Arc<Discovery>,
    /// Receives a copy of each error.
    errors: Option<mpsc::Sender<OidcError>>,
}

impl<'c> AsyncHttpClient<'c> for Transport {
    type Error = OidcError;
    type Future = BoxFuture<'c, Result<HttpResponse, OidcError>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let result = http::send(&self.discovery.client, request).await;
            if let (Err(error), Some(errors)) = (&result, &self.errors) {
                drop(errors.try_send(error.clone()));
            }
            result
        })
    }
}

impl<'a> Client<'a> {
    /// Finds the provider's endpoints, in the cache if possible.
    pub async fn open(context: &'a Context, provider: &'a Provider) -> Result<Self, OidcError> {
        Self::new(context, provider, discovery::current(context, &provider.issuer).await?)
    }

    /// Uses the endpoints of this discovery.
    pub fn new(context: &'a Context, provider: &'a Provider, discovery: Arc<Discovery>) -> Result<Self, OidcError> {
        let metadata = &discovery.metadata;
        let authorization = endpoint(metadata.authorization_endpoint.as_ref(), "authorization_endpoint")?;
        let token = endpoint(metadata.token_endpoint.as_ref(), "token_endpoint")?;
        let mut oauth = OAuthClient::<EndpointNotSet>::new(ClientId::new(provider.client_id.clone()))
            .set_auth_uri(AuthUrl::from_url(authorization))
            .set_token_uri(TokenUrl::from_url(token));
        if !provider.client_secret.is_empty() {
            oauth = oauth.set_client_secret(ClientSecret::new(provider.client_secret.text().to_string()));
        }
        if let Some(methods) = &metadata.token_endpoint_auth_methods_supported
            && !methods.iter().any(|method| method == "client_secret_basic")
        {
            oauth = oauth.set_auth_type(AuthType::RequestBody);
        }
        let transport = Transport {
            discovery,
            errors: None,
        };
        Ok(Self {
            context,
            provider,
            oauth,
            transport,
        })
    }

    /// Starts the authorization code flow.
    pub fn start_in_browser(&self, redirect_uri: &str) -> Result<StartSignInReply, OidcError> {
        let mut random = [0_u8; 32];
        self.context.env.fill_random(&mut random);
        let verifier = BASE64_URL_SAFE_NO_PAD.encode(random);
        let challenge = PkceCodeChallenge::from_code_verifier_sha256(&PkceCodeVerifier::new(verifier.clone()));
        let (url, state) = self
            .oauth
            .authorize_url(|| CsrfToken::new(derive("state", &verifier)))
            .add_scopes(self.scopes())
            .set_pkce_challenge(challenge)
            .set_redirect_uri(Cow::Owned(redirect(redirect_uri)?))
            .add_extra_param("nonce", derive("nonce", &verifier))
            // For a refresh token, OpenID Connect Core, section 11, requires the first, and Google the second.
            .add_extra_param("prompt", "consent")
            .add_extra_param("access_type", "offline")
            .url();
        Ok(StartSignInReply {
            provider: self.provider.name.to_string(),
            url: url.into(),
            flow_secret: verifier,
            state: state.secret().clone(),
            timeout_ms: BROWSER_TIMEOUT.0,
            ..StartSignInReply::default()
        })
    }

    /// Checks the query with which the browser has returned, and redeems its code.
    pub async fn finish_in_browser(&self, request: &FinishSignInRequest) -> Result<Tokens, OidcError> {
        let code = self.code_of(request)?;
        let mut tokens = self
            .redeem(code, &request.flow_secret, redirect(&request.redirect_uri)?)
            .await?;
        tokens.nonce = Some(derive("nonce", &request.flow_secret));
        Ok(tokens)
    }

    /// Checks the client's id and secret by redeeming a code that does not exist. A provider authenticates the client first.
    pub async fn check_registration(&self) -> Result<(), OidcError> {
        let unknown = derive("check", "");
        match self
            .redeem(unknown.clone(), &unknown, redirect("http://localhost:8000")?)
            .await
        {
            Err(error) if matches!(error.code(), None | Some("invalid_client" | "unauthorized_client")) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Starts the device flow.
    pub async fn start_on_device(&self) -> Result<StartSignInReply, OidcError> {
        let url = self.transport.discovery.metadata.device_authorization_endpoint.as_ref();
        let url = DeviceAuthorizationUrl::from_url(endpoint(url, "device_authorization_endpoint")?);
        let oauth = self.oauth.clone().set_device_authorization_url(url);
        let request = oauth.exchange_device_code().add_scopes(self.scopes());
        let sending: BoxFuture<'_, Result<StandardDeviceAuthorizationResponse, _>> =
            request.request_async(&self.transport).boxed();
        let response = sending.await.map_err(|error| self.failure(error))?;
        Ok(StartSignInReply {
            provider: self.provider.name.to_string(),
            url: match response.verification_uri_complete() {
                Some(complete) => complete.secret().clone(),
                None => response.verification_uri().url().to_string(),
            },
            flow_secret: response.device_code().secret().clone(),
            state: String::new(),
            user_code: response.user_code().secret().clone(),
            interval_ms: response.interval().as_secs().max(1).saturating_mul(1000),
            timeout_ms: response.expires_in().as_secs().saturating_mul(1000),
        })
    }

    /// Asks once whether the user has approved a device code. `oauth2` would go on polling, which is left to the anonymous caller.
    pub async fn poll_device(&self, device_code: &str) -> Result<Tokens, OidcError> {
        let started =
            json!({"device_code": device_code, "user_code": "", "verification_uri": "about:blank", "expires_in": 60});
        let started: StandardDeviceAuthorizationResponse =
            serde_json::from_value(started).expect("the required fields are present");
        let (sender, mut errors) = mpsc::channel(1);
        let transport = Transport {
            discovery: self.transport.discovery.clone(),
            errors: Some(sender),
        };
        let polling = self
            .oauth
            .exchange_device_access_token(&started)
            .request_async(&transport, |_| std::future::pending::<()>(), None)
            .boxed();
        tokio::select! {
            result = polling => self.tokens(result),
            Some(error) = errors.recv() => Err(error),
        }
    }

    /// Redeems a refresh token. If the result has another, this one must never be used again.
    pub async fn refresh(&self, token: &str) -> Result<Tokens, OidcError> {
        let token = RefreshToken::new(token.to_string());
        let sending = self
            .oauth
            .exchange_refresh_token(&token)
            .request_async(&self.transport)
            .boxed();
        self.tokens(sending.await)
    }

    /// Verifies the ID token, if there is one. A strict provider reports the name and the groups only at its userinfo endpoint.
    pub async fn profile(&self, tokens: &Tokens) -> Result<Profile, OidcError> {
        let provider = self.provider;
        let mut claims = match &tokens.id {
            Some(id) => token::verify(self.context, &provider.issuer, id, &provider.client_id).await?,
            None => json!({}),
        };
        if tokens.nonce.is_some() && claims["nonce"].as_str() != tokens.nonce.as_deref() {
            return Err(OidcError::Mismatch("nonce"));
        }
        let discovery = &self.transport.discovery;
        if let Some(url) = &discovery.metadata.userinfo_endpoint
            && (claims[&provider.username_claim].is_null() || claims[&provider.groups_claim].is_null())
        {
            let userinfo: Map<String, Value> = http::get(&discovery.client, url, Some(tokens.access.as_str())).await?;
            if tokens.id.is_some() && userinfo.get("sub") != claims.get("sub") {
                return Err(OidcError::Mismatch("userinfo"));
            }
            for (name, value) in userinfo {
                claims[name] = value;
            }
        }
        Profile::of(&self.context.raft.state(), provider, &claims)
    }

    fn code_of(&self, request: &FinishSignInRequest) -> Result<String, OidcError> {
        let query: BTreeMap<String, String> = form_urlencoded::parse(request.callback_query.as_bytes())
            .into_owned()
            .collect();
        let parameter = |name: &str| query.get(name).map_or("", String::as_str);
        if parameter("state") != derive("state", &request.flow_secret) {
            return Err(OidcError::Mismatch("state"));
        }
        // RFC 9207: one provider must not receive the code of another.
        if query
            .get("iss")
            .is_some_and(|issuer| *issuer != self.provider.issuer.url)
        {
            return Err(OidcError::Mismatch("issuer of the code"));
        }
        let code = query.get("code").cloned();
        code.ok_or_else(|| http::refused(parameter("error"), parameter("error_description")))
    }

    async fn redeem(&self, code: String, verifier: &str, redirect_uri: RedirectUrl) -> Result<Tokens, OidcError> {
        let sending = self
            .oauth
            .exchange_code(AuthorizationCode::new(code))
            .set_pkce_verifier(PkceCodeVerifier::new(verifier.to_string()))
            .set_redirect_uri(Cow::Owned(redirect_uri))
            .request_async(&self.transport)
            .boxed();
        self.tokens(sending.await)
    }

    fn scopes(&self) -> Vec<Scope> {
        self.provider.scopes.iter().cloned().map(Scope::new).collect()
    }

    fn tokens<E: ErrorResponse + 'static>(
        &self,
        result: Result<Response, RequestTokenError<OidcError, E>>,
    ) -> Result<Tokens, OidcError> {
        let response = result.map_err(|error| self.failure(error))?;
        let tokens = Tokens {
            access: response.access_token().secret().clone(),
            refresh: response.refresh_token().map(|token| token.secret().clone()),
            id: response.extra_fields().id_token.clone(),
            nonce: None,
        };
        if tokens.refresh.as_ref().unwrap_or(&tokens.access).len() > STORED_TOKEN_BYTES_MAX {
            return Err(self.invalid_response("the token is too long"));
        }
        Ok(tokens)
    }

    fn failure<E: ErrorResponse + 'static>(&self, error: RequestTokenError<OidcError, E>) -> OidcError {
        match error {
            RequestTokenError::Request(error) => error,
            RequestTokenError::Parse(error, _) => self.invalid_response(&error.to_string()),
            RequestTokenError::ServerResponse(error) => self.invalid_response(&error.to_string()),
            RequestTokenError::Other(reason) => self.invalid_response(&reason),
        }
    }

    fn invalid_response(&self, reason: &str) -> OidcError {
        OidcError::InvalidResponse {
            url: self.provider.issuer.url.clone(),
            reason: http::excerpt(reason),
        }
    }
}

fn endpoint(url: Option<&Url>, name: &'static str) -> Result<Url, OidcError> {
    url.cloned().ok_or(OidcError::NoEndpoint(name))
}

/// Keeps the text as it is, since providers compare it exactly.
fn redirect(uri: &str) -> Result<RedirectUrl, OidcError> {
    RedirectUrl::new(uri.to_string()).map_err(|_| OidcError::InvalidUrl(http::excerpt(uri)))
}

/// Derives a public parameter of a flow from its verifier.
fn derive(parameter: &str, verifier: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(format!("{parameter} {verifier}")))
}
