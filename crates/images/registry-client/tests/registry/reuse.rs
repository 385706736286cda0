//! Pulls for a caller who may not read every image of the store.

use std::sync::Arc;

use gantry_image_store::Store;
use gantry_registry_client::{Platforms, PullRequest, Result, Reuse};

use crate::fake::FakeRegistry;
use crate::image::{INDEX_OCI, Image, digest_of, index_of};
use crate::{anonymous, client, plain, reference, store};

async fn pull(store: &Arc<Store>, registry: &FakeRegistry, name: &str) -> Result<()> {
    let request = PullRequest {
        reference: &reference(registry, name),
        platforms: Platforms::Host,
        keychain: &anonymous(),
        unpack: true,
        reuse: Reuse::Proven,
    };
    client(plain(&[registry])).pull(store, request, &|_| {}).await.map(drop)
}

fn downloads(registry: &FakeRegistry, image: &Image) -> usize {
    let requests = registry.requests_matching(&image.layer(0).to_string());
    requests.iter().filter(|request| request.method == "GET").count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_layer_is_downloaded_once_from_each_registry() {
    let first = FakeRegistry::start().await;
    let second = FakeRegistry::start().await;
    let base = Image::new(1, &[100_000]);
    let derived = Image::new(1, &[100_000, 10]);
    let (_dir, store) = store();
    for registry in [&first, &second] {
        registry.add_image("base", "v1", &base);
        registry.add_image("derived", "v1", &derived);
        pull(&store, registry, "base:v1").await.expect("the registry has it");
        pull(&store, registry, "derived:v1").await.expect("the registry has it");
        assert_eq!(downloads(registry, &base), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn naming_stored_blobs_does_not_obtain_them() {
    let owner = FakeRegistry::start().await;
    let other = FakeRegistry::start().await;
    let private = Image::new(1, &[100]);
    owner.add_image("private", "v1", &private);
    let (_dir, store) = store();
    pull(&store, &owner, "private:v1").await.expect("the registry has it");

    // The same blobs under another digest.
    let mut copy = Image::new(1, &[100]);
    copy.manifest.push(b'\n');
    for registry in [&owner, &other] {
        registry.add_manifest("copy", "v1", &copy.media_type, &copy.manifest);
        let error = pull(&store, registry, "copy:v1").await.expect_err("it has no blobs");
        assert!(error.to_string().contains("404"), "{error}");
    }
    for (_, bytes) in &mut copy.blobs {
        bytes.fill(0);
    }
    other.add_image("copy", "v1", &copy);
    let error = pull(&store, &other, "copy:v1").await.expect_err("it has other content");
    assert!(
        error.to_string().contains(&digest_of(&copy.blobs[0].1).to_string()),
        "{error}"
    );

    // The manifest is left as a blob, which an index must not turn into an image.
    let own = Image::new(2, &[100]);
    other.add_image("own", "v1", &own);
    other.add_manifest("own", "all", INDEX_OCI, &index_of(&[("amd64", &own), ("arm64", &copy)]));
    pull(&store, &other, "own:all")
        .await
        .expect("the registry has one platform");
    assert!(store.blob_size(copy.digest()).is_some() && store.info(copy.digest()).is_err());
}
