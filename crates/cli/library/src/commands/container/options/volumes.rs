//! Mounts: `-v`, `--mount` and `--tmpfs`.

use clap::Args;
use gantry_docker::options::mounts::{
    bind_kind, is_volume_name, parse_propagation, tmpfs, volume, volume_kind, volumes_from,
};
use gantry_model::container::VolumesFrom;
use gantry_model::spec::{ContainerSpec, Mount, MountKind, Propagation};
use gantry_model::{ApiError, ByteSize};

use crate::values::{invalid, split_fields};

const MOUNT_HINT: &str = "use type=bind|volume|tmpfs,source=…,target=/path[,readonly][,bind-propagation=…][,volume-nocopy]\
                            [,volume-subpath=…][,tmpfs-size=…][,tmpfs-mode=…]";

// Mount options.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Mounts")]
pub struct VolumeOptions {
    /// Mount a host directory, a named volume or a new anonymous volume
    #[arg(short, long, value_name = "[SOURCE:]TARGET[:OPTIONS]")]
    volume: Vec<String>,
    /// Attach a filesystem mount to the container
    #[arg(long, value_name = "KEY=VALUE,…")]
    mount: Vec<String>,
    /// Mount a tmpfs directory
    #[arg(long, value_name = "TARGET[:size=…,mode=…]")]
    tmpfs: Vec<String>,
    /// Mount volumes from the specified container
    #[arg(long, value_name = "CONTAINER[:ro]")]
    volumes_from: Vec<String>,
}

impl VolumeOptions {
    pub(super) fn volumes_from(&self) -> Result<Vec<VolumesFrom>, ApiError> {
        self.volumes_from.iter().map(|text| volumes_from(text)).collect()
    }

    pub(super) fn apply(&self, container: &mut ContainerSpec) -> Result<(), ApiError> {
        for text in &self.volume {
            container.mounts.push(volume(&with_absolute_source(text)?)?);
        }
        for text in &self.mount {
            container.mounts.push(mount(text)?);
        }
        for text in &self.tmpfs {
            container.mounts.push(tmpfs(text)?);
        }
        let mut targets: Vec<&str> = container.mounts.iter().map(|mount| mount.target.as_str()).collect();
        targets.sort_unstable();
        if let Some(duplicate) = targets.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(invalid(
                "--volume",
                duplicate[0],
                "duplicate mount point",
                "use a different target for each mount",
            ));
        }
        Ok(())
    }
}

/// Resolves the source of `./SOURCE:TARGET` against the working directory.
fn with_absolute_source(text: &str) -> Result<String, ApiError> {
    match text.split_once(':') {
        Some((source, rest)) if is_explicitly_relative(source) => {
            let source =
                absolute(source).map_err(|reason| invalid("--volume", text, reason, "use an absolute path"))?;
            Ok(format!("{source}:{rest}"))
        }
        _ => Ok(text.to_string()),
    }
}

/// Returns whether the path is explicitly relative. A bare word is a volume name.
fn is_explicitly_relative(path: &str) -> bool {
    path.starts_with("./") || path.starts_with("../") || path == "." || path == ".."
}

