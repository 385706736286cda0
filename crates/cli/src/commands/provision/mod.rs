//! Turns bare Debian and Ubuntu machines into members, over SSH or with cloud-init.

pub mod add;
pub mod cloud_init;
pub mod init;
mod machine;
mod preflight;
mod ssh;
