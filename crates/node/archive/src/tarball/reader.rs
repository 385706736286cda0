//! A single-pass tar reader with bounded resource use.

use std::io::{self, Read};

use rustix::fs::FileType;
use tar::{EntryType, GnuExtSparseHeader, Header};

use super::TarError;
use super::header::{checksum_matches, number};
use super::pax::{self, Pax};
use super::reason::FormatError;
use super::sparse::{MapParser, Segment, SegmentList};
use crate::limits::{Limits, PATH_BYTES_MAX, TAR_BLOCK_BYTES, TAR_EXTENSION_BYTES_MAX};

/// The file type of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A hard link to an earlier member.
    HardLink,
    /// A character device.
    CharDevice {
        /// The major device number.
        major: u32,
        /// The minor device number.
        minor: u32,
    },
    /// A block device.
    BlockDevice {
        /// The major device number.
        major: u32,
        /// The minor device number.
        minor: u32,
    },
    /// A named pipe.
    Fifo,
}

impl Kind {
    /// Returns the kind of a file with this `st_mode` and `st_rdev`, or `None` for a socket, which tar cannot represent.
    #[must_use]
    pub fn of_file(mode: u32, device: u64) -> Option<Self> {
        // The standard library has widened both fields.
        #[cfg(target_os = "macos")]
        let mode = u16::try_from(mode).ok()?;
        #[cfg(target_os = "macos")]
        let device = device as i32;
        let major = rustix::fs::major(device);
        let minor = rustix::fs::minor(device);
        match FileType::from_raw_mode(mode) {
            FileType::RegularFile => Some(Self::File),
            FileType::Directory => Some(Self::Directory),
            FileType::Symlink => Some(Self::Symlink),
            FileType::Fifo => Some(Self::Fifo),
            FileType::CharacterDevice => Some(Self::CharDevice { major, minor }),
            FileType::BlockDevice => Some(Self::BlockDevice { major, minor }),
            FileType::Socket | FileType::Unknown => None,
        }
    }
}

/// A tar member with its extension headers applied. Its data can be read from the [`TarReader`] until the next member
/// is requested.
#[derive(Debug)]
pub struct Member {
    /// The path as stored in the archive, not yet validated.
    pub path: Vec<u8>,
    /// The target of a symlink or hard link.
    pub link: Vec<u8>,
    /// The file type.
    pub kind: Kind,
    /// The permission bits.
    pub mode: u32,
    /// The user ID of the owner.
    pub uid: u32,
    /// The group ID of the owner.
    pub gid: u32,
    /// Seconds and nanoseconds since the epoch.
    pub mtime: (i64, u32),
    /// The file size, including the holes of a sparse file.
    pub size: u64,
    /// Extended attributes: names and values.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The data segments of a sparse file.
    pub sparse: Option<Vec<Segment>>,
}

impl Member {
    /// Returns the path for use in messages.
    pub fn name(&self) -> String {
        String::from_utf8_lossy(&self.path).into_owned()
    }
}

/// Extension headers that apply to the next member.
#[derive(Debug, Default)]
struct Extension {
    pax: Pax,
    long_path: Option<Vec<u8>>,
    long_link: Option<Vec<u8>>,
}

/// Reads a decompressed tar stream.
pub struct TarReader<R> {
    source: R,
    limits: Limits,
    position: u64,
    entries: u64,
    /// Unread data bytes of the current member.
    body: u64,
    /// Zero bytes between the data and the next block.
    padding: u64,
    requires_padding: bool,
    ended: bool,
    complete: bool,
}

type Block = [u8; TAR_BLOCK_BYTES];

impl<R: Read> TarReader<R> {
    /// Creates a reader at the start of the stream.
    pub fn new(source: R, limits: Limits) -> Self {
        Self {
            source,
            limits,
            position: 0,
            entries: 0,
            body: 0,
            padding: 0,
            requires_padding: true,
            ended: false,
            complete: false,
        }
    }

    /// Lets the stream end right after the data of a member, as Go's reader does. For callers that detect truncation by a digest.
    pub const fn allow_missing_padding(&mut self) {
        self.requires_padding = false;
    }

