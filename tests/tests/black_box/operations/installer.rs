//! `deploy/install` installs only what the trusted key has signed. `install.rs` runs it with a real package.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gantry_tests::CommandOutput;
use tempfile::TempDir;

/// `release VERSION [KEY]` writes a signed release into the directory `VERSION`. Its archive is `$archive`.
const FUNCTIONS: &str = r#"
release() {
    archive=$1/gantry-$1-linux-$(uname -m).tar.gz
    mkdir -p "$1" tree/usr/bin
    printf '#!/bin/sh\necho gantry %s\n' "$1" >tree/usr/bin/gantry; chmod +x tree/usr/bin/gantry
    tar -czf "$archive" -C tree usr
    (cd "$1"; sha256sum gantry-* >SHA256SUMS)
    minisign -Sm "$1/SHA256SUMS" -s "${2:-trusted}.key" -t "checksums of gantry $1"
}
install() { "$INSTALL" --key trusted.pub --prefix prefix "$@" >&2; }
"#;

struct Publisher(TempDir);

impl Publisher {
    fn new() -> Self {
        let publisher = Self(TempDir::new().expect("temporary directory"));
        let keys = "for key in trusted other; do minisign -G -W -s $key.key -p $key.pub; done";
        let _ = publisher.sh(keys).ok();
        publisher
    }

    fn sh(&self, script: &str) -> CommandOutput {
        let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
        let mut command = Command::new("bash");
        command.env("INSTALL", Path::new(&package).join("../deploy/install"));
        command.env("no_proxy", "*").current_dir(self.0.path());
        command.args(["-euc", &format!("{FUNCTIONS}{script}")]);
        CommandOutput::of(&command.stdin(Stdio::null()).output().expect("bash runs"))
    }
}

/// Serves a directory over HTTP, and returns its URL.
fn serve(dir: PathBuf) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("an address");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let path = head[0].split(' ').nth(1).expect("a request line");
            let response = match std::fs::read(dir.join(&path[1..])) {
                Ok(body) => [b"HTTP/1.0 200 OK\r\n\r\n".to_vec(), body].concat(),
                Err(_) => b"HTTP/1.0 404 Not Found\r\n\r\n".to_vec(),
            };
            stream.write_all(&response).expect("curl reads the response");
        }
    });
    format!("http://{address}")
}

#[test]
fn a_signed_release_is_installed_from_a_file_or_a_url() {
    let publisher = Publisher::new();
    let url = serve(publisher.0.path().to_path_buf());
    let installed = |script: &str| publisher.sh(&format!("{script}; prefix/bin/gantry")).ok();
    assert_eq!(installed("release 1.9.0-rc1; install $archive"), "gantry 1.9.0-rc1\n");
    assert_eq!(
        installed(&format!("release 1.9.0; install {url}/$archive")),
        "gantry 1.9.0\n"
    );
    let rotated = format!("release 1.10.0 other; cat trusted.pub other.pub >both; install --key both {url}/1.10.0/");
    assert_eq!(installed(&rotated), "gantry 1.10.0\n");
    let error = publisher.sh("install 1.9.0").fails_with(1);
    assert!(error.contains("is older than the installed 1.10.0"), "{error}");
    let downgrade = "install --key $(tail -n 1 trusted.pub) --allow-downgrade 1.9.0";
    assert_eq!(installed(downgrade), "gantry 1.9.0\n");
}

#[test]
fn a_tampered_or_unsigned_release_is_refused() {
    let publisher = Publisher::new();
    for (change, reason) in [
        ("echo >>$archive", "does not match its signed checksum"),
        (
            "echo >>$archive; (cd 1.0.0; sha256sum gantry-* >SHA256SUMS)",
            "is not signed by the key",
        ),
        ("rm 1.0.0/SHA256SUMS.minisig", "has no signed checksums"),
        (
            "release 1.0.0 other; cp other.pub 1.0.0/release.pub",
            "is not signed by the key",
        ),
        (
            "sed -i 's/gantry 1.0.0/gantry 2.0.0/' 1.0.0/*.minisig",
            "is not signed by the key",
        ),
        (
            "minisign -Sm 1.0.0/SHA256SUMS -s trusted.key",
            "is not signed by the key",
        ),
        (
            ": >1.0.0/SHA256SUMS; minisign -Sm 1.0.0/SHA256SUMS -s trusted.key -t 'checksums of gantry 1.0.0'",
            "is not listed",
        ),
        (
            "archive=1.0.0/gantry-1.0.0-linux-s390x.tar.gz",
            "is not a file of gantry 1.0.0 for this machine",
        ),
        (": >trusted.pub", "no minisign public key"),
    ] {
        let error = publisher
            .sh(&format!("release 1.0.0; {change}; install $archive"))
            .fails_with(1);
        assert!(error.contains(reason), "{change}: {error}");
        assert!(!publisher.0.path().join("prefix").exists(), "{change}");
    }
}
