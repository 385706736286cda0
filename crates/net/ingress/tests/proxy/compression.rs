//! The compression of responses. Each test plays both the client and the replica.

use std::io::{self, BufRead, BufReader, Read};
use std::net::TcpListener;

use gantry_model::spec::Compression;

use super::rig::{Client, Rig, TIMEOUT, address, header, read_body, read_head, rule, service, until};

const ENCODINGS: [&str; 3] = ["zstd", "br", "gzip"];
const TEXT: &str = "200 OK\r\ncontent-type: text/javascript";
const STREAM: &str = "200 OK\r\ncontent-type: application/x-ndjson\r\ntransfer-encoding: chunked\r\ntrailer: sum";

struct Fixture {
    rig: Rig,
    listener: TcpListener,
}

impl Fixture {
    /// Starts an ingress on which one client has the memory for one encoder of zstd or Brotli.
    fn new() -> Self {
        let listener = TcpListener::bind((address(1), 0)).expect("a port");
        let mut rule = rule("*", "/", listener.local_addr().expect("bound").port());
        rule.filters.compression = Some(Compression::default());
        let rig = Rig::new(|config| {
            config.workers = 1;
            config.limits.request_bytes = 32 << 20;
        });
        rig.apply(&[service(vec![rule], &[1])]);
        Self { rig, listener }
    }

    /// Exchanges the heads of a request and its response. Returns the client, the replica, and the head that the client received.
    fn begin(&self, request: &str, response: &str) -> (Client, Client, String) {
        let mut client = self.rig.client();
        client.send(&format!("{request}\r\nhost: a\r\nte: trailers\r\n\r\n"));
        let (stream, _) = self.listener.accept().expect("the ingress connects");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut replica = Client {
            reader: BufReader::new(stream),
        };
        read_head(&mut replica.reader).expect("a request");
        replica.send(&format!("HTTP/1.1 {response}\r\nconnection: close\r\n\r\n"));
        let head = read_head(&mut client.reader).expect("in time").expect("a head");
        (client, replica, head)
    }
}

fn get(encoding: &str) -> String {
    format!("GET / HTTP/1.1\r\naccept-encoding: {encoding}")
}

fn decoder<'a>(encoding: &str, bytes: &'a [u8]) -> Box<dyn Read + 'a> {
    match encoding {
        "zstd" => Box::new(zstd::Decoder::new(bytes).expect("a decoder")),
        "br" => Box::new(brotli::Decompressor::new(bytes, 4096)),
        _ => Box::new(flate2::read::GzDecoder::new(bytes)),
    }
}

fn read_chunk(client: &mut Client) -> Vec<u8> {
    let mut line = String::new();
    client.reader.read_line(&mut line).expect("a chunk in time");
    let size = usize::from_str_radix(line.trim(), 16).expect("a size");
    let mut chunk = vec![0; size + 2];
    client.reader.read_exact(&mut chunk).expect("the whole chunk");
    chunk.truncate(size);
    chunk
}

#[test]
fn a_script_arrives_smaller_and_intact_in_each_encoding() {
    let fixture = Fixture::new();
    let lines: Vec<String> = (0..30_000).map(|number| format!("print({number});")).collect();
    let whole = lines.join("\n");
    for encoding in ENCODINGS {
        for length in [whole.len(), 1024, 64 << 10] {
            let script = &whole[..length];
            let response = format!("{TEXT}\r\ncontent-length: {length}\r\netag: \"1\"\r\naccept-ranges: bytes");
            let (mut client, mut replica, head) = fixture.begin(&get(encoding), &response);
            for (name, expected) in [
                ("content-encoding", Some(encoding)),
                ("vary", Some("Accept-Encoding")),
                ("etag", Some("W/\"1\"")),
                ("accept-ranges", None),
                ("content-length", None),
            ] {
                assert_eq!(header(&head, name).as_deref(), expected, "{head}");
            }
            let body = std::thread::scope(|scope| {
                scope.spawn(|| replica.send(script));
                read_body(&mut client.reader, &head).unwrap()
            });
            assert!(body.len() < length / 2, "{encoding}: {} of {length}", body.len());
            assert_eq!(io::read_to_string(decoder(encoding, &body)).unwrap(), script);
        }
    }
}

