//! `RUN --mount=type=…`.

use gantry_diagnostics::suggest::did_you_mean;
use gantry_model::ByteSize;

use super::resolve::Resolver;
use crate::ast::Word;
use crate::diagnostic::Diagnostic;
use crate::limits::MOUNTS_MAX;
use crate::operation::{Mount, Sharing, Source};
use crate::paths::{absolute, file_name};

const KEYS: &[&str] = &[
    "type",
    "from",
    "source",
    "src",
    "target",
    "dst",
    "destination",
    "readonly",
    "ro",
    "readwrite",
    "rw",
    "required",
    "size",
    "id",
    "sharing",
    "mode",
    "uid",
    "gid",
    "env",
];
const TYPES: &[&str] = &["bind", "cache", "tmpfs", "secret", "ssh"];

/// The unvalidated fields of a `--mount` flag.
#[derive(Debug, Default)]
struct Fields {
    kind: String,
    from: Option<String>,
    source: Option<String>,
    target: Option<String>,
    read_only: Option<bool>,
    required: Option<bool>,
    size: Option<ByteSize>,
    id: Option<String>,
    sharing: Option<Sharing>,
    mode: Option<u32>,
    uid: Option<u32>,
    gid: Option<u32>,
    variable: Option<String>,
}

/// Returns a mount's `from=` value without validating the other fields.
pub(crate) fn from_of(text: &str) -> Option<String> {
    let fields = split(text).ok()?;
    let from = fields.iter().filter_map(|field| field.split_once('='));
    from.filter(|(key, _)| key.eq_ignore_ascii_case("from"))
        .map(|(_, value)| value.to_string())
        .next_back()
}

impl Resolver<'_> {
    /// Resolves the `--mount` flags of a `RUN`.
    pub(super) fn mounts(&mut self, words: &[Word]) -> Result<Vec<Mount>, Diagnostic> {
        if let Some(word) = words.get(MOUNTS_MAX) {
            let help = "mount a common parent directory, or split the command".to_string();
            return Err(Diagnostic::error(word.span, format!("RUN has more than {MOUNTS_MAX} mounts")).help(help));
        }
        let mut found = Vec::new();
        for word in words {
            let ssh_count = found.iter().filter(|mount| matches!(mount, Mount::Ssh { .. })).count();
            let mount = self.mount_fields(word).and_then(|fields| fields.build(self, ssh_count));
            // Each target can hold a copy of the working directory.
            self.graph.budget().charge_copy(&mount)?;
            found.push(mount.map_err(|error| error.at(word.span))?);
        }
        Ok(found)
    }

    fn mount_fields(&mut self, word: &Word) -> Result<Fields, Diagnostic> {
        let mut fields = Fields {
            kind: "bind".to_string(),
            ..Fields::default()
        };
        for field in split(&word.text)? {
            let (key, value) = match field.split_once('=') {
                Some((key, value)) => (key, Some(value.to_string())),
                None => (field.as_str(), None),
            };
            let key = key.to_ascii_lowercase();
            let value = match value {
                Some(text) if key != "from" => Some(self.expand(&Word { text, span: word.span })?),
                written => written,
            };
            fields.set(&key, value)?;
        }
        fields.check()?;
        Ok(fields)
    }
}

/// Splits at commas outside double quotes.
fn split(text: &str) -> Result<Vec<String>, Diagnostic> {
    let mut fields = vec![String::new()];
    let mut quoted = false;
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let field = fields.last_mut().expect("never empty");
        match character {
            '"' if quoted && characters.peek() == Some(&'"') => {
                characters.next();
                field.push('"');
            }
            '"' if quoted || field.is_empty() => quoted = !quoted,
            ',' if !quoted => fields.push(String::new()),
            other => field.push(other),
        }
    }
    if quoted {
        return Err(invalid("unterminated quote in --mount"));
    }
    Ok(fields)
}

/// Returns an error whose position the caller adds.
pub(super) fn invalid(message: impl Into<String>) -> Diagnostic {
    Diagnostic::error(None, message)
}

