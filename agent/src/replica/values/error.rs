//! Why the values of a container cannot be resolved. No error holds a value, which may be a secret.

use gantry_model::Name;
use gantry_model::limits::{ARGUMENT_BYTES_MAX, PATH_BYTES_MAX};
use gantry_model::spec::{DataKind, DataMountError, DataReference, FileKey};

use super::PROCESS_BYTES_MAX;
use crate::node::pod_tokens::TokenError;

/// Why a variable, a subpath or a projected file has no value.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    #[error("{} not found", describe(data))]
    NotFound { data: DataReference },
    #[error("{} has not reached this node yet", describe(data))]
    NotReceived { data: DataReference },
    #[error("{} has no key {key}", describe(data))]
    MissingKey { data: DataReference, key: String },
    #[error("file {} of volume {} has no value for key {}", .0.path, .0.volume, .0.key)]
    MissingFileKey(FileKey),
    #[error("file {path} of volume {volume}: {reason}")]
    EnvFile {
        volume: Name,
        path: String,
        reason: EnvFileError,
    },
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Size(#[from] SizeError),
    #[error("the service account token has not reached this node yet")]
    TokenNotReceived,
    #[error("variable {name} exceeds {ARGUMENT_BYTES_MAX} bytes")]
    VariableTooLarge { name: String },
    #[error("variable {name} contains a NUL byte")]
    NulByte { name: String },
    #[error("the variables and arguments exceed {PROCESS_BYTES_MAX} bytes")]
    ProcessTooLarge,
    #[error("a variable or argument expands to more than {ARGUMENT_BYTES_MAX} bytes")]
    ExpansionTooLarge,
    #[error("variable {name} of subPathExpr has no value")]
    EmptySubpathVariable { name: String },
    #[error("subPathExpr expands to more than {PATH_BYTES_MAX} bytes")]
    SubpathTooLong,
}

/// Why a file with variables cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnvFileError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("not a regular file")]
    NotRegular,
    #[error("the files with the container's variables exceed {limit_mib} MiB")]
    TooLarge { limit_mib: usize },
    #[error("line {line}: expected KEY='VALUE', with single quotes")]
    Syntax { line: usize },
}

/// The projected files that take too much memory.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum SizeError {
    #[error("the pod {0}")]
    Current(#[from] DataMountError),
    #[error("earlier files of the pod's volumes take more than {limit_mib} MiB: replace the pod")]
    Earlier { limit_mib: u64 },
}

/// How the user of a container violates `runAsNonRoot`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UserError {
    #[error("runAsNonRoot is set, and the container would run as root")]
    Root,
    #[error("runAsNonRoot is set, and user '{user}' is not numeric: set runAsUser")]
    NotNumeric { user: String },
}

fn describe(source: &DataReference) -> String {
    match source.kind {
        DataKind::Config => format!("configmap \"{}\"", source.name),
        DataKind::Secret => format!("secret \"{}\"", source.name),
    }
}
