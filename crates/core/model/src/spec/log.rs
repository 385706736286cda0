//! Log retention on the node, and Docker's `journald` and `syslog` drivers with their options.

use std::collections::BTreeMap;

use regex_lite::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use crate::boxed_or_default::static_default;
use crate::{ByteSize, UnitError};

/// The placeholders of the option `tag`, as in `{{.Name}}`.
const TAG_FIELDS: [&str; 7] = [
    "ID",
    "FullID",
    "Name",
    "ImageID",
    "ImageFullID",
    "ImageName",
    "DaemonName",
];

/// The syslog facilities by number (RFC 5424, section 6.2.1). Those without a name cannot be selected.
const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "", "", "",
    "", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];

/// Longest value of an option. The tag is repeated in every message.
const VALUE_BYTES_MAX: usize = 1024;

/// The shim allocates the buffer outside the container's memory limit.
const BUFFER_MAX: ByteSize = ByteSize::mib(64);

/// The error for an unknown or invalid option of a log driver. A variant with a string holds the option's value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogOptionError {
    /// This driver has no such option.
    #[error("unknown option of the {} driver", .0.as_str())]
    Unknown(LogDriverKind),
    /// The option belongs to a driver, and none is set.
    #[error("requires the driver journald or syslog")]
    NoDriver,
    /// The value is too long or has control characters.
    #[error("expected at most {VALUE_BYTES_MAX} bytes, without control characters")]
    UnsafeValue,
    /// Invalid `cache-max-size`.
    #[error(transparent)]
    CacheSize(UnitError),
    /// Invalid `cache-max-file`.
    #[error("invalid file count '{0}'")]
    FileCount(String),
    /// `cache-disabled` is set.
    #[error("the copy on the node cannot be disabled; limit it with cache-max-size")]
    CacheDisabled,
    /// Invalid `labels-regex` or `env-regex`.
    #[error("invalid regular expression: {0}")]
    Regex(regex_lite::Error),
    /// Invalid `mode`.
    #[error("invalid mode '{0}': expected blocking or non-blocking")]
    Mode(String),
    /// Invalid `max-buffer-size`.
    #[error("invalid size '{0}': expected at most 64m")]
    BufferSize(String),
    /// Invalid `tag`.
    #[error("invalid tag '{0}': expected only the fields {fields}", fields = TAG_FIELDS.join(", "))]
    Tag(String),
    /// Invalid `syslog-address`.
    #[error("invalid address '{0}': expected udp://HOST[:PORT], tcp://HOST[:PORT] or unix:///PATH")]
    Address(String),
    /// Invalid `syslog-facility`.
    #[error("invalid facility '{0}': expected a name such as daemon or local0, or 0 to 23")]
    Facility(String),
    /// Invalid `syslog-format`.
    #[error("invalid format '{0}': expected rfc3164, rfc5424 or rfc5424micro")]
    Format(String),
    /// The option asks for TLS.
    #[error("syslog over TLS is not supported; send to a syslog daemon on the node that forwards with TLS")]
    Tls,
}

/// What the node does with the output of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogLimits {
    /// File size at which the log is rotated; 10 MiB when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_max: Option<ByteSize>,
    /// How many files are kept, the current one included; 3 when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_max: Option<u32>,
    /// The receiver of a copy of each line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver: Option<LogDriver>,
}

static_default!(LogLimits);

impl LogLimits {
    /// Returns whether the user has limited the log. Otherwise the rotated files of a replica go to its node's history.
    #[must_use]
    pub fn has_limit(&self) -> bool {
        self.size_max.is_some_and(|size| size.0 > 0) || self.files_max.is_some()
    }
}

/// The first invalid option of a [`LogDriver`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("option '{key}': {cause}")]
pub struct LogDriverError {
    key: String,
    cause: LogOptionError,
}

