//! `EXPOSE`: ports and ranges, with the protocol.

/// A parsed `EXPOSE` argument, with flags for lints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ports {
    /// `8080/tcp`.
    pub ports: Vec<String>,
    /// The protocol was not in lower case.
    pub odd_casing: bool,
    /// A host address or port was given.
    pub has_host: bool,
}

/// The invalid part of an `EXPOSE` argument.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PortError {
    #[error("invalid protocol '{0}': expected tcp, udp or sctp")]
    Protocol(String),
    #[error("invalid port '{0}': expected a number up to 65535")]
    Number(String),
    #[error("invalid port range {0}: end is less than start")]
    ReversedRange(String),
}

/// `[[ip:]host:]port[-port][/protocol]`.
pub(crate) fn parse(text: &str) -> Result<Ports, PortError> {
    let (host, container) = text
        .rsplit_once(':')
        .map_or((None, text), |(host, container)| (Some(host), container));
    let (range, protocol) = container.split_once('/').unwrap_or((container, "tcp"));
    let lower = protocol.to_ascii_lowercase();
    let protocol_known = if protocol.is_empty() { "tcp" } else { lower.as_str() };
    if !["tcp", "udp", "sctp"].contains(&protocol_known) {
        return Err(PortError::Protocol(protocol.to_string()));
    }
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let number = |text: &str| -> Result<u16, PortError> {
        let digits = !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit());
        let number = if digits { text.parse().ok() } else { None };
        number.ok_or_else(|| PortError::Number(text.to_string()))
    };
    let first = number(first)?;
    let last = number(last)?;
    if last < first {
        return Err(PortError::ReversedRange(range.to_string()));
    }
    Ok(Ports {
        ports: (first..=last).map(|port| format!("{port}/{protocol_known}")).collect(),
        odd_casing: lower != protocol,
        has_host: host.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_ranges() {
        let ports = |text: &str| parse(text).map(|ports| ports.ports.join(" "));
        assert_eq!(ports("80"), Ok("80/tcp".into()));
        assert_eq!(ports("53/UDP"), Ok("53/udp".into()));
        assert_eq!(ports("8000-8002/tcp"), Ok("8000/tcp 8001/tcp 8002/tcp".into()));
        assert_eq!(ports("127.0.0.1:80:8080"), Ok("8080/tcp".into()));
        assert!(parse("53/UDP").expect("valid").odd_casing);
        assert!(parse("1:2").expect("valid").has_host);
        for text in ["", "x", "80/http", "65536", "9-8", "-1", "80-"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
