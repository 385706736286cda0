//! Conversions of the rules for CI jobs.

use gantry_model::ci::{CiPlatform, CiRule, ClaimCondition, PreviewPolicy, UsedTokens};
use gantry_model::sign_in::Issuer;

use crate::api;

enumeration! { CiPlatform => api::CiPlatform { Github, Gitlab, Forgejo } }

message! { Issuer => api::CiIssuer }
message! { ClaimCondition => api::ClaimCondition }
message! { PreviewPolicy => api::PreviewPolicy }
message! { CiRule => api::CiRule {
    name, platform, issuer, audience, conditions, session_ttl as session_ttl_ms, previews,
} except { used: UsedTokens::default() } }
