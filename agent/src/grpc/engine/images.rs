//! RPC handlers to list, inspect, tag, remove and verify this node's images.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;

use gantry_docker::filter;
use gantry_image_store::{Finding, GcPolicy, ImageInfo, PruneOptions, Selector, Store};
use gantry_model::object::LocalImage;
use gantry_model::{ApiError, ByteSize, Digest, DurationMs, ImageReference, Timestamp};
use gantry_proto::Convert;
use gantry_proto::api::{
    self, Empty, PruneImagesReply, PruneImagesRequest, PullImageRequest, PushImageRequest, RemoveImageReply,
    RemoveImageRequest, TagImageRequest, TransferProgress,
};
use gantry_rpc::task;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::super::{NodeService, ResponseStream, STREAM_BUFFER, image_users, parse_reference};
use super::commit::PARENT_FIELD;
use super::events;
use crate::drivers::images::wire_info;

/// Like `NodeImages::with_store`, for an operation that can fail.
async fn with_store<T: Send + 'static>(
    service: &NodeService,
    operation: impl FnOnce(&Store) -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    service.images.with_store(operation).await
}

/// Resolves an image by reference, digest or digest prefix.
fn find(store: &Store, text: &str) -> Result<Digest, ApiError> {
    match store.find(text)? {
        Selector::Digest(digest) => Ok(digest),
        Selector::Reference(reference) => {
            let found = store.resolve(&reference);
            found.ok_or_else(|| ApiError::not_found(format!("image {text}"), "not found on this node"))
        }
    }
}

/// Pulls an image and reports it to the cluster.
pub(super) fn pull(
    service: &NodeService,
    request: PullImageRequest,
) -> Result<ResponseStream<TransferProgress>, ApiError> {
    Ok(with_events(service, service.registries.pull(request)?, "pull"))
}

/// Pushes images to their registry.
pub(super) fn push(
    service: &NodeService,
    request: PushImageRequest,
) -> Result<ResponseStream<TransferProgress>, ApiError> {
    Ok(with_events(service, service.registries.push(request)?, "push"))
}

fn with_events(
    service: &NodeService,
    mut steps: ResponseStream<TransferProgress>,
    action: &'static str,
) -> ResponseStream<TransferProgress> {
    let (sender, responses) = mpsc::channel(STREAM_BUFFER);
    let service = service.clone();
    task::spawn(async move {
        while let Some(step) = steps.next().await {
            if let Ok(TransferProgress {
                result: Some(result), ..
            }) = &step
            {
                events::emit_image_events(&service, action, &result.images);
                if action == "pull" {
                    let pulled = result.images.clone();
                    service.images.record(pulled).await;
                }
            }
            // Dropping the progress stream cancels the transfer.
            if sender.send(step).await.is_err() {
                return;
            }
        }
    });
    ReceiverStream::new(responses)
}

pub(super) async fn list(service: &NodeService) -> Result<api::ListLocalImagesReply, ApiError> {
    let shared = Arc::clone(&service.shared);
    let containers = service.engine.images();
    let pinned = service.images.pinned().all();
    let images = with_store(service, move |store| {
        let pinned = with_children(store, &pinned);
        let replicas = image_users::of_replicas(&shared, store)?;
        let count = |digest: Digest| {
            let standalone = containers.iter().filter(|used| **used == digest).count();
            u32::try_from(standalone).unwrap_or(u32::MAX) + u32::from(replicas.contains(&digest))
        };
        let stored = store.list();
        let ids: BTreeSet<String> = stored.iter().map(|info| info.config_digest.to_string()).collect();
        let mut images = Vec::from_iter(
            stored
                .iter()
                .map(|info| local(store, info, count(info.digest), &pinned)),
        );
        for image in images.iter_mut().filter(|image| !ids.contains(&image.parent)) {
            image.parent.clear();
        }
        Ok(images)
    });
    Ok(api::ListLocalImagesReply {
        items: images.await?.to_proto(),
    })
}

