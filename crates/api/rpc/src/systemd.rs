//! Reports a daemon's readiness and liveness to systemd, as in `sd_notify(3)`. Does nothing outside a unit with `Type=notify`.
//!
//! **Invariant:** neither depends on another machine. Otherwise a lost quorum would block the boot, and restart every survivor.
//!
//! `STOPPING=1` is never sent and the variables stay set, because an upgrade executes the new binary in the same process.

use std::convert::Infallible;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Notifications per watchdog timeout, so that a late one does no harm.
const NOTIFICATIONS_PER_TIMEOUT: u32 = 4;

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
            return std::future::pending().await;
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
