//! Gantry's domain types: ids, units, specs, stored objects, states and their transitions.
//!
//! **Invariant:** this crate does no I/O, reads no clock and generates no ids; every other crate may depend on it.
//! **Invariant:** the serde form of these types is the stored format. An unknown field is an error, a field added later is
//! omitted while it is unused, and a field never changes its name or meaning; see [`version`].
//! Out of scope: YAML (`compose`), protobuf (`proto`), storage (`state`).

mod address_range;
mod api_error;
pub mod assignment;
pub mod assignment_digest;
pub mod audit;
mod boxed_or_default;
pub mod build;
mod bytes64;
mod change_detail;
pub mod ci;
pub mod claim_volumes;
pub mod cloud_init;
pub mod cluster_network;
pub mod container;
pub mod csi;
pub mod demand;
pub mod dns_rule;
mod engine_event;
pub mod event;
pub mod explain;
pub mod fence;
pub mod floating_pool;
pub mod go_duration;
pub mod id_map;
mod ids;
mod image_ref;
mod keyword;
pub mod limits;
mod mac_address;
mod maybe_time;
pub mod member;
mod names;
pub mod net;
pub mod notification;
pub mod object;
mod object_ref;
pub mod panic;
pub mod phase;
pub mod placeholder;
mod plural;
pub mod pools;
mod remedy;
pub mod requests;
pub mod resource;
mod retired_volume;
pub mod service_names;
pub mod sign_in;
pub mod signal;
mod slot;
mod small_map;
pub mod spec;
pub mod stable_address;
pub mod system_ports;
mod text_serde;
pub mod token_bucket;
pub mod trial;
mod tunnel;
mod units;
pub mod url_path;
pub mod usage_report;
pub mod validate;
pub mod version;
pub mod volume_copy;
pub mod volume_move;

pub use api_error::{ApiError, Cause, ErrorCode, ErrorDetails, Warning};
pub use boxed_or_default::{BoxedOrDefault, StaticDefault};
pub use bytes64::Bytes64;
pub use change_detail::ChangeDetail;
pub use engine_event::{EngineEvent, Subject};
pub use ids::{DataId, MoveId, NodeId, ReplicaId, ServerId, ServiceId, SessionId, TokenId, Uid};
pub use image_ref::{Digest, ImageRefError, ImageReference, REGISTRY_DEFAULT};
pub use keyword::KeywordError;
pub use maybe_time::MaybeTime;
pub use names::{LONG_NAME_LENGTH_MAX, NAME_LENGTH_MAX, Name, NameError, QualifiedName};
pub use object_ref::{ObjectKind, ObjectRef, ReplicaRef};
pub use plural::plural;
pub use remedy::{Hint, Remedy, RemedyTarget};
pub use small_map::SmallMap;
pub use tunnel::{Encryption, KeyEpoch, TunnelKey};
pub use units::{ByteSize, CLOCK_TOLERANCE, DurationMs, MilliCpu, Timestamp, UnitError};

/// A string for records that exist by the million: pointer-sized, shared between clones, and allocation-free when
/// empty.
pub type Text = arcstr::ArcStr;
