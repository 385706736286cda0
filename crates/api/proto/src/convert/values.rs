//! Conversions of scalars, units, ids, pointers and collections.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::{NonZeroU8, NonZeroU32};
use std::sync::Arc;

use bytes::Bytes;
use gantry_model::dns_rule::DnsRule;
use gantry_model::net::{AddressRange, Cidr, Ipv4Net, LinkName, MacAddress};
use gantry_model::{
    BoxedOrDefault, ByteSize, Bytes64, DataId, Digest, DurationMs, ImageReference, MaybeTime, MilliCpu, MoveId, Name,
    NodeId, ReplicaId, ServerId, ServiceId, SessionId, SmallMap, StaticDefault, Text, Timestamp, TokenId, Uid,
};

use super::{Convert, DecodeError};
use crate::api;

text!(Name, Digest, DnsRule, ImageReference, LinkName, MacAddress);
text!(AddressRange, Cidr, Ipv4Net, IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr);
text!(
    DataId, MoveId, NodeId, ReplicaId, ServerId, ServiceId, SessionId, TokenId, Uid
);

/// Implements conversions that cannot fail.
macro_rules! lossless {
    ($($model:ty => $wire:ty: $encode:expr, $decode:expr;)*) => {$(
        impl Convert<$wire> for $model {
            fn to_proto(&self) -> $wire {
                let encode: fn(&Self) -> $wire = $encode;
                encode(self)
            }

            fn from_proto(proto: $wire) -> Result<Self, DecodeError> {
                let decode: fn($wire) -> Self = $decode;
                Ok(decode(proto))
            }
        }
    )*};
}

lossless! {
    bool => bool: Clone::clone, Into::into;
    u32 => u32: Clone::clone, Into::into;
    u64 => u64: Clone::clone, Into::into;
    i32 => i32: Clone::clone, Into::into;
    i64 => i64: Clone::clone, Into::into;
    f64 => f64: Clone::clone, Into::into;
    String => String: Clone::clone, Into::into;
    Text => String: ToString::to_string, Into::into;
    Bytes64 => Bytes: |content| Bytes::copy_from_slice(&content.0), |bytes| Bytes64(bytes.into());
    ByteSize => u64: |size| size.0, ByteSize;
    DurationMs => u64: |duration| duration.0, DurationMs;
    MilliCpu => u64: |cpu| cpu.0, MilliCpu;
    Timestamp => u64: |time| time.0, Timestamp;
    MaybeTime => Option<u64>: |time| time.get().map(|time| time.0), |time| time.map(Timestamp).into();
    Ipv4Addr => u32: |address| address.to_bits(), Ipv4Addr::from_bits;
    (String, String) => api::NameValue:
        |(name, value)| api::NameValue { name: name.clone(), value: value.clone() }, |pair| (pair.name, pair.value);
    Option<String> => api::OptionalString: |value| api::OptionalString { value: value.clone() }, |text| text.value;
    DataId => u64: |id| id.0, DataId;
    NodeId => u64: |id| id.0, NodeId;
    ReplicaId => u64: |id| id.0, ReplicaId;
    ServiceId => u64: |id| id.0, ServiceId;
}

/// Implements conversions of integers for which protobuf has only a wider type.
macro_rules! narrow {
    ($($model:ty => $wire:ty),*) => {$(
        impl Convert<$wire> for $model {
            fn to_proto(&self) -> $wire {
                (*self).into()
            }

            fn from_proto(number: $wire) -> Result<Self, DecodeError> {
                let out_of_range = |_| DecodeError::new(format_args!("{number} is not between {} and {}", Self::MIN, Self::MAX));
                number.try_into().map_err(out_of_range)
            }
        }
    )*};
}

narrow!(u8 => u32, u16 => u32, i16 => i32);

impl Convert<u32> for NonZeroU8 {
    fn to_proto(&self) -> u32 {
        self.get().into()
    }

    fn from_proto(number: u32) -> Result<Self, DecodeError> {
        let valid = u8::try_from(number).ok().and_then(Self::new);
        valid.ok_or_else(|| DecodeError::new(format_args!("{number} is not between 1 and 255")))
    }
}

impl Convert<u32> for NonZeroU32 {
    fn to_proto(&self) -> u32 {
        self.get()
    }

    fn from_proto(number: u32) -> Result<Self, DecodeError> {
        Self::new(number).ok_or_else(|| DecodeError::new("must not be 0"))
    }
}

list!(String => api::StringList);

impl<M: Convert<P>, P> Convert<Option<P>> for Option<M> {
    fn to_proto(&self) -> Option<P> {
        self.as_ref().map(M::to_proto)
    }

