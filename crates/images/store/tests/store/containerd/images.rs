//! The layers that are compared. Each case has a path of its own, so that a few images hold them all.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use gantry_archive::compression::Compression;
use gantry_env::{Env, Seeded};
use gantry_model::{Digest, Timestamp};
use tar::EntryType;

use super::run;
use crate::fixtures::{ACL, TarBuilder, TestStore, gzip, header, sha256, zstd};

/// The members of three layers, base layer first, in the notation of [`append`].
const CASES: &[(&str, [&str; 3])] = &[
    ("implied", ["d/ d/e/", "d/e/f", "d/e/g d/new/f"]),
    ("implied-after-a-gap", ["d/", "f", "d/f"]),
    ("implied-then-listed", ["d/,xattr", "d/f d/", "d/g"]),
    ("listed-twice", ["d/,xattr e/,xattr", "d/ d/ e/f e/,xattr e/", ""]),
    ("implied-in-setgid", ["d/,setgid d/e/f", "d/new/f", ""]),
    ("implied-over-whiteout", ["d/ d/old", ".wh.d", "d/f"]),
    ("implied-over-file", ["d/", "d", "d/f"]),
    ("implied-in-opaque", ["d/ d/e/", "d/.wh..wh..opq", "d/e/f"]),
    ("below-own-symlink", ["d/", "l->d l/f", ""]),
    ("below-lower-symlink", ["d/ d/e/ l->d", "l/e/f", ""]),
    ("opaque-first", ["d/old", "d/.wh..wh..opq d/ d/f", ""]),
    ("opaque-last", ["d/e/old", "d/ d/e/f d/.wh..wh..opq", ""]),
    ("whiteout-then-file", ["f", ".wh.f f .wh.absent", ""]),
    ("hard-links", ["f g=f h=g l->f m=l", "g", ".wh.f"]),
    (
        "hard-link-attributes",
        ["f g=f h=f,owner e l->e m=l,owner p,fifo q=p,owner", "", ""],
    ),
    (
        "hard-link-xattrs",
        ["a,capability b=a c d=c,capability e,xattr f=e,acl", "", ""],
    ),
    ("duplicates", ["f g=f f d/ d/ e e/ c/f c", "", ""]),
    ("replaced-by-symlink", ["d/ d/e/ l/ l/e/ l->d", "", ""]),
    ("special-files", ["p,fifo c,device d/,v7", "", ""]),
    ("times", ["a,1969 b,2514 c,fraction", "", ""]),
    ("capability", ["f,capability", "", ""]),
    ("acls", ["f,acl d/,acl e/,default-acl", "d/f", ""]),
];

