//! What the builds of all clients may cost this process together. A client chooses the number of its connections, calls and contexts.

use gantry_model::ApiError;
use tokio::sync::{Semaphore, SemaphorePermit};

const TOTAL_BYTES: usize = 1 << 30;

/// What a connection, a message that is arriving, or a context buffers.
pub const BUFFER_BYTES: usize = 1 << 20;

/// A decoded message takes up to this multiple of its encoded size, if it consists of empty items.
const DECODED_FACTOR: usize = 40;

/// One permit per byte.
static MEMORY: Semaphore = Semaphore::const_new(TOTAL_BYTES);

/// Memory that counts until this is dropped.
pub type Reservation = SemaphorePermit<'static>;

/// Reserves memory, or fails if that is not available.
pub fn reserve(bytes: usize) -> Result<Reservation, ApiError> {
    let reserved = u32::try_from(bytes)
        .ok()
        .and_then(|bytes| MEMORY.try_acquire_many(bytes).ok());
    reserved.ok_or_else(|| {
        let reason = format!(
            "the builds of Docker's clients already use {} MiB of memory",
            TOTAL_BYTES >> 20
        );
        ApiError::exhausted("build", reason).hint("run fewer builds at a time, or exclude files with .dockerignore")
    })
}

/// Reserves the memory of a decoded message.
pub fn reserve_for(message: &impl prost::Message) -> Result<Reservation, ApiError> {
    reserve(DECODED_FACTOR * message.encoded_len())
}
