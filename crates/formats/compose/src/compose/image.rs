//! The source of a service's image: its name, its build and its pull policy.
//!
//! **Invariant:** the build is not part of the service spec. The client runs it, and derives the spec's pull options from
//! the policy and its own flags.

use gantry_model::container::PullPolicy;
use gantry_model::spec::BuildSpec;
use gantry_model::{DurationMs, Name};

use super::scalar::{boolean, non_empty_text, parse_duration};
use super::{Context, build, deploy, develop};
use crate::yaml::cursor::Cursor;

/// The source of a service's image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageSource {
    /// The build that produces the image.
    pub build: Option<BuildSpec>,
    /// The files of the project's secrets, which the build should not copy. Empty without a build.
    pub secret_files: Vec<String>,
    /// When to pull the image.
    pub policy: PullPolicy,
    /// The image platform. Defaults to the node's.
    pub platform: Option<String>,
    /// When to rebuild the image or copy files over it during development.
    pub watch: Vec<develop::WatchRule>,
    /// Whether `up` leaves out the service's logs (`attach: false`).
    pub is_detached: bool,
}

/// Returns the image name. As in Compose, a built image defaults to `PROJECT-SERVICE`.
pub(crate) fn name(service: &Cursor<'_>, service_name: &Name, context: &Context<'_>) -> String {
    let Some(at) = service.get("image") else {
        if service.get("build").is_some() {
            return default_name(&context.namespace, service_name);
        }
        service.error_key("'image' is missing", None);
        return String::new();
    };
    let at = at.deferring();
    let image = non_empty_text(&at).unwrap_or_default();
    if image.contains(char::is_whitespace) || image.contains(['\'', '"', '\\']) {
        at.error(format!("invalid image reference '{image}'"));
    }
    image
}

/// Makes an image mount whose source is the name of a built service use that service's image, if it has the default name.
pub(crate) fn resolve_mounted_services(services: &mut [super::ParsedService], namespace: &Name) {
    let built = services.iter().filter_map(|service| {
        let image = &service.spec.template.first().spec.image;
        (*image == default_name(namespace, &service.name)).then(|| (service.name.to_string(), image.clone()))
    });
    let built: std::collections::BTreeMap<String, String> = built.collect();
    for container in services.iter_mut().flat_map(|service| service.spec.containers_mut()) {
        // The first is the container's own image.
        for (image, _) in container.images_mut().skip(1) {
            if let Some(own) = built.get(image.as_str()) {
                image.clone_from(own);
            }
        }
    }
}

fn default_name(namespace: &Name, service: &Name) -> String {
    format!("{namespace}-{service}").to_lowercase()
}

/// `build`, `pull_policy` and `platform`.
pub(crate) fn source(service: &Cursor<'_>, context: &Context<'_>) -> ImageSource {
    let platform = service.read("platform", deploy::platform);
    let mut build = service.read("build", |at| build::build(at, context));
    if let (Some(build), Some(platform)) = (&mut build, &platform)
        && build.platforms.is_empty()
    {
        build.platforms = vec![platform.clone()];
    }
    let policy = service.read("pull_policy", |at| pull_policy(at, build.is_some()));
    let policy = service
        .read("pull_refresh_after", |at| refresh_after(at, service))
        .or(policy);
    let secrets = context.secret_sources.values().filter(|_| build.is_some());
    let secret_files = secrets.filter_map(|(file, _)| file.clone()).collect();
    ImageSource {
        build,
        secret_files,
        policy: policy.unwrap_or_default(),
        platform,
        watch: develop::rules(service, context),
        is_detached: service.read("attach", boolean) == Some(false),
    }
}

fn pull_policy(at: &Cursor<'_>, is_built: bool) -> Option<PullPolicy> {
    let word = non_empty_text(at)?;
    match word.as_str() {
        "missing" | "if_not_present" => Some(PullPolicy::Missing),
        "always" | "refresh" => Some(PullPolicy::Always),
        "never" => Some(PullPolicy::Never),
        "build" if is_built => Some(PullPolicy::Build),
        "build" => {
            at.warn_ignored("the service has no 'build' section");
            None
        }
        "daily" => Some(PullPolicy::Every(DAY)),
        "weekly" => Some(PullPolicy::Every(WEEK)),
        _ => {
            let period = word.strip_prefix("every_").and_then(period);
            if period.is_none() {
                at.error_with(
                    format!("invalid pull policy '{word}'"),
                    "use missing, always, never, build, daily, weekly or every_DURATION, such as every_12h",
                );
            }
            period.map(PullPolicy::Every)
        }
    }
}

/// `pull_refresh_after`, the period of `pull_policy: refresh`.
fn refresh_after(at: &Cursor<'_>, service: &Cursor<'_>) -> Option<PullPolicy> {
    if service.read("pull_policy", non_empty_text).as_deref() != Some("refresh") {
        at.warn_with("'pull_refresh_after' has no effect", "set pull_policy: refresh");
        return None;
    }
    let text = non_empty_text(at)?;
    let period = period(&text);
    if period.is_none() {
        at.error_with(
            format!("invalid period '{text}'"),
            "use a duration such as 12h, 1d or 2w",
        );
    }
    period.map(PullPolicy::Every)
}

const DAY: DurationMs = DurationMs::secs(24 * 3600);
const WEEK: DurationMs = DurationMs::secs(7 * 24 * 3600);

/// Parses a duration that may start with weeks and days, such as `1w2d` or `1d12h`.
fn period(text: &str) -> Option<DurationMs> {
    parse_duration(text).filter(|period| *period > DurationMs::ZERO)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_may_have_days_and_weeks() {
        let hours = |count: u64| Some(DurationMs::secs(count * 3600));
        for (text, expected) in [
            ("12h", hours(12)),
            ("1d12h", hours(36)),
            ("2w1d", hours(15 * 24)),
            ("90m", Some(DurationMs::secs(5400))),
            ("", None),
            ("0s", None),
            ("d", None),
            ("1x", None),
        ] {
            assert_eq!(period(text), expected, "{text}");
        }
    }
}
