//! Verifies ID tokens, as in OpenID Connect Core 1.0, section 3.1.3.7.
//!
//! `jsonwebtoken` checks the signature. The claims are checked here, because it would read the system's clock.

use gantry_model::sign_in::Issuer;
use gantry_model::{DurationMs, Timestamp};
use jsonwebtoken::{AlgorithmFamily, Validation};
use serde_json::Value;

use super::discovery;
use super::http::excerpt;
use crate::context::Context;
use crate::context::issuers::{Discovery, OidcError};

/// Maximum length of a token: room for 200 groups that are named by UUID.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// How far an issuer's clock may be ahead. As in kube-apiserver, the expiry has no tolerance.
pub const CLOCK_SKEW_MAX: DurationMs = DurationMs::secs(60);

/// The claims of a token: a JSON object.
pub type Claims = Value;

/// Returns what a token claims, which is only good for selecting its issuer; `None` if it is no JWT.
pub fn unverified_claims(token: &str) -> Option<Claims> {
    if token.len() > TOKEN_BYTES_MAX {
        return None;
    }
    let claims = jsonwebtoken::dangerous::insecure_decode_claims::<Value>(token);
    claims.ok().filter(Value::is_object)
}

/// Returns the claims of a token that the issuer has signed for this audience, and that is valid now.
pub async fn verify(context: &Context, issuer: &Issuer, token: &str, audience: &str) -> Result<Claims, OidcError> {
    let known = discovery::current(context, issuer).await?;
    let claims = match signed_claims(&known, token) {
        // The issuer may have rotated its keys.
        Err(OidcError::Signature) => {
            let latest = discovery::fetched_after(context, issuer, context.env.monotonic()).await?;
            signed_claims(&latest, token)?
        }
        result => result?,
    };
    check_claims(&claims, issuer, audience, context.env.now())?;
    Ok(claims)
}

/// Like [`verify`], if that would succeed without a fetch.
pub fn verify_cached(context: &Context, issuer: &Issuer, token: &str, audience: &str) -> Option<Claims> {
    let known = discovery::fresh(context, issuer)?;
    let claims = signed_claims(&known, token).ok()?;
    check_claims(&claims, issuer, audience, context.env.now()).ok()?;
    Some(claims)
}

/// Returns a claim that counts seconds since the Unix epoch, possibly with a fraction.
pub fn time_claim(claims: &Claims, name: &str) -> Option<Timestamp> {
    Some(Timestamp((claims[name].as_f64()? * 1000.0) as u64))
}

/// Returns whether `aud` is this audience, or a list with it.
pub fn has_audience(claims: &Claims, audience: &str) -> bool {
    match &claims["aud"] {
        Value::Array(list) => list.iter().any(|listed| listed == audience),
        single => single == audience,
    }
}

fn signed_claims(discovery: &Discovery, token: &str) -> Result<Claims, OidcError> {
    let header = jsonwebtoken::decode_header(token).map_err(|_| OidcError::Algorithm)?;
    let family = header.alg.family();
    if family == AlgorithmFamily::Hmac || token.len() > TOKEN_BYTES_MAX {
        return Err(OidcError::Algorithm);
    }
    let mut validation = Validation::new(header.alg);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_aud = false;
    discovery
        .keys
        .iter()
        .filter(|(id, key)| key.family() == family && (header.kid.is_none() || *id == header.kid))
        .find_map(|(_, key)| jsonwebtoken::decode::<Value>(token, key, &validation).ok())
        .map(|decoded| decoded.claims)
        .ok_or(OidcError::Signature)
}

fn check_claims(claims: &Claims, issuer: &Issuer, audience: &str, now: Timestamp) -> Result<(), OidcError> {
    if claims["iss"] != issuer.url.as_str() {
        return Err(OidcError::Issuer(excerpt(&claims["iss"].to_string())));
    }
    if !has_audience(claims, audience) {
        return Err(OidcError::Audience {
            found: excerpt(&claims["aud"].to_string()),
            expected: audience.to_string(),
        });
    }
    if claims["sub"].as_str().is_none_or(str::is_empty) {
        return Err(OidcError::Claim("sub".to_string()));
    }
    let required = |name: &str| time_claim(claims, name).ok_or_else(|| OidcError::Claim(name.to_string()));
    if now >= required("exp")? {
        return Err(OidcError::Expired);
    }
    let starts_at = required("iat")?.max(time_claim(claims, "nbf").unwrap_or(Timestamp(0)));
    if starts_at > now.after(CLOCK_SKEW_MAX) {
        return Err(OidcError::NotYetValid);
    }
    Ok(())
}
