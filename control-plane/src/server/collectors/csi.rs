//! Maintains the objects that the sidecars of CSI drivers work on. `gantry_kube_translate::sync_csi` decides each step.

use std::time::Duration;

use gantry_env::Backoff;
use gantry_kube_translate::sync_csi;
use gantry_model::ApiError;
use gantry_model::resource::Kind;
use gantry_state::{Change, Key};

use crate::runner::{Activation, Next, Pause, Schedule, Task, Trigger};

/// A pass visits every attachment. A volume reaches another node in four passes, which must fit into the 5 s of a failover.
const PAUSE: Pause = Pause {
    factor: 10,
    min: Duration::from_millis(50),
    max: Duration::from_millis(500),
};

/// Takes the next steps whenever an attachment, a node or a document changes.
#[derive(Default)]
pub struct SyncCsiObjects;

#[tonic::async_trait]
impl Task for SyncCsiObjects {
    fn schedule(&self) -> Schedule {
        Schedule::new("csi-objects", Trigger::Changes(is_read))
            .with_pause(PAUSE)
            .with_retry(Backoff::new(PAUSE.max, PAUSE.max))
    }

    async fn step(&mut self, activation: &Activation) -> Result<Next, ApiError> {
        let context = &activation.context;
        let has_written = context
            .commit_step(|state| sync_csi(state, context.env.as_ref()))
            .await?;
        Ok(Next::again_if(has_written, Next::Idle))
    }
}

fn is_read(change: &Change) -> bool {
    match &change.key {
        Key::Resource(key) => key.kind == Kind::Generic,
        key => matches!(key, Key::CsiAttachment(_) | Key::Node(_)),
    }
}
