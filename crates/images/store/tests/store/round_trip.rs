//! Round trips through import, load and save.

use gantry_image_store::{Format, ImageError, ImportOptions, Selector};
use gantry_model::ErrorCode;

use crate::fixtures::{TarBuilder, TestStore, docker_archive, gzip, names, reference, tree, zstd};

fn options() -> ImportOptions {
    ImportOptions {
        config: gantry_image_store::RuntimeConfig {
            cmd: Some(vec!["/app".into()]),
            env: vec!["VERSION=v1".into()],
            exposed_ports: [("8080/tcp".to_string(), serde_json::json!({}))].into(),
            ..Default::default()
        },
        ..ImportOptions::default()
    }
}

#[test]
fn imported_image_keeps_its_digest_in_both_formats() {
    let from = TestStore::new();
    let tar = TarBuilder::default().file("app", "binary").end();
    let image = from
        .store
        .import_rootfs(tar.as_slice(), &reference("web:v1"), &options())
        .expect("valid tar");
    assert_eq!(from.store.config(image.digest).expect("config").env, ["VERSION=v1"]);
    let again = from
        .store
        .import_rootfs(tar.as_slice(), &reference("web:v1"), &options())
        .expect("the same");
    assert_eq!(again, image, "import is deterministic");
    for format in [Format::DockerArchive, Format::Oci] {
        let mut archive = Vec::new();
        from.store
            .save(&[reference("web:v1").into()], &mut archive, format)
            .expect("saved");
        for bytes in [archive.clone(), gzip(&archive), zstd(&archive)] {
            let to = TestStore::new();
            let loaded = to.store.load(bytes.as_slice()).expect("loaded");
            assert_eq!(loaded, std::slice::from_ref(&image), "{format:?}");
            let layers = to.store.unpack(image.digest).expect("unpacked");
            assert_eq!(tree(&layers[0]).get("app").map(String::as_str), Some("binary"));
        }
    }
}

#[test]
fn all_tags_survive_save_and_load() {
    let from = TestStore::new();
    let tar = TarBuilder::default().file("app", "binary").end();
    let names = ["web:v1", "web:latest", "shop/web:v1"].map(reference);
    for name in &names {
        let import = from.store.import_rootfs(tar.as_slice(), name, &options());
        import.expect("valid tar");
    }
    for format in [Format::DockerArchive, Format::Oci] {
        let mut archive = Vec::new();
        let selectors = names.clone().map(Into::into);
        from.store.save(&selectors, &mut archive, format).expect("saved");
        let loaded = TestStore::new().store.load(archive.as_slice()).expect("loaded");
        let mut found: Vec<_> = loaded.iter().flat_map(|image| &image.references).collect();
        found.sort();
        let mut expected: Vec<_> = names.iter().collect();
        expected.sort();
        assert_eq!(found, expected, "{format:?}");
    }
}

/// Docker before 23 reads only gzip and uncompressed layers.
#[test]
fn docker_archive_has_no_zstd_layers() {
    let world = TestStore::new();
    let plain = TarBuilder::default().file("a", &"content\n".repeat(1000)).end();
    let archive = docker_archive(
        "owner/app:1",
        &[zstd(&plain), gzip(&TarBuilder::default().file("b", "2").end())],
    );
    let image = world.store.load(archive.as_slice()).expect("loaded").remove(0);
    let save = |format| {
        let mut saved = Vec::new();
        let selector = [reference("owner/app:1").into()];
        world.store.save(&selector, &mut saved, format).expect("saved");
        saved
    };
    let starts = |archive: &[u8]| {
        let mut archive = tar::Archive::new(archive);
        let mut starts = Vec::new();
        for entry in archive.entries().expect("a tar") {
            let mut start = Vec::new();
            std::io::Read::read_to_end(&mut std::io::Read::take(entry.expect("a member"), 4), &mut start)
                .expect("read");
            starts.push(start);
        }
        starts
    };
    let zstd_magic = vec![0x28, 0xb5, 0x2f, 0xfd];
    let saved = save(Format::DockerArchive);
    assert!(!starts(&saved).contains(&zstd_magic));
    assert!(
        starts(&save(Format::Oci)).contains(&zstd_magic),
        "an OCI archive keeps zstd layers"
    );
    let to = TestStore::new();
    let loaded = to.store.load(saved.as_slice()).expect("loaded").remove(0);
    assert_eq!(
        loaded.config_digest, image.config_digest,
        "Docker's image ID is unchanged"
    );
    assert_eq!(loaded.references, image.references);
    let layers = to.store.unpack(loaded.digest).expect("unpacked");
    assert_eq!(tree(&layers[1]).get("a").map(String::len), Some(8000), "the base layer");
    assert_eq!(save(Format::DockerArchive), saved, "save is deterministic");
    world.assert_no_leftovers();
}

