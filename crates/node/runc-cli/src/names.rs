//! Maps the specification's names to the kernel's numbers.

use gantry_runtime::plan::SeccompPlan;
use serde_json::Value;

use crate::OciError;

/// The bit of a capability such as `CAP_CHOWN`.
pub use gantry_runtime::capability_bit as capability;

/// The number of a resource limit.
#[must_use]
pub fn rlimit(name: &str) -> Option<u32> {
    let name = name
        .strip_prefix("RLIMIT_")
        .filter(|name| !name.contains(char::is_lowercase))?;
    gantry_runtime::rlimit_number(&name.to_ascii_lowercase())
}

/// Compiles a seccomp profile in the specification's format.
///
/// # Errors
/// Fails if the profile is invalid or uses unsupported features.
pub fn seccomp(profile: &Value) -> Result<SeccompPlan, OciError> {
    let mut profile = profile.clone();
    remove_nulls(&mut profile);
    // Only Docker's own format has capability-dependent rules.
    gantry_runtime::seccomp_plan(&profile.to_string(), 0)
        .map_err(|error| OciError::invalid("linux.seccomp", error.reason))
}

/// Go writes an empty list as `null`.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(entries) => entries.iter_mut().for_each(remove_nulls),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}
