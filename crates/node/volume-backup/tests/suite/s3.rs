//! Repositories on SeaweedFS, which verifies signatures. It runs in a private network namespace with only loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use gantry_dialer::Dialer;
use gantry_volume_backup::{Credentials, Error, Location, Repository};
use nix::sched::{CloneFlags, unshare};

use crate::maintenance::LAST;
use crate::support::{Fixture, Process, SERIES, TAG, Top, available, credentials};
use crate::{faults, fidelity};

const ENDPOINT: &str = "http://127.0.0.1:8333";
const CURL: &str =
    "curl -sSf --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u id:secret -H x-amz-content-sha256:UNSIGNED-PAYLOAD";
const IDENTITIES: &str = r#"{"identities": [{"name": "test", "actions": ["Admin", "Read", "Write", "List"],
    "credentials": [{"accessKey": "id", "secretKey": "secret"}]}]}"#;

fn start_server(top: &Top) -> Process {
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    std::fs::write(top.join("identities.json"), IDENTITIES).unwrap();
    // The server's Unix sockets have fixed names in /tmp.
    let script = "ip link set lo up; mkdir weed; cd weed; mount -t tmpfs tmpfs /tmp
        exec weed server -dir=/proc/self/cwd -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=64 \
        -master.raftHashicorp -volume.max=100 -s3 -s3.config=../identities.json";
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-ec", script])
        .current_dir(top.join("."));
    let server = Process(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    top.shell(&format!(
        "{CURL} --retry 90 --retry-delay 1 --retry-all-errors {ENDPOINT}"
    ));
    server
}

fn location(path: &str) -> Location {
    format!("s3:{ENDPOINT}/{path}").parse().unwrap()
}

#[test]
fn a_repository_on_s3_supports_all_operations() {
    let Some(top) = available("command -v weed").and_then(|()| Top::new()) else {
        return;
    };
    let server = start_server(&top);
    faults::create_concurrently(&location("backups/a b+é&"));
    let wrong = Credentials {
        secret_access_key: Some("wrong".into()),
        ..credentials()
    };
    assert!(matches!(
        Repository::open_or_create(&location("backups"), &wrong, &Dialer::unrestricted()),
        Err(Error::Denied { reason, .. }) if reason.contains("SignatureDoesNotMatch")
    ));

    let Some(fixture) = Fixture::at(top, "ext4", location("backups/shop")) else {
        return;
    };
    fidelity::exchange_with_restic(&fixture);
    // Packs that an interrupted backup has left, and that take two pages of a listing.
    let packs = format!("{ENDPOINT}/backups/shop/data/00/{}[1000-2009]", "0".repeat(60));
    fixture.top.shell(&format!("{CURL} -X PUT -d x '{packs}'"));
    assert!(fixture.repository.forget(SERIES, TAG, &LAST).unwrap().freed_bytes >= Some(1010));
    assert_eq!(
        fixture.repository.forget(SERIES, TAG, &LAST).unwrap().freed_bytes,
        Some(0)
    );
    fixture.assert_restores_volume(&fixture.backup());

    drop(server);
    assert!(matches!(
        fixture.repository.snapshots(None),
        Err(Error::Unreachable { .. })
    ));
}

/// Answers each listing with 1,000 keys and a continuation token, and any other request with a few bytes.
fn serve_endless_listing(listener: &TcpListener, pages: &AtomicUsize) {
    let key = format!("shop/keys/{}", "0".repeat(64));
    let entry = format!(
        "<Contents><Key>{key}</Key><LastModified>2026-01-01T00:00:00Z</LastModified><ETag>e</ETag><Size>1</Size></Contents>"
    );
    let page = format!(
        "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{}\
         <NextContinuationToken>more</NextContinuationToken></ListBucketResult>",
        entry.repeat(1000)
    );
    for mut stream in listener.incoming().flatten() {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
        let is_listing = head.contains("list-type");
        let has_ended = is_listing && pages.fetch_add(1, Ordering::SeqCst) >= 20;
        let body = if is_listing && !has_ended { &page } else { "config" };
        let length = body.len();
        let response = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
        drop(stream.write_all(response.as_bytes()));
    }
}

#[test]
fn an_endless_listing_of_keys_is_refused_after_a_few_pages() {
    static PAGES: AtomicUsize = AtomicUsize::new(0);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || serve_endless_listing(&listener, &PAGES));
    let location = format!("s3:http://{address}/backups/shop").parse().unwrap();
    let opened = Repository::open_or_create(&location, &credentials(), &Dialer::unrestricted());
    let error = opened.map(drop).unwrap_err().to_string();
    assert!(error.contains("has more than 10000 files"), "{error}");
    assert_eq!(PAGES.load(Ordering::SeqCst), 11);
}
