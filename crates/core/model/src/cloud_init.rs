//! The cloud-init user data with which a new machine installs Gantry and joins as a node.
//!
//! Out of scope: servers. User data stays readable through the provider's metadata service, and a server token yields the CA key.

use serde_json::{Value, json};

/// The first line of user data in this format.
pub const HEADER: &str = "#cloud-config\n";

const TOKEN_FILE: &str = "/etc/gantry/agent.token";

/// The Debian package that a machine installs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Package {
    /// From where it is downloaded.
    pub url: String,
    /// Its checksum, which [`is_sha256`] accepts.
    pub sha256: String,
}

/// Returns whether the text is a SHA-256 checksum in hexadecimal.
#[must_use]
pub fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the user data. Without a package, the machine's image must include Gantry. Without a name, the node has the host name.
#[must_use]
pub fn user_data(package: Option<&Package>, name: Option<&str>, servers: &[String], token: &str) -> Value {
    // cloud-init runs the lines as one shell script. The unit must not be awaited, in case it is ordered after cloud-init.
    let mut commands = vec!["set -e".to_string()];
    commands.extend(package.into_iter().flat_map(install_commands));
    commands.push("systemctl enable --now --no-block gantry-agent".to_string());
    let name = name.map_or_else(String::new, |name| format!("name: {}\n", json!(name)));
    let config = format!("join: {}\ntoken-file: {TOKEN_FILE}\n{name}", json!(servers));
    let mut data = json!({
        "write_files": [
            { "path": "/etc/gantry/agent.yaml", "permissions": "0644", "content": config },
            { "path": TOKEN_FILE, "permissions": "0600", "content": token },
        ],
        "runcmd": commands,
    });
    if package.is_some() {
        data["package_update"] = json!(true);
        data["packages"] = json!(["curl"]);
    }
    data
}

fn install_commands(package: &Package) -> [String; 5] {
    let url = package.url.replace('\'', r"'\''");
    [
        "package=$(mktemp --suffix .deb)".to_string(),
        format!("curl -fsSL --retry 5 --retry-all-errors -o \"$package\" '{url}'"),
        format!("echo \"{}  $package\" | sha256sum --check --quiet", package.sha256),
        "DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install -y --no-install-recommends \"$package\"".to_string(),
        "rm \"$package\"".to_string(),
    ]
}
