//! The leader's tasks for one term: the controller, the fan-out of changes, image pulls, certificate renewal and key rotation. The
//! state that they share with the sessions is in `context::term`, and `runner` runs them.

mod acme_client;
mod acme_problem;
mod addresses;
mod announcement;
mod certificates;
mod clients;
mod controller;
mod dns_challenge;
mod fanout;
mod ingress_drains;
mod metrics;
mod previous_lease;
mod pulls;
mod servers;
mod tunnels;
mod usage;
mod volume_backups;
mod volumes;
mod warm_cache;
mod watches;

pub use addresses::AllocateAddresses;
pub use certificates::RenewCertificates;
pub use clients::CountClients;
pub use controller::{CONTROLLER, lead};
pub use fanout::fan_out_changes;
pub use ingress_drains::EndIngressDrains;
pub use metrics::ReadMetrics;
pub use previous_lease::ExpirePreviousLease;
pub use pulls::PullImages;
pub(crate) use pulls::{find_in_cluster, transfer};
pub use servers::{PublishServers, PublishUnreachable};
pub use tunnels::RotateTunnelKeys;
pub use volume_backups::{BackUpVolumes, InheritBackupPolicies};
pub use volumes::{DeleteVolumes, EmptyTrash, PurgeCopies, RenameVolumes};
pub use warm_cache::WarmCache;
pub use watches::CollectWatches;
