//! What the sockets of one namespace may cost their agent together, however many containers it starts and whatever they request.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody, to_bytes};
use axum::response::Response;
use bytes::Bytes;
use hyper::StatusCode;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use crate::error::{Error, Result};

/// The lists in memory and the responses that are not sent yet.
const TOTAL_BYTES: usize = 128 << 20;

/// One of them. A socket that follows the events holds up to four lists.
const ITEM_BYTES_MAX: usize = TOTAL_BYTES / 4;

/// The rate at which lists are rendered, which leaves the agent's threads most of their time.
const BYTES_PER_MS: usize = 64 << 10;

pub(crate) struct Budget {
    /// One permit per byte.
    memory: Arc<Semaphore>,
    turn: Mutex<()>,
}

/// Memory that counts until this is dropped.
pub(crate) type Reservation = OwnedSemaphorePermit;

/// A body that counts until its last byte has been written.
struct Counted {
    bytes: Bytes,
    _reservation: Reservation,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            memory: Arc::new(Semaphore::new(TOTAL_BYTES)),
            turn: Mutex::default(),
        }
    }
}

impl Budget {
    /// Reserves memory. It is a 429 if that is not available.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Reservation> {
        let refused = |message: String| Error::new(StatusCode::TOO_MANY_REQUESTS, message);
        let Some(permits) = u32::try_from(bytes).ok().filter(|_| bytes <= ITEM_BYTES_MAX) else {
            let limit = ITEM_BYTES_MAX >> 20;
            return Err(refused(format!(
                "the list exceeds {limit} MiB: select fewer replicas, or give them smaller labels"
            )));
        };
        let limit = TOTAL_BYTES >> 20;
        self.memory.clone().try_acquire_many_owned(permits).map_err(|_| {
            refused(format!(
                "the Docker sockets of this namespace use {limit} MiB on this node: read or close earlier responses"
            ))
        })
    }

    /// Waits until a list of this size may be rendered.
    pub(crate) async fn pace(&self, bytes: usize) {
        let _turn = self.turn.lock().await;
        if bytes >= BYTES_PER_MS {
            tokio::time::sleep(Duration::from_millis((bytes / BYTES_PER_MS) as u64)).await;
        }
    }

    /// Counts the body of a response, unless it is a stream.
    pub(crate) async fn count(&self, response: Response) -> Result<Response> {
        let Some(length) = response.body().size_hint().exact().filter(|length| *length > 0) else {
            return Ok(response);
        };
        let reservation = self.reserve(usize::try_from(length).unwrap_or(usize::MAX))?;
        let (head, body) = response.into_parts();
        let bytes = to_bytes(body, usize::MAX).await;
        let counted = Counted {
            bytes: bytes.map_err(|error| Error::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?,
            _reservation: reservation,
        };
        Ok(Response::from_parts(head, Body::from(Bytes::from_owner(counted))))
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_response_counts_until_its_bytes_are_dropped() {
        let budget = Budget::default();
        assert!(budget.reserve(ITEM_BYTES_MAX + 1).is_err());
        let sizes = [ITEM_BYTES_MAX, ITEM_BYTES_MAX, ITEM_BYTES_MAX, ITEM_BYTES_MAX - 5];
        let _lists = sizes.map(|bytes| budget.reserve(bytes).unwrap());
        let respond = || budget.count(Response::new(Body::from("body")));
        let unsent = to_bytes(respond().await.unwrap().into_body(), usize::MAX)
            .await
            .unwrap();
        assert_eq!(respond().await.unwrap_err().status, 429);
        drop(unsent);
        assert!(respond().await.is_ok());
    }
}
