//! Small services of the machine that the agent runs on. Nothing here knows about containers or the cluster.

pub(crate) mod capacity;
mod chunk_reader;
pub(crate) mod clock;
pub(crate) mod confinement;
pub(crate) mod descriptor;
pub(crate) mod faults;
pub(crate) mod helper;
pub(crate) mod interfaces;
pub(crate) mod resolv_conf;
pub(crate) mod socket_file;
mod threads;
pub(crate) mod tree_copy;
pub(crate) mod worker;

pub(crate) use chunk_reader::ChunkReader;
pub(crate) use threads::{blocking, blocking_in_start_turn, blocking_in_turn, on_own_thread};
