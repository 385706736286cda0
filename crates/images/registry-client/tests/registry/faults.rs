//! Registries that stall, misreport, disconnect or send garbage. Transient errors are retried, others are reported
//! clearly, and the store stays consistent.

use gantry_image_store::{ImageError, Store};
use gantry_model::ErrorCode;
use gantry_registry_client::{Client, Phase, Platforms, PullRequest, Pulled, PushRequest, Result, Reuse, Step};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

use crate::fake::{FakeRegistry, Fault, Response};
use crate::image::{INDEX_OCI, Image, digest_of, index_of};
use crate::{Steps, anonymous, client, plain, reference, store, with_short_stall_timeout};

async fn pull(client: &Client, store: &Arc<Store>, registry: &FakeRegistry) -> Result<Pulled> {
    pull_with_progress(client, store, registry, |_| {}).await
}

async fn pull_with_progress(
    client: &Client,
    store: &Arc<Store>,
    registry: &FakeRegistry,
    on_step: impl Fn(Step) + Send + Sync,
) -> Result<Pulled> {
    let keychain = anonymous();
    let name = reference(registry, "app:v1");
    let request = PullRequest {
        reference: &name,
        platforms: Platforms::Host,
        keychain: &keychain,
        unpack: true,
        reuse: Reuse::Any,
    };
    client.pull(store, request, &on_step).await
}

/// A registry with one image.
async fn with_image(layer_sizes: &[usize]) -> (FakeRegistry, Image) {
    let registry = FakeRegistry::start().await;
    let image = Image::new(9, layer_sizes);
    registry.add_image("app", "v1", &image);
    (registry, image)
}

fn blob(image: &Image, layer: usize) -> String {
    format!("GET /v2/app/blobs/{}", image.layer(layer))
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_download_resumes() {
    let (registry, image) = with_image(&[300_000]).await;
    let size = image.layer_bytes(0).len();
    registry.fault(blob(&image, 0), Fault::TruncateAt(100_000));
    registry.fault(blob(&image, 0), Fault::StallAt(50_000));
    registry.fault(blob(&image, 0), Fault::Respond(503, vec![], "{}"));
    registry.fault(blob(&image, 0), Fault::Hangup);
    let (_dir, store) = store();
    let pulled = pull(
        &client(with_short_stall_timeout(plain(&[&registry]))),
        &store,
        &registry,
    )
    .await
    .expect("download resumes");
    assert_eq!(pulled.image, image.digest());
    let ranges: Vec<_> = registry
        .requests_matching(&blob(&image, 0))
        .iter()
        .map(|request| request.header("range").map(str::to_string))
        .collect();
    let rest = |from: usize| Some(format!("bytes={from}-"));
    assert_eq!(
        ranges,
        [None, rest(100_000), rest(150_000), rest(150_000), rest(150_000)],
        "of {size}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn download_restarts_without_range_support() {
    let (registry, image) = with_image(&[300_000]).await;
    registry.fault(blob(&image, 0), Fault::TruncateAt(100_000));
    registry.fault(blob(&image, 0), Fault::IgnoreRange);
    let (_dir, store) = store();
    let pulled = pull(&client(plain(&[&registry])), &store, &registry).await;
    assert_eq!(pulled.expect("download restarts").image, image.digest());
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_download_survives_failure_and_restart() {
    let (registry, image) = with_image(&[300_000]).await;
    registry.fault(blob(&image, 0), Fault::TruncateAt(100_000));
    for _ in 0..4 {
        registry.fault(blob(&image, 0), Fault::Hangup);
    }
    let (dir, store) = store();
    let error = pull(&client(plain(&[&registry])), &store, &registry)
        .await
        .expect_err("pull fails");
    let error = error.to_api_error();
    assert_eq!(error.code, ErrorCode::Unavailable, "{error}");
    assert!(
        error
            .object
            .contains(&format!("blob {} of {}/app", image.layer(0), registry.name())),
        "{error}"
    );
    assert_eq!(store.partial_len(image.layer(0)), 100_000);
    assert!(
        matches!(store.info(image.digest()), Err(ImageError::NotFound { .. })),
        "an incomplete image is not visible"
    );
    drop(store);

    let store = Arc::new(Store::open(dir.path().join("images")).expect("reopen the store"));
    let before = registry.requests().len();
    pull(&client(plain(&[&registry])), &store, &registry)
        .await
        .expect("retry succeeds");
    let request = registry.requests();
    let requested = request[before..]
        .iter()
        .find(|request| request.line() == blob(&image, 0))
        .expect("layer request");
    assert_eq!(requested.header("range"), Some("bytes=100000-"));
}

#[tokio::test(flavor = "multi_thread")]
async fn short_rate_limits_are_awaited_and_long_ones_reported() {
    let (registry, image) = with_image(&[10]).await;
    let limit = |seconds: &str| {
        let headers = vec![("Retry-After", seconds.to_string())];
        Fault::Respond(
            429,
            headers,
            r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"pull rate limit"}]}"#,
        )
    };
    registry.fault(blob(&image, 0), limit("1"));
    let (_dir, store) = store();
    let client = client(plain(&[&registry]));
    pull(&client, &store, &registry).await.expect("short delay is awaited");

    registry.fault("GET /v2/app/manifests", limit("21600"));
    let error = pull(&client, &store, &registry)
        .await
        .expect_err("long delay is not awaited")
        .to_api_error();
    assert_eq!(error.code, ErrorCode::Exhausted);
    let text = error.to_string();
    assert!(
        text.contains("pull rate limit") && text.contains("21600 s") && text.contains("gantry login"),
        "{text}"
    );
    assert_eq!(registry.requests_matching("manifests").len(), 2, "no retries");
}

