//! Streams archives to and from nodes. A directory is packed on the fly.

use std::fs::File;
use std::io::{self, BufWriter, PipeWriter, Write};
use std::path::Path;

use bytes::Bytes;
use gantry_archive::TarWriter;
use gantry_client::{Client, Engine, next_message, reply_of};
use gantry_env::{Env, System};
use gantry_model::{ByteSize, DurationMs};
use gantry_proto::api::copy_to_input::Input;
use gantry_proto::api::{
    Chunk, CopyToInput, CopyToStart, ImportImageChunk, ImportImageReply, ImportImageStart, import_image_chunk,
};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

use crate::failure::{Failure, Outcome, file_error};
use crate::output::{self, screen};
use crate::terminal;

/// Bytes per message: large enough to make overhead negligible, and well below the 16 MiB message limit.
const CHUNK_BYTES: usize = 1 << 20;

/// Capacity of the chunk queue. Reading blocks on the network when it is full.
const CHUNKS_MAX: usize = 4;

/// Interval between progress updates. Shorter transfers show no progress.
const PROGRESS_INTERVAL: DurationMs = DurationMs::secs(1);

/// Imports the content of `path` (`-` is stdin) as an image. The archive is also written to `pipe` until its reader is closed.
///
/// # Errors
/// Fails if the file cannot be read or the cluster rejects the image.
pub async fn upload(
    client: &Client,
    start: ImportImageStart,
    path: &Path,
    mut pipe: Option<PipeWriter>,
) -> Result<ImportImageReply, Failure> {
    let mut cluster = client.connect().await?;
    let message = |chunk| ImportImageChunk { chunk: Some(chunk) };
    let start = message(import_image_chunk::Chunk::Start(start));
    let mut progress = Progress::new("sent");
    let wrap = move |data: Bytes| {
        pipe.take_if(|pipe| pipe.write_all(&data).is_err());
        progress.add(data.len());
        message(import_image_chunk::Chunk::Data(data))
    };
    let source = path.to_path_buf();
    let (messages, packing) = produce(start, wrap, move |sink| read(&source, sink));
    finish(cluster.import_image(messages).await, packing, path).await
}

/// Unpacks the tar that `write` produces in a container. A read error is reported for `source`.
pub async fn send_archive(
    engine: &Engine,
    start: CopyToStart,
    source: &Path,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> Outcome {
    let message = |input| CopyToInput { input: Some(input) };
    let (messages, packing) = produce(
        message(Input::Start(start)),
        move |data| message(Input::Data(data)),
        write,
    );
    finish(engine.client().copy_to(engine.request(messages)).await, packing, source)
        .await
        .map(drop)
}

/// Runs `write` on a thread, and returns its output as a stream of messages that begins with `start`.
fn produce<M: Send + 'static>(
    start: M,
    mut wrap: impl FnMut(Bytes) -> M + Send + 'static,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> (ReceiverStream<M>, JoinHandle<io::Result<()>>) {
    let (messages, receiver) = mpsc::channel(CHUNKS_MAX);
    let packing = tokio::task::spawn_blocking(move || {
        let send = |message| {
            messages
                .blocking_send(message)
                .map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
        };
        send(start)?;
        let mut sink = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(|data: Bytes| send(wrap(data))));
        write(&mut sink).and_then(|()| sink.flush())
    });
    (ReceiverStream::new(receiver), packing)
}

/// Returns the reply to an upload. A read error also breaks the call, so it is reported first.
async fn finish<T>(
    response: Result<Response<T>, Status>,
    packing: JoinHandle<io::Result<()>>,
    source: &Path,
) -> Result<T, Failure> {
    match packing.await {
        // A broken pipe means that the call has ended with its own error.
        Ok(Err(error)) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(file_error("be read", source, &error).into())
        }
        Ok(_) | Err(_) => Ok(reply_of(response)?),
    }
}

/// Writes a file or stdin as it is, or a directory as a tar with its symlinks and owners.
fn read(path: &Path, sink: &mut dyn Write) -> io::Result<()> {
    if path.as_os_str() == "-" {
        return io::copy(&mut io::stdin().lock(), sink).map(drop);
    }
    if !path.is_dir() {
        return io::copy(&mut File::open(path)?, sink).map(drop);
    }
    let mut archive = TarWriter::new(sink);
    archive.append_tree(Path::new("."), &path.canonicalize()?, Path::symlink_metadata)?;
    archive.finish().map(drop)
}

/// Passes what is written to a function, in chunks that fit a message.
struct ChunkWriter<F>(F);

impl<F: FnMut(Bytes) -> io::Result<()>> Write for ChunkWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(CHUNK_BYTES);
        (self.0)(Bytes::copy_from_slice(&bytes[..count])).map(|()| count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the archive that a node sends to a file, or else to stdout. Shows the progress if there is a `progress`.
pub async fn save(mut chunks: Streaming<Chunk>, to: Option<&Path>, mut progress: Option<Progress>) -> Outcome {
    let failed = |error: io::Error| match to {
        Some(path) => Failure::from(file_error("be written", path, &error)),
        None => error.into(),
    };
    let mut file = to.map(File::create).transpose().map_err(failed)?;
    while let Some(chunk) = next_message(&mut chunks).await? {
        if let Some(progress) = &mut progress {
            progress.add(chunk.data.len());
        }
        let written = match &mut file {
            Some(file) => file.write_all(&chunk.data),
            None => output::emit_bytes(&chunk.data),
        };
        written.map_err(failed)?;
    }
    Ok(())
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
}

impl Drop for Progress {
    /// Clears the progress line.
    fn drop(&mut self) {
        if self.shown {
            screen::replace_line("");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_sent_as_a_chunked_archive() {
        let dir = tempfile::tempdir().expect("temporary directory");
        std::fs::write(dir.path().join("big"), vec![7; CHUNK_BYTES + 10]).expect("written");
        std::os::unix::fs::symlink("big", dir.path().join("link")).expect("linked");
        let mut bytes = Vec::new();
        let mut sink = ChunkWriter(|data: Bytes| -> io::Result<()> {
            assert!(data.len() <= CHUNK_BYTES);
            bytes.extend_from_slice(&data);
            Ok(())
        });
        read(dir.path(), &mut sink).expect("read");
        sink.write_all(&vec![0; 2 * CHUNK_BYTES]).expect("written");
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
