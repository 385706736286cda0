//! Integration tests: the core with fake drivers, the session with a fake server, and the whole agent with real
//! containers.

mod auxiliary;
mod golden;
mod harness;
mod leases;
mod names;
mod pods;
mod probes;
mod real;
mod session;
mod standalone;
mod supervisor;
