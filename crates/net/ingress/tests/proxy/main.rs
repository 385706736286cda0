//! End-to-end tests of the data plane over real sockets.

mod affinity;
mod budgets;
mod buffering;
mod compression;
mod conventions;
mod demand;
mod exchange;
mod gateways;
mod hostile;
mod protections;
mod replicas;
mod rig;
mod rules;
mod secure;
mod serving;
mod streams;
