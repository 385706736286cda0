//! The middlewares that replace the body of a response: `compress` and `errors`.

use std::collections::{BTreeMap, BTreeSet};

use gantry_model::ByteSize;
use gantry_model::spec::{Compression, ContentEncoding, ErrorPage};

use crate::error::ConfigError;
use crate::options::Options;
use crate::provider::Provider;

/// Maximum size of the copies of `query` in the pages of one middleware, in bytes: four URLs of the longest valid length.
const QUERIES_BYTES_MAX: usize = 16 << 10;

pub(crate) fn compression(options: &mut Options) -> Result<Compression, ConfigError> {
    let mut compression = Compression {
        default_encoding: options.text("defaultencoding").as_deref().map(encoding).transpose()?,
        types: media_types(options, "includedcontenttypes"),
        excluded_types: media_types(options, "excludedcontenttypes"),
        ..Compression::default()
    };
    // Traefik compresses every type, even images.
    if compression.types.is_empty() {
        compression.types.push("*".to_string());
    }
    let names = options.list("encodings");
    if !names.is_empty() {
        compression.encodings = names
            .iter()
            .map(String::as_str)
            .map(encoding)
            .collect::<Result<_, _>>()?;
    }
    if let Some(bytes) = options
        .parsed::<u64>("minresponsebodybytes")?
        .filter(|bytes| *bytes > 0)
    {
        compression.size_min = ByteSize(bytes);
    }
    Ok(compression)
}

fn encoding(name: &str) -> Result<ContentEncoding, ConfigError> {
    name.parse()
        .map_err(|_| ConfigError::Invalid("an encoding", "zstd, br or gzip"))
}

/// Reads a list of media types, and drops their parameters.
fn media_types(options: &mut Options, name: &str) -> Vec<String> {
    let written = options.list(name).into_iter();
    written
        .map(|text| text.split(';').next().unwrap_or_default().trim().to_string())
        .collect()
}

/// Returns one page for each target of `statusRewrites`, and one for the statuses that are kept.
pub(crate) fn error_pages(options: &mut Options, provider: &dyn Provider) -> Result<Vec<ErrorPage>, ConfigError> {
    let mut rewrites = BTreeMap::new();
    for (range, target) in options.map("statusrewrites") {
        let target = target
            .parse::<u16>()
            .map_err(|_| ConfigError::Invalid("each of statusrewrites", "a status"))?;
        rewrites.extend(statuses(&range)?.into_iter().map(|status| (status, target)));
    }
    let mut by_target = BTreeMap::<Option<u16>, BTreeSet<u16>>::new();
    for range in options.required_list("status")? {
        for status in statuses(&range)? {
            by_target
                .entry(rewrites.get(&status).copied())
                .or_default()
                .insert(status);
        }
    }
    let query = options.text("query").unwrap_or_default();
    if query.len() * by_target.len() > QUERIES_BYTES_MAX {
        return Err(ConfigError::TooLarge(QUERIES_BYTES_MAX));
    }
    let backend = provider.page_service(options)?;
    let pages = by_target.into_iter().map(|(status, replaced)| ErrorPage {
        statuses: replaced.into_iter().collect(),
        backend: Some(backend.clone()),
        path: Some(format!("/{}", query.trim_start_matches('/'))),
        status,
        ..ErrorPage::default()
    });
    Ok(pages.collect())
}

fn statuses(range: &str) -> Result<Vec<u16>, ConfigError> {
    ErrorPage::parse_statuses(range).ok_or(ConfigError::Invalid(
        "status",
        "from 400 to 599, such as 404 or 500-599",
    ))
}
