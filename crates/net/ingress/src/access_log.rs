//! The access log: one JSON line per request, relayed connection or UDP session, written by a dedicated thread.
//!
//! **Invariant:** a slow or full disk never delays a request. Lines that do not fit in the queue are dropped and
//! counted.
//! **Invariant:** the files are opened only at the start, because the process gives up its access to them afterwards.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::sync::{Mutex, PoisonError};

use serde::Serialize;

use crate::limits::{LOG_BYTES_MAX, LOG_QUEUE_LEN};

/// The entry of a request.
#[derive(Debug, Serialize)]
pub(crate) struct LogEntry<'a> {
    pub(crate) time_ms: u64,
    pub(crate) client: std::net::IpAddr,
    pub(crate) port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) gateway: Option<&'a str>,
    pub(crate) method: &'a str,
    pub(crate) scheme: &'a str,
    pub(crate) host: &'a str,
    pub(crate) path: &'a str,
    pub(crate) version: &'a str,
    pub(crate) status: u16,
    pub(crate) bytes: u64,
    /// Time until the last byte was sent.
    pub(crate) duration_us: u64,
    /// Time until the response started.
    pub(crate) first_byte_us: u64,
    pub(crate) service: &'a str,
    pub(crate) replica: Option<String>,
    pub(crate) attempts: u32,
    /// Why the ingress has generated, replaced or aborted the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) request_id: Option<&'a str>,
}

/// The entry of a relayed connection or a UDP session.
#[derive(Debug, Serialize)]
pub(crate) struct StreamEntry {
    pub(crate) time_ms: u64,
    pub(crate) client: std::net::IpAddr,
    pub(crate) port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) gateway: Option<String>,
    pub(crate) scheme: &'static str,
    /// The TLS server name.
    pub(crate) host: String,
    /// Sent to the client.
    pub(crate) bytes: u64,
    /// Received from the client.
    pub(crate) received_bytes: u64,
    pub(crate) duration_us: u64,
    pub(crate) service: String,
    pub(crate) replica: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

/// The handle through which workers write to the log.
#[derive(Debug)]
pub(crate) struct AccessLog {
    lines: SyncSender<Vec<u8>>,
    lost: AtomicU64,
    /// Taken by [`Self::start`].
    writer: Mutex<Option<(Writer, Receiver<Vec<u8>>)>>,
}

impl AccessLog {
    /// Opens the file and, if that is a regular one, `FILE.1`.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let file = open(path)?;
        let rotation = open_rotation(path).unwrap_or_else(|error| {
            tracing::warn!(%error, path = %path.display(), "the access log will not be rotated");
            None
        });
        let writer = Writer {
            path: path.to_path_buf(),
            written: file.metadata()?.len(),
            file: BufWriter::new(file),
            rotation,
        };
        let (lines, receiver) = sync_channel(LOG_QUEUE_LEN);
        Ok(Self {
            lines,
            lost: AtomicU64::new(0),
            writer: Mutex::new(Some((writer, receiver))),
        })
    }

    /// Starts the writer thread, unless it runs. It exits when the log is dropped.
    pub(crate) fn start(&self) -> io::Result<()> {
        let Some((mut writer, lines)) = self.writer.lock().unwrap_or_else(PoisonError::into_inner).take() else {
            return Ok(());
        };
        let thread = std::thread::Builder::new().name("access-log".into());
        thread.spawn(move || writer.run(&lines)).map(drop)
    }

    pub(crate) fn write(&self, line: &impl Serialize) {
        let mut text = serde_json::to_vec(line).expect("log entries are always serializable");
        text.push(b'\n');
        if self.lines.try_send(text).is_err() {
            self.lost.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn lost(&self) -> u64 {
        self.lost.load(Relaxed)
    }
}

#[derive(Debug)]
struct Writer {
    path: PathBuf,
    file: BufWriter<File>,
    written: u64,
    /// The file for reading, and `FILE.1`.
    rotation: Option<(File, File)>,
}

impl Writer {
    fn run(&mut self, lines: &Receiver<Vec<u8>>) {
        loop {
            let line = match lines.try_recv() {
                Ok(line) => Some(line),
                Err(TryRecvError::Empty) => {
                    self.check("write", |writer| writer.file.flush());
                    lines.recv().ok()
                }
                Err(TryRecvError::Disconnected) => None,
            };
            let Some(line) = line else { break };
            self.check("write", |writer| writer.file.write_all(&line));
            self.written += line.len() as u64;
            if self.written >= LOG_BYTES_MAX {
                self.check("rotate", Self::rotate);
            }
        }
        self.check("write", |writer| writer.file.flush());
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.written = 0;
        self.file.flush()?;
        let Some((current, rotated)) = &mut self.rotation else {
            return Ok(());
        };
        rotated.set_len(0)?;
        current.rewind()?;
        let copied = io::copy(current, rotated);
        // On a full disk, the old lines give way to new ones.
        self.file.get_ref().set_len(0)?;
        copied.map(drop)
    }

    fn check(&mut self, operation: &str, run: impl FnOnce(&mut Self) -> io::Result<()>) {
        if let Err(error) = run(self) {
            tracing::warn!(%error, path = %self.path.display(), "failed to {operation} the access log");
        }
    }
}

fn open_rotation(path: &Path) -> io::Result<Option<(File, File)>> {
    if !fs::metadata(path)?.is_file() {
        return Ok(None);
    }
    let rotated = path.canonicalize()?.with_added_extension("1");
    Ok(Some((File::open(path)?, open(&rotated)?)))
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o640).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_replaces_the_previous_lines() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("access.log");
        let log = AccessLog::open(&path)?;
        let (mut writer, _) = log.writer.lock().expect("not poisoned").take().expect("not started");
        for line in ["the first line\n", "second\n"] {
            writer.file.write_all(line.as_bytes())?;
            writer.rotate()?;
        }
        writer.file.write_all(b"third\n")?;
        writer.file.flush()?;
        assert_eq!(fs::read_to_string(dir.path().join("access.log.1"))?, "second\n");
        assert_eq!(fs::read_to_string(path)?, "third\n");
        Ok(())
    }
}
