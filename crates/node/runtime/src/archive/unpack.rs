//! Extracts a tar stream into a container's root.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::fd::BorrowedFd;
use std::path::Path;

use gantry_archive::compression::decompress_any;
use gantry_archive::limits::Limits;
use gantry_archive::{ExtractError, ExtractOptions, Extractor, Kind, Overwrite, TarError, TarReader};
use gantry_helper::{AgentLink, Job, Session};
use gantry_model::ApiError;
use gantry_shim::plan::IdRanges;
use gantry_shim::users;
use gantry_sys::path::{Resolve, open_in_root};
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use serde::{Deserialize, Serialize};

use super::memory::MemoryWrite;
use super::view::RootView;
use super::{CopyError, CopyInOptions};

/// How much of the stream is read at a time.
const BUFFER_BYTES: usize = 128 << 10;

/// Extracts a stream into a directory of a container. The grants are its root, and the stream. It asks before each [`MemoryWrite`].
#[derive(Serialize, Deserialize)]
pub(super) struct Unpack {
    pub(super) dir: OsString,
    /// The user and group that get the files, unless the user is empty.
    pub(super) user: (String, Option<String>),
    pub(super) options: CopyInOptions,
    pub(super) ranges: Option<IdRanges>,
}

impl Job for Unpack {
    const NAME: &'static str = "unpack";
    type Output = ();

    fn run(self, session: &mut Session) -> Result<(), ApiError> {
        let view = RootView {
            root: session.next_grant()?.into(),
            ranges: self.ranges,
        };
        let stream = BufReader::with_capacity(BUFFER_BYTES, session.next_grant()?);
        let owner = ids_of(&view, &self.user).map_err(|error| error.into_api_error(""))?;
        let options = CopyInOptions {
            owner: owner.or(self.options.owner),
            ..self.options
        };
        let unpacked = unpack(&view, Path::new(&self.dir), stream, options, &session.agent());
        unpacked.map_err(|error| error.into_api_error(""))
    }
}

/// Resolves a user and an optional group with the container's account files. Returns `None` if the user is empty.
fn ids_of(view: &RootView, (user, group): &(String, Option<String>)) -> Result<Option<(u32, u32)>, CopyError> {
    if user.is_empty() {
        return Ok(None);
    }
    let read = |path: &str| {
        let file = File::from(Resolve::InRoot.open_regular(&view.root, Path::new(path)).ok()?);
        // The path may be a symlink to a file in /proc, whose size is 0 and which may block.
        let length = file.metadata().ok()?.len().min(users::FILE_LENGTH_MAX);
        io::read_to_string(file.take(length)).ok()
    };
    let [passwd, groups] = ["/etc/passwd", "/etc/group"].map(|path| read(path).unwrap_or_default());
    let found =
        users::resolve((user.as_str(), group.as_deref()), &[], false, &passwd, &groups).map_err(CopyError::Owner)?;
    Ok(Some((found.uid, found.gid)))
}

fn unpack(
    view: &RootView,
    dir: &Path,
    stream: impl Read,
    copy_options: CopyInOptions,
    agent: &AgentLink,
) -> Result<(), CopyError> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY;
    open_in_root(&view.root, dir, flags, Mode::empty()).map_err(|errno| CopyError::from_errno("open", dir, errno))?;
    let failed = |error| match error {
        ExtractError::Tar(error) => CopyError::Archive(error),
        ExtractError::Member { member, source } => match source.downcast::<ApiError>() {
            Ok(refusal) => CopyError::Helper(refusal),
            Err(source) => CopyError::io("write", &dir.join(member))(source),
        },
    };
    let options = ExtractOptions {
        destination: dir.to_path_buf(),
        overwrite: if copy_options.allow_type_change {
            Overwrite::Anything
        } else {
            Overwrite::SameKind
        },
        ..ExtractOptions::default()
    };
    let mut extractor = Extractor::new(&view.root, options);
    let stream: Box<dyn Read> = match copy_options.detects_compression {
        true => decompress_any(stream).map_err(TarError::Read)?,
        false => Box::new(stream),
    };
    let mut tar = TarReader::new(stream, Limits::UNLIMITED);
    while let Some(mut member) = tar.next_member()? {
        let (uid, gid) = copy_options.owner.unwrap_or((member.uid, member.gid));
        let unmapped = || {
            let reason = format!(
                "the container's user namespace lacks the IDs {uid}:{gid}; give the file a lower owner and group"
            );
            CopyError::io("set the owner of", &dir.join(member.name()))(io::Error::other(reason))
        };
        let owner = view.to_host_ids(uid, gid).ok_or_else(unmapped)?;
        (member.uid, member.gid) = owner;
        // Only files and directories can have user attributes. Capabilities that the node's root sets also hold outside a user namespace.
        let has_attributes = matches!(member.kind, Kind::File | Kind::Directory);
        let is_kept = |name: &[u8]| has_attributes && (view.ranges.is_none() || name.starts_with(b"user."));
        member.xattrs.retain(|(name, _)| is_kept(name));
        let mut admit = |directory: BorrowedFd<'_>| match MemoryWrite::of(&member, directory, dir)? {
            Some(write) => agent.ask::<()>(&write).map_err(io::Error::other),
            None => Ok(()),
        };
        extractor.check_directories(&member, &mut admit).map_err(failed)?;
        extractor.extract(&member, &mut tar).map_err(failed)?;
    }
    extractor.finish().map(drop).map_err(failed)
}
