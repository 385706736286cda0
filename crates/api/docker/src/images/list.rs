//! Lists and filters images.

use std::collections::BTreeMap;

use axum::response::Response;
use gantry_env::{Env, System};
use gantry_proto::api::{Empty, ImageUsage, LocalImage};
use regex_lite::Regex;
use serde_json::{Value, json};

use super::names::{all, details, familiar};
use crate::error::{Error, Result};
use crate::request::Request;
use crate::{response, time};

/// Returns the images with familiar names, newest first. Those with the same ID, whose layers differ only in compression, become one.
pub(super) async fn merged(request: &Request) -> Result<Vec<LocalImage>> {
    let mut by_id: BTreeMap<String, LocalImage> = BTreeMap::new();
    for mut image in all(request).await? {
        image.references = image.references.iter().map(|name| familiar(name)).collect();
        if let Some(other) = by_id.remove(&image.config_digest) {
            image.references.extend(other.references);
            image.repo_digests.extend(other.repo_digests);
            image.users += other.users;
            image.is_pinned |= other.is_pinned;
        }
        by_id.insert(image.config_digest.clone(), image);
    }
    let mut images: Vec<LocalImage> = by_id.into_values().collect();
    images.sort_by_key(|image| std::cmp::Reverse(image.created_at_ms));
    Ok(images)
}

/// Returns an item of the list. With `usage`, its sizes include the unpacked layers.
pub(super) fn summary(image: &LocalImage, usage: &[ImageUsage]) -> Value {
    let usage = usage.iter().find(|usage| usage.digest == image.digest);
    json!({
        "Id": image.config_digest,
        "ParentId": image.parent,
        "RepoTags": image.references,
        "RepoDigests": image.repo_digests,
        "Created": image.created_at_ms.unwrap_or(0) / 1000,
        "Size": usage.map_or(image.size_bytes, |usage| usage.size_bytes),
        "SharedSize": usage.map_or(-1, |usage| usage.shared_bytes.cast_signed()),
        "Labels": image.labels,
        "Containers": image.users,
    })
}

/// Converts a pattern of Go's `path.Match`, which must match a repository or a whole reference.
fn reference_pattern(glob: &str) -> Result<Regex> {
    let pattern = regex_lite::escape(glob)
        .replace(r"\*", "[^/]*")
        .replace(r"\?", "[^/]")
        .replace(r"\[\^", "[^")
        .replace(r"\[", "[")
        .replace(r"\]", "]")
        .replace(r"\-", "-");
    Regex::new(&format!("^{pattern}(:[^/:]+|@.+)?$"))
        .map_err(|_| Error::invalid(format!("invalid filter 'reference={glob}'")))
}

/// Returns the creation times of the images that a filter names.
async fn creation_times(request: &Request, images: &[LocalImage], names: &[String]) -> Result<Vec<Option<u64>>> {
    let mut times = Vec::new();
    for name in names {
        let named = details(&request.backend, name).await?;
        let image = images.iter().find(|image| named["Id"] == image.config_digest);
        times.extend(image.map(|image| image.created_at_ms));
    }
    Ok(times)
}

pub(super) async fn list(request: Request) -> Result<Response> {
    let filters = request
        .query
        .filters(&["before", "dangling", "label", "reference", "since", "until"])?;
    let dangling = filters.flag("dangling")?;
    let until = time::earliest(filters.get("until"), System.now())?;
    let globs = filters
        .get("reference")
        .iter()
        .map(String::as_str)
        .chain(request.query.get("filter"));
    let patterns: Vec<Regex> = globs.map(reference_pattern).collect::<Result<_>>()?;
    let mut images = merged(&request).await?;
    let before = creation_times(&request, &images, filters.get("before")).await?;
    let since = creation_times(&request, &images, filters.get("since")).await?;
    images.retain_mut(|image| {
        let is_untagged = image.references.is_empty();
        let is_match = |name: &String| patterns.is_empty() || patterns.iter().any(|pattern| pattern.is_match(name));
        image.references.retain(is_match);
        image.repo_digests.retain(is_match);
        // The node's copies of the cluster's images have no names here, but are not dangling.
        let is_hidden = is_untagged && image.is_pinned && (dangling.is_some() || !request.query.flag("all"));
        !is_hidden
            && (patterns.is_empty() || !image.references.is_empty() || !image.repo_digests.is_empty())
            && dangling.is_none_or(|dangling| dangling == is_untagged)
            && filters.allows_labels(&image.labels)
            && image.created_at_ms.unwrap_or(0) < until.0
            && before.iter().all(|before| image.created_at_ms < *before)
            && since.iter().all(|since| image.created_at_ms > *since)
    });
    let usage = match request.query.flag("shared-size") {
        true => request.engine().disk_usage(Empty {}).await?.into_inner().images,
        false => Vec::new(),
    };
    Ok(response::json(
        &images.iter().map(|image| summary(image, &usage)).collect::<Value>(),
    ))
}
