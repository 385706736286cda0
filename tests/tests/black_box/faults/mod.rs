//! Real faults of power, disks and clocks: the cluster recovers by itself, and reports no health that it has not seen.

mod agent_files;
mod lab;
mod nodes;
mod clocks;
mod lab;
mod volumes;
mod shutdown;
