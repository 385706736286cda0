//! Tests with a peer that violates the protocol.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Cursor, Read, Write};
use std::os::unix::fs::{PermissionsExt, symlink};

use tempfile::TempDir;

use crate::limits::{BATCH_FILES_MAX, PROTOCOL_VERSION, WINDOW_BYTES};
use crate::metadata::{Metadata, Special};
use crate::wire::{Connection, Leaf, Message, Need};
use crate::{Control, Error, ErrorKind, Pass, Report, Result, SendOptions, receive, send};

/// A peer that sends fixed bytes and ignores what it receives.
struct Script(Cursor<Vec<u8>>);

impl Read for Script {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Script {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        Ok(buffer.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn encode(messages: impl IntoIterator<Item = Message>) -> Vec<u8> {
    let mut bytes = Cursor::new(Vec::new());
    let mut connection = Connection::new(&mut bytes);
    for message in messages {
        let is_data = matches!(message, Message::Data { .. });
        connection
            .send_with(&message, if is_data { b"data" } else { b"" })
            .unwrap();
    }
    connection.flush().unwrap();
    bytes.into_inner()
}

/// A directory with `outside/secret`, next to the staging directory. It is in memory, where syncs are free.
struct Target(TempDir);

impl Target {
    fn new() -> Self {
        let top = tempfile::tempdir_in("/dev/shm").unwrap();
        fs::create_dir(top.path().join("outside")).unwrap();
        fs::write(top.path().join("outside/secret"), "secret").unwrap();
        // Symlinks take its metadata, and can have no other mode.
        fs::set_permissions(top.path().join("outside"), fs::Permissions::from_mode(0o777)).unwrap();
        Self(top)
    }

    fn metadata(&self, name: &str) -> Metadata {
        let path = self.0.path().join(name);
        Metadata::read(File::open(&path).unwrap(), &path).unwrap()
    }

    fn symlink(&self, name: &str, target: &str) -> Message {
        let special = Special::Symlink(CString::new(target).unwrap());
        leaf(name, Leaf::Special(special, self.metadata("outside")))
    }

    /// Runs a pass, and checks that it had no effect outside the staging directory.
    fn receive(&self, bytes: Vec<u8>) -> Result<Report> {
        let path = |name| self.0.path().join(name);
        let outside = || (self.metadata("outside"), self.metadata("outside/secret"));
        let before = outside();
        let outcome = receive(
            Script(Cursor::new(bytes)),
            &path("staging"),
            &path("state"),
            &Control::default(),
        );
        assert_eq!(outside(), before);
        assert_eq!(fs::read(path("outside/secret")).unwrap(), b"secret");
        assert!(fs::read_dir(self.0.path()).unwrap().count() <= 3);
        outcome
    }
}

fn start(pass: Pass) -> Message {
    let version = PROTOCOL_VERSION;
    let key = [7; 16];
    Message::Start { version, pass, key }
}

fn leaf(name: &str, leaf: Leaf) -> Message {
    let id = Some((1, name.len() as u64));
    let name = CString::new(name).unwrap();
    Message::Leaf { name, id, leaf }
}

fn file(name: &str) -> Message {
    leaf(name, Leaf::File(None))
}

fn enter(name: &str) -> Message {
    Message::Enter(CString::new(name).unwrap())
}

fn in_file(size: u64, message: Message) -> Vec<Message> {
    vec![file("a"), Message::Poll, Message::Open { size }, message]
}

fn data(offset: u64) -> Message {
    let digest = [0; 16];
    Message::Data { offset, digest }
}

#[test]
fn the_receiver_rejects_invalid_messages() {
    let target = Target::new();
    let leave = || Message::Leave(Some(target.metadata("outside")));
    let finish = || Message::Finish { vanished: 0 };
    let backwards = std::ops::Range { start: 2, end: 1 };
    let names = ["", ".", "..", "../outside", "../outside/secret", "/tmp", "a/b"];
    let mut cases: Vec<_> = names
        .iter()
        .flat_map(|name| [vec![enter(name)], vec![file(name)]])
        .collect();
    cases.extend([
        vec![target.symlink("a", "../outside"), enter("a")],
        vec![file("a"), target.symlink("a", "../outside/secret")],
        vec![file("b"), file("a")],
        vec![leave(), leave()],
        vec![leave(), file("a")],
        vec![Message::Leave(None)],
        vec![finish()],
        vec![file("a"), leave(), finish()],
        vec![file("a"), Message::Poll, Message::Vanished],
        vec![data(0)],
        vec![start(Pass::Live)],
        (0..=BATCH_FILES_MAX)
            .map(|number| file(&format!("{number:05}")))
            .collect(),
        in_file(3, data(0)),
        in_file(8, data(u64::MAX)),
        in_file(8, Message::Hole(0..9)),
        in_file(8, Message::Hole(backwards.clone())),
        in_file(8, Message::Compare(vec![backwards])),
        in_file(1 << 40, Message::Compare(vec![0..WINDOW_BYTES, 0..1])),
        in_file(8, Message::Compare(vec![0..1; 2000])),
    ]);
    for (number, case) in cases.into_iter().enumerate() {
        let outcome = target.receive(encode([start(Pass::Final)].into_iter().chain(case)));
        assert!(matches!(outcome, Err(Error::Protocol(_))), "{number}: {outcome:?}");
    }
    assert!(matches!(target.receive(vec![0xff; 8]), Err(Error::Protocol(_))));
}

#[test]
fn the_receiver_rejects_another_version_wrong_digests_and_endless_nesting() {
    let target = Target::new();
    let version = PROTOCOL_VERSION + 1;
    let pass = Pass::Live;
    let key = [0; 16];
    let outcome = target.receive(encode([Message::Start { version, pass, key }]));
    assert!(matches!(outcome, Err(Error::Version { .. })), "{outcome:?}");
    let outcome = target.receive(encode([start(pass)].into_iter().chain(in_file(4, data(0)))));
    assert!(matches!(outcome, Err(Error::Mismatch { .. })), "{outcome:?}");
    let outcome = target.receive(encode(
        [start(pass)].into_iter().chain((0..3000).map(|_| enter("deep"))),
    ));
    assert!(matches!(outcome, Err(Error::Limit { .. })), "{outcome:?}");
    gantry_sys::tree::remove_all(target.0.path().join("staging")).unwrap();
}

#[test]
fn a_hard_link_to_a_symlink_does_not_follow_it() {
    let target = Target::new();
    // Both names have the same ID.
    let entries = [target.symlink("a", "../outside/secret"), file("b")];
    let end = [Message::Leave(None), Message::Poll, Message::Finish { vanished: 0 }];
    let messages = [start(Pass::Live)].into_iter().chain(entries).chain(end);
    target.receive(encode(messages)).unwrap();
    assert!(target.0.path().join("staging/b").is_symlink());
}

#[test]
fn no_corruption_of_a_pass_causes_a_panic_or_an_escape() {
    let target = Target::new();
    let metadata = || target.metadata("outside");
    let valid = encode([
        start(Pass::Live),
        target.symlink("aa", "../outside"),
        enter("ab"),
        file("b"),
        file("c"),
        Message::Leave(Some(metadata())),
        Message::Leave(Some(metadata())),
        Message::Poll,
        Message::Open { size: 70_000 },
        Message::Hole(0..5),
        Message::Compare(vec![0..9, 20..30]),
        Message::Close {
            metadata: metadata(),
            stamp: None,
        },
        Message::Finish { vanished: 0 },
    ]);
    target.receive(valid.clone()).unwrap();
    for position in 0..valid.len() {
        for mask in [0x01, 0x03, 0x80, 0xff] {
            let mut corrupt = valid.clone();
            corrupt[position] ^= mask;
            drop(target.receive(corrupt));
        }
        let truncated = target.receive(valid[..position].to_vec());
        assert_eq!(truncated.map_err(|error| error.kind()), Err(ErrorKind::Interrupted));
    }
}

#[test]
fn the_sender_rejects_invalid_responses() {
    let source = tempfile::tempdir().unwrap();
    fs::write(source.path().join("file"), "content").unwrap();
    symlink("/etc/passwd", source.path().join("link")).unwrap();
    let run = |responses: Vec<Message>| {
        let stream = Script(Cursor::new(encode(responses)));
        send(
            stream,
            source.path(),
            &SendOptions::new(Pass::Final),
            &Control::default(),
        )
        .unwrap_err()
    };
    for case in [
        vec![Message::Finished],
        vec![Message::Needs(vec![])],
        vec![Message::Needs(vec![Need::Everything; 2])],
        vec![Message::Needs(vec![Need::Differences]), Message::Digests],
        vec![Message::Needs(vec![Need::Nothing]), Message::Poll],
    ] {
        let error = run(case);
        assert!(matches!(error, Error::Protocol(_)), "{error}");
    }
    let kind = ErrorKind::Failed;
    let message = "\x1b[2J\n".repeat(9000);
    let text = run(vec![Message::Failed { kind, message }]).to_string();
    assert!(text.len() < 1000 && !text.contains(char::is_control), "{text}");
}
