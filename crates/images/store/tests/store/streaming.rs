//! Unpacking layers while they are being received.

use std::io::{self, Read};
use std::sync::mpsc;

use gantry_image_store::{Descriptor, ImageError, ImageInfo, Lease, Store};
use gantry_model::{Digest, DurationMs};

use crate::fixtures::{TarBuilder, TestStore, docker_archive, gzip, is_invalid, names, noise, tree, zstd};

/// A reader that fails after a given number of bytes.
struct FailingReader<R>(io::Take<R>);

impl<R: Read> Read for FailingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 => Err(io::Error::new(io::ErrorKind::ConnectionReset, "the peer is gone")),
            count => Ok(count),
        }
    }
}

/// An empty reader that reports its first read, and ends once it is resumed.
struct Pause {
    reached: mpsc::Sender<()>,
    resumed: mpsc::Receiver<()>,
}

impl Read for Pause {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.reached.send(()).map_err(io::Error::other)?;
        self.resumed.recv().map_err(io::Error::other)?;
        Ok(0)
    }
}

/// Returns a store with a two-layer image, and a store that has only its manifest and config.
fn stores(compress: fn(&[u8]) -> Vec<u8>) -> (TestStore, TestStore, ImageInfo, Vec<Descriptor>) {
    let from = TestStore::new();
    let to = TestStore::new();
    let layers = [1, 2].map(|number| {
        let tar = TarBuilder::default()
            .dir("d")
            .file(&format!("d/{number}"), &noise(400_000, number));
        tar.end()
    });
    let layers = layers.map(|layer| (crate::fixtures::sha256(&layer), compress(&layer)));
    let diff_ids: Vec<_> = layers.iter().map(|(diff_id, _)| diff_id.to_string()).collect();
    let config = serde_json::json!({"os": "linux", "rootfs": {"type": "layers", "diff_ids": diff_ids}}).to_string();
    let manifest = r#"[{"Config":"c","RepoTags":["x:1"],"Layers":["0","1"]}]"#;
    let mut tar = TarBuilder::default().file("c", &config).file("manifest.json", manifest);
    for (number, (_, layer)) in layers.iter().enumerate() {
        tar = tar.member(tar::EntryType::Regular, &number.to_string(), "", layer);
    }
    let image = from.store.load(tar.end().as_slice()).expect("loaded").remove(0);
    for digest in [image.digest, image.config_digest] {
        let blob = from.store.read_blob(digest, 0).expect("exists");
        to.store
            .put_blob(&Descriptor::new("", digest, blob.size()), blob)
            .expect("received");
    }
    let missing = to.store.missing(image.digest).expect("a manifest");
    assert_eq!(missing.len(), 2);
    (from, to, image, missing)
}

fn lease(store: &Store) -> Lease {
    store.lease(DurationMs::secs(60)).expect("a lease")
}

fn source(world: &TestStore, digest: Digest, offset: u64) -> impl Read {
    world.store.read_blob(digest, offset).expect("source blob")
}

#[test]
fn layers_are_unpacked_on_arrival_in_any_order() {
    for compress in [gzip as fn(&[u8]) -> Vec<u8>, zstd, <[u8]>::to_vec] {
        let (from, to, image, missing) = stores(compress);
        let lease = lease(&to.store);
        std::thread::scope(|scope| {
            for blob in missing.iter().rev() {
                let to = &to;
                let lease = &lease;
                let from = &from;
                scope.spawn(move || {
                    let received =
                        to.store
                            .resume_layer(lease, (image.digest, None), blob, 0, source(from, blob.digest, 0));
                    received.expect("received");
                });
            }
        });
        assert_eq!(names(&to.dir().join("layers")).len(), 2);
        to.store.commit_image(image.digest).expect("complete");
        drop(lease);
        let ours = to.store.unpack(image.digest);
        let theirs = from.store.unpack(image.digest);
        for (ours, theirs) in ours.expect("unpacked").iter().zip(&theirs.expect("unpacked")) {
            assert_eq!(tree(ours), tree(theirs));
        }
        assert_eq!(to.store.verify(&Default::default(), false).expect("read"), []);
        to.assert_no_leftovers();
    }
}

