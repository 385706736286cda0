//! Decides which requests are HTTP-01 challenges (RFC 8555, 8.3), which a CA sends without TLS and without credentials.
//!
//! **Invariant:** the path alone exempts nothing. Many applications answer every path with their start page.
//!
//! # Example
//!
//! An Ingress requires HTTPS and a password. It routes `/` to an application, and `/.well-known/acme-challenge/abc` to a solver.
//! `GET /.well-known/acme-challenge/abc` reaches the solver. The token `xyz` belongs to the rule for `/`, and is redirected.

use super::{HttpRequest, IngressRule, PathPattern};

/// The path that precedes a slash and the token.
const DIRECTORY: &str = "/.well-known/acme-challenge";

/// Returns the token if a path is exactly that of a challenge. A token has only the characters of base64url.
#[must_use]
pub fn challenge_token(path: &str) -> Option<&str> {
    let token = path.strip_prefix(DIRECTORY)?.strip_prefix('/')?;
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (!token.is_empty() && token.bytes().all(is_base64url)).then_some(token)
}

impl IngressRule {
    /// Returns whether a request that the rule matches is a challenge for a solver. On the default listeners, such a request is
    /// neither redirected to HTTPS nor authenticated.
    #[must_use]
    pub fn solves_challenge(&self, request: &impl HttpRequest) -> bool {
        challenge_token(request.path()).is_some()
            && matches!(request.method(), "GET" | "HEAD")
            && request.query().is_empty()
            && request.header("upgrade").is_none()
            && self.filters.rewrite_path.is_none()
            && self.filters.rewrites.iter().all(|rewrite| rewrite.status.is_some())
            && self.filters.fallback.is_none()
            && self.filters.error_pages.is_empty()
            && self.path.is_only_for_challenges()
    }
}

impl PathPattern {
    /// Returns whether the pattern was written for ACME challenges, and not for an application.
    #[must_use]
    pub fn is_only_for_challenges(&self) -> bool {
        match self {
            Self::Prefix(path) | Self::Exact(path) => path.starts_with(DIRECTORY),
            Self::Regex(text, _) => {
                !text.contains('|') && text.trim_start_matches('^').replace(r"\.", ".").starts_with(DIRECTORY)
            }
        }
    }
}
