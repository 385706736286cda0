//! Terminals, either sent over a console socket or relayed.

use std::io::Read;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

use gantry_sys::socket;
use nix::pty::openpty;
use serde_json::json;

use crate::support::{PROGRAM, TestEnv};

fn receive(listener: &UnixListener) -> OwnedFd {
    let (connection, _) = listener.accept().expect("a connection");
    let mut name = [0; 256];
    let (_, fds) = socket::receive(&connection, &mut name).expect("a message");
    fds.into_iter().next().expect("a descriptor")
}

/// Reads until the other side is closed, which a terminal reports as an error.
fn read_all(master: OwnedFd) -> String {
    let mut file = std::fs::File::from(master);
    let mut text = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = file.read(&mut buffer) {
        text.extend(&buffer[..length]);
    }
    String::from_utf8_lossy(&text).into_owned()
}

#[test]
fn console_socket_receives_the_terminal() {
    let Some(lab) = TestEnv::new() else { return };
    let path = lab.path("console.sock");
    let listener = UnixListener::bind(&path).expect("binds");
    let bundle = lab.bundle(
        "term",
        "tty; stty size; test -t 0 && echo terminal; ls -l /dev/console",
        |config| {
            config["process"]["terminal"] = json!(true);
            config["process"]["consoleSize"] = json!({"height": 33, "width": 99});
        },
    );
    let create = [
        "create".as_ref(),
        "--bundle".as_ref(),
        bundle.as_os_str(),
        "--console-socket".as_ref(),
    ];
    lab.succeed(create.into_iter().chain([path.as_os_str(), "term".as_ref()]));
    let master = receive(&listener);
    lab.succeed(["start", "term"]);
    let text = read_all(master);
    assert!(
        text.contains("/dev/pts/0") && text.contains("33 99") && text.contains("terminal"),
        "{text}"
    );
    assert!(text.contains("/dev/console"), "{text}");
}

#[test]
fn exec_gets_its_own_terminal() {
    let Some(lab) = TestEnv::new() else { return };
    lab.create("main", "sleep 1000", |_| {});
    lab.succeed(["start", "main"]);
    let path = lab.path("console.sock");
    let listener = UnixListener::bind(&path).expect("binds");
    let exec = [
        "exec".as_ref(),
        "--detach".as_ref(),
        "--tty".as_ref(),
        "--console-socket".as_ref(),
        path.as_os_str(),
    ];
    let command = ["main", "sh", "-c", "tty; echo done"].map(str::as_ref);
    lab.succeed(exec.into_iter().chain(command));
    let text = read_all(receive(&listener));
    assert!(text.contains("/dev/pts/0") && text.contains("done"), "{text}");
}

#[test]
fn terminal_and_console_socket_require_each_other() {
    let Some(lab) = TestEnv::new() else { return };
    let with = lab.bundle("with", "true", |config| config["process"]["terminal"] = json!(true));
    let message = lab.fail([
        "create".as_ref(),
        "--bundle".as_ref(),
        with.as_os_str(),
        "with".as_ref(),
    ]);
    assert!(message.contains("--console-socket"), "{message}");
    let without = lab.bundle("without", "true", |_| {});
    let create = [
        "create".as_ref(),
        "--bundle".as_ref(),
        without.as_os_str(),
        "--console-socket".as_ref(),
    ];
    let message = lab.fail(create.into_iter().chain(["/x".as_ref(), "without".as_ref()]));
    assert!(message.contains("requires a terminal"), "{message}");
}

#[test]
fn run_relays_the_user_terminal() {
    let Some(lab) = TestEnv::new() else { return };
    let bundle = lab.bundle("relay", "stty size; read line; echo \"got $line\"; exit 4", |config| {
        config["process"]["terminal"] = json!(true);
    });
    let pair = openpty(
        Some(&nix::pty::Winsize {
            ws_row: 17,
            ws_col: 71,
            ws_xpixel: 0,
            ws_ypixel: 0,
        }),
        None,
    )
    .expect("a terminal");
    let side = || pair.slave.try_clone().expect("a copy");
    let mut child = lab
        .command([
            "run".as_ref(),
            "--bundle".as_ref(),
            bundle.as_os_str(),
            "relay".as_ref(),
        ])
        .stdin(side())
        .stdout(side())
        .stderr(side())
        .spawn()
        .unwrap_or_else(|error| panic!("{PROGRAM}: {error}"));
    drop(pair.slave);
    nix::unistd::write(&pair.master, b"words\n").expect("write to the terminal");
    assert!(pair.master.as_raw_fd() > 2 && Path::new(PROGRAM).exists());
    let text = read_all(pair.master);
    assert_eq!(child.wait().expect("process exits").code(), Some(4), "{text}");
    assert!(text.contains("17 71") && text.contains("got words"), "{text}");
}
