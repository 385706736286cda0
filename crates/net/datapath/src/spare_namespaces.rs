//! Network namespaces that are created ahead for the next replicas.
//!
//! **Invariant:** a spare namespace has no mount, no link to the node and no process, so it ends with the agent.
//! **Invariant:** a namespace serves one replica, and never returns here.

use std::path::Path;
use std::time::Duration;

use gantry_sys::path::proc_path;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinHandle;

use crate::NetworkError;
use crate::namespace::{self, Namespace};

/// Each takes two descriptors and about 0.2 MiB in the kernel. A larger burst creates the rest on demand.
const SPARES_MAX: usize = 8;
/// How long a used namespace is not replaced, so that the start that took it has the CPU.
const REFILL_DELAY: Duration = Duration::from_millis(200);

/// The spare namespaces of a node.
pub(crate) struct SpareNamespaces {
    spares: Mutex<mpsc::Receiver<Namespace>>,
    refill: JoinHandle<()>,
}

impl SpareNamespaces {
    /// Starts to create them in the background.
    pub(crate) fn start() -> Self {
        let (sender, spares) = mpsc::channel(SPARES_MAX);
        Self {
            spares: Mutex::new(spares),
            refill: tokio::spawn(refill(sender)),
        }
    }

    /// Opens the namespace that is mounted at `path`. If there is none, mounts a spare or a new one there.
    pub(crate) async fn open_or_take(&self, path: &Path) -> Result<Namespace, NetworkError> {
        if !namespace::exists(path)
            && let Some(spare) = self.take().await
        {
            let path = path.to_path_buf();
            // The thread owns the descriptor, which must stay open even if the caller is cancelled.
            let mount = move || namespace::share(&proc_path(&spare.file), &path).map(|()| spare);
            if let Ok(mounted) = tokio::task::spawn_blocking(mount).await {
                return mounted;
            }
        }
        namespace::open_or_create(path).await
    }

    async fn take(&self) -> Option<Namespace> {
        self.spares.lock().await.try_recv().ok()
    }
}

impl Drop for SpareNamespaces {
    fn drop(&mut self) {
        self.refill.abort();
    }
}

/// Fills the channel whenever it has room. Ends at the first failure: starts then create their namespaces, and report why they cannot.
async fn refill(spares: mpsc::Sender<Namespace>) {
    while spares.reserve().await.is_ok() {
        tokio::time::sleep(REFILL_DELAY).await;
        while let Ok(room) = spares.try_reserve() {
            match create().await {
                Ok(spare) => room.send(spare),
                Err(error) => return tracing::warn!(%error, "failed to create a spare network namespace"),
            }
        }
    }
}

async fn create() -> Result<Namespace, NetworkError> {
    let spare = namespace::create_unmounted().await?;
    let loopback = spare.links.existing("lo").await?;
    spare.links.set_up(&loopback).await?;
    Ok(spare)
}
