//! The error of the parsers of option values. clap adds the option and its value to the message.

use gantry_model::spec::PlacementError;

/// The kind of value that is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum ValueError {
    #[error("use -o json instead")]
    CallFormat,
    #[error("expected build, check, targets or outline")]
    Call,
    #[error("expected status=STATE, with one of {}", states.join(", "))]
    StateFilter { states: &'static [&'static str] },
    #[error("expected name=TEXT; of regular expressions, only ^ and $ are supported")]
    NameFilter,
    #[error("expected not-running, next-exit, removed or healthy")]
    WaitCondition,
    #[error(
        "invalid filter '{text}': expected reference=PATTERN, dangling=true, dangling=false, before=IMAGE or since=IMAGE"
    )]
    ImageFilter { text: String },
    #[error("repeat the option for each node")]
    NodeList,
    #[error(transparent)]
    Constraint(#[from] PlacementError),
    #[error("expected 64 hexadecimal digits")]
    Checksum,
    #[error("missing key: expected KEY=VALUE")]
    Label,
    #[error("expected a label key without a value")]
    LabelKey,
    #[error("expected PORT, LOCAL_PORT:PORT or :PORT, with ports from 1 to 65535")]
    ForwardedPorts,
    #[error("expected KEY=VALUE; use --env-rm KEY to remove a variable")]
    Variable,
    #[error("expected KEY=VALUE")]
    Pair,
    #[error("unsupported field '{name}': expected {}", known.join(", "))]
    UnsupportedField { name: String, known: Vec<&'static str> },
    #[error("the source of a bind mount must be an absolute path on the nodes")]
    RelativeBindSource,
    #[error("unsupported field '{name}': expected name or alias")]
    NetworkField { name: String },
    #[error("the field 'name' is required")]
    MissingNetworkName,
    #[error("invalid time '{text}': expected a duration such as 10m or a timestamp such as 2026-11-23T10:45:00Z")]
    Time { text: String },
    #[error("expected SERVICE=REPLICAS, such as web=3")]
    Scale,
    #[error("invalid replica count '{replicas}'")]
    ReplicaCount { replicas: String },
    #[error("expected a number of lines, or all")]
    Tail,
    #[error("expected [USER@]HOST or ssh://[USER@]HOST:PORT")]
    SshDestination,
    #[error("Docker reserves this name")]
    ReservedContextName,
    #[error("expected a letter or digit, followed by letters, digits and _.+-")]
    ContextName,
    #[error("expected PORT or PORT:TARGET, with the suffix /udp for UDP")]
    FrontendPort,
}
