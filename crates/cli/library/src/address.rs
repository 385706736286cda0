//! Addresses of servers, and the name of this machine.

use std::net::IpAddr;

/// Appends the port unless the address already has one. IPv6 addresses are bracketed.
pub fn with_port(address: &str, port: u16) -> String {
    let has_port = address.rsplit_once(':').is_some_and(|(host, port)| {
        let whole_host = !host.contains(':') || (host.starts_with('[') && host.ends_with(']'));
        whole_host && port.parse::<u16>().is_ok()
    });
    if has_port {
        return address.to_string();
    }
    match address.parse::<IpAddr>() {
        Ok(IpAddr::V6(address)) => format!("[{address}]:{port}"),
        Ok(IpAddr::V4(_)) | Err(_) => format!("{address}:{port}"),
    }
}

/// Returns this machine's hostname.
pub fn host_name() -> String {
    let name = rustix::system::uname();
    name.nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_get_the_default_port() {
        for (text, address) in [
            ("10.0.0.1", "10.0.0.1:7600"),
            ("10.0.0.1:99", "10.0.0.1:99"),
            ("alpha", "alpha:7600"),
            ("alpha:99", "alpha:99"),
            ("fe80::1", "[fe80::1]:7600"),
            ("[fe80::1]:99", "[fe80::1]:99"),
        ] {
            assert_eq!(with_port(text, 7600), address);
        }
    }
}
