//! The uploads that are open in this process.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gantry_image_spec::Hasher;

use crate::error::{ImageError, Result};

/// Identifies an upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UploadId(pub(crate) u64);

impl fmt::Display for UploadId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

impl FromStr for UploadId {
    type Err = ImageError;

    fn from_str(text: &str) -> Result<Self> {
        let is_id = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = u64::from_str_radix(text, 16).ok().filter(|_| is_id);
        id.map(Self).ok_or_else(|| unknown(text))
    }
}

/// An open upload.
#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) file: File,
    pub(crate) hasher: Hasher,
    pub(crate) size: u64,
}

/// The uploads that this process has opened.
#[derive(Debug, Default)]
pub(crate) struct Uploads(Mutex<BTreeMap<UploadId, Arc<Mutex<Upload>>>>);

impl Uploads {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<UploadId, Arc<Mutex<Upload>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn unknown(id: impl ToString) -> ImageError {
    ImageError::not_found("upload", id)
}
