//! The JSON of a tree blob, read and written one entry at a time: parsed entries take several times as much memory.

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::store::{from_json, to_json};
use crate::{Error, Result};

const START: &[u8] = b"{\"nodes\":[";

/// The largest blob, which is a directory of about two million entries.
pub const BLOB_BYTES_MAX: usize = 512 << 20;

pub struct Listing {
    json: Vec<u8>,
    position: usize,
    /// Names the tree in errors.
    object: String,
}

impl Listing {
    pub fn new(mut json: Vec<u8>, object: String) -> Result<Self> {
        if !json.starts_with(START) {
            #[derive(serde::Serialize, serde::Deserialize)]
            struct Tree<T> {
                nodes: T,
            }
            let tree: Tree<Option<Vec<serde_json::Value>>> = from_json(&json, &object)?;
            json = to_json(&Tree {
                nodes: tree.nodes.unwrap_or_default(),
            });
        }
        Ok(Self {
            json,
            position: START.len(),
            object,
        })
    }

    pub fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        let rest = self.json[self.position..].trim_ascii_start();
        if rest.starts_with(b"]") {
            return Ok(None);
        }
        let rest = rest.strip_prefix(b",").unwrap_or(rest);
        let mut stream = serde_json::Deserializer::from_slice(rest).into_iter();
        let entry = stream
            .next()
            .ok_or_else(|| Error::damaged(&self.object, "it is truncated"))?;
        self.position = self.json.len() - rest.len() + stream.byte_offset();
        entry.map(Some).map_err(|error| Error::damaged(&self.object, error))
    }
}

/// Takes entries in the order of their names.
pub struct ListingBuilder(Vec<u8>);

impl ListingBuilder {
    pub fn new() -> Self {
        Self(START.to_vec())
    }

    pub fn push(&mut self, entry: &impl Serialize, directory: &Path) -> Result<()> {
        if self.0.len() > START.len() {
            self.0.push(b',');
        }
        self.0.extend(to_json(entry));
        if self.0.len() >= BLOB_BYTES_MAX - 3 {
            return Err(Error::unsupported(
                directory,
                "the metadata of its entries exceeds 512 MiB",
            ));
        }
        Ok(())
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.0.extend(b"]}\n");
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(json: &str) -> Result<usize> {
        let mut listing = Listing::new(json.into(), "tree".into())?;
        let mut count = 0;
        while listing.next::<serde_json::Value>()?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    #[test]
    fn any_formatting_is_accepted_but_no_truncation() {
        assert_eq!(count(r#"{"nodes":null}"#).unwrap(), 0);
        assert_eq!(count(r#"{ "nodes": [ {} , {} ] }"#).unwrap(), 2);
        let json = r#"{"nodes":[{"a":"]"} ,{}]}"#;
        assert_eq!(count(json).unwrap(), 2);
        (0..json.len() - 1).for_each(|length| assert!(count(&json[..length]).is_err()));
    }
}
