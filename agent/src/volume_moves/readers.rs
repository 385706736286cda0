//! Bounds the reads of repositories that users request. Each takes a thread, which a cancellation does not stop.
//!
//! **Invariant:** a read keeps its volume's turn until it has ended, whether its caller still waits or not.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use gantry_model::{ApiError, ErrorCode};
use gantry_rpc::task;

use super::repository::volume_error;

/// The volumes of a node whose repositories are read at once.
const VOLUMES_MAX: usize = 64;

/// How many of those may belong to one namespace, so that its stalled repository leaves room for the others.
const NAMESPACE_VOLUMES_MAX: usize = 16;

type Turn = tokio::sync::Mutex<()>;
type TurnTable = BTreeMap<(String, String), Weak<Turn>>;

/// The turn of each volume whose repository is being read, by its namespace and name.
#[derive(Clone, Default)]
pub(super) struct Readers(Arc<Mutex<TurnTable>>);

impl Readers {
    /// Runs `read` after the earlier reads for the volume. It does not start if the caller cancels before that.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        namespace: &str,
        volume: &str,
        read: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        let turn = self.turn_of(namespace, volume)?.lock_owned().await;
        let reading = task::spawn(async move {
            let _turn = turn;
            read.await
        });
        let crashed = |_| volume_error(ErrorCode::Internal, volume, "failed to read the repository");
        reading.await.map_err(crashed)?
    }

    fn turn_of(&self, namespace: &str, volume: &str) -> Result<Arc<Turn>, ApiError> {
        let key = (namespace.to_string(), volume.to_string());
        let mut turns = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| turn.strong_count() > 0);
        if let Some(turn) = turns.get(&key).and_then(Weak::upgrade) {
            return Ok(turn);
        }
        let in_namespace = turns.keys().filter(|(other, _)| other == namespace).count();
        if turns.len() >= VOLUMES_MAX || in_namespace >= NAMESPACE_VOLUMES_MAX {
            let reason = format!(
                "its node is already reading the repositories of {} volumes, {in_namespace} of them for this namespace",
                turns.len()
            );
            return Err(volume_error(ErrorCode::Exhausted, volume, reason).hint("try again later"));
        }
        let turn = Arc::<Turn>::default();
        turns.insert(key, Arc::downgrade(&turn));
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
        let cancel_read = |namespace: &str, volume: &str| {
            let running = running.clone();
            let read = async move {
                let _running = running;
                pending::<Result<(), ApiError>>().await
            };
            readers.run(namespace, volume, read).now_or_never()
        };
        for _ in 0..20 {
            assert!(cancel_read("0", "stalled").is_none());
        }
        assert_eq!(Arc::strong_count(&running), 2);
        for index in 1..NAMESPACE_VOLUMES_MAX {
            assert!(cancel_read("0", &index.to_string()).is_none());
        }
        assert_eq!(
            cancel_read("0", "next").unwrap().unwrap_err().code,
            ErrorCode::Exhausted
        );
        assert_eq!(readers.run("other", "data", ready(Ok(()))).await, Ok(()));
        for index in NAMESPACE_VOLUMES_MAX..VOLUMES_MAX {
            assert!(cancel_read(&index.to_string(), "data").is_none());
        }
        assert_eq!(
            cancel_read("last", "data").unwrap().unwrap_err().code,
            ErrorCode::Exhausted
        );
    }
}
