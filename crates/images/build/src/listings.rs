//! The lists of a build's context files, which the agent passes from the client to a helper without keeping them in its memory.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, PoisonError};

use gantry_env::Env;
use gantry_model::build::ContextEntry;
use serde::{Deserialize, Serialize};

use crate::contents::Contents;
use crate::error::{BuildError, Result};

const WHAT: &str = "the list of the context's files";

/// The entries that one message of the client has listed. The file is a series of these, as JSON.
#[derive(Serialize, Deserialize)]
struct Part {
    context: String,
    entries: Vec<ContextEntry>,
}

/// The listings of all contexts of one build, in an unnamed file.
#[derive(Debug)]
pub struct Listings {
    file: Arc<File>,
    /// The size of the complete parts.
    bytes: Mutex<u64>,
}

/// The listing of one context.
#[derive(Debug, Clone)]
pub struct Listing {
    pub(crate) file: Arc<File>,
    pub(crate) key: ListingKey,
}

/// Identifies a listing among those of its build.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ListingKey {
    pub(crate) context: String,
    /// How much of the file has its parts.
    bytes: u64,
}

impl Listings {
    /// Creates empty listings on the disk of `contents`.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn create(contents: &Contents, env: &dyn Env) -> Result<Self> {
        Ok(Self {
            file: Arc::new(contents.create_unnamed(env)?),
            bytes: Mutex::new(0),
        })
    }

    /// Adds entries to a context. Parents must precede their children.
    ///
    /// # Errors
    /// Fails if the disk is full. The listings are then unusable.
    pub fn append(&self, context: &str, entries: Vec<ContextEntry>) -> Result<()> {
        let context = context.to_string();
        let part = serde_json::to_vec(&Part { context, entries }).expect("an entry has only string keys");
        let mut bytes = self.bytes.lock().unwrap_or_else(PoisonError::into_inner);
        (&*self.file).write_all(&part).map_err(BuildError::io("write", WHAT))?;
        *bytes += part.len() as u64;
        Ok(())
    }

    /// Returns the entries that a context has so far.
    #[must_use]
    pub fn of(&self, context: &str) -> Listing {
        Listing {
            file: Arc::clone(&self.file),
            key: ListingKey {
                context: context.to_string(),
                bytes: *self.bytes.lock().unwrap_or_else(PoisonError::into_inner),
            },
        }
    }
}

impl ListingKey {
    /// Reads the entries from the file of the listings.
    pub(crate) fn read(&self, file: &File) -> Result<Vec<ContextEntry>> {
        let mut text = vec![0; usize::try_from(self.bytes).unwrap_or(usize::MAX)];
        file.read_exact_at(&mut text, 0).map_err(BuildError::io("read", WHAT))?;
        let mut entries = Vec::new();
        for part in serde_json::Deserializer::from_slice(&text).into_iter::<Part>() {
            let part = part.map_err(|error| BuildError::io("read", WHAT)(error.into()))?;
            if part.context == self.context {
                entries.extend(part.entries);
            }
        }
        Ok(entries)
    }
}
