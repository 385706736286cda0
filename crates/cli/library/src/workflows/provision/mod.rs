//! Turns bare Debian and Ubuntu machines into members, over SSH or with cloud-init.

pub mod init;
pub mod machine;
mod preflight;
pub mod ssh;
