//! The list of the leader's tasks. Each declares its name and what wakes it.

use crate::api::kubernetes::{CheckApiServices, CollectAggregated, ControlGateways, PollAutoscalers};
use crate::leader_tasks::{
    AllocateAddresses, BackUpVolumes, CollectWatches, CountClients, DeleteVolumes, EmptyTrash, EndIngressDrains,
    ExpirePreviousLease, InheritBackupPolicies, PublishServers, PublishUnreachable, PullImages, PurgeCopies,
    ReadMetrics, RenameVolumes, RenewCertificates, RotateTunnelKeys,
};
use crate::operations::sign_in::RecheckSessions;
use crate::recovery::AnnounceRecovery;
use crate::registry::ReplicateImages;
use crate::runner::Runner;
use crate::server::collectors::{CollectGarbage, CompleteNodeWrites, ExpirePreviews, start_controllers};
use crate::server::follow::FollowImages;
use crate::server::machines::ScaleMachinePools;

/// Starts all tasks but the announcement of the leader, which the controller starts.
pub fn start_all(runner: &Runner) {
    // Servers and nodes
    runner.start::<PublishServers>();
    runner.start::<PublishUnreachable>();
    runner.start::<ExpirePreviousLease>();
    runner.start::<AnnounceRecovery>();
    runner.start::<CompleteNodeWrites>();
    runner.start::<ScaleMachinePools>();

    // Traffic
    runner.start::<CollectWatches>();
    runner.start::<AllocateAddresses>();
    runner.start::<EndIngressDrains>();
    runner.start::<RenewCertificates>();
    runner.start::<RotateTunnelKeys>();

    // Scaling
    runner.start::<ReadMetrics>();
    runner.start::<CountClients>();

    // Images
    runner.start::<PullImages>();
    runner.start::<FollowImages>();
    runner.start::<ReplicateImages>();

    // Volumes
    runner.start::<BackUpVolumes>();
    runner.start::<InheritBackupPolicies>();
    runner.start::<DeleteVolumes>();
    runner.start::<RenameVolumes>();
    runner.start::<PurgeCopies>();
    runner.start::<EmptyTrash>();

    // Objects that have ended
    runner.start::<CollectGarbage>();
    runner.start::<ExpirePreviews>();
    runner.start::<RecheckSessions>();

    // The Kubernetes API
    runner.start::<CheckApiServices>();
    runner.start::<CollectAggregated>();
    runner.start::<PollAutoscalers>();
    runner.start::<ControlGateways>();
    start_controllers(runner);
}