    /// Returns the next member, or `None` at the end.
    pub fn next_member(&mut self) -> Result<Option<Member>, TarError> {
        let mut extension = Extension::default();
        loop {
            self.skip_body()?;
            let Some(block) = self.next_header()? else {
                return Ok(None);
            };
            let header = Header::from_byte_slice(&block);
            let size = self.field(&header.as_old().size, "size")?;
            match header.entry_type() {
                EntryType::XHeader => {
                    let data = self.extension_body(size)?;
                    extension.pax = pax::parse(&data).map_err(|reason| self.malformed(reason))?;
                }
                // Global records describe the archive (git stores its commit there) and are irrelevant to layers.
                EntryType::XGlobalHeader => drop(self.extension_body(size)?),
                EntryType::GNULongName => extension.long_path = Some(until_zero(&self.extension_body(size)?)),
                EntryType::GNULongLink => extension.long_link = Some(until_zero(&self.extension_body(size)?)),
                _ => return self.member(header, extension, size).map(Some),
            }
        }
    }

    /// Returns whether the end-of-archive marker was seen. Without it, the archive may have been truncated between two
    /// members.
    pub const fn is_complete(&self) -> bool {
        self.complete
    }

    /// Consumes the rest of the stream, so that a digest covers all of it.
    pub fn drain(&mut self) -> Result<(), TarError> {
        let mut buffer = vec![0; 64 << 10];
        while self.read_some(&mut buffer)? > 0 {}
        Ok(())
    }

    /// Bytes read so far.
    pub const fn position(&self) -> u64 {
        self.position
    }

    /// Returns the rest of the current member's data. The caller limits its size.
    pub fn read_to_vec(&mut self) -> Result<Vec<u8>, TarError> {
        let mut bytes = Vec::new();
        let mut buffer = vec![0; 64 << 10];
        while let count @ 1.. = self.read_body(&mut buffer)? {
            bytes.extend_from_slice(&buffer[..count]);
        }
        Ok(bytes)
    }

    fn next_header(&mut self) -> Result<Option<Block>, TarError> {
        if self.ended {
            return Ok(None);
        }
        self.entries += 1;
        if self.entries > self.limits.entries {
            return Err(TarError::TooLarge {
                limit: self.limits.entries,
                unit: "members",
            });
        }
        let mut block = [0; TAR_BLOCK_BYTES];
        match self.fill(&mut block)? {
            0 => {
                self.ended = true;
                return Ok(None);
            }
            TAR_BLOCK_BYTES => {}
            // Probably text or a web page rather than a truncated archive.
            _ if self.position < TAR_BLOCK_BYTES as u64 => {
                return Err(self.malformed(FormatError::ShortInput));
            }
            _ => return Err(self.truncated()),
        }
        if block.iter().all(|byte| *byte == 0) {
            self.ended = true;
            self.complete = true;
            return Ok(None);
        }
        let header = Header::from_byte_slice(&block);
        if !checksum_matches(&block, &header.as_old().cksum) {
            return Err(self.malformed(FormatError::Checksum));
        }
        Ok(Some(block))
    }

