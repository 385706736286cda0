//! A watch of objects that outlives its connection.
//!
//! **Invariant:** a reader that applies every [`Update`] to a map holds the selected objects at some version whenever the last
//! update was [`Update::Synced`], and that version never decreases.

use std::collections::VecDeque;

use gantry_model::ApiError;
use gantry_proto::api::{EventType, WatchEvent, WatchRequest};
use gantry_rpc::status;
use tonic::Streaming;

use super::query::{Listed, Query};
use super::{Client, RECONNECT, RECONNECT_DELAY, is_transient, receive};

/// One step of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update<T> {
    /// Forget all objects: the current ones follow. It is the first update, and recurs if the watch falls too far behind.
    Reset,
    /// The object exists in this state.
    Applied(T),
    /// The object was deleted, or is no longer selected.
    Deleted(T),
    /// The updates so far form a consistent state. It follows the initial state and every write.
    Synced,
}

/// A watch that resumes on another server after a failure. It connects at the first call of [`Watch::next`].
pub struct Watch<T> {
    client: Client,
    /// Its version is 0 until the initial state is complete.
    request: WatchRequest,
    /// The version of the initial state; 0 for the current one.
    initial_version: u64,
    stream: Option<Streaming<WatchEvent>>,
    pending: VecDeque<Update<T>>,
}

impl Client {
    /// Returns a watch of the selected objects, which starts with their current state.
    #[must_use]
    pub fn watch<T: Listed>(&self, query: &Query) -> Watch<T> {
        let request = WatchRequest {
            kind: T::KIND.into(),
            namespace: query.namespace.clone(),
            label_selector: query.labels.clone(),
            field_selector: Some(query.fields.clone()),
            ..WatchRequest::default()
        };
        Watch {
            client: self.clone(),
            request,
            initial_version: 0,
            stream: None,
            pending: VecDeque::new(),
        }
    }
}

impl<T: Listed> Watch<T> {
    /// Starts with the state at a version, such as that of a write, so that no later change is missed. If the version is 0 or too
    /// old, the watch starts with the current state.
    #[must_use]
    pub fn starting_at(mut self, version: u64) -> Self {
        self.initial_version = version;
        self
    }

    /// Waits for the next update. Cancelling the call loses nothing, but restarts a connection attempt.
    ///
    /// # Errors
    /// Fails if the query is invalid, if the caller loses access, or if no server is available for a minute.
    pub async fn next(&mut self) -> Result<Update<T>, ApiError> {
        loop {
            if let Some(update) = self.pending.pop_front() {
                return Ok(update);
            }
            let advanced = self.advance().await;
            if advanced.as_ref().is_err_and(status::is_version_too_old) {
                self.stream = None;
                self.request.resource_version = 0;
                self.initial_version = 0;
            } else {
                advanced?;
            }
        }
    }

    async fn advance(&mut self) -> Result<(), ApiError> {
        let Some(stream) = &mut self.stream else {
            return self.connect().await;
        };
        let Some(event) = receive(stream).await? else {
            self.stream = None;
            tokio::time::sleep(RECONNECT_DELAY).await;
            return Ok(());
        };
        let event_type = event.r#type();
        let was_synced = self.request.resource_version != 0;
        if let Some(resource) = event.resource {
            let object = T::decode(resource)?;
            self.pending.push_back(match event_type {
                EventType::Deleted => Update::Deleted(object),
                _ => Update::Applied(object),
            });
        }
        if event.resource_version != 0 {
            self.request.resource_version = event.resource_version;
            if event_type != EventType::Bookmark || !was_synced {
                self.pending.push_back(Update::Synced);
            }
        }
        Ok(())
    }

    async fn connect(&mut self) -> Result<(), ApiError> {
        self.request.send_initial_state = self.request.resource_version == 0;
        let request = &WatchRequest {
            resource_version: self.request.resource_version.max(self.initial_version),
            ..self.request.clone()
        };
        let client = &self.client;
        let open = || client.resources().watch(request);
        let stream = RECONNECT.retry(is_transient, open).await?;
        self.stream = Some(stream);
        if self.request.send_initial_state {
            self.pending.push_back(Update::Reset);
        }
        Ok(())
    }
}
