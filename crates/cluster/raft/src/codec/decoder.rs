//! Decodes the MessagePack that `rmp_serde` writes with named fields.
//!
//! The decoder of that library accepts any form for any type, such as a struct as an array, and so compiles all of them for every
//! type of the model. This one accepts only the form that is written, and reads values in code that is not generic.
//! Out of scope: extension types and 128-bit integers, which nothing stores.

use std::fmt::Display;
use std::io;

use serde::de::{self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};

/// Maximum nesting of arrays and maps, which bounds the stack.
const DEPTH_MAX: usize = 256;

const NIL: u8 = 0xc0;
const EMPTY_ARRAY: u8 = 0x90;
const MAP_OF_ONE: u8 = 0x81;

/// Why the bytes are not a value of the type.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Error(pub io::Error);

impl de::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        invalid(&message)
    }
}

#[cold]
fn invalid(message: &dyn Display) -> Error {
    Error(io::Error::new(io::ErrorKind::InvalidData, message.to_string()))
}

/// A scalar, or the length of a collection.
enum Token<'de> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Text(&'de str),
    Bytes(&'de [u8]),
    Array(usize),
    Map(usize),
}

/// Reads one value from a slice.
pub struct Decoder<'de> {
    input: &'de [u8],
    /// The unread items of the innermost collection.
    left: usize,
    depth: usize,
}

impl<'de> Decoder<'de> {
    pub const fn new(input: &'de [u8]) -> Self {
        Self {
            input,
            left: 0,
            depth: 0,
        }
    }

    fn token(&mut self) -> Result<Token<'de>, Error> {
        let marker = self.take(1)?[0];
        Ok(match marker {
            0x00..=0x7f => Token::Unsigned(marker.into()),
            0x80..=0x8f => Token::Map((marker & 0x0f).into()),
            0x90..=0x9f => Token::Array((marker & 0x0f).into()),
            0xa0..=0xbf => Token::Text(self.take_text((marker & 0x1f).into())?),
            NIL => Token::Nil,
            0xc2 | 0xc3 => Token::Bool(marker == 0xc3),
            0xc4..=0xc6 => {
                let length = self.length(1 << (marker - 0xc4))?;
                Token::Bytes(self.take(length)?)
            }
            0xca => Token::Float(f32::from_bits(self.number(4)? as u32).into()),
            0xcb => Token::Float(f64::from_bits(self.number(8)?)),
            0xcc..=0xcf => Token::Unsigned(self.number(1 << (marker - 0xcc))?),
            0xd0..=0xd3 => {
                let bytes = 1 << (marker - 0xd0);
                let padding = 64 - 8 * bytes;
                Token::Signed((self.number(bytes)? << padding).cast_signed() >> padding)
            }
            0xd9..=0xdb => {
                let length = self.length(1 << (marker - 0xd9))?;
                Token::Text(self.take_text(length)?)
            }
            0xdc | 0xdd => Token::Array(self.length(2 << (marker - 0xdc))?),
            0xde | 0xdf => Token::Map(self.length(2 << (marker - 0xde))?),
            0xe0..=0xff => Token::Signed(marker.cast_signed().into()),
            _ => return Err(invalid(&format_args!("unsupported marker {marker:#x}"))),
        })
    }

    fn take(&mut self, bytes: usize) -> Result<&'de [u8], Error> {
        let taken = self.input.split_off(..bytes);
        taken.ok_or_else(|| invalid(&"unexpected end of data"))
    }

    fn take_text(&mut self, bytes: usize) -> Result<&'de str, Error> {
        str::from_utf8(self.take(bytes)?).map_err(|error| invalid(&error))
    }

    /// Reads a big-endian number of up to 8 bytes.
    fn number(&mut self, bytes: usize) -> Result<u64, Error> {
        let digits = self.take(bytes)?.iter();
        Ok(digits.fold(0, |number, digit| (number << 8) | u64::from(*digit)))
    }

    fn length(&mut self, bytes: usize) -> Result<usize, Error> {
        usize::try_from(self.number(bytes)?).map_err(|error| invalid(&error))
    }

    /// Consumes the next byte if it is this marker.
    fn skip(&mut self, marker: u8) -> bool {
        self.input.first() == Some(&marker) && self.input.split_off_first().is_some()
    }

    fn text(&mut self) -> Result<&'de str, Error> {
        match self.token()? {
            Token::Text(text) => Ok(text),
            _ => Err(invalid(&"expected a string")),
        }
    }

    fn enter_array(&mut self) -> Result<usize, Error> {
        match self.token()? {
            Token::Array(length) => self.enter(length),
            _ => Err(invalid(&"expected an array")),
        }
    }

    fn enter_map(&mut self) -> Result<usize, Error> {
        match self.token()? {
            Token::Map(length) => self.enter(length),
            _ => Err(invalid(&"expected a map")),
        }
    }

    /// Starts a collection, and returns the unread items of the one that contains it, for [`Self::leave`].
    fn enter(&mut self, length: usize) -> Result<usize, Error> {
        if self.depth == DEPTH_MAX || length > self.input.len() {
            return Err(invalid(&"a collection is nested too deeply or longer than the data"));
        }
        self.depth += 1;
        Ok(std::mem::replace(&mut self.left, length))
    }

    fn leave(&mut self, outer: usize) -> Result<(), Error> {
        self.depth -= 1;
        match std::mem::replace(&mut self.left, outer) {
            0 => Ok(()),
            excess => Err(invalid(&format_args!("a collection has {excess} items too many"))),
        }
    }

    fn visit_array<V: Visitor<'de>>(&mut self, outer: usize, visitor: V) -> Result<V::Value, Error> {
        let value = visitor.visit_seq(Items(self))?;
        self.leave(outer)?;
        Ok(value)
    }

    fn visit_map<V: Visitor<'de>>(&mut self, outer: usize, visitor: V) -> Result<V::Value, Error> {
        let value = visitor.visit_map(Items(self))?;
        self.leave(outer)?;
        Ok(value)
    }
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    serde::forward_to_deserialize_any! {
        bool u8 u16 u32 u64 i8 i16 i32 i64 f32 f64 char str string bytes byte_buf unit ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.token()? {
            Token::Nil => visitor.visit_unit(),
            Token::Bool(flag) => visitor.visit_bool(flag),
            Token::Unsigned(number) => visitor.visit_u64(number),
            Token::Signed(number) => visitor.visit_i64(number),
            Token::Float(number) => visitor.visit_f64(number),
            Token::Text(text) => visitor.visit_borrowed_str(text),
            Token::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            Token::Array(length) => {
                let outer = self.enter(length)?;
                self.visit_array(outer, visitor)
            }
            Token::Map(length) => {
                let outer = self.enter(length)?;
                self.visit_map(outer, visitor)
            }
        }
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(self.text()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.skip(NIL) {
            true => visitor.visit_none(),
            false => visitor.visit_some(self),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        match self.skip(EMPTY_ARRAY) {
            true => visitor.visit_unit(),
            false => Err(invalid(&"expected an empty array")),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let outer = self.enter_array()?;
        self.visit_array(outer, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let outer = self.enter_map()?;
        self.visit_map(outer, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        let has_content = self.skip(MAP_OF_ONE);
        visitor.visit_enum(Variant {
            decoder: self,
            has_content,
        })
    }
}

/// The items of the innermost collection.
struct Items<'a, 'de>(&'a mut Decoder<'de>);

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.0.left == 0 {
            return Ok(None);
        }
        self.0.left -= 1;
        seed.deserialize(&mut *self.0).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.left)
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(&mut *self.0)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.left)
    }
}