    fn member(&mut self, header: &Header, extension: Extension, size: u64) -> Result<Member, TarError> {
        let Extension {
            pax,
            long_path,
            long_link,
        } = extension;
        let sparse_name = pax.sparse.as_ref().and_then(|sparse| sparse.name.clone());
        let path = sparse_name.or(long_path).or(pax.path);
        let path = path.unwrap_or_else(|| header.path_bytes().into_owned());
        let link = long_link.or(pax.link);
        let link = link.unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into_owned());
        self.check_path(&path)?;
        self.check_path(&link)?;
        let kind = self.kind(header, &path)?;
        let has_body = kind == Kind::File;
        // Only regular files have data. The size of a link or directory is ignored, as in Go's reader and therefore
        // Docker.
        let stored = if has_body { pax.size.unwrap_or(size) } else { 0 };
        self.start_body(stored)?;
        let (sparse, size) = self.segments(header, pax.sparse.as_ref(), &path, stored)?;
        let old = header.as_old();
        Ok(Member {
            kind,
            mode: (self.field(&old.mode, "mode")? & 0o7777) as u32,
            uid: self.owner(pax.uid, &old.uid)?,
            gid: self.owner(pax.gid, &old.gid)?,
            mtime: match pax.mtime {
                Some(mtime) => mtime,
                None => (
                    number(&old.mtime).ok_or_else(|| self.malformed(FormatError::NotANumber("mtime")))?,
                    0,
                ),
            },
            size,
            xattrs: pax.xattrs,
            sparse,
            path,
            link,
        })
    }

    fn kind(&self, header: &Header, path: &[u8]) -> Result<Kind, TarError> {
        let is_v7 = header.as_ustar().is_none() && header.as_gnu().is_none();
        Ok(match header.entry_type() {
            // The V7 format marks a directory with a trailing slash. Its type flag NUL also occurs in later formats.
            EntryType::Regular if path.ends_with(b"/") && (is_v7 || header.as_old().linkflag == [0]) => Kind::Directory,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => Kind::File,
            EntryType::Directory => Kind::Directory,
            EntryType::Symlink => Kind::Symlink,
            EntryType::Link => Kind::HardLink,
            EntryType::Fifo => Kind::Fifo,
            EntryType::Char => {
                let (major, minor) = self.device(header)?;
                Kind::CharDevice { major, minor }
            }
            EntryType::Block => {
                let (major, minor) = self.device(header)?;
                Kind::BlockDevice { major, minor }
            }
            _ => {
                return Err(TarError::Unsupported {
                    member: String::from_utf8_lossy(path).into_owned(),
                    reason: "unknown member type",
                });
            }
        })
    }

    fn device(&self, header: &Header) -> Result<(u32, u32), TarError> {
        let Some(ustar) = header.as_ustar().map(|ustar| (ustar.dev_major, ustar.dev_minor)) else {
            let gnu = header
                .as_gnu()
                .ok_or_else(|| self.malformed(FormatError::NoDeviceNumbers))?;
            return self.device_numbers(&gnu.dev_major, &gnu.dev_minor);
        };
        self.device_numbers(&ustar.0, &ustar.1)
    }

    fn device_numbers(&self, major: &[u8], minor: &[u8]) -> Result<(u32, u32), TarError> {
        // The kernel's dev_t has 12 bits for the major and 20 for the minor number.
        let bounded = |field: &[u8], bits: u32| {
            number(field)
                .and_then(|value| u32::try_from(value).ok())
                .filter(|value| value >> bits == 0)
                .ok_or_else(|| self.malformed(FormatError::DeviceRange))
        };
        Ok((bounded(major, 12)?, bounded(minor, 20)?))
    }

    /// Returns the segments and real size of a sparse file, or `None` and the stored size for any other member.
    fn segments(
        &mut self,
        header: &Header,
        pax: Option<&pax::PaxSparse>,
        path: &[u8],
        stored: u64,
    ) -> Result<(Option<Vec<Segment>>, u64), TarError> {
        if header.entry_type() == EntryType::GNUSparse {
            return self.gnu_segments(header, stored);
        }
        let Some(pax) = pax else {
            return Ok((None, stored));
        };
        if !matches!((pax.major, pax.minor), (0, 0 | 1) | (1, 0)) {
            return Err(TarError::Unsupported {
                member: String::from_utf8_lossy(path).into_owned(),
                reason: "unknown GNU pax sparse format: expected 0.0, 0.1 or 1.0",
            });
        }
        let real_size = pax.real_size.ok_or_else(|| self.malformed(FormatError::NoRealSize))?;
        if pax.major == 0 {
            let segments = SegmentList::from_map(&pax.map).and_then(|list| list.finish(real_size, stored));
            return Ok((Some(segments.map_err(|reason| self.malformed(reason))?), real_size));
        }
        let mut map = MapParser::default();
        let mut block = [0; TAR_BLOCK_BYTES];
        loop {
            let Some(rest) = self.body.checked_sub(TAR_BLOCK_BYTES as u64) else {
                return Err(self.malformed(FormatError::LongSparseMap));
            };
            self.fill_exact(&mut block)?;
            self.body = rest;
            if map.feed(&block).map_err(|reason| self.malformed(reason))? {
                break;
            }
        }
        let segments = map.list.finish(real_size, self.body);
        Ok((Some(segments.map_err(|reason| self.malformed(reason))?), real_size))
    }

    fn gnu_segments(&mut self, header: &Header, stored: u64) -> Result<(Option<Vec<Segment>>, u64), TarError> {
        let gnu = header
            .as_gnu()
            .ok_or_else(|| self.malformed(FormatError::NoGnuHeader))?;
        let real_size = self.field(&gnu.realsize, "real size")?;
        let mut list = SegmentList::default();
        list.push_header(gnu).map_err(|reason| self.malformed(reason))?;
        let mut extended = gnu.is_extended();
        while extended {
            let mut block = GnuExtSparseHeader::new();
            self.fill_exact(block.as_mut_bytes())?;
            list.push_extension(&block).map_err(|reason| self.malformed(reason))?;
            extended = block.is_extended();
        }
        let segments = list
            .finish(real_size, stored)
            .map_err(|reason| self.malformed(reason))?;
        Ok((Some(segments), real_size))
    }

    fn start_body(&mut self, size: u64) -> Result<(), TarError> {
        let block = TAR_BLOCK_BYTES as u64;
        if size > self.limits.bytes {
            return Err(self.too_many_bytes());
        }
        self.body = size;
        self.padding = (block - size % block) % block;
        Ok(())
    }

    fn extension_body(&mut self, size: u64) -> Result<Vec<u8>, TarError> {
        if size > TAR_EXTENSION_BYTES_MAX {
            return Err(self.malformed(FormatError::LongExtension));
        }
        self.start_body(size)?;
        let mut data = vec![0; size as usize];
        self.fill_exact(&mut data)?;
        self.body = 0;
        Ok(data)
    }

    fn skip_body(&mut self) -> Result<(), TarError> {
        let mut rest = std::mem::take(&mut self.body);
        let padding = std::mem::take(&mut self.padding) as usize;
        let mut buffer = [0; 32 << 10];
        while rest > 0 {
            let step = rest.min(buffer.len() as u64);
            self.fill_exact(&mut buffer[..step as usize])?;
            rest -= step;
        }
        if self.fill(&mut buffer[..padding])? < padding && self.requires_padding {
            return Err(self.truncated());
        }
        Ok(())
    }

    /// Reads data of the current member. Returns 0 at the end of the member.
    pub fn read_body(&mut self, buffer: &mut [u8]) -> Result<usize, TarError> {
        let step = self.body.min(buffer.len() as u64) as usize;
        if step == 0 {
            return Ok(0);
        }
        let count = self.read_some(&mut buffer[..step])?;
        if count == 0 {
            return Err(self.truncated());
        }
        self.body -= count as u64;
        Ok(count)
    }

    fn fill_exact(&mut self, buffer: &mut [u8]) -> Result<(), TarError> {
        if self.fill(buffer)? == buffer.len() {
            Ok(())
        } else {
            Err(self.truncated())
        }
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<usize, TarError> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.read_some(&mut buffer[filled..])? {
                0 => break,
                count => filled += count,
            }
        }
        Ok(filled)
    }

    fn read_some(&mut self, buffer: &mut [u8]) -> Result<usize, TarError> {
        loop {
            match self.source.read(buffer) {
                Ok(count) => {
                    self.position += count as u64;
                    if self.position > self.limits.bytes {
                        return Err(self.too_many_bytes());
                    }
                    return Ok(count);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The compressed stream is truncated.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(self.truncated()),
                Err(error) => return Err(TarError::Read(error)),
            }
        }
    }

    fn check_path(&self, path: &[u8]) -> Result<(), TarError> {
        if path.len() > PATH_BYTES_MAX {
            return Err(self.malformed(FormatError::LongPath));
        }
        if path.contains(&0) {
            return Err(self.malformed(FormatError::NulInPath));
        }
        Ok(())
    }

    fn owner(&self, pax: Option<i64>, field: &[u8]) -> Result<u32, TarError> {
        let id = pax.or_else(|| number(field)).and_then(|id| u32::try_from(id).ok());
        // chown(2) treats the maximum ID as "leave unchanged".
        id.filter(|id| *id != u32::MAX)
            .ok_or_else(|| self.malformed(FormatError::OwnerRange))
    }

    fn field(&self, field: &[u8], what: &'static str) -> Result<u64, TarError> {
        let value = number(field).and_then(|value| u64::try_from(value).ok());
        value.ok_or_else(|| self.malformed(FormatError::NotANumber(what)))
    }

    const fn malformed(&self, reason: FormatError) -> TarError {
        TarError::Malformed {
            position: self.position,
            reason,
        }
    }

    const fn truncated(&self) -> TarError {
        TarError::Truncated { bytes: self.position }
    }

    const fn too_many_bytes(&self) -> TarError {
        TarError::TooLarge {
            limit: self.limits.bytes,
            unit: "bytes (decompressed)",
        }
    }
}

fn until_zero(bytes: &[u8]) -> Vec<u8> {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    bytes[..end].to_vec()
}
