//! Sparse maps, which locate a member's data within the file. Supports old GNU headers and the GNU pax formats.

use tar::{GnuExtSparseHeader, GnuHeader, GnuSparseHeader};

use super::header::number;
use super::reason::FormatError;
use crate::limits::SPARSE_SEGMENTS_MAX;

/// A data region of a sparse file. Everything outside the segments is a hole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    /// Bytes from the start of the file.
    pub offset: u64,
    /// Bytes of data.
    pub length: u64,
}

/// Collects segments, rejecting those that are out of order, overlap or extend past the end.
#[derive(Debug, Default)]
pub(super) struct SegmentList {
    segments: Vec<Segment>,
    end: u64,
    data: u64,
}

impl SegmentList {
    /// Reads alternating offsets and lengths.
    pub(super) fn from_map(map: &[u64]) -> Result<Self, FormatError> {
        let mut list = Self::default();
        for pair in map.chunks(2) {
            let [offset, length] = pair else {
                return Err(FormatError::NoSegmentLength);
            };
            list.push(*offset, *length)?;
        }
        Ok(list)
    }

    pub(super) fn push(&mut self, offset: u64, length: u64) -> Result<(), FormatError> {
        if self.segments.len() >= SPARSE_SEGMENTS_MAX {
            return Err(FormatError::TooManySegments);
        }
        if offset < self.end {
            return Err(FormatError::SegmentOrder);
        }
        self.end = offset.checked_add(length).ok_or(FormatError::SegmentOverflow)?;
        self.data += length;
        self.segments.push(Segment { offset, length });
        Ok(())
    }

    /// Returns the segments if they fit in a file of `real_size` bytes and total `data` bytes.
    pub(super) fn finish(self, real_size: u64, data: u64) -> Result<Vec<Segment>, FormatError> {
        if i64::try_from(real_size).is_err() {
            return Err(FormatError::LargeSparseFile);
        }
        if self.end > real_size {
            return Err(FormatError::SegmentPastEnd);
        }
        if self.data != data {
            return Err(FormatError::SegmentTotal);
        }
        Ok(self.segments)
    }

    pub(super) fn push_header(&mut self, header: &GnuHeader) -> Result<(), FormatError> {
        self.push_blocks(&header.sparse)
    }

    pub(super) fn push_extension(&mut self, header: &GnuExtSparseHeader) -> Result<(), FormatError> {
        self.push_blocks(&header.sparse)
    }

    fn push_blocks(&mut self, blocks: &[GnuSparseHeader]) -> Result<(), FormatError> {
        for block in blocks.iter().filter(|block| !block.is_empty()) {
            let field = |bytes| {
                number(bytes)
                    .and_then(|value| u64::try_from(value).ok())
                    .ok_or(FormatError::NotANumber("sparse segment"))
            };
            self.push(field(&block.offset)?, field(&block.numbytes)?)?;
        }
        Ok(())
    }
}

/// Parses the map at the start of a pax 1.0 sparse member: decimal lines with the segment count, then each offset and
/// length.
#[derive(Debug, Default)]
pub(super) struct MapParser {
    line: Vec<u8>,
    remaining: Option<u64>,
    offset: Option<u64>,
    pub(super) list: SegmentList,
}

/// Decimal digits of a `u64`.
const NUMBER_DIGITS_MAX: usize = 20;

impl MapParser {
    /// Consumes one block. Returns true once the map is complete.
    pub(super) fn feed(&mut self, block: &[u8]) -> Result<bool, FormatError> {
        for byte in block {
            if *byte != b'\n' {
                if self.line.len() >= NUMBER_DIGITS_MAX {
                    return Err(FormatError::NotANumber("sparse map line"));
                }
                self.line.push(*byte);
                continue;
            }
            let text = std::str::from_utf8(&self.line).ok();
            let value = text.and_then(|text| text.parse().ok());
            self.line.clear();
            if self.take(value.ok_or(FormatError::NotANumber("sparse map line"))?)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn take(&mut self, value: u64) -> Result<bool, FormatError> {
        let Some(remaining) = self.remaining else {
            self.remaining = Some(value);
            return Ok(value == 0);
        };
        let Some(offset) = self.offset.take() else {
            self.offset = Some(value);
            return Ok(false);
        };
        self.list.push(offset, value)?;
        self.remaining = Some(remaining - 1);
        Ok(remaining == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_spans_blocks() {
        let mut parser = MapParser::default();
        assert_eq!(parser.feed(b"2\n0\n5\n10"), Ok(false));
        assert_eq!(parser.feed(b"24\n7\n\0\0"), Ok(true));
        let segments = parser.list.finish(2000, 12).expect("fits");
        assert_eq!(
            segments[1],
            Segment {
                offset: 1024,
                length: 7
            }
        );
    }

    #[test]
    fn invalid_maps_are_rejected() {
        let mut list = SegmentList::default();
        list.push(0, 10).expect("first segment");
        assert!(list.push(5, 1).is_err());
        assert!(list.push(u64::MAX, 1).is_err());
        assert!(list.finish(9, 10).is_err());
        assert!(MapParser::default().feed(b"x\n").is_err());
    }
}