/// A variant of an enum: its name, or a map from its name to its content.
struct Variant<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    has_content: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    fn content(self) -> Result<&'a mut Decoder<'de>, Error> {
        match self.has_content {
            true => Ok(self.decoder),
            false => Err(invalid(&"a variant lacks its content")),
        }
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        Ok((seed.deserialize(&mut *self.decoder)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        match self.has_content {
            true => Err(invalid(&"a variant has unexpected content")),
            false => Ok(()),
        }
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.content()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.content()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.content()?.deserialize_map(visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ffi::CString;
    use std::net::IpAddr;

    use serde::de::IgnoredAny;
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Unit;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        Small { number: u8, ratio: f32 },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    enum Sample {
        Empty,
        Numbers(u64, i64, f64),
        Text(String),
        Bytes(CString),
        List(Vec<Option<bool>>),
        Map(BTreeMap<usize, ()>),
        Other {
            unit: Unit,
            address: IpAddr,
            tagged: Tagged,
        },
    }

    fn samples() -> Vec<Sample> {
        let other = Sample::Other {
            unit: Unit,
            address: IpAddr::from([10, 0, 0, 1]),
            tagged: Tagged::Small {
                number: 200,
                ratio: 0.1,
            },
        };
        let mut samples = vec![Sample::Empty, other];
        samples.extend((0..64).map(|bits| Sample::Numbers(u64::MAX >> bits, i64::MIN >> bits, -0.1)));
        for length in [0, 15, 16, 31, 32, 255, 256, 65_536] {
            samples.push(Sample::Text("x".repeat(length)));
            samples.push(Sample::Bytes(CString::new(vec![0xff; length]).unwrap()));
            samples.push(Sample::List([None, Some(true), Some(false)].repeat(length)));
            samples.push(Sample::Map((0..length).map(|key| (key, ())).collect()));
        }
        samples
    }

    fn decode<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, Error> {
        T::deserialize(&mut Decoder::new(bytes))
    }

    #[test]
    fn reads_every_form_that_the_encoder_writes() {
        let bytes = rmp_serde::to_vec_named(&samples()).unwrap();
        assert_eq!(decode::<Vec<Sample>>(&bytes).unwrap(), samples());
    }

    #[test]
    fn rejects_truncated_excess_and_deeply_nested_data() {
        for sample in samples() {
            let bytes = rmp_serde::to_vec_named(&sample).unwrap();
            for length in (0..bytes.len()).take(100) {
                assert!(decode::<Sample>(&bytes[..length]).is_err());
            }
        }
        assert!(decode::<(u8, u8)>(&[0x93, 1, 2, 3]).is_err());
        let nested = |depth| [vec![0x91; depth], vec![NIL]].concat();
        assert!(decode::<IgnoredAny>(&nested(DEPTH_MAX)).is_ok());
        assert!(decode::<IgnoredAny>(&nested(DEPTH_MAX + 1)).is_err());
    }
}
