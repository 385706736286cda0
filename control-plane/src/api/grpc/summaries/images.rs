//! The images of the cluster, with their tags.

use std::collections::BTreeMap;

use gantry_auth::Scope;
use gantry_auth::resource::IMAGES;
use gantry_auth::verb::LIST;
use gantry_leader::catalog;
use gantry_model::resource::image_namespace;
use gantry_model::{ApiError, Timestamp};
use gantry_proto::api::{ImageSummaries, ImageSummary, ImagesRequest, SummaryCondition};

use super::reader::Reader;
use super::window::{Window, count};

pub fn list(reader: &Reader<'_>, request: &ImagesRequest) -> Result<ImageSummaries, ApiError> {
    let state = reader.state;
    let window = Window::new(request.window.as_ref())?;
    let mut tags: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let may_list = |namespace: &str| reader.may(LIST, IMAGES, Scope::of(namespace));
    for tag in state
        .tags()
        .filter(|tag| image_namespace(&tag.reference).is_none_or(may_list))
    {
        tags.entry(tag.digest.as_str())
            .or_default()
            .push(tag.reference.as_str());
    }
    // Any other image may be private to another namespace.
    let may_see_untagged = reader.may(LIST, IMAGES, Scope::Cluster);
    let mut rows = Vec::new();
    for image in state.images().filter(|image| catalog::is_listed(state, image)) {
        let own = tags.remove(image.digest.as_str()).unwrap_or_default();
        if image.is_attachment(own.iter().copied()) {
            continue;
        }
        let searched = || format!("{} {}", image.digest, own.join(" "));
        if (may_see_untagged || !own.is_empty()) && window.admits(SummaryCondition::Healthy, searched) {
            rows.push((image, own));
        }
    }
    rows.sort_by_key(|(_, tags)| (tags.is_empty(), tags.first().copied()));
    let (images, total) = window.page(rows, |(image, tags)| ImageSummary {
        digest: image.digest.clone(),
        tags: tags.into_iter().map(str::to_string).collect(),
        size_bytes: image.size.0,
        platform: image.platform.clone(),
        created_at_ms: image.created_at.map(Timestamp::millis),
        nodes: count(image.nodes.len()),
    });
    Ok(ImageSummaries {
        freshness: None,
        images,
        total,
    })
}
