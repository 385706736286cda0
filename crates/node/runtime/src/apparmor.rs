//! Selects a container's AppArmor profile, and loads the default profile if the node has none.
//!
//! **Invariant:** on a kernel with AppArmor, a container runs unconfined only if its spec requests it or a warning is
//! logged.

use std::fs;
use std::io::{self, Write};
use std::process::{Command, Stdio};

use gantry_model::ApiError;
use gantry_model::spec::ContainerSpec;

/// Preferred where Docker has loaded it, so that a container behaves the same under both.
const DOCKER_DEFAULT: &str = "docker-default";
/// The name of [`GANTRY_PROFILE`].
const GANTRY_DEFAULT: &str = "gantry-default";
const GANTRY_PROFILE: &str = include_str!("apparmor.profile");

/// Selects the profile, and fails if it cannot be applied. A profile named in the spec also applies to privileged
/// containers; the default does not.
pub(crate) fn profile(container: &ContainerSpec) -> Result<Option<String>, ApiError> {
    let enabled = fs::read_to_string("/sys/module/apparmor/parameters/enabled");
    let is_enabled = enabled.is_ok_and(|text| text.starts_with('Y'));
    match container.apparmor_profile.as_deref() {
        Some("unconfined") => Ok(None),
        Some(name) if !is_enabled => {
            let reason =
                format!("failed to apply AppArmor profile '{name}': this node's kernel has no AppArmor support");
            Err(ApiError::invalid("", reason)
                .hint("remove `security_opt: apparmor:…`, or constrain the service to nodes that have AppArmor"))
        }
        Some(name) => Ok(Some(name.to_string())),
        None if container.privileged || !is_enabled => Ok(None),
        None => Ok(default_profile(&loaded_profiles(), load_default).map(str::to_string)),
    }
}

/// Returns the profile for an exec in a container that was started with `first`. AppArmor updates unload default
/// profiles; the container then continues unconfined, and its health checks must not fail.
pub(crate) fn profile_of_exec(first: Option<String>) -> Option<String> {
    first.filter(|name| {
        let is_usable =
            ![DOCKER_DEFAULT, GANTRY_DEFAULT].contains(&name.as_str()) || is_loaded(name, &loaded_profiles());
        if !is_usable {
            tracing::warn!(
                profile = name,
                "AppArmor profile is not loaded; exec runs unconfined until the container restarts"
            );
        }
        is_usable
    })
}

fn default_profile(loaded: &str, load: impl FnOnce() -> io::Result<()>) -> Option<&'static str> {
    // A profile in complain mode only logs; loading ours again puts it back into enforce mode.
    let is_enforced = |name: &&str| {
        loaded
            .lines()
            .any(|line| line.strip_prefix(*name) == Some(" (enforce)"))
    };
    let present = [DOCKER_DEFAULT, GANTRY_DEFAULT].into_iter().find(is_enforced);
    present.or_else(|| match load() {
        Ok(()) => Some(GANTRY_DEFAULT),
        Err(error) => {
            tracing::warn!(
                %error,
                "failed to load the AppArmor profile {GANTRY_DEFAULT}; the container runs unconfined: install apparmor_parser and mount securityfs"
            );
            None
        }
    })
}

fn load_default() -> io::Result<()> {
    let mut parser = Command::new("apparmor_parser")
        .args(["--replace", "--skip-cache"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let written = parser
        .stdin
        .take()
        .map(|mut stdin| stdin.write_all(GANTRY_PROFILE.as_bytes()));
    let output = parser.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_string(),
        ));
    }
    written.unwrap_or(Ok(()))
}

/// Reads the kernel's profile list. Empty if securityfs is not mounted, as in most containers.
fn loaded_profiles() -> String {
    fs::read_to_string("/sys/kernel/security/apparmor/profiles").unwrap_or_default()
}

/// Returns whether the kernel's list, with lines such as `docker-default (enforce)`, contains a profile.
fn is_loaded(profile: &str, list: &str) -> bool {
    list.lines()
        .any(|line| line.rsplit_once(" (").is_some_and(|(name, _)| name == profile))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_kernel_profile_list() {
        let list = "/usr/bin/man (enforce)\ndocker-default (complain)\nour own (enforce)\n";
        assert!(is_loaded("docker-default", list) && is_loaded("our own", list));
        assert!(!is_loaded("docker", list) && !is_loaded("default", list) && !is_loaded("docker-default", ""));
    }

    #[test]
    fn the_default_profile_is_loaded_only_when_none_is_present() {
        let fails = || Err(io::ErrorKind::NotFound.into());
        assert_eq!(
            default_profile("docker-default (enforce)\n", fails),
            Some(DOCKER_DEFAULT)
        );
        assert_eq!(
            default_profile("gantry-default (enforce)\n", fails),
            Some(GANTRY_DEFAULT)
        );
        assert_eq!(default_profile("", || Ok(())), Some(GANTRY_DEFAULT));
        assert_eq!(default_profile("", fails), None);
    }

    #[test]
    fn a_default_profile_in_complain_mode_is_not_used() {
        let list = "docker-default (complain)\ngantry-default (complain)\n";
        assert_eq!(default_profile(list, || Ok(())), Some(GANTRY_DEFAULT));
        assert_eq!(default_profile(list, || Err(io::ErrorKind::NotFound.into())), None);
    }
}
