//! Rules for a service that follows its image.

use super::field::Field;
use crate::limits::{DURATION_MAX, IDENTIFIER_BYTES_MAX};
use crate::spec::ServiceSpec;
use crate::{DurationMs, ImageReference};

/// Shortest time between two checks. All namespaces share the servers' addresses, by which registries limit requests.
const INTERVAL_MIN: DurationMs = DurationMs::secs(10);

pub(super) fn check_follow(at: Field<'_>, spec: &ServiceSpec) {
    let Some(follow) = spec.image_pull.follow.as_deref() else {
        return;
    };
    let image = spec.main_image();
    if image
        .parse::<ImageReference>()
        .is_ok_and(|image| image.digest().is_some())
    {
        at.reject_with("the image is pinned to a digest", "name it by its tag alone");
    }
    at.key("interval").within(follow.interval, INTERVAL_MIN..=DURATION_MAX);
    if let Some(range) = &follow.versions {
        let at = at.key("versions");
        at.length(range.len(), IDENTIFIER_BYTES_MAX);
        if let Err(error) = semver::VersionReq::parse(range) {
            at.reject_with(error, "use a range such as 1.x, ~1.4 or '>=1.4, <3'");
        } else if !follow.includes(image) {
            let reason = format!("the tag of image '{image}' is not a version in this range");
            at.reject_with(reason, "start from a tag such as 1.4.2, v1.4 or 1.4-alpine");
        }
    }
    if follow
        .window
        .as_ref()
        .is_some_and(|window| window.minutes().count() < 2)
    {
        let hint = "match every minute in which an update may start, as in '* 2-4 * * *'";
        at.key("window").reject_with("lasts a minute or less", hint);
    }
    if follow.window.is_none() && follow.time_zone.is_some() {
        at.key("time_zone").reject("has no effect without a window");
    }
}
