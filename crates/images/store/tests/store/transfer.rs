//! Transfers between the stores of two nodes.

use std::io::{self, Read};

use gantry_image_store::{Descriptor, ImageError};

use crate::fixtures::{TarBuilder, TestStore, names, reference};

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

fn stores() -> (TestStore, TestStore, gantry_image_store::ImageInfo) {
    let from = TestStore::new();
    let to = TestStore::new();
    let image = from
        .import(&TarBuilder::default().file("a", &"x".repeat(300_000)).end(), "web")
        .expect("imported");
    (from, to, image)
}

#[test]
fn image_is_transferred_blob_by_blob() {
    let (from, to, image) = stores();
    let mut rounds = 0;
    loop {
        let missing = to.store.missing(image.digest).expect("a manifest");
        if missing.is_empty() {
            break;
        }
        rounds += 1;
        for blob in missing {
            to.store
                .put_blob(&blob, from.store.open_blob(blob.digest).expect("source blob"))
                .expect("received");
        }
    }
    assert_eq!(rounds, 2, "first the manifest, then its blobs");
    let received = to.store.commit_image(image.digest).expect("complete");
    assert_eq!((received.digest, received.references.len()), (image.digest, 0));
    to.store.tag(&reference("web"), image.digest).expect("tagged");
    assert_eq!(to.store.list(), from.store.list());
    assert_eq!(to.store.unpack(image.digest).expect("unpacked").len(), 1);
}

#[test]
fn interrupted_transfer_resumes() {
    let (from, to, image) = stores();
    let manifest = Descriptor::of_manifest(image.digest);
    to.store
        .put_blob(&manifest, from.store.open_blob(image.digest).expect("exists"))
        .expect("received");
    let layer = to
        .store
        .missing(image.digest)
        .expect("a manifest")
        .pop()
        .expect("the layer");
    let source = || from.store.open_blob(layer.digest).expect("source blob");
    let error = to
        .store
        .put_blob(&layer, FailingReader(source().take(100_000)))
        .expect_err("truncated");
    assert!(matches!(error, ImageError::Source { .. }), "{error}");
    assert_eq!(to.store.partial_len(layer.digest), 100_000);
    let dir = to.dir();
    let TestStore { temp_dir, store } = to;
    drop(store);
    let store = gantry_image_store::Store::open(&dir).expect("opens again");
    assert_eq!(store.partial_len(layer.digest), 100_000, "it survives a restart");
    let mut rest = source();
    io::copy(&mut (&mut rest).take(100_000), &mut io::sink()).expect("skipped");
    assert!(matches!(
        store.resume_blob(&layer, 99, io::empty()),
        Err(ImageError::OffsetMismatch { expected: 100_000, .. })
    ));
    store.resume_blob(&layer, 100_000, rest).expect("download resumes");
    assert_eq!(store.partial_len(layer.digest), 0);
    drop((temp_dir, store));
}

#[test]
fn wrong_content_never_becomes_visible() {
    let (from, to, image) = stores();
    let whole = std::fs::read(from.dir().join("blobs/sha256").join(image.digest.hex())).expect("the manifest");
    let blob = Descriptor::new("", image.digest, whole.len() as u64);
    let mut forged = whole.clone();
    forged[0] ^= 1;
    let long = [whole.clone(), vec![0]].concat();
    assert!(matches!(
        to.store.put_blob(&blob, forged.as_slice()),
        Err(ImageError::DigestMismatch { .. })
    ));
    assert_eq!(to.store.partial_len(image.digest), 0, "corrupt data is discarded");
    assert!(matches!(
        to.store.put_blob(&blob, long.as_slice()),
        Err(ImageError::TooLarge { .. })
    ));
    assert!(matches!(
        to.store.put_blob(&blob, &whole[..9]),
        Err(ImageError::SizeMismatch { found: 9, .. })
    ));
    let endless = Descriptor::of_manifest(image.digest);
    assert!(matches!(
        to.store.put_blob(&endless, io::repeat(0)),
        Err(ImageError::TooLarge { .. })
    ));
    assert!(to.store.open_blob(image.digest).is_err());
    assert_eq!(names(&to.dir().join("blobs/sha256")), [""; 0]);
}

#[test]
fn incomplete_image_is_not_registered() {
    let (from, to, image) = stores();
    let manifest = Descriptor::of_manifest(image.digest);
    to.store
        .put_blob(&manifest, from.store.open_blob(image.digest).expect("exists"))
        .expect("received");
    let error = to.store.commit_image(image.digest).expect_err("blobs are missing");
    assert!(matches!(error, ImageError::Incomplete { missing: 2, .. }), "{error}");
    assert_eq!(to.store.list(), []);
}