/// A log driver and its options, as the user wrote them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogDriver {
    /// The driver.
    pub kind: LogDriverKind,
    /// Docker's options, except those that limit the files on the node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

/// A driver that sends logs elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogDriverKind {
    /// The node's systemd journal.
    Journald,
    /// A syslog server.
    Syslog,
}

/// The parsed options of a [`LogDriver`].
#[derive(Debug, Clone)]
pub struct LogDriverSettings {
    /// The template of the tag; see [`expand_log_tag`].
    pub tag: String,
    /// The labels that become journal fields.
    pub labels: KeySelection,
    /// The environment variables that become journal fields.
    pub environment: KeySelection,
    /// Whether a slow receiver slows the container down. Otherwise lines are dropped.
    pub is_blocking: bool,
    /// The size of the buffer for unsent lines.
    pub buffer: ByteSize,
    /// The syslog server.
    pub address: SyslogAddress,
    /// The number of the syslog facility.
    pub facility: u8,
    /// The format of syslog messages.
    pub format: SyslogFormat,
}

/// Keys that are selected by name or by a regular expression.
#[derive(Debug, Clone, Default)]
pub struct KeySelection {
    names: Vec<String>,
    pattern: Option<Regex>,
}

/// Maximum size of a compiled pattern. The leader compiles every pattern of an application, and repetitions multiply the size.
const PATTERN_BYTES_MAX: usize = 32 << 10;

/// The address of a syslog server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyslogAddress {
    /// The path of a datagram or stream socket.
    Unix(String),
    /// `HOST:PORT`.
    Udp(String),
    /// `HOST:PORT`.
    Tcp(String),
}

/// The format of a syslog message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyslogFormat {
    /// RFC 3164 without the host name, as in `syslog(3)`.
    Local,
    /// RFC 3164.
    Rfc3164,
    /// RFC 5424.
    Rfc5424,
    /// RFC 5424 with microseconds.
    Rfc5424Micro,
}

impl LogLimits {
    /// Returns the settings of a driver from its name and no options, or `None` if it is neither `journald` nor `syslog`.
    #[must_use]
    pub fn of_driver(name: &str) -> Option<Self> {
        let mut kinds = [LogDriverKind::Journald, LogDriverKind::Syslog].into_iter();
        let driver = LogDriver {
            kind: kinds.find(|kind| kind.as_str() == name)?,
            options: BTreeMap::new(),
        };
        Some(Self {
            driver: Some(driver),
            ..Self::default()
        })
    }

    /// Sets an option of the driver, or one of the `cache-` options with which Docker limits the copy on the node.
    ///
    /// # Errors
    /// Fails if the option is unknown or invalid.
    pub fn set_driver_option(&mut self, key: &str, value: &str) -> Result<(), LogOptionError> {
        match key {
            "cache-max-size" => self.size_max = Some(value.parse().map_err(LogOptionError::CacheSize)?),
            "cache-max-file" => {
                let count = value.parse::<u32>().ok().filter(|count| *count > 0);
                self.files_max = Some(count.ok_or_else(|| LogOptionError::FileCount(value.to_string()))?);
            }
            "cache-disabled" if value != "false" => return Err(LogOptionError::CacheDisabled),
            // Only `gantry logs` reads the files, so their format makes no difference.
            "cache-disabled" | "cache-compress" => {}
            _ => {
                let driver = self.driver.as_mut().ok_or(LogOptionError::NoDriver)?;
                LogDriverSettings::default().set(driver.kind, key, value)?;
                driver.options.insert(key.to_string(), value.to_string());
            }
        }
        Ok(())
    }
}

impl LogDriverKind {
    /// Returns Docker's name of the driver.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Journald => "journald",
            Self::Syslog => "syslog",
        }
    }
}

