//! Commands with several names, which continue after a name has failed.

use gantry_client::stream_problem;
use gantry_model::{ApiError, ErrorCode};
use tonic::Status;

use crate::failure::{Failure, Outcome};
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
        let _ = Failure::Problem(error.clone()).report();
    }
    if missing.is_empty() {
        Ok(())
    } else {
        Err(Failure::REPORTED)
    }
}

/// Makes the call for each container and prints its result or error. Fails if any call failed.
pub async fn for_each_container<T, F, Fut>(containers: &[String], call: F, show: impl Fn(&str, T) -> String) -> Outcome
where
    F: Fn(String) -> Fut,
    Fut: Future<Output = Result<tonic::Response<T>, Status>>,
{
    let mut failed = false;
    for container in containers {
        match call(container.clone()).await {
            Ok(response) => output::emit(&show(container, response.into_inner()))?,
            Err(status) => {
                let _ = Failure::Problem(stream_problem(&status)).report();
                failed = true;
            }
        }
    }
    if failed { Err(Failure::REPORTED) } else { Ok(()) }
}

/// Formats a result as the container's name.
pub fn name_line<T>(container: &str, _: T) -> String {
    format!("{container}\n")
}
