//! Reads the struct types of a 64-bit little-endian Go executable from the data that Go's `reflect` package uses.
//!
//! The layouts are those of `internal/abi` in Go 1.24. Struct tags and pointers appear in no published schema.

use std::collections::BTreeMap;

const KIND_STRUCT: u8 = 25;

/// The section of an executable that holds its types.
pub(crate) struct Types<'a> {
    data: &'a [u8],
    address: usize,
}

/// A field of a struct.
pub(crate) struct Field<'a> {
    tags: &'a str,
    /// The offset of its type.
    pub(crate) target: usize,
}

impl Field<'_> {
    /// Returns the parts of a struct tag, such as `json`.
    pub(crate) fn tag(&self, key: &str) -> Vec<&str> {
        let rest = self.tags.split_once(&format!("{key}:\"")).map_or("", |(_, rest)| rest);
        rest.split('"').next().unwrap_or_default().split(',').collect()
    }
}

fn integer(data: &[u8], offset: usize, bytes: usize) -> usize {
    let bytes = data.get(offset..offset + bytes).unwrap_or_default().iter().rev();
    bytes.fold(0, |sum, byte| sum << 8 | usize::from(*byte))
}

impl<'a> Types<'a> {
    /// Finds the section: `.data.rel.ro` in a position-independent executable, and otherwise `.rodata`.
    pub(crate) fn of(elf: &'a [u8]) -> Option<Self> {
        let header = |index: usize| integer(elf, 0x28, 8) + index * 64;
        let names = integer(elf, header(integer(elf, 0x3e, 2)) + 24, 8);
        let find = |name: &[u8]| {
            let mut headers = (0..integer(elf, 0x3c, 2)).map(header);
            headers.find(|header| elf[names + integer(elf, *header, 4)..].starts_with(name))
        };
        let section = find(b".data.rel.ro\0").or_else(|| find(b".rodata\0"))?;
        let [address, offset, size] = [16, 24, 32].map(|field| integer(elf, section + field, 8));
        let data = elf.get(offset..offset + size)?;
        Some(Self { data, address })
    }

    /// Returns the offsets of the named structs by their names. The fields of such a struct directly follow its header.
    pub(crate) fn structs(&self) -> BTreeMap<String, usize> {
        let offsets = (0..self.data.len() - 96).step_by(8);
        let structs = offsets.filter(|at| self.kind(*at) == KIND_STRUCT && self.pointer(at + 56) == at + 96);
        structs.filter_map(|at| Some((self.name(at)?, at))).collect()
    }

    /// Returns the last two components of a struct's package and its name, such as `core.v1.Pod`.
    pub(crate) fn name(&self, at: usize) -> Option<String> {
        let (package, _) = self.text(integer(self.data, at + 80, 4) + 1)?;
        let (name, _) = self.text(integer(self.data, at + 40, 4) + 1)?;
        let mut components = package.strip_prefix("k8s.io/")?.rsplit('/');
        let version = components.next()?;
        let group = components.next()?;
        Some(format!("{group}.{version}.{}", name.rsplit('.').next()?))
    }

    pub(crate) fn fields(&self, at: usize) -> Vec<Field<'a>> {
        let field = |index: usize| {
            let entry = self.pointer(at + 56) + index * 24;
            let name = self.pointer(entry);
            let (_, end) = self.text(name + 1).filter(|_| self.data[name] & 2 != 0)?;
            let tags = self.text(end)?.0;
            let target = self.pointer(entry + 8);
            Some(Field { tags, target })
        };
        (0..integer(self.data, at + 64, 8)).filter_map(field).collect()
    }

    /// Returns a type in the table's notation, and the offset of the struct that it ends in.
    pub(crate) fn describe(&self, at: usize) -> (String, Option<usize>) {
        let wrap = |prefix: &str, element: usize| {
            let (text, target) = self.describe(self.pointer(at + element));
            (format!("{prefix}{text}").replace("[]byte", "bytes"), target)
        };
        let leaf = match self.kind(at) {
            1 => "bool",
            5 => "int32",
            2 | 6 => "int64",
            8 => "byte",
            14 => "double",
            21 => return wrap("{}", 56),
            22 => return wrap("*", 48),
            23 => return wrap("[]", 48),
            24 => "string",
            KIND_STRUCT => return (String::new(), Some(at)),
            other => panic!("unexpected kind of type {other}"),
        };
        (leaf.to_string(), None)
    }

    fn kind(&self, at: usize) -> u8 {
        self.data[at + 23] & 31
    }

    fn pointer(&self, at: usize) -> usize {
        integer(self.data, at, 8).wrapping_sub(self.address)
    }

    /// Returns a string whose length precedes it in one or two bytes, and the offset of its end.
    fn text(&self, at: usize) -> Option<(&'a str, usize)> {
        let (length, start) = match integer(self.data, at, 1) {
            short @ ..128 => (short, at + 1),
            low => (low - 128 + 128 * integer(self.data, at + 1, 1), at + 2),
        };
        Some((
            str::from_utf8(self.data.get(start..start + length)?).ok()?,
            start + length,
        ))
    }
}
