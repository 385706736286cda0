//! Hardware addresses of network interfaces.

use std::fmt;
use std::str::FromStr;

use crate::text_serde::serde_as_text;

/// The unicast address of an Ethernet interface, such as `02:42:ac:11:00:0a`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MacAddress(pub [u8; 6]);

/// The error for an invalid MAC address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid MAC address '{text}': expected a unicast address such as 02:42:ac:11:00:0a")]
pub struct MacAddressError {
    text: String,
}

impl fmt::Display for MacAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

impl FromStr for MacAddress {
    type Err = MacAddressError;

    fn from_str(text: &str) -> Result<Self, MacAddressError> {
        let is_pair = |pair: &str| pair.len() == 2 && pair.bytes().all(|digit| digit.is_ascii_hexdigit());
        let parse = |pair: &str| u8::from_str_radix(pair, 16).ok().filter(|_| is_pair(pair));
        let bytes: Option<Vec<u8>> = text.split([':', '-']).map(parse).collect();
        match bytes.and_then(|bytes| <[u8; 6]>::try_from(bytes).ok()) {
            // The lowest bit of the first byte marks a multicast address.
            Some(bytes) if bytes[0].is_multiple_of(2) && bytes != [0; 6] => Ok(Self(bytes)),
            Some(_) | None => Err(MacAddressError { text: text.to_string() }),
        }
    }
}

serde_as_text!(MacAddress);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unicast_addresses_are_valid() {
        let parse = |text: &str| text.parse::<MacAddress>().map(|address| address.to_string()).ok();
        assert_eq!(parse("02-42-AC-11-00-0A").as_deref(), Some("02:42:ac:11:00:0a"));
        for text in [
            "",
            "02:42",
            "01:00:5e:00:00:01",
            "00:00:00:00:00:00",
            "2:+2:ac:11:00:0a",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
