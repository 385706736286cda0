//! Image platforms: `linux/amd64`, `linux/arm/v7`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A platform parse error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid platform '{text}': expected linux/amd64, linux/arm64 or linux/arm/v7")]
pub struct PlatformError {
    text: String,
}

/// The platform that an image runs on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Platform {
    /// The operating system: `linux`.
    #[serde(default)]
    pub os: String,
    /// CPU architecture, using Go's names.
    #[serde(default)]
    pub architecture: String,
    /// CPU variant, such as `v7`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
}

impl Platform {
    /// Creates a platform, normalizing aliases as containerd does.
    #[must_use]
    pub fn new(os: &str, architecture: &str, variant: &str) -> Self {
        let os = os.to_ascii_lowercase();
        let architecture = architecture.to_ascii_lowercase();
        let variant = variant.to_ascii_lowercase();
        let (architecture, variant) = match (architecture.as_str(), variant.as_str()) {
            ("x86_64" | "x86-64" | "amd64", "v1" | "") => ("amd64", ""),
            ("x86_64" | "x86-64" | "amd64", variant) => ("amd64", variant),
            ("i386" | "i486" | "i586" | "i686" | "386", _) => ("386", ""),
            ("aarch64" | "arm64", "8" | "v8" | "") => ("arm64", ""),
            ("aarch64" | "arm64", variant) => ("arm64", variant),
            ("armhf", _) | ("arm", "" | "7") => ("arm", "v7"),
            ("armel", _) => ("arm", "v6"),
            ("arm", "5") => ("arm", "v5"),
            ("arm", "6") => ("arm", "v6"),
            ("arm", "8") => ("arm", "v8"),
            (architecture, variant) => (architecture, variant),
        };
        Self {
            os: if os == "macos" { "darwin".to_string() } else { os },
            architecture: architecture.to_string(),
            variant: (!variant.is_empty()).then(|| variant.to_string()),
        }
    }

    /// Returns the host platform.
    #[must_use]
    pub fn host() -> Self {
        Self {
            os: "linux".to_string(),
            architecture: host_architecture().to_string(),
            variant: None,
        }
    }

    /// Splits a stored platform such as `linux/arm/v7` as it is. User input goes through [`FromStr`], which validates
    /// and normalizes it.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut parts = text.splitn(3, '/').map(str::to_string);
        Self {
            os: parts.next().unwrap_or_default(),
            architecture: parts.next().unwrap_or_default(),
            variant: parts.next(),
        }
    }

    /// Returns whether content for `self` runs on `wanted`. If `wanted` has a variant, it must match; otherwise any
    /// variant does.
    #[must_use]
    pub fn matches(&self, wanted: &Self) -> bool {
        let same_variant = match (&wanted.variant, &self.variant) {
            (Some(wanted), Some(variant)) => wanted == variant,
            // The baseline variant of 64-bit ARM, which is often omitted.
            (Some(wanted), None) => wanted == "v8",
            (None, _) => true,
        };
        self.os == wanted.os && self.architecture == wanted.architecture && same_variant
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.os, self.architecture)?;
        match &self.variant {
            Some(variant) => write!(formatter, "/{variant}"),
            None => Ok(()),
        }
    }
}

impl FromStr for Platform {
    type Err = PlatformError;

    /// A single word is either an operating system or a Linux architecture.
    fn from_str(text: &str) -> Result<Self, PlatformError> {
        let invalid = || PlatformError { text: text.to_string() };
        let is_word = |part: &&str| {
            let ok = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
            !part.is_empty() && part.chars().all(ok)
        };
        let parts: Vec<&str> = text.trim().split('/').collect();
        if !parts.iter().all(is_word) {
            return Err(invalid());
        }
        match parts.as_slice() {
            ["linux" | "windows" | "darwin" | "freebsd"] => Ok(Self::new(parts[0], std::env::consts::ARCH, "")),
            [architecture] => {
                let platform = Self::new("linux", architecture, "");
                let known = [
                    "amd64", "arm64", "arm", "386", "ppc64le", "s390x", "riscv64", "mips64le", "loong64",
                ];
                known
                    .contains(&platform.architecture.as_str())
                    .then_some(platform)
                    .ok_or_else(invalid)
            }
            [os, architecture] => Ok(Self::new(os, architecture, "")),
            [os, architecture, variant] => Ok(Self::new(os, architecture, variant)),
            _ => Err(invalid()),
        }
    }
}

/// Returns the host's CPU architecture as named in images (Go's `GOARCH`).
#[must_use]
pub fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "loongarch64" => "loong64",
        "powerpc64" if cfg!(target_endian = "little") => "ppc64le",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn architecture_aliases_are_normalized() {
        for (text, expected) in [
            ("linux/amd64", "linux/amd64"),
            ("linux/x86_64", "linux/amd64"),
            ("Linux/aarch64", "linux/arm64"),
            ("linux/arm64/v8", "linux/arm64"),
            ("linux/arm", "linux/arm/v7"),
            ("linux/arm/v6", "linux/arm/v6"),
            ("armhf", "linux/arm/v7"),
            ("amd64", "linux/amd64"),
        ] {
            let platform: Platform = text.parse().expect("a platform");
            assert_eq!(platform.to_string(), expected, "{text}");
        }
        for text in ["", "linux/", "/amd64", "a/b/c/d", "toaster", "linux/am d64"] {
            assert!(text.parse::<Platform>().is_err(), "{text}");
        }
    }
}
