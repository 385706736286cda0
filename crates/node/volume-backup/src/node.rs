//! An entry of a tree blob, and restic's encodings of names, modes and times.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use gantry_archive::unchanged::{FileTime, Flush, Version};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::id::Id;
use crate::location::is_file_name;
use crate::{Error, Result};

/// The set-user-ID, set-group-ID and sticky bits, in `st_mode` and in Go's `FileMode`.
const SPECIAL_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];

/// The start of the year 1, before which RFC 3339 has no times.
const SECONDS_MIN: i64 = -62_135_596_800;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    #[default]
    File,
    Dir,
    Symlink,
    Dev,
    Chardev,
    Fifo,
    Socket,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    /// See [`escape`].
    pub name: String,
    #[serde(rename = "type")]
    pub kind: Kind,
    /// See [`encode_mode`].
    pub mode: u32,
    pub mtime: String,
    pub atime: String,
    pub ctime: String,
    pub uid: u32,
    pub gid: u32,
    pub inode: u64,
    pub device_id: u64,
    pub size: u64,
    pub links: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub linktarget: Option<String>,
    /// Base64, for a target that is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub linktarget_raw: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extended_attributes: Option<Vec<Attribute>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<u64>,
    pub content: Option<Vec<Id>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subtree: Option<Id>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attribute {
    pub name: String,
    /// Base64.
    pub value: Option<String>,
}

impl Node {
    /// Returns an entry that belongs to root and that only root can access.
    pub fn synthetic(name: &str, kind: Kind, time: Timestamp) -> Self {
        let mode = encode_mode(kind, if kind == Kind::Dir { 0o700 } else { 0o600 });
        let [mtime, atime, ctime] = [(); 3].map(|()| time.to_string());
        Self {
            name: escape(name.as_ref()),
            kind,
            mode,
            mtime,
            atime,
            ctime,
            ..Self::default()
        }
    }

    /// Returns the name, if it cannot refer to anything outside its directory.
    pub fn file_name(&self) -> Result<OsString> {
        let name = unescape(&self.name).filter(|name| is_file_name(name));
        name.map(OsString::from_vec)
            .ok_or_else(|| self.damaged("its name is invalid"))
    }

    pub fn subtree(&self) -> Result<Id> {
        self.subtree.ok_or_else(|| self.damaged("it has no subtree"))
    }

    /// Returns the lower 12 bits of `st_mode`.
    pub fn permissions(&self) -> u32 {
        let special = SPECIAL_BITS.iter().filter(|(_, go)| self.mode & go != 0);
        special.fold(self.mode & 0o777, |mode, (unix, _)| mode | unix)
    }

    /// Returns whether the entry provably has the content of `old`, which was read after `flush`.
    pub fn is_unchanged_since(&self, old: &Self, flush: &Flush) -> bool {
        match (old.version(), self.version()) {
            (Some(read), Some(current)) => old.kind == self.kind && flush.proves_unchanged(read, current),
            _ => false,
        }
    }

    /// Returns `None` if a time is invalid.
    fn version(&self) -> Option<Version> {
        Some(Version {
            device: self.device_id,
            inode: self.inode,
            size: self.size,
            ctime: decode_time(&self.ctime)?,
            mtime: decode_time(&self.mtime)?,
        })
    }

    pub fn damaged(&self, reason: &str) -> Error {
        Error::damaged(format_args!("entry {:?}", self.name), reason)
    }
}

/// Converts `st_mode` to Go's `FileMode`.
pub fn encode_mode(kind: Kind, mode: u32) -> u32 {
    let kind = match kind {
        Kind::File => 0,
        Kind::Dir => 1 << 31,
        Kind::Symlink => 1 << 27,
        Kind::Dev => 1 << 26,
        Kind::Chardev => 1 << 26 | 1 << 21,
        Kind::Fifo => 1 << 25,
        Kind::Socket => 1 << 24,
    };
    let special = SPECIAL_BITS.iter().filter(|(unix, _)| mode & unix != 0);
    special.fold(kind | mode & 0o777, |mode, (_, go)| mode | go)
}

/// Formats a file time, limited to the years 1 to 9999.
pub fn encode_time(seconds: i64, nanoseconds: i64) -> String {
    let time = Timestamp::new(seconds.max(SECONDS_MIN), nanoseconds.try_into().unwrap_or(0));
    time.unwrap_or(Timestamp::MAX).to_string()
}

/// The inverse of [`encode_time`].
pub fn decode_time(text: &str) -> Option<FileTime> {
    const NANOSECONDS_PER_SECOND: i128 = 1_000_000_000;
    let nanoseconds = text.parse::<Timestamp>().ok()?.as_nanosecond();
    let seconds = nanoseconds.div_euclid(NANOSECONDS_PER_SECOND);
    Some((seconds as i64, nanoseconds.rem_euclid(NANOSECONDS_PER_SECOND) as u32))
}

/// Returns the content of a Go string literal for `name`.
pub fn escape(name: &OsStr) -> String {
    let mut text = String::new();
    for chunk in name.as_bytes().utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' | '"' => text.extend(['\\', character]),
                '\0'..' ' => text.push_str(&format!("\\x{:02x}", u32::from(character))),
                _ => text.push(character),
            }
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text
}

fn unescape(mut text: &str) -> Option<Vec<u8>> {
    let mut name = Vec::new();
    while let Some((literal, escaped)) = text.split_once('\\') {
        name.extend(literal.as_bytes());
        let (letter, rest) = escaped.split_at_checked(1)?;
        let digit_count = match letter {
            "x" => 2,
            "u" => 4,
            "U" => 8,
            _ => 0,
        };
        let (digits, rest) = rest.split_at_checked(digit_count)?;
        match letter {
            "x" => name.push(u8::from_str_radix(digits, 16).ok()?),
            "u" | "U" => name.extend(
                char::from_u32(u32::from_str_radix(digits, 16).ok()?)?
                    .to_string()
                    .bytes(),
            ),
            _ => name.push(b"\x07\x08\x0c\n\r\t\x0b\\\""["abfnrtv\\\"".find(letter)?]),
        }
        text = rest;
    }
    name.extend(text.as_bytes());
    Some(name)
}
