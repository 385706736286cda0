//! `gantry.internal.v1.Raft`: the transport of `raft` over gRPC.

mod appends;
mod compression;
mod consensus;
mod forwarding;
mod service;
mod transport;

pub use service::RaftService;
pub use transport::{FRAME_BYTES_MAX, GrpcTransport};
