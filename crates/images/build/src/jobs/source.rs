//! Passes a source tree from the agent to a helper.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use gantry_helper::{Grant, Session};
use gantry_model::{Digest, Name};
use serde::{Deserialize, Serialize};

use crate::contents::Contents;
use crate::error::{BuildError, Result};
use crate::listings::{Listing, ListingKey};
use crate::overlay::View;
use crate::tree::{ContextIndex, ContextTree, RootTree, Tree};

/// The most files that one question requests from the client.
const REQUESTED_FILES_MAX: usize = 10_000;

/// A tree that jobs read, as the agent holds it.
pub(crate) enum SourceTree {
    Context { listing: Listing, contents: Arc<Contents> },
    Root { root: Grant, description: String },
}

/// The part of a [`SourceTree`] that is sent in a job.
#[derive(Serialize, Deserialize)]
pub(crate) enum TreeSpec {
    /// The grants are the listings and, if `has_files` is set, the directory of the contents.
    Context {
        listing: ListingKey,
        namespace: Option<Name>,
        has_files: bool,
    },
    /// The grant is the root.
    Root { description: String },
}

/// A source tree for one job.
pub(crate) struct GrantedTree {
    pub(crate) spec: TreeSpec,
    pub(crate) grants: Vec<Grant>,
}

impl SourceTree {
    /// For a job that opens files.
    pub(crate) fn with_files(self) -> Result<GrantedTree> {
        self.granted(true)
    }

    /// For a job that needs only names and digests, which the listing of a context has.
    pub(crate) fn with_names(self) -> Result<GrantedTree> {
        self.granted(false)
    }

    fn granted(self, has_files: bool) -> Result<GrantedTree> {
        match self {
            Self::Root { root, description } => Ok(GrantedTree {
                spec: TreeSpec::Root { description },
                grants: vec![root],
            }),
            Self::Context { listing, contents } => {
                let file = listing.file.try_clone();
                let mut grants = vec![Grant::descriptor(file.map_err(BuildError::io("open", "the context"))?)];
                if has_files {
                    grants.push(contents.grant()?);
                }
                let spec = TreeSpec::Context {
                    listing: listing.key,
                    namespace: contents.namespace().cloned(),
                    has_files,
                };
                Ok(GrantedTree { spec, grants })
            }
        }
    }
}

/// The contexts that a helper has parsed. It serves only one build.
#[derive(Default)]
struct ParsedContexts(BTreeMap<ListingKey, Arc<ContextIndex>>);

impl TreeSpec {
    /// Opens the tree in the helper.
    pub(super) fn open(self, session: &mut Session) -> Result<Box<dyn Tree>> {
        let first = session.next_grant()?;
        match self {
            Self::Root { description } => Ok(Box::new(RootTree::new(View::from(first), description))),
            Self::Context {
                listing,
                namespace,
                has_files,
            } => {
                let directory = has_files.then(|| session.next_grant()).transpose()?;
                let contents = directory.map(|directory| Contents::granted(directory, namespace));
                let parsed = &mut session.state::<ParsedContexts>().0;
                let index = match parsed.get(&listing) {
                    Some(index) => Arc::clone(index),
                    None => Arc::new(ContextIndex::new(&listing.context, listing.read(&first)?)?),
                };
                parsed.insert(listing, Arc::clone(&index));
                Ok(Box::new(ContextTree::new(index, contents)))
            }
        }
    }
}

/// Has the agent fetch the missing contents under the given paths from the client.
pub(super) fn fetch<'p>(session: &Session, tree: &dyn Tree, paths: impl IntoIterator<Item = &'p Path>) -> Result<()> {
    let mut missing = BTreeSet::new();
    for path in paths {
        tree.collect_missing(path, &mut missing)?;
    }
    let missing: Vec<Digest> = missing.into_iter().collect();
    for digests in missing.chunks(REQUESTED_FILES_MAX) {
        session.agent().ask::<()>(&digests)?;
    }
    Ok(())
}
