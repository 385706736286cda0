//! Repositories on SeaweedFS, which verifies signatures. It runs in a private network namespace with only loopback.

use std::process::{Command, Stdio};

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