#[tokio::test(flavor = "multi_thread")]
async fn persistent_server_error_is_reported_after_retries() {
    let registry = FakeRegistry::start().await;
    registry.set_handler(|_| {
        Some(Response::new(500).body(r#"{"errors":[{"code":"UNKNOWN","message":"disk\u001b[31m full"}]}"#))
    });
    let (_dir, store) = store();
    let error = pull(&client(plain(&[&registry])), &store, &registry)
        .await
        .expect_err("pull fails")
        .to_api_error();
    assert_eq!(error.code, ErrorCode::Unavailable);
    let text = error.to_string();
    assert!(
        text.contains("500 Internal Server Error") && text.contains("disk [31m full"),
        "{text}"
    );
    assert_eq!(registry.requests().len(), 5, "bounded");
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_registry_times_out() {
    let registry = FakeRegistry::start().await;
    let mut options = with_short_stall_timeout(plain(&[&registry]));
    options.timing.attempts_max = 2;
    for _ in 0..options.timing.attempts_max {
        registry.fault("GET", Fault::NoResponse);
    }
    let (_dir, store) = store();
    let error = pull(&client(options), &store, &registry)
        .await
        .expect_err("timeout")
        .to_api_error();
    assert_eq!(error.code, ErrorCode::Timeout);
    assert!(error.reason.contains("transfer stalled"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn html_pages_are_not_mistaken_for_content() {
    let page = || vec![("Content-Type", "text/html; charset=utf-8".to_string())];
    for (status, body) in [
        (200, "<!doctype html><title>Log in to the WiFi</title>"),
        (404, "<html>not here</html>"),
    ] {
        let (registry, image) = with_image(&[10]).await;
        registry.fault("GET /v2/app/manifests", Fault::Respond(status, page(), body));
        let (_dir, store) = store();
        let client = client(plain(&[&registry]));
        let error = pull(&client, &store, &registry)
            .await
            .expect_err("HTML page")
            .to_api_error()
            .to_string();
        assert!(error.contains("): text/html: <"), "{error}");
        assert!(error.contains("no proxy or login page"), "{error}");
        // The same page instead of a blob.
        if status == 200 {
            for _ in 0..5 {
                registry.fault(blob(&image, 0), Fault::Respond(200, page(), body));
            }
            let error = pull(&client, &store, &registry)
                .await
                .expect_err("HTML page")
                .to_api_error()
                .to_string();
            assert!(error.contains("not a registry response"), "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn digest_mismatches_are_detected() {
    // Cases: a manifest by digest, a manifest by tag with a wrong header, and a layer.
    let (registry, image) = with_image(&[5_000]).await;
    let (_dir, store) = store();
    let client = client(plain(&[&registry]));
    let keychain = anonymous();
    let pinned = reference(&registry, "app").without_digest().with_digest(image.digest());
    let other = Image::new(99, &[1]);
    registry.add_manifest("app", "v1", &other.media_type, &other.manifest);
    let manifest = other.manifest.clone();
    registry.set_handler(move |request| {
        let is_pinned = request.target.contains("/manifests/sha256");
        is_pinned.then(|| {
            Response::new(200)
                .header("Content-Type", crate::image::MANIFEST_OCI)
                .body(manifest.clone())
        })
    });
    let error = client
        .fetch_manifest(&pinned, &keychain)
        .await
        .expect_err("another manifest");
    let expected = format!(
        "digest mismatch: got {}, expected {}",
        digest_of(&other.manifest),
        image.digest()
    );
    assert!(error.to_api_error().to_string().contains(&expected), "{error}");

    registry.set_handler(|_| None);
    registry.add_image("app", "v1", &image);
    registry.fault(blob(&image, 0), Fault::WrongBytes);
    pull(&client, &store, &registry).await.expect("retry succeeds");

    let (registry, image) = with_image(&[7_000]).await;
    for _ in 0..2 {
        registry.fault(blob(&image, 0), Fault::WrongBytes);
    }
    let client = crate::client(plain(&[&registry]));
    let error = pull(&client, &store, &registry)
        .await
        .expect_err("digest mismatch")
        .to_api_error();
    assert_eq!(error.code, ErrorCode::Invalid);
    assert!(error.to_string().contains(&image.layer(0).to_string()), "{error}");
    assert_eq!(store.partial_len(image.layer(0)), 0, "corrupt content is discarded");
}

#[tokio::test(flavor = "multi_thread")]
async fn size_mismatches_are_detected() {
    let (registry, image) = with_image(&[5_000]).await;
    for _ in 0..5 {
        registry.fault(blob(&image, 0), Fault::OverstateLength(7));
    }
    let (_dir, store) = store();
    let error = pull(&client(plain(&[&registry])), &store, &registry)
        .await
        .expect_err("size mismatch")
        .to_api_error();
    let size = image.layer_bytes(0).len();
    assert!(
        error
            .reason
            .contains(&format!("size mismatch: got {} bytes, expected {size}", size + 7)),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn manifest_size_is_limited() {
    let registry = FakeRegistry::start().await;
    let mut huge = vec![b'{'; 1];
    huge.resize(5 << 20, b' ');
    registry.add_manifest("app", "v1", crate::image::MANIFEST_OCI, &huge);
    let (_dir, store) = store();
    let error = pull(&client(plain(&[&registry])), &store, &registry)
        .await
        .expect_err("5 MiB")
        .to_api_error();
    assert!(error.reason.contains("larger than 4"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn redirects_are_followed_and_loops_detected() {
    let registry = FakeRegistry::start().await;
    let storage = FakeRegistry::start().await;
    let image = Image::new(10, &[5_000]);
    registry.add_image("app", "v1", &image);
    storage.add_image("app", "v1", &image);
    let target = storage.clone();
    registry.set_handler(move |request| {
        let is_blob = request.target.contains("/blobs/");
        is_blob.then(|| Response::new(307).header("Location", target.url(&request.target)))
    });
    let (_dir, store) = store();
    let client = client(plain(&[&registry, &storage]));
    pull(&client, &store, &registry).await.expect("redirect is followed");

    registry.set_handler(|request| {
        let is_manifest = request.target.contains("/manifests/");
        is_manifest.then(|| Response::new(302).header("Location", request.target.clone()))
    });
    let error = pull(&client, &store, &registry)
        .await
        .expect_err("redirect loop")
        .to_api_error()
        .to_string();
    assert!(error.contains("stopped after 10 redirects"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_port_fails_quickly() {
    let registry = FakeRegistry::start().await;
    let (_dir, store) = store();
    let mut options = plain(&[&registry]);
    options.plain_http.insert("127.0.0.1:1".into());
    let name = "127.0.0.1:1/app:v1".parse().expect("a reference");
    let keychain = anonymous();
    let request = PullRequest {
        reference: &name,
        platforms: Platforms::Host,
        keychain: &keychain,
        unpack: false,
        reuse: Reuse::Any,
    };
    let error = client(options)
        .pull(&store, request, &|_| {})
        .await
        .expect_err("connection refused")
        .to_api_error();
    assert_eq!(error.code, ErrorCode::Unavailable);
    assert!(
        error.to_string().contains("failed to connect to 127.0.0.1:1"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_upload_resumes_at_the_registry_offset() {
    let from = FakeRegistry::start().await;
    let to = FakeRegistry::start().await;
    let image = Image::new(11, &[3_000_000]);
    from.add_image("app", "v1", &image);
    let (_dir, store) = store();
    let mut options = plain(&[&from, &to]);
    options.chunk_bytes = 2 << 20;
    let client = client(options);
    pull(&client, &store, &from).await.expect("registry request succeeds");
    to.fault("PATCH", Fault::HangupInUpload(500_000));
    to.fault("PATCH", Fault::Respond(502, vec![], "bad gateway"));
    to.fault("PUT /v2/new/blobs", Fault::Hangup);
    to.fault("PUT /v2/new/manifests", Fault::Respond(500, vec![], "{}"));
    let keychain = anonymous();
    let target = reference(&to, "new:v1");
    let request = PushRequest {
        reference: &target,
        image: Some(image.digest()),
        keychain: &keychain,
    };
    let steps = Steps::default();
    client
        .push(&store, request, &steps.recorder())
        .await
        .expect("upload resumes");
    assert_eq!(to.blob("new", image.layer(0)).as_deref(), Some(image.layer_bytes(0)));
    assert!(steps.phases(&image.layer(0).to_string()).contains(&Phase::Retrying));
    let offsets: Vec<_> = to
        .requests_matching("PATCH")
        .iter()
        .map(|seen| {
            seen.header("content-range")
                .unwrap_or_default()
                .split('-')
                .next()
                .unwrap_or_default()
                .to_string()
        })
        .collect();
    // The 502 was sent after the registry had accepted the chunk.
    assert_eq!(offsets, ["0", "500000", "2597152"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_upload_reports_the_reason() {
    let from = FakeRegistry::start().await;
    let to = FakeRegistry::start().await;
    let image = Image::new(12, &[10]);
    from.add_image("app", "v1", &image);
    let (_dir, store) = store();
    let client = client(plain(&[&from, &to]));
    pull(&client, &store, &from).await.expect("registry request succeeds");
    to.set_handler(|seen| {
        let body = r#"{"errors":[{"code":"DENIED","message":"quota exceeded"}]}"#;
        (seen.method == "POST").then(|| Response::new(403).body(body))
    });
    let keychain = anonymous();
    let target = reference(&to, "new:v1");
    let request = PushRequest {
        reference: &target,
        image: Some(image.digest()),
        keychain: &keychain,
    };
    let error = client
        .push(&store, request, &|_| {})
        .await
        .expect_err("rejected")
        .to_api_error();
    assert_eq!(error.code, ErrorCode::Denied);
    assert!(
        error.to_string().contains("quota exceeded") && error.to_string().contains("/new"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn downloads_run_at_the_concurrency_limit() {
    // Twelve layers; the registry responds only when three requests are pending.
    let (registry, image) = with_image(&[10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21]).await;
    registry.gate_blob_downloads(3, image.blobs[0].0);
    let (_dir, store) = store();
    pull(&client(plain(&[&registry])), &store, &registry)
        .await
        .expect("three concurrent downloads");
    assert_eq!(registry.max_concurrent_downloads(), 3);
    assert_eq!(registry.requests_matching("/blobs/").len(), image.blobs.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn local_corruption_is_not_blamed_on_the_registry() {
    let from = FakeRegistry::start().await;
    let to = FakeRegistry::start().await;
    let image = Image::new(13, &[2_000_000]);
    from.add_image("app", "v1", &image);
    let (dir, store) = store();
    let client = client(plain(&[&from, &to]));
    pull(&client, &store, &from).await.expect("registry request succeeds");
    let path = dir.path().join("images/blobs/sha256").join(image.layer(0).hex());
    std::fs::write(&path, vec![7; image.layer_bytes(0).len()]).expect("corrupt the blob");
    let keychain = anonymous();
    let target = reference(&to, "new:v1");
    let request = PushRequest {
        reference: &target,
        image: Some(image.digest()),
        keychain: &keychain,
    };
    let error = client
        .push(&store, request, &|_| {})
        .await
        .expect_err("corrupt")
        .to_api_error()
        .to_string();
    assert!(error.contains("corrupt on disk"), "{error}");
    assert_eq!(to.manifest("new", "v1"), None);
}

/// A file system of a few megabytes, unmounted on drop.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn new() -> Self {
        let dir = tempfile::TempDir::new().expect("create temp dir");
        let mounted = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=4m", "tmpfs"])
            .arg(dir.path())
            .status()
            .expect("mount runs");
        assert!(mounted.success(), "this test mounts a tmpfs, which needs root");
        Self(dir)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A failed unmount is visible anyway, because the directory then cannot be removed.
        let _ = std::process::Command::new("umount").arg(self.0.path()).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_is_reported_and_store_stays_consistent() {
    let (registry, image) = with_image(&[1_000_000, 6_000_000]).await;
    let disk = SmallDisk::new();
    let store = Arc::new(Store::open(disk.0.path().join("images")).expect("a fresh store"));
    let client = client(plain(&[&registry]));
    let error = pull(&client, &store, &registry)
        .await
        .expect_err("disk is full")
        .to_api_error();
    let text = error.to_string();
    assert!(
        text.contains("No space left on device") && text.contains("free some space"),
        "{text}"
    );
    assert!(matches!(store.info(image.digest()), Err(ImageError::NotFound { .. })));
    // The store is consistent, and a smaller image fits once the leftovers are pruned.
    registry.add_image("app", "v1", &Image::new(40, &[100_000]));
    // An aborted transfer may still be closing its file.
    let fits = async {
        loop {
            store.prune(&std::collections::BTreeSet::new()).expect("prune succeeds");
            if pull(&client, &store, &registry).await.is_ok() {
                break;
            }
        }
    };
    let fits = tokio::time::timeout(Duration::from_secs(30), fits).await;
    fits.expect("a small image fits after pruning");
}

#[tokio::test(flavor = "multi_thread")]
async fn unavailable_mirror_is_tried_only_once() {
    let origin = FakeRegistry::start().await;
    let mirror = FakeRegistry::start().await;
    let image = Image::new(14, &[10, 20, 30]);
    origin.add_image("app", "v1", &image);
    for _ in 0..10 {
        mirror.fault("GET", Fault::Hangup);
    }
    let mut options = plain(&[&origin]);
    options.mirrors.insert(origin.name(), vec![mirror.url("")]);
    let (_dir, store) = store();
    let client = client(options);
    pull(&client, &store, &origin).await.expect("falls back to the origin");
    let requested: Vec<_> = mirror.requests().iter().map(|request| request.line()).collect();
    assert!(requested.iter().all(|line| line.contains("manifests")), "{requested:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_of_a_failed_pull_survive_gc_until_the_retry() {
    let (registry, image) = with_image(&[100_000, 200_000]).await;
    let permit = Arc::new(Semaphore::new(0));
    registry.fault(blob(&image, 1), Fault::RefuseAfter(permit.clone()));
    let (_dir, store) = store();
    let client = client(plain(&[&registry]));
    let first = image.layer(0).to_string();
    let on_step = |step: Step| {
        if step.what == first && step.phase == Phase::Done {
            permit.add_permits(1);
        }
    };
    let pulled = tokio::time::timeout(
        Duration::from_secs(60),
        pull_with_progress(&client, &store, &registry, on_step),
    )
    .await;
    let pulled = pulled.expect("pull finishes");
    pulled.expect_err("one layer is denied");
    store.prune(&std::collections::BTreeSet::new()).expect("prune succeeds");
    let before = registry.requests_matching("GET").len();
    pull(&client, &store, &registry).await.expect("retry succeeds");
    let fetched: Vec<_> = registry.requests_matching("GET")[before..]
        .iter()
        .map(|request| request.line())
        .filter(|line| line.contains("/blobs/"))
        .collect();
    assert_eq!(fetched, [blob(&image, 1)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manifest_with_too_many_layers_is_refused_before_any_download() {
    let registry = FakeRegistry::start().await;
    let blob = format!(r#"{{"mediaType":"","digest":"{}","size":1}}"#, digest_of(b"a"));
    let layers = [blob.as_str(); gantry_image_store::limits::IMAGE_LAYERS_MAX + 1].join(",");
    let manifest = format!(r#"{{"schemaVersion":2,"config":{blob},"layers":[{layers}]}}"#);
    registry.set_handler(move |_| Some(Response::new(200).body(manifest.clone())));
    let (_dir, store) = store();
    let pulled = pull(&client(plain(&[&registry])), &store, &registry).await;
    let error = pulled.expect_err("too many layers").to_api_error();
    assert!(error.reason.contains("layers"), "{error}");
    assert!(registry.requests_matching("/blobs/").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_indexes_share_the_limit_on_entries() {
    let (registry, image) = with_image(&[10]).await;
    let inner = index_of(&[("amd64", &image); gantry_registry_client::limits::INDEX_CHILDREN_MAX]);
    registry.add_manifest("app", "inner", INDEX_OCI, &inner);
    let entry =
        serde_json::json!({"mediaType": INDEX_OCI, "digest": digest_of(&inner).to_string(), "size": inner.len()});
    let outer = serde_json::json!({"schemaVersion": 2, "mediaType": INDEX_OCI, "manifests": [entry]});
    registry.add_manifest("app", "outer", INDEX_OCI, outer.to_string().as_bytes());
    let (_dir, store) = store();
    let request = PullRequest {
        reference: &reference(&registry, "app:outer"),
        platforms: Platforms::All,
        keychain: &anonymous(),
        unpack: false,
        reuse: Reuse::Any,
    };
    let pulled = client(plain(&[&registry])).pull(&store, request, &|_: Step| {}).await;
    let error = pulled.expect_err("too many entries").to_api_error();
    assert!(error.reason.contains("index has more than"), "{error}");
}
