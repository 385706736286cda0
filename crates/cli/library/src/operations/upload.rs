//! Uploads an archive to the cluster from a file, stdin, or a directory that is packed on the fly.

use std::fs::File;
use std::io::{self, PipeWriter, Read, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use gantry_client::{Client, reply_of};
use gantry_env::{Env, System};
use gantry_model::{ApiError, ByteSize, DurationMs};
use gantry_proto::api::import_image_chunk::Chunk;
use gantry_proto::api::{ImportImageChunk, ImportImageReply, ImportImageStart};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::failure::{Failure, file_error};
use crate::output::screen;
use crate::terminal;

/// Bytes per message: large enough to make overhead negligible, and well below the 16 MiB message limit.
const CHUNK_BYTES: usize = 1 << 20;

/// Capacity of the chunk queue. Reading blocks on the network when it is full.
const CHUNKS_MAX: usize = 4;

/// Interval between progress updates. Shorter transfers show no progress.
const PROGRESS_INTERVAL: DurationMs = DurationMs::secs(1);

/// Sends `start` followed by the content of `path` (`-` is stdin), and returns the reply. The archive is also written
/// to `pipe` until its reader is closed.
///
/// # Errors
/// Fails if the file cannot be read or the cluster rejects the image.
pub async fn upload(
    client: &Client,
    start: ImportImageStart,
    path: &Path,
    pipe: Option<PipeWriter>,
) -> Result<ImportImageReply, Failure> {
    let mut cluster = client.connect().await?;
    let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
    let source = path.to_path_buf();
    let reading = tokio::task::spawn_blocking(move || read(start, &source, &chunks, pipe));
    let response = cluster.import_image(ReceiverStream::new(receiver)).await;
    // A read error also breaks the call, so report the read error first.
    match reading.await {
        Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => {
            return Err(file_error("be read", path, &error).into());
        }
        Ok(_) | Err(_) => {}
    }
    Ok(reply_of(response)?)
}

fn read(
    start: ImportImageStart,
    path: &PathBuf,
    chunks: &mpsc::Sender<ImportImageChunk>,
    pipe: Option<PipeWriter>,
) -> io::Result<()> {
    let mut sink = ChunkWriter::new(chunks, pipe);
    sink.send(Chunk::Start(start))?;
    if path.as_os_str() == "-" {
        copy(io::stdin().lock(), &mut sink)?;
    } else if path.is_dir() {
        pack(path, &mut sink)?;
    } else {
        copy(File::open(path)?, &mut sink)?;
    }
    sink.flush()?;
    sink.progress.end();
    Ok(())
}

fn copy(mut from: impl Read, sink: &mut ChunkWriter<'_>) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            count => sink.write_all(&buffer[..count])?,
        }
    }
}

/// Packs a directory as a tar archive, preserving symlinks and owners.
fn pack(dir: &Path, sink: &mut ChunkWriter<'_>) -> io::Result<()> {
    let mut archive = tar::Builder::new(sink);
    archive.follow_symlinks(false);
    append_dir(&mut archive, Path::new("."), dir, false)?;
    archive.into_inner()?.flush()
}

/// Appends a directory recursively under the name `shown`. Entries are sorted, so the same directory always yields the
/// same archive. As in Docker, sockets are skipped, because they are useless without their process.
pub fn append_dir(archive: &mut tar::Builder<impl Write>, shown: &Path, dir: &Path, follow: bool) -> io::Result<()> {
    let mut pending = vec![(dir.to_path_buf(), shown.to_path_buf(), true)];
    while let Some((path, shown, is_directory)) = pending.pop() {
        if !is_directory {
            archive.append_path_with_name(&path, &shown)?;
            continue;
        }
        archive.append_dir(&shown, &path)?;
        for name in gantry_sys::tree::names(File::open(&path)?)?.into_iter().rev() {
            let path = path.join(&name);
            let kind = match follow {
                true => std::fs::metadata(&path)?.file_type(),
                false => std::fs::symlink_metadata(&path)?.file_type(),
            };
            if !kind.is_socket() {
                pending.push((path, shown.join(&name), kind.is_dir()));
            }
        }
    }
    Ok(())
}

