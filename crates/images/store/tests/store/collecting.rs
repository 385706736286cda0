//! Garbage collection: leases, root sets, pins, minimum age and watermarks.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use gantry_env::{Env, System};
use gantry_image_store::{DiskUsage, GcNode, GcPolicy, PruneOptions, Store, UpperLayer};
use gantry_model::{ByteSize, Digest, DurationMs, Timestamp};
use tempfile::TempDir;

use crate::fixtures::{TarBuilder, names, reference};

/// The system clock plus an offset controlled by the test.
#[derive(Default)]
struct OffsetClock(AtomicU64);

impl Env for OffsetClock {
    fn now(&self) -> Timestamp {
        System.now().after(DurationMs(self.0.load(Ordering::Relaxed)))
    }

    fn monotonic(&self) -> DurationMs {
        System.monotonic()
    }

    fn fill_random(&self, buffer: &mut [u8]) {
        System.fill_random(buffer);
    }
}

const HOUR: DurationMs = DurationMs::secs(3600);
const NONE: BTreeSet<Digest> = BTreeSet::new();

struct Fixture {
    dir: TempDir,
    clock: Arc<OffsetClock>,
    store: Store,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("create temp dir");
        let clock = Arc::<OffsetClock>::default();
        let store = Store::open_with(dir.path(), Arc::clone(&clock) as Arc<dyn Env>).expect("opens");
        Self { dir, clock, store }
    }

    fn advance(&self, by: DurationMs) {
        self.clock.0.fetch_add(by.0, Ordering::Relaxed);
    }

    fn reopened(self) -> Self {
        let Self { dir, clock, store } = self;
        drop(store);
        let store = Store::open_with(dir.path(), Arc::clone(&clock) as Arc<dyn Env>).expect("opens again");
        Self { dir, clock, store }
    }

    fn image(&self, name: &str) -> Digest {
        let tar = TarBuilder::default().file(name, &name.repeat(1000)).end();
        let imported = self
            .store
            .import_rootfs(tar.as_slice(), &reference(name), &Default::default());
        imported.expect("imported").digest
    }

    fn layer(&self, lease: &gantry_image_store::Lease, content: &str) -> Digest {
        let workspace = self.store.workspace();
        let upper = workspace.create_subdir("upper").expect("create directory");
        fs::write(upper.join("file"), content).expect("a file");
        let layer = UpperLayer {
            upper: &upper,
            parent: None,
            epoch: None,
        };
        self.store.commit_layer(lease, &layer).expect("committed").chain
    }

    fn collect(&self, used_percent: u64) -> Vec<Digest> {
        let usage = DiskUsage {
            total: ByteSize(100_000),
            used: ByteSize(used_percent * 1000),
        };
        self.store
            .collect(&GcPolicy::default(), usage, &NONE)
            .expect("collected")
            .deleted
    }
}

#[test]
fn lease_retains_until_dropped_or_expired() {
    let fixture = Fixture::new();
    let lease = fixture.store.lease(HOUR).expect("a lease");
    let layer = fixture.layer(&lease, "one");
    fixture.store.prune(&NONE).expect("pruned");
    assert!(fixture.store.has_chain(layer));
    drop(lease);
    fixture.store.prune(&NONE).expect("pruned");
    assert!(!fixture.store.has_chain(layer));
    let lease = fixture.store.lease(HOUR).expect("a lease");
    let layer = fixture.layer(&lease, "two");
    fixture.advance(HOUR);
    fixture.store.prune(&NONE).expect("pruned");
    assert!(!fixture.store.has_chain(layer), "the lease has expired");
    assert!(lease.retain(GcNode::Layer(layer)).is_err());
}

#[test]
fn lease_survives_a_restart() {
    let fixture = Fixture::new();
    let lease = fixture.store.lease(HOUR).expect("a lease");
    let layer = fixture.layer(&lease, "one");
    lease.detach();
    let fixture = fixture.reopened();
    fixture.store.prune(&NONE).expect("pruned");
    assert!(fixture.store.has_chain(layer), "retained as after a crash");
    fixture.advance(HOUR);
    fixture.store.prune(&NONE).expect("pruned");
    assert!(!fixture.store.has_chain(layer));
    assert_eq!(names(&fixture.dir.path().join("leases")), [""; 0]);
}

#[test]
fn in_memory_lease_retains_until_the_process_exits() {
    let fixture = Fixture::new();
    let held = fixture.store.lease_in_memory(HOUR);
    let layer = fixture.layer(&held, "one");
    fixture.store.prune(&NONE).expect("pruned");
    assert!(fixture.store.has_chain(layer) && fixture.store.has_layer_on(layer, None));
    assert!(
        !fixture.store.has_layer_on(layer, Some(layer)),
        "the layer has no parent"
    );
    assert_eq!(names(&fixture.dir.path().join("leases")), [""; 0]);
    // Simulate a crash, which runs no destructors.
    std::mem::forget(held);
    let fixture = fixture.reopened();
    fixture.store.prune(&NONE).expect("pruned");
    assert!(!fixture.store.has_chain(layer));
}