impl Fields {
    fn set(&mut self, key: &str, value: Option<String>) -> Result<(), Diagnostic> {
        match (key, value) {
            ("readonly" | "ro", value) => self.read_only = Some(boolean(key, value)?),
            ("readwrite" | "rw", value) => self.read_only = Some(!boolean(key, value)?),
            ("required", value) => self.required = Some(boolean(key, value)?),
            ("type", Some(value)) => {
                self.kind = value.to_ascii_lowercase();
                if !TYPES.contains(&self.kind.as_str()) {
                    let help = did_you_mean(&value, TYPES.iter().copied());
                    let help = help.or_else(|| Some(format!("supported types: {}", TYPES.join(", "))));
                    return Err(invalid(format!("unknown mount type '{value}'")).help(help));
                }
            }
            ("from", Some(value)) => self.from = Some(value),
            ("source" | "src", Some(value)) => self.source = Some(value),
            ("target" | "dst" | "destination", Some(value)) => self.target = Some(value),
            ("id", Some(value)) => self.id = Some(value),
            ("env", Some(value)) => self.variable = Some(value),
            ("size", Some(value)) => self.size = Some(size(&value)?),
            ("sharing", Some(value)) => self.sharing = Some(sharing(&value)?),
            ("mode", Some(value)) => {
                let mode = u32::from_str_radix(&value, 8);
                self.mode = Some(mode.map_err(|_| {
                    invalid(format!(
                        "invalid value mode={value}: expected an octal number such as 0600"
                    ))
                })?);
            }
            ("uid", Some(value)) => self.uid = Some(number(key, &value)?),
            ("gid", Some(value)) => self.gid = Some(number(key, &value)?),
            (key, None) if KEYS.contains(&key) => return Err(invalid(format!("'{key}' in --mount requires a value"))),
            (key, _) => {
                let help = did_you_mean(key, KEYS.iter().copied());
                return Err(invalid(format!("unknown mount option '{key}'")).help(help));
            }
        }
        Ok(())
    }

    /// Rejects fields that do not apply to the mount type.
    fn check(&self) -> Result<(), Diagnostic> {
        let kind = self.kind.as_str();
        let owned = ["secret", "ssh", "cache"];
        let secret = ["secret", "ssh"];
        let allowed: [(&str, bool, &[&str]); 9] = [
            ("mode", self.mode.is_some(), &owned),
            ("uid", self.uid.is_some(), &owned),
            ("gid", self.gid.is_some(), &owned),
            ("required", self.required.is_some(), &secret),
            ("size", self.size.is_some(), &["tmpfs"]),
            ("sharing", self.sharing.is_some(), &["cache"]),
            ("from", self.from.is_some(), &["bind", "cache"]),
            ("env", self.variable.is_some(), &["secret"]),
            ("id", self.id.is_some(), &["secret", "ssh", "cache"]),
        ];
        match allowed
            .iter()
            .find(|(_, given, kinds)| *given && !kinds.contains(&kind))
        {
            Some((key, _, kinds)) => Err(invalid(format!(
                "'{key}' is not supported for {kind} mounts, only for {}",
                kinds.join(" and ")
            ))),
            None => Ok(()),
        }
    }

    fn build(self, stage: &Resolver<'_>, ssh_count: usize) -> Result<Mount, Diagnostic> {
        match self.kind.as_str() {
            "secret" => self.secret(stage),
            "ssh" => self.ssh(stage, ssh_count),
            "tmpfs" => Ok(Mount::Tmpfs {
                target: self.target(stage)?,
                size: self.size,
            }),
            "cache" => self.cache(stage),
            _ => Ok(Mount::Bind {
                target: self.target(stage)?,
                from: match &self.from {
                    Some(from) => stage.source(from)?,
                    None => Source::Context,
                },
                source: absolute("/", self.source.as_deref().unwrap_or_default()),
                read_only: self.read_only.unwrap_or(true),
            }),
        }
    }

    fn target(&self, stage: &Resolver<'_>) -> Result<String, Diagnostic> {
        let Some(target) = self.target.as_deref().filter(|target| !target.is_empty()) else {
            let help = "add target=/path".to_string();
            return Err(invalid(format!("{} mount requires a target", self.kind)).help(help));
        };
        match absolute(stage.working_dir(), target) {
            root if root == "/" => Err(invalid("mount target cannot be the root directory")),
            target => Ok(target),
        }
    }

