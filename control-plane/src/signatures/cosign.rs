//! Verifies one layer of a signature manifest, in either format of cosign.
//!
//! **Invariant:** only signed bytes decide what was signed. The repository in a legacy signature is ignored: a bundle has none, and a
//! mirror's copy of an image has the same signature.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use gantry_model::Digest;
use serde::Deserialize;
use serde_json::Value;

const LEGACY_LAYER: &str = "application/vnd.dev.cosign.simplesigning.v1+json";
const LEGACY_ANNOTATION: &str = "dev.cosignproject.cosign/signature";
const LEGACY_TYPE: &str = "cosign container image signature";
const BUNDLE_LAYER_PREFIX: &str = "application/vnd.dev.sigstore.bundle";
const STATEMENT_TYPE: &str = "application/vnd.in-toto+json";
const SIGNATURE_PREDICATE: &str = "https://sigstore.dev/cosign/sign/v1";

/// Largest layer that can be a signature. Larger bundles are attestations, such as lists of packages.
const LAYER_BYTES_MAX: u64 = 64 << 10;

/// Bytes before the curve point in the `SubjectPublicKeyInfo` of a P-256 key (RFC 5480).
const KEY_HEADER_BYTES: usize = 26;

/// What was found instead of a valid signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Mismatch {
    #[error("a signature by another key")]
    OtherKey,
    #[error("a signature for another digest")]
    OtherDigest,
    #[error("a keyless signature, which is not supported")]
    Keyless,
    #[error("an attestation, which is not a signature")]
    Attestation,
    #[error("an artifact that is not a cosign signature")]
    OtherFormat,
    #[error("more artifacts than are read")]
    TooMany,
}

/// An entry of a manifest or an index.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descriptor {
    pub(super) digest: Digest,
    #[serde(default)]
    media_type: String,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

impl Descriptor {
    /// Returns whether the layer is worth fetching.
    pub(super) fn may_be_signature(&self) -> bool {
        self.size <= LAYER_BYTES_MAX
            && (self.media_type == LEGACY_LAYER || self.media_type.starts_with(BUNDLE_LAYER_PREFIX))
    }
}

/// Returns the one of `keys` with which a layer signs the manifest `signed`.
pub(super) fn verify(
    layer: &Descriptor,
    content: &[u8],
    signed: Digest,
    keys: &BTreeSet<String>,
) -> Result<String, Mismatch> {
    let document = parse(content)?;
    if layer.media_type != LEGACY_LAYER {
        return verify_bundle(&document, signed, keys);
    }
    let signature = decode(layer.annotations.get(LEGACY_ANNOTATION).map(String::as_str))?;
    let critical = &document["critical"];
    if critical["type"] != LEGACY_TYPE {
        return Err(Mismatch::OtherFormat);
    }
    if critical["image"]["docker-manifest-digest"]
        .as_str()
        .and_then(|text| text.parse::<Digest>().ok())
        != Some(signed)
    {
        return Err(Mismatch::OtherDigest);
    }
    let has_certificate = layer.annotations.contains_key("dev.sigstore.cosign/certificate");
    signer(content, &signature, keys).ok_or(if has_certificate {
        Mismatch::Keyless
    } else {
        Mismatch::OtherKey
    })
}

fn verify_bundle(bundle: &Value, signed: Digest, keys: &BTreeSet<String>) -> Result<String, Mismatch> {
    let envelope = &bundle["dsseEnvelope"];
    let payload = decode(envelope["payload"].as_str())?;
    // The envelope of a bundle has exactly one signature.
    let signature = decode(envelope["signatures"][0]["sig"].as_str())?;
    let statement = parse(&payload)?;
    if statement["predicateType"] != SIGNATURE_PREDICATE {
        return Err(Mismatch::Attestation);
    }
    let hex = signed.hex();
    let mut subjects = statement["subject"].as_array().into_iter().flatten();
    if !subjects.any(|subject| subject["digest"]["sha256"] == hex) {
        return Err(Mismatch::OtherDigest);
    }
    let mut message = format!("DSSEv1 {} {STATEMENT_TYPE} {} ", STATEMENT_TYPE.len(), payload.len()).into_bytes();
    message.extend(payload);
    let has_key = bundle["verificationMaterial"]["publicKey"].is_object();
    signer(&message, &signature, keys).ok_or(if has_key { Mismatch::OtherKey } else { Mismatch::Keyless })
}

fn signer(message: &[u8], signature: &[u8], keys: &BTreeSet<String>) -> Option<String> {
    keys.iter().find(|key| has_signed(key, message, signature)).cloned()
}

fn has_signed(key: &str, message: &[u8], signature: &[u8]) -> bool {
    let encoded = STANDARD.decode(key).unwrap_or_default();
    let point = encoded.get(KEY_HEADER_BYTES..).unwrap_or_default();
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point)
        .verify(message, signature)
        .is_ok()
}

fn parse(content: &[u8]) -> Result<Value, Mismatch> {
    if content.len() as u64 > LAYER_BYTES_MAX {
        return Err(Mismatch::OtherFormat);
    }
    serde_json::from_slice(content).map_err(|_| Mismatch::OtherFormat)
}

fn decode(text: Option<&str>) -> Result<Vec<u8>, Mismatch> {
    text.and_then(|text| STANDARD.decode(text).ok())
        .ok_or(Mismatch::OtherFormat)
}