/// Returns the images, and those that the indexes among them list.
fn with_children(store: &Store, digests: &BTreeSet<Digest>) -> BTreeSet<Digest> {
    digests.iter().flat_map(|digest| store.images_below(*digest)).collect()
}

fn local(store: &Store, info: &ImageInfo, users: u32, pinned: &BTreeSet<Digest>) -> LocalImage {
    let config = store.config_document(info.digest).unwrap_or_default().config;
    let parent = config.extra.get(PARENT_FIELD).and_then(serde_json::Value::as_str);
    LocalImage {
        parent: parent.unwrap_or_default().to_string(),
        labels: config.labels,
        repo_digests: store.repo_digests(info),
        is_pinned: pinned.contains(&info.digest),
        digest: info.digest.to_string(),
        config_digest: info.config_digest.to_string(),
        references: info.references.iter().map(ToString::to_string).collect(),
        platform: info.platform.clone(),
        size: info.size,
        created_at: info.created_at,
        users,
    }
}

pub(super) async fn inspect(service: &NodeService, image: &str) -> Result<api::InspectImageReply, ApiError> {
    let image = image.to_string();
    let inspection = with_store(service, move |store| Ok(store.inspect(find(store, &image)?)?)).await?;
    Ok(api::InspectImageReply {
        details: serde_json::json!(inspection).to_proto(),
    })
}

pub(super) async fn history(service: &NodeService, image: &str) -> Result<api::ImageHistoryReply, ApiError> {
    let image = image.to_string();
    let steps = with_store(service, move |store| Ok(store.history(find(store, &image)?)?)).await?;
    let items = steps.into_iter().map(|step| api::ImageHistoryStep {
        id: step.id.to_proto(),
        created: step.created,
        created_by: step.created_by,
        size_bytes: step.size.0,
        layer: step.layer.to_proto(),
        tags: step.tags,
        comment: step.comment,
    });
    Ok(api::ImageHistoryReply { items: items.collect() })
}

pub(super) async fn tag(service: &NodeService, request: TagImageRequest) -> Result<Empty, ApiError> {
    let reference = parse_reference(&request.reference)?;
    if reference.digest().is_some() {
        let reason = "a reference with a digest cannot be used as a tag";
        return Err(
            ApiError::invalid(format!("image reference {}", request.reference), reason)
                .hint("omit the @ and the digest"),
        );
    }
    // A tagged image is reported to the cluster as a copy.
    if let Ok(source) = service.images.store().find(&request.source) {
        service.images.complete(source).await?;
    }
    let named = with_store(service, move |store| {
        let image = find(store, &request.source)?;
        // For a multi-platform image, tag the whole index.
        let target = match store.find(&request.source)? {
            Selector::Digest(digest) => digest,
            Selector::Reference(source) => store.target(&source).unwrap_or(image),
        };
        store.tag(&reference, target)?;
        Ok(ImageInfo {
            references: vec![reference],
            ..store.info(image)?
        })
    });
    let named = named.await?;
    service.images.refresh();
    let named = vec![wire_info(&named)];
    events::emit_image_events(service, "tag", &named);
    service.images.record(named).await;
    Ok(Empty {})
}