/// `cap_net_bind_service=ep` (`linux/capability.h`).
const CAPABILITY: &[u8] = &[1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// RFC 8878, section 3.1.2.
const SKIPPABLE_FRAME: &[u8] = b"\x50\x2a\x4d\x18\x02\0\0\0ab";

pub struct Layer {
    pub diff_id: Digest,
    pub media_type: &'static str,
    pub blob: Vec<u8>,
}

impl Layer {
    fn plain(tar: Vec<u8>) -> Self {
        Self {
            diff_id: sha256(&tar),
            media_type: Compression::None.layer_media_type(),
            blob: tar,
        }
    }

    /// Returns a layer with the file `name`, compressed in two parts with `filler` around each.
    fn split(name: &str, compression: Compression, compress: fn(&[u8]) -> Vec<u8>, filler: &[u8]) -> Self {
        let tar = one_file(name).end();
        let first = compress(&tar[..100]);
        let second = compress(&tar[100..]);
        Self {
            diff_id: sha256(&tar),
            media_type: compression.layer_media_type(),
            blob: [filler, first.as_slice(), filler, second.as_slice(), filler].concat(),
        }
    }
}

fn one_file(name: &str) -> TarBuilder {
    TarBuilder::default().file(name, name)
}

/// Returns a layer for each form of compression and tar. Creates files in `dir`.
pub fn formats(dir: &Path) -> Vec<Layer> {
    let long = "n".repeat(200);
    let global = TarBuilder::default().member(EntryType::XGlobalHeader, "header", "", b"8 uid=5\n");
    let gnu = TarBuilder::default().member(EntryType::GNULongName, "././@LongLink", "", long.as_bytes());
    let pax = TarBuilder::default().pax(&[("path", &long.as_bytes()[1..])]);
    let mut layers = vec![
        Layer::split("gzip-members", Compression::Gzip, gzip, &gzip(b"")),
        Layer::split("zstd-frames", Compression::Zstd, zstd, SKIPPABLE_FRAME),
        Layer::plain(one_file("no-end").truncated()),
        Layer::plain(one_file("no-padding").truncated()[..512 + "no-padding".len()].to_vec()),
        Layer::plain([one_file("before-end").end(), one_file("after-end").end()].concat()),
        Layer::plain(Vec::new()),
        Layer::plain(global.file("global", "global").end()),
        Layer::plain(gnu.file("short", "gnu").end()),
        Layer::plain(pax.file("short", "pax").end()),
    ];
    for version in ["0.0", "0.1", "1.0"] {
        let name = format!("sparse-{version}");
        let file = File::create(dir.join(&name)).expect("a file");
        file.write_all_at(name.as_bytes(), 1 << 15).expect("written");
        file.set_len(1 << 16).expect("extended");
        let arguments = ["-cS", "--format=pax", "--sparse-version", version, name.as_str()];
        layers.push(Layer::plain(run(Command::new("tar").args(arguments).current_dir(dir))));
    }
    let mut root = header(EntryType::Directory, "./", "");
    root.set_uid(7);
    layers.push(Layer::plain(
        one_file("root").raw(&mut root, b"").file(".wh..wh..opq", "").end(),
    ));
    layers
}

/// Returns the layers of [`CASES`].
pub fn cases() -> Vec<Layer> {
    let env = Seeded::new(0, Timestamp(0));
    let mut layers = Vec::new();
    for level in 0..3 {
        let mut tar = TarBuilder::default();
        for (name, members) in CASES {
            for member in members[level].split_whitespace() {
                tar = append(tar, name, member, &env);
            }
        }
        layers.push(Layer::plain(tar.end()));
    }
    layers
}

/// Returns four layers of random members on a fixed base layer, in which containerd treats whiteouts differently.
pub fn generated() -> Vec<Layer> {
    let env = Seeded::new(1, Timestamp(0));
    let mut layers = vec![Layer::plain(one_file("base").end())];
    for _ in 0..4 {
        let mut tar = TarBuilder::default();
        for case in 0..40 {
            for member in random_members(&env).split_whitespace() {
                tar = append(tar, &case.to_string(), member, &env);
            }
        }
        layers.push(Layer::plain(tar.end()));
    }
    layers
}

/// Returns members that containerd accepts: `a` and `b` are always directories, and `x` and `y` have one type in a layer.
fn random_members(env: &Seeded) -> String {
    let mut used = BTreeSet::new();
    let mut members = Vec::new();
    for _ in 0..8 {
        let parent = choose(env, &["a", "b", "a/a", "a/b", "a/a/a"]);
        let name = choose(env, &["x", "y"]);
        if !used.insert((parent, name)) {
            continue;
        }
        members.push(match env.random_below(10) {
            0 => format!("{parent}/.wh..wh..opq"),
            1 => format!("{parent}/.wh.{name}"),
            2 => format!("{parent}/{name}"),
            3 => format!("{parent}/{name}/"),
            4 => format!("{parent}/{name}/{}", choose(env, &["f", "g"])),
            5 => format!("{parent}/{name}->a"),
            6 => format!("{parent}/{name} link={parent}/{name}"),
            _ => format!("{parent}/"),
        });
    }
    members.join(" ")
}

fn choose<T: Copy>(env: &Seeded, choices: &[T]) -> T {
    choices[env.random_below(choices.len() as u64) as usize]
}

/// Returns parts of this machine's Debian or Ubuntu as GNU tar archives them, which lists no parent directories.
pub fn real() -> Vec<Layer> {
    let commands = [
        "--format=ustar --no-recursion usr usr/share usr/share/doc var/local dev/null",
        "--format=gnu usr/share/common-licenses usr/share/doc/tar etc/alternatives",
        "--format=pax --xattrs usr/share/doc/dpkg usr/bin/passwd usr/bin/chage",
    ];
    let tars = commands.map(|arguments| run(Command::new("tar").args(["-cC", "/"]).args(arguments.split(' '))));
    tars.into_iter().map(Layer::plain).collect()
}

/// Returns a base layer, and one that the store has written, in which a file with a capability has two names.
pub fn exported() -> Vec<Layer> {
    let world = TestStore::new();
    let tar = TarBuilder::default()
        .pax(&[("SCHILY.xattr.security.capability", CAPABILITY)])
        .file("ping", "ping")
        .pax(&[("SCHILY.xattr.security.capability", CAPABILITY)])
        .hard_link("ping6", "ping");
    let image = world.import(&tar.end(), "linked").expect("valid tar");
    let mut exported = Vec::new();
    world.store.export(image.digest, &mut exported).expect("exported");
    vec![Layer::plain(one_file("base").end()), Layer::plain(exported)]
}

/// Appends `FILE`, `DIRECTORY/`, `SYMLINK->TARGET` or `HARD_LINK=TARGET` below the directory `case`, with an optional `,PROPERTY`.
/// Files get random content, and directories random attributes.
fn append(tar: TarBuilder, case: &str, member: &str, env: &Seeded) -> TarBuilder {
    let (member, property) = member.split_once(',').unwrap_or((member, ""));
    let path = format!("{case}/{member}");
    let link = path.split_once('=');
    if let Some((path, target)) = link.filter(|_| property.is_empty()) {
        return tar.hard_link(path, &format!("{case}/{target}"));
    }
    let note = env.random_below(1 << 60).to_string();
    let mut records = vec![("SCHILY.xattr.user.note", note.as_bytes())];
    if let Some((path, target)) = path.split_once("->") {
        return tar.pax(&records).symlink(path, target);
    }
    let mut header = match link {
        Some((path, target)) => header(EntryType::Link, path, &format!("{case}/{target}")),
        None => header(EntryType::Regular, &path, ""),
    };
    if path.ends_with('/') {
        header.set_entry_type(EntryType::Directory);
        header.set_mode(choose(env, &[0o1000, 0]) | env.random_below(0o1000) as u32);
        header.set_uid(env.random_below(2000));
        header.set_gid(env.random_below(2000));
    }
    match property {
        "" => {}
        "setgid" => header.set_mode(0o2750),
        "owner" => {
            header.set_uid(7);
            header.set_mode(0o4711);
            header.set_mtime(5);
        }
        "xattr" => records.push(("SCHILY.xattr.user.other", b"1".as_slice())),
        "fifo" => header.set_entry_type(EntryType::Fifo),
        "device" => {
            header.set_entry_type(EntryType::Char);
            header.set_device_major(1).expect("a GNU header");
            header.set_device_minor(3).expect("a GNU header");
        }
        "v7" => header.as_old_mut().linkflag = [0],
        "1969" => records.push(("mtime", b"-5".as_slice())),
        "2514" => records.push(("mtime", b"17179869184".as_slice())),
        "fraction" => records.push(("mtime", b"1.5".as_slice())),
        "capability" => records.push(("SCHILY.xattr.security.capability", CAPABILITY)),
        "acl" => records.push(("SCHILY.xattr.system.posix_acl_access", ACL)),
        "default-acl" => records.push(("SCHILY.xattr.system.posix_acl_default", ACL)),
        _ => panic!("unknown property {property}"),
    }
    let has_content = header.entry_type().is_file() && !path.ends_with('/') && !path.contains(".wh.");
    let content = if has_content { note.as_str() } else { "" };
    header.set_size(content.len() as u64);
    tar.pax(&records).raw(&mut header, content.as_bytes())
}
