//! Dockerfile errors and warnings, with source locations.

use std::fmt;

pub use gantry_diagnostics::{Severity, Span};
use gantry_model::{ApiError, Cause};
use serde::{Deserialize, Serialize};

macro_rules! rules {
    ($($(#[$doc:meta])* $name:ident = $description:literal,)*) => {
        /// A lint rule, named as in `docker build --check`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Rule {
            $($(#[$doc])* $name,)*
        }

        impl Rule {
            /// All rules.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the name used in `# check=skip=`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }

            /// Returns a one-line description of the rule.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self {
                    $(Self::$name => $description,)*
                }
            }
        }
    };
}

rules! {
    /// `FROM x AS Build`.
    StageNameCasing = "stage names should be lowercase",
    /// `FROM x as build`.
    FromAsCasing = "the 'as' keyword should match the case of the 'from' keyword",
    /// A continued instruction with an empty line inside.
    NoEmptyContinuation = "empty continuation lines will become errors in a future release",
    /// `RUN` here, `copy` there.
    ConsistentInstructionCasing = "all instructions of a Dockerfile should use the same casing",
    /// Two stages with the same name.
    DuplicateStageName = "stage names should be unique",
    /// A stage named `scratch` or `context`.
    ReservedStageName = "reserved words should not be used as stage names",
    /// `CMD make serve`.
    JSONArgsRecommended = "JSON arguments are recommended: a shell does not forward signals to the program",
    /// `MAINTAINER someone`.
    MaintainerDeprecated = "MAINTAINER is deprecated, use a label",
    /// `FROM $BASE` without `ARG BASE`.
    UndefinedArgInFrom = "FROM must use declared arguments",
    /// `WORKDIR app` as the first `WORKDIR` of a stage.
    WorkdirRelativePath = "a relative WORKDIR depends on the base image",
    /// `$NAME` without `ARG` or `ENV`.
    UndefinedVar = "variables should be defined before their use",
    /// Two `CMD` in one stage.
    MultipleInstructionsDisallowed = "only the last CMD, ENTRYPOINT or HEALTHCHECK in a stage takes effect",
    /// `ENV name value`.
    LegacyKeyValueFormat = "the legacy space-separated key/value format should not be used",
    /// The base image is for another platform.
    InvalidBaseImagePlatform = "the base image platform does not match the target platform",
    /// `FROM --platform=$TARGETPLATFORM`.
    RedundantTargetPlatform = "$TARGETPLATFORM is already the default",
    /// `ARG PASSWORD`.
    SecretsUsedInArgOrEnv = "ARG and ENV values persist in the image; use a secret mount",
    /// `ARG TAG` and `FROM image:$TAG`.
    InvalidDefaultArgInFrom = "without build arguments the base image's name is empty or invalid",
    /// `FROM --platform=linux/amd64`.
    FromPlatformFlagConstDisallowed = "FROM --platform should not be constant",
    /// `COPY` of a file excluded by `.dockerignore`.
    CopyIgnoredFile = "the file is excluded by .dockerignore",
    /// A comment just above `FROM` or `ARG` that does not begin with the name.
    InvalidDefinitionDescription = "a comment above a stage or argument should begin with its name",
    /// `EXPOSE 80/TCP`.
    ExposeProtoCasing = "the protocol of EXPOSE should be lowercase",
    /// `EXPOSE 127.0.0.1:80:80`.
    ExposeInvalidFormat = "EXPOSE should not specify an IP address or host port",
}

impl Rule {
    /// Looks up a rule by name, ignoring case.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|rule| rule.name().eq_ignore_ascii_case(name))
    }

    /// Whether the rule is experimental in BuildKit, and so runs only if enabled with `# check=experimental=`.
    #[must_use]
    pub const fn is_experimental(self) -> bool {
        matches!(self, Self::InvalidDefinitionDescription | Self::CopyIgnoredFile)
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}

/// An error or warning about a Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnostic {
    /// Error or warning.
    pub severity: Severity,
    /// The lint rule that produced it; `None` for errors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<Rule>,
    /// Source location; `None` if no line applies, as for an unknown target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub span: Option<Span>,
    /// The message, in lower case and without a trailing period.
    pub message: String,
    /// Hint on how to fix it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub help: Option<String>,
}

impl Diagnostic {
    /// Creates an error.
    pub fn error(span: impl Into<Option<Span>>, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Error,
            rule: None,
            span: span.into(),
            message: message.into(),
            help: None,
        }
    }

    /// Creates a warning for a lint rule.
    pub fn warning(rule: Rule, span: Span, message: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            rule: Some(rule),
            span: Some(span),
            message: message.into(),
            help: None,
        }
    }

    /// Attaches a hint.
    #[must_use]
    pub fn help(mut self, help: impl Into<Option<String>>) -> Self {
        self.help = help.into();
        self
    }

    /// Places an error that was found without knowing its position.
    pub(crate) fn at(mut self, span: Span) -> Self {
        self.span = Some(span);
        self
    }

    /// Converts to the form that [`gantry_diagnostics::render`] takes, for the Dockerfile called `name`.
    #[must_use]
    pub fn in_source(&self, name: &str) -> gantry_diagnostics::Diagnostic {
        gantry_diagnostics::Diagnostic {
            severity: self.severity,
            source: name.to_string(),
            span: self.span,
            path: self.rule.map(|rule| rule.name().to_string()).unwrap_or_default(),
            message: self.message.clone(),
            help: self.help.clone(),
        }
    }

    /// Converts to an API error whose object is `NAME:LINE`.
    #[must_use]
    pub fn to_api_error(&self, name: &str) -> ApiError {
        let error = match self.span {
            Some(Span { line, .. }) => {
                ApiError::invalid(format!("{name}:{line}"), &self.message).caused_by(Cause::DockerfileLine(line))
            }
            None => ApiError::invalid(name, &self.message),
        };
        error.hint(self.help.clone().unwrap_or_default())
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(span) = self.span {
            write!(formatter, "line {}: ", span.line)?;
        }
        formatter.write_str(&self.message)?;
        match &self.help {
            Some(help) => write!(formatter, " ({help})"),
            None => Ok(()),
        }
    }
}
