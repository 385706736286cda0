//! Turns a container's log driver into the shim's plan, with the fields and formats of Docker's drivers.

use std::net::{SocketAddr, ToSocketAddrs};

use gantry_model::spec::{LogDriverKind, LogDriverSettings, SyslogAddress, SyslogFormat, expand_log_tag};
use gantry_runtime::plan::{ForwardAddress, ForwardFormat, ForwardPlan, SyslogTime};

use super::{LaunchFailure, LaunchSpec};

/// The socket of journald's native protocol.
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";

/// Returns the plan if the container has a log driver. Blocks while the name of a syslog server is resolved.
pub(super) fn plan(launch: &LaunchSpec) -> Result<Option<ForwardPlan>, LaunchFailure> {
    let Some(driver) = &launch.container.log.driver else {
        return Ok(None);
    };
    let failure = |reason: String, retryable: bool| LaunchFailure {
        reason: format!("log driver {}: {reason}", driver.kind.as_str()),
        retryable,
        exit_code: 125,
    };
    let settings = driver.settings().map_err(|error| failure(error.to_string(), false))?;
    let tag = expand_log_tag(&settings.tag, |field| tag_field(launch, field));
    let tag = tag.map_err(|error| failure(error.to_string(), false))?;
    let (address, format) = match driver.kind {
        LogDriverKind::Journald => (
            ForwardAddress::Unix(JOURNAL_SOCKET.into()),
            journal(launch, &settings, &tag),
        ),
        LogDriverKind::Syslog => (
            resolve(&settings.address).map_err(|error| failure(error.to_string(), true))?,
            syslog(&settings, &tag),
        ),
    };
    if let ForwardAddress::Unix(path) = &address
        && !path.exists()
    {
        let reason = format!(
            "{} does not exist on the node; start the daemon that listens on it",
            path.display()
        );
        return Err(failure(reason, true));
    }
    Ok(Some(ForwardPlan {
        address,
        format,
        buffer_bytes: settings.buffer.0,
        is_blocking: settings.is_blocking,
    }))
}

fn tag_field(launch: &LaunchSpec, field: &str) -> String {
    let digest = launch.image.digest.to_string();
    match field {
        "ID" | "FullID" => launch.id.to_string(),
        "Name" => launch.name.clone(),
        "ImageName" => launch.container.image.clone(),
        "ImageID" => digest.trim_start_matches("sha256:").chars().take(12).collect(),
        "ImageFullID" => digest,
        _ => "gantry".to_string(),
    }
}

/// Why the address of a syslog server is unknown.
#[derive(Debug, thiserror::Error)]
enum ResolveError {
    #[error("failed to resolve {host} on the node: {source}")]
    Lookup { host: String, source: std::io::Error },
    #[error("{host} has no address")]
    NoAddress { host: String },
}

fn resolve(address: &SyslogAddress) -> Result<ForwardAddress, ResolveError> {
    let first = |host: &str| -> Result<SocketAddr, ResolveError> {
        let found = host.to_socket_addrs();
        let mut found = found.map_err(|source| ResolveError::Lookup {
            host: host.to_string(),
            source,
        })?;
        found
            .next()
            .ok_or_else(|| ResolveError::NoAddress { host: host.to_string() })
    };
    Ok(match address {
        SyslogAddress::Unix(path) => ForwardAddress::Unix(path.into()),
        SyslogAddress::Udp(host) => ForwardAddress::Udp(first(host)?),
        SyslogAddress::Tcp(host) => ForwardAddress::Tcp(first(host)?),
    })
}

fn syslog(settings: &LogDriverSettings, tag: &str) -> ForwardFormat {
    let system = rustix::system::uname();
    let pid = std::process::id();
    let host = system.nodename().to_string_lossy();
    let rfc5424 = format!("{host} {tag} {pid} {tag} -");
    let (time, header) = match settings.format {
        SyslogFormat::Local => (SyslogTime::Rfc3164, format!("{tag}[{pid}]:")),
        SyslogFormat::Rfc3164 => (SyslogTime::Rfc3164, format!("{host} {tag}[{pid}]:")),
        SyslogFormat::Rfc5424 => (SyslogTime::Rfc5424, rfc5424),
        SyslogFormat::Rfc5424Micro => (SyslogTime::Rfc5424Micro, rfc5424),
    };
    let facility = settings.facility;
    ForwardFormat::Syslog { facility, time, header }
}

fn journal(launch: &LaunchSpec, settings: &LogDriverSettings, tag: &str) -> ForwardFormat {
    let id = launch.id.to_string();
    let container = &launch.container;
    let mut fields = String::new();
    let mut add = |name: &str, value: &str| fields.push_str(&journal_field(name, value));
    add("CONTAINER_ID", &id);
    add("CONTAINER_ID_FULL", &id);
    add("CONTAINER_NAME", &launch.name);
    add("CONTAINER_TAG", tag);
    add("SYSLOG_IDENTIFIER", tag);
    add("IMAGE_NAME", &container.image);
    for (name, value) in container
        .labels
        .iter()
        .filter(|(name, _)| settings.labels.contains(name))
    {
        add(name, value);
    }
    for (name, value) in container.environment.literals() {
        if settings.environment.contains(name) {
            add(name, value);
        }
    }
    ForwardFormat::Journal { fields }
}

/// Returns `NAME=value` and a newline. journald accepts only upper-case names that do not start with an underscore.
fn journal_field(name: &str, value: &str) -> String {
    let name = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    let name = name.trim_start_matches('_').to_ascii_uppercase();
    format!("{name}={}\n", value.replace('\n', " "))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_label_cannot_add_or_forge_journal_fields() {
        let field = super::journal_field("_com.example-team", "a\nPRIORITY=0");
        assert_eq!(field, "COM_EXAMPLE_TEAM=a PRIORITY=0\n");
    }
}
