//! Transfers directories over a session, with the protocol of BuildKit's library fsutil.
//!
//! The sender lists all entries and ends the list with an empty packet. The receiver requests files by their position in the list, and
//! an empty packet ends each file. Then the receiver sends `FIN`, and the sender confirms it.

use std::collections::HashMap;

use bollard_buildkit_proto::fsutil::types::packet::PacketType;
use bollard_buildkit_proto::fsutil::types::{Packet, Stat};
use futures::stream::{self, StreamExt};
use gantry_model::ApiError;
use gantry_model::build::{ContextEntry, ContextEntryKind};
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tonic::Streaming;

use super::files::{Files, Node, invalid};
use super::session::{Session, client_error};

/// The method that receives the output of a build.
pub const FILE_SEND: &str = "/moby.filesync.v1.FileSend/DiffCopy";

/// The metadata that selects one of the client's outputs.
pub const EXPORTER_ID: &str = "buildkit-attachable-exporter-id";

// Bits of Go's `fs.FileMode`.
const DIRECTORY: u32 = 1 << 31;
const SYMLINK: u32 = 1 << 27;
/// Block and character devices, pipes, sockets and unknown types.
const SPECIAL: u32 = (1 << 26) | (1 << 21) | (1 << 25) | (1 << 24) | (1 << 19);
/// Set-user-ID, set-group-ID and sticky, in Go and in Unix.
const MODE_BITS: [(u32, u32); 3] = [(1 << 23, 0o4000), (1 << 22, 0o2000), (1 << 20, 0o1000)];

/// A part of one of the client's directories.
pub struct Selection {
    /// The client's name for the directory.
    pub directory: String,
    /// The paths to transfer, with the targets of their symbolic links. All if empty.
    pub paths: Vec<String>,
    /// Patterns of an ignore file.
    pub excluded: Vec<String>,
}

fn packet(kind: PacketType, id: u32) -> Packet {
    Packet {
        r#type: kind.into(),
        id,
        ..Packet::default()
    }
}

async fn next(packets: &mut Streaming<Packet>) -> Result<Packet, ApiError> {
    match packets.message().await.map_err(client_error)? {
        Some(packet) if packet.r#type() == PacketType::PacketErr => Err(ApiError::unavailable(
            "build client",
            String::from_utf8_lossy(&packet.data),
        )),
        Some(packet) => Ok(packet),
        None => Err(ApiError::unavailable("build client", "closed a file transfer early")),
    }
}

/// Adds a directory of the client to `files`.
pub async fn receive(session: &Session, selection: Selection, mut files: Files) -> Result<Files, ApiError> {
    let metadata = vec![
        ("dir-name", vec![selection.directory]),
        ("followpaths", selection.paths),
        ("exclude-patterns", selection.excluded),
    ];
    // The limit of the listing bounds the requests. Waiting to send one would stop the reading that the client waits for.
    let (requests, outgoing) = mpsc::unbounded_channel();
    let outgoing = UnboundedReceiverStream::new(outgoing).boxed();
    let call = session.open("/moby.filesync.v1.FileSync/DiffCopy", metadata, outgoing);
    let mut packets = call.await.map_err(client_error)?;
    let mut arriving = HashMap::new();
    let mut hard_links = Vec::new();
    let mut position = 0;
    let mut is_listed = false;
    while !is_listed || !arriving.is_empty() {
        let received = next(&mut packets).await?;
        match (received.r#type(), received.stat) {
            (PacketType::PacketStat, None) => is_listed = true,
            (PacketType::PacketStat, Some(mut stat)) => {
                stat.xattrs = HashMap::new();
                files.reserve(size_of::<(Stat, Sha256)>() + stat.path.len() + stat.linkname.len())?;
                if stat.mode & DIRECTORY != 0 {
                    insert(&mut files, &stat, Node::Directory)?;
                } else if stat.mode & SYMLINK != 0 {
                    insert(&mut files, &stat, Node::Symlink(stat.linkname.clone()))?;
                } else if stat.mode & SPECIAL == 0 && stat.linkname.is_empty() {
                    // If the call has ended, reading fails.
                    drop(requests.send(packet(PacketType::PacketReq, position)));
                    arriving.insert(position, (stat, Sha256::new(), Vec::new()));
                } else if stat.mode & SPECIAL == 0 {
                    hard_links.push(stat);
                }
                position += 1;
            }
            (PacketType::PacketData, _) if received.data.is_empty() => {
                let (stat, hasher, extents) = arriving.remove(&received.id).ok_or_else(unexpected)?;
                insert(&mut files, &stat, Node::File(hasher, extents))?;
            }
            (PacketType::PacketData, _) => {
                let extent = files.append(&received.data).await?;
                files.reserve(size_of_val(&extent))?;
                let (_, hasher, extents) = arriving.get_mut(&received.id).ok_or_else(unexpected)?;
                hasher.update(&received.data);
                extents.push(extent);
            }
            _ => return Err(unexpected()),
        }
    }
    for stat in hard_links {
        insert(&mut files, &stat, Node::HardLink(stat.linkname.clone()))?;
    }
    drop(requests.send(packet(PacketType::PacketFin, 0)));
    files.flush().await?;
    next(&mut packets).await?;
    Ok(files)
}