impl LogDriver {
    /// Parses the options.
    ///
    /// # Errors
    /// Returns the first invalid option and the reason.
    pub fn settings(&self) -> Result<LogDriverSettings, LogDriverError> {
        let mut settings = LogDriverSettings::default();
        for (key, value) in &self.options {
            let set = settings.set(self.kind, key, value);
            set.map_err(|cause| LogDriverError {
                key: key.clone(),
                cause,
            })?;
        }
        Ok(settings)
    }
}

impl Default for LogDriverSettings {
    /// Docker's defaults.
    fn default() -> Self {
        Self {
            tag: "{{.ID}}".to_string(),
            labels: KeySelection::default(),
            environment: KeySelection::default(),
            is_blocking: true,
            buffer: ByteSize::mib(1),
            address: SyslogAddress::Unix("/dev/log".to_string()),
            facility: 3,
            format: SyslogFormat::Local,
        }
    }
}

impl LogDriverSettings {
    fn set(&mut self, kind: LogDriverKind, key: &str, value: &str) -> Result<(), LogOptionError> {
        if value.len() > VALUE_BYTES_MAX || value.contains(char::is_control) {
            return Err(LogOptionError::UnsafeValue);
        }
        let is_syslog = kind == LogDriverKind::Syslog;
        let names = || value.split(',').map(str::to_string).collect::<Vec<_>>();
        let pattern = || {
            let compiled = RegexBuilder::new(value).size_limit(PATTERN_BYTES_MAX).build();
            compiled.map_err(LogOptionError::Regex)
        };
        match (key, value) {
            // As in Docker, an empty value selects the default.
            ("tag" | "mode" | "labels-regex" | "env-regex", "") => {}
            ("syslog-address" | "syslog-facility" | "syslog-format", "") if is_syslog => {}
            ("tag", _) => self.tag = expand_log_tag(value, |_| String::new()).map(|_| value.to_string())?,
            ("labels", _) => self.labels.names = names(),
            ("env", _) => self.environment.names = names(),
            ("labels-regex", _) => self.labels.pattern = Some(pattern()?),
            ("env-regex", _) => self.environment.pattern = Some(pattern()?),
            ("mode", "blocking" | "non-blocking") => self.is_blocking = value == "blocking",
            ("mode", _) => return Err(LogOptionError::Mode(value.to_string())),
            ("max-buffer-size", _) => {
                let size = value.parse::<ByteSize>().ok().filter(|size| size.0 <= BUFFER_MAX.0);
                self.buffer = size.ok_or_else(|| LogOptionError::BufferSize(value.to_string()))?;
            }
            ("syslog-address", _) if is_syslog => self.address = address(value)?,
            ("syslog-facility", _) if is_syslog => self.facility = facility(value)?,
            ("syslog-format", _) if is_syslog => self.format = format(value)?,
            _ if is_syslog && key.starts_with("syslog-tls-") => return Err(LogOptionError::Tls),
            _ => return Err(LogOptionError::Unknown(kind)),
        }
        Ok(())
    }
}

impl KeySelection {
    /// Returns whether the key is selected.
    #[must_use]
    pub fn contains(&self, key: &str) -> bool {
        self.names.iter().any(|name| name == key) || self.pattern.as_ref().is_some_and(|pattern| pattern.is_match(key))
    }
}

fn address(text: &str) -> Result<SyslogAddress, LogOptionError> {
    let invalid = || LogOptionError::Address(text.to_string());
    let (scheme, rest) = text.split_once("://").ok_or_else(invalid)?;
    let with_port = || match rest.rsplit_once(':').filter(|_| !rest.ends_with(']')) {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(rest.to_string()),
        None if !rest.is_empty() && !rest.contains('/') => Ok(format!("{rest}:514")),
        Some(_) | None => Err(invalid()),
    };
    match scheme {
        "unix" | "unixgram" if rest.starts_with('/') => Ok(SyslogAddress::Unix(rest.to_string())),
        "udp" => with_port().map(SyslogAddress::Udp),
        "tcp" => with_port().map(SyslogAddress::Tcp),
        "tcp+tls" => Err(LogOptionError::Tls),
        _ => Err(invalid()),
    }
}

