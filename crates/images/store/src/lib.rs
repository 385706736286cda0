//! A node's content-addressed image store: import, load and save, tags, unpacked layers, locally built layers and
//! images, transfer to and from other nodes and registries, verification and garbage collection.
//!
//! The API is synchronous; callers run it on blocking threads. Only one process can open a store at a time, but any
//! number of its threads may use the store concurrently.
//!
//! **Invariant:** content is trusted only by digest. Every tar and JSON document is treated as untrusted: paths cannot
//! escape their root, sizes and counts are bounded ([`limits`]), and nothing is visible until it is complete, verified
//! and on disk.
//!
//! Out of scope: the registry protocol, image building and mounting.

mod attestation;
mod batch;
mod blobs;
mod catalog;
mod commit;
mod config;
mod delta;
mod diff;
mod document;
mod error;
mod finding;
mod flatten;
mod gc;
mod gzip;
mod import;
mod incoming;
mod inspect;
mod jobs;
mod keyed_lock;
mod layer_files;
mod layer_record;
mod layers;
mod lease;
pub mod limits;
mod load;
mod lower_dirs;
mod manifests;
mod open_uploads;
mod parse_slots;
mod pipeline;
mod possession;
mod push_compression;
mod rebase;
mod receive;
mod recent_deltas;
mod repack;
mod repair;
mod replace;
mod save;
mod seal;
mod similar;
mod staging;
mod store;
mod unpack;
mod uploads;
mod usage;
mod verified;
mod verify;
mod verify_layers;
mod workspace;
mod write;

pub use commit::{CommittedLayer, LayerCompression, UpperLayer};
pub use config::{ImageConfig, ImportOptions, rfc3339};
pub use delta::{BlockKey, DeltaBase, is_delta_of};
pub use document::parse_config;
pub use error::{ImageError, Result};
pub use finding::Finding;
pub use gantry_archive::TarError;
pub use gantry_image_spec::{
    ConfigDocument, Descriptor, HealthcheckConfig, HistoryEntry, Platform, RootFs, RuntimeConfig,
};
pub use gantry_model::object::ManifestKind;
pub use gc::{DiskUsage, GcPolicy, PruneOptions, Removed, mark};
pub use incoming::IncomingBlob;
pub use inspect::{HistoryStep, ImageInspection};
pub use layer_record::chain_id;
pub use lease::{GcNode, Lease, LeaseRecord};
pub use load::archive_references;
pub use manifests::ManifestInfo;
pub use open_uploads::UploadId;
pub use save::Format;
pub use store::{ImageInfo, Selector, Store};
pub use usage::{ImageUsage, StoreUsage};
pub use verified::VerifiedReader;
pub use workspace::Workspace;
pub use write::{ImageDraft, IndexDraft, ManifestFormat};

use gantry_helper::Handler;

/// The jobs that the store sends to its helpers.
pub const JOBS: &[Handler] = &[
    Handler::of::<unpack::UnpackLayer>(),
    Handler::of::<repack::RepackLayer>(),
    Handler::of::<repack::HashInPlace>(),
    Handler::of::<commit::PackLayer>(),
    Handler::of::<possession::HashLayer>(),
    Handler::of::<import::StageRootfs>(),
    Handler::of::<load::StageArchive>(),
    Handler::of::<flatten::Flatten>(),
    Handler::of::<delta::MakeDelta>(),
    Handler::of::<lower_dirs::InheritDirectories>(),
    Handler::of::<rebase::LinkFiles>(),
];
