//! Why a rule of a route, or one of its matches, is dropped. The route's conditions show the message.

use gantry_model::spec::RegexError;
use gantry_model::validate::Violations;

/// The part of a rule that the ingress cannot carry out.
#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    #[error("unsupported type of match {0:?}")]
    MatchType(String),
    #[error("no request can have the path {0:?}")]
    Path(String),
    #[error(transparent)]
    Regex(#[from] RegexError),
    #[error("unsupported filter {0:?}")]
    Filter(String),
    #[error("unsupported filter of the kind {0:?}")]
    ExtensionKind(String),
    #[error("a backend can only have header filters, not {0}")]
    BackendFilter(String),
    #[error("unsupported scheme {0:?}")]
    Scheme(String),
    #[error("unsupported path modifier {0:?}")]
    PathModifier(String),
    #[error("invalid timeout {0:?}")]
    Timeout(String),
    #[error("the route exceeds 1 MiB with a copy of each rule per hostname and match: split it")]
    RouteTooLarge,
    #[error("{}", describe_first(.0))]
    Invalid(Violations),
}

/// Describes the first violation without its path, which is that of the native route.
fn describe_first(violations: &Violations) -> String {
    let first = violations.all().first();
    first.map_or_else(String::new, |violation| match violation.hint {
        Some(hint) => format!("{}: {hint}", violation.reason),
        None => violation.reason.clone(),
    })
}
