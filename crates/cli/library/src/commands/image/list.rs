//! `gantry image ls`: lists the cluster's images.

use std::collections::BTreeMap;

use clap::Args;
use clap_complete::engine::ArgValueCompleter;
use gantry_client::Client;
use gantry_env::{Env, System};
use gantry_model::object::{ImageRecord, TagRecord};
use gantry_model::{ApiError, ImageReference, NodeId, Timestamp};
use serde_json::json;

use crate::args::Global;
use crate::complete;
use crate::failure::Outcome;
use crate::output::{self, Table, age};
use crate::value_error::ValueError;
use crate::workflows::images::{familiar, short_digest};

// Arguments of `gantry image ls`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Only show images of this repository, optionally with a tag
    #[arg(value_parser = Pattern::parse, add = ArgValueCompleter::new(complete::images))]
    name: Option<Pattern>,
    /// Only show image IDs (config digests, as in Docker)
    #[arg(short, long)]
    quiet: bool,
    /// Only show untagged images
    #[arg(long, conflicts_with = "name")]
    dangling: bool,
    /// Filter output: reference=PATTERN, dangling=true|false, before=IMAGE, since=IMAGE
    #[arg(short, long, value_name = "FILTER", value_parser = Filter::parse)]
    filter: Vec<Filter>,
    /// Also show signatures and attestations
    #[arg(short, long)]
    all: bool,
    /// Ignored; digests are always shown
    #[arg(long, hide = true)]
    digests: bool,
    /// Don't truncate digests
    #[arg(long)]
    no_trunc: bool,
}

/// A repository name with an optional tag.
#[derive(Debug, Clone)]
struct Pattern {
    reference: ImageReference,
    any_tag: bool,
}

impl Pattern {
    fn parse(text: &str) -> Result<Self, gantry_model::ImageRefError> {
        let last = text.rsplit('/').next().unwrap_or(text);
        Ok(Self {
            reference: text.parse()?,
            any_tag: !last.contains(':'),
        })
    }

    fn fits(&self, name: &ImageReference) -> bool {
        let requested = &self.reference;
        let is_same = requested.registry() == name.registry() && requested.repository() == name.repository();
        is_same && (self.any_tag || requested.tag() == name.tag())
    }
}

/// A `docker images --filter` value.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Filter {
    /// A pattern for the displayed name, with or without its tag. `*` matches any characters except a slash, and `?`
    /// matches one.
    Reference(String),
    Dangling(bool),
    /// Images created before the given image.
    Before(String),
    Since(String),
}

impl Filter {
    fn parse(text: &str) -> Result<Self, ValueError> {
        match text.split_once('=') {
            Some(("reference", pattern)) => Ok(Self::Reference(pattern.to_string())),
            Some(("dangling", "true" | "1")) => Ok(Self::Dangling(true)),
            Some(("dangling", "false" | "0")) => Ok(Self::Dangling(false)),
            Some(("before", image)) => Ok(Self::Before(image.to_string())),
            Some(("since", image)) => Ok(Self::Since(image.to_string())),
            _ => Err(ValueError::ImageFilter { text: text.to_string() }),
        }
    }
}

/// Selects images according to the arguments.
struct Selector<'a> {
    args: &'a ListArgs,
    /// Images must be created before each of these times.
    before: Vec<Timestamp>,
    since: Vec<Timestamp>,
}

impl<'a> Selector<'a> {
    fn new(args: &'a ListArgs, images: &[ImageRecord], tags: &[TagRecord]) -> Result<Self, ApiError> {
        let mut requested = Self {
            args,
            before: Vec::new(),
            since: Vec::new(),
        };
        for filter in &args.filter {
            match filter {
                Filter::Before(image) => requested.before.push(creation_time(image, images, tags)?),
                Filter::Since(image) => requested.since.push(creation_time(image, images, tags)?),
                Filter::Reference(_) | Filter::Dangling(_) => {}
            }
        }
        Ok(requested)
    }

    /// Returns whether the image is selected under this name, or as untagged if there is none.
    fn selects(&self, image: &ImageRecord, name: Option<&str>) -> bool {
        let created_at = image.created_at.unwrap_or_default();
        let is_named = match (&self.args.name, name) {
            (None, Some(_)) => !self.args.dangling,
            (None, None) => true,
            (Some(_), None) => false,
            (Some(requested), Some(name)) => name.parse().is_ok_and(|name| requested.fits(&name)),
        };
        let passes = self.args.filter.iter().all(|filter| match filter {
            Filter::Reference(pattern) => name.is_some_and(|name| matches_reference(&familiar(name), pattern)),
            Filter::Dangling(dangling) => name.is_none() == *dangling,
            Filter::Before(_) | Filter::Since(_) => true,
        });
        let is_in_time =
            self.before.iter().all(|other| created_at < *other) && self.since.iter().all(|other| created_at > *other);
        is_named && passes && is_in_time
    }
}

/// Returns the creation time of the image with this name or digest.
fn creation_time(named: &str, images: &[ImageRecord], tags: &[TagRecord]) -> Result<Timestamp, ApiError> {
    let reference = named
        .parse::<ImageReference>()
        .ok()
        .map(|reference| reference.to_string());
    let tagged = tags.iter().find(|tag| Some(&tag.reference) == reference.as_ref());
    let is_match = |image: &ImageRecord| {
        let digests = [&image.digest, &image.config_digest];
        let by_digest = |digest: &String| {
            digest.strip_prefix("sha256:").is_some_and(|hex| hex.starts_with(named)) || digest == named
        };
        tagged.is_some_and(|tag| tag.digest == image.digest) || digests.into_iter().any(by_digest)
    };
    let found = images.iter().find(|image| is_match(image));
    let found = found.ok_or_else(|| ApiError::not_found(format!("image {named}"), "not found in the cluster"))?;
    Ok(found.created_at.unwrap_or_default())
}

