//! The frames of SPDY/3.1 that Kubernetes clients use, for a server that never opens a stream.
//!
//! Out of scope: flow control, which those clients do not implement, priorities and settings.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::{Decompress, FlushDecompress};

/// The first two bytes of a control frame: the control bit and the version.
const CONTROL: u16 = 0x8003;
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const HEADERS: u16 = 8;
const FLAG_FIN: u8 = 1;
const STATUS_CANCEL: u32 = 5;
const STREAM_MASK: u32 = 0x7fff_ffff;
const PREFIX_BYTES: usize = 8;

/// Maximum size of the decompressed headers of a stream. Those of kubectl take about 70 bytes.
const HEADER_BYTES_MAX: usize = 4 << 10;

/// Maximum size of a frame. client-go sends 32 KiB.
const FRAME_BYTES_MAX: usize = 256 << 10;

/// The compression dictionary (SPDY/3, section 2.6.10.1) starts with these words, each after its length, and ends with the text.
const DICTIONARY_WORDS: &str = "\
    options,head,post,put,delete,trace,accept,accept-charset,accept-encoding,accept-language,accept-ranges,age,all\
    ow,authorization,cache-control,connection,content-base,content-encoding,content-language,content-length,conten\
    t-location,content-md5,content-range,content-type,date,etag,expect,expires,from,host,if-match,if-modified-sinc\
    e,if-none-match,if-range,if-unmodified-since,last-modified,location,max-forwards,pragma,proxy-authenticate,pro\
    xy-authorization,range,referer,retry-after,server,te,trailer,transfer-encoding,upgrade,user-agent,vary,via,war\
    ning,www-authenticate,method,get,status,200 OK,version,HTTP/1.1,url,public,set-cookie,keep-alive,origin";
const DICTIONARY_TEXT: &str = "\
    100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505203 Non-Authoritativ\
    e Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden404 Not Found500 I\
    nternal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov De\
    c 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,application/x\
    ml,application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset\
    =iso-8859-1,utf-,*,enq=0.";

/// The header of a zlib stream (RFC 1950).
const ZLIB_HEADER: [u8; 2] = [0x78, 0x01];

/// No headers: a stored block with a count of zero, and the empty block of a flush (RFC 1951, section 3.2.4).
const NO_HEADERS: [u8; 14] = [0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

/// A frame of the client.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame {
    Open {
        stream: u32,
        headers: BTreeMap<String, String>,
    },
    Data {
        stream: u32,
        data: Bytes,
        is_last: bool,
    },
    Reset(u32),
    Ping(u32),
    /// A frame that requires no action.
    Other,
}

/// The client has violated the protocol or exceeded a limit.
#[derive(Debug, PartialEq, Eq)]
pub struct Malformed;

/// The state of one connection. In each direction, all headers form one zlib stream.
pub struct Codec {
    buffer: BytesMut,
    headers: Decompress,
    has_replied: bool,
}

impl Codec {
    /// Creates the codec of a new connection.
    pub fn new() -> Self {
        Self {
            buffer: BytesMut::new(),
            headers: Decompress::new(true),
            has_replied: false,
        }
    }

    /// Adds received bytes.
    pub fn receive(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next frame; `None` if it is incomplete.
    pub fn decode(&mut self) -> Result<Option<Frame>, Malformed> {
        let Some(mut prefix) = self.buffer.get(..PREFIX_BYTES) else {
            return Ok(None);
        };
        let head = prefix.get_u32();
        let flags = prefix.get_u8();
        let length = prefix.get_uint(3) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(Malformed);
        }
        if self.buffer.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        self.buffer.advance(PREFIX_BYTES);
        let data = self.buffer.split_to(length).freeze();
        let frame = match head & !STREAM_MASK {
            0 => Frame::Data {
                stream: head,
                data,
                is_last: flags & FLAG_FIN != 0,
            },
            _ if (head >> 16) as u16 == CONTROL => self.control(head as u16, &data).ok_or(Malformed)?,
            _ => return Err(Malformed),
        };
        Ok(Some(frame))
    }

    fn control(&mut self, kind: u16, mut body: &[u8]) -> Option<Frame> {
        let id = body.try_get_u32().ok()?;
        let stream = id & STREAM_MASK;
        Some(match kind {
            SYN_STREAM => {
                // Skips the associated stream, the priority and the slot.
                let headers = parse_headers(&self.inflate(body.get(6..)?)?)?;
                Frame::Open { stream, headers }
            }
            SYN_REPLY | HEADERS => self.inflate(body).map(|_| Frame::Other)?,
            RST_STREAM => Frame::Reset(stream),
            PING => Frame::Ping(id),
            _ => Frame::Other,
        })
    }