/// Buffers writes into chunk messages.
struct ChunkWriter<'a> {
    chunks: &'a mpsc::Sender<ImportImageChunk>,
    pipe: Option<PipeWriter>,
    buffer: Vec<u8>,
    progress: Progress,
}

impl<'a> ChunkWriter<'a> {
    fn new(chunks: &'a mpsc::Sender<ImportImageChunk>, pipe: Option<PipeWriter>) -> Self {
        Self {
            chunks,
            pipe,
            buffer: Vec::with_capacity(CHUNK_BYTES),
            progress: Progress::new("sent"),
        }
    }

    fn send(&self, chunk: Chunk) -> io::Result<()> {
        let message = ImportImageChunk { chunk: Some(chunk) };
        // A closed channel means that the call has ended with its own error.
        self.chunks
            .blocking_send(message)
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..count]);
        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let full = std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        if self.pipe.as_mut().is_some_and(|pipe| pipe.write_all(&full).is_err()) {
            self.pipe = None;
        }
        self.progress.add(full.len());
        self.send(Chunk::Data(full.into()))
    }
}

/// A byte counter, displayed only on a terminal.
pub struct Progress {
    verb: &'static str,
    bytes: u64,
    last_update: DurationMs,
    shown: bool,
}

impl Progress {
    /// `verb` is the verb shown after the count, such as "sent".
    pub fn new(verb: &'static str) -> Self {
        Self {
            verb,
            bytes: 0,
            last_update: System.monotonic(),
            shown: false,
        }
    }

    /// Adds transferred bytes.
    pub fn add(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes as u64);
        let now = System.monotonic();
        if now.saturating_sub(self.last_update) >= PROGRESS_INTERVAL && terminal::stderr_is_tty() {
            self.last_update = now;
            self.shown = true;
            screen::replace_line(&format!("{} {}", ByteSize(self.bytes), self.verb));
        }
    }

    /// Clears the progress line.
    pub fn end(&mut self) {
        if std::mem::take(&mut self.shown) {
            screen::replace_line("");
        }
    }
}

/// Creates the output file for a saved archive.
///
/// # Errors
/// Fails if the file cannot be created.
pub fn create(path: &Path) -> Result<File, ApiError> {
    File::create(path).map_err(|error| file_error("be written", path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_sent_as_a_chunked_archive() {
        let dir = tempfile::tempdir().expect("temporary directory");
        std::fs::write(dir.path().join("big"), vec![7; CHUNK_BYTES + 10]).expect("written");
        std::os::unix::fs::symlink("big", dir.path().join("link")).expect("linked");
        let (chunks, mut receiver) = mpsc::channel(16);
        read(ImportImageStart::default(), &dir.path().to_path_buf(), &chunks, None).expect("read");
        drop(chunks);
        let first = receiver.blocking_recv().and_then(|message| message.chunk);
        assert!(matches!(first, Some(Chunk::Start(_))));
        let mut bytes = Vec::new();
        while let Some(message) = receiver.blocking_recv() {
            if let Some(Chunk::Data(data)) = message.chunk {
                assert!(data.len() <= CHUNK_BYTES);
                bytes.extend_from_slice(&data);
            }
        }
        let mut archive = tar::Archive::new(bytes.as_slice());
        let mut found = Vec::new();
        for entry in archive.entries().expect("an archive") {
            let entry = entry.expect("an entry");
            let path = entry.path().expect("a path").display().to_string();
            found.push((path, entry.header().entry_type().is_symlink(), entry.size()));
        }
        found.sort();
        assert!(
            found
                .iter()
                .any(|(path, _, size)| path.ends_with("big") && *size == CHUNK_BYTES as u64 + 10)
        );
        assert!(found.iter().any(|(path, link, _)| path.ends_with("link") && *link));
    }
}
