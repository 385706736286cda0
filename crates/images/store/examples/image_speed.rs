//! Benchmarks unpacking, receiving and packing in the store: `image_speed MEGABYTES [LAYERS]` (default: 500 MB in 5
//! layers).
//!
//! Runs in a temporary directory under the current one. The image is generated: half of its bytes are compressible, and
//! its file sizes are typical of a distribution's packages.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::thread;

use gantry_env::{Env, System};
use gantry_image_store::{Descriptor, ImageDraft, ImageInfo, LayerCompression, Store, UpperLayer};

use gantry_model::Digest;

const MB: usize = 1_000_000;
/// File sizes, ranging from a symlink to a shared library.
const FILE_BYTES: [usize; 8] = [300, 900, 2_000, 5_000, 12_000, 40_000, 150_000, 2_000_000];
const TTL: gantry_model::DurationMs = gantry_model::DurationMs::secs(3600);

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let mut number = |default: usize| arguments.next().map_or(Ok(default), |text| text.parse());
    let megabytes = number(500)?;
    let layers = number(5)?;
    let dir = tempfile::tempdir_in(".")?;
    let from = Store::open(dir.path().join("from"))?;
    let image = build_image(&from, megabytes * MB / layers, layers)?;
    let archive = dir.path().join("image.tar");
    measure("save", megabytes, || {
        from.save(
            &[image.digest.into()],
            fs::File::create(&archive)?,
            gantry_image_store::Format::DockerArchive,
        )
        .map_err(Into::into)
    })?;
    let to = Store::open(dir.path().join("load"))?;
    measure("load", megabytes, || {
        to.load(fs::File::open(&archive)?).map(drop).map_err(Into::into)
    })?;
    measure("unpack", megabytes, || {
        to.unpack(image.digest).map(drop).map_err(Into::into)
    })?;
    measure("sync", megabytes, || to.sync_layers().map_err(Into::into))?;
    let to = Store::open(dir.path().join("pull"))?;
    measure("receive and unpack", megabytes, || receive(&from, &to, &image))?;
    measure("sync", megabytes, || to.sync_layers().map_err(Into::into))?;
    measure("verify", megabytes, || {
        to.verify(&Default::default(), false).map(drop).map_err(Into::into)
    })?;
    println!("peak memory: {} MB", peak_memory_kb()? / 1000);
    Ok(())
}

type Outcome = Result<(), Box<dyn std::error::Error>>;

fn measure(what: &str, megabytes: usize, operation: impl FnOnce() -> Outcome) -> Outcome {
    let start = System.monotonic();
    operation()?;
    let ms = System.monotonic().0.saturating_sub(start.0).max(1);
    println!("{what:>20}: {ms:>6} ms {:>6} MB/s", megabytes as u64 * 1000 / ms);
    Ok(())
}

fn build_image(store: &Store, layer_bytes: usize, layers: usize) -> Result<ImageInfo, Box<dyn std::error::Error>> {
    let lease = store.lease(TTL)?;
    let mut noise = vec![0; 4 * MB];
    System.fill_random(&mut noise);
    let text: Vec<u8> = b"highly compressible test text "
        .iter()
        .copied()
        .cycle()
        .take(4 * MB)
        .collect();
    let mut top = None;
    for layer in 0..layers {
        let workspace = store.workspace();
        let upper = workspace.create_subdir("upper")?;
        fill(&upper, layer, layer_bytes, &noise, &text)?;
        let draft = UpperLayer {
            upper: &upper,
            parent: top,
            epoch: None,
        };
        measure("commit a layer", layer_bytes / MB, || {
            top = Some(store.commit_layer(&lease, &draft)?.chain);
            Ok(())
        })?;
    }
    let chain = top.ok_or("no layers")?;
    for compression in [LayerCompression::None, LayerCompression::Zstd, LayerCompression::Gzip] {
        measure(&format!("compress {compression:?}"), layer_bytes / MB, || {
            let blob = store.layer_blob(&lease, chain, compression)?;
            println!("{:>20}  {} MB", "", blob.size.unwrap_or(0) as usize / MB);
            Ok(())
        })?;
    }
    let draft = ImageDraft {
        top,
        ..ImageDraft::default()
    };
    let mut image = None;
    measure("write the image", layer_bytes * (layers - 1) / MB, || {
        image = Some(store.write_image(&lease, &draft)?);
        Ok(())
    })?;
    Ok(image.ok_or("no image")?)
}

fn fill(upper: &Path, layer: usize, bytes: usize, noise: &[u8], text: &[u8]) -> io::Result<()> {
    let mut written = 0;
    let mut number = 0;
    while written < bytes {
        let size = FILE_BYTES[number % FILE_BYTES.len()].min(bytes - written);
        let dir = upper.join(format!("l{layer}/d{}", number / 100));
        if number.is_multiple_of(100) {
            fs::create_dir_all(&dir)?;
        }
        let content = if (number / FILE_BYTES.len()).is_multiple_of(2) {
            noise
        } else {
            text
        };
        let start = number * 7919 % (content.len() - size);
        fs::write(dir.join(format!("f{number}")), &content[start..start + size])?;
        written += size;
        number += 1;
    }
    Ok(())
}

/// Receives the image like a pull: manifest and config first, then the layers, three at a time.
fn receive(from: &Store, to: &Store, image: &ImageInfo) -> Outcome {
    let lease = to.lease(TTL)?;
    for digest in [image.digest, image.config_digest] {
        let blob = from.read_blob(digest, 0)?;
        to.put_blob(&Descriptor::new("", digest, blob.size()), blob)?;
    }
    let missing = to.missing(image.digest)?;
    let queue = std::sync::Mutex::new(missing.into_iter());
    thread::scope(|scope| {
        let workers: Vec<_> = (0..3)
            .map(|_| {
                scope.spawn(|| -> Result<(), gantry_image_store::ImageError> {
                    loop {
                        let next = queue.lock().expect("lock poisoned").next();
                        let Some(blob) = next else { return Ok(()) };
                        let source = open(from, blob.digest)?;
                        to.resume_layer(&lease, (image.digest, None), &blob, 0, source)?;
                    }
                })
            })
            .collect();
        for worker in workers {
            worker.join().expect("worker panicked")?;
        }
        Ok::<(), gantry_image_store::ImageError>(())
    })?;
    to.commit_image(image.digest)?;
    to.unpack(image.digest)?;
    Ok(())
}

fn open(store: &Store, digest: Digest) -> Result<impl Read, gantry_image_store::ImageError> {
    store.open_blob(digest)
}

fn peak_memory_kb() -> Result<u64, Box<dyn std::error::Error>> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let number = line
        .and_then(|line| line.split_whitespace().next())
        .ok_or("VmHWM not found in /proc/self/status")?;
    Ok(number.parse()?)
}
