//! A server's calls to the agents: for images, volumes, backups, and connections to replicas.
//!
//! The operations, the leader's tasks and the registry call these modules. What agents send to a server arrives in `session`.

pub mod client;
pub mod image_resolver;
pub mod node_images;
pub mod node_queues;
pub mod node_volumes;
pub mod replica_connection;
pub mod reverse_tunnel;
pub mod volume_backups;
