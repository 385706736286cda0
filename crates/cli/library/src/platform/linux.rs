//! Extracts archives on the user's machine. Their content comes from containers and Dockerfiles, and is not trusted.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use gantry_archive::limits::Limits;
use gantry_archive::{ExtractError, ExtractOptions, Extractor, Kind, Member, Overwrite, Resolve, TarReader};

use super::Extraction;

pub use gantry_image_store::archive_references;
pub use gantry_sys::tree::remove_all;

/// The permission bits and the sticky bit.
const WITHOUT_SET_ID: u32 = 0o1777;

/// Extracts a tar stream into `directory`, which is created if necessary. `adjust` may change each member first.
///
/// Extended attributes are dropped. Device nodes become empty files, because they would give access to this machine's
/// devices. Set-ID bits would give a program the user's privileges, so only a copy with its owners and a build context, which is in a
/// private directory, keep them.
///
/// # Errors
/// Fails if the archive is invalid or escapes the directory, or on a filesystem error.
pub fn extract(
    stream: impl Read,
    directory: &Path,
    purpose: Extraction,
    mut adjust: impl FnMut(&mut Member) -> io::Result<()>,
) -> io::Result<()> {
    let mut tar = TarReader::new(stream, Limits::UNLIMITED);
    // Nothing is created for a stream that fails before its first member.
    let mut next = tar.next_member().map_err(ExtractError::Tar)?;
    if next.is_none() && !tar.is_complete() {
        return Ok(());
    }
    fs::create_dir_all(directory)?;
    let root = File::open(directory)?;
    let mut extractor = Extractor::new(&root, options(purpose));
    while let Some(mut member) = next {
        adjust(&mut member)?;
        restrict(&mut member, purpose)?;
        extractor.extract(&member, &mut tar)?;
        next = tar.next_member().map_err(ExtractError::Tar)?;
    }
    extractor.finish()?;
    Ok(())
}

fn restrict(member: &mut Member, purpose: Extraction) -> io::Result<()> {
    member.xattrs.clear();
    if matches!(member.kind, Kind::CharDevice { .. } | Kind::BlockDevice { .. }) {
        member.kind = Kind::File;
    }
    member.mode = match (purpose, member.kind) {
        (Extraction::Context | Extraction::Copy { preserve_owners: true }, _) => member.mode,
        (Extraction::BuildOutput | Extraction::Copy { .. }, _) => member.mode & WITHOUT_SET_ID,
        (Extraction::Cache, Kind::Directory) => 0o755,
        (Extraction::Cache, Kind::File) => 0o644,
        (Extraction::Cache, _) => {
            let reason = format!("'{}' in the cache is neither a file nor a directory", member.name());
            return Err(io::Error::other(reason));
        }
    };
    Ok(())
}

fn options(purpose: Extraction) -> ExtractOptions {
    let mut options = ExtractOptions {
        set_owners: false,
        ..ExtractOptions::default()
    };
    match purpose {
        Extraction::Context => options.overwrite = Overwrite::Anything,
        Extraction::BuildOutput | Extraction::Cache => {
            options.resolve = Resolve::NoSymlinks;
            options.overwrite = Overwrite::NonDirectories;
        }
        Extraction::Copy { preserve_owners } => {
            // The directory may be the destination's parent, such as a home directory, so symlinks must not be followed even within it.
            options.resolve = Resolve::NoSymlinks;
            options.set_owners = preserve_owners;
        }
    }
    options
}
