//! Reads the binary to upgrade to and its signature: files of their own, or those in a release tarball or a Debian package.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flate2::read::GzDecoder;
use gantry_archive::limits::Limits;
use gantry_archive::{Kind, TarReader};
use gantry_model::ApiError;

use crate::failure::file_error;

const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
const AR_MAGIC: &[u8] = b"!<arch>\n";
const AR_HEADER_BYTES: usize = 60;
/// Where `cargo xtask package` puts the signature of the binary.
const SIGNATURE_PATH: &str = "usr/share/gantry/gantry.minisig";

/// A binary for one architecture.
#[derive(Clone)]
pub struct Binary {
    pub content: Bytes,
    pub digest: String,
    pub architecture: String,
    /// In the format of minisign. Only members verify it.
    pub signature: String,
}

impl Binary {
    /// Reads a binary or a package.
    pub fn read(path: &Path) -> Result<Self, ApiError> {
        let file = std::fs::read(path).map_err(|error| file_error("be read", path, &error))?;
        let mut binary = Self::parse(file).map_err(|error| {
            ApiError::invalid(path.display().to_string(), error.to_string())
                .hint("use the gantry binary, or the .deb or .tar.gz of a release")
        })?;
        if binary.signature.is_empty() {
            let signature_file = path.with_added_extension("minisig");
            binary.signature = std::fs::read_to_string(&signature_file).map_err(|error| {
                let reason = format!("is not signed: failed to read {}: {error}", signature_file.display());
                ApiError::invalid(path.display().to_string(), reason)
                    .hint("run `cargo xtask package --binary FILE`, and pass the package that it has signed")
            })?;
        }
        Ok(binary)
    }

    fn parse(file: Vec<u8>) -> io::Result<Self> {
        let (content, signature) = if let Some(members) = file.strip_prefix(AR_MAGIC) {
            from_tarball(deb_data(members).ok_or_else(|| io::Error::other("has no complete data.tar or data.tar.gz"))?)?
        } else if file.starts_with(GZIP_MAGIC) {
            from_tarball(&file)?
        } else {
            (file, String::new())
        };
        let architecture = gantry_upgrade::architecture(&content);
        Ok(Self {
            architecture: architecture
                .ok_or_else(|| io::Error::other("is neither a Linux executable nor a package"))?,
            digest: gantry_upgrade::digest(content.as_slice())?.to_string(),
            content: content.into(),
            signature,
        })
    }
}

/// Returns the tarball with the files of a Debian package; see `deb(5)`.
fn deb_data(mut members: &[u8]) -> Option<&[u8]> {
    loop {
        let (header, rest) = members.split_at_checked(AR_HEADER_BYTES)?;
        let header = std::str::from_utf8(header).ok()?;
        let size: usize = header.get(48..58)?.trim().parse().ok()?;
        if matches!(
            header.get(..16)?.trim_end_matches([' ', '/']),
            "data.tar" | "data.tar.gz"
        ) {
            return rest.get(..size);
        }
        members = rest.get(size.next_multiple_of(2)..)?;
    }
}

/// Returns the binary and its signature.
fn from_tarball(tarball: &[u8]) -> io::Result<(Vec<u8>, String)> {
    let reader: Box<dyn Read + '_> = match tarball.starts_with(GZIP_MAGIC) {
        true => Box::new(GzDecoder::new(tarball)),
        false => Box::new(tarball),
    };
    let mut archive = TarReader::new(reader, Limits::UNLIMITED);
    let mut content = Vec::new();
    let mut signature = String::new();
    while let Some(member) = archive.next_member().map_err(io::Error::other)? {
        let path = PathBuf::from(member.name());
        if content.is_empty() && member.kind == Kind::File && path.ends_with("bin/gantry") {
            content = archive.read_to_vec().map_err(io::Error::other)?;
        } else if path.ends_with(SIGNATURE_PATH) {
            signature = String::from_utf8_lossy(&archive.read_to_vec().map_err(io::Error::other)?).into_owned();
        }
    }
    // The checksum of gzip is at the end.
    archive.drain().map_err(io::Error::other)?;
    if content.is_empty() {
        return Err(io::Error::other("does not contain bin/gantry"));
    }
    if signature.is_empty() {
        return Err(io::Error::other(format!(
            "is not signed: it does not contain {SIGNATURE_PATH}"
        )));
    }
    Ok((content, signature))
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    const ELF: &[u8] = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x03\0\x3e\0";

    fn tarball() -> Vec<u8> {
        let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (path, content) in [
            ("usr/share/completions/gantry", b"other".as_slice()),
            ("usr/bin/gantry", ELF),
            (SIGNATURE_PATH, b"signature".as_slice()),
        ] {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, path, content).unwrap();
        }
        builder.into_inner().unwrap().finish().unwrap()
    }

    #[test]
    fn the_binary_is_found_in_each_format() {
        let mut deb = AR_MAGIC.to_vec();
        for (name, content) in [("control.tar.gz", b"odd".to_vec()), ("data.tar.gz", tarball())] {
            deb.extend(format!("{name:<48}{:<10}`\n", content.len()).bytes());
            deb.extend(content);
            deb.resize(deb.len().next_multiple_of(2), b'\n');
        }
        for (file, signature) in [(ELF.to_vec(), ""), (tarball(), "signature"), (deb, "signature")] {
            let binary = Binary::parse(file).unwrap();
            assert_eq!(binary.signature, signature);
            assert_eq!((&binary.content[..], binary.architecture.as_str()), (ELF, "amd64"));
        }
    }

    #[test]
    fn a_damaged_package_is_rejected() {
        let mut damaged = tarball();
        let checksum = damaged.len() - 8;
        damaged[checksum] ^= 1;
        assert!(Binary::parse(damaged).is_err());
        assert!(Binary::parse(b"#!/bin/sh".to_vec()).is_err());
    }
}
