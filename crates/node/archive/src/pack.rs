//! Writes local files to a tar stream. They are read by path, so the tree must be the caller's own.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::limits::SPARSE_SEGMENTS_MAX;
use crate::tarball::{Entry, Kind, Segment, TarWriter};

/// What an archive records of a file besides its name, content, mode and owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packing {
    /// Nothing, so that equal files yield equal archives.
    Reproducible,
    /// The modification time and the holes.
    Exact,
}

impl<W: Write> TarWriter<W> {
    /// Writes a regular file with mode 0644.
    pub fn append_file(&mut self, path: &str, mtime: i64, size: u64, content: impl Read) -> io::Result<()> {
        self.begin(&Entry {
            mtime,
            size,
            ..Entry::plain(path.as_bytes(), Kind::File, 0o644)
        })?;
        self.copy(content, size)
    }

    /// Writes the file at `path` under `name`. As in Docker, a socket is skipped, because it is useless without its process.
    pub fn append_path(&mut self, name: &Path, path: &Path, metadata: &Metadata, packing: Packing) -> io::Result<()> {
        let Some(kind) = kind_of(metadata) else { return Ok(()) };
        let mut name = name.as_os_str().as_bytes().to_vec();
        if kind == Kind::Directory && !name.ends_with(b"/") {
            name.push(b'/');
        }
        let link = if kind == Kind::Symlink {
            fs::read_link(path)?
        } else {
            PathBuf::new()
        };
        let mut entry = Entry {
            link: link.as_os_str().as_bytes(),
            uid: metadata.uid(),
            gid: metadata.gid(),
            mtime: if packing == Packing::Exact { metadata.mtime() } else { 0 },
            ..Entry::plain(&name, kind, metadata.mode())
        };
        if kind != Kind::File {
            return self.begin(&entry);
        }
        let mut file = File::open(path)?;
        let segments = segments(&file, metadata).filter(|_| packing == Packing::Exact);
        entry.size = metadata.len();
        entry.segments = segments.as_deref();
        self.begin(&entry)?;
        let whole = [Segment {
            offset: 0,
            length: entry.size,
        }];
        for segment in entry.segments.unwrap_or(&whole) {
            file.seek(SeekFrom::Start(segment.offset))?;
            self.copy(&file, segment.length)?;
        }
        Ok(())
    }

    /// Writes a file, or a directory with everything below it, under `name`, sorted by name. `stat` decides whether symlinks are followed.
    pub fn append_tree(&mut self, name: &Path, root: &Path, stat: fn(&Path) -> io::Result<Metadata>) -> io::Result<()> {
        let mut pending = vec![(name.to_path_buf(), root.to_path_buf())];
        while let Some((name, path)) = pending.pop() {
            let metadata = stat(&path)?;
            self.append_path(&name, &path, &metadata, Packing::Exact)?;
            if metadata.is_dir() {
                let parent = name.strip_prefix(".").unwrap_or(&name);
                let mut children = fs::read_dir(&path)?.collect::<io::Result<Vec<_>>>()?;
                children.sort_by_cached_key(fs::DirEntry::file_name);
                pending.extend(
                    children
                        .iter()
                        .rev()
                        .map(|child| (parent.join(child.file_name()), child.path())),
                );
            }
        }
        Ok(())
    }

    /// Writes up to `length` bytes of the current member. The next member, or the end, fails if there were fewer.
    fn copy(&mut self, content: impl Read, length: u64) -> io::Result<()> {
        let mut content = content.take(length);
        let mut buffer = vec![0; length.min(64 << 10) as usize];
        while let count @ 1.. = content.read(&mut buffer)? {
            self.data(&buffer[..count])?;
        }
        Ok(())
    }
}

fn kind_of(metadata: &Metadata) -> Option<Kind> {
    let major = rustix::fs::major(metadata.rdev() as _);
    let minor = rustix::fs::minor(metadata.rdev() as _);
    Some(match metadata.file_type() {
        kind if kind.is_dir() => Kind::Directory,
        kind if kind.is_symlink() => Kind::Symlink,
        kind if kind.is_fifo() => Kind::Fifo,
        kind if kind.is_char_device() => Kind::CharDevice { major, minor },
        kind if kind.is_block_device() => Kind::BlockDevice { major, minor },
        kind if kind.is_socket() => return None,
        _ => Kind::File,
    })
}

/// Returns the data of a file with holes, or `None` if it is written whole.
fn segments(file: &File, metadata: &Metadata) -> Option<Vec<Segment>> {
    use rustix::fs::{SeekFrom, seek};

    let size = metadata.len();
    if metadata.blocks() * 512 >= size {
        return None;
    }
    let mut segments = Vec::new();
    let mut end = 0;
    while end < size && segments.len() < SPARSE_SEGMENTS_MAX {
        // As in GNU tar, a final hole is followed by an empty segment.
        let offset = match seek(file, SeekFrom::Data(end)) {
            Err(rustix::io::Errno::NXIO) => size,
            offset => offset.ok()?.min(size),
        };
        end = seek(file, SeekFrom::Hole(offset)).unwrap_or(size).min(size);
        segments.push(Segment {
            offset,
            length: end.checked_sub(offset)?,
        });
    }
    (segments.len() < SPARSE_SEGMENTS_MAX).then_some(segments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TarReader;
    use crate::limits::Limits;

    #[test]
    fn a_tree_is_written_sorted_and_with_its_holes() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join("sparse"))
            .unwrap()
            .set_len(1 << 30)
            .unwrap();
        std::os::unix::fs::symlink("sparse", dir.path().join("link")).unwrap();
        let mut writer = TarWriter::new(Vec::new());
        writer
            .append_tree(Path::new("."), dir.path(), Path::symlink_metadata)
            .unwrap();
        let bytes = writer.finish().unwrap();
        assert!(bytes.len() < 1 << 20);

        let mut reader = TarReader::new(bytes.as_slice(), Limits::UNLIMITED);
        let members = std::iter::from_fn(|| reader.next_member().unwrap()).skip(1);
        let found: Vec<_> = members
            .map(|member| (member.name(), member.kind, member.size))
            .collect();
        assert_eq!(
            found,
            [
                ("link".into(), Kind::Symlink, 0),
                ("sparse".into(), Kind::File, 1 << 30)
            ]
        );
    }
}