#[test]
fn a_stalled_transfer_does_not_block_another_of_the_same_layer() {
    let (from, to, image, missing) = stores(gzip);
    let blob = &missing[0];
    let lease = lease(&to.store);
    std::thread::scope(|scope| {
        // A failure drops the channels, which ends the stalled transfer.
        let (reached, has_stalled) = mpsc::channel();
        let (resume, resumed) = mpsc::channel();
        let start = source(&from, blob.digest, 0).take(1000);
        let stalling = start
            .chain(Pause { reached, resumed })
            .chain(source(&from, blob.digest, 1000));
        let stalled = scope.spawn(|| to.store.resume_layer(&lease, (image.digest, None), blob, 0, stalling));
        has_stalled.recv().expect("the first transfer stalls");
        assert_eq!(to.store.partial_len(blob.digest), 0);
        let whole = source(&from, blob.digest, 0);
        to.store
            .resume_layer(&lease, (image.digest, None), blob, 0, whole)
            .expect("received");
        assert_eq!(names(&to.dir().join("layers")).len(), 1);
        resume.send(()).expect("the first transfer still waits");
        stalled.join().expect("no panic").expect("received too");
    });
    assert_eq!(names(&to.dir().join("layers")).len(), 1);
    to.assert_no_leftovers();
}

#[test]
fn interrupted_layer_resumes_after_a_restart() {
    let (from, to, image, missing) = stores(gzip);
    let blob = &missing[0];
    let cut = 200_000;
    let broken = FailingReader(source(&from, blob.digest, 0).take(cut));
    let error = to
        .store
        .resume_layer(&lease(&to.store), (image.digest, None), blob, 0, broken)
        .expect_err("truncated");
    assert!(matches!(error, ImageError::Source { .. }), "{error}");
    to.assert_no_leftovers();
    let dir = to.dir();
    let TestStore { temp_dir, store } = to;
    drop(store);
    let store = Store::open(&dir).expect("opens again");
    assert_eq!(store.partial_len(blob.digest), cut);
    let lease = lease(&store);
    let rest = source(&from, blob.digest, cut);
    store
        .resume_layer(&lease, (image.digest, None), blob, cut, rest)
        .expect("download resumes");
    assert_eq!(
        names(&dir.join("layers")).len(),
        1,
        "data received before the interruption is unpacked too"
    );
    drop(temp_dir);
}

#[test]
fn corrupt_transfer_is_reported_as_digest_mismatch() {
    let (from, to, image, missing) = stores(gzip);
    let blob = &missing[1];
    let mut bytes = Vec::new();
    source(&from, blob.digest, 0).read_to_end(&mut bytes).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0xff;
    let lease = lease(&to.store);
    let error = to
        .store
        .resume_layer(&lease, (image.digest, None), blob, 0, bytes.as_slice())
        .expect_err("corrupt");
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    assert_eq!(to.store.partial_len(blob.digest), 0);
    assert_eq!(names(&to.dir().join("layers")), [""; 0]);
    to.assert_no_leftovers();
}

#[test]
fn malicious_layer_is_rejected_while_streaming() {
    let from = TestStore::new();
    let layer = TarBuilder::default().file("../victim/file", "owned").end();
    let image = from
        .store
        .load(docker_archive("x", &[layer]).as_slice())
        .expect("loaded")
        .remove(0);
    let to = TestStore::new();
    for digest in [image.digest, image.config_digest] {
        let blob = from.store.read_blob(digest, 0).expect("exists");
        to.store
            .put_blob(&Descriptor::new("", digest, blob.size()), blob)
            .expect("received");
    }
    let blob = to.store.missing(image.digest).expect("a manifest").remove(0);
    let lease = lease(&to.store);
    let error = to
        .store
        .resume_layer(&lease, (image.digest, None), &blob, 0, source(&from, blob.digest, 0));
    let error = error.expect_err("malicious layer");
    assert!(is_invalid(&error, "is unsafe: "), "{error}");
    to.assert_untouched();
    assert_eq!(names(&to.dir().join("layers")), [""; 0]);
    to.assert_no_leftovers();
}
