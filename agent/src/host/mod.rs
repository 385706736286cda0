//! Small services of the machine that the agent runs on. Nothing here knows about containers or the cluster.

pub(crate) mod capacity;
pub(crate) mod clock;
pub(crate) mod descriptor;
pub(crate) mod resolv_conf;