    fn from_proto(proto: Option<P>) -> Result<Self, DecodeError> {
        proto.map(M::from_proto).transpose()
    }
}

/// A string that is not `optional` is empty for `None`.
impl<M: Convert<String>> Convert<String> for Option<M> {
    fn to_proto(&self) -> String {
        self.as_ref().map(M::to_proto).unwrap_or_default()
    }

    fn from_proto(text: String) -> Result<Self, DecodeError> {
        (!text.is_empty()).then(|| M::from_proto(text)).transpose()
    }
}

impl<M: Convert<P>, P> Convert<P> for Box<M> {
    fn to_proto(&self) -> P {
        M::to_proto(self)
    }

    fn from_proto(proto: P) -> Result<Self, DecodeError> {
        M::from_proto(proto).map(Self::new)
    }
}

impl<M: Convert<P>, P> Convert<P> for Arc<M> {
    fn to_proto(&self) -> P {
        M::to_proto(self)
    }

    fn from_proto(proto: P) -> Result<Self, DecodeError> {
        M::from_proto(proto).map(Self::new)
    }
}

impl<M: Convert<P> + StaticDefault, P> Convert<P> for BoxedOrDefault<M> {
    fn to_proto(&self) -> P {
        M::to_proto(self)
    }

    fn from_proto(proto: P) -> Result<Self, DecodeError> {
        M::from_proto(proto).map(Self::from)
    }
}

impl<M: Convert<P>, P> Convert<Vec<P>> for Vec<M> {
    fn to_proto(&self) -> Vec<P> {
        self.iter().map(M::to_proto).collect()
    }

    fn from_proto(items: Vec<P>) -> Result<Self, DecodeError> {
        // Decoded values are stored, so the capacity must be exact.
        let mut decoded = Self::with_capacity(items.len());
        for (index, item) in items.into_iter().enumerate() {
            decoded.push(M::from_proto(item).map_err(|error| at_index(error, &index))?);
        }
        Ok(decoded)
    }
}

impl<M: Convert<P>, P> Convert<Vec<P>> for Box<[M]> {
    fn to_proto(&self) -> Vec<P> {
        self.iter().map(M::to_proto).collect()
    }

    fn from_proto(items: Vec<P>) -> Result<Self, DecodeError> {
        <Vec<M> as Convert<Vec<P>>>::from_proto(items).map(Vec::into_boxed_slice)
    }
}

impl<M: Convert<P> + Ord, P> Convert<Vec<P>> for BTreeSet<M> {
    fn to_proto(&self) -> Vec<P> {
        self.iter().map(M::to_proto).collect()
    }

    fn from_proto(items: Vec<P>) -> Result<Self, DecodeError> {
        <Vec<M> as Convert<Vec<P>>>::from_proto(items).map(insert_all)
    }
}

impl<K: Convert<String> + Ord, M: Convert<P>, P> Convert<BTreeMap<String, P>> for BTreeMap<K, M> {
    fn to_proto(&self) -> BTreeMap<String, P> {
        insert_all(self.iter().map(encode_entry))
    }

    fn from_proto(entries: BTreeMap<String, P>) -> Result<Self, DecodeError> {
        let mut decoded = Self::new();
        for entry in entries {
            let (key, value) = decode_entry(entry)?;
            decoded.insert(key, value);
        }
        Ok(decoded)
    }
}

impl<K: Convert<String> + Ord, M: Convert<P>, P> Convert<BTreeMap<String, P>> for SmallMap<K, M> {
    fn to_proto(&self) -> BTreeMap<String, P> {
        insert_all(self.iter().map(encode_entry))
    }

    fn from_proto(entries: BTreeMap<String, P>) -> Result<Self, DecodeError> {
        entries.into_iter().map(decode_entry).collect()
    }
}

/// Like `collect`, which for a B-tree compiles a sorting algorithm for each type of item.
fn insert_all<C: Default + Extend<T>, T>(items: impl IntoIterator<Item = T>) -> C {
    let mut collection = C::default();
    collection.extend(items);
    collection
}

fn encode_entry<K: Convert<String>, M: Convert<P>, P>((key, value): (&K, &M)) -> (String, P) {
    (K::to_proto(key), M::to_proto(value))
}

fn decode_entry<K: Convert<String>, M: Convert<P>, P>((key, value): (String, P)) -> Result<(K, M), DecodeError> {
    let located = |error| at_index(error, &key);
    let decoded_key = K::from_proto(key.clone()).map_err(located)?;
    Ok((decoded_key, M::from_proto(value).map_err(located)?))
}

#[cold]
fn at_index(error: DecodeError, index: &dyn Display) -> DecodeError {
    error.within(&format!("[{index}]"))
}
