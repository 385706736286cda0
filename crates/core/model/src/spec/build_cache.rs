//! Build cache sources and destinations: the values of `--cache-from` and `--cache-to`, in buildx syntax.

use std::fmt;
use std::str::FromStr;

/// A location for build cache that other machines can use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BuildCache {
    /// An image in a registry.
    Registry {
        /// The image reference.
        reference: String,
        /// Include the steps of all stages, not only those that contribute to the result (`mode=max`).
        all_stages: bool,
    },
    /// An image layout in a directory on the client's machine.
    Local {
        /// The path as the user entered it.
        dir: String,
        /// As in [`BuildCache::Registry`].
        all_stages: bool,
    },
    /// Cache metadata is embedded in the built image.
    Inline,
}

/// The error for an invalid cache location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid cache location '{text}' ({reason}): expected type=registry,ref=REGISTRY/NAME:TAG, type=local,src=DIR \
     (or dest=) or type=inline"
)]
pub struct BuildCacheError {
    text: String,
    reason: String,
}

impl FromStr for BuildCache {
    type Err = BuildCacheError;

    /// A bare name is a registry image.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = |reason: String| BuildCacheError {
            text: text.to_string(),
            reason,
        };
        if !text.contains('=') {
            return match text {
                "" => Err(invalid("empty value".to_string())),
                "inline" => Ok(Self::Inline),
                name => Ok(Self::registry(name, false)),
            };
        }
        let mut kind = "registry";
        let mut reference = "";
        let mut dir = "";
        let mut all_stages = false;
        for field in text.split(',') {
            match field.split_once('=') {
                Some(("type", value)) => kind = value,
                Some(("ref", value)) => reference = value,
                Some(("src" | "dest", value)) => dir = value,
                Some(("mode", "max")) => all_stages = true,
                Some(("mode", "min")) => all_stages = false,
                // These options control how BuildKit packs layers and manifests. Gantry reuses the image's layers
                // instead.
                Some((
                    "oci-mediatypes" | "image-manifest" | "compression" | "compression-level" | "force-compression"
                    | "ignore-error",
                    _,
                )) => {}
                _ => return Err(invalid(format!("unknown option '{field}'"))),
            }
        }
        match (kind, reference, dir) {
            ("inline", _, _) => Ok(Self::Inline),
            ("registry", "", _) => Err(invalid("missing image reference".to_string())),
            ("registry", reference, _) => Ok(Self::registry(reference, all_stages)),
            ("local", _, "") => Err(invalid("missing directory".to_string())),
            ("local", _, dir) => Ok(Self::Local {
                dir: dir.to_string(),
                all_stages,
            }),
            (kind, _, _) => Err(invalid(format!("unsupported type '{kind}'"))),
        }
    }
}

impl fmt::Display for BuildCache {
    /// Uses the syntax that `from_str` accepts.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (location, all_stages) = match self {
            Self::Registry { reference, all_stages } => (format!("type=registry,ref={reference}"), all_stages),
            Self::Local { dir, all_stages } => (format!("type=local,src={dir}"), all_stages),
            Self::Inline => ("type=inline".to_string(), &false),
        };
        write!(formatter, "{location}{}", if *all_stages { ",mode=max" } else { "" })
    }
}

impl BuildCache {
    fn registry(reference: &str, all_stages: bool) -> Self {
        Self::Registry {
            reference: reference.to_string(),
            all_stages,
        }
    }

    /// Returns the image reference of a registry cache.
    #[must_use]
    pub fn reference(&self) -> Option<&str> {
        match self {
            Self::Registry { reference, .. } => Some(reference),
            Self::Local { .. } | Self::Inline => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_parse_in_buildx_syntax() {
        let registry = |reference: &str, all_stages| BuildCache::registry(reference, all_stages);
        for (text, expected) in [
            ("shop/web:cache", registry("shop/web:cache", false)),
            ("type=registry,ref=r:5000/web", registry("r:5000/web", false)),
            ("ref=r:5000/web,mode=max", registry("r:5000/web", true)),
            ("type=registry,ref=w,mode=min,oci-mediatypes=true", registry("w", false)),
            (
                "type=local,src=/tmp/cache",
                BuildCache::Local {
                    dir: "/tmp/cache".to_string(),
                    all_stages: false,
                },
            ),
            (
                "type=local,dest=cache,mode=max",
                BuildCache::Local {
                    dir: "cache".to_string(),
                    all_stages: true,
                },
            ),
            ("type=inline", BuildCache::Inline),
            ("inline", BuildCache::Inline),
        ] {
            assert_eq!(expected.to_string().parse(), Ok(expected.clone()), "{expected}");
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        for text in [
            "",
            "type=registry",
            "type=gha,scope=x",
            "type=local",
            "type=s3",
            "ref=a,what=b",
        ] {
            let error = text.parse::<BuildCache>().expect_err(text);
            assert!(error.to_string().contains("type=registry,ref="), "{error}");
        }
    }
}
