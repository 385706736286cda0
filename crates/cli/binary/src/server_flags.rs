//! The flags of a server that `gantry cluster init` also has on systems that cannot run one.

use std::net::SocketAddr;

use gantry_cli_library::address::with_port;

/// Default data directory of a server.
pub const SERVER_DIR: &str = "/var/lib/gantry/server";

/// Parses the value of `--advertise`, which other machines connect to.
pub fn parse_advertised(address: &str) -> Result<String, &'static str> {
    match with_port(address, 1).parse::<SocketAddr>() {
        Ok(parsed) if parsed.ip().is_unspecified() => {
            Err("other machines cannot connect to it; specify an address or name of this machine")
        }
        Ok(_) | Err(_) => Ok(address.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wildcard_address_cannot_be_advertised() {
        for address in ["0.0.0.0", "0.0.0.0:7600", "::", "[::]:7600"] {
            assert!(parse_advertised(address).is_err(), "{address}");
        }
        assert_eq!(parse_advertised("alpha").as_deref(), Ok("alpha"));
    }
}
