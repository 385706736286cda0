//! What the client can only do on Linux so far, where it uses the crates of a node.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod portable;

#[cfg(target_os = "linux")]
pub use linux::{archive_references, extract, remove_all};
#[cfg(not(target_os = "linux"))]
pub use portable::{archive_references, extract, remove_all};

/// What an archive is extracted for.
#[derive(Debug, Clone, Copy)]
pub enum Extraction {
    /// A build context, into a new directory.
    Context,
    /// The files of a build, which replace existing ones.
    BuildOutput,
    /// A build cache, which consists of directories and data.
    Cache,
    /// `gantry cp`.
    Copy { preserve_owners: bool },
}
