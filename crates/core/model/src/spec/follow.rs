//! The settings with which a service follows the tag of its image, or a range of versions. See `docs/reference/follow.md`.

use semver::{Version, VersionReq};
use serde::{Deserialize, Serialize};

use super::CronSchedule;
use crate::{DurationMs, ImageReference};

/// Default time between two checks of a registry.
pub const FOLLOW_INTERVAL: DurationMs = DurationMs::secs(300);

/// How the image of a service's first container is updated.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FollowSpec {
    /// A range in Cargo's syntax, such as `~1.4`. Without one, the tag stays and only its digest changes.
    pub versions: Option<String>,
    /// Time between two checks; [`FOLLOW_INTERVAL`] if absent.
    pub interval: Option<DurationMs>,
    /// The minutes in which an update may start; all if absent.
    pub window: Option<CronSchedule>,
    /// The time zone of the window; UTC if absent.
    pub time_zone: Option<String>,
    /// Whether a failed update is left in place, because the program migrates its data when it starts.
    pub keeps_failed: bool,
    /// Whether the service is updated although it has access to its nodes. Only a caller with host access can set it.
    pub host_access: bool,
    /// The image in the manifest, while the service runs another version. Set by the control plane.
    pub applied_image: Option<String>,
}

impl FollowSpec {
    /// Returns what a user has set.
    #[must_use]
    pub fn settings(&self) -> Self {
        Self {
            applied_image: None,
            ..self.clone()
        }
    }

    /// Returns whether the tag of `image` is a version in the range.
    #[must_use]
    pub fn includes(&self, image: &str) -> bool {
        let reference = image.parse::<ImageReference>().ok();
        let tag = reference.as_ref().and_then(ImageReference::tag);
        tag.is_some_and(|tag| self.newest(tag, [tag]).is_some())
    }

    /// Returns the highest of `tags` that is in the range and has the form of `current`.
    ///
    /// ```
    /// use gantry_model::spec::FollowSpec;
    ///
    /// let follow = FollowSpec { versions: Some("1.x".into()), ..FollowSpec::default() };
    /// let tags = ["1.9-alpine", "1.10-alpine", "1.11", "1.11.0-alpine", "1.12-rc1-alpine", "2.0-alpine", "latest"];
    /// assert_eq!(follow.newest("1.2-alpine", tags), Some("1.10-alpine"));
    /// ```
    pub fn newest<'a>(&self, current: &str, tags: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
        let range = VersionReq::parse(self.versions.as_deref()?).ok()?;
        let (_, form) = parse_tag(current)?;
        let matching = tags.into_iter().filter_map(|tag| {
            let (version, other_form) = parse_tag(tag)?;
            (other_form == form && range.matches(&version)).then_some((version, tag))
        });
        matching.max().map(|(_, tag)| tag)
    }
}

/// What the tags of one series share. A suffix names a variant such as `-alpine`, which must not change.
#[derive(PartialEq, Eq)]
struct TagForm<'a> {
    has_prefix: bool,
    numbers: usize,
    suffix: Option<&'a str>,
}

/// Parses `[v]MAJOR[.MINOR[.PATCH]][-SUFFIX]`.
fn parse_tag(tag: &str) -> Option<(Version, TagForm<'_>)> {
    let mut parts = tag.strip_prefix('v').unwrap_or(tag).splitn(2, '-');
    let numbers = parts.next()?.split('.').map(|number| number.parse::<u64>().ok());
    let numbers = numbers.collect::<Option<Vec<u64>>>()?;
    let version = match numbers[..] {
        [major] => Version::new(major, 0, 0),
        [major, minor] => Version::new(major, minor, 0),
        [major, minor, patch] => Version::new(major, minor, patch),
        _ => return None,
    };
    let form = TagForm {
        has_prefix: tag.starts_with('v'),
        numbers: numbers.len(),
        suffix: parts.next(),
    };
    Some((version, form))
}
