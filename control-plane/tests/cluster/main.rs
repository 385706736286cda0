//! In-process cluster tests with real TLS on loopback, real disks and fake agents.

mod agent;
mod audit;
mod canaries;
mod client;
mod doctor;
mod kubernetes;
mod manifests;
mod membership;
mod notifications;
mod objects;
mod parity;
mod permissions;
mod relay;
mod repair;
mod resources;
mod servers;
mod service_resources;
mod services;
mod sign_in;
mod summaries;
mod users;
mod versions;
mod watch;
