//! The outcome of authorizing a scrape.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use axum::http::header::WWW_AUTHENTICATE;
use axum::response::{IntoResponse, Response};
use gantry_model::Name;

/// The metrics that a caller may read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Visibility {
    /// All of them.
    Cluster,
    /// Only those of the workloads in these namespaces.
    Namespaces(BTreeSet<Name>),
}

impl Visibility {
    /// Returns whether the caller may read the metrics of a namespace.
    #[must_use]
    pub fn includes(&self, namespace: &str) -> bool {
        match self {
            Self::Cluster => true,
            Self::Namespaces(namespaces) => namespaces.contains(namespace),
        }
    }
}

/// Why a scrape is not served, with the message for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The caller has no valid credential.
    Unauthenticated(String),
    /// The caller lacks the permission.
    Forbidden(String),
    /// The request may succeed later.
    Unavailable(String),
}

impl Refusal {
    /// Returns the same refusal for every cause, so that it does not reveal which tokens exist.
    #[must_use]
    pub fn unauthenticated() -> Self {
        Self::Unauthenticated(
            "the bearer token is missing, invalid, expired or revoked; get one from `gantry user token`".to_string(),
        )
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        match self {
            Self::Unauthenticated(reason) => {
                (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Bearer")], reason + "\n").into_response()
            }
            Self::Forbidden(reason) => (StatusCode::FORBIDDEN, reason + "\n").into_response(),
            Self::Unavailable(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n").into_response(),
        }
    }
}