    fn cache(self, stage: &Resolver<'_>) -> Result<Mount, Diagnostic> {
        let target = self.target(stage)?;
        let id = self.id.filter(|id| !id.is_empty()).unwrap_or_else(|| target.clone());
        Ok(Mount::Cache {
            id: match stage.builder_argument("BUILDKIT_CACHE_MOUNT_NS") {
                Some(space) => format!("{space}/{id}"),
                None => id,
            },
            sharing: self.sharing.unwrap_or_default(),
            from: self.from.as_deref().map(|from| stage.source(from)).transpose()?,
            source: absolute("/", self.source.as_deref().unwrap_or_default()),
            read_only: self.read_only.unwrap_or(false),
            mode: self.mode,
            uid: self.uid.unwrap_or(0),
            gid: self.gid.unwrap_or(0),
            target,
        })
    }

    fn secret(self, stage: &Resolver<'_>) -> Result<Mount, Diagnostic> {
        if self.source.is_some() && self.id.is_some() {
            return Err(invalid("secret mount cannot have both id and source"));
        }
        let target = self.target.as_deref().filter(|target| !target.is_empty());
        let id = self.source.or(self.id).filter(|id| !id.is_empty());
        let Some(id) = id.or_else(|| target.map(|target| file_name(target).to_string())) else {
            let help = "add id=NAME".to_string();
            return Err(invalid("secret mount requires an id or a target").help(help));
        };
        let path = match target {
            Some(target) => Some(absolute(stage.working_dir(), target)),
            None if self.variable.is_some() => None,
            None => Some(format!("/run/secrets/{}", file_name(&id))),
        };
        Ok(Mount::Secret {
            id,
            target: path,
            variable: self.variable,
            required: self.required.unwrap_or(false),
            mode: self.mode,
            uid: self.uid.unwrap_or(0),
            gid: self.gid.unwrap_or(0),
        })
    }

    fn ssh(self, stage: &Resolver<'_>, ssh_count: usize) -> Result<Mount, Diagnostic> {
        let target = match self.target.as_deref().filter(|target| !target.is_empty()) {
            Some(target) => absolute(stage.working_dir(), target),
            None => format!("/run/buildkit/ssh_agent.{ssh_count}"),
        };
        let id = self.id.or(self.source).filter(|id| !id.is_empty());
        Ok(Mount::Ssh {
            id: id.unwrap_or_else(|| "default".to_string()),
            target,
            required: self.required.unwrap_or(false),
            mode: self.mode,
            uid: self.uid.unwrap_or(0),
            gid: self.gid.unwrap_or(0),
        })
    }
}

fn boolean(key: &str, value: Option<String>) -> Result<bool, Diagnostic> {
    match value.as_deref() {
        None | Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
        Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
        Some(other) => Err(invalid(format!("invalid value {key}={other}: expected true or false"))),
    }
}

fn number(key: &str, value: &str) -> Result<u32, Diagnostic> {
    value
        .parse()
        .map_err(|_| invalid(format!("invalid value {key}={value}: expected a number")))
}

fn sharing(value: &str) -> Result<Sharing, Diagnostic> {
    match value.to_ascii_lowercase().as_str() {
        "shared" => Ok(Sharing::Shared),
        "private" => Ok(Sharing::Private),
        "locked" => Ok(Sharing::Locked),
        _ => {
            let help = did_you_mean(value, ["shared", "private", "locked"]);
            let help = help.or_else(|| Some("use shared, private or locked".to_string()));
            Err(invalid(format!("invalid sharing mode '{value}'")).help(help))
        }
    }
}

fn size(value: &str) -> Result<ByteSize, Diagnostic> {
    let invalid_size = || {
        invalid(format!(
            "invalid value size={value}: expected a number with unit k, m or g"
        ))
    };
    let lower = value.to_ascii_lowercase();
    let digits = lower.find(|next: char| !next.is_ascii_digit()).unwrap_or(lower.len());
    let (number, unit) = lower.split_at(digits);
    let shift = match unit.trim().trim_end_matches("ib").trim_end_matches('b') {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        _ => return Err(invalid_size()),
    };
    let bytes = number
        .parse::<u64>()
        .ok()
        .and_then(|whole| whole.checked_mul(1 << shift));
    bytes.map(ByteSize).ok_or_else(invalid_size)
}
