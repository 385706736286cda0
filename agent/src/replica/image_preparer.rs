//! Fetches and unpacks the images that the leader expects replicas to need here, and reports the outcome with the node's facts.
//!
//! Nothing is saved: a restarted agent gets the requests again, and finds the finished images in its store.

use std::collections::BTreeMap;
use std::sync::Arc;

use gantry_lifecycle::Failure;
use gantry_model::assignment::NodeAssignment;
use gantry_model::limits::{CONTAINER_MESSAGE_BYTES_MAX, truncate};
use gantry_model::object::{ImageRequest, PREPARED_IMAGES_MAX, PreparationState, PreparedImage};
use gantry_model::spec::ContainerSpec;
use gantry_model::volume_move::MovePhase;
use gantry_model::{DurationMs, Name};
use gantry_rpc::keyed_limiter::KeyedLimiter;
use gantry_rpc::task::JoinSetExt;
use tokio::task::{AbortHandle, JoinSet};

use crate::drivers::ImageProgress;
use crate::node::context::Shared;

/// Images that are prepared at the same time. They share the link and the disk with the replicas that serve.
const PARALLEL_MAX: usize = 3;

/// How many of those one namespace may have, so that the rollouts of others do not wait for its backlog.
const NAMESPACE_PARALLEL_MAX: usize = PARALLEL_MAX - 1;

/// The wait after the first failure. It doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_FIRST: DurationMs = DurationMs::secs(2);
const RETRY_DELAY_MAX: DurationMs = DurationMs::secs(60);

/// Failed attempts after which the failure is reported, which ends `apply --wait`. They span 14 s, and so the restart of a source.
const ATTEMPTS_BEFORE_FAILURE: u32 = 4;

/// Runs one task per requested image. Dropping it cancels them.
pub(super) struct ImagePreparer {
    requested: BTreeMap<(Name, String), (ImageRequest, AbortHandle)>,
    tasks: JoinSet<()>,
    permits: Arc<KeyedLimiter>,
}

impl ImagePreparer {
    pub(super) fn new() -> Self {
        Self {
            requested: BTreeMap::new(),
            tasks: JoinSet::new(),
            permits: Arc::new(KeyedLimiter::new(PARALLEL_MAX, NAMESPACE_PARALLEL_MAX)),
        }
    }

    /// Starts the new requests, and cancels those that the leader has withdrawn.
    pub(super) fn follow(&mut self, shared: &Arc<Shared>, node: &NodeAssignment) {
        let requests = requests_of(node);
        while self.tasks.try_join_next().is_some() {}
        self.requested.retain(|key, (request, task)| {
            let is_wanted = requests.contains(request);
            if !is_wanted {
                task.abort();
                shared
                    .dynamic_info
                    .send_if_modified(|info| info.prepared_images.remove(key).flatten().is_some());
            }
            is_wanted
        });
        for request in &requests {
            self.requested.entry(key_of(request)).or_insert_with(|| {
                shared
                    .dynamic_info
                    .send_if_modified(|info| info.prepared_images.insert(key_of(request), None).is_some());
                let task = prepare(Arc::clone(shared), request.clone(), Arc::clone(&self.permits));
                (request.clone(), self.tasks.spawn_boxed(task))
            });
        }
    }
}

/// Returns the requests of the leader, and then the images for which volume moves wait. A move shares its fetch with the request, which
/// reports the progress.
fn requests_of(node: &NodeAssignment) -> Vec<ImageRequest> {
    let mut requests = node.images_to_prepare.clone();
    for assignment in &node.volume_moves {
        if assignment.phase == MovePhase::Copying
            && let Ok(namespace) = Name::new(&assignment.namespace)
        {
            requests.extend(assignment.images.iter().map(|(digest, image)| ImageRequest {
                namespace: namespace.clone(),
                digest: digest.clone(),
                image: image.clone(),
            }));
        }
    }
    requests.truncate(PREPARED_IMAGES_MAX);
    requests
}

fn key_of(request: &ImageRequest) -> (Name, String) {
    (request.namespace.clone(), request.digest.clone())
}

/// Tries until the image is ready.
async fn prepare(shared: Arc<Shared>, request: ImageRequest, permits: Arc<KeyedLimiter>) {
    let mut delay = RETRY_DELAY_FIRST;
    let mut attempts = 0;
    while let Err(failure) = fetch_with_reports(&shared, &request, &permits).await {
        attempts += 1;
        let state = match failure.retryable && attempts < ATTEMPTS_BEFORE_FAILURE {
            true => PreparationState::Fetching,
            false => PreparationState::Failed,
        };
        report(
            &shared,
            &request,
            state,
            &format!("failed to prepare {}", failure.reason),
        );
        tokio::time::sleep(delay.to_std()).await;
        delay = delay.doubled(1).min(RETRY_DELAY_MAX);
    }
    let summary = progress(&shared, &request).map(|progress| progress.summarize(&request.image));
    report(&shared, &request, PreparationState::Ready, &summary.unwrap_or_default());
}

fn progress(shared: &Shared, request: &ImageRequest) -> Option<ImageProgress> {
    shared.drivers.images.progress(request.digest.parse().ok()?)
}

async fn fetch_with_reports(shared: &Shared, request: &ImageRequest, permits: &KeyedLimiter) -> Result<(), Failure> {
    let started_at = shared.clock.now();
    let mut fetching = std::pin::pin!(fetch(shared, request, permits));
    loop {
        let delay = ImageProgress::report_delay(shared.clock.now().since(started_at));
        if let Ok(result) = tokio::time::timeout(delay.to_std(), &mut fetching).await {
            return result;
        }
        let message = match progress(shared, request) {
            Some(progress) => progress.describe(&request.image),
            None => format!("preparing image {}", request.image),
        };
        report(shared, request, PreparationState::Fetching, &message);
    }
}

async fn fetch(shared: &Shared, request: &ImageRequest, permits: &KeyedLimiter) -> Result<(), Failure> {
    let container = ContainerSpec {
        image: request.image.clone(),
        image_digest: Some(request.digest.clone()),
        ..ContainerSpec::default()
    };
    let _permit = permits.acquire(request.namespace.as_str()).await;
    let images = &shared.drivers.images;
    let image = images.ensure(request.namespace.as_str(), &container).await?;
    // Unmounting an overlay syncs the whole file system of its upper directory. So the stop of the old replica would wait for the new
    // image's dirty pages, while nothing serves.
    images.flush(image).await;
    Ok(())
}

/// Updates the report, unless the request has been withdrawn. Only success replaces a failure, so that retries write nothing to Raft.
fn report(shared: &Shared, request: &ImageRequest, state: PreparationState, message: &str) {
    let report = PreparedImage {
        namespace: request.namespace.clone(),
        digest: request.digest.clone(),
        state,
        message: truncate(message, CONTAINER_MESSAGE_BYTES_MAX).to_string(),
    };
    shared
        .dynamic_info
        .send_if_modified(|info| match info.prepared_images.get_mut(&key_of(request)) {
            Some(Some(known)) if known.state == PreparationState::Failed && state != PreparationState::Ready => false,
            Some(known) => known.replace(report) != *known,
            None => false,
        });
}
