//! Conversions for `remedy.proto`.

use gantry_model::{Remedy, RemedyTarget};

use crate::api;

message! { RemedyTarget => api::RemedyTarget }

oneof! { Remedy => api::Remedy, kind: api::remedy::Kind {
    Logs { service, replica, container } in api::remedy::Logs,
    ProjectLogs(project_logs),
    Explain { service, replica } in api::remedy::Explain,
    ExplainNode(explain_node),
    Events,
    Doctor,
    StartService(start_service),
    StopService(stop_service),
    AbortRollout(abort_rollout),
    ResumeRollout(resume_rollout),
    PromoteRollout(promote_rollout),
    BackUpVolume { volume, is_new } in api::remedy::BackUpVolume,
    RestoreVolume { volume, force } in api::remedy::ReplaceVolume,
    PromoteVolume { volume, force } in api::remedy::ReplaceVolume,
    UndeleteVolume,
    ActivateNode(activate_node),
    RemoveNode { node, abandon_volumes } in api::remedy::RemoveNode,
    RemoveServer(remove_server),
} }
