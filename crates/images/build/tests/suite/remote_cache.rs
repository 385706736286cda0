//! Cache import and export, image layouts and multi-platform images.

use std::path::PathBuf;

use gantry_image_store::{ManifestKind, Platform, Store};
use gantry_model::build::{BuildEvent, BuildOutputKind, cache_context};
use gantry_model::resource::NAMESPACE_IMAGE_PREFIX;
use gantry_model::spec::Provenance;
use gantry_model::{Digest, ImageReference};
use serde_json::{Value, json};

use crate::support::{Lab, Recording, can_run};

const DOCKERFILE: &str = "FROM busybox AS tool\nRUN echo tool > /tool\n\
    FROM busybox\nRUN echo one > /one\nCOPY late /late\nCOPY --from=tool /tool /tool\n";

fn reference(name: &str) -> ImageReference {
    name.parse().expect("a reference")
}

/// Copies an image or index to another store, as a push and pull would.
fn copy_image(from: &Store, to: &Store, name: &str) {
    let target = from.target(&reference(name)).expect("present in the store");
    copy_blobs(from, to, target);
    to.commit_image(target).expect("complete");
    to.tag(&reference(name), target).expect("tagged");
}

/// Copies an exported cache to another store, as a push and pull would.
fn copy_cache(from: &Store, to: &Store, name: &str, exported: &[String]) {
    assert_eq!(from.target(&reference(name)), None, "an export sets no tag");
    let target = reference(&exported[0]).digest().expect("a digest");
    assert_eq!(exported, [format!("{name}@{target}")]);
    copy_blobs(from, to, target);
    to.commit_image(target).expect("complete");
    to.tag(&reference(name), target).expect("tagged");
}

fn copy_blobs(from: &Store, to: &Store, digest: Digest) {
    loop {
        let missing = to.missing(digest).expect("a manifest");
        for blob in &missing {
            let source = from.open_blob(blob.digest).expect("present in the store");
            to.put_blob(blob, source).expect("taken");
        }
        if missing.is_empty() {
            break;
        }
    }
    let (info, _) = to.manifest(digest).expect("a manifest");
    if info.kind == ManifestKind::Index {
        for listed in &info.manifests {
            copy_blobs(from, to, listed.digest);
            let (_, bytes) = to.manifest(listed.digest).expect("a manifest");
            let lease = to.lease_in_memory(gantry_model::DurationMs::secs(60));
            let _ = to.put_manifest(&lease, &bytes, None).expect("complete");
        }
    }
}

fn warnings(seen: &Recording) -> Vec<String> {
    let warnings = seen.events.iter().filter_map(|event| match event {
        BuildEvent::Warning { message, .. } => Some(message.clone()),
        _ => None,
    });
    warnings.collect()
}

/// Returns a builder that has built with `cache_to`, and a second one that has only the base image and the exported
/// cache.
fn exporter_and_importer(cache_to: &str, cache: &str) -> (Lab, Lab) {
    let mut first = Lab::with_busybox();
    first.write("late/a", "a");
    first.request.spec.cache_to = vec![cache_to.to_string()];
    let built = first.build(DOCKERFILE);
    assert_eq!(built.recording.executed().len(), 4);
    let mut second = Lab::new();
    second.write("late/a", "a");
    copy_image(&first.store, &second.store, "busybox");
    match built.result.caches.as_slice() {
        [] => copy_image(&first.store, &second.store, cache),
        exported => copy_cache(&first.store, &second.store, cache, exported),
    }
    drop(built);
    second.request.spec.cache_from = vec![format!("type=registry,ref={cache}")];
    (first, second)
}

#[test]
fn imported_cache_avoids_rebuilding() {
    if !can_run() {
        return;
    }
    let (first, second) = exporter_and_importer(
        "type=registry,ref=reg.example/cache:v1,mode=max",
        "reg.example/cache:v1",
    );
    let built = second.build(DOCKERFILE);
    assert_eq!(
        built.recording.executed(),
        Vec::<String>::new(),
        "{:?}",
        built.recording.steps()
    );
    assert_eq!(built.result.digest, first.build(DOCKERFILE).result.digest);
    assert_eq!((built.read("tool").trim(), built.read("late/a").trim()), ("tool", "a"));
    assert_eq!(warnings(&built.recording), Vec::<String>::new());
    // The imported entries are now in the local cache.
    let mut second = second;
    second.request.spec.cache_from.clear();
    assert_eq!(second.build(DOCKERFILE).recording.executed(), Vec::<String>::new());
}

