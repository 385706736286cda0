//! The subprotocols of an upgraded connection. Their names and encodings are those of the kubelet.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use tokio_tungstenite::tungstenite::Message;

use super::channels::Framing;

/// A subprotocol.
#[derive(Debug, Clone, Copy)]
pub struct Protocol {
    /// Empty for the one that applies if the client offers none.
    pub name: &'static str,
    pub framing: Framing,
    pub encoding: Encoding,
    /// Version 3 has added the terminal size to SPDY, and version 4 the final `Status`.
    pub version: u8,
}

/// The protocols of a subresource.
pub struct Protocols {
    pub websocket: &'static [Protocol],
    pub spdy: &'static [Protocol],
}

/// How a WebSocket message carries its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Binary,
    /// As text in Base64.
    Base64,
    /// As text: the channel as a digit, and the rest in Base64.
    Base64Channel,
}

impl Protocol {
    /// Returns a protocol whose WebSocket messages are independent of each other.
    pub const fn messages(name: &'static str, encoding: Encoding, version: u8) -> Self {
        Self {
            name,
            framing: Framing::Channels,
            encoding,
            version,
        }
    }

    /// Returns a protocol of SPDY frames.
    pub const fn spdy(name: &'static str, version: u8) -> Self {
        Self {
            name,
            framing: Framing::Spdy,
            encoding: Encoding::Binary,
            version,
        }
    }
}

impl Encoding {
    /// Returns the message for these bytes.
    pub fn encode(self, bytes: Bytes) -> Message {
        match (self, bytes.split_first()) {
            (Self::Binary, _) => Message::Binary(bytes),
            (Self::Base64Channel, Some((channel, data))) => {
                let digit = char::from(channel.wrapping_add(b'0'));
                Message::text(format!("{digit}{}", BASE64_STANDARD.encode(data)))
            }
            (Self::Base64 | Self::Base64Channel, _) => Message::text(BASE64_STANDARD.encode(&bytes)),
        }
    }

    /// Returns the bytes of a message, or `None` if it is malformed.
    pub fn decode(self, message: Bytes) -> Option<Bytes> {
        match (self, message.split_first()) {
            (Self::Binary, _) => Some(message),
            (Self::Base64Channel, Some((digit, text))) => {
                let mut bytes = vec![digit.checked_sub(b'0')?];
                BASE64_STANDARD.decode_vec(text, &mut bytes).ok()?;
                Some(bytes.into())
            }
            (Self::Base64 | Self::Base64Channel, _) => BASE64_STANDARD.decode(&message).ok().map(Bytes::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_keeps_the_channel_as_a_digit() {
        for (encoding, bytes, text) in [
            (Encoding::Base64Channel, "\x01hi", "1aGk="),
            (Encoding::Base64Channel, "\x03", "3"),
            (Encoding::Base64, "hi", "aGk="),
            (Encoding::Base64, "", ""),
        ] {
            assert_eq!(encoding.encode(bytes.into()), Message::text(text));
            assert_eq!(encoding.decode(text.into()), Some(bytes.into()));
        }
        assert_eq!(Encoding::Base64Channel.decode("0!".into()), None);
    }
}
