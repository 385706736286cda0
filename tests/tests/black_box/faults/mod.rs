//! Real faults of power, disks and clocks: the cluster recovers by itself, and reports no health that it has not seen.

mod agent_files;
mod clients;
mod clocks;
mod lab;
mod nodes;
mod server_files;
mod servers;
mod shutdown;
mod volumes;