#[test]
fn imported_linked_layer_is_reused_on_another_base() {
    if !can_run() {
        return;
    }
    let dockerfile = |base: &str, copy: &str| {
        format!("FROM busybox\nRUN echo {base} > /base\n{copy} late /srv/late\nRUN echo {base} > /after\n")
    };
    let cache = "reg.example/cache:v1";
    let mut first = Lab::with_busybox();
    first.write("late/a", "a");
    first.request.spec.cache_to = vec![format!("type=registry,ref={cache}")];
    let first_build = first.build(&dockerfile("one", "COPY --link"));
    let mut second = Lab::new();
    second.write("late/a", "a");
    copy_image(&first.store, &second.store, "busybox");
    copy_cache(&first.store, &second.store, cache, &first_build.result.caches);
    second.request.spec.cache_from = vec![format!("type=registry,ref={cache}")];
    let built = second.build(&dockerfile("two", "COPY --link"));
    assert_eq!(
        built.recording.executed(),
        ["RUN echo two > /base", "RUN echo two > /after"],
        "{:?}",
        built.recording.steps()
    );
    assert_eq!(
        (built.read("base").trim(), built.read("srv/late/a").trim()),
        ("two", "a")
    );
    // The layer is identical, including directory timestamps, so it need not be pushed again.
    let linked =
        |document: &gantry_image_store::ConfigDocument| document.rootfs.diff_ids[document.rootfs.diff_ids.len() - 2];
    assert_eq!(linked(&built.document), linked(&first_build.document));
    // The layer is now cached locally. A non-linked step is never rebased.
    second.request.spec.cache_from.clear();
    let again = second.build(&dockerfile("three", "COPY --link"));
    assert_eq!(again.recording.executed().len(), 2, "{:?}", again.recording.steps());
    let worked = second.build(&dockerfile("three", "COPY")).recording.executed();
    assert!(worked.contains(&"COPY late /srv/late".to_string()), "{worked:?}");
}

/// Unpacks an archive that a build sent.
fn unpacked(lab: &Lab, name: &str, archive: &[u8]) -> PathBuf {
    let dir = lab.dir.path().join(name);
    tar::Archive::new(archive).unpack(&dir).expect("a tar");
    dir
}

#[test]
fn local_cache_transfers_to_a_second_builder() {
    if !can_run() {
        return;
    }
    let mut first = Lab::with_busybox();
    first.write("late/a", "a");
    first.request.spec.cache_to = vec!["type=local,dest=/cache,mode=max".to_string()];
    let built = first.build(DOCKERFILE);
    assert!(built.result.caches.is_empty(), "nothing to push to a registry");
    let mut second = Lab::new();
    second.write("late/a", "a");
    copy_image(&first.store, &second.store, "busybox");
    let dir = unpacked(&second, "cache", &built.recording.caches["/cache"]);
    second.extra_contexts.insert(cache_context("/cache"), dir);
    second.request.spec.cache_from = vec!["type=local,src=/cache".to_string()];
    let again = second.build(DOCKERFILE);
    assert_eq!(
        again.recording.executed(),
        Vec::<String>::new(),
        "{:?}",
        again.recording.steps()
    );
    assert_eq!(again.result.digest, built.result.digest);
    // Blobs that are already present are not transferred again.
    assert_eq!(second.build(DOCKERFILE).recording.sent.len(), 0);

    second.extra_contexts.insert(cache_context("/cache"), second.context());
    let reported = warnings(&second.build(DOCKERFILE).recording);
    assert!(
        reported.len() == 1 && reported[0].contains("/cache") && reported[0].contains("not an OCI image layout"),
        "{reported:?}"
    );
}

