//! The client-facing gRPC API. Each call is authenticated, evaluated against a linearizable view, and committed or
//! rejected.

mod access;
mod actions;
mod applications;
mod backups;
mod ca;
mod conditions;
mod deletion;
mod diagnostics;
mod discovery;
mod events;
mod explain;
mod keys;
mod lists;
mod logs;
mod members;
mod nodes;
mod plan;
mod proxy;
mod relay;
mod removal;
mod resource_list;
mod resource_watch;
mod resources;
mod selection;
mod service;
mod service_writes;
mod settings;
mod suspension;
mod tags;
mod tokens;
mod upgrade;
mod version;
mod views;
mod wire;

pub use access::AccessService;
pub use backups::BackupService;
pub use diagnostics::DiagnosticsService;
pub use discovery::with_discovery;
pub use keys::KeysService;
pub(crate) use logs::open_log;
pub(crate) use proxy::{ResponseStream, node_of};
pub use relay::EngineRelay;
pub use resources::ResourcesService;
pub use service::ClusterService;
pub use upgrade::UpgradeService;
