//! The cluster's events.
//!
//! **Invariant:** a watch returns each retained event once and in order, even if it moves to another server.

use gantry_model::ApiError;
use gantry_model::event::Event;
use gantry_proto::Convert;
use gantry_proto::api::{EventBatch, EventsRequest};
use tonic::Streaming;

use super::{Client, RECONNECT, RECONNECT_DELAY, is_transient, receive};

/// The events that follow a list. It connects at the first call of [`EventWatch::next`].
pub struct EventWatch {
    client: Client,
    request: EventsRequest,
    stream: Option<Streaming<EventBatch>>,
}

impl Client {
    /// Returns the retained events of a namespace, or all if it is empty, and a watch of the later ones.
    pub async fn events(&self, namespace: &str) -> Result<(Vec<Event>, EventWatch), ApiError> {
        let mut watch = EventWatch {
            client: self.clone(),
            request: EventsRequest {
                namespace: namespace.to_string(),
                after_sequence: 0,
            },
            stream: None,
        };
        let mut events = Vec::new();
        loop {
            let batch = self.cluster().list_events(&watch.request).await?;
            let has_more = batch.has_more;
            events.extend(watch.advance(batch)?);
            if !has_more {
                return Ok((events, watch));
            }
        }
    }
}

impl EventWatch {
    /// Waits for the next events. Cancelling the call loses nothing, but restarts a connection attempt.
    ///
    /// # Errors
    /// Fails if the caller loses access, or if no server is available for a minute.
    pub async fn next(&mut self) -> Result<Vec<Event>, ApiError> {
        loop {
            let Some(stream) = &mut self.stream else {
                let client = &self.client;
                let request = &self.request;
                let open = || client.cluster().watch_events(request);
                let stream = RECONNECT.retry(is_transient, open).await?;
                self.stream = Some(stream);
                continue;
            };
            if let Some(batch) = receive(stream).await? {
                return self.advance(batch);
            }
            self.stream = None;
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    fn advance(&mut self, batch: EventBatch) -> Result<Vec<Event>, ApiError> {
        self.request.after_sequence = batch.last_sequence;
        Ok(Convert::from_proto(batch.events)?)
    }
}