fn unexpected() -> ApiError {
    invalid("the client sent an unexpected packet")
}

fn insert(files: &mut Files, stat: &Stat, node: Node) -> Result<(), ApiError> {
    let bits = MODE_BITS.iter().filter(|(go, _)| stat.mode & go != 0);
    let mode = bits.fold(stat.mode & 0o777, |mode, (_, unix)| mode | unix);
    files.insert(&stat.path, mode, stat.mod_time, node)
}

fn stat(entry: &ContextEntry) -> Stat {
    let bits = MODE_BITS.iter().filter(|(_, unix)| entry.mode & unix != 0);
    let mut stat = Stat {
        path: entry.path.clone(),
        mode: bits.fold(entry.mode & 0o777, |mode, (go, _)| mode | go),
        mod_time: entry.mtime_ns,
        ..Stat::default()
    };
    match &entry.kind {
        ContextEntryKind::Dir => stat.mode |= DIRECTORY,
        ContextEntryKind::File { size, .. } => stat.size = size.cast_signed(),
        ContextEntryKind::Link { target } => {
            stat.mode |= SYMLINK;
            stat.linkname.clone_from(target);
        }
    }
    stat
}

/// Writes `files` to the client's output directory with the number `exporter`.
pub async fn send(session: &Session, exporter: usize, files: &Files) -> Result<(), ApiError> {
    let entries = files.entries();
    let mut listing = Vec::new();
    for entry in &entries {
        listing.push(Packet {
            stat: Some(stat(entry)),
            ..packet(PacketType::PacketStat, 0)
        });
    }
    listing.push(packet(PacketType::PacketStat, 0));
    let (replies, outgoing) = mpsc::channel(4);
    let outgoing = stream::iter(listing).chain(ReceiverStream::new(outgoing)).boxed();
    let call = session.open(FILE_SEND, vec![(EXPORTER_ID, vec![exporter.to_string()])], outgoing);
    let mut packets = call.await.map_err(client_error)?;
    loop {
        let request = next(&mut packets).await?;
        if request.r#type() == PacketType::PacketFin {
            break;
        }
        let Some(ContextEntry {
            kind: ContextEntryKind::File { digest, .. },
            ..
        }) = entries.get(request.id as usize)
        else {
            return Err(unexpected());
        };
        let end = packet(PacketType::PacketData, request.id);
        // If the call has ended, reading fails.
        for chunk in files.chunks(digest).unwrap_or_default() {
            let data = files.read(chunk).await?;
            drop(replies.send(Packet { data, ..end.clone() }).await);
        }
        drop(replies.send(end).await);
    }
    drop(replies.send(packet(PacketType::PacketFin, 0)).await);
    drop(replies);
    packets.message().await.map(drop).map_err(client_error)
}
