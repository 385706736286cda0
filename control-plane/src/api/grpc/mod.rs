//! The client-facing gRPC API. Its services translate between tonic and `operations`.

mod access;
mod backups;
mod capacity;
mod ci;
mod cluster;
mod diagnostics;
mod discovery;
mod keys;
mod manifests;
mod notifications;
mod relay;
mod resources;
mod sign_in;
mod summaries;
mod upgrade;
mod usage;

use gantry_model::ApiError;
use gantry_rpc::status::from_error;
use tonic::{Response, Status};

pub use access::AccessService;
pub use backups::BackupService;
pub use capacity::CapacityService;
pub use ci::CiService;
pub use cluster::ClusterService;
pub use diagnostics::DiagnosticsService;
pub use discovery::with_discovery;
pub use keys::KeysService;
pub use manifests::{ManifestsService, run_manifest_trial_if_invoked};
pub use notifications::NotificationsService;
pub use relay::EngineRelay;
pub use resources::ResourcesService;
pub use sign_in::SignInService;
pub use summaries::{SummariesService, expiring_certificates};
pub use upgrade::UpgradeService;
pub use usage::UsageService;

type RpcResult<T> = Result<Response<T>, Status>;

/// Converts the result of a handler.
fn respond<T>(result: Result<T, ApiError>) -> RpcResult<T> {
    result.map(Response::new).map_err(|error| from_error(&error))
}
