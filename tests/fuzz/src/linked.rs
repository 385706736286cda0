//! Inputs that consist of documents which refer to each other by digest, so that a mutation of one keeps the references valid.
//!
//! NUL separates up to [`DOCUMENTS_MAX`] documents. In each, `@`, a letter and the number of a later document is a placeholder. For
//! example, `@h3` becomes the SHA-256 of document 3 after the replacement of its own placeholders. A target defines further letters.

use aws_lc_rs::digest::{SHA256, digest};
use gantry_model::Digest;

/// One for each digit.
const DOCUMENTS_MAX: usize = 10;

/// Above every limit of a parser. A placeholder can stand for a whole document, so sizes could otherwise grow exponentially.
const DOCUMENT_BYTES_MAX: usize = 1 << 20;

/// Returns the replacement for a letter, given the document that it names and all later ones.
pub(crate) type Replace<'a> = &'a mut dyn FnMut(u8, &[Vec<u8>]) -> Option<Vec<u8>>;

/// Returns the [`DOCUMENTS_MAX`] documents of an input. Those that it lacks are empty.
pub(crate) fn documents(input: &[u8], replace: Replace<'_>) -> Vec<Vec<u8>> {
    let templates: Vec<&[u8]> = input.splitn(DOCUMENTS_MAX, |byte| *byte == 0).collect();
    let mut documents = vec![Vec::new(); DOCUMENTS_MAX];
    for (number, mut rest) in templates.into_iter().enumerate().rev() {
        let mut document = Vec::new();
        while !rest.is_empty() && document.len() < DOCUMENT_BYTES_MAX {
            if let [b'@', letter, digit @ b'0'..=b'9', after @ ..] = rest
                && usize::from(digit - b'0') > number
                && let Some(replacement) = replacement(*letter, &documents[usize::from(digit - b'0')..], replace)
            {
                document.extend(replacement);
                rest = after;
            } else {
                document.push(rest[0]);
                rest = &rest[1..];
            }
        }
        documents[number] = document;
    }
    documents
}

fn replacement(letter: u8, named: &[Vec<u8>], replace: Replace<'_>) -> Option<Vec<u8>> {
    match letter {
        b'h' => Some(sha256(&named[0]).hex().into_bytes()),
        _ => replace(letter, named),
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> Digest {
    Digest::from_bytes(
        digest(&SHA256, bytes)
            .as_ref()
            .try_into()
            .expect("SHA-256 has 32 bytes"),
    )
}