/// Removes a name, or an image with its names, by the rules of `docker rmi`.
pub(super) async fn remove(service: &NodeService, request: RemoveImageRequest) -> Result<RemoveImageReply, ApiError> {
    let _guard = service.images.lock_for_removal().await;
    let before = service.images.with_store(Store::list).await;
    let pinned = service.images.pinned().all();
    let records = service.engine.records();
    let removed = service.with_used_images(move |store, mut used| {
        // The same image may be stored with compressed and with original layers.
        let id = store.info(find(store, &request.image)?)?.config_digest;
        let mut copies = store.list();
        copies.retain(|info| info.config_digest == id);
        let is_among = |digests: &BTreeSet<Digest>| copies.iter().any(|info| digests.contains(&info.digest));
        let containers = records.iter();
        let is_copy = |digest: &String| copies.iter().any(|info| info.digest.to_string() == *digest);
        let containers = containers.filter(|record| record.image_digests().any(is_copy));
        let user = match containers.min_by_key(|record| record.lifecycle.is_stopped()) {
            Some(record) if !record.lifecycle.is_stopped() => Some(ImageUser::Running(record.object())),
            _ if is_among(&with_children(store, &pinned)) => Some(ImageUser::Cluster),
            Some(record) => Some(ImageUser::Stopped(record.object())),
            None => is_among(&used).then(|| ImageUser::Running("a replica".to_string())),
        };
        let tag = match store.find(&request.image)? {
            Selector::Reference(reference) if reference.digest().is_none() => Some(reference),
            Selector::Reference(_) | Selector::Digest(_) => None,
        };
        let tags: Vec<ImageReference> = copies.iter().flat_map(|info| info.references.clone()).collect();
        let is_last = tag.is_none() || tags.len() == 1;
        if is_last {
            check_removal(&request, tag.is_some(), &tags, user.as_ref())?;
        }
        used.extend(pinned);
        let mut removed = Vec::new();
        for tag in tag.map_or(tags, |tag| vec![tag]) {
            removed.push(store.remove(&tag.into(), &used)?);
        }
        let untagged = copies
            .iter()
            .filter(|info| is_last && user.is_none() && store.info(info.digest).is_ok());
        for info in untagged {
            removed.push(store.remove(&info.digest.into(), &used)?);
        }
        Ok(removed)
    });
    let removed = removed.await?;
    service.images.refresh();
    let untagged = removed.iter().flat_map(|removed| &removed.untagged);
    let deleted = removed.iter().flat_map(|removed| &removed.deleted);
    let untagged: Vec<String> = untagged.map(ToString::to_string).collect();
    let deleted: Vec<String> = deleted.map(ToString::to_string).collect();
    events::emit_removal_events(service, &before, &untagged, &deleted);
    Ok(RemoveImageReply { untagged, deleted })
}

/// Removes an image that the cluster no longer has, but never one that a replica of this node may still need.
pub(in crate::grpc) async fn remove_for_cluster(
    service: &NodeService,
    request: RemoveImageRequest,
) -> Result<RemoveImageReply, ApiError> {
    let _guard = service.images.lock_for_removal().await;
    let before = service.images.with_store(Store::list).await;
    let pinned = service.images.pinned().clone();
    let removed = service.with_used_images(move |store, mut used| {
        let selector = store.find(&request.image)?;
        match &selector {
            // Removing by digest deletes the whole image, so unpin it.
            Selector::Digest(digest) => pinned.set(store, *digest, false)?,
            // Removing by reference only drops the name; pinned images stay.
            Selector::Reference(_) => used.extend(pinned.all()),
        }
        Ok(store.remove(&selector, &used)?)
    });
    let removed = removed.await?;
    service.images.refresh();
    let untagged: Vec<String> = removed.untagged.iter().map(ToString::to_string).collect();
    let deleted: Vec<String> = removed.deleted.iter().map(ToString::to_string).collect();
    events::emit_removal_events(service, &before, &untagged, &deleted);
    Ok(RemoveImageReply { untagged, deleted })
}

/// What keeps the content of an image on the node.
enum ImageUser {
    Running(String),
    Stopped(String),
    Cluster,
}

/// Checks a request that would leave an image without its `tags`.
fn check_removal(
    request: &RemoveImageRequest,
    is_by_tag: bool,
    tags: &[ImageReference],
    user: Option<&ImageUser>,
) -> Result<(), ApiError> {
    let refuse =
        |reason: String, hint: &str| Err(ApiError::conflict(format!("image {}", request.image), reason).hint(hint));
    let repositories: BTreeSet<String> = tags.iter().map(ImageReference::name).collect();
    match user {
        Some(ImageUser::Cluster) if !is_by_tag => refuse(
            "is stored on this node for the cluster".to_string(),
            "remove it from all nodes with `gantry image rm`",
        ),
        Some(ImageUser::Running(user)) if !is_by_tag || !request.force => refuse(
            format!("is used by {user}, which is running"),
            "remove the container first",
        ),
        Some(ImageUser::Stopped(user)) if !request.force || tags.is_empty() => refuse(
            format!("is used by {user}, which has stopped"),
            "remove the container first; --force removes only the image's names",
        ),
        _ if request.image.contains('@') && !tags.is_empty() && !request.force => {
            refuse("also has a tag".to_string(), "name the tag, or add --force")
        }
        _ if repositories.len() > 1 && !request.force => refuse(
            "is referenced in multiple repositories".to_string(),
            "name a tag, or add --force",
        ),
        _ => Ok(()),
    }
}

