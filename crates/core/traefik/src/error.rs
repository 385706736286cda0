//! Why a part of Traefik's configuration cannot be carried out.

use gantry_model::net::CidrError;

/// The error for a definition or an option.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The provider lacks the name. The text specifies where to define it.
    #[error("it is not defined: {0}")]
    Undefined(&'static str),
    /// The name has several definitions.
    #[error("it is defined several times, with different options")]
    Ambiguous,
    /// A reference leaves this namespace.
    #[error("only objects of namespace {0} can be used: copy it there, and refer to it as {0}-NAME@kubernetescrd")]
    Foreign(String),
    /// A definition has more than this many bytes.
    #[error("it has more than {0} bytes")]
    TooLarge(usize),
    /// A router has more than this many middlewares.
    #[error("a router can have at most {0} middlewares: shorten its chains")]
    LongChain(usize),
    /// This kind or option is unknown, or not implemented.
    #[error("the ingress has no equivalent of {0}")]
    Unsupported(String),
    /// A router has this kind twice.
    #[error("a route can have only one {0}")]
    Repeated(String),
    /// This option is required.
    #[error("{0} is missing")]
    MissingOption(String),
    /// An option, and what its value must be.
    #[error("{0} must be {1}")]
    Invalid(&'static str, &'static str),
    /// An address range is invalid.
    #[error(transparent)]
    SourceRange(#[from] CidrError),
    /// The authentication service would see another path than with Traefik.
    #[error("the ingress authenticates before it changes the path, so list it first")]
    AuthenticationAfterRewrite,
    /// This host has no domain, and is no service either.
    #[error("'{0}' is no service of the project")]
    UnknownService(String),
    /// The changes of the path cannot be combined.
    #[error("a route can change its path only once, or strip and then add a prefix")]
    RepeatedRewrite,
}

/// The error for a definition that a router or service refers to.
#[derive(Debug, thiserror::Error)]
#[error("{kind} '{name}': {cause}")]
pub struct ReferenceError {
    kind: &'static str,
    name: String,
    /// What is wrong with the definition.
    pub cause: ConfigError,
}

impl ReferenceError {
    pub(crate) fn new(kind: &'static str, name: &str, cause: ConfigError) -> Self {
        Self {
            kind,
            name: name.to_string(),
            cause,
        }
    }
}
