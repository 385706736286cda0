//! The settings of a machine pool, and the names of its machines.
//!
//! **Invariant:** a pool comes from a server's configuration. It is neither stored nor accepted by any API, because it names a program.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::str::FromStr;

use gantry_model::cloud_init::{Package, is_sha256};
use gantry_model::object::{LABEL_MACHINE_POOL, Machine, MachineTemplate, NodeLabelError, check_label};
use gantry_model::{DurationMs, Name, NodeId, ObjectRef};
use gantry_state::State;

/// With the two suffixes, the name of a machine is a DNS label.
const NAME_BYTES_MAX: usize = 32;
/// The largest size of a pool. Each round visits every machine.
const MACHINES_MAX: u32 = 1000;
/// The longest interval between two lists of a provider, and between two checks of a machine that stays.
const POLL_INTERVAL_MAX: DurationMs = DurationMs::secs(30);

/// A group of equal machines that one provider creates and deletes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pool {
    /// Its name.
    pub name: Name,
    /// The absolute path of the provider's program.
    pub provider: PathBuf,
    /// The fewest machines.
    pub min: u32,
    /// The most machines, including those that are being deleted or are lost.
    pub max: u32,
    /// What its machines offer.
    pub template: MachineTemplate,
    /// What a machine installs; `None` if its image includes Gantry.
    pub package: Option<Package>,
    /// How long a machine is empty before it is deleted.
    pub idle: DurationMs,
    /// How long a machine may take to join after its creation.
    pub join_timeout: DurationMs,
    /// How long one run of the provider may take.
    pub provider_timeout: DurationMs,
}

/// The error for invalid settings of a pool.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// A required key is absent.
    #[error("missing key '{0}'; a pool needs name, provider, max, cpu and memory")]
    Missing(&'static str),
    /// A key is unknown.
    #[error(
        "unknown key '{0}': expected name, provider, min, max, cpu, memory, arch, label, url, sha256, idle, join-timeout or \
         provider-timeout"
    )]
    Unknown(String),
    /// A key other than `label` is given twice.
    #[error("duplicate key '{0}'")]
    Duplicate(String),
    /// A value is invalid.
    #[error("invalid {key}: expected {expected}")]
    Invalid {
        /// Its key.
        key: String,
        /// What would be valid.
        expected: &'static str,
    },
    /// A label that the scheduler interprets is invalid.
    #[error(transparent)]
    Label(#[from] NodeLabelError),
}

impl FromStr for Pool {
    type Err = PoolError;

    /// Parses `KEY=VALUE` pairs with commas between them.
    fn from_str(text: &str) -> Result<Self, PoolError> {
        let mut settings = Settings::parse(text)?;
        let name: Name = settings.required("name", NAME_RULE, is_pool_name)?;
        let max = settings.required("max", "a number up to 1000", |max| *max <= MACHINES_MAX)?;
        let min = settings.take("min", "a number up to max", |min| *min <= max)?;
        let pool = Self {
            provider: settings.required("provider", "an absolute path", |path: &PathBuf| path.is_absolute())?,
            min: min.unwrap_or(0),
            max,
            template: settings.template(&name)?,
            package: settings.package()?,
            idle: settings.duration("idle", 600)?,
            join_timeout: settings.duration("join-timeout", 600)?,
            provider_timeout: settings.duration("provider-timeout", 120)?,
            name,
        };
        match settings.0.first() {
            Some((key, _)) => Err(PoolError::Unknown((*key).to_string())),
            None => Ok(pool),
        }
    }
}

impl Pool {
    /// Returns the name of a machine: `POOL-CLUSTER-ID`. Clusters that share an account thus ignore each other's machines.
    #[must_use]
    pub fn machine_name(&self, state: &State, id: NodeId) -> String {
        format!("{}{id}", self.name_prefix(state))
    }

    /// Returns the IDs of those names that [`Self::machine_name`] can have made.
    pub(super) fn own_ids(&self, state: &State, names: &[String]) -> BTreeSet<NodeId> {
        let prefix = self.name_prefix(state);
        let suffixes = names.iter().filter_map(|name| name.strip_prefix(&prefix));
        suffixes.filter_map(|id| id.parse().ok()).collect()
    }

    fn name_prefix(&self, state: &State) -> String {
        let created_at = state.cluster().map_or(0, |cluster| cluster.created_at.0);
        format!("{}-{:08x}-", self.name, created_at & 0xffff_ffff)
    }