pub(super) async fn prune(service: &NodeService, request: PruneImagesRequest) -> Result<PruneImagesReply, ApiError> {
    let filters = Filters::parse(&request.filters, service.shared.clock.now())?;
    let before = service.images.with_store(Store::list).await;
    let options = PruneOptions {
        all: request.all,
        unused_for: DurationMs(request.unused_for_ms),
        dry_run: request.dry_run,
        rooted: request.dry_run && request.of_cluster,
    };
    let removed = service.with_used_images(move |store, used| {
        let wanted = |info: &ImageInfo| filters.matches(store, info);
        Ok(store.prune_images(options, &used, wanted)?)
    });
    let removed = removed.await?;
    let untagged: Vec<String> = removed.untagged.iter().map(ToString::to_string).collect();
    let deleted: Vec<String> = removed.deleted.iter().map(ToString::to_string).collect();
    if !request.dry_run {
        service.images.refresh();
        events::emit_removal_events(service, &before, &untagged, &deleted);
        service
            .engine
            .context()
            .journal
            .emit_prune(gantry_model::Subject::Image, removed.freed.0);
    }
    Ok(PruneImagesReply {
        untagged,
        deleted,
        freed_bytes: removed.freed.0,
    })
}

/// The filters of `docker image prune --filter`.
#[derive(Default)]
struct Filters {
    /// Each `KEY[=VALUE]`, and whether it must match (`label=`) or must not (`label!=`).
    labels: Vec<(String, bool)>,
    /// The image must have been created before all of these times.
    until: Vec<Timestamp>,
}

impl Filters {
    fn parse(texts: &[String], now: Timestamp) -> Result<Self, ApiError> {
        let mut filters = Self::default();
        for text in texts {
            let invalid = |reason: &str| {
                let hint = "use label=KEY[=VALUE], label!=KEY[=VALUE], until=24h or dangling=true";
                ApiError::invalid(format!("filter '{text}'"), reason).hint(hint)
            };
            match text.split_once('=') {
                Some(("label", label)) => filters.labels.push((label.to_string(), true)),
                Some(("label!", label)) => filters.labels.push((label.to_string(), false)),
                Some(("until", time)) => {
                    let time = filter::timestamp(time, now).ok_or_else(|| invalid("invalid time"))?;
                    filters.until.push(time);
                }
                Some(("dangling", "true" | "1")) => {}
                Some(("dangling", "false" | "0")) => {
                    return Err(invalid("would also select tagged images").hint("use --all instead"));
                }
                _ => return Err(invalid("unknown filter")),
            }
        }
        Ok(filters)
    }

    fn matches(&self, store: &Store, info: &ImageInfo) -> bool {
        let created_at = info.created_at.unwrap_or_default();
        if !self.until.iter().all(|until| created_at < *until) {
            return false;
        }
        if self.labels.is_empty() {
            return true;
        }
        let Ok(config) = store.config(info.digest) else {
            return false;
        };
        self.labels
            .iter()
            .all(|(label, wanted)| filter::has_label(&config.labels, label) == *wanted)
    }
}

