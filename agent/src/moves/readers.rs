//! Bounds the reads of repositories that users request. Each takes a thread, which a cancellation does not stop.
//!
//! **Invariant:** a read keeps its volume's turn until it has ended, whether its caller still waits or not.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use gantry_model::{ApiError, ErrorCode};
use gantry_rpc::task;

use super::repository::volume_problem;

/// The volumes of a node whose repositories are read at once.
const VOLUMES_MAX: usize = 64;

type Turn = tokio::sync::Mutex<()>;

/// The turn of each volume whose repository is being read.
#[derive(Clone, Default)]
pub(super) struct Readers(Arc<Mutex<BTreeMap<String, Weak<Turn>>>>);

impl Readers {
    /// Runs `read` after the earlier reads for the volume. It does not start if the caller cancels before that.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        volume: &str,
        read: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        let turn = self.turn_of(volume)?.lock_owned().await;
        let reading = task::spawn(async move {
            let _turn = turn;
            read.await
        });
        let crashed = |_| volume_problem(ErrorCode::Internal, volume, "failed to read the repository");
        reading.await.map_err(crashed)?
    }

    fn turn_of(&self, volume: &str) -> Result<Arc<Turn>, ApiError> {
        let mut turns = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| turn.strong_count() > 0);
        if let Some(turn) = turns.get(volume).and_then(Weak::upgrade) {
            return Ok(turn);
        }
        if turns.len() >= VOLUMES_MAX {
            let reason = format!("its node is already reading the repositories of {VOLUMES_MAX} volumes");
            return Err(volume_problem(ErrorCode::Exhausted, volume, reason).hint("try again later"));
        }
        let turn = Arc::<Turn>::default();
        turns.insert(volume.to_string(), Arc::downgrade(&turn));
        Ok(turn)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn cancelled_reads_leave_one_per_volume_and_a_bounded_total() {
        let readers = Readers::default();
        let running = Arc::new(());
        let cancel_read = |volume: &str| {
            let running = running.clone();
            let read = async move {
                let _running = running;
                pending::<Result<(), ApiError>>().await
            };
            readers.run(volume, read).now_or_never()
        };
        for _ in 0..20 {
            assert!(cancel_read("stalled").is_none());
        }
        assert_eq!(Arc::strong_count(&running), 2);
        assert_eq!(readers.run("other", ready(Ok(()))).await, Ok(()));
        for index in 1..VOLUMES_MAX {
            assert!(cancel_read(&index.to_string()).is_none());
        }
        assert_eq!(cancel_read("last").unwrap().unwrap_err().code, ErrorCode::Exhausted);
    }
}
