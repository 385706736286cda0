//! End-to-end tests of the binary against a fake Redis controlled by the test. Each test uses its own loopback address.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The timeout for any wait in a test.
const DEADLINE: Duration = Duration::from_secs(20);

/// A fake Redis that sends each command to `commands` and blocks until the test puts a reply into `replies`.
struct Redis {
    commands: Receiver<String>,
    replies: Sender<&'static str>,
}

impl Redis {
    fn listen(host: &str) -> Self {
        let listener = TcpListener::bind((host, 6379)).expect("bind to loopback");
        let (command_tx, commands) = channel();
        let (replies, next) = channel::<&'static str>();
        let next = std::sync::Arc::new(std::sync::Mutex::new(next));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let command_tx = command_tx.clone();
                let next = next.clone();
                std::thread::spawn(move || serve_commands(stream, &command_tx, &next));
            }
        });
        Self { commands, replies }
    }

    fn wait_for(&self, command: &str) {
        let received = self.commands.recv_timeout(DEADLINE).expect("a command");
        assert_eq!(received, command);
    }
}

fn serve_commands(stream: TcpStream, command_tx: &Sender<String>, next: &std::sync::Mutex<Receiver<&'static str>>) {
    let mut lines = BufReader::new(stream.try_clone().expect("clone the file handle")).lines();
    while let Some(Ok(header)) = lines.next() {
        let words: usize = header.trim_start_matches('*').parse().expect("a command");
        let mut words = (0..words).map(|_| lines.nth(1).expect("a word").expect("a word"));
        let command = words.next().expect("a command");
        words.for_each(drop);
        command_tx.send(command).expect("test is receiving");
        let response_text = next
            .lock()
            .expect("no panic")
            .recv_timeout(DEADLINE)
            .expect("a response");
        (&stream)
            .write_all(response_text.as_bytes())
            .expect("server is reading");
    }
}

/// The server process, killed on drop.
struct Server {
    child: Child,
    log: BufReader<ChildStderr>,
    address: SocketAddr,
}