#[test]
fn image_layout_works_as_a_context() {
    if !can_run() {
        return;
    }
    let mut first = Lab::with_busybox();
    first.request.output = BuildOutputKind::Oci;
    first.request.tags = vec!["tool:v1".to_string()];
    let (built, seen) = first.try_build("FROM busybox\nENV TOOL=1\nRUN echo tool > /tool\n");
    built.expect("built");
    let mut second = Lab::new();
    let dir = unpacked(&second, "layout", &seen.output);
    second.extra_contexts.insert("tool".to_string(), dir);
    let dockerfile = "FROM tool\nRUN cat /tool > /seen\nCOPY --from=tool /tool /copied\n";
    let name = |lab: &mut Lab, context: &str| {
        let contexts = &mut lab.request.spec.additional_contexts;
        contexts.insert("tool".to_string(), context.to_string());
    };
    for context in ["oci-layout:///layout", "oci-layout:///layout:v1"] {
        name(&mut second, context);
        let built = second.build(dockerfile);
        assert_eq!(
            (built.read("seen").trim(), built.read("copied").trim()),
            ("tool", "tool")
        );
        assert!(built.document.config.env.contains(&"TOOL=1".to_string()));
    }
    name(&mut second, "oci-layout:///layout:v2");
    let error = second.try_build(dockerfile).0.expect_err("no such tag");
    assert!(error.reason.contains("v2") && error.reason.contains("v1"), "{error}");
}

#[test]
fn inline_cache_covers_only_the_final_stage() {
    if !can_run() {
        return;
    }
    let (_first, second) = exporter_and_importer("type=inline", "test");
    let built = second.build(DOCKERFILE);
    // The other stage is not in the inline cache and is rebuilt, producing the same files.
    assert_eq!(
        built.recording.executed(),
        ["RUN echo tool > /tool"],
        "{:?}",
        built.recording.steps()
    );
}

#[test]
fn changed_input_misses_the_imported_cache() {
    if !can_run() {
        return;
    }
    let (_first, mut second) = exporter_and_importer("type=inline", "test");
    second.write("late/a", "other");
    let worked = second.build(DOCKERFILE).recording.executed();
    assert!(worked.contains(&"COPY late /late".to_string()) && !worked.contains(&"RUN echo one > /one".to_string()));
    second.request.spec.no_cache = true;
    assert_eq!(second.build(DOCKERFILE).recording.executed().len(), 4);
}

#[test]
fn missing_cache_warns_and_unknown_cache_type_fails() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::with_busybox();
    lab.request.spec.cache_from = vec!["reg.example/nothing:v1".to_string()];
    let built = lab.build("FROM busybox\nRUN echo one > /one\n");
    let reported = warnings(&built.recording);
    assert!(
        reported.len() == 1 && reported[0].contains("reg.example/nothing:v1"),
        "{reported:?}"
    );
    assert_eq!(built.read("one").trim(), "one");
    lab.request.spec.cache_from = vec!["type=gha,scope=x".to_string()];
    let (built, _) = lab.try_build("FROM busybox\n");
    let error = built.expect_err("no such cache");
    assert!(
        error.reason.contains("gha") && error.hint.contains("--cache-from"),
        "{error}"
    );
}

#[test]
fn multi_platform_build_produces_an_index() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::new();
    lab.write("a", "a");
    lab.request.spec.platforms = vec!["linux/amd64".to_string(), "linux/arm64".to_string()];
    let dockerfile = "FROM scratch\nARG TARGETARCH\nLABEL arch=$TARGETARCH\nCOPY a /\n";
    let (built, seen) = lab.try_build(dockerfile);
    let digest: Digest = built.expect("built").digest.parse().expect("a digest");
    assert_eq!(lab.store.manifest(digest).expect("here").0.kind, ManifestKind::Index);
    assert_eq!(lab.store.target(&reference("test")), Some(digest));
    for platform in ["linux/amd64", "linux/arm64"] {
        let image = lab.store.for_platform(digest, &Platform::parse(platform));
        let config = lab.store.config(image.expect("one for each")).expect("configured");
        assert_eq!(format!("linux/{}", config.labels["arch"]), platform);
    }
    let titles: Vec<String> = seen.steps().into_iter().map(|(title, _)| title).collect();
    assert!(
        titles.iter().any(|title| title.starts_with("[linux/arm64 1/1]")),
        "{titles:?}"
    );
    lab.request.output = BuildOutputKind::Tar;
    assert!(lab.try_build(dockerfile).0.is_err(), "a tar cannot hold two platforms");
}

