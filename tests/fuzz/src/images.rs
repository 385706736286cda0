//! Tar archives, layers, image manifests and image configurations.

use gantry_image_store::{ImportOptions, ManifestInfo, Store, parse_config};
use gantry_model::ImageReference;

use crate::files::Outside;

/// The size of a tar header, and the position of its checksum (POSIX ustar).
const BLOCK: usize = 512;
const CHECKSUM: std::ops::Range<usize> = 148..156;

/// Imports and unpacks the input as a layer, and loads it as an image archive. Nothing outside the store may change.
pub(crate) fn layer(input: &[u8]) -> bool {
    let archive = with_checksums(input);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let outside = Outside::create(dir.path());

    let store = Store::open(dir.path().join("store")).expect("an empty store opens");
    let reference: gantry_model::ImageReference = "fuzz:1".parse().expect("a valid reference");
    let mut images = store.load(archive.as_slice()).unwrap_or_default();
    images.extend(store.import_rootfs(archive.as_slice(), &reference, &ImportOptions::default()));
    let unpacked = images.iter().filter(|image| store.unpack(image.digest).is_ok()).count();

    outside.assert_unchanged(1);
    unpacked > 0
}

/// Corrects the checksum of each ustar header; otherwise nearly every mutation is rejected at the first block.
pub(crate) fn with_checksums(input: &[u8]) -> Vec<u8> {
    let mut archive = input.to_vec();
    let (blocks, _) = archive.as_chunks_mut::<BLOCK>();
    for block in blocks.iter_mut().filter(|block| block[257..].starts_with(b"ustar")) {
        let mut header = tar::Header::from_byte_slice(block).clone();
        header.set_cksum();
        block[CHECKSUM].copy_from_slice(&header.as_bytes()[CHECKSUM]);
    }
    archive
}

/// Manifests, indexes, configurations and references parse or fail; a configuration that Gantry writes can be read again.
pub(crate) fn manifest(input: &[u8]) -> bool {
    if let Ok(reference) = String::from_utf8_lossy(input).parse::<ImageReference>() {
        assert_eq!(reference.to_string().parse().ok(), Some(reference));
    }
    let config = parse_config("fuzz", input);
    if let Ok(config) = &config {
        parse_config("fuzz", &config.to_bytes()).expect("a written configuration parses");
    }
    ManifestInfo::parse(input).map(|manifest| manifest.blobs()).is_ok() || config.is_ok()
}
