//! The cluster versions that this process supports.

use gantry_model::ApiError;
use gantry_model::version::{ClusterVersion, VersionRange};

/// Makes a debug build claim to support the next cluster version too, so that an upgrade can be tested with one binary.
const EMULATED_VERSION: &str = "GANTRY_EMULATED_VERSION";

/// The request header in which a client states its versions, such as `3-4`.
pub(crate) const VERSIONS_HEADER: &str = "gantry-versions";

/// Returns the versions of this binary, or those that `GANTRY_EMULATED_VERSION` selects.
///
/// # Errors
/// Fails if this binary cannot emulate that version.
pub fn supported_versions() -> Result<VersionRange, ApiError> {
    let Some(text) = std::env::var_os(EMULATED_VERSION).filter(|text| !text.is_empty()) else {
        return Ok(VersionRange::CURRENT);
    };
    let next = ClusterVersion::LATEST.next();
    let invalid = |reason: String| ApiError::invalid(EMULATED_VERSION, reason).hint("unset it");
    if !cfg!(debug_assertions) {
        return Err(invalid("is supported only by debug builds".to_string()));
    }
    if text.to_string_lossy().parse() != Ok(next.0) {
        return Err(invalid(format!(
            "invalid version '{}': expected {next}",
            text.display()
        )));
    }
    Ok(VersionRange {
        min: ClusterVersion::LATEST,
        max: next,
    })
}
