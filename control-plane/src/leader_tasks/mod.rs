//! The leader's tasks for one term: the controller, the fan-out of changes, image pulls, certificate renewal and key rotation. The
//! state that they share with the sessions is in `context::term`, whose `TermHandle::spawn` ends them with the term.

mod acme_client;
mod acme_problem;
mod addresses;
mod announcement;
mod certificates;
mod controller;
mod dns_challenge;
mod fanout;
mod ingress_drains;
mod previous_lease;
mod pulls;
mod servers;
mod tunnels;
mod usage;
mod volume_backups;
mod volumes;
mod warm_cache;
mod watches;

pub use addresses::allocate_addresses;
pub use certificates::renew_certificates;
pub use controller::lead;
pub use fanout::fan_out_changes;
pub use ingress_drains::end_ingress_drains;
pub use previous_lease::expire_previous_lease;
pub use pulls::pull_images;
pub(crate) use pulls::{find_in_cluster, transfer};
pub use servers::publish_servers;
pub use tunnels::rotate_tunnel_keys;
pub use volume_backups::back_up_volumes;
pub use volumes::remove_volumes;
pub use warm_cache::WarmCache;
pub use watches::collect_watches;
