//! Pulls for a caller who may not read every image of the store.

use std::os::unix::fs::MetadataExt;
use std::process::Command;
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
        reuse: Reuse::Proven {
            previous: store.previous_version("shop", &reference(registry, name)),
        },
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

#[tokio::test(flavor = "multi_thread")]
async fn an_update_shares_files_with_the_previous_version() {
    let registry = FakeRegistry::start().await;
    let old = Image::new(1, &[1_100_000]);
    let new = rebuilt(1, 1_100_000);
    registry.add_image("app", "v1", &old);
    registry.add_image("app", "v2", &new);
    let (dir, store) = store();
    pull(&store, &registry, "app:v1").await.expect("the registry has it");
    store.record_use(old.digest(), "shop", &reference(&registry, "app:v1"));
    pull(&store, &registry, "app:v2").await.expect("the registry has it");

    let file = store.unpack(new.digest()).expect("unpacked")[0].join("file-0");
    let mut reflink = Command::new("cp");
    reflink.arg("--reflink=always").arg(&file).arg(dir.path());
    let has_reflinks = reflink.output().expect("cp is installed").status.success();
    let is_linked = file.metadata().expect("the file exists").nlink() == 2;
    assert_ne!(is_linked, has_reflinks);
}

/// Creates an image with the same file as `Image::new(seed, &[size])`, in a layer with another diff ID.
fn rebuilt(seed: u64, size: usize) -> Image {
    let mut tar = crate::image::tar_of("file-0", &crate::image::noise(seed, size));
    tar.extend_from_slice(&[0; 512]);
    Image::of_tars("amd64", &[tar])
}