#[test]
fn root_sets_retain_their_content() {
    let fixture = Fixture::new();
    let lease = fixture.store.lease(HOUR).expect("a lease");
    let layer = fixture.layer(&lease, "one");
    let roots = BTreeSet::from([GcNode::Layer(layer)]);
    fixture.store.set_roots("build", roots).expect("recorded");
    drop(lease);
    let fixture = fixture.reopened();
    fixture.store.prune(&NONE).expect("pruned");
    assert!(fixture.store.has_chain(layer));
    fixture.store.set_roots("build", BTreeSet::new()).expect("recorded");
    fixture.store.prune(&NONE).expect("pruned");
    assert!(!fixture.store.has_chain(layer));
    assert!(fixture.store.set_roots("../x", BTreeSet::new()).is_err());
}

#[test]
fn recent_and_pinned_content_is_retained() {
    let fixture = Fixture::new();
    let kept = fixture.image("kept");
    let gone = fixture.image("gone");
    let roots = [GcNode::Manifest(kept)].into_iter().collect();
    fixture.store.set_roots("pins", roots).expect("pinned");
    for image in [kept, gone] {
        let name = fixture.store.info(image).expect("exists").references[0].clone();
        fixture.store.tag(&reference("other"), image).expect("tagged");
        let _ = fixture.store.remove(&name.into(), &NONE).expect("untagged");
    }
    // The tag `other` has moved from the first image to the second.
    let orphan = fixture.store.lease(HOUR).expect("a lease");
    let layer = fixture.layer(&orphan, "young");
    drop(orphan);
    assert_eq!(fixture.collect(10), []);
    assert!(fixture.store.has_chain(layer), "recent content may be about to be used");
    fixture.advance(HOUR);
    assert_eq!(fixture.collect(10), []);
    assert!(!fixture.store.has_chain(layer));
    assert_eq!(fixture.collect(99), [], "one is tagged, the other pinned");
    fixture.store.set_roots("pins", Default::default()).expect("unpinned");
    assert_eq!(fixture.collect(99), [kept]);
}

#[test]
fn evicts_least_recently_used_until_low_watermark() {
    let fixture = Fixture::new();
    let images = ["a", "b", "c", "d"].map(|name| {
        let image = fixture.image(name);
        fixture.advance(DurationMs::secs(1));
        image
    });
    for image in images {
        fixture.store.unpack(image).expect("unpacked");
        fixture.advance(DurationMs::secs(1));
    }
    fixture.store.unpack(images[0]).expect("used again");
    assert_eq!(fixture.collect(99), [], "tagged images are retained");
    for name in ["a", "b", "c", "d"] {
        fixture
            .store
            .tag(
                &reference("now"),
                fixture.store.resolve(&reference(name)).expect("exists"),
            )
            .expect("tagged");
    }
    for (name, image) in ["a", "b", "c", "d"].iter().zip(images) {
        let in_use = BTreeSet::from([image]);
        fixture
            .store
            .remove(&reference(name).into(), &in_use)
            .expect("untagged");
    }
    fixture
        .store
        .remove(&reference("now").into(), &BTreeSet::from(images))
        .expect("untagged");
    assert_eq!(fixture.collect(84), [], "below the high watermark");
    // 82,500 of 100,000 bytes after one image of some 2,500 bytes is still above the low watermark of 80,000.
    let deleted = fixture.collect(85).len() + fixture.collect(86).len();
    assert!((1..=3).contains(&deleted), "{deleted}");
    assert!(
        fixture.store.info(images[0]).is_ok(),
        "the most recently used image is retained"
    );
    assert!(
        fixture.store.info(images[1]).is_err(),
        "the least recently used image is evicted"
    );
}

#[test]
fn prune_dry_run_reports_without_deleting() {
    let fixture = Fixture::new();
    let used = fixture.image("used");
    let unused = fixture.image("unused");
    let in_use = BTreeSet::from([used]);
    let dry = PruneOptions {
        all: true,
        dry_run: true,
        ..PruneOptions::default()
    };
    let planned = fixture.store.prune_images(dry, &in_use, |_| true).expect("dry run");
    assert_eq!(
        (planned.deleted.as_slice(), planned.untagged.len()),
        ([unused].as_slice(), 1)
    );
    assert_eq!(fixture.store.list().len(), 2);
    let later = PruneOptions {
        all: true,
        unused_for: HOUR,
        ..PruneOptions::default()
    };
    assert_eq!(
        fixture
            .store
            .prune_images(later, &in_use, |_| true)
            .expect("pruned")
            .deleted,
        []
    );
    fixture.advance(HOUR);
    let never = fixture.store.prune_images(later, &in_use, |_| false).expect("pruned");
    assert_eq!(never.deleted, []);
    let pruned = fixture.store.prune_images(later, &in_use, |_| true).expect("pruned");
    assert_eq!(
        (pruned.deleted.as_slice(), pruned.freed),
        ([unused].as_slice(), planned.freed)
    );
    assert!(planned.freed.0 > 0);
    assert_eq!(fixture.store.list().len(), 1);
}
