//! The cluster versions that this process supports.

use gantry_model::version::{ClusterVersion, VersionRange};
use gantry_model::{ApiError, ErrorCode};

/// Makes a server, an agent or a client behave as a binary whose newest cluster version is the given one.
const EMULATED_VERSION: &str = "GANTRY_EMULATED_VERSION";

/// The request header in which a client states its versions, such as `1-2`.
pub(crate) const VERSIONS_HEADER: &str = "gantry-versions";

/// Returns the versions of this binary, or those that `GANTRY_EMULATED_VERSION` selects.
///
/// # Errors
/// Fails if this binary cannot emulate that version.
pub fn supported_versions() -> Result<VersionRange, ApiError> {
    let Some(text) = std::env::var_os(EMULATED_VERSION).filter(|text| !text.is_empty()) else {
        return Ok(VersionRange::CURRENT);
    };
    let current = VersionRange::CURRENT;
    match text.to_string_lossy().parse().map(ClusterVersion) {
        Ok(max) if current.contains(max) => Ok(VersionRange { max, ..current }),
        _ => {
            let reason = format!("expected a version from {} to {}", current.min, current.max);
            Err(ApiError::new(ErrorCode::Invalid, EMULATED_VERSION, reason))
        }
    }
}
