//! Builds the binary, and has `deploy/release/package` make a signed Debian package and a tarball of it.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::architecture::Architecture;
use crate::signing::SigningKey;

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
    let mut package = Command::new(workspace.join("deploy/release/package"));
    package
        .arg(options.architecture.debian_name)
        .args([&binary, &key.secret, &options.out])
        .arg(options.compression.to_string());
    // minisign may ask for the key's password.
    println!("{}", run(package.stdin(Stdio::inherit()))?);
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

fn failed(action: &str, path: &Path) -> impl FnOnce(std::io::Error) -> String + use<> {
    let what = format!("failed to {action} {}", path.display());
    move |error| format!("{what}: {error}")
}