fn facility(text: &str) -> Result<u8, LogOptionError> {
    let mut all = (0_u8..).zip(FACILITIES);
    let found = all.find(|(number, name)| *name == text || number.to_string() == text);
    let found = found.map(|(number, _)| number);
    found.ok_or_else(|| LogOptionError::Facility(text.to_string()))
}

fn format(text: &str) -> Result<SyslogFormat, LogOptionError> {
    match text {
        "rfc3164" => Ok(SyslogFormat::Rfc3164),
        "rfc5424" => Ok(SyslogFormat::Rfc5424),
        "rfc5424micro" => Ok(SyslogFormat::Rfc5424Micro),
        _ => Err(LogOptionError::Format(text.to_string())),
    }
}

/// Replaces each placeholder, such as `{{.Name}}`, by the value of its field.
///
/// # Errors
/// Fails if the template has anything else in braces.
pub fn expand_log_tag(template: &str, value: impl Fn(&str) -> String) -> Result<String, LogOptionError> {
    let mut parts = template.split("{{");
    let mut tag = parts.next().unwrap_or_default().to_string();
    for part in parts {
        let placeholder = part.split_once("}}").and_then(|(inner, rest)| {
            let field = inner.trim().strip_prefix('.')?;
            TAG_FIELDS.contains(&field).then_some((field, rest))
        });
        let (field, rest) = placeholder.ok_or_else(|| LogOptionError::Tag(template.to_string()))?;
        tag.push_str(&value(field));
        tag.push_str(rest);
    }
    Ok(tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(driver: &str, key: &str, value: &str) -> Result<LogDriverSettings, LogOptionError> {
        let mut log = LogLimits::of_driver(driver).unwrap();
        log.set_driver_option(key, value)?;
        log.driver.unwrap().settings().map_err(|error| error.cause)
    }

    #[test]
    fn syslog_addresses_get_the_default_port() {
        for (text, expected) in [
            ("udp://logs", SyslogAddress::Udp("logs:514".into())),
            ("tcp://[::1]", SyslogAddress::Tcp("[::1]:514".into())),
            ("tcp://10.0.0.1:601", SyslogAddress::Tcp("10.0.0.1:601".into())),
            ("unixgram:///run/log", SyslogAddress::Unix("/run/log".into())),
        ] {
            assert_eq!(settings("syslog", "syslog-address", text).unwrap().address, expected);
        }
        assert_eq!(settings("syslog", "syslog-facility", "local1").unwrap().facility, 17);
    }

    #[test]
    fn options_that_would_have_no_effect_are_rejected() {
        for (driver, key, value) in [
            ("syslog", "syslog-address", "logs:514"),
            ("syslog", "syslog-address", "tcp+tls://logs"),
            ("syslog", "syslog-facility", "24"),
            ("syslog", "tag", "{{.Name"),
            ("syslog", "tag", "a\nb"),
            ("journald", "tag", "{{.Other}}"),
            ("journald", "syslog-address", "udp://logs"),
            ("journald", "env-regex", "("),
            ("journald", "cache-disabled", "true"),
        ] {
            assert!(settings(driver, key, value).is_err(), "{key}={value}");
        }
    }

    #[test]
    fn compiled_patterns_are_limited_in_size() {
        assert!(
            settings(
                "journald",
                "labels-regex",
                r"^com\.example\.(team|tier)\.[a-z0-9-]{1,63}$"
            )
            .is_ok()
        );
        assert!(settings("journald", "labels-regex", "a{5000}").is_err());
    }

    #[test]
    fn tag_placeholders_are_replaced() {
        let tag = expand_log_tag("a/{{.Name}}/{{ .ID }}.", str::to_lowercase);
        assert_eq!(tag.as_deref(), Ok("a/name/id."));
    }
}
