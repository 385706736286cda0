//! Builds a Debian package, a tarball of the same files, and their checksums, and signs the binary and the checksums.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::architecture::Architecture;
use crate::signing::SigningKey;

/// Where each shell loads the completions of a package from.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/gantry"),
    ("zsh", "usr/share/zsh/vendor-completions/_gantry"),
    ("fish", "usr/share/fish/vendor_completions.d/gantry.fish"),
];

struct Options {
    architecture: Architecture,
    /// The Cargo profile.
    profile: String,
    binary: Option<PathBuf>,
    key: Option<PathBuf>,
    out: PathBuf,
    /// The gzip level, or 0 for no compression.
    compression: u8,
}

/// Writes the files of a release and prints their paths.
pub fn build(workspace: &Path, arguments: impl Iterator<Item = String>) -> Result<(), String> {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| workspace.join("target"), PathBuf::from);
    let target = std::path::absolute(&target).map_err(failed("resolve", &target))?;
    let options = Options::parse(arguments, target.join("package"))?;
    options.architecture.check_tools()?;
    let key = SigningKey::open(options.key.clone())?;
    let binary = match &options.binary {
        Some(binary) => binary.clone(),
        None => build_binary(workspace, &target, &options)?,
    };
    let tree = options.out.join(".gantry-tree");
    run(Command::new("rm").arg("-rf").arg(&tree))?;
    let version = stage(workspace, &binary, options.architecture, &tree)?;
    let signing = tree.join("usr/share/gantry");
    copy(&key.public, &signing.join("release.pub"), 0o644)?;
    // Members read the release from this comment; see `crates/maintenance/upgrade/src/signature.rs`.
    let comment = format!("gantry {version}");
    key.sign(&tree.join("usr/bin/gantry"), &comment, &signing.join("gantry.minisig"))?;
    let files = [
        tarball(&tree, &version, &options)?,
        deb(workspace, &tree, &version, &options)?,
    ];
    run(Command::new("rm").arg("-rf").arg(&tree))?;
    let checksums = run(Command::new("sha256sum").args(&files).current_dir(&options.out))?;
    let checksum_file = options.out.join("SHA256SUMS");
    write(&checksum_file, format!("{checksums}\n"))?;
    let comment = format!("checksums of gantry {version}");
    key.sign(&checksum_file, &comment, &options.out.join("SHA256SUMS.minisig"))?;
    copy(&key.public, &options.out.join("release.pub"), 0o644)?;
    for file in files
        .iter()
        .map(String::as_str)
        .chain(["SHA256SUMS", "SHA256SUMS.minisig", "release.pub"])
    {
        println!("{}", options.out.join(file).display());
    }
    Ok(())
}

impl Options {
    fn parse(mut arguments: impl Iterator<Item = String>, out: PathBuf) -> Result<Self, String> {
        let mut options = Self {
            architecture: Architecture::native()?,
            profile: "release".to_string(),
            binary: None,
            key: None,
            out,
            compression: 9,
        };
        while let Some(flag) = arguments.next() {
            let value = arguments.next().ok_or_else(|| format!("{flag} requires a value"))?;
            let path = || std::path::absolute(&value).map_err(failed("resolve", Path::new(&value)));
            match flag.as_str() {
                "--architecture" => options.architecture = Architecture::parse(&value)?,
                "--profile" => options.profile = value,
                "--binary" => options.binary = Some(path()?),
                "--key" => options.key = Some(path()?),
                "--out" => options.out = path()?,
                "--compression" => {
                    let level = value.parse::<u8>().ok().filter(|level| *level <= 9);
                    options.compression =
                        level.ok_or_else(|| format!("invalid compression level '{value}': expected 0 to 9"))?;
                }
                _ => {
                    return Err(format!(
                        "unknown option {flag}: expected --architecture, --profile, --binary, --key, --out or --compression"
                    ));
                }
            }
        }
        Ok(options)
    }
}

fn build_binary(workspace: &Path, target: &Path, options: &Options) -> Result<PathBuf, String> {
    run(&mut Command::new(workspace.join("deploy/build-console")))?;
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo
        .args(["build", "--profile", &options.profile, "--locked", "-p", "gantry-cli"])
        .args(["--features", "jemalloc", "--target-dir"])
        .arg(target);
    let output_dir = options.architecture.select_target(&mut cargo, target);
    match cached_rocksdb(options) {
        Some(dir) => cargo.env("ROCKSDB_LIB_DIR", dir),
        None => cargo.env_remove("ROCKSDB_LIB_DIR").env_remove("ROCKSDB_STATIC"),
    };
    run(cargo.current_dir(workspace))?;
    let profile_dir = match options.profile.as_str() {
        "dev" | "test" => "debug",
        "bench" => "release",
        profile => profile,
    };
    Ok(output_dir.join(profile_dir).join("gantry"))
}

/// Returns the directory of the development cache's RocksDB. That for another architecture has the architecture's name as a suffix.
/// A release compiles librocksdb-sys instead.
fn cached_rocksdb(options: &Options) -> Option<PathBuf> {
    let mut dir = std::env::var_os("ROCKSDB_LIB_DIR").filter(|_| options.profile != "release")?;
    if !options.architecture.is_native() {
        dir.push(format!("-{}", options.architecture.debian_name));
    }
    Some(PathBuf::from(dir)).filter(|dir| dir.join("librocksdb.a").exists())
}

