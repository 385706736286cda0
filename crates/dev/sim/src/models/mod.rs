//! Models of what surrounds the leader, which the simulated cluster shares with the scenarios for restores: a provider of machines, a disk
//! with the agent that moves its volumes, and a CSI driver.

pub(crate) mod cloud;
pub(crate) mod csi_machine;
pub(crate) mod csi_project;
pub(crate) mod disk;
pub(crate) mod volume_agent;
