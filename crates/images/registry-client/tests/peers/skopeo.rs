//! Interoperability with Docker's registry and skopeo, in both directions.

use std::fs;
use std::process::Command;

use gantry_dialer::Dialer;
use gantry_model::ErrorCode;
use gantry_registry_client::{Client, Options, Platforms, PullRequest, Reuse};
use serde_json::Value;
use std::sync::Arc;
use tempfile::TempDir;

use crate::image::{Image, digest_of};
use crate::registry::{PASSWORD, Registry, USER};
use crate::{TestClient, files, have, run};

fn creds() -> String {
    format!("{USER}:{PASSWORD}")
}

#[tokio::test(flavor = "multi_thread")]
async fn skopeo_reads_what_we_push() {
    let (Some(registry), true) = (Registry::start(), have(&["skopeo"])) else {
        return;
    };
    let side = TestClient::new(&registry);
    let image = Image::new(1, &[3_000_000, 700, 0]);
    let name = registry.reference("deep/er/app:v1");
    let pushed = side.push(&image, &name).await.expect("pushed");
    let source = format!("docker://{name}");
    let certs = registry.own_certs_dir();
    let inspected = run(Command::new("skopeo")
        .arg("inspect")
        .arg("--cert-dir")
        .arg(&certs)
        .args(["--creds", &creds(), &source]));
    let inspected: Value = serde_json::from_slice(&inspected.stdout).expect("JSON");
    assert_eq!(inspected["Digest"], pushed.digest.to_string());
    assert_eq!(inspected["RepoTags"][0], "v1");

    let dir = TempDir::new().expect("create temp dir");
    let target = format!("dir:{}", dir.path().display());
    run(Command::new("skopeo")
        .arg("copy")
        .arg("--src-cert-dir")
        .arg(&certs)
        .args(["--src-creds", &creds(), &source, &target]));
    for (digest, bytes) in &image.blobs {
        assert_eq!(
            &fs::read(dir.path().join(digest.hex())).expect("copied blob"),
            bytes,
            "{digest}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn we_read_what_skopeo_pushes() {
    let (Some(registry), true) = (Registry::start(), have(&["skopeo"])) else {
        return;
    };
    let image = Image::new(2, &[2_000_000, 900]);
    let first = TestClient::new(&registry);
    first
        .push(&image, &registry.reference("app:source"))
        .await
        .expect("pushed");
    let source = format!("docker://{}", registry.reference("app:source"));
    let certs = registry.own_certs_dir();
    // Docker schema 2, and layers recompressed with zstd.
    for (tag, options) in [
        ("v2s2", vec!["--format", "v2s2"]),
        ("zstd", vec!["--format", "oci", "--dest-compress-format", "zstd"]),
    ] {
        let name = registry.reference(&format!("copies/app:{tag}"));
        let target = format!("docker://{name}");
        // skopeo compresses only what it reads uncompressed.
        let plain = TempDir::new().expect("create temp dir");
        let middle = format!("dir:{}", plain.path().display());
        run(Command::new("skopeo")
            .args(["copy", "--dest-decompress"])
            .arg("--src-cert-dir")
            .arg(&certs)
            .args(["--src-creds", &creds(), &source, &middle]));
        run(Command::new("skopeo")
            .arg("copy")
            .args(options)
            .arg("--dest-cert-dir")
            .arg(&certs)
            .args(["--dest-creds", &creds(), &middle, &target]));
        let side = TestClient::new(&registry);
        let pulled = side.pull(&name).await.unwrap_or_else(|error| panic!("{tag}: {error}"));
        let dirs = side.store.unpack(pulled.image).expect("unpacked");
        assert_eq!(files(&dirs[1]), [("file-0".to_string(), 2_000_000)], "{tag}");
        assert_eq!(files(&dirs[0]), [("file-1".to_string(), 900)], "{tag}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_layers_are_pushed_in_chunks_and_pulled_in_ranges() {
    let Some(registry) = Registry::start() else { return };
    let image = Image::new(3, &[5_000_000]);
    let options = Options {
        chunk_bytes: 1_500_000,
        certs_dirs: vec![registry.certs_dir()],
        ..Options::default()
    };
    let name = registry.reference("chunks:v1");
    TestClient::with(&registry, options)
        .push(&image, &name)
        .await
        .expect("pushed in four chunks");
    // Simulate an interrupted transfer that left a partial download.
    let side = TestClient::new(&registry);
    let layer = image.layer(0);
    let descriptor = gantry_image_store::Descriptor::new("", layer, image.layer_bytes(0).len() as u64);
    let broken = std::io::Read::chain(&image.layer_bytes(0)[..2_000_000], FailingReader);
    side.store.put_blob(&descriptor, broken).expect_err("truncated");
    assert_eq!(side.store.partial_len(layer), 2_000_000);
    side.pull(&name).await.expect("download resumes");
    let request_line = format!("GET /v2/chunks/blobs/{layer}");
    assert!(
        registry.log().contains("206") || registry.log().contains(&request_line),
        "{}",
        registry.log()
    );
}

/// A reader that always fails.
struct FailingReader;

impl std::io::Read for FailingReader {
    fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
        Err(std::io::ErrorKind::ConnectionReset.into())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tags_and_mounts_work_with_dockers_registry() {
    let Some(registry) = Registry::start() else { return };
    let side = TestClient::new(&registry);
    let image = Image::new(4, &[2_000_000]);
    let base = registry.reference("base:v1");
    for tag in ["v1", "v2", "v3"] {
        side.push(&image, &registry.reference(&format!("base:{tag}")))
            .await
            .expect("pushed");
    }
    let tags = side.client.tags(&base, &side.keychain).await.expect("a list");
    assert_eq!(tags, ["v1", "v2", "v3"]);
    side.store.tag(&base, image.digest()).expect("exists");
    side.push(&image, &registry.reference("derived:v1"))
        .await
        .expect("pushed");
    let log = registry.log();
    let mounted = log
        .lines()
        .filter(|line| line.contains("derived") && line.contains("mount="))
        .count();
    assert!(mounted > 0 && !log.contains("PATCH /v2/derived"), "{log}");
    let error = side
        .client
        .fetch_manifest(&registry.reference("derived:missing"), &side.keychain)
        .await
        .expect_err("not found");
    assert_eq!(error.to_api_error().code, ErrorCode::NotFound, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn real_registry_errors_are_reported() {
    let Some(registry) = Registry::start() else { return };
    let side = TestClient::new(&registry);
    let name = registry.reference("nothing/here:v1");
    let error = side.pull(&name).await.expect_err("no such image").to_api_error();
    assert_eq!(error.code, ErrorCode::NotFound);
    assert!(error.to_string().contains("manifest unknown"), "{error}");

    let wrong = registry.keychain_of("wrong");
    let error = side
        .client
        .check_login(&registry.name(), &wrong)
        .await
        .expect_err("wrong password")
        .to_api_error();
    assert_eq!(error.code, ErrorCode::Denied);
    side.client
        .check_login(&registry.name(), &side.keychain)
        .await
        .expect("correct password");

    // A CA that did not sign the registry's certificate.
    let other = Registry::start().expect("packages are installed");
    let untrusting = Options {
        certs_dirs: Vec::new(),
        ca_files: vec![other.own_certs_dir().join("ca.crt")],
        ..Options::default()
    };
    let client = Client::new(untrusting, Dialer::unrestricted(), Arc::new(gantry_env::System));
    let request = PullRequest {
        reference: &name,
        platforms: Platforms::Host,
        keychain: &side.keychain,
        unpack: false,
        reuse: Reuse::Any,
    };
    let error = client
        .pull(&side.store, request, &|_| {})
        .await
        .expect_err("not trusted")
        .to_api_error();
    let text = error.to_string();
    assert!(
        text.contains("TLS connection") && text.contains(&format!("certs.d/{}/ca.crt", registry.name())),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn index_resolves_to_the_host_platform() {
    let Some(registry) = Registry::start() else { return };
    let side = TestClient::new(&registry);
    let amd = Image::on("amd64", 5, &[10]);
    let arm = Image::on("arm64", 6, &[10]);
    for image in [&amd, &arm] {
        let name = registry.reference(&format!("multi:{}", &image.digest().hex()[..8]));
        side.push(image, &name).await.expect("pushed");
    }
    let index = crate::image::index_of(&[("arm64", &arm), ("amd64", &amd)]);
    let descriptor =
        gantry_image_store::Descriptor::new(crate::image::INDEX_OCI, digest_of(&index), index.len() as u64);
    side.store.put_blob(&descriptor, index.as_slice()).expect("valid blob");
    let request = gantry_registry_client::PushRequest {
        reference: &registry.reference("multi:all"),
        image: Some(descriptor.digest),
        keychain: &side.keychain,
    };
    side.client
        .push(&side.store, request, &|_| {})
        .await
        .expect("the index and both images");
    let fresh = TestClient::new(&registry);
    let pulled = fresh.pull(&registry.reference("multi:all")).await.expect("pulled");
    let host = if std::env::consts::ARCH == "aarch64" {
        &arm
    } else {
        &amd
    };
    assert_eq!((pulled.image, pulled.resolved), (host.digest(), descriptor.digest));
}