#[test]
fn an_old_docker_archive_is_loaded() {
    let world = TestStore::new();
    let layers = [
        TarBuilder::default().file("a", "1").end(),
        gzip(&TarBuilder::default().file("b", "2").end()),
    ];
    let archive = docker_archive("owner/app:1", &layers[..1]);
    let image = &world.store.load(archive.as_slice()).expect("loaded")[0];
    assert_eq!(image.references, [reference("owner/app:1")]);
    assert_eq!(
        world.store.resolve(&reference("docker.io/owner/app:1")),
        Some(image.digest)
    );
    assert_eq!(world.store.config(image.digest).expect("config").cmd, ["/run"]);
    let again = &world.store.load(archive.as_slice()).expect("loaded again")[0];
    assert_eq!(again.digest, image.digest, "the generated manifest is deterministic");
}

/// Its layers are not named by digest, so the corruption would otherwise go unnoticed until the first container starts.
#[test]
fn corrupt_layer_in_old_docker_archive_is_detected() {
    let layer = TarBuilder::default().file("a", "content").end();
    let mut archive = docker_archive("owner/app:1", &[layer]);
    TestStore::new().store.load(archive.as_slice()).expect("valid archive");
    let at = archive.windows(7).position(|bytes| bytes == b"content");
    archive[at.expect("the file is in it")] = b'C';
    let error = TestStore::new().store.load(archive.as_slice()).expect_err("corrupt");
    assert!(error.to_string().contains("layer"), "{error}");
}

#[test]
fn xz_and_bzip2_archives_are_imported() {
    let tar = TarBuilder::default().file("a", "1").end();
    let by = |program: &str| {
        let mut child = std::process::Command::new(program)
            .arg("-c")
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .expect("program is installed");
        std::io::Write::write_all(&mut child.stdin.take().expect("stdin is piped"), &tar).expect("written");
        child.wait_with_output().expect("process exits").stdout
    };
    let plain = TestStore::new().import(&tar, "a:1").expect("imported");
    for program in ["xz", "bzip2"] {
        let packed = by(program);
        assert_ne!(packed, tar);
        let image = TestStore::new().import(&packed, "a:1").expect(program);
        assert_eq!(image.digest, plain.digest, "{program}");
    }
}

#[test]
fn duplicate_layers_linked_in_the_archive_are_found() {
    let world = TestStore::new();
    let layer = TarBuilder::default().file("a", "1").end();
    let digest = crate::fixtures::sha256(&layer);
    let config = format!(r#"{{"os":"linux","rootfs":{{"diff_ids":["{digest}","{digest}"]}}}}"#);
    let archive = TarBuilder::default()
        .member(tar::EntryType::Regular, "one/layer.tar", "", &layer)
        .symlink("two/layer.tar", "../one/layer.tar")
        .file("c.json", &config)
        .file(
            "manifest.json",
            r#"[{"Config":"c.json","RepoTags":["x:1"],"Layers":["one/layer.tar","two/layer.tar"]}]"#,
        )
        .end();
    let image = &world.store.load(archive.as_slice()).expect("loaded")[0];
    let layers = world.store.unpack(image.digest).expect("unpacked");
    assert!(
        layers.len() == 2 && layers[0] != layers[1],
        "overlayfs rejects duplicate lower directories"
    );
}

#[test]
fn load_selects_the_host_platform() {
    let ours = TestStore::new();
    let from = TestStore::new();
    let image = from
        .import(&TarBuilder::default().file("a", "1").end(), "multi:1")
        .expect("imported");
    let mut archive = Vec::new();
    from.store
        .save(&[image.digest.into()], &mut archive, Format::Oci)
        .expect("saved");
    let manifest_size = std::fs::metadata(from.dir().join("blobs/sha256").join(image.digest.hex()))
        .expect("exists")
        .len();
    let architecture = image.platform.trim_start_matches("linux/");
    let elsewhere = crate::fixtures::sha256(b"elsewhere");
    let index = format!(
        r#"{{"schemaVersion":2,"manifests":[
            {{"mediaType":"m","digest":"{elsewhere}","size":9,"platform":{{"os":"linux","architecture":"z80"}}}},
            {{"mediaType":"m","digest":"{elsewhere}","size":9,"platform":{{"os":"unknown","architecture":"unknown"}}}},
            {{"mediaType":"m","digest":"{}","size":{manifest_size},
              "platform":{{"os":"linux","architecture":"{architecture}"}}}}]}}"#,
        image.digest
    );
    let index_digest = crate::fixtures::sha256(index.as_bytes());
    let top = format!(
        r#"{{"schemaVersion":2,"manifests":[{{"mediaType":"application/vnd.oci.image.index.v1+json",
            "digest":"{index_digest}","size":{},"annotations":{{"org.opencontainers.image.ref.name":"r.io/multi:1"}}}}]}}"#,
        index.len()
    );
    let mut tar = TarBuilder::default().file("index.json", &top);
    tar = tar.file(&format!("blobs/sha256/{}", index_digest.hex()), &index);
    for digest in names(&from.dir().join("blobs/sha256")) {
        let bytes = std::fs::read(from.dir().join("blobs/sha256").join(&digest)).expect("a blob");
        tar = tar.member(tar::EntryType::Regular, &format!("blobs/sha256/{digest}"), "", &bytes);
    }
    let loaded = ours.store.load(tar.end().as_slice()).expect("loaded");
    assert_eq!((loaded[0].digest, loaded.len()), (image.digest, 1));
    assert_eq!(loaded[0].references, [reference("r.io/multi:1")]);
    let pinned = reference("r.io/multi").with_digest(index_digest);
    assert_eq!(
        ours.store.resolve(&pinned),
        Some(image.digest),
        "the index digest resolves to the host platform's image"
    );
}

