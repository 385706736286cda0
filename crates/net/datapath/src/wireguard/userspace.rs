//! The agent's side of a userspace WireGuard link: its key and its tunnel daemon, which is started once there is a
//! peer.
//!
//! **Invariant:** the link and key outlive the daemon. Without a daemon, packets are dropped instead of taking another
//! route. The next daemon has the same identity, so its peers need no update from a server.
//! **Invariant:** a daemon outlives the agent and exits when its link's key is rotated, which happens while the link is
//! unused. A new release therefore takes over without packet loss. Only a daemon that is not confined is replaced at
//! once, because the next rotation may be a day away, or never come.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use boringtun::x25519::{PublicKey, StaticSecret};
use gantry_model::TunnelKey;
use gantry_sys::process::close_at_exec_from;

use super::Peer;
use super::daemon::{Request, Response};

/// The running executable, even if the file has been replaced.
const SELF: &str = "/proc/self/exe";
/// The daemon responds between packets, but its startup may wait for a busy disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const KEY: &str = "key";
const SOCKET: &str = "socket";

/// A TUN link served by a tunnel daemon.
#[derive(Clone)]
pub(crate) struct UserspaceLink {
    pub(crate) link: String,
    pub(crate) port: u16,
    /// Root-only directory for the key and socket. Must not survive a reboot.
    pub(crate) dir: PathBuf,
    /// Arguments that run this executable as a tunnel daemon.
    pub(crate) arguments: Vec<String>,
}

impl UserspaceLink {
    /// Creates the link, after stopping any previous link's daemon to free the port.
    pub(crate) fn add(&self) -> io::Result<()> {
        self.stop()?;
        gantry_sys::tun::open(&self.link)?;
        Ok(())
    }

    /// Removes everything except the link.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.stop()?;
        ignore_not_found(fs::remove_dir_all(&self.dir))
    }

    pub(super) fn ensure_key(&self, secret: [u8; 32]) -> io::Result<TunnelKey> {
        self.secret().map(public).or_else(|_| self.rotate_key(secret))
    }

    pub(super) fn rotate_key(&self, secret: [u8; 32]) -> io::Result<TunnelKey> {
        self.stop()?;
        self.dir.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        fs::write(self.dir.join(KEY), secret)?;
        Ok(public(secret))
    }

    pub(super) fn set_peers(&self, peers: &BTreeSet<Peer>) -> io::Result<()> {
        if self.call(&Request::StatusIfConfined)?.is_none() {
            self.stop()?;
        }
        let request = Request::SetPeers(peers.clone());
        if self.call(&request)?.is_none() && !peers.is_empty() {
            self.start()?;
            let exited = || io::Error::new(ErrorKind::UnexpectedEof, "the tunnel daemon exited immediately");
            self.call(&request)?.ok_or_else(exited)?;
        }
        Ok(())
    }

    pub(super) fn handshaken_peers(&self) -> io::Result<BTreeSet<TunnelKey>> {
        Ok(self.call(&Request::Status)?.unwrap_or_default())
    }

    fn stop(&self) -> io::Result<()> {
        self.call(&Request::Stop)?;
        ignore_not_found(fs::remove_file(self.dir.join(SOCKET)))
    }

    fn secret(&self) -> io::Result<[u8; 32]> {
        let bytes = fs::read(self.dir.join(KEY))?;
        bytes.try_into().map_err(|_| ErrorKind::InvalidData.into())
    }

    fn start(&self) -> io::Result<()> {
        let init = Request::Init {
            link: self.link.clone(),
            port: self.port,
            secret: self.secret()?,
        };
        let socket = self.dir.join(SOCKET);
        ignore_not_found(fs::remove_file(&socket))?;
        // Otherwise the daemon would also keep open any descriptor that this process inherited, such as a lock.
        close_at_exec_from(3)?;
        let mut process = Command::new(SELF)
            .arg0("gantry")
            .args(&self.arguments)
            // The agent's environment may hold its join token.
            .env_clear()
            .stdin(OwnedFd::from(UnixListener::bind(socket)?))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .current_dir("/")
            .process_group(0)
            .spawn()?;
        tracing::info!(link = self.link, process = process.id(), "started userspace WireGuard");
        std::thread::Builder::new().spawn(move || process.wait())?;
        self.call(&init).map(drop)
    }

    /// Sends a request and returns the peers that have completed a handshake, or `None` if no daemon is running.
    fn call(&self, request: &Request) -> io::Result<Option<BTreeSet<TunnelKey>>> {
        use ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof};
        let not_running = [NotFound, ConnectionRefused, ConnectionReset, BrokenPipe, UnexpectedEof];
        match self.exchange(request) {
            Err(error) if not_running.contains(&error.kind()) => Ok(None),
            response => response?.map(Some).map_err(io::Error::other),
        }
    }

    fn exchange(&self, request: &Request) -> io::Result<Response> {
        let mut stream = UnixStream::connect(self.dir.join(SOCKET))?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.write_all(&serde_json::to_vec(request)?)?;
        stream.shutdown(Shutdown::Write)?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        Ok(serde_json::from_slice(&response)?)
    }
}

fn public(secret: [u8; 32]) -> TunnelKey {
    TunnelKey(PublicKey::from(&StaticSecret::from(secret)).to_bytes())
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Acts as a daemon that knows the `known` requests, and returns whether an agent that takes it over stops it.
    fn is_stopped(known: &'static [&str]) -> bool {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let listener = UnixListener::bind(dir.path().join(SOCKET)).expect("the path is free");
        let daemon = std::thread::spawn(move || {
            loop {
                let (mut agent, _) = listener.accept().expect("an agent connects");
                let request = io::read_to_string(&agent).expect("a request");
                if known.iter().any(|name| request.contains(&format!("\"{name}\""))) {
                    agent.write_all(br#"{"Ok":[]}"#).expect("the agent waits");
                }
                if request.contains("Stop") || request.contains("SetPeers") {
                    return request.contains("Stop");
                }
            }
        });
        let link = UserspaceLink {
            link: "unused".to_string(),
            port: 0,
            dir: dir.path().to_path_buf(),
            arguments: Vec::new(),
        };
        link.set_peers(&BTreeSet::new()).expect("the peers are set");
        daemon.join().expect("the daemon ran")
    }

    #[test]
    fn only_a_daemon_that_is_not_confined_is_replaced() {
        assert!(is_stopped(&["SetPeers", "Status", "Stop"]));
        assert!(!is_stopped(&["SetPeers", "Status", "Stop", "StatusIfConfined"]));
    }
}
