//! The wire format: code generated from `proto/`, and its conversions to and from model types.
//!
//! **Invariant:** no message contains the serde form of a model type, which is the stored format.
//! Out of scope: connections, certificates and the mapping of errors to status codes (`rpc`).

mod context;
mod convert;
mod frames;
mod parts;
mod schema;
pub mod session;

pub use context::context_messages;
pub use convert::{Convert, DecodeError, parse_id};
pub use frames::{FrameDecoder, decode_frame, encode_frames};
pub use parts::Reassembler;
pub use schema::MethodType;

pub use generated::api::v1 as api;
pub use generated::internal::v1 as internal;
pub use generated::{csi, plugin_registration};

/// Generated code refers to other packages by relative paths, so the modules mirror the package names.
mod generated {
    #![allow(
        missing_docs,
        unused_qualifications,
        clippy::all,
        clippy::allow_attributes,
        clippy::allow_attributes_without_reason,
        reason = "generated code, documented by the comments in the proto files"
    )]

    pub mod api {
        /// The messages, clients and servers of `gantry.api.v1`, the public API.
        pub mod v1 {
            tonic::include_proto!("gantry.api.v1");
        }
    }

    /// The client of a CSI driver's node service.
    pub mod csi {
        tonic::include_proto!("csi.v1");
    }

    /// The client of the service by which a CSI driver registers.
    pub mod plugin_registration {
        tonic::include_proto!("pluginregistration");
    }

    pub mod internal {
        /// The messages, clients and servers of `gantry.internal.v1`, the protocols between servers and agents.
        pub mod v1 {
            tonic::include_proto!("gantry.internal.v1");
        }
    }
}

/// The encoded `FileDescriptorSet` of all of `proto/`, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The path of every method in [`FILE_DESCRIPTOR_SET`], such as `/gantry.api.v1.Cluster/Apply`.
pub const METHOD_PATHS: &[&str] = include!(concat!(env!("OUT_DIR"), "/method_paths.rs"));
