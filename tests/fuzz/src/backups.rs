//! A backup repository that someone with its password has written.
//!
//! The input has [linked documents](crate::linked): the content of `config`, of a snapshot file and of an index file, and then blobs,
//! which are in one pack. `@o` is the offset of a blob, `@l` its stored length, and `@u` its own. A document that starts with a space
//! is stored compressed.
//!
//! Out of scope: key files, which may take seconds to try, locks, and the responses of S3.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use gantry_dialer::Dialer;
use gantry_volume_backup::fuzzing::{create, seal};
use gantry_volume_backup::{Coverage, Keep, Repository, Result};

use crate::files::{Outside, tree};
use crate::linked::{documents, sha256};

const SERIES: &str = "data";

/// The path of the pack. No reader compares its name with its content.
const PACK: &str = "data/00/0000000000000000000000000000000000000000000000000000000000000000";

/// What encryption adds to a blob.
const SEAL_BYTES: usize = 32;

/// The first byte of a compressed file.
const COMPRESSED: u8 = 2;

/// Trees that name each other many times describe billions of files, so a restore is cancelled after this time.
const RESTORE_TIME_MAX: Duration = Duration::from_secs(30);

/// A restore stays in its directory, and pruning keeps all that a snapshot needs. Returns whether the snapshot was restored.
pub(crate) fn repository(input: &[u8]) -> bool {
    let documents = documents(input, &mut replace);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let outside = Outside::create(dir.path());
    let root = dir.path().join("repository");
    let Ok(repository) = create(&root, &documents[0], &Dialer::unrestricted()) else {
        return false;
    };
    write_file(&repository, &root.join("snapshots"), &documents[1]);
    write_file(&repository, &root.join("index"), &documents[2]);
    let blobs = documents[3..].iter().rev();
    let pack: Vec<u8> = blobs.flat_map(|blob| seal(&repository, &stored(blob))).collect();
    fs::create_dir_all(root.join("data/00")).expect("the directory can be created");
    fs::write(root.join(PACK), pack).expect("the pack can be written");

    let was_intact = check(&repository).is_ok();
    let before = restore(&repository, &dir.path().join("before")).ok();
    // An interrupted pruning must lose nothing either.
    drop(repository.forget(SERIES, "scheduled", &Keep::default()));
    if was_intact {
        check(&repository).expect("pruning keeps a repository intact");
    }
    let after = restore(&repository, &dir.path().join("after")).ok();
    assert!(before.is_none() || after == before, "pruning has changed a snapshot");
    outside.assert_unchanged(3);
    before.is_some() && was_intact
}

fn replace(letter: u8, named: &[Vec<u8>]) -> Option<Vec<u8>> {
    let number = match letter {
        b'o' => named[1..].iter().map(|blob| stored(blob).len() + SEAL_BYTES).sum(),
        b'l' => stored(&named[0]).len() + SEAL_BYTES,
        b'u' => named[0].len(),
        _ => return None,
    };
    Some(number.to_string().into_bytes())
}

fn stored(document: &[u8]) -> Vec<u8> {
    match document {
        [b' ', ..] => zstd::bulk::compress(document, 1).expect("it is in memory"),
        _ => document.to_vec(),
    }
}

fn write_file(repository: &Repository, section: &Path, document: &[u8]) {
    let mut plaintext = stored(document);
    if plaintext != document {
        plaintext.insert(0, COMPRESSED);
    }
    let sealed = seal(repository, &plaintext);
    fs::write(section.join(sha256(&sealed).hex()), sealed).expect("the file can be written");
}

fn check(repository: &Repository) -> Result<()> {
    repository.check(SERIES, Coverage::All, &AtomicBool::new(false))
}

fn restore(repository: &Repository, into: &Path) -> Result<BTreeMap<PathBuf, String>> {
    fs::create_dir(into).expect("the directory can be created");
    let directory = File::open(into).expect("the directory can be opened");
    let snapshot = repository.find(SERIES, "latest")?;
    drop(repository.dump_file(&snapshot, std::io::sink()));
    let cancel = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        // The sender is dropped when the restore returns, which ends the wait.
        let (_sender, receiver) = mpsc::channel::<()>();
        scope.spawn(move || cancel.store(receiver.recv_timeout(RESTORE_TIME_MAX).is_err(), Ordering::Relaxed));
        repository.restore(&snapshot, directory.as_fd(), cancel)
    })?;
    Ok(tree(into))
}