pub(super) async fn disk_usage(service: &NodeService) -> Result<api::DiskUsageReply, ApiError> {
    let usage = service
        .with_used_images(move |store, used| Ok(store.usage(&used)?))
        .await?;
    let written = super::files::written_bytes(service).await;
    let replicas = super::files::replica_bytes(service).await?;
    let replicas_size: u64 = replicas.iter().copied().fold(0, u64::saturating_add);
    let containers = service.engine.records();
    let size = |only_stopped: bool| -> u64 {
        let counted = containers
            .iter()
            .filter(|record| !only_stopped || record.lifecycle.is_stopped());
        counted
            .filter_map(|record| written.get(&record.id))
            .copied()
            .fold(0, u64::saturating_add)
    };
    let volumes = super::volumes::all(service, true).await?;
    let volumes_size = |unused: bool| -> u64 {
        let counted = volumes.iter().filter(|volume| !unused || volume.users.is_empty());
        counted
            .filter_map(|volume| volume.size)
            .map(|size| size.0)
            .fold(0, u64::saturating_add)
    };
    let images = usage.images.iter().map(|image| api::ImageUsage {
        digest: image.digest.to_string(),
        references: image.references.to_proto(),
        size_bytes: image.size.0,
        shared_bytes: image.shared.0,
        unique_bytes: image.unique.0,
        in_use: image.in_use,
        last_used_ms: image.last_used.0,
    });
    let mut others_bytes: BTreeMap<String, u64> = usage.others.to_proto();
    let history = service.shared.on_disk(|disk| disk.history.size()).await;
    others_bytes.insert("history".to_string(), history.0);
    Ok(api::DiskUsageReply {
        images: images.collect(),
        images_bytes: usage.images_size.0,
        images_reclaimable_bytes: usage.images_reclaimable.0,
        layers: usage.layers,
        layers_bytes: usage.layers_size.0,
        others_bytes,
        garbage_bytes: usage.garbage.0,
        containers: (containers.len() + replicas.len()) as u64,
        containers_bytes: size(false).saturating_add(replicas_size),
        replicas_bytes: replicas_size,
        containers_reclaimable_bytes: size(true),
        volumes: volumes.len() as u64,
        volumes_bytes: volumes_size(false),
        volumes_reclaimable_bytes: volumes_size(true),
    })
}

pub(super) async fn verify(service: &NodeService, repair: bool) -> Result<api::VerifyImagesReply, ApiError> {
    let mut findings = service
        .with_used_images(move |store, used| Ok(store.verify(&used, repair)?))
        .await?;
    let completed = fetch_missing_blobs(service, &findings).await;
    if !completed.is_empty() {
        findings.retain(|finding| finding.layer().is_none_or(|chain| !completed.contains(&chain)));
        let again = service.with_used_images(move |store, used| Ok(store.verify_layers(completed, &used, repair)?));
        findings.extend(again.await?);
    }
    if repair {
        service.images.refresh();
        remove_retired_layers(service).await?;
    }
    Ok(api::VerifyImagesReply {
        items: findings
            .iter()
            .map(|finding| encode_finding(service.images.store(), finding))
            .collect(),
    })
}

/// Fetches the blobs of the layers in `findings` that came from deltas, without which they can be neither judged nor repaired. Returns the
/// layers that are worth another check.
async fn fetch_missing_blobs(service: &NodeService, findings: &[Finding]) -> Vec<Digest> {
    let store = service.images.store();
    let mut completed = BTreeSet::new();
    for image in store.list() {
        let mut layers = store.chain_of(image.digest);
        layers
            .retain(|chain| store.has_chain(*chain) && findings.iter().any(|finding| finding.layer() == Some(*chain)));
        if layers.is_empty() || !store.lacks_blobs(image.digest) {
            continue;
        }
        match service.images.complete(image.digest).await {
            Ok(()) => completed.extend(layers),
            Err(error) => {
                tracing::warn!(%error, image = %image.digest, "failed to fetch the blobs of an image to verify its layers")
            }
        }
    }
    completed.into_iter().collect()
}

/// Deletes the former directories of layers. It lists the images in use again, because a container may have started on one meanwhile.
pub(crate) async fn remove_retired_layers(service: &NodeService) -> Result<(), ApiError> {
    service
        .with_used_images(|store, used| Ok(store.remove_retired_layers(&used)?))
        .await
}

