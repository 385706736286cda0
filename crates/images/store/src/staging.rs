//! Lets a helper write new blobs: it fills a directory of their own, from which the agent moves them into `tmp/`.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use gantry_archive::compression::Compression;
use gantry_helper::Grant;
use gantry_model::Digest;
use serde::{Deserialize, Serialize};

use crate::blobs::{StageWriter, StagedBlob};
use crate::error::{ImageError, Result};
use crate::jobs::{path_of, writable};
use crate::store::Store;
use crate::workspace::Workspace;

/// A complete file in a [`StagingArea`].
#[derive(Serialize, Deserialize)]
pub(crate) struct StagedFile {
    number: u64,
    digest: Digest,
    size: u64,
    compression: Compression,
}

/// The directory, as the agent has it. Files that are not taken are removed with it.
pub(crate) struct StagingArea<'a> {
    store: &'a Store,
    workspace: Workspace,
}

impl<'a> StagingArea<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        Self {
            store,
            workspace: store.workspace(),
        }
    }

    /// Returns the grant for a [`StagingWriter`].
    pub(crate) fn grant(&self) -> Result<Grant> {
        writable(self.workspace.path()?)
    }

    /// Moves a file out of the helper's reach.
    pub(crate) fn take(&self, file: &StagedFile) -> Result<StagedBlob> {
        let from = self.workspace.path()?.join(file.number.to_string());
        let to = self.store.blobs.tmp_path();
        fs::rename(&from, &to).map_err(ImageError::io("move", &from))?;
        let staged = StagedBlob::at(to.clone(), file.digest, file.size, file.compression);
        // The agent would follow a symlink to any file of the node.
        match fs::symlink_metadata(&to).is_ok_and(|found| found.is_file()) {
            true => Ok(staged),
            false => Err(ImageError::io("open", &from)(io::ErrorKind::InvalidData.into())),
        }
    }
}

/// The directory, as the helper has it.
pub(crate) struct StagingWriter {
    dir: File,
    files: u64,
}

impl StagingWriter {
    pub(crate) const fn new(dir: File) -> Self {
        Self { dir, files: 0 }
    }

    fn path(&self) -> PathBuf {
        path_of(&self.dir).join(self.files.to_string())
    }

    /// Creates the next file. Pass the result to [`Self::keep`] before creating another.
    pub(crate) fn create(&self) -> Result<StageWriter> {
        StageWriter::create(self.path())
    }

    pub(crate) fn keep(&mut self, staged: StagedBlob) -> StagedFile {
        let file = StagedFile {
            number: self.files,
            digest: staged.digest,
            size: staged.size,
            compression: staged.compression,
        };
        staged.keep();
        self.files += 1;
        file
    }
}