impl Server {
    fn start(redis: &str, address: &str) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_web-redis"))
            .envs([
                ("REDIS_HOST", redis),
                ("LISTEN", address),
                ("VERSION", "v7"),
                ("REPLICA", "web.1"),
                ("NODE", "alpha"),
            ])
            .stderr(Stdio::piped())
            .spawn()
            .expect("process starts");
        let log = BufReader::new(child.stderr.take().expect("piped"));
        let mut server = Self {
            child,
            log,
            address: address.parse().expect("an address"),
        };
        server.wait_for_line("listening on");
        server
    }

    fn wait_for_line(&mut self, text: &str) {
        let mut line = String::new();
        while !line.contains(text) {
            line.clear();
            assert!(
                self.log.read_line(&mut line).expect("read the log") > 0,
                "the server exited before logging '{text}'"
            );
        }
    }

    fn begin(&self, path: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).expect("server is listening");
        stream.set_read_timeout(Some(DEADLINE)).expect("a deadline");
        send(&mut stream, path);
        stream
    }

    fn terminate(&self) {
        let pid = i32::try_from(self.child.id()).expect("a process id");
        kill(Pid::from_raw(pid), Signal::SIGTERM).expect("process runs");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process has already exited unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn send(stream: &mut TcpStream, path: &str) {
    write!(stream, "GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").expect("connection is open");
}

/// Reads one response: the status line, the body, and whether the server will close the connection.
fn response_text(stream: &mut TcpStream) -> (String, String, bool) {
    let mut reader = BufReader::new(stream);
    let mut head = Vec::new();
    loop {
        let mut line = String::new();
        assert!(
            reader.read_line(&mut line).expect("a response") > 0,
            "closed without a response"
        );
        if line == "\r\n" {
            break;
        }
        head.push(line.trim().to_ascii_lowercase());
    }
    let field = |name: &str| head.iter().find_map(|line| line.strip_prefix(name).map(str::trim));
    let mut body = vec![0; field("content-length:").expect("a length").parse().expect("a number")];
    reader.read_exact(&mut body).expect("the body");
    let closes = field("connection:") == Some("close");
    (head[0].clone(), String::from_utf8(body).expect("text"), closes)
}

#[test]
fn page_reports_version_replica_and_node() {
    let redis = Redis::listen("127.77.0.1");
    let server = Server::start("127.77.0.1", "127.77.0.1:18080");
    let mut visit = server.begin("/");
    redis.wait_for("INCR");
    redis.replies.send(":12\r\n").expect("send the reply");
    let (status, body, closes) = response_text(&mut visit);
    assert!(status.contains("200") && !closes);
    assert_eq!(
        body,
        "{\"version\":\"v7\",\"replica\":\"web.1\",\"node\":\"alpha\",\"hits\":12}\n"
    );
    send(&mut visit, "/healthz");
    redis.wait_for("PING");
    redis.replies.send("-LOADING\r\n").expect("send the reply");
    assert!(
        response_text(&mut visit).0.contains("503"),
        "unhealthy while Redis is loading"
    );
    send(&mut visit, "/absent");
    assert!(response_text(&mut visit).0.contains("404"));
}

#[test]
fn a_visit_outlasts_a_restart_of_redis() {
    let redis = Redis::listen("127.77.0.2");
    let server = Server::start("127.77.0.2", "127.77.0.2:18080");
    let mut visit = server.begin("/");
    for reply in ["-LOADING Redis is loading the dataset in memory\r\n", ":1\r\n"] {
        redis.wait_for("INCR");
        redis.replies.send(reply).expect("send the reply");
    }
    assert!(response_text(&mut visit).0.contains("200"));
}

#[test]
fn no_request_is_dropped_by_sigterm() {
    let redis = Redis::listen("127.77.0.3");
    let mut server = Server::start("127.77.0.3", "127.77.0.3:18080");
    let mut keep_alive = server.begin("/absent");
    assert!(!response_text(&mut keep_alive).2, "the connection is kept alive");
    let mut in_flight = server.begin("/");
    redis.wait_for("INCR");
    server.terminate();
    server.wait_for_line("draining");
    let mut late = server.begin("/");
    redis.wait_for("INCR");
    for _ in 0..2 {
        redis.replies.send(":1\r\n").expect("send the reply");
    }
    for stream in [&mut in_flight, &mut late] {
        let (status, _, closes) = response_text(stream);
        assert!(status.contains("200") && closes, "served with Connection: close");
    }
    send(&mut keep_alive, "/absent");
    assert!(response_text(&mut keep_alive).2, "an idle connection is still served");
    assert!(server.child.wait().expect("process exits").success());
}

#[test]
fn the_load_generator_counts_what_fails() {
    let redis = Redis::listen("127.77.0.4");
    let server = Server::start("127.77.0.4", "127.77.0.4:18080");
    let load = |url: &str, keep_alive: bool| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_web-redis"));
        command.args([
            "load",
            "--url",
            url,
            "--seconds",
            "1",
            "--concurrency",
            "2",
            "--rate",
            "50",
        ]);
        if keep_alive {
            command.arg("--keep-alive");
        }
        let output = command.output().expect("process runs");
        (output.status.success(), String::from_utf8(output.stdout).expect("text"))
    };
    std::thread::spawn(
        move || {
            while redis.commands.recv().is_ok() && redis.replies.send(":1\r\n").is_ok() {}
        },
    );
    for keep_alive in [false, true] {
        let (success, report) = load(&format!("http://{}/", server.address), keep_alive);
        assert!(
            success && report.contains(r#""failures":0"#) && report.contains(r#""versions":{"v7":"#),
            "{report}"
        );
    }
    let (success, report) = load("http://127.77.0.4:18081/", false);
    assert!(
        !success && report.contains("refused") && !report.contains(r#""failures":0"#),
        "{report}"
    );
}