/// Describes a finding. That of a layer names the images that have it, since no other command shows chain IDs.
fn describe_finding(store: &Store, finding: &Finding) -> String {
    let Some(chain) = finding.layer() else {
        return finding.to_string();
    };
    let mut images = store.list();
    images.retain(|image| store.chain_of(image.digest).contains(&chain));
    let mut names = Vec::new();
    for image in images {
        let tag = image.references.first().map(ImageReference::familiar);
        names.push(tag.unwrap_or_else(|| image.digest.to_string()));
    }
    match names.is_empty() {
        true => finding.to_string(),
        false => format!("{finding}; it is part of {}", names.join(", ")),
    }
}

fn encode_finding(store: &Store, finding: &Finding) -> api::ImageFinding {
    use api::image_finding::Problem;
    let (kind, object) = match finding {
        Finding::DamagedBlob { digest, .. } => (Problem::DamagedBlob, digest.to_string()),
        Finding::IncompleteImage { digest, .. } => (Problem::IncompleteImage, digest.to_string()),
        Finding::InconsistentImage { digest, .. } => (Problem::InconsistentImage, digest.to_string()),
        Finding::DamagedLayer { chain, .. }
        | Finding::UnverifiedLayer { chain, .. }
        | Finding::DamagedMount { chain } => (Problem::DamagedLayer, chain.to_string()),
        Finding::DanglingName { reference } => (Problem::DanglingName, reference.to_string()),
    };
    api::ImageFinding {
        problem: kind.into(),
        object,
        message: describe_finding(store, finding),
        hint: finding.hint().into(),
    }
}

/// Garbage collects unreferenced content. Above the high watermark, also removes build cache (least recently used
/// first) and untagged images.
pub(crate) async fn collect(service: &NodeService) -> Result<(), ApiError> {
    let mut policy = GcPolicy::default();
    policy.min_age = service.shared.clock.stretch(policy.min_age);
    shrink_build_cache(service, policy).await?;
    let uploaded = service.images.uploads().protected(service.shared.clock.now());
    let removed = service.with_used_images(move |store, mut used| {
        used.extend(uploaded);
        let removed = store.collect(&policy, store.disk_usage()?, &used)?;
        Ok((removed, store.disk_usage()?))
    });
    let (removed, disk) = removed.await?;
    if !removed.deleted.is_empty() || removed.freed.0 > 0 {
        let images: Vec<String> = removed.deleted.iter().map(ToString::to_string).collect();
        tracing::info!(?images, freed = %removed.freed, "garbage collected unused image content");
        service.images.refresh();
    }
    if disk.is_over(policy.high_percent) {
        let percent = policy.high_percent;
        tracing::warn!(
            used = %disk.used, total = %disk.total,
            "the disk is still more than {percent} % full: all remaining images are tagged or in use; remove unused \
             ones with `gantry image prune --all`"
        );
    }
    Ok(())
}

/// Ages of build cache to prune, in order, until enough space is free: two days (the default), half a day, then an
/// hour. Cache used by the most recent builds is kept.
const CACHE_AGES: [DurationMs; 3] = [
    DurationMs::secs(48 * 3600),
    DurationMs::secs(12 * 3600),
    DurationMs::secs(3600),
];

async fn shrink_build_cache(service: &NodeService, policy: GcPolicy) -> Result<(), ApiError> {
    let builder = Arc::clone(&service.builder);
    with_store(service, move |store| {
        let cache = |error: gantry_build::BuildError| error.into_api_error("build cache");
        let mut freed = builder.enforce_size_limit().map_err(cache)?;
        let mut steps = 0;
        if store.disk_usage()?.is_over(policy.high_percent) {
            for age in CACHE_AGES {
                if !store.disk_usage()?.is_over(policy.low_percent) {
                    break;
                }
                let pruned = builder.prune(age, false).map_err(cache)?;
                steps += pruned.removed.len();
                freed = freed.saturating_add(pruned.freed);
                // The pruned records' layers are now unreferenced.
                store.prune_layers()?;
            }
        }
        if freed > 0 {
            let freed = ByteSize(freed);
            tracing::info!(steps, %freed, "removed build cache to free disk space");
        }
        Ok(())
    })
    .await
}
