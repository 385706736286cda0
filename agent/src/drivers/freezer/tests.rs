//! Tests of the claims of the freezer, with containers that do not exist.

use futures::FutureExt;

use super::*;

fn scope(container: u64, volume: &str) -> Scope {
    Scope {
        containers: [(ReplicaId(container), PathBuf::from("/nonexistent"))].into(),
        names: vec![volume.to_string()],
        prefixes: Vec::new(),
    }
}

fn freezer() -> Freezer {
    Freezer::new(Path::new("/nonexistent"), Layout::detect().unwrap())
}

async fn freeze(freezer: &Freezer, scope: Scope) -> Result<Frozen, FreezeError> {
    freezer.freeze(|| std::future::ready(Ok(scope.clone()))).await
}

#[tokio::test]
async fn whatever_shares_a_volume_or_a_container_waits_for_the_thaw() {
    let freezer = freezer();
    let frozen = freeze(&freezer, scope(1, "a")).await.unwrap();
    for overlapping in [scope(2, "a"), scope(1, "b")] {
        assert!(freezer.exclude(&overlapping).now_or_never().is_none());
        assert!(freezer.claim(&overlapping, Some(&frozen.end)).now_or_never().is_none());
    }
    assert_eq!(freeze(&freezer, scope(2, "b")).await.unwrap().thaw().await, Ok(()));
    drop(frozen);
    let starts = freezer.observe_starts(&"a".to_string());
    assert!(!starts.load(Ordering::SeqCst));
    freezer.exclude(&scope(2, "a")).await;
    assert!(starts.load(Ordering::SeqCst));
    assert_eq!(freezer.count(ReplicaId(1)), 1);
}

#[tokio::test]
async fn a_signal_or_a_shutdown_ends_a_freeze_and_fails_it() {
    let freezer = freezer();
    let frozen = freeze(&freezer, scope(1, "a")).await.unwrap();
    freezer.interrupt(ReplicaId(1));
    freezer.thawed(ReplicaId(1)).await;
    assert!(frozen.ended().is_cancelled());
    assert_eq!(frozen.thaw().await, Err(FreezeError::Interrupted));

    let frozen = freeze(&freezer, scope(1, "a")).await.unwrap();
    freezer.close().await;
    assert_eq!(frozen.thaw().await, Err(FreezeError::Shutdown));
    assert_eq!(freeze(&freezer, scope(1, "a")).await.err(), Some(FreezeError::Shutdown));
}
