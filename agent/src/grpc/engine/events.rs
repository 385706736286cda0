//! Container, image and volume events of this node.

use gantry_docker::filter::EventFilters;
use gantry_model::{ApiError, Digest, EngineEvent, Subject, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{EngineEvents, ImageInfo, WatchEventsRequest};
use gantry_rpc::status::from_error;
use gantry_rpc::task;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::super::{NodeService, ResponseStream, STREAM_BUFFER};
use crate::engine::journal::Attributes;

/// Streams the event history, followed by new events.
pub(super) fn watch(
    service: &NodeService,
    request: &WatchEventsRequest,
) -> Result<ResponseStream<EngineEvents>, ApiError> {
    let filters = EventFilters::parse(&request.filters)?;
    let (history, mut receiver) = service.engine.context().journal.follow();
    let (sender, responses) = mpsc::channel(STREAM_BUFFER);
    let shutdown = service.shutdown.clone();
    let clock = service.shared.clock.clone();
    let only_past = request.only_past;
    let until = request.until_ms.map(Timestamp);
    let period = Timestamp(request.since_ms.unwrap_or(0))..=until.unwrap_or(Timestamp(u64::MAX));
    let is_wanted = move |event: &EngineEvent| period.contains(&event.at) && filters.matches(event);
    let past = history.iter().map(AsRef::as_ref);
    let past = batch(past.filter(|event| !request.only_new && is_wanted(event)));
    task::spawn(async move {
        if sender.send(Ok(past)).await.is_err() || only_past {
            return;
        }
        loop {
            let event = tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                () = sender.closed() => return,
                event = receiver.recv() => event,
                () = clock.sleep_until(until), if until.is_some() => return,
            };
            let step = match event {
                Ok(event) if is_wanted(&event) => Ok(batch(std::iter::once(event.as_ref()))),
                Ok(_) => continue,
                Err(RecvError::Closed) => return,
                Err(RecvError::Lagged(missed)) => {
                    let reason = format!("the client is too slow: {missed} events were dropped");
                    let error = ApiError::unavailable("events", reason);
                    Err(from_error(&error.hint("retry, and narrow the events with --filter")))
                }
            };
            let is_last = step.is_err();
            if sender.send(step).await.is_err() || is_last {
                return;
            }
        }
    });
    Ok(ReceiverStream::new(responses))
}

fn batch<'a>(events: impl Iterator<Item = &'a EngineEvent>) -> EngineEvents {
    EngineEvents {
        items: events.map(Convert::to_proto).collect(),
    }
}

/// Emits the same event, such as `pull`, `tag` or `load`, for each image.
pub(crate) fn emit_image_events(service: &NodeService, action: &str, images: &[ImageInfo]) {
    for image in images {
        let name = image.references.first().unwrap_or(&image.digest);
        let mut attributes = labels(service, image.digest.parse().ok());
        attributes.insert("digest".into(), image.digest.clone());
        attributes.insert("imageID".into(), image.config_digest.clone());
        service
            .engine
            .context()
            .journal
            .emit(Subject::Image, name, action, attributes);
    }
}

/// Emits events for removed references and deleted images. `before` has the images from before the removal.
pub(crate) fn emit_removal_events(
    service: &NodeService,
    before: &[gantry_image_store::ImageInfo],
    untagged: &[String],
    deleted: &[String],
) {
    for (action, removed) in [("untag", untagged), ("delete", deleted)] {
        for image in removed {
            let journal = &service.engine.context().journal;
            let is_named = |info: &&gantry_image_store::ImageInfo| {
                info.digest.to_string() == *image || info.references.iter().any(|name| name.to_string() == *image)
            };
            let info = before.iter().find(is_named);
            let mut attributes = labels(service, info.map(|info| info.digest));
            attributes.extend(info.map(|info| ("imageID".to_string(), info.config_digest.to_string())));
            journal.emit(Subject::Image, image, action, attributes);
        }
    }
}

/// Returns the labels of an image that the node still has.
fn labels(service: &NodeService, digest: Option<Digest>) -> Attributes {
    let config = digest.and_then(|digest| service.images.store().config(digest).ok());
    config.map(|config| config.labels).unwrap_or_default()
}
