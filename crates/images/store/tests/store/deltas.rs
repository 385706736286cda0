//! Transfers of a layer without the content that the receiver has, and reading a blob while it arrives.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::sync::Arc;

use gantry_env::{Env, Seeded, System};
use gantry_image_store::{
    BlockKey, DeltaBase, Descriptor, DiskUsage, Finding, GcPolicy, IncomingBlob, LayerCompression, Lease, Store,
    is_delta_of,
};
use gantry_model::{ByteSize, Digest, DurationMs};

use crate::fixtures::{TarBuilder, TestStore, docker_archive, names, noise, reference, tree};

const NONE: BTreeSet<Digest> = BTreeSet::new();

/// A source with a new version of an image, and a receiver that has run the old one.
struct Update {
    source: TestStore,
    receiver: TestStore,
    lease: Lease,
    old: Digest,
    new: Digest,
    layer: Descriptor,
}

fn load(world: &TestStore, name: &str, layer: TarBuilder) -> Digest {
    let loaded = world.store.load(docker_archive(name, &[layer.end()]).as_slice());
    loaded.expect("loaded")[0].digest
}

fn library() -> String {
    noise(2_500_000, 1)
}

impl Update {
    fn to(layer: TarBuilder) -> Self {
        let source = TestStore::new();
        let receiver = TestStore::new();
        let old = load(&receiver, "x:1", TarBuilder::default().file("library", &library()));
        receiver.store.unpack(old).expect("unpacked");
        let new = load(&source, "x:2", layer);
        let manifest = source.store.manifest(new).expect("exists").0;
        let update = Self {
            lease: receiver.store.lease_in_memory(DurationMs::secs(600)),
            layer: manifest.layers[0].clone(),
            source,
            receiver,
            old,
            new,
        };
        update.send(new);
        update.send(manifest.config.expect("an image").digest);
        update
    }

    fn small() -> Self {
        let layer = TarBuilder::default().dir("moved").file("moved/library", &library());
        let layer = layer.pax(&[("SCHILY.xattr.user.a", b"b")]).file("new", &noise(5000, 2));
        Self::to(layer.hard_link("link", "new").file("empty", ""))
    }

    fn send(&self, digest: Digest) {
        let blob = self.source.store.read_blob(digest, 0).expect("exists");
        let descriptor = Descriptor::new("", digest, blob.size());
        self.receiver.store.put_blob(&descriptor, blob).expect("received");
    }

    fn base(&self) -> DeltaBase {
        let store = &self.receiver.store;
        let base = store.delta_base(&self.lease, self.new, self.layer.digest, self.old);
        base.expect("listed").expect("the layers are similar")
    }

    fn send_delta(&self, base: &DeltaBase) -> Option<Descriptor> {
        let blocks: Vec<BlockKey> = base.blocks().collect();
        let delta = self
            .source
            .store
            .make_delta(self.layer.digest, &blocks)
            .expect("made")?;
        self.send(delta.digest);
        Some(delta)
    }

    fn assemble(&self) -> Descriptor {
        let base = self.base();
        let delta = self.send_delta(&base).expect("worthwhile");
        let store = &self.receiver.store;
        store.apply_delta(&self.lease, &base, delta.digest).expect("applied");
        delta
    }
}

#[test]
fn a_delta_gives_the_same_files_without_the_blob() {
    let update = Update::small();
    let delta = update.assemble();
    assert!(delta.size < Some(6000), "{delta:?}");
    let store = &update.receiver.store;
    store
        .commit_image(update.new)
        .expect_err("a pull or a load must present the blob");
    store.commit_runnable(update.new).unwrap();
    store.remove(&reference("x:1").into(), &NONE).unwrap();
    let expected = tree(&update.source.store.unpack(update.new).unwrap()[0]);
    assert!(tree(&store.unpack(update.new).unwrap()[0]) == expected);
    assert_eq!(store.verify(&NONE, false).unwrap(), []);

    update.send(update.layer.digest);
    assert!(
        store.lacks_blobs(update.new),
        "the blob may have come for another image"
    );
    store.commit_image(update.new).unwrap();
    assert!(!store.lacks_blobs(update.new));
    assert!(is_delta_of(store.open_blob(delta.digest).unwrap(), update.layer.digest));
    assert!(!is_delta_of(store.open_blob(delta.digest).unwrap(), update.old));
}

#[test]
fn an_assembled_layer_survives_a_reboot_and_is_verified() {
    let update = Update::small();
    update.assemble();
    update.receiver.store.commit_runnable(update.new).unwrap();
    let dir = update.receiver.dir();
    drop((update.lease, update.receiver.store));
    let boot_id = gantry_sys::boot_id().unwrap();
    for name in names(&dir.join("records")) {
        let path = dir.join("records").join(name);
        if String::from_utf8_lossy(&fs::read(&path).unwrap()).contains(&boot_id) {
            fs::write(path, "another-boot-id").unwrap();
        }
    }
    let store = Store::open(&dir).unwrap();
    assert_eq!(names(&dir.join("layers")).len(), 1);
    let layer = store.unpack(update.new).unwrap().remove(0);
    fs::write(layer.join("new"), noise(5000, 3)).unwrap();
    assert_eq!(store.verify(&NONE, true).unwrap().len(), 1);
    assert!(store.lacks_blobs(update.new) && store.unpack(update.new).is_err());
}

