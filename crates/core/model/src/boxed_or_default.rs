//! A wrapper for rarely set fields. Most services have the default value, which then takes only one pointer.

use std::fmt;
use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A type with a shared static instance of its default value.
pub trait StaticDefault: Default + PartialEq + 'static {
    /// Equal to `Self::default()`.
    fn static_default() -> &'static Self;
}

/// Implements [`StaticDefault`] for the given types.
macro_rules! static_default {
    ($($type:ty),*) => {$(
        impl $crate::StaticDefault for $type {
            fn static_default() -> &'static Self {
                static DEFAULT: std::sync::LazyLock<$type> = std::sync::LazyLock::new(<$type>::default);
                &DEFAULT
            }
        }
    )*};
}
pub(crate) use static_default;

/// Returns whether a value is the default of its type, for `skip_serializing_if`.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A value that is boxed unless it is the default. Dereferences, compares and serializes like `T`.
#[derive(Clone)]
pub struct BoxedOrDefault<T>(Option<Box<T>>);

impl<T: StaticDefault> BoxedOrDefault<T> {
    /// Returns whether the value equals the default.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.0.as_deref().is_none_or(|value| value == T::static_default())
    }

    /// Returns the value if it is boxed. Unlike a mutable dereference, this never allocates.
    pub fn as_set_mut(&mut self) -> Option<&mut T> {
        self.0.as_deref_mut()
    }

    /// Returns the wrapped value.
    #[must_use]
    pub fn into_inner(self) -> T {
        self.0.map_or_else(T::default, |value| *value)
    }
}

impl<T> Default for BoxedOrDefault<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: StaticDefault> From<T> for BoxedOrDefault<T> {
    fn from(value: T) -> Self {
        Self((value != *T::static_default()).then(|| Box::new(value)))
    }
}

impl<T: StaticDefault> Deref for BoxedOrDefault<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or_else(|| T::static_default())
    }
}

impl<T: StaticDefault> DerefMut for BoxedOrDefault<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

impl<T: StaticDefault> PartialEq for BoxedOrDefault<T> {
    fn eq(&self, other: &Self) -> bool {
        (self.0.is_none() && other.0.is_none()) || **self == **other
    }
}

impl<T: StaticDefault> PartialEq<T> for BoxedOrDefault<T> {
    fn eq(&self, other: &T) -> bool {
        **self == *other
    }
}

impl<T: StaticDefault + Eq> Eq for BoxedOrDefault<T> {}

impl<T: StaticDefault + fmt::Debug> fmt::Debug for BoxedOrDefault<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, formatter)
    }
}

impl<T: StaticDefault + Serialize> Serialize for BoxedOrDefault<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        T::serialize(self, serializer)
    }
}

impl<'de, T: StaticDefault + Deserialize<'de>> Deserialize<'de> for BoxedOrDefault<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::RolloutEngine;

    #[test]
    fn serializes_as_its_content_and_allocates_only_when_set() {
        let written = serde_json::to_string(&RolloutEngine::default()).expect("JSON");
        let static_default: BoxedOrDefault<RolloutEngine> = serde_json::from_str(&written).expect("valid JSON");
        assert!(static_default.0.is_none());
        assert_eq!(serde_json::to_string(&static_default).expect("JSON"), written);

        let mut changed = static_default.clone();
        changed.batches_mut().parallelism += 1;
        assert!(changed != static_default && !changed.is_default());
        assert_eq!(changed.batches().map(|config| config.parallelism), Some(2));
        changed.batches_mut().parallelism -= 1;
        assert!(changed == static_default && changed.is_default());
    }
}
