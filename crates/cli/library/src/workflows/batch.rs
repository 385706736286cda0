//! Commands with several names, which continue after a name has failed.

use gantry_model::{ApiError, ErrorCode};

use crate::failure::{self, Failure, Outcome};
use crate::output::{self, Format, InspectedObject};

/// Prints the objects that exist, then an error for each that does not.
pub async fn inspect_each(
    names: &[String],
    format: Format,
    lookup: impl AsyncFn(&String) -> Result<Vec<InspectedObject>, ApiError>,
) -> Outcome {
    let mut found = Vec::new();
    let mut missing = Vec::new();
    for name in names {
        match lookup(name).await {
            Ok(shown) => found.extend(shown),
            Err(error) if error.code == ErrorCode::NotFound => missing.push(error),
            Err(error) => return Err(error.into()),
        }
    }
    if missing.is_empty() || !found.is_empty() {
        output::inspect_as_docker(format, &found)?;
    }
    for error in &missing {
        failure::print(error);
    }
    if missing.is_empty() {
        Ok(())
    } else {
        Err(Failure::REPORTED)
    }
}

/// Acts on each name, and prints the text that this returns, or its error. Fails if there was an error.
pub async fn for_each(names: &[String], act: impl AsyncFn(&str) -> Result<String, ApiError>) -> Outcome {
    let mut outcome = Ok(());
    for name in names {
        match act(name).await {
            Ok(text) => output::emit(&text)?,
            Err(error) => {
                failure::print(&error);
                outcome = Err(Failure::REPORTED);
            }
        }
    }
    outcome
}
