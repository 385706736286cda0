//! Waits for the kernel's notice that a container has exceeded its memory limit.

use std::time::Duration;

use gantry_cgroup::OomWatch;
use gantry_model::{ApiError, ReplicaId};
use tokio::io::Interest;

use super::handle_error::object;
use crate::host::descriptor::register_fd;

/// The time between two reads of the counter. cgroup v1 notifies before it counts, and v2 also whenever it reclaims memory. If the
/// victim is the init process, its exit is meanwhile known.
const READ_INTERVAL: Duration = Duration::from_millis(100);

/// The number of reads after a notification.
const READS_MAX: u32 = 5;

/// Implements [`super::Runtime::wait_oom_kill`].
pub(super) async fn wait(replica: ReplicaId, mut watch: OomWatch, known: Option<u64>) -> Result<u64, ApiError> {
    let failed = |error: String| ApiError::internal(object(replica), format!("failed to watch for OOM kills: {error}"));
    let known = known.unwrap_or(watch.total());
    let descriptor = watch.fd().try_clone_to_owned();
    let descriptor = descriptor.and_then(|descriptor| register_fd(descriptor, Interest::READABLE));
    let descriptor = descriptor.map_err(|error| failed(error.to_string()))?;
    loop {
        if watch.total() <= known {
            let mut notice = descriptor.readable().await.map_err(|error| failed(error.to_string()))?;
            notice.clear_ready();
        }
        for _ in 0..READS_MAX {
            tokio::time::sleep(READ_INTERVAL).await;
            watch.take().map_err(|error| failed(error.to_string()))?;
            if watch.total() > known {
                return Ok(watch.total());
            }
        }
    }
}
