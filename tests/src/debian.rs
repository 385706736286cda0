//! A cached minimal Debian root file system, and the packages that test Dockerfiles install in it.
//!
//! Both are built once from the machine's package sources. Tests access only their lab's hosts, one of which serves the
//! packages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::{CommandOutput, Lab, until};

/// Packages that tests install. When changing them, also change [`CACHE_NAME`].
const PACKAGES: &str = "ca-certificates curl jq nodejs python3-flask";
const CACHE_NAME: &str = "debian-1";
const PORT: u16 = 8000;

/// Exit code of `timeout` when the command times out.
const TIMED_OUT: i32 = 124;

/// Twice the duration on a busy machine; an unresponsive mirror must not block the suite.
const BUILD_SECONDS_MAX: &str = "300";

/// Script that builds the root file system and package directory in `$new`, from `$sources`, `$mirror` and `$suite`.
const BUILD_SCRIPT: &str = r#"
root=$new/root
debootstrap --variant=minbase "$suite" "$root" "$mirror" >&2
rm -rf "$root"/etc/apt/sources.list "$root"/etc/apt/sources.list.d
mkdir -p "$root/etc/apt/sources.list.d" "$root/usr/share/keyrings"
cp "$sources" "$root/etc/apt/sources.list.d/debian.sources"
cp -a /etc/apt/apt.conf.d/. "$root/etc/apt/apt.conf.d/"
cp -an /usr/share/keyrings/. "$root/usr/share/keyrings/"
cp /etc/resolv.conf "$root/etc/resolv.conf"
chroot "$root" apt-get update -qq >&2
rm -f "$root"/var/cache/apt/archives/*.deb
chroot "$root" apt-get install -qq --yes --no-install-recommends --download-only $packages >&2
mkdir "$new/packages"
mv "$root"/var/cache/apt/archives/*.deb "$new/packages/"
(cd "$new/packages" && dpkg-scanpackages --multiversion . /dev/null >Packages)
rm -rf "$root"/etc/apt/apt.conf.d/* "$root"/etc/apt/sources.list.d/* "$root"/etc/resolv.conf "$root"/var/lib/apt/lists/* \
    "$root"/var/cache/apt/*.bin "$root"/var/log/*.log "$root"/var/log/apt/* "$root"/dev/*
echo "deb [trusted=yes] $address ./" >"$root/etc/apt/sources.list"
echo 'Acquire::Languages "none"; Acquire::http::Proxy "DIRECT";' >"$root/etc/apt/apt.conf.d/90-tests"
echo force-unsafe-io >"$root/etc/dpkg/dpkg.cfg.d/90-tests"
tar --numeric-owner --sort=name -C "$root" -cf "$new/root.tar" .
rm -rf "$root"
"#;

/// Script that installs `$packages` in the root file system `$base`, without documentation and PostgreSQL's JIT compiler.
/// The result has no package sources, so installing these packages again needs no network.
const INSTALL_SCRIPT: &str = r#"
root=$new/root
mkdir "$root"
tar --numeric-owner -C "$root" -xf "$base"
rm "$root"/etc/apt/sources.list "$root"/etc/apt/apt.conf.d/*
cp "$sources" "$root/etc/apt/sources.list.d/debian.sources"
cp -a /etc/apt/apt.conf.d/. "$root/etc/apt/apt.conf.d/"
cp /etc/resolv.conf "$root/etc/resolv.conf"
printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
chmod +x "$root/usr/sbin/policy-rc.d"
printf 'path-exclude=%s\n' '/usr/lib/*/libLLVM*' '/usr/lib/*/libz3*' >>"$root/etc/dpkg/dpkg.cfg.d/90-tests"
root=$root unshare --mount --pid --fork --kill-child --mount-proc="$root/proc" sh -ec '
    mount --rbind /dev "$root/dev"
    chroot "$root" apt-get update -qq
    chroot "$root" apt-get install -qq --yes --no-install-recommends $packages' >&2
rm -rf "$root"/etc/apt/apt.conf.d/* "$root"/etc/apt/sources.list.d/* "$root"/etc/resolv.conf "$root"/var/lib/apt/lists/* \
    "$root"/var/cache/apt/*.bin "$root"/var/cache/apt/archives/*.deb "$root"/var/lib/postgresql/* \
    "$root"/usr/share/doc/* "$root"/usr/share/man/* "$root"/usr/share/locale/* "$root"/usr/share/i18n/*
tar --numeric-owner --sort=name -C "$root" -cf "$new/root.tar" .
rm -rf "$root"
"#;

/// The cached Debian root file system and packages.
#[derive(Debug)]
pub struct Debian {
    dir: PathBuf,
}

impl Debian {
    /// Returns the cached fixture, building it if necessary. Prints a skip message and returns `None` if that fails.
    #[must_use]
    pub fn get() -> Option<Self> {
        let cache = std::env::var_os("GANTRY_CACHE").map(PathBuf::from);
        let cache = cache.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache/gantry")))?;
        let dir = cache.join(CACHE_NAME);
        is_built(&cache, &dir, (BUILD_SCRIPT, PACKAGES)).then_some(Self { dir })
    }

    /// Returns the path of a root file system tar in which these packages are already installed, building it if necessary.
    /// Prints a skip message and returns `None` if that fails.
    #[must_use]
    pub fn root_with(&self, packages: &[&str]) -> Option<PathBuf> {
        let cache = self.dir.parent()?;
        let dir = cache.join(format!("{CACHE_NAME}+{}", packages.join("+")));
        is_built(cache, &dir, (INSTALL_SCRIPT, &packages.join(" "))).then(|| dir.join("root.tar"))
    }

    /// Returns the path of the root file system tar.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.dir.join("root.tar")
    }

    /// Serves the packages on the lab's first host, which the root file system uses as its package source.
    pub fn serve(&self, lab: &Lab) {
        let port = PORT.to_string();
        let dir = self.dir.join("packages");
        let dir = dir.to_string_lossy();
        let _ = lab.spawn(
            "h1",
            "packages.log",
            &["busybox", "httpd", "-f", "-p", &port, "-h", &dir],
        );
        until("packages are served", || {
            let answer = lab.exec(
                "h1",
                &["curl", "-sf", "-o", "/dev/null", &format!("{}/Packages", address())],
            );
            if answer.code == 0 { Ok(()) } else { Err(answer.err) }
        });
    }
}

fn address() -> String {
    format!("http://{}:{PORT}", Lab::address("h1"))
}

/// A script that builds a fixture, and its packages.
type Recipe<'a> = (&'a str, &'a str);

fn is_built(cache: &Path, dir: &Path, recipe: Recipe<'_>) -> bool {
    if !dir.join("root.tar").exists()
        && let Err(reason) = build_once(cache, dir, recipe)
    {
        eprintln!("SKIP: the Debian root file system cannot be built: {reason}");
        return false;
    }
    true
}

/// Builds the fixture under a file lock, unless another process has built it in the meantime. A failure is recorded in
/// the lock file, so that the other tests of the same nextest run do not repeat a slow attempt.
fn build_once(cache: &Path, dir: &Path, recipe: Recipe<'_>) -> Result<(), String> {
    let path = dir.with_extension("lock");
    let acquire = || -> std::io::Result<fs::File> {
        fs::create_dir_all(cache)?;
        let file = fs::OpenOptions::new().create(true).append(true).open(&path)?;
        file.lock()?;
        Ok(file)
    };
    let _lock = acquire().map_err(|error| format!("failed to lock {}: {error}", path.display()))?;
    if dir.exists() {
        return Ok(());
    }
    let Ok(run) = std::env::var("NEXTEST_RUN_ID") else {
        return build(cache, dir, recipe);
    };
    if let Some(reason) = fs::read_to_string(&path).unwrap_or_default().strip_prefix(&run) {
        return Err(reason.trim().to_string());
    }
    build(cache, dir, recipe).inspect_err(|reason| {
        let _ = fs::write(&path, format!("{run} {reason}"));
    })
}

fn build(cache: &Path, dir: &Path, (script, packages): Recipe<'_>) -> Result<(), String> {
    for program in ["debootstrap", "dpkg-scanpackages"] {
        let found = Command::new("sh")
            .args(["-c", &format!("command -v {program}")])
            .output();
        if !found.is_ok_and(|found| found.status.success()) {
            return Err(format!("{program} is missing: apt-get install debootstrap dpkg-dev"));
        }
    }
    let source = PackageSource::of_machine()
        .ok_or("the machine's package sources list no Debian release that debootstrap supports")?;
    let new = TempDir::new_in(cache).map_err(|error| error.to_string())?;
    let sources = new.path().join("sources");
    fs::write(&sources, source.stanzas).map_err(|error| error.to_string())?;
    let result = Command::new("timeout")
        .args([BUILD_SECONDS_MAX, "sh", "-ec", script])
        .env("new", new.path())
        .env("sources", sources)
        .env("suite", source.suite)
        .env("mirror", source.mirror)
        .env("packages", packages)
        .env("base", cache.join(CACHE_NAME).join("root.tar"))
        .env("address", address())
        .env("DEBIAN_FRONTEND", "noninteractive")
        .stdin(Stdio::null())
        .output();
    let result = CommandOutput::of(&result.map_err(|error| error.to_string())?);
    if result.code == TIMED_OUT {
        return Err(format!("timed out after {BUILD_SECONDS_MAX} s downloading packages"));
    }
    if result.code != 0 {
        let lines: Vec<&str> = result.err.lines().collect();
        return Err(lines[lines.len().saturating_sub(5)..].join("; "));
    }
    fs::rename(new.keep(), dir).map_err(|error| error.to_string())
}

/// The machine's APT source.
struct PackageSource {
    mirror: String,
    suite: String,
    /// All sources for that release, in `sources.list.d` format.
    stanzas: String,
}

impl PackageSource {
    fn of_machine() -> Option<Self> {
        let mut first = None;
        let mut stanzas = Vec::new();
        for entry in fs::read_dir("/etc/apt/sources.list.d").ok()?.flatten() {
            let text = fs::read_to_string(entry.path()).unwrap_or_default();
            for stanza in text.split("\n\n") {
                let field = |name: &str| {
                    let line = stanza.lines().find_map(|line| line.strip_prefix(name));
                    line.and_then(|line| line.split_whitespace().next()).map(str::to_string)
                };
                let (Some(mirror), Some(suite)) = (field("URIs:"), field("Suites:")) else {
                    continue;
                };
                let release = suite.split('-').next().unwrap_or_default();
                if Path::new("/usr/share/debootstrap/scripts").join(release).exists() {
                    stanzas.push(stanza.trim().to_string());
                    first.get_or_insert((mirror, suite));
                }
            }
        }
        let (mirror, suite) = first?;
        Some(Self {
            mirror,
            suite,
            stanzas: stanzas.join("\n\n") + "\n",
        })
    }
}
