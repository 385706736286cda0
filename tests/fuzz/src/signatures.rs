//! The search for signatures in a hostile repository.
//!
//! The input has [linked documents](crate::linked). Document 0 is under the image's tag, 1 under every tag that ends in `.sig`, 2 is the
//! list of referrers, and 3 is under every other tag. All can be read by digest. `@i9` is the image's hexadecimal digest, and `@b` the
//! base64 of a document. `@s` is the signature of a document by a trusted key, and `@e` that of its DSSE envelope.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
use base64::prelude::{BASE64_STANDARD, Engine};
use gantry_model::{Digest, ImageReference};
use serde_json::Value;

use crate::linked::{documents, sha256};

/// The image's tag, and 64 documents in each of three places, for the image and for its index.
const READS_MAX: usize = 1 + 2 * 3 * 64;

/// The base64 of the start of a `SubjectPublicKeyInfo`, up to the first byte of an uncompressed P-256 point (RFC 5480).
const KEY_PREFIX: &str = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE";

/// The rule trusts both keys, but only the first one signs.
static KEYS: LazyLock<[EcdsaKeyPair; 2]> = LazyLock::new(|| {
    [(); 2].map(|()| EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).expect("a key can be generated"))
});

/// The search is bounded, and accepts a key only if it has signed a statement about the image or its index. Returns whether it did.
pub(crate) fn search(input: &[u8]) -> bool {
    let image = sha256(b"image");
    let mut signed = Vec::new();
    let documents = documents(input, &mut |letter, named| {
        replace(letter, &named[0], image, &mut signed)
    });
    let digests: Vec<String> = documents.iter().map(|document| sha256(document).to_string()).collect();
    let reads = AtomicUsize::new(0);
    let read = |name: &str| {
        reads.fetch_add(1, Ordering::Relaxed);
        let number = match name {
            "v1" => Some(0),
            "referrers" => Some(2),
            _ if name.ends_with(".sig") => Some(1),
            _ if name.starts_with("sha256-") => Some(3),
            _ => digests.iter().position(|digest| digest == name),
        };
        number.map(|number| documents[number].clone()).unwrap_or_default()
    };
    let reference: ImageReference = "registry.example/app:v1".parse().expect("a valid reference");
    let keys = KEYS.each_ref().map(public_key);
    let signers = gantry_control_plane::fuzzing::signers(&read, &reference, image, keys.clone().into());

    assert!(reads.into_inner() <= READS_MAX);
    assert!(!signers.contains(&keys[1]), "a key that has signed nothing is accepted");
    // An index cannot list the image without having its digest, unless it is written with escapes.
    let may_list = documents[0].contains(&b'\\') || String::from_utf8_lossy(&documents[0]).contains(&image.hex());
    let subjects = [Some(image), may_list.then(|| sha256(&documents[0]))];
    let is_signed = subjects
        .into_iter()
        .flatten()
        .any(|subject| signed.iter().any(|statement| is_signature_of(statement, subject)));
    assert!(signers.is_empty() || is_signed, "an unsigned image is accepted");
    !signers.is_empty()
}

/// Adds each document that it signs to `signed`.
fn replace(letter: u8, document: &[u8], image: Digest, signed: &mut Vec<Value>) -> Option<Vec<u8>> {
    let envelope = match letter {
        b'i' => return Some(image.hex().into_bytes()),
        b'b' => return Some(BASE64_STANDARD.encode(document).into_bytes()),
        b's' => String::new(),
        b'e' => format!("DSSEv1 28 application/vnd.in-toto+json {} ", document.len()),
        _ => return None,
    };
    signed.extend(serde_json::from_slice::<Value>(document).ok());
    let signature = KEYS[0].sign(&SystemRandom::new(), &[envelope.as_bytes(), document].concat());
    Some(
        BASE64_STANDARD
            .encode(signature.expect("signing succeeds"))
            .into_bytes(),
    )
}

/// Returns whether a statement is one of cosign's two kinds of signature, and names a digest.
fn is_signature_of(statement: &Value, subject: Digest) -> bool {
    let claims = if statement["critical"]["type"] == "cosign container image signature" {
        statement["critical"]["image"].to_string()
    } else {
        String::new()
    };
    let is_bundled = statement["predicateType"] == "https://sigstore.dev/cosign/sign/v1";
    claims.contains(&subject.hex()) || (is_bundled && statement["subject"].to_string().contains(&subject.hex()))
}

fn public_key(key: &EcdsaKeyPair) -> String {
    let mut encoded = BASE64_STANDARD.decode(KEY_PREFIX).expect("valid base64");
    encoded.extend(&key.public_key().as_ref()[1..]);
    BASE64_STANDARD.encode(encoded)
}
