//! The operation that changes a service's spec.

use std::fmt;

/// Why a service is updated. Its text appears in the revision history and in events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdateCause {
    Apply,
    Update,
    /// An update that sets the image.
    Image,
    /// New containers replace the old ones.
    Restart,
    /// Like [`Self::Restart`], but the new containers take over the files of the old ones, as after `docker compose restart`.
    RestartWithFiles,
    Scale,
    /// Like [`Self::Scale`], but the next apply replaces the count.
    ScaleUntilApply,
    /// A secret or config that the service uses has a new version.
    Rotation,
    /// A certificate was issued for one of its ingress hosts.
    Certificate,
    /// A refreshed image has another digest.
    Pull,
    /// The tag or range that the service follows has a new image.
    Follow,
    /// The project returns to a release, whose images are pinned already.
    Rollback,
    Suspend,
    Resume,
}

impl fmt::Display for UpdateCause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Apply => "apply",
            Self::Update | Self::Image => "update",
            Self::Restart | Self::RestartWithFiles => "restart",
            Self::Scale | Self::ScaleUntilApply => "scale",
            Self::Rotation => "rotation",
            Self::Certificate => "certificate",
            Self::Pull => "pull",
            Self::Follow => "follow",
            Self::Rollback => "rollback",
            Self::Suspend => "suspend",
            Self::Resume => "resume",
        })
    }
}
