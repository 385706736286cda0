//! Layer deltas from an honest and from a lying source, and the files that similar layers share.
//!
//! The input is [`EDITS`] edits of four bytes, and a tar archive. Only layers of 1 MiB take part in either, so both versions of the
//! layer start with a file of two blocks. In the old version the archive follows as it is, and in the new one with the first edit.
//! The other edits change the instructions of the delta.

use std::io::Read;
use std::path::Path;
use std::sync::LazyLock;

use gantry_env::{Env, Seeded};
use gantry_image_store::{BlockKey, Descriptor, Store};
use gantry_model::{Digest, DurationMs, Timestamp};
use serde_json::json;

use crate::files::{Outside, tree};
use crate::images::with_checksums;
use crate::linked::sha256;

const EDITS: usize = 4;

/// A big-endian position of three bytes, and the bits to flip there.
type Edit = [u8; 4];

/// The first bytes of a zstd frame (RFC 8878), which follows the text at the start of a delta.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

static LIBRARY: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut content = vec![0; (1 << 20) + 1000];
    Seeded::new(1, Timestamp::ZERO).fill_random(&mut content);
    member("library", &content)
});

/// Whatever the source sends, the receiver gets the files of the layer or nothing, and its old layer stays as it is. Returns whether
/// the honest delta was applied.
pub(crate) fn delta(input: &[u8]) -> bool {
    let Some((edits, archive)) = input.split_at_checked(EDITS * size_of::<Edit>()) else {
        return false;
    };
    let edits: &[Edit] = edits.as_chunks().0;
    let old = [LIBRARY.clone(), with_checksums(archive)].concat();
    let changed = with_checksums(&edited(archive, &edits[..1]));
    let new = [LIBRARY.clone(), member("version", b"2"), changed].concat();

    let dir = tempfile::tempdir().expect("a temporary directory");
    let outside = Outside::create(dir.path());
    let is_applied = update(dir.path(), [&old, &new], &edits[1..]).is_some();
    outside.assert_unchanged(2);
    is_applied
}

/// Returns `None` if either layer is invalid.
fn update(dir: &Path, [old, new]: [&[u8]; 2], lies: &[Edit]) -> Option<()> {
    let [source, receiver] =
        ["source", "target"].map(|name| Store::open(dir.join(name)).expect("an empty store opens"));
    let old = load(&receiver, old)?;
    let old_dir = receiver.unpack(old).ok()?.remove(0);
    let old_files = tree(&old_dir);
    let new = load(&source, new)?;
    let expected = source.unpack(new).ok().map(|dirs| tree(&dirs[0]));

    let lease = receiver.lease_in_memory(DurationMs::secs(600));
    let manifest = source.manifest(new).expect("a loaded image has a manifest").0;
    let layer = manifest.layers[0].digest;
    put(&receiver, &read(&source, new));
    put(&receiver, &read(&source, manifest.config.expect("an image").digest));
    let base = receiver
        .delta_base(&lease, new, layer, old)
        .expect("the old layer is readable")?;
    let blocks: Vec<BlockKey> = base.blocks().collect();
    let made = source.make_delta(layer, &blocks);
    assert!(
        made.is_ok() || expected.is_none(),
        "a valid layer has no delta: {made:?}"
    );
    let honest = read(&source, made.ok()??.digest);

    let forged = put(&receiver, &forge(&honest, lies));
    let applied = receiver
        .apply_delta(&lease, &base, forged)
        .or_else(|_| receiver.apply_delta(&lease, &base, put(&receiver, &honest)));
    assert_eq!(tree(&old_dir), old_files, "a delta has changed the old layer");
    assert_eq!(applied.is_ok(), expected.is_some(), "{applied:?}");
    let expected = expected?;
    receiver.commit_runnable(new).expect("the layer needs no blob");
    let dirs = receiver.unpack(new).expect("the layer is unpacked");
    assert_eq!(tree(&dirs[0]), expected, "a delta has given other files");
    Some(())
}

/// Changes the instructions inside the compressed part of a delta.
fn forge(delta: &[u8], edits: &[Edit]) -> Vec<u8> {
    let start = delta.windows(ZSTD_MAGIC.len()).position(|bytes| bytes == ZSTD_MAGIC);
    let (header, frame) = delta.split_at(start.expect("a delta has a zstd frame"));
    let instructions = edited(&zstd::decode_all(frame).expect("a valid frame"), edits);
    [
        header,
        &zstd::encode_all(instructions.as_slice(), 1).expect("it is in memory"),
    ]
    .concat()
}

fn edited(bytes: &[u8], edits: &[Edit]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for &[high, middle, low, bits] in edits {
        if let Some(position) = usize::from_be_bytes([0, 0, 0, 0, 0, high, middle, low]).checked_rem(bytes.len()) {
            bytes[position] ^= bits;
        }
    }
    bytes
}

/// Loads an image with one layer.
fn load(store: &Store, layer: &[u8]) -> Option<Digest> {
    let rootfs = json!({"type": "layers", "diff_ids": [sha256(layer).to_string()]});
    let config = json!({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs});
    let manifest = json!([{"Config": "config.json", "RepoTags": ["fuzz:1"], "Layers": ["layer.tar"]}]);
    let archive = [
        member("layer.tar", layer),
        member("config.json", config.to_string().as_bytes()),
        member("manifest.json", manifest.to_string().as_bytes()),
        vec![0; 1024],
    ];
    Some(store.load(archive.concat().as_slice()).ok()?.first()?.digest)
}

/// Returns the header and the padded content of a file in a tar archive.
fn member(path: &str, content: &[u8]) -> Vec<u8> {
    let mut header = tar::Header::new_ustar();
    header.set_path(path).expect("a short path");
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();
    let mut bytes = [header.as_bytes(), content].concat();
    bytes.resize(bytes.len().next_multiple_of(header.as_bytes().len()), 0);
    bytes
}

fn read(store: &Store, blob: Digest) -> Vec<u8> {
    let mut content = Vec::new();
    let mut reader = store.read_blob(blob, 0).expect("the blob exists");
    reader.read_to_end(&mut content).expect("the blob is intact");
    content
}

fn put(store: &Store, content: &[u8]) -> Digest {
    let descriptor = Descriptor::new("", sha256(content), content.len() as u64);
    store.put_blob(&descriptor, content).expect("the digest matches");
    descriptor.digest
}
