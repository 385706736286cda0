//! Searches in `repository.json`: a repository of distribution 2.8 by tag and digest, with the public keys `release` and `other`.
//!
//! | Tag | Signed with |
//! |---|---|
//! | `legacy` | cosign 2.6.0 |
//! | `bundle`; `index`, which lists `member` | cosign 3.0.4 |
//! | `mixed` | cosign 2.6.0, and cosign 3.0.4 with the other key |
//! | `attested` | `cosign attest` 3.0.4 |

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use gantry_image_spec::digest_of;
use gantry_model::{ApiError, Digest, ImageReference};
use serde_json::{Value, json};

use super::cosign::Mismatch;
use super::search::{Document, Search, Source};

/// The content of a document that cannot be read.
const OUTAGE: &str = "outage";

struct Repository(BTreeMap<String, String>);

#[tonic::async_trait]
impl Source for Repository {
    async fn read(&self, document: &Document) -> Result<Bytes, ApiError> {
        let name = match document {
            Document::Tag(tag) => tag.clone(),
            Document::Manifest(digest) | Document::Blob(digest) => digest.to_string(),
            Document::Referrers(_) => "referrers".to_string(),
        };
        let content = self.0.get(&name).cloned().unwrap_or_default();
        if content == OUTAGE {
            return Err(ApiError::unavailable("", OUTAGE));
        }
        Ok(content.into())
    }
}

impl Repository {
    fn new() -> Self {
        Self(serde_json::from_str(include_str!("repository.json")).expect("valid JSON"))
    }

    fn digest(&self, tag: &str) -> Digest {
        digest_of(self.0[tag].as_bytes())
    }

    fn signature_tag(&self, tag: &str, suffix: &str) -> String {
        format!("sha256-{}{suffix}", self.digest(tag).hex())
    }

    fn copy(&mut self, from: &str, to: &str) {
        self.0.insert(to.to_string(), self.0[from].clone());
    }

    /// Searches for the image of the tag `image` under the name `tag`, in another repository than cosign has signed it in.
    async fn search(&self, tag: &str, image: &str, key: &str) -> Search {
        let key: String = self.0[key].lines().filter(|line| !line.starts_with('-')).collect();
        let reference: ImageReference = format!("mirror.example/copy:{tag}").parse().expect("a valid reference");
        let mut search = Search {
            keys: [key].into(),
            ..Search::default()
        };
        search.run(self, &reference, self.digest(image)).await;
        search
    }

    async fn verify(&self, tag: &str) -> Result<(), Vec<Mismatch>> {
        let search = self.search(tag, tag, "release.pub").await;
        if search.signers.is_empty() {
            return Err(search.mismatches.into_iter().collect());
        }
        Ok(())
    }
}

#[tokio::test]
async fn either_format_is_accepted_with_its_key_only() {
    let repository = Repository::new();
    for tag in ["legacy", "bundle"] {
        assert_eq!(repository.verify(tag).await, Ok(()), "{tag}");
        let search = repository.search(tag, tag, "other.pub").await;
        assert!(search.signers.is_empty());
        assert_eq!(search.mismatches, BTreeSet::from([Mismatch::OtherKey]));
    }
    assert_eq!(repository.verify("unsigned").await, Err(Vec::new()));
}

#[tokio::test]
async fn neither_format_hides_the_other() {
    for key in ["release.pub", "other.pub"] {
        assert_eq!(Repository::new().search("mixed", "mixed", key).await.signers.len(), 1);
    }
}

#[tokio::test]
async fn an_attestation_is_no_signature() {
    assert_eq!(
        Repository::new().verify("attested").await,
        Err(vec![Mismatch::Attestation])
    );
}

#[tokio::test]
async fn a_copied_or_edited_signature_is_refused() {
    for (tag, suffix) in [("legacy", ".sig"), ("bundle", "")] {
        let mut repository = Repository::new();
        repository.copy(
            &repository.signature_tag(tag, suffix),
            &repository.signature_tag("unsigned", suffix),
        );
        assert_eq!(repository.verify("unsigned").await, Err(vec![Mismatch::OtherDigest]));

        let signed = repository.digest(tag).hex();
        let unsigned = repository.digest("unsigned").hex();
        for content in repository.0.values_mut() {
            let document: Value = serde_json::from_str(content).unwrap_or_default();
            *content = content.replace(&signed, &unsigned);
            if let Some(payload) = document["dsseEnvelope"]["payload"].as_str() {
                let statement = String::from_utf8(STANDARD.decode(payload).unwrap()).unwrap();
                *content = content.replace(payload, &STANDARD.encode(statement.replace(&signed, &unsigned)));
            }
        }
        assert_eq!(repository.verify("unsigned").await, Err(vec![Mismatch::OtherKey]));
    }
}

#[tokio::test]
async fn a_signed_index_covers_only_its_members() {
    let repository = Repository::new();
    assert_eq!(
        repository.search("index", "member", "release.pub").await.signers.len(),
        1
    );
    for tag in ["index", "legacy"] {
        assert!(
            repository
                .search(tag, "unsigned", "release.pub")
                .await
                .signers
                .is_empty()
        );
    }
}

#[tokio::test]
async fn the_tag_of_the_referrers_may_hold_the_image() {
    let mut repository = Repository::new();
    let tag = repository.signature_tag("bundle", "");
    let referrers = repository.0[&tag].clone();
    repository.copy("bundle", &tag);
    assert_eq!(repository.verify("bundle").await, Err(Vec::new()));
    repository.0.insert("referrers".to_string(), referrers);
    assert_eq!(repository.verify("bundle").await, Ok(()));
}

#[tokio::test]
async fn a_failure_or_a_flood_in_one_place_is_reported_and_hides_no_other() {
    let mut repository = Repository::new();
    repository.0.insert("referrers".to_string(), OUTAGE.to_string());
    assert_eq!(repository.verify("bundle").await, Ok(()));
    assert!(
        repository
            .search("unsigned", "unsigned", "release.pub")
            .await
            .failure
            .is_some()
    );

    let entries = vec![json!({ "digest": repository.digest("member") }); 1000];
    repository
        .0
        .insert("referrers".to_string(), json!({ "manifests": entries }).to_string());
    assert_eq!(repository.verify("bundle").await, Ok(()));
    assert_eq!(repository.verify("unsigned").await, Err(vec![Mismatch::TooMany]));
}