#[test]
fn a_layer_that_0_1_0_has_assembled_is_kept_and_verified_once_its_blob_arrives() {
    let mut update = Update::small();
    update.assemble();
    update.receiver.store.commit_runnable(update.new).unwrap();
    let layer = update.receiver.store.unpack(update.new).unwrap().remove(0);
    let outside = update.receiver.temp_dir.path().join("link");
    fs::hard_link(layer.join("new"), &outside).unwrap();
    update.receiver = crate::sealing::upgrade(update.receiver);
    let in_use = BTreeSet::from([update.new]);
    let findings = update.receiver.store.verify(&in_use, true).unwrap();
    assert!(
        matches!(findings[..], [Finding::UnverifiedLayer { .. }]),
        "{findings:?}"
    );
    fs::write(outside, "late").unwrap();
    update.send(update.layer.digest);
    assert_eq!(update.receiver.store.verify(&NONE, false).unwrap(), []);
}

#[test]
fn only_an_unused_image_without_blobs_is_deleted_after_two_days() {
    for (hours, is_used, has_blob, is_deleted) in [
        (47, false, false, false),
        (49, true, false, false),
        (49, false, true, false),
        (49, false, false, true),
    ] {
        let update = Update::small();
        update.assemble();
        if has_blob {
            update.send(update.layer.digest);
            update.receiver.store.commit_image(update.new).unwrap();
        } else {
            update.receiver.store.commit_runnable(update.new).unwrap();
        }
        let dir = update.receiver.dir();
        drop((update.lease, update.receiver.store));
        let later = System.now().after(DurationMs::secs(hours * 3600));
        let store = Store::open_with(&dir, Arc::new(Seeded::new(0, later))).unwrap();
        let usage = DiskUsage {
            total: ByteSize(100),
            used: ByteSize(0),
        };
        let in_use = BTreeSet::from_iter(is_used.then_some(update.new));
        let deleted = store.collect(&GcPolicy::default(), usage, &in_use).unwrap().deleted;
        assert_eq!(
            deleted,
            Vec::from_iter(is_deleted.then_some(update.new)),
            "{hours} h, used: {is_used}, blob: {has_blob}"
        );
    }
}

#[test]
fn a_build_gets_a_blob_of_an_assembled_layer_once_one_has_been_verified() {
    let update = Update::small();
    update.assemble();
    let store = &update.receiver.store;
    store.commit_runnable(update.new).unwrap();
    let chain = store.top_layer(update.new).unwrap().unwrap();
    assert!(store.layer_blob(&update.lease, chain, LayerCompression::Gzip).is_err());
    update.send(update.layer.digest);
    let blob = store.layer_blob(&update.lease, chain, LayerCompression::Gzip).unwrap();
    assert_eq!(blob.digest, update.layer.digest);
}

#[test]
fn a_block_with_other_content_is_rejected() {
    let update = Update::small();
    let base = update.base();
    let delta = update.send_delta(&base).unwrap();
    let store = &update.receiver.store;
    fs::write(
        store.unpack(update.old).unwrap()[0].join("library"),
        noise(2_500_000, 9),
    )
    .unwrap();
    let error = store.apply_delta(&update.lease, &base, delta.digest).unwrap_err();
    assert!(error.to_string().contains("digest mismatch"), "{error}");
    assert!(store.commit_runnable(update.new).is_err());
    update.receiver.assert_no_leftovers();
}

#[test]
fn no_delta_is_made_of_mostly_new_content() {
    let update = Update::to(TarBuilder::default().file("library", &noise(2_500_000, 7)));
    assert_eq!(update.send_delta(&update.base()), None);
    update.source.assert_no_leftovers();
}

#[test]
fn only_the_same_namespace_and_repository_has_a_previous_version() {
    let update = Update::small();
    let store = &update.receiver.store;
    store.record_use(update.old, "shop", &reference("x:1"));
    assert_eq!(store.previous_version("shop", &reference("x:2")), Some(update.old));
    assert_eq!(store.previous_version("other", &reference("x:2")), None);
    assert_eq!(store.previous_version("shop", &reference("y:2")), None);
}

#[test]
fn a_blob_is_readable_as_it_arrives_and_ends_only_if_it_is_intact() {
    for is_intact in [true, false] {
        let update = Update::small();
        let mut bytes = Vec::new();
        let mut blob = update.source.store.open_blob(update.layer.digest).unwrap();
        blob.read_to_end(&mut bytes).unwrap();
        *bytes.last_mut().unwrap() ^= u8::from(!is_intact);
        let store = &update.receiver.store;
        let incoming = Arc::<IncomingBlob>::default();
        let (pause, resume) = std::io::pipe().unwrap();
        std::thread::scope(|scope| {
            let source = bytes[..1000].chain(pause).chain(&bytes[1000..]);
            scope.spawn(|| store.receive_blob(&update.layer, 0, source, &incoming));
            let mut start = [0; 900];
            incoming.reader(100).read_exact(&mut start).unwrap();
            drop(resume);
            assert_eq!(start, bytes[100..1000]);
            let unpacked = store.unpack_incoming(&update.lease, update.new, update.layer.digest, None, &incoming);
            assert_eq!(unpacked.is_ok(), is_intact);
            assert_eq!(incoming.reader(0).read_to_end(&mut Vec::new()).is_ok(), is_intact);
        });
    }
}