#[test]
fn each_part_of_a_stream_arrives_before_the_next_is_sent_and_trailers_follow() {
    let fixture = Fixture::new();
    for encoding in ENCODINGS {
        let (mut client, mut replica, _) = fixture.begin(&get(encoding), STREAM);
        let mut sent = String::new();
        let mut received = Vec::new();
        for part in ["[1]", "[2]", "[3]"] {
            replica.send(&format!("3\r\n{part}\r\n"));
            sent += part;
            received.extend(read_chunk(&mut client));
            let mut decoded = vec![0; sent.len()];
            decoder(encoding, &received).read_exact(&mut decoded).unwrap();
            assert_eq!(decoded, sent.as_bytes(), "{encoding}");
        }
        replica.send("0\r\nsum: 6\r\n\r\n");
        received.extend(read_chunk(&mut client));
        assert_eq!(io::read_to_string(decoder(encoding, &received)).unwrap(), sent);
        assert_eq!(read_head(&mut client.reader).unwrap().unwrap(), "0\r\nsum: 6\r\n\r\n");
    }
}

#[test]
fn a_truncated_response_does_not_look_complete() {
    let fixture = Fixture::new();
    let (mut client, mut replica, _) = fixture.begin(&get("gzip"), STREAM);
    replica.send("3\r\n[1]\r\n");
    read_chunk(&mut client);
    drop(replica);
    assert!(client.is_closed());
}

#[test]
fn exempt_responses_keep_their_length_and_entity_tag() {
    let fixture = Fixture::new();
    let gzip = get("gzip");
    let partial = "206 Partial Content\r\ncontent-type: text/html\r\ncontent-range: bytes 0-1999/4000";
    let check = |request: &str, response: &str, length: usize| {
        let (_, _, head) = fixture.begin(
            request,
            &format!("{response}\r\ncontent-length: {length}\r\netag: \"1\""),
        );
        assert_eq!(
            header(&head, "content-length"),
            Some(length.to_string()),
            "{request}\n{head}"
        );
        assert_eq!(header(&head, "etag").as_deref(), Some("\"1\""));
        header(&head, "vary").is_some()
    };
    assert!(check("GET / HTTP/1.1", TEXT, 2000));
    assert!(check(&gzip.replace("GET", "HEAD"), TEXT, 2000));
    assert!(check(&gzip.replace("1.1", "1.0"), TEXT, 2000));
    assert!(check(&format!("{gzip}\r\ncache-control: no-transform"), TEXT, 2000));
    assert!(check(&gzip, TEXT, 1023));
    assert!(check(&gzip, partial, 2000));
    assert!(!check(&gzip, "200 OK\r\ncontent-type: image/png", 2000));
    for line in [
        "content-encoding: br",
        "cache-control: public, no-transform",
        "content-digest: a",
    ] {
        assert!(!check(&gzip, &format!("{TEXT}\r\n{line}"), 2000));
    }
}

#[test]
fn revalidation_keeps_the_entity_tag_that_the_client_has() {
    let fixture = Fixture::new();
    for tag in ["W/\"1\"", "\"1\""] {
        let request = format!("{}\r\nif-none-match: {tag}", get("gzip"));
        let (_, _, head) = fixture.begin(&request, "304 Not Modified\r\netag: \"1\"");
        assert_eq!(header(&head, "etag").as_deref(), Some(tag));
        assert_eq!(header(&head, "content-encoding"), None);
    }
}

#[test]
fn a_response_is_sent_uncompressed_while_the_client_has_no_memory_for_an_encoder() {
    let fixture = Fixture::new();
    let first = fixture.begin(&get("zstd"), STREAM);
    assert!(header(&first.2, "content-encoding").is_some());
    let (mut client, mut replica, head) = fixture.begin(&get("zstd"), STREAM);
    assert_eq!(header(&head, "content-encoding"), None);
    replica.send("3\r\n[1]\r\n");
    assert_eq!(read_chunk(&mut client), b"[1]");
    drop(first);
    until("the memory is released", || {
        let (_, _, head) = fixture.begin(&get("zstd"), STREAM);
        header(&head, "content-encoding").is_some()
    });
}

#[test]
fn an_http2_client_gets_a_compressed_body_without_the_original_length() {
    let Fixture { rig, listener } = Fixture::new();
    let script = "print(1);\n".repeat(30_000);
    let sent = format!("HTTP/1.1 {TEXT}\r\ncontent-length: 300000\r\nconnection: close\r\n\r\n{script}");
    std::thread::spawn(move || {
        for stream in listener.incoming().take(ENCODINGS.len()) {
            let mut replica = Client {
                reader: BufReader::new(stream.unwrap()),
            };
            read_head(&mut replica.reader).unwrap();
            replica.send(&sent);
        }
    });
    for encoding in ENCODINGS {
        let request = hyper::Request::get("http://a/").header("accept-encoding", encoding);
        let response = rig.http2(request.body(Default::default()).unwrap());
        assert_eq!(response.headers()["content-encoding"], encoding);
        assert!(!response.headers().contains_key("content-length"));
        assert_eq!(io::read_to_string(decoder(encoding, response.body())).unwrap(), script);
    }
}