/// Why a mount is invalid.
#[derive(Debug, thiserror::Error)]
enum MountError {
    #[error("the target must be an absolute path other than /")]
    InvalidTarget,
    #[error("the source must start with / or ./")]
    InvalidSource,
    #[error("invalid volume name '{name}'")]
    InvalidVolumeName { name: String },
    #[error("a tmpfs mount cannot have a source")]
    TmpfsSource,
    #[error("invalid mount type '{kind}'")]
    InvalidType { kind: String },
    #[error("invalid value '{value}': expected true or false")]
    InvalidBoolean { value: String },
    #[error("invalid propagation mode '{value}'")]
    InvalidPropagation { value: String },
    #[error("only a bind mount can propagate mounts")]
    PropagationWithoutBind,
    #[error("invalid mode '{text}': expected octal digits")]
    InvalidMode { text: String },
    #[error("empty field")]
    EmptyField,
    #[error("unknown field '{name}'")]
    UnknownField { name: String },
    #[error(transparent)]
    InvalidSize(#[from] gantry_model::UnitError),
    #[error(transparent)]
    WorkingDirectory(#[from] std::io::Error),
}

fn absolute(path: &str) -> Result<String, MountError> {
    let absolute = std::path::absolute(path)?;
    Ok(absolute.display().to_string())
}

/// The fields of `--mount`.
#[derive(Default)]
struct Fields {
    kind: String,
    source: Option<String>,
    target: String,
    read_only: bool,
    propagation: Propagation,
    no_copy: bool,
    subpath: Option<String>,
    size: Option<ByteSize>,
    mode: Option<u32>,
}

fn mount(text: &str) -> Result<Mount, ApiError> {
    let to_error = |error: MountError| invalid("--mount", text, error, MOUNT_HINT);
    let mut fields = Fields {
        kind: "volume".to_string(),
        ..Fields::default()
    };
    for field in split_fields(text) {
        let (key, value) = field.split_once('=').unwrap_or((&field, ""));
        set(&mut fields, key, value).map_err(to_error)?;
    }
    if !fields.target.starts_with('/') || fields.target == "/" {
        return Err(to_error(MountError::InvalidTarget));
    }
    if fields.kind != "bind" && !matches!(fields.propagation, Propagation::Rprivate | Propagation::Private) {
        return Err(to_error(MountError::PropagationWithoutBind));
    }
    let kind = match (fields.kind.as_str(), fields.source.as_deref()) {
        ("bind", Some(source)) if source.starts_with('/') || is_explicitly_relative(source) => {
            bind_kind(absolute(source).map_err(to_error)?, false, fields.propagation)
        }
        ("bind", _) => return Err(to_error(MountError::InvalidSource)),
        ("volume", Some(name)) if !is_volume_name(name) => {
            return Err(to_error(MountError::InvalidVolumeName { name: name.to_string() }));
        }
        ("volume", name) => volume_kind(name, fields.no_copy, fields.subpath),
        ("tmpfs", None) => MountKind::Tmpfs {
            size: fields.size,
            mode: fields.mode,
            options: Vec::new(),
        },
        ("tmpfs", Some(_)) => return Err(to_error(MountError::TmpfsSource)),
        (other, _) => {
            return Err(to_error(MountError::InvalidType {
                kind: other.to_string(),
            }));
        }
    };
    Ok(Mount {
        target: fields.target,
        read_only: fields.read_only,
        kind,
    })
}

fn set(fields: &mut Fields, key: &str, value: &str) -> Result<(), MountError> {
    let parse_bool = |value: &str| match value {
        "" | "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        other => Err(MountError::InvalidBoolean {
            value: other.to_string(),
        }),
    };
    match key {
        "type" => fields.kind = value.to_string(),
        "source" | "src" => fields.source = Some(value.to_string()).filter(|value| !value.is_empty()),
        "target" | "dst" | "destination" => fields.target = value.to_string(),
        "readonly" | "ro" => fields.read_only = parse_bool(value)?,
        "bind-propagation" => {
            fields.propagation = parse_propagation(value).ok_or_else(|| MountError::InvalidPropagation {
                value: value.to_string(),
            })?;
        }
        "volume-nocopy" => fields.no_copy = parse_bool(value)?,
        "volume-subpath" => fields.subpath = Some(value.to_string()),
        "tmpfs-size" => fields.size = Some(value.parse()?),
        "tmpfs-mode" => fields.mode = Some(mode(value)?),
        // These values are the defaults and the only ones supported.
        "volume-driver" if value == "local" => {}
        "bind-recursive" if value == "enabled" => {}
        // Only meaningful in Docker Desktop, where the engine runs in a VM.
        "consistency" => {}
        "" => return Err(MountError::EmptyField),
        other => {
            return Err(MountError::UnknownField {
                name: other.to_string(),
            });
        }
    }
    Ok(())
}

fn mode(text: &str) -> Result<u32, MountError> {
    let parsed = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
    parsed.ok_or_else(|| MountError::InvalidMode { text: text.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_may_be_quoted() {
        assert_eq!(
            split_fields("type=bind,\"src=/a, b\",ro"),
            ["type=bind", "src=/a, b", "ro"]
        );
        assert_eq!(split_fields("\"a\"\"b\",c\"d"), ["a\"b", "c\"d"]);
        assert_eq!(split_fields(""), [""]);
    }
}