    fn inflate(&mut self, mut input: &[u8]) -> Option<Vec<u8>> {
        let mut output = Vec::with_capacity(HEADER_BYTES_MAX);
        let before = self.headers.total_in();
        if let Err(error) = self.headers.decompress_vec(input, &mut output, FlushDecompress::Sync) {
            error.needs_dictionary()?;
            self.headers.set_dictionary(&dictionary()).ok()?;
            // The dictionary is requested after the header of the stream and its own checksum.
            input = input.get(6_usize.checked_sub(usize::try_from(before).ok()?)?..)?;
            let inflated = self.headers.decompress_vec(input, &mut output, FlushDecompress::Sync);
            inflated.ok()?;
        }
        (output.len() < HEADER_BYTES_MAX).then_some(output)
    }

    /// Returns the frame that accepts a stream.
    pub fn reply(&mut self, stream: u32) -> Bytes {
        let is_first = !std::mem::replace(&mut self.has_replied, true);
        let header: &[u8] = if is_first { &ZLIB_HEADER } else { &[] };
        control(
            SYN_REPLY,
            &[&stream.to_be_bytes()[..], header, &NO_HEADERS[..]].concat(),
        )
    }
}

fn dictionary() -> Vec<u8> {
    let mut dictionary = Vec::new();
    for word in DICTIONARY_WORDS.split(',') {
        dictionary.put_u32(word.len() as u32);
        dictionary.put_slice(word.as_bytes());
    }
    dictionary.put_slice(DICTIONARY_TEXT.as_bytes());
    dictionary
}

fn parse_headers(mut block: &[u8]) -> Option<BTreeMap<String, String>> {
    let count = block.try_get_u32().ok()?;
    let mut text = || {
        let length = block.try_get_u32().ok()?;
        let (text, rest) = block.split_at_checked(length as usize)?;
        block = rest;
        String::from_utf8(text.to_vec()).ok()
    };
    (0..count).map(|_| Some((text()?, text()?))).collect()
}

fn frame(head: u32, flags: u8, body: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + body.len());
    frame.put_u32(head);
    frame.put_u8(flags);
    frame.put_uint(body.len() as u64, 3);
    frame.put_slice(body);
    frame.freeze()
}

fn control(kind: u16, body: &[u8]) -> Bytes {
    frame((u32::from(CONTROL) << 16) | u32::from(kind), 0, body)
}

/// Returns a frame with less than 16 MiB of data.
pub fn data(stream: u32, data: &[u8]) -> Bytes {
    frame(stream, 0, data)
}

/// Returns the frame that closes the server's direction of a stream.
pub fn end(stream: u32) -> Bytes {
    frame(stream, FLAG_FIN, &[])
}

/// Returns the frame that aborts a stream.
pub fn reset(stream: u32) -> Bytes {
    control(
        RST_STREAM,
        &[stream.to_be_bytes(), STATUS_CANCEL.to_be_bytes()].concat(),
    )
}

/// Returns the answer to a ping.
pub fn ping(id: u32) -> Bytes {
    control(PING, &id.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use flate2::{Compress, Compression, FlushCompress};

    use super::*;

    fn client() -> Compress {
        let mut client = Compress::new(Compression::best(), true);
        let checksum = client.set_dictionary(&dictionary()).expect("a new stream");
        assert_eq!(checksum, 0xe3c6_a7c2, "the checksum that clients send");
        client
    }

    fn open(client: &mut Compress, stream: u32, (name, value): (&str, &str)) -> Bytes {
        let mut block = 1_u32.to_be_bytes().to_vec();
        for text in [name, value] {
            block.put_u32(text.len() as u32);
            block.put_slice(text.as_bytes());
        }
        let mut body = Vec::with_capacity(1024);
        body.put_u32(stream);
        body.put_bytes(0, 6);
        let compressed = client.compress_vec(&block, &mut body, FlushCompress::Sync);
        compressed.expect("the block fits");
        control(SYN_STREAM, &body)
    }

    #[test]
    fn frames_are_decoded_however_the_bytes_arrive() {
        let mut client = client();
        let mut codec = Codec::new();
        let mut frames = Vec::new();
        let first = open(&mut client, 1, ("port", "80"));
        let second = open(&mut client, 3, ("port", "81"));
        for byte in [first, second, data(3, b"hi"), ping(7), reset(1)].concat() {
            codec.receive(&[byte]);
            frames.extend(codec.decode().expect("a valid frame"));
        }
        let opened = |stream, port: &str| Frame::Open {
            stream,
            headers: [("port".to_string(), port.to_string())].into(),
        };
        let sent = Frame::Data {
            stream: 3,
            data: "hi".into(),
            is_last: false,
        };
        let expected = [opened(1, "80"), opened(3, "81"), sent, Frame::Ping(7), Frame::Reset(1)];
        assert_eq!(frames, expected);
    }

    #[test]
    fn oversized_and_truncated_frames_are_rejected() {
        let large_headers = open(&mut client(), 1, ("port", &"8".repeat(HEADER_BYTES_MAX)));
        let large_frame = Bytes::from_static(&[0, 0, 0, 1, 0, 0xff, 0xff, 0xff]);
        for input in [large_headers, large_frame, control(SYN_STREAM, &[0; 7])] {
            let mut codec = Codec::new();
            codec.receive(&input);
            assert_eq!(codec.decode(), Err(Malformed));
        }
    }
}