    pub(super) fn machines<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a Machine> {
        state.machines().filter(|machine| machine.pool == self.name)
    }

    pub(super) fn poll_interval(&self) -> DurationMs {
        self.idle.min(POLL_INTERVAL_MAX)
    }

    pub(super) fn reference(&self) -> ObjectRef {
        ObjectRef::new("machine_pool".into(), self.name.as_str())
    }
}

const NAME_RULE: &str = "up to 32 lower-case letters, digits and hyphens, starting with a letter";

fn is_pool_name(name: &Name) -> bool {
    let text = name.as_str();
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    text.len() <= NAME_BYTES_MAX && text.starts_with(char::is_alphabetic) && text.bytes().all(is_allowed)
}

/// The keys that have not been read yet, with their values.
struct Settings<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Settings<'a> {
    fn parse(text: &'a str) -> Result<Self, PoolError> {
        let mut pairs = Vec::new();
        for pair in text.split(',').map(str::trim) {
            let (key, value) = pair.split_once('=').ok_or_else(|| invalid(pair, "KEY=VALUE"))?;
            if key != "label" && pairs.iter().any(|(known, _)| *known == key) {
                return Err(PoolError::Duplicate(key.to_string()));
            }
            pairs.push((key, value));
        }
        Ok(Self(pairs))
    }

    fn take<T: FromStr>(
        &mut self,
        key: &str,
        expected: &'static str,
        is_valid: impl Fn(&T) -> bool,
    ) -> Result<Option<T>, PoolError> {
        let Some(position) = self.0.iter().position(|(known, _)| *known == key) else {
            return Ok(None);
        };
        let value = self.0.remove(position).1.parse().ok().filter(is_valid);
        value.map(Some).ok_or_else(|| invalid(key, expected))
    }

    fn required<T: FromStr>(
        &mut self,
        key: &'static str,
        expected: &'static str,
        is_valid: impl Fn(&T) -> bool,
    ) -> Result<T, PoolError> {
        self.take(key, expected, is_valid)?.ok_or(PoolError::Missing(key))
    }

    fn duration(&mut self, key: &str, default_s: u64) -> Result<DurationMs, PoolError> {
        let range = DurationMs::secs(1)..=DurationMs::secs(24 * 3600);
        let given = self.take(key, "a duration from 1s to 24h", |value| range.contains(value))?;
        Ok(given.unwrap_or(DurationMs::secs(default_s)))
    }

    fn template(&mut self, pool: &Name) -> Result<MachineTemplate, PoolError> {
        let arch = self.take("arch", "amd64 or arm64", |arch: &String| {
            arch == "amd64" || arch == "arm64"
        })?;
        let mut template = MachineTemplate {
            labels: [(LABEL_MACHINE_POOL.to_string(), pool.to_string())].into(),
            arch: arch.unwrap_or_else(|| "amd64".to_string()),
            cpu: self.required("cpu", "a number of cores, such as 3.9", |_| true)?,
            memory: self.required("memory", "a size, such as 7g", |_| true)?,
        };
        let expected = "label=KEY=VALUE, with a new key";
        while let Some(label) = self.take::<String>("label", expected, |_| true)? {
            let pair = label.split_once('=');
            let pair = pair.filter(|(key, _)| !key.is_empty() && !template.labels.contains_key(*key));
            let (key, value) = pair.ok_or_else(|| invalid("label", expected))?;
            check_label(key, value)?;
            template.labels.insert(key.to_string(), value.to_string());
        }
        gantry_model::validate::labels(&template.labels).map_err(|_| invalid("label", "fewer or shorter labels"))?;
        Ok(template)
    }

    fn package(&mut self) -> Result<Option<Package>, PoolError> {
        let url = self.take("url", "the URL of a Debian package", |url: &String| url.contains("://"))?;
        let sha256 = self.take("sha256", "64 hexadecimal digits", |text: &String| is_sha256(text))?;
        match (url, sha256) {
            (Some(url), Some(sha256)) => Ok(Some(Package { url, sha256 })),
            (None, None) => Ok(None),
            (Some(_), None) | (None, Some(_)) => Err(invalid("package", "both url and sha256")),
        }
    }
}

fn invalid(key: &str, expected: &'static str) -> PoolError {
    let key = key.to_string();
    PoolError::Invalid { key, expected }
}
