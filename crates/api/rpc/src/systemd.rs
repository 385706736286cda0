//! Reports a daemon's readiness and liveness to systemd, as in `sd_notify(3)`, and distinguishes a shutdown of the machine from a stop of
//! the unit. Does nothing outside a unit with `Type=notify`.
//!
//! **Invariant:** neither readiness nor liveness depends on another machine. Otherwise a lost quorum would block the boot, and restart every survivor.
//!
//! `STOPPING=1` is never sent and the variables stay set, because an upgrade executes the new binary in the same process.

use std::convert::Infallible;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use crate::timeouts::CALLS_GRACE;

/// Notifications per watchdog timeout, so that a late one does no harm.
const NOTIFICATIONS_PER_TIMEOUT: u32 = 4;

/// How long systemd may take to report its state.
const STATE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long calls may finish when the machine shuts down.
const CALLS_GRACE_AT_POWEROFF: Duration = Duration::from_millis(100);

/// The server's unit creates this file before it stops the server, if the machine is shutting down.
const STOPPING_FILE: &str = "/run/gantry-server.stopping";

/// Returns whether systemd is shutting the machine down, as opposed to stopping only this unit. Both send the same signal.
///
/// For root, `systemctl` uses a private socket of systemd, so this needs neither D-Bus nor logind. For another user it would need
/// D-Bus, which may be absent or stopped, so the unit of an unprivileged server reports it in a file.
///
/// # Errors
/// Fails if `systemctl` cannot be run, or reports no state within 5 s.
pub async fn is_system_stopping() -> io::Result<bool> {
    if ServiceManager::from_environment().is_none() {
        return Ok(false);
    }
    if !nix::unistd::geteuid().is_root() {
        return tokio::fs::try_exists(STOPPING_FILE).await;
    }
    let mut command = tokio::process::Command::new("systemctl");
    command
        .arg("is-system-running")
        .env_remove("NOTIFY_SOCKET")
        .kill_on_drop(true);
    // The exit code is not zero in any state but `running`.
    let output = tokio::time::timeout(STATE_TIMEOUT, command.output()).await??;
    match output.stdout.trim_ascii() {
        b"" | b"unknown" => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim())),
        state => Ok(state == b"stopping"),
    }
}

/// Sleeps while a stopping listener lets its calls finish: for [`CALLS_GRACE`], or only briefly if the machine is shutting down. A single idle
/// stream, or a peer that cannot be reached, would otherwise delay the shutdown by all of it.
pub(crate) async fn wait_for_calls() {
    let until_poweroff = async {
        tokio::time::sleep(CALLS_GRACE_AT_POWEROFF).await;
        if !matches!(is_system_stopping().await, Ok(true)) {
            std::future::pending::<()>().await;
        }
    };
    // The timeout also covers a `systemctl` that is slow to respond.
    let _ = tokio::time::timeout(CALLS_GRACE.to_std(), until_poweroff).await;
}

/// Asks systemd to allow at least `time` from now for the stop in progress, whatever the unit's `TimeoutStopSec` is.
pub async fn extend_stop_timeout(status: &str, time: Duration) {
    if let Some(manager) = ServiceManager::from_environment() {
        let message = format!("EXTEND_TIMEOUT_USEC={}\nSTATUS={status}", time.as_micros());
        manager.notify(&message).await;
    }
}

/// Reports the daemon as ready with `status`, and runs `work`. Meanwhile the watchdog is reset whenever the runtime has run a task and
/// `progress` has completed.
pub async fn supervised<T, P: Future<Output = ()>>(
    status: &str,
    progress: impl Fn() -> P,
    work: impl Future<Output = T>,
) -> T {
    let Some(manager) = ServiceManager::from_environment() else {
        return work.await;
    };
    tokio::select! {
        output = work => output,
        never = manager.report(status, progress) => match never {},
    }
}

struct ServiceManager {
    /// A path, or `@` and an abstract address.
    socket: String,
    watchdog: Option<Duration>,
}

impl ServiceManager {
    fn from_environment() -> Option<Self> {
        let timeout_us = std::env::var("WATCHDOG_USEC").ok().and_then(|text| text.parse().ok());
        Some(Self {
            socket: std::env::var("NOTIFY_SOCKET").ok()?,
            watchdog: timeout_us.map(Duration::from_micros),
        })
    }

    async fn report<P: Future<Output = ()>>(&self, status: &str, progress: impl Fn() -> P) -> Infallible {
        self.notify(&format!("READY=1\nSTATUS={status}")).await;
        let Some(timeout) = self.watchdog else {
            std::future::pending::<Infallible>().await
        };
        loop {
            // The caller may be on the main thread, which keeps running while all worker threads are blocked.
            drop(tokio::spawn(async {}).await);
            progress().await;
            self.notify("WATCHDOG=1").await;
            tokio::time::sleep(timeout / NOTIFICATIONS_PER_TIMEOUT).await;
        }
    }

    async fn notify(&self, message: &str) {
        if let Err(error) = self.send(message).await {
            tracing::warn!(%error, socket = self.socket, "failed to notify systemd");
        }
    }

    async fn send(&self, message: &str) -> io::Result<usize> {
        let address = match self.socket.strip_prefix('@') {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(&self.socket)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.connect_addr(&address)?;
        socket.set_nonblocking(true)?;
        tokio::net::UnixDatagram::from_std(socket)?
            .send(message.as_bytes())
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::Semaphore;

    #[tokio::test]
    async fn watchdog_is_reset_only_after_progress() {
        let name = format!("gantry-notify-test-{}", std::process::id());
        let systemd = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        systemd.set_nonblocking(true).unwrap();
        let systemd = tokio::net::UnixDatagram::from_std(systemd).unwrap();
        let manager = ServiceManager {
            socket: format!("@{name}"),
            watchdog: Some(Duration::from_millis(4)),
        };
        let steps = &Semaphore::new(2);
        let progress = || async move { steps.acquire().await.unwrap().forget() };
        let receive = async {
            let mut buffer = [0; 64];
            for expected in ["READY=1\nSTATUS=testing", "WATCHDOG=1", "WATCHDOG=1"] {
                let length = systemd.recv(&mut buffer).await.unwrap();
                assert_eq!(&buffer[..length], expected.as_bytes());
            }
            let next = tokio::time::timeout(Duration::from_millis(100), systemd.recv(&mut buffer)).await;
            assert!(next.is_err(), "the watchdog was reset without progress");
        };
        tokio::select! {
            () = receive => {}
            never = manager.report("testing", progress) => match never {},
        }
    }
}
