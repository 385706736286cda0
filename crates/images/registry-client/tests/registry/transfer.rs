//! Successful pulls and pushes.

use std::fs;

use gantry_image_spec::Platform;
use gantry_registry_client::{Phase, Platforms, PullRequest, PushRequest, Reuse};

use crate::fake::{FakeRegistry, Fault, Response};
use crate::image::{INDEX_OCI, Image, digest_of, index_of};
use crate::{Steps, anonymous, client, options, plain, reference, store};

#[tokio::test(flavor = "multi_thread")]
async fn image_is_pulled_and_not_fetched_twice() {
    let registry = FakeRegistry::start().await;
    let image = Image::new(1, &[100_000, 10]);
    registry.add_image("team/app", "v1", &image);
    let (_dir, store) = store();
    let name = reference(&registry, "team/app:v1");
    let steps = Steps::default();
    let client = client(plain(&[&registry]));
    let keychain = anonymous();
    let request = PullRequest {
        reference: &name,
        platforms: Platforms::Host,
        keychain: &keychain,
        unpack: true,
        reuse: Reuse::Any,
    };
    let pulled = client
        .pull(&store, request.clone(), &steps.recorder())
        .await
        .expect("registry request succeeds");
    assert_eq!(
        (pulled.image, pulled.resolved, pulled.up_to_date),
        (image.digest(), image.digest(), false)
    );
    assert_eq!(store.resolve(&name), Some(image.digest()));
    let dirs = store.unpack(image.digest()).expect("unpacked");
    assert_eq!(
        fs::read(dirs[1].join("file-0")).expect("file of the base layer").len(),
        100_000
    );
    let phases = steps.phases(&image.layer(0).to_string());
    assert_eq!(phases.first(), Some(&Phase::Waiting));
    assert!(
        phases.ends_with(&[Phase::Done, Phase::Extracting, Phase::Done]),
        "{phases:?}"
    );

    let before = registry.requests_matching("/blobs/").len();
    let again = client
        .pull(&store, request, &steps.recorder())
        .await
        .expect("registry request succeeds");
    assert!(again.up_to_date);
    assert_eq!(
        registry.requests_matching("/blobs/").len(),
        before,
        "nothing is fetched twice"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn platform_is_selected_from_an_index() {
    let registry = FakeRegistry::start().await;
    let amd = Image::on("amd64", 1, &[10]);
    let arm = Image::on("arm64", 2, &[10]);
    registry.add_image("app", "amd", &amd);
    registry.add_image("app", "arm", &arm);
    let index = index_of(&[("amd64", &amd), ("arm64", &arm)]);
    registry.add_manifest("app", "all", INDEX_OCI, &index);
    let (_dir, store) = store();
    let client = client(plain(&[&registry]));
    let keychain = anonymous();
    let name = reference(&registry, "app:all");
    for (platform, image) in [("linux/arm64", &arm), ("linux/amd64", &amd)] {
        let platform = Platform::parse(platform);
        let request = PullRequest {
            reference: &name,
            platforms: Platforms::One(&platform),
            keychain: &keychain,
            unpack: false,
            reuse: Reuse::Any,
        };
        let pulled = client
            .pull(&store, request, &|_| {})
            .await
            .expect("registry request succeeds");
        assert_eq!(pulled.image, image.digest(), "{platform}");
        assert_eq!(pulled.resolved, digest_of(&index));
        assert_eq!(
            store.target(&name),
            Some(image.digest()),
            "the tag points to the requested platform's image"
        );
    }
    let riscv = Platform::parse("linux/riscv64");
    let request = PullRequest {
        reference: &name,
        platforms: Platforms::One(&riscv),
        keychain: &keychain,
        unpack: false,
        reuse: Reuse::Any,
    };
    let error = client
        .pull(&store, request, &|_| {})
        .await
        .expect_err("no such platform");
    let message = error.to_api_error().to_string();
    assert!(
        message.contains("no image for linux/riscv64; available: linux/amd64, linux/arm64"),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn pulled_image_can_be_pushed_to_another_registry() {
    let from = FakeRegistry::start().await;
    let to = FakeRegistry::start().await;
    let image = Image::new(3, &[2_900_000, 1_900_000, 10]);
    from.add_image("app", "v1", &image);
    let (_dir, store) = store();
    let mut options = plain(&[&from, &to]);
    options.chunk_bytes = 1 << 20;
    let client = client(options);
    let keychain = anonymous();
    let source = reference(&from, "app:v1");
    let pull = PullRequest {
        reference: &source,
        platforms: Platforms::Host,
        keychain: &keychain,
        unpack: false,
        reuse: Reuse::Any,
    };
    client
        .pull(&store, pull, &|_| {})
        .await
        .expect("registry request succeeds");
    let target = reference(&to, "other/app:v2");
    let push = PushRequest {
        reference: &target,
        image: Some(image.digest()),
        keychain: &keychain,
    };
    let steps = Steps::default();
    let pushed = client
        .push(&store, push.clone(), &steps.recorder())
        .await
        .expect("registry request succeeds");
    assert_eq!(pushed.digest, image.digest());
    assert_eq!(to.manifest("other/app", "v2"), Some(image.manifest.clone()));
    for (digest, bytes) in &image.blobs {
        assert_eq!(to.blob("other/app", *digest).as_ref(), Some(bytes), "{digest}");
    }
    let chunks = to.requests_matching("PATCH");
    assert_eq!(chunks.len(), 3 + 2, "2.9 MB and 1.9 MB in chunks of 1 MiB: {chunks:?}");
    assert!(chunks.iter().all(|chunk| chunk.body_len <= 1 << 20));
    // Small blobs are sent in the request that completes the upload.
    assert!(
        to.requests_matching("PUT /v2/other/app/blobs")
            .iter()
            .any(|recorded| recorded.body_len > 0)
    );
    let last = to.requests().last().map(|recorded| recorded.line());
    assert_eq!(last.as_deref(), Some("PUT /v2/other/app/manifests/v2"));

    let before = to.requests_matching("POST").len();
    client
        .push(&store, push, &steps.recorder())
        .await
        .expect("registry request succeeds");
    assert_eq!(
        to.requests_matching("POST").len(),
        before,
        "existing blobs are not uploaded again"
    );
    assert_eq!(steps.phases(&image.layer(0).to_string()).last(), Some(&Phase::Exists));
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_of_another_repository_are_mounted() {
    let registry = FakeRegistry::start().await;
    let image = Image::new(4, &[2_000_000]);
    registry.add_image("base", "v1", &image);
    let (_dir, store) = store();
    let client = client(plain(&[&registry]));
    let keychain = anonymous();
    let base = reference(&registry, "base:v1");
    let pull = PullRequest {
        reference: &base,
        platforms: Platforms::Host,
        keychain: &keychain,
        unpack: false,
        reuse: Reuse::Any,
    };
    client
        .pull(&store, pull, &|_| {})
        .await
        .expect("registry request succeeds");
    let target = reference(&registry, "mine:v1");
    let push = PushRequest {
        reference: &target,
        image: Some(image.digest()),
        keychain: &keychain,
    };
    let steps = Steps::default();
    client
        .push(&store, push, &steps.recorder())
        .await
        .expect("registry request succeeds");
    assert_eq!(steps.phases(&image.layer(0).to_string()).last(), Some(&Phase::Mounted));
    assert!(registry.requests_matching("PATCH").is_empty() && registry.blob("mine", image.layer(0)).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_http_is_allowed_only_on_loopback() {
    let registry = FakeRegistry::start().await;
    registry.add_image("app", "v1", &Image::new(5, &[10]));
    let keychain = anonymous();
    let loopback = client(options());
    let found = loopback
        .fetch_manifest(&reference(&registry, "app:v1"), &keychain)
        .await;
    found.expect("TLS was tried first, then plain HTTP");

    let dir = tempfile::TempDir::new().expect("create temp dir");
    let strict = gantry_registry_client::Options {
        // Configuring a CA disables the loopback exception.
        ca_files: vec![write_ca(dir.path())],
        ..options()
    };
    let error = client(strict)
        .fetch_manifest(&reference(&registry, "app:v1"), &keychain)
        .await;
    let message = error.expect_err("no TLS here").to_api_error().to_string();
    assert!(
        message.contains("plain HTTP instead of TLS") && message.contains("--plain-http"),
        "{message}"
    );
}

fn write_ca(dir: &std::path::Path) -> std::path::PathBuf {
    let path = dir.join("ca.pem");
    let key = rcgen::generate_simple_self_signed(vec!["test-ca".to_string()]).expect("a certificate");
    fs::write(&path, key.cert.pem()).expect("write file");
    path
}

#[tokio::test(flavor = "multi_thread")]
async fn mirrors_are_tried_first_with_fallback_to_the_origin() {
    let origin = FakeRegistry::start().await;
    let mirror = FakeRegistry::start().await;
    let image = Image::new(6, &[50_000, 60_000]);
    origin.add_image("app", "v1", &image);
    mirror.add_image("app", "v1", &image);
    let mut options = plain(&[&origin]);
    options
        .mirrors
        .insert(origin.name(), vec!["http://127.0.0.1:1".into(), mirror.url("")]);
    let client = client(options);
    let keychain = anonymous();
    let name = reference(&origin, "app:v1");
    // The mirror fails for one layer and corrupts the other.
    let broken = format!("GET /v2/app/blobs/{}", image.layer(0));
    for _ in 0..2 {
        mirror.fault(&broken, Fault::Respond(500, vec![], "{}"));
    }
    mirror.fault(format!("GET /v2/app/blobs/{}", image.layer(1)), Fault::WrongBytes);
    let (_dir, store) = store();
    let pull = PullRequest {
        reference: &name,
        platforms: Platforms::Host,
        keychain: &keychain,
        unpack: true,
        reuse: Reuse::Any,
    };
    let pulled = client
        .pull(&store, pull, &|_| {})
        .await
        .expect("falls back to the origin");
    assert_eq!(pulled.image, image.digest());
    assert!(
        origin.requests_matching("manifests").is_empty(),
        "the mirror had the manifest"
    );
    let mut fetched: Vec<_> = origin
        .requests_matching("/blobs/")
        .iter()
        .map(|recorded| recorded.line())
        .collect();
    fetched.sort();
    let mut expected = vec![broken, format!("GET /v2/app/blobs/{}", image.layer(1))];
    expected.sort();
    assert_eq!(fetched, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn tags_are_paginated() {
    let registry = FakeRegistry::start().await;
    registry.set_handler(|recorded| {
        if !recorded.target.starts_with("/v2/app/tags/list") {
            return None;
        }
        let (tags, next) = match recorded.target.contains("last=b") {
            false => (
                r#"{"tags":["a","b"]}"#,
                Some("</v2/app/tags/list?n=2&last=b>; rel=\"next\""),
            ),
            true => (r#"{"tags":["c"]}"#, None),
        };
        let answer = Response::new(200).body(tags);
        Some(
            next.into_iter()
                .fold(answer, |answer, next| answer.header("Link", next)),
        )
    });
    let tags = client(plain(&[&registry]))
        .tags(&reference(&registry, "app"), &anonymous())
        .await;
    assert_eq!(tags.expect("two pages"), ["a", "b", "c"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn index_is_pushed_only_when_complete() {
    let from = FakeRegistry::start().await;
    let to = FakeRegistry::start().await;
    let amd = Image::on("amd64", 11, &[10]);
    let arm = Image::on("arm64", 12, &[10]);
    from.add_image("app", "amd", &amd);
    from.add_image("app", "arm", &arm);
    let index = index_of(&[("arm64", &arm), ("amd64", &amd)]);
    from.add_manifest("app", "all", INDEX_OCI, &index);
    let host = if cfg!(target_arch = "aarch64") { &arm } else { &amd };
    let client = client(plain(&[&from, &to]));
    let keychain = anonymous();
    let name = reference(&from, "app:all");
    let (_dir, store) = store();
    let pull = |platforms| PullRequest {
        reference: &name,
        platforms,
        keychain: &keychain,
        unpack: false,
        reuse: Reuse::Any,
    };
    let pulled = client
        .pull(&store, pull(Platforms::Host), &|_| {})
        .await
        .expect("registry request succeeds");
    assert_eq!(pulled.image, host.digest());
    assert_eq!(store.target(&name), Some(digest_of(&index)));
    assert_eq!(store.resolve(&name), Some(host.digest()));

    // Only one of the two images is present, so only that image can be pushed.
    let push = |target| PushRequest {
        reference: target,
        image: store.target(&name),
        keychain: &keychain,
    };
    let half = reference(&to, "app:half");
    let pushed = client
        .push(&store, push(&half), &|_| {})
        .await
        .expect("registry request succeeds");
    assert_eq!(pushed.digest, host.digest());

    client
        .pull(&store, pull(Platforms::All), &|_| {})
        .await
        .expect("registry request succeeds");
    let whole = reference(&to, "app:whole");
    let pushed = client
        .push(&store, push(&whole), &|_| {})
        .await
        .expect("registry request succeeds");
    assert_eq!(pushed.digest, digest_of(&index));
    assert_eq!(to.manifest("app", "whole"), Some(index));
    for image in [&amd, &arm] {
        assert_eq!(
            to.manifest("app", &image.digest().to_string()).as_ref(),
            Some(&image.manifest)
        );
        assert!(to.blob("app", image.layer(0)).is_some());
    }
}