#[test]
fn provenance_is_attached_on_request() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::with_busybox();
    lab.write("a", "a");
    lab.request.spec.provenance = Provenance::Min;
    let dockerfile = "FROM busybox\nCOPY a /a\n";
    let built = lab.build(dockerfile);
    let digest = |text: &str| text.parse::<Digest>().expect("a digest");
    let image = digest(&built.result.images[0]);
    assert_eq!(
        lab.store.resolve(&reference("test")),
        Some(image),
        "the tag resolves to the runnable image"
    );
    let manifest = |digest: Digest| lab.store.manifest(digest).expect("here").0;
    let index = manifest(digest(&built.result.digest));
    let [_, reported] = &index.manifests[..] else {
        panic!("expected an image and an attestation: {index:?}")
    };
    assert_eq!(reported.annotations["vnd.docker.reference.digest"], image.to_string());
    let statement = lab
        .store
        .open_blob(manifest(reported.digest).layers[0].digest)
        .expect("here");
    let statement: Value = serde_json::from_reader(statement).expect("JSON");
    assert_eq!(statement["subject"][0]["digest"]["sha256"], image.hex());
    let base = lab.store.resolve(&reference("busybox")).expect("here");
    let material = &statement["predicate"]["materials"][0];
    assert_eq!(material["digest"]["sha256"], base.hex());
    assert!(
        material["uri"]
            .as_str()
            .is_some_and(|uri| uri.starts_with("pkg:docker/busybox@latest"))
    );
    assert_eq!(
        lab.build(dockerfile).result.digest,
        built.result.digest,
        "provenance is reproducible"
    );
    let (archive, seen) = {
        lab.request.output = BuildOutputKind::Oci;
        lab.try_build(dockerfile)
    };
    assert_eq!(archive.expect("built").digest, built.result.digest);
    let other = Lab::new();
    other.store.load(&seen.output[..]).expect("an archive of images");
    assert!(
        other.store.manifest(reported.digest).is_ok(),
        "the attestation is included in the archive"
    );
}

#[test]
fn run_for_a_foreign_architecture_fails_with_a_hint() {
    if !can_run() {
        return;
    }
    if std::path::Path::new("/proc/sys/fs/binfmt_misc/qemu-riscv64").exists() {
        eprintln!("SKIP: this machine emulates riscv64");
        return;
    }
    let mut lab = Lab::new();
    lab.request.spec.platforms = vec!["linux/riscv64".to_string()];
    let (built, _) = lab.try_build("FROM scratch\nRUN [\"/x\"]\n");
    let error = built.expect_err("unsupported architecture");
    assert!(error.reason.contains("linux/riscv64"), "{error}");
    assert!(
        error.hint.contains("--node") && error.hint.contains("qemu-user-static"),
        "{error}"
    );
}

/// Writes an index into an image layout, and returns its descriptor. `number` makes its digest unique.
fn write_index(lab: &Lab, number: usize, members: &[Value]) -> Value {
    let media_type = "application/vnd.oci.image.index.v1+json";
    let annotations = json!({"number": number.to_string()});
    let text = json!({"schemaVersion": 2, "mediaType": media_type, "manifests": members, "annotations": annotations})
        .to_string();
    let digest = Digest::from_bytes(<sha2::Sha256 as sha2::Digest>::digest(&text).into());
    lab.write(&format!("blobs/sha256/{}", digest.hex()), &text);
    json!({"mediaType": media_type, "digest": digest.to_string(), "size": text.len()})
}

#[test]
fn a_namespace_imports_few_manifests_of_a_layout() {
    if !can_run() {
        return;
    }
    let mut lab = Lab::new();
    let members: Vec<Value> = (1..=64).map(|number| write_index(&lab, number, &[])).collect();
    let top = write_index(&lab, 0, &members);
    lab.write(
        "index.json",
        &json!({"schemaVersion": 2, "manifests": [top]}).to_string(),
    );
    let dir = lab.context();
    lab.extra_contexts.insert("tool".to_string(), dir);
    lab.request.tags = vec![format!("{NAMESPACE_IMAGE_PREFIX}shop/app")];
    let contexts = &mut lab.request.spec.additional_contexts;
    contexts.insert("tool".to_string(), "oci-layout:///layout".to_string());
    let error = lab.try_build("FROM tool\n").0.expect_err("too many manifests");
    assert!(error.reason.contains("more than 64 manifests"), "{error}");
}