/// Writes the installed files below `tree`, and returns the binary's version.
fn stage(workspace: &Path, binary: &Path, architecture: Architecture, tree: &Path) -> Result<String, String> {
    let version = last_word(&run(architecture.command(binary).arg("--version"))?);
    copy(binary, &tree.join("usr/bin/gantry"), 0o755)?;
    copy(
        &workspace.join("LICENSE"),
        &tree.join("usr/share/doc/gantry/copyright"),
        0o644,
    )?;
    for unit in [
        "gantry-agent.service",
        "gantry-server.service",
        "gantry-upgrade.socket",
        "gantry-upgrade@.service",
    ] {
        let installed = tree.join("usr/lib/systemd/system").join(unit);
        copy(&workspace.join("deploy/systemd").join(unit), &installed, 0o644)?;
    }
    for (shell, path) in COMPLETIONS {
        write(
            &tree.join(path),
            run(architecture.command(binary).args(["completion", shell]))? + "\n",
        )?;
    }
    let pages = tree.join("usr/share/man/man1");
    run(architecture.command(binary).arg("man").arg(&pages))?;
    run(Command::new("gzip").arg("-9nr").arg(&pages))?;
    Ok(version)
}

fn tarball(tree: &Path, version: &str, options: &Options) -> Result<String, String> {
    normalize_modes(tree)?;
    let mut name = format!("gantry-{version}-linux-{}.tar", options.architecture.gnu_name);
    let mut tar = Command::new("tar");
    tar.args(["--create", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
    if options.compression > 0 {
        name += ".gz";
        tar.arg(format!("--use-compress-program=gzip -n{}", options.compression));
    }
    run(tar
        .arg("--file")
        .arg(options.out.join(&name))
        .arg("usr")
        .current_dir(tree))?;
    Ok(name)
}

/// Turns the tree into a package. Its `postinst` explains why the binary moves.
fn deb(workspace: &Path, tree: &Path, version: &str, options: &Options) -> Result<String, String> {
    let private = tree.join("usr/lib/gantry");
    let sources = workspace.join("deploy/debian");
    fs::create_dir_all(&private)
        .and_then(|()| fs::rename(tree.join("usr/bin"), private.join("bin")))
        .map_err(failed("create", &private))?;
    // In Debian, `~` sorts before the release.
    let version = version.replacen('-', "~", 1);
    let architecture = options.architecture.debian_name;
    // A distribution's cross compilers come with the same version of glibc as its own.
    let glibc = last_word(&run(Command::new("getconf").arg("GNU_LIBC_VERSION"))?);
    let usage = run(Command::new("du")
        .args(["-sk", "--apparent-size", "usr"])
        .current_dir(tree))?;
    let template = sources.join("control");
    let control = fs::read_to_string(&template)
        .map_err(failed("read", &template))?
        .replace("@VERSION@", &version)
        .replace("@ARCHITECTURE@", architecture)
        .replace("@GLIBC@", &glibc)
        .replace("@KIB@", usage.trim_end_matches("\tusr"));
    write(&tree.join("DEBIAN/control"), control)?;
    let digests = run(Command::new("find")
        .args(["usr", "-type", "f", "-exec", "md5sum", "{}", "+"])
        .current_dir(tree))?;
    write(&tree.join("DEBIAN/md5sums"), digests + "\n")?;
    for script in ["postinst", "prerm", "postrm"] {
        copy(&sources.join(script), &tree.join("DEBIAN").join(script), 0o755)?;
    }
    normalize_modes(tree)?;
    let name = format!("gantry_{version}_{architecture}.deb");
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.args([
        "--root-owner-group",
        "-Zgzip",
        &format!("-z{}", options.compression),
        "--build",
    ]);
    run(dpkg.arg(tree).arg(options.out.join(&name)))?;
    Ok(name)
}

/// Undoes the caller's umask.
fn normalize_modes(tree: &Path) -> Result<(), String> {
    run(Command::new("chmod").args(["-R", "u=rwX,go=rX,g-s"]).arg(tree)).map(drop)
}

fn last_word(text: &str) -> String {
    text.rsplit(' ').next().unwrap_or_default().to_string()
}

/// Runs a command and returns its output without the final newline.
fn run(command: &mut Command) -> Result<String, String> {
    let output = command.stderr(Stdio::inherit()).output();
    let program = command.get_program().display();
    let output = output.map_err(|error| format!("failed to run {program}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{program} failed: {}", output.status));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_string())
}

fn copy(from: &Path, to: &Path, mode: u32) -> Result<(), String> {
    create_parent(to)?;
    fs::copy(from, to).map_err(failed("copy", from))?;
    fs::set_permissions(to, Permissions::from_mode(mode)).map_err(failed("change the mode of", to))
}

fn write(path: &Path, text: String) -> Result<(), String> {
    create_parent(path)?;
    fs::write(path, text).map_err(failed("write", path))
}

fn create_parent(path: &Path) -> Result<(), String> {
    path.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .map_err(failed("create the directory of", path))
}

fn failed(action: &str, path: &Path) -> impl FnOnce(std::io::Error) -> String + use<> {
    let what = format!("failed to {action} {}", path.display());
    move |error| format!("{what}: {error}")
}
