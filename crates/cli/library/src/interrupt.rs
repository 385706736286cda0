//! SIGINT and SIGTERM for the phases of a command that react to them.
//!
//! A signal handler cannot be uninstalled, so one that is no longer read would swallow every later Ctrl-C. A thread of its own therefore
//! receives the signals, and ends the process unless a listener takes them.
//!
//! **Invariant:** no other code of a client command installs a handler for these signals.

use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use crate::platform;

/// The exit code after Ctrl-C, as in shells and Docker.
pub const EXIT_INTERRUPTED: u8 = 130;

/// The signals that a listener may leave unread, as when its command is blocked on a full pipe. The next one ends the process.
const UNREAD_MAX: usize = 2;

static RECIPIENTS: Mutex<Recipients> = Mutex::new(Recipients {
    is_installed: false,
    listeners: Vec::new(),
    directories: Vec::new(),
});

struct Recipients {
    is_installed: bool,
    listeners: Vec<mpsc::Sender<SignalKind>>,
    /// Removed before a signal ends the process.
    directories: Vec<PathBuf>,
}

/// Receives SIGINT and SIGTERM, which end the process again once it is dropped or closed.
pub struct Interrupts(mpsc::Receiver<SignalKind>);

impl Interrupts {
    /// Begins to receive the signals.
    ///
    /// # Errors
    /// Fails if the handlers cannot be installed.
    pub fn listen() -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel(UNREAD_MAX);
        installed()?.listeners.push(sender);
        Ok(Self(receiver))
    }

    /// Waits for the next signal. Cancel-safe.
    pub async fn next(&mut self) -> SignalKind {
        match self.0.recv().await {
            Some(kind) => kind,
            None => std::future::pending().await,
        }
    }

    /// Stops receiving the signals.
    pub fn close(&mut self) {
        self.0.close();
    }
}

/// Has a directory removed if a signal ends the process.
///
/// # Errors
/// Fails if the handlers cannot be installed.
pub fn remove_on_exit(directory: PathBuf) -> io::Result<()> {
    installed()?.directories.push(directory);
    Ok(())
}

fn recipients() -> MutexGuard<'static, Recipients> {
    RECIPIENTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the thread on first use, and waits for its handlers.
fn installed() -> io::Result<MutexGuard<'static, Recipients>> {
    let mut recipients = recipients();
    if !recipients.is_installed {
        let (report, result) = std::sync::mpsc::sync_channel(1);
        std::thread::Builder::new().spawn(move || match install() {
            Ok((runtime, interrupt, terminate)) => {
                drop(report.send(Ok(())));
                runtime.block_on(dispatch(interrupt, terminate));
            }
            Err(error) => drop(report.send(Err(error))),
        })?;
        result.recv().map_err(io::Error::other)??;
        recipients.is_installed = true;
    }
    Ok(recipients)
}

fn install() -> io::Result<(tokio::runtime::Runtime, Signal, Signal)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let context = runtime.enter();
    let interrupt = signal(SignalKind::interrupt())?;
    let terminate = signal(SignalKind::terminate())?;
    drop(context);
    Ok((runtime, interrupt, terminate))
}

async fn dispatch(mut interrupt: Signal, mut terminate: Signal) {
    loop {
        let kind = tokio::select! {
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
        };
        let recipients = recipients();
        let delivered = recipients
            .listeners
            .iter()
            .filter_map(|listener| listener.try_send(kind).ok());
        if delivered.count() == 0 {
            for directory in &recipients.directories {
                // Anything that cannot be removed is left to the system's temp cleanup.
                let _ = platform::remove_all(directory);
            }
            std::process::exit(128 + kind.as_raw_value());
        }
    }
}