/// Returns whether a name, with or without its tag, matches a pattern in the syntax of Go's `path.Match`.
fn matches_reference(name: &str, pattern: &str) -> bool {
    let repository = name.rsplit_once(':').map_or(name, |(repository, _)| repository);
    [name, repository]
        .into_iter()
        .any(|text| matches(text.as_bytes(), pattern.as_bytes()))
}

fn matches(text: &[u8], pattern: &[u8]) -> bool {
    match (pattern.split_first(), text.split_first()) {
        (None, None) => true,
        (Some((b'*', rest)), _) => {
            matches(text, rest)
                || text
                    .split_first()
                    .is_some_and(|(first, after)| *first != b'/' && matches(after, pattern))
        }
        (Some((b'?', rest)), Some((first, after))) => *first != b'/' && matches(after, rest),
        (Some((requested, rest)), Some((first, after))) => requested == first && matches(after, rest),
        (None, Some(_)) | (Some(_), None) => false,
    }
}

/// Lists images.
pub async fn run(global: &Global, args: &ListArgs) -> Outcome {
    let _ = args.digests;
    let client = Client::open(global).await?;
    let (mut images, tags) = client.images().await?;
    images.retain(|image| {
        let own = tags.iter().filter(|tag| tag.digest == image.digest);
        args.all || !image.is_attachment(own.map(|tag| tag.reference.as_str()))
    });
    images.sort_by_key(|image| std::cmp::Reverse(image.created_at));
    let requested = Selector::new(args, &images, &tags)?;
    if args.quiet {
        let named = |image: &ImageRecord| {
            let mut names = tags.iter().filter(|tag| tag.digest == image.digest).peekable();
            match names.peek() {
                Some(_) => names.any(|tag| requested.selects(image, Some(&tag.reference))),
                None => requested.selects(image, None),
            }
        };
        let ids = images.iter().filter(|image| named(image));
        let ids = ids.map(|image| {
            if args.no_trunc {
                image.config_digest.as_str()
            } else {
                short_id(image)
            }
        });
        return Ok(output::emit(&output::lines(ids))?);
    }
    let nodes = client.node_names().await?;
    let table = table(&images, &tags, &nodes, (&requested, System.now()));
    global.print_list(
        &table,
        "no images found; add one with `gantry image load` or `gantry image import`",
    )
}

fn table(
    images: &[ImageRecord],
    tags: &[TagRecord],
    nodes: &BTreeMap<NodeId, String>,
    (requested, now): (&Selector<'_>, Timestamp),
) -> Table {
    let mut table = Table::new(&["IMAGE", "DIGEST", "SIZE", "PLATFORM", "NODES", "CREATED"]).wide(&["ID"]);
    for image in images {
        let mut json = json!(image);
        let tags: Vec<&str> = tags
            .iter()
            .filter(|tag| tag.digest == image.digest)
            .map(|tag| tag.reference.as_str())
            .collect();
        json["references"] = tags.iter().map(|tag| familiar(tag)).collect::<Vec<_>>().into();
        let shown = tags.iter().filter(|tag| requested.selects(image, Some(tag)));
        let mut names: Vec<String> = shown.map(|tag| familiar(tag)).collect();
        if tags.is_empty() && requested.selects(image, None) {
            names.push(String::new());
        }
        let holders: Vec<String> = image
            .nodes
            .iter()
            .map(|id| nodes.get(id).cloned().unwrap_or_else(|| id.to_string()))
            .collect();
        for name in names {
            let cells = [
                name.clone(),
                match requested.args.no_trunc {
                    true => image.digest.clone(),
                    false => short_digest(&image.digest).to_string(),
                },
                image.size.to_string(),
                image.platform.clone(),
                holders.join(","),
                image.created_at.map(|at| age::ago(now, at)).unwrap_or_default(),
                image.config_digest.clone(),
            ];
            let fields = docker(image, &name, now);
            let name = if name.is_empty() { image.digest.clone() } else { name };
            table.push(name, cells, json.clone());
            table.add_docker(fields);
        }
    }
    table
}

/// Returns a row with Docker's field names.
fn docker(image: &ImageRecord, name: &str, now: Timestamp) -> serde_json::Value {
    let (repository, tag) = name.rsplit_once(':').unwrap_or(("<none>", "<none>"));
    json!({
        "ID": short_id(image),
        "Repository": repository,
        "Tag": tag,
        "Digest": image.digest,
        "Size": image.size.to_string(),
        "CreatedSince": image.created_at.map_or_else(|| "N/A".to_string(), |at| format!("{} ago", age::docker(now.since(at)))),
        "CreatedAt": image.created_at.map(age::precise).unwrap_or_default(),
    })
}

/// Truncates an image id as Docker does.
fn short_id(image: &ImageRecord) -> &str {
    let id = image.config_digest.trim_start_matches("sha256:");
    id.get(..12).unwrap_or(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_patterns_match_as_in_docker() {
        for (pattern, expected) in [
            ("busybox", true),
            ("busy*", true),
            ("busybox:*", true),
            ("busybo?:lat*", true),
            ("busybox:1", false),
            ("*/busybox", false),
            ("busy", false),
        ] {
            assert_eq!(matches_reference("busybox:latest", pattern), expected, "{pattern}");
        }
        assert!(matches_reference("shop/web:v1", "*/web") && !matches_reference("shop/web:v1", "*web"));
        assert!(Filter::parse("label=a").is_err_and(|error| error.to_string().contains("'label=a'")));
    }
}