#[test]
fn non_image_archives_are_rejected() {
    let world = TestStore::new();
    for (archive, text) in [
        (
            TarBuilder::default().file("bin/sh", "").end(),
            "neither manifest.json nor index.json",
        ),
        (TarBuilder::default().file("manifest.json", "[{").end(), "EOF"),
        (
            TarBuilder::default()
                .file("manifest.json", r#"[{"Config":"x","Layers":[]}]"#)
                .end(),
            "x is missing from the archive",
        ),
        (
            TarBuilder::default()
                .file(
                    "index.json",
                    r#"{"schemaVersion":2,"manifests":[{"mediaType":"m","size":1,
                        "digest":"sha256:0000000000000000000000000000000000000000000000000000000000000000",
                        "platform":{"os":"linux","architecture":"z80"}}]}"#,
                )
                .end(),
            "found images for linux/z80",
        ),
    ] {
        let error = world
            .store
            .load(archive.as_slice())
            .expect_err("not an image archive")
            .to_api_error();
        assert!(
            error.reason.contains(text) && error.code == ErrorCode::Invalid,
            "{text}: {error}"
        );
    }
    assert_eq!(names(&world.dir().join("blobs/sha256")), [""; 0]);
    world.assert_no_leftovers();
}

#[test]
fn corrupt_image_fails_the_whole_load() {
    let from = TestStore::new();
    from.import(&TarBuilder::default().file("a", "1").end(), "a")
        .expect("imported");
    from.import(&TarBuilder::default().file("b", "content of b").end(), "b")
        .expect("imported");
    let mut archive = Vec::new();
    let both = [Selector::from(reference("a")), Selector::from(reference("b"))];
    from.store
        .save(&both, &mut archive, Format::DockerArchive)
        .expect("saved");
    let position = archive
        .windows(12)
        .position(|window| window == b"content of b")
        .expect("the content of b");
    archive[position] = b'C';
    let to = TestStore::new();
    let error = to.store.load(archive.as_slice()).expect_err("corrupt archive");
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    assert_eq!(to.store.list(), []);
    assert_eq!(names(&to.dir().join("blobs/sha256")), [""; 0]);
    for cut in [archive.len() / 3, 100, 1000] {
        assert!(to.store.load(&archive[..cut]).is_err(), "cut at {cut}");
        assert_eq!(to.store.list(), []);
    }
    to.assert_no_leftovers();
}

#[test]
fn images_are_found_by_tag_and_digest_prefix() {
    let world = TestStore::new();
    let image = world
        .import(&TarBuilder::default().file("a", "1").end(), "a")
        .expect("imported");
    assert_eq!(world.store.find("a").expect("by name"), reference("a").into());
    for text in [
        image.digest.to_string(),
        image.digest.hex()[..12].into(),
        image.config_digest.hex()[..12].into(),
    ] {
        assert_eq!(
            world.store.find(&text).expect("by digest"),
            image.digest.into(),
            "{text}"
        );
    }
    assert!(world.store.find("zzz").is_err() && world.store.find("a:2").is_err());
    let other = reference("b:1");
    world.store.tag(&other, image.digest).expect("tagged");
    assert_eq!(world.store.list()[0].references, [reference("a"), other]);
}

#[test]
fn saving_under_other_tags_leaves_those_of_the_store_alone() {
    /// Fails, as a crash would, before the archive is complete.
    struct Observer<'a>(&'a TestStore, Vec<Option<gantry_model::Digest>>);
    impl std::io::Write for Observer<'_> {
        fn write(&mut self, _bytes: &[u8]) -> std::io::Result<usize> {
            self.1.push(self.0.store.target(&reference("app:1")));
            Err(std::io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let from = TestStore::new();
    let import = |content, name| {
        let tar = TarBuilder::default().file("file", content).end();
        from.import(&tar, name).expect("imported").digest
    };
    let tagged = import("old", "app:1");
    let exported = import("new", "other:1");
    let names = || [(exported, [reference("app:1")].into())].into();

    let mut observer = Observer(&from, Vec::new());
    assert!(from.store.save_as(names(), &mut observer, Format::Oci).is_err());
    assert_eq!(observer.1, [Some(tagged)]);

    let mut archive = Vec::new();
    from.store.save_as(names(), &mut archive, Format::Oci).expect("saved");
    let to = TestStore::new();
    to.store.load(archive.as_slice()).expect("loaded");
    assert_eq!(to.store.target(&reference("app:1")), Some(exported));
    assert_eq!(to.store.target(&reference("other:1")), None);
    assert_eq!(from.store.target(&reference("app:1")), Some(tagged));
}
