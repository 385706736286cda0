//! A repository in a directory.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use gantry_env::sync_dir;
use gantry_sys::path::Resolve;
use tempfile::NamedTempFile;

use super::{Backend, FILE_BYTES_MAX, Name, Section};
use crate::error::Context;
use crate::id::Id;
use crate::{Error, Result};

pub struct Directory(pub PathBuf);

impl Directory {
    /// Converts the result of an operation. A missing file is `None`.
    fn check<T>(&self, result: io::Result<T>, action: &'static str, path: &Path) -> Result<Option<T>> {
        match result {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
                ) =>
            {
                Err(Error::Denied {
                    location: self.0.display().to_string(),
                    reason: format!("cannot {action} {path:?}: {error}"),
                })
            }
            result => result.map(Some).context(action, path),
        }
    }

    fn require(&self, result: io::Result<()>, action: &'static str, path: &Path) -> Result<()> {
        self.check(result, action, path)?
            .ok_or(ErrorKind::NotFound)
            .context(action, path)
    }

    fn entries(&self, directory: &Path) -> Result<Vec<fs::DirEntry>> {
        let entries = fs::read_dir(directory).and_then(Iterator::collect);
        Ok(self.check(entries, "list", directory)?.unwrap_or_default())
    }
}

impl Backend for Directory {
    fn prepare(&self) -> Result<()> {
        let create = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            for section in Section::ALL {
                create_directory(&self.0.join(section.directory()))?;
            }
            self.0.parent().map_or(Ok(()), sync_dir)
        };
        self.require(create(), "create", &self.0)
    }

    fn read(&self, name: Name, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        let range = range.unwrap_or(0..FILE_BYTES_MAX);
        let read = || {
            let file = Resolve::Beneath.open_regular(File::open(&self.0)?, name.to_string().as_ref())?;
            let mut file = File::from(file);
            let length = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
            let mut content = Vec::with_capacity(length as usize);
            file.seek(SeekFrom::Start(range.start))?;
            file.take(length).read_to_end(&mut content)?;
            Ok(content)
        };
        self.check(read(), "read", &self.0.join(name.to_string()))
    }

    fn write(&self, name: Name, content: &[u8]) -> Result<()> {
        let path = self.0.join(name.to_string());
        let directory = path.parent().unwrap_or(&self.0);
        let write = || {
            if name != Name::Config && !directory.is_dir() {
                create_directory(directory)?;
            }
            let mut file = NamedTempFile::new_in(directory)?;
            file.as_file_mut().write_all(content)?;
            file.as_file().sync_all()?;
            match name {
                Name::Config => allow_existing(file.persist_noclobber(&path).map(drop).map_err(Into::into))?,
                Name::File(..) => drop(file.persist(&path)?),
            }
            sync_dir(directory)
        };
        self.require(write(), "write", &path)
    }

    fn delete(&self, name: Name) -> Result<()> {
        let path = self.0.join(name.to_string());
        let deleted = fs::remove_file(&path).and_then(|()| path.parent().map_or(Ok(()), sync_dir));
        self.check(deleted, "delete", &path).map(drop)
    }

    fn list(&self, section: Section) -> Result<Vec<(Id, u64)>> {
        let mut directories = vec![self.0.join(section.directory())];
        if section == Section::Packs {
            let entries = self.entries(&directories[0])?.into_iter();
            directories = entries
                .filter(|entry| entry.file_name().len() == 2)
                .map(|entry| entry.path())
                .collect();
        }
        let mut files = Vec::new();
        for directory in directories {
            for entry in self.entries(&directory)? {
                if let Some(id) = entry.file_name().to_str().and_then(Id::parse) {
                    // A file that was deleted in the meantime is still listed, so that a replaced lock is noticed.
                    let status = self.check(entry.metadata(), "read the status of", &entry.path())?;
                    files.push((id, status.map_or(0, |status| status.len())));
                }
            }
        }
        Ok(files)
    }
}

fn create_directory(path: &Path) -> io::Result<()> {
    allow_existing(DirBuilder::new().mode(0o700).create(path))?;
    path.parent().map_or(Ok(()), sync_dir)
}

fn allow_existing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}
