//! Checks that only known files resolve names or open connections. An address that a user supplies must go through `gantry-dialer`.

use crate::sources::Source;

/// Calls and types that resolve a name or connect.
const CONNECTING: &[&str] = &[
    "TcpStream::connect",
    "to_socket_addrs",
    "lookup_host(",
    "HttpConnector",
    "ureq::",
    "Command::new(\"git\")",
    "Dialer::unrestricted",
];

/// The prefixes of the paths that may use them, each with the reason.
const EXEMPT: &[(&str, &str)] = &[
    ("crates/node/dialer/", "the dialer"),
    (
        "crates/node/volume-backup/src/backend/s3.rs",
        "resolves with the dialer",
    ),
    ("crates/images/build/src/add/", "pins Git to the dialer's addresses"),
    ("agent/src/grpc/registry.rs", "root on the node may pull from anywhere"),
    ("agent/src/drivers/log_driver.rs", "log drivers need host access"),
    ("agent/src/drivers/volumes/device.rs", "network mounts need host access"),
    (
        "agent/src/container/probe/mod.rs",
        "a host needs host access, and is reached from the container's namespace",
    ),
    ("agent/src/engine/relay.rs", "connects to the node's containers"),
    ("agent/src/session/mod.rs", "connects to servers"),
    (
        "control-plane/src/leader_tasks/dns_challenge/nameserver.rs",
        "only for the machine's own resolvers",
    ),
    ("control-plane/src/session/origin.rs", "resolves servers"),
    (
        "control-plane/src/notifications/mod.rs",
        "only for a channel whose creator has host access",
    ),
    ("crates/api/rpc/", "connects to members"),
    (
        "crates/net/datapath/src/dns/",
        "connects to the node's resolvers, and to a container's from its namespace",
    ),
    ("crates/net/ingress/src/upstream.rs", "connects to endpoints"),
    ("crates/cli/", "runs as the user"),
    ("crates/dev/", "not part of the binary"),
    ("deploy/", "not part of the binary"),
];

/// Returns findings as `path:line: message`.
pub fn check(Source { path, text }: &Source) -> Vec<String> {
    let is_test = |part: &str| matches!(part, "tests" | "tests.rs" | "testing" | "examples");
    let is_exempt = EXEMPT.iter().any(|(prefix, _)| path.starts_with(prefix));
    if !path.ends_with(".rs") || is_exempt || path.split('/').any(is_test) {
        return Vec::new();
    }
    let code = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    let connecting = (1..)
        .zip(code)
        .filter(|(_, line)| CONNECTING.iter().any(|call| line.contains(call)));
    let remedy = format!(
        "connect with a restricted gantry_dialer::Dialer, or add the reason to {}",
        file!()
    );
    connecting
        .map(|(number, _)| format!("{path}:{number}: {remedy}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(path: &str, text: &str) -> usize {
        let source = Source {
            path: path.to_string(),
            text: text.to_string(),
        };
        check(&source).len()
    }

    #[test]
    fn a_connection_is_rejected_outside_the_dialer_and_tests() {
        let line = "TcpStream::connect(address)";
        assert_eq!(count("agent/src/new.rs", line), 1);
        assert_eq!(count("agent/src/new.rs", &format!("mod tests {{\n{line}")), 0);
        assert_eq!(count("agent/src/tests/new.rs", line), 0);
        assert_eq!(count("crates/node/dialer/src/dialer.rs", line), 0);
    }
}
